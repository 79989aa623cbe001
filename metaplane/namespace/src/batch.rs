//! Files that come with their bodies: one by a put, or many by a batch (PROTOCOL R142, R143).

use crate::Reader;
use crate::body::weight_of;
use crate::counters::Counter;
use crate::directory::check_name;
use crate::inode::{Inode, Loaded};
use crate::tables::Ctx;
use ebb_dataplane_protocol::{Body, Incarnation, InodeId, SessionId};
use ebb_metaplane_protocol::batch::{Batch, FILES_MAX, NewFile, Numbers, Queued};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::op::Replace;
use ebb_metaplane_protocol::shards::of_inode;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};

/// A new range has twice as many numbers as the batch had files, and at least so many.
const NUMBERS_MIN: u64 = 16;
/// A client's time counts as a ctime if it is at most so many ns ahead of the leader's.
const AHEAD_NS_MAX: i64 = 10_000_000_000;

/// The weight of a file's body.
fn checked_weight(file: &NewFile) -> FsResult<u64> {
    check_name(file.parent, &file.name)?;
    match file.body.0.len() {
        ..=Body::BYTES_MAX => Ok(weight_of(file.body.0.len())),
        _ => Err(FsError::TooLarge),
    }
}

/// The runs of files that have the same directory.
fn runs(batch: &Batch) -> impl Iterator<Item = (InodeId, &[Queued])> {
    let runs = batch.files.chunk_by(|a, b| a.file.parent == b.file.parent);
    runs.map(|run| (run[0].file.parent, run))
}

fn longest_name(run: &[Queued]) -> usize {
    run.iter().map(|queued| queued.file.name.len()).max().unwrap_or(0)
}

impl Reader<'_> {
    /// Checks a whole batch. Returns the numbers that the session has after it.
    fn check_batch(&self, session: SessionId, batch: &Batch) -> FsResult<Numbers> {
        let mut numbers = self.session(session)?.ok_or(FsError::SessionExpired)?.numbers;
        if batch.files.len() > FILES_MAX || !batch.files.iter().all(|q| numbers.take(q.number)) {
            return Err(FsError::Invalid("too many files, or not the session's numbers".into()));
        }
        numbers.skip_to(batch.next);
        let (shard, mut weight, mut in_job) = (self.shard()?, 0, false);
        for (parent, run) in runs(batch) {
            let dir = self.dir_inode(parent)?;
            let holder = dir.dir.as_ref().and_then(|d| d.delegation).map(|(holder, _)| holder);
            if holder != Some(session) || of_inode(parent, shard.count) != shard.own {
                return Err(FsError::Stale);
            }
            self.check_job_is_open(&dir)?;
            self.refuse_when_drained()?;
            self.check_key_length(parent, longest_name(run))?;
            self.check_quota_delegated(0, &dir)?;
            weight += run.iter().map(|q| checked_weight(&q.file)).sum::<FsResult<u64>>()?;
            in_job |= dir.is_in_job();
        }
        self.check_room_for_bodies(weight, in_job)?;
        Ok(numbers)
    }
}

impl Ctx<'_> {
    /// Makes a file with its body, in any directory.
    pub(crate) fn put_file(
        &mut self,
        session: SessionId,
        file: &NewFile,
        replace: Replace,
        delegate: bool,
    ) -> FsResult<OpOutcome> {
        let NewFile { parent, name, mode, uid, gid, body } = file;
        let (r, weight) = (self.read(), checked_weight(file)?);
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
        let delegation = if delegate { self.delegate(session, *parent)? } else { None };
        Ok(OpOutcome::Published(attr, delegation))
    }

    /// Makes all files of a batch, or none.
    pub(crate) fn batch(&mut self, session: SessionId, batch: &Batch) -> FsResult<OpOutcome> {
        let mut numbers = self.read().check_batch(session, batch)?;
        for (parent, run) in runs(batch) {
            let (dir, mut longest) = (self.read().inode(parent)?, 0);
            for queued in run {
                longest = self.add_queued(&dir, queued)?.max(longest);
            }
            self.touch_dir(parent, 0)?;
            self.note_depth(parent, longest)?;
        }
        let goes_on = batch.wants_numbers && self.read().refuse_in_shutdown().is_ok();
        // The client uses one range while the batch with the other is in flight.
        while goes_on
            && numbers.0.len() < 2
            && let Some(range) = self.new_numbers(NUMBERS_MIN.max(2 * batch.files.len() as u64))?
        {
            numbers.0.push(range);
        }
        self.update_session(session, |s| s.numbers.clone_from(&numbers))?;
        Ok(OpOutcome::Numbers(if goes_on { numbers } else { Numbers::default() }))
    }

    /// Returns the length of the name that the file has got.
    fn add_queued(&mut self, dir: &Inode, queued: &Queued) -> FsResult<usize> {
        let (id, NewFile { name, mode, uid, gid, body, .. }) = (queued.inode(), &queued.file);
        let mut name = name.clone();
        if self.read().entry(dir.id, &name)?.is_some() {
            // Only the bucket can have added this name: both files stay, as in every conflict.
            self.brought(dir.id)?;
            name = self.conflict_name(dir.id, &name, id)?;
        }
        let owner = dir.owner_below(FileKind::File, (*mode, *uid, *gid));
        let mut n = Inode::new(id, FileKind::File, (dir.id, &name), owner, queued.at);
        if queued.at.0 > self.now.0.saturating_add(AHEAD_NS_MAX) {
            n.ctime = self.now;
        }
        n.validated = self.now;
        n.mark_dirty(self.now);
        self.give_body(&mut n, body);
        self.put_entry(dir.id, &name, id);
        self.save(Loaded::created(n))?;
        Ok(name.len())
    }

    /// `None`: the numbers are used up.
    fn new_numbers(&mut self, count: u64) -> FsResult<Option<(u64, u64)>> {
        let incarnation = Incarnation(self.read().counter(Counter::Incarnation)? as u16);
        let first = self.read().counter(Counter::NextInode)? + 1;
        if first + count >= InodeId::counter_end(incarnation) {
            return Ok(None);
        }
        self.kv.add(Counter::NextInode, count as i64)?;
        let start = InodeId::new(0, incarnation, first).0;
        Ok(Some((start, start + count)))
    }
}
