//! Moves a placement group's write deduplication entries to the group's next primary (PROTOCOL R27,
//! I7). Each entry says that one write was applied, so that a retry of that write isn't applied
//! again.
//!
//! The old primary (the *donor*) first stops accepting writes. The next primary then gets the
//! entries, and stores them durably before the new epoch is committed. If there is no next primary,
//! the state machine keeps the entries until there is one.
//!
//! An interrupted transfer needs no cleanup: an entry is true wherever it is stored, and a repeated
//! transfer only adds entries. The donor drops its entries when it is told to release the group's
//! data. That request names an epoch, so a delayed request is recognised if the group has come back
//! to the donor meanwhile.

use super::DataNodeManager;
use crate::base::retry_later_error;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, DEDUP_ENTRIES_PER_PAGE_MAX};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, PgEntry, PgEpoch, PgId, Sequence, SessionId};
use ebb_metaplane_protocol::{Command, FsResult};

impl DataNodeManager {
    /// Copies a placement group's write deduplication entries, by which retried writes are
    /// recognised, to the cores in `to`. If `to` is empty, the state machine stores the entries.
    ///
    /// `group` is the placement group's entry in the cluster map. If the group has a primary, that
    /// primary must already refuse writes and must have no dirty data.
    pub(crate) async fn transfer_dedup_entries(
        &self,
        map: &ClusterMap,
        pg: PgId,
        group: &PgEntry,
        to: &[CoreRef],
    ) -> FsResult<()> {
        let mut after: Option<(SessionId, Sequence)> = None;
        loop {
            let page = match group.primary() {
                Some(donor) => {
                    let ask = ControlRequest::Windows(pg, group.epoch, after);
                    self.call_core(map, donor, &ask, ControlReply::into_windows).await?
                }
                None => self.read_state(|r| {
                    r.saved_pg_dedup_entries(pg, after, DEDUP_ENTRIES_PER_PAGE_MAX)
                })?,
            };
            let Some(last) = page.last() else { return Ok(()) };
            after = Some((last.session, last.request_sequence));
            let ended = page.len() < DEDUP_ENTRIES_PER_PAGE_MAX;
            if to.is_empty() {
                let from = group.epoch;
                let keep = Command::SaveDedupWindows { pg, from, entries: page.clone() };
                // The state machine refuses `SaveDedupWindows` with `Invalid`, for example if the
                // placement group's epoch has changed. The caller would take `Invalid` to mean that
                // the group can never migrate. So turn the error into `Again`, and the migration is
                // retried.
                self.submit_server_command(keep)
                    .await
                    .map_err(|e| retry_later_error(&e.to_string()))?;
            }
            for core in to {
                let next = PgEpoch(group.epoch.0 + 1);
                let take = ControlRequest::TakeWindows(pg, next, page.clone());
                self.send_control_request(map, *core, &take).await?;
            }
            if ended {
                return Ok(());
            }
        }
    }
}
