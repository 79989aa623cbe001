//! Finds an upload that has replaced a file's backing object before its outcome is in the Raft log
//! (PROTOCOL R31, R35).
//!
//! S3 stores an object first, and replies afterwards. The reply may be slow or lost. Until the
//! outcome is logged, the file's layout names the old object, so each cache miss of the file fails.

use super::Flusher;
use super::store::UploadWithUnknownOutcome;
use crate::base::retry_later_error;
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_metaplane_protocol::flush::{
    BackingObjectChange, S3MutationResult, UnexpectedS3KeyContent,
};
use ebb_metaplane_protocol::{Command, FsError, FsResult};

impl Flusher {
    /// Checks with a HEAD whether an unanswered upload has replaced the file's backing object. If
    /// so, logs that outcome, so that the next grant names the new object. The upload's own outcome
    /// then changes nothing when it comes.
    ///
    /// Fails with `Again` if the key has some other content while a request for it is in flight:
    /// that request's outcome decides what becomes of the file.
    pub(crate) async fn record_landed_upload(&self, inode: InodeId) -> FsResult<()> {
        let unsettled = self.voter.read_local_state(|r| r.unsettled_backing_object(inode));
        let Ok(Some(old)) = unsettled? else { return Ok(()) };
        let upload = UploadWithUnknownOutcome {
            s3_key: &old.s3_key,
            request_nonces: old.in_flight_nonce.as_slice(),
            object_bytes: old.in_flight_bytes,
            precondition: &PutPrecondition::IfMatch(old.etag.clone()),
            was_refused_by_s3: false,
        };
        let found = match self.look_up_upload_outcome_in_s3(&upload).await {
            // Only a HEAD shows an upload's nonce. The caller can still compare with a LIST (R37).
            Err(FsError::S3Refused(_)) => return Ok(()),
            found => found?,
        };
        let command = match (found, old.in_flight_nonce) {
            // The backing object is still there.
            (S3MutationResult::Ambiguous, _) => return Ok(()),
            (stored @ S3MutationResult::Stored { .. }, Some(nonce)) => {
                Command::KeyDone(vec![(nonce, stored)])
            }
            (_, Some(_)) => return Err(retry_later_error("S3 has not answered an upload yet")),
            (S3MutationResult::LateObject(late), None) => {
                Command::BaseChanged(vec![BackingObjectChange {
                    inode,
                    recorded_s3_key: old.s3_key,
                    recorded_etag: old.etag,
                    found_in_s3: UnexpectedS3KeyContent::LateObject(late),
                }])
            }
            (_, None) => return Ok(()),
        };
        self.submit_server_command(command).await.map(drop)
    }
}
