//! Every bound of the state machine (I9), in one place.

use ebb_metaplane_protocol::batch::DELEGATED_S3_KEY_HEADROOM_BYTES;

/// Maximum number of locked byte ranges of one file, over all clients.
pub const LOCKS_PER_INODE_MAX: usize = 4_096;
/// Maximum number of open handles of one session.
pub const HANDLES_PER_SESSION_MAX: u32 = 65_536;
/// Maximum number of open sessions.
pub const SESSIONS_MAX: u64 = 4_096;
/// Maximum number of remembered replies of a session that authenticated with a token. At the limit,
/// the client must acknowledge some before it sends new requests.
pub const CACHED_REPLIES_PER_TOKEN_SESSION_MAX: u64 = 4_096;
/// Maximum number of remembered replies of a session that authenticated with the cluster key. It is
/// high because a gateway has one session for all users, and acknowledges nothing while one request
/// waits, for up to 2 s. A leader applies fewer changes than this in that time.
pub const CACHED_REPLIES_PER_SESSION_MAX: u64 = 65_536;
/// How long a session lives without renewal, in milliseconds.
pub const SESSION_TTL_MS: u64 = 30_000;
/// Maximum number of applied writes that are saved, to detect retries, for a placement group
/// without a member. A placement group with more keeps its last member, until the clients
/// acknowledge these writes or their sessions end.
pub const SAVED_DEDUP_ENTRIES_PER_PG_MAX: usize = 65_536;
/// Maximum length of a session's label, in bytes.
pub const SESSION_LABEL_BYTES_MAX: usize = 256;
/// Maximum length of a symbolic link's target, in bytes.
pub const SYMLINK_BYTES_MAX: usize = 4_095;
/// Maximum length of an S3 key in bytes, without the cluster's prefix in the bucket. (S3's own
/// limit of 1024 includes that prefix.)
pub const KEY_BYTES_MAX: usize = 1_024;
/// Maximum number of deleted S3 keys that are remembered, so that an older listing doesn't bring
/// their names back.
pub const TOMBSTONES_MAX: u64 = 100_000;
/// How long a deleted S3 key is remembered, in nanoseconds.
pub const TOMBSTONE_TTL_NS: i64 = 15 * 60 * 1_000_000_000;
/// Maximum number of past truncates that an inode remembers, so that a late report of an earlier
/// write doesn't grow the file again.
pub const REMEMBERED_TRUNCATES_MAX: usize = 64;
/// Maximum number of requests for one S3 key whose replies were lost, and that S3 may still
/// execute. At the limit, no new request for the key starts.
pub const DANGLING_S3_REQUESTS_PER_KEY_MAX: usize = 64;
/// Delay in milliseconds before a client retries a request that got `FsError::Again`.
pub const CLIENT_REQUEST_RETRY_DELAY_MS: u32 = 5;
/// Maximum number of path components in one query.
pub const PATH_COMPONENTS_MAX: usize = 1_024;

/// Maximum length in bytes of the S3 key prefix of a delegated directory. It leaves room for a file
/// name with a conflict suffix.
pub(crate) const DELEGATED_DIR_PREFIX_BYTES_MAX: usize =
    KEY_BYTES_MAX - DELEGATED_S3_KEY_HEADROOM_BYTES - 64;
