//! Applies log entries: passes each command to the module that implements it.

use crate::check::repair::Repairer;
use crate::dump::DumpLoader;
use crate::state::counters::Counter;
use crate::state::entry_cache::EntryCache;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::Directory;
use crate::state::kv::Kv;
use crate::state::reply::{done, refused};
use crate::state::tables::Ctx;
use crate::users::job::Jobs;
use crate::{Machine, Reader};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::admin::SizingLimits;
use ebb_metaplane_protocol::attr::Permissions;
use ebb_metaplane_protocol::command::{AccessSettings, Command, CommandReply, LogEntry};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Time};

impl Machine {
    /// Applies the commands of a Raft log entry in order, and returns one reply per command. It is
    /// deterministic: the same entries produce the same bytes in every voter's store.
    pub fn apply(kv: &mut dyn Kv, entry: &LogEntry) -> Vec<CommandReply> {
        let mut cache = EntryCache::new(kv);
        let apply = |command| {
            let reply = match begin(&mut cache, entry.now) {
                Ok(mut ctx) => ctx.command(command),
                Err(e) => CommandReply::Refused(e.to_string()),
            };
            cache.command_done();
            reply
        };
        let replies = entry.commands.iter().map(apply).collect();
        cache.finish();
        replies
    }
}

/// Creates the context for one command: increments the count of applied commands, and advances the
/// state machine's clock to `now`, unless the clock is already later.
fn begin(kv: &mut dyn Kv, now: Time) -> FsResult<Ctx<'_>> {
    let clock = Reader(&*kv).clock()?;
    let mut ctx = Ctx { kv, now: now.max(clock), sequence: 0, made_at: 0 };
    if ctx.now != clock {
        ctx.kv.set_counter(Counter::Clock, ctx.now.0 as u64);
    }
    ctx.sequence = ctx.kv.next(Counter::Sequence)?;
    ctx.made_at = ctx.sequence;
    Ok(ctx)
}

fn or_refused<T>(result: FsResult<T>, reply: impl FnOnce(T) -> CommandReply) -> CommandReply {
    match result {
        Ok(v) => reply(v),
        Err(e) => refused(&e),
    }
}

/// Number of low bits of a session id that count sessions. The bits above hold the cluster's
/// incarnation.
const SESSION_NUMBER_BITS: u32 = 32;

impl Ctx<'_> {
    fn command(&mut self, command: &Command) -> CommandReply {
        match command {
            Command::Format { cluster, pg_count, incarnation, lists_root_from_s3, access } => {
                done(self.format(*cluster, *pg_count, *incarnation, *lists_root_from_s3, *access))
            }
            Command::Client { session, sequence, answered_below, op } => CommandReply::Op(
                self.client_op(*session, *sequence, *answered_below, |ctx| ctx.op(*session, op)),
            ),
            Command::OpenSession { client, label, holder } => {
                CommandReply::Session(self.open_session(*client, label, *holder))
            }
            Command::EndSessions(ids) => done(self.end_sessions(ids)),
            Command::RegisterNode(call) => CommandReply::Node(self.maps().register_node(call)),
            Command::SetNodeState(node, state) => done(self.maps().set_node_state(*node, *state)),
            Command::SetDesiredNodes(nodes) => {
                self.maps().set_desired(*nodes);
                CommandReply::Done
            }
            Command::SetSizing(sizing) => {
                self.kv.set_counter(Counter::Sizing, sizing.map_or(0, SizingLimits::to_bits));
                CommandReply::Done
            }
            Command::Resize(nodes) => done(self.maps().resize(*nodes)),
            Command::PgMoving(pg) => done(self.maps().mark_pg_moving(*pg)),
            Command::SaveDedupWindows { pg, from, entries } => {
                done(self.maps().save_dedup_windows(*pg, *from, entries))
            }
            Command::SetPg { pg, from, members } => done(self.maps().set_pg(*pg, *from, members)),
            Command::ReplaceMember { pg, from, members, applied_count_at_lease_end } => {
                done(self.maps().replace_member(*pg, *from, members, *applied_count_at_lease_end))
            }
            Command::AbandonInodes { node, applied_count_at_lease_end, inodes } => {
                done(self.abandon_inodes(*node, *applied_count_at_lease_end, inodes))
            }
            Command::RemoveNode { node, applied_count_at_lease_end } => {
                done(self.remove_node(*node, *applied_count_at_lease_end))
            }
            Command::SetReplication { replicas, min_in_sync } => {
                done(self.maps().set_replication(*replicas, *min_in_sync))
            }
            Command::AddMember { pg, from, member } => {
                done(self.maps().add_member(*pg, *from, *member))
            }
            Command::MemberInSync { pg, from, member } => {
                done(self.maps().member_in_sync(*pg, *from, *member))
            }
            Command::DropMember { pg, from, member, is_planned } => {
                done(self.maps().drop_member(*pg, *from, *member, *is_planned))
            }
            Command::TakeOver { pg, from, to, keeps_old_primary } => {
                done(self.maps().take_over(*pg, *from, *to, *keeps_old_primary))
            }
            Command::SetShutdown(down) => done(self.maps().set_shutdown(*down)),
            Command::ConfirmShutdown => done(self.maps().confirm_shutdown()),
            Command::FlushBegin { inodes, via_temporary_key } => {
                or_refused(self.flush_begin(inodes, *via_temporary_key), CommandReply::Tickets)
            }
            Command::FlushSealed(seals) => {
                or_refused(self.flush_sealed(seals), CommandReply::Plans)
            }
            Command::FlushAbort(inodes) => done(self.flush_abort(inodes)),
            Command::FlushCommit(outcomes) => done(self.flush_commit(outcomes)),
            Command::Fenced(seals) => done(self.apply_fence_results(seals)),
            Command::NoticesDone(ids) => done(self.delete_acknowledged_notices(ids)),
            Command::KeyBegin(keys) => or_refused(self.begin_key_deletes(keys), CommandReply::Keys),
            Command::FinalCheckBegin(keys) => {
                or_refused(self.final_check_begin(keys), CommandReply::Keys)
            }
            Command::KeyDone(results) => {
                // Apply all results before returning an error. Otherwise one key's error would
                // leave the requests of the other keys marked as in flight.
                let all: Vec<_> =
                    results.iter().map(|(nonce, r)| self.apply_s3_result(*nonce, r)).collect();
                done(all.into_iter().collect())
            }
            Command::RecordLostReplies(doubts) => {
                done(doubts.iter().try_for_each(|d| self.record_lost_reply(d.nonce, d.valid_ms)))
            }
            Command::Ingest { dir, applied_count_at_listing, entries, page } => {
                done(self.ingest(*dir, *applied_count_at_listing, entries, page.as_ref()))
            }
            Command::SetIngestAttrs(found) => {
                done(found.iter().try_for_each(|(inode, etag, attrs)| {
                    self.set_attrs_from_head(*inode, etag, attrs)
                }))
            }
            Command::Adopt(changes) => {
                done(changes.iter().try_for_each(|a| self.apply_outside_change(a).map(|_| ())))
            }
            Command::BaseChanged(found) => {
                done(found.iter().try_for_each(|f| self.apply_base_change(f)))
            }
            Command::Rescued(rescue) => done(self.replace_with_rescued_ranges(rescue)),
            Command::ContinueDirRenames(limit) => done(self.advance_dir_rename_walk(*limit)),
            Command::Load(step, records) => done(DumpLoader { ctx: self }.load(*step, records)),
            Command::AllowOpenLeases(session) => done(self.allow_open_leases(*session)),
            Command::DeleteUnlinked(inodes) => done(self.delete_unlinked_files(inodes)),
            Command::EndGrants(files) => done(self.end_grants(files)),
            Command::UsageScan(usage_scan) => done(self.apply_usage_scan(usage_scan)),
            Command::ForgetBillHour(hour) => {
                self.delete_bill_lines_of_hour(*hour);
                CommandReply::Done
            }
            Command::UpdateVolumeIds(limit) => done(self.update_volume_ids(*limit)),
            Command::SetUserTable { user_table, after } => {
                done(self.set_user_table(user_table, *after))
            }
            Command::Repair(repairs) => done(Repairer { ctx: self }.repair_all(repairs)),
            Command::Shard(command) => self.shard_command(command),
            Command::CancelPgMove { pg, from } => done(self.maps().cancel_pg_move(*pg, *from)),
            Command::NewPrimaryTerm(core, from) => done(self.maps().new_primary_term(*core, *from)),
            Command::ExtendHolds(ms) => done(Jobs { ctx: self }.extend_holds(*ms)),
            Command::CleanUpJobs(names) => done(Jobs { ctx: self }.clean_up_jobs(*names)),
            Command::UploadBegun(upload) => {
                self.record_upload_start(upload);
                CommandReply::Done
            }
            Command::UploadEnded(upload) => {
                self.record_upload_end(upload);
                CommandReply::Done
            }
            Command::Revert { inodes, deletes } => done(self.revert(inodes, deletes)),
            Command::UnmappableGone(keys) => {
                self.forget_unmappable(keys);
                CommandReply::Done
            }
        }
    }

    fn format(
        &mut self,
        cluster: ClusterId,
        pg_count: u16,
        incarnation: Incarnation,
        backed: bool,
        access: AccessSettings,
    ) -> FsResult<()> {
        if self.read().is_formatted()? {
            return Err(FsError::Invalid("the state machine is formatted already".into()));
        }
        self.kv.set_counter(Counter::Formatted, 1);
        if access.read_only {
            self.kv.set_counter(Counter::ReadOnly, 1);
        }
        self.kv.set_counter(Counter::ClusterHigh, (cluster.0 >> 64) as u64);
        self.kv.set_counter(Counter::ClusterLow, cluster.0 as u64);
        self.kv.set_counter(Counter::Incarnation, u64::from(incarnation.0));
        // Session ids start with the incarnation, so that a mount that has outlived an earlier
        // cluster can't share its session id with a new client.
        self.kv.set_counter(Counter::NextSession, u64::from(incarnation.0) << SESSION_NUMBER_BITS);
        let count = PgCount::new(pg_count);
        self.kv.set_counter(Counter::PgCount, u64::from(count.raw()));
        // The root directory has inode id 1 in every incarnation of the cluster.
        self.kv.set_counter(Counter::NextInode, InodeId::ROOT.0);
        let (mode, uid, gid) = access.root;
        let mut root = Inode::new(
            InodeId::ROOT,
            FileKind::Directory,
            InodeId::ROOT,
            b"",
            Permissions { mode, uid, gid },
            self.now,
        );
        if backed {
            root.dir = Some(Directory::listing());
        }
        self.save(LoadedInode::created(root))?;
        self.maps().put_map(&ClusterMap {
            version: MapVersion(1),
            cluster,
            incarnation,
            nodes: Vec::new(),
            per_pool: if count.is_pooled() { count.per_pool() } else { 0 },
            pgs: vec![PgEntry::default(); usize::from(pg_count)],
        });
        Ok(())
    }
}
