//! Converts between this crate's S3 types and those in the messages between the metadata leader and
//! the data nodes: preconditions, and the outcomes of failed uploads. An unknown outcome stays
//! unknown, so that no file counts as clean without S3's confirmation (I3).

use crate::error::{ErrorKind, S3Error};
use crate::types::{Etag, WritePrecondition};
use ebb_dataplane_protocol::control::{PutPrecondition, S3UploadOutcome};

impl From<&PutPrecondition> for WritePrecondition {
    fn from(condition: &PutPrecondition) -> Self {
        match condition {
            PutPrecondition::None => Self::None,
            PutPrecondition::IfAbsent => Self::IfAbsent,
            PutPrecondition::IfMatch(etag) => Self::IfMatch(Etag::new(etag)),
        }
    }
}

impl S3Error {
    /// Converts the error of an S3 mutation into the outcome that data nodes and the leader report:
    /// the mutation certainly had no effect, or may have had one.
    pub fn to_upload_outcome(&self) -> S3UploadOutcome {
        use ErrorKind::*;
        match self.kind {
            Ambiguous => S3UploadOutcome::Ambiguous,
            PreconditionFailed | Conflict | NotFound => S3UploadOutcome::ConditionFailed,
            _ if self.is_permanent() => S3UploadOutcome::Refused(self.to_string()),
            _ => S3UploadOutcome::Failed(self.to_string()),
        }
    }

    /// Returns the outcome of a mutation that was never sent, because an earlier request failed
    /// with this error.
    pub fn to_outcome_before_upload_sent(&self) -> S3UploadOutcome {
        match self.is_permanent() {
            true => S3UploadOutcome::Refused(self.to_string()),
            false => S3UploadOutcome::Failed(self.to_string()),
        }
    }
}
