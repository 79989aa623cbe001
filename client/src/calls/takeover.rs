//! Crash recovery of a FUSE mount. When the mount's server process dies, its replacement takes over
//! the cluster session and the open files. The dead process has left their state in the mount's
//! journal (docs/change/PROTOCOL.md, R132 and R133).
//!
//! The takeover has two steps:
//!
//! 1. The new process resends the queued metadata changes from the journal. It asks the metadata
//!    leader which requests were applied, which handles the session has, and for the attributes of
//!    the open files. This step can be repeated, also after another crash.
//! 2. The new process restores the open files in its memory, without a request. Their records stay
//!    in the journal.

use crate::Result;
use crate::base::config::ClientConfig;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::connection::cluster::{Cluster, MountRecoveryContext};
use crate::journal::call::{EarlierMutation, Syscall};
use crate::journal::file::{DATA_LOSS_NOTE, InheritedJournal, JournalRecordGuard};
use crate::journal::saved::{
    ClientJournalRecord, MutationOrigin, OpenFileRecord, OpenInodeRecord, SessionRecord,
};
use crate::journal::sequence::UnansweredRequestGuard;
use crate::open::append::AppendLock;
use crate::open::buffer::JournaledSegment;
use crate::open::file::FileHandle;
use crate::open::inode::{InodeState, OpenInode, ServerSideFileHandle};
use crate::open::owners::LockHolder;
use crate::open::phase::OpenFileStateAtLeader;
use crate::open::place::BytesPlace;
use crate::open::uncommitted::UncommittedChanges;
use crate::queue::journal::{JournaledBatch, JournaledStagedFile};
use crate::queue::{BatchSender, check_leader_applied_all_changes};
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{HandleId, InodeId, Sequence};
use ebb_metaplane_protocol::batch::ALL_DELEGATED_DIRS_WILDCARD;
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::query::{DIR_PAGE_ENTRIES_MAX, OpenHandleInfo};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Op, OpReply, Query, QueryReply};
use ebb_rpc::{Credential, LogLimiter};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum number of requests in flight while a new server process takes over a dead server's
/// session.
const SESSION_RECOVERY_CONCURRENCY_MAX: usize = 64;
/// Pause before a failed attempt to take over the session is repeated.
const SESSION_RECOVERY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// What a mount's new server process knows of its dead predecessor: the input of
/// [`FileSystem::connect_and_take_over_session`].
#[derive(Debug)]
pub struct SessionTakeoverInput {
    /// The mount's journal, with the client state that the mount's previous server process wrote
    /// before it died. If the journal is empty, the client opens a new session.
    pub inherited_journal: InheritedJournal,
    /// The system calls that the mount's previous server process had not answered when it died, and
    /// that the kernel has resent. They must not run before this process has restored the session
    /// and the open files.
    pub resent_syscalls: Vec<Arc<Syscall>>,
    /// Until this time the kernel may still use attributes and names that it got from the previous
    /// server process.
    pub kernel_cache_expires_at: Instant,
    /// The takeover sets this while it waits for a new token, because the cluster refuses the last.
    pub is_token_refused: tokio::sync::watch::Sender<bool>,
}

/// The records in the mount's journal that belong to one open inode: its open files, its state, and
/// its buffered ranges of written data (segments).
#[derive(Default)]
struct InodeJournalRecords {
    open_file_records: Vec<(OpenFileRecord, JournalRecordGuard)>,
    inode_record: Option<(OpenInodeRecord, JournalRecordGuard)>,
    buffered_write_segments: Vec<JournaledSegment>,
    /// Set if the dead server process sent the file's size and attributes to the metadata leader,
    /// but could not note the success in the journal. The client numbers its writes and attribute
    /// changes of each file. The leader has all of them up to this number.
    committed_change_count: Option<u64>,
}

/// All records that the previous server process has left in the journal, sorted by kind.
#[derive(Default)]
struct JournalRecordsByKind {
    session_record: Option<(SessionRecord, JournalRecordGuard)>,
    meta_addresses: Vec<String>,
    unanswered_request_records: Vec<(Sequence, MutationOrigin, JournalRecordGuard)>,
    /// The batches of metadata changes that the dead server process had queued for the metadata
    /// leader, by batch number.
    batches_by_number: BTreeMap<u64, JournaledBatch>,
    staged_files: Vec<JournaledStagedFile>,
    data_loss_markers_by_batch: BTreeMap<u64, JournalRecordGuard>,
    data_loss_note: Option<JournalRecordGuard>,
    records_by_open_inode: BTreeMap<u64, InodeJournalRecords>,
    /// The lock owners of each open file, by file handle.
    file_lock_owners_by_handle: HashMap<u64, Vec<(u64, JournalRecordGuard)>>,
}

/// The metadata leader's view of the session that this mount takes over from its dead server
/// process, and of that session's open files.
#[derive(Default)]
struct SessionStateAtLeader {
    /// The outcome of each request that the journal lists as unanswered, by request sequence
    /// number: the metadata leader's reply if the request was applied, and `None` if it never will
    /// be. The whole map is `None` if the session has expired, so that the outcomes are unknown.
    replies_to_pre_crash_requests: Option<HashMap<Sequence, Option<OpReply>>>,
    handles: BTreeMap<(InodeId, HandleId), OpenHandleInfo>,
    /// The attributes of the open files that still exist.
    attrs: HashMap<InodeId, Attr>,
}

impl JournalRecordsByKind {
    fn from_journal(inherited: InheritedJournal) -> Self {
        let mut all = Self::default();
        let restore_slot = |index| inherited.journal.restore_payload_slot(index);
        for (record, entry) in inherited.records_with_guards {
            match record {
                ClientJournalRecord::Session(saved, addresses) => {
                    (all.session_record, all.meta_addresses) = (Some((saved, entry)), addresses)
                }
                ClientJournalRecord::RequestSequence(sequence, purpose) => {
                    all.unanswered_request_records.push((sequence, purpose, entry))
                }
                ClientJournalRecord::File(saved) => all
                    .records_of_open_inode(saved.inode_journal_key)
                    .open_file_records
                    .push((saved, entry)),
                ClientJournalRecord::LockHolder { file, owner } => {
                    all.file_lock_owners_by_handle.entry(file).or_default().push((owner, entry))
                }
                ClientJournalRecord::Inode(saved) => {
                    let records = all.records_of_open_inode(saved.journal_key);
                    records.inode_record = Some((*saved, entry));
                }
                ClientJournalRecord::Segment(record) => {
                    let payload_slot = restore_slot(record.payload_slot_index);
                    all.records_of_open_inode(record.inode_journal_key)
                        .buffered_write_segments
                        .push(JournaledSegment { record, record_guard: entry, payload_slot });
                }
                ClientJournalRecord::Batch(saved) => {
                    let payload_slot = restore_slot(saved.payload_slot_index);
                    let copy = JournaledBatch::from_parts(saved, entry, payload_slot);
                    all.batches_by_number.insert(saved.batch_number, copy);
                }
                ClientJournalRecord::StagedFile(record) => {
                    let payload_slot = restore_slot(record.payload_slot_index);
                    let copy = JournaledStagedFile { record, _record_guard: entry, payload_slot };
                    all.staged_files.push(copy);
                }
                ClientJournalRecord::ChangesLost(ended) => {
                    drop(all.data_loss_markers_by_batch.insert(ended, entry))
                }
                ClientJournalRecord::TakeoverNote(bytes) if bytes == DATA_LOSS_NOTE => {
                    all.data_loss_note = Some(entry)
                }
                ClientJournalRecord::TakeoverNote(_)
                | ClientJournalRecord::LongTakeoverNote { .. } => {}
            }
        }
        // Drop the journal records of inodes that have no open file. Either the file was closed, or
        // its open had not returned yet when the previous server process died.
        all.records_by_open_inode.retain(|_, records| !records.open_file_records.is_empty());
        all
    }

    /// The records of all open files.
    fn opens(&self) -> impl Iterator<Item = OpenFileRecord> {
        let opens = self.records_by_open_inode.values().flat_map(|all| &all.open_file_records);
        opens.map(|(saved, _)| *saved)
    }

    fn records_of_open_inode(&mut self, inode_journal_key: u64) -> &mut InodeJournalRecords {
        self.records_by_open_inode.entry(inode_journal_key).or_default()
    }
}

impl FileSystem {
    /// Connects to the cluster and creates a file system, for a mount that keeps a crash recovery
    /// journal. With an empty journal, this works like [`Cluster::connect`] and [`Self::new`].
    ///
    /// If the journal has the session of a dead server process, this client continues that session,
    /// with its open files, locks and unsynced writes. In that case this function retries until it
    /// succeeds, unless the cluster refuses the cluster key or token. A token that comes from a
    /// file is retried even then, because the file may get a new token.
    ///
    /// The caller must call [`crate::Journal::set_read_only`] before it drops this future, and
    /// after an error. Otherwise the records that the next server process needs are erased.
    #[boxed]
    pub async fn connect_and_take_over_session(
        addresses: Vec<String>,
        credential: Credential,
        label: &str,
        config: ClientConfig,
        takeover: SessionTakeoverInput,
    ) -> Result<Self> {
        let SessionTakeoverInput {
            inherited_journal,
            resent_syscalls,
            kernel_cache_expires_at,
            is_token_refused,
        } = takeover;
        let journal = Arc::clone(&inherited_journal.journal);
        let journal_records = JournalRecordsByKind::from_journal(inherited_journal);
        let session = journal_records.session_record.as_ref().map(|(saved, _)| *saved);
        let others =
            addresses.into_iter().filter(|given| !journal_records.meta_addresses.contains(given));
        let addresses: Vec<String> =
            journal_records.meta_addresses.iter().cloned().chain(others).collect();
        let setup = MountRecoveryContext {
            mount_journal: Arc::clone(&journal),
            previous_session: session,
            kernel_cache_expires_at,
        };
        let may_be_renewed =
            session.is_some() && matches!(credential, Credential::Token { file: Some(_), .. });
        let warnings = LogLimiter::default();
        let (cluster, leader) = loop {
            let (addresses, credential, setup) =
                (addresses.clone(), credential.clone(), Some(setup.clone()));
            let asked = async {
                let cluster = Cluster::connect_with_recovery_context(
                    addresses,
                    credential,
                    label,
                    config.clone(),
                    setup,
                )
                .await?;
                let leader = fetch_session_state_from_leader(&cluster, &journal_records).await?;
                Ok((cluster, leader))
            };
            let asked = asked.await;
            let is_refused = matches!(
                asked,
                Err(ClientError::WrongKey(_) | ClientError::Fs(FsError::Denied(_)))
            );
            is_token_refused.send_replace(is_refused);
            match asked {
                Ok(asked) => break asked,
                Err(e) if is_refused && !may_be_renewed => {
                    journal.set_read_only();
                    return Err(e);
                }
                Err(e) if session.is_none() => return Err(e),
                Err(e) if warnings.try_log_and_take_omitted_count().is_some() => {
                    tracing::warn!(error = %e, "cannot take the session over yet");
                }
                Err(_) => {}
            }
            tokio::time::sleep(SESSION_RECOVERY_RETRY_DELAY).await;
        };
        let fs = Self::new(&cluster);
        if journal_records.data_loss_note.is_some() {
            cluster.state.queue().lock().losses.record_data_loss();
        }
        let kept_opens = journal_records.opens().filter(OpenFileRecord::is_kept_open).collect();
        fs.restore_state_from_journal(journal_records, leader, &resent_syscalls);
        // No delegation is returned, and no change is made, before the queued appends (R272).
        let appends_sent = fs.resume_queued_appends(kept_opens).await;
        if appends_sent.is_none() {
            cluster.state.metadata_cache.mark_open_files_restored_after_crash();
        }
        if session.is_some() {
            tokio::spawn(async move {
                if let Some(task) = appends_sent {
                    let _ = task.await;
                    cluster.state.metadata_cache.mark_open_files_restored_after_crash();
                }
                tokio::time::sleep_until(kernel_cache_expires_at.into()).await;
                let shared = &cluster.state;
                (0..shared.meta_client.shard_count()).for_each(|shard| {
                    shared.queue().handle_recalls(shard, &[ALL_DELEGATED_DIRS_WILDCARD])
                });
            });
        }
        Ok(fs)
    }

    fn restore_state_from_journal(
        &self,
        mut journal_records: JournalRecordsByKind,
        mut leader: SessionStateAtLeader,
        resent_syscalls: &[Arc<Syscall>],
    ) {
        let cluster = &self.state.cluster;
        let (_, session_epoch) = cluster.session.id_and_epoch();
        let resent_syscalls_by_id: HashMap<u64, &Arc<Syscall>> =
            resent_syscalls.iter().map(|c| (c.id(), c)).collect();
        for saved in journal_records.opens() {
            if let Some(call) = saved.open_syscall_id.and_then(|id| resent_syscalls_by_id.get(&id))
            {
                call.with_resent_syscall_progress(|earlier| earlier.open = Some(saved));
            }
        }
        for copy in journal_records.batches_by_number.values() {
            for queued in copy.read().map_or(Vec::new(), |content| content.syscalls) {
                let Some(call) = resent_syscalls_by_id.get(&queued.syscall_id) else { continue };
                call.with_resent_syscall_progress(|earlier| {
                    earlier.inode_of_queued_change = Some(queued.inode)
                });
                copy.pin_in_journal_for_syscall(call);
            }
        }
        // The metadata leader may have applied a size and attribute update that the inode's journal
        // record still shows as unsent. `sequence_guards` keeps each such request marked as
        // unanswered until the inode's record is rewritten. So after another crash, the next
        // process can ask the leader for the outcome again.
        let mut sequence_guards: Vec<UnansweredRequestGuard> = Vec::new();
        for (sequence, purpose, entry) in journal_records.unanswered_request_records {
            let sequence_guard = cluster
                .metadata_request_sequences
                .restore_unanswered_request(sequence, Some(entry));
            let made = leader
                .replies_to_pre_crash_requests
                .as_mut()
                .map(|made| made.remove(&sequence).flatten());
            match (purpose, made) {
                (MutationOrigin::Commit { inode, change_count }, Some(Some(_))) => {
                    journal_records
                        .records_by_open_inode
                        .entry(inode)
                        .and_modify(|r| r.committed_change_count = Some(change_count));
                    sequence_guards.push(sequence_guard);
                }
                (MutationOrigin::Syscall(id, effect), made @ (None | Some(Some(_)))) => {
                    let Some(call) = resent_syscalls_by_id.get(&id) else { continue };
                    call.with_resent_syscall_progress(|earlier| {
                        // The leader has created a file handle for this system call, but the
                        // mount's server died before it replied to the kernel. The resent call will
                        // get the same handle from the leader. So remove the handle from
                        // `leader.handles`: all handles that remain there are released below.
                        if let (Some(Some(OpReply::Opened(opened))), None) = (&made, earlier.open) {
                            leader.handles.remove(&(opened.attr.inode, opened.handle));
                        }
                        earlier.mutations.push(EarlierMutation {
                            modified: effect,
                            sequence_guard: made.map(|_| sequence_guard),
                        });
                    });
                }
                _ => {}
            }
        }
        let restore = |(number, records)| {
            self.restore_inode(
                number,
                records,
                &mut journal_records.file_lock_owners_by_handle,
                &mut leader,
                &resent_syscalls_by_id,
            )
        };
        let restored: Vec<_> =
            journal_records.records_by_open_inode.into_iter().filter_map(restore).collect();
        drop(sequence_guards);
        if let Some(journal) = &cluster.journal {
            let new =
                || journal.add_record(&cluster.session.to_journal_record(&cluster.meta_client));
            cluster.session.attach_journal_record(
                journal_records.session_record.map_or_else(new, |(_, entry)| entry),
                &cluster.meta_client,
            );
        }
        for OpenHandleInfo { handle, has_had_write_grant, .. } in leader.handles.into_values() {
            self.state.queue_handle_release(ServerSideFileHandle {
                handle,
                session_epoch,
                is_open_for_write: has_had_write_grant,
            });
        }
        // Resend the restored writes only now, after all inodes are restored. Each write carries
        // the client's lowest unanswered sequence number, and the data node may forget all writes
        // below that number. The number would be too high while some restored writes are still
        // unknown to the client.
        for (inode, ready) in restored {
            inode.send_segments(ready);
            // Release the file's append lock, the cluster-wide exclusive right to append, at once
            // instead of after the usual delay. Each new server process restarts that delay, so a
            // mount in a crash loop would otherwise never release the lock.
            inode.spawn_append_lock_release();
        }
    }

    /// Restores one open inode, with its file handles and buffered writes, from the mount's
    /// journal. Returns the inode, and the writes that were in flight to data nodes and must be
    /// sent again.
    fn restore_inode(
        &self,
        inode_journal_key: u64,
        records: InodeJournalRecords,
        lock_owners_by_file: &mut HashMap<u64, Vec<(u64, JournalRecordGuard)>>,
        leader: &mut SessionStateAtLeader,
        calls: &HashMap<u64, &Arc<Syscall>>,
    ) -> Option<(Arc<OpenInode>, crate::open::writer::SendableWriteSegments)> {
        let InodeJournalRecords {
            open_file_records: files,
            inode_record: record,
            buffered_write_segments: mut segments,
            committed_change_count,
        } = records;
        let cluster = &self.state.cluster;
        let (_, session_epoch) = cluster.session.id_and_epoch();
        let is_same_session = leader.replies_to_pre_crash_requests.is_some();
        let OpenFileRecord { inode: id, object_lineage, .. } = files.first()?.0;
        let mut saved = record.as_ref().map(|(saved, _)| saved.clone()).unwrap_or_default();
        let found = leader.attrs.get(&id).filter(|attr| attr.object_lineage == object_lineage);
        if let Some(changes) = committed_change_count {
            saved.clear_attrs_already_at_leader(changes);
        }
        saved.is_stale |= found.is_none();
        let attr = found.cloned().unwrap_or_else(|| Attr::blank(id, FileKind::File));
        // Data nodes recognise a repeated write by its session and sequence number. If the session
        // has expired, a write that was already sent can't be repeated safely, because it might be
        // applied twice. Such a write counts as lost (R20).
        let is_unknown =
            |copy: &JournaledSegment| !is_same_session && copy.record.request_sequence.is_some();
        let has_changes = !segments.is_empty() || !saved.uncommitted_end_offsets.is_empty();
        let is_lost = segments.iter().any(is_unknown) || saved.is_stale && has_changes;
        if saved.is_stale {
            (saved.uncommitted_end_offsets, saved.mtime, saved.deferred_setattr) =
                Default::default();
        }
        let inode = Arc::new(OpenInode::new(
            Arc::clone(&self.state),
            attr,
            object_lineage,
            inode_journal_key,
        ));
        let ready = {
            let mut state = inode.state();
            state.journal_record = record;
            state.restore_from_journal(&saved, calls);
            state.open_file_count = files.len();
            // In a new session the file has no handle yet, so its first one must be checked (R271).
            if saved.needs_append_lock && !is_same_session {
                state.place = BytesPlace::Unsent { has_moved_end: true, lock: None };
            }
            if is_lost {
                state.record_write_failure(ClientError::UnsyncedLost);
            }
            let lost: Vec<JournaledSegment> =
                segments.extract_if(.., |c| saved.is_stale || is_unknown(c)).collect();
            let (end, now) = (saved.write_buffer_end_offset, Instant::now());
            let inherited = state.buffer.restore_from_journal(
                segments,
                end,
                &cluster.data_request_sequences,
                now,
            );
            let (ready, bytes) = inherited.unwrap_or_else(|_| {
                state.record_write_failure(ClientError::UnsyncedLost);
                Default::default()
            });
            self.state.write_budget.force_reserve(bytes);
            state.save_to_journal();
            drop(lost);
            ready
        };
        let handles = &mut leader.handles;
        let of_inode = (id, HandleId(0))..=(id, HandleId(u64::MAX));
        // The dead server process may have held the file's append lock, the cluster-wide exclusive
        // right to append. The journal doesn't say. So assume that the lock is held, which makes
        // this client release it. Otherwise it could block other writers.
        let has_writer = handles.range(of_inode.clone()).any(|(_, h)| h.has_had_write_grant);
        if has_writer {
            let lock = AppendLock::from_open_reply(session_epoch, true);
            inode.state().place.replace_append_lock(Some(lock));
        }
        if files.iter().any(|(saved, _)| saved.is_kept_open()) {
            // Without a writer, the handle of the queued appends has ended with their session.
            let epoch = if has_writer { session_epoch } else { session_epoch - 1 };
            inode.state().place.mark_kept(epoch);
        }
        let (mut files, mut writers_handle) = (files, None);
        files.sort_by_key(|(saved, _)| !FileHandle(saved.file_handle).is_for_writing());
        for (saved, entry) in files {
            let file = FileHandle(saved.file_handle);
            let is_open_for_write = file.is_for_writing();
            let fitting =
                handles.range(of_inode.clone()).filter(|(_, h)| h.object_lineage == object_lineage);
            let best = fitting
                .min_by_key(|(_, h)| h.has_had_write_grant != is_open_for_write)
                .map(|(key, _)| *key);
            let mut handle = best.and_then(|key| handles.remove(&key));
            if is_open_for_write {
                // Writers may have shared a handle (R272).
                handle = handle.or(writers_handle);
                writers_handle = writers_handle.or(handle);
            }
            let registration = match handle {
                Some(OpenHandleInfo { handle, .. }) => {
                    let remote = ServerSideFileHandle { handle, session_epoch, is_open_for_write };
                    OpenFileStateAtLeader::Handle(remote)
                }
                None if is_same_session && !is_open_for_write => OpenFileStateAtLeader::Leased(
                    cluster.metadata_cache.new_placeholder_lease_after_crash(id),
                ),
                None => OpenFileStateAtLeader::Restored,
            };
            self.add_to_open_file_table(file, Arc::clone(&inode), registration);
            let file = self.file(file).ok()?;
            file.reported_write_failure_count
                .store(saved.write_failure_count_at_open, Ordering::Release);
            file.journal_record.get_or_init(|| entry);
            for (owner, entry) in lock_owners_by_file.remove(&saved.file_handle).unwrap_or_default()
            {
                let holder = LockHolder { owner, file_handle: file.id };
                self.state.locks.record_possible_lock_holder(id, holder, || Some(entry));
            }
        }
        if !saved.is_stale {
            self.state.open_inodes.lock().insert(id, Arc::clone(&inode));
        }
        Some((inode, ready))
    }

    /// Whether a previous server process of the mount has opened this handle, but has left no
    /// record of it in the journal.
    pub fn is_unjournaled_handle(&self, file: FileHandle) -> bool {
        file.0 < self.state.first_file_handle && self.file(file).is_err()
    }

    /// Reopens a file under its old handle after a crash of the mount's server process, if the
    /// mount's journal has no record of that handle ([`Self::is_unjournaled_handle`]).
    ///
    /// The file's locks are lost. If the handle is for writing, the next write or fsync through it
    /// reports that unsynced writes were lost. Two calls of this function must not run at the same
    /// time. Returns the file's attributes, or `None` if the handle is open already.
    pub async fn reopen_unjournaled_handle(
        &self,
        file: FileHandle,
        inode: InodeId,
    ) -> Result<Option<Attr>> {
        if !self.is_unjournaled_handle(file) {
            return Ok(None);
        }
        let reclaim = OpenMode { is_reclaim: true, ..OpenMode::default() };
        let op = Op::Open { inode, open: OpenMode { write: file.is_for_writing(), ..reclaim } };
        let (reply, epoch) = self.state.cluster.mutate_metadata(op, None).await?;
        let opened = self.finish_open(file, reply, epoch)?;
        if file.is_for_writing() {
            self.file(file)?.inode.state().record_write_failure(ClientError::UnsyncedLost);
        }
        Ok(Some(self.record_open_file_in_journal(opened).attr))
    }
}

impl OpenInodeRecord {
    /// Clears the unsent times and attributes that have in fact reached the metadata leader. The
    /// client numbers its changes to a file, and the leader has all of them up to
    /// `committed_change_count`. `uncommitted_end_offsets`, from which the leader learns the file's
    /// size, is kept: sending it twice does no harm.
    fn clear_attrs_already_at_leader(&mut self, committed_change_count: u64) {
        if self.change_count_at_last_setattr <= committed_change_count {
            self.deferred_setattr = Default::default();
        }
        if self.change_count_at_last_write <= committed_change_count {
            self.mtime = None;
        }
        if self.change_count_at_last_setattr.max(self.change_count_at_last_write)
            <= committed_change_count
        {
            self.ctime = None;
        }
    }
}

impl InodeState {
    fn restore_from_journal(
        &mut self,
        saved: &OpenInodeRecord,
        resent_syscalls_by_id: &HashMap<u64, &Arc<Syscall>>,
    ) {
        self.uncommitted = UncommittedChanges::from_journal(saved);
        (self.session_epoch_of_file_locks, self.is_stale, self.is_write_through) =
            (saved.session_epoch_of_file_locks, saved.is_stale, saved.is_write_through);
        self.failed_writes.old_data_end = saved.data_end.unwrap_or(self.failed_writes.old_data_end);
        self.write_failure_count = saved.write_failure_count;
        self.last_write_error =
            (saved.write_failure_count > 0).then_some(ClientError::UnsyncedLost);
        for (id, offset) in &saved.write_offsets_by_syscall_id {
            if let Some(call) = resent_syscalls_by_id.get(id) {
                call.with_resent_syscall_progress(|earlier| earlier.write_offset = Some(*offset));
                self.unanswered_write_syscalls.push((Arc::downgrade(call), *id, *offset));
            }
        }
    }
}

/// Keeps the writes of staged files from telling the nodes to forget the dead server's unanswered
/// writes, which this server is going to repeat (R19). That ends at those writes' timeout, because
/// a node whose window is full takes no later write. They then fail.
async fn keep_writes_unanswered(cluster: &Cluster, records: &JournalRecordsByKind) -> Infallible {
    let sequences = &cluster.state.data_request_sequences;
    let guards: Vec<_> = (records.records_by_open_inode.values())
        .flat_map(|records| &records.buffered_write_segments)
        .filter_map(|segment| segment.record.request_sequence)
        .map(|sequence| sequences.restore_unanswered_request(sequence, None))
        .collect();
    tokio::time::sleep(cluster.state.config.call_timeout).await;
    drop(guards);
    std::future::pending().await
}

/// Resends the batches of metadata changes that were still queued when the mount's previous server
/// process died. The batches come from the mount's crash recovery journal. Resending is safe,
/// because the metadata plane applies each batch at most once.
async fn resend_journaled_batches(
    cluster: &Cluster,
    journal_records: &JournalRecordsByKind,
) -> Result<()> {
    let shared = &cluster.state;
    let ended = journal_records.data_loss_markers_by_batch.keys().next_back();
    let mut sender = BatchSender::new(shared.queue());
    for copy in journal_records
        .batches_by_number
        .values()
        .filter(|copy| Some(&copy.record.batch_number) > ended)
    {
        let files = (journal_records.staged_files.iter())
            .filter(|file| file.record.batch_number == copy.record.batch_number)
            .map(JournaledStagedFile::read)
            .collect::<std::io::Result<_>>();
        let sent = match (copy.read(), files) {
            (Ok(content), Ok(files)) => {
                match sender.send(&content.batch, &files, &[]).await? {
                    // These queued changes were made in the current session. In that case the
                    // metadata leader discards a change only if it is in the temporary directory of
                    // a job that has ended. That doesn't count as lost data.
                    _ if copy.record.session == shared.session.id_and_epoch().0 => Ok(()),
                    done => check_leader_applied_all_changes(&done, &Default::default()),
                }
            }
            _ => Err(ClientError::UnsyncedLost),
        };
        if let Err(error) = sent {
            shared.queue().lock().record_lost_changes(&error);
            return Ok(());
        }
    }
    if ended.is_some() {
        shared.queue().lock().record_lost_changes(&ClientError::UnsyncedLost);
    }
    Ok(())
}

/// The first step of a session takeover after a crash of the mount's server process. Resends the
/// change batches from the mount's journal. Asks the metadata leader for the outcome of each
/// unanswered request, the session's open handles, and the attributes of the open files. Leaves the
/// dead process's journal records unchanged, so it can be repeated.
async fn fetch_session_state_from_leader(
    cluster: &Cluster,
    journal_records: &JournalRecordsByKind,
) -> Result<SessionStateAtLeader> {
    let shared = &cluster.state;
    let (session, epoch) = shared.session.id_and_epoch();
    let mut leader = SessionStateAtLeader::default();
    let earlier_session = journal_records.session_record.as_ref();
    if earlier_session.is_some_and(|(saved, _)| saved.session_epoch == epoch) {
        // Mark the sequence numbers of the dead process's requests as unanswered until the end of
        // this block. Otherwise the requests below would tell the metadata plane that it may forget
        // their replies.
        let sequences: Vec<Sequence> =
            journal_records.unanswered_request_records.iter().map(|ticket| ticket.0).collect();
        let _tickets: Vec<_> = sequences
            .iter()
            .map(|s| shared.metadata_request_sequences.restore_unanswered_request(*s, None))
            .collect();
        let cancel = async |sequence| {
            Ok::<_, ClientError>((
                sequence,
                shared.cancel_mutation(session, sequence, shared.new_call_deadline()).await?,
            ))
        };
        let cancels = Vec::from_iter(sequences.into_iter().map(cancel));
        leader.replies_to_pre_crash_requests = Some(
            stream::iter(cancels)
                .buffer_unordered(SESSION_RECOVERY_CONCURRENCY_MAX)
                .try_collect()
                .await?,
        );
        tokio::select! {
            biased;
            never = keep_writes_unanswered(cluster, journal_records) => match never {},
            resent = resend_journaled_batches(cluster, journal_records) => resent?,
        }
        // Each request of the mount's dead server process is now either applied or cancelled. So
        // the session's list of open handles can't change while it is read page by page.
        for shard in 0..shared.meta_client.shard_count() {
            let mut after = None;
            loop {
                let query = Query::Handles { shard, after };
                let page = shared.query_leader_uncached(session, query).await?.into_handles()?;
                after = page.last().map(|last| (last.inode, last.handle));
                leader.handles.extend(page.iter().map(|h| ((h.inode, h.handle), *h)));
                if page.len() < DIR_PAGE_ENTRIES_MAX as usize {
                    break;
                }
            }
        }
        // The metadata leader doesn't know that a file is open if this client created the file
        // locally, in a delegated directory. Only the delegation kept other clients from deleting
        // the file's data, and the delegation will be returned. So open each such file at the
        // leader now. Buffered bytes may be appends, so they need the append lock (R271).
        for records in journal_records.records_by_open_inode.values() {
            let opens = &records.open_file_records;
            let Some((saved, _)) = opens.iter().find(|(saved, _)| saved.is_under_delegation) else {
                continue;
            };
            let inode = saved.inode;
            let own = (inode, HandleId(0))..=(inode, HandleId(u64::MAX));
            if leader.handles.range(own).next().is_some() {
                continue;
            }
            let send = |op| shared.mutate_metadata(op, Some(epoch));
            let reclaim = OpenMode { is_reclaim: true, ..OpenMode::default() };
            // If the leader refuses that lock, it refuses the buffered writes, too.
            let locked = match records.buffered_write_segments.is_empty() {
                true => None,
                false => send(Op::Append { inode, handle: None }).await.ok(),
            };
            let has_had_write_grant = locked.is_some();
            let reply = match locked {
                Some(reply) => Ok(reply),
                None => send(Op::Open { inode, open: reclaim }).await,
            };
            match reply {
                Ok((OpReply::Opened(opened), _)) => {
                    let (handle, object_lineage) = (opened.handle, opened.object_lineage);
                    let new = OpenHandleInfo { inode, handle, object_lineage, has_had_write_grant };
                    leader.handles.insert((inode, handle), new);
                }
                Err(e) if e.is_outage() => return Err(e),
                _ => {}
            }
        }
    } else {
        resend_journaled_batches(cluster, journal_records).await?;
    }
    let attr = async |inode| match shared
        .query_leader_uncached(session, Query::GetAttr(inode))
        .await
    {
        Ok(QueryReply::Attr(attr) | QueryReply::Leased(Some(attr), _)) => Ok(Some((inode, attr))),
        Err(e) if e.is_outage() => Err(e),
        _ => Ok(None),
    };
    let inodes = journal_records
        .records_by_open_inode
        .values()
        .filter_map(|records| Some(records.open_file_records.first()?.0.inode));
    let attrs = stream::iter(Vec::from_iter(inodes.map(attr)))
        .buffer_unordered(SESSION_RECOVERY_CONCURRENCY_MAX);
    leader.attrs = attrs.try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
    if shared.synthetic_dir_table.is_some() {
        // Check that the client's token is still valid. The attribute queries above treat a refusal
        // as "the file is gone", which would be wrong if the token had expired meanwhile.
        shared.query_leader_uncached(session, Query::Rights(None)).await?;
    }
    match shared.session.id_and_epoch().1 == epoch {
        true => Ok(leader),
        false => Err(FsError::SessionExpired.into()),
    }
}
