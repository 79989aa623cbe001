//! Converts between a file's [`Headers`] and those of its object (R128).

use ebb_bucket::attributes::{OWN_METADATA_ENTRIES, XATTRS_ENTRY};
use ebb_bucket::{METADATA_BYTES_MAX, Metadata, metadata_bytes};
use ebb_metaplane_protocol::flush::StorePlan;
use ebb_metaplane_protocol::object::{Etag, HEADERS_XATTR, Headers, STORED_HTTP_HEADERS};
use ebb_metaplane_protocol::xattr::{self, XattrMode, Xattrs};

/// Whether this header may be sent to S3. The client that writes a file chooses its headers, and
/// must be able to set neither Ebbtide's own entries nor an ACL or a storage class.
fn is_allowed_header(name: &str, value: &str) -> bool {
    let is_plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-_.".contains(&b);
    let is_allowed = match name.strip_prefix(':') {
        Some(header) => STORED_HTTP_HEADERS.contains(&header),
        None => {
            name.bytes().all(is_plain)
                && !OWN_METADATA_ENTRIES.contains(&name)
                && !name.starts_with("ebb-")
        }
    };
    let is_text = value.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) && value == value.trim();
    is_allowed && is_text && !name.is_empty() && !value.is_empty()
}

fn store_in_xattrs(xattrs: &mut Xattrs, headers: &Headers, etag: Etag) -> bool {
    let record = headers.record(etag);
    xattr::change(xattrs, HEADERS_XATTR, record.as_deref(), XattrMode::Any).is_ok()
}

/// Records an object's headers in the file's extended attributes. Headers that don't fit are
/// skipped.
pub(super) fn record_in_xattrs<'a>(
    found: impl Iterator<Item = (&'a String, &'a String)>,
    etag: &str,
    xattrs: &mut Xattrs,
) {
    let etag = Etag::of_object(etag);
    let mut headers = Headers::of(xattrs, etag);
    for (name, value) in found.filter(|(name, value)| is_allowed_header(name, value)) {
        let mut more = headers.clone();
        more.0.insert(name.clone(), value.clone());
        if store_in_xattrs(xattrs, &more, etag) {
            headers = more;
        }
    }
}

/// Returns the object metadata `ours` with the file's extended attributes added. HTTP headers that
/// are kept in those attributes become real headers of the object, except for any header that S3
/// would refuse.
pub(super) fn with_xattrs(ours: Metadata, plan: &StorePlan) -> Metadata {
    let with = |mut metadata: Metadata, xattrs: &Xattrs| {
        if !xattrs.is_empty() {
            metadata.insert(XATTRS_ENTRY.to_owned(), xattr::text(xattrs));
        }
        metadata
    };
    let headers = Headers::of(&plan.xattrs, plan.attr.etag).0.into_iter();
    let (sent, kept): (Metadata, Metadata) = headers.partition(|(n, v)| is_allowed_header(n, v));
    let mut xattrs = plan.xattrs.clone();
    store_in_xattrs(&mut xattrs, &Headers(kept), plan.attr.etag);
    let metadata = with(ours.clone().into_iter().chain(sent).collect(), &xattrs);
    // S3 counts a prefix for each header. So many short headers may exceed its limit, although they
    // fit as one extended attribute.
    match metadata_bytes(&metadata) <= METADATA_BYTES_MAX {
        true => metadata,
        false => with(ours, &plan.xattrs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_writer_of_a_file_sets_rights_or_entries_of_ebbtide() {
        for name in OWN_METADATA_ENTRIES.into_iter().chain([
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
