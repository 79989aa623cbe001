//! Converts between object metadata and the state machine's attributes.

use super::{headers, link_mark};
use ebb_bucket::attributes::{AGENT_ENTRY, EBB_LINK, OWN_METADATA_ENTRIES, XATTRS_ENTRY};
use ebb_bucket::{
    Attributes, Bucket, BucketConfig, EbbTag, ListedObject, METADATA_BYTES_MAX, Metadata,
    ObjectInfo, Timestamp, content_type, metadata_bytes,
};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ClusterId, InodeId};
use ebb_metaplane_protocol::flush::{ForeignObject, IngestAttrs, RareAttrs, StorePlan};
use ebb_metaplane_protocol::object::CONTENT_BOUND_HEADERS;
use ebb_metaplane_protocol::xattr::{self, Xattrs};
use ebb_metaplane_protocol::{Attr, FileKind, FsResult, Time};

/// Maximum length in bytes of a symbolic link's target.
const SYMLINK_TARGET_BYTES_MAX: u64 = 4095;
const CONTENT_TYPE: &str = ":content-type";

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

/// Returns the incomplete file attributes that can be derived from an entry of an S3 listing.
pub(crate) fn from_listed_object(config: &BucketConfig, object: &ListedObject) -> IngestAttrs {
    to_ingest_attrs(
        &config.attributes_for(&object.key, Timestamp::from(object.last_modified)),
        false,
    )
}

/// Returns the attributes of a directory that exists only as a prefix of S3 keys. S3 has no
/// modification time for a prefix, so the present time is used.
pub(crate) fn for_prefix_directory(config: &BucketConfig, complete: bool) -> IngestAttrs {
    to_ingest_attrs(
        &config.attributes_for("/", Timestamp(ebb_voter::raft::clock::now().0)),
        complete,
    )
}

fn to_ingest_attrs(a: &Attributes, is_from_head: bool) -> IngestAttrs {
    IngestAttrs {
        kind: convert_file_kind(a.kind),
        mode: a.permissions,
        uid: a.uid,
        gid: a.gid,
        mtime: Time(a.mtime.0),
        more: RareAttrs::None,
        is_from_head,
        has_foreign_metadata: false,
    }
}

/// Converts the reply to a HEAD into complete attributes. For a symbolic link or a special file,
/// also fetches the object's content, such as the link's target.
pub(crate) async fn from_object(
    bucket: &Bucket,
    key: &str,
    info: &ObjectInfo,
) -> FsResult<IngestAttrs> {
    let fallback = bucket.config().attributes_for(key, Timestamp::from(info.last_modified));
    let found = Attributes::from_metadata(key, &info.metadata, &fallback);
    let mut attrs = to_ingest_attrs(&found, true);
    attrs.has_foreign_metadata = has_foreign_metadata(key, &info.metadata);
    let mut xattrs = xattrs_of(&info.metadata);
    if attrs.kind == FileKind::File {
        let unusual = foreign_metadata_entries(&info.metadata)
            .filter(|(name, value)| !is_default_metadata_entry(key, name, value));
        headers::record_in_xattrs(unusual, info.etag.as_str(), &mut xattrs);
    }
    let mark = info.metadata.get(EBB_LINK);
    let link = mark.and_then(|mark| link_mark::check(mark, key, info.size, &found));
    let text = match info.size {
        _ if !attrs.kind.is_inline() => None,
        0 => Some(Vec::new()),
        1..=SYMLINK_TARGET_BYTES_MAX => {
            let text = bucket.get_bytes(key, Some(&info.etag), 0..info.size).await;
            Some(text.map_err(|e| super::fs_error(&e))?.to_vec())
        }
        _ => None,
    };
    let text = text.filter(|text| attrs.kind.is_valid_inline_content(text));
    if attrs.kind.is_inline() && text.is_none() {
        // The object's content is invalid for a symbolic link or a special file, so Ebbtide didn't
        // write the object. Clients see it as a regular file.
        attrs.kind = FileKind::File;
    }
    attrs.more = RareAttrs::of(text, xattrs, link);
    Ok(attrs)
}

/// Parses the extended attributes in an object's metadata. The result is empty if another program
/// wrote invalid text into that metadata entry.
fn xattrs_of(metadata: &Metadata) -> Xattrs {
    metadata.get(XATTRS_ENTRY).and_then(|text| xattr::of_text(text)).unwrap_or_default()
}

/// Returns the etag, size and file attributes of an S3 object that another program wrote.
pub(crate) async fn describe_foreign_object(
    bucket: &Bucket,
    key: &str,
    info: &ObjectInfo,
) -> FsResult<ForeignObject> {
    Ok(ForeignObject {
        etag: info.etag.as_str().to_owned(),
        size: info.size,
        attrs: from_object(bucket, key, info).await?,
    })
}

fn to_bucket_attributes(attr: &Attr) -> Attributes {
    Attributes {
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
        mtime: Timestamp(attr.mtime.0),
        atime: Timestamp(attr.atime.0),
    }
}

/// Returns the entries of an object's metadata that other programs wrote: all except Ebbtide's own.
fn foreign_metadata_entries(metadata: &Metadata) -> impl Iterator<Item = (&String, &String)> {
    let is_ours = |name: &str| OWN_METADATA_ENTRIES.contains(&name) || name.starts_with("ebb-");
    metadata.iter().filter(move |(name, _)| !is_ours(name))
}

/// Whether a metadata entry has the value that an object with this key would get by default.
fn is_default_metadata_entry(key: &str, name: &str, value: &str) -> bool {
    match name {
        CONTENT_TYPE => value.ends_with("/octet-stream") || Some(value) == content_type(key),
        // S3 reports this encryption for every object by default, so the entry needn't be kept.
        ":x-amz-server-side-encryption" => value == "AES256",
        _ => false,
    }
}

/// Whether an object's metadata differs from what Ebbtide would write. If so, a flush reads that
/// metadata again before it replaces the object.
fn has_foreign_metadata(key: &str, metadata: &Metadata) -> bool {
    EbbTag::from_metadata(metadata).is_none()
        || !foreign_metadata_entries(metadata)
            .all(|(name, value)| is_default_metadata_entry(key, name, value))
}

/// Merges Ebbtide's metadata for a new object with the entries that other programs gave the object
/// being replaced (R76). If the result exceeds S3's size limit, Ebbtide's entries are dropped. The
/// state machine has those attributes, too; only a new cluster that starts from the bucket would
/// miss them.
pub(crate) fn merge_metadata(before: &Metadata, ours: Metadata, plan: &StorePlan) -> Metadata {
    let kept = foreign_metadata_entries(before)
        .filter(|(name, _)| !plan.has_data || !CONTENT_BOUND_HEADERS.contains(&name.as_str()));
    let mut merge_metadata: Metadata =
        kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    for (name, value) in ours {
        merge_metadata.entry(name).or_insert(value);
    }
    let mut dropped = Vec::new();
    for name in OWN_METADATA_ENTRIES {
        if metadata_bytes(&merge_metadata) <= METADATA_BYTES_MAX {
            break;
        }
        dropped.extend(merge_metadata.remove(name).map(|_| name));
    }
    if !dropped.is_empty() {
        tracing::warn!(key = plan.key, ?dropped, "no room for some attributes");
    }
    merge_metadata
}

/// Builds the S3 metadata for the object that a flush plan writes: the file's attributes, and a tag
/// with the nonce that identifies this upload attempt.
pub(crate) fn metadata_of(cluster: ClusterId, secret: &ClusterKey, plan: &StorePlan) -> Metadata {
    let mut metadata = to_bucket_attributes(&plan.attr).to_metadata();
    if let Some(known) = content_type(&plan.key).filter(|_| plan.attr.kind == FileKind::File) {
        metadata.insert(CONTENT_TYPE.to_owned(), known.to_owned());
    }
    let tag = EbbTag {
        cluster: cluster.0,
        inode: plan.inode.0,
        generation: plan.generation.0,
        nonce: plan.nonce,
    };
    tag.write_to(&mut metadata);
    if let Some(version) = plan.link {
        // S3 limits the size of metadata. So the mark of a hard-linked file replaces the entry with
        // the writing program's name, which nothing reads.
        metadata.remove(AGENT_ENTRY);
        metadata.insert(EBB_LINK.to_owned(), link_mark::sign(secret, version, &plan.key));
    }
    headers::with_xattrs(metadata, plan)
}

/// The time at which S3 wrote an object, rounded down to whole seconds, as a HEAD reports it.
pub(crate) fn written_at(at: Timestamp) -> Time {
    const SECOND: i64 = 1_000_000_000;
    Time(at.0.div_euclid(SECOND).saturating_mul(SECOND))
}

/// Whether this cluster wrote the object, and for this inode.
pub(crate) fn is_object_of_inode(cluster: ClusterId, info: &ObjectInfo, inode: InodeId) -> bool {
    EbbTag::from_metadata(&info.metadata)
        .is_some_and(|tag| tag.cluster == cluster.0 && tag.inode == inode.0)
}

/// Whether this cluster wrote the object, in an upload attempt that one of `nonces` identifies.
pub(crate) fn is_object_of_attempt(cluster: ClusterId, info: &ObjectInfo, nonces: &[u128]) -> bool {
    EbbTag::from_metadata(&info.metadata)
        .is_some_and(|tag| tag.cluster == cluster.0 && nonces.contains(&tag.nonce))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::control::PutCondition;
    use ebb_dataplane_protocol::{ContentId, FileLayout, Generation, Lineage};
    use ebb_metaplane_protocol::flush::LinkVersion;
    use ebb_metaplane_protocol::xattr::{XATTRS_TEXT_BYTES_MAX, XattrMode};

    /// All entries at their longest, with some room for later versions. Some servers also count the
    /// names of the headers.
    #[test]
    fn an_objects_metadata_is_never_too_long() {
        let mut xattrs = Xattrs::new();
        let free_bytes = XATTRS_TEXT_BYTES_MAX - "user.a=".len();
        xattr::change(&mut xattrs, b"user.a", Some(&vec![b'x'; free_bytes]), XattrMode::Any)
            .expect("to the last byte");
        let attr = Attr {
            inode: InodeId(u64::MAX),
            kind: FileKind::Symlink,
            mode: 0o7777,
            uid: u32::MAX,
            gid: u32::MAX,
            nlink: 1,
            size: u64::MAX,
            atime: Time(i64::MIN),
            mtime: Time(i64::MIN),
            ctime: Time(i64::MIN),
            etag: Default::default(),
            is_implied_dir: false,
            generation: Generation(u64::MAX),
            content: ContentId(u64::MAX),
            lineage: Lineage(u64::MAX),
            dirty: true,
            xattrs: true,
            in_job: false,
            volume: Default::default(),
        };
        let plan = StorePlan {
            expires_s: None,
            inode: InodeId(u64::MAX),
            generation: Generation(u64::MAX),
            attr,
            key: "k".repeat(1_024),
            condition: PutCondition::None,
            nonce: u128::MAX,
            layout: FileLayout::default(),
            has_data: true,
            target: None,
            xattrs: xattrs.clone(),
            link: Some(LinkVersion { file: u64::MAX, content: u64::MAX, meta_version: u64::MAX }),
            has_foreign_metadata: false,
            forces_multipart: false,
        };
        let metadata = metadata_of(ClusterId(u128::MAX), &ClusterKey::new([1; 32]), &plan);
        let bytes = metadata_bytes(&metadata);
        assert!(bytes + 64 <= METADATA_BYTES_MAX, "{bytes}");
        assert!(metadata.values().all(|v| v.bytes().all(|b| b.is_ascii_graphic())));
        assert_eq!(xattrs_of(&metadata), xattrs);
    }

    #[test]
    fn malformed_metadata_of_other_tools_gives_no_attribute() {
        for bad in ["nonsense", "user.a=1,user.a=2", "user.a=\u{1F600}", &"x".repeat(100_000)] {
            let metadata = [(XATTRS_ENTRY.to_owned(), bad.to_owned())].into();
            assert_eq!(xattrs_of(&metadata), Xattrs::new());
        }
    }
}
