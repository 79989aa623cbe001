//! Files that appear with all their bytes: a small one by a put, which has its body (PROTOCOL
//! R142), and any other by a name for a reserved file (R50).
//!
//! A reserved file is an unlinked one that never had a name, open and dirty from the start (I2).
//! When its session ends, it is fenced and removed like any other.

use crate::Reader;
use crate::body::weight_of;
use crate::directory::check_name;
use crate::handle::Handle;
use crate::inode::{Inode, Loaded};
use crate::tables::Ctx;
use ebb_dataplane_protocol::{Body, GrantMode, InodeId, SessionId};
use ebb_metaplane_protocol::batch::NewFile;
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::Purpose;
use ebb_metaplane_protocol::object::HEADERS;
use ebb_metaplane_protocol::op::{Name, Publish, Replace};
use ebb_metaplane_protocol::xattr::{self, XattrMode};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, Time};

impl Reader<'_> {
    /// Checks whether a reserved file may get a name in any directory. Returns the
    /// inode that it replaces.
    fn check_added(&self, dir: &Inode, p: &Publish, file: &Loaded) -> FsResult<Option<Loaded>> {
        // A reserved file is in a directory's pool only if it was made for that directory.
        if self.policy(dir)?.is_some_and(|copies| copies.pool() != Some(file.id.pool())) {
            return Err(FsError::CrossDevice);
        }
        self.refuse_in_shutdown()?;
        self.check_quota_naming(file, dir)?;
        self.check_replacing(dir, &p.name, p.replace)
    }

    /// Checks whether a new file may get a name. Returns the inode that it replaces.
    pub(crate) fn check_replacing(
        &self,
        dir: &Inode,
        name: &[u8],
        replace: Replace,
    ) -> FsResult<Option<Loaded>> {
        self.refuse_in_shutdown()?;
        let Some(old) = self.holder(dir.id, name)? else {
            if let Replace::Version(..) = replace {
                return Err(FsError::NotFound);
            }
            return self.check_free_name(dir, name, false).map(|()| None);
        };
        let n = self.inode(old)?;
        // A further name of a file has an inode of its own, which no client sees.
        let shown = || self.existing(dir.id, name).map(|file| (file.id, file.ctime));
        match replace {
            Replace::Any => {}
            Replace::Version(inode, ctime) if shown()? == (inode, ctime) => {}
            Replace::Nothing | Replace::Version(..) => return Err(FsError::Exists),
        }
        self.check_replaced(false, &n)?;
        Ok(Some(n))
    }
}

impl Ctx<'_> {
    /// Makes a file with its body, in any directory.
    pub(crate) fn put_file(&mut self, file: &NewFile, replace: Replace) -> FsResult<OpOutcome> {
        let NewFile { parent, name, mode, uid, gid, body } = file;
        check_name(*parent, name)?;
        if body.0.len() > Body::BYTES_MAX {
            return Err(FsError::TooLarge);
        }
        let (r, weight) = (self.read(), weight_of(body.0.len()));
        let dir = r.dir_inode(*parent)?;
        let replaced = r.check_replacing(&dir, name, replace)?;
        r.check_quota(&dir, 0, body.0.len() as u64)?;
        r.check_room_for_bodies(weight, dir.is_in_job())?;
        let s3_key = replaced.as_ref().map(|old| r.target_key(old)).transpose()?.flatten();
        let mut n = self.new_inode(*parent, name, FileKind::File, (*mode, *uid, *gid))?;
        self.give_body(&mut n, body);
        let attr = n.attr();
        self.place(n)?;
        if let Some(old) = replaced {
            self.drop_name(old.id, s3_key.as_deref())?;
        }
        Ok(OpOutcome::Attr(attr))
    }

    /// Makes a file without a name for a directory, opened for writing.
    pub(crate) fn reserve_file(
        &mut self,
        session: SessionId,
        purpose: Purpose,
        dir: InodeId,
    ) -> FsResult<OpOutcome> {
        self.read().refuse_in_shutdown()?;
        self.read().check_handle_room(session)?;
        let dir = self.read().dir_inode(dir)?;
        self.read().check_quota(&dir, 0, 1)?;
        let pool = match self.read().policy(&dir)? {
            Some(_) => self.pool_for(dir.id, FileKind::File)?,
            None => self.maps().memory_pool_if(purpose == Purpose::JobInMemory)?,
        };
        let id = self.new_inode_id_in(pool, InodeId::ROOT, FileKind::File)?;
        let mut n = Inode::new(id, FileKind::File, (InodeId::ROOT, b""), (0, 0, 0), self.now);
        (n.nlink, n.volume) = (0, self.read().volume_of(&dir)?);
        n.set_in_job(purpose != Purpose::Bucket);
        n.grant_write(0, self.now)?;
        let grant = self.read().make_grant(&n, session, GrantMode::Write)?;
        let (attr, lineage) = (n.attr(), n.view.lineage);
        self.save(Loaded::created(n))?;
        let handle = self.open_handle(&Handle { session, inode: id, lineage, write: true })?;
        Ok(OpOutcome::Opened { attr, handle, grant, created: true })
    }

    /// Names a reserved file, and commits its writes.
    pub(crate) fn publish(&mut self, session: SessionId, p: &Publish) -> FsResult<OpOutcome> {
        let h = self.read().handle(session, p.handle)?.ok_or(FsError::Stale)?;
        let mut n = self.read().file_inode(h.inode)?;
        let dir = match self.read().dir_inode(p.parent) {
            // The file is still good, and the gateway makes the directory again (R127).
            Err(FsError::Stale) if p.object.is_some() => return Err(FsError::NotFound),
            dir => dir?,
        };
        if p.commit.inode != h.inode {
            return Err(FsError::Stale);
        }
        // A file that had a name before has state at that name's key.
        if n.nlink > 0 || !n.name.is_empty() {
            return Err(FsError::Invalid("the file has, or had, a name".into()));
        }
        check_name(p.parent, &p.name)?;
        if dir.nlink == 0 {
            return Err(FsError::NotFound);
        }
        self.read().check_job_is_open(&dir)?;
        self.read().check_border(&n, &dir)?;
        if n.is_in_job() && !dir.is_in_job() {
            return Err(FsError::CrossDevice);
        }
        self.read().check_key_length(p.parent, p.name.len())?;
        let (mode, uid, gid) = dir.owner_below(FileKind::File, (p.mode, p.uid, p.gid));
        n.set_mode(mode);
        (n.uid, n.gid) = (uid, gid);
        (n.atime, n.mtime) = (self.now, self.now);
        n.merge_commit(&p.commit, self.now)?;
        let mut xattrs = Vec::new();
        if let Some(headers) = p.object.as_ref().and_then(|object| object.headers.as_deref()) {
            xattr::change(&mut xattrs, HEADERS, Some(headers), XattrMode::Any)?;
        }
        let replaced = self.read().check_added(&dir, p, &n)?;
        // That was the last check; from here on the state changes.
        let at = p.commit.mtime.unwrap_or(self.now);
        let s3_key = match &replaced {
            Some(old) => self.read().target_key(old)?,
            None => None,
        };
        if let Some(object) = &p.object {
            n.etag = object.etag;
            self.put_xattrs(&mut n, &xattrs);
        }
        let attr = self.name_file(n, (p.parent, p.name.clone()), at, p.object.is_some())?;
        if let Some(old) = replaced {
            self.drop_name(old.id, s3_key.as_deref())?;
        }
        Ok(OpOutcome::Attr(attr))
    }

    /// Gives its first name to a file; the client made the change `at` that time. The caller has
    /// checked both. `is_object`: the directory doesn't become dirty.
    pub(crate) fn name_file(
        &mut self,
        mut n: Loaded,
        (parent, name): (InodeId, Name),
        at: Time,
        is_object: bool,
    ) -> FsResult<Attr> {
        (n.parent, n.name, n.nlink) = (parent, name.clone(), 1);
        n.volume = self.read().stamp_for(&n)?;
        let in_job = self.read().belongs_to_job(&n)?;
        n.set_in_job(in_job);
        n.changed_at(at, self.now);
        n.dirty_since = self.now;
        let (id, attr, backed) = (n.id, n.attr(), n.view.backing.is_some());
        self.save(n)?;
        self.put_entry(parent, &name, id);
        match is_object {
            true => self.touch_dir_only(parent, 0)?,
            false => self.touch_dir(parent, 0)?,
        }
        self.note_depth(parent, name.len())?;
        if backed {
            // The file was stored already, when its node was drained: the object moves to the
            // name's key.
            let s3_key = self.read().key_in(&self.read().prefix_of(parent)?, &name, false)?;
            self.reconsider(&s3_key)?;
        }
        Ok(attr)
    }
}
