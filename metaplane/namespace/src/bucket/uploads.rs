//! The table of multipart uploads that this cluster has begun and not ended (PROTOCOL R97, I13).
//!
//! S3 doesn't say who began an upload. So this table is the only proof that an upload is this
//! cluster's, and the cluster aborts only uploads that are in the table. A record exists from
//! before the upload's first part until the upload is completed or aborted. So the table's size is
//! limited by the number of running flushes.

use crate::StateReader;
use crate::state::tables::{CommandContext, UPLOAD_TABLE, decode_record, key};
use ebb_dataplane_protocol::BucketId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::flush::MultipartUploadRef;

fn upload_record_key(upload: &MultipartUploadRef) -> Vec<u8> {
    key(UPLOAD_TABLE, &[upload.upload_id.as_bytes(), upload.key.as_bytes()])
}

impl StateReader<'_> {
    /// Returns up to `limit` multipart uploads that this cluster has begun, and neither completed
    /// nor aborted.
    pub fn unfinished_multipart_uploads(&self, limit: usize) -> FsResult<Vec<MultipartUploadRef>> {
        let records = self.scan_prefix(&[UPLOAD_TABLE], None, limit);
        records.iter().map(|(_, v)| decode_record(v, "upload")).collect()
    }
}

impl CommandContext<'_> {
    pub(crate) fn record_multipart_upload_start(&mut self, upload: &MultipartUploadRef) {
        // A flush may outlive a bucket that was given up. No loop would ever end the record, and a
        // shutdown would wait for it (R242).
        if self.reader().is_bucket_forgotten(BucketId::of_key(&upload.key)) == Ok(true) {
            return;
        }
        self.kv.put_record(&upload_record_key(upload), upload);
    }

    pub(crate) fn record_multipart_upload_end(&mut self, upload: &MultipartUploadRef) {
        self.kv.delete(&upload_record_key(upload));
    }
}
