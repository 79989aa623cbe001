//! The kernel's pages, size and order of requests, for one file of one mount.
//!
//! Each function follows those of Linux 6.1 that its comment names. A thread may lose its processor
//! at each [`Thread::step`]. Mappings are left out.

use super::mount::Mount;
use super::scheduler::Scheduler;
use super::{Byte, PAGE, UNSEEN_STALL_MAX};
use ebb_client::FileHandle;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The longest step of a thread that has a processor.
const STEP_TIME_MAX: Duration = Duration::from_micros(30);

/// What /proc says of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Runnable,
    Asleep,
    WaitsForLock,
}

pub(super) struct Thread {
    pub(super) id: u32,
    pub(super) is_visible: bool,
    pub(super) state: Cell<State>,
    pub(super) read_count: Cell<u64>,
    /// The longest time for which it gets no processor.
    stall_max: Duration,
    scheduler: Rc<Scheduler>,
}

impl Thread {
    pub(super) fn new(s: &Rc<Scheduler>, id: u32, is_visible: bool, stall: Duration) -> Rc<Self> {
        let (state, read_count, scheduler) = (State::Runnable.into(), 0.into(), Rc::clone(s));
        let stall_max = if is_visible { stall } else { UNSEEN_STALL_MAX };
        Rc::new(Self { id, is_visible, state, read_count, stall_max, scheduler })
    }

    pub(super) async fn step(&self) {
        self.step_within(self.stall_max).await;
    }

    async fn step_within(&self, stall_max: Duration) {
        let s = &self.scheduler;
        s.sleep(s.time_up_to(if s.one_in(12) { stall_max } else { STEP_TIME_MAX })).await;
    }

    pub(super) async fn sleep(&self, time: Duration) {
        self.state.set(State::Asleep);
        self.scheduler.sleep(time).await;
        self.state.set(State::Runnable);
    }

    async fn wait(&self, state: State, is_over: impl FnMut() -> bool) {
        self.state.set(state);
        self.scheduler.until(is_over).await;
        self.state.set(State::Runnable);
        self.step().await;
    }

    async fn lock(&self, lock: &Cell<bool>) {
        while lock.replace(true) {
            self.wait(State::WaitsForLock, || !lock.get()).await;
        }
    }
}

#[derive(Default)]
struct Page {
    bytes: Cell<[Byte; PAGE as usize]>,
    is_uptodate: Cell<bool>,
    is_locked: Cell<bool>,
}

impl Page {
    /// Copies as much of `bytes` as fits, from the page's offset `at` on.
    fn write(&self, at: u64, bytes: &[Byte]) {
        let mut all = self.bytes.get();
        all[at as usize..].iter_mut().zip(bytes).for_each(|(old, new)| *old = *new);
        self.bytes.set(all);
    }

    fn fill(&self, bytes: &[Byte]) {
        self.bytes.take();
        self.write(0, bytes);
        self.is_uptodate.set(true);
    }
}

/// A FUSE request.
#[derive(Clone, Debug)]
pub(super) enum Request {
    Getattr(Option<FileHandle>),
    Open {
        handle: FileHandle,
        flags: i32,
    },
    Release(FileHandle),
    Read(FileHandle, Range<u64>),
    Write {
        handle: FileHandle,
        offset: u64,
        bytes: Vec<Byte>,
        is_append: bool,
    },
    /// With a size it is a truncate, and else a chmod.
    Setattr(Option<u64>),
}

#[derive(Clone, Debug)]
pub(super) enum Reply {
    Done,
    Attr { size: u64, ttl: Duration },
    Opened { keeps_cache: bool },
    Bytes(Vec<Byte>),
    Error,
}

/// The state of the file's inode.
#[derive(Default)]
pub(super) struct Inode {
    pub(super) size: Cell<u64>,
    /// `fuse_inode.attr_version`. With one inode, it is also the connection's counter.
    attr_version: Cell<u64>,
    /// `FUSE_I_SIZE_UNSTABLE`.
    pub(super) is_size_unstable: Cell<bool>,
    attrs_valid_until: Cell<Option<Instant>>,
    lock: Cell<bool>,
    /// When the running append began. An open needn't see its bytes.
    pub(super) appends_since: Cell<Option<Instant>>,
    /// When a truncate or a chmod has last set the size, which the file may no longer have had.
    pub(super) resized_at: Cell<Option<Instant>>,
    pages: RefCell<BTreeMap<u64, Rc<Page>>>,
}

pub(super) struct Kernel {
    pub(super) name: char,
    pub(super) scheduler: Rc<Scheduler>,
    pub(super) inode: Inode,
    /// As `fuse_direct_io` in fs/fuse/file.c does since Linux 6.19.
    pub(super) drops_after_direct_write: bool,
}

impl Kernel {
    fn change_attrs(&self) {
        self.inode.attr_version.update(|version| version + 1);
    }

    fn set_size(&self, size: u64, why: &str) {
        self.scheduler.note(format_args!("{} kernel has the size {size} from {why}", self.name));
        self.inode.size.set(size);
    }

    fn page(&self, index: u64) -> Option<Rc<Page>> {
        self.inode.pages.borrow().get(&index).cloned()
    }

    fn page_or_new(&self, index: u64) -> Rc<Page> {
        Rc::clone(self.inode.pages.borrow_mut().entry(index).or_default())
    }

    /// Locks a page. Returns whether it is still in the cache.
    async fn lock_page(&self, t: &Thread, index: u64, page: &Rc<Page>) -> bool {
        t.lock(&page.is_locked).await;
        self.page(index).is_some_and(|cached| Rc::ptr_eq(&cached, page))
    }

    /// `find_or_create_page` in include/linux/pagemap.h.
    async fn lock_or_create_page(&self, t: &Thread, index: u64) -> Rc<Page> {
        loop {
            let page = self.page_or_new(index);
            if self.lock_page(t, index, &page).await {
                return page;
            }
            page.is_locked.set(false);
        }
    }

    /// `invalidate_inode_pages2_range` in mm/truncate.c. It doesn't wait for a reader that has the
    /// page.
    async fn drop_pages(&self, t: &Thread, range: Range<u64>) {
        let (pages, indexes) = (&self.inode.pages, range.start / PAGE..range.end.div_ceil(PAGE));
        let found = Vec::from_iter(pages.borrow().range(indexes).map(|(i, p)| (*i, Rc::clone(p))));
        for (index, page) in found {
            if self.lock_page(t, index, &page).await {
                pages.borrow_mut().remove(&index);
            }
            page.is_locked.set(false);
        }
    }

    /// `truncate_pagecache` in mm/truncate.c, which clears the rest of the last page.
    async fn truncate_pages(&self, t: &Thread, size: u64) {
        if let Some(page) = self.page(size / PAGE).filter(|_| !size.is_multiple_of(PAGE)) {
            if self.lock_page(t, size / PAGE, &page).await {
                self.scheduler.note(format_args!("{} kernel clears the page at {size}", self.name));
                page.write(size % PAGE, &[0; PAGE as usize]);
            }
            page.is_locked.set(false);
        }
        self.drop_pages(t, size.next_multiple_of(PAGE)..u64::MAX).await;
    }

    /// `fuse_reverse_inval_inode` in fs/fuse/inode.c.
    pub(super) async fn notify_invalidation(&self, t: &Thread, pages: Option<Range<u64>>) {
        t.step().await;
        self.change_attrs();
        self.inode.attrs_valid_until.set(None);
        if let Some(range) = pages {
            t.step().await;
            self.drop_pages(t, range).await;
        }
    }

    /// `fuse_notify_store` in fs/fuse/dev.c. It raises the size before it takes the page.
    pub(super) async fn notify_store(&self, t: &Thread, offset: u64, bytes: &[Byte]) {
        t.step().await;
        let end = offset + bytes.len() as u64;
        let is_last = end >= self.inode.size.get();
        if end > self.inode.size.get() {
            self.finish_write(end, "a store");
        }
        t.step().await;
        let page = self.lock_or_create_page(t, offset / PAGE).await;
        let is_whole = offset.is_multiple_of(PAGE) && (is_last || end.is_multiple_of(PAGE));
        match is_whole && !page.is_uptodate.get() {
            true => page.fill(bytes),
            false => page.write(offset % PAGE, bytes),
        }
        page.is_locked.set(false);
    }

    /// `fuse_write_update_attr` in fs/fuse/file.c.
    fn finish_write(&self, end: u64, why: &str) {
        self.change_attrs();
        self.set_size(end.max(self.inode.size.get()), why);
        self.inode.attrs_valid_until.set(None);
    }

    /// Whether a stat or a read that began at `attr_version` may set the size.
    fn is_unchanged_since(&self, attr_version: u64) -> bool {
        attr_version >= self.inode.attr_version.get() && !self.inode.is_size_unstable.get()
    }

    /// `fuse_read_update_size` in fs/fuse/file.c.
    fn finish_read(&self, range: &Range<u64>, bytes: &[Byte], attr_version: u64) {
        let end = range.start + bytes.len() as u64;
        if end < range.end.min(self.inode.size.get()) && self.is_unchanged_since(attr_version) {
            self.change_attrs();
            self.set_size(end, "a short read");
        }
    }
}

/// A program's system calls.
pub(super) struct Syscalls {
    pub(super) thread: Rc<Thread>,
    pub(super) kernel: Rc<Kernel>,
    pub(super) mount: Rc<Mount>,
}

impl Syscalls {
    /// `fuse_simple_request` in fs/fuse/dev.c.
    async fn request(&self, request: Request) -> Reply {
        let (t, slot) = (&self.thread, Rc::new(RefCell::new(None)));
        t.step().await;
        let own = Rc::clone(&slot);
        self.mount.send(t, request, move |reply| *own.borrow_mut() = Some(reply));
        t.wait(State::Asleep, || slot.borrow().is_some()).await;
        slot.take().expect("a reply")
    }

    /// `fuse_do_getattr` in fs/fuse/dir.c. Returns whether it has sent a request.
    pub(super) async fn stat(&self, handle: Option<FileHandle>) -> bool {
        let k = &self.kernel;
        if k.inode.attrs_valid_until.get().is_some_and(|until| k.scheduler.now() < until) {
            return false;
        }
        let attr_version = k.inode.attr_version.get();
        if let Reply::Attr { size, ttl } = self.request(Request::Getattr(handle)).await
            && k.is_unchanged_since(attr_version)
        {
            self.take_attrs(size, ttl, "a stat").await;
        }
        true
    }

    /// `fuse_change_attributes` in fs/fuse/inode.c.
    async fn take_attrs(&self, size: u64, ttl: Duration, why: &str) {
        let (k, t) = (&self.kernel, &self.thread);
        k.change_attrs();
        k.inode.attrs_valid_until.set(Some(k.scheduler.now() + ttl));
        if k.inode.size.get() != size {
            k.set_size(size, why);
            t.step().await;
            k.truncate_pages(t, size).await;
            t.step().await;
            k.drop_pages(t, 0..u64::MAX).await;
        }
    }

    /// `fuse_do_setattr` in fs/fuse/dir.c.
    pub(super) async fn setattr(&self, new_size: Option<u64>) {
        let inode = &self.kernel.inode;
        self.thread.lock(&inode.lock).await;
        inode.is_size_unstable.set(new_size.is_some());
        if let Reply::Attr { size, ttl } = self.request(Request::Setattr(new_size)).await {
            inode.resized_at.set(Some(self.kernel.scheduler.now()));
            self.take_attrs(size, ttl, "a setattr").await;
        }
        inode.is_size_unstable.set(false);
        inode.lock.set(false);
    }

    /// `fuse_open_common` and `fuse_finish_open` in fs/fuse/file.c. The check of the file's mode
    /// comes first, and needs the attributes.
    pub(super) async fn open(&self, handle: FileHandle, flags: i32) {
        let (k, t) = (&self.kernel, &self.thread);
        self.stat(None).await;
        let reply = self.request(Request::Open { handle, flags }).await;
        if flags & libc::O_TRUNC != 0 {
            k.change_attrs();
            k.inode.attrs_valid_until.set(None);
            self.empty_file().await;
            // `handle_truncate` in fs/namei.c does it again, and now locks the file.
            t.step().await;
            t.lock(&k.inode.lock).await;
            self.empty_file().await;
            k.inode.lock.set(false);
        } else if let Reply::Opened { keeps_cache: false } = reply {
            k.drop_pages(t, 0..u64::MAX).await;
        }
    }

    async fn empty_file(&self) {
        self.kernel.set_size(0, "an open");
        self.kernel.inode.resized_at.set(Some(self.kernel.scheduler.now()));
        self.kernel.truncate_pages(&self.thread, 0).await;
    }

    pub(super) fn close(&self, handle: FileHandle) {
        self.mount.send(&self.thread, Request::Release(handle), |_| {});
    }

    /// `fuse_direct_write_iter` in fs/fuse/file.c, with O_APPEND.
    pub(super) async fn append(&self, handle: FileHandle, bytes: Vec<Byte>) {
        let k = &self.kernel;
        self.thread.lock(&k.inode.lock).await;
        k.inode.appends_since.set(Some(k.scheduler.now()));
        let (offset, length) = (k.inode.size.get(), bytes.len() as u64);
        self.request(Request::Write { handle, offset, bytes, is_append: true }).await;
        if k.drops_after_direct_write {
            k.drop_pages(&self.thread, offset..offset + length).await;
            self.thread.step().await;
        }
        k.finish_write(offset + length, "an append");
        k.inode.appends_since.set(None);
        k.inode.lock.set(false);
    }

    /// `fuse_perform_write` in fs/fuse/file.c, for the start of the first page. A page without
    /// bytes stays locked until the reply, and gets none from a write of a part.
    pub(super) async fn write_at_start(&self, handle: FileHandle, bytes: Vec<Byte>) {
        let (k, t, end) = (&self.kernel, &self.thread, bytes.len() as u64);
        t.lock(&k.inode.lock).await;
        k.inode.is_size_unstable.set(k.inode.size.get() < end);
        let page = k.lock_or_create_page(t, 0).await;
        page.write(0, &bytes);
        let stays_locked = !page.is_uptodate.get();
        page.is_locked.set(stays_locked);
        self.request(Request::Write { handle, offset: 0, bytes, is_append: false }).await;
        if stays_locked {
            page.is_locked.set(false);
        }
        k.finish_write(end, "a write");
        k.inode.is_size_unstable.set(false);
        k.inode.lock.set(false);
    }

    /// `fuse_cache_read_iter` in fs/fuse/file.c, and `filemap_read` in mm/filemap.c, which takes
    /// the page first and the size next. `None`: the read has failed.
    pub(super) async fn read(&self, handle: FileHandle, range: Range<u64>) -> Option<Vec<Byte>> {
        let (size, t, s) = (&self.kernel.inode.size, &self.thread, &self.kernel.scheduler);
        let (began, mut got, mut at, mut has_failed) = (s.now(), Vec::new(), range.start, false);
        let has_asked = range.end > size.get() && self.stat(Some(handle)).await;
        while at < range.end {
            t.step().await;
            if at >= size.get() {
                break;
            }
            let Some(page) = self.get_page(handle, at / PAGE).await else {
                has_failed = got.is_empty();
                break;
            };
            // The mount can wait only some time for a reader that it doesn't know, or can't see.
            let patience = (began + UNSEEN_STALL_MAX).duration_since(s.now());
            if has_asked && t.is_visible {
                t.step().await;
            } else if patience > STEP_TIME_MAX {
                t.step_within(patience).await;
            }
            let end = range.end.min(size.get()).min((at / PAGE + 1) * PAGE);
            got.extend((at..end).map(|offset| page.bytes.get()[(offset % PAGE) as usize]));
            if end <= at || end == size.get() {
                break;
            }
            at = end;
        }
        t.read_count.update(|count| count + 1);
        (!has_failed).then_some(got)
    }

    /// `filemap_get_pages`, `filemap_update_page` and `filemap_create_folio` in mm/filemap.c.
    async fn get_page(&self, handle: FileHandle, index: u64) -> Option<Rc<Page>> {
        loop {
            if self.kernel.page(index).is_none() {
                self.read_ahead(handle, index).await;
            }
            let page = self.kernel.page_or_new(index);
            if page.is_uptodate.get() {
                return Some(page);
            } else if !page.is_locked.replace(true) {
                let is_read = self.read_page(handle, index, &page).await;
                page.is_locked.set(false);
                return is_read.then_some(page);
            }
            self.thread.wait(State::WaitsForLock, || !page.is_locked.get()).await;
        }
    }

    /// `fuse_do_readpage` in fs/fuse/file.c. The thread itself takes the reply.
    async fn read_page(&self, handle: FileHandle, index: u64, page: &Page) -> bool {
        self.thread.step().await;
        let attr_version = self.kernel.inode.attr_version.get();
        let range = index * PAGE..(index + 1) * PAGE;
        let reply = self.request(Request::Read(handle, range.clone())).await;
        let Reply::Bytes(bytes) = reply else { return false };
        self.kernel.finish_read(&range, &bytes, attr_version);
        page.fill(&bytes);
        true
    }

    /// `fuse_send_readpages` and `fuse_readpages_end` in fs/fuse/file.c. The mount's thread takes
    /// the reply, and an error only leaves the pages without bytes.
    async fn read_ahead(&self, handle: FileHandle, first: u64) {
        let (k, t) = (Rc::clone(&self.kernel), &self.thread);
        let end = k.inode.size.get().div_ceil(PAGE).min(first + k.scheduler.pick(1..5));
        let missing = (first..end).take_while(|index| k.page(*index).is_none());
        let pages = Vec::from_iter(missing.map(|index| k.page_or_new(index)));
        if pages.is_empty() {
            return;
        }
        pages.iter().for_each(|page| page.is_locked.set(true));
        t.step().await;
        let attr_version = k.inode.attr_version.get();
        let range = first * PAGE..(first + pages.len() as u64) * PAGE;
        t.step().await;
        self.mount.send(t, Request::Read(handle, range.clone()), move |reply| {
            if let Reply::Bytes(bytes) = &reply {
                k.finish_read(&range, bytes, attr_version);
                let mut parts = bytes.chunks(PAGE as usize);
                pages.iter().for_each(|page| page.fill(parts.next().unwrap_or_default()));
            }
            pages.iter().for_each(|page| page.is_locked.set(false));
        });
        t.step().await;
    }
}
