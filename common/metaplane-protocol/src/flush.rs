//! Types for flushes and for the state of S3 keys, between the leader's workers and the state
//! machine (PROTOCOL §3, §8–9).

use crate::attr::{Attr, FileKind};
use crate::xattr::Xattrs;
use ebb_dataplane_protocol::control::{PutCondition, StoreOutcome};
use ebb_dataplane_protocol::{ContentId, FileLayout, Generation, InodeId, Lineage, STRIPE_BYTES};
use rkyv::{Archive, Deserialize, Serialize};

/// An inode whose flush began.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushTicket {
    /// The inode.
    pub inode: InodeId,
    /// Its kind.
    pub kind: FileKind,
    /// The generation to seal (files only): at every primary below `alloc_limit`, if `needs_seal`.
    pub generation: Generation,
    /// Whether nodes may have dirty data. False: only attributes or the name changed.
    pub needs_seal: bool,
    /// End of the range whose primaries are sealed.
    pub alloc_limit: u64,
}

/// Seconds for which S3 accepts the short-lived PUT of a small object (R32).
pub const SHORT_LIVED_PUT_S: u64 = 40;
/// Maximum size of a PUT that counts as short-lived. S3 checks a signature before it reads the
/// request's body. So a larger PUT may take effect long after it has expired, unless its sender is
/// known to have stopped.
pub const SHORT_LIVED_PUT_BYTES_MAX: u64 = 1 << 20;
/// A short-lived PUT takes effect within this many ms, or never: [`SHORT_LIVED_PUT_S`], plus 10 s
/// for S3's work on a request that it has accepted.
pub const SHORT_LIVED_PUT_LANDS_MS: u64 = (SHORT_LIVED_PUT_S + 10) * 1_000;

/// Result of the seals of an inode.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SealedInode {
    /// The inode.
    pub inode: InodeId,
    /// The sealed generation.
    pub generation: Generation,
    /// Whether a primary has dirty extents of the generation.
    pub has_data: bool,
    /// Highest byte written at any primary (for expired sessions that sent no commit).
    pub high_water: u64,
    /// 128 random bits for the attempt, made by the leader.
    pub nonce: u128,
    /// When the PUT expires: [`SHORT_LIVED_PUT_S`] from now, in seconds since 1970 by S3's clock.
    /// `None`: S3 doesn't support short-lived requests.
    pub expires_s: Option<u64>,
}

/// The leader's task for a sealed inode. It is logged with its nonce before any S3 call.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum FlushPlan {
    /// Nothing: S3 has it all, and the state machine made the inode clean in the same command.
    Clean,
    /// The key is busy, or has the clean bytes of another inode: flush `blocker` first (to a
    /// temporary key if it is blocked itself), then begin again. The inode is dirty again.
    Blocked {
        /// The inode to flush first; `None`: an S3 mutation of the key is in flight.
        blocker: Option<InodeId>,
    },
    /// Write or copy the object.
    Store(Box<StorePlan>),
    /// Clean bytes of the file are lost (R36): store its dirty ranges as separate objects below the
    /// key. Ends with `Rescued` or `FlushAbort`.
    Rescue(Box<StorePlan>),
    /// Nothing: the inode was unlinked meanwhile, or its flush was aborted.
    Gone,
}

/// An object to write.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StorePlan {
    /// The inode.
    pub inode: InodeId,
    /// The generation.
    pub generation: Generation,
    /// Attributes that go into the object's metadata, and the size of the object.
    pub attr: Attr,
    /// Target key, relative to the prefix.
    pub key: String,
    /// Condition from the key's state.
    pub condition: PutCondition,
    /// The nonce of this attempt.
    pub nonce: u128,
    /// The file's layout before this flush, which says where the clean bytes are.
    pub layout: FileLayout,
    /// Whether the object's bytes are written anew, because data is dirty or the size has changed;
    /// clean stripes may still be copied. False: a server-side copy with new metadata is enough.
    pub has_data: bool,
    /// All bytes of the object, if the state machine has them: for a symbolic link or a special
    /// file ([`FileKind::is_inline`]), and for a file that consists only of its inline data.
    pub target: Option<Vec<u8>>,
    /// Extended attributes, for the object's metadata.
    pub xattrs: Xattrs,
    /// For a file with several names: its tag, for the object's metadata.
    pub link: Option<LinkVersion>,
    /// Whether the old object has headers or metadata from other programs, or is a directory marker
    /// with content. The new object keeps all of these (R76).
    pub foreign: bool,
    /// Whether to use a multipart upload, whatever the size. A PUT could produce the very etag that
    /// the condition of a lost request names (docs/change/PROTOCOL.md, R79).
    pub in_parts: bool,
    /// For a short-lived PUT: when it expires, as in [`SealedInode::expires_s`].
    pub expires_s: Option<u64>,
}

/// How a plan is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum UploadMethod {
    /// A PUT by the leader: of a marker, a link, an empty file, or a file with only inline data.
    LeaderPut,
    /// A server-side copy with new metadata.
    Copy,
    /// One PUT by the node that holds the file's only stripe.
    Put,
    /// A multipart upload.
    Multipart,
}

impl StorePlan {
    /// Whether the object's bytes are on data nodes or in S3. Otherwise the leader has them.
    pub fn is_on_nodes(&self) -> bool {
        self.attr.kind == FileKind::File && self.attr.size > 0 && self.target.is_none()
    }

    /// Chooses how to execute the plan.
    pub fn upload_method(&self) -> UploadMethod {
        let size = self.attr.size;
        if self.attr.kind == FileKind::Directory && self.foreign {
            // Another program's marker may have content, which a copy keeps.
            UploadMethod::Copy
        } else if self.in_parts {
            UploadMethod::Multipart
        } else if !self.is_on_nodes() {
            UploadMethod::LeaderPut
        } else if size > STRIPE_BYTES {
            // Larger objects always have parts. So it is known where their checksums are.
            UploadMethod::Multipart
        } else if !self.has_data && self.layout.backing.is_some() {
            UploadMethod::Copy
        } else {
            UploadMethod::Put
        }
    }
}

/// A multipart upload of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Upload {
    /// Its key, relative to the prefix.
    pub key: String,
    /// S3's id of it.
    pub id: String,
}

/// Result of a flush's S3 request.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushOutcome {
    /// The inode.
    pub inode: InodeId,
    /// The generation.
    pub generation: Generation,
    /// Nonce of the request.
    pub nonce: u128,
    /// The result; if it was in doubt, after a lookup (I3).
    pub result: AttemptResult,
}

/// The settled result of an S3 mutation.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum AttemptResult {
    /// Our object is at the key (confirmed, or found by its nonce).
    Stored {
        /// Its etag.
        etag: String,
        /// Its length.
        length: u64,
    },
    /// The request had no effect, for this reason. The inode is dirty again and retried later.
    Failed(String),
    /// Another writer's object is at the key and keeps the name (PROTOCOL §9).
    Foreign(ForeignObject),
    /// The key should have our object and has none: it was deleted outside. The key's state becomes
    /// Absent; the inode stays dirty and is flushed again.
    Missing,
    /// The object of an earlier request, which was given up, is at the key: it landed late (R33).
    LeftOver(LeftOver),
    /// Still in doubt after the lookup: the key stays unsettled, and is looked up again later.
    Ambiguous,
    /// A delete happened (or the key was already absent).
    Deleted,
}

impl AttemptResult {
    /// The result of an outcome that needs no lookup.
    pub fn from_outcome(outcome: &StoreOutcome, length: u64) -> Option<Self> {
        match outcome {
            StoreOutcome::Stored { etag, .. } => Some(Self::Stored { etag: etag.clone(), length }),
            StoreOutcome::Failed(why) | StoreOutcome::Damaged(why) | StoreOutcome::Refused(why) => {
                Some(Self::Failed(why.clone()))
            }
            StoreOutcome::NotSealed => Some(Self::Failed("the node lost its pins".into())),
            StoreOutcome::BaseGone => Some(Self::Failed("the base object changed".into())),
            StoreOutcome::ConditionFailed | StoreOutcome::Ambiguous => None,
        }
    }
}

/// An object of a request that was given up and landed late.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LeftOver {
    /// Nonce of the request.
    pub nonce: u128,
    /// Etag of its object.
    pub etag: String,
    /// Bytes of its object.
    pub length: u64,
}

/// A flush found another object, or none, where a file's clean bytes should be.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BaseChange {
    /// The inode.
    pub inode: InodeId,
    /// Key of the object that should be there.
    pub key: String,
    /// Etag of that object.
    pub etag: String,
    /// The state of the key instead.
    pub found: BaseFound,
}

/// The state of a key that no longer has a file's object.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum BaseFound {
    /// An object of one of our own requests, which took effect late.
    LeftOver(LeftOver),
    /// An object of another program.
    Foreign(ForeignObject),
    /// Nothing.
    Gone,
}

/// The dirty ranges of a file whose base object is lost are stored in S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Rescue {
    /// The inode.
    pub inode: InodeId,
    /// The generation that was sealed.
    pub generation: Generation,
    /// The ranges.
    pub ranges: Vec<RescuedRange>,
}

/// A dirty range at `<key of the file>/<offset>-<length>`.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RescuedRange {
    /// Where it begins in the file.
    pub offset: u64,
    /// Bytes.
    pub length: u64,
    /// Etag of its object.
    pub etag: String,
}

/// An object that is not ours, with the attributes its metadata names.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ForeignObject {
    /// Etag.
    pub etag: String,
    /// Bytes.
    pub size: u64,
    /// Attributes from its metadata, or defaults.
    pub attrs: IngestAttrs,
}

/// Attributes from an object's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct IngestAttrs {
    /// Kind of the inode. The leader fetches the target of a symlink.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Modification time (from the metadata, else Last-Modified).
    pub mtime: crate::attr::Time,
    /// Attributes that few objects have.
    pub more: More,
    /// True: from a HEAD. False: from a LIST; a HEAD is due before any client sees them.
    pub complete: bool,
    /// Whether the object has more metadata than Ebbtide writes for a file.
    pub foreign: bool,
}

/// Attributes that few objects have. They share one field of [`IngestAttrs`] so that old log
/// entries stay readable: in those, the field is an `Option` with only the target.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum More {
    /// Nothing.
    None,
    /// Target of a symlink.
    Target(Vec<u8>),
    /// Extended attributes.
    Xattrs(Xattrs),
    /// More than one of the above, or the object is one of several names of a file.
    Several(Box<Several>),
}

/// See [`More::Several`].
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Several {
    /// Target of a symlink.
    pub target: Option<Vec<u8>>,
    /// Extended attributes.
    pub xattrs: Xattrs,
    /// The file of which the object is one name.
    pub link: Option<LinkTag>,
}

/// A stored version of a file with hard links. From it the leader derives the marks that identify
/// their objects as one file (docs/change/PROTOCOL.md, R58).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LinkVersion {
    /// The file's inode.
    pub file: u64,
    /// Its content ([`ContentId`](ebb_dataplane_protocol::ContentId)).
    pub content: u64,
    /// The version of its attributes.
    pub meta_version: u64,
}

/// Identifies the file that an object's valid mark names. Objects with equal tags are one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LinkTag(pub [u8; 32]);

impl More {
    /// `target`: of a symlink. `xattrs` may be empty. `link`: for objects of a file with several
    /// names.
    pub fn of(target: Option<Vec<u8>>, xattrs: Xattrs, link: Option<LinkTag>) -> Self {
        match (target, xattrs.is_empty(), link) {
            (None, true, None) => Self::None,
            (None, false, None) => Self::Xattrs(xattrs),
            (Some(target), true, None) => Self::Target(target),
            (target, _, link) => Self::Several(Box::new(Several { target, xattrs, link })),
        }
    }

    /// Target of a symlink.
    pub fn target(&self) -> Option<&[u8]> {
        match self {
            Self::Target(target) => Some(target),
            Self::Several(several) => several.target.as_deref(),
            Self::None | Self::Xattrs(_) => None,
        }
    }

    /// Extended attributes; empty: none.
    pub fn xattrs(&self) -> &[(Vec<u8>, Vec<u8>)] {
        match self {
            Self::Xattrs(xattrs) => xattrs,
            Self::Several(several) => &several.xattrs,
            Self::None | Self::Target(_) => &[],
        }
    }

    /// The file of which the object is one name.
    pub fn link(&self) -> Option<LinkTag> {
        match self {
            Self::Several(several) => several.link,
            Self::None | Self::Target(_) | Self::Xattrs(_) => None,
        }
    }
}

/// An entry found by LIST or HEAD.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct IngestEntry {
    /// Name in the directory.
    pub name: Vec<u8>,
    /// The object. For a directory without a marker either `None`, or the marker's key without an
    /// etag. That key says where the directory was found: a directory above it may have moved
    /// since.
    pub object: Option<IngestObject>,
    /// Attributes.
    pub attrs: IngestAttrs,
}

/// An object behind an entry.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct IngestObject {
    /// Its key, relative to the prefix (a marker's ends in `/`).
    pub key: String,
    /// Etag.
    pub etag: String,
    /// Bytes.
    pub size: u64,
}

impl IngestObject {
    /// For a directory that was found at this key without a marker.
    pub fn none_at(key: String) -> Self {
        Self { key, etag: String::new(), size: 0 }
    }
}

/// A message to the primaries of an inode, kept until all of them have acknowledged it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Notice {
    /// A flush committed.
    FlushDone {
        /// The inode.
        inode: InodeId,
        /// The generation.
        generation: Generation,
        /// New content.
        content: ContentId,
        /// Old content.
        old_content: ContentId,
        /// Valid bytes of the new backing.
        valid_bytes: u64,
        /// Valid bytes of the old content when the object was made.
        old_valid_bytes: u64,
        /// End of the range whose primaries get the notice.
        alloc_limit: u64,
    },
    /// A flush was given up.
    FlushAborted {
        /// The inode.
        inode: InodeId,
        /// The generation.
        generation: Generation,
        /// End of the range whose primaries get the notice.
        alloc_limit: u64,
    },
    /// A truncate has changed the layout. When every primary has journaled the new layout, the
    /// pending truncate is removed.
    ApplyLayout {
        /// The inode.
        inode: InodeId,
        /// When the notice is done, all pending truncates up to this generation are acknowledged.
        generation: Generation,
        /// End of the range whose primaries get the notice.
        alloc_limit: u64,
    },
    /// The inode was deleted.
    Drop {
        /// The inode.
        inode: InodeId,
        /// End of the range whose primaries get the notice.
        alloc_limit: u64,
    },
    /// A session with a write grant has expired: seal this generation, take the size from the seal.
    Fence {
        /// The inode.
        inode: InodeId,
        /// The generation.
        generation: Generation,
        /// End of the range whose primaries get the notice.
        alloc_limit: u64,
    },
}

impl Notice {
    /// The inode that the notice is about.
    pub const fn inode(&self) -> InodeId {
        match self {
            Self::FlushDone { inode, .. }
            | Self::FlushAborted { inode, .. }
            | Self::ApplyLayout { inode, .. }
            | Self::Drop { inode, .. }
            | Self::Fence { inode, .. } => *inode,
        }
    }
}

/// Pending work on a key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct KeyWork {
    /// The key, relative to the prefix.
    pub key: String,
    /// The kind of work.
    pub kind: KeyWorkKind,
    /// Condition of the request, from the key's state.
    pub condition: PutCondition,
}

/// Kind of the work on a key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum KeyWorkKind {
    /// Delete the object.
    Delete,
    /// The final check: requests that were given up have expired, so check whether one of them took
    /// effect. Report `LeftOver` if one did, `Failed` if the lookup failed, else `Deleted`. Begins
    /// with `FinalCheckBegin`.
    FinalCheck,
    /// A request's outcome is unknown (leader died, reply lost): look it up (HEAD, nonce) and
    /// report.
    Resolve {
        /// Nonces of our requests whose object may be there, newest last.
        nonces: Vec<u128>,
        /// The inode of the attempt, if it was a flush.
        inode: Option<InodeId>,
        /// The generation of that flush.
        generation: Generation,
        /// The length the object would have.
        length: u64,
        /// How the store was sent. `None`: the request was a delete.
        method: Option<UploadMethod>,
        /// The last logged [`Doubt::valid_ms`]. `None`: the request is not in doubt yet.
        valid_ms: Option<u64>,
    },
}

/// An S3 mutation whose reply was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Doubt {
    /// The attempt.
    pub nonce: u128,
    /// For how long S3 may still apply the request: its signature is valid so long.
    pub valid_ms: u64,
}

/// An outside change that the leader found.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Adopt {
    /// The inode.
    pub inode: InodeId,
    /// Lineage of the inode when the leader checked the bucket. If the lineage has changed since,
    /// the command does nothing.
    pub lineage: Lineage,
    /// Etag of the object that the file had.
    pub old_etag: Option<String>,
    /// The object at the key now; `None`: the object is gone.
    pub object: Option<ForeignObject>,
}
