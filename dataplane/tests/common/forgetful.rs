//! A disk that loses unsynced writes, as a real file: a FUSE file system with one file, on the
//! simulator's device. A write is durable only after a sync: a power cut keeps or loses each other
//! block.

use super::device::Device;
use super::eventually;
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, KernelConfig, LockOwner, MountOption, OpenFlags, ReplyAttr, ReplyData,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request, WriteFlags,
};
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, umount2};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

const NAME: &str = "disk";
const FILE: INodeNo = INodeNo(2);
const TTL: Duration = Duration::from_secs(3600);

/// Counts of operations and losses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub writes: u64,
    pub syncs: u64,
    pub power_cuts: u64,
    /// Unsynced blocks that a power cut lost.
    pub lost_blocks: u64,
    /// Writes in progress that a power cut tore.
    pub torn_writes: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Power {
    On,
    /// Operations do nothing and get no reply.
    Cut,
    /// Operations do nothing and fail.
    Failing,
}

struct DiskState {
    device: Device,
    rng: SmallRng,
    power: Power,
    /// Whether a sync succeeds without syncing.
    lies: bool,
    /// Replies that wait since the power cut.
    unheard: Vec<Box<dyn FnOnce() + Send>>,
    counts: Counts,
}

/// The file and its file system; unmounted when dropped.
pub struct ForgetfulDisk {
    state: Arc<Mutex<DiskState>>,
    pub path: PathBuf,
    _mount: BackgroundSession,
}

impl ForgetfulDisk {
    /// Mounts the disk at `dir` with this content. `None` if that is not allowed; prints the
    /// reason.
    pub fn mount(dir: &Path, content: &[u8], seed: u64, lies: bool) -> Option<Self> {
        std::fs::create_dir_all(dir).expect("directory");
        let mut device = Device::new(content.len() as u64);
        device.write(0, content, true);
        let state = Arc::new(Mutex::new(DiskState {
            device,
            rng: SmallRng::seed_from_u64(seed),
            power: Power::On,
            lies,
            unheard: Vec::new(),
            counts: Counts::default(),
        }));
        let shim = Shim { state: Arc::clone(&state), bytes: content.len() as u64 };
        let mut options = Config::default();
        options.mount_options = vec![MountOption::FSName("forgetful".into())];
        match fuser::spawn_mount(shim, dir, &options) {
            Ok(mount) => Some(Self { state, path: dir.join(NAME), _mount: mount }),
            Err(why) => {
                ebb_dataplane_protocol::not_run::not_run(format!("no FUSE here: {why}"));
                None
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().expect("lock")
    }

    /// Cuts the power: from now on operations do nothing and get no reply.
    pub fn cut_power(&self) {
        let mut state = self.state();
        let DiskState { device, rng, counts, .. } = &mut *state;
        counts.power_cuts += 1;
        counts.lost_blocks += device.crash(rng) as u64;
        state.power = Power::Cut;
    }

    /// Whether any operation came after the power cut.
    pub fn is_missed(&self) -> bool {
        !self.state().unheard.is_empty()
    }

    /// Restores the power. Call this after the disk's process was killed: the kernel first has to
    /// end the requests of that process, and only then the disk works again.
    pub async fn restore_power(&self) {
        {
            let mut state = self.state();
            state.power = Power::Failing;
            state.unheard.drain(..).for_each(|answer| answer());
        }
        let file = std::fs::File::open(&self.path).expect("there");
        eventually("no process uses the disk", || file.try_lock().is_ok()).await;
        self.state().power = Power::On;
    }

    pub fn counts(&self) -> Counts {
        self.state().counts
    }
}

impl Drop for ForgetfulDisk {
    fn drop(&mut self) {
        // The kernel may still be closing the files of a ring, so the unmount is lazy.
        let dir = self.path.parent().expect("where it is mounted");
        let _ = umount2(dir, MntFlags::MNT_DETACH);
    }
}

struct Shim {
    state: Arc<Mutex<DiskState>>,
    bytes: u64,
}

impl Shim {
    /// Returns the state while there is power. Otherwise calls `fail`, immediately or later.
    fn powered<R: Send + 'static>(
        &self,
        reply: R,
        fail: fn(R, Errno),
    ) -> Option<(MutexGuard<'_, DiskState>, R)> {
        let mut state = self.state.lock().expect("lock");
        match state.power {
            Power::On => return Some((state, reply)),
            Power::Cut => state.unheard.push(Box::new(move || fail(reply, Errno::EIO))),
            Power::Failing => fail(reply, Errno::EIO),
        }
        None
    }

    fn attributes(&self, inode: INodeNo) -> FileAttr {
        let (kind, size) = match inode {
            FILE => (FileType::RegularFile, self.bytes),
            _ => (FileType::Directory, 0),
        };
        FileAttr {
            ino: inode,
            size,
            blocks: size / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }
}

impl Filesystem for Shim {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        let _ = config.set_max_write(1 << 20);
        Ok(())
    }
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        if name == NAME {
            reply.entry(&TTL, &self.attributes(FILE), Generation(0));
        } else {
            reply.error(Errno::ENOENT);
        }
    }
    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&TTL, &self.attributes(inode));
    }
    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }
    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        if let Some((state, reply)) = self.powered(reply, ReplyData::error) {
            let size = u64::from(size).min(self.bytes.saturating_sub(offset));
            let mut data = vec![0; size as usize];
            state.device.read(offset, &mut data);
            drop(state);
            reply.data(&data);
        }
    }
    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if let Some((mut state, reply)) = self.powered(reply, ReplyWrite::error) {
            // The kernel passes RWF_DSYNC in this form.
            let durable =
                OFlag::from_bits_truncate(flags.0).contains(OFlag::O_DSYNC) && !state.lies;
            state.device.write(offset, data, durable);
            state.counts.writes += 1;
            reply.written(data.len() as u32);
        } else {
            let mut state = self.state.lock().expect("lock");
            if state.power == Power::Cut {
                let DiskState { device, rng, counts, .. } = &mut *state;
                device.tear(offset, data, rng);
                counts.torn_writes += 1;
            }
        }
    }
    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        if let Some((mut state, reply)) = self.powered(reply, ReplyEmpty::error) {
            state.counts.syncs += 1;
            if !state.lies {
                state.device.sync_all();
            }
            reply.ok();
        }
    }
}
