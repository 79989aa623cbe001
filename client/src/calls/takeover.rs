//! A mount's next server takes over the session and the open files of a dead server
//! (docs/change/PROTOCOL.md, R132 and R133).
//!
//! The takeover has two steps. First the server sends the queue again, and asks the leader which
//! changes were made, which handles the session has, and for the attributes of the open files. This
//! step can be repeated, by this process or by the next one. Then the server restores the files,
//! without a request. Their records stay where they are in the journal.

use crate::Result;
use crate::base::config::Config;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::connection::cluster::{Cluster, JournalSetup};
use crate::connection::sender::check_nothing_dropped;
use crate::journal::batches::JournaledBatch;
use crate::journal::call::SystemCall;
use crate::journal::file::{Entry, InheritedJournal};
use crate::journal::saved::{Purpose, Record, SavedFile, SavedInode, SavedSession};
use crate::journal::sequence::Ticket;
use crate::open::append::AppendClaim;
use crate::open::buffer::JournaledSegment;
use crate::open::file::FileHandle;
use crate::open::inode::{InodeState, OpenInode, SessionHandle};
use crate::open::owners::LockHolder;
use crate::open::phase::Phase;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{HandleId, InodeId, Sequence};
use ebb_metaplane_protocol::batch::ALL_DELEGATIONS;
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::query::{OpenHandle, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Op, OpReply, Query, QueryReply};
use ebb_rpc::{Credential, LogLimiter};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum number of requests in flight while a new server process takes over a dead server's
/// session.
const TAKEOVER_REQUESTS_IN_FLIGHT_MAX: usize = 64;
/// Pause before a failed attempt to take over the session is repeated.
const TAKEOVER_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What a mount's new server process knows of its dead predecessor: the input of
/// [`FileSystem::take_over`].
#[derive(Debug)]
pub struct Takeover {
    /// The journal, with the records that the previous server process has left. If there are none,
    /// the client opens a new session.
    pub inherited: InheritedJournal,
    /// The system calls that the previous server process had not answered, and that the kernel has
    /// sent again. They must not run before the takeover is done.
    pub repeated: Vec<Arc<SystemCall>>,
    /// Until this time the kernel may still use attributes and names that it got from the previous
    /// server process.
    pub cached_until: Instant,
}

/// The journal records that belong to one open inode: its open files, its state and its buffered
/// segments.
#[derive(Default)]
struct InodeRecords {
    files: Vec<(SavedFile, Entry)>,
    inode: Option<(SavedInode, Entry)>,
    segments: Vec<JournaledSegment>,
    /// Set if the leader has applied a commit that the inode's journal record still shows as
    /// pending: the number of changes in that commit.
    committed_change_count: Option<u64>,
}

/// All records that the previous server process has left in the journal, sorted by kind.
#[derive(Default)]
struct RecordsByKind {
    session: Option<(SavedSession, Entry)>,
    addresses: Vec<String>,
    tickets: Vec<(Sequence, Purpose, Entry)>,
    /// The journaled batches of queued changes, by batch number.
    batches: BTreeMap<u64, JournaledBatch>,
    changes_lost: BTreeMap<u64, Entry>,
    inodes: BTreeMap<u64, InodeRecords>,
    /// The lock owners of each open file, by the file's number.
    lock_owners_by_file: HashMap<u64, Vec<(u64, Entry)>>,
}

/// What the metadata plane knows of the session and its files.
struct LeaderState {
    /// For the sequence number of each journaled request: the leader's reply, if the change was
    /// made. The whole map is `None` if the session has expired.
    made: Option<HashMap<Sequence, Option<OpReply>>>,
    handles: BTreeMap<(InodeId, HandleId), OpenHandle>,
    /// The attributes of the open files that still exist.
    attrs: HashMap<InodeId, Attr>,
}

impl RecordsByKind {
    fn of(inherited: InheritedJournal) -> Self {
        let mut all = Self::default();
        for (record, entry) in inherited.records {
            match record {
                Record::Session(saved, addresses) => {
                    (all.session, all.addresses) = (Some((saved, entry)), addresses)
                }
                Record::Ticket(sequence, purpose) => all.tickets.push((sequence, purpose, entry)),
                Record::File(saved) => all.inode(saved.number).files.push((saved, entry)),
                Record::Locker { file, owner } => {
                    all.lock_owners_by_file.entry(file).or_default().push((owner, entry))
                }
                Record::Inode(saved) => {
                    let records = all.inode(saved.number);
                    records.inode = Some((*saved, entry));
                }
                Record::Segment(saved) => {
                    let extent = inherited.journal.extent(saved.extent);
                    all.inode(saved.number).segments.push(JournaledSegment {
                        saved,
                        entry,
                        extent,
                    });
                }
                Record::Batch(saved) => {
                    let extent = inherited.journal.extent(saved.extent);
                    all.batches.insert(saved.number, JournaledBatch::of(saved, entry, extent));
                }
                Record::ChangesLost(ended) => drop(all.changes_lost.insert(ended, entry)),
                Record::Note(_) | Record::LongNote { .. } => {}
            }
        }
        // Drops the records of inodes without an open file: the file was closed, or its open had
        // not returned yet.
        all.inodes.retain(|_, records| !records.files.is_empty());
        all
    }

    fn inode(&mut self, number: u64) -> &mut InodeRecords {
        self.inodes.entry(number).or_default()
    }
}

impl FileSystem {
    /// Like [`Cluster::connect`] and [`Self::new`], for a client that keeps a journal.
    ///
    /// If the journal has a session, this client continues it, with its open files, locks and
    /// unsynced writes. In that case the call retries until the cluster accepts it. It fails only
    /// for a wrong key, and for a refused token that is not from a file (a token file may be
    /// renewed).
    ///
    /// The caller must freeze the journal before it drops this future, and after an error.
    #[boxed]
    pub async fn take_over(
        addresses: Vec<String>,
        credential: Credential,
        label: &str,
        config: Config,
        takeover: Takeover,
    ) -> Result<Self> {
        let Takeover { inherited, repeated, cached_until } = takeover;
        let journal = Arc::clone(&inherited.journal);
        let sorted = RecordsByKind::of(inherited);
        let session = sorted.session.as_ref().map(|(saved, _)| *saved);
        let others = addresses.into_iter().filter(|given| !sorted.addresses.contains(given));
        let addresses: Vec<String> = sorted.addresses.iter().cloned().chain(others).collect();
        let setup = JournalSetup { journal: Arc::clone(&journal), session, cached_until };
        let may_be_renewed =
            session.is_some() && matches!(credential, Credential::Token { file: Some(_), .. });
        let warnings = LogLimiter::default();
        let (cluster, leader) = loop {
            let (addresses, credential, setup) =
                (addresses.clone(), credential.clone(), Some(setup.clone()));
            let asked = async {
                let cluster =
                    Cluster::connect_with(addresses, credential, label, config.clone(), setup)
                        .await?;
                let leader = fetch_leader_state(&cluster, &sorted).await?;
                Ok((cluster, leader))
            };
            match asked.await {
                Ok(asked) => break asked,
                Err(e @ (ClientError::WrongKey(_) | ClientError::Fs(FsError::Denied(_))))
                    if !may_be_renewed =>
                {
                    journal.freeze();
                    return Err(e);
                }
                Err(e) if session.is_none() => return Err(e),
                Err(e) if warnings.try_log().is_some() => {
                    tracing::warn!(error = %e, "cannot take the session over yet");
                }
                Err(_) => {}
            }
            tokio::time::sleep(TAKEOVER_RETRY_PAUSE).await;
        };
        let fs = Self::new(&cluster);
        fs.restore(sorted, leader, &repeated);
        if session.is_some() {
            tokio::spawn(async move {
                tokio::time::sleep_until(cached_until.into()).await;
                let shared = &cluster.shared;
                (0..shared.meta.shards())
                    .for_each(|shard| shared.recalled(shard, &[ALL_DELEGATIONS]));
            });
        }
        Ok(fs)
    }

    fn restore(
        &self,
        mut sorted: RecordsByKind,
        mut leader: LeaderState,
        repeated: &[Arc<SystemCall>],
    ) {
        let cluster = &self.shared.cluster;
        let (_, epoch) = cluster.session.current();
        let calls: HashMap<u64, &Arc<SystemCall>> = repeated.iter().map(|c| (c.id(), c)).collect();
        for (saved, _) in sorted.inodes.values().flat_map(|records| &records.files) {
            if let Some(call) = saved.call.and_then(|id| calls.get(&id)) {
                call.prior_effects(|earlier| earlier.file = Some((saved.file, saved.created)));
            }
        }
        for copy in sorted.batches.values() {
            for (id, inode) in copy.read().map_or(Vec::new(), |(_, made)| made) {
                let Some(call) = calls.get(&id) else { continue };
                call.prior_effects(|earlier| earlier.queued = Some(inode));
                copy.keep_until_reply_to(call);
            }
        }
        // The tickets (sequence numbers in use) of commits are kept until the inodes' journal
        // records show the commits' results. If this process died earlier, the next one would need
        // the tickets to learn those results.
        let mut tickets: Vec<Ticket> = Vec::new();
        for (sequence, purpose, entry) in sorted.tickets {
            let ticket = cluster.meta_sequences.inherit(sequence, Some(entry));
            let made = leader.made.as_mut().map(|made| made.remove(&sequence).flatten());
            match (purpose, made) {
                (Purpose::Commit { inode, changes }, Some(Some(_))) => {
                    sorted
                        .inodes
                        .entry(inode)
                        .and_modify(|r| r.committed_change_count = Some(changes));
                    tickets.push(ticket);
                }
                (Purpose::Call(id, effect), made @ (None | Some(Some(_)))) => {
                    let Some(call) = calls.get(&id) else { continue };
                    call.prior_effects(|earlier| {
                        // The handle is not released as unused: the repeated system call will get
                        // it with the reply that the leader remembers.
                        if let (Some(Some(OpReply::Opened(opened))), None) = (&made, earlier.file) {
                            leader.handles.remove(&(opened.attr.inode, opened.handle));
                        }
                        earlier.changes.push((effect, made.map(|_| ticket)));
                    });
                }
                _ => {}
            }
        }
        let restore = |(number, records)| {
            self.restore_inode(
                number,
                records,
                &mut sorted.lock_owners_by_file,
                &mut leader,
                &calls,
            )
        };
        let restored: Vec<_> = sorted.inodes.into_iter().filter_map(restore).collect();
        drop(tickets);
        if let Some(journal) = &cluster.journal {
            let new = || journal.add(&cluster.session.record(&cluster.meta));
            cluster
                .session
                .save_in(sorted.session.map_or_else(new, |(_, entry)| entry), &cluster.meta);
        }
        for OpenHandle { handle, write, .. } in leader.handles.into_values() {
            self.shared.queue_release(SessionHandle { handle, epoch, write });
        }
        // The restored writes are sent only after all inodes are restored. Each write tells the
        // data node that all lower sequence numbers are answered, which is wrong until all restored
        // numbers are registered.
        for (inode, ready) in restored {
            inode.send_segments(ready);
            // The claim to append at the file's end is returned at once. If server processes kept
            // dying, each would restore the claim as new, and it would never get old enough to be
            // returned.
            inode.spawn_append_claim_return();
        }
        cluster.leased.finish_takeover();
    }

    /// Restores one open inode with its files. Returns the inode, and its segments that were in
    /// flight.
    fn restore_inode(
        &self,
        number: u64,
        records: InodeRecords,
        lock_owners_by_file: &mut HashMap<u64, Vec<(u64, Entry)>>,
        leader: &mut LeaderState,
        calls: &HashMap<u64, &Arc<SystemCall>>,
    ) -> Option<(Arc<OpenInode>, crate::open::writer::SendableSegments)> {
        let InodeRecords { files, inode: record, mut segments, committed_change_count } = records;
        let cluster = &self.shared.cluster;
        let (_, epoch) = cluster.session.current();
        let SavedFile { inode: id, lineage, .. } = files.first()?.0;
        let mut saved = record.as_ref().map(|(saved, _)| saved.clone()).unwrap_or_default();
        let found = leader.attrs.get(&id).filter(|attr| attr.lineage == lineage);
        if let Some(changes) = committed_change_count {
            saved.clear_committed_changes(changes);
        }
        saved.stale |= found.is_none();
        let attr = found.cloned().unwrap_or_else(|| Attr::blank(id, FileKind::File));
        // If the session has expired, no data node can say whether a write that was already sent
        // was applied (R20). Such a write counts as lost.
        let is_unknown =
            |copy: &JournaledSegment| leader.made.is_none() && copy.saved.sequence.is_some();
        let has_changes = !segments.is_empty() || !saved.ends.is_empty();
        let is_lost = segments.iter().any(is_unknown) || saved.stale && has_changes;
        if saved.stale {
            (saved.ends, saved.mtime, saved.set) = Default::default();
        }
        let inode = Arc::new(OpenInode::new(Arc::clone(&self.shared), attr, lineage, number));
        let ready = {
            let mut state = inode.state();
            state.saved = record;
            state.restore(&saved, calls);
            state.opens = files.len();
            if is_lost {
                state.record_write_failure(ClientError::UnsyncedLost);
            }
            let lost: Vec<JournaledSegment> =
                segments.extract_if(.., |c| saved.stale || is_unknown(c)).collect();
            let (end, now) = (saved.buffer_end, Instant::now());
            let inherited = state.buffer.inherit(segments, end, &cluster.data_sequences, now);
            let (ready, bytes) = inherited.unwrap_or_else(|_| {
                state.record_write_failure(ClientError::UnsyncedLost);
                Default::default()
            });
            self.shared.write_budget.take(bytes);
            state.save();
            drop(lost);
            ready
        };
        let handles = &mut leader.handles;
        let of_inode = (id, HandleId(0))..=(id, HandleId(u64::MAX));
        // The previous process may have claimed the file's end for appending. The client assumes
        // so, in order to return the claim, which would otherwise block other writers.
        if handles.range(of_inode.clone()).any(|(_, handle)| handle.write) {
            inode.state().append_claim = Some(AppendClaim::of_open(epoch, true));
        }
        let mut files = files;
        files.sort_by_key(|(saved, _)| !FileHandle(saved.file).is_for_writing());
        for (saved, entry) in files {
            let file = FileHandle(saved.file);
            let fitting = handles.range(of_inode.clone()).filter(|(_, h)| h.lineage == lineage);
            let best =
                fitting.min_by_key(|(_, h)| h.write != file.is_for_writing()).map(|(key, _)| *key);
            let handle = best.and_then(|key| handles.remove(&key));
            let may_be_leased = handle.is_none() && leader.made.is_some() && !file.is_for_writing();
            let open_lease = may_be_leased.then(|| cluster.leased.inherit_open_lease(id));
            let remote = handle.map(|h| SessionHandle {
                handle: h.handle,
                epoch,
                write: file.is_for_writing(),
            });
            let phase = remote
                .map(Phase::Handle)
                .or(open_lease.map(Phase::Leased))
                .unwrap_or(Phase::Restored);
            self.register_file(file, Arc::clone(&inode), phase);
            let file = self.file(file).ok()?;
            file.seen_failures.store(saved.seen_failures, Ordering::Release);
            file.entry.get_or_init(|| entry);
            for (owner, entry) in lock_owners_by_file.remove(&saved.file).unwrap_or_default() {
                self.shared.locks.note(id, LockHolder { owner, file: file.id }, || Some(entry));
            }
        }
        if !saved.stale {
            self.shared.inodes().insert(id, Arc::clone(&inode));
        }
        Some((inode, ready))
    }

    /// Whether a previous server process of the mount has opened this handle, but has left no
    /// record of it in the journal.
    pub fn is_unjournaled_open_file(&self, file: FileHandle) -> bool {
        file.0 < self.shared.first_number && self.file(file).is_err()
    }

    /// Opens a file again under its old handle, if the previous server process has left no journal
    /// record of it ([`Self::is_unjournaled_open_file`]). The file's locks are lost. If the handle
    /// is for writing, its next write or fsync reports that unsynced writes were lost. Two calls of
    /// this function must not run at the same time.
    pub async fn reopen_unjournaled_file(&self, file: FileHandle, inode: InodeId) -> Result<()> {
        if !self.is_unjournaled_open_file(file) {
            return Ok(());
        }
        let op =
            Op::Open { inode, open: OpenMode { write: file.is_for_writing(), truncate: false } };
        let (reply, epoch) = self.shared.cluster.mutate(op, None).await?;
        let opened = self.register_opened_as(file, reply, epoch)?;
        if file.is_for_writing() {
            self.file(file)?.inode.state().record_write_failure(ClientError::UnsyncedLost);
        }
        self.journal_open_file(opened);
        Ok(())
    }
}

impl SavedInode {
    /// Clears the times and attributes that a successful commit of the first `changes` changes has
    /// included. The end offsets of writes stay, because committing them twice does no harm.
    fn clear_committed_changes(&mut self, changes: u64) {
        if self.last_set <= changes {
            self.set = Default::default();
        }
        if self.last_write <= changes {
            self.mtime = None;
        }
        if self.last_set.max(self.last_write) <= changes {
            self.ctime = None;
        }
    }
}

impl InodeState {
    fn restore(&mut self, saved: &SavedInode, calls: &HashMap<u64, &Arc<SystemCall>>) {
        self.ends = saved.ends.iter().copied().collect();
        (self.mtime, self.ctime, self.set) = (saved.mtime, saved.ctime, saved.set);
        (self.last_write, self.last_set) = (saved.last_write, saved.last_set);
        self.changes = saved.last_write.max(saved.last_set);
        (self.lock_epoch, self.stale, self.is_write_through) =
            (saved.lock_epoch, saved.stale, saved.is_write_through);
        self.failures = saved.failures;
        self.failure = (saved.failures > 0).then_some(ClientError::UnsyncedLost);
        if self.has_uncommitted_changes() {
            self.note_uncommitted();
        }
        for (id, offset) in &saved.writers {
            if let Some(call) = calls.get(id) {
                call.prior_effects(|earlier| earlier.written = Some(*offset));
                self.writers.push((Arc::downgrade(call), *id, *offset));
            }
        }
    }
}

/// Sends the batches of queued changes that the previous server process has left in the journal.
/// The metadata log applies each batch at most once.
async fn resend_journaled_batches(cluster: &Cluster, sorted: &RecordsByKind) -> Result<()> {
    let (shared, (session, _)) = (&cluster.shared, cluster.shared.session.current());
    let ended = sorted.changes_lost.keys().next_back();
    for copy in sorted.batches.values().filter(|copy| Some(&copy.saved.number) > ended) {
        let sent = match copy.read() {
            Ok((batch, _)) => match shared.send_batch(&Op::Batch(batch), Vec::new()).await? {
                // If the batch's session is still alive, changes are dropped only because their job
                // has ended. That is not reported as a loss.
                _ if copy.saved.session == session => Ok(()),
                done => check_nothing_dropped(&done, &Default::default()),
            },
            Err(_) => Err(ClientError::UnsyncedLost),
        };
        if let Err(error) = sent {
            shared.queue().note_loss(&error);
            return Ok(());
        }
    }
    if ended.is_some() {
        shared.queue().note_loss(&ClientError::UnsyncedLost);
    }
    Ok(())
}

/// Sends the journaled batches again, and asks the leader for the session's replies, handles and
/// file attributes. Changes nothing in the journal, so it can be repeated.
async fn fetch_leader_state(cluster: &Cluster, sorted: &RecordsByKind) -> Result<LeaderState> {
    let shared = &cluster.shared;
    let (session, epoch) = shared.session.current();
    let mut leader = LeaderState { made: None, handles: BTreeMap::new(), attrs: HashMap::new() };
    if sorted.session.as_ref().is_some_and(|(saved, _)| saved.epoch == epoch) {
        // The tickets mark these sequence numbers as unanswered, so that the metadata plane keeps
        // their replies.
        let sequences: Vec<Sequence> = sorted.tickets.iter().map(|ticket| ticket.0).collect();
        let _tickets: Vec<_> =
            sequences.iter().map(|s| shared.meta_sequences.inherit(*s, None)).collect();
        let cancel = async |sequence| {
            Ok::<_, ClientError>((
                sequence,
                shared.cancel(session, sequence, shared.deadline()).await?,
            ))
        };
        let cancels = Vec::from_iter(sequences.into_iter().map(cancel));
        leader.made = Some(
            stream::iter(cancels)
                .buffer_unordered(TAKEOVER_REQUESTS_IN_FLIGHT_MAX)
                .try_collect()
                .await?,
        );
        resend_journaled_batches(cluster, sorted).await?;
        // All requests of the previous process are now applied or cancelled, so the list of the
        // session's handles can't change while it is read.
        for shard in 0..shared.meta.shards() {
            let mut after = None;
            loop {
                let QueryReply::Handles(page) =
                    shared.query_in_session(session, Query::Handles { shard, after }).await?
                else {
                    return Err(ClientError::Metadata("no handles in the reply".into()));
                };
                after = page.last().map(|last| (last.inode, last.handle));
                leader.handles.extend(page.iter().map(|h| ((h.inode, h.handle), *h)));
                if page.len() < PAGE_ENTRIES_MAX as usize {
                    break;
                }
            }
        }
        // A file that was created in a delegated directory has no handle at the leader. It gets one
        // now, because the delegation that protected the open file will be returned.
        for (saved, _) in sorted.inodes.values().flat_map(|records| &records.files) {
            let (inode, open) = (saved.inode, OpenMode::default());
            let own = (inode, HandleId(0))..=(inode, HandleId(u64::MAX));
            if !saved.created || leader.handles.range(own).next().is_some() {
                continue;
            }
            match shared.mutate(Op::Open { inode, open }, Some(epoch)).await {
                Ok((OpReply::Opened(opened), _)) => {
                    let (handle, lineage) = (opened.handle, opened.lineage);
                    let new = OpenHandle { inode, handle, lineage, write: false };
                    leader.handles.insert((inode, handle), new);
                }
                Err(e) if e.is_outage() => return Err(e),
                _ => {}
            }
        }
    } else {
        resend_journaled_batches(cluster, sorted).await?;
    }
    let attr = async |inode| match shared.query_in_session(session, Query::GetAttr(inode)).await {
        Ok(QueryReply::Attr(attr) | QueryReply::Leased(Some(attr), _)) => Ok(Some((inode, attr))),
        Err(e) if e.is_outage() => Err(e),
        _ => Ok(None),
    };
    let inodes = sorted.inodes.values().filter_map(|records| Some(records.files.first()?.0.inode));
    let attrs = stream::iter(Vec::from_iter(inodes.map(attr)))
        .buffer_unordered(TAKEOVER_REQUESTS_IN_FLIGHT_MAX);
    leader.attrs = attrs.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
    if shared.synthetic.is_some() {
        // Fails if the token has expired meanwhile. The refusals above would then be caused by the
        // token, and would not mean that the files are gone.
        shared.query_in_session(session, Query::Rights(None)).await?;
    }
    match shared.session.current().1 == epoch {
        true => Ok(leader),
        false => Err(FsError::SessionExpired.into()),
    }
}
