//! Stores the cluster map, and reads its changes since a version (PROTOCOL R210).
//!
//! The map is one head record, which has the data nodes, and pages of [`PGS_PER_PAGE`] placement
//! groups. So a change of one group rewrites the head and one page, however large the map is.
//!
//! The list of nodes, each page and each group have the map version in which they last changed. An
//! update therefore reads only the changed pages, and every leader can make it for any version.
//!
//! **R210** The state notes the map version in which each group, and the list of nodes, last
//! changed. Nodes, clients and the other shards name their version, and get only later changes.
//! They apply an update only to a map of the same cluster incarnation that has all earlier changes.
//! A client that can't fetches the whole map; a node stops, and takes no lease. A controller gets
//! the groups only with a new version. *Prevents*: 1,000 clients fetch 300 MB for one change.
//! Changes of a new cluster are applied to the old cluster's map. *Checked by*:
//! `a_change_of_one_group_sends_and_rewrites_little_of_a_large_map`,
//! `a_quiet_cluster_plans_nothing_and_a_change_sends_only_its_groups`.

use crate::StateReader;
use crate::nodes::map::invalid_request_error;
use crate::state::counters::StateCounter;
use crate::state::tables::{CLUSTER_MAP_TABLE, ClusterMapEditor, corrupt_record_error, key};
use ebb_dataplane_protocol::{
    ClusterId, ClusterMap, ClusterMapUpdate, Incarnation, MapVersion, NodeInfo, PgEntry, PgId,
    codec,
};
use ebb_metaplane_protocol::FsResult;

const PGS_PER_PAGE: usize = 64;

/// The cluster map without its placement groups. The encoding is part of the on-disk format.
#[derive(Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct MapHead {
    version: MapVersion,
    cluster: ClusterId,
    incarnation: Incarnation,
    default_pool_size: u16,
    nodes: Vec<NodeInfo>,
    nodes_changed_in: MapVersion,
    pgs_len: u16,
    /// For each page, the highest `changed_in` of its groups. 0: the page has no record, because
    /// none of its groups has ever changed.
    pages_changed_in: Vec<MapVersion>,
}

/// A placement group in a page. The encoding is part of the on-disk format.
#[derive(Clone, Default, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct StoredPg {
    changed_in: MapVersion,
    entry: PgEntry,
}

/// Whether a change of a placement group raises the map's version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MapVersionChange {
    Raise,
    /// The change counts as part of the next version.
    Keep,
}

fn page_key(page: usize) -> Vec<u8> {
    key(CLUSTER_MAP_TABLE, &[&(page as u16).to_be_bytes()])
}

impl StateReader<'_> {
    fn map_head(&self) -> FsResult<MapHead> {
        let Some(bytes) = self.0.get(&[CLUSTER_MAP_TABLE]) else { return Ok(MapHead::default()) };
        let is_sound = |head: &MapHead| {
            head.pages_changed_in.len() == usize::from(head.pgs_len).div_ceil(PGS_PER_PAGE)
        };
        let head = codec::decode::<MapHead>(&bytes).ok();
        head.filter(is_sound).ok_or_else(|| corrupt_record_error("cluster map"))
    }

    fn map_page(&self, head: &MapHead, page: usize) -> FsResult<Vec<StoredPg>> {
        if head.pages_changed_in[page] == MapVersion(0) {
            return Ok(vec![StoredPg::default(); PGS_PER_PAGE]);
        }
        let bytes = self.0.get(&page_key(page));
        let pgs = bytes.and_then(|bytes| codec::decode::<Vec<StoredPg>>(&bytes).ok());
        pgs.filter(|pgs| pgs.len() == PGS_PER_PAGE)
            .ok_or_else(|| corrupt_record_error("page of the cluster map"))
    }

    /// Returns what has changed in the cluster map after the version `since`.
    pub fn map_update(&self, since: MapVersion) -> FsResult<ClusterMapUpdate> {
        let (head, mut pgs) = (self.map_head()?, Vec::new());
        for (page, _) in head.pages_changed_in.iter().enumerate().filter(|(_, v)| **v > since) {
            let all = (page * PGS_PER_PAGE..).zip(self.map_page(&head, page)?);
            let changed = all.filter(|(_, stored)| stored.changed_in > since);
            pgs.extend(changed.map(|(id, stored)| (PgId(id as u16), stored.entry)));
        }
        let MapHead { version, cluster, incarnation, default_pool_size, pgs_len, .. } = head;
        Ok(ClusterMapUpdate {
            since,
            version,
            cluster,
            incarnation,
            default_pool_size,
            pgs_len,
            nodes: (head.nodes_changed_in > since).then_some(head.nodes),
            pgs,
        })
    }

    /// Returns the whole cluster map. This decodes every placement group.
    pub fn cluster_map(&self) -> FsResult<ClusterMap> {
        let whole = self.map_update(MapVersion(0))?;
        ClusterMap::default().updated(whole).ok_or_else(|| corrupt_record_error("cluster map"))
    }

    /// Returns the cluster map with an empty list of placement groups.
    pub fn map_without_pgs(&self) -> FsResult<ClusterMap> {
        let MapHead { version, cluster, incarnation, default_pool_size, nodes, .. } =
            self.map_head()?;
        Ok(ClusterMap { version, cluster, incarnation, nodes, default_pool_size, pgs: Vec::new() })
    }

    /// Returns one placement group of the cluster map, if the map has it.
    pub(crate) fn pg_entry(&self, pg: PgId) -> FsResult<Option<PgEntry>> {
        let (head, at) = (self.map_head()?, usize::from(pg.0));
        if pg.0 >= head.pgs_len {
            return Ok(None);
        }
        Ok(Some(self.map_page(&head, at / PGS_PER_PAGE)?.swap_remove(at % PGS_PER_PAGE).entry))
    }

    /// Returns the version of [`Self::cluster_map`], without decoding the map.
    pub fn map_version(&self) -> FsResult<MapVersion> {
        match self.counter(StateCounter::MapVersion)? {
            0 => Ok(self.map_head()?.version),
            version => Ok(MapVersion(version)),
        }
    }

    /// Returns a number that rises with each change of the cluster map, also with one that keeps
    /// the map's version. A decoded copy of the map is current while this number stays.
    pub fn map_edit_count(&self) -> FsResult<u64> {
        self.counter(StateCounter::MapEdits)
    }
}

impl ClusterMapEditor<'_> {
    /// Stores a new version of the cluster map. Writes only the pages that differ.
    pub(crate) fn put_map(&mut self, map: &ClusterMap) -> FsResult<()> {
        let (mut head, version) = (self.reader().map_head()?, map.version);
        (head.version, head.cluster, head.incarnation) = (version, map.cluster, map.incarnation);
        (head.default_pool_size, head.pgs_len) = (map.default_pool_size, map.pgs.len() as u16);
        if head.nodes != map.nodes {
            (head.nodes, head.nodes_changed_in) = (map.nodes.clone(), version);
        }
        head.pages_changed_in.resize(map.pgs.len().div_ceil(PGS_PER_PAGE), MapVersion(0));
        for (page, entries) in map.pgs.chunks(PGS_PER_PAGE).enumerate() {
            let (mut pgs, mut is_changed) = (self.reader().map_page(&head, page)?, false);
            for (stored, entry) in pgs.iter_mut().zip(entries).filter(|(old, e)| old.entry != **e) {
                *stored = StoredPg { changed_in: version, entry: entry.clone() };
                is_changed = true;
            }
            if is_changed {
                self.kv.put_record(&page_key(page), &pgs);
                head.pages_changed_in[page] = version;
            }
        }
        self.put_map_head(&head)
    }

    /// Applies `change` to one placement group. `change` also gets the map's next version. If it
    /// fails, the map stays as it is.
    pub(crate) fn edit_pg(
        &mut self,
        pg: PgId,
        version_change: MapVersionChange,
        change: impl FnOnce(&mut PgEntry, MapVersion) -> FsResult<()>,
    ) -> FsResult<()> {
        let mut head = self.reader().map_head()?;
        if pg.0 >= head.pgs_len {
            return invalid_request_error("no such group");
        }
        let (page, at) = (usize::from(pg.0) / PGS_PER_PAGE, usize::from(pg.0) % PGS_PER_PAGE);
        let (mut pgs, next) =
            (self.reader().map_page(&head, page)?, MapVersion(head.version.0 + 1));
        change(&mut pgs[at].entry, next)?;
        (pgs[at].changed_in, head.pages_changed_in[page]) = (next, next);
        if version_change == MapVersionChange::Raise {
            head.version = next;
        }
        self.kv.put_record(&page_key(page), &pgs);
        self.put_map_head(&head)
    }

    fn put_map_head(&mut self, head: &MapHead) -> FsResult<()> {
        self.kv.put_record(&[CLUSTER_MAP_TABLE], head);
        self.kv.set_counter(StateCounter::MapVersion, head.version.0);
        self.kv.increment_counter(StateCounter::MapEdits).map(drop)
    }
}
