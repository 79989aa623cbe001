//! `ebb-store`: one core's on-disk store: format, index, allocator, journal, checkpoint, recovery.
//! The store has no clock, randomness or threads, and does no I/O: it tells its caller what to
//! write.
//!
//! # Life of a mutation
//! `begin_write` → the caller's I/O → `commit_write` appends a record to the open batch →
//! `take_batch` → (one fdatasync if asked) one `RWF_DSYNC` write → `batch_durable` applies the
//! records in order and returns their tickets. Only then reads see the mutations, and only then the
//! caller may acknowledge them (I1). Control mutations append their record at once. One batch is in
//! flight at a time.
//!
//! Refusals (floors, freezes, windows) take every *appended* record into account. Reads, replies to
//! seals and reads for a flush see only what is *durable*.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod alloc;
mod apply;
mod cache;
mod capture;
mod census;
mod checkpoint;
mod codec;
mod control;
pub mod device;
pub mod error;
mod evicted;
mod extent;
pub mod geometry;
mod ghost;
#[cfg(feature = "testing")]
pub mod hostile;
mod index;
mod journal;
mod memory;
mod read;
mod record;
mod recovery;
mod remnant;
mod replica;
mod store;
mod superblock;
pub mod types;
mod unwritten;
pub mod verify;
mod window;
mod write;

pub use device::{AlignedBuf, DeviceWrite, OpenDevice};
pub use error::*;
pub use geometry::{Geometry, Identity};
pub use read::{ScrubAt, ScrubPiece};
pub use recovery::{format, format_device, identify};
pub use replica::{ChunkCopy, Staged};
pub use store::{MEMORY_BYTES_DEFAULT, Store};
pub use types::*;
pub use unwritten::Unwritten;
pub use verify::{BadBlock, Report, verify};

/// CRC-32C of a block of zeros.
pub const fn zero_block_crc() -> u32 {
    0x98f9_4189
}

#[test]
fn the_checksum_of_zeros_is_right() {
    assert_eq!(zero_block_crc(), ebb_dataplane_protocol::crc32c(&[0; types::BLOCK]));
}
