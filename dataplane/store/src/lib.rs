//! `ebb-store`: one core's on-disk store: format, index, allocator, journal, checkpoint, recovery.
//! The store has no clock, randomness or threads, and does no I/O: it tells its caller what to
//! write.
//!
//! # The path of a write
//!
//! 1. `write.rs` checks the write against the minimum generation (`control.rs`) and the session's
//!    deduplication window (`window.rs`), and takes blocks from `alloc.rs` (`begin_write`). The
//!    caller writes the data.
//! 2. `commit_write` appends a record (`record.rs`) to the open batch of `journal.rs`. Up to 32 KiB
//!    of data go into the journal with the record: this is *in-journal data*.
//! 3. The caller gets the batch from `store.rs` (`take_batch`), syncs the data if asked, and writes
//!    the batch with `RWF_DSYNC`. One batch is in flight at a time.
//! 4. In `apply_durable_batch`, `apply.rs` applies the records in order to `index.rs`, and their tickets
//!    are returned. Only then does `read.rs` see the write, and only then may the caller
//!    acknowledge it (I1).
//! 5. Later `checkpoint.rs` moves in-journal data to data blocks, saves the index (`capture.rs`)
//!    and updates `superblock.rs`. After a crash, `recovery.rs` replays the journal from there.
//!
//! Control mutations, such as seals and truncates, begin at step 2: they append their record at
//! once.
//!
//! Checks that refuse a write (minimum write generation, frozen placement group, duplicate) take
//! every *appended* record into account. Reads, replies to seals and reads for a flush see only
//! what is *durable*.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod alloc;
mod apply;
mod cache;
mod capture;
mod checkpoint;
mod codec;
mod control;
pub mod device;
pub mod error;
mod evicted;
mod extent;
pub mod geometry;
mod ghost;
mod handover_cache;
#[cfg(feature = "testing")]
pub mod hostile;
mod index;
mod journal;
mod memory;
mod read;
mod record;
mod recovery;
mod replica;
mod store;
mod superblock;
pub mod types;
mod unwritten;
mod usage_scan;
pub mod verify;
mod window;
mod write;

pub use device::{AlignedBuf, BlockingDeviceIo, DeviceWrite};
pub use error::*;
pub use geometry::{Geometry, StoreIdentity};
pub use read::{ScrubPosition, ScrubReadPlan};
pub use recovery::{format, format_device, read_store_identity};
pub use replica::{ChunkBackfillPlan, StagedBackfillBlocks};
pub use store::{INDEX_MEMORY_BYTES_DEFAULT, Store};
pub use types::*;
pub use unwritten::ZeroFillProgress;
pub use verify::{BadBlock, DeviceCheckReport, verify};

/// CRC-32C of a block of zeros.
pub const fn zero_block_crc() -> u32 {
    0x98f9_4189
}

#[test]
fn the_checksum_of_zeros_is_right() {
    assert_eq!(zero_block_crc(), ebb_dataplane_protocol::crc32c(&[0; types::BLOCK_SIZE]));
}
