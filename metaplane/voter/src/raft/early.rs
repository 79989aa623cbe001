//! Recognises a log of the early form of protocol version 2 (docs/change/PROTOCOL-VERSIONS.md, V9).
//!
//! Such a log has the number of release 0.2.0, but other rules of `apply`. An entry's bytes tell
//! the two forms apart only if it has a field that the early form lacks. So the first start on a
//! directory decides for the whole log, and writes the result into `voter.json`. That one atomic
//! write is all that changes. From then on the log marks each entry of version 2 that it reads
//! ([`LogStore::mark_entries_as_early`]), and the mark goes to other voters with the entry.
//!
//! A log without any proof counts as released, because that keeps the way back to 0.2.0 open. It
//! becomes early if the first shard's log is, or if another voter says so in its greeting. That is
//! in time, because a voter applies nothing before a leader has greeted it.

use super::identity::{VersionTwoForm, VoterIdentity};
use super::log::LogStore;
use super::{Proposal, disk::Disk};
use ebb_dataplane_protocol::{ProtocolVersion, codec};
use ebb_metaplane_protocol::LogEntry;
use std::io;
use std::path::Path;

/// Release 0.2.0 marks `voter.json` after a snapshot, which follows the raise to version 2 within
/// seconds or minutes. So an unmarked log with entries of that version over a longer time is early.
const MARK_DELAY_NS_MAX: i64 = 600_000_000_000;

/// What the entries of version 2 say about the form of their log.
#[derive(Debug, Default)]
struct Evidence {
    has_early_entry: bool,
    has_released_entry: bool,
    /// The leader's times of the first and the last entry, in ns.
    span: Option<(i64, i64)>,
}

impl Evidence {
    fn add(&mut self, proposal: &Proposal) {
        if proposal.version() < ProtocolVersion::WITH_EARLY_FORM {
            return;
        }
        let time = proposal.entry().leader_time.0;
        self.span = Some((self.span.map_or(time, |(first, _)| first), time));
        match codec::forms_of::<LogEntry>(proposal.encoded()) {
            codec::Forms::Both => {}
            codec::Forms::OnlyEarly => self.has_early_entry = true,
            codec::Forms::OnlyReleased => self.has_released_entry = true,
        }
    }

    fn form(&self) -> VersionTwoForm {
        let span_ns = self.span.map_or(0, |(first, last)| last.saturating_sub(first));
        if self.has_released_entry {
            VersionTwoForm::Released
        } else if self.has_early_entry || span_ns > MARK_DELAY_NS_MAX {
            VersionTwoForm::Early
        } else {
            VersionTwoForm::Unproven
        }
    }
}

impl VoterIdentity {
    /// Whether the log's entries of version 2 have the early form.
    pub fn has_early_log(&self) -> bool {
        self.version_2_form == Some(VersionTwoForm::Early)
    }

    /// Takes note that the cluster has had the early form, unless this log is known to have the
    /// released one.
    pub(super) fn adopt_early_form(&mut self) {
        if self.version_2_form != Some(VersionTwoForm::Released) {
            self.version_2_form = Some(VersionTwoForm::Early);
            // No program may add entries of the released form. The next leader finds this version,
            // and logs the raise before it serves.
            self.cluster_version = self.cluster_version.max(ProtocolVersion::AFTER_EARLY_FORM);
        }
    }
}

/// Makes `log` read its entries of version 2 in their form, and saves that form with `own` in the
/// directory `dir`. Blocks on disk.
pub(crate) fn settle_form(
    own: &mut VoterIdentity,
    log: &LogStore,
    is_cluster_early: bool,
    disk: &dyn Disk,
    dir: &Path,
) -> io::Result<()> {
    let before = own.clone();
    if own.version_2_form.is_none() {
        let mut evidence = Evidence::default();
        log.for_each_proposal(|proposal| evidence.add(proposal))?;
        own.version_2_form = Some(evidence.form());
    }
    if is_cluster_early || own.has_early_log() {
        own.adopt_early_form();
    }
    if *own != before {
        own.save(disk, dir)?;
    }
    if own.has_early_log() {
        log.mark_entries_as_early();
    }
    Ok(())
}

#[cfg(test)]
#[path = "early_tests.rs"]
mod tests;
