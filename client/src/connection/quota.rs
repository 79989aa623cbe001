//! The volume whose quota and use statfs(2) shows, in place of the whole file system's use.

use crate::connection::cluster::{Cluster, ClusterClientState};
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::user_table::{QuotaLimits, VolumeStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply, Query, QueryReply, Request, Response};
use ebb_rpc::awake::timeout_excluding_stalls;
use std::time::{Duration, Instant};

/// Minimum time between two requests for the volume. For each, the leader reads all volumes.
const QUOTA_CACHE_TTL: Duration = Duration::from_secs(10);
/// Time limit for each request of this module.
const QUOTA_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The token's only volume, if that has a quota, as the leader last reported it.
#[derive(Default)]
pub(crate) struct QuotaCache {
    volume: Option<VolumeStatus>,
    asked_at: Option<Instant>,
}

impl Cluster {
    /// Returns the volume that statfs(2) shows for `inode`: the token's only volume, if that has a
    /// quota. While the leader doesn't answer, its last reply counts.
    #[boxed]
    pub async fn volume_for_statfs(&self, inode: InodeId) -> Option<VolumeStatus> {
        let rights = self.state.synthetic_dir_table.as_ref()?.cached_token_rights();
        if rights.cluster_wide_right.is_some() {
            return None;
        }
        let volume = self.state.only_volume_with_quota().await?;
        // A full volume must not keep a program from writing into a job, which has its own quota.
        let is_in_job = rights.own_jobs_right.is_some() && self.state.is_inode_in_job(inode).await;
        (!is_in_job).then_some(volume)
    }
}

impl ClusterClientState {
    async fn only_volume_with_quota(&self) -> Option<VolumeStatus> {
        let mut cache = self.quota_cache.lock().await;
        if cache.asked_at.is_none_or(|at| at.elapsed() >= QUOTA_CACHE_TTL) {
            // `Cluster::send_admin_call` would first wait for the queued changes.
            let request = Request::Admin(AdminCall::Volumes);
            let reply = self.meta_client.call(&request, QUOTA_REQUEST_TIMEOUT).await;
            if let Ok(Response::Admin(Ok(AdminReply::Volumes(volumes)))) = reply {
                cache.volume = match &volumes[..] {
                    [only] if only.limits != QuotaLimits::default() => Some(only.clone()),
                    _ => None,
                };
            }
            // A failure counts too, or each caller that waits for the lock would add its timeout.
            cache.asked_at = Some(Instant::now());
        }
        cache.volume.clone()
    }

    async fn is_inode_in_job(&self, inode: InodeId) -> bool {
        let query = self.query(Query::GetAttr(inode));
        let reply = timeout_excluding_stalls(QUOTA_REQUEST_TIMEOUT, query).await;
        matches!(reply, Ok(Ok(QueryReply::Attr(attr))) if attr.volume.is_job_volume())
    }
}
