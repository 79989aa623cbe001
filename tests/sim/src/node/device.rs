//! The block devices of a data node, in memory. They keep the assumptions of docs/change/FORMAT.md
//! §1 and no more: a write is volatile until a sync that began after it has ended, and a power loss
//! keeps any subset of a volatile write's sectors. Only blocks that were written take memory.

use super::TinyCoreLimits;
use crate::os::{self, count, rng};
use ebb_dataplane::environment::Device;
use ebb_store::{BLOCK_SIZE, BlockingDeviceIo, CleanExtent, list_clean_extents};
use rand::RngExt;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const SECTOR_BYTES: usize = 512;
const LATENCY_MIN: Duration = Duration::from_micros(20);
const LATENCY_MAX_DEFAULT: Duration = Duration::from_micros(500);
const BYTES_PER_S: u64 = 2_000_000_000;

/// The bytes of one block.
type Block = Arc<[u8]>;

/// The devices of one node, one for each core. They outlive the node's processes.
#[derive(Clone)]
pub struct NodeDevices(Arc<Mutex<NodeState>>);

struct NodeState {
    disks: Vec<Disk>,
    /// How often a process was cut off. Its handles have an older number, and do nothing.
    attachment: u64,
    latency_max: Duration,
    /// The next write or sync fails if it begins before this time.
    fails_next_write_until: Duration,
    failed_write_count: u64,
    core_limits: TinyCoreLimits,
}

impl NodeDevices {
    /// Returns blank devices that have `capacity_bytes` together. Each needs at least 9 MiB.
    pub fn new(cores: u16, capacity_bytes: u64) -> Self {
        let size_bytes = capacity_bytes / u64::from(cores);
        Self(Arc::new(Mutex::new(NodeState {
            disks: (0..cores).map(|_| Disk { size_bytes, ..Disk::default() }).collect(),
            attachment: 0,
            latency_max: LATENCY_MAX_DEFAULT,
            fails_next_write_until: Duration::ZERO,
            failed_write_count: 0,
            core_limits: TinyCoreLimits::default(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, NodeState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cut_off_process(&self, change: fn(&mut Disk)) {
        let mut state = self.lock();
        state.attachment += 1;
        state.disks.iter_mut().for_each(change);
    }

    /// Cuts the running process off. Each write that isn't durable is kept, lost or torn.
    pub fn lose_power(&self) {
        self.cut_off_process(Disk::lose_power);
    }

    /// Cuts the running process off, as a kill does. Completed writes stay, but remain volatile.
    pub fn detach(&self) {
        self.cut_off_process(Disk::end_writes_in_flight);
    }

    /// Cuts the running process off, and replaces the devices by blank ones.
    pub fn wipe(&self) {
        self.cut_off_process(|disk| {
            *disk = Disk { size_bytes: disk.size_bytes, ..Disk::default() }
        });
    }

    /// Replaces one core's device by a blank one. The node must be down.
    pub fn wipe_one(&self, core: u16) {
        let disk = &mut self.lock().disks[usize::from(core)];
        *disk = Disk { size_bytes: disk.size_bytes, is_lone_replacement: true, ..Disk::default() };
    }

    /// Whether [`Self::wipe_one`] has replaced a device.
    pub fn has_lost_one_device(&self) -> bool {
        self.lock().disks.iter().any(|disk| disk.is_lone_replacement)
    }

    /// Makes each operation take a random time of up to `latency`, besides the time for its bytes.
    pub fn set_latency_max(&self, latency: Duration) {
        self.lock().latency_max = latency;
    }

    /// Makes the next write or sync of a running core fail with EIO, if one begins within a second.
    pub fn fail_next_write(&self) {
        self.lock().fails_next_write_until = os::now() + Duration::from_secs(1);
    }

    pub fn failed_write_count(&self) -> u64 {
        self.lock().failed_write_count
    }

    /// Returns the clean extents that a restart would find, each with its core. A device without a
    /// store has none.
    pub fn clean_extents(&self) -> Vec<(usize, CleanExtent)> {
        let mut found = Vec::new();
        for (core, disk) in self.lock().disks.iter().enumerate() {
            let extents = list_clean_extents(&mut DiskView(disk)).unwrap_or_default();
            found.extend(extents.into_iter().map(|extent| (core, extent)));
        }
        found
    }

    /// Returns bytes of a core's device, from the start of a block on.
    pub fn peek(&self, core: usize, offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length.next_multiple_of(BLOCK_SIZE)];
        self.lock().disks[core].read(offset, &mut bytes);
        bytes.truncate(length);
        bytes
    }

    /// Sets the limits with which the node's cores start from now on.
    pub fn set_core_limits(&self, limits: TinyCoreLimits) {
        self.lock().core_limits = limits;
    }

    pub(super) fn core_limits(&self) -> TinyCoreLimits {
        self.lock().core_limits
    }

    pub(super) fn open(&self, core: u16) -> OpenDevice {
        let mut state = self.lock();
        state.disks[usize::from(core)].end_writes_in_flight();
        let (devices, path) = (self.clone(), format!("/dev/sim{core}").into());
        OpenDevice { devices, core: core.into(), attachment: state.attachment, path }
    }
}

/// A write of whole blocks.
struct Write {
    first_block: u64,
    blocks: Vec<Block>,
}

impl Write {
    fn numbered_blocks(&self) -> impl Iterator<Item = (u64, &Block)> {
        (self.first_block..).zip(&self.blocks)
    }
}

/// What a power loss does with one volatile write.
#[derive(Clone, Copy)]
enum Fate {
    Kept,
    Lost,
    /// Each sector of this many bytes is kept or lost on its own.
    Torn(usize),
}

#[derive(Default)]
struct Disk {
    size_bytes: u64,
    /// Whether this device has replaced another while the node's other devices stayed.
    is_lone_replacement: bool,
    /// The blocks that survive a power loss, by their numbers. The others are zeros.
    durable: BTreeMap<u64, Block>,
    /// The newer versions of blocks, oldest first, each with the number of its completion.
    volatile: BTreeMap<u64, Vec<(u64, Block)>>,
    writes_in_flight: BTreeMap<u64, Write>,
    started_write_count: u64,
    completed_write_count: u64,
    /// When the device has transferred the bytes of all started operations.
    busy_until: Duration,
}

impl Disk {
    fn read(&self, offset: u64, into: &mut [u8]) {
        for (number, into) in (offset / BLOCK_SIZE as u64..).zip(into.chunks_mut(BLOCK_SIZE)) {
            let newest = self.volatile.get(&number).and_then(|versions| versions.last());
            match newest.map(|(_, block)| block).or_else(|| self.durable.get(&number)) {
                Some(block) => into.copy_from_slice(block),
                None => into.fill(0),
            }
        }
    }

    fn start_write<'a>(&mut self, offset: u64, parts: impl Iterator<Item = &'a [u8]>) -> u64 {
        let blocks = Vec::from_iter(parts.flat_map(|p| p.chunks(BLOCK_SIZE)).map(Block::from));
        let end = offset + (blocks.len() * BLOCK_SIZE) as u64;
        assert!(end <= self.size_bytes, "a write ends at {end}, behind the device");
        self.started_write_count += 1;
        let write = Write { first_block: offset / BLOCK_SIZE as u64, blocks };
        self.writes_in_flight.insert(self.started_write_count, write);
        self.started_write_count
    }

    fn complete_write(&mut self, id: u64, is_durable: bool) {
        let Some(write) = self.writes_in_flight.remove(&id) else { return };
        self.completed_write_count += 1;
        for (number, block) in write.numbered_blocks() {
            if is_durable {
                self.volatile.remove(&number);
                self.durable.insert(number, Arc::clone(block));
            } else {
                let version = (self.completed_write_count, Arc::clone(block));
                self.volatile.entry(number).or_default().push(version);
            }
        }
    }

    /// Makes the first `write_count` completed writes durable.
    fn sync(&mut self, write_count: u64) {
        self.volatile.retain(|number, versions| {
            let synced = versions.partition_point(|(write, _)| *write <= write_count);
            if let Some((_, block)) = versions.drain(..synced).next_back() {
                self.durable.insert(*number, block);
            }
            !versions.is_empty()
        });
    }

    /// The kernel completes or cancels each write of a process that has ended.
    fn end_writes_in_flight(&mut self) {
        while let Some(&id) = self.writes_in_flight.keys().next() {
            match rng().random() {
                true => self.complete_write(id, false),
                false => drop(self.writes_in_flight.remove(&id)),
            }
        }
    }

    fn lose_power(&mut self) {
        self.end_writes_in_flight();
        let mut fates = BTreeMap::new();
        for (number, mut versions) in std::mem::take(&mut self.volatile) {
            let mut bytes = vec![0; BLOCK_SIZE];
            self.read(number * BLOCK_SIZE as u64, &mut bytes);
            versions.shuffle(&mut rng());
            for (write, block) in versions {
                match *fates.entry(write).or_insert_with(draw_fate) {
                    Fate::Kept => bytes.copy_from_slice(&block),
                    Fate::Lost => {}
                    Fate::Torn(sector) => {
                        let sectors = bytes.chunks_mut(sector).zip(block.chunks(sector));
                        let kept = sectors.filter(|_| rng().random());
                        kept.for_each(|(old, new)| old.copy_from_slice(new));
                    }
                }
            }
            self.durable.insert(number, bytes.into());
        }
    }
}

/// Reads a disk for an oracle, and changes nothing.
struct DiskView<'a>(&'a Disk);

impl BlockingDeviceIo for DiskView<'_> {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.size_bytes)
    }

    fn read_at(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, into);
        Ok(())
    }

    fn write_at(&mut self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn draw_fate() -> Fate {
    let (fate, name) = match rng().random_range(0..4) {
        0 => (Fate::Kept, "device writes kept at a power loss"),
        1 => (Fate::Lost, "device writes lost at a power loss"),
        2 => (Fate::Torn(SECTOR_BYTES), "device writes torn at a power loss"),
        _ => (Fate::Torn(BLOCK_SIZE), "device writes torn at a power loss"),
    };
    count(name, 1);
    fate
}

/// A process's handle of one device. Its operations are started at once, and end in any order. An
/// operation never ends if the process is cut off.
#[derive(Clone)]
pub(super) struct OpenDevice {
    devices: NodeDevices,
    core: usize,
    attachment: u64,
    path: PathBuf,
}

impl OpenDevice {
    /// Returns `None` if the process is cut off.
    fn with<T>(&self, f: impl FnOnce(&mut Disk) -> T) -> Option<T> {
        let mut state = self.devices.lock();
        (state.attachment == self.attachment)
            .then(|| os::uncharged(|| f(&mut state.disks[self.core])))
    }

    fn with_or_fail<T>(&self, f: impl FnOnce(&mut Disk) -> T) -> io::Result<T> {
        self.with(f).ok_or_else(|| io::Error::other("the process is cut off from its device"))
    }

    /// Waits as long as an operation on `bytes` takes, and then completes it with `f`.
    async fn complete<T>(&self, bytes: usize, f: impl FnOnce(&mut Disk) -> T) -> T {
        // Most operations are much faster than the slowest.
        let share: f32 = rng().random();
        let latency = self.devices.lock().latency_max.mul_f32(share * share * share);
        let transferred_in = self.with(|disk| {
            let transfer = Duration::from_nanos(bytes as u64 * 1_000_000_000 / BYTES_PER_S);
            disk.busy_until = disk.busy_until.max(os::now()) + transfer;
            disk.busy_until - os::now()
        });
        os::sleep(transferred_in.unwrap_or_default() + LATENCY_MIN + latency).await;
        match self.with(f) {
            Some(result) => result,
            None => std::future::pending().await,
        }
    }

    fn take_failure(&self) -> bool {
        let mut state = self.devices.lock();
        let fails = os::now() < std::mem::take(&mut state.fails_next_write_until);
        state.failed_write_count += u64::from(fails);
        fails
    }

    /// Fills `into` with what the device has when the read ends.
    pub(super) async fn read(&self, offset: u64, into: &mut [u8]) {
        self.complete(into.len(), |disk| disk.read(offset, into)).await;
    }

    /// Starts a write. The future completes it, and returns whether it has succeeded.
    pub(super) fn write<'a, P: Iterator<Item = &'a [u8]>>(
        &self,
        offset: u64,
        parts: P,
        is_durable: bool,
    ) -> futures::future::LocalBoxFuture<'static, bool> {
        let mut bytes = 0;
        let parts = parts.inspect(|part| bytes += part.len());
        let id = self.with(|disk| disk.start_write(offset, parts)).unwrap_or_default();
        let (device, fails) = (self.clone(), self.take_failure());
        Box::pin(async move {
            // A write that fails stays in flight, so that it may or may not take effect later.
            let finish = |disk: &mut Disk| (!fails).then(|| disk.complete_write(id, is_durable));
            device.complete(bytes, finish).await.is_some()
        })
    }

    /// Starts a sync. The future completes it, and returns whether it has succeeded.
    pub(super) fn start_sync(&self) -> impl Future<Output = bool> + use<> {
        let write_count = self.with(|disk| disk.completed_write_count).unwrap_or_default();
        let (device, fails) = (self.clone(), self.take_failure());
        async move {
            device.complete(0, |disk| (!fails).then(|| disk.sync(write_count))).await.is_some()
        }
    }
}

impl BlockingDeviceIo for OpenDevice {
    fn len(&self) -> io::Result<u64> {
        self.with_or_fail(|disk| disk.size_bytes)
    }

    fn read_at(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.with_or_fail(|disk| disk.read(offset, into))
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with_or_fail(|disk| {
            let id = disk.start_write(offset, [bytes].into_iter());
            disk.complete_write(id, false);
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.with_or_fail(|disk| disk.sync(disk.completed_write_count))
    }
}

impl Device for OpenDevice {
    fn path(&self) -> &Path {
        &self.path
    }
}
