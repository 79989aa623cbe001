//! Device operations of the reactor: reads, writes, durable writes and syncs on fixed files.
//!
//! This module continues a short read or write. A read that ends at an unaligned position, or with
//! zero bytes, has reached the end of the file. A write that can't continue is an error. A failed
//! device operation is never retried: after a failed write or sync, the contents of the device are
//! unknown, so the data node thread that uses the device must stop with an error.
//!
//! A file that uses the page cache has one sync or durable write in flight at a time. Linux reports
//! a failed writeback to only one of the syncs that wait for it, so another one would succeed
//! although its bytes are lost. In turns, the failure always comes first.
//!
//! Operations on a tmpfs file are plain system calls. Both backends would hand each such operation
//! to another thread, and that takes longer than copying the bytes.

use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use nix::errno::Errno;

use crate::arena::Buf;
use crate::error::{DiskError, DiskOpKind, OpRejectReason, RejectedOp};
use crate::event::{CompletionToken, Event};
use crate::file::DeviceFile;
use crate::op::{DiskReadOp, DiskWriteOp, Op, OpId, WRITE_IOV_MAX};
use crate::reactor::Reactor;
use crate::segment::{IoSegment, IoSegments};
use crate::slab::SlabKey;

/// Maximum number of bytes in one device read or write. The kernel's own limit is a page below 2
/// GiB.
const DISK_OP_BYTES_MAX: usize = 1 << 30;
/// A device read of at least this many bytes is submitted in an extra `io_uring_enter`, so that it
/// needn't wait for the queued network sends (see `Reactor::run_event_loop_turn`). The extra system
/// call is cheap compared with a read of this size.
const PRIORITY_READ_BYTES_MIN: usize = 64 << 10;

/// The device counts as saturated while this many operations or more are in flight: then each one
/// waits for others. Fast devices need up to 16 at a time to reach their speed.
const DISK_SATURATION_QUEUE_DEPTH: u32 = 16;

/// Identifies one of the reactor's open device files. The default names no file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub(crate) SlabKey);

/// What a completed write guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The device has the data, but it is durable only after a later `sync`.
    Buffered,
    /// Durable on completion (RWF_DSYNC), for journal records. For large data, a write and a sync
    /// are cheaper than one durable write.
    Dsync,
}

pub(crate) struct DeviceFileSlot {
    pub(crate) file: DeviceFile,
    pub(crate) ops_in_flight: u32,
    /// The syncs and durable writes of a file that uses the page cache. Only the first one is
    /// submitted.
    syncs_in_turn: VecDeque<SlabKey>,
}

impl Reactor {
    /// Takes ownership of an open device file and registers it with the ring. Returns the id by
    /// which reads, writes and syncs name the file.
    pub fn add_file(&mut self, file: DeviceFile) -> Result<FileId, RejectedOp<DeviceFile>> {
        if self.is_stopping {
            return Err(RejectedOp { reason: OpRejectReason::ShuttingDown, returned_input: file });
        }
        let fd = file.as_file().as_raw_fd();
        let slot = DeviceFileSlot { file, ops_in_flight: 0, syncs_in_turn: VecDeque::new() };
        let key = match self.files.insert(slot) {
            Ok(key) => key,
            Err(slot) => {
                return Err(RejectedOp {
                    reason: OpRejectReason::NoCapacity,
                    returned_input: slot.file,
                });
            }
        };
        match self.ring.set_fixed_file(self.fixed_files.device_file_index(key), fd) {
            Ok(()) => Ok(FileId(key)),
            Err(errno) => match self.files.remove(key) {
                Some(slot) => {
                    Err(RejectedOp { reason: OpRejectReason::Os(errno), returned_input: slot.file })
                }
                None => unreachable!("the file was inserted above"),
            },
        }
    }

    /// Removes a device file and returns it; refused while an operation on it is in flight.
    pub fn remove_file(&mut self, id: FileId) -> Result<DeviceFile, OpRejectReason> {
        match self.files.get(id.0) {
            None => return Err(OpRejectReason::NoFile),
            Some(slot) if slot.ops_in_flight > 0 => return Err(OpRejectReason::FileBusy),
            Some(_) => {}
        }
        self.clear_fixed_file(self.fixed_files.device_file_index(id.0));
        self.files.remove(id.0).map(|slot| slot.file).ok_or(OpRejectReason::NoFile)
    }

    /// The device file behind an id.
    pub fn file(&self, id: FileId) -> Option<&DeviceFile> {
        self.files.get(id.0).map(|slot| &slot.file)
    }

    /// Reads `buf_range.len()` bytes at `offset` into `buf[buf_range]`, or fewer at the end of the
    /// file. [`Event::Read`] follows.
    pub fn read(
        &mut self,
        file: FileId,
        token: CompletionToken,
        buf: Buf,
        buf_range: Range<usize>,
        offset: u64,
    ) -> Result<OpId, RejectedOp<Buf>> {
        let check = || {
            let part = buf.get(buf_range.clone()).ok_or(OpRejectReason::BadRange)?;
            self.check_disk_op(file, offset, std::iter::once(part))
        };
        if let Err(reason) = check() {
            return Err(RejectedOp { reason, returned_input: buf });
        }
        let urgent = buf_range.len() >= PRIORITY_READ_BYTES_MIN;
        let op = DiskReadOp { file: file.0, token, buf, buf_range, offset, transferred_bytes: 0 };
        match self.start_disk_op(file, Op::Read(op)) {
            Ok(key) => {
                self.has_urgent_disk_op |= urgent;
                Ok(OpId(key))
            }
            Err(Op::Read(op)) => {
                Err(RejectedOp { reason: OpRejectReason::TooManyOps, returned_input: op.buf })
            }
            Err(_) => unreachable!("start_disk gives back what it was given"),
        }
    }

    /// Writes one or more segments contiguously at `offset`. [`Event::Written`] follows. Address
    /// and length of each segment must be aligned for direct I/O.
    pub fn write(
        &mut self,
        file: FileId,
        token: CompletionToken,
        segments: impl Into<IoSegments>,
        offset: u64,
        durability: Durability,
    ) -> Result<OpId, RejectedOp<IoSegments>> {
        let segments = segments.into();
        let list = segments.as_slice();
        let refused = if list.is_empty() || list.len() > WRITE_IOV_MAX {
            Some(OpRejectReason::BadRange)
        } else {
            self.check_disk_op(file, offset, list.iter().map(IoSegment::bytes)).err()
        };
        if let Some(reason) = refused {
            return Err(RejectedOp { reason, returned_input: segments });
        }
        let total = segments.total_bytes();
        let dsync = durability == Durability::Dsync;
        let iov = Vec::with_capacity(list.len());
        let op = DiskWriteOp {
            file: file.0,
            token,
            segments,
            iov,
            offset,
            total_bytes: total,
            transferred_bytes: 0,
            is_dsync: dsync,
        };
        match self.start_disk_op(file, Op::Write(op)) {
            Ok(key) => {
                self.has_urgent_disk_op |= dsync;
                Ok(OpId(key))
            }
            Err(Op::Write(op)) => {
                Err(RejectedOp { reason: OpRejectReason::TooManyOps, returned_input: op.segments })
            }
            Err(_) => unreachable!("start_disk gives back what it was given"),
        }
    }

    /// Starts an fdatasync of `file`, which completes as [`Event::Synced`]. The sync covers each
    /// write whose `Written` event the caller received before this call. A sync runs on another
    /// thread, so use one sync for many writes, not one per write.
    pub fn sync(&mut self, file: FileId, token: CompletionToken) -> Result<OpId, OpRejectReason> {
        if self.is_stopping {
            return Err(OpRejectReason::ShuttingDown);
        }
        if self.files.get(file.0).is_none() {
            return Err(OpRejectReason::NoFile);
        }
        self.start_disk_op(file, Op::Sync { file: file.0, token })
            .map(OpId)
            .map_err(|_| OpRejectReason::TooManyOps)
    }

    fn check_disk_op<'a>(
        &self,
        file: FileId,
        offset: u64,
        parts: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), OpRejectReason> {
        if self.is_stopping {
            return Err(OpRejectReason::ShuttingDown);
        }
        let align = self.files.get(file.0).ok_or(OpRejectReason::NoFile)?.file.alignment();
        let (mem, off) = (align.memory_align_bytes as usize, u64::from(align.offset_align_bytes));
        let mut total = 0usize;
        if !offset.is_multiple_of(off) {
            return Err(OpRejectReason::Misaligned);
        }
        for part in parts {
            if part.is_empty() {
                return Err(OpRejectReason::BadRange);
            }
            let aligned = (part.as_ptr() as usize).is_multiple_of(mem)
                && (part.len() as u64).is_multiple_of(off);
            if !aligned {
                return Err(OpRejectReason::Misaligned);
            }
            total = total.saturating_add(part.len());
        }
        let end = offset.checked_add(total as u64);
        if total > DISK_OP_BYTES_MAX || end.is_none_or(|end| end > i64::MAX as u64) {
            return Err(OpRejectReason::BadRange);
        }
        Ok(())
    }

    fn start_disk_op(&mut self, file: FileId, mut op: Op) -> Result<SlabKey, Op> {
        if self.disk_ops_in_flight >= self.cfg.disk_ops_in_flight_max {
            return Err(op);
        }
        let in_memory = self.files.get(file.0).filter(|slot| slot.file.is_on_tmpfs);
        let copied = in_memory.map(|slot| run_disk_op_inline_on_tmpfs(&slot.file, &mut op));
        let is_sync = matches!(op, Op::Sync { .. } | Op::Write(DiskWriteOp { is_dsync: true, .. }));
        let key = self.start_op(op)?;
        self.disk_ops_in_flight += 1;
        if self.disk_ops_in_flight == DISK_SATURATION_QUEUE_DEPTH {
            self.disk_saturated_since = Some(Instant::now());
        }
        if let Some(slot) = self.files.get_mut(file.0) {
            slot.ops_in_flight += 1;
            if is_sync && slot.file.uses_page_cache() {
                slot.syncs_in_turn.push_back(key);
                if slot.syncs_in_turn.len() > 1 {
                    self.ops_to_submit.pop_back();
                }
            }
        }
        if let Some(result) = copied {
            self.ops_to_submit.pop_back();
            self.complete_op(key, result);
            self.has_unreported_tmpfs_completion = true;
        }
        Ok(key)
    }

    fn on_disk_op_finished(&mut self, key: SlabKey, file: SlabKey) {
        if self.disk_ops_in_flight == DISK_SATURATION_QUEUE_DEPTH {
            self.stats.disk_saturated_time = self.stats().disk_saturated_time;
            self.disk_saturated_since = None;
        }
        self.disk_ops_in_flight -= 1;
        if let Some(slot) = self.files.get_mut(file) {
            slot.ops_in_flight -= 1;
            if slot.syncs_in_turn.pop_front_if(|first| *first == key).is_some() {
                self.ops_to_submit.extend(slot.syncs_in_turn.front());
            }
        }
    }

    /// Whether a read or write that stopped after `done` bytes can be continued. That needs a
    /// position that is aligned for direct I/O, and a reactor that is not shutting down.
    fn can_continue_transfer(&self, file: SlabKey, done: usize) -> bool {
        let step = self.files.get(file).map_or(1, |slot| {
            let align = slot.file.alignment();
            align.memory_align_bytes.max(align.offset_align_bytes) as usize
        });
        !self.is_stopping && done.is_multiple_of(step)
    }

    pub(crate) fn on_read_completion(
        &mut self,
        key: SlabKey,
        mut op: DiskReadOp,
        res: i32,
    ) -> Option<Op> {
        let want = op.buf_range.len();
        let result = if res < 0 {
            Err(disk_error(DiskOpKind::Read, op.offset, want, res))
        } else {
            op.transferred_bytes += res as usize;
            assert!(op.transferred_bytes <= want, "the kernel read past the buffer");
            if res > 0
                && op.transferred_bytes < want
                && self.can_continue_transfer(op.file, op.transferred_bytes)
            {
                self.stats.short_io_resubmit_count += 1;
                self.ops_to_submit.push_back(key);
                return Some(Op::Read(op));
            }
            Ok(op.transferred_bytes)
        };
        self.on_disk_op_finished(key, op.file);
        let DiskReadOp { file, token, buf, buf_range, .. } = op;
        let (op, file) = (OpId(key), FileId(file));
        self.ready_events.push(Event::Read { op, file, token, buf, range: buf_range, result });
        None
    }

    pub(crate) fn on_write_completion(
        &mut self,
        key: SlabKey,
        mut op: DiskWriteOp,
        res: i32,
    ) -> Option<Op> {
        let result = if res < 0 {
            Err(disk_error(DiskOpKind::Write, op.offset, op.total_bytes, res))
        } else {
            op.transferred_bytes += res as usize;
            assert!(op.transferred_bytes <= op.total_bytes, "the kernel wrote past the buffer");
            if op.transferred_bytes == op.total_bytes {
                Ok(())
            } else if res > 0 && self.can_continue_transfer(op.file, op.transferred_bytes) {
                self.stats.short_io_resubmit_count += 1;
                self.ops_to_submit.push_back(key);
                return Some(Op::Write(op));
            } else {
                Err(DiskError::Stuck {
                    offset: op.offset,
                    len: op.total_bytes,
                    got: op.transferred_bytes,
                })
            }
        };
        self.on_disk_op_finished(key, op.file);
        let DiskWriteOp { file, token, segments, .. } = op;
        let (op, file) = (OpId(key), FileId(file));
        self.ready_events.push(Event::Written { op, file, token, segments, result });
        None
    }

    pub(crate) fn on_sync_completion(
        &mut self,
        key: SlabKey,
        file: SlabKey,
        token: CompletionToken,
        res: i32,
    ) {
        self.on_disk_op_finished(key, file);
        let result = if res < 0 { Err(disk_error(DiskOpKind::Sync, 0, 0, res)) } else { Ok(()) };
        self.ready_events.push(Event::Synced { op: OpId(key), file: FileId(file), token, result });
    }
}

/// Carries out a read, write or sync on a tmpfs file with plain system calls. Returns the result in
/// io_uring's form: the number of bytes, or a negative errno.
fn run_disk_op_inline_on_tmpfs(file: &DeviceFile, op: &mut Op) -> i32 {
    let file = file.as_file();
    let done = match op {
        Op::Read(read) => file.read_at(&mut read.buf[read.buf_range.clone()], read.offset),
        Op::Write(write) => write.segments.as_slice().iter().try_fold(0, |done, segment| {
            file.write_all_at(segment.bytes(), write.offset + done as u64)?;
            Ok(done + segment.bytes().len())
        }),
        // A sync succeeds at once, because tmpfs has nothing to make durable.
        _ => Ok(0),
    };
    done.map_or_else(|e| -e.raw_os_error().unwrap_or(libc::EIO), |bytes| bytes as i32)
}

fn disk_error(op: DiskOpKind, offset: u64, len: usize, res: i32) -> DiskError {
    match Errno::from_raw(-res) {
        Errno::ECANCELED => DiskError::Cancelled(op),
        errno => DiskError::Os { op, offset, len, errno },
    }
}
