//! One of several metadata shards (docs/adr/0016-shards.md): a state machine that has a part of the
//! root's names, selected by their hash, with all that is below them. It refuses operations on
//! other names, and names the responsible shard.
//!
//! Every shard has its own root directory with its own names. The first shard has what exists once
//! in a cluster, above all the cluster map. The others copy it ([`Ctx::copy_first_shard_state`]).
//! An old copy only delays writers, because grants name the map that they were made under (PROTOCOL
//! R26).

use crate::Reader;
use crate::nodes::map::refused;
use crate::state::counters::Counter;
use crate::state::reply::done;
use crate::state::tables::{Ctx, SHARD_GROUP_TABLE, key};
use ebb_dataplane_protocol::{ClusterMap, InodeId, SessionId};
use ebb_metaplane_protocol::command::{CommandReply, ShardCommand};
use ebb_metaplane_protocol::op::Op;
use ebb_metaplane_protocol::rights::Holder;
use ebb_metaplane_protocol::shards::{
    HANDLE_SHARD_SHIFT, SHARDS_MAX, Shard, shard_of_inode, shard_of_root_name,
};
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};

impl Reader<'_> {
    /// Returns the index of this metadata shard, and the total number of shards.
    pub fn shard(&self) -> FsResult<Shard> {
        let [own, count, ..] = self.counter(Counter::Shard)?.to_le_bytes();
        Ok(if count == 0 { Shard::ONLY } else { Shard { own, count } })
    }

    /// Returns the bits that name the metadata shard in the id of the `n`th new inode. With a
    /// single shard they have no meaning, but their formula must not change: replaying a log must
    /// give the same ids.
    pub(crate) fn shard_bits_for_new_inode(
        &self,
        n: u64,
        parent: InodeId,
        kind: FileKind,
    ) -> FsResult<u16> {
        let shard = self.shard()?;
        Ok(match kind {
            _ if shard.has_others() => u16::from(shard.own),
            FileKind::Directory => (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u16,
            _ => parent.origin() & 0xff,
        })
    }

    /// Returns the metadata shard that is responsible for a name in the root directory. `None`:
    /// this shard is responsible, or `dir` isn't the root directory.
    pub(crate) fn other_shard_for_name(&self, dir: InodeId, name: &[u8]) -> FsResult<Option<u8>> {
        if dir != InodeId::ROOT {
            return Ok(None);
        }
        let shard = self.shard()?;
        Ok(Some(shard_of_root_name(name, shard.count)).filter(|has| *has != shard.own))
    }

    /// Fails with `Elsewhere`, which redirects the client, if another metadata shard is responsible
    /// for the name.
    pub(crate) fn check_name_in_this_shard(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        match self.other_shard_for_name(dir, name)? {
            None => Ok(()),
            Some(has) => Err(self.shard()?.elsewhere(has)),
        }
    }

    /// Returns the error for an inode that this metadata shard doesn't have: `Elsewhere` if another
    /// shard may have it, otherwise `Stale`.
    pub(crate) fn missing_inode(&self, inode: InodeId) -> FsError {
        match self.shard() {
            Ok(shard) if !shard.has_others() => FsError::Stale,
            Ok(shard) if self.shard_inode_moved_to(inode).is_some() => {
                shard.elsewhere(self.shard_inode_moved_to(inode).unwrap_or_default())
            }
            Ok(shard) if shard_of_inode(inode, shard.count) != shard.own => {
                shard.elsewhere(shard_of_inode(inode, shard.count))
            }
            Ok(_) => FsError::Stale,
            Err(e) => e,
        }
    }

    /// Fails with `Elsewhere` if another metadata shard is responsible for the name, and with
    /// `Again` while the name's inode is moving to another shard.
    pub(crate) fn check_name_usable_here(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        self.check_name_in_this_shard(dir, name)?;
        self.name_owner(dir, name)?.map_or(Ok(()), |inode| self.check_not_moving(inode))
    }

    /// Checks that all names and inodes of an operation belong to this metadata shard. Otherwise
    /// the error redirects the client, asks for a retry, or is EXDEV.
    pub(crate) fn check_shard(&self, op: &Op) -> FsResult<()> {
        if !self.shard()?.has_others() {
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
        let touches = op.touches();
        match (touches.removed_name, touches.added_name, touches.inode) {
            (None, None, _) => Ok(()),
            (Some(place), None, _) | (None, Some(place), None) => {
                self.check_name_usable_here(place.dir, place.name)
            }
            (None, Some(place), Some(inode)) => {
                self.check_name_usable_here(place.dir, place.name)?;
                self.check_same_shard(place.dir, inode)
            }
            (Some(from), Some(to), _) => {
                self.check_name_usable_here(to.dir, to.name)?;
                let beside = match self.other_shard_for_name(from.dir, from.name)? {
                    Some(_) => Err(FsError::CrossDevice),
                    None => self.check_same_shard(to.dir, from.dir),
                };
                match beside {
                    // The source has just moved to another shard. The retry is handled as a rename
                    // between shards.
                    Err(FsError::CrossDevice) if !touches.exchanges_names => {
                        Err(crate::again(crate::why::MOVED))
                    }
                    beside => beside,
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

impl Ctx<'_> {
    pub(crate) fn shard_command(&mut self, command: &ShardCommand) -> CommandReply {
        done(match command {
            ShardCommand::SetShardIdentity(shard) => self.set_shard_identity(*shard),
            ShardCommand::CopyClusterState { map, nodes: (desired, wake) } => {
                self.copy_first_shard_state(map.as_ref(), *desired, *wake)
            }
            ShardCommand::AdmitSession { session, client, label, holder } => {
                self.copy_session(*session, *client, label, *holder)
            }
            ShardCommand::OpenPool(pool) => self.maps().create_pool_groups(*pool),
            ShardCommand::RegisterShard(shard, group) => self.register_shard_group(*shard, group),
            ShardCommand::Prepare(p) => return CommandReply::Op(self.prepare(p)),
            ShardCommand::Commit {
                tx: (tx, begun),
                payload,
                session,
                sequence,
                answered_below,
                place: (dir, name),
                flags,
            } => {
                let mut committed = false;
                let commit = |ctx: &mut Self| {
                    let to = NameInDir { dir: *dir, name };
                    let outcome = ctx.commit_rename(*session, *tx, *begun, payload, to, *flags);
                    committed = outcome.is_ok();
                    outcome
                };
                let outcome = self.client_op(*session, *sequence, *answered_below, commit);
                return CommandReply::Committed(outcome, committed);
            }
            ShardCommand::Refuse { session, sequence, answered_below, error } => {
                let refuse = |_: &mut Self| Err(error.clone());
                let outcome = self.client_op(*session, *sequence, *answered_below, refuse);
                return CommandReply::Op(outcome);
            }
            ShardCommand::Finish(tx, committed) => self.finish_transaction(*tx, *committed),
            ShardCommand::Decide(tx) => return CommandReply::Decided(self.decide_transaction(*tx)),
            ShardCommand::Forget(txs) => {
                self.forget_committed(txs);
                Ok(())
            }
            ShardCommand::TakeMessages(from, messages) => {
                self.apply_shard_messages(*from, messages)
            }
            ShardCommand::MessagesTaken(numbers) => {
                self.delete_delivered_messages(numbers);
                Ok(())
            }
        })
    }

    fn set_shard_identity(&mut self, shard: Shard) -> FsResult<()> {
        if self.read().is_formatted()? {
            return refused("a formatted metadata shard can't change its number");
        }
        if shard.own >= shard.count || shard.count > SHARDS_MAX {
            return refused(format!("no metadata shard {} of {}", shard.own, shard.count));
        }
        let own = u64::from(shard.own);
        self.kv.set_counter(Counter::Shard, own | u64::from(shard.count) << 8);
        self.kv.set_counter(Counter::NextHandle, own << HANDLE_SHARD_SHIFT);
        Ok(())
    }

    /// Records which Raft group serves a metadata shard. Refuses a second Raft group for the same
    /// shard.
    fn register_shard_group(&mut self, shard: u8, group: &str) -> FsResult<()> {
        let own = self.read().shard()?;
        if !own.is_first() || shard == 0 || shard >= own.count {
            return refused(format!("no group is shard {shard} here"));
        }
        let place = key(SHARD_GROUP_TABLE, &[&[shard]]);
        match self.kv.get(&place) {
            None => self.kv.put(&place, group.as_bytes()),
            Some(known) if known == group.as_bytes() => {}
            Some(_) => {
                return refused(format!(
                    "metadata shard {shard} has another group of voters: this one was made by mistake"
                ));
            }
        }
        Ok(())
    }

    /// Copies the cluster map and the desired number of data nodes from the first metadata shard
    /// into this one.
    fn copy_first_shard_state(
        &mut self,
        map: Option<&ClusterMap>,
        desired: u32,
        wake: u32,
    ) -> FsResult<()> {
        if self.read().shard()?.is_first() {
            return refused("the first metadata shard doesn't copy a map");
        }
        if let Some(map) = map.filter(|m| m.version > self.read().map_version().unwrap_or_default())
        {
            self.maps().put_map(map);
        }
        self.kv.set_counter(Counter::DesiredNodes, u64::from(desired));
        self.kv.set_counter(Counter::WakeNodes, u64::from(wake));
        Ok(())
    }

    fn copy_session(
        &mut self,
        session: SessionId,
        client: u128,
        label: &str,
        holder: Option<Holder>,
    ) -> FsResult<()> {
        if self.read().shard()?.is_first() {
            return refused("only metadata shard 0 opens sessions");
        }
        if self.read().session_exists(session)? {
            return Ok(());
        }
        self.begin_session(session, client, label, holder)
    }
}
