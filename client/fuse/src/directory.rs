//! An open directory: a stream of entries, read page by page from the metadata plane.
//!
//! Offsets count entries: 0 is `.`, 1 is `..`, then the entries in name order. Each page starts
//! after the last *name* of the page before. So no entry is skipped when others are removed during
//! the listing (`rm -r`). A seek backwards reads from the start of a page again.

use crate::shim::Shared;
use ebb_client::{Attr, DirEntry, FileKind, FileSystem, InodeId, KnownPart, Result};

/// Entries of a page.
const PAGE: u32 = 1000;
/// Offset of the first entry.
const FIRST: u64 = 2;

pub(crate) struct DirStream {
    inode: InodeId,
    /// For each page read so far: the position of its first entry, and the name before that entry.
    starts: Vec<(u64, Vec<u8>)>,
    /// Position of the first entry of `page`.
    first: u64,
    page: Vec<DirEntry>,
    end: bool,
    loaded: bool,
}

impl DirStream {
    pub(crate) fn new(inode: InodeId) -> Self {
        Self {
            inode,
            starts: Vec::new(),
            first: FIRST,
            page: Vec::new(),
            end: false,
            loaded: false,
        }
    }

    /// Starts the stream again (rewinddir), with a new listing.
    fn rewind(&mut self) {
        *self = Self::new(self.inode);
    }

    /// The entries from a position to the end of its page; empty at the end of the directory.
    async fn from(&mut self, fs: &FileSystem, position: u64) -> Result<&[DirEntry]> {
        let position = position.max(FIRST);
        if !self.loaded || position < self.first {
            let at = self.starts.iter().rposition(|(first, _)| *first <= position);
            let (first, after) = at.map_or((FIRST, Vec::new()), |i| self.starts[i].clone());
            self.load(fs, first, after).await?;
        }
        while position >= self.first + self.page.len() as u64 {
            let Some(last) = self.page.last().filter(|_| !self.end) else { return Ok(&[]) };
            let (first, after) = (self.first + self.page.len() as u64, last.name.clone());
            self.load(fs, first, after).await?;
        }
        Ok(&self.page[(position - self.first) as usize..])
    }

    async fn load(&mut self, fs: &FileSystem, first: u64, after: Vec<u8>) -> Result<()> {
        let (page, end) = fs.read_names(self.inode, &after, PAGE).await?;
        if self.starts.last().is_none_or(|(known, _)| *known < first) {
            self.starts.push((first, after));
        }
        (self.first, self.end, self.page, self.loaded) = (first, end, page, true);
        Ok(())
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
}

/// Entries for one reply.
pub(crate) struct Part<'a> {
    /// `.` and `..`, if they belong to this part. They have no attributes, because the kernel
    /// ignores those.
    dots: Vec<(&'static [u8], InodeId)>,
    entries: &'a [DirEntry],
    offset: u64,
}

impl Part<'_> {
    /// Whether the attributes of some entries are only those of S3's listing.
    pub(crate) fn lacks_attrs(&self) -> bool {
        self.entries.iter().any(|e| e.known != KnownPart::Attrs)
    }

    /// Each entry's offset after it, name and inode, and its kind if that is known.
    pub(crate) fn names(&self) -> impl Iterator<Item = (u64, &[u8], InodeId, Option<FileKind>)> {
        let dots = self.dots.iter().map(|(name, inode)| (*name, *inode, Some(FileKind::Directory)));
        let entries = self.entries.iter().map(|e| {
            (e.name.as_slice(), e.attr.inode, (e.known != KnownPart::Name).then_some(e.attr.kind))
        });
        let all = (self.offset + 1..).zip(dots.chain(entries));
        all.map(|(position, (name, inode, kind))| (position, name, inode, kind))
    }

    /// Adds entries until `add` returns true, which means that the reply is full. `add` gets the
    /// offset after the entry.
    pub(crate) fn fill(&self, mut add: impl FnMut(u64, &[u8], InodeId, Option<&Attr>) -> bool) {
        let dots = self.dots.iter().map(|(name, inode)| (*name, *inode, None));
        let entries = self.entries.iter();
        let entries = entries.map(|e| (e.name.as_slice(), e.attr.inode, Some(&e.attr)));
        for (position, (name, inode, attr)) in (self.offset + 1..).zip(dots.chain(entries)) {
            if add(position, name, inode, attr) {
                return;
            }
        }
    }
}

/// The entries for a reply from `offset` on, from one page.
pub(crate) async fn part<'a>(
    shared: &Shared,
    stream: &'a mut DirStream,
    offset: u64,
) -> Result<Part<'a>> {
    let mut dots: Vec<(&'static [u8], InodeId)> = Vec::new();
    let inode = stream.inode;
    if offset == 0 {
        stream.rewind();
        dots.push((b".", inode));
    }
    if offset < FIRST {
        let parent = match shared.known.parent(inode) {
            _ if inode == InodeId::ROOT => InodeId::ROOT,
            Some(parent) => parent,
            None => shared.fs.parent(inode).await?.inode,
        };
        dots.push((b"..", parent));
    }
    let entries = stream.from(&shared.fs, offset).await?;
    for entry in entries.iter().filter(|e| e.attr.kind == FileKind::Directory) {
        if shared.known.former(entry.attr.inode, inode).is_none() {
            shared.known.found(entry.attr.inode, inode, &entry.name);
        }
    }
    Ok(Part { dots, entries, offset })
}
