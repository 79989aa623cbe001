//! Several metadata shards (docs/adr/0016-shards.md). Each is a Raft group with its own log and
//! state. A hash assigns each name of the root to a shard, with all that is below it. So nearly
//! every operation concerns one shard, and paths, keys of S3 and hard links stay within one.
//!
//! The first shard also has what exists once in a cluster: sessions, the cluster map, the bucket's
//! ownership. The other shards copy it.
//!
//! Callers needn't know how many shards there are: a server that isn't responsible replies
//! [`FsError::Elsewhere`], which names the shard and their number.

use crate::admin::{AbandonReport, Unstored, VoterStatus};
use crate::attr::{Attr, Time};
use crate::command::Prepare;
use crate::job::{JobTotals, RESERVED};
use crate::lease::Lease;
use crate::op::{Name, Op};
use crate::placement::mix;
use crate::query::{DirEntry, Query};
use crate::rights::Holder;
use crate::user_table::{UserTable, VolumeUse};
use crate::{FsError, FsResult, Request, Response};
use ebb_dataplane_protocol::{
    ClusterMap, HandleId, Incarnation, InodeId, MapVersion, NodeId, PgId, SessionId,
};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of shards.
pub const SHARDS_MAX: u8 = 64;

/// In a handle's number, the bits from here on name the shard that made it.
pub const HANDLE_SHARD_SHIFT: u32 = 56;

/// A shard's number, and how many shards there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Shard {
    /// Its number, below `count`.
    pub own: u8,
    /// Number of shards.
    pub count: u8,
}

impl Shard {
    /// The shard of a cluster that has only one.
    pub const ONLY: Self = Self { own: 0, count: 1 };

    /// Whether there are other shards.
    pub const fn has_others(self) -> bool {
        self.count > 1
    }
    /// Whether this is the first shard, which the others copy.
    pub const fn is_first(self) -> bool {
        self.own == 0
    }
    /// Whether this shard knows only a part of an inode. That is true of the root, if there are
    /// several shards.
    pub const fn has_part_of(self, inode: InodeId) -> bool {
        self.has_others() && inode.0 == InodeId::ROOT.0
    }
    /// The other shards.
    pub fn others(self) -> impl Iterator<Item = u8> {
        (0..self.count).filter(move |s| *s != self.own)
    }
    /// The error that names the responsible shard.
    pub const fn elsewhere(self, shard: u8) -> FsError {
        FsError::Elsewhere { shard, count: self.count }
    }
}

/// The shard of a name in the root, and of all that is below the name. Each shard gets a score from
/// a hash of name and shard, and the highest score wins (rendezvous hashing: Thaler and
/// Ravishankar, 1998). So a change of the number of shards moves as few names as possible. The
/// name's hash is FNV-1a.
pub fn of_name(name: &[u8], count: u8) -> u8 {
    let hash = |h: u64, byte: &u8| (h ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let name = name.iter().fold(0xcbf2_9ce4_8422_2325, hash);
    (0..count).max_by_key(|shard| mix(name ^ mix(u64::from(*shard)))).unwrap_or(0)
}

/// The shard in which an inode was made.
pub const fn of_inode(inode: InodeId, count: u8) -> u8 {
    let shard = (inode.origin() & 0xff) as u8;
    // Clusters with one shard have other numbers in these bits.
    if inode.0 == InodeId::ROOT.0 || shard >= count { 0 } else { shard }
}

/// The shard in which a handle was made.
pub const fn of_handle(handle: HandleId, count: u8) -> u8 {
    let shard = (handle.0 >> HANDLE_SHARD_SHIFT) as u8;
    if shard >= count { 0 } else { shard }
}

/// The only shard that may change the object at a key of the bucket.
pub fn of_key(key: &str, count: u8) -> u8 {
    match key.strip_prefix(".ebb/") {
        Some(own) => {
            own.rsplit_once('.').and_then(|(_, shard)| shard.parse().ok()).unwrap_or_default()
        }
        None => of_name(key.split('/').next().unwrap_or_default().as_bytes(), count),
    }
}

/// The shard of a name, unless its directory has moved to another one.
pub fn of_place(dir: InodeId, name: &[u8], count: u8) -> u8 {
    if dir == InodeId::ROOT { of_name(name, count) } else { of_inode(dir, count) }
}

/// The shard that an operation is sent to first.
pub fn of_op(op: &Op, count: u8) -> u8 {
    let t = op.touches();
    // The shard of the new name carries out a rename.
    match (t.adds.or(t.removes), t.handle, t.inode) {
        (Some(place), ..) => of_place(place.dir, place.name, count),
        (None, Some(handle), _) => of_handle(handle, count),
        (None, None, Some(inode)) => of_inode(inode, count),
        (None, None, None) => match op {
            Op::Reserve { shard, .. } | Op::Cancel { shard } if *shard < count => *shard,
            Op::Batch(batch) if batch.shard < count => batch.shard,
            _ => 0,
        },
    }
}

/// Splits an operation on a list into one for each shard. `None`: the operation has no list.
pub fn split(op: &Op, count: u8) -> Option<Vec<Op>> {
    fn parts<T: Copy>(all: &[T], shard: impl Fn(T) -> u8, op: fn(Vec<T>) -> Op) -> Vec<Op> {
        let mut parts: BTreeMap<u8, Vec<T>> = BTreeMap::new();
        all.iter().for_each(|one| parts.entry(shard(*one)).or_default().push(*one));
        parts.into_values().map(op).collect()
    }
    match op {
        Op::Release { handles } => {
            Some(parts(handles, |h| of_handle(h, count), |handles| Op::Release { handles }))
        }
        // No wildcard: a new operation with a list must not go to the shard of its first item.
        Op::Create { .. } | Op::Mkdir { .. } | Op::Mknod { .. } => None,
        Op::Link { .. } | Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. } => None,
        Op::Open { .. } | Op::Append { .. } | Op::Regrant { .. } => None,
        Op::Commit(_) | Op::Publish(_) | Op::Reserve { .. } | Op::Lock { .. } => None,
        Op::SetAttr { .. } | Op::SetXattr { .. } | Op::Extend { .. } => None,
        Op::ReleaseLocks { .. } => None,
        Op::Imply { .. } | Op::Delete { .. } | Op::Cancel { .. } => None,
        Op::BeginJob { .. } | Op::HoldJob { .. } | Op::EndJob { .. } => None,
        // The client has put the changes of only one shard into a batch.
        Op::Batch(_) => None,
    }
}

/// The shard that a request is for, as far as the request shows it. Lists need [`split`] first.
pub fn of_request(request: &Request, count: u8) -> u8 {
    match request {
        _ if count <= 1 => 0,
        Request::Mutate { op, .. } => of_op(op, count),
        Request::Query { query, .. } => match query {
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                of_place(*parent, name, count)
            }
            Query::Resolve { path } => path.first().map_or(0, |name| of_name(name, count)),
            Query::GetAttr(inode)
            | Query::Version(inode)
            | Query::ReadDir { inode, .. }
            | Query::ReadNames { inode, .. }
            | Query::ReadLink(inode)
            | Query::Parent(inode)
            | Query::Compare(inode)
            | Query::Locked(inode, _)
            | Query::Closing(inode)
            | Query::Xattrs(inode)
            | Query::IsWriteThrough(inode)
            | Query::Held(inode)
            | Query::Fetch(inode, _) => of_inode(*inode, count),
            Query::Jobs => of_name(RESERVED, count),
            Query::Handles { shard, .. } => *shard % count,
            Query::Map { .. } | Query::StatFs | Query::Rights(_) => 0,
        },
        Request::Session(_) | Request::Node(_) | Request::Admin(_) | Request::Shard(_) => 0,
    }
}

/// The shard to send the request to instead, and the number of shards.
pub const fn elsewhere(response: &Response) -> Option<(u8, u8)> {
    match response {
        Response::Op(Err(FsError::Elsewhere { shard, count }))
        | Response::Query(Err(FsError::Elsewhere { shard, count }))
        | Response::Admin(Err(FsError::Elsewhere { shard, count })) => Some((*shard, *count)),
        _ => None,
    }
}

/// The client whose request moves a name to another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Renamer {
    /// Its session.
    pub session: SessionId,
    /// The epoch that its cache had in the old shard when it sent the request; 0: none.
    pub epoch: u64,
}

/// Requests of metadata servers to other shards; role `Meta` only.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardCall {
    /// To the first shard: the state that the others copy. The reply is delayed for a while if
    /// neither the map nor the user table is newer than these versions. Reply `Followed`.
    Follow(MapVersion, u64),
    /// How much of each volume is used in the shard. Reply `Uses`.
    Uses,
    /// The shard's part of the bill that may not be in the bucket yet. Reply `Hours`.
    Hours,
    /// Stores the shard's part of the bill in the bucket. Reply `Done`.
    StoreHours,
    /// Refuses if a file has hard links both inside and outside of this directory. Reply `Done`.
    CheckBorder(String),
    /// To the first shard: the client of a session. Reply `Session`.
    Session(SessionId),
    /// To the first shard: which of these sessions have ended. Reply `Sessions`.
    Ended(Vec<SessionId>),
    /// To the first shard: makes the groups of a pool. Reply `Done`.
    OpenPool(u16),
    /// To the first shard: registers the Raft group of this name, which is still empty, as the
    /// shard of this number (PROTOCOL R68). Reply `Done`.
    Found(u8, String),
    /// The voters of the shard. Reply `Voters`.
    Voters,
    /// The server of that number and address becomes a voter. Reply `Done`.
    AddVoter(u64, String),
    /// Removes the voter. Reply `Done`.
    RemoveVoter(u64),
    /// Asks the voter to become the leader. Reply `Done`, whether it does or not.
    TransferLeadership(u64),
    /// The sequence of the shard's state machine, after all requests answered so far. Reply
    /// `Number`.
    Sequence,
    /// Which of these groups wait for a lost member that may have the only copy of data. Each comes
    /// with the state machine's sequence when the member was cut off. Reply `Groups`.
    Held(Vec<(PgId, u64)>),
    /// Stores inodes in S3. Reply `Number`: how many failed.
    Flush(Vec<InodeId>),
    /// Stores those of the inodes that have no key (R89). Reply `Number`: how many failed.
    Spill(Vec<InodeId>),
    /// Gives up the files of jobs that only a lost node had (R91). With a sequence as in `Held`,
    /// and the map that says which groups the node has. Reply `Done`.
    GiveUpJobFiles(NodeId, u64, MapVersion),
    /// Stores an inode whose old object blocks a key; with `true` under its temporary key. Reply
    /// `Number`: 0 if it was stored.
    UnblockKey(InodeId, bool),
    /// Whether these inodes are dirty in these groups. Reply `Dirty`.
    Dirty(Vec<(PgId, InodeId)>),
    /// The data that would be lost with a cut-off node; with `yes`, gives it up. Reply `Abandoned`.
    Abandon {
        /// The node.
        node: NodeId,
        /// As in `Held`.
        cut_off: u64,
        /// The map that says which groups only this node has. Waits until the shard has it.
        map: MapVersion,
        /// Give the data up.
        yes: bool,
    },
    /// Counts of the shard. Reply `Counts`.
    Counts,
    /// Starts (`true`) or cancels the shutdown of the cluster. Reply `Done`.
    ShutDown(bool),
    /// Stores everything that is dirty. Reply `Number`: how much is left to do.
    Drain,
    /// Prepares the move of a name to another shard. Reply `Payload`.
    Prepare(Prepare, Renamer),
    /// Ends a prepared transaction: committed (`true`) or aborted. The client is named if its
    /// request has just committed the transaction. Reply `Done`.
    Finish(u128, bool, Option<Renamer>),
    /// Asks whether a transaction was committed. If not, it never will be. Reply `Decided`.
    Decide(u128),
    /// Messages from the outbox of this shard. Reply `Done`.
    Messages(u8, Vec<OutboxMessage>),
    /// Recalls the open leases on files that have left this shard and were unlinked since (R95).
    /// Reply `Inodes`: the files on which a session may still have an open lease.
    RecallOpenLeases(Vec<InodeId>),
    /// The root's attributes, from the names that this shard has there, for a client with a cache.
    /// Reply `Root`.
    Root(SessionId),
    /// A page of the root's names that this shard has. Reply `Names`.
    Names {
        /// Starts after this name; empty: from the start.
        after: Name,
        /// Maximum number of names.
        limit: u32,
        /// Whether attributes that S3's listing lacks are fetched.
        with_attrs: bool,
    },
}

/// A message to another shard, about an inode that moved there. It is sent until the other shard
/// has taken it (PROTOCOL R66).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OutboxMessage {
    /// Counts up at the sender.
    pub number: u64,
    /// The receiving shard.
    pub to: u8,
    /// The content.
    pub fact: Fact,
}

/// Content of a [`OutboxMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Fact {
    /// The inode was deleted.
    Ended(InodeId),
    /// The sender no longer needs the inode's object at this key.
    Released {
        /// The key.
        key: String,
        /// The inode's number at the receiver.
        inode: InodeId,
        /// The transaction that moved the inode away. Since then the inode may have come back, been
        /// stored at the key again, and left again.
        tx: u128,
    },
    /// The session has closed a handle of a file that moved to the receiver.
    Closed(SessionId, HandleId),
}

impl Fact {
    /// The key of an object that isn't needed any more.
    pub fn released(&self) -> Option<&str> {
        match self {
            Self::Released { key, .. } => Some(key),
            Self::Ended(_) | Self::Closed(..) => None,
        }
    }
}

/// The state that the other shards copy from the first.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub struct Followed {
    /// The cluster map, if it is newer.
    pub map: Option<ClusterMap>,
    /// The user table, if it is newer.
    pub user_table: Option<UserTable>,
    /// Incarnation of the cluster.
    pub incarnation: Incarnation,
    /// Whether this cluster may change the bucket.
    pub owns_bucket: bool,
    /// Whether a node is nearly full of dirty data.
    pub pressed: bool,
    /// Whether new files of latency-sensitive jobs should go to devices.
    pub is_memory_short: bool,
    /// Wanted nodes, now and when the number was last above zero.
    pub nodes: (u32, u32),
}

/// Counts of a shard: its data and its pending work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardCounts {
    /// Known inodes, the shard's own root included.
    pub inodes: u64,
    /// Bytes of its files.
    pub used_bytes: u64,
    /// Inodes that S3 does not hold yet.
    pub dirty_inodes: u64,
    /// Since when the oldest dirty inode is dirty.
    pub dirty_oldest: Option<Time>,
    /// Pending deletes and lookups.
    pub pending_keys: u64,
    /// Files whose data was lost with an abandoned node.
    pub lost_files: u64,
    /// Renames from other shards.
    pub renames: u64,
    /// Counters of its leader.
    pub counters: Vec<(String, u64)>,
    /// The voter's number and the process id of its leader.
    pub leader: (u64, u32),
    /// The requests of that process to S3, for all of its shards.
    pub s3_requests: ebb_dataplane_protocol::stats::S3Requests,
    /// Recent duration of a sync of the leader's log, in ms.
    pub recent_sync_ms: u64,
    /// Sums over its jobs.
    pub jobs: JobTotals,
    /// A flush of this shard needs data nodes, and there are none.
    pub wake_wanted: bool,
    /// Its changes that didn't get into the bucket.
    pub unstored: Unstored,
    /// Its warnings for operators.
    pub warnings: Vec<String>,
}

/// Replies to [`ShardCall`]s.
#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
pub enum ShardReply {
    /// Done.
    Done,
    /// A number.
    Number(u64),
    /// The state of the first shard.
    Followed(Box<Followed>),
    /// A session's client, label and token; `None`: the session has ended.
    Session(Option<(u128, String, Option<Holder>)>),
    /// A part of the bill.
    Hours(crate::bill::Hours),
    /// Volumes.
    Uses(Vec<VolumeUse>),
    /// Sessions.
    Sessions(Vec<SessionId>),
    /// Inodes.
    Inodes(Vec<InodeId>),
    /// Voters, as their leader sees them.
    Voters(Vec<VoterStatus>),
    /// Groups.
    Groups(Vec<PgId>),
    /// For each inode: whether it is dirty there, and whether it is known at all.
    Dirty(Vec<(bool, bool)>),
    /// Outcome of an abandon.
    Abandoned(AbandonReport),
    /// Counts.
    Counts(ShardCounts),
    /// The payload: all records of what moves. Also those of its inodes on which the [`Renamer`]
    /// has a grace period in the old shard (R171).
    Payload(Vec<u8>, Vec<InodeId>),
    /// Whether the transaction was committed.
    Decided(bool),
    /// The root's attributes.
    Root(Attr, Option<Lease>),
    /// A page of the root's names.
    Names {
        /// In name order.
        entries: Vec<DirEntry>,
        /// Whether these are the last names.
        end: bool,
    },
}

/// The error for a reply of the wrong kind: a bug, or another version.
pub fn unexpected<T>(reply: &ShardReply) -> FsResult<T> {
    Err(FsError::Io(format!("a metadata shard sent a reply of another kind: {reply:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_spread_evenly_and_few_move_when_a_shard_is_added() {
        let names: Vec<String> = (0..4_000).map(|i| format!("dir-{i}")).collect();
        for count in 1..=8 {
            let mut has = vec![0; usize::from(count)];
            let mut moved = 0;
            for name in &names {
                let (now, then) =
                    (of_name(name.as_bytes(), count), of_name(name.as_bytes(), count + 1));
                has[usize::from(now)] += 1;
                moved += usize::from(now != then);
                assert!(now == then || then == count, "moved between old shards");
            }
            let share = names.len() / usize::from(count);
            assert!(has.iter().all(|n| (share * 8 / 10..=share * 12 / 10).contains(n)), "{has:?}");
            assert!(moved < names.len() * 13 / 10 / (usize::from(count) + 1), "{moved} moved");
        }
        // These values are part of the format.
        let three = ["a", "b", "c", "data", "ckpt", "home"].map(|n| of_name(n.as_bytes(), 3));
        assert_eq!(three, [2, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn a_key_is_changed_by_the_shard_that_has_its_path() {
        for name in ["a", "b", "data", "x y"] {
            let shard = of_name(name.as_bytes(), 5);
            for key in [name.to_owned(), format!("{name}/"), format!("{name}/deep/er")] {
                assert_eq!(of_key(&key, 5), shard);
            }
        }
        assert_eq!(of_key(".ebb/tmp/00000000000000ff", 5), 0);
        assert_eq!(of_key(".ebb/tmp/00000000000000ff.3", 5), 3);
    }
}
