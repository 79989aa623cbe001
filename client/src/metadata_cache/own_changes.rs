//! Keeps the cache current while this client makes changes (docs/change/PROTOCOL.md, R84). The
//! client drops what a change affects before it sends the change, and its request says so. The
//! leader then recalls nothing from this client.

use crate::metadata_cache::lease::{
    CacheStateAtRequestStart, DroppedLease, InvalidatedLease, LeasedMetadataCache, RecallExemption,
};
use crate::metadata_cache::shared::{CacheInvalidationCause, MetadataCache};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::Op;
use ebb_metaplane_protocol::batch::{DelegatedChange, DelegatedChangeKind};
use ebb_metaplane_protocol::lease::{CacheUpdate, shard_of_lease_or_cache_epoch};
use ebb_metaplane_protocol::touches::{NameInDir, OpEffects};
use std::collections::BTreeMap;

/// The cache entries that this client has dropped before sending a metadata mutation. The
/// mutation's request lists them, so that the leader needn't recall their leases from this client.
#[derive(Clone, Default)]
pub(crate) struct MutationCacheInvalidations {
    pub(crate) dropped_cache_leases: Vec<DroppedLease>,
    /// All inodes that the mutation changes. The client doesn't cache them until
    /// [`MetadataCache::end_local_mutation`].
    pub(crate) recall_exemptions: Vec<RecallExemption>,
}

/// The inodes behind the directory entries that a metadata mutation, such as a rename, removes or
/// adds. Only inodes known from this client's caches are included.
#[derive(Clone, Copy)]
pub(crate) struct InodesOfChangedDirEntries {
    /// The inode that loses a link, because the metadata mutation removes or replaces its directory
    /// entry.
    pub(crate) unlinked_inode: Option<InodeId>,
    source_and_destination_inodes: [Option<InodeId>; 2],
}

impl InodesOfChangedDirEntries {
    pub(crate) fn lookup_changed_entries(
        touches: &OpEffects<'_>,
        lookup: impl Fn(NameInDir<'_>) -> Option<InodeId>,
    ) -> Self {
        let source_and_destination_inodes =
            [touches.removed_name, touches.added_name].map(|place| lookup(place?));
        Self {
            unlinked_inode: touches.unlinked_name().and_then(lookup),
            source_and_destination_inodes,
        }
    }
}

impl MetadataCache {
    /// Drops the cache entries that a metadata mutation is certain to change. Call this before the
    /// mutation is sent. Returns the dropped entries: the request lists them, so that the leader
    /// needn't recall them (R84).
    ///
    /// `shard` is the metadata shard that is expected to get the mutation. Another shard gets it if
    /// the inodes have moved there.
    pub(crate) fn begin_local_mutation(
        &self,
        touches: &OpEffects<'_>,
        target_inodes: InodesOfChangedDirEntries,
        shard: u8,
    ) -> MutationCacheInvalidations {
        let mut invalidated = MutationCacheInvalidations::default();
        let mut cache = self.cache_for_use();
        // `unlinked_inode` is the inode that the mutation unlinks, and that is dropped from the
        // cache completely. A directory with cached children is exempt: removing a non-empty
        // directory will fail, so the kernel may go on using its entries.
        let unlinked_inode =
            target_inodes.unlinked_inode.filter(|inode| !cache.has_cached_children(*inode));
        let stay = target_inodes
            .source_and_destination_inodes
            .into_iter()
            .flatten()
            .chain(touches.target_inode.filter(|_| touches.may_change_attrs));
        let own: Vec<InodeId> = stay.filter(|inode| Some(*inode) != unlinked_inode).collect();
        let changed = touches.affected_names().map(|place| (place.dir, place.name));
        let mut leases = BTreeMap::new();
        for (inode, name) in changed.chain(own.into_iter().map(|inode| (inode, &b""[..]))) {
            let lease: &mut Option<_> = leases.entry(inode).or_default();
            *lease = cache.invalidate_dir_entry_and_attr(inode, name).or(*lease);
        }
        if let Some(unlinked_inode) = unlinked_inode {
            let dropped = cache.invalidate_inodes(&[unlinked_inode]).pop();
            let lease = dropped.map(|dropped| InvalidatedLease::unused(dropped.lease_number));
            leases.insert(unlinked_inode, lease.or(leases.get(&unlinked_inode).copied().flatten()));
        }
        for (inode, lease) in &leases {
            invalidated.dropped_cache_leases.extend(lease.and_then(|lease| lease.dropped(*inode)));
            // A lease number encodes the metadata shard that issued the lease. But the root
            // directory has a lease from every shard, so for the root use the shard that gets the
            // mutation.
            let lease = lease.filter(|_| *inode != InodeId::ROOT);
            let shard = lease.map_or(shard, |l| shard_of_lease_or_cache_epoch(l.lease_number));
            invalidated.recall_exemptions.push(cache.begin_local_mutation(*inode, shard));
        }
        // The mutation may reach any metadata shard. Each shard knows this client's cache by a
        // different number, the cache epoch. List the epochs of all shards, so that any shard
        // recognises the mutation as this client's own (R84, R176).
        if let Some(first) = leases.keys().next() {
            for other in cache.shards_with_registered_cache() {
                let exemptions = &mut invalidated.recall_exemptions;
                if exemptions.iter().all(|listed| listed.cache_epoch != cache.cache_epoch(other)) {
                    exemptions.push(cache.begin_local_mutation(*first, other));
                }
            }
        }
        drop(cache);
        let inodes: Vec<InodeId> = leases.into_keys().collect();
        self.run_invalidation_callbacks(&inodes, CacheInvalidationCause::Own);
        invalidated
    }

    /// Drops the cached names and attributes that `change` modifies. `change` is a create, removal
    /// or attribute change that the client has queued in a delegated directory. If nothing of an
    /// inode stays cached, adds its lease to `dropped_leases`.
    pub(crate) fn drop_entries_modified_by_change(
        &self,
        change: &DelegatedChange,
        dropped_leases: &mut Vec<DroppedLease>,
    ) {
        let mut cache = self.cache.lock();
        let (inode, name) = match &change.kind {
            DelegatedChangeKind::Return { .. } => return,
            DelegatedChangeKind::Set { .. } | DelegatedChangeKind::Commit { .. } => {
                (change.inode, &b""[..])
            }
            DelegatedChangeKind::Rename(rename) => {
                let replaced = rename.replaced.map(|(inode, _)| inode);
                let files = Vec::from_iter(replaced.into_iter().chain([change.inode]));
                dropped_leases.extend(cache.invalidate_inodes(&files));
                (change.dir, &rename.name[..])
            }
            DelegatedChangeKind::Make { name, .. } => (change.dir, &name[..]),
            DelegatedChangeKind::Remove { name, .. } => {
                dropped_leases.extend(cache.invalidate_inodes(&[change.inode]));
                (change.dir, &name[..])
            }
        };
        let new_name = change.as_rename().map(|rename| (rename.new_dir, &rename.new_name[..]));
        for (inode, name) in new_name.into_iter().chain([(inode, name)]) {
            let lease = cache.invalidate_dir_entry_and_attr(inode, name);
            dropped_leases.extend(lease.and_then(|lease| lease.dropped(inode)));
        }
    }

    /// Ends a metadata mutation of this client, so that the inodes in `invalidated` may be cached
    /// again. `store_reply` caches the mutation's reply. Call this once for each
    /// [`Self::begin_local_mutation`].
    pub(crate) fn end_local_mutation(
        &self,
        invalidated: &mut MutationCacheInvalidations,
        store_reply: impl FnOnce(&mut LeasedMetadataCache),
    ) {
        let inodes =
            Vec::from_iter(invalidated.recall_exemptions.drain(..).map(|exempt| exempt.inode));
        self.cache.lock().end_local_mutation(&inodes, store_reply);
    }

    /// Caches the changed attributes from the reply to this client's mutation `op`. While `op` was
    /// in flight, caching was suspended for the inodes that it changes. This function resumes it,
    /// by calling [`Self::end_local_mutation`].
    pub(crate) fn store_mutation_reply(
        &self,
        invalidated: &mut MutationCacheInvalidations,
        request_start: CacheStateAtRequestStart,
        op: &Op,
        changed: &CacheUpdate,
    ) {
        self.end_local_mutation(invalidated, |cache| {
            for attr in &changed.attrs {
                cache.store_attr(request_start, changed.lease, attr);
            }
            if let (Some(place), Some(attr)) = (op.effects().added_name, &changed.new_entry_attr) {
                cache.store_dir_entry(
                    request_start,
                    changed.lease,
                    place.dir,
                    place.name,
                    Some(attr),
                );
            }
        });
    }
}
