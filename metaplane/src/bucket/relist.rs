//! Lists the direct entries of a large directory from S3 again, page by page, and compares them
//! with the known entries: other programs may have added or removed objects. [`super::outside`]
//! decides how often.

use super::BucketManager;
use super::attributes;
use super::list::dir_entries_from_listing_page;
use crate::base::{fs_error, increment_counter};
use ebb_bucket::ListRequest;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::DirEntryFromS3;
use ebb_metaplane_protocol::{Command, FsError, FsResult, UnixNanos};
use ebb_voter::raft::clock::now;
use std::collections::HashSet;

/// Maximum number of pages that one repeated listing of a directory reads. In a larger directory,
/// that listing misses the changes beyond those pages, and doesn't look for deleted objects.
const RELIST_PAGES_MAX: usize = 1_000;
/// Number of directory entries that are checked against an S3 listing in one read of the state
/// machine. That takes about a millisecond; then other tasks run.
const ENTRIES_REVALIDATED_PER_BATCH: usize = 200;

impl BucketManager {
    /// Lists the directories of the subtree at `root` from S3 again now, even if their maximum
    /// metadata age hasn't been reached. Skips directories that were never fully listed.
    pub(crate) async fn relist_subtree(&self, root: InodeId) -> FsResult<()> {
        let (mut walk, mut inodes) =
            (ebb_namespace::SubtreeWalkCursor::at_start_of_dir(root), vec![root]);
        while !inodes.is_empty() || !walk.is_done() {
            for dir in inodes {
                if let Ok(Some(_)) = self
                    .voter
                    .read_local_state(|_, r| r.s3_listing_completed_at(dir))
                    .map_err(fs_error)?
                {
                    self.relist_directory(dir).await?;
                }
            }
            let step = self.voter.read_local_state_then_yield(|_, r| {
                r.next_subtree_inodes_follow_links(&mut walk, ENTRIES_REVALIDATED_PER_BATCH)
            });
            inodes = step.await.map_err(fs_error)??;
        }
        Ok(())
    }

    /// Lists a directory's direct entries from S3 again, and applies other writers' additions,
    /// changes and deletes to the state machine.
    pub(super) async fn relist_directory(&self, dir: InodeId) -> FsResult<()> {
        let begun = now();
        let mut names: HashSet<Vec<u8>> = HashSet::new();
        let mut after: Option<String> = None;
        let mut is_complete = false;
        for _ in 0..RELIST_PAGES_MAX {
            let (prefix, sequence_before_list) = self
                .voter
                .read_local_state(|_, r| -> FsResult<_> {
                    Ok((r.s3_prefix_and_listing_state(dir)?.0, r.last_applied_command_sequence()?))
                })
                .map_err(fs_error)??;
            increment_counter(&self.event_counters.s3_list_requests);
            let request = ListRequest {
                prefix: prefix.clone(),
                delimiter: Some("/".into()),
                start_after: after.clone(),
                continuation_token: None,
                max_keys: Some(super::list::LIST_PAGE_KEYS_MAX),
            };
            let page = self.list_through_fair_queue(&request).await;
            let page = page.map_err(|e| super::fs_error(&e))?;
            let (entries, last) =
                dir_entries_from_listing_page(&self.config.bucket, &page, &prefix);
            names.extend(entries.iter().map(|e| e.name.clone()));
            self.import_changes_in_listing_page(dir, sequence_before_list, begun, entries).await?;
            if page.next_continuation_token.is_none() {
                is_complete = true;
                break;
            }
            after = Some(last);
        }
        if is_complete {
            self.revalidate_files_not_in_listing(dir, begun, &names).await
        } else {
            Ok(())
        }
    }

    /// Applies one page of a directory's S3 listing to the state machine. Imports the names that
    /// are new. Checks each known file with a HEAD if the page shows a changed object for it.
    async fn import_changes_in_listing_page(
        &self,
        dir: InodeId,
        sequence_before_list: u64,
        begun: UnixNanos,
        entries: Vec<DirEntryFromS3>,
    ) -> FsResult<()> {
        let (mut new, mut changed) = (Vec::new(), Vec::new());
        let mut entries = entries.into_iter();
        while !entries.as_slice().is_empty() {
            let step: Vec<DirEntryFromS3> =
                entries.by_ref().take(ENTRIES_REVALIDATED_PER_BATCH).collect();
            self.voter
                .read_local_state_then_yield(|_, r| -> FsResult<()> {
                    for e in step {
                        let Some(inode) = r.lookup_raw_dir_entry(dir, &e.name)? else {
                            // The name is new. It is skipped if the lookup fails, which means that
                            // the name isn't a valid file name.
                            new.extend(r.lookup_without_s3(dir, &e.name).is_ok().then_some(e));
                            continue;
                        };
                        let listed = e.s3_object.as_ref().filter(|o| !o.etag.is_empty());
                        let written = attributes::round_down_to_whole_seconds(
                            ebb_bucket::TimestampNanos(e.attrs.mtime.0),
                        );
                        let written =
                            self.revalidation_tracker.last_modified_unless_seen(inode, written);
                        let listed = listed.map(|o| (o, written));
                        // An error means that the inode's record is damaged. The inode is skipped
                        // and left to `ebb fsck`, so that the other files are still compared.
                        if listed.is_some()
                            && r.inode_differs_from_s3_listing(inode, begun, listed)
                                .unwrap_or(false)
                        {
                            changed.push(inode);
                        }
                    }
                    Ok(())
                })
                .await
                .map_err(fs_error)??;
        }
        for inode in changed {
            self.revalidate_file_now(inode).await?;
        }
        if new.is_empty() {
            return Ok(());
        }
        let ingest = Command::Ingest {
            dir,
            command_sequence_at_listing: sequence_before_list,
            entries: new,
            page: None,
        };
        match self.submit_server_command(ingest).await {
            // The listing is too old to import. The state machine remembers deleted names only for
            // a limited time, and has forgotten some that were deleted after the LIST was sent. The
            // import could bring those names back. The next listing finds the new names again.
            Err(FsError::Invalid(_)) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Finds the files in `dir` that should be in S3, but are missing from `names`, the directory's
    /// new S3 listing. Checks each of them with a HEAD, and removes the file if its object is gone.
    async fn revalidate_files_not_in_listing(
        &self,
        dir: InodeId,
        begun: UnixNanos,
        names: &HashSet<Vec<u8>>,
    ) -> FsResult<()> {
        let mut after = Vec::new();
        loop {
            let (missing, last) = self
                .voter
                .read_local_state_then_yield(|_, r| -> FsResult<_> {
                    let page = r.raw_dir_entries(dir, &after, ENTRIES_REVALIDATED_PER_BATCH)?;
                    let last = page.last().map(|(name, _)| name.clone());
                    let mut missing = Vec::new();
                    for (name, inode) in page {
                        // An inode whose record is damaged is skipped, and left to `ebb fsck`.
                        if !names.contains(&name)
                            && r.inode_differs_from_s3_listing(inode, begun, None).unwrap_or(false)
                        {
                            missing.push(inode);
                        }
                    }
                    Ok((missing, last))
                })
                .await
                .map_err(fs_error)??;
            for inode in missing {
                self.revalidate_file_now(inode).await?;
            }
            match last {
                Some(last) => after = last,
                None => return Ok(()),
            }
        }
    }
}
