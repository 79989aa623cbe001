//! The cluster version, and the encoding of records in it (docs/change/PROTOCOL-VERSIONS.md).
//!
//! Voters of two releases apply the same log, and must get the same bytes and replies. So records
//! are encoded in the cluster version, not in the program's own (V4). For the same reason each
//! change of what a command does is behind [`StateReader::has_change`] (V6).

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::kv::Kv;
use ebb_dataplane_protocol::codec::{self, Encode};
use ebb_dataplane_protocol::{ProtocolChange, ProtocolVersion};
use ebb_metaplane_protocol::FsResult;

impl StateReader<'_> {
    /// Returns the cluster version, as far as this metadata shard has applied its log.
    pub fn cluster_version(&self) -> ProtocolVersion {
        let stored = self.counter(StateCounter::ClusterVersion).unwrap_or(0);
        ProtocolVersion(stored as u8).max(ProtocolVersion::FIRST)
    }

    /// Whether `change` holds for the next command.
    pub fn has_change(&self, change: ProtocolChange) -> bool {
        self.cluster_version().has(change) && (!self.is_early_form() || change.is_in_early_form())
    }

    /// Whether an entry is being applied in the early form of version 2 (V9).
    fn is_early_form(&self) -> bool {
        self.0.decoded_record_cache().is_some_and(|cache| cache.is_for_early_entry)
            && self.cluster_version() == ProtocolVersion::WITH_EARLY_FORM
    }

    /// Encodes a value that is stored or passed on.
    pub(crate) fn encode_in_cluster_version(&self, value: &impl Encode) -> Vec<u8> {
        match self.is_early_form() {
            true => codec::encode_early(value),
            false => codec::encode(value, self.cluster_version()),
        }
    }

    /// Whether an operator keeps the cluster version from rising by itself.
    pub fn is_upgrade_held(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::UpgradeHeld)? != 0)
    }

    /// Whether another cluster has taken the first bucket. Cluster version 1 doesn't record that.
    pub fn is_bucket_lost(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::BucketLost)? != 0)
    }
}

impl dyn Kv + '_ {
    /// Encodes a record in the cluster version.
    pub(crate) fn encode_record(&self, record: &impl Encode) -> Vec<u8> {
        StateReader(self).encode_in_cluster_version(record)
    }

    /// Stores a record, encoded in the cluster version.
    pub(crate) fn put_record(&mut self, key: &[u8], record: &impl Encode) {
        let bytes = self.encode_record(record);
        self.put(key, &bytes);
    }

    /// Sets the cluster version, unless it is as high already. Nothing is migrated: records of
    /// earlier versions stay readable (V7).
    pub(crate) fn raise_cluster_version(&mut self, version: ProtocolVersion) {
        if version > StateReader(self).cluster_version() {
            self.set_counter(StateCounter::ClusterVersion, version.0.into());
        }
    }
}
