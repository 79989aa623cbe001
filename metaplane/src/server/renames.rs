//! Copies a renamed file's object at once if another tool has written it (PROTOCOL R295). That tool
//! is likely to write the old key again, and the cluster may have no other copy of the bytes.

use super::write_through::in_own_task;
use crate::flush::flusher::FLUSH_BATCH_INODES_MAX;
use crate::flush::order::Order;
use crate::flush::result::FlushResult;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::DelegatedChangeKind;
use ebb_metaplane_protocol::{FileKind, FsResult, Op};
use ebb_namespace::StateReader;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time for which the rename of a file waits for the copy.
const COPY_WAIT_MAX: Duration = Duration::from_secs(5);
/// Pause between two checks whether another flush of the file has ended.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the inodes to which an applied operation has given new names.
fn renamed_inodes(r: StateReader<'_>, op: &Op) -> Vec<InodeId> {
    if let Op::Batch(batch) = op {
        let renames = batch.changes.iter();
        let renames = renames.filter(|c| matches!(c.kind, DelegatedChangeKind::Rename(_)));
        return renames.map(|change| change.inode).collect();
    }
    let touches = op.effects();
    let exchanged = touches.removed_name.filter(|_| touches.exchanges_names);
    let names = touches.added_name.filter(|_| touches.is_rename()).into_iter().chain(exchanged);
    names.filter_map(|place| r.lookup_raw_dir_entry(place.dir, place.name).ok()?).collect()
}

impl MetadataShardService {
    /// Begins the copies that an applied operation needs, and waits for those of single files. A
    /// failure is left to the flush loop, because the rename has happened.
    pub(super) async fn copy_renamed_foreign_objects(self: &Arc<Self>, op: &Op) {
        let read = self.read_state(|r| {
            let is_dir = |inode: &InodeId| {
                r.attr_and_is_incomplete(*inode).is_ok_and(|(a, _)| a.kind == FileKind::Directory)
            };
            let (dirs, mut files): (Vec<_>, Vec<_>) =
                renamed_inodes(r, op).into_iter().partition(is_dir);
            files.retain(|file| r.has_foreign_object_at_old_key(*file));
            Ok((dirs, files))
        });
        let Ok((dirs, files)) = read else { return };
        for dir in dirs {
            let permits = &self.bucket_manager.bucket_of_object(dir).write_through_permits;
            if let Ok(permit) = Arc::clone(permits).try_acquire_owned() {
                let service = Arc::clone(self);
                tokio::spawn(async move { (service.copy_objects_below(dir).await, permit) });
            }
        }
        let Some(first) = files.first() else { return };
        let (service, bucket) = (Arc::clone(self), self.bucket_manager.bucket_of_object(*first));
        let copy = Box::pin(async move {
            let waiting = service.copy_objects(files).await?;
            service.flusher.flush_batch(waiting, Order::Spill).await;
            Ok(())
        });
        let copy = in_own_task(&bucket.write_through_permits, copy);
        let copy = self.bucket_manager.run_unless_giving_way(&bucket, copy);
        let _ = Box::pin(tokio::time::timeout(COPY_WAIT_MAX, copy)).await;
    }

    async fn copy_objects_below(&self, dir: InodeId) -> FsResult<()> {
        let flushes = &self.admin.flushes;
        flushes.wait_for_walks_of_renamed_dirs(self.voter.leading_term()).await?;
        let files = flushes.collect_in_subtree(dir, |r, walk| {
            let mut found = r.next_dirty_inodes_in_subtree(walk, FLUSH_BATCH_INODES_MAX)?;
            found.retain(|file| r.has_foreign_object_at_old_key(*file));
            Ok(found)
        });
        for some in files.await?.chunks(FLUSH_BATCH_INODES_MAX) {
            self.copy_objects(some.to_vec()).await?;
        }
        Ok(())
    }

    /// Copies the foreign objects of these files. Returns the files that must wait for others.
    async fn copy_objects(&self, mut files: Vec<InodeId>) -> FsResult<Vec<InodeId>> {
        self.bucket_manager.fetch_attrs_collecting_refusals(files.clone()).await?;
        let (term, tracker) = (self.voter.leading_term(), &self.flusher.flush_tracker);
        loop {
            self.check_still_leader(term)?;
            files = self.read_state(|r| {
                Ok(files.into_iter().filter(|f| r.has_foreign_object_at_old_key(*f)).collect())
            })?;
            let (running, idle): (Vec<_>, Vec<_>) =
                files.into_iter().partition(|file| tracker.is_inode_being_flushed(*file));
            let results = self.flusher.flush_inodes_and_key_occupants(idle, Order::Hurry).await;
            let has_copied = results.iter().any(|(_, r)| matches!(r, FlushResult::Done(_)));
            let waiting = results.into_iter().filter(|(_, r)| matches!(r, FlushResult::Waits(_)));
            files = waiting.map(|(file, _)| file).collect();
            if !running.is_empty() {
                tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
                files.extend(running);
            } else if !has_copied || files.is_empty() {
                return Ok(files);
            }
        }
    }
}
