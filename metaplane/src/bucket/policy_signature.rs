//! Signs the operators' policies on the directories of added buckets (R246).
//!
//! A user may have the key of her own bucket, and so can write any directory marker there. Without
//! a signature, she could give herself the policies that her token may not set (R120).

use ebb_bucket::Metadata;
use ebb_bucket::attributes::XATTRS_METADATA_KEY;
use ebb_dataplane_protocol::BucketId;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_metaplane_protocol::xattr::{self, Xattrs, is_operator_policy_xattr};

/// The metadata entry with the MAC of an object's key and policies, in hexadecimal digits.
const SIGNATURE_METADATA_KEY: &str = "ebb-policy";
/// The first part of each signed message, so that no other signature fits.
const SIGNATURE_CONTEXT: &[u8] = b"ebb-policy";

/// Returns the text of an object's policies, and its other extended attributes. `None`: the object
/// needs no signature.
fn policies_and_other_xattrs(key: &str, metadata: &Metadata) -> Option<(String, Xattrs)> {
    let text =
        metadata.get(XATTRS_METADATA_KEY).filter(|_| BucketId::of_key(key) != BucketId::FIRST)?;
    let (policies, others): (Xattrs, Xattrs) = xattr::decode_xattrs(text)?
        .into_iter()
        .partition(|(name, _)| is_operator_policy_xattr(name));
    (!policies.is_empty()).then(|| (xattr::encode_xattrs(&policies), others))
}

/// Adds the signature to the metadata of a new object, if it needs one.
pub(super) fn sign_policies(secret: &ClusterKey, key: &str, metadata: &mut Metadata) {
    if let Some((policies, _)) = policies_and_other_xattrs(key, metadata) {
        let signed = [SIGNATURE_CONTEXT, object_key(key).as_bytes(), policies.as_bytes()];
        let mac = secret.origin().sign(&signed);
        metadata.insert(SIGNATURE_METADATA_KEY.to_owned(), hex::encode(mac));
    }
}

/// Removes the policies from the reply to a HEAD, unless they have the signature of the cluster key
/// `secret`. Returns whether it has removed any. `key` has its bucket's key root.
pub fn drop_unsigned_policies(
    secret: Option<&ClusterKey>,
    key: &str,
    metadata: &mut Metadata,
) -> bool {
    let Some((policies, others)) = policies_and_other_xattrs(key, metadata) else { return false };
    let key = object_key(key);
    let digits = metadata.get(SIGNATURE_METADATA_KEY);
    let mac = digits.and_then(|digits| hex::decode(digits).ok()?.try_into().ok());
    let signed = [SIGNATURE_CONTEXT, key.as_bytes(), policies.as_bytes()];
    let is_signed =
        secret.zip(mac).is_some_and(|(secret, mac)| secret.origin().verify(&signed, &mac));
    if !is_signed {
        metadata.insert(XATTRS_METADATA_KEY.to_owned(), xattr::encode_xattrs(&others));
    }
    !is_signed
}
