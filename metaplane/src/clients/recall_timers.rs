//! Finds the clients that ignore the recall of a delegation. `leader/users.rs` ends their sessions.

use crate::base::ShardContext;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::FsResult;
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a client may keep a directory delegation after the leader has recalled it. After this
/// time the client's session is ended. Applies only to clients that authenticated with a user's
/// token.
const DELEGATION_RETURN_TIMEOUT: Duration = Duration::from_secs(30);
/// For this long after a recall, a silent node excuses a holder that has staged files (R254).
const SILENT_NODE_EXCUSE_MAX: Duration = Duration::from_secs(300);

/// The recall of a delegation that its holder hasn't returned yet.
struct DelegationRecall {
    /// Tells this delegation from later ones.
    epoch: u64,
    began_at: Instant,
    /// Until this time the holder may have waited for a silent node.
    excused_until: Instant,
}

/// Times the recalls of delegations from token-authenticated clients.
pub(crate) struct RecallTimers {
    context: Arc<ShardContext>,
    /// The running recalls, by holder and directory.
    recalls: Mutex<HashMap<(SessionId, InodeId), DelegationRecall>>,
}

impl RecallTimers {
    pub(crate) fn new(context: &Arc<ShardContext>) -> Self {
        Self { context: Arc::clone(context), recalls: Mutex::default() }
    }

    /// Starts the timer after which a client that ignores the recall of its delegation of `dir`
    /// loses its session. A repeated recall doesn't restart the timer. Clients with the cluster key
    /// are trusted, so only sessions that authenticated with a user's token get a timer.
    pub(super) fn start_timer(&self, holder: SessionId, dir: InodeId) {
        if holder.is_token_authenticated()
            && let Ok(Ok(Some(epoch))) =
                self.context.voter.read_local_state(|r| r.delegation_epoch_if_held(holder, dir))
        {
            let recalled = &mut *self.recalls.lock();
            if recalled.get(&(holder, dir)).is_none_or(|known| known.epoch != epoch) {
                let now = Instant::now();
                let recall = DelegationRecall { epoch, began_at: now, excused_until: now };
                recalled.insert((holder, dir), recall);
            }
        }
    }

    /// Resends the recall for each delegation that a client hasn't returned yet. Returns the
    /// sessions that have kept a recalled delegation for [`DELEGATION_RETURN_TIMEOUT`] or longer.
    /// `is_node_silent` says that writes may be waiting for a silent data node.
    pub(crate) fn overdue_holders(&self, is_node_silent: bool) -> FsResult<HashSet<SessionId>> {
        let read = self.context.voter.read_local_state(|r| {
            let recalled = &mut *self.recalls.lock();
            recalled.retain(|(holder, dir), recall| {
                r.delegation_epoch_if_held(*holder, *dir) == Ok(Some(recall.epoch))
            });
            // Queue each delegation recall again. Recalls reach a client in the reply to its
            // long-polling watch call, and that reply may have been lost.
            recalled.keys().for_each(|(holder, dir)| {
                _ = self.context.voter.leases().recall_delegation(*holder, *dir)
            });
            // A return is behind the holder's staged files. While a node is silent, these may have
            // nowhere to go, and the holder is not to blame (R254).
            if is_node_silent {
                for ((holder, _), recall) in recalled.iter_mut() {
                    if recall.began_at.elapsed() < SILENT_NODE_EXCUSE_MAX
                        && r.has_staged_files(*holder)
                    {
                        recall.excused_until = Instant::now();
                    }
                }
            }
            let late = recalled
                .iter()
                .filter(|(_, recall)| recall.excused_until.elapsed() >= DELEGATION_RETURN_TIMEOUT);
            late.map(|((holder, _), _)| *holder).collect()
        });
        Ok(read?)
    }
}
