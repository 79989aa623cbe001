//! Copies the client's queued metadata changes to the mount's crash recovery journal. If this
//! process dies, the process that replaces it resends the changes to the metadata leader
//! (docs/change/PROTOCOL.md, R132).
//!
//! Each change batch has one journal record, and one payload slot: a 1 MiB area of the journal to
//! which the batch's changes are appended. Each staged file has a record and a slot of its own.

use crate::journal::call::Syscall;
use crate::journal::file::{
    Journal, JournalPayloadSlot, JournalRecordGuard, PAYLOAD_SLOT_BYTES, RecordWithPayload,
};
use crate::journal::saved::{
    ChangeBatchRecord, ClientJournalRecord, QueuedChangeRecord, StagedFileRecord,
};
use crate::queue::delegations::StagedBytes;
use ebb_dataplane_protocol::{InodeId, codec};
use ebb_metaplane_protocol::batch::{CHANGE_BATCH_BYTES_MAX, ChangeBatch, DelegatedChange};
use ebb_metaplane_protocol::staging::STAGED_FILE_BYTES_MAX;
use std::io;
use std::sync::Arc;

const _: () = assert!(CHANGE_BATCH_BYTES_MAX <= PAYLOAD_SLOT_BYTES);
const _: () = assert!(STAGED_FILE_BYTES_MAX <= PAYLOAD_SLOT_BYTES);

/// The copy of a staged file's bytes in the mount's journal.
#[derive(Debug)]
pub(crate) struct JournaledStagedFile {
    pub(crate) record: StagedFileRecord,
    pub(crate) _record_guard: JournalRecordGuard,
    pub(crate) payload_slot: JournalPayloadSlot,
}

impl JournaledStagedFile {
    pub(crate) fn new(
        journal: &Arc<Journal>,
        batch_number: u64,
        inode: InodeId,
        file: &StagedBytes,
    ) -> Self {
        let payload_slot = journal.allocate_payload_slot(false);
        payload_slot.write_at(0, &file.data);
        let record = StagedFileRecord {
            batch_number,
            inode,
            is_in_job_dir: file.is_in_job_dir,
            payload_slot_index: payload_slot.slot_index,
            len: file.data.len() as u32,
        };
        let _record_guard = journal.add_record(&ClientJournalRecord::StagedFile(record));
        Self { record, _record_guard, payload_slot }
    }

    pub(crate) fn read(&self) -> io::Result<(InodeId, StagedBytes)> {
        let StagedFileRecord { inode, is_in_job_dir, len, .. } = self.record;
        let data = self.payload_slot.read(len as usize)?.into();
        Ok((inode, StagedBytes { data, is_in_job_dir }))
    }
}

/// The copy of one batch of queued metadata changes in the mount's crash recovery journal. The
/// client has made these changes locally, but the metadata leader has not confirmed them yet.
#[derive(Debug)]
pub(crate) struct JournaledBatch {
    pub(crate) record: ChangeBatchRecord,
    stored: Arc<RecordWithPayload>,
}

/// What the journal has of one batch.
pub(crate) struct JournaledBatchContent {
    pub(crate) batch: ChangeBatch,
    pub(crate) syscalls: Vec<QueuedSyscall>,
}

/// A system call whose change of a name is in a batch.
pub(crate) struct QueuedSyscall {
    pub(crate) syscall_id: u64,
    /// The inode that the call has created, renamed or removed.
    pub(crate) inode: InodeId,
}

impl JournaledBatch {
    pub(crate) fn new(journal: &Arc<Journal>, batch: &ChangeBatch) -> Self {
        let payload_slot = journal.allocate_payload_slot(true);
        let ChangeBatch { session, shard, batch_number, .. } = *batch;
        let saved = ChangeBatchRecord {
            session,
            shard,
            batch_number,
            payload_slot_index: payload_slot.slot_index,
            payload_bytes: 0,
        };
        let record_guard = journal.add_record(&ClientJournalRecord::Batch(saved));
        Self::from_parts(saved, record_guard, payload_slot)
    }

    pub(crate) fn from_parts(
        record: ChangeBatchRecord,
        record_guard: JournalRecordGuard,
        payload_slot: JournalPayloadSlot,
    ) -> Self {
        Self { record, stored: Arc::new(RecordWithPayload { record_guard, payload_slot }) }
    }

    pub(crate) fn append_change(&mut self, change: &DelegatedChange) {
        // For a change of names, store the system call's id in the journal with the change. If
        // this process crashes, the kernel resends its unanswered calls. The next process
        // recognises the call by the id, and doesn't make the change twice.
        let call = change.entry_name().and_then(|_| Syscall::current());
        let saved = QueuedChangeRecord {
            syscall_id: call.as_ref().map(|c| c.id()),
            change: change.clone(),
        };
        let bytes = codec::encode(&saved, self.stored.payload_slot.journal.version());
        let framed = [&(bytes.len() as u32).to_le_bytes(), &bytes[..]].concat();
        self.stored.payload_slot.write_at(self.record.payload_bytes as usize, &framed);
        self.record.payload_bytes += framed.len() as u32;
        self.stored.record_guard.overwrite(&ClientJournalRecord::Batch(self.record));
        call.inspect(|call| self.pin_in_journal_for_syscall(call));
    }

    /// Keeps this batch of metadata changes in the mount's journal until the system call `call` is
    /// answered. After a crash, the next server process can then see that the call's change was
    /// already made.
    pub(crate) fn pin_in_journal_for_syscall(&self, call: &Syscall) {
        call.pin_journal_batch(Arc::clone(&self.stored));
    }

    /// Reads this batch back from the mount's journal.
    pub(crate) fn read(&self) -> io::Result<JournaledBatchContent> {
        let ChangeBatchRecord { session, shard, batch_number, payload_bytes, .. } = self.record;
        let mut batch = ChangeBatch { session, shard, batch_number, ..ChangeBatch::default() };
        let mut syscalls = Vec::new();
        let all = self.stored.payload_slot.read(payload_bytes as usize)?;
        let mut rest = &all[..];
        while let Some((len, after)) = rest.split_first_chunk() {
            let split = after.split_at_checked(u32::from_le_bytes(*len) as usize);
            let (bytes, after) = split.ok_or(io::ErrorKind::UnexpectedEof)?;
            let QueuedChangeRecord { syscall_id, change } =
                codec::decode(bytes).map_err(io::Error::other)?;
            let inode = change.inode;
            syscalls.extend(syscall_id.map(|syscall_id| QueuedSyscall { syscall_id, inode }));
            batch.push(change);
            rest = after;
        }
        Ok(JournaledBatchContent { batch, syscalls })
    }
}
