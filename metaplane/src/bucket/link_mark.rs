//! The *hard link mark*: a signed entry in S3 metadata that shows which objects are names of one
//! hard-linked file (PROTOCOL R58).
//!
//! Each uploaded version of such a file has an Ed25519 key pair, derived from the cluster's secret
//! key. An object's mark has two parts: the public key, and a signature over the object's S3 key.
//! Objects with the same public key are one file.
//!
//! So a new cluster can verify marks without any secret. And without the old cluster's secret,
//! nobody can forge a mark that joins another object to the file.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use ebb_bucket::{BucketConfig, PosixAttributes};
use ebb_dataplane_protocol::BucketId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_metaplane_protocol::flush::{HardLinkTag, HardLinkedFileVersion};
use ring::digest::{SHA256, digest};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

/// The format version at the start of the signed S3 metadata entry that identifies a hard-linked
/// file. Entries of version 1 had no signature, and are ignored.
const HARD_LINK_SIGNATURE_PREFIX: &str = "2.";

/// Returns a signed metadata entry which proves that the S3 object at `key` is one of the names of
/// a hard-linked file. `version` identifies that file and its current version. `key` is relative to
/// the cluster's prefix in the bucket.
pub(super) fn make_hard_link_signature(
    secret: &ClusterKey,
    version: HardLinkedFileVersion,
    key: &str,
) -> String {
    let numbers =
        [version.inode_id, version.content_id, version.attr_version].map(u64::to_be_bytes);
    let seed = secret.origin().sign(&[b"ebb-link", &numbers.concat()]);
    let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("a MAC is as long as a seed");
    let bytes =
        [pair.public_key().as_ref(), pair.sign(object_key(key).as_bytes()).as_ref()].concat();
    format!("{HARD_LINK_SIGNATURE_PREFIX}{}", BASE64.encode(bytes))
}

/// Returns the tag by which an object of this bucket is joined with the other names of its file.
///
/// Another cluster may change a read-only bucket, one name after the other. So its names stay
/// separate files, unless it is a view (R105).
pub(super) fn tag_in_bucket(
    config: &BucketConfig,
    mark: &str,
    key: &str,
    size: u64,
    attrs: &PosixAttributes,
) -> Option<HardLinkTag> {
    if !config.read_only {
        return verify_hard_link_signature(mark, key, size, attrs);
    }
    config.at_unix_ms?;
    // A view may show a directory below the prefix of the cluster that has signed the key.
    let prefix = config.key_prefix();
    let mut starts = prefix.rmatch_indices('/').map(|(at, _)| at + 1).chain([0]);
    let HardLinkTag(tag) = starts.find_map(|start| {
        let signed_key = format!("{}{}", &prefix[start..], object_key(key));
        verify_hard_link_signature(mark, &signed_key, size, attrs)
    })?;
    // The state machine has one file for each tag. A view must not take the tag of the present
    // file, or of another view's.
    let hash = digest(&SHA256, &[&tag[..], &BucketId::of_key(key).0.to_be_bytes()].concat());
    hash.as_ref().try_into().ok().map(HardLinkTag)
}

/// Verifies `mark`, the signed metadata entry which says that an S3 object is one name of a
/// hard-linked file. Returns a hash that is equal for the objects of all names of that file.
/// `None`: the entry is damaged, or wasn't signed for `key`.
///
/// The hash covers the object's size, mode and owner. If another writer changes one of these but
/// keeps the entry, the object gets a different hash. It is then imported as a separate file, and
/// can't affect the other names.
fn verify_hard_link_signature(
    mark: &str,
    key: &str,
    size: u64,
    attrs: &PosixAttributes,
) -> Option<HardLinkTag> {
    let bytes: [u8; 96] = BASE64
        .decode(mark.trim().strip_prefix(HARD_LINK_SIGNATURE_PREFIX)?)
        .ok()?
        .try_into()
        .ok()?;
    let (public, signature) = bytes.split_at(32);
    UnparsedPublicKey::new(&ED25519, public).verify(object_key(key).as_bytes(), signature).ok()?;
    let access = [attrs.mode(), attrs.uid, attrs.gid].map(u32::to_be_bytes).concat();
    let hash = digest(&SHA256, &[public, &size.to_be_bytes(), &access].concat());
    hash.as_ref().try_into().ok().map(HardLinkTag)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_bucket::TimestampNanos;

    const FILE: HardLinkedFileVersion =
        HardLinkedFileVersion { inode_id: 7, content_id: 1, attr_version: 2 };

    fn tag(mark: &str, key: &str) -> Option<HardLinkTag> {
        verify_hard_link_signature(
            mark,
            key,
            5,
            &PosixAttributes::default_for(key, TimestampNanos(0)),
        )
    }

    #[test]
    fn a_link_mark_counts_only_at_its_own_key() {
        let mark = make_hard_link_signature(&ClusterKey::new([1; 32]), FILE, "a/b");
        assert!(tag(&mark, "a/b").is_some());
        for other in ["a/c", "b", "backup/a/b", ""] {
            assert_eq!(tag(&mark, other), None, "{other}");
        }
        for bad in ["", "2.", "1.1.1.1.1.1", &mark[..mark.len() - 4], &format!("{mark}AAAA")] {
            assert_eq!(tag(bad, "a/b"), None, "{bad}");
        }
    }

    #[test]
    fn only_the_cluster_that_stored_a_file_adds_a_name_to_it() {
        let (ours, theirs) = (ClusterKey::new([1; 32]), ClusterKey::new([2; 32]));
        let of = |secret, version, key| {
            tag(&make_hard_link_signature(secret, version, key), key).expect("valid")
        };
        let file = of(&ours, FILE, "a");
        assert_eq!(of(&ours, FILE, "b"), file);
        assert_ne!(of(&theirs, FILE, "b"), file);
        assert_ne!(of(&ours, HardLinkedFileVersion { content_id: 2, ..FILE }, "b"), file);
        let (mark, plain) = (
            make_hard_link_signature(&ours, FILE, "b"),
            PosixAttributes::default_for("b", TimestampNanos(0)),
        );
        assert_ne!(verify_hard_link_signature(&mark, "b", 6, &plain), Some(file));
        assert_ne!(
            verify_hard_link_signature(&mark, "b", 5, &PosixAttributes { uid: 1, ..plain }),
            Some(file)
        );
    }
}
