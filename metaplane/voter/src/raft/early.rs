//! Recognises a log of the early form of protocol version 2 (docs/change/PROTOCOL-VERSIONS.md, V9).
//!
//! Such a log has the number of release 0.2.0, but other rules of `apply`. An entry's bytes tell
//! the two forms apart only if it has a field that the early form lacks. So the first start on a
//! directory decides for the whole log, and writes the result into `voter.json`. That one atomic
//! write is all that changes. From then on the log marks each entry of version 2 that it reads
//! ([`LogStore::mark_entries_as_early`]), and the mark goes to other voters with the entry.

use super::identity::{VersionTwoForm, VoterIdentity};
use super::log::LogStore;
use super::{Proposal, disk::Disk};
use ebb_dataplane_protocol::{ProtocolVersion, codec};
use ebb_metaplane_protocol::LogEntry;
use std::io;
use std::path::Path;

/// What the entries of a log say about its form.
#[derive(Debug, Default)]
struct Evidence {
    has_earlier_version: bool,
    has_entry_of_both_forms: bool,
    has_early_entry: bool,
    has_released_entry: bool,
}

impl Evidence {
    fn add(&mut self, proposal: &Proposal) {
        if proposal.version() < ProtocolVersion::WITH_EARLY_FORM {
            self.has_earlier_version = true;
            return;
        }
        match codec::forms_of::<LogEntry>(proposal.encoded()) {
            codec::Forms::Both => self.has_entry_of_both_forms = true,
            codec::Forms::OnlyEarly => self.has_early_entry = true,
            codec::Forms::OnlyReleased => self.has_released_entry = true,
        }
    }

    /// Release 0.2.0 marks `voter.json` as soon as its log has no entry of version 1. So a log
    /// without such an entry and without that mark is early, even if no entry proves it.
    fn form(&self) -> VersionTwoForm {
        let lacks_mark = self.has_entry_of_both_forms && !self.has_earlier_version;
        match !self.has_released_entry && (self.has_early_entry || lacks_mark) {
            true => VersionTwoForm::Early,
            false => VersionTwoForm::Released,
        }
    }
}

/// Makes `log` read its entries of version 2 in their form. If `own` doesn't have the form yet,
/// finds it and saves it in the directory `dir`. Blocks on disk.
pub(crate) fn settle_form(
    own: &mut VoterIdentity,
    log: &mut LogStore,
    disk: &dyn Disk,
    dir: &Path,
) -> io::Result<()> {
    if own.version_2_form.is_none() {
        let mut evidence = Evidence::default();
        log.for_each_proposal(|proposal| evidence.add(proposal))?;
        own.version_2_form = Some(evidence.form());
        if evidence.form() == VersionTwoForm::Early {
            // No program may add entries of the released form. The next leader finds this version,
            // and logs the raise before it serves.
            own.cluster_version = own.cluster_version.max(ProtocolVersion::AFTER_EARLY_FORM);
            tracing::info!("the log has the early form of protocol version 2");
        }
        own.save(disk, dir)?;
    }
    if own.version_2_form == Some(VersionTwoForm::Early) {
        log.mark_entries_as_early();
    }
    Ok(())
}

#[cfg(test)]
#[path = "early_tests.rs"]
mod tests;
