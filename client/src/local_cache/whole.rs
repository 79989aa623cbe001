//! Whole files: verifies a file that has all its blocks, marks it, and hands it out (R273).
//!
//! `open/whole_file.rs` fetches the blocks. `file.rs` says what the mark is.

use super::claim::{CLAIM_WAIT, ClaimOutcome};
use super::directory::CacheDirectory;
use super::{CacheKey, LocalCache};
use ebb_rpc::host::run_blocking;
use futures::{StreamExt, stream};
use rustix::fs::{self, FlockOperation};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A whole file is fetched and verified in parts of this size.
pub(crate) const PART_BYTES: u64 = 1 << 20;
/// Maximum number of parts of one file that are verified at the same time.
const PARTS_IN_VERIFICATION_MAX: usize = 4;
/// A client that waits for another's verification expects at least this many bytes a second.
const VERIFIED_BYTES_PER_SECOND_MIN: u64 = 128 << 20;

/// A read-only descriptor of a file in the local cache, which has exactly the bytes of one object.
/// They were verified in this boot, and never change.
///
/// The file isn't evicted while the descriptor, a duplicate or a mapping of it exists.
pub type WholeFile = File;

impl CacheKey {
    /// The ranges of the object's parts, in order.
    pub(crate) fn parts(self) -> impl Iterator<Item = Range<u64>> + Send {
        let starts = (0..self.size).step_by(PART_BYTES as usize);
        starts.map(move |start| start..self.size.min(start + PART_BYTES))
    }
}

impl LocalCache {
    /// Returns the key's file, if it is whole.
    pub(crate) async fn whole_file(self: &Arc<Self>, key: CacheKey) -> Option<WholeFile> {
        let open = move |_: &Self, directory: &CacheDirectory| {
            let file = directory.open_to_read(key).ok().filter(|file| file.is_whole)?.buffered;
            fs::flock(&file, FlockOperation::NonBlockingLockShared).ok()?;
            let _ = fs::fadvise(&file, 0, None, fs::Advice::Normal);
            Some(file)
        };
        if key.can_be_whole() { self.inline_or_on_thread(open).await? } else { None }
    }

    /// Syncs the key's file, reads it back, and marks it as whole if all blocks are intact.
    /// Otherwise the parts with damage count as missing from now on.
    pub(crate) async fn verify_and_mark(self: &Arc<Self>, key: CacheKey) -> io::Result<()> {
        let is_whole = move |_: &Self, directory: &CacheDirectory| {
            directory.open_to_read(key).is_ok_and(|file| file.is_whole)
        };
        // The byte after the object's end stands for its verification.
        let wait = CLAIM_WAIT * (1 + key.size / VERIFIED_BYTES_PER_SECOND_MIN) as u32;
        let outcome = self.claim(key, key.size..key.size + 1, wait, is_whole).await;
        let ClaimOutcome::ToDo(_claim) = outcome else { return Ok(()) };
        let cache = Arc::clone(self);
        let sync = move || {
            let directory = cache.open_directory()?;
            let file = directory.open_to_verify(key)?;
            // A write from now on makes this mark invalid.
            let mark = file.mark_for(&directory.boot_id)?;
            file.buffered.sync_data()?;
            // The bytes must come from the disk, for this check and for later readers.
            fs::fadvise(&file.buffered, 0, None, fs::Advice::DontNeed)?;
            io::Result::Ok((Arc::new(file), mark))
        };
        let (file, mark) = match run_blocking(sync).await? {
            // The cache was cleared meanwhile.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            synced => synced?,
        };
        let (verified, buffers) = (Arc::clone(&file), self.buffers.clone());
        let verify = move |part: Range<u64>| {
            let (file, buffers) = (Arc::clone(&verified), buffers.clone());
            async move { run_blocking(move || file.verify_or_forget(&part, &buffers)).await? }
        };
        let mut results =
            stream::iter(key.parts()).map(verify).buffered(PARTS_IN_VERIFICATION_MAX).boxed();
        let mut is_intact = true;
        while let Some(is_part_intact) = results.next().await {
            is_intact &= is_part_intact?;
        }
        if is_intact {
            run_blocking(move || file.write_mark(&mark)).await??;
            self.state.lock().stats.whole_files += 1;
        }
        self.close_file(key);
        Ok(())
    }
}
