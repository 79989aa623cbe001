//! Grants and file layouts (PROTOCOL §2, §4, §9): what a node needs to serve a file, signed by the
//! metadata plane. A node never takes a key, length or permission from a client's request.

use crate::auth::{ClusterKey, MAC_BYTES};
use crate::codec::{self, Malformed};
use crate::ids::*;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of pending truncates in a file's layout. A further truncate waits.
pub const PENDING_TRUNCATES_MAX: usize = 8;

/// Where the clean bytes of a file are in S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackingObject {
    /// The object's S3 key, relative to the cluster's prefix.
    pub key: String,
    /// Etag that the object must have (If-Match), with quotes as S3 sends it.
    pub etag: String,
    /// Bytes of the object.
    pub length: u64,
    /// The offset from which a truncate has removed the object's bytes from the file. No read and
    /// no part copy goes past min(length, limit).
    pub truncated_to_bytes: u64,
}

impl BackingObject {
    /// Bytes of the object that are part of the file.
    pub fn valid_bytes(&self) -> u64 {
        self.length.min(self.truncated_to_bytes)
    }
}

/// Inline data: the first content of a small file. The metadata plane stores it until the file has
/// an object (docs/change/PROTOCOL.md, R142).
#[derive(Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct InlineData(pub Vec<u8>);

impl InlineData {
    /// Maximum size of a file's inline data, in bytes.
    pub const BYTES_MAX: usize = 128 << 10;
}

/// Prints only the length, because logs must not contain a file's bytes.
impl std::fmt::Debug for InlineData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A truncate that nodes have yet to apply. It removes the bytes from `new_size_bytes` on that were written
/// under generations up to `generation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct PendingTruncate {
    /// The highest generation that the truncate affects.
    pub last_affected_generation: Generation,
    /// The first byte of the file that is removed.
    pub new_size_bytes: u64,
}

/// A half-open range of bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ByteRange {
    /// First byte.
    pub start: u64,
    /// One past the last byte.
    pub end: u64,
}

/// Where a file's clean bytes are, and which truncates are pending: everything that a node needs to
/// serve the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileLayout {
    /// The layout's version, which grows with every change. Each read and write names the version
    /// that it uses.
    pub version: LayoutVersion,
    /// Identifies the clean content. A clean chunk with another content id is stale.
    pub content_id: ContentId,
    /// Increases when another writer replaces the object in S3.
    pub object_lineage: Lineage,
    /// The newest generation whose writes are in the S3 object.
    pub last_flushed_generation: Generation,
    /// The S3 object with the file's clean bytes, if the file has an object.
    pub backing_object: Option<BackingObject>,
    /// Truncates that not every primary has journaled yet, oldest first.
    pub truncates: Vec<PendingTruncate>,
    /// Length of the inline data, which takes the place of an object. 0 if the file has none.
    pub inline_data_bytes: u32,
    /// The file's inline data. The metadata state machine and its log store layouts with this field
    /// empty, and a data node refuses a layout in which it wasn't filled in.
    pub inline_data: InlineData,
}

impl FileLayout {
    /// Bytes of the file that are in its object or its inline data.
    pub fn object_or_inline_valid_bytes(&self) -> u64 {
        self.backing_object
            .as_ref()
            .map_or(self.inline_data_bytes.into(), BackingObject::valid_bytes)
    }

    /// Whether the file has inline data, but this copy of the layout doesn't contain the bytes.
    pub fn is_inline_data_omitted(&self) -> bool {
        self.inline_data.0.len() != self.inline_data_bytes as usize
    }
}

/// What a grant allows.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub enum GrantMode {
    /// Reads only.
    Read,
    /// Reads, and writes tagged with the grant's generation.
    Write,
}

/// Permission to read or write an inode on the data nodes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileAccessGrant {
    /// The cluster in which the grant is valid.
    pub cluster: ClusterId,
    /// The inode.
    pub inode: InodeId,
    /// Whether the grant allows only reads, or also writes.
    pub mode: GrantMode,
    /// Writes carry this generation; reads may return dirty data of any generation.
    pub write_generation: Generation,
    /// The session that the grant is for.
    pub session: SessionId,
    /// The file's layout when the grant was issued.
    pub layout: FileLayout,
    /// The cluster map's version when the grant was issued. A node refuses the grant in a placement
    /// group whose primary took over later (`since_map_version`). So a generation that the old
    /// primary sealed stays sealed at the new primary.
    pub min_map_version: MapVersion,
    /// The file offset at or below which all writes must end. The limit grows by doubling. Seals
    /// and truncates go only to the placement groups of the stripes below the limit.
    pub write_offset_limit: u64,
}

/// The fields of a grant that requests are checked against, ordered by age. Core and client each
/// keep only the grant with the greatest tag for each inode and session. That is the grant issued
/// last, or the write grant if two grants have the same limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantVersion {
    /// The version of the grant's file layout ([`FileAccessGrant::layout`]).
    pub layout_version: LayoutVersion,
    /// The generation that writes carry ([`FileAccessGrant::write_generation`]).
    pub write_generation: Generation,
    /// The file offset at or below which writes must end ([`FileAccessGrant::write_offset_limit`]).
    pub write_offset_limit: u64,
    /// The cluster map's version when the grant was issued ([`FileAccessGrant::min_map_version`]).
    pub min_map_version: MapVersion,
    /// Whether the grant allows writes ([`FileAccessGrant::mode`]).
    pub mode: GrantMode,
}

impl FileAccessGrant {
    /// All bytes of the file, if it has inline data and was neither written nor truncated since.
    pub fn unmodified_inline_data(&self) -> Option<&[u8]> {
        Some(self.layout.inline_data.0.as_slice())
            .filter(|data| !data.is_empty() && self.write_offset_limit == 0)
    }

    /// Returns the fields of the grant that requests are checked against.
    pub fn version(&self) -> GrantVersion {
        GrantVersion {
            layout_version: self.layout.version,
            write_generation: self.write_generation,
            write_offset_limit: self.write_offset_limit,
            min_map_version: self.min_map_version,
            mode: self.mode,
        }
    }
}

/// A grant and the metadata plane's MAC over its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SignedGrant {
    /// The encoded [`FileAccessGrant`].
    pub encoded_grant: Vec<u8>,
    /// HMAC-SHA256 of the bytes with the cluster key.
    pub mac: [u8; MAC_BYTES],
}

/// Why a grant was refused.
#[derive(Debug, thiserror::Error)]
pub enum BadGrant {
    /// Not signed with the cluster key.
    #[error("the grant's signature does not match")]
    Forged,
    /// The grant has a valid signature but can't be decoded, because a program of another version
    /// made it.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

impl SignedGrant {
    /// Signs a grant.
    pub fn sign(grant: &FileAccessGrant, key: &ClusterKey) -> Self {
        let encoded_grant = codec::encode(grant);
        let mac = key.sign(&[b"ebb-grant", &encoded_grant]);
        Self { encoded_grant, mac }
    }
    /// Checks the MAC, then decodes the grant.
    pub fn verify_and_decode(&self, key: &ClusterKey) -> Result<FileAccessGrant, BadGrant> {
        if !key.verify(&[b"ebb-grant", &self.encoded_grant], &self.mac) {
            return Err(BadGrant::Forged);
        }
        Ok(codec::decode(&self.encoded_grant)?)
    }
    /// Decodes the grant without checking the MAC. Clients use this, because they trust the
    /// metadata server that sent the grant.
    pub fn decode_unverified(&self) -> Result<FileAccessGrant, Malformed> {
        codec::decode(&self.encoded_grant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forged_or_altered_grant_never_opens() {
        let key = ClusterKey::new([1; 32]);
        let grant = FileAccessGrant {
            cluster: ClusterId(5),
            inode: InodeId(9),
            mode: GrantMode::Write,
            write_generation: Generation(3),
            session: SessionId(4),
            layout: FileLayout::default(),
            min_map_version: MapVersion(1),
            write_offset_limit: STRIPE_BYTES,
        };
        let signed = SignedGrant::sign(&grant, &key);
        assert_eq!(signed.verify_and_decode(&key).expect("own signature"), grant);
        assert!(signed.verify_and_decode(&ClusterKey::new([2; 32])).is_err());
        for i in 0..signed.encoded_grant.len() {
            let mut bad = signed.clone();
            bad.encoded_grant[i] ^= 1;
            assert!(matches!(bad.verify_and_decode(&key), Err(BadGrant::Forged)));
        }
    }
}
