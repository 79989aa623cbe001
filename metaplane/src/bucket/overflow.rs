//! Keeps a file's attributes in an *overflow object* below `.ebb/attrs/`, if other tools have left
//! no room for them in the metadata of the file's own object (PROTOCOL R76).
//!
//! The overflow object is written first. Its name depends on the key, the size and the other tools'
//! metadata, so it stops counting when one of these changes.

use super::BucketManager;
use super::attributes::foreign_s3_metadata_entries;
use ebb_bucket::attributes::{EBBTIDE_METADATA_KEYS, UPLOAD_ORIGIN_METADATA_KEY};
use ebb_bucket::{Metadata, ObjectInfo, S3Error, WritePrecondition, metadata_bytes};
use ebb_dataplane_protocol::BucketId;
use ebb_dataplane_protocol::bucket_key::object_key;
use ring::digest::{SHA256, digest};

/// The entry of an object that has an overflow object. It is left out if even it has no room.
const OVERFLOW_METADATA_KEY: &str = "ebb-more";
const OVERFLOW_OBJECT_BYTES_MAX: u64 = 16 << 10;

/// Whether an entry describes the file. The others describe one upload, and are just left out.
fn is_attribute(name: &str) -> bool {
    EBBTIDE_METADATA_KEYS[2..].contains(&name) && name != UPLOAD_ORIGIN_METADATA_KEY
}

fn has_room_for_notice(metadata: &Metadata, bytes_max: usize) -> bool {
    let notice = Metadata::from([(OVERFLOW_METADATA_KEY.into(), "1".into())]);
    metadata_bytes(metadata) + metadata_bytes(&notice) <= bytes_max
}

fn overflow_key(key: &str, size: u64, metadata: &Metadata) -> String {
    let user = foreign_s3_metadata_entries(metadata).filter(|(name, _)| !name.starts_with(':'));
    let named = serde_json::json!([object_key(key), size, Vec::from_iter(user)]);
    format!(".ebb/attrs/{}", hex::encode(digest(&SHA256, named.to_string().as_bytes())))
}

/// Removes Ebbtide's entries until `metadata` fits, and returns the attributes among them.
fn take_overflow(metadata: &mut Metadata, bytes_max: usize) -> Metadata {
    let mut overflow = Metadata::new();
    for name in EBBTIDE_METADATA_KEYS {
        let fits = match overflow.is_empty() {
            true => metadata_bytes(metadata) <= bytes_max,
            false => has_room_for_notice(metadata, bytes_max),
        };
        if !fits {
            overflow.extend(metadata.remove_entry(name).filter(|_| is_attribute(name)));
        }
    }
    if !overflow.is_empty() && has_room_for_notice(metadata, bytes_max) {
        metadata.insert(OVERFLOW_METADATA_KEY.into(), "1".into());
    }
    overflow
}

impl BucketManager {
    /// Makes the metadata for an object of `size` bytes fit into its store's limit.
    pub(crate) async fn store_overflow(
        &self,
        key: &str,
        size: u64,
        mut metadata: Metadata,
    ) -> Result<Metadata, S3Error> {
        let bucket = self.bucket_of(key);
        let overflow = take_overflow(&mut metadata, bucket.config().store.metadata_bytes_max());
        if !overflow.is_empty() {
            let at = BucketId::of_key(key).qualify_key(&overflow_key(key, size, &metadata));
            let json = serde_json::json!(overflow).to_string().into_bytes();
            bucket.put_own_object(&at, json, &WritePrecondition::None).await?;
        }
        Ok(metadata)
    }

    /// Adds the attributes of an overflow object to the reply to a HEAD, if there may be one.
    pub(super) async fn load_overflow(
        &self,
        key: &str,
        info: &mut ObjectInfo,
    ) -> Result<(), S3Error> {
        let bucket = self.bucket_of(key);
        if !info.metadata.contains_key(OVERFLOW_METADATA_KEY)
            && has_room_for_notice(&info.metadata, bucket.config().store.metadata_bytes_max())
        {
            return Ok(());
        }
        let at = overflow_key(key, info.size, &info.metadata);
        let found = match bucket.read_internal_s3_object(&at, OVERFLOW_OBJECT_BYTES_MAX).await {
            // A reader of another tool's bucket may have no right to the prefix.
            Err(e) if e.is_permanent() && !info.metadata.contains_key(OVERFLOW_METADATA_KEY) => {
                None
            }
            found => found?,
        };
        let overflow = found.and_then(|(json, _)| serde_json::from_slice::<Metadata>(&json).ok());
        for (name, value) in overflow.into_iter().flatten().filter(|(name, _)| is_attribute(name)) {
            info.metadata.entry(name).or_insert(value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_bucket::{METADATA_BYTES_MAX, PosixAttributes, TimestampNanos};

    #[test]
    fn no_entry_is_lost_and_a_reader_knows_where_to_look() {
        let ours = PosixAttributes::default_for("f", TimestampNanos(1)).to_metadata();
        for length in 1_500..=METADATA_BYTES_MAX - "x-amz-meta-a".len() {
            let mut all = ours.clone();
            all.insert("a".into(), "x".repeat(length));
            let mut sent = all.clone();
            let overflow = take_overflow(&mut sent, METADATA_BYTES_MAX);
            assert!(metadata_bytes(&sent) <= METADATA_BYTES_MAX, "{length}");
            let is_read = sent.contains_key(OVERFLOW_METADATA_KEY)
                || !has_room_for_notice(&sent, METADATA_BYTES_MAX);
            assert!(overflow.is_empty() || is_read, "{length}");
            for (name, value) in all.iter().filter(|(name, _)| *name != "user-agent") {
                assert_eq!(sent.get(name).or(overflow.get(name)), Some(value), "{length}");
            }
        }
    }
}
