//! Answers queries from the delegated directories, and says how long the kernel may keep these
//! answers (docs/change/PROTOCOL.md, R163 and R255).

use crate::Result;
use crate::base::error::ClientError;
use crate::queue::delegations::{KERNEL_CACHE_TTL, QueueSnapshot};
use crate::queue::state::{ChangeQueue, ClientDelegationTable, QueueState};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::query::{AttrCompleteness, DIR_PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Query, QueryReply};
use std::sync::Arc;
use std::time::{Duration, Instant};

impl ChangeQueue<'_> {
    /// Returns how long the client may still use its directory delegations. The delegations are
    /// valid only while the client has a lease from the metadata shard that gave them. `None` if
    /// the client has no delegation or no lease.
    ///
    /// As a side effect, if `inode` is a delegated directory with outdated attributes, refreshes
    /// them from the metadata cache.
    pub(super) fn delegation_time_left(
        self,
        state: &mut QueueState,
        inode: InodeId,
    ) -> Option<Duration> {
        let shard = state.delegations.shard_of_delegated_dirs()?;
        state
            .delegations
            .refresh_dir_attr_if_stale(inode, || self.shared.metadata_cache.attr(inode));
        self.shared.metadata_cache.lease_remaining(shard)
    }

    /// Answers a query from the contents of the delegated directories. `None` if they don't have
    /// the answer.
    pub(crate) fn answer_from_delegated_dirs(self, query: &Query) -> Option<Result<QueryReply>> {
        let (mut state, now) = (self.lock(), Instant::now());
        let inode = match query {
            _ if state.delegations.delegated_dir_count() == 0 => return None,
            Query::GetAttr(inode) => *inode,
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                self.delegation_time_left(&mut state, *parent)?;
                match state.delegations.lookup_if_known(*parent, name, now) {
                    Some(None) => return Some(Err(FsError::NotFound.into())),
                    Some(inode) => inode?,
                    None if let Some(attr) =
                        self.leased_file_in_delegated_dir(&state, *parent, name) =>
                    {
                        return Some(Ok(QueryReply::Attr(attr)));
                    }
                    None => self
                        .shared
                        .metadata_cache
                        .cached_inode_at_path(*parent, std::slice::from_ref(name))?,
                }
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit } => {
                self.delegation_time_left(&mut state, *inode)?;
                let limit = (*limit).clamp(1, DIR_PAGE_ENTRIES_MAX) as usize;
                let (entries, end) = state.delegations.list_dir_page(*inode, after, limit, now)?;
                let is_enough = matches!(query, Query::ReadNames { .. })
                    || entries
                        .iter()
                        .all(|entry| entry.attr_completeness == AttrCompleteness::Attrs);
                return is_enough.then_some(Ok(QueryReply::Page { entries, end }));
            }
            _ => return None,
        };
        self.delegation_time_left(&mut state, inode)?;
        state.delegations.attr(inode, now).cloned().map(QueryReply::Attr).map(Ok)
    }

    /// Looks up a file whose entry in a delegated directory is too old to be used alone (R163). A
    /// lease on the file confirms the entry, because the leader compares leased files with S3.
    fn leased_file_in_delegated_dir(
        self,
        state: &QueueState,
        dir: InodeId,
        name: &[u8],
    ) -> Option<Attr> {
        let inode = state.delegations.inode_while_delegated(NameInDir { dir, name })?;
        self.shared.metadata_cache.attr(inode).filter(|a| a.kind == FileKind::File && a.nlink == 1)
    }

    /// Returns how long the kernel may cache the attributes or directory entries of `inode`, based
    /// on this client's directory delegations. `None` means that no delegation allows the caching.
    /// `is_known` must confirm that the delegation table has the attributes or the entry that the
    /// kernel will get.
    pub(crate) fn kernel_cache_ttl_if_delegated(
        self,
        inode: InodeId,
        is_known: impl FnOnce(&ClientDelegationTable, Instant) -> bool,
    ) -> Option<Duration> {
        let (mut state, now) = (self.lock(), Instant::now());
        let left = self.delegation_time_left(&mut state, inode)?;
        (is_known(&state.delegations, now)
            && state.delegations.try_register_kernel_caching(inode, now))
        .then_some(left.min(KERNEL_CACHE_TTL))
    }

    /// If `query` is a lookup in a delegated directory, records in the client's delegation table
    /// whether the metadata leader has found the name. Ignores all other queries.
    pub(crate) fn record_lookup_result(
        self,
        query: &Query,
        reply: &Result<QueryReply>,
        sent: Instant,
    ) {
        if let Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } = query
            && let Ok(_) | Err(ClientError::Fs(FsError::NotFound)) = reply
        {
            self.lock().delegations.record_lookup_reply(
                NameInDir { dir: *parent, name },
                reply.is_ok(),
                sent,
            );
        }
    }

    /// Returns what the unanswered batches change, if there are any.
    pub(crate) fn snapshot(self) -> Option<QueueSnapshot> {
        let state = self.lock();
        let pending = state.pending_batches();
        let all = pending.values().map(|batch| Arc::clone(&batch.changed_items));
        (!pending.is_empty()).then(|| QueueSnapshot(all.collect()))
    }

    /// Calls `with` while the queue is locked, if a delegation that the client may use covers
    /// `inode`.
    pub(crate) fn with_delegation_of<T>(
        self,
        inode: InodeId,
        with: impl FnOnce(&mut ClientDelegationTable) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.lock();
        state.delegations.is_under_delegation(inode).then_some(())?;
        self.delegation_time_left(&mut state, inode)?;
        with(&mut state.delegations)
    }
}
