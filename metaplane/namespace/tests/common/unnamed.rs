//! Clients that make files first, and name them later (R49 to R51).

use super::{OpenFile, WRITE, World};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::batch::NewFile;
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::Purpose;
use ebb_metaplane_protocol::object::NewObject;
use ebb_metaplane_protocol::op::{CommitWrite, Delegation, Naming, Op, Publish, Replace};
use ebb_metaplane_protocol::{Attr, FsResult};

pub fn new_file(parent: InodeId, name: &str, bytes: &[u8]) -> NewFile {
    NewFile { parent, name: name.into(), mode: 0o640, uid: 3, gid: 4, body: Body(bytes.to_vec()) }
}

impl World {
    /// Makes a file with a body, and asks for the delegation of its directory.
    pub fn put(
        &mut self,
        s: SessionId,
        parent: InodeId,
        name: &str,
        bytes: &[u8],
        replace: Replace,
    ) -> FsResult<(Attr, Option<Delegation>)> {
        match self
            .op(s, Op::Put { file: new_file(parent, name, bytes), replace, delegate: true })?
        {
            OpOutcome::Published(attr, delegation) => {
                self.expected.insert(attr.inode, bytes.to_vec());
                Ok((attr, delegation))
            }
            other => panic!("{other:?}"),
        }
    }
    /// Creates a file, and asks for the delegation of its directory.
    pub fn create_for_names(
        &mut self,
        s: SessionId,
        parent: InodeId,
        name: &str,
    ) -> FsResult<(OpenFile, Option<Delegation>)> {
        let op = Op::Create {
            parent,
            name: name.into(),
            mode: 0o644,
            uid: 1,
            gid: 1,
            exclusive: false,
            open: WRITE,
            delegate: true,
        };
        match self.op(s, op)? {
            OpOutcome::Opened { attr, handle, grant, delegation, .. } => {
                self.expect_known(attr.inode, &grant.view);
                let inode = attr.inode;
                Ok((OpenFile { session: s, handle, inode, grant, ends: Vec::new() }, delegation))
            }
            other => panic!("{other:?}"),
        }
    }
    pub fn reserve(&mut self, s: SessionId, files: u32) -> FsResult<Vec<OpenFile>> {
        self.reserve_for(s, files, Purpose::Bucket)
    }
    pub fn reserve_for(
        &mut self,
        s: SessionId,
        files: u32,
        purpose: Purpose,
    ) -> FsResult<Vec<OpenFile>> {
        match self
            .op(s, Op::Reserve { files, purpose, shard: 0, dir: InodeId::ROOT, in_pool: false })?
        {
            OpOutcome::Reserved(made) => Ok(made
                .into_iter()
                .map(|(attr, handle, grant)| {
                    self.expected.insert(attr.inode, Vec::new());
                    OpenFile { session: s, handle, inode: attr.inode, grant, ends: Vec::new() }
                })
                .collect()),
            other => panic!("{other:?}"),
        }
    }
    /// Names a reserved file in a delegated directory, and commits its writes.
    pub fn publish(&mut self, f: &mut OpenFile, parent: InodeId, name: &str) -> FsResult<Attr> {
        self.name(f, parent, name, Naming::Delegated, None).map(|(attr, _)| attr)
    }
    /// The same in any directory, and over an existing file if `replace` allows it.
    pub fn add(
        &mut self,
        f: &mut OpenFile,
        parent: InodeId,
        name: &str,
        replace: Replace,
    ) -> FsResult<(Attr, Option<Delegation>)> {
        self.name(f, parent, name, Naming::Added { replace, delegate: true }, None)
    }
    /// The same for a PUT of the gateway.
    pub fn put_object(
        &mut self,
        f: &mut OpenFile,
        parent: InodeId,
        name: &str,
        object: NewObject,
    ) -> FsResult<Attr> {
        let how = Naming::Added { replace: Replace::Any, delegate: false };
        self.name(f, parent, name, how, Some(Box::new(object))).map(|(attr, _)| attr)
    }
    fn name(
        &mut self,
        f: &mut OpenFile,
        parent: InodeId,
        name: &str,
        how: Naming,
        object: Option<Box<NewObject>>,
    ) -> FsResult<(Attr, Option<Delegation>)> {
        let publish = Publish {
            how,
            handle: f.handle,
            parent,
            name: name.into(),
            mode: 0o640,
            uid: 3,
            gid: 4,
            object,
            commit: CommitWrite {
                inode: f.inode,
                ends: f.ends.clone(),
                mtime: None,
                set: SetAttr::default(),
            },
        };
        match self.op(f.session, Op::Publish(publish))? {
            OpOutcome::Published(attr, delegation) => {
                f.ends.clear();
                Ok((attr, delegation))
            }
            other => panic!("{other:?}"),
        }
    }
}
