//! Delays the flush of files that are still being written (PROTOCOL R107). S3 has no append, so
//! each upload writes a whole object, and a versioned bucket keeps every one.
//!
//! - A file that is open for writing isn't flushed until it is closed.
//! - A file that is uploaded repeatedly gets a cooldown after each upload. The cooldown doubles
//!   each time.
//!
//! Neither delay exceeds `flush_after_max_ms`. Only the background flush loop observes them. They
//! don't delay `ebb flush`, a flush for a full data node, or the migration of a placement group.
//!
//! This module reads no clock: the caller passes the time. Cooldowns are only in memory, so a new
//! leader begins without any.
//!
//! **R107 A file that is still being written waits** *(it concerns cost, not safety)*. The flush
//! loop leaves out a file with an open handle that got a write grant, and a file whose pause after
//! its last store isn't over (`metaplane/src/flush/pace.rs`). Neither waits longer than
//! `flush_after_max_ms`, nor while a node is half full of dirty data. Retries, and all other causes
//! of a flush, don't wait, nor does a file that a later change pulls (R282). A file's size makes no
//! difference. One round of the loop takes only a share of each volume, and of each top-level
//! directory outside of volumes (`flush/round.rs`). *Prevents*: a synced file waits behind another
//! user's untar.

use crate::config::MetaServerTimings;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::UnixNanos;
use std::collections::HashMap;

/// Maximum number of files that have a recorded cooldown, the minimum time before their next upload
/// to S3. At the limit, half of the records are dropped, shortest cooldowns first.
const REUPLOAD_COOLDOWNS_MAX: usize = 100_000;

/// A file that has been dirty long enough to be flushed. [`UploadThrottle::should_delay`] decides
/// from these fields whether to postpone its upload anyway.
#[derive(Clone, Copy, Debug)]
pub(super) struct DirtyFile {
    pub(super) inode: InodeId,
    /// When the file became dirty.
    pub(super) dirtied_at: UnixNanos,
    /// A client has the file open for writing.
    pub(super) is_open_for_writing: bool,
    /// Whether the upload would overwrite an earlier version of this file in S3. False for a new or
    /// renamed file.
    pub(super) is_reupload: bool,
}

#[derive(Clone, Copy, Debug)]
struct ReuploadCooldown {
    started_at: UnixNanos,
    duration_ms: u64,
}

/// Limits how often a frequently changing file is uploaded to S3. Each file that was uploaded
/// repeatedly has a cooldown, during which its next upload waits.
#[derive(Debug, Default)]
pub(super) struct UploadThrottle {
    cooldowns: HashMap<InodeId, ReuploadCooldown>,
}

fn ms_between(from: UnixNanos, to: UnixNanos) -> u64 {
    // Use the absolute difference. If the clock was set back, the elapsed time would otherwise be
    // negative, and would postpone the file's upload for long.
    to.0.abs_diff(from.0) / 1_000_000
}

impl UploadThrottle {
    /// Whether the flush loop should postpone the file's upload, because the file is open for
    /// writing or was uploaded recently.
    pub(super) fn should_delay(
        &self,
        file: DirtyFile,
        now: UnixNanos,
        timings: &MetaServerTimings,
    ) -> bool {
        let cooldown = self.cooldowns.get(&file.inode).filter(|_| file.is_reupload);
        let is_paused = cooldown
            .is_some_and(|cooldown| ms_between(cooldown.started_at, now) < cooldown.duration_ms);
        (file.is_open_for_writing || is_paused)
            && ms_between(file.dirtied_at, now) < timings.flush_after_max_ms
    }

    /// Starts a cooldown after a file was uploaded to S3 again. The file's next upload waits until
    /// the cooldown ends.
    ///
    /// Each upload doubles the cooldown. Quiet periods shrink it: it is halved for each
    /// `flush_after_max_ms` that has passed since the last upload. So in the long run, a file is
    /// uploaded at most once per `flush_after_max_ms` on average.
    pub(super) fn start_cooldown_after_reupload(
        &mut self,
        inode: InodeId,
        now: UnixNanos,
        timings: &MetaServerTimings,
    ) {
        let (least, most) = (timings.flush_after_ms.max(1), timings.flush_after_max_ms.max(1));
        let last = self
            .cooldowns
            .get(&inode)
            .copied()
            .unwrap_or(ReuploadCooldown { started_at: now, duration_ms: least });
        let halvings = (ms_between(last.started_at, now) / most).min(63);
        let ms = (last.duration_ms.saturating_mul(2) >> halvings).max(least).min(most);
        if self.cooldowns.len() >= REUPLOAD_COOLDOWNS_MAX {
            let mut all: Vec<_> = self.cooldowns.drain().collect();
            all.sort_unstable_by_key(|(_, cooldown)| (cooldown.duration_ms, cooldown.started_at));
            self.cooldowns.extend(all.drain(REUPLOAD_COOLDOWNS_MAX / 2..));
        }
        self.cooldowns.insert(inode, ReuploadCooldown { started_at: now, duration_ms: ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 24 * 3_600;
    const FILE: InodeId = InodeId(7);

    fn at(second: i64) -> UnixNanos {
        UnixNanos(second * 1_000_000_000)
    }

    /// The seconds of a day at which the flush loop stores a file. Checks the limit of each wait.
    fn stores(is_open: impl Fn(i64) -> bool, changes: impl Fn(i64) -> bool) -> Vec<i64> {
        let (mut pace, timings) = (UploadThrottle::default(), MetaServerTimings::default());
        let (mut dirty, mut stores) = (None, Vec::new());
        for now in 0..DAY_S {
            dirty = dirty.or(changes(now).then_some(now));
            let Some(since) = dirty.filter(|since| now - since >= 5) else { continue };
            assert!(now - since <= 600, "dirty since {since}, at {now}");
            let (is_open, is_reupload) = (is_open(now), !stores.is_empty());
            let file = DirtyFile {
                inode: FILE,
                dirtied_at: at(since),
                is_open_for_writing: is_open,
                is_reupload,
            };
            if !pace.should_delay(file, at(now), &timings) {
                if is_reupload {
                    pace.start_cooldown_after_reupload(FILE, at(now), &timings);
                }
                dirty = None;
                stores.push(now);
            }
        }
        stores
    }

    #[test]
    fn a_file_that_is_written_once_is_stored_once_when_it_is_closed() {
        assert_eq!(stores(|now| now < 500, |now| now < 500), [500]);
        assert_eq!(stores(|now| now < 1, |now| now < 1), [5]);
        assert_eq!(stores(|now| now < 700, |now| now < 700), [600, 700]);
    }

    #[test]
    fn a_log_of_8_mib_costs_less_than_2_gib_a_day_however_it_is_written() {
        for every in [1, 4, 7, 30, 61, 299, 590, 601] {
            for (busy, quiet) in [(DAY_S, 0), (60, 600), (300, 610), (700, 1_300), (3_000, 5_000)] {
                for is_open in [false, true] {
                    let changes = |now| now % every == 0 && now % (busy + quiet) < busy;
                    let mib = 8 * stores(|_| is_open, changes).len();
                    assert!(mib < 2_048, "{mib} MiB: {every} {busy} {quiet} {is_open}");
                }
            }
        }
    }

    #[test]
    fn pauses_double_and_end_after_a_quiet_time() {
        let stored = stores(|_| false, |now| now < 2_000 || now == 20_000 || now == 20_010);
        assert_eq!(stored[..10], [5, 11, 21, 41, 81, 161, 321, 641, 1_241, 1_841]);
        assert_eq!(stored[10..], [2_441, 20_005, 20_015]);
    }

    #[test]
    fn a_new_name_ends_the_pause_and_many_other_files_do_not() {
        let (mut pace, timings) = (UploadThrottle::default(), MetaServerTimings::default());
        (0..5).for_each(|_| pace.start_cooldown_after_reupload(FILE, at(0), &timings));
        for other in 0..3 * REUPLOAD_COOLDOWNS_MAX as u64 {
            pace.start_cooldown_after_reupload(InodeId(100 + other), at(1), &timings);
            assert!(pace.cooldowns.len() <= REUPLOAD_COOLDOWNS_MAX);
        }
        let file = DirtyFile {
            inode: FILE,
            dirtied_at: at(1),
            is_open_for_writing: false,
            is_reupload: true,
        };
        assert!(pace.should_delay(file, at(100), &timings));
        assert!(!pace.should_delay(DirtyFile { is_reupload: false, ..file }, at(100), &timings));
    }
}
