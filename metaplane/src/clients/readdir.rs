//! Reads one page of a directory's entries. If the directory isn't completely listed from S3, lists
//! it as far as the page needs.

use super::lookups::{
    Lookups, is_dir_delegated_to_other_session, s3_fetch_retries_exhausted_error,
};
use crate::bucket::evict::PinOnRepeat;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::query::{AttrCompleteness, DIR_PAGE_ENTRIES_MAX, LeasedDirPage};
use ebb_metaplane_protocol::{FileKind, FsResult, QueryReply};
use ebb_namespace::{DirPage, ListingGoal, S3ListingState};

/// Maximum number of pages of S3's listing that are read to fill one page of directory entries.
const S3_PAGES_PER_READDIR_MAX: usize = 1_000;

/// Only a HEAD shows whether a small object is a symbolic link.
fn hide_kind_of_possible_link(entry: &mut ebb_metaplane_protocol::query::DirEntry) {
    if entry.attr_completeness == AttrCompleteness::Kind
        && entry.attr.kind == FileKind::File
        && entry.attr.size <= crate::bucket::attributes::SYMLINK_TARGET_BYTES_MAX
    {
        entry.attr_completeness = AttrCompleteness::Name;
    }
}

impl Lookups {
    /// Returns one page of a directory's entries, without asking other metadata shards. That
    /// matters only for the root directory, whose entries are split over the shards. If
    /// `with_attrs` is set, first fetches the attributes that S3's listing lacks.
    pub(crate) async fn readdir_in_this_shard(
        &self,
        session: SessionId,
        dir: InodeId,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> FsResult<QueryReply> {
        let limit = limit.clamp(1, DIR_PAGE_ENTRIES_MAX);
        if after.is_empty() {
            Box::pin(self.bucket_manager.revalidate_dir_if_due(dir, None)).await?;
        } else {
            Box::pin(self.bucket_manager.renew_outdated_window(dir, after)).await;
        }
        // The import of this directory from S3 may be unfinished. S3's order differs from
        // `readdir`'s: S3 lists the subdirectory `a/` after the file `a-b`. So a subdirectory may
        // be missing among the names imported so far. None is missing up to and including
        // `complete_through_name`.
        let (mut complete_through_name, mut has_listed, mut refused) =
            (after.to_vec(), false, Vec::new());
        let (mut has_recalled, mut has_compared) = (false, false);
        let mut pin = PinOnRepeat::default();
        let store = self.bucket_manager.bucket_of_entries(dir).config().store;
        for _ in 0..S3_PAGES_PER_READDIR_MAX {
            // One read of the state both gets the directory's entries and checks that the directory
            // isn't delegated. With two reads, another session could get the delegation in between,
            // and add names that the reply would lack.
            let (page, prefix_and_listing_state, delegation_holder, changing, lease) = self
                .context
                .voter
                .read(|r| {
                    let delegation_holder = r.delegation_holder_by_id_except(dir, session)?;
                    let mut page = r.read_dir_page(dir, after, limit)?;
                    if store.has_links_without_markers() {
                        page.entries.iter_mut().for_each(hide_kind_of_possible_link);
                    }
                    if self.bucket_manager.can_stat_from_s3_listing(r, dir) {
                        page.entries
                            .iter_mut()
                            .for_each(|e| e.attr_completeness = AttrCompleteness::Attrs);
                    }
                    let mut changing = Vec::new();
                    for e in page
                        .entries
                        .iter_mut()
                        .filter(|e| is_dir_delegated_to_other_session(r, session, &e.attr))
                    {
                        e.attr_completeness = AttrCompleteness::Kind;
                        changing.push(e.attr.inode);
                    }
                    let known = || {
                        page.entries
                            .iter()
                            .filter(|e| e.attr_completeness == AttrCompleteness::Attrs)
                    };
                    let (prefix, listing) = r.s3_prefix_and_listing_state(dir)?;
                    // If S3 must be listed first, the import would recall a lease at once.
                    let lacks_first_entry = |end: &str| {
                        let (known, _) =
                            first_possibly_unlisted_name(&prefix, end, &complete_through_name);
                        page.entries.first().is_none_or(|first| first.name.as_slice() >= known)
                    };
                    let needs_listing = match &listing {
                        _ if !listing.begins_before_names_after(&prefix, after) => true,
                        S3ListingState::Listing { continuation: Some(end), .. } => {
                            lacks_first_entry(end)
                        }
                        _ => false,
                    };
                    let mut lease = None;
                    if delegation_holder.is_none()
                        && !needs_listing
                        && (page.entries.is_empty() || known().next().is_some())
                    {
                        let inodes = known().map(|e| e.attr.inode).chain([dir]);
                        lease = self.grant_readdir_page_lease(session, inodes);
                    }
                    FsResult::Ok((page, (prefix, listing), delegation_holder, changing, lease))
                })
                .await??;
            if delegation_holder.is_some() {
                Box::pin(self.delegations.recall_delegation_for_read(session, dir)).await?;
                continue;
            }
            if with_attrs && !changing.is_empty() && !std::mem::replace(&mut has_recalled, true) {
                Box::pin(self.delegations.recall_delegations_for_stat(session, &changing)).await?;
                continue;
            }
            refused.extend(changing);
            let DirPage { mut entries, is_last_page: mut end } = page;
            let ((prefix, listing), goal) =
                (&prefix_and_listing_state, ListingGoal::NamesAfter(after));
            if session != super::NO_SESSION && !has_listed && *listing == S3ListingState::unlisted()
            {
                self.prefetcher.record_wait_for_listing(dir);
            }
            if !listing.begins_before_names_after(prefix, after) {
                // Files after the reader's position were evicted (R202).
                pin.before_asking_s3(&self.bucket_manager, dir);
                Box::pin(self.bucket_manager.list_next_page(dir, goal)).await?;
                has_listed = true;
                continue;
            }
            if let S3ListingState::Listing { continuation: Some(continuation), .. } = listing {
                let (known, may_be_directory) =
                    first_possibly_unlisted_name(prefix, continuation, &complete_through_name);
                let sure = entries.iter().take_while(|e| e.name.as_slice() < known).count();
                if sure == 0 && may_be_directory && (has_listed || !end) {
                    // S3 lists a subdirectory `part/` only after all files like `part-00001`, but
                    // `readdir` must return `part` first. So S3 is asked directly whether this one
                    // subdirectory exists. Otherwise no entry could be returned until all those
                    // files are listed.
                    pin.before_asking_s3(&self.bucket_manager, dir);
                    if Box::pin(self.bucket_manager.look_up_directory_in_s3(dir, known)).await? {
                        complete_through_name = known.to_vec();
                    }
                    continue;
                }
                if sure == 0 {
                    Box::pin(self.bucket_manager.list_next_page(dir, goal)).await?;
                    has_listed = true;
                    continue;
                }
                entries.truncate(sure);
                end = false;
            } else if after.is_empty()
                && std::mem::take(&mut has_listed)
                && Box::pin(self.bucket_manager.revalidate_dir_if_due(dir, None)).await?
            {
                // The listing has only added names, and those known before were too old (R188).
                continue;
            }
            let is_dir_compared = after.is_empty() && *listing == S3ListingState::Complete;
            if !is_dir_compared && !std::mem::replace(&mut has_compared, true) {
                let compared =
                    self.bucket_manager.revalidate_dir_page_if_due(dir, after, &entries, end);
                if Box::pin(compared).await? {
                    continue;
                }
            }
            let due = entries
                .iter()
                .filter(|e| with_attrs && e.attr_completeness != AttrCompleteness::Attrs);
            let due: Vec<_> =
                due.map(|e| e.attr.inode).filter(|id| !refused.contains(id)).collect();
            if due.is_empty() {
                return Ok(match lease {
                    Some(cache_lease) => {
                        let is_revalidated_against_s3 =
                            self.bucket_manager.use_listed_entries(dir, &entries);
                        QueryReply::LeasedPage(LeasedDirPage {
                            entries,
                            is_last_page: end,
                            cache_lease,
                            is_revalidated_against_s3,
                        })
                    }
                    None => QueryReply::Page { entries, end },
                });
            }
            let failed = Box::pin(self.bucket_manager.fetch_attrs_collecting_refusals(due)).await?;
            refused.extend(failed.into_iter().map(|(inode, _)| inode));
        }
        Err(s3_fetch_retries_exhausted_error())
    }
}

/// Finds how far `readdir` may go in a directory that is only partly listed from S3. Returns a
/// name, and a flag. All entries that sort before the name are known. The flag says that the name
/// itself may be a subdirectory which isn't listed yet.
///
/// The directory's S3 `prefix` has been listed up to the key `continuation`. Names up to
/// `complete_through_name` have been checked already, and are skipped.
///
/// `readdir` sorts by name, but S3 sorts by key, and a directory's key ends with `/`. So S3 lists
/// the directory `a` after the file `a-b`. If `a-b` was listed last, the directory `a` may still
/// come. This happens for any byte that sorts before `/`, and no other earlier name can be missing.
fn first_possibly_unlisted_name<'a>(
    prefix: &str,
    continuation: &'a str,
    complete_through_name: &[u8],
) -> (&'a [u8], bool) {
    let Some(last) = continuation.strip_prefix(prefix) else { return (b"", false) };
    let last = last.trim_end_matches('/').as_bytes();
    let prefix_len =
        (1..last.len()).find(|&i| last[i] < b'/' && &last[..i] > complete_through_name);
    (&last[..prefix_len.unwrap_or(last.len())], prefix_len.is_some())
}

#[cfg(test)]
mod tests {
    use super::first_possibly_unlisted_name;

    /// Every name in a set of keys that is below the bound was listed by then.
    #[test]
    fn names_below_the_bound_are_all_listed() {
        let keys = ["p/a", "p/a-b", "p/a.txt", "p/a/x", "p/a0", "p/ab/y", "p/b b/z", "p/b/q"];
        let mut sorted: Vec<&str> = keys.to_vec();
        sorted.sort_unstable();
        let name = |key: &str| key["p/".len()..].split('/').next().unwrap_or_default().to_owned();
        for i in 0..sorted.len() {
            let bound = first_possibly_unlisted_name("p/", sorted[i], b"").0.to_vec();
            let seen: Vec<String> = sorted[..=i].iter().map(|k| name(k)).collect();
            for key in &sorted[i + 1..] {
                let n = name(key);
                assert!(
                    n.as_bytes() >= bound.as_slice() || seen.contains(&n),
                    "{n} is below {bound:?} after {}",
                    sorted[i]
                );
            }
        }
        assert_eq!(first_possibly_unlisted_name("p/", "", b"").0, b"");
        assert_eq!(first_possibly_unlisted_name("p/", "p/a-1.x", b""), (&b"a"[..], true));
        assert_eq!(first_possibly_unlisted_name("p/", "p/a-1.x", b"a"), (&b"a-1"[..], true));
        assert_eq!(first_possibly_unlisted_name("p/", "p/a-1.x", b"a-1"), (&b"a-1.x"[..], false));
    }
}
