//! Files that this client creates now, and reports later (docs/PROTOCOL.md, R49 to R51).
//!
//! The metadata plane can delegate the names in a directory to this client. Then the client creates
//! files there without a request. It takes a file from a reserve that the metadata plane has made
//! for it: without a name, open, and already dirty (I2). The first commit of the file reports its
//! name, in one log entry. Other clients that look up a name in this directory wait until the
//! delegation is returned. That happens after a turn without use, or at a recall.
//!
//! Before the client sends any request that depends on these names, it reports the files. If the
//! session ends first, unreported names and uncommitted writes are lost; no fsync or close of them
//! has succeeded.

use crate::Result;
use crate::base::error::ClientError;
use crate::open::inode::{OpenInode, Remote};
use crate::open::reserve::{Need, Reserve};
use crate::open::shared::Shared;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, Time};
use ebb_metaplane_protocol::batch::Queue;
use ebb_metaplane_protocol::object::NewObject;
use ebb_metaplane_protocol::op::{Delegation, Naming, RESERVED_MAX, RETURNS_MAX};
use ebb_metaplane_protocol::shards::of_inode;
use ebb_metaplane_protocol::{FsError, Op, OpReply};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Limit of delegated directories. Further ones are returned at once.
const HELD_MAX: usize = 1_024;

/// The parent and the name that a file will get, and how.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) parent: InodeId,
    pub(crate) name: Vec<u8>,
    pub(crate) how: Naming,
    pub(crate) object: Option<Box<NewObject>>,
}

/// Selects files that only this client knows of.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Which<'a> {
    All,
    In(InodeId),
    Name(InodeId, &'a [u8]),
    /// With this name, in any directory.
    Called(&'a [u8]),
}

/// A directory whose names are delegated to this client.
pub(crate) struct Held {
    /// The metadata shard that made `stamp`.
    shard: u8,
    stamp: u64,
    pub(crate) name_bytes_max: usize,
    /// The directory's attributes, as this client shows them.
    pub(crate) attr: Option<Attr>,
    used: Instant,
    /// The leader has recalled the delegation: no new file may be created under it.
    pub(crate) recalled: bool,
}

#[derive(Default)]
pub(crate) struct State {
    /// Epoch of the session to which all this belongs.
    pub(crate) epoch: u64,
    pub(crate) reserve: Reserve,
    /// When the names that are being collected will be reported.
    pub(crate) gathered_at: Option<Instant>,
    pub(crate) held: HashMap<InodeId, Held>,
    /// The latest returned delegation of each metadata shard. Later replies may still contain it.
    returned: HashMap<u8, u64>,
    /// Delegations to return.
    due: Vec<(InodeId, u64)>,
    /// Files that are not reported yet, by directory and name.
    pub(crate) files: BTreeMap<(InodeId, Vec<u8>), Arc<OpenInode>>,
}

impl State {
    /// The state for a session. Drops the state of an earlier session, which has ended.
    pub(crate) fn of(&mut self, epoch: u64) -> Option<&mut Self> {
        if self.epoch < epoch {
            *self = Self { epoch, ..Self::default() };
        }
        (self.epoch == epoch).then_some(self)
    }

    fn files(&self, which: Which<'_>) -> Vec<Arc<OpenInode>> {
        match which {
            Which::All => self.files.values().cloned().collect(),
            Which::In(dir) => self.files_in(dir).cloned().collect(),
            Which::Name(dir, name) => {
                self.files.get(&(dir, name.to_vec())).cloned().into_iter().collect()
            }
            Which::Called(name) => {
                let called = self.files.iter().filter(|((_, n), _)| n == name);
                called.map(|(_, file)| Arc::clone(file)).collect()
            }
        }
    }

    fn files_in(&self, dir: InodeId) -> impl Iterator<Item = &Arc<OpenInode>> {
        let from = self.files.range((dir, Vec::new())..);
        from.take_while(move |((d, _), _)| *d == dir).map(|(_, file)| file)
    }

    /// The delegations to return now: recalled, or unused for `idle`, and without unreported files.
    fn due(&mut self, idle: Duration, queue: &Queue) -> Vec<(InodeId, u64)> {
        let over = |h: &Held| h.recalled || h.used.elapsed() >= idle;
        let ended: Vec<InodeId> =
            self.held.iter().filter(|(_, h)| over(h)).map(|(dir, _)| *dir).collect();
        for dir in ended {
            if self.files_in(dir).next().is_some() || queue.has_dir(dir) {
                continue;
            }
            if let Some(held) = self.held.remove(&dir) {
                let returned = self.returned.entry(held.shard).or_default();
                *returned = held.stamp.max(*returned);
                self.due.push((dir, held.stamp));
            }
        }
        std::mem::take(&mut self.due)
    }
}

/// Files that are created here and not reported yet, with the reserve and the delegations for them.
#[derive(Default)]
pub(crate) struct Unnamed(Mutex<State>);

impl Unnamed {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes a file that now has its name, or will never get one.
    pub(crate) fn done(&self, place: &Place) {
        self.state().files.remove(&(place.parent, place.name.clone()));
    }

    /// Adds a file that an earlier process has created.
    pub(crate) fn inherit(&self, epoch: u64, place: &Place, file: &Arc<OpenInode>) {
        if let Some(state) = self.state().of(epoch) {
            state.files.insert((place.parent, place.name.clone()), Arc::clone(file));
        }
    }

    /// Number of files that only this client knows of.
    pub(crate) fn len(&self) -> usize {
        self.state().files.len()
    }

    /// Takes what a reply says of a delegated directory: its attributes, and whether the delegation
    /// is recalled. `false`: this client has no delegation of it.
    pub(crate) fn take_reply(
        &self,
        epoch: u64,
        dir: InodeId,
        attr: Option<&Attr>,
        wanted: bool,
    ) -> bool {
        let mut state = self.state();
        let Some(held) = state.of(epoch).and_then(|s| s.held.get_mut(&dir)) else { return false };
        held.recalled |= wanted;
        held.see(attr);
        true
    }

    /// Takes a delegation from the reply to a create, in the session of `epoch`.
    pub(crate) fn delegated(
        &self,
        epoch: u64,
        (shard, dir): (u8, InodeId),
        given: Delegation,
        attr: Option<&Attr>,
        wanted: bool,
    ) {
        let mut state = self.state();
        let Some(state) = state.of(epoch) else { return };
        if let Some(held) = state.held.get_mut(&dir).filter(|h| h.stamp == given.stamp) {
            held.recalled |= wanted;
            held.used = Instant::now();
            held.see(attr);
            return;
        }
        // This reply arrived after the return, or there are too many delegations.
        let is_late = state.returned.get(&shard).is_some_and(|last| given.stamp <= *last);
        if is_late || wanted || state.held.len() >= HELD_MAX {
            state.due.push((dir, given.stamp));
            return;
        }
        let held = Held {
            shard,
            stamp: given.stamp,
            name_bytes_max: given.name_bytes_max as usize,
            attr: attr.cloned(),
            used: Instant::now(),
            recalled: false,
        };
        state.held.insert(dir, held);
    }
}

impl Held {
    /// Takes newer attributes from the metadata plane. The shown times never go back.
    fn see(&mut self, attr: Option<&Attr>) {
        let Some(told) = attr else { return };
        let shown = self.attr.as_ref().map(|a| a.ctime);
        let mut next = told.clone();
        if let Some(shown) = shown.filter(|s| *s > next.ctime) {
            (next.ctime, next.mtime) = (shown, shown.max(next.mtime));
        }
        self.attr = Some(next);
    }

    /// Updates the times after a new name.
    pub(crate) fn touch(&mut self, now: Time) -> Option<Attr> {
        self.used = Instant::now();
        let attr = self.attr.as_mut()?;
        attr.ctime = now.max(Time(attr.ctime.0 + 1));
        attr.mtime = attr.ctime;
        Some(attr.clone())
    }
}

impl Shared {
    /// Takes the delegation from a reply, if it has one. `wanted`: others want the names already.
    pub(crate) fn take_names(
        self: &Arc<Self>,
        (parent, epoch): (InodeId, u64),
        given: Option<Delegation>,
        attr: Option<&Attr>,
        wanted: bool,
    ) {
        let Some(given) = given else { return };
        let shard = of_inode(parent, self.cluster.meta.shards());
        self.unnamed.delegated(epoch, (shard, parent), given, attr, wanted);
        if wanted {
            self.recalled(parent);
        } else {
            self.fill_reserve(self.need(attr, (parent, b"")));
        }
    }

    /// Takes the reply to a request that has added names to `dir`, and was `sent` in the session of
    /// `epoch`: the directory's attributes, how long its names are lent, and a new delegation.
    pub(crate) fn name_added(
        self: &Arc<Self>,
        (dir, epoch, sent): (InodeId, u64, Instant),
        (attr, names_ms): (Option<&Attr>, u32),
        given: Option<Delegation>,
    ) {
        self.cluster.names.renewed(dir, epoch, sent, names_ms);
        let wanted = names_ms == 0;
        let is_held = self.unnamed.take_reply(epoch, dir, attr, wanted);
        if let Some(given) = given {
            let shard = of_inode(dir, self.cluster.meta.shards());
            self.unnamed.delegated(epoch, (shard, dir), given, attr, wanted);
        }
        if wanted && (is_held || given.is_some()) {
            self.recalled(dir);
        }
    }

    pub(crate) fn need(&self, dir: Option<&Attr>, place: (InodeId, &[u8])) -> Need {
        Need::new(dir, place, self.cluster.meta.shards())
    }

    /// Asks for more files without a name, if the reserve has few.
    pub(crate) fn fill_reserve(self: &Arc<Self>, need: Need) {
        let (_, epoch) = self.cluster.session.current();
        if !self.unnamed.state().of(epoch).is_some_and(|s| s.reserve.begin_fill(need)) {
            return;
        }
        let shared = Arc::clone(self);
        self.runtime.spawn(async move {
            let op = need.op(RESERVED_MAX);
            let files = match shared.cluster.mutate(op, Some(epoch)).await {
                Ok((OpReply::Reserved(files), _)) => files,
                Ok(_) => Vec::new(),
                Err(e) => {
                    // Until the next request, creates are sent to the metadata plane.
                    tracing::debug!(error = %e, "could not get files for the reserve");
                    Vec::new()
                }
            };
            if let Some(state) = shared.unnamed.state().of(epoch) {
                state.reserve.end_fill(need, files);
            }
        });
    }

    /// Reports files that the metadata plane doesn't know of yet, also those in the queue.
    pub(crate) async fn publish_pending(&self, which: Which<'_>) -> Result<()> {
        let is_queued = {
            let queue = &self.cluster.batches.state().queue;
            match which {
                Which::All => true,
                Which::In(dir) => queue.has_dir(dir),
                Which::Name(dir, name) => queue.has_dir(dir) && queue.has_name(name),
                Which::Called(name) => queue.has_name(name),
            }
        };
        if is_queued {
            self.cluster.batches.behind(self.cluster.deadline()).await?;
        }
        self.publish_unnamed(which).await
    }

    /// The same without the queue.
    pub(crate) async fn publish_unnamed(&self, which: Which<'_>) -> Result<()> {
        let files = {
            let state = self.unnamed.state();
            if state.files.is_empty() {
                return Ok(());
            }
            state.files(which)
        };
        let told = futures::future::join_all(files.iter().map(|f| f.commit())).await;
        told.into_iter().find(Result::is_err).unwrap_or(Ok(()))
    }

    /// Reports files that are still open, and returns recalled or unused delegations. Called every
    /// turn.
    pub(crate) fn look_after_names(self: &Arc<Self>, turn: Duration) {
        let (_, epoch) = self.cluster.session.current();
        let (files, idle) = {
            let mut state = self.unnamed.state();
            let Some(state) = state.of(epoch) else { return };
            let old = |f: &Arc<OpenInode>| {
                let since = f.state().uncommitted_since;
                // A running commit reports the file; if it fails, the next turn tries again.
                since.is_some_and(|since| since.elapsed() >= turn)
                    && f.committing.try_lock().is_ok()
            };
            let mut files = state.files(Which::All);
            files.retain(old);
            (files, state.reserve.expired().collect::<Vec<_>>())
        };
        for file in idle {
            self.linger(Remote { handle: file.handle, epoch, write: true });
        }
        for file in files {
            self.runtime.spawn(async move {
                if let Err(e) = file.commit().await {
                    tracing::debug!(inode = file.id.0, error = %e, "could not report a new file's name yet");
                }
            });
        }
        self.give_back(turn);
    }

    /// Returns the delegations that are recalled, or unused for `idle`, and have no unreported
    /// files.
    fn give_back(self: &Arc<Self>, idle: Duration) {
        let (epoch, due) = self.due(idle);
        if !due.is_empty() {
            let shared = Arc::clone(self);
            self.runtime.spawn(async move { shared.return_names(epoch, due).await });
        }
    }

    fn due(&self, idle: Duration) -> (u64, Vec<(InodeId, u64)>) {
        let (_, epoch) = self.cluster.session.current();
        let mut state = self.unnamed.state();
        let queue = &self.cluster.batches.state().queue;
        let due = state.of(epoch).map_or(Vec::new(), |state| state.due(idle, queue));
        (epoch, due)
    }

    async fn return_names(&self, epoch: u64, due: Vec<(InodeId, u64)>) {
        for part in due.chunks(RETURNS_MAX) {
            let op = Op::ReturnNames { dirs: part.to_vec() };
            match self.cluster.mutate(op, Some(epoch)).await {
                // They ended with the session.
                Ok(_) | Err(ClientError::Fs(FsError::SessionExpired)) => {}
                Err(e) => {
                    tracing::debug!(error = %e, "could not return delegated names, trying again later");
                    if let Some(state) = self.unnamed.state().of(epoch) {
                        state.due.extend_from_slice(part);
                    }
                }
            }
        }
    }

    /// Handles a request for the names of a directory, if they are delegated to this client.
    /// `stamp`: that of the delegation, if an earlier process may have got it.
    pub(crate) fn names_wanted(self: &Arc<Self>, dir: InodeId, stamp: Option<u64>) {
        let (_, epoch) = self.cluster.session.current();
        if let (Some(stamp), Some(state)) = (stamp, self.unnamed.state().of(epoch)) {
            let (shard, used) = (of_inode(dir, self.cluster.meta.shards()), Instant::now());
            let held = Held { shard, stamp, name_bytes_max: 0, attr: None, used, recalled: true };
            state.held.entry(dir).or_insert(held);
        }
        self.unnamed.take_reply(epoch, dir, None, true);
        self.recalled(dir);
    }

    /// Handles a recall: reports all files in the directory, and returns its delegation.
    pub(crate) fn recalled(self: &Arc<Self>, dir: InodeId) {
        let shared = Arc::clone(self);
        self.runtime.spawn(async move {
            // If a file can't be reported now, the next turn tries again.
            let _ = shared.publish_pending(Which::In(dir)).await;
            shared.give_back(Duration::MAX);
        });
    }

    /// Returns all delegations, because a directory is about to be removed, and no file may be
    /// created in it now.
    pub(crate) async fn give_back_all(&self) {
        {
            let mut state = self.unnamed.state();
            if state.held.is_empty() {
                return;
            }
            state.held.values_mut().for_each(|h| h.recalled = true);
        }
        let _ = self.publish_pending(Which::All).await;
        let (epoch, due) = self.due(Duration::MAX);
        self.return_names(epoch, due).await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const DIR: InodeId = InodeId(7);

    fn given(stamp: u64) -> Delegation {
        Delegation { stamp, name_bytes_max: 255 }
    }

    fn due(unnamed: &Unnamed, epoch: u64, idle: Duration) -> Vec<(InodeId, u64)> {
        unnamed.state().of(epoch).map_or(Vec::new(), |s| s.due(idle, &Queue::default()))
    }

    #[test]
    fn an_unused_or_outdated_delegation_is_given_back() {
        let u = Unnamed::default();
        u.delegated(1, (0, DIR), given(5), None, false);
        assert!(due(&u, 1, Duration::MAX).is_empty(), "the delegation is still valid");
        assert_eq!(due(&u, 1, Duration::ZERO), [(DIR, 5)], "it is unused");
        // An old reply arrives after the return. The metadata plane may have received the return,
        // or not.
        u.delegated(1, (0, DIR), given(5), None, false);
        assert_eq!(due(&u, 1, Duration::MAX), [(DIR, 5)]);
        // A later delegation counts. After a recall it is returned, too.
        u.delegated(1, (0, DIR), given(6), None, false);
        u.take_reply(1, DIR, None, true);
        assert_eq!(due(&u, 1, Duration::MAX), [(DIR, 6)]);
        u.delegated(1, (0, DIR), given(8), None, true);
        assert_eq!(due(&u, 1, Duration::MAX), [(DIR, 8)]);
    }

    #[test]
    fn no_more_directories_are_held_than_allowed() {
        let u = Unnamed::default();
        for n in 0..=HELD_MAX as u64 {
            u.delegated(1, (0, InodeId(n + 2)), given(n + 1), None, false);
        }
        let last = HELD_MAX as u64;
        assert_eq!(due(&u, 1, Duration::MAX), [(InodeId(last + 2), last + 1)]);
    }

    #[test]
    fn a_new_session_ignores_the_delegations_of_an_earlier_one() {
        let u = Unnamed::default();
        u.delegated(1, (0, DIR), given(5), None, false);
        assert!(due(&u, 2, Duration::ZERO).is_empty(), "the delegation ended with its session");
        // A late reply to the earlier session changes nothing.
        u.delegated(1, (0, DIR), given(9), None, false);
        assert!(due(&u, 1, Duration::ZERO).is_empty() && due(&u, 2, Duration::ZERO).is_empty());
    }

    #[test]
    fn a_directorys_times_never_go_back() {
        let at = |t| Attr { ctime: Time(t), mtime: Time(t), ..directory() };
        let u = Unnamed::default();
        u.delegated(1, (0, DIR), given(5), Some(&at(100)), false);
        let touched = |now| {
            let mut state = u.state();
            let held = state.of(1).and_then(|s| s.held.get_mut(&DIR)).expect("held");
            held.touch(Time(now)).expect("known").mtime.0
        };
        assert_eq!(touched(150), 150);
        assert_eq!(touched(140), 151, "the client's clock went back");
        // The metadata plane's clock is behind this one, or its reply is late.
        u.take_reply(1, DIR, Some(&at(120)), false);
        assert_eq!(touched(145), 152);
        u.take_reply(1, DIR, Some(&at(500)), false);
        assert_eq!(touched(200), 501);
    }

    pub(crate) fn directory() -> Attr {
        use ebb_dataplane_protocol::{ContentId, Generation, Lineage};
        Attr {
            inode: DIR,
            kind: ebb_metaplane_protocol::attr::FileKind::Directory,
            mode: 0o755,
            uid: 0,
            gid: 0,
            nlink: 2,
            size: 0,
            atime: Time(0),
            mtime: Time(0),
            ctime: Time(0),
            etag: Default::default(),
            is_implied: false,
            generation: Generation(0),
            content: ContentId(0),
            lineage: Lineage(1),
            dirty: false,
            xattrs: false,
            in_job: false,
            volume: Default::default(),
        }
    }
}
