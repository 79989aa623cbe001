//! Reads and replaces the cluster's own objects below `.ebb/` of a bucket, such as the owner
//! object. Keys here have no key root.

use super::open::OpenBucket;
use bytes::Bytes;
pub(super) use ebb_bucket::BUCKET_OWNER_OBJECT_KEY;
use ebb_bucket::{Bucket, BucketConfig, ErrorKind, Etag, Operation, S3Error, WritePrecondition};
use ebb_dataplane_protocol::version::UnsupportedVersion;
use ebb_dataplane_protocol::{BucketId, Incarnation, ProtocolVersion};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Maximum number of bytes to read from `.ebb/owner`, the S3 object that names the bucket's owning
/// cluster.
const BUCKET_OWNER_OBJECT_BYTES_MAX: u64 = 64 << 10;

/// The JSON content of `.ebb/owner`, which records the cluster that owns the bucket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BucketOwnerObject {
    /// The cluster version of the cluster that wrote the object. A new cluster on the bucket starts
    /// with this version.
    #[serde(default = "first_version")]
    pub(super) cluster_version: ProtocolVersion,
    /// Whether an operator keeps that version from rising. A new cluster keeps the hold, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_upgrade_held: bool,
    pub(super) cluster: String,
    pub(super) incarnation: u16,
    /// A version counter, which each write of the S3 object `.ebb/owner` increments.
    pub(super) n: u64,
    pub(super) asleep: bool,
    /// A random id of the process that wrote this version of `.ebb/owner`. If S3's reply to a write
    /// is lost, the process reads the id back to learn whether its write succeeded.
    pub(super) writer: String,
    /// When the owning cluster last wrote `.ebb/owner`, in ms since 1970.
    pub(super) renewed_ms: i64,
    /// Identifies the Raft group of metadata servers that owns the bucket, by the data directory of
    /// one of its founding voters. If the servers lose their state, they create a new Raft group
    /// with the same cluster id. This value then differs, so the new group is refused.
    #[serde(default)]
    pub(super) group: String,
    /// The leader's host name and data directory. Only error messages use this field.
    #[serde(default)]
    pub(super) place: String,
    /// If the cluster has added the bucket: the bucket's id there (R240).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) added_as: Option<BucketId>,
    /// With `added_as`: the URL of that cluster's first bucket, and a CRC of its endpoint, which
    /// may have a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) added_to: Option<(String, u32)>,
    /// The root directory's attributes, unless they have always been the bucket's defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) root: Option<RootAttrs>,
}

/// The attributes of the root directory, which has no object of its own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct RootAttrs {
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    /// The extended attributes, as an object's metadata has them.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) xattrs: String,
}

pub(super) const fn first_version() -> ProtocolVersion {
    ProtocolVersion::FIRST
}

/// Fails if the JSON object `key` is from a cluster of a newer version than this program's. Check
/// this before parsing the object: a newer object must not be taken for a damaged one.
pub(super) fn refuse_newer_object(key: &str, json: &[u8]) -> Result<(), String> {
    #[derive(Deserialize)]
    struct Versioned {
        cluster_version: ProtocolVersion,
    }
    match serde_json::from_slice(json) {
        Ok(Versioned { cluster_version }) if cluster_version.check_stored().is_err() => {
            Err(format!("{key} in the bucket {}", UnsupportedVersion(cluster_version)))
        }
        _ => Ok(()),
    }
}

async fn read_small_object(
    bucket: &Bucket,
    key: &str,
    bytes_max: u64,
) -> Result<Option<(Bytes, Etag)>, S3Error> {
    let info = match bucket.head(key).await {
        Ok(info) => info,
        Err(e) if e.is_not_found() => return Ok(None),
        Err(e) => return Err(e),
    };
    match bucket.get_bytes(key, Some(&info.etag), 0..info.size.clamp(1, bytes_max)).await {
        Err(e) if e.is_not_found() => Ok(None),
        bytes => Ok(Some((bytes?, info.etag))),
    }
}

fn parse_owner_object(json: &[u8]) -> Result<BucketOwnerObject, S3Error> {
    let invalid = |text: String| {
        S3Error::new(ErrorKind::Invalid, Operation::Get, BUCKET_OWNER_OBJECT_KEY, text)
    };
    refuse_newer_object(BUCKET_OWNER_OBJECT_KEY, json).map_err(invalid)?;
    serde_json::from_slice(json).map_err(|e| {
        invalid(format!(
            "the owner object is unreadable: {e}. Delete it, unless another cluster uses this \
             bucket"
        ))
    })
}

/// Returns the id and the incarnation of the cluster that owns a bucket, or has owned it last.
/// `None`: the bucket names no owner. Fails if the store refuses, or gives no answer in `timeout`.
pub async fn read_last_bucket_owner(
    config: BucketConfig,
    timeout: Duration,
) -> Result<Option<(String, Incarnation)>, S3Error> {
    let (key, bytes_max) = (BUCKET_OWNER_OBJECT_KEY, BUCKET_OWNER_OBJECT_BYTES_MAX);
    let read = async { read_small_object(&Bucket::connect(config).await, key, bytes_max).await };
    let silent = |_| S3Error::new(ErrorKind::Timeout, Operation::Get, key, "no answer");
    let found = tokio::time::timeout(timeout, Box::pin(read)).await.map_err(silent)??;
    let owner = found.map(|(json, _)| parse_owner_object(&json)).transpose()?;
    Ok(owner.map(|owner| (owner.cluster, Incarnation(owner.incarnation))))
}

impl OpenBucket {
    /// Reads up to `bytes_max` bytes of an object below `.ebb/`. Returns the bytes and the etag, or
    /// `None` if the object doesn't exist.
    pub(crate) async fn read_internal_s3_object(
        &self,
        key: &str,
        bytes_max: u64,
    ) -> Result<Option<(Bytes, Etag)>, S3Error> {
        read_small_object(self, &self.id().qualify_key(key), bytes_max).await
    }

    /// Writes an object below `.ebb/` by compare-and-swap: only if the object still has the etag
    /// `expected_etag`, or, if that is `None`, still doesn't exist. After a lost reply, or a hedge
    /// (R233), the write has succeeded if the object has these bytes.
    pub(super) async fn compare_and_swap_internal_object(
        &self,
        key: &str,
        expected_etag: Option<&Etag>,
        body: Vec<u8>,
    ) -> Result<Etag, S3Error> {
        let (name, key, c) = (key, &self.id().qualify_key(key), self.probed_capabilities());
        let condition = match expected_etag {
            None if c.put_if_absent => WritePrecondition::IfAbsent,
            Some(etag) if c.put_if_match => WritePrecondition::IfMatch(etag.clone()),
            // The S3 server doesn't support this conditional PUT, so the etag is checked with a
            // HEAD before the write. That isn't atomic, and `ebb status` warns of it.
            _ => {
                let found = match self.head(key).await {
                    Ok(info) => Some(info.etag),
                    Err(e) if e.is_not_found() => None,
                    Err(e) => return Err(e),
                };
                if found.as_ref() != expected_etag {
                    let (kind, put) = (ErrorKind::PreconditionFailed, ebb_bucket::Operation::Put);
                    return Err(S3Error::new(kind, put, key, "another process has changed it"));
                }
                WritePrecondition::None
            }
        };
        match self.put_own_object(key, body.clone(), &condition).await {
            Err(error) if error.is_ambiguous() => {
                let found = self.read_internal_s3_object(name, body.len() as u64 + 1).await?;
                found.filter(|(bytes, _)| *bytes == body).map(|(_, etag)| etag).ok_or(error)
            }
            result => result,
        }
    }

    pub(super) async fn read_owner_object(
        &self,
    ) -> Result<Option<(BucketOwnerObject, Etag)>, S3Error> {
        let Some((bytes, etag)) = self
            .read_internal_s3_object(BUCKET_OWNER_OBJECT_KEY, BUCKET_OWNER_OBJECT_BYTES_MAX)
            .await?
        else {
            return Ok(None);
        };
        Ok(Some((parse_owner_object(&bytes)?, etag)))
    }

    /// Replaces `.ebb/owner`, the S3 object that names the bucket's owning cluster, if it still has
    /// the etag `expected_etag`. Returns `Ok(None)` if another process has changed the object.
    pub(super) async fn compare_and_swap_owner_object(
        &self,
        expected_etag: Option<&Etag>,
        owner: BucketOwnerObject,
    ) -> Result<Option<(BucketOwnerObject, Etag)>, S3Error> {
        let body = serde_json::to_vec(&owner).unwrap_or_default();
        match self
            .compare_and_swap_internal_object(BUCKET_OWNER_OBJECT_KEY, expected_etag, body)
            .await
        {
            Ok(etag) => Ok(Some((owner, etag))),
            Err(e) if matches!(e.kind, ErrorKind::PreconditionFailed | ErrorKind::Conflict) => {
                self.read_back_written_owner_object(&owner).await
            }
            // If the object was deleted, AWS answers 404 to a conditional PUT (If-Match). Treat
            // that like a failed compare-and-swap.
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(e),
        }
    }

    async fn read_back_written_owner_object(
        &self,
        owner: &BucketOwnerObject,
    ) -> Result<Option<(BucketOwnerObject, Etag)>, S3Error> {
        Ok(self.read_owner_object().await?.filter(|(found, _)| found == owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_object_of_release_0_1_0_keeps_its_form() {
        let released = r#"{"cluster_version":1,"cluster":"c","incarnation":2,"n":3,"asleep":true,"writer":"w","renewed_ms":4,"group":"g","place":"p","added_as":5,"added_to":["u",6]}"#;
        let owner: BucketOwnerObject = serde_json::from_str(released).expect("readable");
        assert_eq!(serde_json::to_string(&owner).expect("JSON"), released);
        assert_eq!(refuse_newer_object("key", released.as_bytes()), Ok(()));
        let refused = refuse_newer_object("key", br#"{"cluster_version":99}"#).expect_err("newer");
        assert!(refused.contains("has protocol version 99, but this program is"), "{refused}");
    }
}
