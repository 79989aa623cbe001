//! Lists the direct entries of a large directory from S3 again, page by page, and compares them
//! with the known entries: other programs may have added or removed objects. [`super::outside`]
//! decides how often.

use super::Objects;
use super::attributes;
use super::list::entries_of_page;
use crate::base::{count, fs_error};
use ebb_bucket::ListRequest;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::flush::IngestEntry;
use ebb_metaplane_protocol::{Command, FsError, FsResult, Time};
use ebb_voter::raft::clock::now;
use std::collections::HashSet;

/// Maximum number of pages that one repeated listing of a directory reads. New names beyond those
/// pages are found only by a lookup.
const RELIST_PAGES_MAX: usize = 1_000;
/// Number of entries that are compared in one read of the state machine. That takes about a
/// millisecond; then other tasks run.
const ENTRIES_PER_STATE_READ: usize = 200;

impl Objects {
    /// Lists each already listed directory of the subtree at `root` from S3 again, regardless of
    /// `user.ebb.outside`.
    pub(crate) async fn relist_subtree(&self, root: InodeId) -> FsResult<()> {
        let (mut walk, mut inodes) = (ebb_namespace::Walk::below(root), vec![root]);
        while !inodes.is_empty() || !walk.is_done() {
            for dir in inodes {
                if let Ok(Some(_)) = self.voter.peek(|_, r| r.listed_at(dir)).map_err(fs_error)? {
                    self.relist_directory(dir).await?;
                }
            }
            let step = self.voter.step(|_, r| r.inodes_under(&mut walk, ENTRIES_PER_STATE_READ));
            inodes = step.await.map_err(fs_error)??;
        }
        Ok(())
    }

    /// Lists a directory again and commits the changes.
    pub(super) async fn relist_directory(&self, dir: InodeId) -> FsResult<()> {
        let begun = now();
        let mut names: HashSet<Vec<u8>> = HashSet::new();
        let mut after: Option<String> = None;
        let mut is_complete = false;
        for _ in 0..RELIST_PAGES_MAX {
            let (prefix, listed_at) = self
                .voter
                .peek(|_, r| -> FsResult<_> {
                    Ok((r.prefix_and_listing_state(dir)?.0, r.sequence()?))
                })
                .map_err(fs_error)??;
            count(&self.counts.s3_lists);
            let request = ListRequest {
                prefix: prefix.clone(),
                delimiter: Some("/".into()),
                start_after: after.clone(),
                continuation: None,
                max_keys: Some(super::list::LIST_PAGE_KEYS_MAX),
            };
            let page = self.list_with_permit(&request).await;
            let page = page.map_err(|e| super::fs_error(&e))?;
            let (entries, last) = entries_of_page(&self.config.bucket, &page, &prefix);
            names.extend(entries.iter().map(|e| e.name.clone()));
            self.commit_changes(dir, listed_at, begun, entries).await?;
            if page.next.is_none() {
                is_complete = true;
                break;
            }
            after = Some(last);
        }
        if is_complete { self.check_missing_files(dir, begun, &names).await } else { Ok(()) }
    }

    /// Commits the new names of a page, and compares files whose etag differs.
    async fn commit_changes(
        &self,
        dir: InodeId,
        listed_at: u64,
        begun: Time,
        entries: Vec<IngestEntry>,
    ) -> FsResult<()> {
        let (mut new, mut changed) = (Vec::new(), Vec::new());
        let mut entries = entries.into_iter();
        while !entries.as_slice().is_empty() {
            let step: Vec<IngestEntry> = entries.by_ref().take(ENTRIES_PER_STATE_READ).collect();
            self.voter
                .step(|_, r| -> FsResult<()> {
                    for e in step {
                        let Some(inode) = r.name_owner(dir, &e.name)? else {
                            // The name is new. It is skipped if the lookup fails, which means that
                            // the name isn't a valid file name.
                            new.extend(r.lookup_state(dir, &e.name).is_ok().then_some(e));
                            continue;
                        };
                        let listed = e.object.as_ref().filter(|o| !o.etag.is_empty());
                        let written =
                            attributes::written_at(ebb_bucket::Timestamp(e.attrs.mtime.0));
                        let written = self.comparisons.unchecked_mtime(inode, written);
                        let listed = listed.map(|o| (o, written));
                        // An error means that the inode's record is damaged. The inode is skipped
                        // and left to `ebb fsck`, so that the other files are still compared.
                        if listed.is_some()
                            && r.is_contradicted_by_listing(inode, begun, listed).unwrap_or(false)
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
            self.compare_file_with_s3(inode).await?;
        }
        if new.is_empty() {
            return Ok(());
        }
        let ingest =
            Command::Ingest { dir, applied_count_at_listing: listed_at, entries: new, page: None };
        match self.submit_internal(ingest).await {
            // The state machine no longer remembers all deletes since the LIST was sent, and so
            // refuses the page. The next listing finds the new names again.
            Err(FsError::Invalid(_)) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Compares each clean file that the listing lacks with S3, and removes the file if its object
    /// is gone.
    async fn check_missing_files(
        &self,
        dir: InodeId,
        begun: Time,
        names: &HashSet<Vec<u8>>,
    ) -> FsResult<()> {
        let mut after = Vec::new();
        loop {
            let (missing, last) = self
                .voter
                .step(|_, r| -> FsResult<_> {
                    let page = r.entries_with_owners(dir, &after, ENTRIES_PER_STATE_READ)?;
                    let last = page.last().map(|(name, _)| name.clone());
                    let mut missing = Vec::new();
                    for (name, inode) in page {
                        // An inode whose record is damaged is skipped, and left to `ebb fsck`.
                        if !names.contains(&name)
                            && r.is_contradicted_by_listing(inode, begun, None).unwrap_or(false)
                        {
                            missing.push(inode);
                        }
                    }
                    Ok((missing, last))
                })
                .await
                .map_err(fs_error)??;
            for inode in missing {
                self.compare_file_with_s3(inode).await?;
            }
            match last {
                Some(last) => after = last,
                None => return Ok(()),
            }
        }
    }
}
