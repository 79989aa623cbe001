//! Types for flushes and for the state of S3 keys, between the leader's workers and the state
//! machine (PROTOCOL R3–R10, R28–R37).

use crate::attr::{Attr, FileKind};
use crate::xattr::Xattrs;
use ebb_dataplane_protocol::codec::{Needs, Since};
use ebb_dataplane_protocol::control::{PutPrecondition, S3UploadOutcome};
use ebb_dataplane_protocol::{ContentId, FileLayout, Generation, InodeId, Lineage, STRIPE_BYTES};
use rkyv::{Archive, Deserialize, Serialize};

/// An inode whose flush to S3 has begun. The leader's next step is to tell the file's primaries to
/// close the set of writes that the flush will upload. This struct has all that the leader needs
/// for that step.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StartedFlush {
    /// The inode that is being flushed to S3.
    pub inode: InodeId,
    /// The kind of inode.
    pub kind: FileKind,
    /// Identifies the writes that this flush uploads (files only). Each write carries such a
    /// per-file number.
    ///
    /// If `may_have_dirty_data` is set, the leader tells the primaries to refuse further writes
    /// with this number. It contacts each primary that stores a part of the file below
    /// `write_offset_limit`.
    pub write_generation: Generation,
    /// Whether data nodes may have dirty data of the inode. If false, as when only the attributes
    /// or the name changed, the leader needn't stop writes at the primaries.
    pub may_have_dirty_data: bool,
    /// An upper bound on the file offsets that clients were allowed to write, in bytes. Any primary
    /// that stores a part of the file below this offset may have dirty data, and must stop
    /// accepting writes for this flush.
    pub write_offset_limit: u64,
}

/// Validity of a PUT's short-lived signature, in seconds. Afterwards S3 refuses the PUT, and its
/// sender stops sending the body. That bounds how late a lost request can take effect (R32, R219).
pub const SHORT_LIVED_PUT_SIGNATURE_TTL_S: u64 = 40;
/// The time in ms within which a PUT with a short-lived signature takes effect, if it ever does.
/// That is the signature's validity ([`SHORT_LIVED_PUT_SIGNATURE_TTL_S`]), plus 10 s for S3's work
/// on a request that it has accepted.
pub const LATE_PUT_EFFECT_DELAY_MAX_MS: u64 = (SHORT_LIVED_PUT_SIGNATURE_TTL_S + 10) * 1_000;

/// The combined replies of a file's primaries after a seal. A seal closes the set of writes made so
/// far, for example before a flush to S3. The primaries then refuse further writes under the
/// existing access grants.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct WriteGenerationSealResult {
    /// The file whose primaries have closed its current set of writes, for example for a flush to
    /// S3.
    pub inode: InodeId,
    /// Identifies the closed set of writes. Each write carries such a per-file number, and the
    /// primaries now refuse further writes with this one.
    pub sealed_generation: Generation,
    /// Whether any primary has data from the closed set of writes that is not in S3 yet.
    pub has_dirty_data: bool,
    /// The highest end offset of a write at any primary, in bytes. This offset gives the file's
    /// size if a writer's session expired before the writer reported its writes to the leader.
    pub written_end_offset: u64,
    /// 128 random bits from the leader, which identify this attempt to write the S3 object.
    pub request_nonce: u128,
    /// When the signature of the flush's PUT expires, in seconds since 1970 by S3's clock. That is
    /// [`SHORT_LIVED_PUT_SIGNATURE_TTL_S`] from now. `None`: the S3 server doesn't support
    /// signatures that expire so soon.
    pub put_signature_expires_at_unix_s: Option<u64>,
    /// The sequence number of the last command when the leader found that the file need not wait
    /// for other changes (R280). `None`: this flush has no order.
    #[rkyv(with = Since<2>)]
    pub order_checked_at: Option<u64>,
}

/// What the leader must do next to flush an inode, once the set of writes to upload is closed.
///
/// The plan is written to the Raft log before the leader calls S3. So is the random id that
/// identifies the planned S3 request.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum FlushPlan {
    /// No S3 request is needed, and the state machine has marked the inode clean. Either S3 already
    /// has the whole inode, or the inode is a hard link to a file whose data is lost.
    Clean,
    /// The flush can't write its target S3 key yet, so the inode is dirty again. The possible
    /// causes are:
    ///
    /// - Another S3 request to that key is in flight, or got no reply and may still take effect.
    /// - Another inode, `blocker`, still needs the object at that key.
    /// - The inode is a hard link, and its file, `blocker`, has no object to copy yet.
    ///
    /// The leader flushes `blocker` first, and then starts over. If `blocker`'s own target key is
    /// occupied too, `blocker` is flushed to a temporary key.
    Blocked {
        /// The inode that must be flushed first: its object still occupies the target S3 key, or it
        /// is the file that this hard link names. `None`: the flush is blocked by another S3
        /// request to the key.
        blocker: Option<InodeId>,
    },
    /// The leader must write the inode's object to S3: by an upload, or by a server-side copy of
    /// the inode's existing object.
    Store(Box<ObjectUploadPlan>),
    /// The file can't be uploaded whole, because the S3 object with its unmodified bytes is lost
    /// (R36). The leader uploads each dirty range as a separate object, `<key of the
    /// file>/<offset>-<length>`. The leader then submits the command `Rescued`, or `FlushAbort` on
    /// a failure.
    Rescue(Box<ObjectUploadPlan>),
    /// No S3 request is needed: the inode was unlinked meanwhile, or its flush was aborted.
    Gone,
    /// This file has changed since the leader checked its order, so it is dirty again (R280).
    OutOfTurn(#[rkyv(with = Needs<2>)] InodeId),
}

/// All that the leader needs to write one inode's object to S3.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ObjectUploadPlan {
    /// The inode whose object is written to S3.
    pub inode: InodeId,
    /// The file's write generation that is uploaded. Each write carries such a number, which says
    /// which flush the write belongs to.
    pub write_generation: Generation,
    /// Attributes that go into the object's metadata, and the size of the object.
    pub attr: Attr,
    /// The S3 key to write, relative to the cluster's key prefix in the bucket.
    pub key: String,
    /// The precondition of the S3 request, derived from what the key is known to hold.
    pub precondition: PutPrecondition,
    /// The random id of this upload, which goes into the object's metadata. If S3's reply is lost,
    /// the leader looks for this id to learn whether the upload succeeded.
    pub request_nonce: u128,
    /// The file's backing S3 object and pending truncates before this flush. That old object
    /// supplies the parts of the file that were not rewritten.
    pub layout_before_flush: FileLayout,
    /// Whether data nodes must upload the object's bytes, because the file's data or size has
    /// changed. S3 may still copy unchanged parts from the old object. If false, either a
    /// server-side copy with new metadata is enough, or the body is empty or in `inline_body`.
    pub has_changed_data: bool,
    /// The whole body of the S3 object, if the metadata plane has it, so that no data node is
    /// needed. That is the case for a symbolic link or a special file
    /// ([`FileKind::has_content_in_inode`]), and for a small new file whose bytes are all in the
    /// metadata.
    pub inline_body: Option<Vec<u8>>,
    /// Extended attributes, for the object's metadata.
    pub xattrs: Xattrs,
    /// Set for a file with hard links, and `None` for a file with one name.
    ///
    /// Each name of such a file has an S3 object of its own. The leader derives a signed metadata
    /// entry from this value. That entry shows which objects are the same version of one file.
    pub hard_link_version: Option<HardLinkedFileVersion>,
    /// Whether the S3 object that this upload replaces has something that Ebbtide didn't write:
    /// headers, metadata, or a body in a directory's `dir/` object. The new object must preserve
    /// what the old one had (R76).
    pub has_foreign_metadata: bool,
    /// Whether to use a multipart upload even for a small object, to guard against an earlier
    /// request that got no reply.
    ///
    /// That request may still reach S3, with an old etag in If-Match. A plain PUT of the old bytes
    /// would produce the same etag again, so the stale request would succeed. A multipart upload
    /// gives a different etag (docs/change/PROTOCOL.md, R79).
    pub forces_multipart: bool,
    /// When the PUT's signature expires, in seconds since 1970 by S3's clock. An early expiry
    /// limits how late a lost request can take effect. `None`: the PUT gets an ordinary signature.
    pub put_signature_expires_at_unix_s: Option<u64>,
}

/// The kind of S3 request that writes the object of an [`ObjectUploadPlan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum UploadMethod {
    /// A PUT by the leader: of a directory marker, a symlink, a special file, an empty file, or a
    /// file with only inline data.
    LeaderPut,
    /// S3 copies the inode's existing object on the server side, with new metadata. No bytes are
    /// uploaded.
    Copy,
    /// One PUT by a data node. The file is at most one 16 MiB stripe long, so a single node has all
    /// its dirty data.
    Put,
    /// A multipart upload, for example of a file that is larger than one 16 MiB stripe.
    Multipart,
}

impl ObjectUploadPlan {
    /// Whether the inode is a regular, non-empty file whose bytes the plan doesn't contain. The
    /// bytes must then come from data nodes or from S3. For all other inodes the leader has the
    /// object's body itself, except for a directory marker that another S3 writer made.
    pub fn is_nonempty_non_inline_file(&self) -> bool {
        self.attr.kind == FileKind::File && self.attr.size > 0 && self.inline_body.is_none()
    }

    /// Chooses the kind of S3 request that writes the inode's object.
    pub fn upload_method(&self) -> UploadMethod {
        let size = self.attr.size;
        if self.attr.kind == FileKind::Directory && self.has_foreign_metadata {
            // If another S3 writer made the directory's object (`dir/`), that object may not be
            // empty. A server-side copy keeps its content.
            UploadMethod::Copy
        } else if self.forces_multipart {
            UploadMethod::Multipart
        } else if !self.is_nonempty_non_inline_file() {
            UploadMethod::LeaderPut
        } else if size > STRIPE_BYTES {
            // An object larger than 16 MiB is always uploaded in parts, and its checksums go into a
            // separate object. Readers rely on this rule: the size tells them whether to look there
            // or in the object's metadata.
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
    /// The inode that the flush tried to write to S3.
    pub inode: InodeId,
    /// The file's write generation that the flush uploaded. Each write carries such a number, which
    /// says which flush the write belongs to.
    pub write_generation: Generation,
    /// The random id that identifies the flush's S3 request.
    pub request_nonce: u128,
    /// The result of the S3 request. If S3's reply was lost or unclear, the leader has checked the
    /// key with a HEAD, because a file may become clean only when S3 has confirmed its object (I3).
    pub result: S3MutationResult,
}

/// The result of an S3 PUT, copy or delete. If S3's reply was lost or unclear, the leader finds the
/// result by looking the key up.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum S3MutationResult {
    /// The upload succeeded. Either S3 confirmed the request, or a HEAD found the request's random
    /// id in the object's metadata.
    Stored {
        /// The stored object's etag.
        etag: String,
        /// The stored object's length in bytes.
        length: u64,
    },
    /// The request had no effect, for this reason. The inode is dirty again and retried later.
    Failed(String),
    /// Another writer's object is at the target S3 key, and wasn't overwritten. For a file, both
    /// versions are normally kept: the object appears under the file's path, and the cluster's own
    /// file is renamed to `name.conflict-<id>` (PROTOCOL R34–R37). If only the file's attributes
    /// had changed, the file takes the other writer's object instead.
    Foreign(ForeignS3Object),
    /// The request expected this cluster's earlier object at the S3 key, but another program has
    /// deleted that object. The state machine records the key as empty. The inode stays dirty, and
    /// is flushed again.
    Missing,
    /// The S3 key holds the object of an earlier request of this cluster. The leader had stopped
    /// waiting for that request, but S3 executed it later (R33).
    LateObject(LateWrittenS3Object),
    /// It is unknown whether the S3 mutation took effect: S3's reply didn't say, and neither did a
    /// HEAD of the key. The leader looks the key up again later.
    Ambiguous,
    /// A delete happened (or the key was already absent).
    Deleted,
}

impl S3MutationResult {
    /// Converts the outcome of an upload to S3 into the result for the state machine. Returns
    /// `None` if the outcome doesn't show which object the S3 key now holds, so the caller must
    /// look the key up.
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

/// An object that this cluster wrote unexpectedly: the leader got no reply to an S3 request and
/// stopped waiting, but S3 executed the request later.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct LateWrittenS3Object {
    /// The random id in the object's metadata, which identifies the S3 request that wrote the
    /// object.
    pub request_nonce: u128,
    /// The object's etag.
    pub etag: String,
    /// The object's length in bytes.
    pub size: u64,
}

/// A flush's report that a file's backing S3 object was replaced or deleted. That object held the
/// parts of the file that weren't rewritten.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackingObjectChange {
    /// The file whose backing S3 object was replaced or deleted.
    pub inode: InodeId,
    /// The S3 key of the file's backing object, as the metadata records it.
    pub recorded_s3_key: String,
    /// The etag of the file's backing S3 object, as the metadata records it.
    pub recorded_etag: String,
    /// What the flush found in S3 in place of the file's backing object.
    pub found_in_s3: UnexpectedS3KeyContent,
}

/// What was found at an S3 key, when the file's expected object wasn't there.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum UnexpectedS3KeyContent {
    /// An object from an earlier request of this cluster. The leader had stopped waiting for that
    /// request, but S3 executed it later.
    LateObject(LateWrittenS3Object),
    /// An object of another program.
    Foreign(ForeignS3Object),
    /// The key holds no object.
    Gone,
}

/// A report that a file's dirty ranges were uploaded as separate S3 objects. The file can't be
/// uploaded whole, because the S3 object that held the rest of its bytes is lost.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DirtyRangeRescueReport {
    /// The file whose backing S3 object is lost. The file can't be uploaded whole, so each dirty
    /// range was uploaded as a separate object.
    pub inode: InodeId,
    /// The write generation (the number of the flush) whose dirty ranges were uploaded.
    pub sealed_generation: Generation,
    /// The file's dirty byte ranges, each of which is now a separate S3 object.
    pub uploaded_ranges: Vec<RescuedDirtyRangeObject>,
}

/// A dirty range that was saved as the S3 object `<key of the file>/<offset>-<length>`.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RescuedDirtyRangeObject {
    /// The range's byte offset in the file.
    pub file_offset: u64,
    /// The range's length in bytes.
    pub length: u64,
    /// The etag of the S3 object in which this range was saved. The range has an object of its own,
    /// because the rest of the file is lost.
    pub object_etag: String,
}

/// An S3 object that another program wrote, with the file attributes from its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ForeignS3Object {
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
    /// The kind of inode that the S3 object represents.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
    /// Modification time (from the metadata, else Last-Modified).
    pub mtime: crate::attr::UnixNanos,
    /// The attributes that few objects have: a symlink target, extended attributes, and the tag
    /// that identifies a file with hard links.
    pub optional_attrs: OptionalObjectAttrs,
    /// Whether the attributes come from a HEAD. If false they come from a LIST, and normally a HEAD
    /// must complete them before a client's `stat` shows them.
    pub is_from_head_request: bool,
    /// Whether the object has more metadata than Ebbtide writes for a file.
    pub has_foreign_metadata: bool,
}

/// The attributes that few S3 objects have: a symlink target, extended attributes, or a tag that
/// marks several objects as hard links of one file.
///
/// These attributes share one field of [`AttrsFromS3Object`], so that old Raft log entries stay
/// readable. In those entries the field was an `Option` with only the symlink target.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OptionalObjectAttrs {
    /// The S3 object has no symlink target, no extended attributes and no hard link tag.
    None,
    /// The S3 object is a symlink with this target, and has no other extra attributes.
    Target(Vec<u8>),
    /// The S3 object has these extended attributes, and is neither a symlink nor a hard link.
    Xattrs(Xattrs),
    /// Holds all of these attributes, for the cases that no other variant covers. The object either
    /// is one of several hard links of a file, or is a symlink with extended attributes.
    AllOptionalObjectAttrs(Box<AllOptionalObjectAttrs>),
}

/// All rare attributes of an S3 object together ([`OptionalObjectAttrs::AllOptionalObjectAttrs`]).
/// Used in two cases: the object stores one name of a file with hard links, or the object is a
/// symlink with extended attributes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct AllOptionalObjectAttrs {
    /// Target of a symlink.
    pub symlink_target: Option<Vec<u8>>,
    /// Extended attributes.
    pub xattrs: Xattrs,
    /// Set if the S3 object belongs to a file with several hard links. The objects of all names of
    /// that file have the same tag.
    pub hard_link_tag: Option<HardLinkTag>,
}

/// Identifies one flushed version of a file with hard links.
///
/// Each name of the file has an S3 object of its own. The leader derives a signed entry from this
/// version, and puts it into each object's metadata. These entries show that the objects are one
/// file (docs/change/PROTOCOL.md, R58).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct HardLinkedFileVersion {
    /// The file's inode.
    pub inode_id: u64,
    /// Identifies the version of the file's bytes (a
    /// [`ContentId`](ebb_dataplane_protocol::ContentId)).
    pub content_id: u64,
    /// The version of the file's attributes.
    pub attr_version: u64,
}

/// Identifies the hard-linked file that an S3 object belongs to, from the object's metadata.
/// Objects with equal tags are names of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct HardLinkTag(pub [u8; 32]);

impl OptionalObjectAttrs {
    /// Combines an S3 object's symlink `target`, extended attributes and hard link tag `link`. Uses
    /// the boxed variant only if no simpler variant of this enum can hold the values.
    pub fn new(target: Option<Vec<u8>>, xattrs: Xattrs, link: Option<HardLinkTag>) -> Self {
        match (target, xattrs.is_empty(), link) {
            (None, true, None) => Self::None,
            (None, false, None) => Self::Xattrs(xattrs),
            (Some(target), true, None) => Self::Target(target),
            (symlink_target, _, hard_link_tag) => {
                Self::AllOptionalObjectAttrs(Box::new(AllOptionalObjectAttrs {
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
            Self::AllOptionalObjectAttrs(several) => several.symlink_target.as_deref(),
            Self::None | Self::Xattrs(_) => None,
        }
    }

    /// Extended attributes; empty: none.
    pub fn xattrs(&self) -> &[(Vec<u8>, Vec<u8>)] {
        match self {
            Self::Xattrs(xattrs) => xattrs,
            Self::AllOptionalObjectAttrs(several) => &several.xattrs,
            Self::None | Self::Target(_) => &[],
        }
    }

    /// Returns the tag that the S3 objects of all hard links of a file share. `None`: this object
    /// isn't marked as a hard link.
    pub fn hard_link_tag(&self) -> Option<HardLinkTag> {
        match self {
            Self::AllOptionalObjectAttrs(several) => several.hard_link_tag,
            Self::None | Self::Target(_) | Self::Xattrs(_) => None,
        }
    }
}

/// An entry found by LIST or HEAD.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct DirEntryFromS3 {
    /// Name in the directory.
    pub name: Vec<u8>,
    /// The entry's S3 object.
    ///
    /// A directory may have no object `dir/` of its own. The field is then either `None`, or a
    /// placeholder with an empty etag. The placeholder's key says under which prefix the
    /// directory's objects are in S3. That prefix may differ from the path, if a parent directory
    /// has been renamed since.
    pub s3_object: Option<ListedS3Object>,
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
    /// Describes a directory that has no object `dir/` of its own in S3. The result has an empty
    /// etag, and only records the `key` at which the directory was found.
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
        /// The file that was flushed to S3.
        inode: InodeId,
        /// The write generation (the number of the flush) whose data S3 now has.
        generation: Generation,
        /// The id of the file's version in S3 after the flush. Data nodes tag cached chunks with
        /// this id.
        content: ContentId,
        /// The id of the file's version in S3 before the flush. Chunks that data nodes cached
        /// earlier are tagged with this id.
        old_content: ContentId,
        /// How many leading bytes of the new S3 object are still part of the file. This is less
        /// than the object's size if the file was truncated during the flush.
        valid_bytes: u64,
        /// How many bytes of the file's previous S3 object or inline data were still valid when the
        /// upload was planned. A truncate had cut off the rest.
        old_valid_bytes: u64,
        /// No client was allowed to write the file beyond this byte offset. So the leader reports
        /// the completed flush only to the primaries that store parts of the file below it.
        write_offset_limit: u64,
    },
    /// A flush to S3 was aborted or needed no upload, so the primaries may unpin its blocks.
    FlushAborted {
        /// The file whose flush to S3 was aborted.
        inode: InodeId,
        /// The write generation (the number of the flush) that the aborted flush was to upload.
        generation: Generation,
        /// No client was allowed to write the file beyond this byte offset. So the leader reports
        /// the aborted flush only to the primaries that store parts of the file below it.
        write_offset_limit: u64,
    },
    /// Tells the data nodes that store a file to apply a truncate. They get the file's new layout,
    /// which lists its pending truncates. The state machine keeps the truncate as pending until
    /// every primary has journaled it.
    ApplyLayout {
        /// The file that was truncated.
        inode: InodeId,
        /// Identifies the truncate, by a per-file counter that rises with each truncate or flush.
        /// Once all primaries have acknowledged this `ApplyLayout`, the file's pending truncates up
        /// to this number count as applied.
        generation: Generation,
        /// No client was allowed to write the file beyond this byte offset. So the leader sends the
        /// truncate only to the primaries that store parts of the file below it.
        write_offset_limit: u64,
    },
    /// Tells the primaries to discard all data of a file that was deleted.
    Drop {
        /// The deleted file.
        inode: InodeId,
        /// No client was allowed to write the file beyond this byte offset. So the leader reports
        /// the deletion only to the primaries that store parts of the file below it.
        write_offset_limit: u64,
    },
    /// Fences a file's writers, for example after a writer's session has ended or a quota was
    /// exceeded: tells the primaries to refuse further writes under the existing access grants. The
    /// primaries reply how far the file was written, which gives the file's size.
    Fence {
        /// The file whose writers are fenced, for example because the session of one of them has
        /// ended.
        inode: InodeId,
        /// The number that the fenced client's writes carry, from its access grant for the file.
        /// The primaries must refuse further writes with this number.
        generation: Generation,
        /// No client was allowed to write the file beyond this byte offset. So the leader sends the
        /// fence only to the primaries that store parts of the file below it.
        write_offset_limit: u64,
    },
}

impl NotificationToPrimary {
    /// Returns the file that this notification is about.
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

/// Work that the leader has yet to do for an S3 key: either delete the object, or look the key up
/// to learn the outcome of a request that got no reply.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PendingS3KeyOp {
    /// The S3 key to delete or look up, relative to the cluster's key prefix in the bucket.
    pub key: String,
    /// Whether the leader must delete the S3 object or look the key up.
    pub kind: PendingS3KeyOpKind,
    /// The If-Match or If-None-Match precondition for the S3 request. It names the object that this
    /// cluster expects at the key.
    pub precondition: PutPrecondition,
}

/// What the leader has yet to do for an S3 key: a delete, or one of two kinds of lookup.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PendingS3KeyOpKind {
    /// The leader must delete the S3 object at the key.
    Delete,
    /// The leader must look the S3 key up, to settle earlier requests that got no reply. Their
    /// signatures have now expired, so the result is final.
    ///
    /// The leader first submits the command `FinalCheckBegin`. It then reports:
    ///
    /// - `LateObject` if one of the requests took effect;
    /// - `Failed` if the lookup failed;
    /// - `Deleted` otherwise, which here only means that the key has no object from those requests.
    FinalCheck,
    /// The leader must find out whether an S3 request took effect, because the reply was lost or
    /// the previous leader died. The leader sends a HEAD, looks for the request's random id in the
    /// object's metadata, and reports the result.
    Resolve {
        /// The random ids of this cluster's S3 requests that may have written the object being
        /// looked up. The state machine lists only one: that of the unanswered request.
        nonces: Vec<u128>,
        /// The inode that the unanswered S3 request was to upload. `None`: the request didn't
        /// belong to a flush.
        inode: Option<InodeId>,
        /// The write generation (the number of the flush) that the unanswered S3 request was to
        /// upload.
        generation: Generation,
        /// The length in bytes of the object that the unanswered request was to write. Used if the
        /// lookup shows that the request succeeded.
        length: u64,
        /// How the unanswered request was to write the object. `None`: the request was a delete or
        /// a lookup.
        method: Option<UploadMethod>,
        /// How long S3 could still execute the unanswered request, in ms from when a leader last
        /// logged this value ([`UnansweredS3RequestTtl::remaining_signature_ttl_ms`]). `None`: no
        /// leader has logged a value yet.
        remaining_signature_ttl_ms: Option<u64>,
    },
}

/// An S3 mutation whose reply was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct UnansweredS3RequestTtl {
    /// The nonce that identifies the request.
    pub request_nonce: u128,
    /// For how many more ms S3 may apply the request: the remaining validity of its signature.
    pub remaining_signature_ttl_ms: u64,
}

/// A change that another program made to a file's object in S3. The namespace must be updated to
/// match.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct OutsideChangeToS3Object {
    /// The file whose S3 object another writer has replaced or deleted.
    pub inode: InodeId,
    /// The file's object lineage when the leader checked the bucket. This counter rises with each
    /// replacement of the object by another S3 writer. If the counter has risen since the check,
    /// this report is outdated and is ignored.
    pub object_lineage: Lineage,
    /// The etag that the file's S3 object had before another writer replaced or deleted the object.
    pub old_etag: Option<String>,
    /// The object at the key now; `None`: the object is gone.
    pub new_object: Option<ForeignS3Object>,
}
