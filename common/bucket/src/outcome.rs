//! Translates between S3 and the planes' protocol, for data nodes and the metadata leader (I3).

use crate::error::{ErrorKind, S3Error};
use crate::types::{Condition, Etag};
use ebb_dataplane_protocol::control::{PutCondition, StoreOutcome};

impl From<&PutCondition> for Condition {
    fn from(condition: &PutCondition) -> Self {
        match condition {
            PutCondition::None => Self::None,
            PutCondition::IfAbsent => Self::IfAbsent,
            PutCondition::IfMatch(etag) => Self::IfMatch(Etag::new(etag)),
        }
    }
}

impl S3Error {
    /// Converts the error of an S3 mutation into the outcome that data nodes and the leader report:
    /// the mutation certainly had no effect, or may have had one.
    pub fn outcome(&self) -> StoreOutcome {
        use ErrorKind::*;
        match self.kind {
            Ambiguous => StoreOutcome::Ambiguous,
            PreconditionFailed | Conflict | NotFound => StoreOutcome::ConditionFailed,
            _ if self.is_permanent() => StoreOutcome::Refused(self.to_string()),
            _ => StoreOutcome::Failed(self.to_string()),
        }
    }

    /// Returns the outcome of a mutation that was never sent, because an earlier request failed
    /// with this error.
    pub fn outcome_of_unsent(&self) -> StoreOutcome {
        match self.is_permanent() {
            true => StoreOutcome::Refused(self.to_string()),
            false => StoreOutcome::Failed(self.to_string()),
        }
    }
}
