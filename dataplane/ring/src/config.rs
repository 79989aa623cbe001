//! The configuration of a reactor, checked once in [`crate::Reactor::new`].

/// The default for the maximum number of device operations in flight ([`Config::disk_ops_max`]).
const DISK_OPS_DEFAULT: u32 = 2048;

/// Limits and sizes of one core's reactor.
#[derive(Clone, Debug)]
pub struct Config {
    /// Submission queue entries; the completion queue has four times as many. At most 4096, so that
    /// the reactor starts with the default memlock limit of 8 MiB.
    pub entries: u32,
    /// Bytes of buffer memory. All of it is resident once registered.
    pub arena_bytes: usize,
    /// Share of `arena_bytes` for each [`crate::Class`], smallest first, in percent; 0: the class
    /// has no buffers. The sum must not exceed 100.
    pub class_percent: [u8; 4],
    /// Share of each class for each [`crate::Pool`], in percent. The sum must not exceed 100.
    pub pool_percent: [u8; 3],
    /// Register the arena with the ring, for ReadFixed and WriteFixed. Without it, or when the
    /// memlock limit forbids it, plain reads and writes are used.
    pub register_arena: bool,
    /// Maximum number of device files that can be open at once.
    pub files_max: u32,
    /// Maximum number of listening sockets.
    pub listeners_max: u32,
    /// Maximum number of open connections. Further connections are closed as soon as they are
    /// accepted.
    pub conns_max: u32,
    /// Maximum number of device operations that are in flight or waiting to be submitted.
    pub disk_ops_max: u32,
    /// Maximum number of messages in one connection's send queue.
    pub send_queue_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            entries: 1024,
            arena_bytes: 256 << 20,
            class_percent: [2, 14, 24, 60],
            pool_percent: [50, 25, 25],
            register_arena: true,
            files_max: 16,
            listeners_max: 4,
            conns_max: 1024,
            disk_ops_max: DISK_OPS_DEFAULT,
            send_queue_max: 256,
        }
    }
}

impl Config {
    /// Returns the size of io_uring's fixed-file table, which holds the device files, then the
    /// listeners, then the connections.
    pub(crate) fn fixed_files(&self) -> u32 {
        self.files_max + self.listeners_max + self.conns_max
    }

    /// The most operations alive at once; this is the size of the operation slab. Counts every
    /// device operation, and per connection one receive, one send (or a connect and its time
    /// limit), and one cancel.
    pub(crate) fn ops_max(&self) -> u32 {
        self.disk_ops_max + self.conns_max * 3 + self.listeners_max * 2 + 8
    }

    /// Checks that all settings are in range. The error describes the first violated limit.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let sum = |p: &[u8]| p.iter().map(|&x| u32::from(x)).sum::<u32>();
        if !(8..=4096).contains(&self.entries) {
            return Err("entries must be between 8 and 4096");
        }
        if sum(&self.class_percent) > 100 || sum(&self.pool_percent) > 100 {
            return Err("class_percent and pool_percent must each sum to at most 100");
        }
        if sum(&self.class_percent) == 0 || sum(&self.pool_percent) == 0 {
            return Err("class_percent and pool_percent must not be all zero");
        }
        if self.conns_max > 60_000 || self.files_max > 1024 || self.listeners_max > 64 {
            return Err("conns_max <= 60000, files_max <= 1024, listeners_max <= 64");
        }
        if self.disk_ops_max == 0 || self.disk_ops_max > 65_536 {
            return Err("disk_ops_max must be between 1 and 65536");
        }
        if self.send_queue_max == 0 || self.send_queue_max > 65_536 {
            return Err("send_queue_max must be between 1 and 65536");
        }
        if self.arena_bytes > 1 << 40 {
            return Err("arena_bytes must be at most 1 TiB");
        }
        Ok(())
    }
}
