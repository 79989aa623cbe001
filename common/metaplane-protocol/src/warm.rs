//! The progress of `ebb warm`, which preloads a subtree from S3 into the data nodes' caches.

use ebb_dataplane_protocol::codec::Since;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of skipped links that a run names.
const NAMED_LINKS_MAX: usize = 5;

/// How far one run of `ebb warm` has come.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize,
)]
pub struct WarmProgress {
    /// Number of files that were found so far.
    #[serde(rename = "files")]
    pub file_count: u64,
    /// The total size of these files.
    #[serde(rename = "bytes")]
    pub total_bytes: u64,
    /// Bytes that the data nodes have fetched, or had already.
    pub fetched_bytes: u64,
    /// Bytes of the stripes that could not be fetched completely.
    pub failed_bytes: u64,
    /// Whether all files are found, so that the totals are final.
    #[serde(rename = "listed")]
    pub is_listed: bool,
    /// Whether the run has ended, with or without errors.
    #[serde(rename = "done")]
    pub is_done: bool,
    /// The first error, with the path of its file if it has one.
    #[serde(rename = "error")]
    pub first_error: Option<String>,
    /// Number of symbolic links that were not followed.
    #[rkyv(with = Since<3>)]
    pub skipped_link_count: u64,
    /// The first few of these links, each with its path and the reason.
    #[rkyv(with = Since<3>)]
    pub skipped_links: Vec<String>,
}

impl WarmProgress {
    /// Records a symbolic link that is not followed. `text` has its path and the reason.
    pub fn add_skipped_link(&mut self, text: String) {
        self.skipped_link_count += 1;
        self.skipped_links.push(text);
        self.skipped_links.truncate(NAMED_LINKS_MAX);
    }

    /// Returns the progress of two runs together.
    #[must_use]
    pub fn merged_with(self, other: Self) -> Self {
        Self {
            file_count: self.file_count + other.file_count,
            total_bytes: self.total_bytes + other.total_bytes,
            fetched_bytes: self.fetched_bytes + other.fetched_bytes,
            failed_bytes: self.failed_bytes + other.failed_bytes,
            is_listed: self.is_listed && other.is_listed,
            is_done: self.is_done && other.is_done,
            first_error: self.first_error.or(other.first_error),
            skipped_link_count: self.skipped_link_count + other.skipped_link_count,
            skipped_links: self
                .skipped_links
                .into_iter()
                .chain(other.skipped_links)
                .take(NAMED_LINKS_MAX)
                .collect(),
        }
    }
}
