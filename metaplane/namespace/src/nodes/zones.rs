//! Stores the zones that an operator or a controller assigns to servers (PROTOCOL R257).
//!
//! A node's zone is in the cluster map. A voter's is not in Raft's membership, because a voter of
//! the previous release would drop it there.

use crate::StateReader;
use crate::nodes::map::invalid_request_error;
use crate::state::tables::{ClusterMapEditor, VOTER_ZONE_TABLE, be_bytes, key, u64_at};
use ebb_dataplane_protocol::MapVersion;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::upgrade::ServerId;
use ebb_metaplane_protocol::zones::{ZONE_NAME_RULE, ZoneAssignment, is_valid_zone_name};
use std::collections::BTreeMap;

fn voter_zone_key(voter: u64) -> Vec<u8> {
    key(VOTER_ZONE_TABLE, &[&be_bytes(voter)])
}

pub(crate) fn check_zone_name(zone: &str) -> FsResult<()> {
    match is_valid_zone_name(zone) {
        true => Ok(()),
        false => invalid_request_error(format!("a zone's name must be {ZONE_NAME_RULE}")),
    }
}

impl StateReader<'_> {
    /// Returns the zones that were assigned to metadata servers, by the servers' ids.
    pub fn assigned_voter_zones(&self) -> FsResult<BTreeMap<u64, String>> {
        let records = self.scan_prefix(&[VOTER_ZONE_TABLE], None, usize::MAX);
        records
            .iter()
            .map(|(key, zone)| Ok((u64_at(key, 1)?, String::from_utf8_lossy(zone).into())))
            .collect()
    }
}

impl ClusterMapEditor<'_> {
    pub(crate) fn assign_zone(&mut self, assignment: &ZoneAssignment) -> FsResult<()> {
        let ZoneAssignment { server, zone } = assignment;
        check_zone_name(zone)?;
        match *server {
            ServerId::Meta(voter) if zone.is_empty() => self.kv.delete(&voter_zone_key(voter)),
            ServerId::Meta(voter) => self.kv.put(&voter_zone_key(voter), zone.as_bytes()),
            ServerId::Node(id) => {
                let mut map = self.reader().cluster_map()?;
                let Some(node) = map.nodes.iter_mut().find(|node| node.id == id) else {
                    return invalid_request_error(format!("there is no {server}"));
                };
                if node.zone == *zone {
                    return Ok(());
                }
                if self.reader().node_process(id)?.is_some_and(|p| !p.configured_zone.is_empty()) {
                    return invalid_request_error(format!(
                        "{server} has the zone {} in its data.toml: change it there",
                        node.zone
                    ));
                }
                node.zone.clone_from(zone);
                map.version = MapVersion(map.version.0 + 1);
                self.put_map(&map)?;
            }
        }
        Ok(())
    }
}
