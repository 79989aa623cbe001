//! Types for flushes and for the state of S3 keys, between the leader's workers and the state
//! machine (PROTOCOL §3, §8–9).

use crate::attr::{Attr, FileKind};
use crate::xattr::Xattrs;
use ebb_dataplane_protocol::control::{PutPrecondition, S3UploadOutcome};
use ebb_dataplane_protocol::{ContentId, FileLayout, Generation, InodeId, Lineage, STRIPE_BYTES};
use rkyv::{Archive, Deserialize, Serialize};

/// An inode whose flush began.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StartedFlush {
    /// The inode.
    pub inode: InodeId,
    /// The kind of inode.
    pub kind: FileKind,
    /// The generation that the flush stores (files only). If `may_have_dirty_data`, the leader seals it at
    /// the primary of every stripe below `write_offset_limit`.
    pub write_generation: Generation,
    /// Whether nodes may have dirty data. False: only attributes or the name changed.
    pub may_have_dirty_data: bool,
    /// The file offset below which writes may have been granted. The primaries of all stripes below
    /// it must seal.
    pub write_offset_limit: u64,
}

/// Validity of the signature of a small object's PUT, in seconds. S3 refuses the PUT afterwards,
/// which bounds how late a lost request can take effect (R32).
pub const SHORT_LIVED_PUT_SIGNATURE_TTL_S: u64 = 40;
/// Maximum size of a PUT that counts as short-lived. S3 checks a signature before it reads the
/// request's body. So a larger PUT may take effect long after it has expired, unless its sender is
/// known to have stopped.
pub const SHORT_LIVED_PUT_BYTES_MAX: u64 = 1 << 20;
/// A short-lived PUT takes effect within this many ms, or never: [`SHORT_LIVED_PUT_SIGNATURE_TTL_S`], plus 10 s
/// for S3's work on a request that it has accepted.
pub const SHORT_LIVED_PUT_DELAY_MAX_MS: u64 = (SHORT_LIVED_PUT_SIGNATURE_TTL_S + 10) * 1_000;

/// The combined replies of all primaries that sealed an inode.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct InodeSealResult {
    /// The inode.
    pub inode: InodeId,
    /// The sealed generation.
    pub sealed_generation: Generation,
    /// Whether a primary has dirty extents of the generation.
    pub has_dirty_data: bool,
    /// The highest end offset of a write at any primary. Gives the file's size if a writer's
    /// session expired before it committed.
    pub written_end_offset: u64,
    /// 128 random bits from the leader, which identify this attempt to write the S3 object.
    pub request_nonce: u128,
    /// When the PUT expires: [`SHORT_LIVED_PUT_SIGNATURE_TTL_S`] from now, in seconds since 1970 by S3's clock.
    /// `None`: S3 doesn't support short-lived requests.
    pub signature_expires_at_unix_s: Option<u64>,
}

/// The leader's task for a sealed inode. It is logged with its nonce before any S3 call.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum FlushPlan {
    /// No S3 request is needed: S3 already has the whole inode, and the state machine has marked it
    /// clean.
    Clean,
    /// The target S3 key has a request in flight, or holds the clean bytes of another inode. The
    /// inode is dirty again. The leader flushes `blocker` first (to a temporary key if `blocker` is
    /// blocked too), and then starts over.
    Blocked {
        /// The inode to flush first; `None`: an S3 mutation of the key is in flight.
        blocker: Option<InodeId>,
    },
    /// Write or copy the object.
    Store(Box<ObjectUploadPlan>),
    /// Clean bytes of the file are lost (R36): store its dirty ranges as separate objects below the
    /// key. Ends with `Rescued` or `FlushAbort`.
    Rescue(Box<ObjectUploadPlan>),
    /// No S3 request is needed: the inode was unlinked meanwhile, or its flush was aborted.
    Gone,
}

/// All that the leader needs to write one inode's object to S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ObjectUploadPlan {
    /// The inode.
    pub inode: InodeId,
    /// The generation that the flush stores.
    pub write_generation: Generation,
    /// Attributes that go into the object's metadata, and the size of the object.
    pub attr: Attr,
    /// Target key, relative to the prefix.
    pub key: String,
    /// The precondition of the S3 request, derived from what the key is known to hold.
    pub precondition: PutPrecondition,
    /// The random id of this attempt, by which the leader can recognise the object if S3's reply is
    /// lost.
    pub request_nonce: u128,
    /// The file's layout before this flush, which says where the clean bytes are.
    pub layout_before_flush: FileLayout,
    /// Whether the object's bytes are written anew, because data is dirty or the size has changed;
    /// clean stripes may still be copied. False: a server-side copy with new metadata is enough.
    pub has_changed_data: bool,
    /// All bytes of the object, if the state machine has them: for a symbolic link or a special
    /// file ([`FileKind::has_content_in_inode`]), and for a file that consists only of its inline data.
    pub inline_body: Option<Vec<u8>>,
    /// Extended attributes, for the object's metadata.
    pub xattrs: Xattrs,
    /// Identifies a file with hard links in the metadata of its objects. `None` for a file with one
    /// name.
    pub hard_link_version: Option<HardLinkVersion>,
    /// Whether the old object has headers or metadata from other programs, or is a directory marker
    /// with content. The new object keeps all of these (R76).
    pub has_foreign_metadata: bool,
    /// Whether to use a multipart upload even for a small object. A plain PUT could produce the
    /// etag that an earlier, unanswered request has as its If-Match condition, and so let that
    /// request take effect (docs/change/PROTOCOL.md, R79).
    pub forces_multipart: bool,
    /// When the PUT's signature expires, in seconds since 1970 by S3's clock. `None`: the PUT is
    /// not short-lived.
    pub signature_expires_at_unix_s: Option<u64>,
}

/// The kind of S3 request that writes the object of a [`ObjectUploadPlan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum UploadMethod {
    /// A PUT by the leader: of a directory marker, a symlink, an empty file, or a file with only
    /// inline data.
    LeaderPut,
    /// A server-side copy with new metadata.
    Copy,
    /// One PUT by the node that holds the file's only stripe.
    Put,
    /// A multipart upload.
    Multipart,
}

impl ObjectUploadPlan {
    /// Whether the object's bytes are on data nodes or in S3. Otherwise the leader has them.
    pub fn is_nonempty_non_inline_file(&self) -> bool {
        self.attr.kind == FileKind::File && self.attr.size > 0 && self.inline_body.is_none()
    }

    /// Chooses how to execute the plan.
    pub fn upload_method(&self) -> UploadMethod {
        let size = self.attr.size;
        if self.attr.kind == FileKind::Directory && self.has_foreign_metadata {
            // Another program's marker may have content, which a copy keeps.
            UploadMethod::Copy
        } else if self.forces_multipart {
            UploadMethod::Multipart
        } else if !self.is_nonempty_non_inline_file() {
            UploadMethod::LeaderPut
        } else if size > STRIPE_BYTES {
            // An object larger than a stripe is always uploaded in parts, so that readers know
            // where to find its checksums.
            UploadMethod::Multipart
        } else if !self.has_changed_data && self.layout_before_flush.backing_object.is_some() {
            UploadMethod::Copy
        } else {
            UploadMethod::Put
        }
    }
}

/// A multipart upload that this cluster has started in S3.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct MultipartUploadRef {
    /// The upload's S3 key, relative to the cluster's prefix.
    pub key: String,
    /// The upload id that S3 assigned.
    pub upload_id: String,
}

/// Result of a flush's S3 request.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FlushOutcome {
    /// The inode.
    pub inode: InodeId,
    /// The generation that the flush stores.
    pub write_generation: Generation,
    /// Nonce of the request.
    pub request_nonce: u128,
    /// The request's result. If S3's reply left the result unknown, the leader has looked the key
    /// up first (I3).
    pub result: S3MutationResult,
}

/// The result of an S3 PUT, copy or delete, after a lookup of the key if the reply left doubt.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum S3MutationResult {
    /// This cluster's object is at the key: S3 confirmed the request, or a lookup found the
    /// request's nonce.
    Stored {
        /// The stored object's etag.
        etag: String,
        /// The stored object's length in bytes.
        length: u64,
    },
    /// The request had no effect, for this reason. The inode is dirty again and retried later.
    Failed(String),
    /// Another writer's object is at the key and keeps the name (PROTOCOL §9).
    Foreign(ForeignObject),
    /// The key should hold this cluster's object, but another program has deleted the object. The
    /// key's state becomes Absent; the inode stays dirty and is flushed again.
    Missing,
    /// The key holds the object of an earlier request that the leader had given up, and that took
    /// effect late (R33).
    LateObject(LateS3Object),
    /// Even a lookup didn't show whether the request took effect. The key is looked up again later.
    Ambiguous,
    /// A delete happened (or the key was already absent).
    Deleted,
}

impl S3MutationResult {
    /// Converts the outcome of an S3 request into a final result. `None`: the key must be looked up
    /// first.
    pub fn from_upload_outcome(outcome: &S3UploadOutcome, length: u64) -> Option<Self> {
        match outcome {
            S3UploadOutcome::Stored { etag, .. } => {
                Some(Self::Stored { etag: etag.clone(), length })
            }
            S3UploadOutcome::Failed(why)
            | S3UploadOutcome::Damaged(why)
            | S3UploadOutcome::Refused(why) => Some(Self::Failed(why.clone())),
            S3UploadOutcome::NotSealed => Some(Self::Failed("the node lost its pins".into())),
            S3UploadOutcome::BaseGone => Some(Self::Failed("the base object changed".into())),
            S3UploadOutcome::ConditionFailed | S3UploadOutcome::Ambiguous => None,
        }
    }
}

/// An object from an S3 request that the leader had given up, and that took effect late.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LateS3Object {
    /// Nonce of the request.
    pub request_nonce: u128,
    /// The object's etag.
    pub etag: String,
    /// The object's length in bytes.
    pub size: u64,
}

/// A flush's report that the S3 object with a file's clean bytes was replaced or deleted.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackingObjectChange {
    /// The inode.
    pub inode: InodeId,
    /// The S3 key of the expected object.
    pub expected_key: String,
    /// The etag of the expected object.
    pub expected_etag: String,
    /// What the key holds instead of the expected object.
    pub actual_content: UnexpectedS3KeyContent,
}

/// What an S3 key holds in place of the object that a file expects there.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum UnexpectedS3KeyContent {
    /// An object of one of our own requests, which took effect late.
    LateObject(LateS3Object),
    /// An object of another program.
    Foreign(ForeignObject),
    /// The key holds no object.
    Gone,
}

/// A report that a file's dirty ranges were saved as separate S3 objects, because the object with
/// the file's clean bytes is lost.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RescuedDirtyRanges {
    /// The inode.
    pub inode: InodeId,
    /// The generation that was sealed.
    pub sealed_generation: Generation,
    /// The dirty ranges that were saved.
    pub ranges: Vec<RescuedDirtyRange>,
}

/// A dirty range that was saved as the S3 object `<key of the file>/<offset>-<length>`.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RescuedDirtyRange {
    /// The range's byte offset in the file.
    pub file_offset: u64,
    /// The range's length in bytes.
    pub length: u64,
    /// The etag of the object that holds the range.
    pub object_etag: String,
}

/// An S3 object that another program wrote, with the file attributes from its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ForeignObject {
    /// The object's etag.
    pub etag: String,
    /// The size in bytes.
    pub size: u64,
    /// The file attributes from the object's metadata, with defaults for the missing ones.
    pub attrs: AttrsFromS3Object,
}

/// Attributes from an object's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct AttrsFromS3Object {
    /// Kind of the inode. The leader fetches the target of a symlink.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
    /// Modification time (from the metadata, else Last-Modified).
    pub mtime: crate::attr::UnixNanos,
    /// Symlink target, extended attributes and hard link tag, which few objects have.
    pub extra_attrs: ExtraObjectAttrs,
    /// Whether the attributes come from a HEAD. If false they come from a LIST, and a HEAD must
    /// complete them before a client sees them.
    pub is_from_head_request: bool,
    /// Whether the object has more metadata than Ebbtide writes for a file.
    pub has_foreign_metadata: bool,
}

/// Attributes that few objects have. They share one field of [`AttrsFromS3Object`] so that old log
/// entries stay readable: in those, the field is an `Option` with only the target.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ExtraObjectAttrs {
    /// The object has no such attributes.
    None,
    /// Target of a symlink.
    Target(Vec<u8>),
    /// Extended attributes.
    Xattrs(Xattrs),
    /// More than one of the above, or the object is one of several names of a file.
    CombinedExtraAttrs(Box<CombinedExtraAttrs>),
}

/// The rare attributes of an object that has more than one of them, or is a hard link
/// ([`ExtraObjectAttrs::CombinedExtraAttrs`]).
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct CombinedExtraAttrs {
    /// Target of a symlink.
    pub symlink_target: Option<Vec<u8>>,
    /// Extended attributes.
    pub xattrs: Xattrs,
    /// Identifies the file, if the object is one of its hard links.
    pub hard_link_tag: Option<HardLinkTag>,
}

/// A stored version of a file with hard links. From it the leader derives the marks that identify
/// their objects as one file (docs/change/PROTOCOL.md, R58).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct HardLinkVersion {
    /// The file's inode.
    pub inode_id: u64,
    /// The file's [`ContentId`](ebb_dataplane_protocol::ContentId).
    pub content_id: u64,
    /// The version of the file's attributes.
    pub attr_version: u64,
}

/// Identifies the hard-linked file that an S3 object belongs to, from the object's metadata.
/// Objects with equal tags are names of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct HardLinkTag(pub [u8; 32]);

impl ExtraObjectAttrs {
    /// Picks the smallest variant that holds a symlink's `target`, the extended attributes, and the
    /// `link` tag of a hard-linked file.
    pub fn new(target: Option<Vec<u8>>, xattrs: Xattrs, link: Option<HardLinkTag>) -> Self {
        match (target, xattrs.is_empty(), link) {
            (None, true, None) => Self::None,
            (None, false, None) => Self::Xattrs(xattrs),
            (Some(target), true, None) => Self::Target(target),
            (symlink_target, _, hard_link_tag) => {
                Self::CombinedExtraAttrs(Box::new(CombinedExtraAttrs {
                    symlink_target,
                    xattrs,
                    hard_link_tag,
                }))
            }
        }
    }

    /// Target of a symlink.
    pub fn symlink_target(&self) -> Option<&[u8]> {
        match self {
            Self::Target(target) => Some(target),
            Self::CombinedExtraAttrs(several) => several.symlink_target.as_deref(),
            Self::None | Self::Xattrs(_) => None,
        }
    }

    /// Extended attributes; empty: none.
    pub fn xattrs(&self) -> &[(Vec<u8>, Vec<u8>)] {
        match self {
            Self::Xattrs(xattrs) => xattrs,
            Self::CombinedExtraAttrs(several) => &several.xattrs,
            Self::None | Self::Target(_) => &[],
        }
    }

    /// Identifies the file, if the object is one of its hard links.
    pub fn hard_link_tag(&self) -> Option<HardLinkTag> {
        match self {
            Self::CombinedExtraAttrs(several) => several.hard_link_tag,
            Self::None | Self::Target(_) | Self::Xattrs(_) => None,
        }
    }
}

/// An entry found by LIST or HEAD.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DirEntryFromS3 {
    /// Name in the directory.
    pub name: Vec<u8>,
    /// The entry's S3 object. A directory without a marker object has either `None`, or the key
    /// that its marker would have, with an empty etag. The key records where the directory was
    /// found, because a parent directory may have been renamed since.
    pub object: Option<ListedS3Object>,
    /// The inode's attributes.
    pub attrs: AttrsFromS3Object,
}

/// The S3 object that a LIST or HEAD found for a directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ListedS3Object {
    /// The object's key, relative to the cluster's prefix. The key of a directory marker ends in
    /// `/`.
    pub key: String,
    /// The object's etag.
    pub etag: String,
    /// The size in bytes.
    pub size: u64,
}

impl ListedS3Object {
    /// Returns the placeholder for a directory that was found at `key` and has no marker object.
    pub fn for_dir_without_s3_marker(key: String) -> Self {
        Self { key, etag: String::new(), size: 0 }
    }
}

/// A message from the metadata leader to the primaries of an inode. The state machine keeps it in a
/// queue until all these primaries have acknowledged it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum NotificationToPrimary {
    /// A flush was committed, so the primaries may mark the flushed data clean.
    FlushDone {
        /// The inode.
        inode: InodeId,
        /// The file's generation that the message is about.
        generation: Generation,
        /// The file's content id after the flush.
        content: ContentId,
        /// The file's content id before the flush.
        old_content: ContentId,
        /// Number of bytes of the new S3 object that belong to the file.
        valid_bytes: u64,
        /// Number of bytes of the old content that belonged to the file when the new object was
        /// written.
        old_valid_bytes: u64,
        /// The file offset below which writes may have been granted. The primaries of all stripes
        /// below it get this message.
        write_offset_limit: u64,
    },
    /// A flush was given up.
    FlushAborted {
        /// The inode.
        inode: InodeId,
        /// The file's generation that the message is about.
        generation: Generation,
        /// The file offset below which writes may have been granted. The primaries of all stripes
        /// below it get this message.
        write_offset_limit: u64,
    },
    /// A truncate has changed the layout. When every primary has journaled the new layout, the
    /// pending truncate is removed.
    ApplyLayout {
        /// The inode.
        inode: InodeId,
        /// Once all primaries have acknowledged this message, the pending truncates up to this
        /// generation count as applied.
        generation: Generation,
        /// The file offset below which writes may have been granted. The primaries of all stripes
        /// below it get this message.
        write_offset_limit: u64,
    },
    /// The inode was deleted.
    Drop {
        /// The inode.
        inode: InodeId,
        /// The file offset below which writes may have been granted. The primaries of all stripes
        /// below it get this message.
        write_offset_limit: u64,
    },
    /// A session with a write grant has expired. The primaries seal this generation to refuse late
    /// writes, and their replies give the file's size.
    Fence {
        /// The inode.
        inode: InodeId,
        /// The file's generation that the message is about.
        generation: Generation,
        /// The file offset below which writes may have been granted. The primaries of all stripes
        /// below it get this message.
        write_offset_limit: u64,
    },
}

impl NotificationToPrimary {
    /// Returns the inode whose primaries get this message.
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

/// A delete or lookup that the leader has yet to do for an S3 key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PendingS3KeyOp {
    /// The key, relative to the prefix.
    pub key: String,
    /// The kind of work.
    pub kind: PendingS3KeyOpKind,
    /// The precondition of the S3 request, derived from what the key is known to hold.
    pub precondition: PutPrecondition,
}

/// Kind of the work on a key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PendingS3KeyOpKind {
    /// Delete the object.
    Delete,
    /// Looks the key up a last time, after all requests that the leader gave up have expired. The
    /// worker begins with `FinalCheckBegin`, and reports `LateObject` if such a request took
    /// effect, `Failed` if the lookup failed, and else `Deleted`.
    FinalCheck,
    /// Finds out whether a request took effect after its reply was lost or the leader died. The
    /// worker sends a HEAD, compares the object's nonce, and reports the result.
    Resolve {
        /// The nonces of this cluster's requests that may have written the key, newest last.
        nonces: Vec<u128>,
        /// The flushed inode, if the request belonged to a flush.
        inode: Option<InodeId>,
        /// The generation that the flush stored.
        generation: Generation,
        /// The length the object would have.
        length: u64,
        /// The kind of S3 request that wrote the object. `None`: the request was a delete.
        method: Option<UploadMethod>,
        /// For how many more ms S3 may apply the request, as last logged ([`LostS3ReplyRecord::remaining_signature_ttl_ms`]).
        /// `None`: no lost reply was logged yet.
        remaining_signature_ttl_ms: Option<u64>,
    },
}

/// An S3 mutation whose reply was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LostS3ReplyRecord {
    /// The nonce that identifies the request.
    pub request_nonce: u128,
    /// For how many more ms S3 may apply the request: the remaining validity of its signature.
    pub remaining_signature_ttl_ms: u64,
}

/// A change that another program made to a file's object in S3, and that the namespace should take
/// over.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OutsideS3Change {
    /// The inode.
    pub inode: InodeId,
    /// Lineage of the inode when the leader checked the bucket. If the lineage has changed since,
    /// the command does nothing.
    pub object_lineage: Lineage,
    /// The etag of the file's object before the other program's change.
    pub old_etag: Option<String>,
    /// The object at the key now; `None`: the object is gone.
    pub new_object: Option<ForeignObject>,
}
