//! Types for parts of the inode record, and for what an inode adds to counters and quotas. The code
//! that changes these values is in the other modules of this crate, such as `bucket` and `users`.

use crate::state::counters::StateCounter;
use crate::state::listing::EvictedFiles;
use ebb_dataplane_protocol::{STRIPE_BYTES, SessionId, VolumeId};
use ebb_metaplane_protocol::UnixNanos;
use rkyv::{Archive, Deserialize, Serialize};

/// The progress of importing a directory's entries from the S3 bucket with LIST requests.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum S3ListingState {
    /// All of the directory's names in S3 are imported, so a name without a directory entry doesn't
    /// exist.
    Complete,
    /// The bucket may have names that the directory lacks, because the listing is unfinished, or
    /// files were evicted. No name is missing in a *window* of S3 keys, between the two fields.
    Listing {
        /// The window's lower end, exclusive. Empty: the window begins at the first key.
        start_after: String,
        /// The window's upper end, inclusive, after which the next page of the listing begins.
        /// Empty: no page was listed yet. `None`: the window reaches the directory's end.
        continuation: Option<String>,
    },
}

/// The fields of an inode that only directories have.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DirInodeState {
    pub(crate) s3_listing_state: S3ListingState,
    /// When the listing from S3 began, or the time of the oldest entry that was known before it.
    pub(crate) s3_names_known_at: UnixNanos,
    /// Number of directories in this subtree, including this one, that aren't completely listed
    /// from S3. The directory can be renamed only at zero.
    pub(crate) s3_unlisted_dir_count: u64,
    /// Number of those directories that no listing has ever read to the end. A volume's usage is
    /// complete only at zero.
    pub(crate) s3_uncounted_dir_count: u64,
    /// Set from the first eviction of a file until the directory is completely listed again. Boxed,
    /// because each inode's record has room for this struct.
    pub(crate) evicted_files: Option<Box<EvictedFiles>>,
    /// The highest inode serial number that the unsent changes of former delegation holders may
    /// name. These files aren't evicted ([`crate::clients::late`]).
    pub(crate) late_batch_serial_number_max: u64,
    /// Length in bytes of the longest S3 key that has been below this directory, not counting the
    /// directory's prefix. A rename of the directory uses this to check that no key becomes too
    /// long.
    pub(crate) longest_s3_key_suffix_bytes: u32,
    /// The session to which the directory was delegated, and that session's `delegation_epoch` at
    /// the time. The delegation is valid while the session still has that epoch
    /// ([`crate::clients::delegation`]).
    pub(crate) delegation_holder_and_epoch: Option<(SessionId, u64)>,
    /// Whether the directory must have no marker object (the empty object `dir/`) in S3. A leftover
    /// object at that key is then deleted. The flag has no effect while the directory is dirty, or
    /// has a marker of its own in `layout.backing_object` ([`crate::tree::object`]).
    pub(crate) is_s3_dir_marker_suppressed: bool,
}

impl DirInodeState {
    pub(crate) fn new_fully_listed(now: UnixNanos) -> Self {
        Self {
            s3_listing_state: S3ListingState::Complete,
            s3_names_known_at: now,
            s3_unlisted_dir_count: 0,
            s3_uncounted_dir_count: 0,
            evicted_files: None,
            late_batch_serial_number_max: 0,
            longest_s3_key_suffix_bytes: 0,
            delegation_holder_and_epoch: None,
            is_s3_dir_marker_suppressed: false,
        }
    }
    pub(crate) fn is_fully_listed_from_s3(&self) -> bool {
        matches!(self.s3_listing_state, S3ListingState::Complete)
    }
    pub(crate) fn new_needing_s3_listing() -> Self {
        Self {
            s3_listing_state: S3ListingState::unlisted(),
            s3_unlisted_dir_count: 1,
            s3_uncounted_dir_count: 1,
            ..Self::new_fully_listed(UnixNanos(0))
        }
    }
}

/// The sequence numbers of the last commands that changed an inode, opened it for writing, or
/// locked it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct InodeCommandSequences {
    /// Sequence number of the last command that changed the inode's content, attributes or names.
    pub(crate) last_modification_sequence: u64,
    /// Sequence number of the last command that changed the inode, opened it for writing, or locked
    /// it.
    pub(crate) last_write_or_lock_sequence: u64,
    /// Sequence number of the last command that created the inode, or gave it another S3 object.
    pub(crate) last_object_sequence: u64,
}

impl InodeCommandSequences {
    /// Returns the sequence number of the last command that changed the inode or its S3 object.
    pub(crate) fn last_change_sequence(&self) -> u64 {
        self.last_modification_sequence.max(self.last_object_sequence)
    }

    pub(crate) fn advance_modification_sequence(&mut self, sequence: u64) {
        self.last_modification_sequence = self.last_modification_sequence.max(sequence);
        self.advance_write_or_lock_sequence(sequence);
    }

    pub(crate) fn advance_write_or_lock_sequence(&mut self, sequence: u64) {
        self.last_write_or_lock_sequence = self.last_write_or_lock_sequence.max(sequence);
    }
}

/// The first bytes of each file's inline data, up to this many, don't count toward the limit on
/// total inline data. The file's other records take that much space anyway.
const UNCHARGED_INLINE_DATA_BYTES: u64 = 2 << 10;

/// Returns how much a file with `bytes` of inline data counts toward the limit on total inline
/// data. The first 2 KiB are free, because the file's other records take that much space anyway.
pub(crate) fn charged_inline_data_bytes(bytes: usize) -> u64 {
    (bytes as u64).saturating_sub(UNCHARGED_INLINE_DATA_BYTES)
}

/// What one file adds to the inline data, the small files' content that the state machine stores.
/// All files count toward the limit on total inline data. Files in a job's temporary directory also
/// count toward a second, lower limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InlineDataFootprint {
    pub(crate) size_bytes: u32,
    pub(crate) is_in_job_dir: bool,
}

impl InlineDataFootprint {
    /// Returns what this file adds to two counters: the bytes of all inline data, and the bytes of
    /// inline data in temporary job directories.
    pub(crate) fn amounts_by_counter(self) -> [(StateCounter, i64); 2] {
        let weight = charged_inline_data_bytes(self.size_bytes as usize) as i64;
        [
            (StateCounter::InlineBytes, weight),
            (StateCounter::JobInlineBytes, weight * i64::from(self.is_in_job_dir)),
        ]
    }
}

/// The usage that one inode adds to the quota account of its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InodeQuotaCharge {
    pub(crate) volume: VolumeId,
    pub(crate) usage: QuotaUsage,
}

impl InodeQuotaCharge {
    /// No quota usage: the value for an inode before it is created, or after it is deleted.
    pub(crate) const ZERO: Self = Self {
        volume: VolumeId::NONE,
        usage: QuotaUsage {
            dir_entry_count: 0,
            file_bytes: 0,
            unlinked_bytes: 0,
            unlinked_file_count: 0,
            inline_data_bytes: 0,
        },
    };
}

/// How much of a quota is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct QuotaUsage {
    pub(crate) dir_entry_count: u64,
    pub(crate) file_bytes: u64,
    /// The part of `file_bytes` that belongs to files which are unlinked but still open.
    pub(crate) unlinked_bytes: u64,
    pub(crate) unlinked_file_count: u64,
    /// Bytes of small files' content that the state machine stores, not counting the first 2 KiB of
    /// each file ([`crate::tree::inline_data`]).
    pub(crate) inline_data_bytes: u64,
}

/// Rounds the file offset `end` up to a multiple of the stripe size, 16 MiB. Returns at least one
/// stripe.
pub(crate) fn round_up_to_stripes(end: u64) -> u64 {
    end.max(1).div_ceil(STRIPE_BYTES) * STRIPE_BYTES
}
