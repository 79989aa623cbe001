//! Converts between the HTTP headers of an S3 object (such as Content-Type and user metadata) and
//! the extended attribute in which a file stores them, as [`S3ObjectHeaders`] (R128).

use ebb_bucket::attributes::{EBBTIDE_METADATA_KEYS, XATTRS_METADATA_KEY};
use ebb_bucket::{METADATA_BYTES_MAX, Metadata, SSE_HEADER, SSE_KMS_KEY_HEADER, metadata_bytes};
use ebb_metaplane_protocol::flush::ObjectUploadPlan;
use ebb_metaplane_protocol::object::{
    Etag, HEADERS_XATTR, KMS_ENCRYPTION_HEADER, KMS_KEY_HEADER, OBJECT_SETTINGS_XATTR,
    S3ObjectHeaders, STORED_HTTP_HEADERS, is_object_setting,
};
use ebb_metaplane_protocol::xattr::{self, SetXattrCondition, Xattrs};

/// Whether a header that a client has set on a file may be sent to S3 with the upload. Only
/// well-formed user metadata and a fixed list of HTTP headers are allowed. Clients must not be able
/// to set Ebbtide's own metadata entries, an ACL or a storage class.
fn is_allowed_header(name: &str, value: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-_.".contains(&b);
    let is_allowed = match name.strip_prefix(':') {
        Some(header) => STORED_HTTP_HEADERS.contains(&header),
        None => {
            name.bytes().all(is_plain)
                && !EBBTIDE_METADATA_KEYS.contains(&name)
                && !name.starts_with("ebb-")
        }
    };
    let is_text = value.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) && value == value.trim();
    is_allowed && is_text && !name.is_empty() && !value.is_empty()
}

fn try_store_headers_in_xattrs(xattrs: &mut Xattrs, headers: &S3ObjectHeaders, etag: Etag) -> bool {
    let record = headers.to_xattr_value(etag);
    xattr::set_or_remove_xattr(xattrs, HEADERS_XATTR, record.as_deref(), SetXattrCondition::Any)
        .is_ok()
}

/// Records an object's headers in the file's extended attributes. Skips headers that don't fit, or
/// that `is_allowed_header` rejects.
pub(super) fn import_headers_into_xattrs<'a>(
    found: impl Iterator<Item = (&'a String, &'a String)>,
    etag: &str,
    xattrs: &mut Xattrs,
) {
    let etag = Etag::from_s3_etag(etag);
    let mut headers = S3ObjectHeaders::from_xattrs(xattrs, etag);
    for (name, value) in found.filter(|(name, value)| is_allowed_header(name, value)) {
        let mut more = headers.clone();
        more.0.insert(name.clone(), value.clone());
        if try_store_headers_in_xattrs(xattrs, &more, etag) {
            headers = more;
        }
    }
}

/// Records in the file's extended attributes that its etag only looks like an MD5, if the object
/// with this `metadata` is encrypted with KMS.
pub(super) fn import_kms_encryption(metadata: &Metadata, etag: &str, xattrs: &mut Xattrs) {
    let etag = Etag::from_s3_etag(etag);
    let kind = metadata.get(SSE_HEADER);
    if let Some(kind) = kind.filter(|kind| kind.starts_with("aws:kms") && etag.is_md5()) {
        let mut headers = S3ObjectHeaders::from_xattrs(xattrs, etag);
        headers.0.insert(KMS_ENCRYPTION_HEADER.to_owned(), kind.clone());
        try_store_headers_in_xattrs(xattrs, &headers, etag);
        // The key's id comes second, because it may have no room.
        if let Some(id) = metadata.get(SSE_KMS_KEY_HEADER) {
            headers.0.insert(KMS_KEY_HEADER.to_owned(), id.clone());
            try_store_headers_in_xattrs(xattrs, &headers, etag);
        }
    }
}

/// Returns `own_metadata`, the metadata for an S3 object, with the file's extended attributes
/// added. HTTP headers that are kept in those attributes become real headers of the object, if
/// `is_allowed_header` accepts them and they all fit into S3's size limit.
pub(super) fn add_xattrs_to_s3_metadata(
    own_metadata: Metadata,
    plan: &ObjectUploadPlan,
) -> Metadata {
    let with = |mut metadata: Metadata, xattrs: &Xattrs| {
        let mut xattrs = xattrs.clone();
        for (_, text) in xattrs.extract_if(.., |(name, _)| name == OBJECT_SETTINGS_XATTR) {
            let lines = str::from_utf8(&text).unwrap_or_default().lines();
            let settings = lines.filter_map(|line| line.split_once(' '));
            let settings = settings.filter(|(name, _)| is_object_setting(name));
            metadata.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
        }
        if !xattrs.is_empty() {
            metadata.insert(XATTRS_METADATA_KEY.to_owned(), xattr::encode_xattrs(&xattrs));
        }
        metadata
    };
    let headers = S3ObjectHeaders::from_xattrs(&plan.xattrs, plan.attr.etag).0.into_iter();
    // The new object has an etag and an encryption of its own.
    let headers =
        headers.filter(|(name, _)| name != KMS_ENCRYPTION_HEADER && name != KMS_KEY_HEADER);
    let (sent, kept): (Metadata, Metadata) = headers.partition(|(n, v)| is_allowed_header(n, v));
    let mut xattrs = plan.xattrs.clone();
    try_store_headers_in_xattrs(&mut xattrs, &S3ObjectHeaders(kept), plan.attr.etag);
    let metadata = with(own_metadata.clone().into_iter().chain(sent).collect(), &xattrs);
    // Many short headers can exceed S3's size limit for metadata, because the limit also counts a
    // name prefix for each header. In that case, send no separate headers. They stay among the
    // file's extended attributes, which are all encoded in a single metadata entry.
    match metadata_bytes(&metadata) <= METADATA_BYTES_MAX {
        true => metadata,
        false => with(own_metadata, &plan.xattrs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_writer_of_a_file_sets_rights_or_entries_of_ebbtide() {
        for name in EBBTIDE_METADATA_KEYS.into_iter().chain([
            ":x-amz-acl",
            ":x-amz-storage-class",
            ":host",
            "A",
        ]) {
            assert!(!is_allowed_header(name, "x"), "{name}");
        }
        assert!(!is_allowed_header("a", "x\r\nx-amz-acl: public-read"));
        assert!(is_allowed_header("a", "b c") && is_allowed_header(":content-type", "text/plain"));
    }
}
