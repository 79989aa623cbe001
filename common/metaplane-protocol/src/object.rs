//! What S3 clients see of a file besides its bytes: its etag and its headers
//! (docs/change/PROTOCOL.md, R128).
//!
//! The headers are one extended attribute, [`HEADERS_XATTR`]. Its value is names and values in
//! turn, with `|` between them; within them `~0` stands for `~`, and `~1` for `|`.

use crate::attr::UnixNanos;
use crate::xattr::Xattrs;
use ebb_dataplane_protocol::InodeId;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// The extended attribute that stores a file's S3 object headers, such as the content type and user
/// metadata ([`S3ObjectHeaders`]). Mounts don't list this attribute.
pub const HEADERS_XATTR: &[u8] = b"trusted.ebb.s3";
/// The extended attribute by which `ebb restore` gives a file's objects their former encryption,
/// storage class, tags and ACL. Each line has a header's name, a blank, and its value. Mounts don't
/// list this attribute, and it is never stored in a bucket, or taken from one.
pub const OBJECT_SETTINGS_XATTR: &[u8] = b"trusted.ebb.object";
/// The name of an internal entry among a file's S3 headers, which are kept in [`HEADERS_XATTR`].
/// The entry has the file's etag at the time when that attribute was written. If the etag has
/// changed since, the headers in [`CONTENT_DEPENDENT_HEADERS`] are outdated.
const ETAG_WHEN_SAVED_HEADER: &str = "ebb-of";
/// The name of the stored header with the checksum that an S3 client sent with its upload.
pub const CHECKSUM_HEADER: &str = "ebb-sum";
/// Header with the sizes and checksums of an upload's parts.
pub const PART_SIZES_AND_CHECKSUMS_HEADER: &str = "ebb-parts";
/// Header with the kind of KMS encryption of the bucket's object, if the file has that object's
/// etag. Such an etag looks like an MD5, and is none.
pub const KMS_ENCRYPTION_HEADER: &str = "ebb-kms";
/// Header with the id of the key for [`KMS_ENCRYPTION_HEADER`]. Releases up to 0.2 don't write it.
pub const KMS_KEY_HEADER: &str = "ebb-kms-key";
/// The stored S3 headers that are dropped when a file's content changes, because they hold
/// checksums or modification times, describe the etag, or mark a symbolic link. Ebbtide writes the
/// first four, and other tools write the rest.
pub const CONTENT_DEPENDENT_HEADERS: [&str; 13] = [
    CHECKSUM_HEADER,
    PART_SIZES_AND_CHECKSUMS_HEADER,
    KMS_ENCRYPTION_HEADER,
    KMS_KEY_HEADER,
    "md5chksum",
    "mtime",
    "s3cmd-attrs",
    "modtime",
    "gcsfuse_mtime",
    "goog-reserved-file-mtime",
    "is_symlink",
    "gcsfuse_symlink_target",
    "goog-reserved-file-is-symlink",
];
/// The times among them that release 0.1.0 saved without an etag. They stay in its records.
const TIMES_SAVED_WITHOUT_ETAG: [&str; 3] =
    ["modtime", "gcsfuse_mtime", "goog-reserved-file-mtime"];
/// The standard HTTP headers that are stored with an object. In [`S3ObjectHeaders`] their names
/// have a leading colon.
pub const STORED_HTTP_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];

/// Whether [`OBJECT_SETTINGS_XATTR`] may have this header, whose name has a leading colon.
pub fn is_object_setting(name: &str) -> bool {
    let settings = ["server-side-encryption", "storage-class", "tagging", "grant-"];
    name.strip_prefix(":x-amz-").is_some_and(|rest| settings.iter().any(|s| rest.starts_with(s)))
}

/// The etag that S3 clients see for a file. It changes when the file's bytes change, but not when
/// the file is flushed to the bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Etag {
    /// The MD5 of the file's bytes if `part_count` is 0. Otherwise an opaque hash.
    pub hash: [u8; 16],
    /// The number after the dash in the etag of a multipart upload; 0 for an etag without a dash.
    /// An etag that Ebbtide makes up without knowing the MD5 has 1 here, so that no client mistakes
    /// the hash for an MD5.
    pub part_count: u16,
}

impl Etag {
    /// Builds an etag for content whose MD5 is unknown, from the FNV-1a hash of `seeds`.
    fn from_hash_of(seeds: &[&[u8]]) -> Self {
        let step = |hash: u128, byte: &u8| {
            (hash ^ u128::from(*byte)).wrapping_mul(0x0100_0000_0000_0000_0000_013b)
        };
        let hash = seeds.iter().copied().flatten();
        let hash = hash.fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, step);
        Self { hash: hash.to_be_bytes(), part_count: 1 }
    }

    /// The etag of an inode after a change of its bytes.
    #[must_use]
    pub fn derive_after_write(self, inode: InodeId, at: UnixNanos) -> Self {
        Self::from_hash_of(&[&self.hash, &inode.0.to_le_bytes(), &at.0.to_le_bytes()])
    }

    /// Parses the etag of an object in the bucket. An etag of an unusual form is replaced by a hash
    /// of its text.
    pub fn from_s3_etag(text: &str) -> Self {
        let (hash, parts) = text.split_once('-').unwrap_or((text, "0"));
        let parsed = u128::from_str_radix(hash, 16).ok().zip(parts.parse().ok());
        let parsed = parsed.map(|(hash, part_count)| Self { hash: hash.to_be_bytes(), part_count });
        let same = parsed.filter(|etag| etag.to_string() == text);
        same.unwrap_or_else(|| Self::from_hash_of(&[text.as_bytes()]))
    }

    /// Whether S3 clients will take this etag for the MD5 of the content.
    pub fn is_md5(self) -> bool {
        self.part_count == 0
    }
}

impl std::fmt::Display for Etag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.hash))?;
        if self.is_md5() { Ok(()) } else { write!(f, "-{}", self.part_count) }
    }
}

/// The HTTP headers of an S3 object, by name. The names of user metadata are stored without the
/// prefix `x-amz-meta-`. Names that begin with `ebb-` are reserved for the S3 gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct S3ObjectHeaders(pub BTreeMap<String, String>);

impl S3ObjectHeaders {
    /// Reads the S3 headers from a file's extended attributes. `etag` is the file's current etag.
    /// If the file was written since the headers were saved, omits the outdated headers
    /// ([`CONTENT_DEPENDENT_HEADERS`]).
    pub fn from_xattrs(xattrs: &Xattrs, etag: Etag) -> Self {
        let record = xattrs.iter().find(|(name, _)| name == HEADERS_XATTR);
        let text = record.and_then(|(_, value)| str::from_utf8(value).ok()).unwrap_or_default();
        let mut fields = text.split('|').map(|field| field.replace("~1", "|").replace("~0", "~"));
        let mut headers = BTreeMap::new();
        while let (Some(name), Some(value)) = (fields.next(), fields.next()) {
            headers.insert(name, value);
        }
        let saved_etag = headers.remove(ETAG_WHEN_SAVED_HEADER);
        if saved_etag.as_ref().is_none_or(|of| *of != etag.to_string()) {
            headers.retain(|name, _| {
                !CONTENT_DEPENDENT_HEADERS.contains(&name.as_str())
                    || saved_etag.is_none() && TIMES_SAVED_WITHOUT_ETAG.contains(&name.as_str())
            });
        }
        Self(headers)
    }

    /// Encodes the headers as the value of the extended attribute [`HEADERS_XATTR`]. Headers that
    /// depend on the content are saved together with `etag`, so that a later write can be detected.
    /// Returns `None` if there are no headers.
    pub fn to_xattr_value(&self, etag: Etag) -> Option<Vec<u8>> {
        let of = CONTENT_DEPENDENT_HEADERS
            .iter()
            .any(|name| self.0.contains_key(*name))
            .then(|| etag.to_string());
        let fields = self.0.iter().flat_map(|(name, value)| [name.as_str(), value]);
        let fields = fields.chain(of.iter().flat_map(|of| [ETAG_WHEN_SAVED_HEADER, of]));
        let fields: Vec<_> = fields.map(|f| f.replace('~', "~0").replace('|', "~1")).collect();
        (!fields.is_empty()).then(|| fields.join("|").into_bytes())
    }
}

/// The etag and HTTP headers for a new file that an S3 client has uploaded through the gateway.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct GatewayPutMetadata {
    /// The new file's etag.
    pub etag: Etag,
    /// The HTTP headers of the S3 PUT that are kept with the new file, encoded by
    /// [`S3ObjectHeaders::to_xattr_value`].
    pub encoded_headers: Option<Vec<u8>>,
}

/// What [`Op::Delete`](crate::Op::Delete) removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum DeleteTarget {
    /// Deletes a file, or any other inode that isn't a directory. If an etag is given and the file
    /// has a different etag, the delete fails with `Exists`.
    File(Option<Etag>),
    /// Deletes the S3 object `dir/` that marks a directory. An empty directory is removed with it.
    /// A directory with entries stays, and even keeps its marker if it has extended attributes.
    Marker,
    /// The target must be an implied directory, which has no object `dir/` of its own in S3. The
    /// directory must also be empty. For any other directory, the delete fails with `NotEmpty`.
    Implied,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etag_of_the_bucket_is_shown_as_it_is_or_never_taken_for_an_md5() {
        let md5 = "0123456789abcdef0123456789abcdef";
        for same in [md5.to_owned(), format!("{md5}-1"), format!("{md5}-10000")] {
            assert_eq!(Etag::from_s3_etag(&same).to_string(), same);
        }
        let odd = ["", "1", "0x8DB", &md5.to_uppercase(), &format!("{md5}-0"), &format!("{md5}-x")];
        let made: std::collections::BTreeSet<_> =
            odd.iter().map(|text| Etag::from_s3_etag(text).to_string()).collect();
        assert!(made.len() == odd.len() && made.iter().all(|etag| etag.ends_with("-1")));
    }

    #[test]
    fn a_time_that_the_first_release_has_saved_stays() {
        let xattrs = vec![(HEADERS_XATTR.to_vec(), b"modtime|5".to_vec())];
        assert_eq!(S3ObjectHeaders::from_xattrs(&xattrs, Etag::default()).0["modtime"], "5");
    }

    #[test]
    fn headers_survive_their_record_and_those_about_bytes_end_with_the_bytes() {
        let pairs = [("a|", "~1|~"), ("empty", ""), ("mtime", "5"), (":expires", "0")];
        let mut headers = S3ObjectHeaders(pairs.map(|(n, v)| (n.to_owned(), v.to_owned())).into());
        let etag = Etag::default();
        let xattrs =
            vec![(HEADERS_XATTR.to_vec(), headers.to_xattr_value(etag).expect("not empty"))];
        assert_eq!(S3ObjectHeaders::from_xattrs(&xattrs, etag), headers);
        headers.0.remove("mtime");
        assert_eq!(
            S3ObjectHeaders::from_xattrs(
                &xattrs,
                etag.derive_after_write(InodeId(2), UnixNanos(0))
            ),
            headers
        );
        assert_eq!(S3ObjectHeaders::default().to_xattr_value(etag), None);
    }
}
