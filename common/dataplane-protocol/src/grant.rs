//! Signed access grants and file layouts (PROTOCOL R1, R2, R11–R17, R34–R37).
//!
//! A *grant* is the metadata plane's signed permission to read or write one file on the data nodes.
//! It contains the file's *layout*: its backing S3 object and pending truncates. A data node takes
//! S3 keys, lengths and permissions only from a grant, never from a client's unsigned request.

use crate::auth::{ClusterKey, MAC_BYTES};
use crate::codec::{self, DecodeError, Since};
use crate::ids::*;
use crate::version::ProtocolVersion;
use rkyv::{Archive, Deserialize, Serialize};

/// Maximum number of truncates of one file that the data nodes have not all applied yet. A further
/// truncate waits.
pub const PENDING_TRUNCATES_MAX: usize = 8;

/// The start of an etag that is a version which its store never gives to another object (R234).
pub const UNIQUE_VERSION_ETAG_PREFIX: &str = "v:";

/// Where the clean bytes of a file are in S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackingObject {
    /// The object's S3 key, relative to the cluster's prefix.
    pub key: String,
    /// Etag that the object must have (If-Match), without quotes.
    pub etag: String,
    /// The object's size in bytes.
    pub length: u64,
    /// The smallest size to which the file was truncated since the object was written. The object's
    /// bytes from this offset on are no longer part of the file. Neither a read nor a server-side
    /// copy (UploadPartCopy) goes past [`Self::valid_bytes`].
    pub truncated_to_bytes: u64,
}

impl BackingObject {
    /// Returns how many leading bytes of the S3 object are still part of the file: the object's
    /// length, or less if the file was truncated.
    pub fn valid_bytes(&self) -> u64 {
        self.length.min(self.truncated_to_bytes)
    }
}

/// Inline data: the bytes with which a small file was created. They go to no data node. The
/// metadata plane stores them until the file is flushed to S3 (docs/change/PROTOCOL.md, R142).
#[derive(Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct InlineData(pub Vec<u8>);

impl InlineData {
    /// Maximum size of a file's inline data, in bytes. A larger file is faster on a data node
    /// (ADR 0022).
    pub const BYTES_MAX: usize = 16 << 10;
}

/// Prints only the length, because logs must not contain a file's bytes.
impl std::fmt::Debug for InlineData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A truncate that the data nodes have yet to apply. It removes the bytes from `new_size_bytes` on,
/// but only those that were written before the truncate. `last_truncated_write_generation` tells
/// the earlier writes from the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct PendingTruncate {
    /// Each write carries a per-file number, its write generation, which rises with each truncate
    /// or flush. Writes up to this generation came before the truncate, and are cut. Writes of
    /// higher generations are kept.
    pub last_truncated_write_generation: Generation,
    /// The file's size after the truncate, in bytes.
    pub new_size_bytes: u64,
}

/// A half-open range of bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ByteRange {
    /// The file offset of the range's first byte.
    pub start: u64,
    /// One past the last byte.
    pub end: u64,
}

/// A file's *layout*: all that a data node must know to serve the file. It says which S3 object has
/// the flushed bytes, and which truncates the node must still apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileLayout {
    /// A counter that rises whenever this file's backing S3 object or list of truncates changes.
    /// Each read and write request names the version that the client knows, so that a node can
    /// detect an outdated client.
    pub version: LayoutVersion,
    /// Names the current version of the file's bytes in S3. Data nodes label cached data with this
    /// id, and treat cached data with another id as stale.
    pub content_id: ContentId,
    /// A counter of how often another S3 writer has replaced the file's object. Handles that were
    /// opened at a lower value get ESTALE.
    pub object_lineage: Lineage,
    /// Says which writes the S3 object contains: all those up to this write generation. The
    /// generation is a per-file number that each write carries.
    pub last_flushed_generation: Generation,
    /// The S3 object with the file's clean bytes, if the file has an object.
    pub backing_object: Option<BackingObject>,
    /// The file's pending truncates, oldest first. A truncate stays in this list until every
    /// primary with data of the file is known to have journaled it.
    pub truncates: Vec<PendingTruncate>,
    /// The length of `inline_data`, or 0 if the file has none. A small new file has no S3 object
    /// yet, and the metadata plane keeps its bytes instead.
    pub inline_data_bytes: u32,
    /// The bytes of a small new file that is not in S3 yet.
    ///
    /// The metadata plane stores these bytes apart from the `FileLayout`, and leaves this field
    /// empty in its state machine and log. It must fill the field in before the layout goes to a
    /// data node, or the node refuses the layout.
    pub inline_data: InlineData,
}

impl FileLayout {
    /// Returns how many leading bytes of the file are stored in its S3 object. For a small new file
    /// without an object, returns the length of its inline data at the metadata plane.
    pub fn object_or_inline_valid_bytes(&self) -> u64 {
        self.backing_object
            .as_ref()
            .map_or(self.inline_data_bytes.into(), BackingObject::valid_bytes)
    }

    /// Returns whether the `inline_data` field was left empty, although `inline_data_bytes` says
    /// that the metadata plane has bytes for this file.
    pub fn is_inline_data_omitted(&self) -> bool {
        self.inline_data.0.len() != self.inline_data_bytes as usize
    }
}

/// What a signed access grant allows a client to do with a file on the data nodes.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
pub enum AccessGrantMode {
    /// The client may read the file, but not write it.
    Read,
    /// The client may read and write the file. Each write must carry
    /// [`FileAccessGrant::write_generation`], which says which flush to S3 will include the write.
    Write,
}

/// Permission to read or write an inode on the data nodes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileAccessGrant {
    /// The id of the cluster whose data nodes accept this access grant.
    pub cluster: ClusterId,
    /// The file to which this grant gives access.
    pub inode: InodeId,
    /// Whether the client may only read the file, or also write it.
    pub mode: AccessGrantMode,
    /// The file's current write generation (the number of the flush that a write belongs to).
    /// Writes under this grant carry that number. Reads are not limited by it: they may return
    /// dirty data of any generation.
    pub write_generation: Generation,
    /// The client session that may use this permission.
    pub session: SessionId,
    /// The file's backing S3 object and pending truncates, at the time when the metadata plane
    /// signed this permission.
    pub layout: FileLayout,
    /// The cluster map's version when this grant was issued. A primary refuses the grant if it took
    /// over its placement group at a later version (`since_map_version`).
    ///
    /// The reason: a flush may have begun at the old primary, which then refused writes under older
    /// grants. The new primary may not know of that flush, and would otherwise accept those writes.
    pub min_map_version: MapVersion,
    /// The client may write the file only below this offset. The metadata plane raises the limit by
    /// doubling it.
    ///
    /// The limit tells the leader which placement groups may have data of the file. Flushes and
    /// truncates contact only those groups.
    pub write_offset_limit: u64,
    /// The volume in whose share of a core the writes count, if the client has no token (R258).
    #[rkyv(with = Since<2>)]
    pub volume: VolumeId,
}

/// The version of a signed access grant: the fields that a data node checks requests against. A
/// newer grant has a greater `GrantVersion`.
///
/// Data node and client each keep only the newest grant for an inode and session. If all other
/// fields are equal, a grant for writing counts as newer than a grant for reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantVersion {
    /// The version of the access grant's [`FileAccessGrant::layout`]. The number rises whenever the
    /// file's backing S3 object or its pending truncates change.
    pub layout_version: LayoutVersion,
    /// The number that each write under this access grant must carry
    /// ([`FileAccessGrant::write_generation`]). It says which flush to S3 will include the write.
    pub write_generation: Generation,
    /// The file offset beyond which the access grant doesn't allow the client to write
    /// ([`FileAccessGrant::write_offset_limit`]).
    pub write_offset_limit: u64,
    /// The cluster map's version when the access grant was issued
    /// ([`FileAccessGrant::min_map_version`]). The client must use a map of at least this version
    /// with the grant.
    pub min_map_version: MapVersion,
    /// The access that the client is permitted: read only, or read and write
    /// ([`FileAccessGrant::mode`]).
    pub mode: AccessGrantMode,
}

impl FileAccessGrant {
    /// Returns the whole content of a small file, if the grant carries it as inline data. Returns
    /// `None` if the file was written or truncated after it was created with those bytes.
    pub fn unmodified_inline_data(&self) -> Option<&[u8]> {
        Some(self.layout.inline_data.0.as_slice())
            .filter(|data| !data.is_empty() && self.write_offset_limit == 0)
    }

    /// Returns the fields by which two access grants for the same file are compared, to find the
    /// newer one.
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

/// A [`FileAccessGrant`], the permission to read or write a file on the data nodes, with the
/// metadata plane's signature. The signature lets a node trust a grant that a client presents.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SignedGrant {
    /// The encoded [`FileAccessGrant`].
    pub encoded_grant: Vec<u8>,
    /// The HMAC-SHA256 of `encoded_grant`, computed with the cluster key.
    pub mac: [u8; MAC_BYTES],
}

/// Why a data node can't accept the signed access grant that a client has presented.
#[derive(Debug, thiserror::Error)]
pub enum BadGrant {
    /// Not signed with the cluster key.
    #[error("the grant's signature does not match")]
    Forged,
    /// The grant has a valid signature but can't be decoded, because a program of another version
    /// made it.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
}

impl SignedGrant {
    /// Encodes a permission to access a file, and signs it with the cluster key, so that data nodes
    /// can verify it. `version` is the cluster version, which all data nodes support.
    pub fn sign(grant: &FileAccessGrant, key: &ClusterKey, version: ProtocolVersion) -> Self {
        let encoded_grant = codec::encode(grant, version);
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
    /// metadata server that sent the grant. A client may be older than the cluster. It skips the
    /// fields that it doesn't know, because only data nodes enforce a grant.
    pub fn decode_unverified(&self) -> Result<FileAccessGrant, DecodeError> {
        codec::decode_known_fields(&self.encoded_grant)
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
            mode: AccessGrantMode::Write,
            write_generation: Generation(3),
            session: SessionId(4),
            layout: FileLayout::default(),
            min_map_version: MapVersion(1),
            write_offset_limit: STRIPE_BYTES,
            volume: VolumeId::NONE,
        };
        let signed = SignedGrant::sign(&grant, &key, ProtocolVersion::NEWEST);
        assert_eq!(signed.verify_and_decode(&key).expect("own signature"), grant);
        assert!(signed.verify_and_decode(&ClusterKey::new([2; 32])).is_err());
        for i in 0..signed.encoded_grant.len() {
            let mut bad = signed.clone();
            bad.encoded_grant[i] ^= 1;
            assert!(matches!(bad.verify_and_decode(&key), Err(BadGrant::Forged)));
        }
    }
}
