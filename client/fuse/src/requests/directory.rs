//! An open directory: a stream of entries, read page by page from the metadata plane.
//!
//! Offsets count entries: 0 is `.`, 1 is `..`, then the entries in name order. Each page starts
//! after the last *name* of the page before. So no entry is skipped when others are removed during
//! the listing (`rm -r`). A seek backwards reads from the start of a page again.

use crate::kernel::connection::Reply;
use crate::kernel::{FuseEntryOut, ReaddirReply};
use crate::requests::state::MountState;
use crate::view::nodes::ROOT_NODE_ID;
use crate::view::notes::MountJournalRecord;
use crate::view::pages::Pages;
use ebb_client::{Attr, AttrCompleteness, DirEntry, FileKind, InodeId, Result, TakeoverNote};
use std::sync::Arc;

/// Number of directory entries that one request to the metadata plane fetches.
const ENTRIES_PER_PAGE: u32 = 1000;
/// The directory offset of the first real entry, after `.` and `..`.
const FIRST_ENTRY_OFFSET: u64 = 2;

#[derive(Default)]
pub(crate) struct DirStream {
    /// The positions from which the listing can be read again after a seek backwards: one for each
    /// page of entries that was fetched so far. Each pair has the directory offset of the page's
    /// first entry, and the last name of the previous page. The metadata server continues a listing
    /// after a given name.
    name_cursors_by_dir_offset: Vec<(u64, Vec<u8>)>,
    /// The directory offset of the first entry of `page`. `None`: no page was read yet.
    page_start_offset: Option<u64>,
    page: Vec<DirEntry>,
    is_last_page: bool,
    /// A copy of the entry names of `page`, as a record in the mount's crash-recovery journal. If
    /// this FUSE server process dies, its replacement uses the record to continue the listing after
    /// the last name that the kernel received.
    crash_recovery_record: Option<TakeoverNote>,
}

impl DirStream {
    /// Restores an open directory after the mount's FUSE server process was replaced.
    ///
    /// `names` has the NUL-terminated entry names that the previous process saved in the mount's
    /// journal. A listing from the directory offset `start_offset` continues after the first name,
    /// one from `start_offset + 1` after the second name, and so on. All these positions are kept,
    /// because the kernel may continue at any of them.
    pub(crate) fn resume_from_previous_server(
        start_offset: u64,
        names: &[u8],
        note: TakeoverNote,
    ) -> Self {
        let names = names.split_inclusive(|b| *b == 0).map(|name| name[..name.len() - 1].to_vec());
        Self {
            name_cursors_by_dir_offset: (start_offset..).zip(names).collect(),
            crash_recovery_record: Some(note),
            ..Self::default()
        }
    }

    /// Returns directory entries, starting at the directory offset `position`. Entries are fetched
    /// from the metadata server in pages, and the result ends with the page that contains
    /// `position`. The result is empty at the end of the directory.
    async fn entries_from(
        &mut self,
        s: &MountState,
        dir: InodeId,
        stream: u64,
        position: u64,
    ) -> Result<&[DirEntry]> {
        let position = position.max(FIRST_ENTRY_OFFSET);
        let mut first = match self.page_start_offset.filter(|first| *first <= position) {
            Some(first) => first,
            None => {
                self.name_cursors_by_dir_offset.retain(|(first, _)| *first <= position);
                let (first, after) = self
                    .name_cursors_by_dir_offset
                    .last()
                    .cloned()
                    .unwrap_or((FIRST_ENTRY_OFFSET, Vec::new()));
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

    /// Fetches one page of directory entries from the metadata server: the entries that sort after
    /// the name `after`. `first` is the directory offset of the page's first entry, and is also the
    /// return value.
    async fn load_page(
        &mut self,
        s: &MountState,
        inode: InodeId,
        stream: u64,
        first: u64,
        after: Vec<u8>,
    ) -> Result<u64> {
        (self.page, self.is_last_page) =
            s.fs.readdir_with_partial_attrs(inode, &after, ENTRIES_PER_PAGE).await?;
        self.page_start_offset = Some(first);
        s.mount_journal.write_record(&mut self.crash_recovery_record, || {
            let mut names = Vec::new();
            for name in [&after].into_iter().chain(self.page.iter().map(|e| &e.name)) {
                names.extend_from_slice(name);
                names.push(0);
            }
            MountJournalRecord::DirStreamPage { stream, first, names }
        });
        if self.name_cursors_by_dir_offset.last().is_none_or(|(known, _)| *known < first) {
            self.name_cursors_by_dir_offset.push((first, after));
        }
        Ok(first)
    }
}

impl MountState {
    /// The parent of a directory. The root is its own parent.
    pub(crate) async fn parent_dir_attr(&self, inode: InodeId) -> Result<Attr> {
        match self.is_top(inode) {
            true => self.fs.getattr(inode).await,
            false => self.fs.parent(inode).await,
        }
    }

    /// Whether `dir` is the root of the mount, or of the cluster.
    fn is_top(&self, dir: InodeId) -> bool {
        dir == InodeId::ROOT || dir == self.fuse_nodes.inode_of(ROOT_NODE_ID)
    }

    /// Handles READDIR, or READDIRPLUS if `is_plus` is set. Replies with the entries from the
    /// directory offset `offset` on, in at most `size` bytes. A reply has only entries that one
    /// request to the metadata server has fetched, so it may be shorter.
    pub(crate) fn readdir(
        self: &Arc<Self>,
        node: u64,
        id: u64,
        offset: u64,
        size: u32,
        is_plus: bool,
        reply: Reply,
    ) {
        let stream = Arc::clone(self.dir_streams.lock().entry(id).or_default());
        self.start_request(reply, async move |s, reply| {
            let mut stream = stream.lock().await;
            if offset == 0 {
                // rewinddir(3) begins a new listing.
                *stream = DirStream::default();
            }
            if offset == 0 && node == ROOT_NODE_ID && s.config.subdirectory.is_some() {
                // The listing itself reports an error.
                let _ = Box::pin(s.retry_if_root_is_replaced(node, |dir| s.fs.getattr(dir))).await;
            }
            let dir = s.fuse_nodes.inode_of(node);
            let part = async {
                let dot_entries = s.dot_entries(dir, offset).await?;
                Ok((dot_entries, stream.entries_from(&s, dir, id, offset).await?))
            };
            match part.await {
                Ok((dot_entries, entries)) => {
                    let listing = ReaddirReply::new(size, is_plus);
                    s.reply_with_listing(node, &dot_entries, entries, offset, listing, reply);
                }
                Err(e) if s.removed_dir_attr(dir, &e).await.is_some() => {
                    reply.try_send_ok(&[]);
                }
                Err(e) => reply.log_and_send_error("readdir", &e),
            }
        });
    }

    /// The entries `.` and `..`, as far as a listing from `offset` includes them.
    async fn dot_entries(
        &self,
        dir: InodeId,
        offset: u64,
    ) -> Result<Vec<(&'static [u8], InodeId)>> {
        let parent = match self.fuse_nodes.sole_parent_dir(dir) {
            _ if offset >= FIRST_ENTRY_OFFSET => return Ok(Vec::new()),
            _ if self.is_top(dir) => dir,
            Some(parent) => parent,
            None => match self.fs.parent(dir).await {
                Ok(parent) => parent.inode,
                // A mount that uses a user's access token gets EACCES for the parent of the user's
                // volume, because that directory is outside the volume. In that case report the
                // directory itself as `..`.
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
        mut listing: ReaddirReply,
        reply: Reply,
    ) {
        // `reply_guard` delays invalidations of the kernel's cache until the kernel has this reply.
        // Otherwise the reply could arrive after an invalidation, and bring outdated attributes
        // back.
        let (reply_guard, dir, mut next) =
            (self.kernel_cache.block_invalidations(), self.fuse_nodes.inode_of(node), offset + 1..);
        let mut after = || next.next().unwrap_or_default();
        for (name, inode) in dot_entries {
            listing.try_add_entry(
                name,
                after(),
                inode.to_st_ino(),
                Some(FileKind::Directory),
                || None,
            );
        }
        for DirEntry { name, attr, attr_completeness } in entries {
            // For an entry that is known only from S3's listing, the attributes and sometimes the
            // file type are unknown. The kernel then gets only the name.
            let kind = (*attr_completeness != AttrCompleteness::Name).then_some(attr.kind);
            let entry = || {
                // An open file gets no attributes here, because its size may have changed (R256).
                let has_attrs = *attr_completeness == AttrCompleteness::Attrs
                    && !self.files.is(self.files.current_node(attr), Pages::is_open);
                let node = has_attrs.then(|| self.record_lookup(attr, node, name))?;
                reply.record_name(node, name);
                let mut ttl = reply_guard.attr_ttl(node, attr);
                if !ttl.is_zero() {
                    ttl = ttl.min(reply_guard.dentry_ttl(dir, name, attr.inode));
                }
                Some(FuseEntryOut { fuse_node_id: node, attr, dentry_ttl: ttl, attr_ttl: ttl })
            };
            if !listing.try_add_entry(name, after(), attr.inode.to_st_ino(), kind, entry) {
                break;
            }
        }
        reply.try_send_ok(&listing.body);
    }
}
