//! Decides which FUSE node of a file may serve which open, on a mount with the option `passthrough`
//! (docs/change/PROTOCOL.md, R276). It does no I/O: `passthrough.rs` carries the decisions out.
//!
//! The kernel reads a *frozen* open from a file of the local cache, its *backing file*, and the
//! mount can't take that back. All opens of one node must then use the same backing file, or the
//! kernel fails them with EIO. So a file has several nodes:
//!
//! - Lookups return the *current* node. Only that node gets ordinary opens.
//! - An open that its node can't serve is *refused* with ESTALE. The kernel then looks the path up
//!   again, and repeats the open, but only once.
//! - So after each refusal the current node is one that isn't frozen, and stays so for a *pause*.

use crate::view::nodes::{home_node_id, possible_fuse_node_ids};
use crate::view::notes::{FrozenNode, SavedFileNodes};
use ebb_client::{Attr, FileHandle, InodeId};
use ebb_dataplane_protocol::Lineage;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a file isn't frozen after a refusal. The kernel repeats a call within this time.
const FREEZE_PAUSE: Duration = Duration::from_secs(10);
/// Maximum number of opens of one frozen node, so that the file's record fits into the journal. A
/// further open is refused, and its repeat is ordinary.
const OPENS_PER_FROZEN_NODE_MAX: usize = 2_048;

/// The call must fail with ESTALE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Refused;

/// An open that the client library has carried out, and that has no reply yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewOpen {
    pub(crate) node: u64,
    pub(crate) handle: FileHandle,
    pub(crate) only_reads: bool,
    /// Whether the kernel repeats the open after an ESTALE.
    pub(crate) is_repeat: bool,
}

/// The nodes of one file. Each `attr` below has the attributes that the caller has just got.
#[derive(Clone, Debug)]
pub(crate) struct FileNodes {
    inode: InodeId,
    /// The newest lineage that was seen.
    lineage: Lineage,
    current: u64,
    frozen: Vec<FrozenNode>,
    /// The node of each ordinary open. It is the current one, unless the object was replaced.
    ordinary: BTreeMap<FileHandle, u64>,
    /// The node of each open for writing, and each truncate, that is under way.
    reserved: Vec<u64>,
    paused_until: Option<Instant>,
    /// When the current node last changed, or a pause began. Calls may still have other nodes.
    unsettled_at: Option<Instant>,
    /// Whether [`Self::to_saved`] may have changed. The caller clears this.
    pub(crate) is_unsaved: bool,
}

impl FrozenNode {
    /// Whether the file's bytes have changed. A flush, a chmod or a new name changes none.
    fn is_outdated(&self, attr: &Attr) -> bool {
        self.was_written
            || (self.lineage, self.etag, self.size) != (attr.object_lineage, attr.etag, attr.size)
    }

    /// Whether a further reader, or a lock's new owner, may use the backing file. This is stricter:
    /// the data nodes may have writes whose client has died before it could change the etag.
    fn has_bytes_of(&self, attr: &Attr) -> bool {
        !self.is_outdated(attr) && !attr.is_dirty && self.content_id == attr.content_id
    }
}

impl FileNodes {
    pub(crate) fn new(attr: &Attr) -> Self {
        let (inode, lineage) = (attr.inode, attr.object_lineage);
        Self::with_current(inode, lineage, home_node_id(inode, lineage))
    }

    fn with_current(inode: InodeId, lineage: Lineage, current: u64) -> Self {
        Self {
            inode,
            lineage,
            current,
            frozen: Vec::new(),
            ordinary: BTreeMap::new(),
            reserved: Vec::new(),
            paused_until: None,
            unsettled_at: None,
            is_unsaved: false,
        }
    }

    /// Continues from the previous server process' record. The repeat of a call that it has
    /// refused may still come, so a pause begins. A frozen current node stays: any refusal has
    /// moved it before its reply.
    pub(crate) fn from_saved(saved: SavedFileNodes, now: Instant) -> Self {
        let replaced = saved.opens_of_replaced_objects.into_iter();
        Self {
            frozen: saved.frozen,
            ordinary: replaced.map(|(handle, node)| (FileHandle(handle), node)).collect(),
            paused_until: Some(now + FREEZE_PAUSE),
            unsettled_at: Some(now),
            ..Self::with_current(saved.inode, saved.lineage, saved.current)
        }
    }

    /// The record for the journal. `None`: [`Self::new`] and [`Self::inherit`] give the same state.
    pub(crate) fn to_saved(&self) -> Option<SavedFileNodes> {
        let is_plain = self.frozen.is_empty()
            && self.paused_until.is_none()
            && self.current == home_node_id(self.inode, self.lineage);
        let replaced = self.ordinary.iter().filter(|(_, node)| **node != self.current);
        let replaced = replaced.map(|(handle, node)| (handle.0, *node));
        (!is_plain || replaced.clone().next().is_some()).then(|| SavedFileNodes {
            inode: self.inode,
            lineage: self.lineage,
            current: self.current,
            frozen: self.frozen.clone(),
            opens_of_replaced_objects: replaced.take(OPENS_PER_FROZEN_NODE_MAX).collect(),
        })
    }

    /// Records an open that the previous server process has made of the object `lineage`. Returns
    /// its node, unless the open is frozen.
    pub(crate) fn inherit(&mut self, handle: FileHandle, lineage: Lineage) -> Option<u64> {
        let is_frozen = self.frozen.iter().any(|frozen| frozen.handles.contains(&handle.0));
        let is_replaced = lineage.0 < self.lineage.0;
        let node = if is_replaced { home_node_id(self.inode, lineage) } else { self.current };
        (!is_frozen).then(|| *self.ordinary.entry(handle).or_insert(node))
    }

    /// Ends a pause that is over. Returns whether the caller may forget the file.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.is_unsaved |= self.paused_until.take_if(|until| *until <= now).is_some();
        self.paused_until.is_none() && self.frozen.is_empty() && !self.has_ordinary_use()
    }

    fn frozen_node(&self, node: u64) -> Option<&FrozenNode> {
        self.frozen.iter().find(|frozen| frozen.node == node)
    }

    pub(crate) fn is_frozen(&self, node: u64) -> bool {
        self.frozen_node(node).is_some()
    }

    pub(crate) fn backing_ids(&self) -> impl Iterator<Item = u32> {
        self.frozen.iter().map(|frozen| frozen.backing_id)
    }

    fn has_ordinary_use(&self) -> bool {
        !self.ordinary.is_empty() || !self.reserved.is_empty()
    }

    fn has_ordinary_use_of(&self, node: u64) -> bool {
        self.ordinary.values().chain(&self.reserved).any(|used| *used == node)
    }

    /// A node other than the current one that isn't frozen, if possible without ordinary opens.
    fn free_node(&self) -> Option<u64> {
        possible_fuse_node_ids(self.inode)
            .filter(|node| *node != self.current && !self.is_frozen(*node))
            .min_by_key(|node| self.has_ordinary_use_of(*node))
    }

    fn move_to(&mut self, node: u64, now: Instant) {
        (self.current, self.unsettled_at, self.is_unsaved) = (node, Some(now), true);
    }

    /// Makes sure that the current node can serve any open, for [`FREEZE_PAUSE`].
    pub(crate) fn pause(&mut self, now: Instant) {
        if self.paused_until.replace(now + FREEZE_PAUSE).is_none() {
            (self.unsettled_at, self.is_unsaved) = (Some(now), true);
        }
        if self.is_frozen(self.current) {
            let free = self.free_node();
            debug_assert!(free.is_some(), "R276: the last free node is frozen");
            self.move_to(free.unwrap_or(self.current), now);
        }
    }

    fn refuse(&mut self, now: Instant) -> Refused {
        self.pause(now);
        Refused
    }

    /// Returns the current node. It gives way first if it has bytes that the file no longer has:
    /// frozen ones, or the pages of a replaced object's opens (R134).
    pub(crate) fn current_node(&mut self, attr: &Attr, now: Instant) -> u64 {
        if attr.object_lineage.0 > self.lineage.0 {
            (self.lineage, self.is_unsaved) = (attr.object_lineage, true);
            if self.has_ordinary_use_of(self.current) {
                self.move_to(self.free_node().unwrap_or(self.current), now);
            }
        }
        if self.frozen_node(self.current).is_some_and(|frozen| frozen.is_outdated(attr)) {
            self.pause(now);
        }
        debug_assert!(
            !self.frozen_node(self.current).is_some_and(|frozen| frozen.is_outdated(attr)),
            "R276: a lookup leads to old bytes"
        );
        self.current
    }

    /// Refuses a call that would show the file's new state through a frozen node's old bytes.
    pub(crate) fn check(&mut self, node: u64, attr: &Attr, now: Instant) -> Result<(), Refused> {
        match self.frozen_node(node) {
            Some(frozen) if frozen.is_outdated(attr) => Err(self.refuse(now)),
            _ => Ok(()),
        }
    }

    /// Refuses a lock that was just granted, if a frozen node may lack the last owner's writes.
    pub(crate) fn check_lock(
        &mut self,
        node: u64,
        attr: &Attr,
        now: Instant,
    ) -> Result<(), Refused> {
        match self.frozen_node(node) {
            Some(frozen) if !frozen.has_bytes_of(attr) => Err(self.refuse(now)),
            _ => Ok(()),
        }
    }

    /// Records a write of this mount, which the attributes show only after its commit.
    pub(crate) fn record_write(&mut self) {
        for frozen in &mut self.frozen {
            self.is_unsaved |= !std::mem::replace(&mut frozen.was_written, true);
        }
    }

    /// Refuses an ordinary use of `node`, unless that is or may become the current node.
    fn admit(&mut self, node: u64, is_repeat: bool, now: Instant) -> Result<(), Refused> {
        // No lookup leads a bind mount of the file to another node, so the file follows it. The
        // wait lets the repeats of other calls reach the node that their lookups have returned.
        if node != self.current
            && self.frozen.is_empty()
            && !self.has_ordinary_use()
            && self.unsettled_at.is_none_or(|at| at + FREEZE_PAUSE <= now)
        {
            self.move_to(node, now);
        }
        // A repeat on a replaced object's node comes from `/proc/self/fd`, as in R72.
        let is_allowed = node == self.current || is_repeat && self.has_ordinary_use_of(node);
        if is_allowed && !self.is_frozen(node) { Ok(()) } else { Err(self.refuse(now)) }
    }

    /// Admits a call that may change the file, before it has any effect. The file isn't frozen
    /// until [`Self::end_reservation`].
    pub(crate) fn reserve(
        &mut self,
        node: u64,
        is_repeat: bool,
        attr: &Attr,
        now: Instant,
    ) -> Result<(), Refused> {
        self.current_node(attr, now);
        self.admit(node, is_repeat, now)?;
        self.reserved.push(node);
        Ok(())
    }

    pub(crate) fn end_reservation(&mut self, node: u64) {
        if let Some(at) = self.reserved.iter().position(|reserved| *reserved == node) {
            self.reserved.swap_remove(at);
        }
    }

    /// Whether an open for reading would freeze `node` if it had a backing file.
    pub(crate) fn may_freeze(&self, node: u64, now: Instant) -> bool {
        node == self.current
            && !self.is_frozen(node)
            && !self.has_ordinary_use()
            && self.paused_until.is_none_or(|until| until <= now)
            && self.free_node().is_some()
    }

    /// Decides an open, and records it. `offer` is a new backing id with the bytes of `attr`.
    /// Returns the backing id for the reply, which may be another one. `None`: the open is
    /// ordinary.
    pub(crate) fn open(
        &mut self,
        open: NewOpen,
        attr: &Attr,
        offer: Option<u32>,
        now: Instant,
    ) -> Result<Option<u32>, Refused> {
        let NewOpen { node, handle, only_reads, is_repeat } = open;
        // The previous server process has decided this open, and the kernel has resent it.
        if let Some(frozen) = self.frozen.iter().find(|frozen| frozen.handles.contains(&handle.0)) {
            return Ok(Some(frozen.backing_id));
        }
        let is_current = self.current_node(attr, now) == node;
        let may_freeze = only_reads && !attr.is_dirty && self.may_freeze(node, now);
        if let Some(backing_id) = offer.filter(|_| may_freeze) {
            self.frozen.push(FrozenNode {
                node,
                backing_id,
                handles: Vec::new(),
                lineage: attr.object_lineage,
                etag: attr.etag,
                size: attr.size,
                content_id: attr.content_id,
                was_written: false,
            });
        }
        if let Some(frozen) = self.frozen.iter_mut().find(|frozen| frozen.node == node)
            && is_current
            && only_reads
            && frozen.has_bytes_of(attr)
            && frozen.handles.len() < OPENS_PER_FROZEN_NODE_MAX
        {
            frozen.handles.push(handle.0);
            self.ordinary.remove(&handle);
            self.is_unsaved = true;
            return Ok(Some(frozen.backing_id));
        }
        self.admit(node, is_repeat, now)?;
        self.is_unsaved |= node != self.current;
        self.ordinary.insert(handle, node);
        Ok(None)
    }

    /// Records the open of a CREATE, which may have found an existing file. Returns its node.
    pub(crate) fn create(&mut self, handle: FileHandle, attr: &Attr, now: Instant) -> u64 {
        let current = self.current_node(attr, now);
        if self.is_frozen(current) {
            self.pause(now);
        }
        debug_assert!(!self.is_frozen(self.current), "R276: the kernel fails this open with EIO");
        self.ordinary.insert(handle, self.current);
        self.current
    }

    /// The node under which an ordinary open is recorded.
    pub(crate) fn node_of(&self, handle: FileHandle) -> Option<u64> {
        self.ordinary.get(&handle).copied()
    }

    /// Ends an open. After a frozen node's last one, returns the backing id to close.
    pub(crate) fn close(&mut self, handle: FileHandle) -> Option<u32> {
        if let Some(node) = self.ordinary.remove(&handle) {
            self.is_unsaved |= node != self.current;
            return None;
        }
        let at = self.frozen.iter().position(|frozen| frozen.handles.contains(&handle.0))?;
        self.frozen[at].handles.retain(|other| *other != handle.0);
        self.is_unsaved = true;
        self.frozen[at].handles.is_empty().then(|| self.frozen.swap_remove(at).backing_id)
    }
}
