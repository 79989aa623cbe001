//! The keys of the state machine's key-value store. A key's first byte names the table. Ids follow
//! in big-endian order, so that scans return them sorted. A dash means an empty key suffix or
//! value.
//!
//! | table | key | value |
//! |---|---|---|
//! | `M` | counter | u64 little-endian, see [`crate::state::counters`] |
//! | `P` | – | the cluster map, without its placement groups |
//! | `P` | page | 64 placement groups of the cluster map |
//! | `I` | inode | [`crate::state::inode::Inode`] |
//! | `E` | directory, name | the file's inode id; for a hard link, also the link's own inode id |
//! | `N` | file, inode of one of its hard links | – : see [`crate::tree::link`] |
//! | `J` | hard link tag | the imported file, and its content id at the import: see [`crate::tree::link`] |
//! | `D` | bucket, time when it became dirty, inode | the flush phase, as a byte |
//! | `F` | see [`crate::flush::order`] | the changes that the bucket lacks, in their order |
//! | `S` | session | [`crate::state::client_records::Session`] |
//! | `C` | client | session |
//! | `e` | ended session | its delegation state: see [`crate::clients::late`] |
//! | `s` | user, slot of a ring buffer | an ended session of the user; without a slot, the number of such sessions |
//! | `d` | slot of a ring buffer | one of the sessions that ended last: see [`crate::clients::session_list`] |
//! | `R` | session, request sequence number | the remembered reply |
//! | `H` | handle | [`crate::state::client_records::OpenFileHandle`] |
//! | `h` | session, inode, handle | one byte: whether the handle has write access |
//! | `O` | inode, handle | session |
//! | `L` | inode | its locks: see [`crate::clients::lock`] |
//! | `l` | session, inode | – : the session has locks on the inode |
//! | `x` | inode | its extended attributes: see [`crate::tree::xattr`] |
//! | `y` | inode | its inline data: see [`crate::tree::inline_data`] |
//! | `Y` | session | – : the session may have files open without a handle: see [`crate::clients::open_lease`] |
//! | `U` | inode | – : the inode is unlinked, and may be open without a handle |
//! | `B` | S3 key | the inode that the object backs |
//! | `K` | S3 key | [`crate::bucket::key_state::S3KeyState`], only while it can't be derived from `B` |
//! | `A` | request nonce | the S3 key of the request |
//! | `m` | upload id, S3 key | the multipart upload: see [`crate::bucket::uploads`] |
//! | `T` | S3 key | command sequence number of its last delete |
//! | `t` | command sequence number, S3 key | time of the delete |
//! | `u` | S3 key | – : the key is no valid path: see [`crate::bucket::unmappable`] |
//! | `Z` | notification number | a notification to the primaries |
//! | `V` | rename number | [`crate::flush::walks::PendingDirRename`] |
//! | `n` | data node | [`crate::nodes::map::NodeProcessRecord`] |
//! | `k` | voter | the name of its assigned zone: see [`crate::nodes::zones`] |
//! | `G` | placement group (u16), inode | command sequence number since which the group may have dirty data of the inode: see [`crate::nodes::held`] |
//! | `j` | job | [`crate::users::job::JobRecord`] |
//! | `r` | – | the user table: users, volumes and added buckets |
//! | `a` | added bucket | [`crate::bucket::added::BucketRecord`] |
//! | `v` | path, with a slash at its end | its volume: see [`crate::users::volume`] |
//! | `Q` | volume | its quota, and how much is used: see [`crate::users::quota`] |
//! | `b` | hour, volume | a billing line: see [`crate::users::bill`] |
//! | `X` | id of an on-device store (u128) | number of placement groups that only its abandoned node had |
//! | `i` | an abandoned file, or its replacement | the other one of the two: see [`crate::nodes::abandon`] |
//! | `W` | placement group (u16), session, request sequence number | lowest unanswered sequence number, write generation: see [`crate::nodes::windows`] |
//!
//! With several metadata shards there are also these tables (see [`crate::shards`]):
//!
//! | table | key | value |
//! |---|---|---|
//! | `p` | transaction | a prepared rename out of this shard |
//! | `c` | transaction | the source shard of a rename that this shard has committed |
//! | `g` | inode | the shard that the inode moved to |
//! | `q` | session, handle | the shard that the handle's file moved to |
//! | `o` | inode | the shards that stored the inode earlier |
//! | `z` | message number | an undelivered message for another shard |
//! | `w` | shard | number of the last applied message from that shard |
//! | `f` | shard | name of its Raft group; only in the first shard |

use crate::state::kv::{Kv, KvRead};
use ebb_dataplane_protocol::codec::{self, Decode};
use ebb_dataplane_protocol::{BucketId, HandleId, InodeId, SessionId};
use ebb_metaplane_protocol::{FsError, FsResult, UnixNanos};

pub(crate) const COUNTER_TABLE: u8 = b'M';
pub(crate) const CLUSTER_MAP_TABLE: u8 = b'P';
pub(crate) const INODE_TABLE: u8 = b'I';
pub(crate) const DIR_ENTRY_TABLE: u8 = b'E';
pub(crate) const HARD_LINK_TABLE: u8 = b'N';
pub(crate) const INODE_BY_HARD_LINK_TAG_TABLE: u8 = b'J';
pub(crate) const DIRTY_QUEUE_TABLE: u8 = b'D';
pub(crate) const ORDER_TABLE: u8 = b'F';
pub(crate) const SESSION_TABLE: u8 = b'S';
pub(crate) const SESSION_BY_CLIENT_TABLE: u8 = b'C';
pub(crate) const ENDED_SESSION_TABLE: u8 = b'e';
pub(crate) const ENDED_SESSIONS_BY_USER_TABLE: u8 = b's';
pub(crate) const RECENT_SESSION_ENDS_TABLE: u8 = b'd';
pub(crate) const CACHED_REPLY_TABLE: u8 = b'R';
pub(crate) const HANDLE_TABLE: u8 = b'H';
pub(crate) const HANDLES_BY_SESSION_TABLE: u8 = b'h';
pub(crate) const HANDLES_BY_INODE_TABLE: u8 = b'O';
pub(crate) const LOCK_TABLE: u8 = b'L';
pub(crate) const LOCKED_INODES_BY_SESSION_TABLE: u8 = b'l';
pub(crate) const XATTR_TABLE: u8 = b'x';
pub(crate) const INLINE_DATA_TABLE: u8 = b'y';
pub(crate) const SESSIONS_WITH_OPEN_LEASES_TABLE: u8 = b'Y';
pub(crate) const UNLINKED_OPEN_INODE_TABLE: u8 = b'U';
pub(crate) const INODE_BY_S3_KEY_TABLE: u8 = b'B';
pub(crate) const S3_KEY_STATE_TABLE: u8 = b'K';
pub(crate) const S3_REQUEST_NONCE_TABLE: u8 = b'A';
pub(crate) const UPLOAD_TABLE: u8 = b'm';
pub(crate) const S3_KEY_TOMBSTONE_TABLE: u8 = b'T';
pub(crate) const TOMBSTONES_BY_AGE_TABLE: u8 = b't';
pub(crate) const UNMAPPABLE_S3_KEY_TABLE: u8 = b'u';
pub(crate) const PG_PRIMARY_NOTIFICATION_TABLE: u8 = b'Z';
pub(crate) const DIR_RENAME_TABLE: u8 = b'V';
pub(crate) const NODE_PROCESS_TABLE: u8 = b'n';
pub(crate) const VOTER_ZONE_TABLE: u8 = b'k';
pub(crate) const WRITE_DEDUP_WINDOW_TABLE: u8 = b'W';
pub(crate) const PG_DIRTY_INODE_TABLE: u8 = b'G';
pub(crate) const ABANDONED_NODE_BY_STORE_ID_TABLE: u8 = b'X';
pub(crate) const ABANDONED_FILE_PAIR_TABLE: u8 = b'i';
pub(crate) const USER_TABLE: u8 = b'r';
pub(crate) const ADDED_BUCKET_TABLE: u8 = b'a';
pub(crate) const VOLUME_PATH_TABLE: u8 = b'v';
pub(crate) const QUOTA_ACCOUNT_TABLE: u8 = b'Q';
pub(crate) const BILL_LINE_TABLE: u8 = b'b';
pub(crate) const JOB_TABLE: u8 = b'j';
pub(crate) const PREPARED_TX_TABLE: u8 = b'p';
pub(crate) const COMMITTED_TX_TABLE: u8 = b'c';
pub(crate) const REDIRECT_SHARD_BY_INODE_TABLE: u8 = b'g';
pub(crate) const REDIRECT_SHARD_BY_HANDLE_TABLE: u8 = b'q';
pub(crate) const SHARD_HISTORY_BY_INODE_TABLE: u8 = b'o';
pub(crate) const OUTGOING_SHARD_MESSAGE_TABLE: u8 = b'z';
pub(crate) const LAST_MESSAGE_FROM_SHARD_TABLE: u8 = b'w';
pub(crate) const RAFT_GROUP_BY_SHARD_TABLE: u8 = b'f';

/// Builds a key of the store: the table's byte, followed by `parts`.
pub(crate) fn key(table: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut k = Vec::with_capacity(1 + parts.iter().map(|p| p.len()).sum::<usize>());
    k.push(table);
    for p in parts {
        k.extend_from_slice(p);
    }
    k
}

/// Builds the key of an inode's place in the dirty queue. Each bucket has a queue of its own.
pub(crate) fn dirty_queue_key(bucket: BucketId, since: UnixNanos, inode: InodeId) -> Vec<u8> {
    key(
        DIRTY_QUEUE_TABLE,
        &[&be_bytes(bucket.0), &time_to_sortable_bytes(since), &be_bytes(inode.0)],
    )
}

/// The reverse of [`dirty_queue_key`].
pub(crate) fn decode_dirty_queue_key(k: &[u8]) -> FsResult<(BucketId, UnixNanos, InodeId)> {
    Ok((BucketId(u64_at(k, 1)?), decode_sortable_time(k, 9)?, InodeId(u64_at(k, 17)?)))
}

pub(crate) fn hard_link_key(file: InodeId, link: InodeId) -> Vec<u8> {
    key(HARD_LINK_TABLE, &[&be_bytes(file.0), &be_bytes(link.0)])
}

pub(crate) fn handle_by_session_key(session: SessionId, inode: InodeId, id: HandleId) -> Vec<u8> {
    key(HANDLES_BY_SESSION_TABLE, &[&be_bytes(session.0), &be_bytes(inode.0), &be_bytes(id.0)])
}

pub(crate) fn handle_by_inode_key(inode: InodeId, id: HandleId) -> Vec<u8> {
    key(HANDLES_BY_INODE_TABLE, &[&be_bytes(inode.0), &be_bytes(id.0)])
}

pub(crate) fn handle_redirect_key(session: SessionId, id: HandleId) -> Vec<u8> {
    key(REDIRECT_SHARD_BY_HANDLE_TABLE, &[&be_bytes(session.0), &be_bytes(id.0)])
}

pub(crate) fn locked_inode_key(session: SessionId, inode: InodeId) -> Vec<u8> {
    key(LOCKED_INODES_BY_SESSION_TABLE, &[&be_bytes(session.0), &be_bytes(inode.0)])
}

pub(crate) fn be_bytes(v: u64) -> [u8; 8] {
    v.to_be_bytes()
}

/// The u16 at byte `offset` of a key.
pub(crate) fn u16_at(bytes: &[u8], offset: usize) -> FsResult<u16> {
    let two = bytes.get(offset..offset + 2).and_then(|s| s.try_into().ok());
    two.map(u16::from_be_bytes).ok_or_else(|| corrupt_record_error("group"))
}

/// A time as bytes that sort in order (the sign bit flipped).
pub(crate) fn time_to_sortable_bytes(t: UnixNanos) -> [u8; 8] {
    ((t.0 as u64) ^ (1 << 63)).to_be_bytes()
}

/// The u64 at byte `offset` of a key or value.
pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> FsResult<u64> {
    bytes
        .get(offset..offset + 8)
        .and_then(|s| s.try_into().ok())
        .map(u64::from_be_bytes)
        .ok_or_else(|| corrupt_record_error("id"))
}

pub(crate) fn decode_sortable_time(bytes: &[u8], offset: usize) -> FsResult<UnixNanos> {
    Ok(UnixNanos((u64_at(bytes, offset)? ^ (1 << 63)) as i64))
}

/// The first key after all keys that start with `prefix`.
pub(crate) fn prefix_upper_bound(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    vec![0xff; 9]
}

/// The first key after `key`.
pub(crate) fn successor_key(key: &[u8]) -> Vec<u8> {
    let mut k = key.to_vec();
    k.push(0);
    k
}

/// The error for a record of the store that can't be decoded.
pub(crate) fn corrupt_record_error(what: &str) -> FsError {
    FsError::Io(format!("the metadata store holds an unreadable {what}"))
}

/// Decodes a stored record. `what` names it in the error.
pub(crate) fn decode_record<T: Decode>(bytes: &[u8], what: &str) -> FsResult<T> {
    codec::decode(bytes).map_err(|_| corrupt_record_error(what))
}

/// The S3 key in a key of a table that is indexed by S3 keys.
pub(crate) fn s3_key_of_record(record_key: &[u8]) -> FsResult<String> {
    String::from_utf8(record_key[1..].to_vec()).map_err(|_| corrupt_record_error("key"))
}

/// A read-only view of the state machine's state. The other modules add their queries to this type.
#[derive(Clone, Copy)]
pub struct StateReader<'a>(pub &'a dyn KvRead);

impl<'a> StateReader<'a> {
    /// Reads and decodes the record at `key`, if there is one. `what` names it in the error.
    pub(crate) fn get_record<T: Decode>(&self, key: &[u8], what: &str) -> FsResult<Option<T>> {
        self.0.get(key).map(|bytes| decode_record(&bytes, what)).transpose()
    }
    /// Reads the number with which the value at `key` begins, if there is a value.
    pub(crate) fn get_u64(&self, key: &[u8]) -> FsResult<Option<u64>> {
        self.0.get(key).map(|bytes| u64_at(&bytes, 0)).transpose()
    }
    /// Returns up to `limit` records whose keys start with `prefix`, in key order, starting at the
    /// key `from` if given.
    pub(crate) fn scan_prefix(
        &self,
        prefix: &[u8],
        from: Option<&[u8]>,
        limit: usize,
    ) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.0.scan(from.unwrap_or(prefix), &prefix_upper_bound(prefix), limit, false)
    }
    /// Like [`Self::scan_prefix`], but goes on with further pages of up to `limit` records. A page
    /// is read only when it is asked for.
    pub(crate) fn scan_pages(
        &self,
        prefix: &[u8],
        from: Option<&[u8]>,
        limit: usize,
    ) -> impl Iterator<Item = Vec<(Vec<u8>, Vec<u8>)>> + use<'a> {
        let (kv, end) = (self.0, prefix_upper_bound(prefix));
        let mut from = from.unwrap_or(prefix).to_vec();
        std::iter::from_fn(move || {
            let page = kv.scan(&from, &end, limit, false);
            from = successor_key(&page.last()?.0);
            Some(page)
        })
    }
    /// Whether any key starts with `prefix`.
    pub(crate) fn has_key_with_prefix(&self, prefix: &[u8]) -> bool {
        !self.scan_prefix(prefix, None, 1).is_empty()
    }
}

impl dyn Kv + '_ {
    /// Deletes all records whose keys start with `prefix`.
    pub(crate) fn delete_prefix(&mut self, prefix: &[u8]) {
        for (k, _) in StateReader(self).scan_prefix(prefix, None, usize::MAX) {
            self.delete(&k);
        }
    }
}

/// The context in which one command is applied: the store, the log entry's time, and the command's
/// sequence number.
pub(crate) struct CommandContext<'a> {
    pub(crate) kv: &'a mut dyn Kv,
    pub(crate) now: UnixNanos,
    pub(crate) command_sequence: u64,
    /// The position in the order of commands at which this command's changes count as made. Changed
    /// inodes record it, so that older changes can't overwrite newer ones.
    ///
    /// Normally it equals `command_sequence`. But if a client's queued changes arrive after its
    /// session has ended, it is the position of the session's end ([`crate::clients::late`]).
    pub(crate) change_order_sequence: u64,
}

impl CommandContext<'_> {
    pub(crate) fn reader(&self) -> StateReader<'_> {
        StateReader(&*self.kv)
    }
    pub(crate) fn cluster_map_editor(&mut self) -> ClusterMapEditor<'_> {
        ClusterMapEditor { kv: self.kv }
    }
    pub(crate) fn quota_editor(&mut self) -> QuotaAccountEditor<'_> {
        QuotaAccountEditor { kv: self.kv, now: self.now }
    }
}

/// Changes the cluster map: data nodes, placement groups and their members. It has no method that
/// changes an inode.
pub(crate) struct ClusterMapEditor<'a> {
    pub(crate) kv: &'a mut dyn Kv,
}

impl ClusterMapEditor<'_> {
    pub(crate) fn reader(&self) -> StateReader<'_> {
        StateReader(&*self.kv)
    }
}

/// Changes the quota accounts of volumes: their limits and usage. It has no method that changes an
/// inode.
pub(crate) struct QuotaAccountEditor<'a> {
    pub(crate) kv: &'a mut dyn Kv,
    pub(crate) now: UnixNanos,
}

impl QuotaAccountEditor<'_> {
    pub(crate) fn reader(&self) -> StateReader<'_> {
        StateReader(&*self.kv)
    }
}
