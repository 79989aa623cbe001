//! Opens a file for reading without a Raft log entry. The open is recorded only in the leader's
//! memory, as an *open lease* (docs/change/PROTOCOL.md, R59). The reply also prefetches the files
//! and listings that the client will probably need next, and so does the reply to a lookup.
//!
//! Prefetching must not delay the open. So the leader skips files for which it would have to ask
//! S3, or recall another client's delegation. It chooses the files first, and then gets them all in
//! one read of the state, under one cache lease.

use crate::clients::lookups::is_dir_delegated_to_other_session;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{FileAccessGrant, InodeId, SessionId};
use ebb_metaplane_protocol::lease::CacheLease;
use ebb_metaplane_protocol::query::{
    AttrCompleteness, DIR_PAGE_ENTRIES_MAX, DirEntry, FileWithOpenLease, LeasedDirPage,
    OpenPrefetchRequest, OpenWithLeaseReply, PREFETCH_FILES_MAX,
};
use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::{Attr, Command, FileKind, FsError, FsResult, QueryReply};
use ebb_namespace::{LookupWithoutS3Result, S3ListingState, StateReader};
use ebb_voter::raft::clock::now;
use std::sync::Arc;

/// The reply to an open also prefetches other files, including the content of small files that the
/// metadata plane stores (inline data). Prefetching stops once the reply has this many bytes of
/// such content.
pub(super) const PREFETCH_INLINE_BYTES_MAX: u32 = 512 << 10;

/// The session that asks for files, and the rights of its token (`None` if no rights need
/// checking).
#[derive(Clone, Copy)]
pub(super) struct SessionWithRights<'a>(pub(super) SessionId, pub(super) Option<&'a TokenRights>);

/// A directory, and a name in it.
type ParentAndName<'a> = (InodeId, &'a [u8]);

/// Returns the directory entry `name` and up to `ahead` following entries. Leaves out entries whose
/// attributes would first need a HEAD request to S3 or the recall of another session's delegation.
fn dir_entries_starting_at_name(
    r: StateReader<'_>,
    session: SessionId,
    dir: InodeId,
    name: &[u8],
    ahead: u32,
) -> Vec<DirEntry> {
    let Ok((LookupWithoutS3Result::Found { attr, needs_attrs: false }, None)) =
        r.lookup_with_delegation_holder(session, dir, name)
    else {
        return Vec::new();
    };
    let mut entries =
        vec![DirEntry { name: name.to_vec(), attr, attr_completeness: AttrCompleteness::Attrs }];
    entries.extend(
        r.read_dir_page(dir, name, ahead.min(PREFETCH_FILES_MAX))
            .into_iter()
            .flat_map(|p| p.entries),
    );
    entries.retain(|e| {
        e.attr_completeness == AttrCompleteness::Attrs
            && !is_dir_delegated_to_other_session(r, session, &e.attr)
    });
    entries
}

/// A file or a directory listing that can be sent to a client before the client asks for it.
pub(super) enum PrefetchedFileOrListing {
    File(Box<(Attr, FileAccessGrant)>),
    Listing(Vec<DirEntry>),
}

/// The result of an attempt to open a file for reading without a Raft log entry. The leader records
/// such an open only in its memory, as an *open lease*.
enum OpenOutcome {
    /// The open has succeeded. The fields are the cache lease, the files with their access grants
    /// for the data nodes, and the prefetched directory listings. The first file is the opened one;
    /// the others are prefetched.
    Leased(CacheLease, Vec<(Attr, FileAccessGrant)>, Vec<(InodeId, Vec<DirEntry>)>),
    /// This is the session's first open of this kind. A Raft command must first mark the session as
    /// one that may have files open without a log entry. Then the open is tried again.
    NeedsRegistration,
    /// The open can't be recorded in the leader's memory alone. The client must send a normal open,
    /// which records a file handle in the Raft log.
    NeedsHandle,
}

impl MetadataShardService {
    /// Answers [`ebb_metaplane_protocol::Query::Fetch`]: opens a file for reading, and records the
    /// open only in the leader's memory. The caller must have checked the right to read `inode`.
    ///
    /// `place` may give a directory and a name. Then the open succeeds only if the file has that
    /// name, and the client may cache the name, too.
    pub(super) async fn open_file_with_open_lease(
        self: &Arc<Self>,
        session: SessionId,
        inode: InodeId,
        place: Option<ParentAndName<'_>>,
        ahead: &OpenPrefetchRequest,
        rights: Option<&TokenRights>,
    ) -> FsResult<QueryReply> {
        if self.bucket_manager.has_short_revalidation_interval(inode) == Some(true) {
            // A setting on the file's directory (`user.ebb.outside`) demands frequent checks
            // whether another S3 writer has changed the file. So the client must use a normal open.
            // With an open lease, the client could reopen the file without asking the leader, and
            // these checks would be skipped.
            return Ok(QueryReply::Fetched(None));
        }
        Box::pin(self.revalidate_file_for_open(inode, true)).await?;
        let requester = SessionWithRights(session, rights);
        let chosen = self.choose_inodes_to_prefetch(requester, ahead);
        for _ in 0..2 {
            let read = self
                .voter
                .read(|r| self.grant_leases_for_open_reply(r, requester, inode, place, &chosen));
            match read.await?? {
                OpenOutcome::Leased(cache_lease, files, prefetched_dirs) => {
                    for (dir, entries) in &prefetched_dirs {
                        self.bucket_manager.use_listed_entries(*dir, entries);
                    }
                    let mut files = files.into_iter().map(|(attr, grant)| FileWithOpenLease {
                        attr,
                        grant: self.sign_grant(&grant),
                    });
                    let Some(opened_file) = files.next() else { break };
                    let fetched = OpenWithLeaseReply {
                        cache_lease,
                        opened_file,
                        prefetched_files: files.collect(),
                        prefetched_dirs,
                    };
                    return Ok(QueryReply::Fetched(Some(Box::new(fetched))));
                }
                OpenOutcome::NeedsRegistration => {
                    drop(self.submit_command(Command::AllowOpenLeases(session)).await?)
                }
                OpenOutcome::NeedsHandle => break,
            }
        }
        Ok(QueryReply::Fetched(None))
    }

    /// Answers [`ebb_metaplane_protocol::Query::FetchName`]: looks up a name and opens the file for
    /// reading, without a Raft log entry. Returns `None` if that isn't possible.
    ///
    /// Rights are per volume, and a file is in its directory's volume. So the caller needs to check
    /// only the right to read `dir`.
    pub(super) async fn look_up_and_open_with_lease(
        self: &Arc<Self>,
        session: SessionId,
        dir: InodeId,
        name: &[u8],
    ) -> FsResult<Option<QueryReply>> {
        let found =
            self.voter.read_local_state(|r| r.lookup_with_delegation_holder(session, dir, name))?;
        // The file may lack its attributes: the open fetches them, and then checks the name again.
        let Ok((LookupWithoutS3Result::Found { attr, .. }, None)) = found else { return Ok(None) };
        if attr.kind != FileKind::File {
            return Ok(None);
        }
        match Box::pin(self.open_file_with_open_lease(
            session,
            attr.inode,
            Some((dir, name)),
            &OpenPrefetchRequest::default(),
            None,
        ))
        .await
        {
            Ok(reply @ QueryReply::Fetched(Some(_))) => Ok(Some(reply)),
            Err(e @ FsError::S3Unavailable(_)) => Err(e),
            // Any other error is dropped: the caller falls back to a plain lookup, and that lookup
            // or the following open reports the error.
            _ => Ok(None),
        }
    }

    /// Returns the inode of the regular file `name` in `dir`. Returns `None` if there is no such
    /// file, or if the lookup would first need an S3 request or the recall of another session's
    /// delegation.
    pub(super) fn file_inode_without_s3_or_recall(
        &self,
        r: StateReader<'_>,
        session: SessionId,
        dir: InodeId,
        name: &[u8],
    ) -> Option<InodeId> {
        let found = r.lookup_with_delegation_holder(session, dir, name).ok()?;
        let (LookupWithoutS3Result::Found { attr, needs_attrs }, None) = found else { return None };
        let is_known = || !needs_attrs || self.bucket_manager.can_stat_from_s3_listing(r, dir);
        (attr.kind == FileKind::File && is_known()).then_some(attr.inode)
    }

    /// Answers a lookup with the entry for `name`, and prefetches up to `ahead` following entries
    /// of the directory. Leaves out entries that would need an S3 request, or the recall of another
    /// client's delegation.
    ///
    /// Returns `None` if `dir` is the root, if the session gets no cache lease, if `name` itself
    /// would be left out, or if no following entry can be sent.
    pub(super) async fn look_up_with_prefetch(
        &self,
        session: SessionId,
        dir: InodeId,
        name: &[u8],
        ahead: u32,
    ) -> FsResult<Option<LeasedDirPage>> {
        let leases = self.voter.leases();
        if dir == InodeId::ROOT || !leases.has_room_for_prefetch_leases(session) {
            return Ok(None);
        }
        let is_ready = |attr: &&Attr| {
            leases.has_no_pending_invalidation(attr.inode)
                && (attr.kind == FileKind::Directory
                    || self.bucket_manager.is_metadata_fresh_for_prefetch(attr.inode, false))
        };
        let seen = self
            .voter
            .read_local_state(|r| dir_entries_starting_at_name(r, session, dir, name, ahead))?;
        let ready = seen.iter().map(|entry| &entry.attr).take_while(is_ready);
        let chosen: Vec<InodeId> = ready.map(|attr| attr.inode).collect();
        if chosen.len() < 2 {
            return Ok(None);
        }
        let read = self.voter.read(|r| {
            let mut entries =
                dir_entries_starting_at_name(r, session, dir, name, chosen.len() as u32 - 1);
            entries.retain(|entry| chosen.contains(&entry.attr.inode));
            entries.first().filter(|own| own.name == name)?;
            let shown = entries.iter().map(|entry| entry.attr.inode).chain([dir]);
            let cache_lease = self.clients.lookups.grant_readdir_page_lease(session, shown)?;
            Some(LeasedDirPage {
                entries,
                is_last_page: false,
                cache_lease,
                is_revalidated_against_s3: false,
            })
        });
        Ok(read.await?)
    }

    /// Chooses the files and directories to prefetch to a client, depth first. Stops at the first
    /// inode that would need an S3 request or a recall from another client.
    fn choose_inodes_to_prefetch(
        &self,
        requester: SessionWithRights<'_>,
        ahead: &OpenPrefetchRequest,
    ) -> Vec<InodeId> {
        let leases = self.voter.leases();
        if ahead.candidate_inodes.is_empty() || !leases.has_room_for_prefetch_leases(requester.0) {
            return Vec::new();
        }
        let most = ahead.files_max.min(PREFETCH_FILES_MAX);
        let (mut files, mut dirs, mut entries_left) = (0, 0, DIR_PAGE_ENTRIES_MAX);
        let mut next: Vec<_> = ahead
            .candidate_inodes
            .iter()
            .take(PREFETCH_FILES_MAX as usize)
            .rev()
            .copied()
            .collect();
        let (mut chosen, mut inline_bytes) = (Vec::new(), 0);
        while let Some(inode) = next
            .pop()
            .filter(|_| files.max(dirs) < most && inline_bytes < PREFETCH_INLINE_BYTES_MAX)
        {
            let found = self.voter.read_local_state(|r| {
                self.read_prefetch_file_or_listing(r, requester, inode, &mut entries_left)
            });
            let Ok(Some(found)) = found else { break };
            let entries = match &found {
                PrefetchedFileOrListing::File(file) => {
                    inline_bytes += file.1.layout.inline_data_bytes;
                    None
                }
                PrefetchedFileOrListing::Listing(entries) => Some(entries),
            };
            let below = entries.into_iter().flatten().map(|entry| &entry.attr);
            let mut shown = below.clone().map(|attr| attr.inode).chain([inode]);
            if !shown.all(|inode| leases.has_no_pending_invalidation(inode))
                || !self.bucket_manager.is_metadata_fresh_for_prefetch(inode, entries.is_some())
            {
                break;
            }
            *(if entries.is_some() { &mut dirs } else { &mut files }) += 1;
            chosen.push(inode);
            let below = below.filter(|a| matches!(a.kind, FileKind::File | FileKind::Directory));
            next.extend(below.rev().map(|attr| attr.inode));
        }
        chosen
    }

    /// Reads one file's attributes and access grant, or one directory's listing, for prefetching to
    /// a client. Returns `None` in these cases:
    /// - The requester may not read the inode.
    /// - S3 would have to be asked first, or another session's delegation recalled.
    /// - Opening the file would need a Raft command.
    /// - The directory is the root, or has more than `entries_left` entries.
    pub(super) fn read_prefetch_file_or_listing(
        &self,
        r: StateReader<'_>,
        requester: SessionWithRights<'_>,
        inode: InodeId,
        entries_left: &mut u32,
    ) -> Option<PrefetchedFileOrListing> {
        let SessionWithRights(session, rights) = requester;
        if let Some(rights) = rights {
            rights.right_in(r.volume_of_inode(inode).ok()?)?;
        }
        let (attr, lacks_attrs) = self.clients.lookups.getattr_from_state_machine(r, inode).ok()?;
        if attr.kind != FileKind::Directory {
            let file = r
                .prepare_leased_open(session, inode, now())
                .ok()
                .flatten()
                .filter(|_| !lacks_attrs)?;
            return Some(PrefetchedFileOrListing::File(Box::new(file)));
        }
        // The root directory is never prefetched, because other metadata shards may have some of
        // its names. Nor is a directory that is delegated to another session, or not completely
        // listed.
        if inode == InodeId::ROOT
            || r.delegation_holder_by_id_except(inode, session).ok()?.is_some()
            || r.s3_prefix_and_listing_state(inode).ok()?.1 != S3ListingState::Complete
        {
            return None;
        }
        let mut page =
            r.read_dir_page(inode, b"", *entries_left).ok().filter(|page| page.is_last_page)?;
        *entries_left = entries_left.checked_sub(page.entries.len() as u32)?;
        if self.bucket_manager.can_stat_from_s3_listing(r, inode) {
            page.entries
                .iter_mut()
                .for_each(|entry| entry.attr_completeness = AttrCompleteness::Attrs);
        }
        let is_known =
            page.entries.iter().all(|entry| entry.attr_completeness == AttrCompleteness::Attrs)
                && page
                    .entries
                    .iter()
                    .all(|entry| !is_dir_delegated_to_other_session(r, session, &entry.attr));
        is_known.then_some(PrefetchedFileOrListing::Listing(page.entries))
    }

    /// Records in the leader's memory that the session has `inode` open, and grants leases on the
    /// prefetched files and directories in `chosen`. Call this inside the
    /// `Voter::read` closure that provides `r`, so that the leases and the
    /// reply are based on the same state.
    fn grant_leases_for_open_reply(
        &self,
        r: StateReader<'_>,
        requester: SessionWithRights<'_>,
        inode: InodeId,
        place: Option<ParentAndName<'_>>,
        chosen: &[InodeId],
    ) -> FsResult<OpenOutcome> {
        let (session, leases) = (requester.0, self.voter.leases());
        if !r.may_have_open_leases(session) {
            if !r.session_exists(session)? {
                return Err(FsError::SessionExpired);
            }
            return Ok(if leases.grant(session, &[]).is_some() {
                OpenOutcome::NeedsRegistration
            } else {
                OpenOutcome::NeedsHandle
            });
        }
        if place.is_some_and(|(dir, name)| {
            self.file_inode_without_s3_or_recall(r, session, dir, name) != Some(inode)
        }) {
            return Ok(OpenOutcome::NeedsHandle);
        }
        let Some(own) = r.prepare_leased_open(session, inode, now())? else {
            return Ok(OpenOutcome::NeedsHandle);
        };
        let (mut files, mut listings, mut entries_left) =
            (vec![own], Vec::new(), DIR_PAGE_ENTRIES_MAX);
        for &inode in chosen {
            match self.read_prefetch_file_or_listing(r, requester, inode, &mut entries_left) {
                Some(PrefetchedFileOrListing::File(file)) => files.push(*file),
                Some(PrefetchedFileOrListing::Listing(entries)) => listings.push((inode, entries)),
                None => break,
            }
        }
        let mut shown: Vec<InodeId> = files.iter().map(|(attr, _)| attr.inode).collect();
        shown.extend(place.map(|(dir, _)| dir));
        let required_count = shown.len();
        for (dir, entries) in &listings {
            shown.extend(entries.iter().map(|entry| entry.attr.inode).chain([*dir]));
        }
        let mut granted = leases.grant_leases_for_file_open(session, &shown, files.len());
        if granted.is_none() && !listings.is_empty() {
            // A prefetched listing may have a contended inode (R176). The open can do without it.
            listings.clear();
            granted =
                leases.grant_leases_for_file_open(session, &shown[..required_count], files.len());
        }
        let Some((lease, leased_count)) = granted else { return Ok(OpenOutcome::NeedsHandle) };
        files.truncate(leased_count);
        files.iter().for_each(|(attr, _)| self.bucket_manager.record_file_opened(attr.inode));
        Ok(OpenOutcome::Leased(lease, files, listings))
    }
}
