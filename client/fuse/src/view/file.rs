//! All that the kernel knows of one file. It has no clock, lock or /proc, and does no I/O.

use super::file_nodes::FileNodes;
use super::pages::Pages;
use super::pages::events::{Action, Ask, CallId, CallKind, Caller, KernelOpen, Verdict};
use super::versions::{KernelCacheValidity, Versions};
use ebb_client::{Attr, FileHandle};
use std::time::{Duration, Instant};

/// For this long after its reply, a thread is assumed to be able to take a closed file's size.
const REPLY_AGE_MAX: Duration = Duration::from_secs(1);

/// The sizes in bytes that the kernel has got of a closed file.
#[derive(Clone, Copy)]
struct SentSize {
    last: u64,
    /// The largest one that it may have.
    max: u64,
    /// The largest one in a recent reply, and when that was sent. If a thread takes it late, the
    /// kernel ignores the replies that are under way by then.
    recent_max: (u64, Instant),
}

/// One file, as the kernel has it.
#[derive(Default)]
pub(crate) struct KernelFile {
    page_bytes: u64,
    /// Which version its attributes and its pages have.
    pub(crate) versions: Versions,
    /// The pages and the size of each node that is open, or is being truncated.
    pages: Vec<(u64, Box<Pages>)>,
    /// What counts while no node is open.
    sent_size: Option<SentSize>,
    /// When the kernel was last allowed to cache the attributes.
    attrs_cached_at: Option<Instant>,
    /// Which node serves which open, with the option `passthrough`. `None`: the file has its home
    /// node.
    pub(crate) nodes: Option<Box<FileNodes>>,
    /// The running stores of a preload or of a small file, the oldest first.
    pub(crate) stores: Vec<CallId>,
    /// Whether an earlier server process has answered an open, which may have had another node.
    has_inherited_open: bool,
}

impl KernelFile {
    pub(crate) fn new(page_bytes: u64) -> Self {
        Self { page_bytes, ..Self::default() }
    }

    /// `None`: the node isn't open, so no call needs to wait.
    pub(crate) fn pages(&mut self, node: u64) -> Option<&mut Pages> {
        self.pages.iter_mut().find(|(own, _)| *own == node).map(|(_, pages)| &mut **pages)
    }

    /// Like [`Self::pages`], but begins to track the node. The file has `real_size` bytes.
    fn tracked_pages(&mut self, node: u64, real_size: Option<u64>, now: Instant) -> &mut Pages {
        let at = self.pages.iter().position(|(own, _)| *own == node).unwrap_or_else(|| {
            let unknown = real_size.unwrap_or(0);
            let (last, max) = self.sent_size.map_or((unknown, unknown), |s| (s.last, s.max));
            let mut pages = Pages::new(self.page_bytes, last.min(real_size.unwrap_or(last)), max);
            if self.attrs_cached_at.is_some_and(|at| now < at + REPLY_AGE_MAX) {
                pages.record_cached_attrs();
            }
            self.pages.push((node, Box::new(pages)));
            self.pages.len() - 1
        });
        &mut self.pages[at].1
    }

    /// Records that the attributes `a` are being sent for `node`.
    pub(crate) fn record_sent_attrs(&mut self, node: u64, a: &Attr, now: Instant) {
        self.versions.record_sent_attrs(a);
        let is_larger = |(size, at): &(u64, Instant)| *size > a.size && now < *at + REPLY_AGE_MAX;
        let recent_max =
            self.sent_size.map(|sent| sent.recent_max).filter(is_larger).unwrap_or((a.size, now));
        let max = self.sent_size.map_or(0, |sent| sent.max.min(recent_max.0)).max(a.size);
        self.sent_size = Some(SentSize { last: a.size, max, recent_max });
        if let Some(pages) = self.pages(node) {
            pages.record_sent_size(a.size);
        }
    }

    /// Returns whether the kernel may cache the attributes of `node`, and if so records that.
    pub(crate) fn try_cache_attrs(&mut self, node: u64, now: Instant) -> bool {
        match self.pages(node) {
            Some(pages) if pages.is_changing() => return false,
            Some(pages) => pages.record_cached_attrs(),
            None => {}
        }
        self.attrs_cached_at = Some(now);
        true
    }

    /// Records an open before its reply, and says which caches the kernel may keep. With
    /// `is_create`, the reply also has the attributes `a`.
    pub(crate) fn open(
        &mut self,
        node: u64,
        (handle, open): (FileHandle, KernelOpen),
        a: &Attr,
        is_create: bool,
        now: Instant,
    ) -> KernelCacheValidity {
        if is_create {
            self.sent_size = None;
        }
        let validity = self.versions.record_open(a, Some(handle), open.may_write);
        let pages = self.tracked_pages(node, Some(a.size), now);
        pages.record_open(handle, open);
        pages.compare_size(a.size);
        if !validity.keep_cache {
            pages.record_drop();
        }
        validity
    }

    /// Records an open that an earlier server process has answered.
    pub(crate) fn inherit(
        &mut self,
        node: u64,
        handle: FileHandle,
        a: &Attr,
        may_have_grown: bool,
        now: Instant,
    ) {
        self.has_inherited_open = true;
        let pages = self.tracked_pages(node, Some(a.size), now);
        pages.record_open(handle, KernelOpen::inherited(handle.is_for_writing(), a.mode));
        pages.mark_size_as_inherited(may_have_grown);
    }

    /// Begins a call ([`Pages::begin`]). `false`: it needs no record, and will never have to wait.
    pub(crate) fn begin(
        &mut self,
        node: u64,
        id: CallId,
        kind: CallKind,
        caller: Caller,
        now: Instant,
    ) -> bool {
        match (&kind, caller.handle) {
            // An open may come before the truncate's thread has run.
            (CallKind::Truncate, _) => {
                self.versions.record_write();
                self.tracked_pages(node, None, now);
            }
            (CallKind::Read(_), Some(handle)) => self.versions.confirm_page_drop_by_read(handle),
            _ => {}
        }
        self.pages(node).map(|pages| pages.begin(id, kind, caller, now)).is_some()
    }

    /// See [`Pages::ask`].
    pub(crate) fn ask(&mut self, node: u64, id: CallId, ask: Ask, now: Instant) -> Option<Verdict> {
        // An open that has fetched the attributes before this write must not keep the pages.
        if let Ask::Write { .. } = ask {
            self.versions.record_write();
        }
        self.pages(node).map_or(Some(Verdict::Go), |pages| pages.ask(id, ask, now))
    }

    /// Returns the actions that the mount must carry out now, each with its node.
    pub(crate) fn take_actions(&mut self) -> impl Iterator<Item = (u64, Action)> {
        self.pages
            .iter_mut()
            .flat_map(|(node, pages)| pages.take_actions().into_iter().map(|a| (*node, a)))
    }

    /// Whether a program may have pages of `node`. Those of other nodes are dropped at their next
    /// open.
    pub(crate) fn may_use_node(&mut self, node: u64) -> bool {
        self.has_inherited_open || self.pages(node).is_some()
    }

    /// Forgets the nodes that are no longer in use. Returns whether one must wait for that.
    pub(crate) fn forget_idle_nodes(&mut self, now: Instant) -> bool {
        let is_idle =
            |pages: &Pages| !pages.is_busy() && !pages.was_truncated_within(REPLY_AGE_MAX, now);
        for (_, pages) in self.pages.extract_if(.., |(_, pages)| is_idle(pages)) {
            let (last, max) = pages.final_sizes();
            // The kernel also ignores a stat that has begun before the last write.
            let recent_max = self.sent_size.map(|sent| sent.recent_max);
            let recent_max = recent_max.filter(|(size, _)| *size > max).unwrap_or((max, now));
            self.sent_size = Some(SentSize { last, max, recent_max });
        }
        if self.pages.is_empty() {
            (self.pages, self.has_inherited_open) = (Vec::new(), false);
        }
        self.pages.iter().any(|(_, pages)| !pages.is_busy())
    }

    /// Whether this value is needed. Without any other, the kernel only drops the file's pages at
    /// its next open.
    pub(crate) fn is_busy(&self) -> bool {
        self.nodes.is_some()
            || !self.stores.is_empty()
            || self.pages.iter().any(|(_, p)| p.is_busy())
    }
}
