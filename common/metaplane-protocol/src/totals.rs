//! How much of a subtree is cached, kept, and not in the bucket yet (`ebb du`).

use crate::mount_user::MountUser;
use ebb_dataplane_protocol::InodeId;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of entries in a [`TotalsPage`].
pub const TOTALS_PER_PAGE_MAX: u32 = 4_096;

/// The sums over a file, or over a directory and all below it. They cover what the cluster knows. A
/// file with several names counts for each, because each has an object in the bucket.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct Totals {
    /// Number of entries other than directories.
    #[serde(rename = "files")]
    pub file_count: u64,
    /// The sizes of the regular files.
    pub bytes: u64,
    /// The bytes that a read gets without a request to S3.
    pub cached_bytes: u64,
    /// The cached bytes that are evicted last (`ebb warm --keep`).
    pub kept_bytes: u64,
    /// The sizes of the files whose latest data, attributes or name the bucket lacks.
    pub dirty_bytes: u64,
    /// Number of such files, directories and links.
    #[serde(rename = "dirty")]
    pub dirty_count: u64,
    /// Number of those that are a job's, and so never go to the bucket.
    #[serde(rename = "dirty_in_jobs")]
    pub dirty_in_job_count: u64,
    /// Number of symbolic links. Their targets don't count.
    #[serde(rename = "links")]
    pub link_count: u64,
    /// Number of directories of which the bucket may have further entries.
    #[serde(rename = "unlisted_directories")]
    pub unlisted_dir_count: u64,
    /// Number of directories that are left out, because the user may not read them.
    #[serde(rename = "denied_directories")]
    pub denied_dir_count: u64,
    /// Number of files that may be cached on a node that didn't answer.
    #[serde(rename = "files_on_silent_nodes")]
    pub silent_file_count: u64,
}

impl Totals {
    /// Adds the sums of another subtree.
    pub fn add(&mut self, other: &Self) {
        self.file_count += other.file_count;
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.cached_bytes += other.cached_bytes;
        self.kept_bytes += other.kept_bytes;
        self.dirty_bytes = self.dirty_bytes.saturating_add(other.dirty_bytes);
        self.dirty_count += other.dirty_count;
        self.dirty_in_job_count += other.dirty_in_job_count;
        self.link_count += other.link_count;
        self.unlisted_dir_count += other.unlisted_dir_count;
        self.denied_dir_count += other.denied_dir_count;
        self.silent_file_count += other.silent_file_count;
    }
}

/// Which totals a caller wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TotalsQuery {
    /// The page has the entries after this name. Empty for the first page.
    pub after: Vec<u8>,
    /// Maximum number of entries. With 0, all entries are added to [`TotalsPage::own`].
    pub limit: u32,
    /// Whether clients first send the changes that they have queued, and the pending deletes are
    /// counted. That slows writers down, so a view that refreshes itself does without.
    pub is_exact: bool,
}

/// The argument of [`crate::AdminCall::Totals`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TotalsRequest {
    /// The file, or the top of the subtree.
    pub inode: InodeId,
    /// Which totals.
    pub query: TotalsQuery,
    /// If set, only the directories that this user may read are entered.
    pub user: Option<MountUser>,
}

/// The totals of one entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct EntryTotals {
    /// The entry's name.
    pub name: Vec<u8>,
    /// Whether it is a directory.
    pub is_dir: bool,
    /// The sums over it.
    pub totals: Totals,
}

/// The reply to [`crate::AdminCall::Totals`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TotalsPage {
    /// What the top itself adds to its entries. Each page repeats it.
    pub own: Totals,
    /// Number of objects of removed and renamed files that the bucket still has below the top.
    pub pending_delete_count: u64,
    /// The entries, sorted by name.
    pub entries: Vec<EntryTotals>,
    /// Whether there are further entries.
    pub has_more: bool,
}

impl TotalsPage {
    /// Keeps only the first `count` entries.
    pub fn truncate(&mut self, count: usize) {
        self.has_more |= self.entries.len() > count;
        self.entries.truncate(count);
    }

    /// Adds another metadata shard's part of the root directory, for a query with this `limit`.
    pub fn merge(&mut self, other: Self, limit: u32) {
        self.own.add(&other.own);
        self.pending_delete_count += other.pending_delete_count;
        self.has_more |= other.has_more;
        self.entries.extend(other.entries);
        self.entries.sort_by(|a, b| a.name.cmp(&b.name));
        self.truncate(limit.min(TOTALS_PER_PAGE_MAX) as usize);
    }
}
