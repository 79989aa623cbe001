//! Keeps data that can't be uploaded from taking the space of others (PROTOCOL R243, R258).
//!
//! While a core is half full of dirty data, a share with such data is *full*. It gets no new write
//! grants (`server/uploadable.rs`), and the grants that it has are revoked. A grant covers its
//! whole file, and only a flush would end it.

use crate::base::{ShardContext, StopSignal};
use crate::bucket::BucketManager;
use crate::bucket::open::AddedBucketOwnership;
use crate::flush::Flusher;
use crate::flush::stuck::{ReasonByShare, Share};
use crate::nodes::DataNodeManager;
use ebb_metaplane_protocol::FsResult;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the stuck data is counted.
const STUCK_DATA_COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the writers of full shares during one leadership.
pub(super) struct ShareEnforcer {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    nodes: Arc<DataNodeManager>,
    flusher: Arc<Flusher>,
    /// The shares that have been full ever since their grants were revoked.
    revoked: ReasonByShare,
}

impl ShareEnforcer {
    pub(super) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        nodes: &Arc<DataNodeManager>,
        flusher: &Arc<Flusher>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            nodes: Arc::clone(nodes),
            flusher: Arc::clone(flusher),
            revoked: ReasonByShare::default(),
        }
    }

    /// The leader's loop that decides which shares are full.
    pub(super) async fn run(mut self, stop: StopSignal) {
        let runtime = self.context.background_runtime.clone();
        // A count reads the inode of each failed flush, so it mustn't delay requests.
        runtime.spawn(async move {
            let tick = self.context.config.timings.idle_loop_interval();
            let mut counted_at = Instant::now();
            while !stop.is_stopped_after_sleep(tick).await {
                if counted_at.elapsed() >= STUCK_DATA_COUNT_INTERVAL
                    && self.flusher.count_stuck_data().await.is_ok()
                {
                    counted_at = Instant::now();
                }
                if let Err(error) = self.stop_writers_of_full_shares().await {
                    tracing::debug!(%error, "stopping the writers of full shares failed; retrying");
                }
            }
        });
    }

    async fn stop_writers_of_full_shares(&mut self) -> FsResult<()> {
        let full = self.find_full_shares()?;
        self.flusher.share_states().full = full.clone();
        self.revoked.0.retain(|share, _| full.0.contains_key(share));
        let mut new = full.clone();
        new.0.retain(|share, _| !self.revoked.0.contains_key(share));
        if !new.0.is_empty() {
            self.nodes
                .revoke_write_grants_where(|bucket, volume| {
                    new.reason_for(bucket, volume).is_some()
                })
                .await?;
            self.revoked = full;
        }
        Ok(())
    }

    fn find_full_shares(&self) -> FsResult<ReasonByShare> {
        let (manager, mut full) = (&self.bucket_manager, ReasonByShare::default());
        if !self.nodes.liveness.has_space_pressure() {
            return Ok(full);
        }
        let table = self.context.user_table()?;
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
            } else if let AddedBucketOwnership::Lost(why) = &*bucket.ownership.lock() {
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
}
