//! Writes the journal's record slots through a shared mapping, without a system call (R132).
//!
//! A kill can interrupt a copy into memory. So each write goes to a *staging slot* first, as in
//! InnoDB's doublewrite buffer, and the next server process finishes an interrupted write:
//!
//! ```text
//! slot 0                                              slot 1     slot 2 and further
//! | magic, version | at 64: the staged slot's offset | staging  | records          |
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{Ordering, compiler_fence};
use vm_memory::{Bytes, FileOffset, MmapRegion, VolatileMemory, VolatileMemoryError};

/// Size of the slot that holds one journal record: the record's length (4 bytes), then the record.
pub(super) const RECORD_SLOT_BYTES: usize = 1 << 10;
/// The number of the first slot for records.
pub(super) const FIRST_RECORD_SLOT: u32 = 2;
/// The place of a `u32`: the offset to which the staging slot is being copied, or 0.
const STAGED_TARGET_OFFSET: usize = 64;
const STAGING_SLOT_OFFSET: usize = RECORD_SLOT_BYTES;

/// One step of a slot's write.
#[derive(Clone, Copy)]
enum WriteStep {
    CopyTo(usize),
    SetStagedTarget(usize),
}

fn steps_to_write(offset: usize) -> [WriteStep; 4] {
    use WriteStep::{CopyTo, SetStagedTarget};
    [CopyTo(STAGING_SLOT_OFFSET), SetStagedTarget(offset), CopyTo(offset), SetStagedTarget(0)]
}

/// The mapped record slots of a journal file. The file must not shrink while this exists.
pub(super) struct MappedSlots {
    file: Arc<File>,
    mapping: MmapRegion,
    /// The file has at least this size. An access beyond its end would raise SIGBUS.
    file_bytes_min: usize,
}

impl MappedSlots {
    pub(super) fn new(file: &Arc<File>, area_bytes: usize) -> io::Result<Self> {
        let mapping = MmapRegion::from_file(FileOffset::from_arc(Arc::clone(file), 0), area_bytes)
            .map_err(io::Error::other)?;
        Ok(Self { file: Arc::clone(file), mapping, file_bytes_min: 0 })
    }

    /// Writes the start of the slot at `offset`. A kill leaves the old or the new bytes.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > RECORD_SLOT_BYTES || offset >= self.mapping.len() {
            return Err(io::Error::other("a record doesn't fit"));
        }
        if offset < self.file_bytes_min {
            let mut steps = steps_to_write(offset).into_iter();
            return steps.try_for_each(|step| self.run(step, bytes)).map_err(io::Error::other);
        }
        // A system call makes the file longer. Inside one page, a kill doesn't interrupt it.
        let mut slot = [0; RECORD_SLOT_BYTES];
        slot[..bytes.len()].copy_from_slice(bytes);
        self.file.write_all_at(&slot, offset as u64)?;
        self.file_bytes_min = offset + RECORD_SLOT_BYTES;
        Ok(())
    }

    fn run(&self, step: WriteStep, bytes: &[u8]) -> Result<(), VolatileMemoryError> {
        // The next process reads only after this one has died, so the program's order is enough.
        compiler_fence(Ordering::SeqCst);
        let memory = self.mapping.as_volatile_slice();
        match step {
            WriteStep::CopyTo(offset) => memory.write_slice(bytes, offset),
            WriteStep::SetStagedTarget(offset) => {
                memory.store(offset as u32, STAGED_TARGET_OFFSET, Ordering::Release)
            }
        }
    }
}

/// Finishes the write that a kill has interrupted, if there is one: in `file`, and in `slots`,
/// which is a copy of the file's slots.
pub(super) fn finish_interrupted_write(file: &File, slots: &mut [u8]) -> io::Result<()> {
    let target = slots.get(STAGED_TARGET_OFFSET..).and_then(<[u8]>::first_chunk);
    let target = target.map_or(0, |bytes| u32::from_ne_bytes(*bytes) as usize);
    if target == 0 {
        return Ok(());
    }
    // A slot beyond `slots` is in a hole of the file: the copy has not begun.
    if target > STAGING_SLOT_OFFSET && target + RECORD_SLOT_BYTES <= slots.len() {
        slots.copy_within(STAGING_SLOT_OFFSET..STAGING_SLOT_OFFSET + RECORD_SLOT_BYTES, target);
        file.write_all_at(&slots[target..][..RECORD_SLOT_BYTES], target as u64)?;
    }
    file.write_all_at(&[0; 4], STAGED_TARGET_OFFSET as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_old_or_new_at_whichever_byte_the_process_dies() {
        let (offset, old, new) = (3 * RECORD_SLOT_BYTES, [1; 9], [2; 9]);
        let (steps, mut torn_count) = (steps_to_write(offset), 0);
        for (last, copied) in (0..steps.len()).flat_map(|n| (0..=9).map(move |bytes| (n, bytes))) {
            let file = Arc::new(tempfile::tempfile().expect("a file"));
            let read = || {
                let mut all = vec![0; 4 * RECORD_SLOT_BYTES];
                file.read_exact_at(&mut all, 0).map(|()| all).expect("a read")
            };
            let mut slots = MappedSlots::new(&file, 1 << 20).expect("a mapping");
            slots.write(offset, &old).expect("a write");
            steps[..last].iter().for_each(|step| slots.run(*step, &new).expect("a step"));
            slots.run(steps[last], &new[..copied]).expect("a part of a step");
            let mut found = read();
            let is_whole = |all: &[u8]| [old, new].iter().any(|v| all[offset..].starts_with(v));
            torn_count += usize::from(!is_whole(&found));
            finish_interrupted_write(&file, &mut found).expect("finished");
            assert!(is_whole(&found) && found[offset..] == read()[offset..], "{last}, {copied}");
            assert_eq!(read()[STAGED_TARGET_OFFSET..][..4], [0; 4]);
        }
        assert_eq!(torn_count, 8);
    }
}
