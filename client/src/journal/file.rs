//! A mount's crash recovery journal: a file in memory with the client state that must survive a
//! crash of the mount's server process (docs/change/PROTOCOL.md, R132). A separate
//! supervisor process holds the file open, and passes it to the server process that it starts next.
//! The journal doesn't survive a reboot.
//!
//! The journal is a set of records, not a log. Each record has a *record slot*, which `slots.rs`
//! writes whole or not at all, even if the process is killed. Longer data is in a
//! *payload slot*, a 1 MiB area that is written before the record that refers to it. Dropping a
//! [`JournalRecordGuard`] erases its record.

use crate::base::scale::BUFFER_SCALE_MAX;
use crate::journal::saved::ClientJournalRecord;
use crate::journal::slots::{
    FIRST_RECORD_SLOT, MappedSlots, RECORD_SLOT_BYTES, finish_interrupted_write,
};
use ebb_dataplane_protocol::version::AtomicVersion;
use ebb_dataplane_protocol::{ProtocolVersion, codec};
use ebb_rpc::Mutex;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Whence, lseek};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The first bytes of a journal file. The next byte is the highest protocol version of any record.
const JOURNAL_MAGIC: &[u8] = b"ebb-journal\0";
/// Size in bytes of a payload slot, an area of the journal for data that doesn't fit into a record.
/// Only the pages that were written take memory.
pub(crate) const PAYLOAD_SLOT_BYTES: usize = 1 << 20;
/// The offset that divides the journal file. Below it are the 1 KiB slots for records. From it on
/// are the 1 MiB payload slots, for data that doesn't fit into a record.
const PAYLOAD_AREA_FILE_OFFSET: u64 = 1 << 30;
/// The journal stores large data in 1 MiB slots. This many of them, times the client's buffer
/// scale, keep their memory pages between uses, until the client is idle. They are used for
/// sequential writes and for queued metadata changes, which would otherwise allocate pages again
/// and again.
const RESIDENT_PAYLOAD_SLOTS_PER_STEP: usize = 32;
/// The slots below this number are the resident ones. The number is the same at each scale, so a
/// server frees the pages that a server with a higher scale has left.
const RESIDENT_PAYLOAD_SLOT_COUNT: u32 =
    (RESIDENT_PAYLOAD_SLOTS_PER_STEP * BUFFER_SCALE_MAX) as u32;
/// Maximum size in bytes of a takeover note that is stored directly in a journal record. A takeover
/// note is state that the FUSE layer saves in order to survive a crash. A longer note goes into a
/// separate 1 MiB payload slot.
const INLINE_RECOVERY_STATE_BYTES_MAX: usize = 900;

/// Allocates the numbers of fixed-size slots in the journal file, lowest free number first. The
/// journal has one allocator for its 1 KiB record slots, and one for its 1 MiB payload slots.
struct SlotAllocator {
    next_unused_slot: u32,
    free_slots: BTreeSet<u32>,
}

impl SlotAllocator {
    fn with_used_slots(first_slot: u32, used: &BTreeSet<u32>) -> Self {
        let next = used.last().map_or(first_slot, |last| first_slot.max(last + 1));
        Self {
            next_unused_slot: next,
            free_slots: (first_slot..next).filter(|n| !used.contains(n)).collect(),
        }
    }

    fn allocate(&mut self) -> u32 {
        self.free_slots.pop_first().unwrap_or_else(|| {
            self.next_unused_slot += 1;
            self.next_unused_slot - 1
        })
    }
}

struct FreeSpace {
    record_slot_allocator: SlotAllocator,
    payload_slot_allocator: SlotAllocator,
    /// The numbers of the free resident slots, with the most recently used slot last. A resident
    /// slot is a 1 MiB area of the journal that keeps its memory pages between uses.
    free_resident_payload_slots: Vec<u32>,
    /// How many resident slots may be in use at a time. No more than these get pages, because the
    /// most recently used slot is used again first.
    used_resident_slots_max: usize,
    /// How long no resident slot has been allocated or freed, counted in calls of
    /// `free_idle_pages`. `None` if the memory of the free ones has already been freed.
    ticks_since_resident_slot_use: Option<u32>,
}

/// A mount's crash recovery journal: a file in memory with the client's session, open files,
/// buffered writes and queued metadata changes. If the mount's server process dies, the process
/// that replaces it restores this state from the journal.
pub struct Journal {
    file: Arc<File>,
    version: AtomicVersion,
    /// `None` after the journal has failed.
    record_slots: Mutex<Option<MappedSlots>>,
    space: Mutex<FreeSpace>,
    /// Number of further writes that reach the journal file; 0 if the journal is read-only. Tests
    /// set this to simulate a crash at any write.
    writes_left_before_read_only: AtomicU64,
    simulated_crash_hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").finish_non_exhaustive()
    }
}

impl AsFd for Journal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// A journal that was just opened, with the records that the mount's previous server process has
/// left in it.
#[derive(Debug)]
pub struct InheritedJournal {
    pub(crate) journal: Arc<Journal>,
    pub(crate) records_with_guards: Vec<(ClientJournalRecord, JournalRecordGuard)>,
}

impl Journal {
    /// Makes an empty file for a journal.
    pub fn create_empty_memfd() -> io::Result<OwnedFd> {
        Ok(memfd_create("ebb-journal", MFdFlags::MFD_CLOEXEC)?)
    }

    /// Reads the journal in `file`, or starts a new journal if the file is empty. No other process
    /// may still write to the file. A damaged journal is logged and replaced by an empty journal.
    ///
    /// # Errors
    /// The file holds no journal, or one of a version that this program doesn't support. The file
    /// is then unchanged.
    pub fn open(file: OwnedFd) -> io::Result<InheritedJournal> {
        let file = Arc::new(File::from(file));
        let version = AtomicVersion::default();
        version.raise_to(Self::check_version(&file)?);
        let records = match read_records_and_their_indexes(&file)? {
            Some(records) => records,
            None => {
                file.set_len(0)?;
                file.write_all_at(&[JOURNAL_MAGIC, &[version.get().0]].concat(), 0)?;
                Vec::new()
            }
        };
        let slots = records.iter().map(|(_, slot)| *slot).collect();
        let payload_slots =
            records.iter().filter_map(|(record, _)| record.payload_slot_index()).collect();
        let space = FreeSpace {
            record_slot_allocator: SlotAllocator::with_used_slots(FIRST_RECORD_SLOT, &slots),
            payload_slot_allocator: SlotAllocator::with_used_slots(
                RESIDENT_PAYLOAD_SLOT_COUNT,
                &payload_slots,
            ),
            free_resident_payload_slots: (0..RESIDENT_PAYLOAD_SLOT_COUNT)
                .rev()
                .filter(|n| !payload_slots.contains(n))
                .collect(),
            used_resident_slots_max: RESIDENT_PAYLOAD_SLOTS_PER_STEP,
            ticks_since_resident_slot_use: Some(0),
        };
        let record_slots = MappedSlots::new(&file, PAYLOAD_AREA_FILE_OFFSET as usize)?;
        let journal = Arc::new(Self {
            record_slots: Mutex::new(Some(record_slots)),
            file,
            version,
            space: Mutex::new(space),
            writes_left_before_read_only: u64::MAX.into(),
            simulated_crash_hook: OnceLock::new(),
        });
        let entry = |slot_index| JournalRecordGuard { journal: Arc::clone(&journal), slot_index };
        let records = records.into_iter().map(|(record, slot)| (record, entry(slot))).collect();
        Ok(InheritedJournal { journal, records_with_guards: records })
    }

    /// Returns the protocol version of the journal in `file`. An empty file gets the oldest version
    /// that this program supports. Another process may be writing to the file.
    ///
    /// # Errors
    /// The file holds no journal.
    pub fn read_version(file: &File) -> io::Result<ProtocolVersion> {
        let mut head = [0; JOURNAL_MAGIC.len() + 1];
        if file.read_at(&mut head, 0)? == 0 {
            return Ok(ProtocolVersion::OLDEST_PEER);
        }
        let Some(&[version]) = head.strip_prefix(JOURNAL_MAGIC) else {
            return Err(io::Error::other("the file is neither empty nor a mount's journal"));
        };
        Ok(ProtocolVersion(version))
    }

    /// Like [`Self::read_version`], but also fails for a version that this program doesn't support.
    fn check_version(file: &File) -> io::Result<ProtocolVersion> {
        Self::read_version(file)?.check_supported().map_err(|e| {
            io::Error::other(format!("the mount's journal {e}. Or unmount, and mount again"))
        })
    }

    /// The protocol version in which records are encoded now.
    pub fn version(&self) -> ProtocolVersion {
        self.version.get()
    }

    /// Encodes further records in the cluster version, or in this program's own version if that is
    /// older. So the previous release can take the mount over until the cluster version rises (V4).
    pub(crate) fn follow_cluster_version(&self, cluster_version: ProtocolVersion) {
        let version = cluster_version.min(ProtocolVersion::NEWEST);
        if version > self.version() {
            self.write(JOURNAL_MAGIC.len() as u64, &[version.0]);
            self.version.raise_to(version);
        }
    }

    /// Sets the number of resident slots by the client's buffer scale.
    pub(crate) fn follow_buffer_scale(&self, scale: usize) {
        self.space.lock().used_resident_slots_max = RESIDENT_PAYLOAD_SLOTS_PER_STEP * scale;
    }

    /// Makes the journal ignore all further writes, so that the mount's next server process finds
    /// it as it is now. Call this before the process exits. Otherwise the destructors of the record
    /// guards would erase their records from the journal.
    pub fn set_read_only(&self) {
        self.simulate_crash_after_writes(0);
    }

    /// Lets `write_count` more writes reach the journal file, and ignores all later writes. Tests
    /// use this to simulate a crash at a given write.
    pub fn simulate_crash_after_writes(&self, write_count: u64) {
        self.writes_left_before_read_only.store(write_count, Ordering::SeqCst);
    }

    /// Sets a function that is called in place of each write after the journal has become
    /// read-only. Tests pass a function that never returns, to simulate a crash at that write.
    pub fn set_simulated_crash_hook(&self, crash_hook: impl Fn() + Send + Sync + 'static) {
        let _ = self.simulated_crash_hook.set(Box::new(crash_hook));
    }

    /// Whether the journal ignores writes, so that it may no longer match the client's state.
    pub fn is_read_only(&self) -> bool {
        self.writes_left_before_read_only.load(Ordering::SeqCst) == 0
    }

    fn count_write_if_not_read_only(&self) -> bool {
        let less = |left: u64| left.checked_sub(1);
        let left =
            self.writes_left_before_read_only.try_update(Ordering::SeqCst, Ordering::SeqCst, less);
        left.map_err(|_| self.simulated_crash_hook.get().map(|crash_hook| crash_hook())).is_ok()
    }

    fn write(&self, at: u64, bytes: &[u8]) {
        if self.count_write_if_not_read_only()
            && let Err(e) = self.file.write_all_at(bytes, at)
        {
            self.disable(&e.to_string());
        }
    }

    fn write_slot(&self, slot_index: u32, bytes: &[u8]) {
        if !self.count_write_if_not_read_only() {
            return;
        }
        let offset = slot_index as usize * RECORD_SLOT_BYTES;
        let written = self.record_slots.lock().as_mut().map(|slots| slots.write(offset, bytes));
        if let Some(Err(e)) = written {
            self.disable(&e.to_string());
        }
    }

    /// Turns the journal off after a failed write, and empties its file. The mount's next server
    /// process must not trust a journal that lacks a record.
    fn disable(&self, why: &str) {
        self.set_read_only();
        *self.record_slots.lock() = None;
        let _ = self.file.set_len(0);
        tracing::error!(
            why,
            "the journal is disabled: if this process dies, its unsynced writes are lost"
        );
    }

    fn free_payload_slot_pages(&self, payload_slots: std::ops::Range<u32>) {
        let how = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let at = payload_slot_file_offset(payload_slots.start);
        let bytes = payload_slots.len() * PAYLOAD_SLOT_BYTES;
        if self.count_write_if_not_read_only() {
            // An error from punching the hole is harmless: the memory pages stay allocated, and are
            // reused the next time that this area of the journal is written.
            let _ = fallocate(&self.file, how, at as i64, bytes as i64);
        }
    }

    /// Frees the memory of the free resident slots if the client is idle. Idle means that none was
    /// allocated or freed during the last eight calls of this function. The client's periodic
    /// maintenance calls this.
    pub(crate) fn free_idle_pages(&self) {
        let mut space = self.space.lock();
        space.ticks_since_resident_slot_use = match space.ticks_since_resident_slot_use {
            Some(ticks @ ..8) => Some(ticks + 1),
            Some(_) => {
                let free = &mut space.free_resident_payload_slots;
                free.sort_unstable_by(|a, b| b.cmp(a));
                for run in free.chunk_by(|higher, lower| *higher == lower + 1) {
                    self.free_payload_slot_pages(run[run.len() - 1]..run[0] + 1);
                }
                None
            }
            None => None,
        };
    }

    /// Writes `record` into a free slot of the mount's journal. The record stays there until the
    /// returned guard is dropped.
    pub(crate) fn add_record(self: &Arc<Self>, record: &ClientJournalRecord) -> JournalRecordGuard {
        let entry = JournalRecordGuard {
            journal: Arc::clone(self),
            slot_index: self.space.lock().record_slot_allocator.allocate(),
        };
        entry.overwrite(record);
        entry
    }

    /// Allocates a payload slot: a 1 MiB area of the journal for data that doesn't fit into a
    /// record.
    ///
    /// With `prefers_resident`, takes one of the slots that keep their memory pages between uses,
    /// if one is free. That saves allocating pages for sequential writes.
    pub(crate) fn allocate_payload_slot(
        self: &Arc<Self>,
        prefers_resident: bool,
    ) -> JournalPayloadSlot {
        let mut space = self.space.lock();
        let used = RESIDENT_PAYLOAD_SLOT_COUNT as usize - space.free_resident_payload_slots.len();
        let is_resident = prefers_resident && used < space.used_resident_slots_max;
        let resident_slot =
            if is_resident { space.free_resident_payload_slots.pop() } else { None };
        if resident_slot.is_some() {
            space.ticks_since_resident_slot_use = Some(0);
        }
        let number = resident_slot.unwrap_or_else(|| space.payload_slot_allocator.allocate());
        self.restore_payload_slot(number)
    }

    /// Takes ownership of a 1 MiB payload slot that the mount's previous server process has left in
    /// the journal. `slot_index` comes from the journal record that refers to the slot. Call this
    /// only once for each slot, because dropping the result frees the slot.
    pub(crate) fn restore_payload_slot(self: &Arc<Self>, slot_index: u32) -> JournalPayloadSlot {
        JournalPayloadSlot { journal: Arc::clone(self), slot_index }
    }

    /// Stores up to 1 MiB of the caller's own bytes in the journal, for the process that takes over
    /// the mount after a crash. The bytes stay until the returned [`TakeoverNote`] is dropped.
    pub fn add_takeover_note(self: &Arc<Self>, bytes: &[u8]) -> TakeoverNote {
        let (record, payload_slot) = self.build_recovery_state_record(bytes);
        TakeoverNote { record_guard: self.add_record(&record), overflow_payload_slot: payload_slot }
    }

    fn build_recovery_state_record(
        self: &Arc<Self>,
        bytes: &[u8],
    ) -> (ClientJournalRecord, Option<JournalPayloadSlot>) {
        if bytes.len() <= INLINE_RECOVERY_STATE_BYTES_MAX {
            return (ClientJournalRecord::TakeoverNote(bytes.to_vec()), None);
        }
        let payload_slot = self.allocate_payload_slot(false);
        payload_slot.write_at(0, bytes);
        let (payload_slot_index, len) = (payload_slot.slot_index, bytes.len() as u32);
        (ClientJournalRecord::LongTakeoverNote { payload_slot_index, len }, Some(payload_slot))
    }
}

/// Reads all records of a journal file, each with its slot number. `None`: the file is empty or
/// damaged.
fn read_records_and_their_indexes(
    file: &File,
) -> io::Result<Option<Vec<(ClientJournalRecord, u32)>>> {
    if file.metadata()?.len() == 0 {
        return Ok(None);
    }
    // Find the end of the last record that was written to the journal file. The first hole isn't
    // necessarily the end: space for a record may have been allocated and never written, while a
    // record behind it was written.
    let (mut end, mut from) = (0, 0);
    while let Some(data) = lseek(file, from, Whence::SeekData)
        .ok()
        .filter(|at| (*at as u64) < PAYLOAD_AREA_FILE_OFFSET)
    {
        from = lseek(file, data, Whence::SeekHole)?;
        end = PAYLOAD_AREA_FILE_OFFSET.min(from as u64);
    }
    let mut slots = vec![0; end as usize];
    file.read_exact_at(&mut slots, 0)?;
    finish_interrupted_write(file, &mut slots)?;
    let slots = slots.chunks(RECORD_SLOT_BYTES).skip(FIRST_RECORD_SLOT as usize);
    let decode = |(slot, number): (&[u8], u32)| {
        let (len, rest) = slot.split_first_chunk()?;
        match u32::from_le_bytes(*len) as usize {
            0 => Some(None),
            len => Some(Some((codec::decode(rest.get(..len)?).ok()?, number))),
        }
    };
    let records: Option<Vec<_>> = slots.zip(FIRST_RECORD_SLOT..).map(decode).collect();
    if records.is_none() {
        tracing::error!("the journal is damaged: unsynced writes and locks are lost");
    }
    Ok(records.map(|records| records.into_iter().flatten().collect()))
}

fn payload_slot_file_offset(payload_slot: u32) -> u64 {
    PAYLOAD_AREA_FILE_OFFSET + u64::from(payload_slot) * PAYLOAD_SLOT_BYTES as u64
}

impl InheritedJournal {
    /// The journal from which the records were read.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// Whether the journal records a session with the metadata plane. If so, an earlier server
    /// process of this mount has opened that session, and this process can take it over.
    pub fn has_session(&self) -> bool {
        self.records_with_guards
            .iter()
            .any(|(record, _)| matches!(record, ClientJournalRecord::Session(..)))
    }

    /// Removes and returns the takeover notes: the state, such as FUSE node ids, that the mount's
    /// dead server process had saved with [`Journal::add_takeover_note`]. Each note's bytes come
    /// with the guard that keeps them in the journal.
    pub fn remove_takeover_notes(&mut self) -> io::Result<Vec<(Vec<u8>, TakeoverNote)>> {
        let is_note = |(r, _): &mut (ClientJournalRecord, _)| match r {
            ClientJournalRecord::TakeoverNote(bytes) => bytes.as_slice() != DATA_LOSS_NOTE,
            _ => matches!(r, ClientJournalRecord::LongTakeoverNote { .. }),
        };
        let read = |(record, record_guard)| {
            let (bytes, overflow_payload_slot) = match record {
                ClientJournalRecord::LongTakeoverNote { payload_slot_index, len } => {
                    let payload_slot = self.journal.restore_payload_slot(payload_slot_index);
                    (payload_slot.read(len as usize)?, Some(payload_slot))
                }
                ClientJournalRecord::TakeoverNote(bytes) => (bytes, None),
                _ => return Err(io::Error::other("not a note")),
            };
            Ok((bytes, TakeoverNote { record_guard, overflow_payload_slot }))
        };
        self.records_with_guards.extract_if(.., is_note).map(read).collect()
    }
}

/// A guard that owns one record in the mount's journal. Dropping the guard erases the record.
#[derive(Debug)]
pub(crate) struct JournalRecordGuard {
    journal: Arc<Journal>,
    slot_index: u32,
}

impl JournalRecordGuard {
    /// Replaces the content of this guard's slot in the mount's journal by `record`.
    pub(crate) fn overwrite(&self, record: &ClientJournalRecord) {
        let bytes = codec::encode(record, self.journal.version());
        let slot = [&(bytes.len() as u32).to_le_bytes(), &bytes[..]].concat();
        self.journal.write_slot(self.slot_index, &slot);
    }
}

impl Drop for JournalRecordGuard {
    fn drop(&mut self) {
        self.journal.write_slot(self.slot_index, &[0; 4]);
        self.journal.space.lock().record_slot_allocator.free_slots.insert(self.slot_index);
    }
}

/// A record, and the payload slot to which it refers. The fields are dropped in this order, so the
/// record is erased before the slot is freed.
#[derive(Debug)]
pub(crate) struct RecordWithPayload {
    pub(crate) record_guard: JournalRecordGuard,
    pub(crate) payload_slot: JournalPayloadSlot,
}

/// A 1 MiB area of the mount's journal, for data that is too large for a 1 KiB journal record. A
/// journal record refers to the area by `slot_index`. Dropping this value frees the area, so first
/// erase the referring record, by dropping its [`JournalRecordGuard`].
#[derive(Debug)]
pub(crate) struct JournalPayloadSlot {
    pub(crate) journal: Arc<Journal>,
    pub(crate) slot_index: u32,
}

impl JournalPayloadSlot {
    pub(crate) fn write_at(&self, at: usize, bytes: &[u8]) {
        match at + bytes.len() <= PAYLOAD_SLOT_BYTES {
            true => {
                self.journal.write(payload_slot_file_offset(self.slot_index) + at as u64, bytes)
            }
            false => self.journal.disable("data doesn't fit into an extent"),
        }
    }

    pub(crate) fn read(&self, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len.min(PAYLOAD_SLOT_BYTES)];
        self.journal.file.read_exact_at(&mut bytes, payload_slot_file_offset(self.slot_index))?;
        Ok(bytes)
    }
}

impl Drop for JournalPayloadSlot {
    fn drop(&mut self) {
        if self.slot_index < RESIDENT_PAYLOAD_SLOT_COUNT {
            let mut space = self.journal.space.lock();
            space.ticks_since_resident_slot_use = Some(0);
            return space.free_resident_payload_slots.push(self.slot_index);
        }
        self.journal.free_payload_slot_pages(self.slot_index..self.slot_index + 1);
        self.journal.space.lock().payload_slot_allocator.free_slots.insert(self.slot_index);
    }
}

/// The client's own note, which says that the mount has lost data at some time. A server of an
/// older version can't decode it, and drops it.
pub(crate) const DATA_LOSS_NOTE: &[u8] = b"";

/// A guard for a byte string in the mount's journal. The FUSE layer saves its own state this way,
/// for the process that takes over the mount after a crash. Dropping the guard erases the bytes.
#[derive(Debug)]
pub struct TakeoverNote {
    record_guard: JournalRecordGuard,
    overflow_payload_slot: Option<JournalPayloadSlot>,
}

impl TakeoverNote {
    /// Atomically replaces the bytes that this guard keeps in the mount's journal. After a crash,
    /// the process that takes over the mount finds either the old or the new bytes.
    pub fn overwrite(&mut self, bytes: &[u8]) {
        let (record, payload_slot) = self.record_guard.journal.build_recovery_state_record(bytes);
        self.record_guard.overwrite(&record);
        self.overflow_payload_slot = payload_slot;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    pub(crate) fn empty() -> Arc<Journal> {
        Journal::open(Journal::create_empty_memfd().expect("a file")).expect("a journal").journal
    }

    /// Opens the journal again, as the next server would.
    pub(crate) fn again(journal: &Journal) -> InheritedJournal {
        journal.set_read_only();
        Journal::open(journal.as_fd().try_clone_to_owned().expect("a descriptor"))
            .expect("a journal")
    }

    fn notes(journal: &Journal) -> Vec<Vec<u8>> {
        let notes = again(journal).remove_takeover_notes().expect("notes");
        notes.into_iter().map(|(bytes, _)| bytes).collect()
    }

    #[test]
    fn a_note_is_old_or_new_whenever_the_process_dies() {
        let versions = [vec![1; 10], vec![2; 5_000], vec![3; 70_000], vec![4; 1]];
        let mut seen = BTreeSet::new();
        for writes in 0..10 {
            let journal = empty();
            let mut note = journal.add_takeover_note(&versions[0]);
            journal.simulate_crash_after_writes(writes);
            versions[1..].iter().for_each(|next| note.overwrite(next));
            drop(note);
            let found = notes(&journal).pop();
            assert!(found.iter().all(|found| versions.contains(found)), "after {writes} writes");
            seen.insert(found);
        }
        assert_eq!(seen.len(), versions.len() + 1);
    }

    #[test]
    fn a_journal_of_an_unsupported_version_and_another_file_are_refused_and_left_alone() {
        let journal = empty();
        let _note = journal.add_takeover_note(b"kept");
        let version_at = JOURNAL_MAGIC.len() as u64;
        for (at, bytes, says) in [
            (version_at, &[ProtocolVersion::NEWEST.0 + 1][..], "run the newer release"),
            (version_at, &[ProtocolVersion::OLDEST_PEER.0 - 1], "one release at a time"),
            (0, b"a letter", "nor a mount's journal"),
        ] {
            journal.file.write_all_at(bytes, at).expect("a write");
            let file = journal.as_fd().try_clone_to_owned().expect("a descriptor");
            let refusal = Journal::open(file).expect_err("unsupported").to_string();
            assert!(refusal.contains(says), "{refusal}");
        }
        let head = [JOURNAL_MAGIC, &[ProtocolVersion::OLDEST_PEER.0]].concat();
        journal.file.write_all_at(&head, 0).expect("a write");
        assert_eq!(notes(&journal), [b"kept"]);
    }

    #[test]
    fn a_journal_has_the_cluster_version_but_never_a_newer_one_than_its_program() {
        let journal = empty();
        for (cluster, expected) in
            [(0, ProtocolVersion::OLDEST_PEER), (99, ProtocolVersion::NEWEST)]
        {
            journal.follow_cluster_version(ProtocolVersion(cluster));
            assert_eq!(Journal::check_version(&journal.file).ok(), Some(expected));
        }
    }

    #[test]
    fn an_idle_journal_has_no_pages_of_data() {
        let journal = empty();
        let bytes = || journal.file.metadata().expect("its size").blocks() * 512;
        for prefers_resident in [true, false] {
            journal
                .allocate_payload_slot(prefers_resident)
                .write_at(0, &vec![1; PAYLOAD_SLOT_BYTES]);
        }
        assert!(bytes() >= PAYLOAD_SLOT_BYTES as u64, "a stream's next segment finds its pages");
        (0..10).for_each(|_| journal.free_idle_pages());
        assert!(bytes() < PAYLOAD_SLOT_BYTES as u64);
    }

    #[test]
    fn resident_slots_follow_the_scale_and_the_next_server_frees_them() {
        let (journal, data) = (empty(), vec![1; PAYLOAD_SLOT_BYTES]);
        let resident_mib = || (journal.file.metadata().expect("its size").blocks() * 512) >> 20;
        let mib_after_writes = |scale| {
            journal.follow_buffer_scale(scale);
            let slots = Vec::from_iter((0..70).map(|_| journal.allocate_payload_slot(true)));
            slots.iter().for_each(|slot| slot.write_at(0, &data));
            drop(slots);
            resident_mib()
        };
        assert_eq!([1, 2].map(mib_after_writes), [32, 64]);
        let next = again(&journal).journal;
        let used = next.allocate_payload_slot(true);
        used.write_at(0, b"in use");
        (0..9).for_each(|_| next.free_idle_pages());
        assert_eq!((resident_mib(), used.read(6).expect("a read")), (1, b"in use".to_vec()));
    }
}
