//! Converts between this crate's S3 types and those in the messages between the metadata leader and
//! the data nodes: preconditions, objects' headers, and the outcomes of failed uploads. An unknown
//! outcome stays unknown, so that no file counts as clean without S3's confirmation (I3).

use crate::error::{ErrorKind, S3Error};
use crate::types::{Etag, ObjectInfo, WritePrecondition};
use ebb_dataplane_protocol::control::{ObjectHeaders, PutPrecondition, S3UploadOutcome};
use std::time::{Duration, SystemTime};

impl From<&PutPrecondition> for WritePrecondition {
    fn from(condition: &PutPrecondition) -> Self {
        match condition {
            PutPrecondition::None => Self::None,
            PutPrecondition::IfAbsent => Self::IfAbsent,
            PutPrecondition::IfMatch(etag) => Self::IfMatch(Etag::new(etag)),
        }
    }
}

impl From<ObjectInfo> for ObjectHeaders {
    fn from(info: ObjectInfo) -> Self {
        let since_1970 = info.last_modified.duration_since(SystemTime::UNIX_EPOCH);
        Self {
            etag: info.etag.as_str().to_owned(),
            size: info.size,
            last_modified_s: since_1970.unwrap_or_default().as_secs(),
            metadata: info.metadata.into_iter().collect(),
        }
    }
}

impl From<ObjectHeaders> for ObjectInfo {
    fn from(headers: ObjectHeaders) -> Self {
        let since_1970 = Duration::from_secs(headers.last_modified_s.min(u32::MAX.into()));
        Self {
            etag: Etag::new(headers.etag),
            size: headers.size,
            last_modified: SystemTime::UNIX_EPOCH + since_1970,
            metadata: headers.metadata.into_iter().collect(),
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
