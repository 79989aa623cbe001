//! The configuration of a reactor, checked once in [`crate::Reactor::new`].

/// The default for the maximum number of device operations in flight
/// ([`ReactorConfig::disk_ops_in_flight_max`]).
const DISK_OPS_IN_FLIGHT_MAX_DEFAULT: u32 = 2048;

/// What carries out a reactor's operations. The reactor behaves the same on both (ADR 0026).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// io_uring, which needs less processor time.
    IoUring,
    /// epoll for sockets, and a pool of threads for device files. It makes no call of io_uring.
    Threads,
}

/// Limits and sizes of one core's reactor.
#[derive(Clone, Debug)]
pub struct ReactorConfig {
    /// What carries out the operations. The reactor never changes to the other backend by itself.
    pub backend: Backend,
    /// Submission queue entries; the completion queue has four times as many. At most 4096, so that
    /// the reactor starts with the default memlock limit of 8 MiB.
    pub submission_queue_entries: u32,
    /// Total size of the core's I/O buffers, in bytes. Registering the buffers with io_uring makes
    /// all of this memory resident.
    pub arena_bytes: usize,
    /// Share of `arena_bytes` for each [`crate::BufferSizeClass`], smallest first, in percent; 0:
    /// the class has no buffers. The sum must not exceed 100.
    pub arena_percent_by_size_class: [u8; 4],
    /// How the buffers of each size are divided among the buffer pools ([`crate::BufferPool`]), in
    /// percent: clients, replication, background work. The sum must not exceed 100.
    pub percent_of_buffers_by_pool: [u8; 3],
    /// Register the arena with the ring, for ReadFixed and WriteFixed. Without it, or when the
    /// memlock limit forbids it, plain reads and writes are used.
    pub should_register_arena: bool,
    /// Maximum number of device files that can be open at once.
    pub device_files_max: u32,
    /// Maximum number of listening sockets.
    pub listeners_max: u32,
    /// Maximum number of open connections. Further connections are closed as soon as they are
    /// accepted.
    pub conns_max: u32,
    /// Maximum number of device operations that are in flight or waiting to be submitted.
    pub disk_ops_in_flight_max: u32,
    /// Maximum number of messages in one connection's send queue.
    pub send_queue_messages_max: usize,
}

impl Default for ReactorConfig {
    fn default() -> Self {
        ReactorConfig {
            backend: Backend::IoUring,
            submission_queue_entries: 1024,
            arena_bytes: 256 << 20,
            arena_percent_by_size_class: [2, 14, 24, 60],
            percent_of_buffers_by_pool: [50, 25, 25],
            should_register_arena: true,
            device_files_max: 16,
            listeners_max: 4,
            conns_max: 1024,
            disk_ops_in_flight_max: DISK_OPS_IN_FLIGHT_MAX_DEFAULT,
            send_queue_messages_max: 256,
        }
    }
}

impl ReactorConfig {
    /// Returns the size of the fixed-file table, which holds the device files, then the
    /// listeners, then the connections.
    pub(crate) fn fixed_file_slot_count(&self) -> u32 {
        self.device_files_max + self.listeners_max + self.conns_max
    }

    /// Returns the maximum number of operations in flight, which is the size of the
    /// operation slab. It is the sum of:
    /// - all device operations
    /// - 3 per connection: a receive, a send and a cancel. A connect and its timeout take the place
    ///   of the first two.
    /// - 2 per listener: an accept and a cancel
    /// - 8 spare
    pub(crate) fn ops_in_flight_max(&self) -> u32 {
        self.disk_ops_in_flight_max + self.conns_max * 3 + self.listeners_max * 2 + 8
    }

    /// Checks that all settings are in range. The error describes the first violated limit.
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        let sum = |p: &[u8]| p.iter().map(|&x| u32::from(x)).sum::<u32>();
        if !(8..=4096).contains(&self.submission_queue_entries) {
            return Err("submission_queue_entries must be between 8 and 4096");
        }
        if sum(&self.arena_percent_by_size_class) > 100
            || sum(&self.percent_of_buffers_by_pool) > 100
        {
            return Err(
                "the percentages of size classes and of pools must each sum to at most 100",
            );
        }
        if sum(&self.arena_percent_by_size_class) == 0 || sum(&self.percent_of_buffers_by_pool) == 0
        {
            return Err("the percentages of size classes and of pools must not be all zero");
        }
        if self.conns_max > 60_000 || self.device_files_max > 1024 || self.listeners_max > 64 {
            return Err("conns_max <= 60000, device_files_max <= 1024, listeners_max <= 64");
        }
        if self.disk_ops_in_flight_max == 0 || self.disk_ops_in_flight_max > 65_536 {
            return Err("disk_ops_in_flight_max must be between 1 and 65536");
        }
        if self.send_queue_messages_max == 0 || self.send_queue_messages_max > 65_536 {
            return Err("send_queue_messages_max must be between 1 and 65536");
        }
        if self.arena_bytes > 1 << 40 {
            return Err("arena_bytes must be at most 1 TiB");
        }
        Ok(())
    }
}
