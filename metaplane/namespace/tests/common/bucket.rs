//! A bucket that obeys conditions.

use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_metaplane_protocol::flush::{
    AttrsFromS3Object, HardLinkTag, HardLinkedFileVersion, OptionalObjectAttrs,
};
use ebb_metaplane_protocol::xattr::Xattrs;
use ebb_metaplane_protocol::{FileKind, Query, QueryReply, UnixNanos};
use ebb_namespace::NamespaceStateMachine;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    pub etag: String,
    pub body: Vec<u8>,
    pub nonce: Option<u128>,
    pub mode: u32,
    pub kind: FileKind,
    pub mtime: UnixNanos,
    pub xattrs: Xattrs,
    /// The link tag of a file with several names, and the key that it was written for.
    pub link: Option<(HardLinkTag, String)>,
}

/// A bucket that obeys conditions.
#[derive(Clone, Debug, Default)]
pub struct Bucket {
    pub objects: BTreeMap<String, Object>,
    pub puts: u64,
    /// Contents that other programs wrote.
    pub foreign: Vec<Vec<u8>>,
}

impl Bucket {
    fn holds(&self, key: &str, condition: &PutPrecondition) -> bool {
        match (condition, self.objects.get(key)) {
            (PutPrecondition::None, _) | (PutPrecondition::IfAbsent, None) => true,
            (PutPrecondition::IfMatch(e), Some(o)) => *e == o.etag,
            _ => false,
        }
    }
    pub fn put(&mut self, key: &str, condition: &PutPrecondition, mut o: Object) -> bool {
        if !self.holds(key, condition) {
            return false;
        }
        self.puts += 1;
        // As in S3: equal content has an equal etag, except for multipart uploads ("-1").
        o.etag = format!("\"{:02x?}\"{}", o.body, o.etag);
        self.objects.insert(key.into(), o);
        true
    }
    pub fn delete(&mut self, key: &str, condition: &PutPrecondition) -> bool {
        if !self.holds(key, condition) {
            return false;
        }
        self.objects.remove(key);
        true
    }
    pub fn foreign_put(&mut self, key: &str, body: &[u8]) -> String {
        let o = Object {
            etag: String::new(),
            body: body.to_vec(),
            nonce: None,
            mode: 0o644,
            kind: FileKind::File,
            mtime: UnixNanos(5),
            xattrs: Xattrs::new(),
            link: None,
        };
        self.foreign.push(body.to_vec());
        self.put(key, &PutPrecondition::None, o);
        self.objects[key].etag.clone()
    }
}

impl super::World {
    /// The extended attributes of an inode. Checks that the inode's attributes agree.
    pub fn xattrs(&self, inode: InodeId) -> Xattrs {
        let reply = NamespaceStateMachine::answer_query(&self.kv, &Query::Xattrs(inode));
        let Ok(QueryReply::Xattrs(xattrs)) = reply else { panic!("{inode}: {reply:?}") };
        assert_eq!(self.attr(inode).has_xattrs, !xattrs.is_empty());
        xattrs
    }
}

/// The tag that a leader finds in the mark of this version.
pub fn tag_of(version: HardLinkedFileVersion) -> HardLinkTag {
    let numbers = [version.inode_id, version.content_id, version.attr_version, 0];
    HardLinkTag(numbers.map(u64::to_be_bytes).concat().try_into().expect("32 bytes"))
}

pub fn attrs_of(o: &Object) -> AttrsFromS3Object {
    AttrsFromS3Object {
        kind: o.kind,
        mode: o.mode,
        uid: 0,
        gid: 0,
        mtime: o.mtime,
        optional_attrs: OptionalObjectAttrs::new(
            o.kind.has_content_in_inode().then(|| o.body.clone()),
            o.xattrs.clone(),
            o.link.as_ref().map(|(tag, _)| *tag),
        ),
        is_from_head_request: true,
        has_foreign_metadata: false,
    }
}
