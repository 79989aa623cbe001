//! Every bound of the state machine (I9), in one place.

use ebb_metaplane_protocol::batch::KEY_HEADROOM_BYTES;

/// Locked ranges of a file, over all clients.
pub const LOCKS_PER_INODE_MAX: usize = 4_096;
/// Open handles of one session.
pub const HANDLES_PER_SESSION_MAX: u32 = 65_536;
/// Live sessions.
pub const SESSIONS_MAX: u64 = 4_096;
/// Remembered replies of a token's session; above it the session must first confirm some.
pub const REPLIES_PER_TOKEN_SESSION_MAX: u64 = 4_096;
/// Remembered replies of a session with the cluster key. A gateway has one session for all users,
/// and confirms nothing while one user's change waits, for up to 2 s. A leader makes fewer changes
/// than this in that time.
pub const REPLIES_PER_SESSION_MAX: u64 = 65_536;
/// How long a session lives without renewal, in milliseconds.
pub const SESSION_TTL_MS: u64 = 30_000;
/// Remembered writes of a group that has no member. A group with more keeps its last member, until
/// its sessions confirm these writes or end.
pub const SAVED_WINDOWS_MAX: usize = 65_536;
/// Bytes of a session's label.
pub const LABEL_BYTES_MAX: usize = 256;
/// Bytes of a symbolic link's target.
pub const SYMLINK_BYTES_MAX: usize = 4_095;
/// Bytes of an S3 key relative to the prefix (S3's own limit is 1024 with the prefix).
pub const KEY_BYTES_MAX: usize = 1_024;
/// Remembered deletes of keys, against late listings.
pub const TOMBSTONES_MAX: u64 = 100_000;
/// How long a delete is remembered, in nanoseconds.
pub const TOMBSTONE_TTL_NS: i64 = 15 * 60 * 1_000_000_000;
/// Truncates remembered per inode, to clip late commits.
pub const REMEMBERED_TRUNCATES_MAX: usize = 64;
/// Requests of a key that were given up and may still land; with more of them the key waits.
pub const DANGLING_PER_KEY_MAX: usize = 64;
/// Milliseconds after which a client repeats a refused request.
pub const RETRY_DELAY_MS: u32 = 5;
/// Components of a path in a query.
pub const PATH_COMPONENTS_MAX: usize = 1_024;

/// Maximum length of the prefix of a directory that gets delegated. It leaves space for the suffix
/// of a conflict name.
pub(crate) const PREFIX_BYTES_MAX: usize = KEY_BYTES_MAX - KEY_HEADROOM_BYTES - 64;
