//! One test's cluster and bucket, with the operator's commands and a record of S3's requests.

use super::client::Client;
use crate::common::SECOND;
use bytes::Bytes;
use ebb_bucket::{Operation, S3Capabilities};
use ebb_client::InodeId;
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_metaplane_protocol::{AdminCall, AdminReply, ClusterStatus};
use ebb_sim::cluster::{ClusterPlan, Edit, SimCluster};
use ebb_sim::oracles::status::{counter, fsck};
use ebb_sim::os::{now, rng};
use ebb_sim::s3::{ArrivedRequest, FaultKind, Object, S3Features, S3Server};
use rand::Rng;
use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

pub(super) const MIB: usize = 1 << 20;
/// The limit of a wait whose time is not promised.
pub(super) const MINUTE: Duration = Duration::from_secs(60);
/// A script that takes longer than this hangs.
const SCRIPT_TIME_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Rig {
    pub(super) s3: S3Server,
    cluster: OnceCell<SimCluster>,
    /// The requests that have arrived, without their bodies, and with the sizes of these.
    requests: Rc<RefCell<Vec<(ArrivedRequest, usize)>>>,
}

/// Runs a script. Afterwards the namespace must be sound, and no node may have stray data.
pub(super) fn run(script: impl AsyncFnOnce(&Rig) + Send + 'static) {
    run_for(SCRIPT_TIME_MAX, script);
}

/// Like [`run`], for a script that may take `limit`.
pub(super) fn run_for(limit: Duration, script: impl AsyncFnOnce(&Rig) + Send + 'static) {
    ebb_sim::test(move || async move {
        let rig = Rig { s3: S3Server::start(), cluster: OnceCell::new(), requests: Rc::default() };
        rig.serve_all();
        timeout(limit, script(&rig)).await.expect("the script ends");
        fsck(rig.cluster()).await.expect("a sound cluster");
    });
}

/// Returns a plan with one node, in which no file is flushed by itself.
pub(super) fn plan() -> ClusterPlan {
    plan_with_flushes_after(600_000)
}

pub(super) fn plan_with_flushes_after(ms: u64) -> ClusterPlan {
    let mut plan = ClusterPlan::default();
    plan.timings.flush_after_ms = ms;
    // These are the sizes of `ebb up`.
    plan.limits.dram_bytes = 32 << 20;
    plan.edit_node_config = Edit::new(|node: &mut ebb_dataplane::NodeConfig| {
        node.arena_bytes = 128 << 20;
    });
    plan.node_capacity_bytes = 512 << 20;
    plan
}

/// Returns a plan that looks for other tools' changes after this time.
pub(super) fn plan_with_comparisons_after(ms: u64) -> ClusterPlan {
    let mut plan = plan();
    plan.timings.outside_ms = ms;
    plan
}

/// Returns `plan` with the setting `listing_is_enough`.
pub(super) fn with_listing_is_enough(plan: ClusterPlan) -> ClusterPlan {
    let edit = Edit::new(|meta: &mut ebb_metaplane::MetaConfig| meta.listing_is_enough = true);
    ClusterPlan { edit_meta_config: edit, ..plan }
}

/// Returns a server that ignores the conditions of COPY and DELETE, as MinIO does.
pub(super) fn like_minio() -> S3Features {
    let capabilities = S3Capabilities {
        delete_if_match: false,
        delete_many_if_match: false,
        copy_if_absent: false,
        copy_if_match: false,
        ..S3Capabilities::FULL_SUPPORT
    };
    S3Features { capabilities, lists_deleted_keys_as_prefixes: true, ..S3Features::default() }
}

/// Returns random bytes. They repeat after a length that no block's size divides.
pub(super) fn random_bytes(length: usize) -> Bytes {
    let mut pattern = vec![0; length.clamp(1, 10_007)];
    rng().fill_bytes(&mut pattern);
    Bytes::from(pattern.repeat(length.div_ceil(pattern.len()))).slice(..length)
}

/// Returns `fault` if `condition` holds, and else lets S3 serve the request.
pub(super) fn only_if(condition: bool, fault: FaultKind) -> Option<FaultKind> {
    condition.then_some(fault)
}

/// Returns the length of the range that a GET asks for.
pub(super) fn range_bytes(get: &ArrivedRequest) -> usize {
    let range = get.headers["range"].strip_prefix("bytes=").and_then(|r| r.split_once('-'));
    let (first, last) = range.expect("a range");
    last.parse::<usize>().expect("an offset") + 1 - first.parse::<usize>().expect("an offset")
}

/// Waits until `condition` holds, and fails after `limit`.
pub(super) async fn wait_for(
    what: &str,
    limit: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) {
    let deadline = now() + limit;
    while !condition().await {
        assert!(now() < deadline, "waited {limit:?} for {what}, in vain");
        sleep(POLL_INTERVAL).await;
    }
    assert!(now() <= deadline + POLL_INTERVAL, "{what} took more than {limit:?}");
}

impl Rig {
    /// Starts the cluster on the bucket as it is now.
    pub(super) async fn start(&self, plan: ClusterPlan) {
        self.s3.set_features(plan.s3_features.clone());
        let cluster = Box::pin(SimCluster::start_on(plan, self.s3.clone())).await;
        assert!(self.cluster.set(cluster).is_ok(), "a rig has one cluster");
    }

    pub(super) fn cluster(&self) -> &SimCluster {
        self.cluster.get().expect("a started cluster")
    }

    /// Connects a client that has the settings of a mount.
    pub(super) async fn mount(&self) -> Client {
        Client::connect_like_a_mount(self.cluster()).await
    }

    /// Connects a client that has the settings of the library.
    pub(super) async fn library(&self) -> Client {
        Client { fs: Box::pin(crate::common::connect(self.cluster())).await }
    }

    /// Has `rule` decide about S3's requests, also about those that S3 holds now.
    pub(super) fn choose_faults(
        &self,
        rule: impl Fn(&ArrivedRequest) -> Option<FaultKind> + 'static,
    ) {
        let requests = Rc::clone(&self.requests);
        self.s3.choose_faults_with(move |request| {
            if !request.is_held {
                let head = ArrivedRequest { body: Bytes::new(), ..request.clone() };
                requests.borrow_mut().push((head, request.body.len()));
            }
            rule(request)
        });
    }

    pub(super) fn serve_all(&self) {
        self.choose_faults(|_| None);
    }

    /// Returns the requests that have arrived, also those for the cluster's own keys.
    pub(super) fn all_requests(&self) -> Vec<ArrivedRequest> {
        self.requests.borrow().iter().map(|(request, _)| request.clone()).collect()
    }

    /// Returns the requests for keys that begin with `prefix`, except for the cluster's own keys.
    pub(super) fn requests(&self, prefix: &str) -> Vec<ArrivedRequest> {
        let mut all = self.all_requests();
        all.retain(|request| request.key.starts_with(prefix) && !request.key.starts_with(".ebb/"));
        all
    }

    /// Like [`Self::requests`], of one operation.
    pub(super) fn seen(&self, operation: Operation, prefix: &str) -> Vec<ArrivedRequest> {
        self.requests(prefix).into_iter().filter(|r| r.operation == operation).collect()
    }

    /// Returns the bytes of all requests' bodies for this key.
    pub(super) fn sent_bytes(&self, key: &str) -> usize {
        self.requests.borrow().iter().filter(|(r, _)| r.key == key).map(|(_, bytes)| bytes).sum()
    }

    pub(super) fn forget_requests(&self) {
        self.requests.borrow_mut().clear();
    }

    /// Stores an object as another tool.
    pub(super) fn put(&self, key: &str, body: impl Into<Bytes>) {
        self.s3.put(key, body.into());
    }

    /// Stores an object whose etag is no MD5, so that its size costs no time.
    pub(super) fn put_in_parts(&self, key: &str, body: &Bytes) {
        let (etag, (metadata, headers)) = (format!("{}-2", "5".repeat(32)), Default::default());
        let object = Object { body: body.clone(), etag, metadata, headers, last_modified_s: 0 };
        self.s3.put_object(key, object);
    }

    /// Whether the bucket has an object with these bytes.
    pub(super) fn has(&self, key: &str, body: impl AsRef<[u8]>) -> bool {
        self.s3.get(key).is_some_and(|object| object.body == body.as_ref())
    }

    /// Returns the bucket's keys that begin with `prefix`, except for the cluster's own.
    pub(super) fn keys(&self, prefix: &str) -> Vec<String> {
        let mut keys = self.s3.keys();
        keys.retain(|key| key.starts_with(prefix) && !key.starts_with(".ebb/"));
        keys
    }

    pub(super) async fn admin(&self, call: AdminCall) -> AdminReply {
        Box::pin(self.cluster().admin(call)).await.expect("the leader takes the call")
    }

    /// Makes the directory at `path` a volume without an owner or limits.
    pub(super) async fn make_volume(&self, path: &str) {
        let (path, limits) = (path.into(), Default::default());
        self.admin(AdminCall::Change(UserTableChange::CreateVolume { path, owner: None, limits }))
            .await;
    }

    pub(super) async fn status(&self) -> ClusterStatus {
        Box::pin(self.cluster().status()).await
    }

    pub(super) async fn counter(&self, name: &str) -> u64 {
        counter(&self.status().await, name)
    }

    pub(super) async fn has_warning(&self, words: &str) -> bool {
        self.status().await.warnings.iter().any(|warning| warning.contains(words))
    }

    /// Returns the warnings, except for those about the kind of cluster.
    pub(super) async fn warnings(&self) -> Vec<String> {
        let mut warnings = self.status().await.warnings;
        warnings.retain(|warning| !warning.contains("there is only one metadata server"));
        warnings
    }

    /// Begins a flush of everything, as `ebb flush` does.
    pub(super) async fn begin_flush(&self) {
        self.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: false }).await;
    }

    /// Does what `ebb flush --wait` does, and returns the report.
    pub(super) async fn try_flush(&self) -> FlushReport {
        match self.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true }).await {
            AdminReply::Flushed(report) => report,
            other => panic!("a flush got {other:?}"),
        }
    }

    /// Flushes everything. No file may fail, and none may be lost.
    pub(super) async fn flush(&self) {
        let report = self.try_flush().await;
        assert!(report.failed_paths_and_reasons.is_empty(), "{report:?}");
        let conflicts = self.status().await.unstored.key_conflicts;
        assert!(conflicts.iter().all(|conflict| !conflict.is_data_lost), "{conflicts:?}");
    }

    /// Does what `ebb flush PATH --wait` does. No file may fail.
    pub(super) async fn flush_path(&self, inode: InodeId) {
        let reply = self.admin(AdminCall::Flush { inode, wait: true }).await;
        assert!(matches!(&reply, AdminReply::Flushed(r) if r.dirty_inode_count == 0), "{reply:?}");
    }

    /// Does what `ebb warm --wait` does.
    pub(super) async fn warm(&self, inode: InodeId) -> WarmProgress {
        self.admin(AdminCall::Warm { inode }).await;
        loop {
            match self.admin(AdminCall::WarmProgress { inode }).await {
                AdminReply::Warming(Some(progress)) if progress.is_done => return progress,
                _ => sleep(SECOND / 5).await,
            }
        }
    }

    /// Does what `ebb scale --wait` does.
    pub(super) async fn scale(&self, nodes: u32) {
        self.admin(AdminCall::SetDesiredNodes { nodes }).await;
        Box::pin(self.cluster().wait_until_settled()).await;
    }
}
