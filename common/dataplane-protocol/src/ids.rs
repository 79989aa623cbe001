//! A newtype for every id, and the arithmetic of blocks, chunks and stripes.

use rkyv::{Archive, Deserialize, Serialize};

/// Bytes in a block: the unit of checksums and of allocation.
pub const BLOCK_BYTES: u32 = 4096;
/// The size of a chunk in bytes (4 MiB). Files are divided into chunks, and each read or write
/// request to a data node stays within one chunk.
pub const CHUNK_BYTES: u32 = 4 << 20;
/// Number of chunks in a stripe, the part of a file that is assigned to one placement group. A
/// single node thus has the whole stripe, and can upload the stripe as one part of a multipart
/// upload.
pub const CHUNKS_PER_STRIPE: u32 = 4;
/// The size of a stripe in bytes (16 MiB). Files are spread over placement groups in stripes. This
/// is also the size of a multipart upload's parts, and the largest file that is uploaded with a
/// single PUT.
pub const STRIPE_BYTES: u64 = CHUNK_BYTES as u64 * CHUNKS_PER_STRIPE as u64;
/// Largest file: 5 TiB, which is S3's limit for an object.
pub const FILE_BYTES_MAX: u64 = 5 << 40;
/// Longest name of a directory entry, in bytes (NAME_MAX).
pub const NAME_BYTES_MAX: usize = 255;

const _: () = assert!(CHUNK_BYTES.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(STRIPE_BYTES >= 5 << 20, "S3 refuses smaller parts");

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash,
            Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
        )]
        #[rkyv(derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash))]
        #[serde(transparent)]
        pub struct $name(pub $inner);
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(&self.0, f)
            }
        }
        impl From<$inner> for $name {
            fn from(v: $inner) -> Self { Self(v) }
        }
    };
}

id!(
    /// An inode number, which is never reused. From the highest bits down:
    ///
    /// - 4 bits: the file's pool of placement groups, which sets its replica count;
    /// - 8 bits: the metadata shard;
    /// - 16 bits: the cluster incarnation, which rises each time that a new cluster takes over the
    ///   bucket;
    /// - 36 bits: a persisted counter.
    InodeId(u64)
);
id!(
    /// The generation of an inode: fences writes against flushes and truncates.
    Generation(u64)
);
id!(
    /// Version of a [`crate::FileLayout`]; grows with every change of the layout.
    LayoutVersion(u64)
);
id!(
    /// Names the content of a clean chunk; grows with each flush commit and adopted outside change.
    ContentId(u64)
);
id!(
    /// Grows when the object was replaced from outside: older handles get ESTALE.
    Lineage(u64)
);
id!(
    /// A client's lease with the metadata plane.
    SessionId(u64)
);
id!(
    /// Position of a request in its session; (session, sequence) makes retries exactly-once.
    Sequence(u64)
);
id!(
    /// An open file description at the metadata plane.
    HandleId(u64)
);
id!(
    /// A user in the user table.
    UserId(u32)
);
id!(
    /// A volume in the user table, or a job. A job's id has the top bit, its owner and number.
    VolumeId(u64)
);
id!(
    /// One of the cluster's buckets ([`crate::bucket_key`]).
    BucketId(u64)
);
id!(
    /// Version of the cluster map.
    MapVersion(u64)
);
id!(
    /// Epoch of a placement group; one primary per epoch.
    PgEpoch(u64)
);
id!(
    /// A placement group.
    PgId(u16)
);
id!(
    /// A data node. Ids are never reused, so a wiped disk returns under a new id.
    NodeId(u32)
);
id!(
    /// A core of a data node: one ring, one port, one device file.
    CoreId(u16)
);
id!(
    /// How often this bucket's cluster was started; part of every inode id.
    Incarnation(u16)
);
id!(
    /// Index of a 4 MiB chunk in its file.
    ChunkIndex(u32)
);
id!(
    /// Index of a 16 MiB stripe in its file.
    StripeIndex(u32)
);

/// Identity of a cluster: 128 random bits made by `ebb up`. If no id is configured, the servers
/// derive it from the cluster key.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(transparent)]
pub struct ClusterId(pub u128);

impl std::fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl SessionId {
    const TOKEN_AUTHENTICATED_FLAG: u64 = 1 << 52;

    /// Builds the id of a session that was opened with a token, from the session's number.
    pub const fn new_token_authenticated(number: u64) -> Self {
        Self(number | Self::TOKEN_AUTHENTICATED_FLAG)
    }
    /// Whether the session was opened with a token instead of the cluster key.
    pub const fn is_token_authenticated(self) -> bool {
        self.0 & Self::TOKEN_AUTHENTICATED_FLAG != 0
    }
    /// The session's number, which counts up with each session of a cluster.
    pub const fn number(self) -> u64 {
        self.0 & !Self::TOKEN_AUTHENTICATED_FLAG
    }
}

impl UserId {
    /// The user id of all callers that have the cluster key.
    pub const OPERATOR: Self = Self(0);
}

impl VolumeId {
    /// The volume id of inodes that are in no volume.
    pub const NONE: Self = Self(0);
    const IS_JOB_DIRECTORY_FLAG: u64 = 1 << 63;
    const JOB_NUMBER_BIT_WIDTH: u32 = 40;

    /// Returns the volume id for a job's directory of temporary files. Each job counts as a volume
    /// of its own, whose id encodes the job's owner and number.
    pub const fn for_job(owner: UserId, job: u64) -> Self {
        Self(
            Self::IS_JOB_DIRECTORY_FLAG
                | (owner.0 as u64) << Self::JOB_NUMBER_BIT_WIDTH
                | job & ((1 << Self::JOB_NUMBER_BIT_WIDTH) - 1),
        )
    }
    /// Returns the volume id that stands for all of one user's jobs (directories of temporary
    /// files) together, for their shared quota. No inode has this volume id.
    pub const fn all_jobs_pseudo_volume(owner: UserId) -> Self {
        Self::for_job(owner, 0)
    }
    /// Returns whether this is the volume id of a single job. A job is a directory of temporary
    /// files, and counts as a volume of its own. Returns `false` for ordinary volumes, and for the
    /// id that stands for all of a user's jobs ([`Self::all_jobs_pseudo_volume`]).
    pub fn is_job_volume(self) -> bool {
        self.owner_if_job_volume().is_some_and(|owner| self != Self::all_jobs_pseudo_volume(owner))
    }
    /// Returns the user who owns the job with this volume id, or `None` for an ordinary volume. A
    /// job is a directory of temporary files, and counts as a volume of its own.
    pub fn owner_if_job_volume(self) -> Option<UserId> {
        (self.0 & Self::IS_JOB_DIRECTORY_FLAG != 0).then_some(UserId(
            ((self.0 ^ Self::IS_JOB_DIRECTORY_FLAG) >> Self::JOB_NUMBER_BIT_WIDTH) as u32,
        ))
    }
}

impl InodeId {
    /// The root directory of the name space.
    pub const ROOT: InodeId = InodeId(1);
    /// Number of low bits of an inode id that hold its serial number, which counts up with each new
    /// inode.
    pub const INODE_COUNTER_BITS: u32 = 36;
    /// Number of bits of an inode id that hold the cluster incarnation. That counter rises each
    /// time that a new cluster takes over the bucket, as after `ebb down`.
    pub const CLUSTER_INCARNATION_BIT_WIDTH: u32 = 16;
    /// Number of high bits of an inode id that name the file's pool of placement groups (4 bits)
    /// and its metadata shard (8 bits). See [`Self::pg_pool_and_shard_bits`].
    const PG_POOL_AND_SHARD_BIT_WIDTH: u32 = 12;
    /// Number of low bits of `st_ino` that hold fixed-width fields ([`Self::to_st_ino`]):
    ///
    /// - 12 bits are [`Self::pg_pool_and_shard_bits`];
    /// - 4 bits give the width of the variable-width field above them, which holds
    ///   [`Self::cluster_incarnation`].
    const ST_INO_HEADER_BIT_WIDTH: u32 = Self::PG_POOL_AND_SHARD_BIT_WIDTH + 4;

    /// Builds an inode id from its fields. Only the low 12 bits of `pool_and_shard` are used.
    /// Panics unless `counter` fits into 36 bits.
    pub const fn new(pool_and_shard: u16, incarnation: Incarnation, counter: u64) -> Self {
        assert!(counter < 1 << Self::INODE_COUNTER_BITS, "inode counter exhausted");
        Self(
            ((pool_and_shard as u64 & 0xfff)
                << (Self::INODE_COUNTER_BITS + Self::CLUSTER_INCARNATION_BIT_WIDTH))
                | ((incarnation.0 as u64) << Self::INODE_COUNTER_BITS)
                | counter,
        )
    }

    /// Returns the upper 12 bits of the inode id. They name the pool of placement groups for the
    /// file's data, and the metadata shard in which the inode was created.
    pub const fn pg_pool_and_shard_bits(self) -> u16 {
        (self.0 >> (Self::INODE_COUNTER_BITS + Self::CLUSTER_INCARNATION_BIT_WIDTH)) as u16
    }
    /// Returns this inode id with its upper 12 bits replaced by `pool_and_shard`. Those bits name
    /// the pool of placement groups and the metadata shard.
    #[must_use]
    pub const fn with_pg_pool_and_shard_bits(self, pool_and_shard: u16) -> Self {
        let shift = Self::INODE_COUNTER_BITS + Self::CLUSTER_INCARNATION_BIT_WIDTH;
        Self((pool_and_shard as u64 & 0xfff) << shift | self.0 & ((1 << shift) - 1))
    }
    /// Returns the pool of placement groups in which the file was created, which is stored in the
    /// top four bits of the inode id. Only valid if the cluster has several pools
    /// ([`PgCount::has_multiple_pg_pools`]).
    pub const fn pg_pool_index(self) -> u16 {
        self.pg_pool_and_shard_bits() >> 8
    }
    /// Returns the cluster incarnation in which the inode was created. That number rises each time
    /// that a cluster is started on the bucket. 0 for the root directory.
    pub const fn cluster_incarnation(self) -> u64 {
        self.0 >> Self::INODE_COUNTER_BITS & ((1 << Self::CLUSTER_INCARNATION_BIT_WIDTH) - 1)
    }

    /// Returns the exclusive upper limit for the serial numbers of new inodes, so that their
    /// `st_ino` fits into 64 bits ([`Self::to_st_ino`]).
    ///
    /// `st_ino` also contains `incarnation`, the count of the cluster's starts. So a high
    /// `incarnation` leaves fewer bits for the serial number.
    pub const fn counter_limit_to_fit_st_ino(incarnation: Incarnation) -> u64 {
        let free_bits =
            u64::BITS - Self::ST_INO_HEADER_BIT_WIDTH - significant_bits(incarnation.0 as u64);
        1 << if free_bits < Self::INODE_COUNTER_BITS { free_bits } else { Self::INODE_COUNTER_BITS }
    }

    /// Returns the inode number that programs see (`st_ino`). Each id has its own number, which is
    /// the same on every mount.
    ///
    /// `st_ino` is a more compact encoding of the id. JavaScript and others store `st_ino` in a
    /// double, which is exact only below 2^53, and an `InodeId` can exceed that.
    ///
    /// The space is saved in the cluster incarnation, which counts the clusters that have run on
    /// this bucket. That field takes only the bits that its value needs. The inode's serial number
    /// follows above it.
    ///
    /// The result is below 2^53 for the first 2^36 files of the first cluster, and for 2^27 files
    /// of the thousandth.
    pub const fn to_st_ino(self) -> u64 {
        if self.0 == Self::ROOT.0 {
            return Self::ROOT.0;
        }
        let counter = self.0 & ((1 << Self::INODE_COUNTER_BITS) - 1);
        let bits = significant_bits(self.cluster_incarnation());
        let upper = (counter << bits | self.cluster_incarnation()) << 4 | (bits - 1) as u64;
        upper << Self::PG_POOL_AND_SHARD_BIT_WIDTH | self.pg_pool_and_shard_bits() as u64
    }

    /// Returns the other numbers, besides [`Self::to_st_ino`], that [`Self::from_st_ino`] decodes
    /// to this id.
    ///
    /// They exist because the encoding has a field of variable width. Each of them stores that
    /// field in more bits than needed, or sets unused high bits. The result is empty for the root
    /// directory.
    pub fn noncanonical_st_ino_encodings(self) -> impl Iterator<Item = u64> {
        let counter = self.0 & ((1 << Self::INODE_COUNTER_BITS) - 1);
        let lengths =
            significant_bits(self.cluster_incarnation())..=Self::CLUSTER_INCARNATION_BIT_WIDTH;
        let numbers = lengths.flat_map(move |bits| {
            let spare = (u64::BITS - Self::ST_INO_HEADER_BIT_WIDTH - Self::INODE_COUNTER_BITS)
                .saturating_sub(bits);
            (0..1 << spare).map(move |above: u64| {
                let upper = (above << Self::INODE_COUNTER_BITS | counter) << bits
                    | self.cluster_incarnation();
                (upper << 4 | u64::from(bits - 1)) << Self::PG_POOL_AND_SHARD_BIT_WIDTH
                    | u64::from(self.pg_pool_and_shard_bits())
            })
        });
        numbers.filter(move |n| {
            self != Self::ROOT && *n != self.to_st_ino() && Self::from_st_ino(*n) == self
        })
    }

    /// Converts an `st_ino` number back into the inode id: the reverse of [`Self::to_st_ino`]. An
    /// invalid number gives an arbitrary id.
    pub const fn from_st_ino(number: u64) -> Self {
        if number == Self::ROOT.0 {
            return Self::ROOT;
        }
        let bits = (number >> Self::PG_POOL_AND_SHARD_BIT_WIDTH & 0xf) as u32 + 1;
        let upper = number >> Self::ST_INO_HEADER_BIT_WIDTH;
        let counter = upper >> bits & ((1 << Self::INODE_COUNTER_BITS) - 1);
        let incarnation = Incarnation((upper & ((1 << bits) - 1)) as u16);
        let pool_and_shard = number & ((1 << Self::PG_POOL_AND_SHARD_BIT_WIDTH) - 1);
        Self::new(pool_and_shard as u16, incarnation, counter)
    }
}

/// Returns how many binary digits `n` has without leading zeros. Returns 1 for 0.
const fn significant_bits(n: u64) -> u32 {
    if n == 0 { 1 } else { u64::BITS - n.leading_zeros() }
}

impl Generation {
    /// Returns a file's next write generation, which begins after a flush or a truncate. Saturates
    /// at the maximum, so that the number never decreases.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl ChunkIndex {
    /// The chunk that holds byte `offset` of a file.
    pub const fn of_offset(offset: u64) -> Self {
        Self((offset / CHUNK_BYTES as u64) as u32)
    }
    /// First byte of this chunk in its file.
    pub const fn start_offset(self) -> u64 {
        self.0 as u64 * CHUNK_BYTES as u64
    }
    /// Returns the index of the file's 16 MiB stripe that contains this 4 MiB chunk.
    pub const fn stripe(self) -> StripeIndex {
        StripeIndex(self.0 / CHUNKS_PER_STRIPE)
    }
}

impl StripeIndex {
    /// Returns the index of the file's 16 MiB stripe that contains the byte at `offset`.
    pub const fn of_offset(offset: u64) -> Self {
        Self((offset / STRIPE_BYTES) as u32)
    }
    /// First byte of this stripe in its file.
    pub const fn start_offset(self) -> u64 {
        self.0 as u64 * STRIPE_BYTES
    }
    /// Number of stripes that cover `bytes` bytes.
    pub const fn count_for_bytes(bytes: u64) -> u32 {
        bytes.div_ceil(STRIPE_BYTES) as u32
    }
}

/// SplitMix64's finaliser (Steele, Lea, Flood: "Fast splittable pseudorandom number generators").
const fn splitmix64(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The number of placement groups in each of a cluster's pools.
///
/// A *pool* is a set of placement groups with one replication setting
/// ([`ReplicationPolicy::from_pg_pool_index`]). The top four bits of a file's inode id select its
/// pool. Pool 0, the *default pool*, has the configured number of groups. Each other pool has as
/// many, but at most [`PgCount::OTHER_POOL_SIZE_MAX`].
///
/// The superblock stores this value in 16 bits. The highest bit is set if there are several pools,
/// as in every new cluster. The other bits are the size of the default pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PgCount(u16);

impl PgCount {
    /// Number of pools of placement groups, in a cluster that has more than one. Each pool has its
    /// own replication setting.
    pub const PG_POOL_COUNT: u16 = 16;
    /// The index of the pool of placement groups for the temporary files of latency-sensitive jobs.
    /// Data nodes that keep their data in RAM hold only groups of this pool (PROTOCOL R92).
    pub const MEMORY_NODE_PG_POOL_INDEX: u16 = Self::PG_POOL_COUNT - 1;
    /// Number of placement groups in the default pool, unless the configuration sets another.
    pub const DEFAULT_POOL_SIZE: u16 = 64;
    /// Maximum number of placement groups in the default pool.
    pub const DEFAULT_POOL_SIZE_MAX: u16 = 4096;
    /// Maximum number of placement groups in each other pool. Every store keeps a record for each
    /// group of each pool. With this limit, those records fit into the smallest checkpoint area,
    /// and a map with all pools fits into one message.
    pub const OTHER_POOL_SIZE_MAX: u16 = 256;
    const HAS_MULTIPLE_PG_POOLS_FLAG: u16 = 1 << 15;

    /// Builds the `PgCount` of a new cluster, whose default pool has `groups` placement groups. A
    /// number above [`Self::DEFAULT_POOL_SIZE_MAX`] gives a single pool.
    pub const fn new(groups: u16) -> Self {
        match groups {
            1..=Self::DEFAULT_POOL_SIZE_MAX => Self(groups | Self::HAS_MULTIPLE_PG_POOLS_FLAG),
            _ => Self(groups & !Self::HAS_MULTIPLE_PG_POOLS_FLAG),
        }
    }
    /// Decodes a placement group count from the 16-bit form in which the superblock and the cluster
    /// map store it. Returns `None` if the value is invalid.
    pub const fn from_encoded(raw: u16) -> Option<Self> {
        match raw & !Self::HAS_MULTIPLE_PG_POOLS_FLAG {
            1..=Self::DEFAULT_POOL_SIZE_MAX => Some(Self(raw)),
            _ if raw & Self::HAS_MULTIPLE_PG_POOLS_FLAG == 0 => Some(Self(raw)),
            _ => None,
        }
    }
    /// Returns the placement group count in the 16-bit form in which the superblock and the cluster
    /// map store it.
    pub const fn to_encoded(self) -> u16 {
        self.0
    }
    /// Returns whether the cluster has several pools of placement groups. If so, the top four bits
    /// of an inode id select the file's pool.
    pub const fn has_multiple_pg_pools(self) -> bool {
        self.0 & Self::HAS_MULTIPLE_PG_POOLS_FLAG != 0
    }
    /// Returns the number of placement groups in pool 0, which has the cluster's default number of
    /// replicas.
    pub const fn default_pool_size(self) -> u16 {
        self.0 & !Self::HAS_MULTIPLE_PG_POOLS_FLAG
    }
    const fn other_pool_size(self) -> u16 {
        match self.default_pool_size() {
            _ if !self.has_multiple_pg_pools() => 0,
            size @ ..Self::OTHER_POOL_SIZE_MAX => size,
            _ => Self::OTHER_POOL_SIZE_MAX,
        }
    }
    /// Returns the ids of a pool's placement groups. `pool` is below [`Self::PG_POOL_COUNT`].
    pub const fn pgs_of_pool(self, pool: u16) -> std::ops::Range<u16> {
        let end = self.default_pool_size() + pool * self.other_pool_size();
        if pool == 0 { 0..end } else { end - self.other_pool_size()..end }
    }
    /// Returns the index of the pool that contains a placement group.
    pub const fn pool_of_pg(self, pg: PgId) -> u16 {
        match pg.0.checked_sub(self.default_pool_size()) {
            Some(past) if self.has_multiple_pg_pools() => 1 + past / self.other_pool_size(),
            _ => 0,
        }
    }
    /// Number of placement groups in all pools together. All group ids are below this number.
    pub const fn total(self) -> u16 {
        self.pgs_of_pool(Self::PG_POOL_COUNT - 1).end
    }
    /// Returns the index of the pool of placement groups that stores the inode's data. Always 0 in
    /// a cluster with a single pool.
    pub const fn pg_pool_index_of(self, inode: InodeId) -> u16 {
        if self.has_multiple_pg_pools() { inode.pg_pool_index() } else { 0 }
    }
}

/// Converts a plain number of placement groups into the `PgCount` of a cluster that doesn't divide
/// its groups into pools. The number is capped at 32,767.
impl From<u16> for PgCount {
    fn from(groups: u16) -> Self {
        Self(groups.min(!Self::HAS_MULTIPLE_PG_POOLS_FLAG))
    }
}

/// The replication setting of a pool of placement groups: how many replicas each group has, and how
/// many of them must be in sync for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationPolicy {
    /// In-sync members that a placement group should have.
    pub replica_count: u8,
    /// Minimum number of in-sync members for writes. With fewer members, writes wait (R42).
    pub min_in_sync: u8,
}

impl ReplicationPolicy {
    /// Maximum number of replicas of a placement group, including the primary.
    pub const REPLICA_COUNT_MAX: u8 = 5;

    /// Returns the index of the pool of placement groups that has this replication setting. The
    /// index is computed from the setting, so no table is needed.
    ///
    /// Returns `None` unless both of these hold:
    ///
    /// - `replica_count` is at most [`Self::REPLICA_COUNT_MAX`];
    /// - `min_in_sync` is from 1 to 4, and at most `replica_count`.
    pub const fn to_pg_pool_index(self) -> Option<u16> {
        let (replicas, least) = (self.replica_count as u16, self.min_in_sync as u16);
        if least == 0 || least > replicas || self.replica_count > Self::REPLICA_COUNT_MAX {
            return None;
        }
        match replicas * (replicas - 1) / 2 + least {
            PgCount::MEMORY_NODE_PG_POOL_INDEX => None,
            pool => Some(pool),
        }
    }

    /// Returns the replication setting of a pool. `None` for pool 0, which uses the cluster's
    /// default (`--replicas`), and for invalid pool numbers.
    pub fn from_pg_pool_index(pool: u16) -> Option<Self> {
        if pool == PgCount::MEMORY_NODE_PG_POOL_INDEX {
            return Some(Self { replica_count: 1, min_in_sync: 1 });
        }
        let all = (1..=Self::REPLICA_COUNT_MAX).flat_map(|replica_count| {
            (1..=replica_count).map(move |min_in_sync| Self { replica_count, min_in_sync })
        });
        all.into_iter().find(|copies| copies.to_pg_pool_index() == Some(pool))
    }
}

impl PgId {
    /// Returns the placement group that stores one 16 MiB stripe of a file. The inode id selects a
    /// pool of placement groups. A hash of inode id and stripe index selects the group in that
    /// pool: `the pool's first group + hash mod the pool's size`.
    ///
    /// This function is part of the storage format. If it changed, stored data would no longer be
    /// found.
    pub fn of_stripe(inode: InodeId, stripe: StripeIndex, pg_count: impl Into<PgCount>) -> Self {
        let pg_count = pg_count.into();
        let h =
            splitmix64(splitmix64(inode.0.wrapping_add(0x9e37_79b9_7f4a_7c15)) ^ stripe.0 as u64);
        let pool = pg_count.pgs_of_pool(pg_count.pg_pool_index_of(inode));
        Self(pool.start + (h % pool.len() as u64) as u16)
    }
    /// The placement group of a chunk.
    pub fn of_chunk(inode: InodeId, chunk: ChunkIndex, pg_count: impl Into<PgCount>) -> Self {
        Self::of_stripe(inode, chunk.stripe(), pg_count)
    }
}

/// Identifies a client's request in the logs and errors of all servers and clients, as
/// `SESSION-SEQUENCE`. A session numbers its writes and its metadata changes separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId(pub SessionId, pub Sequence);

impl RequestId {
    /// The `tracing` target of the log lines that show each client request's path through the
    /// system. Enable them with `EBB_LOG=request=debug`.
    pub const LOG_TARGET: &str = "request";

    /// Returns the request id of a read or a query. These have no sequence number, so the id is
    /// `SESSION-0`.
    pub fn without_sequence(session: SessionId) -> Self {
        Self(session, Sequence(0))
    }
}

impl std::fmt::Display for RequestId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_the_last_generation_comes_no_lower_one() {
        assert_eq!(Generation(1).next(), Generation(2));
        assert_eq!(Generation(u64::MAX).next(), Generation(u64::MAX));
    }

    #[test]
    fn inode_numbers_are_exact_in_a_double_and_each_ids_own() {
        const EXACT: u64 = 1 << 53;
        let round_trip = |id: InodeId| {
            assert_eq!(InodeId::from_st_ino(id.to_st_ino()), id, "{id:#x?}");
            id.to_st_ino()
        };
        assert_eq!(round_trip(InodeId::ROOT), 1, "the kernel's number of a root");
        for shard in [0, 1, 0x7f, 0xff, 0xfff] {
            for incarnation in (0..=u16::MAX).step_by(7).chain([1, u16::MAX]).map(Incarnation) {
                let end = InodeId::counter_limit_to_fit_st_ino(incarnation);
                assert!(end >= 1 << 32);
                for counter in [2, 3, 1 << 20, end / 3, end - 1] {
                    let number = round_trip(InodeId::new(shard, incarnation, counter));
                    assert!(number > 1);
                    assert!(number < EXACT || counter > 1 << 21, "{incarnation}, {counter}");
                }
            }
            let first = InodeId::new(shard, Incarnation(1), (1 << InodeId::INODE_COUNTER_BITS) - 1);
            assert!(first.to_st_ino() < EXACT);
            let thousandth = InodeId::new(shard, Incarnation(1_000), (1 << 27) - 1);
            assert!(thousandth.to_st_ino() < EXACT);
        }
        // Numbers that the kernel, or a program with a file handle, may ask for.
        for number in [0, 2, 0xffff, EXACT, u64::MAX] {
            let _ = InodeId::from_st_ino(number);
        }
    }

    #[test]
    fn every_pool_but_the_first_and_the_last_stands_for_its_own_copies() {
        assert_eq!(ReplicationPolicy::from_pg_pool_index(0), None);
        let copies: Vec<_> = (1..PgCount::MEMORY_NODE_PG_POOL_INDEX)
            .map(|p| ReplicationPolicy::from_pg_pool_index(p).expect("all used"))
            .collect();
        for (i, c) in copies.iter().enumerate() {
            assert_eq!(c.to_pg_pool_index(), Some(i as u16 + 1));
            assert!(!copies[..i].contains(c));
        }
        assert_eq!(ReplicationPolicy::from_pg_pool_index(PgCount::PG_POOL_COUNT), None);
        for (replica_count, min_in_sync) in [(0, 0), (2, 0), (2, 3), (5, 5), (6, 1), (255, 255)] {
            assert_eq!(ReplicationPolicy { replica_count, min_in_sync }.to_pg_pool_index(), None);
        }
    }

    #[test]
    fn files_lie_in_the_groups_of_their_pool() {
        let count = PgCount::new(64);
        assert_eq!((count.default_pool_size(), count.total()), (64, 1024));
        for counter in 0..500 {
            let ids = [0, 3 << 8 | 0x7f, 15 << 8].map(|s| InodeId::new(s, Incarnation(1), counter));
            let [first, fourth, last] = ids.map(|i| PgId::of_stripe(i, StripeIndex(2), count).0);
            assert!(first < 64 && (192..256).contains(&fourth) && (960..1024).contains(&last));
            // Clusters without pools ignore the pool bits.
            assert!(PgId::of_stripe(ids[2], StripeIndex(2), 64).0 < 64);
        }
        for size in [1, 255, 256, 257, 2048, 4096] {
            let (count, mut next) = (PgCount::new(size), 0);
            for pool in 0..PgCount::PG_POOL_COUNT {
                let pgs = count.pgs_of_pool(pool);
                let expected_size = if pool == 0 { size } else { size.min(256) };
                assert_eq!(pgs, next..next + expected_size, "the pools follow each other");
                assert!(pgs.clone().all(|pg| count.pool_of_pg(PgId(pg)) == pool));
                let inode = InodeId::new(pool << 8, Incarnation(1), 7);
                let pg_of = |stripe| PgId::of_stripe(inode, StripeIndex(stripe), count).0;
                assert!((0..500).all(|stripe| pgs.contains(&pg_of(stripe))));
                next = pgs.end;
            }
            assert_eq!(count.total(), next);
        }
        assert_eq!(PgCount::from(u16::MAX).total(), i16::MAX as u16);
        for raw in 0..=u16::MAX {
            let sound = raw < 1 << 15 || (1..=4096).contains(&(raw & 0x7fff));
            assert_eq!(PgCount::from_encoded(raw).map(PgCount::to_encoded), sound.then_some(raw));
        }
    }
}
