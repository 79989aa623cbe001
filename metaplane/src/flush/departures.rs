//! The dirty inodes that a rename waits to take to another metadata shard (PROTOCOL R64).
//!
//! An inode leaves its shard only between two flushes. So no flush of a departing inode begins, and
//! its multipart upload gives way: that upload may take hours, and is for the old name.

use ebb_dataplane_protocol::InodeId;
use ebb_rpc::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long an inode counts as departing after its rename's last attempt. This outlasts the pause
/// before a client's retry.
const DEPARTURE_TTL: Duration = Duration::from_secs(2);
/// How long a rename waits for a multipart upload before that upload is given up.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(2);
/// How often a multipart upload checks whether it must give way.
const GIVE_WAY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
struct Departure {
    first_attempt_at: Instant,
    last_attempt_at: Instant,
}

impl Departure {
    fn is_current(&self) -> bool {
        self.last_attempt_at.elapsed() < DEPARTURE_TTL
    }
}

/// The departing inodes of one shard. Has only inodes that were dirty at a rename's attempt.
#[derive(Debug, Default)]
pub(crate) struct Departures(Mutex<BTreeMap<InodeId, Departure>>);

impl Departures {
    /// Records that a rename of these inodes has to wait for a flush.
    pub(crate) fn record_attempt(&self, inodes: &[InodeId]) {
        let mut departures = self.0.lock();
        departures.retain(|_, departure| departure.is_current());
        let now = Instant::now();
        for inode in inodes {
            let new = Departure { first_attempt_at: now, last_attempt_at: now };
            departures.entry(*inode).or_insert(new).last_attempt_at = now;
        }
    }

    /// Records that the rename of these inodes waits for no flush any more.
    pub(crate) fn forget(&self, inodes: &[InodeId]) {
        let mut departures = self.0.lock();
        for inode in inodes {
            departures.remove(inode);
        }
    }

    pub(super) fn contains(&self, inode: InodeId) -> bool {
        self.0.lock().get(&inode).is_some_and(Departure::is_current)
    }

    /// Returns when a rename has waited too long for the upload of `inode`.
    pub(super) async fn wait_until_upload_must_give_way(&self, inode: InodeId) {
        let is_overdue =
            |d: &Departure| d.is_current() && d.first_attempt_at.elapsed() >= UPLOAD_WAIT_MAX;
        while !self.0.lock().get(&inode).is_some_and(is_overdue) {
            tokio::time::sleep(GIVE_WAY_CHECK_INTERVAL).await;
        }
    }
}
