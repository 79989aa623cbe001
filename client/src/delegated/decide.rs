//! The changes that the holder of a delegation makes without a request. The holder never refuses a
//! change: if the change might fail, the caller sends it to the leader as a request.

use super::{BUCKET_KNOWLEDGE_TTL, CachedInode, Delegated, DelegatedDir, Now, Observer};
use ebb_dataplane_protocol::{ContentId, Generation, InlineData, InodeId, Lineage, NAME_BYTES_MAX};
use ebb_metaplane_protocol::attr::{
    Attr, FileKind, SetAttr, Time, TimeChange, inherited_mode_and_gid,
};
use ebb_metaplane_protocol::batch::{Change, ChangeKind, DelegatedAttrs, origin_on_devices};
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::query::KnownPart;
use std::time::Instant;

/// Maximum number of delegated directories.
const DELEGATED_DIRS_MAX: usize = 8_192;
/// Maximum number of names in all delegated directories.
const NAMES_MAX: usize = 1_000_000;
/// Maximum number of inodes with cached attributes. At the limit, the attributes of closed files
/// are dropped.
const CACHED_INODES_MAX: usize = 65_536;
/// Maximum number of files in one delegated directory that are open without a handle at the leader.
const HANDLELESS_FILES_PER_DIR_MAX: usize = 64;
/// Maximum length of the target of a symbolic link that is created without a request. A link with a
/// longer target needs a request.
const SYMLINK_TARGET_BYTES_MAX: usize = 1_024;

/// The result of an attempt to make a change without a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Decided {
    /// The change was queued. The value has the attributes of the inode that was created, changed
    /// or removed.
    Made(Attr),
    /// The change can't be queued yet. Try again when the batch with this number has its reply.
    After(u64),
    /// The change needs a request.
    Ask,
}

/// The description of an inode that is to be created in a delegated directory.
#[derive(Clone, Copy, Debug)]
pub struct New<'a> {
    /// A file, a directory or a symbolic link.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// The id of the user who owns the new inode.
    pub uid: u32,
    /// The id of the new inode's group.
    pub gid: u32,
    /// The content of a small file, or the target of a symbolic link. `None` for a directory, and
    /// for a file that gets its content later.
    pub inline_data: Option<&'a [u8]>,
}

/// Whether `name` is a valid name for a directory entry. It must be UTF-8, because it becomes part
/// of an S3 key.
fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
        && name.len() <= NAME_BYTES_MAX
        && !name.iter().any(|byte| matches!(byte, b'/' | 0))
        && str::from_utf8(name).is_ok()
}

/// The new ctime of an inode after a change at the time `at`. The result is always later than the
/// old `ctime`, by the same rule as at the leader.
fn later(ctime: Time, at: Time) -> Time {
    at.max(Time(ctime.0.saturating_add(1)))
}

impl New<'_> {
    fn is_valid(&self) -> bool {
        match (self.kind, self.inline_data) {
            (FileKind::File, inline_data) => {
                inline_data.is_none_or(|inline_data| inline_data.len() <= InlineData::BYTES_MAX)
            }
            (FileKind::Directory, None) => true,
            (FileKind::Symlink, Some(to)) => {
                self.kind.is_valid_inline_content(to) && to.len() <= SYMLINK_TARGET_BYTES_MAX
            }
            _ => false,
        }
    }

    fn attr(&self, inode: InodeId, dir: &Attr, at: Time) -> Attr {
        let (mode, gid) =
            inherited_mode_and_gid(dir.mode, dir.gid, self.kind, self.mode & 0o7777, self.gid);
        Attr {
            inode,
            kind: self.kind,
            mode,
            uid: self.uid,
            gid,
            nlink: if self.kind == FileKind::Directory { 2 } else { 1 },
            size: self.inline_data.map_or(0, |inline_data| inline_data.len() as u64),
            atime: at,
            mtime: at,
            ctime: at,
            etag: Etag::default().next(inode, at),
            is_implied_dir: false,
            generation: Generation(0),
            content: ContentId(u64::from(self.kind == FileKind::File)),
            lineage: Lineage(1),
            dirty: true,
            xattrs: false,
            in_job: dir.in_job,
            volume: dir.volume,
        }
    }
}

impl DelegatedDir {
    /// Updates the directory's times and link count after an entry was added or removed. `subdirs`
    /// is the change in the number of subdirectories. Returns the new mtime.
    fn touch(&mut self, at: Time, subdirs: i32) -> Time {
        let attr = &mut self.attr;
        attr.ctime = later(attr.ctime, at);
        attr.nlink = attr.nlink.saturating_add_signed(subdirs);
        (attr.mtime, attr.dirty, attr.is_implied_dir) = (attr.ctime, true, false);
        attr.mtime
    }
}

impl<O: Observer> Delegated<O> {
    /// The timestamp for a queued change: the client's wall-clock time, clamped to the range that
    /// the leader's clock can have now.
    fn time(&self, now: Now) -> Time {
        let Some((leader, sent, received)) = self.clock else { return now.day };
        let since = |then| now.instant.saturating_duration_since(then).as_nanos() as i64;
        let at = |then| Time(leader.0.saturating_add(since(then)));
        now.day.max(at(received)).min(at(sent))
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.held.len() < DELEGATED_DIRS_MAX && self.names < NAMES_MAX
    }

    /// Checks whether a change can be queued in `dir` now. If not, returns what the caller must do
    /// instead: wait, or send a request.
    fn queueing_obstacle(&self, dir: InodeId) -> Option<Decided> {
        match (self.held.get(&dir), self.wanting) {
            (None | Some(DelegatedDir { is_closing: true, .. }), _) => Some(Decided::Ask),
            // A request for delegations is in flight. Its reply may bring this directory's listing
            // again, which would lack a change that is queued now. So the change waits.
            (_, Some(batch)) => Some(Decided::After(batch)),
            _ => self.queue.is_full().then(|| Decided::After(self.queue.ended() + 1)),
        }
    }

    fn queue_change(&mut self, change: Change, now: Instant) {
        self.last_removal =
            matches!(change.act, ChangeKind::Remove { .. }).then_some((change.dir, now));
        // Marks the delegated ancestors as used, too, so that they aren't returned as idle: a
        // program that works through a tree comes back to them.
        let mut next = Some(change.dir);
        while let Some(held) = next.and_then(|dir| self.held.get_mut(&dir)) {
            held.used = now;
            next = self.nodes.get(&held.attr.inode).map(|node| node.dir);
        }
        self.worked = Some((now, now));
        self.push(change);
    }

    /// Tries to create a file, a directory or a symbolic link in a delegated directory, without a
    /// request.
    pub fn make(&mut self, dir: InodeId, name: &[u8], new: New<'_>, now: Now) -> Decided {
        if let Some(queueing_obstacle) = self.queueing_obstacle(dir) {
            return queueing_obstacle;
        }
        let (time, has_capacity) = (self.time(now), self.has_capacity());
        let (is_dir, kind) = (new.kind == FileKind::Directory, new.kind);
        let fits = |held: &&mut DelegatedDir| {
            name.len() < held.key_headroom
                && held.open.len() < HANDLELESS_FILES_PER_DIR_MAX
                && !held.names.contains_key(name)
        };
        let is_valid = has_capacity && is_name(name) && new.is_valid();
        let Some(held) = self.held.get_mut(&dir).filter(|held| is_valid && fits(held)) else {
            return Decided::Ask;
        };
        let shard_state = &mut self.shard_state;
        let Some(number) = shard_state.numbers.first() else {
            let next = self.queue.ended() + 1;
            return if next <= self.queue.begun() { Decided::After(next) } else { Decided::Ask };
        };
        shard_state.next = number + 1;
        shard_state.numbers.skip_to(shard_state.next);
        let avoids_memory = self.is_memory_short && kind == FileKind::File;
        let origin = if avoids_memory { origin_on_devices(dir) } else { dir.origin() };
        let inode = InodeId(number).with_origin(origin);
        let (attr, at) = (new.attr(inode, &held.attr, time), held.touch(time, is_dir.into()));
        let awaits_inline_data = kind == FileKind::File && new.inline_data.is_none();
        held.names.insert(name.to_vec(), Some(inode));
        // The leader compares a directory with the S3 bucket whenever a batch creates a name in it,
        // but the batch's reply doesn't wait for that. So a create only prolongs the validity of a
        // recent comparison; it can't make an old comparison valid again.
        if now.instant < held.compared_with_bucket_at.max(held.looked_up) + BUCKET_KNOWLEDGE_TTL {
            held.compared_with_bucket_at = held.compared_with_bucket_at.max(now.instant);
        }
        held.open.extend(awaits_inline_data.then(|| (inode, name.to_vec())));
        if is_dir {
            let below =
                DelegatedDir::new(attr.clone(), held.key_headroom - name.len() - 1, now.instant);
            self.held.insert(inode, below);
        }
        self.names += 1;
        let (known, since) = (KnownPart::Attrs, now.instant);
        self.add_node(CachedInode { dir, attr: attr.clone(), known, since, awaits_inline_data });
        let (name, inline_data) =
            (name.to_vec(), new.inline_data.map(|inline_data| InlineData(inline_data.to_vec())));
        let act =
            ChangeKind::Make { name, at, kind, stat: DelegatedAttrs::from(&attr), inline_data };
        self.queue_change(Change { dir, inode, act }, now.instant);
        Decided::Made(attr)
    }

    pub(super) fn add_node(&mut self, node: CachedInode) {
        if self.nodes.len() >= CACHED_INODES_MAX {
            self.nodes
                .retain(|inode, node| node.awaits_inline_data || self.held.contains_key(inode));
        }
        self.nodes.insert(node.attr.inode, node);
    }

    /// Changes the mode, the owner or the times of an inode.
    pub fn set(&mut self, inode: InodeId, set: &SetAttr, now: Now) -> Decided {
        let is_change = set.size.is_none() && *set != SetAttr::default();
        let Some(old) = self.attr(inode, now.instant).filter(|_| is_change) else {
            return Decided::Ask;
        };
        let ctime = self.time(now);
        let time = |change| if let TimeChange::At(at) = change { at } else { ctime };
        let stat = DelegatedAttrs {
            mode: set.mode_after_change(old.mode, old.kind),
            uid: set.uid.unwrap_or(old.uid),
            gid: set.gid.unwrap_or(old.gid),
            atime: set.atime.map_or(old.atime, time),
            mtime: set.mtime.map_or(old.mtime, time),
            ctime,
        };
        self.queue_stat_change(inode, stat, || None, now)
    }

    /// Whether a file was created without inline data, and can still get it.
    pub fn awaits_inline_data(&self, file: InodeId) -> bool {
        self.nodes.get(&file).is_some_and(|node| node.awaits_inline_data)
    }

    /// Queues the attributes and the content of a new file that [`Self::awaits_inline_data`]. The
    /// content has at most [`InlineData::BYTES_MAX`] bytes. If `inline_data` returns `None`, only
    /// the attributes are queued, and the file can still get its content later.
    pub fn fill(
        &mut self,
        file: InodeId,
        stat: DelegatedAttrs,
        inline_data: impl FnOnce() -> Option<InlineData>,
        now: Now,
    ) -> Decided {
        let stat = DelegatedAttrs { ctime: stat.ctime.min(self.time(now)), ..stat };
        if self.awaits_inline_data(file) {
            self.queue_stat_change(file, stat, inline_data, now)
        } else {
            Decided::Ask
        }
    }

    fn queue_stat_change(
        &mut self,
        inode: InodeId,
        stat: DelegatedAttrs,
        inline_data: impl FnOnce() -> Option<InlineData>,
        now: Now,
    ) -> Decided {
        let Some(dir) = self.nodes.get(&inode).map(|node| node.dir) else { return Decided::Ask };
        let own = || self.queueing_obstacle(inode).filter(|_| self.holds(inode));
        if let Some(queueing_obstacle) = self.queueing_obstacle(dir).or_else(own) {
            return queueing_obstacle;
        }
        let (Some(node), inline_data) = (self.nodes.get_mut(&inode), inline_data()) else {
            return Decided::Ask;
        };
        let attr = self.held.get_mut(&inode).map_or(&mut node.attr, |held| &mut held.attr);
        (attr.mode, attr.uid, attr.gid) = (stat.mode, stat.uid, stat.gid);
        (attr.atime, attr.mtime, attr.dirty) = (stat.atime, stat.mtime, true);
        attr.is_implied_dir = false;
        // The ctime stays if a new file is closed empty and unchanged, because a program may have
        // read that ctime already.
        if inline_data.as_ref().is_none_or(|inline_data| !inline_data.0.is_empty())
            || stat.ctime > attr.ctime
        {
            attr.ctime = later(attr.ctime, stat.ctime);
        }
        if let Some(inline_data) = &inline_data {
            attr.size = inline_data.0.len() as u64;
            attr.etag = Etag::default().next(inode, attr.ctime);
            (node.awaits_inline_data, node.since) = (false, now.instant);
        }
        let attr = attr.clone();
        let act = ChangeKind::Set {
            lineage: attr.lineage,
            stat: DelegatedAttrs::from(&attr),
            inline_data,
        };
        self.queue_change(Change { dir, inode, act }, now.instant);
        Decided::Made(attr)
    }

    /// Tries to remove an entry of a delegated directory without a request: an empty directory if
    /// `is_dir`, otherwise any other inode. `is_open` says whether this client has an inode open;
    /// removing an open file needs a request.
    pub fn remove(
        &mut self,
        dir: InodeId,
        name: &[u8],
        is_dir: bool,
        is_open: impl FnOnce(InodeId) -> bool,
        now: Now,
    ) -> Decided {
        if let Some(queueing_obstacle) = self.queueing_obstacle(dir) {
            return queueing_obstacle;
        }
        let may_go = |attr: &&Attr| match attr.kind {
            _ if self.is_delete_denied && !attr.in_job => false,
            FileKind::Directory => {
                is_dir && self.held.get(&attr.inode).is_some_and(|held| held.names.is_empty())
            }
            _ => !is_dir && !is_open(attr.inode),
        };
        let node = self.entry(dir, name, now.instant).and_then(|inode| self.nodes.get(&inode?));
        let (attr, time) = (node.map(|node| &node.attr).filter(may_go).cloned(), self.time(now));
        let (Some(attr), Some(held)) = (attr, self.held.get_mut(&dir)) else { return Decided::Ask };
        held.names.remove(name);
        held.expected_removals += usize::from(is_dir);
        let at = held.touch(time, -i32::from(is_dir));
        self.names -= 1;
        self.nodes.remove(&attr.inode);
        self.held.remove(&attr.inode);
        let act = ChangeKind::Remove { name: name.to_vec(), at, lineage: attr.lineage };
        self.queue_change(Change { dir, inode: attr.inode, act }, now.instant);
        Decided::Made(attr)
    }
}
