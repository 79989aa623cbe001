//! Protocol versions, by which the releases N and N−1 work together
//! (docs/change/PROTOCOL-VERSIONS.md).
//!
//! One number covers messages, stored records and the state machine's behaviour (V1). A program
//! talks to peers in a [`VersionRange`], and a connection has the highest version that both ends
//! support. Data that is stored or passed on has the *cluster version*, which the Raft log sets
//! (V4, V5). Stored data of each earlier version stays readable (V7).

use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;
use std::sync::atomic::{AtomicU8, Ordering};

/// A version of all messages, stored records, and rules of the state machine. It rises by one in
/// each release that changes any of them. At most 127. 0 means "not known yet".
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(transparent)]
pub struct ProtocolVersion(pub u8);

impl ProtocolVersion {
    /// The oldest version of stored data that this program opens: that of release 0.1.0, for ever.
    /// Handshakes have it, too.
    pub const FIRST: Self = Self(1);
    /// The oldest version of peers that this program works with: that of the previous release.
    pub const OLDEST_PEER: Self = Self(2);
    /// This program's own version.
    pub const NEWEST: Self = Self(3);

    /// Checks that this program opens stored data of this version.
    ///
    /// # Errors
    /// The version is newer than [`Self::NEWEST`].
    pub fn check_stored(self) -> Result<Self, UnsupportedVersion> {
        if self <= Self::NEWEST { Ok(self) } else { Err(UnsupportedVersion(self)) }
    }

    /// Checks that this program works with a running program that uses this version.
    ///
    /// # Errors
    /// The version is newer than [`Self::NEWEST`], or older than [`Self::OLDEST_PEER`].
    pub fn check_supported(self) -> Result<Self, UnsupportedVersion> {
        if VersionRange::OWN.contains(self) { Ok(self) } else { Err(UnsupportedVersion(self)) }
    }
}

impl fmt::Display for ProtocolVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The protocol versions in which a program talks to its peers, including both ends.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct VersionRange {
    /// The version of the release before the program's.
    pub oldest: ProtocolVersion,
    /// The program's own version.
    pub newest: ProtocolVersion,
}

impl VersionRange {
    /// The range of this program.
    pub const OWN: Self =
        Self { oldest: ProtocolVersion::OLDEST_PEER, newest: ProtocolVersion::NEWEST };

    /// Whether a program with this range supports `version`.
    pub fn contains(self, version: ProtocolVersion) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }

    /// Returns the version of a connection between two programs: the highest that both support.
    /// `None`: their releases are two or more apart.
    pub fn highest_common(self, other: Self) -> Option<ProtocolVersion> {
        Some(self.newest.min(other.newest)).filter(|v| self.contains(*v) && other.contains(*v))
    }

    /// Explains why this program can't talk to a peer with this range, and what to do. The text
    /// continues a sentence whose subject is the peer.
    pub fn explain_mismatch(self) -> String {
        let older = if self.newest < Self::OWN.oldest { "it" } else { "this program" };
        format!(
            "supports {self}, and this program {}: upgrade {older}. Only neighbouring releases \
             work together (docs/run/UPGRADE.md)",
            Program::own()
        )
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "protocol version {}", self.newest),
            false => write!(f, "protocol versions {} to {}", self.oldest, self.newest),
        }
    }
}

/// The program that a server runs.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Program {
    /// The release, such as `0.1.0`. Only for people: no decision depends on it.
    pub release: String,
    /// The protocol versions that the program supports.
    pub versions: VersionRange,
}

impl Program {
    /// Describes this program.
    pub fn own() -> Self {
        Self { release: env!("CARGO_PKG_VERSION").to_owned(), versions: VersionRange::OWN }
    }

    /// Checks that a server with this program can be part of a cluster that has `cluster_version`.
    ///
    /// # Errors
    /// The text has both versions, and says what to do.
    pub fn check_fits_cluster(&self, cluster_version: ProtocolVersion) -> Result<(), String> {
        if self.versions.contains(cluster_version) {
            return Ok(());
        }
        let advice = advice_for_version(cluster_version, self.versions);
        Err(format!(
            "the cluster has protocol version {cluster_version}, but this program is {self}: {advice}"
        ))
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.release, self.versions)
    }
}

/// Says what to do about data or a cluster of version `found`, which is outside of `supported`.
fn advice_for_version(found: ProtocolVersion, supported: VersionRange) -> &'static str {
    match found > supported.newest {
        true => "run the newer release again. An upgrade that has finished can't be undone",
        false => "upgrade by one release at a time, and run `ebb upgrade finish` after each",
    }
}

/// Stored data or a cluster has a version that this program doesn't support. The text continues a
/// sentence whose subject is that data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "has protocol version {0}, but this program is {own}: {advice}",
    own = Program::own(),
    advice = advice_for_version(*.0, VersionRange::OWN)
)]
pub struct UnsupportedVersion(pub ProtocolVersion);

/// A [`ProtocolVersion`] that threads share. It starts at 0.
#[derive(Debug, Default)]
pub struct AtomicVersion(AtomicU8);

impl AtomicVersion {
    /// The present value.
    pub fn get(&self) -> ProtocolVersion {
        ProtocolVersion(self.0.load(Ordering::Acquire))
    }

    /// Sets the value, unless it is higher already.
    pub fn raise_to(&self, version: ProtocolVersion) {
        if version > self.get() {
            self.0.fetch_max(version.0, Ordering::AcqRel);
        }
    }

    /// Sets the value back to 0, for another cluster.
    pub fn reset(&self) {
        self.0.store(0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The range of the release with this protocol version.
    fn release(newest: u8) -> VersionRange {
        let oldest = ProtocolVersion((newest - 1).max(1));
        VersionRange { oldest, newest: ProtocolVersion(newest) }
    }

    #[test]
    fn only_neighbouring_releases_agree_on_a_version() {
        for (a, b) in (1..6u8).flat_map(|a| (1..6).map(move |b| (a, b))) {
            let expected = (a.abs_diff(b) <= 1).then_some(ProtocolVersion(a.min(b)));
            assert_eq!(release(a).highest_common(release(b)), expected, "{a} and {b}");
        }
    }

    #[test]
    fn a_refusal_names_both_versions_and_the_cure() {
        let program = Program { release: "0.3.0".into(), versions: release(3) };
        let refusal = |version| program.check_fits_cluster(ProtocolVersion(version)).err();
        assert_eq!((refusal(2), refusal(3)), (None, None));
        for (version, cure) in [(1, "one release at a time"), (4, "run the newer release")] {
            let text = refusal(version).expect("outside of the range");
            let both =
                format!("version {version}, but this program is 0.3.0 (protocol versions 2 to 3)");
            assert!(text.contains(&both) && text.contains(cure), "{text}");
        }
    }
}
