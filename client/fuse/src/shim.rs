//! The state of a mount, and how the work for a call of the kernel starts.

use crate::directory::DirStream;
use crate::kernel_cache::KernelCache;
use crate::known::Known;
use crate::mount::MountConfig;
use crate::names_only::Device;
use crate::stats::{Begun, Call, Meter};
use ebb_client::{FileSystem, InodeId};
use fuser::Notifier;
use futures::FutureExt;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tokio::runtime::Handle;

/// Work that may go on as a task.
pub(crate) trait Work: Future<Output = ()> + Send + 'static {}
impl<F: Future<Output = ()> + Send + 'static> Work for F {}

type Streams = HashMap<u64, Arc<tokio::sync::Mutex<DirStream>>>;

/// Receives the kernel's requests.
pub(crate) struct Shim {
    pub(crate) shared: Arc<Shared>,
    runtime: Handle,
}

pub(crate) struct Shared {
    pub(crate) fs: FileSystem,
    pub(crate) known: Known,
    /// Threads whose write to a file without a name was refused, with that file.
    pub(crate) refused: Mutex<HashMap<u32, InodeId>>,
    streams: Mutex<Streams>,
    pub(crate) next_stream: AtomicU64,
    pub(crate) local_locks: bool,
    pub(crate) kernel: KernelCache,
    pub(crate) device: Device,
    pub(crate) meter: Arc<Meter>,
}

impl Shared {
    pub(crate) fn streams(&self) -> std::sync::MutexGuard<'_, Streams> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shim {
    pub(crate) fn new(config: &MountConfig, runtime: Handle) -> Self {
        let shared = Shared {
            fs: config.fs.clone(),
            known: Known::default(),
            refused: Mutex::default(),
            streams: Mutex::default(),
            next_stream: AtomicU64::new(1),
            kernel: KernelCache::new(&config.fs),
            device: Device::default(),
            meter: Arc::clone(&config.meter),
            local_locks: config.local_locks,
        };
        Self { shared: Arc::new(shared), runtime }
    }

    /// Takes the notifier once the session exists.
    pub(crate) fn notifier_slot(&self) -> Arc<OnceLock<Notifier>> {
        self.shared.kernel.notifier_slot()
    }

    /// Starts to answer a call.
    pub(crate) fn start<F: Work>(&self, call: Call, f: impl FnOnce(Arc<Shared>) -> F) {
        self.resume(self.shared.meter.begin(call), f);
    }

    /// Goes on with a call that could not be answered at once.
    pub(crate) fn resume<F: Work>(&self, call: Begun, f: impl FnOnce(Arc<Shared>) -> F) {
        let meter = Arc::clone(&self.shared.meter);
        // Not an async block, which would have room for the future twice.
        self.spawn(|shared| f(shared).map(move |()| meter.end(call)));
    }

    /// Starts work that is no call of its own.
    pub(crate) fn spawn<F: Work>(&self, f: impl FnOnce(Arc<Shared>) -> F) {
        ebb_client::begin(&self.runtime, f(Arc::clone(&self.shared)));
    }
}
