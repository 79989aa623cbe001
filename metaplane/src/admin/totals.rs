//! Sums up a subtree for `ebb du`: its size, and how much is cached, kept and dirty. It reads the
//! state and asks the data nodes. It sends no request to S3, and starts no node.

use super::flush::{INODES_PER_TREE_WALK_STEP, KEYS_PER_SCAN_STEP, RequestedFlushes};
use crate::base::ShardContext;
use crate::nodes::DataNodeManager;
use crate::nodes::cores::primaries_of_file;
use ebb_dataplane_protocol::control::INODES_PER_REQUEST_MAX;
use ebb_dataplane_protocol::{CoreRef, InodeId};
use ebb_metaplane_protocol::mount_user::MountUser;
use ebb_metaplane_protocol::totals::{
    EntryTotals, TOTALS_PER_PAGE_MAX, Totals, TotalsPage, TotalsRequest,
};
use ebb_metaplane_protocol::{Attr, FileKind, FsResult};
use ebb_namespace::{CountedEntry, S3KeyScan};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a core has for one batch of files. After that it counts as silent.
const CORE_REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// A regular file about which the nodes are still to be asked.
struct UnaskedFile {
    row: usize,
    attr: Attr,
    cached_bytes: u64,
    kept_bytes: u64,
    is_node_silent: bool,
}

/// The state of one call.
struct Count<'a> {
    context: &'a ShardContext,
    nodes: &'a DataNodeManager,
    user: Option<&'a MountUser>,
    /// The totals of the top, and then those of each entry of the page.
    rows: Vec<Totals>,
    /// The directories that are still to be read, each with its row, and the name after which it
    /// goes on.
    dirs: Vec<(usize, InodeId, Vec<u8>)>,
    files: Vec<UnaskedFile>,
    silent_cores: BTreeSet<CoreRef>,
}

/// Answers [`ebb_metaplane_protocol::AdminCall::Totals`] for this metadata shard.
pub(crate) async fn count_totals(
    flushes: &RequestedFlushes,
    nodes: &DataNodeManager,
    TotalsRequest { inode, query, user }: &TotalsRequest,
) -> FsResult<TotalsPage> {
    let (context, mut page) = (&*flushes.context, TotalsPage::default());
    if query.is_exact {
        flushes.delegations.wait_for_queued_changes(*inode).await?;
        page.pending_delete_count = count_pending_deletes(flushes, *inode).await?;
    }
    let top = context.voter.read(|r| r.counted_entry(*inode)).await??;
    let (dirs, files, silent_cores) = Default::default();
    let (user, rows) = (user.as_ref(), vec![Totals::default()]);
    let mut count = Count { context, nodes, user, rows, dirs, files, silent_cores };
    count.add(0, top);
    let limit = query.limit.min(TOTALS_PER_PAGE_MAX) as usize;
    if limit > 0 && count.dirs.pop().is_some() {
        let mut after = query.after.clone();
        while !page.has_more {
            let step = count.read_step(*inode, &after).await?;
            let Some((last, _)) = step.last() else { break };
            after.clone_from(last);
            page.has_more = page.entries.len() + step.len() > limit;
            for (name, entry) in step.into_iter().take(limit - page.entries.len()) {
                let is_dir = entry.attr.kind == FileKind::Directory;
                page.entries.push(EntryTotals { name, is_dir, totals: Totals::default() });
                count.rows.push(Totals::default());
                count.add(page.entries.len(), entry);
            }
        }
    }
    count.walk().await?;
    page.own = count.rows[0];
    page.entries.iter_mut().zip(&count.rows[1..]).for_each(|(entry, row)| entry.totals = *row);
    Ok(page)
}

async fn count_pending_deletes(flushes: &RequestedFlushes, top: InodeId) -> FsResult<u64> {
    let (scope, mut scan, mut count) = (flushes.key_scope_of(top)?, S3KeyScan::default(), 0);
    while !scan.is_done {
        let keys = flushes.context.voter.read_local_state_then_yield(|r| {
            r.next_deletes_of_subtree(&mut scan, top, |key| scope.contains(key), KEYS_PER_SCAN_STEP)
        });
        count += keys.await??.len() as u64;
    }
    Ok(count)
}

impl Count<'_> {
    fn add(&mut self, row: usize, entry: CountedEntry) {
        let CountedEntry { attr, has_true_mode, is_unlisted_dir, inline_bytes } = entry;
        let totals = &mut self.rows[row];
        let is_dirty = attr.is_dirty || attr.is_in_job_dir;
        totals.dirty_count += u64::from(is_dirty);
        totals.dirty_in_job_count += u64::from(attr.is_in_job_dir);
        totals.link_count += u64::from(attr.kind == FileKind::Symlink);
        if attr.kind == FileKind::Directory {
            match self.user.filter(|user| !user.ignores_modes) {
                // Only a HEAD would tell whether the user may read it.
                Some(_) if !has_true_mode => totals.unlisted_dir_count += 1,
                Some(user) if !user.may_read(&attr) => totals.denied_dir_count += 1,
                _ => {
                    totals.unlisted_dir_count += u64::from(is_unlisted_dir);
                    self.dirs.push((row, attr.inode, Vec::new()));
                }
            }
            return;
        }
        totals.file_count += 1;
        if attr.kind == FileKind::File && attr.size > 0 {
            let dirty_bytes = if is_dirty { attr.size } else { 0 };
            totals.add(&Totals { bytes: attr.size, dirty_bytes, ..Totals::default() });
            let (cached_bytes, kept_bytes, is_node_silent) = (inline_bytes, 0, false);
            self.files.push(UnaskedFile { row, attr, cached_bytes, kept_bytes, is_node_silent });
        }
    }

    async fn read_step(
        &self,
        dir: InodeId,
        after: &[u8],
    ) -> FsResult<Vec<(Vec<u8>, CountedEntry)>> {
        let step = self.context.voter.read_local_state_then_yield(|r| {
            r.counted_entries(dir, after, INODES_PER_TREE_WALK_STEP)
        });
        step.await?
    }

    async fn walk(&mut self) -> FsResult<()> {
        while let Some((row, dir, after)) = self.dirs.pop() {
            let step = self.read_step(dir, &after).await?;
            let last = step.get(INODES_PER_TREE_WALK_STEP - 1);
            self.dirs.extend(last.map(|(name, _)| (row, dir, name.clone())));
            step.into_iter().for_each(|(_, entry)| self.add(row, entry));
            if self.files.len() >= INODES_PER_REQUEST_MAX {
                self.ask_nodes().await?;
            }
        }
        self.ask_nodes().await
    }

    /// Adds the cached and the kept bytes of `files` to their rows.
    async fn ask_nodes(&mut self) -> FsResult<()> {
        let (map, mut files) = (self.context.cluster_map()?, std::mem::take(&mut self.files));
        let mut by_core: BTreeMap<CoreRef, Vec<usize>> = BTreeMap::new();
        for (at, UnaskedFile { attr, .. }) in files.iter().enumerate() {
            for core in primaries_of_file(&map, attr.inode, attr.size) {
                by_core.entry(core).or_default().push(at);
            }
        }
        let mut calls = Vec::new();
        for (core, indexes) in &by_core {
            let attrs = Vec::from_iter(indexes.iter().map(|at| &files[*at].attr));
            let call = self.nodes.core_connections.cached_bytes_on_core(&map, *core, attrs);
            let timeout = match self.silent_cores.contains(core) {
                true => Duration::ZERO,
                false => CORE_REPLY_TIMEOUT,
            };
            calls.push(ebb_rpc::awake::timeout_excluding_stalls(timeout, call));
        }
        for ((core, indexes), reply) in by_core.iter().zip(join_all(calls).await) {
            let Ok(Some(reply)) = reply else {
                self.silent_cores.insert(*core);
                indexes.iter().for_each(|at| files[*at].is_node_silent = true);
                continue;
            };
            for (at, part) in indexes.iter().zip(reply) {
                files[*at].cached_bytes += part.stored_bytes;
                files[*at].kept_bytes += part.kept_bytes;
            }
        }
        for file in files {
            // The nodes count whole blocks.
            let totals = &mut self.rows[file.row];
            totals.cached_bytes += file.cached_bytes.min(file.attr.size);
            totals.kept_bytes += file.kept_bytes.min(file.attr.size);
            totals.silent_file_count += u64::from(file.is_node_silent);
        }
        Ok(())
    }
}
