//! The limits and timeouts of a client. Every buffer and cache has a limit, so that memory use
//! stays bounded (invariant I9).

use crate::base::scale::BufferScaleLimit;
use std::path::PathBuf;
use std::time::Duration;

/// The default of [`ClientConfig::write_buffer_bytes`].
const WRITE_BUFFER_BYTES_DEFAULT: usize = 64 << 20;
/// The default of [`ClientConfig::writes_in_flight_max`].
const WRITES_IN_FLIGHT_DEFAULT: usize = 16;
/// The default of [`ClientConfig::read_cache_bytes`].
const READ_CACHE_BYTES_DEFAULT: usize = 64 << 20;
/// The default of [`ClientConfig::call_timeout`].
const CLUSTER_CALL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// How long a write waits for space on full data nodes while no flush to S3 makes progress. Then
/// the write fails with ENOSPC.
pub(crate) const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one request to a data node. It must allow for a read that misses the node's cache,
/// and waits for S3.
pub(crate) const DATA_NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum age of readahead data. Older data is dropped, and fetched again if it is needed.
pub(crate) const READAHEAD_DATA_AGE_MAX: Duration = Duration::from_secs(2);
/// Number of connections for writes and large reads to each data node core (a thread with its own
/// port). Small reads use one additional connection.
pub(crate) const BULK_CONNECTIONS_PER_CORE: u32 = 2;

/// The default of [`LocalCacheConfig::size_bytes`].
const LOCAL_CACHE_BYTES_DEFAULT: u64 = 10 << 30;
/// The smallest size of a local cache. A smaller number probably lacks its unit.
const LOCAL_CACHE_BYTES_MIN: u64 = 16 << 20;

/// The place and size of a cache of clean file data on the client's machine (docs/use/CACHE.md).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalCacheConfig {
    /// A directory on a local disk or in memory. Each user gets a directory below it.
    pub dir: PathBuf,
    /// Maximum space that all clients of this user take there together.
    pub size_bytes: u64,
}

impl LocalCacheConfig {
    /// Checks the options `cache_dir` and `cache_size`. Returns `None` if neither is given. The
    /// error says what is wrong.
    pub fn from_options(
        dir: Option<PathBuf>,
        size_bytes: Option<u64>,
    ) -> Result<Option<Self>, &'static str> {
        match (dir.map(ebb_values::expand_home), size_bytes) {
            (None, None) => Ok(None),
            (None, Some(_)) => Err("cache_size needs cache_dir"),
            (Some(dir), _) if !dir.is_absolute() => Err("cache_dir must be an absolute path"),
            (_, Some(..LOCAL_CACHE_BYTES_MIN)) => Err("cache_size must be at least 16 MiB"),
            (Some(dir), size_bytes) => {
                Ok(Some(Self { dir, size_bytes: size_bytes.unwrap_or(LOCAL_CACHE_BYTES_DEFAULT) }))
            }
        }
    }
}

/// How a client's changes of names and attributes reach the metadata leader, and when their calls
/// return. Batches are used only in delegated directories (docs/change/PROTOCOL.md, R143 and R289).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChangeMode {
    /// Each change is a request of its own, and is durable when its call returns.
    #[default]
    Direct,
    /// Changes go in batches, and each call waits for its batch. Only the create and the attributes
    /// of an open file wait for its close instead. This is the default of a mount.
    Wsync,
    /// Changes go in batches, and calls return before they are durable.
    Nowsync,
}

/// Limits of one [`crate::FileSystem`].
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// How far a large cluster may multiply `all_buffers_bytes`, `write_buffer_bytes`,
    /// `writes_in_flight_max`, `read_cache_bytes` and `readahead_window_bytes` (R279).
    pub buffer_scale_limit: BufferScaleLimit,
    /// Maximum memory of all buffers together, beside the limit of each (R265). By default there is
    /// none. Only for a caller that soon drops the bytes that it reads, because they count too.
    pub all_buffers_bytes: Option<usize>,
    /// Maximum number of written bytes that no data node has acknowledged yet, over all files. A
    /// writer waits when the limit is reached.
    pub write_buffer_bytes: usize,
    /// Size in bytes at which a buffered range of written data (a segment) is sent to a data node.
    /// Must divide 4 MiB, the size of the chunks into which files are split.
    pub write_segment_bytes: usize,
    /// Maximum number of write requests in flight to data nodes, over all files.
    pub writes_in_flight_max: usize,
    /// Age at which buffered data and attribute changes are sent without an fsync or close.
    pub write_back_delay: Duration,
    /// Maximum number of bytes of readahead data in memory, over all files.
    pub read_cache_bytes: usize,
    /// Maximum number of bytes that readahead fetches beyond the current read, in one file.
    pub readahead_window_bytes: u64,
    /// Size in bytes of one readahead request. Must divide 4 MiB, the size of the chunks into which
    /// files are split.
    pub readahead_request_bytes: u64,
    /// How long a call waits for servers before it fails with EIO. Must be longer than a leader
    /// election and a data node's restart.
    pub call_timeout: Duration,
    /// When creates, closes, removals, renames and changes of attributes are durable.
    pub change_mode: ChangeMode,
    /// Whether buffered writes outlast `call_timeout` and the session, so that an outage fails only
    /// the calls that wait for them (R290). FUSE mounts set this to `true`.
    pub keeps_writes_in_outage: bool,
    /// Maximum age of the metadata leader's last revalidation of a file against S3. Within this
    /// time, the client may open the file using only cached metadata. After it, an open asks the
    /// leader, so that a change by another S3 writer is noticed.
    pub s3_revalidation_interval: Duration,
    /// Whether the client keeps the content of a small file cached after the file is closed, for as
    /// long as it has a lease on the file. FUSE mounts set this to `false`, because the kernel's
    /// page cache has the content.
    pub caches_closed_small_files: bool,
    /// Whether to register the client in a process-wide list, so that
    /// [`crate::Cluster::close_all_sessions_in_process`] closes its session. A program that forks
    /// should set this to `false`: a child could inherit the list's mutex in the locked state.
    pub registers_for_shutdown_cleanup: bool,
    /// The cache of clean file data on this machine. By default there is none.
    pub local_cache: Option<LocalCacheConfig>,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            buffer_scale_limit: BufferScaleLimit::default(),
            all_buffers_bytes: None,
            write_buffer_bytes: WRITE_BUFFER_BYTES_DEFAULT,
            write_segment_bytes: 1 << 20,
            writes_in_flight_max: WRITES_IN_FLIGHT_DEFAULT,
            write_back_delay: Duration::from_secs(1),
            read_cache_bytes: READ_CACHE_BYTES_DEFAULT,
            readahead_window_bytes: 8 << 20,
            readahead_request_bytes: 1 << 20,
            call_timeout: CLUSTER_CALL_TIMEOUT_DEFAULT,
            change_mode: ChangeMode::Direct,
            keeps_writes_in_outage: false,
            s3_revalidation_interval: Duration::from_secs(1),
            caches_closed_small_files: true,
            registers_for_shutdown_cleanup: true,
            local_cache: None,
        }
    }
}
