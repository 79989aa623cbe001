//! The values of S3's protocol as newtypes: etags, upload ids, conditions, listings.
//!
//! Keys here are always relative to the bucket's prefix. Etags are kept without their quotes.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, SystemTime},
};

use aws_smithy_types::{DateTime, date_time::Format};
use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};

use crate::{ErrorKind, Operation, S3Error};

/// The key prefix of the test objects of [`crate::probe`], relative to the bucket's prefix.
pub const PROBE_PREFIX: &str = ".ebb/probe/";
/// The key of the object that names the cluster which writes to a bucket (R39).
pub const BUCKET_OWNER_OBJECT_KEY: &str = ".ebb/owner";
/// The age, by S3's clock, from which a probe's upload or object counts as abandoned.
pub const ABANDONED_PROBE_UPLOAD_AGE: Duration = Duration::from_secs(10 * 60);

/// The metadata of an object. For user metadata, the name is in lower case without `x-amz-meta-`,
/// and the value is printable ASCII. For other headers, the name is a colon and the header's name
/// in lower case, such as `:content-type`; no user metadata has a colon in its name. On Google,
/// other tools' metadata may have any text as name and value.
pub type Metadata = BTreeMap<String, String>;
/// Maximum size of an object's user metadata in bytes, names and values together. Some servers also
/// count the `x-amz-meta-` of each name.
pub const METADATA_BYTES_MAX: usize = 2048;

/// The name in [`Metadata`] of the MD5 that a writer has stored with a large blob on Azure.
pub const CONTENT_MD5_HEADER: &str = ":content-md5";
/// The name in [`Metadata`] of an S3 object's kind of encryption.
pub const SSE_HEADER: &str = ":x-amz-server-side-encryption";
/// The name in [`Metadata`] of an S3 object's KMS key.
pub const SSE_KMS_KEY_HEADER: &str = ":x-amz-server-side-encryption-aws-kms-key-id";
pub(crate) const BUCKET_KEY_HEADER: &str = ":x-amz-server-side-encryption-bucket-key-enabled";
/// The name in [`Metadata`] of an S3 object's tags.
pub const TAGGING_HEADER: &str = ":x-amz-tagging";

/// Returns the size of the user metadata in bytes, counted as the strictest servers count it
/// against [`METADATA_BYTES_MAX`].
pub fn metadata_bytes(metadata: &Metadata) -> usize {
    let user = metadata.iter().filter(|(name, _)| !name.starts_with(':'));
    user.map(|(name, value)| "x-amz-meta-".len() + name.len() + value.len()).sum()
}

/// Formats a time in ms since 1970 as in RFC 3339, such as `2026-12-28T09:00:07Z`.
pub fn format_unix_ms(unix_ms: i64) -> String {
    let text = DateTime::from_millis(unix_ms).fmt(Format::DateTime);
    text.unwrap_or_else(|_| format!("{unix_ms} ms after 1970"))
}

/// In the etags of a view, this text is between S3's etag and the id of the version.
const VERSION_ID_SEPARATOR: &str = "?v=";
/// The end of the etag of an empty blob `a` by which Azure's tools mark the directory `a` (R269).
pub(crate) const FOLDER_BLOB_ETAG_SUFFIX: &str = ".folder";

/// An entity tag, without quotes. Equal etags mean that the object's bytes are the same. They say
/// nothing about its metadata.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Etag(String);

impl Etag {
    /// Parses an etag from the header form (`"abc"`, `W/"abc"`) or the bare form (`abc`).
    pub fn new(text: impl AsRef<str>) -> Self {
        let text = text.as_ref().trim();
        let text = text.strip_prefix("W/").unwrap_or(text);
        let bare = text.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(text);
        Self(bare.to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the object was uploaded in parts. On Google and Azure: whether it is larger than
    /// 16 MiB.
    pub fn is_multipart(&self) -> bool {
        self.0.contains('-')
    }

    /// An etag that no object has.
    pub(crate) fn mismatching() -> Self {
        Self::new("00000000000000000000000000000000")
    }

    pub(crate) fn of_folder_blob(self) -> Self {
        Self(self.0 + FOLDER_BLOB_ETAG_SUFFIX)
    }

    pub(crate) fn is_of_folder_blob(&self) -> bool {
        self.0.ends_with(FOLDER_BLOB_ETAG_SUFFIX)
    }

    /// Returns the etag of the version `version_id` in a view (R237). The id is in hexadecimal
    /// digits, so that none of its characters confuses [`Self::is_multipart`].
    pub(crate) fn with_version_id(self, version_id: Option<&str>) -> Self {
        match version_id {
            Some(id) => Self(format!("{self}{VERSION_ID_SEPARATOR}{}", hex::encode(id))),
            None => self,
        }
    }

    /// The id of the version, if the etag is from a view.
    pub(crate) fn version_id(&self) -> Option<String> {
        let (_, digits) = self.0.rsplit_once(VERSION_ID_SEPARATOR)?;
        String::from_utf8(hex::decode(digits).ok()?).ok()
    }

    /// The etag that S3 has given to the object, even if this etag is from a view.
    pub fn without_version_id(&self) -> Self {
        let parts = self.0.rsplit_once(VERSION_ID_SEPARATOR);
        parts.map_or_else(|| self.clone(), |(etag, _)| Self(etag.to_owned()))
    }

    /// Computes the etag that S3 gives to an object made of these parts: the MD5 of the parts'
    /// MD5s, and the number of parts. `None`: a part's etag is not an MD5.
    pub fn of_parts(parts: &[Part]) -> Option<Self> {
        let mut md5 = Md5::new();
        for part in parts {
            md5.update(hex::decode(part.etag.as_str()).ok().filter(|bytes| bytes.len() == 16)?);
        }
        Some(Self(format!("{}-{}", hex::encode(md5.finalize()), parts.len())))
    }

    /// Returns the etag in double quotes, as needed in HTTP headers and in the XML of
    /// CompleteMultipartUpload.
    pub fn quoted(&self) -> String {
        format!("\"{}\"", self.0)
    }
}

impl fmt::Display for Etag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The id of a multipart upload. Any process that knows its text can add parts, or abort the
/// upload. To complete the upload needs the value that [`crate::Bucket::create_multipart`] has
/// returned.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct UploadId {
    id: String,
    /// The object's metadata, if the store takes it only at the upload's end.
    metadata: Option<Metadata>,
}

impl UploadId {
    pub fn new(id: impl Into<String>) -> Self {
        Self { id: id.into(), metadata: None }
    }

    pub fn as_str(&self) -> &str {
        &self.id
    }

    pub(crate) fn with_metadata(self, metadata: &Metadata) -> Self {
        Self { metadata: Some(metadata.clone()), ..self }
    }

    /// Fails if the id was made from its text. The object of `key` would lack its nonce (R28).
    pub(crate) fn metadata(&self, key: &str) -> Result<&Metadata, S3Error> {
        let (op, text) = (Operation::CompleteMultipart, "another process has begun this upload");
        self.metadata.as_ref().ok_or_else(|| S3Error::new(ErrorKind::Invalid, op, key, text))
    }
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id)
    }
}

/// Minimum size in bytes of each part of a multipart upload, except the last part.
pub const PART_BYTES_MIN: u64 = 5 * 1024 * 1024;
/// Maximum size in bytes of a PUT that counts as small. Small PUTs get reserved capacity, so that
/// the flush of a small file needn't wait behind multipart parts or larger PUTs (R146).
pub const SMALL_PUT_BYTES_MAX: u64 = 1 << 20;
/// Highest part number, S3's own limit.
pub const PART_NUMBER_MAX: u32 = 10_000;
/// Longest full key in bytes, S3's own limit.
pub const KEY_BYTES_MAX: usize = 1024;

/// A part as CompleteMultipartUpload names it. Numbers are 1..=10000, ascending.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub number: u32,
    pub etag: Etag,
    /// The CRC-32C of each 256 KiB of the part; empty if unknown.
    #[serde(default)]
    pub crcs: Vec<u32>,
}

/// A part as the server lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedPart {
    pub number: u32,
    pub etag: Etag,
    pub size: u64,
}

/// The condition on the destination key under which a mutation happens.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum WritePrecondition {
    #[default]
    None,
    /// The key must not exist: `If-None-Match: *`.
    IfAbsent,
    /// The key's object must have this etag: `If-Match: "etag"`.
    IfMatch(Etag),
}

impl WritePrecondition {
    pub(crate) fn etag(&self) -> Option<&Etag> {
        match self {
            Self::IfMatch(etag) => Some(etag),
            Self::None | Self::IfAbsent => None,
        }
    }
}

/// Why Ebbtide must not replace, move or delete a blob on Azure (R270). The text says what to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Protection {
    #[error("another program has a lease on the blob: try again when the lease has ended")]
    Lease,
    #[error("the blob has snapshots, which Ebbtide never deletes: delete them first")]
    Snapshots,
    #[error("it is a page blob, and Ebbtide writes only block blobs: use Azure's tools")]
    PageBlob,
    #[error("it is an append blob, and Ebbtide writes only block blobs: use Azure's tools")]
    AppendBlob,
}

impl Protection {
    /// Whether the cause is the blob's kind. Such a blob can still get metadata, or be deleted.
    pub fn is_kind_of_blob(self) -> bool {
        matches!(self, Self::PageBlob | Self::AppendBlob)
    }
}

/// An object's etag, size, time and metadata, from a HEAD or a GET. `size` is that of the whole
/// object, even after a GET of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectInfo {
    pub etag: Etag,
    pub size: u64,
    pub last_modified: SystemTime,
    pub metadata: Metadata,
}

/// The name in [`Metadata`] of an object's storage class in S3.
pub(crate) const STORAGE_CLASS_HEADER: &str = ":x-amz-storage-class";
/// S3's storage classes that can be read at once, but bill each byte that is read.
const STORAGE_CLASSES_WITH_RETRIEVAL_FEE: [&str; 3] = ["STANDARD_IA", "ONEZONE_IA", "GLACIER_IR"];

impl ObjectInfo {
    /// Whether S3 bills the bytes of each read of this object, also within its region.
    pub fn has_retrieval_fee(&self) -> bool {
        let class = self.metadata.get(STORAGE_CLASS_HEADER);
        class.is_some_and(|class| STORAGE_CLASSES_WITH_RETRIEVAL_FEE.contains(&class.as_str()))
    }
}

/// The request for one page of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListRequest {
    pub prefix: String,
    pub delimiter: Option<String>,
    /// Lists only keys after this key. Servers ignore this field when `continuation_token` is
    /// given.
    pub start_after: Option<String>,
    /// The continuation token from the previous page ([`ListPage::next_continuation_token`]).
    pub continuation_token: Option<String>,
    /// Maximum number of keys and common prefixes in the page. The server's limit of 1000 also
    /// applies.
    pub max_keys: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedObject {
    pub key: String,
    pub size: u64,
    pub etag: Etag,
    pub last_modified: SystemTime,
}

impl ListedObject {
    /// Whether the object is certainly older than `time`. A driver gives the start of 1970 for an
    /// unreadable time, and such an object may be new.
    pub(crate) fn is_older_than(&self, time: SystemTime) -> bool {
        self.last_modified != SystemTime::UNIX_EPOCH && self.last_modified < time
    }

    /// Returns the directory marker that this entry stands for, if it is no file but a folder blob
    /// (R269). Such an entry has the key `a` in place of `a/`, because the store sorts it there.
    pub fn marker_key_if_folder_blob(&self) -> Option<String> {
        let is_folder = self.etag.is_of_folder_blob() && !self.key.ends_with('/');
        is_folder.then(|| format!("{}/", self.key))
    }
}

/// One page of a listing: objects and common prefixes, each in byte order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListPage {
    pub objects: Vec<ListedObject>,
    pub prefixes: Vec<String>,
    /// The continuation token for the next page. `None`: this is the last page.
    pub next_continuation_token: Option<String>,
}

/// A multipart upload that is neither completed nor aborted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedUpload {
    pub key: String,
    pub upload: UploadId,
    pub initiated: Option<SystemTime>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etag_forms_are_one_value() {
        for form in ["abc-2", "\"abc-2\"", " \"abc-2\" ", "W/\"abc-2\""] {
            assert_eq!(Etag::new(form).as_str(), "abc-2", "{form}");
        }
        assert_eq!(Etag::new("x").quoted(), "\"x\"");
    }

    #[test]
    fn the_etag_of_a_view_keeps_any_version_id_and_the_kind_of_upload() {
        for plain in [Etag::new("abc"), Etag::new("abc-2")] {
            assert_eq!((plain.version_id(), plain.without_version_id()), (None, plain.clone()));
            for id in ["null", "8fad18e9-98e8", "3/L4+k.\"?v=é "] {
                let etag = Etag::new(plain.clone().with_version_id(Some(id)).as_str());
                assert_eq!(etag.version_id().as_deref(), Some(id));
                assert_eq!(etag.without_version_id(), plain);
                assert_eq!(etag.is_multipart(), plain.is_multipart());
            }
        }
    }
}
