//! `ebb-store`: the on-device store of one data node core: format, index, allocator, journal,
//! checkpoint and recovery. The store has no clock, randomness or threads. Once it is open, it does
//! no I/O: it tells its caller what to write.
//!
//! # The path of a write
//!
//! 1. `begin_write` (`write.rs`) checks that the write's generation is still writable
//!    (`control.rs`), and that the write is not a retry (`window.rs`). It takes blocks from
//!    `alloc.rs`. The caller writes the data.
//! 2. `commit_write` queues a record (`record.rs`) for the next batch of `journal.rs`. Up to 32 KiB
//!    of data go into the journal with the record: this is *in-journal data*.
//! 3. The caller gets the journal batch from `take_journal_batch` (`store.rs`), syncs the data if
//!    the batch asks for it, and writes the batch with `RWF_DSYNC`. One batch is in flight at a
//!    time.
//! 4. `apply_durable_batch` applies the records in order (`apply.rs`) to the index (`index.rs`,
//!    `index_chunks.rs`), and reports which records are now durable. Only then does `read.rs` see
//!    the write, and only then may the caller acknowledge the write (I1).
//! 5. Later `checkpoint.rs` moves in-journal data to data blocks, saves the index (`capture.rs`)
//!    and updates the superblock (`superblock.rs`). After a crash, `recovery.rs` replays the
//!    journal from that checkpoint on.
//!
//! Control operations, such as a truncate or the start of a flush, begin at step 2: they append
//! their record at once.
//!
//! The checks that refuse a write (outdated write generation, frozen placement group, duplicate)
//! take every *appended* record into account. Reads and everything that is reported or read for a
//! flush see only what is *durable*.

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
#[cfg(feature = "testing")]
pub mod hostile;
mod index;
mod index_chunks;
mod invariants;
mod journal;
mod kept;
mod memory;
mod parking;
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
pub use recovery::{format_device, plan_format_writes, read_store_identity};
pub use replica::{ChunkBackfillPlan, StagedBackfillBlocks};
pub use store::Store;
pub use types::*;
pub use unwritten::ZeroFillProgress;
pub use verify::{BadBlock, CleanExtent, DeviceCheckReport, list_clean_extents, verify};

/// CRC-32C of a block of zeros.
pub const fn zero_block_crc() -> u32 {
    0x98f9_4189
}

#[test]
fn the_checksum_of_zeros_is_right() {
    assert_eq!(zero_block_crc(), ebb_dataplane_protocol::crc32c(&[0; types::BLOCK_SIZE]));
}
