//! Regularly asks the data nodes how many bytes they hold of each volume, for the bill (R124) and
//! for the quotas (R123).

use crate::base::{ShardContext, StopSignal};
use crate::nodes::DataNodeManager;
use crate::users::bill::{Billing, CONCURRENT_USAGE_READS_MAX};
use crate::users::limits::PerUserLimiter;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest, FileUsage, UsageScanCursor};
use ebb_dataplane_protocol::{ClusterMap, CoreId, CoreRef, InodeId, VolumeId};
use ebb_metaplane_protocol::bill::VolumeCachedBytes;
use ebb_metaplane_protocol::{Command, FsResult};
use futures::StreamExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of one call that asks a data node core how many bytes it holds of each file. Each
/// call returns one page of files.
const USAGE_SCAN_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the leader asks the data nodes for each volume's bytes, while some volume is over its
/// quota. This replaces the longer normal interval, `usage_scan_ms`.
const OVER_QUOTA_SCAN_INTERVAL: Duration = Duration::from_secs(2);

/// Scans the data nodes' usage during one leadership.
pub(super) struct UsageScanner {
    pub(super) context: Arc<ShardContext>,
    pub(super) nodes: Arc<DataNodeManager>,
    pub(super) limiter: Arc<PerUserLimiter>,
    pub(super) billing: Arc<Billing>,
}

impl UsageScanner {
    /// The leader's loop that scans the data nodes' usage, and writes the billing lines of past
    /// hours to the bucket.
    pub(super) async fn run(self, stop: StopSignal) {
        let every = Duration::from_millis(self.context.config.timings.usage_scan_ms);
        while !stop
            .is_stopped_after_sleep(if self.limiter.is_any_volume_over_dirty_quota() {
                every.min(OVER_QUOTA_SCAN_INTERVAL)
            } else {
                every
            })
            .await
        {
            if let Err(e) = self
                .scan_usage_on_data_nodes()
                .await
                .and(self.billing.upload_past_billing_hours().await)
            {
                tracing::debug!(error = %e, "the usage scan failed");
            }
        }
    }

    async fn scan_usage_on_data_nodes(&self) -> FsResult<()> {
        let (map, jobs) = self.context.read_state(|r| {
            Ok((self.context.cluster_map_in(r)?, r.namespace_status()?.job_totals.jobs))
        })?;
        let has_users = self.context.user_table()?.version > 0;
        if jobs == 0 && !has_users {
            return Ok(());
        }
        let cores =
            map.nodes.iter().filter(|node| !map.may_node_return(node.id)).flat_map(|node| {
                (0..node.ports.len() as u16)
                    .map(|core| CoreRef { node: node.id, core: CoreId(core) })
            });
        let asked: Vec<_> = cores.map(|core| self.scan_core_usage(&map, core)).collect();
        let mut answers = futures::stream::iter(asked).buffer_unordered(CONCURRENT_USAGE_READS_MAX);
        let mut volumes: BTreeMap<VolumeId, (VolumeCachedBytes, u64)> = BTreeMap::new();
        while let Some((core, files)) = answers.next().await {
            let step = self.context.voter.read_local_state_then_yield(|r| {
                // A file that this metadata shard doesn't have is counted by the shard that has it.
                for (volume, file) in
                    files.iter().filter_map(|f| Some((r.volume_of_inode(f.inode).ok()?, f)))
                {
                    let (cached, dirty) = volumes.entry(volume).or_default();
                    let is_memory = map.is_memory_node(core.node);
                    *(if is_memory {
                        &mut cached.memory_bytes
                    } else {
                        &mut cached.device_bytes
                    }) += file.stored_bytes;
                    *dirty += file.dirty_bytes;
                }
            });
            step.await?;
            // Find deleted files that still have dirty data on this data node, and repeat the order
            // to drop these files. Data nodes remember a deletion only for a limited time. After
            // that, a client with an old signed access grant can write to the deleted file again.
            let read = self.context.voter.read_local_state(|r| {
                let dirty = files.iter().filter(|file| has_users && file.dirty_bytes > 0);
                dirty
                    .map(|file| file.inode)
                    .filter(|inode| r.was_inode_deleted_in_this_shard(*inode) == Ok(true))
                    .collect()
            });
            self.nodes.revoke_write_grants(read?).await?;
        }
        volumes.remove(&VolumeId::NONE);
        let replica_count =
            map.pgs.iter().map(|pg| pg.members.len() as u64).max().unwrap_or(0).max(1);
        self.limiter
            .enforce_quotas_on_dirty_bytes(
                volumes.iter().map(|(id, (_, dirty))| (*id, dirty / replica_count)).collect(),
            )
            .await?;
        let usage = volumes.into_iter().map(|(volume, (cached, _))| (volume, cached)).collect();
        self.context.submit_server_command(Command::UsageScan(usage)).await.map(drop)
    }

    /// Asks a core how many bytes it holds of each file. A core that doesn't answer adds nothing to
    /// the bill.
    async fn scan_core_usage(&self, map: &ClusterMap, core: CoreRef) -> (CoreRef, Vec<FileUsage>) {
        let mut next = Some(UsageScanCursor {
            first_inode: InodeId(0),
            small_file_sample_offset_bytes: ebb_voter::random_u128() as u64,
        });
        let mut files = Vec::new();
        while let Some(at) = next.take() {
            let (cores, request) = (&self.nodes.core_connections, ControlRequest::UsageScan(at));
            let accessor = ControlReply::into_usage_scan;
            match cores.call(map, core, &request, USAGE_SCAN_CALL_TIMEOUT, accessor).await {
                Ok(page) => {
                    files.extend(page.files);
                    next = page.next_page_cursor;
                }
                Err(error) => tracing::debug!(%error, "no usage scan"),
            }
        }
        (core, files)
    }
}
