//! The limits of the metadata state machine, such as the maximum numbers of sessions, handles and
//! locks. Every table and queue must have a limit (invariant I9 in ARCHITECTURE.md).

use ebb_metaplane_protocol::batch::DELEGATED_DIR_KEY_SUFFIX_BYTES_MAX;

/// Maximum number of locked byte ranges of one file, over all clients.
pub const LOCKS_PER_INODE_MAX: usize = 4_096;
/// Maximum number of open handles of one session.
pub const HANDLES_PER_SESSION_MAX: u32 = 65_536;
/// The highest value of the setting `clients_max`, which limits the open sessions. A data node core
/// remembers the applied writes of this many sessions.
pub const SESSIONS_MAX: u64 = 65_536;
/// Number of ended sessions whose ids are kept, to tell data nodes and other metadata shards.
pub const RECENT_SESSION_ENDS_MAX: u64 = 4_096;
/// Maximum number of replies that are stored for answering retries, for a session that
/// authenticated with a user's token. At the limit, new requests must wait until the client
/// acknowledges earlier replies.
pub const CACHED_REPLIES_PER_TOKEN_SESSION_MAX: u64 = 4_096;
/// Maximum number of replies that are stored for answering retries, for a session that
/// authenticated with the cluster key.
///
/// The limit is high because of the S3 gateway, which uses one session for all its users. Replies
/// are acknowledged in order, so one slow request holds back all acknowledgements, for up to 2 s. A
/// leader applies fewer changes than this limit in 2 s.
pub const CACHED_REPLIES_PER_SESSION_MAX: u64 = 65_536;
/// How long a session lives without renewal, in milliseconds.
pub const SESSION_TTL_MS: u64 = 30_000;
/// Maximum number of deduplication entries that the metadata plane stores for one placement group.
/// An entry records one applied write, so that a retry is recognised. The metadata plane takes the
/// entries over when a group loses its last data node, as in a scale to zero.
///
/// A group with more entries stays on its node until it has fewer. An entry is dropped when the
/// client confirms that it got the write's reply, or when the session ends.
pub const SAVED_DEDUP_ENTRIES_PER_PG_MAX: usize = 65_536;
/// Maximum length of a session's label, in bytes.
pub const SESSION_LABEL_BYTES_MAX: usize = 256;
/// Maximum length of a symbolic link's target, in bytes.
pub const SYMLINK_BYTES_MAX: usize = 4_095;
/// S3's limit on the length of a key, in bytes. It includes the prefix below which the cluster
/// keeps its objects in the bucket, so a path gets less (`StateReader::fits_in_s3_key`).
pub const S3_KEY_BYTES_MAX: usize = 1_024;
/// Maximum number of deleted S3 keys that are remembered, so that an older listing doesn't bring
/// their names back.
pub const S3_KEY_TOMBSTONES_MAX: u64 = 100_000;
/// How long a deleted S3 key is remembered, in nanoseconds. It is forgotten sooner if there are
/// more than [`S3_KEY_TOMBSTONES_MAX`]. An expired key is removed only when a later delete is
/// recorded.
pub const S3_KEY_TOMBSTONE_TTL_NS: i64 = 15 * 60 * 1_000_000_000;
/// Maximum number of past truncates that an inode remembers. A client's report of how far it has
/// written can arrive after a later truncate. The remembered truncates cap the reported offset, so
/// that the file doesn't grow again.
pub const PAST_TRUNCATES_PER_INODE_MAX: usize = 64;
/// Maximum number of dangling requests per S3 key. A dangling request got no reply and was given
/// up, but S3 may still execute it. At the limit, no new request for the key starts.
pub const DANGLING_S3_REQUESTS_PER_KEY_MAX: usize = 64;
/// Delay in milliseconds before a client retries a request that got `FsError::Again`.
pub const CLIENT_REQUEST_RETRY_DELAY_MS: u32 = 5;
/// Maximum number of path components in one query.
pub const PATH_COMPONENTS_MAX: usize = 1_024;

/// The bytes that must be left in a key after a directory's S3 key prefix, if the directory is to
/// be delegated. They are for a file's name, and for the suffix `.conflict-<id>`, which is added if
/// that name turns out to be taken.
pub(crate) const DELEGATED_DIR_SPARE_KEY_BYTES: usize = DELEGATED_DIR_KEY_SUFFIX_BYTES_MAX + 64;
