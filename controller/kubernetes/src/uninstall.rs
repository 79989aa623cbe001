//! Helm's hook before an uninstall: runs `ebb down`, and then deletes the servers' volumes. If `ebb
//! down` fails, nothing is removed, and the cluster keeps running.

use crate::Result;
use crate::api::{KubernetesApi, UNINSTALLING_ANNOTATION};
use clap::Args;
use ebb_controller::run::{fetch_cluster_status_with_timeout, fetch_mount_labels};
use ebb_metaplane_protocol::job::POD_LABEL_PREFIX;
use ebb_rpc::MetaClient;
use std::time::{Duration, Instant};

/// How long Helm's uninstall hook waits for recently ended pods to unmount the file system. If
/// mounts remain after this time, the uninstall fails.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(crate) struct Settings {
    /// Label selector for the servers' PersistentVolumeClaims, which are deleted
    #[arg(long)]
    selector: String,
    /// Fail after this many seconds without progress
    #[arg(long)]
    timeout: u64,
    /// Fail after this many seconds in total; keep it below Helm's timeout, so that nothing is
    /// deleted after Helm has given up
    #[arg(long)]
    deadline: u64,
}

pub(crate) async fn uninstall(
    api: &KubernetesApi,
    meta: &MetaClient,
    settings: &Settings,
) -> Result<()> {
    // Mark the StatefulSet as being uninstalled. Otherwise a controller could resume the cluster
    // after the shutdown, just when the servers' persistent volumes are about to be deleted.
    api.annotate_stateful_set(UNINSTALLING_ANNOTATION, Some("true")).await?;
    let deadline = Duration::from_secs(settings.deadline);
    let late = "the flush takes longer than uninstall.deadlineSeconds: run `helm uninstall` again";
    let ended = tokio::time::timeout(deadline, shut_down_cluster(meta, settings.timeout)).await;
    if let Err(e) = ended.unwrap_or_else(|_| Err(late.into())) {
        api.annotate_stateful_set(UNINSTALLING_ANNOTATION, None).await?;
        return Err(format!("nothing is removed: {e}").into());
    }
    api.delete_pvcs_by_labels(&settings.selector).await
}

fn ebb_command() -> Result<tokio::process::Command> {
    let mut command = tokio::process::Command::new(std::env::current_exe()?.with_file_name("ebb"));
    command.kill_on_drop(true);
    Ok(command)
}

async fn shut_down_cluster(meta: &MetaClient, timeout_s: u64) -> Result<()> {
    let (started_at, timeout) = (Instant::now(), Duration::from_secs(timeout_s));
    loop {
        let status = fetch_cluster_status_with_timeout(meta, timeout).await;
        let status =
            status.map_err(|e| format!("{e}. If the release has never worked, use --no-hooks"))?;
        let mounts = fetch_mount_labels(meta, None, timeout).await.map_err(|e| e.to_string())?;
        if mounts.is_empty() && status.is_down {
            return Ok(());
        } else if mounts.is_empty() {
            break;
        } else if started_at.elapsed() >= UNMOUNT_TIMEOUT {
            let mounts = mounts.join("\n");
            return Err(
                format!("volumes are still mounted; delete their pods first:\n{mounts}").into()
            );
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // No pod has a volume mounted any more. End the jobs that pods have left behind because the
    // cluster was unreachable when they terminated.
    let jobs = ebb_command()?.args(["--json", "job", "list"]).output().await?.stdout;
    for job in serde_json::from_slice::<Vec<serde_json::Value>>(&jobs)? {
        if let Some(name) = job["name"].as_str().filter(|name| name.starts_with(POD_LABEL_PREFIX)) {
            // Ignore the exit status: if the job is still there, `ebb down` fails and names it.
            ebb_command()?.args(["job", "end", name]).status().await?;
        }
    }
    // The uninstall deadline may kill `ebb down` midway. That does no harm: when `ebb down` stops
    // calling, the metadata leader cancels the shutdown, and the cluster keeps running (R102).
    let mut down = ebb_command()?;
    down.args(["down", "--timeout", &timeout_s.to_string()]);
    match down.status().await?.success() {
        true => Ok(()),
        false => Err("the bucket doesn't have everything".into()),
    }
}
