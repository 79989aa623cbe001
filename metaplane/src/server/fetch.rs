//! An open for reading without a log entry (docs/PROTOCOL.md, R59), and the files and listings that
//! come with it. Also the entries that come with a look-up.
//!
//! Nothing but the open's own file may make it wait. So a walk first chooses what needs no request
//! to S3 and no recall. Then one view of the state gives all of that, under one lease.

use super::query::is_delegated;
use crate::base::fs_error;
use crate::service::Service;
use ebb_dataplane_protocol::{Grant, InodeId, SessionId, SignedGrant};
use ebb_metaplane_protocol::lease::Lease;
use ebb_metaplane_protocol::query::{
    AHEAD_MAX, Ahead, DirEntry, Fetched, KnownPart, LeasedPage, LentFile, PAGE_ENTRIES_MAX,
};
use ebb_metaplane_protocol::rights::Rights;
use ebb_metaplane_protocol::{Attr, Command, FileKind, FsError, FsResult, QueryReply};
use ebb_namespace::{LookupState, Origin, Reader};
use std::sync::Arc;

/// No further file is sent ahead after bodies of so many bytes.
const BODIES_BYTES_MAX: u32 = 512 << 10;

/// A session, and the rights of its token.
#[derive(Clone, Copy)]
struct Asker<'a>(SessionId, Option<&'a Rights>);

/// A directory, and a name in it.
type Place<'a> = (InodeId, &'a [u8]);

/// The file at a name, if a look-up would wait neither for S3 nor for another session.
fn file_at(r: Reader<'_>, session: SessionId, (dir, name): Place<'_>) -> Option<InodeId> {
    match r.lookup_for(session, dir, name).ok()? {
        (LookupState::Found { attr, needs_attrs: false }, None) if attr.kind == FileKind::File => {
            Some(attr.inode)
        }
        _ => None,
    }
}

/// The entry at a name, and those of the next `ahead` ones, whose look-ups would wait neither for a
/// HEAD nor for another session.
fn entries_from(r: Reader<'_>, session: SessionId, place: Place<'_>, ahead: u32) -> Vec<DirEntry> {
    let (dir, name) = place;
    let Ok((LookupState::Found { attr, needs_attrs: false }, None)) =
        r.lookup_for(session, dir, name)
    else {
        return Vec::new();
    };
    let mut entries = vec![DirEntry { name: name.to_vec(), attr, known: KnownPart::Attrs }];
    entries.extend(r.page(dir, name, ahead.min(AHEAD_MAX)).into_iter().flat_map(|p| p.entries));
    entries.retain(|e| e.known == KnownPart::Attrs && !is_delegated(r, session, &e.attr));
    entries
}

/// Something that can be sent ahead.
enum Found {
    File(Box<(Attr, Grant)>),
    Listing(Vec<DirEntry>),
}

/// The result of a look at the file of an open.
enum Look {
    /// The open's own file is the first.
    Lent(Lease, Vec<(Attr, Grant)>, Vec<(InodeId, Vec<DirEntry>)>),
    /// The log must first record that the session may have lent files.
    NotYet,
    /// The file needs a handle in the log.
    No,
}

impl Service {
    /// Answers [`ebb_metaplane_protocol::Query::Fetch`]. The caller has checked the right to read
    /// `inode`. With a `place`, the file is lent only if it is there, and the lease covers that.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        session: SessionId,
        (inode, place): (InodeId, Option<Place<'_>>),
        ahead: &Ahead,
        rights: Option<&Rights>,
    ) -> FsResult<QueryReply> {
        if self.objects.has_shorter_age(inode) == Some(true) {
            // A client opens a lent file again without a request, and so without a comparison.
            return Ok(QueryReply::Fetched(None));
        }
        Box::pin(self.freshen(inode)).await?;
        let asker = Asker(session, rights);
        let chosen = self.walk_ahead(asker, ahead);
        for _ in 0..2 {
            let look = self.voter.read(|_, r| self.lend_all(r, asker, (inode, place), &chosen));
            match look.await.map_err(fs_error)?? {
                Look::Lent(lease, files, listings) => {
                    listings.iter().for_each(|(dir, entries)| self.objects.watch(*dir, entries));
                    let mut files = files.into_iter().map(|(attr, grant)| LentFile {
                        attr,
                        grant: SignedGrant::sign(&grant, &self.key),
                    });
                    let Some(file) = files.next() else { break };
                    let fetched = Fetched { lease, file, ahead: files.collect(), listings };
                    return Ok(QueryReply::Fetched(Some(Box::new(fetched))));
                }
                Look::NotYet => drop(self.submit(Command::Borrow(session)).await?),
                Look::No => break,
            }
        }
        Ok(QueryReply::Fetched(None))
    }

    /// Answers [`ebb_metaplane_protocol::Query::FetchName`], if the file can be lent. A file is in
    /// the volume of its directory, so the right to read that is enough.
    pub(super) async fn fetch_name(
        self: &Arc<Self>,
        session: SessionId,
        place: Place<'_>,
    ) -> FsResult<Option<QueryReply>> {
        let found = self.voter.peek(|_, r| file_at(r, session, place)).map_err(fs_error)?;
        let Some(inode) = found else { return Ok(None) };
        match Box::pin(self.fetch(session, (inode, Some(place)), &Ahead::default(), None)).await {
            Ok(reply @ QueryReply::Fetched(Some(_))) => Ok(Some(reply)),
            Err(e @ FsError::S3Unavailable(_)) => Err(e),
            // The look-up, or the open after it, reports any other error.
            _ => Ok(None),
        }
    }

    /// Answers a look-up with its entry and the next ones. `None`: its own entry needs a wait.
    pub(super) async fn look_up_ahead(
        &self,
        session: SessionId,
        place @ (dir, name): Place<'_>,
        ahead: u32,
    ) -> FsResult<Option<LeasedPage>> {
        let leases = self.voter.leases();
        if dir == InodeId::ROOT || !leases.has_much_room(session) {
            return Ok(None);
        }
        let is_ready = |attr: &&Attr| {
            leases.is_settled(attr.inode)
                && (attr.kind == FileKind::Directory || self.objects.is_fresh(attr.inode, false))
        };
        let seen = self.voter.peek(|_, r| entries_from(r, session, place, ahead));
        let seen = seen.map_err(fs_error)?;
        let ready = seen.iter().map(|entry| &entry.attr).take_while(is_ready);
        let chosen: Vec<InodeId> = ready.map(|attr| attr.inode).collect();
        if chosen.len() < 2 {
            return Ok(None);
        }
        let look = self.voter.read(|_, r| {
            let mut entries = entries_from(r, session, place, chosen.len() as u32 - 1);
            entries.retain(|entry| chosen.contains(&entry.attr.inode));
            entries.first().filter(|own| own.name == name)?;
            let shown = entries.iter().map(|entry| entry.attr.inode).chain([dir]);
            let lease = self.lease_page(session, shown)?;
            Some(LeasedPage { entries, end: false, lease, compared: false })
        });
        look.await.map_err(fs_error)
    }

    /// Chooses the files and directories to send ahead. Stops at the first that can't be sent.
    fn walk_ahead(&self, asker: Asker<'_>, ahead: &Ahead) -> Vec<InodeId> {
        let leases = self.voter.leases();
        if ahead.next.is_empty() || !leases.has_much_room(asker.0) {
            return Vec::new();
        }
        let most = ahead.files.min(AHEAD_MAX);
        let (mut files, mut dirs, mut room) = (0, 0, PAGE_ENTRIES_MAX);
        let mut next: Vec<_> = ahead.next.iter().take(AHEAD_MAX as usize).rev().copied().collect();
        let (mut chosen, mut bodies) = (Vec::new(), 0);
        while let Some(inode) =
            next.pop().filter(|_| files.max(dirs) < most && bodies < BODIES_BYTES_MAX)
        {
            let found = self.voter.peek(|_, r| self.find(r, asker, inode, &mut room));
            let Ok(Some(found)) = found else { break };
            let entries = match &found {
                Found::File(file) => {
                    bodies += file.1.view.body_bytes;
                    None
                }
                Found::Listing(entries) => Some(entries),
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

    /// A file that can be lent, or a whole directory with at most `room` entries. Only if the asker
    /// may read it, and S3 has nothing to add.
    fn find(
        &self,
        r: Reader<'_>,
        asker: Asker<'_>,
        inode: InodeId,
        room: &mut u32,
    ) -> Option<Found> {
        let Asker(session, rights) = asker;
        if let Some(rights) = rights {
            rights.right_in(r.volume_of_inode(inode).ok()?)?;
        }
        let (attr, lacks_attrs) = self.attr_for_client(r, inode).ok()?;
        if attr.kind != FileKind::Directory {
            let file = r.lend(session, inode).ok().flatten().filter(|_| !lacks_attrs)?;
            return Some(Found::File(Box::new(file)));
        }
        // Other metadata shards may have names in the root.
        if inode == InodeId::ROOT
            || r.delegated_to_another(inode, session).ok()?.is_some()
            || r.directory_origin(inode).ok()?.1 != Origin::Complete
        {
            return None;
        }
        let mut page = r.page(inode, b"", *room).ok().filter(|page| page.end)?;
        *room = room.checked_sub(page.entries.len() as u32)?;
        if self.objects.is_listing_enough(r, inode) {
            page.entries.iter_mut().for_each(|entry| entry.known = KnownPart::Attrs);
        }
        let is_known = page.entries.iter().all(|entry| entry.known == KnownPart::Attrs)
            && page.entries.iter().all(|entry| !is_delegated(r, session, &entry.attr));
        is_known.then_some(Found::Listing(page.entries))
    }

    /// Lends a file and the chosen ones, under the view that they are read from.
    fn lend_all(
        &self,
        r: Reader<'_>,
        asker: Asker<'_>,
        (inode, place): (InodeId, Option<Place<'_>>),
        chosen: &[InodeId],
    ) -> FsResult<Look> {
        let (session, leases) = (asker.0, self.voter.leases());
        if !r.is_borrower(session) {
            if !r.session_exists(session)? {
                return Err(FsError::SessionExpired);
            }
            return Ok(if leases.grant(session, &[]).is_some() { Look::NotYet } else { Look::No });
        }
        if place.is_some_and(|place| file_at(r, session, place) != Some(inode)) {
            return Ok(Look::No);
        }
        let Some(own) = r.lend(session, inode)? else { return Ok(Look::No) };
        let (mut files, mut listings, mut room) = (vec![own], Vec::new(), PAGE_ENTRIES_MAX);
        for &inode in chosen {
            match self.find(r, asker, inode, &mut room) {
                Some(Found::File(file)) => files.push(*file),
                Some(Found::Listing(entries)) => listings.push((inode, entries)),
                None => break,
            }
        }
        let mut shown: Vec<InodeId> = files.iter().map(|(attr, _)| attr.inode).collect();
        shown.extend(place.map(|(dir, _)| dir));
        for (dir, entries) in &listings {
            shown.extend(entries.iter().map(|entry| entry.attr.inode).chain([*dir]));
        }
        let Some((lease, lent)) = leases.lend(session, &shown, files.len()) else {
            return Ok(Look::No);
        };
        files.truncate(lent);
        Ok(Look::Lent(lease, files, listings))
    }
}
