//! Session windows, a primary's record of the writes that it has applied, move with their group
//! (PROTOCOL R27, I7). The frozen old primary (the *donor*) sends them to the next primary, which
//! stores them durably before the new epoch is committed. Without a next primary, the state machine
//! keeps them and passes them on later.
//!
//! If the leader stops in between, nothing must be undone. An entry says that a write was applied,
//! which is true wherever it is stored, and a repeated hand-over only adds entries. The donor drops
//! its entries when it releases the group. A late release, after the group came back, is recognized
//! by its epoch.

use super::DataNodeManager;
use super::cores;
use crate::base::{fs_error, retry_later_error};
use ebb_dataplane_protocol::control::{
    ControlReply, ControlRequest, DEDUP_ENTRIES_PER_PAGE_MAX, DedupEntry,
};
use ebb_dataplane_protocol::{ClusterMap, CoreRef, PgEntry, PgEpoch, PgId, Sequence, SessionId};
use ebb_metaplane_protocol::{Command, FsResult};
use std::time::Duration;

/// The timeout of a call that fetches or stores a page of session windows (a primary's record of
/// applied writes).
const DEDUP_TRANSFER_CALL_TIMEOUT: Duration = Duration::from_secs(5);

impl DataNodeManager {
    /// Transfers a placement group's session windows (its record of applied writes) to the cores
    /// `to`, or into the state machine if `to` is empty. `group` is the group's entry in the
    /// cluster map. Its primary, if there is one, must be frozen and have no dirty data.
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
                Some(donor) => self.fetch_dedup_entries(map, donor, pg, group, after).await?,
                None => self
                    .voter
                    .read_local_state(|_, r| {
                        r.saved_pg_dedup_entries(pg, after, DEDUP_ENTRIES_PER_PAGE_MAX)
                    })
                    .map_err(fs_error)??,
            };
            let Some(last) = page.last() else { return Ok(()) };
            after = Some((last.session, last.request_sequence));
            let ended = page.len() < DEDUP_ENTRIES_PER_PAGE_MAX;
            if to.is_empty() {
                let from = group.epoch;
                let keep = Command::SaveDedupWindows { pg, from, entries: page.clone() };
                // A refusal becomes `Again`, so that the caller retries. `Invalid` would mean that
                // the placement group can't move to its target at all.
                self.submit_server_command(keep)
                    .await
                    .map_err(|e| retry_later_error(&e.to_string()))?;
            }
            for core in to {
                let next = PgEpoch(group.epoch.0 + 1);
                let take = ControlRequest::TakeWindows(pg, next, page.clone());
                self.core_connections
                    .send_control_expecting_ack(map, *core, &take, DEDUP_TRANSFER_CALL_TIMEOUT)
                    .await
                    .map_err(|e| retry_later_error(&e.to_string()))?;
            }
            if ended {
                return Ok(());
            }
        }
    }

    async fn fetch_dedup_entries(
        &self,
        map: &ClusterMap,
        donor: CoreRef,
        pg: PgId,
        group: &PgEntry,
        after: Option<(SessionId, Sequence)>,
    ) -> FsResult<Vec<DedupEntry>> {
        let ask = ControlRequest::Windows(pg, group.epoch, after);
        let reply = self.core_connections.call(map, donor, &ask, DEDUP_TRANSFER_CALL_TIMEOUT).await;
        match reply.map_err(|e| retry_later_error(&e.to_string()))? {
            ControlReply::Windows(entries) => Ok(entries),
            other => Err(retry_later_error(&cores::unexpected_reply(donor, &other).to_string())),
        }
    }
}
