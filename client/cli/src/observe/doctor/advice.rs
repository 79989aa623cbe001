//! The advice of `ebb doctor` for each kind of warning in the cluster's status.

use super::{Findings, Severity};
use ebb_metaplane_protocol::warning::{Warning, WarningKind};

pub(super) const CLOCK_SKEW_ADVICE: &str = "set the clock: `timedatectl set-ntp true`";
pub(super) const MORE_VOTERS_ADVICE: &str =
    "docs/run/OPERATIONS.md says how to add metadata servers on other machines";
const TROUBLESHOOTING_ADVICE: &str =
    "docs/run/TROUBLESHOOTING.md has more, if this doesn't say what to do";

impl Findings {
    /// Reports a warning with the check, severity and advice of its kind.
    pub(super) fn add_status_warning(&mut self, warning: &Warning) {
        let (check, level, advice) = match warning.kind {
            WarningKind::BucketFails => (
                "bucket",
                Severity::Error,
                "check the bucket's server, and the rights of the servers' key",
            ),
            WarningKind::AddedBucketFails => (
                "bucket",
                Severity::Error,
                "check that bucket's server and owner, and the file with its credentials on each \
                 server",
            ),
            WarningKind::StoreLacksFeature
            | WarningKind::DeleteDenied
            | WarningKind::RightDenied => (
                "bucket",
                Severity::Warning,
                "docs/run/BUCKETS.md has the policy, and what each S3 server supports",
            ),
            WarningKind::SingleVoter => ("copies", Severity::Warning, MORE_VOTERS_ADVICE),
            WarningKind::ClockSkew => ("clocks", Severity::Warning, CLOCK_SKEW_ADVICE),
            WarningKind::MetadataDiskFull => {
                ("disk", Severity::Error, "`df` on the leader's machine shows it")
            }
            WarningKind::SlowDisk => {
                ("disk", Severity::Warning, "`ebb doctor` on that machine times its syncs")
            }
            WarningKind::NoIoUring => ("io_uring", Severity::Warning, TROUBLESHOOTING_ADVICE),
            WarningKind::NoDirectIo => ("disk", Severity::Warning, TROUBLESHOOTING_ADVICE),
            WarningKind::Other => ("cluster", Severity::Warning, TROUBLESHOOTING_ADVICE),
        };
        self.add(level, check, &warning.text, advice);
    }
}
