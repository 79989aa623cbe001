//! Applies log entries: passes each command to the module that implements it.

use crate::state::counters::StateCounter;
use crate::state::entry_cache::CachingKv;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::DirInodeState;
use crate::state::kv::Kv;
use crate::state::tables::CommandContext;
use crate::{NamespaceStateMachine, StateReader};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::admin::AutoscaleLimits;
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::{Command, CommandReply, FsAccessSettings, LogEntry};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, UnixNanos};

impl NamespaceStateMachine {
    /// Applies the commands of a Raft log entry in order, and returns one reply per command. It is
    /// deterministic: the same entries produce the same bytes in every voter's store.
    pub fn apply_log_entry(kv: &mut dyn Kv, entry: &LogEntry) -> Vec<CommandReply> {
        Self::apply_commands(CachingKv::new(kv, false), entry)
    }

    /// Like [`Self::apply_log_entry`], with the rules of the early form of version 2
    /// (docs/change/PROTOCOL-VERSIONS.md, V9).
    pub fn apply_early_log_entry(kv: &mut dyn Kv, entry: &LogEntry) -> Vec<CommandReply> {
        Self::apply_commands(CachingKv::new(kv, true), entry)
    }

    fn apply_commands(mut cache: CachingKv<'_>, entry: &LogEntry) -> Vec<CommandReply> {
        let apply = |command| {
            let reply = match new_command_context(&mut cache, entry.leader_time) {
                Ok(mut ctx) => ctx.apply_command(command).unwrap_or_else(refusal_reply),
                Err(e) => CommandReply::Refused(e.to_string()),
            };
            cache.mark_end_of_command();
            reply
        };
        let replies = entry.commands.iter().map(apply).collect();
        cache.write_back_counters();
        replies
    }
}

/// Creates the context for one command: increments the count of applied commands, and advances the
/// state machine's clock to `now`, unless the clock is already later.
fn new_command_context(kv: &mut dyn Kv, now: UnixNanos) -> FsResult<CommandContext<'_>> {
    let clock = StateReader(&*kv).latest_log_entry_time()?;
    let mut ctx =
        CommandContext { kv, now: now.max(clock), command_sequence: 0, change_order_sequence: 0 };
    if ctx.now != clock {
        ctx.kv.set_counter(StateCounter::Clock, ctx.now.0 as u64);
    }
    ctx.command_sequence = ctx.kv.increment_counter(StateCounter::Sequence)?;
    ctx.change_order_sequence = ctx.command_sequence;
    Ok(ctx)
}

fn refusal_reply(e: FsError) -> CommandReply {
    CommandReply::Refused(match e {
        FsError::Invalid(why) => why,
        e => e.to_string(),
    })
}

/// Number of low bits of a session id that count sessions. The bits above them hold the cluster
/// incarnation, a number that rises each time that a cluster takes ownership of the bucket.
pub(crate) const SESSION_NUMBER_BITS: u32 = 32;

impl CommandContext<'_> {
    /// Returns the reply to a command. An error means that the command is refused.
    fn apply_command(&mut self, command: &Command) -> FsResult<CommandReply> {
        match command {
            Command::Format {
                cluster,
                pg_count,
                incarnation,
                lists_root_from_s3,
                access,
                root_xattrs,
            } => self.initialize_state_machine(
                *cluster,
                *pg_count,
                *incarnation,
                *lists_root_from_s3,
                *access,
                root_xattrs,
            )?,
            Command::Client { session, sequence, lowest_unanswered_sequence, op, absent_names } => {
                let outcome = self.apply_client_op_exactly_once(
                    *session,
                    *sequence,
                    *lowest_unanswered_sequence,
                    |ctx| ctx.apply_client_op(*session, op, *absent_names),
                );
                return Ok(CommandReply::Op(outcome));
            }
            Command::OpenSession { client, label, holder, sessions_max } => {
                let session = self.open_session(*client, label, holder.clone(), *sessions_max);
                return Ok(CommandReply::Session(session));
            }
            Command::EndSessions(ids) => self.end_sessions(ids)?,
            Command::RegisterNode(call) => {
                return Ok(CommandReply::Node(self.cluster_map_editor().register_node(call)));
            }
            Command::SetNodeState(node, state) => {
                self.cluster_map_editor().set_node_state(*node, *state)?
            }
            Command::SetDesiredNodes(nodes) => {
                self.cluster_map_editor().set_desired_node_count(*nodes)
            }
            Command::SetSizing(sizing) => self
                .kv
                .set_counter(StateCounter::Sizing, sizing.map_or(0, AutoscaleLimits::to_bits)),
            Command::Resize(nodes) => {
                self.cluster_map_editor().set_autoscaled_node_count(*nodes)?
            }
            Command::PgMoving(pg) => self.cluster_map_editor().mark_pg_migrating(*pg)?,
            Command::SaveDedupWindows { pg, from, entries } => {
                self.cluster_map_editor().save_pg_dedup_entries(*pg, *from, entries)?
            }
            Command::SetPg { pg, from, members } => {
                self.cluster_map_editor().set_pg_members(*pg, *from, members)?
            }
            Command::ReplaceMember { pg, from, members, command_sequence_at_lease_end } => self
                .cluster_map_editor()
                .replace_member(*pg, *from, members, *command_sequence_at_lease_end)?,
            Command::AbandonInodes { node, command_sequence_at_lease_end, inodes } => {
                self.abandon_dirty_data_of_lost_node(*node, *command_sequence_at_lease_end, inodes)?
            }
            Command::RemoveNode { node, command_sequence_at_lease_end } => {
                self.remove_lost_node_from_map(*node, *command_sequence_at_lease_end)?
            }
            Command::SetReplication { replicas, min_in_sync } => {
                self.cluster_map_editor().set_replication(*replicas, *min_in_sync)?
            }
            Command::AddMember { pg, from, member } => {
                self.cluster_map_editor().add_member(*pg, *from, *member)?
            }
            Command::MemberInSync { pg, from, member } => {
                self.cluster_map_editor().mark_member_in_sync(*pg, *from, *member)?
            }
            Command::DropMember { pg, from, member, is_planned } => {
                self.cluster_map_editor().drop_member(*pg, *from, *member, *is_planned)?
            }
            Command::TakeOver { pg, from, to, keeps_old_primary } => self
                .cluster_map_editor()
                .promote_backup_to_primary(*pg, *from, *to, *keeps_old_primary)?,
            Command::SetShutdown(down) => {
                self.cluster_map_editor().set_cluster_shutting_down(*down)?
            }
            Command::ConfirmShutdown => self.cluster_map_editor().finalize_cluster_shutdown()?,
            Command::FlushBegin { inodes, via_temporary_key } => {
                return self.begin_flushes(inodes, *via_temporary_key).map(CommandReply::Tickets);
            }
            Command::FlushSealed(seals) => {
                return self.plan_uploads_after_flush_seal(seals).map(CommandReply::Plans);
            }
            Command::DiscardStaged(inodes) => self.discard_named_staged_files(inodes)?,
            Command::FlushAbort(inodes) => self.abort_flushes_in_seal_phase(inodes)?,
            Command::FlushCommit(outcomes) => self.commit_flush_outcomes(outcomes)?,
            Command::Fenced(seals) => self.grow_files_after_writer_fence(seals)?,
            Command::NoticesDone(ids) => self.delete_acknowledged_notifications(ids)?,
            Command::KeyBegin(keys) => {
                return self.begin_s3_delete_requests(keys).map(CommandReply::Keys);
            }
            Command::FinalCheckBegin(keys) => {
                return self.begin_dangling_request_lookups(keys).map(CommandReply::Keys);
            }
            Command::KeyDone(results) => {
                // Apply all results before returning an error. Otherwise one key's error would
                // leave the requests of the other keys marked as in flight.
                let all: Vec<_> =
                    results.iter().map(|(nonce, r)| self.apply_s3_result(*nonce, r)).collect();
                all.into_iter().collect::<FsResult<()>>()?
            }
            Command::RecordLostReplies(lost_replies) => lost_replies.iter().try_for_each(|d| {
                self.record_lost_s3_reply(d.request_nonce, d.remaining_signature_ttl_ms)
            })?,
            Command::Ingest { dir, command_sequence_at_listing, entries, page } => {
                self.import_s3_listing(*dir, *command_sequence_at_listing, entries, page.as_ref())?
            }
            Command::SetIngestAttrs(found) => {
                found.iter().try_for_each(|(inode, etag, attrs)| {
                    self.set_attrs_from_s3_head_reply(*inode, etag, attrs)
                })?
            }
            Command::Adopt(changes) => changes
                .iter()
                .try_for_each(|(key, change)| self.adopt_change_at_key(key, change))?,
            Command::EvictInodes(inodes) => self.evict_inodes(inodes)?,
            Command::BaseChanged(found) => {
                found.iter().try_for_each(|f| self.apply_backing_object_change(f))?
            }
            Command::Rescued(rescue) => self.replace_file_with_rescue_dir(rescue)?,
            Command::ContinueDirRenames(limit) => self.advance_walk_to_rekey_renamed_dir(*limit)?,
            Command::Load(step, records) => self.load_dump(*step, records)?,
            Command::AllowOpenLeases(session) => self.enable_open_leases_for_session(*session)?,
            Command::DeleteUnlinked(inodes) => self.delete_unlinked_files(inodes)?,
            Command::EndRemovals(files) => self.end_removals(files)?,
            Command::EndGrants(files) => self.revoke_write_grants(files)?,
            Command::UsageScan(usage_scan) => self.apply_volume_usage_scan(usage_scan)?,
            Command::BillKeptData(lines) => self.bill_kept_data(lines)?,
            Command::ForgetBillHour(hour) => self.delete_bill_lines_of_hour(*hour),
            Command::UpdateVolumeIds(limit) => self.reassign_next_inode_volumes(*limit)?,
            Command::SetUserTable { user_table, after } => {
                self.set_user_table(user_table, *after)?
            }
            Command::Repair(repairs) => self.repair_all(repairs)?,
            Command::Shard(command) => return self.apply_shard_command(command),
            Command::CancelPgMove { pg, from } => {
                self.cluster_map_editor().cancel_pg_migration(*pg, *from)?
            }
            Command::NewPrimaryTerm(core, from) => {
                self.cluster_map_editor().restart_primary_terms_of_core(*core, *from)?
            }
            Command::ExtendHolds(ms) => self.postpone_expiry_of_all_jobs(*ms)?,
            Command::CleanUpJobs(names) => self.clean_up_ended_jobs(*names)?,
            Command::UploadBegun(upload) => self.record_multipart_upload_start(upload),
            Command::UploadEnded(upload) => self.record_multipart_upload_end(upload),
            Command::Revert { inodes, deletes } => {
                self.revert_unflushed_changes(inodes, deletes)?
            }
            Command::DropStuckData(files) => self.drop_stuck_data(files)?,
            Command::Bucket(command) => self.apply_bucket_command(command)?,
            Command::RaiseClusterVersion(version) => self.kv.raise_cluster_version(*version),
            Command::HoldUpgrade(is_held) => {
                self.kv.set_counter(StateCounter::UpgradeHeld, u64::from(*is_held))
            }
            Command::SetBucketLost(is_lost) => {
                self.kv.set_counter(StateCounter::BucketLost, u64::from(*is_lost))
            }
            Command::AssignZone(assignment) => self.cluster_map_editor().assign_zone(assignment)?,
            Command::UnmappableGone(keys) => self.forget_unmappable_s3_keys(keys),
        }
        Ok(CommandReply::Done)
    }

    fn initialize_state_machine(
        &mut self,
        cluster: ClusterId,
        pg_count: u16,
        incarnation: Incarnation,
        lists_root_from_s3: bool,
        access: FsAccessSettings,
        root_xattrs: &[(Vec<u8>, Vec<u8>)],
    ) -> FsResult<()> {
        if self.reader().is_formatted()? {
            return Err(FsError::Invalid("the state machine is formatted already".into()));
        }
        if !(1..=PgCount::DEFAULT_POOL_SIZE_MAX).contains(&pg_count) {
            return Err(FsError::Invalid(format!("a cluster can't have {pg_count} groups")));
        }
        self.kv.set_counter(StateCounter::Formatted, 1);
        if access.is_read_only {
            self.kv.set_counter(StateCounter::ReadOnly, 1);
        }
        if access.bucket_prefix_bytes > 0 {
            self.kv.set_counter(StateCounter::BucketPrefixBytes, access.bucket_prefix_bytes.into());
        }
        if access.inline_bytes_max > 0 {
            self.kv.set_counter(StateCounter::InlineBytesMax, access.inline_bytes_max);
        }
        self.kv.set_counter(StateCounter::ClusterHigh, (cluster.0 >> 64) as u64);
        self.kv.set_counter(StateCounter::ClusterLow, cluster.0 as u64);
        self.kv.set_counter(StateCounter::Incarnation, u64::from(incarnation.0));
        // The high bits of a session id are the cluster incarnation, which rises each time that a
        // cluster takes ownership of the bucket. So a mount that has outlived an earlier cluster
        // can't have the same session id as a new client.
        self.kv.set_counter(
            StateCounter::NextSession,
            u64::from(incarnation.0) << SESSION_NUMBER_BITS,
        );
        let count = PgCount::new(pg_count);
        self.kv.set_counter(StateCounter::PgCount, u64::from(count.to_encoded()));
        // The root directory always has inode id 1, also when a new cluster takes over the bucket.
        // Other inode ids differ from cluster to cluster.
        self.kv.set_counter(StateCounter::NextInode, InodeId::ROOT.0);
        let (mode, uid, gid) = access.root_mode_uid_gid;
        let mut root = Inode::new(
            InodeId::ROOT,
            FileKind::Directory,
            InodeId::ROOT,
            b"",
            Permissions { mode, uid, gid },
            self.now,
        );
        if lists_root_from_s3 {
            root.dir = Some(DirInodeState::new_needing_s3_listing());
        }
        if self.reader().has_change(ebb_dataplane_protocol::ProtocolChange::NewClusterHasSameTree) {
            self.put_xattrs(&mut root, root_xattrs);
        }
        self.save_inode(LoadedInode::from_new_inode(root))?;
        self.cluster_map_editor().put_map(&ClusterMap {
            version: MapVersion(1),
            cluster,
            incarnation,
            nodes: Vec::new(),
            default_pool_size: pg_count,
            pgs: vec![PgEntry::default(); usize::from(pg_count)],
        })?;
        self.sync_buckets_with_user_table()
    }
}
