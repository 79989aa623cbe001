//! An open directory: a stream of entries, read page by page from the metadata plane.
//!
//! Offsets count entries: 0 is `.`, 1 is `..`, then the entries in name order. Each page starts
//! after the last *name* of the page before. So no entry is skipped when others are removed during
//! the listing (`rm -r`). A seek backwards reads from the start of a page again.

use crate::connection::Reply;
use crate::kernel::{Entry, Listing};
use crate::notes::MountRecord;
use crate::shim::Shared;
use crate::stats::Call;
use ebb_client::{Attr, DirEntry, FileKind, InodeId, KnownPart, Note, Result};
use std::sync::Arc;

/// Number of directory entries that one request to the metadata plane fetches.
const ENTRIES_PER_PAGE: u32 = 1000;
/// The directory offset of the first real entry, after `.` and `..`.
const FIRST_ENTRY_OFFSET: u64 = 2;

#[derive(Default)]
pub(crate) struct DirStream {
    /// For each page of entries that was read so far: the directory offset of its first entry, and
    /// the name before that entry. A seek backwards restarts from one of these.
    page_starts: Vec<(u64, Vec<u8>)>,
    /// The directory offset of the first entry of `page`. `None`: no page was read yet.
    first: Option<u64>,
    page: Vec<DirEntry>,
    is_last_page: bool,
    /// The journal's copy of the names in `page`. With it, the mount's next server process
    /// continues the listing after the last name that the kernel has received.
    note: Option<Note>,
}

impl DirStream {
    /// Restores an open directory of the mount's previous server process from its journaled
    /// `names`, so that the listing can continue after any of them.
    pub(crate) fn inherited(first: u64, names: &[u8], note: Note) -> Self {
        let names = names.split_inclusive(|b| *b == 0).map(|name| name[..name.len() - 1].to_vec());
        Self { page_starts: (first..).zip(names).collect(), note: Some(note), ..Self::default() }
    }

    /// The entries from a position to the end of its page; empty at the end of the directory.
    async fn entries_from(
        &mut self,
        s: &Shared,
        dir: InodeId,
        stream: u64,
        position: u64,
    ) -> Result<&[DirEntry]> {
        let position = position.max(FIRST_ENTRY_OFFSET);
        let mut first = match self.first.filter(|first| *first <= position) {
            Some(first) => first,
            None => {
                self.page_starts.retain(|(first, _)| *first <= position);
                let (first, after) =
                    self.page_starts.last().cloned().unwrap_or((FIRST_ENTRY_OFFSET, Vec::new()));
                self.load_page(s, dir, stream, first, after).await?
            }
        };
        while position >= first + self.page.len() as u64 {
            let Some(last) = self.page.last().filter(|_| !self.is_last_page) else {
                return Ok(&[]);
            };
            let next = first + self.page.len() as u64;
            first = self.load_page(s, dir, stream, next, last.name.clone()).await?;
        }
        Ok(&self.page[(position - first) as usize..])
    }

    /// Reads the page after the name `after`, whose first entry has the position `first`. Returns
    /// `first`.
    async fn load_page(
        &mut self,
        s: &Shared,
        inode: InodeId,
        stream: u64,
        first: u64,
        after: Vec<u8>,
    ) -> Result<u64> {
        (self.page, self.is_last_page) = s.fs.read_names(inode, &after, ENTRIES_PER_PAGE).await?;
        self.first = Some(first);
        s.notes.write(&mut self.note, || {
            let mut names = Vec::new();
            for name in [&after].into_iter().chain(self.page.iter().map(|e| &e.name)) {
                names.extend_from_slice(name);
                names.push(0);
            }
            MountRecord::Page { stream, first, names }
        });
        if self.page_starts.last().is_none_or(|(known, _)| *known < first) {
            self.page_starts.push((first, after));
        }
        Ok(first)
    }
}

impl Shared {
    /// The parent of a directory. The root is its own parent.
    pub(crate) async fn parent(&self, inode: InodeId) -> Result<Attr> {
        match inode {
            InodeId::ROOT => self.fs.getattr(inode).await,
            inode => self.fs.parent(inode).await,
        }
    }

    /// Replies with the entries from `offset` on, from one page, in at most `size` bytes.
    pub(crate) fn readdir(
        self: &Arc<Self>,
        node: u64,
        id: u64,
        offset: u64,
        size: u32,
        is_plus: bool,
        reply: Reply,
    ) {
        let (dir, stream) =
            (InodeId::from_st_ino(node), Arc::clone(self.streams().entry(id).or_default()));
        let call = if is_plus { Call::Readdirplus } else { Call::Readdir };
        self.start(call, reply, async move |s, reply| {
            let mut stream = stream.lock().await;
            if offset == 0 {
                // rewinddir(3) begins a new listing.
                *stream = DirStream::default();
            }
            let part = async {
                Ok((
                    s.dot_entries(dir, offset).await?,
                    stream.entries_from(&s, dir, id, offset).await?,
                ))
            };
            match part.await {
                Ok((dot_entries, entries)) => s.reply_with_listing(
                    node,
                    &dot_entries,
                    entries,
                    offset,
                    Listing::new(size, is_plus),
                    reply,
                ),
                Err(e) if s.removed_dir_attr(dir, &e).await.is_some() => drop(reply.ok(&[])),
                Err(e) => reply.fail("readdir", &e),
            }
        });
    }

    /// The entries `.` and `..`, as far as a listing from `offset` includes them.
    async fn dot_entries(
        &self,
        dir: InodeId,
        offset: u64,
    ) -> Result<Vec<(&'static [u8], InodeId)>> {
        let parent = match self.nodes.parent(dir) {
            _ if offset >= FIRST_ENTRY_OFFSET => return Ok(Vec::new()),
            _ if dir == InodeId::ROOT => InodeId::ROOT,
            Some(parent) => parent,
            None => match self.fs.parent(dir).await {
                Ok(parent) => parent.inode,
                // A client with a token may not ask for the parent of its volume. Then `..` is the
                // directory itself.
                Err(e) if e.errno() == libc::EACCES => dir,
                Err(e) => return Err(e),
            },
        };
        Ok([(&b"."[..], dir), (b"..", parent)][offset as usize..].to_vec())
    }

    fn reply_with_listing(
        &self,
        node: u64,
        dot_entries: &[(&[u8], InodeId)],
        entries: &[DirEntry],
        offset: u64,
        mut listing: Listing,
        reply: Reply,
    ) {
        // The guard delays cache invalidations until the kernel has this reply, so that the reply
        // can't bring back outdated attributes.
        let (turn, dir, mut next) =
            (self.kernel.lock_for_reply(), InodeId::from_st_ino(node), offset + 1..);
        let mut after = || next.next().unwrap_or_default();
        for (name, inode) in dot_entries {
            listing.add(name, after(), inode.number(), Some(FileKind::Directory), || None);
        }
        for DirEntry { name, attr, known } in entries {
            // For an entry that is known only from S3's listing, the attributes and sometimes the
            // file type are unknown. The kernel then gets only the name.
            let kind = (*known != KnownPart::Name).then_some(attr.kind);
            let entry = || {
                let node =
                    (*known == KnownPart::Attrs).then(|| self.record_lookup(attr, node, name))?;
                let mut ttl = turn.attr_ttl(attr);
                if !ttl.is_zero() {
                    ttl = ttl.min(turn.name_ttl(dir, name, attr.inode));
                }
                Some(Entry { node, attr, name_ttl: ttl, attr_ttl: ttl })
            };
            if !listing.add(name, after(), attr.inode.number(), kind, entry) {
                break;
            }
        }
        reply.ok(&listing.body);
    }
}
