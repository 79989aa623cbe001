//! Puts, batches, and files that get their names later (R49, R50, R142, R143).

use super::{OpenFile, World};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::batch::{
    BatchOutcome, ChangeBatch, DELEGATED_ENTRIES_PER_BATCH_MAX, DelegatedChange,
    DelegatedChangeKind, DelegatedInodeAttrs, DelegationRequest,
};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::object::GatewayPutMetadata;
use ebb_metaplane_protocol::op::{
    AtomicFilePublishRequest, FileReplaceCondition, NewFileContentSource, Op, WriteCommitRequest,
};
use ebb_metaplane_protocol::staging::StagedWrite;
use ebb_metaplane_protocol::{Attr, FileKind, FsResult, UnixNanos};

fn publishing(
    parent_dir: InodeId,
    name: &str,
    replace_condition: FileReplaceCondition,
    content_source: NewFileContentSource,
) -> Op {
    Op::Publish(AtomicFilePublishRequest {
        replace_condition,
        parent_dir,
        name: name.into(),
        mode: 0o640,
        uid: 3,
        gid: 4,
        content_source,
    })
}

/// A batch that asks for `dirs`.
pub fn batch(batch_number: u64, changes: Vec<DelegatedChange>, dirs: &[InodeId]) -> ChangeBatch {
    let delegation_request = DelegationRequest {
        dirs: dirs.to_vec(),
        includes_subdirs: false,
        total_dir_entries_max: DELEGATED_ENTRIES_PER_BATCH_MAX,
    };
    ChangeBatch { batch_number, changes, delegation_request, ..ChangeBatch::default() }
}

/// The change that makes a file.
pub fn making(
    number: u64,
    dir: InodeId,
    name: &str,
    inline_data: Option<&[u8]>,
) -> DelegatedChange {
    let (stat, inline_data) = (
        DelegatedInodeAttrs { mode: 0o640, ..DelegatedInodeAttrs::default() },
        inline_data.map(|b| InlineData(b.to_vec())),
    );
    let act = DelegatedChangeKind::Make {
        name: name.into(),
        at: UnixNanos(1),
        kind: FileKind::File,
        stat,
        inline_data,
    };
    DelegatedChange {
        dir,
        inode: InodeId(number).with_pg_pool_and_shard_bits(dir.pg_pool_and_shard_bits()),
        kind: act,
    }
}

impl World {
    /// Makes a file with inline data.
    pub fn put(
        &mut self,
        s: SessionId,
        parent: InodeId,
        name: &str,
        bytes: &[u8],
        replace: FileReplaceCondition,
    ) -> FsResult<Attr> {
        match self.op(
            s,
            publishing(
                parent,
                name,
                replace,
                NewFileContentSource::InlineData(InlineData(bytes.to_vec())),
            ),
        )? {
            OpOutcome::Attr(attr) => {
                self.expected.insert(attr.inode, bytes.to_vec());
                Ok(attr)
            }
            other => panic!("{other:?}"),
        }
    }
    pub fn batch(
        &mut self,
        s: SessionId,
        changes: Vec<DelegatedChange>,
        dirs: &[InodeId],
    ) -> BatchOutcome {
        match self.op(s, Op::Batch(batch(self.log.len() as u64, changes, dirs))) {
            Ok(OpOutcome::Applied(applied)) => applied,
            other => panic!("{other:?}"),
        }
    }
    /// Stages the files that `batch` commits, and writes those that get a grant.
    pub fn stage_and_write(
        &mut self,
        s: SessionId,
        batch: &ChangeBatch,
        bytes_of: impl Fn(InodeId) -> Vec<u8>,
    ) -> FsResult<Vec<StagedWrite>> {
        let request = batch.stage_request();
        let OpOutcome::Staged(grants) = self.op(s, Op::Stage(request.clone()))? else { panic!() };
        let mut written = Vec::new();
        for (file, grant) in request.files.iter().zip(grants) {
            let Some(grant) = grant else { continue };
            let on_node = self.node.entry(grant.inode).or_default();
            on_node.write(&grant, 0, &bytes_of(file.inode)).expect("the grant is new");
            written.push(StagedWrite { inode: grant.inode, generation: grant.write_generation });
        }
        Ok(written)
    }
    /// Whether the session gets the directory.
    pub fn delegate(&mut self, s: SessionId, dir: InodeId) -> bool {
        self.batch(s, Vec::new(), &[dir]).delegated_dirs == [dir]
    }
    /// Whether a batch with this change is taken.
    pub fn queue(&mut self, s: SessionId, change: DelegatedChange) -> bool {
        self.batch(s, vec![change], &[]).dirs_with_dropped_changes.is_empty()
    }
    pub fn give_back(&mut self, s: SessionId, dir: InodeId) {
        assert!(self.queue(s, DelegatedChange::new_delegation_return(dir)));
    }
    /// Makes a file by a batch. `None`: it was dropped.
    pub fn make(
        &mut self,
        s: SessionId,
        dir: InodeId,
        name: &str,
        inline_data: Option<&[u8]>,
    ) -> Option<InodeId> {
        let change =
            making(self.batch(s, Vec::new(), &[]).reserved_inodes.first()?, dir, name, inline_data);
        let inode = change.inode;
        self.queue(s, change).then_some(())?;
        self.expected.insert(inode, inline_data.unwrap_or_default().to_vec());
        Some(inode)
    }
    /// Whether a file that was made without inline data gets these bytes.
    pub fn fill(&mut self, s: SessionId, dir: InodeId, inode: InodeId, bytes: &[u8]) -> bool {
        let stat = DelegatedInodeAttrs {
            mode: 0o600,
            ctime: UnixNanos(self.now),
            ..DelegatedInodeAttrs::default()
        };
        let kind = DelegatedChangeKind::Set {
            lineage: Lineage(1),
            stat,
            inline_data: Some(InlineData(bytes.to_vec())),
        };
        let is_taken = self.queue(s, DelegatedChange { dir, inode, kind });
        if is_taken {
            assert_eq!(self.expected.insert(inode, bytes.to_vec()), Some(vec![]), "it hides bytes");
        }
        is_taken
    }
    pub fn reserve(&mut self, s: SessionId) -> FsResult<OpenFile> {
        self.reserve_for(s, TmpfileTargetDirKind::Bucket)
    }
    pub fn reserve_for(
        &mut self,
        s: SessionId,
        purpose: TmpfileTargetDirKind,
    ) -> FsResult<OpenFile> {
        match self.op(s, Op::CreateTmpfile { purpose, shard: 0, dir: InodeId::ROOT })? {
            OpOutcome::Opened { attr, handle, grant, .. } => {
                self.expected.insert(attr.inode, Vec::new());
                Ok(OpenFile { session: s, handle, inode: attr.inode, grant, ends: Vec::new() })
            }
            other => panic!("{other:?}"),
        }
    }
    /// Gives a reserved file a new name, and commits its writes.
    pub fn publish(&mut self, f: &mut OpenFile, parent: InodeId, name: &str) -> FsResult<Attr> {
        self.add(f, parent, name, FileReplaceCondition::Nothing)
    }
    /// The same over an existing file, if `replace` allows it.
    pub fn add(
        &mut self,
        f: &mut OpenFile,
        parent: InodeId,
        name: &str,
        replace: FileReplaceCondition,
    ) -> FsResult<Attr> {
        self.name(f, parent, name, replace, None)
    }
    /// The same for a PUT of the gateway.
    pub fn put_object(
        &mut self,
        f: &mut OpenFile,
        parent: InodeId,
        name: &str,
        object: GatewayPutMetadata,
    ) -> FsResult<Attr> {
        self.name(f, parent, name, FileReplaceCondition::Any, Some(Box::new(object)))
    }
    fn name(
        &mut self,
        f: &mut OpenFile,
        parent: InodeId,
        name: &str,
        replace: FileReplaceCondition,
        object: Option<Box<GatewayPutMetadata>>,
    ) -> FsResult<Attr> {
        let source = NewFileContentSource::Reserved {
            handle: f.handle,
            object,
            commit: WriteCommitRequest {
                inode: f.inode,
                end_offsets_by_generation: f.ends.clone(),
                mtime: None,
                attr_changes: SetAttr::default(),
            },
        };
        match self.op(f.session, publishing(parent, name, replace, source))? {
            OpOutcome::Attr(attr) => {
                f.ends.clear();
                Ok(attr)
            }
            other => panic!("{other:?}"),
        }
    }
}
