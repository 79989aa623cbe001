//! Requests between the leaders of metadata shards (docs/adr/0016-shards.md).
//!
//! A process has a Raft voter for each shard, with its own log, state and leader. All shards share
//! one port, and the `connection_index` in a connection's hello message selects the shard. Leaders
//! in the same process use the port, too, because leadership can move.
//!
//! A rename into another shard:
//!
//! 1. The target shard's leader gets the client's request. If it doesn't know the session,
//!    `copy_session_from_first_shard` fetches it.
//! 2. `transfer.rs` sends `Prepare` through [`crate::peers`]. In the source shard's leader,
//!    `handle_call_from_other_shard` receives the request, and `transfer.rs` locks the name and
//!    returns the records of the inodes that move.
//! 3. The target commits the records, replies to the client, and sends `Finish` to the source.
//!
//! The other files:
//! - `follow.rs` copies the cluster map and the user table from the first shard.
//! - `gather.rs` sends operators' calls to all shards.

pub(crate) mod follow;
mod gather;
mod transfer;

use crate::service::MetadataShardService;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::time::Duration;

/// How long a metadata shard delays its reply to another shard's messages, so that the S3 deletes
/// which those messages cause can finish.
const S3_DELETE_WAIT_MAX: Duration = Duration::from_secs(2);

impl MetadataShardService {
    /// Executes a request of another shard's leader.
    pub(crate) async fn handle_call_from_other_shard(
        self: &Arc<Self>,
        call: ShardCall,
    ) -> FsResult<ShardReply> {
        let done = |_| ShardReply::Done;
        Ok(match call {
            ShardCall::Follow(map, table_version) => ShardReply::FirstShardState(Box::new(
                self.answer_cluster_state_poll(map, table_version).await?,
            )),
            ShardCall::Hours => ShardReply::Hours(self.users.billing.shard_billing_lines().await?),
            ShardCall::StoreHours => {
                self.users.billing.upload_billing_lines(None).await.map(|()| ShardReply::Done)?
            }
            ShardCall::Bucket(call, table_version) => {
                Box::pin(self.admin.buckets.handle_bucket_call_in_shard(call, table_version))
                    .await?
            }
            ShardCall::ReleaseBuckets => {
                self.bucket_manager.release_added_buckets().await.map(|()| ShardReply::Done)?
            }
            ShardCall::VolumeUsage => {
                ShardReply::VolumeUsage(self.flusher.volume_usage_with_warnings().await?)
            }
            ShardCall::CheckNoHardLinksCross(path) => self
                .users
                .table
                .check_path_can_become_volume(&path)
                .await
                .map(|()| ShardReply::Done)?,
            ShardCall::Session(session) => {
                let client = self.voter.read(|r| r.session_client_info(session)).await;
                ShardReply::Session(client??)
            }
            ShardCall::Ended(asked, known) => {
                let read = self.voter.read(|r| r.ended_sessions_for_shard(&asked, known));
                ShardReply::Sessions(read.await??)
            }
            ShardCall::OpenPool(pool) => {
                let open = Command::Shard(ShardCommand::OpenPool(pool));
                self.submit_server_command(open).await.map(done)?
            }
            ShardCall::RegisterShard(shard, group) => {
                let register = Command::Shard(ShardCommand::RegisterShard(shard, group));
                self.submit_server_command(register).await.map(done)?
            }
            ShardCall::Voters => ShardReply::Voters(self.voters_of_this_shard().await?),
            ShardCall::AddVoter(id, address) => {
                self.voter.add_voter(id, address).await?;
                ShardReply::Done
            }
            ShardCall::RemoveVoter(id) => {
                self.voter.remove_voter(id).await?;
                ShardReply::Done
            }
            ShardCall::TransferLeadership(id) => {
                self.cluster.handover.hand_over_for_balance(id).await?;
                ShardReply::Done
            }
            ShardCall::OfferLeadership(_) | ShardCall::AnnounceHandover(_) => {
                return Err(FsError::Invalid("this voter leads already".into()));
            }
            ShardCall::ReportNetworkFaults(report) => {
                self.cluster.network.record_network_fault_report(report);
                ShardReply::Done
            }
            ShardCall::Sequence => {
                // Return this shard's count of applied commands. A caller that has lost a data node
                // needs it: only files that became dirty up to this count can have data on that
                // node. The read is linearizable, so the count misses no command that has made a
                // file dirty so far.
                let sequence = self.voter.read(|r| r.last_applied_command_sequence()).await;
                ShardReply::Number(sequence??)
            }
            ShardCall::GroupsAwaitingLostMember(groups) => {
                let read = self.voter.read(|r| -> FsResult<Vec<_>> {
                    let mut held = Vec::new();
                    for (pg, sequence_at_expiry) in groups {
                        held.extend(
                            (!r.can_replace_member_without_loss(pg, sequence_at_expiry)?)
                                .then_some(pg),
                        );
                    }
                    Ok(held)
                });
                ShardReply::Groups(read.await??)
            }
            ShardCall::Flush(inodes) => {
                ShardReply::Number(self.flusher.flush_in_shard_counting_failures(inodes).await?)
            }
            ShardCall::Spill(inodes) => {
                ShardReply::Number(self.flusher.spill_in_shard_counting_failures(inodes).await?)
            }
            ShardCall::GiveUpJobFiles(node, sequence_at_expiry, map) => {
                self.wait_for_map(map).await?;
                self.nodes.abandon_job_data_in_this_shard(node, sequence_at_expiry).await?;
                ShardReply::Done
            }
            ShardCall::UnblockKey(inode, via) => ShardReply::Number(
                self.flusher.flush_renamed_inode_counting_failures(inode, via).await,
            ),
            ShardCall::Dirty(pg_inode_pairs) => {
                let read = self.voter.read(|r| -> FsResult<Vec<_>> {
                    let one = |(pg, inode)| {
                        Ok((
                            r.may_pg_have_dirty_data(pg, inode)?,
                            r.attr_and_is_incomplete(inode).is_ok(),
                        ))
                    };
                    pg_inode_pairs.into_iter().map(one).collect()
                });
                ShardReply::Dirty(read.await??)
            }
            ShardCall::Abandon {
                node,
                command_sequence_at_lease_end: sequence_at_expiry,
                map,
                yes,
            } => {
                self.wait_for_map(map).await?;
                ShardReply::Abandoned(
                    self.flusher
                        .abandon_dirty_data_if_confirmed(node, sequence_at_expiry, yes)
                        .await?,
                )
            }
            ShardCall::Counts => ShardReply::Counts(self.collect_shard_stats().await?),
            ShardCall::ShutDown(down) => {
                self.admin.shutdown.set_own_shutdown_flag(down).await?;
                ShardReply::Done
            }
            ShardCall::SuspendFlushDelay(()) => {
                self.flusher.suspend_flush_delay();
                ShardReply::Done
            }
            ShardCall::Drain => ShardReply::Number(self.admin.shutdown.drain_own_shard().await?),
            ShardCall::Prepare(p, _) => {
                ShardReply::Payload(self.prepare_rename_at_source_shard(p).await?, Vec::new())
            }
            ShardCall::Finish(tx, committed, _) => {
                let finish = Command::Shard(ShardCommand::Finish(tx, committed));
                self.submit_server_command(finish).await.map(done)?
            }
            ShardCall::Decide(tx) => {
                ShardReply::Decided(self.abort_rename_unless_committed(tx).await?)
            }
            ShardCall::Messages(from, messages) => {
                let released = messages.iter().filter_map(|m| m.body.released_s3_key());
                let released = Vec::from_iter(released.map(str::to_owned));
                let take = Command::Shard(ShardCommand::TakeMessages(from, messages));
                self.submit_server_command(take).await?;
                // The other shard's messages may ask this shard to delete S3 objects, such as the
                // old object of a file that was renamed away from here. Wait for these deletes, but
                // for `S3_DELETE_WAIT_MAX` at most. So when the sender gets the reply, the objects
                // are normally gone. A delete that waits for its turn holds up no message.
                let blockers = self.flusher.pull_blockers_of_deletes(&released);
                let free = released.into_iter().zip(blockers).filter(|(_, by)| by.is_none());
                let released = free.map(|(key, _)| key).collect();
                self.admin
                    .flushes
                    .wait_for_object_deletes(released, Instant::now() + S3_DELETE_WAIT_MAX)
                    .await?;
                ShardReply::Done
            }
            ShardCall::OldKeys(after) => ShardReply::OldKeys(
                self.admin.flushes.hasten_deletes_for_other_shard(&after).await?,
            ),
            ShardCall::RecallOpenLeases(mut files) => {
                // Recall the open leases on `files`, and reply with the files that a client may
                // still have open. Such opens have no Raft log entry, so only the current leader
                // knows them. The linearizable read confirms that this server still is that leader.
                let read = self
                    .voter
                    .read(|_| self.voter.leases().recall_and_list_deletable_files(&files));
                let free = read.await?;
                files.retain(|file| !free.contains(file));
                ShardReply::Inodes(files)
            }
            ShardCall::Root(session) => {
                let (attr, lease) =
                    self.clients.lookups.getattr_in_this_shard(session, InodeId::ROOT).await?;
                ShardReply::Root(attr, lease)
            }
            ShardCall::Names { after, limit, with_attrs } => {
                let (entries, end) = self
                    .clients
                    .lookups
                    .read_local_part_of_root_dir(&after, limit, with_attrs)
                    .await?;
                ShardReply::Names { entries, end }
            }
        })
    }
}
