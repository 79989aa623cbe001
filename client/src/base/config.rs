//! Limits and timeouts of a client (I9).

use std::time::Duration;

/// The default of [`Config::write_buffer_bytes`].
const WRITE_BUFFER_BYTES_DEFAULT: usize = 64 << 20;
/// The default of [`Config::write_window`].
const WRITE_WINDOW_DEFAULT: usize = 16;
/// The default of [`Config::read_cache_bytes`].
const READ_CACHE_BYTES_DEFAULT: usize = 64 << 20;
/// The default of [`Config::timeout`].
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
/// How long a write waits for space while nothing is flushed, before it fails with ENOSPC.
pub(crate) const SPACE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one data request. A read of data that no node caches waits for S3.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Read-ahead data older than this is fetched again.
pub(crate) const READ_AGE_MAX: Duration = Duration::from_secs(2);
/// While this client writes a file, it answers `stat` from its own attributes if they are younger
/// than this.
pub(crate) const ATTR_AGE_MAX: Duration = Duration::from_secs(1);
/// Connections per core for writes and large reads. Small reads use one more.
pub(crate) const LANES: u32 = 2;

/// Limits of one [`crate::FileSystem`]. The defaults keep a mount well under 512 MiB.
#[derive(Clone, Debug)]
pub struct Config {
    /// Written bytes that are not acknowledged yet, over all files. A writer waits when the limit
    /// is reached.
    pub write_buffer_bytes: usize,
    /// Size at which a buffered range is sent. It divides the size of a chunk.
    pub segment_bytes: usize,
    /// Data writes in flight at once, over all files.
    pub write_window: usize,
    /// Age at which buffered data and attribute changes are sent without an fsync or close.
    pub write_age_max: Duration,
    /// Bytes of data read ahead, over all files.
    pub read_cache_bytes: usize,
    /// How far readahead goes in one file.
    pub read_window_bytes: u64,
    /// Size of a readahead request. It divides the size of a chunk.
    pub read_block_bytes: u64,
    /// Timeout of a call, then it fails with EIO. It must cover a leader change and a node's
    /// restart.
    pub timeout: Duration,
    /// Lets changes in a delegated directory return before they are durable: creates, closes of
    /// small new files, removals and changes of attributes (docs/change/PROTOCOL.md, R143). A mount
    /// sets this.
    pub queues_changes: bool,
    /// An open compares a file with its S3 object, unless the file is leased and the last
    /// comparison is younger than this.
    pub compare_age_max: Duration,
    /// Whether the bytes of small files stay in memory after their close, while their leases last.
    /// A mount leaves that to the kernel.
    pub keeps_small_files: bool,
    /// Whether the client is in the process-wide list that [`crate::Cluster::close_all`] closes. A
    /// program that forks should turn this off: the child could inherit the list's lock while it is
    /// held.
    pub is_listed: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            write_buffer_bytes: WRITE_BUFFER_BYTES_DEFAULT,
            segment_bytes: 1 << 20,
            write_window: WRITE_WINDOW_DEFAULT,
            write_age_max: Duration::from_secs(1),
            read_cache_bytes: READ_CACHE_BYTES_DEFAULT,
            read_window_bytes: 8 << 20,
            read_block_bytes: 1 << 20,
            timeout: TIMEOUT_DEFAULT,
            queues_changes: false,
            compare_age_max: Duration::from_secs(1),
            keeps_small_files: true,
            is_listed: true,
        }
    }
}
