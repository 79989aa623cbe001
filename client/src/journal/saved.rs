//! The records of the journal ([`crate::journal::file_handle`]). A change of their encoding needs a new
//! [`crate::JOURNAL_FORMAT_MAGIC`].

use ebb_dataplane_protocol::{Generation, InodeId, Lineage, Sequence, SessionId};
use ebb_metaplane_protocol::attr::{SetAttr, UnixNanos};
use ebb_metaplane_protocol::batch::DelegatedChange;
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum ClientJournalRecord {
    /// The session, and the addresses of metadata servers that the client has learned.
    Session(SessionRecord, Vec<String>),
    /// The sequence number of a change that may be on its way to the metadata plane, or whose reply
    /// is still needed.
    RequestSequence(Sequence, MutationPurpose),
    File(OpenFileRecord),
    /// A lock owner that may hold file locks through the open file `file`.
    Locker {
        file: u64,
        owner: u64,
    },
    Inode(Box<OpenInodeRecord>),
    Segment(WriteSegmentRecord),
    Note(Vec<u8>),
    LongNote {
        payload_slot_index: u32,
        len: u32,
    },
    Batch(ChangeBatchRecord),
    /// Queued changes were lost, and no program has been told yet. The batches up to this number
    /// must not be sent again.
    ChangesLost(u64),
}

impl ClientJournalRecord {
    /// The number of the journal extent that holds this record's data, if the record has one.
    pub(crate) fn payload_slot_index(&self) -> Option<u32> {
        match self {
            Self::Segment(WriteSegmentRecord { payload_slot_index, .. })
            | Self::Batch(ChangeBatchRecord { payload_slot_index, .. })
            | Self::LongNote { payload_slot_index, .. } => Some(*payload_slot_index),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    /// The client's identity, by which the leader finds the session.
    pub(crate) client_id: u128,
    pub(crate) id: SessionId,
    pub(crate) session_epoch: u64,
}

/// Why a change is sent to the metadata plane. The mount's next server process uses this to match
/// the change's result with its origin.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum MutationPurpose {
    /// The change may safely be made twice.
    Repeatable,
    /// The change is an effect of the system call with this id.
    Syscall(u64, SyscallEffectKind),
    /// The change is a commit of the first `change_count` writes and attribute changes of an open inode.
    /// `inode` is that open inode's number in the journal.
    Commit { inode: u64, change_count: u64 },
}

/// What a change modifies: names, the size, or other attributes. One system call makes at most one
/// change of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum SyscallEffectKind {
    Names,
    Size,
    Attributes,
}

/// The journal record of an open file.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct OpenFileRecord {
    pub(crate) file_handle: u64,
    /// The number that identifies the file's open inode in the journal.
    pub(crate) inode_journal_key: u64,
    pub(crate) inode: InodeId,
    pub(crate) object_lineage: Lineage,
    /// The id of the system call that opened the file.
    pub(crate) open_syscall_id: Option<u64>,
    pub(crate) is_created_by_open: bool,
    /// The inode's count of failed writes when the file was opened. The mount's next server process
    /// reports all later failures again, because the fsync reply that reported a failure may never
    /// have been sent.
    pub(crate) write_failure_count_at_open: u64,
}

/// The journal record of an open inode: the parts of its state that the metadata plane doesn't have
/// yet. If they are all empty, no record is written.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct OpenInodeRecord {
    pub(crate) journal_key: u64,
    /// End offset of the buffered data. Segments are journaled before this record, so any bytes
    /// beyond this offset belong to a write call that had not returned.
    pub(crate) write_buffer_end_offset: u64,
    /// The write calls whose data is buffered, and whose reply may not have reached the kernel:
    /// each call's id and file offset.
    pub(crate) write_offsets_by_syscall_id: Vec<(u64, u64)>,
    pub(crate) uncommitted_end_offsets: Vec<(Generation, u64)>,
    pub(crate) mtime: Option<UnixNanos>,
    pub(crate) ctime: Option<UnixNanos>,
    pub(crate) deferred_setattr: SetAttr,
    pub(crate) change_count_at_last_write: u64,
    pub(crate) change_count_at_last_setattr: u64,
    pub(crate) session_epoch_of_file_locks: Option<u64>,
    pub(crate) write_failure_count: u64,
    pub(crate) is_stale: bool,
    pub(crate) is_write_through: bool,
}

/// The journal record of a batch of queued changes. Its extent holds each [`QueuedChangeRecord`], preceded
/// by its length (4 bytes).
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct ChangeBatchRecord {
    pub(crate) session: SessionId,
    pub(crate) shard: u8,
    pub(crate) batch_number: u64,
    pub(crate) payload_slot_index: u32,
    pub(crate) payload_bytes: u32,
}

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct QueuedChangeRecord {
    /// The id of the system call that made the change, if the change creates or removes a name.
    pub(crate) syscall_id: Option<u64>,
    pub(crate) change: DelegatedChange,
}

/// The journal record of a segment: a contiguous range of written bytes in an open inode's write
/// buffer.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct WriteSegmentRecord {
    /// The number that identifies the segment's open inode in the journal.
    pub(crate) inode_journal_key: u64,
    pub(crate) file_offset: u64,
    pub(crate) len: u32,
    pub(crate) payload_slot_index: u32,
    pub(crate) is_in_flight: bool,
    /// The sequence number of the write request that carries the segment. It is journaled before
    /// the request is sent.
    pub(crate) request_sequence: Option<Sequence>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{InlineData, codec, crc32c};
    use ebb_metaplane_protocol::attr::{FileKind, TimeChange};
    use ebb_metaplane_protocol::batch::{DelegatedChangeKind, DelegatedInodeAttrs};

    #[test]
    fn the_encoding_of_records_changes_only_with_the_format() {
        let (inode, object_lineage, sequence) = (InodeId(2), Lineage(3), Sequence(4));
        let time = Some(TimeChange::At(UnixNanos(8)));
        let full = OpenInodeRecord {
            write_offsets_by_syscall_id: vec![(9, 10); 8],
            uncommitted_end_offsets: vec![(Generation(11), 12); 8],
            deferred_setattr: SetAttr {
                mode: Some(13),
                uid: Some(14),
                mtime: time,
                ..SetAttr::default()
            },
            ..OpenInodeRecord::default()
        };
        let (open_syscall_id, is_created_by_open, is_in_flight) = (Some(15), true, true);
        let records = [
            ClientJournalRecord::Session(
                SessionRecord { client_id: 16, id: SessionId(17), session_epoch: 18 },
                vec!["a:1".into()],
            ),
            ClientJournalRecord::RequestSequence(
                sequence,
                MutationPurpose::Syscall(19, SyscallEffectKind::Size),
            ),
            ClientJournalRecord::File(OpenFileRecord {
                file_handle: 20,
                inode_journal_key: 21,
                inode,
                object_lineage,
                open_syscall_id,
                is_created_by_open,
                write_failure_count_at_open: 22,
            }),
            ClientJournalRecord::Locker { file: 23, owner: 24 },
            ClientJournalRecord::Inode(Box::new(full)),
            ClientJournalRecord::Segment(WriteSegmentRecord {
                inode_journal_key: 25,
                file_offset: 26,
                len: 27,
                payload_slot_index: 28,
                is_in_flight,
                request_sequence: Some(sequence),
            }),
            ClientJournalRecord::Note(vec![29; 900]),
            ClientJournalRecord::Batch(ChangeBatchRecord {
                session: SessionId(30),
                shard: 31,
                batch_number: 32,
                payload_slot_index: 33,
                payload_bytes: 34,
            }),
        ];
        let encoded = records.map(|record| codec::encode(&record));
        assert!(encoded.iter().all(|bytes| bytes.len() <= 1_020), "each record fits into a slot");
        let (name, inline_data) = (vec![b'n'; 9], Some(InlineData(vec![35; 9])));
        let stat = DelegatedInodeAttrs {
            mode: 36,
            gid: 37,
            mtime: UnixNanos(38),
            ..DelegatedInodeAttrs::default()
        };
        let act = DelegatedChangeKind::Make {
            name,
            at: UnixNanos(39),
            kind: FileKind::Symlink,
            stat,
            inline_data,
        };
        let change = DelegatedChange { dir: InodeId(40), inode, kind: act };
        let (most, change) = (
            change.encoded_bytes_max(),
            codec::encode(&QueuedChangeRecord { syscall_id: open_syscall_id, change }),
        );
        assert!(change.len() + 4 <= most, "a batch fits into an extent");
        assert_eq!(
            (
                crate::journal::file::JOURNAL_FORMAT_MAGIC,
                crc32c(&[encoded.concat(), change].concat())
            ),
            ("ebb-journal-5", 3_630_260_628)
        );
        let change =
            DelegatedChange::early_delegation_return(InodeId(40), vec![InodeId(41), InodeId(42)]);
        let (most, change) = (
            change.encoded_bytes_max(),
            codec::encode(&QueuedChangeRecord { syscall_id: open_syscall_id, change }),
        );
        assert!(change.len() + 4 <= most, "a batch fits into an extent");
        assert_eq!(crc32c(&change), 91_307_345);
    }
}
