//! The records of the mount's journal ([`crate::journal::file`]).

use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::{Generation, InodeId, Lineage, Sequence, SessionId};
use ebb_metaplane_protocol::attr::{SetAttr, UnixNanos};
use ebb_metaplane_protocol::batch::DelegatedChange;
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum ClientJournalRecord {
    /// Records the client's session with the metadata plane, and the metadata servers' addresses
    /// that the client has learned.
    Session(SessionRecord, Vec<String>),
    /// Records the request sequence number of a metadata mutation. The record exists while the
    /// request may be in flight, and for as long as the reply is still needed.
    RequestSequence(Sequence, MutationOrigin),
    File(OpenFileRecord),
    /// Records that the lock owner `owner` has requested a file lock through the open file `file`,
    /// and so possibly holds one.
    LockHolder {
        file: u64,
        owner: u64,
    },
    Inode(Box<OpenInodeRecord>),
    Segment(WriteSegmentRecord),
    TakeoverNote(Vec<u8>),
    LongTakeoverNote {
        payload_slot_index: u32,
        len: u32,
    },
    Batch(ChangeBatchRecord),
    /// Records that queued metadata changes were lost, and that programs must still get an error
    /// for that. The value is the number of a batch of queued changes. After a crash, only later
    /// batches may be sent again.
    ChangesLost(u64),
    StagedFile(StagedFileRecord),
}

impl ClientJournalRecord {
    /// Returns the index of the journal slot that holds this record's payload bytes. `None` for
    /// records without a separate payload.
    pub(crate) fn payload_slot_index(&self) -> Option<u32> {
        match self {
            Self::Segment(WriteSegmentRecord { payload_slot_index, .. })
            | Self::Batch(ChangeBatchRecord { payload_slot_index, .. })
            | Self::StagedFile(StagedFileRecord { payload_slot_index, .. })
            | Self::LongTakeoverNote { payload_slot_index, .. } => Some(*payload_slot_index),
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

/// Why a metadata mutation was sent. If the mount's server process dies, the next server uses this
/// to match the mutation's result with the system call or the file that caused the mutation.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum MutationOrigin {
    /// After a crash, the mount's next server process doesn't need the metadata mutation's result:
    /// the mutation may safely be repeated, or no system call depends on it.
    Repeatable,
    /// The metadata mutation was sent on behalf of the system call with this id.
    Syscall(u64, ModifiedMetadataKind),
    /// The mutation reports an open file's new size and attributes to the metadata plane.
    ///
    /// - `inode`: not an inode number, but the `journal_key` of the file's [`OpenInodeRecord`].
    /// - `change_count`: how many writes and attribute changes the client had made to the file when
    ///   it sent the report.
    Commit { inode: u64, change_count: u64 },
}

/// What a metadata mutation modifies: names, the size, or other attributes. One system call makes
/// at most one mutation of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum ModifiedMetadataKind {
    Names,
    Size,
    Attributes,
}

/// The [`OpenFileRecord::open_syscall_id`] of an open that only keeps a file's queued appends. No
/// FUSE request has this id. The kernel never releases that open, so the next server process must.
pub(crate) const KEPT_OPEN_SYSCALL_ID: u64 = u64::MAX;

/// The journal record of an open file.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct OpenFileRecord {
    pub(crate) file_handle: u64,
    /// The `journal_key` of the [`OpenInodeRecord`] that all opens of this file share.
    pub(crate) inode_journal_key: u64,
    pub(crate) inode: InodeId,
    pub(crate) object_lineage: Lineage,
    /// The id of the system call that opened the file. A mount identifies each system call by its
    /// FUSE request.
    pub(crate) open_syscall_id: Option<u64>,
    pub(crate) is_created_by_open: bool,
    /// Whether only the delegation of its directory may have kept the file from being deleted.
    pub(crate) is_under_delegation: bool,
    /// How many writes to the inode had failed when the file was opened. After a crash, the mount's
    /// next server process reports each failure since the open, even if it was reported before. The
    /// earlier report may never have reached the kernel.
    pub(crate) write_failure_count_at_open: u64,
}

impl OpenFileRecord {
    pub(crate) fn is_kept_open(&self) -> bool {
        self.open_syscall_id == Some(KEPT_OPEN_SYSCALL_ID)
    }
}

/// The journal record of an open inode: the parts of its state that the metadata plane doesn't have
/// yet. If they are all empty, no record is written.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct OpenInodeRecord {
    pub(crate) journal_key: u64,
    /// The file offset at which the data in the write buffer ends. A write journals its bytes
    /// before it updates this offset. So journaled bytes beyond this offset belong to a write call
    /// that had not returned.
    pub(crate) write_buffer_end_offset: u64,
    /// The system call id and file offset of each write whose data is already buffered, but whose
    /// reply may not have reached the kernel.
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
    /// Whether the buffer has appends or a resize of an unsent file (R271).
    #[rkyv(with = Since<2>)]
    pub(crate) needs_append_lock: bool,
    /// The offset from which the file may have holes (R291). `None`: it was not written.
    #[rkyv(with = Since<3>)]
    pub(crate) data_end: Option<u64>,
}

/// The journal record of a batch of metadata changes that are queued for the leader. The changes
/// themselves are in the journal's 1 MiB area `payload_slot_index`. Each is a
/// [`QueuedChangeRecord`], preceded by its length (4 bytes).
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

/// The journal record of a closed file whose bytes must reach the data nodes before its batch is
/// sent. It is written before the batch has the change that commits the file.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct StagedFileRecord {
    pub(crate) batch_number: u64,
    pub(crate) inode: InodeId,
    pub(crate) is_in_job_dir: bool,
    pub(crate) payload_slot_index: u32,
    pub(crate) len: u32,
}

/// The journal record of a segment: a contiguous range of written bytes in an open inode's write
/// buffer.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct WriteSegmentRecord {
    /// The `journal_key` of the [`OpenInodeRecord`] of the file to which these bytes were written.
    pub(crate) inode_journal_key: u64,
    pub(crate) file_offset: u64,
    pub(crate) len: u32,
    pub(crate) payload_slot_index: u32,
    pub(crate) is_in_flight: bool,
    /// The sequence number of the write request that carries these bytes to a data node. The number
    /// is journaled before the request is sent.
    pub(crate) request_sequence: Option<Sequence>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{InlineData, ProtocolVersion, codec, crc32c};
    use ebb_metaplane_protocol::attr::{FileKind, TimeChange};
    use ebb_metaplane_protocol::batch::{DelegatedChangeKind, DelegatedInodeAttrs};

    #[test]
    fn records_of_version_1_keep_their_encoding() {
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
                MutationOrigin::Syscall(19, ModifiedMetadataKind::Size),
            ),
            ClientJournalRecord::File(OpenFileRecord {
                file_handle: 20,
                inode_journal_key: 21,
                inode,
                object_lineage,
                open_syscall_id,
                is_created_by_open,
                is_under_delegation: false,
                write_failure_count_at_open: 22,
            }),
            ClientJournalRecord::LockHolder { file: 23, owner: 24 },
            ClientJournalRecord::Inode(Box::new(full)),
            ClientJournalRecord::Segment(WriteSegmentRecord {
                inode_journal_key: 25,
                file_offset: 26,
                len: 27,
                payload_slot_index: 28,
                is_in_flight,
                request_sequence: Some(sequence),
            }),
            ClientJournalRecord::TakeoverNote(vec![29; 900]),
            ClientJournalRecord::Batch(ChangeBatchRecord {
                session: SessionId(30),
                shard: 31,
                batch_number: 32,
                payload_slot_index: 33,
                payload_bytes: 34,
            }),
        ];
        let encoded = records.map(|record| codec::encode(&record, ProtocolVersion::FIRST));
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
            codec::encode(
                &QueuedChangeRecord { syscall_id: open_syscall_id, change },
                ProtocolVersion::FIRST,
            ),
        );
        assert!(change.len() + 4 <= most, "a batch fits into an extent");
        assert_eq!(crc32c(&[encoded.concat(), change].concat()), 2_752_721_416);
        let change = DelegatedChange {
            kind: DelegatedChangeKind::Return {
                kernel_cached_inodes: vec![InodeId(41), InodeId(42)],
            },
            ..DelegatedChange::new_delegation_return(InodeId(40))
        };
        let (most, change) = (
            change.encoded_bytes_max(),
            codec::encode(
                &QueuedChangeRecord { syscall_id: open_syscall_id, change },
                ProtocolVersion::FIRST,
            ),
        );
        assert!(change.len() + 4 <= most, "a batch fits into an extent");
        assert_eq!(crc32c(&change), 56_490_175);
    }
}
