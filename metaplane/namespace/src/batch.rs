//! Batches: the changes that a client has made in its delegated directories (PROTOCOL R143).
//!
//! Programs have already been told that the changes succeeded. So the batch of a client that
//! follows the rules is never refused: a condition that would refuse a request recalls the
//! delegations instead. Changes are dropped only if their job has ended, or if the client breaks a
//! rule.

use crate::counters::Counter;
use crate::delegation::Tenure;
use crate::directory::check_name;
use crate::inode::{Inode, Loaded};
use crate::late::Late;
use crate::limits::{KEY_BYTES_MAX, SYMLINK_BYTES_MAX};
use crate::quota::quota_account;
use crate::tables::Ctx;
use ebb_dataplane_protocol::{Body, Incarnation, InodeId, SessionId, ViewVersion};
use ebb_metaplane_protocol::batch::{
    ALL, Act, Applied, BYTES_MAX, Batch, CHANGES_MAX, Change, Stat, TOKEN_BYTES_MAX,
    origin_on_devices,
};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::object::Etag;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};

/// A session gets enough inode numbers for three batches like its last one, and at least this many.
const NUMBERS_MIN: u64 = 32;
/// A client's time is accepted as a ctime if it is at most this many ns ahead of the leader's.
const AHEAD_NS_MAX: i64 = 10_000_000_000;
/// A session may send this many full batches after a reply with a recall. A client's queue holds
/// fewer.
pub(crate) const RECALLED_BATCHES_MAX: usize = 4;

/// The state while consecutive changes in one directory are applied. The directory is saved once,
/// after all of them.
struct Run<'t> {
    session: SessionId,
    tenure: &'t mut Tenure,
    late: Option<&'t mut Late>,
    dir: Loaded,
    prefix: String,
    /// The time of the last change of a name.
    touched: Option<Time>,
    subdirs: i32,
    longest: usize,
}

fn is_valid(kind: FileKind, body: Option<&Body>) -> bool {
    match (kind, body) {
        (FileKind::File | FileKind::Directory, None) => true,
        (FileKind::File, Some(body)) => body.0.len() <= Body::BYTES_MAX,
        (FileKind::Symlink, Some(to)) => kind.may_hold(&to.0) && to.0.len() <= SYMLINK_BYTES_MAX,
        _ => false,
    }
}

impl Ctx<'_> {
    pub(crate) fn batch(&mut self, session: SessionId, batch: &Batch) -> FsResult<OpOutcome> {
        let bytes: usize = batch.changes.iter().map(Change::bytes).sum();
        if batch.changes.len() > CHANGES_MAX || bytes > BYTES_MAX {
            return Err(FsError::Invalid("the batch is too large".into()));
        }
        if batch.is_late_in(session) {
            return self.late_batch(session, batch).map(OpOutcome::Applied);
        }
        let mut tenure = self.read().session(session)?.ok_or(FsError::SessionExpired)?.tenure;
        let mut applied = Applied::default();
        if batch.number > tenure.batch {
            tenure.batch = batch.number;
            let reserved = tenure.reservation(session);
            for run in batch.runs() {
                let id = run[0].dir;
                let dir = self.read().find_inode(id)?.filter(|n| n.is_marked(session, &tenure));
                if run[0].act != Act::Return {
                    let is_whole = self.run((session, &mut tenure, None), dir, run)?;
                    applied.dropped_in.extend((!is_whole).then_some(id));
                } else if let Some(mut dir) = dir {
                    dir.set_delegation(None);
                    self.save(dir)?;
                } else if id == ALL {
                    (tenure.stamp, tenure.volumes, tenure.recalled_bytes) =
                        (tenure.stamp + 1, Vec::new(), None);
                }
            }
            self.accounts().reserve(&reserved, &tenure.reservation(session))?;
            if batch.must_end {
                tenure.recall();
            } else if tenure.recalled_bytes.is_none() {
                applied.delegated = self.delegate((session, &mut tenure), &batch.wanted)?;
            }
        }
        let made = batch.changes.iter().filter(|c| matches!(c.act, Act::Make { .. })).count();
        let wanted = NUMBERS_MIN.max(3 * made as u64);
        if !tenure.volumes.is_empty()
            && applied.dropped_in.is_empty()
            && tenure.numbers.count() < wanted
        {
            let mut count = wanted;
            for account in tenure.reservation(session).accounts {
                count = count.min(self.read().reservable_names(account)?.unwrap_or(count));
            }
            let numbers = self.new_numbers(count)?;
            self.change_tenure(session, &mut tenure, |tenure| tenure.numbers.0.extend(numbers))?;
        }
        (applied.numbers, applied.is_recalled) =
            (tenure.numbers.clone(), tenure.recalled_bytes.is_some());
        self.update_session(session, |s| s.tenure = tenure)?;
        Ok(OpOutcome::Applied(applied))
    }

    /// Applies changes in one directory, or drops them if `dir` is `None`. Returns `false` if any
    /// change was dropped.
    pub(crate) fn run(
        &mut self,
        (session, tenure, late): (SessionId, &mut Tenure, Option<&mut Late>),
        dir: Option<Loaded>,
        all: &[Change],
    ) -> FsResult<bool> {
        let id = all[0].dir;
        if let Some(bytes) = &mut tenure.recalled_bytes {
            *bytes += all.iter().map(|change| change.bytes() as u64).sum::<u64>();
        }
        let r = self.read();
        let full = if session.is_of_token() { TOKEN_BYTES_MAX } else { BYTES_MAX };
        let is_taken = tenure.recalled_bytes <= Some((RECALLED_BATCHES_MAX * full) as u64);
        let Some(dir) = dir.filter(|dir| is_taken && r.check_job_is_open(dir).is_ok()) else {
            return Ok(false);
        };
        let (prefix, touched) = (r.prefix_of(id)?, None);
        let mut run = Run { session, tenure, late, dir, prefix, touched, subdirs: 0, longest: 0 };
        let mut is_whole = true;
        for change in all {
            is_whole &= self.change(&mut run, change)?;
            if !is_whole && run.late.is_some() {
                break;
            }
        }
        if let Some(at) = run.touched.map(|at| self.believed(at)) {
            let now = self.now;
            self.update(id, |dir| {
                dir.nlink = dir.nlink.saturating_add_signed(run.subdirs);
                dir.changed_by_holder(at, now);
                dir.mtime = dir.ctime;
            })?;
            self.note_depth(id, run.longest)?;
        }
        // The directory may have become part of a volume since it was delegated.
        let (r, volume) = (self.read(), run.dir.volume);
        let is_reserved =
            run.tenure.reserves_in(volume) || r.reservable_names(quota_account(volume))?.is_none();
        if run.tenure.recalled_bytes.is_none()
            && !(is_reserved && r.may_stay_delegated(&run.dir)?)
        {
            run.tenure.recall();
        }
        Ok(is_whole)
    }

    fn believed(&self, at: Time) -> Time {
        if at.0 > self.now.0.saturating_add(AHEAD_NS_MAX) { self.now } else { at }
    }

    /// Applies one change. Returns `false` if the change breaks a rule.
    fn change(&mut self, run: &mut Run<'_>, change: &Change) -> FsResult<bool> {
        let (dir, id) = (change.dir, change.inode);
        let lineage = match &change.act {
            Act::Make { name, at, kind, stat, body } => {
                run.touched = Some(*at);
                return self.make_queued(run, (id, name), *kind, stat, body.as_ref());
            }
            Act::Set { lineage, .. } | Act::Remove { lineage, .. } => *lineage,
            Act::Return => return Ok(false),
        };
        let id = run.late.as_ref().map_or(id, |late| late.inode(id));
        let is_same = |n: &Loaded| {
            let is_covered = match &n.dir {
                Some(_) => n.is_marked(run.session, run.tenure) && !n.is_moving(),
                None => n.nlink > 0 && n.link_of().is_none() && !n.is_moving(),
            };
            is_covered && n.parent == dir && n.view.lineage == lineage
        };
        let named = self.read().find_inode(id)?.filter(|n| n.nlink > 0);
        let (is_gone, mut found) = (named.is_none(), named.filter(is_same));
        let mut body = change.body();
        if let Some(late) = run.late.as_deref_mut() {
            body = body.filter(|body| !body.0.is_empty());
            let is_removal = matches!(change.act, Act::Remove { .. });
            match &found {
                // A removal by another client counts as the later change.
                None if is_gone => return Ok(true),
                // The handles of the batch's own session have ended with it.
                Some(n) if is_removal && (late.is_used(n) || self.read().is_open(id)) => {
                    return Ok(true);
                }
                Some(n) if body.is_none() && late.is_changed(n) => return Ok(true),
                Some(n) if body.is_some() && (late.is_used(n) || !n.awaits_body()) => {
                    found = self.file_for_body(late, n)?;
                }
                _ => {}
            }
        }
        let r = self.read();
        match (&change.act, found) {
            (Act::Set { stat, .. }, Some(n)) if n.attrs_complete => {
                return self.set_queued(n, stat, body);
            }
            (Act::Remove { name, at, .. }, Some(n))
                if n.name == *name
                    && (!n.is_dir() || r.check_empty(&n).is_ok())
                    && r.check_unpinned(&run.dir, name).is_ok() =>
            {
                let key =
                    n.has_key().then(|| r.key_in(&run.prefix, name, n.is_dir())).transpose()?;
                (run.touched, run.subdirs) = (Some(*at), run.subdirs - i32::from(n.is_dir()));
                self.delete_entry(dir, name);
                self.drop_name(id, key.as_deref())?;
            }
            // Another tool has changed the bucket, and its change counts as the later one (I13).
            _ => run.tenure.recall(),
        }
        Ok(body.is_none())
    }

    fn make_queued(
        &mut self,
        run: &mut Run<'_>,
        (id, name): (InodeId, &[u8]),
        kind: FileKind,
        stat: &Stat,
        body: Option<&Body>,
    ) -> FsResult<bool> {
        let (dir, is_dir) = (run.dir.id, kind == FileKind::Directory);
        let is_on_devices = kind == FileKind::File && id.origin() == origin_on_devices(dir);
        if id.origin() != dir.origin() && !is_on_devices
            || !run.tenure.numbers.take(id.with_origin(0).0)
            || !is_valid(kind, body)
            || check_name(dir, name).is_err()
        {
            return Ok(false);
        }
        let mut name = name.to_vec();
        if self.read().entry(dir, &name)?.is_some() {
            // The name has come from the bucket, or the batch is late. Both files stay, and the new
            // one gets a conflict name.
            name = self.conflict_name(dir, &name, id)?;
            run.tenure.recall();
        }
        let length = name.len() + usize::from(is_dir);
        if run.prefix.len() + length > KEY_BYTES_MAX {
            return Ok(false);
        }
        let mut n = Inode::new(id, kind, (dir, &name), (0, 0, 0), self.now);
        n.take_stat(stat);
        (n.ctime, n.etag) = (self.believed(stat.ctime), Etag::default().next(id, stat.ctime));
        n.mark_dirty(self.now);
        n.set_delegation(Some((run.session, run.tenure.stamp)));
        if kind == FileKind::File {
            self.give_body(&mut n, body.unwrap_or(&Body::default()));
            n.set_awaits_body(body.is_none());
        } else if let Some(Body(target)) = body {
            (n.size, n.target) = (target.len() as u64, target.clone());
        }
        (run.subdirs, run.longest) = (run.subdirs + i32::from(is_dir), run.longest.max(length));
        self.put_entry(dir, &name, id);
        self.save(Loaded::created(n)).map(|()| true)
    }

    fn set_queued(&mut self, mut n: Loaded, stat: &Stat, body: Option<&Body>) -> FsResult<bool> {
        if let Some(body) = body {
            if !n.awaits_body() || !is_valid(n.kind, Some(body)) {
                return Ok(false);
            }
            self.give_body(&mut n, body);
            n.set_awaits_body(false);
            n.etag = Etag::default().next(n.id, stat.ctime);
            n.view.version = ViewVersion(n.view.version.0 + 1);
        }
        if *stat != Stat::from(&n.attr()) {
            n.take_stat(stat);
            n.changed_by_holder(self.believed(stat.ctime), self.now);
        }
        self.save(n).map(|()| true)
    }

    /// Reserves a range of `count` inode numbers. `None`: `count` is 0, or the numbers are used up.
    fn new_numbers(&mut self, count: u64) -> FsResult<Option<(u64, u64)>> {
        let incarnation = Incarnation(self.read().counter(Counter::Incarnation)? as u16);
        let first = self.read().counter(Counter::NextInode)? + 1;
        if count == 0 || first + count >= InodeId::counter_end(incarnation) {
            return Ok(None);
        }
        self.kv.add(Counter::NextInode, count as i64)?;
        let start = InodeId::new(0, incarnation, first).0;
        Ok(Some((start, start + count)))
    }
}

impl Inode {
    /// Sets all attributes of `stat` except the ctime.
    fn take_stat(&mut self, stat: &Stat) {
        self.set_mode(stat.mode);
        (self.uid, self.gid, self.atime, self.mtime) = (stat.uid, stat.gid, stat.atime, stat.mtime);
    }

    /// Like `changed_at`, with the ctime that the client has shown.
    fn changed_by_holder(&mut self, ctime: Time, now: Time) {
        self.meta_version += 1;
        self.touch(ctime);
        self.mark_dirty(now);
    }
}
