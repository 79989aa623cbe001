//! The [`KernelFile`] of each file that the kernel knows, under one lock.
//!
//! `calls.rs` is what a request uses of it, `actions.rs` does what the files ask for, and
//! `nodes.rs` serves the option `passthrough`. Nothing waits or calls the kernel under the lock.

mod actions;
mod calls;
mod nodes;

pub(crate) use actions::STARVED_THREAD_TIMEOUT;
pub(crate) use calls::{Call, caller_of};

use super::file::KernelFile;
use super::file_nodes::FileNodes;
use super::pages::Pages;
use super::pages::events::{Action, CallId};
use crate::kernel::connection::Connection;
use crate::view::notes::{MountJournalRecord, MountJournalWriter, SavedFileNodes};
use actions::JobThread;
use ebb_client::{FileSystem, InodeId, TakeoverNote};
use ebb_rpc::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// Maximum number of files that are remembered without being in use. At the limit all of these are
/// forgotten, which costs a few misses in the kernel's page cache.
const IDLE_FILES_MAX: usize = 100_000;
/// Interval at which the files are visited that have something that ends with time.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

struct Entry {
    file: KernelFile,
    /// The journal's record of the file's nodes.
    note: Option<TakeoverNote>,
}

impl Entry {
    /// Forgets what has ended, and brings the journal up to date. Returns whether anything is left
    /// that ends with time.
    fn settle(&mut self, journal: &MountJournalWriter, now: Instant) -> bool {
        let has_idle_pages = self.file.forget_idle_nodes(now);
        if self.file.nodes.take_if(|nodes| nodes.expire(now)).is_some() {
            self.note = None;
        }
        let Some(nodes) = &mut self.file.nodes else { return has_idle_pages };
        if std::mem::take(&mut nodes.is_unsaved) {
            match nodes.to_saved() {
                Some(saved) => {
                    journal.write_record(&mut self.note, || MountJournalRecord::FileNodes(saved));
                }
                None => self.note = None,
            }
        }
        true
    }
}

/// What the files' calls and actions share.
#[derive(Default)]
struct Tasks {
    last_call: CallId,
    waiting_calls: HashMap<CallId, Waker>,
    /// The running job of each node.
    jobs: HashMap<u64, Arc<JobThread>>,
}

#[derive(Default)]
struct Table {
    files: HashMap<InodeId, Entry>,
    /// How many files were in use when the others were last forgotten.
    busy_count: usize,
    /// The files for which [`Entry::settle`] has last returned `true`.
    expiring: HashSet<InodeId>,
    expired_at: Option<Instant>,
    tasks: Tasks,
    /// The file whose open or truncate each thread has just had refused with ESTALE (R72).
    refused_by_thread: HashMap<u32, InodeId>,
}

impl Table {
    fn expire(&mut self, journal: &MountJournalWriter, now: Instant) {
        if self.expired_at.is_none_or(|at| at + EXPIRY_INTERVAL <= now) {
            self.expired_at = Some(now);
            let is_left =
                |inode: &_| self.files.get_mut(inode).is_some_and(|e| e.settle(journal, now));
            self.expiring.retain(is_left);
        }
    }

    fn add_if_missing(&mut self, inode: InodeId) {
        if self.files.len() >= self.busy_count + IDLE_FILES_MAX && !self.files.contains_key(&inode)
        {
            self.files.retain(|_, entry| entry.file.is_busy());
            self.busy_count = self.files.len();
        }
        self.files.entry(inode).or_insert_with(|| Entry { file: new_file(), note: None });
    }
}

fn new_file() -> KernelFile {
    KernelFile::new(rustix::param::page_size() as u64)
}

/// What to do with a file that the table lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Add,
    Skip,
}

/// All files that the kernel knows.
pub(crate) struct KernelFiles {
    table: Mutex<Table>,
    this: Weak<Self>,
    fs: FileSystem,
    connection: Arc<Connection>,
    runtime: Handle,
    journal: MountJournalWriter,
    /// Whether a file may have another node than its home node. That needs the option
    /// `passthrough`, or a node that an earlier server process has frozen.
    may_change_nodes: bool,
    store_ended: Notify,
}

impl KernelFiles {
    /// `saved` has the previous server process' records, which count also without `may_freeze`.
    pub(crate) fn new(
        fs: &FileSystem,
        connection: &Arc<Connection>,
        runtime: &Handle,
        journal: &MountJournalWriter,
        may_freeze: bool,
        saved: Vec<(SavedFileNodes, TakeoverNote)>,
    ) -> Arc<Self> {
        let mut table = Table::default();
        for (nodes, note) in saved {
            let (inode, mut file) = (nodes.inode, new_file());
            file.nodes = Some(Box::new(FileNodes::from_saved(nodes, Instant::now())));
            table.files.insert(inode, Entry { file, note: Some(note) });
            table.expiring.insert(inode);
        }
        Arc::new_cyclic(|this| Self {
            may_change_nodes: may_freeze || !table.files.is_empty(),
            table: Mutex::new(table),
            this: Weak::clone(this),
            fs: fs.clone(),
            connection: Arc::clone(connection),
            runtime: runtime.clone(),
            journal: journal.clone(),
            store_ended: Notify::new(),
        })
    }

    /// Calls `f` with a file and the time, and starts the actions that follow.
    fn update<T>(
        &self,
        inode: InodeId,
        if_missing: IfMissing,
        f: impl FnOnce(&mut KernelFile, &mut Tasks, Instant) -> Option<T>,
    ) -> Option<T> {
        let mut table = self.table.lock();
        let now = Instant::now();
        table.expire(&self.journal, now);
        if if_missing == IfMissing::Add {
            table.add_if_missing(inode);
        }
        let Table { files, expiring, tasks, .. } = &mut *table;
        let entry = files.get_mut(&inode)?;
        let result = f(&mut entry.file, tasks, now);
        let (mut woken, mut started) = (Vec::new(), Vec::new());
        for (node, action) in entry.file.take_actions() {
            if let Action::Start(_) = action {
                tasks.jobs.insert(node, Arc::default());
            }
            match action {
                Action::Wake(id) => woken.extend(tasks.waiting_calls.remove(&id)),
                action => started.push((node, action, tasks.jobs.get(&node).cloned())),
            }
        }
        if entry.settle(&self.journal, now) {
            expiring.insert(inode);
        }
        drop(table);
        woken.into_iter().for_each(Waker::wake);
        started.into_iter().for_each(|(node, action, job)| self.start(node, action, job));
        result
    }

    /// Calls `f` with a file and the time. Begins to remember the file.
    pub(crate) fn with_file<T>(
        &self,
        inode: InodeId,
        f: impl FnOnce(&mut KernelFile, Instant) -> T,
    ) -> T {
        self.update(inode, IfMissing::Add, |file, _, now| Some(f(file, now))).expect("it is added")
    }

    /// Calls `f` with a node's pages and the time. `None`: the node isn't open.
    pub(crate) fn with_pages<T>(
        &self,
        node: u64,
        f: impl FnOnce(&mut Pages, Instant) -> T,
    ) -> Option<T> {
        let inode = InodeId::from_st_ino(node);
        self.update(inode, IfMissing::Skip, |file, _, now| Some(f(file.pages(node)?, now)))
    }

    /// Whether the node is open, and its pages pass the `test`.
    pub(crate) fn is(&self, node: u64, test: impl FnOnce(&Pages) -> bool) -> bool {
        let mut table = self.table.lock();
        let entry = table.files.get_mut(&InodeId::from_st_ino(node));
        entry.and_then(|entry| entry.file.pages(node)).is_some_and(|pages| test(pages))
    }

    /// Records that the kernel has forgotten a node of the file.
    pub(crate) fn forget(&self, inode: InodeId) {
        let mut table = self.table.lock();
        if table.files.get(&inode).is_some_and(|entry| !entry.file.is_busy()) {
            table.files.remove(&inode);
        }
    }
}
