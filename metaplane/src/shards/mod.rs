//! Requests between the leaders of metadata shards (docs/adr/0016-shards.md).
//!
//! A process has a voter for each shard, with its own log, state and leader. All share one port,
//! and a connection's lane selects the shard. Leaders in the same process use the port, too,
//! because leadership can move. A rename into another shard:
//!
//! 1. The target's leader gets the client's request. If it doesn't know the session, `admit` asks
//!    the first shard.
//! 2. `transfer.rs` sends `Prepare` through [`crate::peers`]. In the source's leader,
//!    `answer_shard` receives it, and `transfer.rs` locks the name and returns its records.
//! 3. The target commits the records, replies to the client, and sends `Finish` to the source.
//!
//! `follow.rs` copies the cluster map and the user table from the first shard. `root.rs` merges the
//! root directory, `gather.rs` sends operators' calls to all shards, and `seating.rs` spreads
//! voters and leaders over the servers.

pub(crate) mod follow;
mod gather;
mod root;
mod seating;
mod transfer;

use crate::base::fs_error;
use crate::service::Service;
use crate::service::shutdown::ShutdownProgress;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply, unexpected};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a metadata shard delays its reply to another shard's messages, so that the S3 deletes
/// which those messages cause can finish.
const S3_DELETE_WAIT_MAX: Duration = Duration::from_secs(2);

impl Service {
    /// Executes a request of another shard's leader.
    pub(crate) async fn answer_shard(self: &Arc<Self>, call: ShardCall) -> FsResult<ShardReply> {
        let done = |_| ShardReply::Done;
        Ok(match call {
            ShardCall::Follow(map, table_version) => ShardReply::FirstShardState(Box::new(
                self.answer_follow_request(map, table_version).await?,
            )),
            ShardCall::Hours => ShardReply::Hours(self.shard_billing_lines().await?),
            ShardCall::StoreHours => {
                self.store_billing_hours(None).await.map(|()| ShardReply::Done)?
            }
            ShardCall::VolumeUsage => ShardReply::VolumeUsage(
                self.voter.read(|_, r| r.volume_uses()).await.map_err(fs_error)??,
            ),
            ShardCall::CheckNoHardLinksCross(path) => {
                self.check_volume_root(&path).await.map(|()| ShardReply::Done)?
            }
            ShardCall::Session(session) => {
                let client = self.voter.read(|_, r| r.client_of(session)).await;
                ShardReply::Session(client.map_err(fs_error)??)
            }
            ShardCall::Ended(sessions) => {
                let read = self.voter.read(|_, r| -> FsResult<Vec<_>> {
                    let mut ended = Vec::new();
                    for session in sessions {
                        ended.extend((!r.session_exists(session)?).then_some(session));
                    }
                    Ok(ended)
                });
                ShardReply::Sessions(read.await.map_err(fs_error)??)
            }
            ShardCall::OpenPool(pool) => {
                let open = Command::Shard(ShardCommand::OpenPool(pool));
                self.submit_internal(open).await.map(done)?
            }
            ShardCall::RegisterShard(shard, group) => {
                let found = Command::Shard(ShardCommand::RegisterShard(shard, group));
                self.submit_internal(found).await.map(done)?
            }
            ShardCall::Voters => ShardReply::Voters(self.shard_voters().await?),
            ShardCall::AddVoter(id, address) => {
                self.voter.add_voter(id, address).await?;
                ShardReply::Done
            }
            ShardCall::RemoveVoter(id) => {
                self.voter.remove_voter(id).await?;
                ShardReply::Done
            }
            ShardCall::TransferLeadership(id) => {
                self.voter.hand_over_to(id).await;
                ShardReply::Done
            }
            ShardCall::Sequence => {
                // The read is linearizable, so every grant that a client has received comes from a
                // command at or before this sequence number.
                let sequence = self.voter.read(|_, r| r.sequence()).await;
                ShardReply::Number(sequence.map_err(fs_error)??)
            }
            ShardCall::GroupsAwaitingLostMember(groups) => {
                let read = self.voter.read(|_, r| -> FsResult<Vec<_>> {
                    let mut held = Vec::new();
                    for (pg, applied_count_at_lease_end) in groups {
                        held.extend(
                            (!r.may_replace_member(pg, applied_count_at_lease_end)?).then_some(pg),
                        );
                    }
                    Ok(held)
                });
                ShardReply::Groups(read.await.map_err(fs_error)??)
            }
            ShardCall::Flush(inodes) => {
                ShardReply::Number(self.flusher.flush_in_this_shard(inodes).await?)
            }
            ShardCall::Spill(inodes) => {
                ShardReply::Number(self.flusher.spill_in_this_shard(inodes).await?)
            }
            ShardCall::GiveUpJobFiles(node, applied_count_at_lease_end, map) => {
                self.wait_for_map(map).await?;
                self.nodes.give_up_job_files(node, applied_count_at_lease_end).await?;
                ShardReply::Done
            }
            ShardCall::UnblockKey(inode, via) => {
                ShardReply::Number(self.flusher.free_s3_key(inode, via).await)
            }
            ShardCall::Dirty(files) => {
                let read = self.voter.read(|_, r| -> FsResult<Vec<_>> {
                    let one = |(pg, inode)| Ok((r.may_hold(pg, inode)?, r.attr(inode).is_ok()));
                    files.into_iter().map(one).collect()
                });
                ShardReply::Dirty(read.await.map_err(fs_error)??)
            }
            ShardCall::Abandon { node, applied_count_at_lease_end, map, yes } => {
                self.wait_for_map(map).await?;
                ShardReply::Abandoned(
                    self.nodes.give_up_data_on_node(node, applied_count_at_lease_end, yes).await?,
                )
            }
            ShardCall::Counts => ShardReply::Counts(self.shard_counts().await?),
            ShardCall::ShutDown(down) => {
                if !down {
                    self.flusher.flushes.is_flushing_everything.store(false, Ordering::Release);
                }
                self.submit_internal(Command::SetShutdown(down)).await.map(done)?
            }
            ShardCall::Drain => {
                self.flusher.flushes.is_flushing_everything.store(true, Ordering::Release);
                ShardReply::Number(
                    self.count_shutdown_work(&mut ShutdownProgress::default()).await?,
                )
            }
            ShardCall::Prepare(p, by) => {
                let _own = self.on_behalf_of(by, p.tx);
                let tx = p.tx;
                let payload = self.prepare_rename(p).await?;
                let mut in_grace = self.voter.leases().in_grace(by.session);
                if !in_grace.is_empty() {
                    let moved = self.voter.peek(|_, r| r.moved_by(tx)).map_err(fs_error)??;
                    in_grace.retain(|inode| moved.contains(inode));
                }
                ShardReply::Payload(payload, in_grace)
            }
            ShardCall::Finish(tx, committed, by) => {
                let _own = by.and_then(|by| self.on_behalf_of(by, tx));
                let finish = Command::Shard(ShardCommand::Finish(tx, committed));
                self.submit_internal(finish).await.map(done)?
            }
            ShardCall::Decide(tx) => ShardReply::Decided(self.decide_rename(tx).await?),
            ShardCall::Messages(from, messages) => {
                let released = messages.iter().filter_map(|m| m.fact.released_key());
                let released = released.map(str::to_owned).collect();
                let take = Command::Shard(ShardCommand::TakeMessages(from, messages));
                self.submit_internal(take).await?;
                // The reply waits until the released objects are deleted from S3. So the sender can
                // assume that the bucket has changed, too, unless S3 is slow.
                self.wait_for_deletes(released, Instant::now() + S3_DELETE_WAIT_MAX).await?;
                ShardReply::Done
            }
            ShardCall::RecallOpenLeases(mut files) => {
                // A linearizable read, because only the present leader knows all open leases.
                let read = self.voter.read(|_, _| self.voter.leases().recall_open_leases(&files));
                let free = read.await.map_err(fs_error)?;
                files.retain(|file| !free.contains(file));
                ShardReply::Inodes(files)
            }
            ShardCall::Root(session) => {
                let (attr, lease) = self.attr_in_this_shard(session, InodeId::ROOT).await?;
                ShardReply::Root(attr, lease)
            }
            ShardCall::Names { after, limit, with_attrs } => {
                let (entries, end) =
                    self.read_root_dir_in_this_shard(&after, limit, with_attrs).await?;
                ShardReply::Names { entries, end }
            }
        })
    }

    /// Copies a session from the first metadata shard, where sessions are opened, into this shard.
    /// Returns `false` if the session has ended.
    pub(crate) async fn import_session(
        &self,
        session: ebb_dataplane_protocol::SessionId,
    ) -> FsResult<bool> {
        if self.shard.is_first() {
            return Ok(false);
        }
        match self.ask_shard(0, ShardCall::Session(session)).await? {
            ShardReply::Session(None) => Ok(false),
            ShardReply::Session(Some((client, label, holder))) => {
                let admit = ShardCommand::AdmitSession { session, client, label, holder };
                self.submit_internal(Command::Shard(admit)).await?;
                Ok(true)
            }
            other => unexpected(&other),
        }
    }

    /// Asks the first metadata shard to create the placement groups of a pool.
    pub(crate) async fn create_pool_pgs(&self, pool: &str) -> FsResult<()> {
        let pool = pool.parse().map_err(|_| FsError::Invalid(format!("no pool: '{pool}'")))?;
        self.ask_shard(0, ShardCall::OpenPool(pool)).await.map(drop)
    }
}
