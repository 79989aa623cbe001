//! The records of the journal ([`crate::journal::file`]). A change of their encoding needs a new
//! [`crate::JOURNAL_FORMAT`].

use ebb_dataplane_protocol::{Generation, InodeId, Lineage, Sequence, SessionId};
use ebb_metaplane_protocol::attr::{SetAttr, Time};
use ebb_metaplane_protocol::batch::Change;
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum Record {
    /// The session, and the addresses of metadata servers that the client has learned.
    Session(SavedSession, Vec<String>),
    /// The sequence number of a change that may be on its way to the metadata plane, or whose reply
    /// is still needed.
    Ticket(Sequence, Purpose),
    File(SavedFile),
    /// A lock owner that may hold file locks through the open file `file`.
    Locker {
        file: u64,
        owner: u64,
    },
    Inode(Box<SavedInode>),
    Segment(SavedSegment),
    Note(Vec<u8>),
    LongNote {
        extent: u32,
        len: u32,
    },
    Batch(SavedBatch),
    /// Queued changes were lost, and no program has been told yet. The batches up to this number
    /// must not be sent again.
    ChangesLost(u64),
}

impl Record {
    /// The number of the journal extent that holds this record's data, if the record has one.
    pub(crate) fn extent(&self) -> Option<u32> {
        match self {
            Self::Segment(SavedSegment { extent, .. })
            | Self::Batch(SavedBatch { extent, .. })
            | Self::LongNote { extent, .. } => Some(*extent),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct SavedSession {
    /// The client's identity, by which the leader finds the session.
    pub(crate) client: u128,
    pub(crate) id: SessionId,
    pub(crate) epoch: u64,
}

/// Why a change is sent to the metadata plane. The mount's next server process uses this to match
/// the change's result with its origin.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// The change may safely be made twice.
    Repeatable,
    /// The change is an effect of the system call with this id.
    Call(u64, Effect),
    /// The change is a commit of the first `changes` writes and attribute changes of an open inode.
    /// `inode` is that open inode's number in the journal.
    Commit { inode: u64, changes: u64 },
}

/// What a change modifies: names, the size, or other attributes. One system call makes at most one
/// change of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) enum Effect {
    Names,
    Size,
    Attributes,
}

/// The journal record of an open file.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct SavedFile {
    pub(crate) file: u64,
    /// The number that identifies the file's open inode in the journal.
    pub(crate) number: u64,
    pub(crate) inode: InodeId,
    pub(crate) lineage: Lineage,
    /// The id of the system call that opened the file.
    pub(crate) call: Option<u64>,
    pub(crate) created: bool,
    /// The inode's count of failed writes when the file was opened. The mount's next server process
    /// reports all later failures again, because the fsync reply that reported a failure may never
    /// have been sent.
    pub(crate) seen_failures: u64,
}

/// The journal record of an open inode: the parts of its state that the metadata plane doesn't have
/// yet. If they are all empty, no record is written.
#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct SavedInode {
    pub(crate) number: u64,
    /// End offset of the buffered data. Segments are journaled before this record, so any bytes
    /// beyond this offset belong to a write call that had not returned.
    pub(crate) buffer_end: u64,
    /// The write calls whose data is buffered, and whose reply may not have reached the kernel:
    /// each call's id and file offset.
    pub(crate) writers: Vec<(u64, u64)>,
    pub(crate) ends: Vec<(Generation, u64)>,
    pub(crate) mtime: Option<Time>,
    pub(crate) ctime: Option<Time>,
    pub(crate) set: SetAttr,
    pub(crate) last_write: u64,
    pub(crate) last_set: u64,
    pub(crate) lock_epoch: Option<u64>,
    pub(crate) failures: u64,
    pub(crate) stale: bool,
    pub(crate) is_write_through: bool,
}

/// The journal record of a batch of queued changes. Its extent holds each [`SavedChange`], preceded
/// by its length (4 bytes).
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct SavedBatch {
    pub(crate) session: SessionId,
    pub(crate) shard: u8,
    pub(crate) number: u64,
    pub(crate) extent: u32,
    pub(crate) len: u32,
}

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct SavedChange {
    /// The id of the system call that made the change, if the change creates or removes a name.
    pub(crate) call: Option<u64>,
    pub(crate) change: Change,
}

/// The journal record of a segment: a contiguous range of written bytes in an open inode's write
/// buffer.
#[derive(Clone, Copy, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub(crate) struct SavedSegment {
    /// The number that identifies the segment's open inode in the journal.
    pub(crate) number: u64,
    pub(crate) start: u64,
    pub(crate) len: u32,
    pub(crate) extent: u32,
    pub(crate) is_in_flight: bool,
    /// The sequence number of the write request that carries the segment. It is journaled before
    /// the request is sent.
    pub(crate) sequence: Option<Sequence>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{InlineData, codec, crc32c};
    use ebb_metaplane_protocol::attr::{FileKind, TimeChange};
    use ebb_metaplane_protocol::batch::{ChangeKind, DelegatedAttrs};

    #[test]
    fn the_encoding_of_records_changes_only_with_the_format() {
        let (inode, lineage, sequence) = (InodeId(2), Lineage(3), Sequence(4));
        let time = Some(TimeChange::At(Time(8)));
        let full = SavedInode {
            writers: vec![(9, 10); 8],
            ends: vec![(Generation(11), 12); 8],
            set: SetAttr { mode: Some(13), uid: Some(14), mtime: time, ..SetAttr::default() },
            ..SavedInode::default()
        };
        let (call, created, is_in_flight) = (Some(15), true, true);
        let records = [
            Record::Session(
                SavedSession { client: 16, id: SessionId(17), epoch: 18 },
                vec!["a:1".into()],
            ),
            Record::Ticket(sequence, Purpose::Call(19, Effect::Size)),
            Record::File(SavedFile {
                file: 20,
                number: 21,
                inode,
                lineage,
                call,
                created,
                seen_failures: 22,
            }),
            Record::Locker { file: 23, owner: 24 },
            Record::Inode(Box::new(full)),
            Record::Segment(SavedSegment {
                number: 25,
                start: 26,
                len: 27,
                extent: 28,
                is_in_flight,
                sequence: Some(sequence),
            }),
            Record::Note(vec![29; 900]),
            Record::Batch(SavedBatch {
                session: SessionId(30),
                shard: 31,
                number: 32,
                extent: 33,
                len: 34,
            }),
        ];
        let encoded = records.map(|record| codec::encode(&record));
        assert!(encoded.iter().all(|bytes| bytes.len() <= 1_020), "each record fits into a slot");
        let (name, inline_data) = (vec![b'n'; 9], Some(InlineData(vec![35; 9])));
        let stat =
            DelegatedAttrs { mode: 36, gid: 37, mtime: Time(38), ..DelegatedAttrs::default() };
        let act =
            ChangeKind::Make { name, at: Time(39), kind: FileKind::Symlink, stat, inline_data };
        let change = Change { dir: InodeId(40), inode, act };
        let (most, change) = (change.bytes(), codec::encode(&SavedChange { call, change }));
        assert!(change.len() + 4 <= most, "a batch fits into an extent");
        assert_eq!(
            (crate::journal::file::JOURNAL_FORMAT, crc32c(&[encoded.concat(), change].concat())),
            ("ebb-journal-5", 3_630_260_628)
        );
        let change = Change::returns_early(InodeId(40), vec![InodeId(41), InodeId(42)]);
        let (most, change) = (change.bytes(), codec::encode(&SavedChange { call, change }));
        assert!(change.len() + 4 <= most, "a batch fits into an extent");
        assert_eq!(crc32c(&change), 91_307_345);
    }
}
