//! Refuses an upload that asks for encryption with KMS, unless the cluster gives its object that.

use crate::error::from_client_error;
use crate::keys::ObjectPath;
use crate::server::Gateway;
use ebb_metaplane_protocol::AdminCall;
use hyper::HeaderMap;
use s3s::{S3Result, s3_error};
use std::time::Duration;
use tokio::time::Instant;

/// For how long the gateway relies on what the leader has said of the buckets' encryption.
const BUCKET_ENCRYPTION_TTL: Duration = Duration::from_secs(10);

/// The leader's last answer, as in `ClusterStatus::sse_by_bucket_dir`.
#[derive(Debug)]
pub(crate) struct BucketEncryption {
    fetched_at: Instant,
    sse_by_bucket_dir: Vec<(String, String)>,
}

impl Gateway {
    /// Fails if `headers` ask for an encryption with KMS that the object at `path` wouldn't get.
    pub(crate) async fn check_encryption(
        &self,
        headers: &HeaderMap,
        path: &ObjectPath,
    ) -> S3Result<()> {
        let asked = headers.get("x-amz-server-side-encryption").and_then(|v| v.to_str().ok());
        let Some(asked) = asked.filter(|asked| asked.starts_with("aws:kms")) else { return Ok(()) };
        let mut known = self.bucket_encryption.lock().await;
        if known.as_ref().is_none_or(|known| known.fetched_at.elapsed() >= BUCKET_ENCRYPTION_TTL) {
            let cluster = self.fs().await?.cluster();
            let call = cluster.send_admin_call(AdminCall::Status, self.cluster_call_timeout);
            let status = Box::pin(call).await.map_err(from_client_error)?.into_status();
            let sse_by_bucket_dir =
                status.map_err(|e| s3_error!(InternalError, "{e}"))?.sse_by_bucket_dir;
            *known = Some(BucketEncryption { fetched_at: Instant::now(), sse_by_bucket_dir });
        }
        let buckets = known.iter().flat_map(|known| &known.sse_by_bucket_dir);
        let mut own = buckets.filter(|(dir, _)| dir.is_empty() || *dir == path.components[0]);
        // Until an upgrade from 0.2.0 is finished, the leader lists no bucket.
        match own.next_back() {
            Some((_, sse)) if sse != asked => Err(s3_error!(
                NotImplemented,
                "the cluster doesn't ask for {asked} for this object: give it `--sse {asked}`, or \
                 leave the header out"
            )),
            _ => Ok(()),
        }
    }
}
