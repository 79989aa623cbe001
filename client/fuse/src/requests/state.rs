//! The state that all FUSE requests of a mount share, and the functions that start a request's
//! async handler.

use crate::config::MountConfig;
use crate::kernel::connection::{Connection, Reply};
use crate::kernel::meter::{FuseRequestMeter, FuseRequestTimer};
use crate::kernel::registrar::Registrar;
use crate::requests::commands::SubtreeCallPermits;
use crate::requests::directory::DirStream;
use crate::requests::preloads::PageCachePreloader;
use crate::view::backing::BackingIds;
use crate::view::file_nodes::FileNodes;
use crate::view::nodes::{FuseNodeTable, home_node_id};
use crate::view::notes::{MountJournalRecord, MountJournalWriter};
use crate::view::table::KernelFiles;
use crate::view::timeouts::KernelCache;
use ebb_client::{Attr, FileHandle, FileSystem, InodeId, TakeoverNote};
use ebb_rpc::Mutex;
use futures::FutureExt;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, UNIX_EPOCH};
use tokio::runtime::Handle;

/// After a takeover, an open file that has changed within this time may be larger than the kernel
/// thinks. The time is long, because the clock is another machine's.
const RECENT_CHANGE_AGE_MAX: Duration = Duration::from_secs(3_600);

/// The future that answers a kernel request. It is first polled on the FUSE thread, and may
/// continue as a tokio task.
pub(crate) trait RequestFuture: Future<Output = ()> + Send + 'static {}
impl<F: Future<Output = ()> + Send + 'static> RequestFuture for F {}

type DirStreamsByHandle = HashMap<u64, Arc<tokio::sync::Mutex<DirStream>>>;

pub(crate) struct MountState {
    pub(crate) fs: FileSystem,
    /// The options that are in effect.
    pub(crate) config: MountConfig,
    pub(crate) files: Arc<KernelFiles>,
    pub(crate) preloader: PageCachePreloader,
    pub(crate) fuse_nodes: Arc<FuseNodeTable>,
    pub(crate) backing_ids: BackingIds,
    pub(crate) dir_streams: Mutex<DirStreamsByHandle>,
    pub(crate) next_dir_handle: AtomicU64,
    pub(crate) kernel_cache: KernelCache,
    pub(crate) request_meter: Arc<FuseRequestMeter>,
    pub(crate) mount_journal: MountJournalWriter,
    /// Held while a file that the previous server process had opened is opened again, so that only
    /// one such reopen runs at a time.
    pub(crate) file_reopen_lock: tokio::sync::Mutex<()>,
    pub(crate) runtime: Handle,
    pub(crate) subtree_call_permits: SubtreeCallPermits,
}

impl MountState {
    /// `records` are those that the mount's previous server process has left in the journal.
    pub(crate) fn new(
        fs: &FileSystem,
        connection: &Arc<Connection>,
        config: &MountConfig,
        runtime: &Handle,
        mount_journal: &MountJournalWriter,
        records: Vec<(MountJournalRecord, TakeoverNote)>,
    ) -> Self {
        let (mut saved_files, mut other_records) = (Vec::new(), Vec::new());
        for record in records {
            match record {
                (MountJournalRecord::FileNodes(saved), note) => saved_files.push((saved, note)),
                other => other_records.push(other),
            }
        }
        let files = KernelFiles::new(
            fs,
            connection,
            runtime,
            mount_journal,
            config.passthrough,
            saved_files,
        );
        let fuse_nodes = Arc::new(FuseNodeTable::new(mount_journal.clone()));
        let registrar = Registrar::new(connection);
        let mut state = Self {
            fs: fs.clone(),
            config: config.clone(),
            preloader: PageCachePreloader::new(fs, &files),
            dir_streams: Mutex::default(),
            next_dir_handle: AtomicU64::new(ebb_client::first_unused_id_since_boot()),
            kernel_cache: KernelCache::new(fs, connection, &fuse_nodes, &files),
            fuse_nodes,
            files,
            backing_ids: BackingIds::new(registrar, mount_journal, &config.request_meter),
            request_meter: Arc::clone(&config.request_meter),
            mount_journal: mount_journal.clone(),
            file_reopen_lock: tokio::sync::Mutex::default(),
            runtime: runtime.clone(),
            subtree_call_permits: SubtreeCallPermits::default(),
        };
        state.restore_from_journal(other_records);
        state
    }

    /// Restores the table of open files, the directories' FUSE node ids, and the read positions of
    /// open directories, from the records that the mount's previous server process wrote to the
    /// journal.
    fn restore_from_journal(&mut self, mount_records: Vec<(MountJournalRecord, TakeoverNote)>) {
        let mut open_files = self.fs.open_files();
        // A warm may have opened files by now. The kernel knows nothing of these, and closes none.
        open_files.retain(|(handle, _)| self.fs.is_in_journal(*handle));
        // The open of a file's newest object decides which node is current.
        open_files.sort_by_key(|(_, attr)| std::cmp::Reverse(attr.object_lineage.0));
        for (handle, attr) in open_files {
            self.record_inherited_open(handle, &attr);
        }
        let used_backing_ids = self.files.backing_ids();
        for (record, note) in mount_records {
            match record {
                MountJournalRecord::DirNodes(nodes) => {
                    self.fuse_nodes.restore_bucket_from_journal(&nodes, note)
                }
                MountJournalRecord::DirStreamPage { stream, first, names } => {
                    let inherited = DirStream::resume_from_previous_server(first, &names, note);
                    self.dir_streams.lock().insert(stream, Arc::new(inherited.into()));
                }
                MountJournalRecord::BackingId(id) => {
                    self.backing_ids.restore(id, note, used_backing_ids.contains(&id))
                }
                MountJournalRecord::UnansweredRequests { .. }
                | MountJournalRecord::FileNodes(_) => {}
            }
        }
    }

    /// Records an open that the mount's previous server process has answered.
    pub(crate) fn record_inherited_open(&self, handle: FileHandle, attr: &Attr) {
        let inherit = |nodes: &mut FileNodes, _| nodes.inherit(handle, attr.object_lineage);
        let home = Some(home_node_id(attr.inode, attr.object_lineage));
        let Some(node) = self.files.with_nodes(attr.inode, Some(attr), inherit).unwrap_or(home)
        else {
            return;
        };
        let changed_at = UNIX_EPOCH + Duration::from_nanos(attr.ctime.0.max(0) as u64);
        let may_have_grown =
            attr.is_dirty || !changed_at.elapsed().is_ok_and(|age| age > RECENT_CHANGE_AGE_MAX);
        self.files.with_file(attr.inode, |file, now| {
            file.inherit(node, handle, attr, may_have_grown, now)
        });
    }

    /// Handles a FORGET: the kernel has dropped look-ups of FUSE nodes. `nodes` has each node id
    /// with the number of dropped look-ups.
    pub(crate) fn forget_lookups(&self, nodes: &[(u64, u64)]) {
        for (node, lookups) in nodes {
            if self.fuse_nodes.forget(*node, *lookups) {
                self.files.forget(InodeId::from_st_ino(*node));
            }
        }
    }

    /// Counts a kernel request in the stats, and runs `f`, which answers the request.
    pub(crate) fn start_request<F: RequestFuture>(
        self: &Arc<Self>,
        reply: Reply,
        f: impl FnOnce(Arc<Self>, Reply) -> F,
    ) {
        let kind = reply.kind.expect("only a request that is answered at once has no kind");
        self.continue_request_async(self.request_meter.begin_request(kind), reply, f);
    }

    /// Runs the async handler `f` for a FUSE request that could not be answered synchronously.
    /// `timer` is the request's latency timer, which is already running, and stops when `f` ends.
    pub(crate) fn continue_request_async<F: RequestFuture>(
        self: &Arc<Self>,
        timer: FuseRequestTimer,
        reply: Reply,
        f: impl FnOnce(Arc<Self>, Reply) -> F,
    ) {
        let (meter, system_call) = (Arc::clone(&self.request_meter), Arc::clone(&reply.syscall));
        // This uses `map`, because an async block would store the inner future twice, and so double
        // the size of the task.
        self.spawn_background_task(|shared| {
            system_call
                .run_as_current_syscall(f(shared, reply))
                .map(move |()| meter.end_request(timer))
        });
    }

    /// Runs the future that `f` returns: polls it once on this thread, and continues it in the
    /// background if it has to wait. Unlike `start_request`, this adds nothing to the mount's
    /// statistics of FUSE requests.
    pub(crate) fn spawn_background_task<F: RequestFuture>(
        self: &Arc<Self>,
        f: impl FnOnce(Arc<Self>) -> F,
    ) {
        ebb_client::poll_inline_then_spawn(&self.runtime, f(Arc::clone(self)));
    }
}
