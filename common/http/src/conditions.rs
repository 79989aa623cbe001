//! Checks an S3 request's preconditions against the current object. Callers hold the lock of the
//! object's key.
//!
//! The replies are those of AWS:
//!
//! - A mutation with If-Match gets 404 if the object doesn't exist, and 412 if its etag differs.
//! - A mutation with `If-None-Match: *` gets 412 if the object exists.
//! - A conditional read of an unchanged object gets 304.

use s3s::{
    S3ErrorCode, S3Result,
    dto::{ETagCondition, Timestamp},
    s3_error,
};
use time::OffsetDateTime;

fn etag_matches(condition: &ETagCondition, etag: &str) -> bool {
    match condition {
        ETagCondition::Any => true,
        ETagCondition::ETag(wanted) => wanted.value() == etag,
    }
}

/// Checks If-Match and If-None-Match for a PUT, a CompleteMultipartUpload, a DELETE or the
/// destination of a copy. `current` is the existing object's etag, if there is an object.
pub fn check_write_preconditions(
    current: Option<&str>,
    if_match: Option<&ETagCondition>,
    if_none_match: Option<&ETagCondition>,
) -> S3Result<()> {
    if let Some(wanted) = if_match {
        match current {
            None => return Err(s3_error!(NoSuchKey, "If-Match on a key that does not exist")),
            Some(etag) if !etag_matches(wanted, etag) => {
                return Err(precondition_failed("If-Match"));
            }
            Some(_) => {}
        }
    }
    if let (Some(unwanted), Some(etag)) = (if_none_match, current)
        && etag_matches(unwanted, etag)
    {
        return Err(precondition_failed("If-None-Match"));
    }
    Ok(())
}

/// The HTTP preconditions of a read, or of a copy's source: If-Match, If-None-Match,
/// If-Modified-Since and If-Unmodified-Since.
#[derive(Default)]
pub struct ReadPreconditions<'a> {
    pub if_match: Option<&'a ETagCondition>,
    pub if_none_match: Option<&'a ETagCondition>,
    pub if_modified_since: Option<&'a Timestamp>,
    pub if_unmodified_since: Option<&'a Timestamp>,
}

impl ReadPreconditions<'_> {
    /// Checks the preconditions against an object's etag and modification time, in the order of
    /// RFC 9110. `not_modified_code` is the error for a failed If-None-Match or If-Modified-Since:
    /// 304 for a read, 412 for a copy.
    pub fn check_against_object(
        &self,
        etag: &str,
        modified_ns: i64,
        not_modified_code: S3ErrorCode,
    ) -> S3Result<()> {
        // Compares whole seconds, because HTTP dates have no fractions.
        let modified = modified_ns.div_euclid(1_000_000_000);
        let seconds = |t: &Timestamp| OffsetDateTime::from(t.clone()).unix_timestamp();
        if let Some(wanted) = self.if_match {
            if !etag_matches(wanted, etag) {
                return Err(precondition_failed("If-Match"));
            }
        } else if self.if_unmodified_since.is_some_and(|t| modified > seconds(t)) {
            return Err(precondition_failed("If-Unmodified-Since"));
        }
        let is_unmodified = match self.if_none_match {
            Some(unwanted) => etag_matches(unwanted, etag),
            None => self.if_modified_since.is_some_and(|t| modified <= seconds(t)),
        };
        if is_unmodified {
            return Err(s3s::S3Error::with_message(not_modified_code, "nothing newer"));
        }
        Ok(())
    }
}

fn precondition_failed(which: &'static str) -> s3s::S3Error {
    s3s::S3Error::with_message(
        S3ErrorCode::PreconditionFailed,
        format!("At least one of the pre-conditions you specified did not hold: {which}"),
    )
}

#[cfg(test)]
mod tests {
    use s3s::dto::ETag;

    use super::*;

    fn tag(text: &str) -> ETagCondition {
        ETagCondition::ETag(ETag::Strong(text.into()))
    }

    fn code(result: S3Result<()>) -> Option<S3ErrorCode> {
        result.err().map(|e| e.code().clone())
    }

    #[test]
    fn writes_answer_as_aws_does() {
        let (a, any) = (tag("a"), ETagCondition::Any);
        let failed = Some(S3ErrorCode::PreconditionFailed);
        assert_eq!(code(check_write_preconditions(None, None, None)), None);
        assert_eq!(code(check_write_preconditions(Some("a"), Some(&a), None)), None);
        assert_eq!(code(check_write_preconditions(Some("b"), Some(&a), None)), failed);
        assert_eq!(
            code(check_write_preconditions(None, Some(&a), None)),
            Some(S3ErrorCode::NoSuchKey)
        );
        assert_eq!(code(check_write_preconditions(None, None, Some(&any))), None);
        assert_eq!(code(check_write_preconditions(Some("a"), None, Some(&any))), failed);
    }
}
