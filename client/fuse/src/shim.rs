//! The state of a mount, and how the work for a call of the kernel starts.

use crate::connection::{Connection, Reply};
use crate::directory::DirStream;
use crate::kernel_cache::KernelCache;
use crate::models::ModelStreams;
use crate::mount::MountConfig;
use crate::nodes::Nodes;
use crate::notes::{MountRecord, Notes};
use crate::stats::{Call, Meter, RunningCall};
use crate::versions::Versions;
use ebb_client::{FileSystem, InodeId, Note};
use futures::FutureExt;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::runtime::Handle;

/// The future that answers a kernel request. It is first polled on the FUSE thread, and may
/// continue as a tokio task.
pub(crate) trait Work: Future<Output = ()> + Send + 'static {}
impl<F: Future<Output = ()> + Send + 'static> Work for F {}

type Streams = HashMap<u64, Arc<tokio::sync::Mutex<DirStream>>>;

pub(crate) struct Shared {
    pub(crate) fs: FileSystem,
    pub(crate) versions: Versions,
    pub(crate) models: ModelStreams,
    pub(crate) nodes: Arc<Nodes>,
    /// For each thread whose last open or truncate got ESTALE to force a new path look-up (R72):
    /// the inode of that call. The thread's retry on the same inode is allowed.
    pub(crate) refused_inode_by_thread: Mutex<HashMap<u32, InodeId>>,
    streams: Mutex<Streams>,
    pub(crate) next_stream: AtomicU64,
    pub(crate) kernel: KernelCache,
    pub(crate) meter: Arc<Meter>,
    pub(crate) notes: Notes,
    /// Held while a file that the previous server process had opened is opened again, so that only
    /// one such reopen runs at a time.
    pub(crate) orphan_reopen_lock: tokio::sync::Mutex<()>,
    pub(crate) runtime: Handle,
}

impl Shared {
    pub(crate) fn new(
        fs: &FileSystem,
        connection: &Arc<Connection>,
        config: &MountConfig,
        runtime: &Handle,
        notes: &Notes,
    ) -> Self {
        let nodes = Arc::new(Nodes::new(notes.clone()));
        Self {
            fs: fs.clone(),
            versions: Versions::default(),
            models: ModelStreams::default(),
            refused_inode_by_thread: Mutex::default(),
            streams: Mutex::default(),
            next_stream: AtomicU64::new(ebb_client::first_number()),
            kernel: KernelCache::new(fs, connection, &nodes),
            nodes,
            meter: Arc::clone(&config.meter),
            notes: notes.clone(),
            orphan_reopen_lock: tokio::sync::Mutex::default(),
            runtime: runtime.clone(),
        }
    }

    /// Restores the directory nodes and the open directories from the journal records of the
    /// mount's previous server process.
    pub(crate) fn inherit(&self, mount_records: Vec<(MountRecord, Note)>) {
        for (record, note) in mount_records {
            match record {
                MountRecord::Nodes(nodes) => self.nodes.inherit(&nodes, note),
                MountRecord::Page { stream, first, names } => {
                    let inherited = DirStream::inherited(first, &names, note);
                    self.streams().insert(stream, Arc::new(inherited.into()));
                }
                MountRecord::Requests { .. } => {}
            }
        }
    }

    pub(crate) fn streams(&self) -> std::sync::MutexGuard<'_, Streams> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a FORGET: the kernel has dropped look-ups of FUSE nodes. `nodes` has each node id
    /// with the number of dropped look-ups.
    pub(crate) fn forget(&self, nodes: &[(u64, u64)]) {
        for (node, lookups) in nodes {
            if self.nodes.forget(*node, *lookups) {
                self.versions.forget(InodeId::from_st_ino(*node));
            }
        }
    }

    /// Counts a kernel request of the kind `call` in the stats, and runs `f`, which answers the
    /// request.
    pub(crate) fn start<F: Work>(
        self: &Arc<Self>,
        call: Call,
        reply: Reply,
        f: impl FnOnce(Arc<Self>, Reply) -> F,
    ) {
        self.resume(self.meter.begin(call), reply, f);
    }

    /// Runs `f` to answer a kernel request that is already counted in the stats, but could not be
    /// answered at once.
    pub(crate) fn resume<F: Work>(
        self: &Arc<Self>,
        call: RunningCall,
        reply: Reply,
        f: impl FnOnce(Arc<Self>, Reply) -> F,
    ) {
        let (meter, system_call) = (Arc::clone(&self.meter), Arc::clone(&reply.call));
        // This uses `map`, because an async block would store the inner future twice, and so double
        // the size of the task.
        self.spawn(|shared| system_call.run(f(shared, reply)).map(move |()| meter.end(call)));
    }

    /// Starts background work, which is not counted as a call.
    pub(crate) fn spawn<F: Work>(self: &Arc<Self>, f: impl FnOnce(Arc<Self>) -> F) {
        ebb_client::begin(&self.runtime, f(Arc::clone(self)));
    }
}
