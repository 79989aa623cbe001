//! Grants and file views (PROTOCOL §2, §4, §9): what a node needs to serve a file, signed by the
//! metadata plane. A node never takes a key, length or permission from a client's request.

use crate::auth::{ClusterKey, MAC_BYTES};
use crate::codec::{self, Malformed};
use crate::ids::*;
use rkyv::{Archive, Deserialize, Serialize};

/// Most cuts in a view; a further truncate waits.
pub const CUTS_MAX: usize = 8;

/// Where the clean bytes of a file are in S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Backing {
    /// Key relative to the space's prefix.
    pub key: String,
    /// Etag that the object must have (If-Match), with quotes as S3 sends it.
    pub etag: String,
    /// Bytes of the object.
    pub length: u64,
    /// Valid bytes of the object: no read and no part copy goes past min(length, limit).
    pub limit: u64,
}

impl Backing {
    /// Bytes of the object that are part of the file.
    pub fn valid_bytes(&self) -> u64 {
        self.length.min(self.limit)
    }
}

/// The first content of a small file. It is in the metadata plane until the file has an object
/// (docs/PROTOCOL.md, R142).
#[derive(Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Body(pub Vec<u8>);

impl Body {
    /// Most bytes of a body.
    pub const BYTES_MAX: usize = 128 << 10;
}

/// Logs must not have a file's bytes.
impl std::fmt::Debug for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A truncate, as nodes see it: removes the bytes from `at` on of generations up to `generation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Cut {
    /// Highest generation that is cut.
    pub generation: Generation,
    /// First byte of the file that is cut.
    pub at: u64,
}

/// A half-open range of bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct ByteRange {
    /// First byte.
    pub start: u64,
    /// One past the last byte.
    pub end: u64,
}

/// Everything that a node needs to serve a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileView {
    /// Grows with every change of the view; requests name it.
    pub version: ViewVersion,
    /// Names the clean content; a clean chunk with another content id is stale.
    pub content: ContentId,
    /// Increased by an outside change.
    pub lineage: Lineage,
    /// The object contains the generations up to this one.
    pub clean_generation: Generation,
    /// The object, if there is one.
    pub backing: Option<Backing>,
    /// Truncates that not every primary has journaled yet, oldest first.
    pub cuts: Vec<Cut>,
    /// Length of the body, which takes the place of an object. 0: the file has none.
    pub body_bytes: u32,
    /// The body. The state and the log have views without it, and a node refuses those.
    pub body: Body,
}

impl FileView {
    /// Bytes of the file that its object or its body has.
    pub fn valid_bytes(&self) -> u64 {
        self.backing.as_ref().map_or(self.body_bytes.into(), Backing::valid_bytes)
    }

    /// Whether the file has a body that this value lacks.
    pub fn lacks_body(&self) -> bool {
        self.body.0.len() != self.body_bytes as usize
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
pub struct Grant {
    /// The cluster it is for.
    pub cluster: ClusterId,
    /// The inode.
    pub inode: InodeId,
    /// Read or write.
    pub mode: GrantMode,
    /// Writes carry this generation; reads may return dirty data of any generation.
    pub generation: Generation,
    /// The session that the grant is for.
    pub session: SessionId,
    /// The file's view when the grant was issued.
    pub view: FileView,
    /// The cluster map's version when the grant was issued. A node refuses the grant for a group
    /// with a newer `since_map_version`: what the old primary sealed stays sealed at the new one.
    pub least_map_version: MapVersion,
    /// Writes must end at or below this byte (it grows by doubling). It limits seals and cuts.
    pub alloc_limit: u64,
}

/// The part of a grant that requests are checked against. A core has one grant for each inode and
/// session, and the client keeps one. Both keep the greatest: the one that was issued last, and of
/// two with the same limits the one for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantTag {
    /// Version of [`Grant::view`].
    pub view: ViewVersion,
    /// [`Grant::generation`].
    pub generation: Generation,
    /// [`Grant::alloc_limit`].
    pub alloc_limit: u64,
    /// [`Grant::least_map_version`].
    pub least_map_version: MapVersion,
    /// [`Grant::mode`].
    pub mode: GrantMode,
}

impl Grant {
    /// All bytes of the file, if it has a body and was never written or cut.
    pub fn whole_body(&self) -> Option<&[u8]> {
        Some(self.view.body.0.as_slice()).filter(|body| !body.is_empty() && self.alloc_limit == 0)
    }

    /// The part that requests are checked against.
    pub fn tag(&self) -> GrantTag {
        GrantTag {
            view: self.view.version,
            generation: self.generation,
            alloc_limit: self.alloc_limit,
            least_map_version: self.least_map_version,
            mode: self.mode,
        }
    }
}

/// A grant and the metadata plane's MAC over its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SignedGrant {
    /// The encoded [`Grant`].
    pub bytes: Vec<u8>,
    /// HMAC-SHA256 of the bytes with the cluster key.
    pub mac: [u8; MAC_BYTES],
}

/// Why a grant was refused.
#[derive(Debug, thiserror::Error)]
pub enum BadGrant {
    /// Not signed with the cluster key.
    #[error("the grant's signature does not match")]
    Forged,
    /// Signed, but not readable (another version).
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

impl SignedGrant {
    /// Signs a grant.
    pub fn sign(grant: &Grant, key: &ClusterKey) -> Self {
        let bytes = codec::encode(grant);
        let mac = key.sign(&[b"ebb-grant", &bytes]);
        Self { bytes, mac }
    }
    /// Checks the MAC, then decodes the grant.
    pub fn open(&self, key: &ClusterKey) -> Result<Grant, BadGrant> {
        if !key.verify(&[b"ebb-grant", &self.bytes], &self.mac) {
            return Err(BadGrant::Forged);
        }
        Ok(codec::decode(&self.bytes)?)
    }
    /// Decodes the grant without checking the MAC. For clients, which need not check the
    /// signature of their own metadata plane.
    pub fn peek(&self) -> Result<Grant, Malformed> {
        codec::decode(&self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forged_or_altered_grant_never_opens() {
        let key = ClusterKey::new([1; 32]);
        let grant = Grant {
            cluster: ClusterId(5),
            inode: InodeId(9),
            mode: GrantMode::Write,
            generation: Generation(3),
            session: SessionId(4),
            view: FileView::default(),
            least_map_version: MapVersion(1),
            alloc_limit: RUN_BYTES,
        };
        let signed = SignedGrant::sign(&grant, &key);
        assert_eq!(signed.open(&key).expect("own signature"), grant);
        assert!(signed.open(&ClusterKey::new([2; 32])).is_err());
        for i in 0..signed.bytes.len() {
            let mut bad = signed.clone();
            bad.bytes[i] ^= 1;
            assert!(matches!(bad.open(&key), Err(BadGrant::Forged)));
        }
    }
}
