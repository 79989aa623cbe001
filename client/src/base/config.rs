//! Limits and timeouts of a client (I9).

use std::time::Duration;

/// The default of [`Config::write_buffer_bytes`].
const WRITE_BUFFER_BYTES_DEFAULT: usize = 64 << 20;
/// The default of [`Config::writes_in_flight_max`].
const WRITES_IN_FLIGHT_DEFAULT: usize = 16;
/// The default of [`Config::read_cache_bytes`].
const READ_CACHE_BYTES_DEFAULT: usize = 64 << 20;
/// The default of [`Config::call_timeout`].
const CALL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// How long a write waits for space on full data nodes while no flush to S3 makes progress. Then
/// the write fails with ENOSPC.
pub(crate) const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one request to a data node. It must allow for a read that misses the node's cache,
/// and waits for S3.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum age of readahead data. Older data is dropped, and fetched again if it is needed.
pub(crate) const READAHEAD_AGE_MAX: Duration = Duration::from_secs(2);
/// While this client writes a file, the client answers `stat` without a request, as long as its
/// copy of the file's attributes is younger than this.
pub(crate) const ATTR_AGE_MAX: Duration = Duration::from_secs(1);
/// Number of connections ("lanes") to each core of a data node for writes and large reads. Small
/// reads use one more connection.
pub(crate) const BULK_CONNECTIONS_PER_CORE: u32 = 2;

/// Limits of one [`crate::FileSystem`]. The defaults keep a mount well under 512 MiB.
#[derive(Clone, Debug)]
pub struct Config {
    /// Maximum number of written bytes that no data node has acknowledged yet, over all files. A
    /// writer waits when the limit is reached.
    pub write_buffer_bytes: usize,
    /// Size in bytes at which a buffered range of written data (a segment) is sent to a data node.
    /// Must divide the size of a chunk.
    pub write_segment_bytes: usize,
    /// Maximum number of write requests in flight to data nodes, over all files.
    pub writes_in_flight_max: usize,
    /// Age at which buffered data and attribute changes are sent without an fsync or close.
    pub write_back_delay: Duration,
    /// Maximum number of bytes of readahead data in memory, over all files.
    pub read_cache_bytes: usize,
    /// Maximum number of bytes that readahead fetches beyond the current read, in one file.
    pub readahead_window_bytes: u64,
    /// Size in bytes of one readahead request. Must divide the size of a chunk.
    pub readahead_request_bytes: u64,
    /// How long a call waits for servers before it fails with EIO. Must be longer than a leader
    /// election and a data node's restart.
    pub call_timeout: Duration,
    /// Whether system calls in a delegated directory may return before their changes are durable.
    /// This applies to creates, closes of small new files, removals and changes of attributes
    /// (docs/change/PROTOCOL.md, R143). A mount turns this on.
    pub queues_metadata_changes: bool,
    /// Maximum age of the leader's last comparison of a file with its S3 object, for an open that
    /// uses a cached lease. After that, the open sends a request, so that changes by other S3 tools
    /// are noticed.
    pub s3_revalidation_interval: Duration,
    /// Whether the client caches the bytes of small files after their close, while their leases
    /// last. A mount turns this off, because the kernel's page cache has the bytes.
    pub caches_closed_small_files: bool,
    /// Whether the client is in the process-wide list that [`crate::Cluster::close_all_sessions_in_process`] closes. A
    /// program that forks should turn this off: the child could inherit the list's lock while it is
    /// held.
    pub is_in_global_client_list: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            write_buffer_bytes: WRITE_BUFFER_BYTES_DEFAULT,
            write_segment_bytes: 1 << 20,
            writes_in_flight_max: WRITES_IN_FLIGHT_DEFAULT,
            write_back_delay: Duration::from_secs(1),
            read_cache_bytes: READ_CACHE_BYTES_DEFAULT,
            readahead_window_bytes: 8 << 20,
            readahead_request_bytes: 1 << 20,
            call_timeout: CALL_TIMEOUT_DEFAULT,
            queues_metadata_changes: false,
            s3_revalidation_interval: Duration::from_secs(1),
            caches_closed_small_files: true,
            is_in_global_client_list: true,
        }
    }
}
