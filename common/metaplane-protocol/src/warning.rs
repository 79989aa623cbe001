//! The warnings of the cluster's status that a program tells apart, each with its kind and text.
//!
//! In messages, a warning is only a text. Its first words give its [`WarningKind`], from which
//! `ebb doctor` takes its advice. Only this file prints and parses such texts. Released programs
//! read the first words too, so these never change. The rest may contain any file name.
//!
//! All other warnings are of the kind `Other`, and are worded where they arise.

use crate::ClusterStatus;
use crate::admin::{FlushReport, S3KeyConflict};
use crate::buckets::{BucketState, BucketStatus};

/// The error text for a remove or a rename, if the credentials may not delete objects.
pub const DELETE_DENIED_MESSAGE: &str = "the credentials lack s3:DeleteObject: \
    files and directories that are in S3 can be overwritten, but not removed or renamed";

/// What a warning is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarningKind {
    /// A server's requests to the first bucket fail.
    BucketFails,
    /// An added bucket fails, or the cluster may not use it.
    AddedBucketFails,
    /// The S3 server lacks a feature.
    StoreLacksFeature,
    /// The credentials may not delete objects.
    DeleteDenied,
    /// The credentials lack another right.
    RightDenied,
    /// Data has several copies, but the metadata has one.
    SingleVoter,
    /// A server's clock is wrong.
    ClockSkew,
    /// The disk of the metadata is nearly full.
    MetadataDiskFull,
    /// A server's disk is slow.
    SlowDisk,
    /// Data nodes run without io_uring.
    NoIoUring,
    /// Data nodes run without O_DIRECT.
    NoDirectIo,
    /// Anything else. The text says what to do.
    Other,
}

/// The first words of each kind's texts. The first row that fits counts.
const KIND_BY_FIRST_WORDS: [(&str, WarningKind); 10] = [
    ("the bucket fails", WarningKind::BucketFails),
    ("the S3 server lacks", WarningKind::StoreLacksFeature),
    ("the credentials lack s3:DeleteObject", WarningKind::DeleteDenied),
    ("the credentials lack", WarningKind::RightDenied),
    ("there is only one metadata server", WarningKind::SingleVoter),
    ("the clock of", WarningKind::ClockSkew),
    ("the disk of the metadata has", WarningKind::MetadataDiskFull),
    ("the disk of", WarningKind::SlowDisk),
    ("no io_uring on", WarningKind::NoIoUring),
    ("no direct I/O on", WarningKind::NoDirectIo),
];

/// A warning for operators. In JSON it is its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// What the warning is about.
    pub kind: WarningKind,
    /// The message.
    pub text: String,
}

impl serde::Serialize for Warning {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.text)
    }
}

impl Warning {
    /// Whether this is only a *note*: a lasting fact about the S3 server, which nobody can mend.
    pub fn is_note(&self) -> bool {
        self.kind == WarningKind::StoreLacksFeature
    }

    /// A warning that no program tells from others.
    pub fn other(text: impl Into<String>) -> Self {
        Self { kind: WarningKind::Other, text: text.into() }
    }

    /// The last request of `server` to the bucket has failed with `error`.
    pub fn bucket_fails(server: &str, error: &str) -> Self {
        let text = format!("the bucket fails for {server}: {error}");
        Self { kind: WarningKind::BucketFails, text }
    }

    /// The bucket at `url` doesn't answer `servers`.
    pub fn bucket_unreachable(servers: &str, url: &str) -> Self {
        let error = format!(
            "no answer comes from {url}. Check the route, firewall and proxy between that machine \
             and the store, and the machine's credentials"
        );
        Self::bucket_fails(servers, &error)
    }

    /// The S3 server ignores the conditions with these names.
    pub fn store_lacks_conditions(names: &[&str]) -> Self {
        let text = format!(
            "the S3 server lacks the conditions {}: a change that another program makes at the \
             same moment may be overwritten. That is usual for MinIO, and harmless without other \
             writers",
            names.join(", ")
        );
        Self { kind: WarningKind::StoreLacksFeature, text }
    }

    /// The S3 server can't copy a part of an object.
    pub fn store_lacks_part_copy() -> Self {
        let text = "the S3 server lacks UploadPartCopy: after a rename or a change of a file above \
                    16 MiB, its unchanged bytes go through the metadata leader";
        Self { kind: WarningKind::StoreLacksFeature, text: text.into() }
    }

    /// The S3 server keeps no metadata on a directory's marker.
    pub fn store_lacks_folder_metadata() -> Self {
        let text = "the S3 server lacks metadata for folders: after `ebb down`, a directory has \
                    lost its mode, owner, times and extended attributes. If it is SeaweedFS, it \
                    may delete a file that gets the name of a directory which was removed in the \
                    minutes before";
        Self { kind: WarningKind::StoreLacksFeature, text: text.into() }
    }

    /// The credentials may not delete objects.
    pub fn delete_denied() -> Self {
        let text = format!("{DELETE_DENIED_MESSAGE}. The cluster tests this right when it starts");
        Self { kind: WarningKind::DeleteDenied, text }
    }

    /// The credentials may not read tags.
    pub fn tags_denied() -> Self {
        let text = "the credentials lack s3:GetObjectTagging: an object may lose its tags when \
                    its file changes";
        Self { kind: WarningKind::RightDenied, text: text.into() }
    }

    /// The credentials may not abort uploads.
    pub fn abort_denied() -> Self {
        let text = "the credentials lack s3:AbortMultipartUpload: the parts of an upload that \
                    fails stay in the bucket, and are billed, until a lifecycle rule removes them";
        Self { kind: WarningKind::RightDenied, text: text.into() }
    }

    /// Data has `copies` copies, but there is one voter.
    pub fn single_voter(copies: u8) -> Self {
        let text = format!(
            "there is only one metadata server, but data has {copies} copies: if that server's \
             disk is lost, so is each unflushed change. Add two more with `ebb meta add`"
        );
        Self { kind: WarningKind::SingleVoter, text }
    }

    /// The clock of `server` is `ahead_ms` ahead of the leader's.
    pub fn clock_skew(server: &str, ahead_ms: i64) -> Self {
        let seconds = ahead_ms.unsigned_abs() / 1000;
        let way = if ahead_ms < 0 { "behind" } else { "ahead of" };
        let text = format!(
            "the clock of {server} is {seconds} s {way} that of the leading metadata server: times \
             of files will be wrong, and the bucket refuses requests that are 15 minutes off"
        );
        Self { kind: WarningKind::ClockSkew, text }
    }

    /// The leader's system clock is `ahead_ms` ahead of the time in the log.
    pub fn leader_clock_jumped(ahead_ms: i64) -> Self {
        let text = format!(
            "the clock of the leading metadata server is {} s off the cluster's time. Ages ignore \
             the difference, and the times of changes adapt slowly",
            ahead_ms / 1000
        );
        Self { kind: WarningKind::ClockSkew, text }
    }

    /// The disk of the metadata has only `free_bytes` left.
    pub fn metadata_disk_full(free_bytes: u64) -> Self {
        let text = format!(
            "the disk of the metadata has only {} MiB free: new files and directories are refused \
             (ENOSPC). Free some space on it",
            free_bytes >> 20
        );
        Self { kind: WarningKind::MetadataDiskFull, text }
    }

    /// A sync takes `sync_ms` on the disk of `server`, and the calls in `effect` wait for it.
    pub fn slow_disk(server: &str, sync_ms: u64, effect: &str) -> Self {
        let text = format!(
            "the disk of {server} is slow: a sync takes {sync_ms} ms, and {effect} waits for \
             one. Look for other load on that disk (`iostat -x 1`), or use a faster one"
        );
        Self { kind: WarningKind::SlowDisk, text }
    }

    /// These data nodes run without io_uring.
    pub fn no_io_uring(nodes: &str) -> Self {
        let text = format!(
            "no io_uring on {nodes}: threads do the I/O, with more processor time. Allow \
             io_uring in the seccomp profile or in the sysctl kernel.io_uring_disabled, and \
             restart; a node's log names the cause"
        );
        Self { kind: WarningKind::NoIoUring, text }
    }

    /// These data nodes run without O_DIRECT.
    pub fn no_direct_io(nodes: &str) -> Self {
        let text = format!(
            "no direct I/O on {nodes}: data goes through the page cache, with more memory and \
             processor time. Use a directory on ext4 or XFS, or a block device"
        );
        Self { kind: WarningKind::NoDirectIo, text }
    }

    fn parse(text: &str, added_buckets: &[BucketStatus]) -> Self {
        let of_added_bucket = added_buckets.iter().find_map(|bucket| {
            let problem = text.strip_prefix(&bucket.warning_prefix())?;
            Some(bucket.kind_of_problem(problem))
        });
        Self { kind: of_added_bucket.unwrap_or_else(|| kind_of_text(text)), text: text.into() }
    }
}

fn kind_of_text(text: &str) -> WarningKind {
    let row = KIND_BY_FIRST_WORDS.iter().find(|(words, _)| text.starts_with(words));
    row.map_or(WarningKind::Other, |(_, kind)| *kind)
}

impl ClusterStatus {
    /// The status' warnings with their kinds.
    pub fn parsed_warnings(&self) -> impl Iterator<Item = Warning> {
        self.warnings.iter().map(|text| Warning::parse(text, &self.added_buckets))
    }
}

impl BucketStatus {
    /// This added bucket's error and warnings, as the cluster's status has them.
    pub fn warnings_for_cluster(&self) -> impl Iterator<Item = String> {
        let problems = self.error.iter().chain(&self.warnings);
        problems.map(|problem| format!("{}{problem}", self.warning_prefix()))
    }

    fn warning_prefix(&self) -> String {
        format!("the bucket of /{}: ", self.directory)
    }

    fn kind_of_problem(&self, problem: &str) -> WarningKind {
        let fails = matches!(self.state, BucketState::Failing | BucketState::Closed);
        match fails && self.error.as_deref() == Some(problem) {
            true => WarningKind::AddedBucketFails,
            false => kind_of_text(problem),
        }
    }
}

impl FlushReport {
    /// Whether one of the report's failures is this conflict. Messages identify a conflict only by
    /// its description, however that is worded.
    pub fn has_conflict(&self, conflict: &S3KeyConflict) -> bool {
        self.failed_paths_and_reasons.iter().any(|(_, why)| *why == conflict.description)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each warning, with the first words by which release 0.1.0 knows it.
    fn released() -> [(Warning, &'static str); 15] {
        [
            (Warning::bucket_fails("node 1", "no reply"), "the bucket fails"),
            (Warning::bucket_unreachable("node 1", "s3://b"), "the bucket fails"),
            (Warning::store_lacks_conditions(&["put_if_match"]), "the S3 server lacks"),
            (Warning::store_lacks_part_copy(), "the S3 server lacks"),
            (Warning::store_lacks_folder_metadata(), "the S3 server lacks"),
            (Warning::delete_denied(), "the credentials lack s3:DeleteObject"),
            (Warning::tags_denied(), "the credentials lack"),
            (Warning::abort_denied(), "the credentials lack"),
            (Warning::single_voter(2), "there is only one metadata server"),
            (Warning::clock_skew("node 1", -9_000), "the clock of"),
            (Warning::leader_clock_jumped(9_000), "the clock of"),
            (Warning::metadata_disk_full(1 << 20), "the disk of the metadata has"),
            (Warning::slow_disk("the leading metadata server", 90, "each write"), "the disk of"),
            (Warning::no_io_uring("node 1"), "no io_uring on"),
            (Warning::no_direct_io("node 1"), "no direct I/O on"),
        ]
    }

    #[test]
    fn each_warning_has_its_released_first_words_and_is_read_back_from_its_text() {
        for (warning, first_words) in released() {
            assert!(warning.text.starts_with(first_words), "{warning:?}");
            assert_eq!(Warning::parse(&warning.text, &[]), warning);
        }
    }

    #[test]
    fn a_file_name_gives_a_warning_no_kind() {
        let warning = Warning::other("/the bucket fails is overdue");
        assert_eq!(Warning::parse(&warning.text, &[]), warning);
    }

    #[test]
    fn warnings_of_an_added_bucket_keep_their_kinds() {
        for (state, kind_of_error) in [
            (BucketState::Failing, WarningKind::AddedBucketFails),
            (BucketState::Closed, WarningKind::AddedBucketFails),
            (BucketState::Removing, WarningKind::Other),
        ] {
            let buckets = [BucketStatus {
                directory: "d".into(),
                state,
                error: Some("no reply".into()),
                warnings: vec![Warning::tags_denied().text],
                ..BucketStatus::default()
            }];
            let texts = Vec::from_iter(buckets[0].warnings_for_cluster());
            assert_eq!(texts[0], "the bucket of /d: no reply");
            let kinds = texts.iter().map(|text| Warning::parse(text, &buckets).kind);
            assert_eq!(Vec::from_iter(kinds), [kind_of_error, WarningKind::RightDenied]);
        }
    }
}
