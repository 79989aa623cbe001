//! Added buckets: their entries in the user table, and the calls that add, list and remove them
//! (docs/change/rules/13-borders.md).

use ebb_dataplane_protocol::{BucketId, InodeId};
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of buckets that a cluster has beside its first one.
pub const ADDED_BUCKETS_MAX: usize = 64;

/// A bucket whose objects are the content of a top-level directory.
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
pub struct AddedBucket {
    /// A random number. A bucket that is removed and added again gets a new one.
    pub id: BucketId,
    /// The name of the top-level directory.
    pub directory: String,
    /// The bucket's `ebb_bucket::BucketConfig`, as JSON. It has no secret (R244).
    pub config_json: String,
    /// Whether the configuration forbids changes.
    pub is_read_only: bool,
    /// The length of the configuration's key prefix.
    pub prefix_bytes: u32,
    /// Set if the entry was read from a user table without a valid signature. The bucket then gets
    /// no request until an operator adds it again (R244).
    pub is_unverified: bool,
}

/// How far a bucket is added or removed, in the metadata shard that has its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum BucketPhase {
    /// The directory is reserved, and the user table doesn't have the bucket yet.
    Adding,
    /// The bucket is in use.
    Serving,
    /// A removal waits for flushes. Only files that are open for writing may change.
    Draining,
    /// A removal drops the inodes. It can't be undone any more.
    Forgetting,
    /// The shard has no inode and no key of the bucket. The user table may still have it.
    Forgotten,
}

/// The steps by which a metadata shard adds or removes a bucket. Each may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum BucketCommand {
    /// Reserves the bucket's directory, which must be empty or missing (R241).
    Reserve(AddedBucket),
    /// Begins or continues a removal (R242). Does nothing after the phase `Draining`.
    Drain(BucketId),
    /// Takes back `Drain`, if the bucket is still in that phase.
    Resume(BucketId),
    /// Drops some of the bucket's inodes and keys, without any delete in the bucket.
    Forget {
        /// The bucket that is being removed.
        bucket: BucketId,
        /// Files of the bucket that have no name, and so aren't found from its directory.
        unlinked_files: Vec<InodeId>,
        /// Whether to drop changes that the bucket doesn't have. Otherwise they stop the command.
        gives_up_changes: bool,
    },
}

/// An operator's request about added buckets.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum BucketCall {
    /// Adds a bucket. Reply: its status, once it serves.
    Add {
        /// The name of a top-level directory that is empty or missing.
        directory: String,
        /// The bucket's `ebb_bucket::BucketConfig`, as JSON.
        config_json: String,
        /// Whether to take the bucket from another cluster that hasn't shut down.
        steals: bool,
    },
    /// Works on a bucket's removal for about a second. Reply: the bucket's status, or none when it
    /// is gone. If these calls stop, a removal that is still draining is undone.
    Remove {
        /// The bucket's directory.
        directory: String,
        /// Whether to drop the changes that the bucket doesn't have.
        gives_up_changes: bool,
    },
    /// Reply: the status of each bucket, the first one first.
    List,
}

/// What `ebb bucket list` shows of a bucket.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct BucketStatus {
    /// The bucket's id. `None`: the first bucket.
    #[serde(serialize_with = "serialize_id")]
    pub id: Option<BucketId>,
    /// The name of the top-level directory; empty for the first bucket.
    pub directory: String,
    /// The bucket's URL, with its prefix.
    pub url: String,
    /// The bucket's `ebb_bucket::BucketConfig` as JSON, without any access key.
    #[serde(skip)]
    pub config_json: String,
    /// Whether nothing is written to the bucket.
    pub read_only: bool,
    /// The time by the store's clock in ms since 1970, if the bucket is written to and keeps
    /// versions.
    #[serde(skip)]
    pub versioned_time_ms: Option<u64>,
    /// Whether the bucket works.
    pub state: BucketState,
    /// The number of files and directories with changes that the bucket lacks. The count stops at
    /// [`Self::DIRTY_INODES_COUNTED_MAX`] in each metadata shard.
    pub dirty_inodes: u64,
    /// The sum of these files' sizes.
    pub dirty_bytes: u64,
    /// During a removal: whether a file that nobody writes is being uploaded, without a failure.
    #[serde(skip)]
    pub is_uploading: bool,
    /// Why the bucket isn't ready, and what to do.
    pub error: Option<String>,
    /// What the store or the credentials lack, and keys that the directory hides.
    pub warnings: Vec<String>,
    /// During a removal: some of the paths that it waits for, each with the reason.
    pub waits_for: Vec<(String, String)>,
}

impl BucketStatus {
    /// See [`Self::dirty_inodes`].
    pub const DIRTY_INODES_COUNTED_MAX: usize = 100_000;

    /// The id as `ebb bucket list --json` and the metrics show it. Metrics have no paths.
    pub fn id_text(&self) -> String {
        format_id(self.id)
    }
}

fn format_id(id: Option<BucketId>) -> String {
    id.map_or_else(|| "first".to_owned(), |id| format!("{:016x}", id.0))
}

fn serialize_id<S: serde::Serializer>(id: &Option<BucketId>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&format_id(*id))
}

/// The state of a bucket, as users see it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
#[serde(rename_all = "snake_case")]
pub enum BucketState {
    /// The bucket answers.
    #[default]
    Ready,
    /// The leader is still testing the bucket, or taking it over.
    Starting,
    /// The bucket's last requests have failed.
    Failing,
    /// The cluster may not use the bucket: another cluster has it, or its entry is unverified.
    Closed,
    /// `ebb bucket add` is running, or was interrupted.
    Adding,
    /// `ebb bucket remove` is running, or was interrupted.
    Removing,
}

impl BucketState {
    /// The word that `ebb bucket list` shows.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Failing => "failing",
            Self::Closed => "closed",
            Self::Adding => "adding",
            Self::Removing => "removing",
        }
    }
}
