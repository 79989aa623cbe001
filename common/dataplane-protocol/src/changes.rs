//! What each protocol version has changed in the behaviour of a cluster
//! (docs/change/PROTOCOL-VERSIONS.md, V6).
//!
//! Code never compares a version with a number. It asks [`ProtocolVersion::has`] for one of these
//! names, and the tidy test checks that. A name that `apply` tests stays for ever, because a stored
//! log may have entries from before the change.

use crate::ProtocolVersion;

/// A change of behaviour that holds from one cluster version on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolChange {
    /// A node can't register with fewer cores than its placement groups use.
    NodeWithLostCoreIsRefused,
    /// A node that restarts without groups joins again (R285).
    RestartedNodeRejoins,
    /// The state records the order in which changes must reach the bucket.
    OrderIsRecorded,
    /// A key that waits for its delete names the inode whose object has left it.
    OldKeyNamesItsInode,
    /// A write grant names its file's volume.
    GrantNamesVolume,
    /// An append waits until the nodes have said where an ended session's writes end (R71).
    AppendWaitsForFence,
    /// A live session may replace a staged file whose node is silent.
    LiveSessionReplacesStagedFile,
    /// A rename may ask to keep a target that has unflushed writes (R261).
    RenameKeepsWrittenTarget,
    /// A spilled file counts as one with unflushed writes (R261).
    SpilledFileIsUnflushed,
    /// A revert leaves a file alone whose only object has a temporary key.
    RevertKeepsSpilledFile,
    /// The objects of a hard link are one file in a view, too.
    ViewHasHardLinks,
    /// A changed object of a read-only bucket leaves its hard link.
    ReadOnlyObjectLeavesHardLink,
    /// An empty, closed file survives the loss of a node.
    AbandonKeepsEmptyFile,
    /// A file that has lost writes gets a new mtime, and the queued changes of the old inode.
    AbandonPairsOldAndNewInode,
    /// The log records that another cluster has taken the first bucket.
    BucketLossIsLogged,
    /// A cluster signs each user table that it writes.
    UserTableIsSigned,
    /// A dump may be loaded over names that the cluster has imported from its bucket by itself.
    LoadReplacesImportedNames,
    /// A file's attributes say whether a failed write has left a gap in it (R291).
    InodeShowsGaps,
    /// The state records the order of closes, deletes wait for their whole bucket, and the removal
    /// of an unstored file is deferred (R280, R281, R294).
    OrderFollowsCloses,
    /// A new cluster's root gets extended attributes, and a renamed file joins its other names
    /// (R58).
    NewClusterHasSameTree,
    /// A new file that is given up goes back to the object at its key (R24).
    AbandonAdoptsObjectAtKey,
    /// A listed prefix takes the name of another tool's empty object, and clients may ask for the
    /// keys that no path shows (R77).
    FolderWinsOverEmptyObject,
    /// The configuration of an added bucket may have a profile, and Requester Pays.
    BucketHasProfile,
    /// Data nodes report first reads, and fetch for opens and for the prefetcher (R296, R297).
    LeaderPrefetches,
    /// Automatic sizing keeps the last data node of one machine, unless an operator has asked for a
    /// minimum of 0. An earlier version can't store that request.
    LastLocalNodeStays,
    /// Each client may ask for the URL of the first bucket.
    ClientsLearnBucketUrl,
    /// A repair corrects a root whose link count is 0, instead of removing it.
    RepairKeepsRoot,
}

impl ProtocolChange {
    /// The first version that has the change.
    const fn since(self) -> ProtocolVersion {
        match self {
            Self::NodeWithLostCoreIsRefused
            | Self::RestartedNodeRejoins
            | Self::OrderIsRecorded
            | Self::OldKeyNamesItsInode
            | Self::GrantNamesVolume
            | Self::AppendWaitsForFence
            | Self::LiveSessionReplacesStagedFile
            | Self::RenameKeepsWrittenTarget
            | Self::SpilledFileIsUnflushed
            | Self::RevertKeepsSpilledFile
            | Self::ViewHasHardLinks
            | Self::ReadOnlyObjectLeavesHardLink
            | Self::AbandonKeepsEmptyFile
            | Self::AbandonPairsOldAndNewInode
            | Self::BucketLossIsLogged
            | Self::UserTableIsSigned => ProtocolVersion(2),
            Self::LoadReplacesImportedNames
            | Self::InodeShowsGaps
            | Self::OrderFollowsCloses
            | Self::NewClusterHasSameTree
            | Self::AbandonAdoptsObjectAtKey
            | Self::BucketHasProfile
            | Self::LeaderPrefetches
            | Self::LastLocalNodeStays
            | Self::ClientsLearnBucketUrl
            | Self::RepairKeepsRoot
            | Self::FolderWinsOverEmptyObject => ProtocolVersion(3),
        }
    }

    /// Whether the early form of version 2 has the change, too (V9).
    pub fn is_in_early_form(self) -> bool {
        self == Self::NodeWithLostCoreIsRefused
    }
}

impl ProtocolVersion {
    /// The version that has two forms: an early one, and that of release 0.2.0 (V9).
    pub const WITH_EARLY_FORM: Self = Self(2);
    /// The first version whose number tells it from the early form.
    pub const AFTER_EARLY_FORM: Self = Self(3);

    /// Whether this version has `change`.
    pub fn has(self, change: ProtocolChange) -> bool {
        self >= change.since()
    }
}
