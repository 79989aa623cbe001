//! Keeps the folder of each PersistentVolume with the attribute `keep: "true"` in the cache (R287).
//!
//! Kubernetes tells the provisioner only of volumes that it creates itself, and the plugin must not
//! need the cluster's key. So the controller looks for the volumes that an operator has written.
//! An annotation of the StatefulSet lists the paths that it has asked for. Only these end with
//! their volume, also if that was deleted while no controller ran.

use crate::Result;
use crate::api::KubernetesApi;
use ebb_controller::run::send_admin_call;
use ebb_metaplane_protocol::keep::KEPT_PATHS_MAX;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_metaplane_protocol::{AdminCall, ClusterStatus};
use ebb_rpc::MetaClient;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Name of the StatefulSet's annotation with the paths that it has asked for, as a JSON list.
pub(crate) const KEPT_PATHS_ANNOTATION: &str = "ebbtide.dev/kept";
/// A turn begins no further change after this long. Each waits for S3, and the Lease is short.
const KEEP_TURN_DURATION_MAX: Duration = Duration::from_secs(2);

/// Applies the differences between the PersistentVolumes of `driver` and the kept paths. Returns
/// a warning for each path that fails, which the next turn tries again.
pub(crate) async fn apply_keep_attributes(
    api: &KubernetesApi,
    meta: &MetaClient,
    status: &ClusterStatus,
    driver: &str,
    annotation: Option<&str>,
) -> Result<Vec<String>> {
    let wanted = api.paths_of_kept_volumes(driver).await?;
    // A new StatefulSet has no list, but an earlier Helm release may have asked for these paths.
    let before: BTreeSet<String> = annotation.map_or(Ok(wanted.clone()), serde_json::from_str)?;
    let kept = BTreeSet::from_iter(status.kept.iter().map(|kept| kept.path.clone()));
    let missing = Vec::from_iter(wanted.difference(&kept).take(KEPT_PATHS_MAX));
    // The annotation is written first, because a change may apply although its call times out.
    let ours: BTreeSet<String> =
        before.intersection(&kept).chain(missing.iter().copied()).cloned().collect();
    if annotation.is_none() || ours != before {
        let list = serde_json::to_string(&ours)?;
        api.annotate_stateful_set(KEPT_PATHS_ANNOTATION, Some(&list)).await?;
    }
    let (began, mut warnings) = (Instant::now(), Vec::new());
    // Removals come first, because a new path may nest with an old one.
    for path in ours.difference(&wanted).chain(missing) {
        if began.elapsed() > KEEP_TURN_DURATION_MAX {
            break;
        }
        let is_wanted = wanted.contains(path);
        let change = if is_wanted { UserTableChange::Keep } else { UserTableChange::StopKeeping };
        if let Err(e) = send_admin_call(meta, AdminCall::Change(change(path.clone()))).await {
            warnings.push(format!("the attribute `keep` of /{path} can't be applied: {e}"));
        }
    }
    Ok(warnings)
}
