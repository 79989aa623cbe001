//! Decides which metadata shard serves a name (docs/adr/0016-shards.md). A hash of the name assigns
//! each entry of the root directory, with its whole subtree, to one shard. A shard refuses
//! operations on other names, and its error names the responsible shard.
//!
//! Every shard has its own root directory with its own entries. The first shard keeps the
//! cluster-wide state, such as the cluster map. The other shards copy that state
//! ([`CommandContext::copy_map_and_node_counts`]).
//!
//! An outdated copy of the map is safe, and only delays writers. A shard puts its map version into
//! each signed permission to write (access grant). If that version is too old, the data node
//! refuses the write, and the client requests a new grant (PROTOCOL R26).

use crate::StateReader;
use crate::nodes::map::invalid_request_error;
use crate::state::counters::StateCounter;
use crate::state::tables::{CommandContext, RAFT_GROUP_BY_SHARD_TABLE, key};
use ebb_dataplane_protocol::{ClusterMapUpdate, InodeId, SessionId};
use ebb_metaplane_protocol::command::{CommandReply, ShardCommand};
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::shards::{
    HANDLE_SHARD_SHIFT, SHARDS_MAX, ShardIdentity, shard_of_inode, shard_of_root_dir_entry,
};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, RetryReason};

impl StateReader<'_> {
    /// Returns the index of this metadata shard, and the total number of shards.
    pub fn shard(&self) -> FsResult<ShardIdentity> {
        let [index, shard_count, ..] = self.counter(StateCounter::Shard)?.to_le_bytes();
        Ok(if shard_count == 0 {
            ShardIdentity::SINGLE_SHARD
        } else {
            ShardIdentity { index, shard_count }
        })
    }

    /// Returns the 8-bit shard field for the id of the `n`th new inode. With several metadata
    /// shards, this is the shard's index.
    ///
    /// With a single shard, a directory gets a hash of `n`, and other inodes copy their parent's
    /// field. These values mean nothing, but must stay as they are: replaying a Raft log must give
    /// the same ids.
    pub(crate) fn shard_bits_for_new_inode_id(
        &self,
        n: u64,
        parent: InodeId,
        kind: FileKind,
    ) -> FsResult<u16> {
        let shard = self.shard()?;
        Ok(match kind {
            _ if shard.has_other_shards() => u16::from(shard.index),
            FileKind::Directory => (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u16,
            _ => parent.pg_pool_and_shard_bits() & 0xff,
        })
    }

    /// Returns the metadata shard that is responsible for a name in the root directory. `None`:
    /// this shard is responsible, or `dir` isn't the root directory.
    pub(crate) fn redirect_shard_for_name(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> FsResult<Option<u8>> {
        if dir != InodeId::ROOT {
            return Ok(None);
        }
        let shard = self.shard()?;
        Ok(Some(shard_of_root_dir_entry(name, shard.shard_count))
            .filter(|owner_shard| *owner_shard != shard.index))
    }

    /// Fails with `Elsewhere`, which redirects the client, if another metadata shard is responsible
    /// for the name.
    pub(crate) fn check_name_in_this_shard(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        match self.redirect_shard_for_name(dir, name)? {
            None => Ok(()),
            Some(owner_shard) => Err(self.shard()?.redirect_error(owner_shard)),
        }
    }

    /// Returns the error for an inode that this metadata shard doesn't have: `Elsewhere` if another
    /// shard may have it, otherwise `Stale`.
    pub(crate) fn missing_inode_error(&self, inode: InodeId) -> FsError {
        match self.shard() {
            Ok(shard) if !shard.has_other_shards() => FsError::Stale,
            Ok(shard) if let Some(to) = self.redirect_shard_for_moved_inode(inode) => {
                shard.redirect_error(to)
            }
            Ok(shard) if shard_of_inode(inode, shard.shard_count) != shard.index => {
                shard.redirect_error(shard_of_inode(inode, shard.shard_count))
            }
            Ok(_) => FsError::Stale,
            Err(e) => e,
        }
    }

    /// Fails with `Elsewhere` if another metadata shard is responsible for the name, and with
    /// `Again` while the name's inode is moving to another shard.
    pub(crate) fn check_shard_serves_name(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        self.check_name_in_this_shard(dir, name)?;
        self.lookup_raw_dir_entry(dir, name)?
            .map_or(Ok(()), |inode| self.check_inode_not_moving_shards(inode))
    }

    /// Checks that the names of an operation belong to this metadata shard. An operation without
    /// names mostly passes, and is redirected later, when it loads its inode. Fails with:
    ///
    /// - `Elsewhere`, which redirects the client, if the operation belongs to another shard.
    /// - `Again` if an inode is moving to another shard, or a rename's source has just moved.
    /// - EXDEV if a hard link or an exchange of names would span two shards.
    pub(crate) fn check_op_belongs_to_shard(&self, op: &Op) -> FsResult<()> {
        if !self.shard()?.has_other_shards() {
            return Ok(());
        }
        if let Op::Lock { inode, .. } | Op::ReleaseLocks { inode, .. } = op {
            // Locking doesn't otherwise read the inode. Read it here, so that the client is
            // redirected if the file has moved to another shard.
            self.inode(*inode)?;
        }
        if let Op::CreateTmpfile { dir, .. } = op
            && let Err(e @ (FsError::Elsewhere { .. } | FsError::Again { .. })) = self.inode(*dir)
        {
            return Err(e);
        }
        let touches = op.effects();
        match (touches.removed_name, touches.added_name, touches.target_inode) {
            (None, None, _) => Ok(()),
            (Some(place), None, _) | (None, Some(place), None) => {
                self.check_shard_serves_name(place.dir, place.name)
            }
            (None, Some(place), Some(inode)) => {
                self.check_shard_serves_name(place.dir, place.name)?;
                self.check_same_shard(place.dir, inode)
            }
            (Some(from), Some(to), _) => {
                self.check_shard_serves_name(to.dir, to.name)?;
                let same_shard_check = match self.redirect_shard_for_name(from.dir, from.name)? {
                    Some(_) => Err(FsError::CrossDevice),
                    None => self.check_same_shard(to.dir, from.dir),
                };
                match same_shard_check {
                    // The source has just moved to another shard. The retry is handled as a rename
                    // between shards.
                    Err(FsError::CrossDevice) if !touches.exchanges_names => {
                        Err(crate::deferred(RetryReason::InodeMoved))
                    }
                    same_shard_check => same_shard_check,
                }
            }
        }
    }

    /// Checks that this metadata shard has both inodes. Fails with `Elsewhere` if another shard has
    /// `first`, and with EXDEV if another shard has only `second`.
    fn check_same_shard(&self, first: InodeId, second: InodeId) -> FsResult<()> {
        if let Err(e @ FsError::Elsewhere { .. }) = self.inode(first) {
            return Err(e);
        }
        match self.inode(second) {
            Err(FsError::Elsewhere { .. }) => Err(FsError::CrossDevice),
            _ => Ok(()),
        }
    }
}

impl CommandContext<'_> {
    pub(crate) fn apply_shard_command(&mut self, command: &ShardCommand) -> FsResult<CommandReply> {
        match command {
            ShardCommand::SetShardIdentity(shard) => self.set_shard_identity(*shard)?,
            ShardCommand::CopyClusterState { map, nodes: (desired, wake) } => {
                self.copy_map_and_node_counts(map.as_ref(), *desired, *wake)?
            }
            ShardCommand::AdmitSession { session, client, label, holder } => {
                self.copy_session_from_first_shard(*session, *client, label, holder.clone())?
            }
            ShardCommand::OpenPool(pool) => self.cluster_map_editor().create_pgs_of_pool(*pool)?,
            ShardCommand::RegisterShard(shard, group) => {
                self.register_shard_raft_group(*shard, group)?
            }
            ShardCommand::Prepare(p) => {
                return Ok(CommandReply::Op(self.prepare_cross_shard_rename(p)));
            }
            ShardCommand::Commit {
                tx: (tx, begun),
                payload,
                session,
                sequence,
                lowest_unanswered_sequence,
                place: (dir, name),
                flags,
                absent_names,
            } => {
                let mut committed = false;
                let commit = |ctx: &mut Self| {
                    let to = NameInDir { dir: *dir, name };
                    ctx.reader().check_names_are_not_evicted(None, Some(to), *absent_names)?;
                    let outcome =
                        ctx.commit_cross_shard_rename(*session, *tx, *begun, payload, to, *flags);
                    committed = outcome.is_ok();
                    outcome
                };
                let outcome = self.apply_client_op_exactly_once(
                    *session,
                    *sequence,
                    *lowest_unanswered_sequence,
                    commit,
                );
                return Ok(CommandReply::Committed(outcome, committed));
            }
            ShardCommand::Refuse { session, sequence, lowest_unanswered_sequence, error } => {
                let refuse = |_: &mut Self| Err(error.clone());
                let outcome = self.apply_client_op_exactly_once(
                    *session,
                    *sequence,
                    *lowest_unanswered_sequence,
                    refuse,
                );
                return Ok(CommandReply::Op(outcome));
            }
            ShardCommand::Finish(tx, committed) => {
                self.finish_cross_shard_rename(*tx, *committed)?
            }
            ShardCommand::Decide(tx) => {
                return Ok(CommandReply::Decided(self.abort_rename_unless_committed(*tx)));
            }
            ShardCommand::Forget(txs) => self.forget_committed_transactions(txs),
            ShardCommand::TakeMessages(from, messages) => {
                self.apply_shard_messages(*from, messages)?
            }
            ShardCommand::MessagesTaken(numbers) => self.delete_delivered_shard_messages(numbers),
        }
        Ok(CommandReply::Done)
    }

    fn set_shard_identity(&mut self, shard: ShardIdentity) -> FsResult<()> {
        if self.reader().is_formatted()? {
            return invalid_request_error("a formatted metadata shard can't change its number");
        }
        if shard.index >= shard.shard_count || shard.shard_count > SHARDS_MAX {
            return invalid_request_error(format!(
                "no metadata shard {} of {}",
                shard.index, shard.shard_count
            ));
        }
        let own = u64::from(shard.index);
        self.kv.set_counter(StateCounter::Shard, own | u64::from(shard.shard_count) << 8);
        self.kv.set_counter(StateCounter::NextHandle, own << HANDLE_SHARD_SHIFT);
        Ok(())
    }

    /// Records which Raft group serves a metadata shard. Refuses a second Raft group for the same
    /// shard.
    fn register_shard_raft_group(&mut self, shard: u8, group: &str) -> FsResult<()> {
        let own = self.reader().shard()?;
        if !own.is_first_shard() || shard == 0 || shard >= own.shard_count {
            return invalid_request_error(format!("no group is shard {shard} here"));
        }
        let place = key(RAFT_GROUP_BY_SHARD_TABLE, &[&[shard]]);
        match self.kv.get(&place) {
            None => self.kv.put(&place, group.as_bytes()),
            Some(known) if known == group.as_bytes() => {}
            Some(_) => {
                return invalid_request_error(format!(
                    "metadata shard {shard} has another group of voters: this one was made by mistake"
                ));
            }
        }
        Ok(())
    }

    /// Copies the cluster map, if it is newer, from the first metadata shard into this one. Also
    /// copies the desired number of data nodes, and the last such number that wasn't zero.
    fn copy_map_and_node_counts(
        &mut self,
        update: Option<&ClusterMapUpdate>,
        desired: u32,
        wake: u32,
    ) -> FsResult<()> {
        if self.reader().shard()?.is_first_shard() {
            return invalid_request_error("the first metadata shard doesn't copy a map");
        }
        let version = self.reader().map_version()?;
        if let Some(update) = update.filter(|update| update.version > version) {
            let Some(map) = self.reader().cluster_map()?.updated(update.clone()) else {
                return invalid_request_error("the update is not for this shard's map");
            };
            self.cluster_map_editor().put_map(&map)?;
        }
        self.kv.set_counter(StateCounter::DesiredNodes, u64::from(desired));
        self.kv.set_counter(StateCounter::WakeNodes, u64::from(wake));
        Ok(())
    }

    fn copy_session_from_first_shard(
        &mut self,
        session: SessionId,
        client: u128,
        label: &str,
        holder: Option<SessionTokenInfo>,
    ) -> FsResult<()> {
        if self.reader().shard()?.is_first_shard() {
            return invalid_request_error("only metadata shard 0 opens sessions");
        }
        if self.reader().session_exists(session)? {
            return Ok(());
        }
        self.insert_new_session(session, client, label, holder)
    }
}
