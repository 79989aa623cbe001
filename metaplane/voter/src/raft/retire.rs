//! Retires old protocol versions from the log (docs/change/PROTOCOL-VERSIONS.md, V6), so that a
//! later release can delete their branches of `apply`.
//!
//! What counts is the cluster version in which an entry is *applied*, not its encoding. An entry
//! that was proposed before a raise, and logged after it, is applied in the new version.
//!
//! After a raise each voter does this by itself, whatever its role:
//!
//! 1. `state.rs` applies the raise, or installs a snapshot that includes it. [`AppliedVersions`]
//!    notes where the new version starts in the log.
//! 2. `compaction.rs` builds a snapshot, and purges the log up to there. It keeps none of these
//!    entries for a follower: one that lacks them gets the snapshot. The voters of one server
//!    build these snapshots in [`SnapshotTurns`].
//! 3. When the purge is durable, [`LogRetirement`] writes the version into `voter.json`. A voter
//!    that restarts before that begins again.
//!
//! Purged entries may stay in a segment file. They are still decoded at a start, but never applied
//! or sent.
//!
//! A program refuses an older log in two places. [`find_too_old_log`] reads `voter.json`, before a
//! server changes any file. [`AppliedVersions::admit`] stops a voter before it applies an entry,
//! because a new voter may get its entries from a leader that hasn't purged yet.

use super::Proposal;
use super::identity::{IdentityFile, VoterIdentity};
use super::log::LogStore;
use ebb_dataplane_protocol::{Program, ProtocolVersion};
use std::io;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// A log has entries of a protocol version that this program can't apply any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the metadata log has entries of protocol version {log_version}, but this program ({own}) \
     applies only version {oldest} and later. Run release {next} first, finish that upgrade, and \
     wait until this server has purged its log. If it doesn't, because it has left this shard, \
     replace the server (docs/run/UPGRADE.md)",
    own = Program::own().release,
    next = self.release_to_run()
)]
pub struct LogTooOld {
    /// The cluster version in which the log's oldest entries must be applied.
    pub log_version: ProtocolVersion,
    /// The oldest version that the program applies.
    pub oldest: ProtocolVersion,
}

impl LogTooOld {
    /// The release that applies the log, and can raise its version.
    fn release_to_run(self) -> &'static str {
        ProtocolVersion(self.log_version.0.saturating_add(1)).first_release()
    }
}

/// Looks for a log that is older than `oldest` among the voters of one server, one for each shard.
/// Returns that voter's position in `voters`.
///
/// Two kinds of voters pass, although they have purged nothing:
/// - A voter that has heard of no cluster version has no entries.
/// - A voter that has missed a raise which another voter of its server has seen. Usually it has
///   left its shard, so it would never purge. If it returns, it gets a snapshot.
pub fn find_too_old_log(
    voters: &[VoterIdentity],
    oldest: ProtocolVersion,
) -> Option<(usize, LogTooOld)> {
    let has_seen_raise = |voter: &VoterIdentity| voter.cluster_version >= oldest;
    let has_server_seen_raise = voters.iter().any(has_seen_raise);
    let is_too_old = |voter: &VoterIdentity| {
        let is_empty = voter.cluster_version < ProtocolVersion::FIRST;
        let is_left_behind = has_server_seen_raise && !has_seen_raise(voter);
        voter.log_version < oldest && !is_empty && !is_left_behind
    };
    let position = voters.iter().position(is_too_old)?;
    Some((position, LogTooOld { log_version: voters[position].log_version, oldest }))
}

/// Where a cluster version starts in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionStart {
    pub(crate) version: ProtocolVersion,
    /// No entry from this index on needs an older version. Earlier ones may.
    pub(crate) log_index: u64,
}

/// Follows the cluster version through the entries that the state machine applies.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppliedVersions {
    oldest: ProtocolVersion,
    current: VersionStart,
    /// Whether the log so far may have an entry that depends on the cluster version. A new cluster
    /// raises its version before the first one, so it has nothing to purge.
    has_dependent_entry: bool,
}

impl AppliedVersions {
    /// Begins before the first entry of a log. `oldest` is the oldest version that may be applied.
    pub(super) fn new(oldest: ProtocolVersion) -> Self {
        let current = VersionStart { version: ProtocolVersion::FIRST, log_index: 0 };
        Self { oldest, current, has_dependent_entry: false }
    }

    /// The state's cluster version, and its start.
    pub(super) fn current(&self) -> VersionStart {
        self.current
    }

    /// Continues after a state from the disk or from a snapshot, which has `version` and all
    /// entries before `next_index`. Any of these may have been the raise.
    pub(super) fn skip_to(&mut self, version: ProtocolVersion, next_index: u64) {
        self.has_dependent_entry |= next_index > 0;
        self.raise_to(version, next_index);
    }

    /// Takes note of the entry at `log_index`, which is about to be applied.
    ///
    /// # Errors
    /// This program would apply the entry differently than the voters before it.
    pub(super) fn admit(&mut self, proposal: &Proposal, log_index: u64) -> Result<(), LogTooOld> {
        if proposal.entry().depends_on_cluster_version() {
            if self.current.version < self.oldest {
                return Err(LogTooOld { log_version: self.current.version, oldest: self.oldest });
            }
            self.has_dependent_entry = true;
        }
        // An entry that raises the version is encoded in the new one.
        self.raise_to(proposal.version(), log_index + 1);
        Ok(())
    }

    fn raise_to(&mut self, version: ProtocolVersion, next_index: u64) {
        if version > self.current.version {
            let log_index = if self.has_dependent_entry { next_index } else { 0 };
            self.current = VersionStart { version, log_index };
        }
    }
}

/// Lets the voters on one disk build their snapshots after a raise one at a time. Each checks only
/// the space for its own snapshot, so together they could fill the disk. Clones share the turn.
#[derive(Clone, Debug, Default)]
pub struct SnapshotTurns(Arc<Mutex<()>>);

/// The turn lasts until this is dropped.
pub(super) type SnapshotTurn = OwnedMutexGuard<()>;

impl SnapshotTurns {
    /// Takes the turn, unless another voter has it.
    pub(super) fn try_take(&self) -> Option<SnapshotTurn> {
        Arc::clone(&self.0).try_lock_owned().ok()
    }
}

/// Knows which versions the log is rid of, and records that in `voter.json`.
pub(crate) struct LogRetirement {
    identity_file: Arc<IdentityFile>,
    log: LogStore,
    /// The log has no entries of versions before this one.
    log_version: ProtocolVersion,
    pub(super) snapshot_turns: SnapshotTurns,
}

impl LogRetirement {
    /// `log_version` is the lower one of the versions in `voter.json` and in the opened state.
    pub(crate) fn new(
        identity_file: Arc<IdentityFile>,
        log: LogStore,
        log_version: ProtocolVersion,
        snapshot_turns: SnapshotTurns,
    ) -> Self {
        Self { identity_file, log, log_version, snapshot_turns }
    }

    /// Returns the index before which the log must be purged, or 0. `current` is the state's.
    pub(super) fn old_entries_end(&self, current: VersionStart) -> u64 {
        if current.version > self.log_version { current.log_index } else { 0 }
    }

    /// Records the state's version as that of the log, if all entries before its start are purged.
    /// Raft must have handed the purge up to `first_unpurged_index` to the log.
    pub(super) async fn record_if_purged(
        &mut self,
        current: VersionStart,
        first_unpurged_index: u64,
    ) -> io::Result<()> {
        if current.version <= self.log_version || first_unpurged_index < current.log_index {
            return Ok(());
        }
        // A purge isn't durable at once. A crash must not bring back entries that the file denies.
        self.log.flush().await?;
        self.identity_file.raise_log_version(current.version).await.map_err(io::Error::other)?;
        self.log_version = current.version;
        tracing::info!(version = %current.version, "the log has no entries of older versions");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_metaplane_protocol::{Command, LogEntry, UnixNanos};

    const V1: ProtocolVersion = ProtocolVersion(1);
    const V2: ProtocolVersion = ProtocolVersion(2);
    const RAISE: Command = Command::RaiseClusterVersion(V2);
    const HOLD: Command = Command::HoldUpgrade(true);
    const RESIZE: Command = Command::Resize(1);

    /// Admits entries from index 0 on, which a leader has proposed in version 1. Returns the index
    /// at which version 2 starts.
    fn start_of_version_2(oldest: ProtocolVersion, log: &[&[Command]]) -> Result<u64, LogTooOld> {
        let mut versions = AppliedVersions::new(oldest);
        for (index, commands) in (0..).zip(log) {
            let entry = LogEntry { leader_time: UnixNanos(0), commands: commands.to_vec() };
            versions.admit(&Proposal::new(entry, V1), index)?;
        }
        assert_eq!(versions.current().version, V2);
        Ok(versions.current().log_index)
    }

    #[test]
    fn a_version_starts_after_its_first_raise_with_any_encoding_of_later_entries() {
        assert_eq!(start_of_version_2(V1, &[&[RESIZE], &[RAISE], &[RESIZE], &[RAISE]]), Ok(2));
        assert_eq!(start_of_version_2(V1, &[&[RESIZE, RAISE]]), Ok(1));
    }

    #[test]
    fn only_the_birth_of_a_cluster_is_applied_in_a_retired_version() {
        assert_eq!(start_of_version_2(V2, &[&[HOLD], &[RAISE], &[RESIZE]]), Ok(0));
        let too_old = Err(LogTooOld { log_version: V1, oldest: V2 });
        assert_eq!(start_of_version_2(V2, &[&[RESIZE], &[RAISE]]), too_old);
        assert_eq!(start_of_version_2(V2, &[&[RESIZE, RAISE]]), too_old);
    }

    #[test]
    fn a_server_is_refused_for_each_old_log_except_those_of_shards_that_it_has_left() {
        // Each voter is given as its cluster version and its log version.
        let refused = |voters: &[(u8, u8)]| {
            let voter = |&(cluster_version, log_version): &(u8, u8)| VoterIdentity {
                id: 1,
                store: String::new(),
                joined: true,
                cluster_version: ProtocolVersion(cluster_version),
                log_version: ProtocolVersion(log_version),
            };
            find_too_old_log(&Vec::from_iter(voters.iter().map(voter)), V2).map(|found| found.0)
        };
        assert_eq!(refused(&[(0, 1), (1, 1)]), Some(1), "no raise");
        assert_eq!(refused(&[(2, 2), (2, 1)]), Some(1), "no purge");
        assert_eq!(refused(&[(1, 1), (2, 2), (0, 1)]), None, "left, purged, never joined");
        assert_eq!(refused(&[(0, 1)]), None, "a new server");
    }
}
