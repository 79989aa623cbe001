//! Converts between object metadata and the state machine's attributes.

use super::{fs_error, headers, link_mark, policy_signature};
use ebb_bucket::attributes::{
    EBBTIDE_METADATA_KEYS, HARD_LINK_METADATA_KEY, USER_AGENT_METADATA_KEY, XATTRS_METADATA_KEY,
};
use ebb_bucket::{
    Bucket, BucketConfig, CONTENT_MD5_HEADER, ListedObject, Metadata, ObjectInfo, ObjectWriterTag,
    PosixAttributes, SSE_HEADER, TimestampNanos, content_type, foreign_attributes,
};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, InodeId};
use ebb_metaplane_protocol::flush::{AttrsFromS3Object, ObjectUploadPlan, OptionalObjectAttrs};
use ebb_metaplane_protocol::object::{CONTENT_DEPENDENT_HEADERS, OBJECT_SETTINGS_XATTR};
use ebb_metaplane_protocol::xattr::{self, Xattrs};
use ebb_metaplane_protocol::{Attr, FileKind, FsResult, UnixNanos};

/// Maximum length in bytes of a symbolic link's target.
pub(crate) const SYMLINK_TARGET_BYTES_MAX: u64 = 4095;
const CONTENT_TYPE_METADATA_KEY: &str = ":content-type";

fn convert_file_kind(kind: ebb_bucket::FileKind) -> FileKind {
    match kind {
        ebb_bucket::FileKind::File => FileKind::File,
        ebb_bucket::FileKind::Directory => FileKind::Directory,
        ebb_bucket::FileKind::Symlink => FileKind::Symlink,
        ebb_bucket::FileKind::Fifo => FileKind::Fifo,
        ebb_bucket::FileKind::Socket => FileKind::Socket,
        ebb_bucket::FileKind::CharDevice => FileKind::CharDevice,
        ebb_bucket::FileKind::BlockDevice => FileKind::BlockDevice,
    }
}

/// Returns provisional file attributes for an entry of an S3 listing. A listing has no object
/// metadata, so mode and owner are the configured defaults, and the mtime is the time of the
/// upload.
pub(crate) fn attrs_from_listed_object(
    config: &BucketConfig,
    object: &ListedObject,
) -> AttrsFromS3Object {
    to_imported_attrs(
        &config.default_attributes_for(&object.key, TimestampNanos::from(object.last_modified)),
        false,
    )
}

pub(super) fn time_of_listed_object(object: &ListedObject) -> UnixNanos {
    UnixNanos(TimestampNanos::from(object.last_modified).0)
}

/// Returns the attributes of a directory that exists only as a prefix of S3 keys. S3 has no
/// modification time for a prefix. The present time stands in for that of its first key.
pub(crate) fn default_attrs_for_prefix_dir(
    config: &BucketConfig,
    is_from_head: bool,
) -> AttrsFromS3Object {
    to_imported_attrs(
        &config.default_attributes_for("/", TimestampNanos(ebb_voter::raft::clock::now().0)),
        is_from_head,
    )
}

fn to_imported_attrs(a: &PosixAttributes, is_from_head_request: bool) -> AttrsFromS3Object {
    AttrsFromS3Object {
        kind: convert_file_kind(a.kind),
        mode: a.permissions,
        uid: a.uid,
        gid: a.gid,
        mtime: UnixNanos(a.mtime.0),
        optional_attrs: OptionalObjectAttrs::None,
        is_from_head_request,
        has_foreign_metadata: false,
    }
}

/// Converts the reply to a HEAD into complete attributes. For a symbolic link or a special file,
/// also fetches the object's content, such as the link's target. The reply must have passed
/// [`policy_signature::drop_unsigned_policies`].
pub async fn attrs_from_head_reply(
    bucket: &Bucket,
    key: &str,
    info: &ObjectInfo,
) -> FsResult<AttrsFromS3Object> {
    let fallback =
        bucket.config().default_attributes_for(key, TimestampNanos::from(info.last_modified));
    let found = PosixAttributes::from_metadata(key, &info.metadata, &fallback);
    let mut attrs = to_imported_attrs(&found, true);
    attrs.has_foreign_metadata = has_foreign_s3_metadata(key, &info.metadata);
    let mut xattrs = xattrs_of(&info.metadata);
    xattrs.retain(|(name, _)| name != OBJECT_SETTINGS_XATTR);
    if attrs.kind == FileKind::File {
        let unusual = foreign_s3_metadata_entries(&info.metadata)
            .filter(|(name, value)| !is_default_s3_header_for_object(key, name, value));
        headers::import_headers_into_xattrs(unusual, info.etag.as_str(), &mut xattrs);
        headers::import_kms_encryption(&info.metadata, info.etag.as_str(), &mut xattrs);
    }
    let mark = info.metadata.get(HARD_LINK_METADATA_KEY);
    let link = mark
        .and_then(|mark| link_mark::tag_in_bucket(bucket.config(), mark, key, info.size, &found));
    let target = foreign_attributes::symlink_target(&info.metadata)
        .filter(|target| target.len() as u64 <= SYMLINK_TARGET_BYTES_MAX);
    let text = match info.size {
        _ if !attrs.kind.has_content_in_inode() => None,
        _ if attrs.kind == FileKind::Symlink && target.is_some() => target.map(Vec::from),
        0 => Some(Vec::new()),
        1..=SYMLINK_TARGET_BYTES_MAX => {
            let text = bucket.get_bytes(key, Some(&info.etag), 0..info.size).await;
            Some(text.map_err(fs_error)?.to_vec())
        }
        _ => None,
    };
    let text = text.filter(|text| attrs.kind.is_valid_content_for_kind(text));
    if attrs.kind.has_content_in_inode() && text.is_none() {
        // The object's content is invalid for a symbolic link or a special file, so Ebbtide didn't
        // write the object. Clients see it as a regular file.
        attrs.kind = FileKind::File;
        // A link's usual mode would open the file to all.
        if attrs.mode == 0o777 {
            attrs.mode = fallback.permissions;
        }
    }
    attrs.optional_attrs = OptionalObjectAttrs::new(text, xattrs, link);
    Ok(attrs)
}

/// Parses the extended attributes in an object's metadata. The result is empty if another program
/// wrote invalid text into that metadata entry.
fn xattrs_of(metadata: &Metadata) -> Xattrs {
    metadata
        .get(XATTRS_METADATA_KEY)
        .and_then(|text| xattr::decode_xattrs(text))
        .unwrap_or_default()
}

fn to_bucket_attributes(attr: &Attr) -> PosixAttributes {
    PosixAttributes {
        kind: match attr.kind {
            FileKind::File | FileKind::HardLink => ebb_bucket::FileKind::File,
            FileKind::Directory => ebb_bucket::FileKind::Directory,
            FileKind::Symlink => ebb_bucket::FileKind::Symlink,
            FileKind::Fifo => ebb_bucket::FileKind::Fifo,
            FileKind::Socket => ebb_bucket::FileKind::Socket,
            FileKind::CharDevice => ebb_bucket::FileKind::CharDevice,
            FileKind::BlockDevice => ebb_bucket::FileKind::BlockDevice,
        },
        permissions: attr.mode,
        uid: attr.uid,
        gid: attr.gid,
        mtime: TimestampNanos(attr.mtime.0),
        atime: TimestampNanos(attr.atime.0),
    }
}

/// Returns the entries of an object's metadata that other programs wrote: all except Ebbtide's own.
pub(super) fn foreign_s3_metadata_entries(
    metadata: &Metadata,
) -> impl Iterator<Item = (&String, &String)> {
    let is_ours = |name: &str| EBBTIDE_METADATA_KEYS.contains(&name) || name.starts_with("ebb-");
    metadata.iter().filter(move |(name, _)| !is_ours(name))
}

/// Whether a metadata entry has the value that an object with this key would get by default.
fn is_default_s3_header_for_object(key: &str, name: &str, value: &str) -> bool {
    match name {
        CONTENT_TYPE_METADATA_KEY => {
            value.ends_with("/octet-stream") || Some(value) == content_type(key)
        }
        // AWS reports `AES256` for each object without a KMS key.
        SSE_HEADER => value == "AES256",
        _ => false,
    }
}

/// Whether an object's metadata differs from what Ebbtide would write. If so, a flush fetches the
/// metadata before it replaces the object, in order to keep the entries that other programs have
/// set.
fn has_foreign_s3_metadata(key: &str, metadata: &Metadata) -> bool {
    ObjectWriterTag::from_metadata(metadata).is_none()
        || !foreign_s3_metadata_entries(metadata)
            .all(|(name, value)| is_default_s3_header_for_object(key, name, value))
}

/// Whether a file's upload has other bytes than its existing object. A file that was emptied has no
/// changed data.
pub(crate) fn has_new_content(plan: &ObjectUploadPlan) -> bool {
    let base = plan.layout_before_flush.backing_object.as_ref();
    let has_other_size = base.is_none_or(|base| base.length != plan.attr.size);
    plan.has_changed_data || plan.attr.kind == FileKind::File && has_other_size
}

/// Returns the metadata for an object that replaces an older one: Ebbtide's entries `ours`, plus
/// the entries in `before` that other programs have set (R76). If the file's data has changed,
/// leaves out the old headers that depend on the content. Other tools' entries for the mode, the
/// owner and the mtime get the new values (R269).
pub(crate) fn merge_with_foreign_s3_metadata(
    before: &Metadata,
    ours: Metadata,
    plan: &ObjectUploadPlan,
) -> Metadata {
    let kept = foreign_s3_metadata_entries(before).filter(|(name, _)| {
        let depends_on_content =
            CONTENT_DEPENDENT_HEADERS.contains(&name.as_str()) || *name == CONTENT_MD5_HEADER;
        !(depends_on_content && has_new_content(plan))
    });
    let mut merged: Metadata = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    let attributes = to_bucket_attributes(&plan.attr);
    merged.extend(foreign_attributes::updated_entries(&plan.key, before, &attributes));
    for (name, value) in ours {
        merged.entry(name).or_insert(value);
    }
    merged
}

/// Builds the S3 user metadata for the upload of a file: the file's attributes, and an entry that
/// names the cluster and the S3 request that wrote the object.
pub(crate) fn s3_metadata_for_upload(
    cluster: ClusterId,
    secret: &ClusterKey,
    plan: &ObjectUploadPlan,
) -> Metadata {
    let mut metadata = to_bucket_attributes(&plan.attr).to_metadata();
    if let Some(known) = content_type(&plan.key).filter(|_| plan.attr.kind == FileKind::File) {
        metadata.insert(CONTENT_TYPE_METADATA_KEY.to_owned(), known.to_owned());
    }
    let tag = ObjectWriterTag {
        cluster: cluster.0,
        inode: plan.inode.0,
        generation: plan.write_generation.0,
        nonce: plan.request_nonce,
    };
    tag.write_to_metadata(&mut metadata);
    if let Some(version) = plan.hard_link_version {
        // Each name of a hard-linked file has its own S3 object. Add a signed entry by which these
        // objects are recognised as one file. S3 limits the size of metadata, so make room by
        // removing the user agent entry, which nothing reads.
        metadata.remove(USER_AGENT_METADATA_KEY);
        metadata.insert(
            HARD_LINK_METADATA_KEY.to_owned(),
            link_mark::make_hard_link_signature(secret, version, &plan.key),
        );
    }
    let mut metadata = headers::add_xattrs_to_s3_metadata(metadata, plan);
    policy_signature::sign_policies(secret, &plan.key, &mut metadata);
    metadata
}

/// Rounds an S3 object's modification time down to whole seconds. A HEAD reply has only that
/// precision, while a listing may have more.
pub(crate) fn round_down_to_whole_seconds(at: TimestampNanos) -> UnixNanos {
    const NANOS_PER_SECOND: i64 = 1_000_000_000;
    UnixNanos(at.0.div_euclid(NANOS_PER_SECOND).saturating_mul(NANOS_PER_SECOND))
}

/// Whether this cluster wrote the object, and for this inode.
pub(crate) fn is_object_of_inode(cluster: ClusterId, info: &ObjectInfo, inode: InodeId) -> bool {
    ObjectWriterTag::from_metadata(&info.metadata)
        .is_some_and(|tag| tag.cluster == cluster.0 && tag.inode == inode.0)
}

/// Whether this cluster wrote the object, in an upload attempt that one of `nonces` identifies.
pub(crate) fn is_object_with_request_nonce(
    cluster: ClusterId,
    info: &ObjectInfo,
    nonces: &[u128],
) -> bool {
    ObjectWriterTag::from_metadata(&info.metadata)
        .is_some_and(|tag| tag.cluster == cluster.0 && nonces.contains(&tag.nonce))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::control::PutPrecondition;
    use ebb_dataplane_protocol::{ContentId, FileLayout, Generation, Lineage};
    use ebb_metaplane_protocol::flush::HardLinkedFileVersion;
    use ebb_metaplane_protocol::xattr::{ENCODED_XATTRS_BYTES_MAX, SetXattrCondition};

    /// All entries at their longest, with some room for later versions. Some servers also count the
    /// names of the headers.
    #[test]
    fn an_objects_metadata_is_never_too_long() {
        let mut xattrs = Xattrs::new();
        let free_bytes = ENCODED_XATTRS_BYTES_MAX - "user.a=".len();
        xattr::set_or_remove_xattr(
            &mut xattrs,
            b"user.a",
            Some(&vec![b'x'; free_bytes]),
            SetXattrCondition::Any,
        )
        .expect("to the last byte");
        let attr = Attr {
            inode: InodeId(u64::MAX),
            kind: FileKind::Symlink,
            mode: 0o7777,
            uid: u32::MAX,
            gid: u32::MAX,
            nlink: 1,
            size: u64::MAX,
            atime: UnixNanos(i64::MIN),
            mtime: UnixNanos(i64::MIN),
            ctime: UnixNanos(i64::MIN),
            etag: Default::default(),
            is_dir_without_s3_marker: false,
            write_generation: Generation(u64::MAX),
            content_id: ContentId(u64::MAX),
            object_lineage: Lineage(u64::MAX),
            is_dirty: true,
            has_xattrs: true,
            has_gaps: false,
            is_in_job_dir: false,
            volume: Default::default(),
        };
        let plan = ObjectUploadPlan {
            put_signature_expires_at_unix_s: None,
            inode: InodeId(u64::MAX),
            write_generation: Generation(u64::MAX),
            attr,
            key: "k".repeat(1_024),
            precondition: PutPrecondition::None,
            request_nonce: u128::MAX,
            layout_before_flush: FileLayout::default(),
            has_changed_data: true,
            inline_body: None,
            xattrs: xattrs.clone(),
            hard_link_version: Some(HardLinkedFileVersion {
                inode_id: u64::MAX,
                content_id: u64::MAX,
                attr_version: u64::MAX,
            }),
            has_foreign_metadata: false,
            forces_multipart: false,
        };
        let metadata =
            s3_metadata_for_upload(ClusterId(u128::MAX), &ClusterKey::new([1; 32]), &plan);
        let bytes = ebb_bucket::metadata_bytes(&metadata);
        assert!(bytes + 64 <= ebb_bucket::METADATA_BYTES_MAX, "{bytes}");
        assert!(metadata.values().all(|v| v.bytes().all(|b| b.is_ascii_graphic())));
        assert_eq!(xattrs_of(&metadata), xattrs);
    }

    #[test]
    fn malformed_metadata_of_other_tools_gives_no_attribute() {
        for bad in ["nonsense", "user.a=1,user.a=2", "user.a=\u{1F600}", &"x".repeat(100_000)] {
            let metadata = [(XATTRS_METADATA_KEY.to_owned(), bad.to_owned())].into();
            assert_eq!(xattrs_of(&metadata), Xattrs::new());
        }
    }
}
