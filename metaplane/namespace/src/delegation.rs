//! Delegated directories, and files without a name (PROTOCOL R49 to R51). With them a client
//! answers a create by itself, and reports it with the close.
//!
//! A delegation is in the log, and depends on no clock. It ends when its session returns it, or
//! ends. Until then no other session's operation uses a name in the directory. A reserved file is
//! an unlinked one that never had a name, open and dirty from the start (I2). When its session
//! ends, it is fenced and removed like any other. The leader ([`ebb_metaplane_protocol::own`]) and
//! the client decide when a delegation is returned.

use crate::Reader;
use crate::directory::check_name;
use crate::handle::Handle;
use crate::inode::{Inode, Loaded};
use crate::limits::{HANDLES_PER_SESSION_MAX, KEY_BYTES_MAX};
use crate::tables::Ctx;
use ebb_dataplane_protocol::{GrantMode, InodeId, NAME_BYTES_MAX, SessionId};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::job::Purpose;
use ebb_metaplane_protocol::object::HEADERS;
use ebb_metaplane_protocol::op::{
    Delegation, Name, Naming, Publish, RESERVED_MAX, RETURNS_MAX, Replace,
};
use ebb_metaplane_protocol::xattr::{self, XattrMode};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, Time};

/// A token's session with so many remembered replies reserves one file at a time (R122).
const UNANSWERED_MAX: u64 = 32;

impl Reader<'_> {
    /// The session that has the delegation of a directory, if it isn't `session`.
    pub fn delegated_to_another(
        &self,
        dir: InodeId,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        match self.find_inode(dir)? {
            Some(n) => self.holder_besides(&n, session),
            None => Ok(None),
        }
    }

    /// The holder and the stamp of a directory's last delegation. That session may have ended.
    pub fn delegation(&self, dir: InodeId) -> FsResult<Option<(SessionId, u64)>> {
        Ok(self.find_inode(dir)?.and_then(|n| n.dir.as_ref()?.delegation))
    }

    /// The holder and the stamp of a directory's delegation, if a token's session has it.
    pub fn delegation_of_token(&self, dir: InodeId) -> FsResult<Option<(SessionId, u64)>> {
        let Some((session, stamp)) = self.delegation(dir)? else { return Ok(None) };
        Ok(self.holder_of(session)?.map(|_| (session, stamp)))
    }

    pub(crate) fn holder_besides(
        &self,
        dir: &Inode,
        session: SessionId,
    ) -> FsResult<Option<SessionId>> {
        match dir.dir.as_ref().and_then(|d| d.delegation) {
            Some((holder, _)) if holder != session && self.session_exists(holder)? => {
                Ok(Some(holder))
            }
            _ => Ok(None),
        }
    }

    /// Refuses for now to remove a directory that is delegated.
    pub(crate) fn check_undelegated(&self, dir: &Inode) -> FsResult<()> {
        self.check_names(dir, SessionId(0))
    }

    /// Refuses for now to use names that are delegated to another session.
    pub(crate) fn check_names(&self, dir: &Inode, session: SessionId) -> FsResult<()> {
        match self.holder_besides(dir, session)? {
            Some(_) => Err(crate::again(crate::why::DELEGATED)),
            None => Ok(()),
        }
    }

    /// Checks whether a reserved file may get a name in any directory. Returns the
    /// inode that it replaces.
    fn check_added(
        &self,
        dir: &Inode,
        p: &Publish,
        file: &Loaded,
        replace: Replace,
    ) -> FsResult<Option<Loaded>> {
        // A reserved file is in a directory's pool only if it was made for that directory.
        if self.policy(dir)?.is_some_and(|copies| copies.pool() != Some(file.id.pool())) {
            return Err(FsError::CrossDevice);
        }
        self.refuse_in_shutdown()?;
        self.check_quota_naming(file, dir)?;
        self.check_replacing(dir, &p.name, replace)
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
    /// Delegates the names of a directory to a session that has just added one there. `None`:
    /// another session has them, or the directory isn't completely listed.
    pub(crate) fn delegate(
        &mut self,
        session: SessionId,
        parent: InodeId,
    ) -> FsResult<Option<Delegation>> {
        let mut n = self.read().inode(parent)?;
        if self.read().holder_besides(&n, session)?.is_some() {
            return Ok(None);
        }
        // Reserved files belong to no directory's pool.
        if self.read().policy(&n)?.is_some() || self.read().is_tight(n.volume) {
            return Ok(None);
        }
        // A put would return before its file has a name (R109).
        if self.read().is_through(parent)? {
            return Ok(None);
        }
        let sequence = self.sequence;
        let Some(dir) = n.dir.as_mut().filter(|d| d.is_complete()) else { return Ok(None) };
        let held = dir.delegation.filter(|(holder, _)| *holder == session);
        let stamp = held.map_or(sequence, |(_, stamp)| stamp);
        if held.is_none() {
            dir.delegation = Some((session, stamp));
            self.save(n)?;
        }
        let room = KEY_BYTES_MAX.saturating_sub(self.read().prefix_of(parent)?.len());
        Ok(Some(Delegation { stamp, name_bytes_max: room.min(NAME_BYTES_MAX) as u32 }))
    }

    /// Ends delegations of a session. Other sessions' and later ones stay.
    pub(crate) fn return_names(
        &mut self,
        session: SessionId,
        dirs: &[(InodeId, u64)],
    ) -> FsResult<OpOutcome> {
        if dirs.len() > RETURNS_MAX {
            return Err(FsError::Invalid("too many directories in one request".into()));
        }
        for &(dir, stamp) in dirs {
            let Some(mut n) = self.read().find_inode(dir)? else { continue };
            let Some(d) = n.dir.as_mut() else { continue };
            if d.delegation == Some((session, stamp)) {
                d.delegation = None;
                self.save(n)?;
            }
        }
        Ok(OpOutcome::Done)
    }

    /// Makes files without a name, each opened for writing. They are in the volume of `dir`.
    pub(crate) fn reserve_files(
        &mut self,
        session: SessionId,
        files: u32,
        purpose: Purpose,
        (dir, in_pool): (InodeId, bool),
    ) -> FsResult<OpOutcome> {
        self.read().refuse_in_shutdown()?;
        if files == 0 || files > RESERVED_MAX {
            return Err(FsError::Invalid(format!("1 to {RESERVED_MAX} files in one request")));
        }
        let Some(s) = self.read().session(session)? else { return Err(FsError::SessionExpired) };
        if s.handles.saturating_add(files) > HANDLES_PER_SESSION_MAX {
            return Err(FsError::NotPermitted("too many open files in this session".into()));
        }
        // The reply is large, and stays in the state until the client says that it has it.
        let files = if s.holder.is_some() && s.replies >= UNANSWERED_MAX { 1 } else { files };
        let dir = self.read().dir_inode(dir)?;
        self.read().check_quota(&dir, 0, 1)?;
        let volume = self.read().volume_of(&dir)?;
        let pool = match in_pool {
            true => self.pool_for(dir.id, FileKind::File)?,
            false => self.maps().memory_pool_if(purpose == Purpose::JobInMemory)?,
        };
        let mut reserved = Vec::new();
        for _ in 0..files {
            let id = self.new_inode_id_in(pool, InodeId::ROOT, FileKind::File)?;
            let place = (InodeId::ROOT, b"".as_slice());
            let mut n = Inode::new(id, FileKind::File, place, (0, 0, 0), self.now);
            (n.nlink, n.volume) = (0, volume);
            n.set_in_job(purpose != Purpose::Bucket);
            n.grant_write(0, self.now)?;
            let grant = self.read().make_grant(&n, session, GrantMode::Write)?;
            let (attr, lineage) = (n.attr(), n.view.lineage);
            self.save(Loaded::created(n))?;
            let handle = self.open_handle(&Handle { session, inode: id, lineage, write: true })?;
            reserved.push((attr, handle, grant));
        }
        Ok(OpOutcome::Reserved(reserved))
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
        let held = dir.dir.as_ref().and_then(|d| d.delegation);
        let is_held = held.is_some_and(|(holder, _)| holder == session);
        if p.commit.inode != h.inode || (p.how == Naming::Delegated && !is_held) {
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
        self.read().refuse_when_drained()?;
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
        let replaced = match p.how {
            Naming::Delegated => self.read().check_quota_delegated(n.size, &dir).map(|()| None)?,
            Naming::Added { replace, .. } => self.read().check_added(&dir, p, &n, replace)?,
        };
        // The last check; from here on the state changes.
        let name = match self.read().entry(p.parent, &p.name)? {
            // Only the bucket can have added this name: both files stay, as in every conflict.
            Some(_) if p.how == Naming::Delegated => {
                self.brought(p.parent)?;
                self.conflict_name(p.parent, &p.name, n.id)?
            }
            _ => p.name.clone(),
        };
        let at = p.commit.mtime.unwrap_or(self.now);
        let s3_key = match &replaced {
            Some(old) => self.read().target_key(old)?,
            None => None,
        };
        if let Some(object) = &p.object {
            n.etag = object.etag;
            self.put_xattrs(&mut n, &xattrs);
        }
        let attr = self.name_file(n, (p.parent, name), at, p.object.is_some())?;
        if let Some(old) = replaced {
            self.drop_name(old.id, s3_key.as_deref())?;
        }
        let delegation = match p.how {
            Naming::Added { delegate: true, .. } => self.delegate(session, p.parent)?,
            _ => None,
        };
        Ok(OpOutcome::Published(attr, delegation))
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
