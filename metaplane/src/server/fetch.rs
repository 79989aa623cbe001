//! Opens a file for reading under a lease, without a Raft log entry (docs/change/PROTOCOL.md, R59).
//! The reply also prefetches the files and listings that the client will probably need next, and so
//! does the reply to a lookup.
//!
//! An open may wait only for its own file. So the leader first chooses further files that need no
//! request to S3 and no recall. Then one read of the state returns all of those files, under one
//! lease.

use super::query::is_delegated;
use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::{Grant, InodeId, SessionId, SignedGrant};
use ebb_metaplane_protocol::lease::Lease;
use ebb_metaplane_protocol::query::{
    DirEntry, Fetched, KnownPart, LeasedFile, LeasedPage, PAGE_ENTRIES_MAX, PREFETCH_FILES_MAX,
    Prefetch,
};
use ebb_metaplane_protocol::rights::Rights;
use ebb_metaplane_protocol::{Attr, Command, FileKind, FsError, FsResult, QueryReply};
use ebb_namespace::{LookupState, Origin, Reader};
use std::sync::Arc;

/// No further file is prefetched into a reply once the reply has this many bytes of inline data.
const PREFETCH_INLINE_BYTES_MAX: u32 = 512 << 10;

/// The session that asks for files, and the rights of its token (`None` if no rights need
/// checking).
#[derive(Clone, Copy)]
struct Requester<'a>(SessionId, Option<&'a Rights>);

/// A directory, and a name in it.
type Place<'a> = (InodeId, &'a [u8]);

/// Returns the regular file at a name, if looking the name up would wait neither for S3 nor for
/// another session.
fn file_at(r: Reader<'_>, session: SessionId, dir: InodeId, name: &[u8]) -> Option<InodeId> {
    match r.lookup_for(session, dir, name).ok()? {
        (LookupState::Found { attr, needs_attrs: false }, None) if attr.kind == FileKind::File => {
            Some(attr.inode)
        }
        _ => None,
    }
}

/// Returns the entry at a name and up to `ahead` following entries. Leaves out entries whose lookup
/// would wait for a HEAD or for another session.
fn entries_from(
    r: Reader<'_>,
    session: SessionId,
    dir: InodeId,
    name: &[u8],
    ahead: u32,
) -> Vec<DirEntry> {
    let Ok((LookupState::Found { attr, needs_attrs: false }, None)) =
        r.lookup_for(session, dir, name)
    else {
        return Vec::new();
    };
    let mut entries = vec![DirEntry { name: name.to_vec(), attr, known: KnownPart::Attrs }];
    entries.extend(
        r.page(dir, name, ahead.min(PREFETCH_FILES_MAX)).into_iter().flat_map(|p| p.entries),
    );
    entries.retain(|e| e.known == KnownPart::Attrs && !is_delegated(r, session, &e.attr));
    entries
}

/// A file or a directory listing that can be sent to a client before the client asks for it.
enum PrefetchedItem {
    File(Box<(Attr, Grant)>),
    Listing(Vec<DirEntry>),
}

/// The result of an attempt to open a file under a lease.
enum OpenOutcome {
    /// The file is opened: the lease, the files with their grants, and the prefetched listings. The
    /// first file is the one that the client opens; the others are prefetched.
    Leased(Lease, Vec<(Attr, Grant)>, Vec<(InodeId, Vec<DirEntry>)>),
    /// The state machine must first record that the session may have open leases.
    NeedsRegistration,
    /// The file can't be opened under a lease. The client must send a normal open, which records a
    /// handle in the Raft log.
    NeedsHandle,
}

impl Service {
    /// Answers [`ebb_metaplane_protocol::Query::Fetch`]. The caller has checked the right to read
    /// `inode`. With a `place`, the client gets an open lease only if the file has that name, and
    /// the lease covers the name, too.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        session: SessionId,
        inode: InodeId,
        place: Option<Place<'_>>,
        ahead: &Prefetch,
        rights: Option<&Rights>,
    ) -> FsResult<QueryReply> {
        if self.objects.has_lower_age_limit(inode) == Some(true) {
            // The file's directory demands frequent checks for outside changes, so no open lease is
            // given. With a lease the client could reopen the file without a request, and so
            // without a comparison with the bucket.
            return Ok(QueryReply::Fetched(None));
        }
        Box::pin(self.refresh_for_open(inode)).await?;
        let requester = Requester(session, rights);
        let chosen = self.choose_prefetch(requester, ahead);
        for _ in 0..2 {
            let read = self.voter.read_for(session, |_, r| {
                self.open_and_lease_prefetched(r, requester, inode, place, &chosen)
            });
            match read.await.map_err(fs_error)?? {
                OpenOutcome::Leased(lease, files, listings) => {
                    listings
                        .iter()
                        .for_each(|(dir, entries)| self.objects.include_in_scans(*dir, entries));
                    let mut files = files.into_iter().map(|(attr, grant)| LeasedFile {
                        attr,
                        grant: SignedGrant::sign(&grant, &self.key),
                    });
                    let Some(file) = files.next() else { break };
                    let fetched = Fetched { lease, file, prefetch: files.collect(), listings };
                    return Ok(QueryReply::Fetched(Some(Box::new(fetched))));
                }
                OpenOutcome::NeedsRegistration => {
                    drop(self.submit(Command::AllowOpenLeases(session)).await?)
                }
                OpenOutcome::NeedsHandle => break,
            }
        }
        Ok(QueryReply::Fetched(None))
    }

    /// Answers [`ebb_metaplane_protocol::Query::FetchName`], if the file can be opened under a
    /// lease. A file is in the volume of its directory, so the right to read the directory is
    /// enough.
    pub(super) async fn fetch_name(
        self: &Arc<Self>,
        session: SessionId,
        dir: InodeId,
        name: &[u8],
    ) -> FsResult<Option<QueryReply>> {
        let found = self.voter.peek(|_, r| file_at(r, session, dir, name)).map_err(fs_error)?;
        let Some(inode) = found else { return Ok(None) };
        match Box::pin(self.fetch(session, inode, Some((dir, name)), &Prefetch::default(), None))
            .await
        {
            Ok(reply @ QueryReply::Fetched(Some(_))) => Ok(Some(reply)),
            Err(e @ FsError::S3Unavailable(_)) => Err(e),
            // Any other error is dropped: the caller falls back to a plain lookup, and that lookup
            // or the following open reports the error.
            _ => Ok(None),
        }
    }

    /// Answers a lookup with the entry for `name`, and prefetches up to `ahead` following entries
    /// of the directory. Returns `None` if the entry itself would have to wait, or no further entry
    /// is ready.
    pub(super) async fn look_up_with_prefetch(
        &self,
        session: SessionId,
        dir: InodeId,
        name: &[u8],
        ahead: u32,
    ) -> FsResult<Option<LeasedPage>> {
        let leases = self.voter.leases();
        if dir == InodeId::ROOT || !leases.has_few_leases(session) {
            return Ok(None);
        }
        let is_ready = |attr: &&Attr| {
            leases.is_settled(attr.inode)
                && (attr.kind == FileKind::Directory || self.objects.is_fresh(attr.inode, false))
        };
        let seen = self.voter.peek(|_, r| entries_from(r, session, dir, name, ahead));
        let seen = seen.map_err(fs_error)?;
        let ready = seen.iter().map(|entry| &entry.attr).take_while(is_ready);
        let chosen: Vec<InodeId> = ready.map(|attr| attr.inode).collect();
        if chosen.len() < 2 {
            return Ok(None);
        }
        let read = self.voter.read_for(session, |_, r| {
            let mut entries = entries_from(r, session, dir, name, chosen.len() as u32 - 1);
            entries.retain(|entry| chosen.contains(&entry.attr.inode));
            entries.first().filter(|own| own.name == name)?;
            let shown = entries.iter().map(|entry| entry.attr.inode).chain([dir]);
            let lease = self.lease_page(session, shown)?;
            Some(LeasedPage { entries, end: false, lease, is_checked_against_s3: false })
        });
        read.await.map_err(fs_error)
    }

    /// Chooses the files and directories to prefetch to a client, depth first. Stops at the first
    /// inode that can't be sent without waiting.
    fn choose_prefetch(&self, requester: Requester<'_>, ahead: &Prefetch) -> Vec<InodeId> {
        let leases = self.voter.leases();
        if ahead.next.is_empty() || !leases.has_few_leases(requester.0) {
            return Vec::new();
        }
        let most = ahead.files.min(PREFETCH_FILES_MAX);
        let (mut files, mut dirs, mut entries_left) = (0, 0, PAGE_ENTRIES_MAX);
        let mut next: Vec<_> =
            ahead.next.iter().take(PREFETCH_FILES_MAX as usize).rev().copied().collect();
        let (mut chosen, mut inline_bytes) = (Vec::new(), 0);
        while let Some(inode) = next
            .pop()
            .filter(|_| files.max(dirs) < most && inline_bytes < PREFETCH_INLINE_BYTES_MAX)
        {
            let found = self
                .voter
                .peek(|_, r| self.read_for_prefetch(r, requester, inode, &mut entries_left));
            let Ok(Some(found)) = found else { break };
            let entries = match &found {
                PrefetchedItem::File(file) => {
                    inline_bytes += file.1.layout.inline_bytes;
                    None
                }
                PrefetchedItem::Listing(entries) => Some(entries),
            };
            let below = entries.into_iter().flatten().map(|entry| &entry.attr);
            let mut shown = below.clone().map(|attr| attr.inode).chain([inode]);
            if !shown.all(|inode| leases.is_settled(inode))
                || !self.objects.is_fresh(inode, entries.is_some())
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

    /// Reads one inode for prefetching: a file that can be opened under a lease, or a whole
    /// directory with at most `entries_left` entries. Returns `None` if the requester may not read
    /// the inode, or if S3 must be asked first.
    fn read_for_prefetch(
        &self,
        r: Reader<'_>,
        requester: Requester<'_>,
        inode: InodeId,
        entries_left: &mut u32,
    ) -> Option<PrefetchedItem> {
        let Requester(session, rights) = requester;
        if let Some(rights) = rights {
            rights.right_in(r.volume_of_inode(inode).ok()?)?;
        }
        let (attr, lacks_attrs) = self.attr_for_client(r, inode).ok()?;
        if attr.kind != FileKind::Directory {
            let file =
                r.open_under_lease(session, inode).ok().flatten().filter(|_| !lacks_attrs)?;
            return Some(PrefetchedItem::File(Box::new(file)));
        }
        // The root directory is never prefetched, because other metadata shards may have some of
        // its names. Nor is a directory that is delegated to another session, or not completely
        // listed.
        if inode == InodeId::ROOT
            || r.delegated_to_another(inode, session).ok()?.is_some()
            || r.prefix_and_listing_state(inode).ok()?.1 != Origin::Complete
        {
            return None;
        }
        let mut page = r.page(inode, b"", *entries_left).ok().filter(|page| page.end)?;
        *entries_left = entries_left.checked_sub(page.entries.len() as u32)?;
        if self.objects.is_listing_enough(r, inode) {
            page.entries.iter_mut().for_each(|entry| entry.known = KnownPart::Attrs);
        }
        let is_known = page.entries.iter().all(|entry| entry.known == KnownPart::Attrs)
            && page.entries.iter().all(|entry| !is_delegated(r, session, &entry.attr));
        is_known.then_some(PrefetchedItem::Listing(page.entries))
    }

    /// Grants an open lease on `inode`, and leases on the prefetched files and directories in
    /// `chosen`. Must run within the read of the state that `r` belongs to.
    fn open_and_lease_prefetched(
        &self,
        r: Reader<'_>,
        requester: Requester<'_>,
        inode: InodeId,
        place: Option<Place<'_>>,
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
        if place.is_some_and(|(dir, name)| file_at(r, session, dir, name) != Some(inode)) {
            return Ok(OpenOutcome::NeedsHandle);
        }
        let Some(own) = r.open_under_lease(session, inode)? else {
            return Ok(OpenOutcome::NeedsHandle);
        };
        let (mut files, mut listings, mut entries_left) = (vec![own], Vec::new(), PAGE_ENTRIES_MAX);
        for &inode in chosen {
            match self.read_for_prefetch(r, requester, inode, &mut entries_left) {
                Some(PrefetchedItem::File(file)) => files.push(*file),
                Some(PrefetchedItem::Listing(entries)) => listings.push((inode, entries)),
                None => break,
            }
        }
        let mut shown: Vec<InodeId> = files.iter().map(|(attr, _)| attr.inode).collect();
        shown.extend(place.map(|(dir, _)| dir));
        for (dir, entries) in &listings {
            shown.extend(entries.iter().map(|entry| entry.attr.inode).chain([*dir]));
        }
        let Some((lease, leased_count)) = leases.grant_open(session, &shown, files.len()) else {
            return Ok(OpenOutcome::NeedsHandle);
        };
        files.truncate(leased_count);
        Ok(OpenOutcome::Leased(lease, files, listings))
    }
}
