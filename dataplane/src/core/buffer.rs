//! The trait for the core's I/O buffers. In production they come from the arena that is registered
//! with io_uring; tests use plain memory.

/// An I/O buffer that is aligned to a 4 KiB block. Like a `Vec<u8>`, a buffer owns its memory.
pub trait Buffer: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the whole buffer for reading.
    fn bytes(&self) -> &[u8];
    /// Returns the whole buffer for writing.
    fn bytes_mut(&mut self) -> &mut [u8];
}

impl Buffer for ebb_ring::Buf {
    fn bytes(&self) -> &[u8] {
        self
    }
    fn bytes_mut(&mut self) -> &mut [u8] {
        self
    }
}

impl Buffer for ebb_store::AlignedBuf {
    fn bytes(&self) -> &[u8] {
        self
    }
    fn bytes_mut(&mut self) -> &mut [u8] {
        self
    }
}
