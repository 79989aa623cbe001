//! Per-directory replication: a directory can ask for another number of replicas than the cluster's
//! default (PROTOCOL R61).
//!
//! This policy is an extended attribute of the directory. Each policy has its own *pool* of
//! placement groups. The pool's number is encoded in the inode id of each file that is created in
//! the directory. So a file's id says how many replicas the file has, and no table is needed.
//!
//! A file stays in its pool wherever it is renamed to. A new directory inherits its parent's policy
//! when it is created, and keeps that policy. The leader assigns members to a pool's placement
//! groups.
//!
//! Latency-sensitive jobs have a pool of their own (R92). That pool's number is also in the ids of
//! such a job's directories, and a new inode takes the number from its parent's id.

use crate::StateReader;
use crate::nodes::map::invalid_request_error;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use crate::state::tables::{ClusterMapEditor, CommandContext};
use ebb_dataplane_protocol::{InodeId, MapVersion, PgCount, PgEntry, PgEpoch, ReplicationPolicy};
use ebb_metaplane_protocol::xattr::{
    REPLICAS_XATTR, Xattrs, format_replicas_xattr, replicas_setting,
};
use ebb_metaplane_protocol::{FileKind, FsResult, RetryReason};

impl StateReader<'_> {
    /// Returns the number of copies that a directory prescribes for files created in it. `None`:
    /// the cluster's default applies.
    pub(crate) fn replication_policy(&self, dir: &Inode) -> FsResult<Option<ReplicationPolicy>> {
        // The replication policy is an extended attribute, and these are stored in a separate
        // record. Few directories have any, so test the inode's flag before reading that record.
        if !dir.has_xattrs() {
            return Ok(None);
        }
        Ok(replicas_setting(&self.xattrs(dir)?))
    }

    /// Returns the extended attributes that a new directory inherits from `parent`: only the
    /// replication policy.
    pub(crate) fn inherited_xattrs(&self, parent: InodeId) -> FsResult<Xattrs> {
        let policy = match self.find_inode(parent)? {
            Some(parent) => self.replication_policy(&parent)?,
            None => None,
        };
        Ok(policy
            .into_iter()
            .map(|c| (REPLICAS_XATTR.to_vec(), format_replicas_xattr(c).into_bytes()))
            .collect())
    }

    /// Checks whether an inode's replication policy may be set to `new_policy`, or removed
    /// (`None`). The inode must not be a delegated directory.
    pub(crate) fn check_replication_policy_change(
        &self,
        n: &Inode,
        new_policy: Option<ReplicationPolicy>,
    ) -> FsResult<()> {
        if new_policy.is_some() {
            if !n.is_dir() {
                return invalid_request_error(
                    "user.ebb.replicas is for directories: it counts for files made there",
                );
            }
            if n.id == InodeId::ROOT {
                return invalid_request_error(
                    "the root's files have the cluster's copies: `ebb up --replicas` sets them",
                );
            }
        }
        let nodes =
            self.counter(StateCounter::DesiredNodes)?.max(self.counter(StateCounter::WakeNodes)?);
        if let Some(new_policy) =
            new_policy.filter(|c| nodes > 0 && nodes < u64::from(c.min_in_sync))
        {
            let needed = new_policy.min_in_sync;
            return invalid_request_error(format!(
                "writes would wait for {needed} copies, and there are {nodes} nodes"
            ));
        }
        // A directory's number of replicas can't be changed while the directory is delegated. The
        // client that holds the delegation creates files locally, and would ignore the new setting.
        // The error makes the leader recall the delegation, and retry.
        if n.is_dir() { self.check_undelegated(n) } else { Ok(()) }
    }
}

impl ClusterMapEditor<'_> {
    /// Returns the number of a pool of placement groups. If `wants_memory_pool`, that is the pool
    /// on memory nodes, which holds the files of latency-sensitive jobs; its placement groups are
    /// created if they don't exist yet.
    ///
    /// Returns 0, the default pool, if `wants_memory_pool` is false.
    pub(crate) fn ensure_memory_or_default_pg_pool(
        &mut self,
        wants_memory_pool: bool,
    ) -> FsResult<u16> {
        if !wants_memory_pool {
            return Ok(0);
        }
        self.create_pgs_of_pool(PgCount::MEMORY_NODE_PG_POOL_INDEX)?;
        Ok(PgCount::MEMORY_NODE_PG_POOL_INDEX)
    }

    /// Adds the placement groups of a pool (a set of groups with one replica count) to the cluster
    /// map, unless they exist.
    ///
    /// Each new group gets the primary of a group of the default pool as its first member. So the
    /// new group can serve requests at once. The leader adds the other members later.
    pub(crate) fn create_pgs_of_pool(&mut self, pool: u16) -> FsResult<()> {
        let Some(policy) = ReplicationPolicy::from_pg_pool_index(pool) else { return Ok(()) };
        let open = self.reader().counter(StateCounter::OpenPools)?;
        if open & 1 << pool != 0 {
            return Ok(());
        }
        let mut map = self.reader().cluster_map()?;
        let count = map.pg_count();
        let pgs = count.pgs_of_pool(pool);
        let (first, end) = (usize::from(pgs.start), usize::from(pgs.end));
        if map.pgs.get(first).is_some_and(|e| e.min_in_sync > 0) {
            self.kv.set_counter(StateCounter::OpenPools, open | 1 << pool);
            return Ok(());
        }
        debug_assert!(pool < PgCount::PG_POOL_COUNT);
        if !self.reader().shard()?.is_first_shard() {
            return Err(crate::deferred(RetryReason::NeedsPgPool(pool)));
        }
        self.kv.set_counter(StateCounter::OpenPools, open | 1 << pool);
        if map.pgs.len() < end {
            map.pgs.resize(end, PgEntry::default());
        }
        map.version = MapVersion(map.version.0 + 1);
        for i in first..end {
            let model = &map.pgs[i % usize::from(count.default_pool_size())];
            let members = Vec::from_iter(model.primary());
            map.pgs[i] = PgEntry {
                epoch: PgEpoch(u64::from(!members.is_empty())),
                since_map_version: map.version,
                members,
                min_in_sync: policy.min_in_sync,
                ..PgEntry::default()
            };
        }
        self.put_map(&map)
    }
}

impl CommandContext<'_> {
    /// Chooses the pool of placement groups for a new inode in `parent`. Creates the pool's
    /// placement groups if necessary.
    pub(crate) fn choose_pg_pool_for_new_inode(
        &mut self,
        parent: InodeId,
        kind: FileKind,
    ) -> FsResult<u16> {
        let inherited = self.cluster_map_editor().ensure_memory_or_default_pg_pool(
            parent.pg_pool_index() == PgCount::MEMORY_NODE_PG_POOL_INDEX,
        )?;
        if kind != FileKind::File {
            return Ok(inherited);
        }
        let Some(parent) = self.reader().find_inode(parent)? else { return Ok(0) };
        let pool = match self
            .reader()
            .replication_policy(&parent)?
            .and_then(ReplicationPolicy::to_pg_pool_index)
        {
            Some(pool) => pool,
            None if parent.is_in_job_dir() => inherited,
            None => 0,
        };
        self.cluster_map_editor().create_pgs_of_pool(pool)?;
        Ok(pool)
    }
}
