//! A client's calls, and its writes under grants.

use super::*;

/// An open file of a client.
#[derive(Clone, Debug)]
pub struct OpenFile {
    pub session: SessionId,
    pub handle: HandleId,
    pub inode: InodeId,
    pub grant: FileAccessGrant,
    pub ends: Vec<(Generation, u64)>,
}

impl World {
    pub fn create(&mut self, s: SessionId, parent: InodeId, name: &str) -> FsResult<OpenFile> {
        let op = Op::Create {
            parent,
            name: name.into(),
            mode: 0o644,
            uid: 1,
            gid: 1,
            exclusive: false,
            open: WRITE,
        };
        match self.op(s, op)? {
            OpOutcome::Opened { attr, handle, grant, .. } => {
                self.expect_known(attr.inode, &grant.layout);
                Ok(OpenFile { session: s, handle, inode: attr.inode, grant, ends: Vec::new() })
            }
            other => panic!("{other:?}"),
        }
    }
    /// Expects the content of S3 for a file that came from the bucket.
    fn expect_known(&mut self, inode: InodeId, layout: &FileLayout) {
        let found = layout.backing_object.as_ref().and_then(|b| self.bucket.objects.get(&b.key));
        let body = found.map_or(Vec::new(), |o| o.body.clone());
        self.expected.entry(inode).or_insert(body);
    }
    pub fn open(&mut self, s: SessionId, inode: InodeId, open: OpenMode) -> FsResult<OpenFile> {
        match self.op(s, Op::Open { inode, open })? {
            OpOutcome::Opened { attr, handle, grant, .. } => {
                self.expect_known(inode, &grant.layout);
                if open.truncate {
                    self.expected.insert(inode, Vec::new());
                }
                Ok(OpenFile { session: s, handle, inode: attr.inode, grant, ends: Vec::new() })
            }
            other => panic!("{other:?}"),
        }
    }
    pub fn mkdir(&mut self, s: SessionId, parent: InodeId, name: &str) -> FsResult<InodeId> {
        let op = Op::Mkdir { parent, name: name.into(), mode: 0o755, uid: 0, gid: 0 };
        match self.op(s, op)? {
            OpOutcome::Attr(a) => Ok(a.inode),
            other => panic!("{other:?}"),
        }
    }
    pub fn rename(
        &mut self,
        s: SessionId,
        from: (InodeId, &str),
        to: (InodeId, &str),
    ) -> FsResult<()> {
        let op = Op::Rename {
            parent: from.0,
            name: from.1.into(),
            new_parent: to.0,
            new_name: to.1.into(),
            flags: 0,
            caller_uid: None,
        };
        self.op(s, op).map(|_| ())
    }
    pub fn unlink(&mut self, s: SessionId, parent: InodeId, name: &str) -> FsResult<()> {
        self.op(s, Op::Unlink { parent, name: name.into(), caller_uid: None }).map(|_| ())
    }
    /// Writes under the present grant, without asking for a new one. `Err`: the node refused.
    pub fn write_once(&mut self, f: &mut OpenFile, at: u64, bytes: &[u8]) -> Result<(), ()> {
        // R26: the present primary of the group refuses grants from before its primary term.
        let group = PgId::of_stripe(f.inode, StripeIndex(0), 64);
        let since =
            self.read().cluster_map().map_err(drop)?.pgs[usize::from(group.0)].since_map_version;
        if f.grant.min_map_version < since {
            return Err(());
        }
        self.node.entry(f.inode).or_default().write(&f.grant, at, bytes)?;
        let end = at + bytes.len() as u64;
        f.ends.push((f.grant.write_generation, end));
        // A write under a grant from before a truncate counts as before it, as long as this node
        // hasn't journaled the truncate, which is answered only after every primary has.
        let truncates = self
            .read()
            .make_read_grant_for_leader(f.inode)
            .map_or(Vec::new(), |g| g.layout.truncates);
        let end = truncates
            .iter()
            .filter(|c| c.last_truncated_write_generation >= f.grant.write_generation)
            .fold(end, |e, c| e.min(c.new_size_bytes));
        if end <= at {
            return Ok(());
        }
        let content = self.expected.entry(f.inode).or_default();
        content.resize(content.len().max(end as usize), 0);
        content[at as usize..end as usize].copy_from_slice(&bytes[..(end - at) as usize]);
        Ok(())
    }
    pub fn write(&mut self, f: &mut OpenFile, at: u64, bytes: &[u8]) -> FsResult<()> {
        if self.write_once(f, at, bytes).is_ok() {
            return Ok(());
        }
        let write_end = at + bytes.len() as u64;
        match self.op(f.session, Op::Regrant { handle: f.handle, write: true, write_end })? {
            OpOutcome::Opened { grant, .. } => f.grant = grant,
            other => panic!("{other:?}"),
        }
        self.write_once(f, at, bytes).expect("a fresh grant is accepted");
        Ok(())
    }
    pub fn commit(&mut self, f: &mut OpenFile) -> FsResult<()> {
        let c = WriteCommitRequest {
            inode: f.inode,
            end_offsets_by_generation: f.ends.clone(),
            mtime: None,
            attr_changes: SetAttr::default(),
        };
        self.op(f.session, Op::Commit(c))?;
        f.ends.clear();
        Ok(())
    }
    pub fn close(&mut self, f: OpenFile) -> FsResult<()> {
        let c = WriteCommitRequest {
            inode: f.inode,
            end_offsets_by_generation: f.ends,
            mtime: None,
            attr_changes: SetAttr::default(),
        };
        let committed = self.op(f.session, Op::Commit(c));
        self.op(f.session, Op::Release { handles: vec![f.handle] })?;
        // An abandoned file has lost its handles.
        committed.map(drop).or_else(|e| if e == FsError::Stale { Ok(()) } else { Err(e) })?;
        if self.read().attr_and_is_incomplete(f.inode).is_err() {
            self.expected.remove(&f.inode);
        }
        Ok(())
    }
    pub fn truncate(&mut self, s: SessionId, inode: InodeId, size: u64) -> FsResult<()> {
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        self.op(s, Op::SetAttr { inode, set })?;
        self.expected.entry(inode).or_default().resize(size as usize, 0);
        Ok(())
    }
    pub fn link(
        &mut self,
        s: SessionId,
        inode: InodeId,
        parent: InodeId,
        name: &str,
    ) -> FsResult<Attr> {
        match self.op(s, Op::Link { inode, parent, name: name.into() })? {
            OpOutcome::Attr(a) => Ok(a),
            other => panic!("{other:?}"),
        }
    }
    /// Creates (or opens), writes and closes.
    pub fn put_file(&mut self, s: SessionId, parent: InodeId, name: &str, bytes: &[u8]) -> InodeId {
        let mut f = self.create(s, parent, name).expect("create");
        self.write(&mut f, 0, bytes).expect("write");
        let inode = f.inode;
        self.close(f).expect("close");
        inode
    }
}
