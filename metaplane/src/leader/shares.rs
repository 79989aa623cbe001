//! Keeps data that can't be uploaded from taking the space of others (PROTOCOL R243, R258).
//!
//! While a core is half full of dirty data, a share with such data is *full*. It gets no new write
//! grants (`server/uploadable.rs`), and the grants that it has are revoked. A grant covers its
//! whole file, and only a flush would end it.

use crate::base::StopSignal;
use crate::bucket::open::AddedBucketOwnership;
use crate::flush::stuck::{ReasonByShare, Share};
use crate::service::MetadataShardService;
use ebb_metaplane_protocol::FsResult;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the stuck data is counted.
const STUCK_DATA_COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of full shares that `ebb status` names, for each metadata shard.
const FULL_SHARE_WARNINGS_MAX: usize = 5;

impl MetadataShardService {
    /// The leader's loop that decides which shares are full.
    pub(crate) async fn run_share_enforcement(self: &Arc<Self>, stop: StopSignal) {
        let service = Arc::clone(self);
        // A count reads the inode of each failed flush, so it mustn't delay requests.
        self.background_runtime.spawn(async move {
            let tick = service.config.timings.idle_loop_interval();
            let (mut counted_at, mut revoked) = (Instant::now(), ReasonByShare::default());
            while !stop.is_stopped_after_sleep(tick).await {
                if counted_at.elapsed() >= STUCK_DATA_COUNT_INTERVAL
                    && service.flusher.count_stuck_data().await.is_ok()
                {
                    counted_at = Instant::now();
                }
                if let Err(error) = service.stop_writers_of_full_shares(&mut revoked).await {
                    tracing::debug!(%error, "stopping the writers of full shares failed; retrying");
                }
            }
        });
    }

    /// `revoked` has the shares that have been full ever since their grants were revoked.
    async fn stop_writers_of_full_shares(&self, revoked: &mut ReasonByShare) -> FsResult<()> {
        let full = self.find_full_shares()?;
        self.flusher.share_states().full = full.clone();
        revoked.0.retain(|share, _| full.0.contains_key(share));
        let mut new = full.clone();
        new.0.retain(|share, _| !revoked.0.contains_key(share));
        if !new.0.is_empty() {
            self.nodes
                .revoke_write_grants_where(|bucket, volume| {
                    new.reason_for(bucket, volume).is_some()
                })
                .await?;
            *revoked = full;
        }
        Ok(())
    }

    fn find_full_shares(&self) -> FsResult<ReasonByShare> {
        let (manager, mut full) = (&self.bucket_manager, ReasonByShare::default());
        if !self.nodes.liveness.has_space_pressure() {
            return Ok(full);
        }
        let table = self.user_table()?;
        // Writers may fill the nodes if there are no others, or if nobody can upload.
        if table.buckets.is_empty()
            && (table.volumes.is_empty() || !manager.first_bucket.breaker().is_closed())
        {
            return Ok(full);
        }
        let no_uploads = |name: &str, why: &str| {
            format!("{name} takes no uploads, and the data nodes are half full: {why}")
        };
        for bucket in manager.open_buckets() {
            let (share, url) = (Share::Bucket(bucket.id()), bucket.config().url());
            if manager.must_give_way(&bucket) {
                let why = format!("{url} doesn't answer, and the data nodes are half full");
                full.0.insert(share, why);
            } else if let AddedBucketOwnership::Lost(why) = &*bucket.ownership() {
                full.0.insert(share, no_uploads(&url, why));
            }
        }
        let stuck = self.flusher.share_states().stuck.clone();
        for (share, error) in stuck.0 {
            let name = match share {
                Share::Bucket(id) | Share::OutsideVolumes(id) => {
                    manager.bucket_by_id(id).config().url()
                }
                Share::Volume(id) => {
                    let volume = table.volumes.iter().find(|volume| volume.id == id);
                    let Some(volume) = volume else { continue };
                    format!("the volume /{}", volume.path)
                }
            };
            full.0.insert(share, no_uploads(&name, &error));
        }
        Ok(full)
    }

    /// Returns the warnings for `ebb status` about this metadata shard's full shares.
    pub(crate) fn full_share_warnings(&self) -> Vec<String> {
        let states = self.flusher.share_states();
        let reasons = states.full.0.values().take(FULL_SHARE_WARNINGS_MAX);
        reasons.map(|why| format!("some writers wait, because {why}")).collect()
    }
}
