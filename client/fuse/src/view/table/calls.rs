//! Lets a request or a notification wait for its turn at a file's pages.

use super::actions::drop_pages;
use super::{IfMissing, KernelFiles};
use crate::kernel::processes::is_thread_visible;
use crate::kernel::threads::PAGE_THREADS;
use crate::view::file::KernelFile;
use crate::view::nodes::possible_fuse_node_ids;
use crate::view::pages::Pages;
use crate::view::pages::events::{ALL_PAGES, Ask, CallId, CallKind, Caller, Verdict};
use ebb_client::{FileHandle, InodeId};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

/// The caller of a request that has this thread id, and comes through the open `handle`.
pub(crate) fn caller_of(thread: u32, handle: Option<FileHandle>) -> Caller {
    Caller { thread: is_thread_visible(thread).then_some(thread), handle }
}

/// A call on a node's pages ([`Pages::begin`]). Drop it after the reply. If its node wasn't open at
/// its beginning, it never waits.
#[must_use]
pub(crate) struct Call {
    node: u64,
    recorded: Option<(Arc<KernelFiles>, CallId)>,
}

impl Call {
    /// A call that concerns no pages.
    pub(crate) fn unrecorded(node: u64) -> Self {
        Self { node, recorded: None }
    }

    /// Calls `f` with the node's pages, the call's id and the time, if the call is recorded.
    pub(crate) fn with_pages<T>(
        &self,
        f: impl FnOnce(&mut Pages, CallId, Instant) -> T,
    ) -> Option<T> {
        let (files, id) = self.recorded.as_ref()?;
        files.with_pages(self.node, |pages, now| f(pages, *id, now))
    }

    /// Says what the call wants to do. `None`: it must wait for [`Self::verdict`].
    pub(crate) fn try_ask(&self, ask: Ask) -> Option<Verdict> {
        let Some((files, id)) = &self.recorded else { return Some(Verdict::Go) };
        let inode = InodeId::from_st_ino(self.node);
        files.with_file(inode, |file, now| file.ask(self.node, *id, ask, now))
    }

    pub(crate) async fn verdict(&self) -> Verdict {
        let Some((files, id)) = &self.recorded else { return Verdict::Go };
        poll_fn(|context| {
            let mut table = files.table.lock();
            let entry = table.files.get_mut(&InodeId::from_st_ino(self.node));
            let pages = entry.and_then(|entry| entry.file.pages(self.node));
            let verdict = pages.map_or(Some(Verdict::Go), |pages| pages.verdict(*id));
            if verdict.is_none() {
                table.tasks.waiting_calls.insert(*id, context.waker().clone());
            }
            verdict.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    pub(crate) async fn ask(&self, ask: Ask) -> Verdict {
        match self.try_ask(ask) {
            Some(verdict) => verdict,
            None => self.verdict().await,
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let Some((files, id)) = &self.recorded else { return };
        files.update(InodeId::from_st_ino(self.node), IfMissing::Skip, |file, tasks, now| {
            file.pages(self.node)?.end(*id, now);
            tasks.waiting_calls.remove(id)
        });
    }
}

/// A running store of a preload, or of a small file.
#[must_use]
pub(crate) struct Store(Arc<KernelFiles>, InodeId, CallId);

impl Drop for Store {
    fn drop(&mut self) {
        let Self(files, inode, id) = self;
        files.with_file(*inode, |file, _| file.stores.retain(|other| other != id));
        files.store_ended.notify_waiters();
    }
}

impl KernelFiles {
    /// Begins a call. A truncate's must begin before the client library has the new size, and so
    /// must a write's.
    pub(crate) fn begin(&self, node: u64, kind: CallKind, caller: Caller) -> Call {
        self.begin_if(node, kind, caller, |_| true)
    }

    fn begin_if(
        &self,
        node: u64,
        kind: CallKind,
        caller: Caller,
        is_wanted: impl FnOnce(&mut KernelFile) -> bool,
    ) -> Call {
        let if_missing = if kind == CallKind::Truncate { IfMissing::Add } else { IfMissing::Skip };
        let id = self.update(InodeId::from_st_ino(node), if_missing, |file, tasks, now| {
            tasks.last_call += 1;
            let id = tasks.last_call;
            (is_wanted(file) && file.begin(node, id, kind, caller, now)).then_some(id)
        });
        Call { node, recorded: id.and_then(|id| Some((self.this.upgrade()?, id))) }
    }

    /// Makes the kernel drop a node's attributes, but not its pages. That takes no page's lock, so
    /// it never waits for a read. `false`: the kernel may still get or keep attributes that were
    /// sent, until they expire.
    pub(crate) fn try_invalidate_attrs(&self, node: u64) -> bool {
        let mut is_held = false;
        let _call = self.begin_if(node, CallKind::Invalidation, Caller::default(), |file| {
            is_held = file.pages(node).is_some_and(|pages| pages.is_short_read_under_way());
            !is_held
        });
        !is_held && self.connection.device.invalidate_attrs(node)
    }

    /// Makes the kernel drop the pages of `node`, and those of the same file's other nodes that a
    /// program may be using.
    pub(crate) async fn invalidate_pages(&self, node: u64) {
        let inode = InodeId::from_st_ino(node);
        let mut nodes = Vec::from_iter(possible_fuse_node_ids(inode));
        self.with_file(inode, |file, _| nodes.retain(|n| *n == node || file.may_use_node(*n)));
        for node in nodes {
            let call = self.begin(node, CallKind::Other, Caller::default());
            if call.recorded.is_some() {
                call.ask(Ask::DropPages(ALL_PAGES)).await;
            } else {
                let connection = Arc::clone(&self.connection);
                PAGE_THREADS.run(move || drop_pages(&connection.device, node, ALL_PAGES)).await;
            }
        }
    }

    /// Records a store, until the result is dropped. The caller must then check that its bytes are
    /// still current, because [`Self::wait_for_stores`] waits only for earlier stores.
    pub(crate) fn begin_store(self: &Arc<Self>, inode: InodeId) -> Store {
        let id = self.update(inode, IfMissing::Add, |file, tasks, _| {
            tasks.last_call += 1;
            file.stores.push(tasks.last_call);
            Some(tasks.last_call)
        });
        Store(Arc::clone(self), inode, id.unwrap_or_default())
    }

    /// Waits until the file's stores so far have ended.
    pub(crate) async fn wait_for_stores(&self, inode: InodeId) {
        let stores = |pick: fn(&[CallId]) -> Option<&CallId>| {
            pick(&self.table.lock().files.get(&inode)?.file.stores).copied()
        };
        let Some(last) = stores(<[_]>::last) else { return };
        loop {
            let ended = self.store_ended.notified();
            if stores(<[_]>::first).is_none_or(|first| first > last) {
                return;
            }
            ended.await;
        }
    }
}
