//! The end of a run: waits until all is flushed, and applies the oracles to the final state.

use super::client::Client;
use super::plan::ClientPlan;
use super::shared::Shared;
use super::{checkpoints, conflicts, gateway, names, outside, second_bucket};
use crate::oracles::{bucket, status};
use crate::os::{self, Process};
use ebb_client::{ClientError, FileKind, InodeId};
use ebb_metaplane_protocol::{AdminCall, FsError};
use std::rc::Rc;
use std::time::Duration;

/// The time for all flushes, beside what the settings make them wait.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(300);
/// The time in which a client sees all that another writer has done.
const OUTSIDE_AGE: Duration = Duration::from_secs(6);

type Verdict = Result<(), String>;

fn failed(error: ClientError) -> String {
    format!("after the faults, a call fails: {error:?}")
}

/// Runs `work` with a client that has cached nothing.
async fn with_new_client(
    shared: &Rc<Shared>,
    work: impl AsyncFnOnce(&Rc<Client>) -> Verdict,
) -> Verdict {
    let client = Client::connect(shared, &ClientPlan::library(&[]), Process::current()).await;
    let client = client.map_err(failed)?;
    work(&client).await?;
    client.fs.close().await.map_err(failed)
}

pub(super) async fn run(shared: &Rc<Shared>) -> Verdict {
    let (cluster, buckets) = (&shared.cluster, shared.cluster.buckets());
    let has_lost_data = cluster.may_have_lost_data();
    if !has_lost_data {
        wait_until_flushed(shared).await?;
    }
    with_new_client(shared, async |client| names::list_all(client).await.map_err(failed)).await?;
    let data_loss = cluster.data_loss_period();
    let has_restored = cluster.has_restored_path_with("/names/");
    shared
        .histories
        .borrow()
        .iter()
        .try_for_each(|(tree, _)| tree.check(data_loss.as_ref(), has_restored))?;
    if has_lost_data {
        with_new_client(shared, remove_lost_files).await?;
        wait_until_flushed(shared).await?;
    }
    let changed_at = buckets.changes().iter().rfind(|change| change.by.is_none()).map(|c| c.time);
    let seen_at = changed_at.max(shared.calm_since.get()).unwrap_or_default() + OUTSIDE_AGE;
    os::sleep(seen_at.saturating_sub(os::now())).await;

    let is_in_home = |key: &str| key.contains("/client-") && !key.contains(".ebb/");
    bucket::check_against_ledger(buckets, &shared.ledger, is_in_home, shared.window(os::now()))?;
    gateway::check(shared)?;
    checkpoints::check(shared).await?;
    bucket::check_other_writers_objects(buckets, &conflicts::unprotected_prefixes(shared))?;
    bucket::check_separation(buckets, &second_bucket::KEY_PREFIXES)?;
    if !has_lost_data {
        conflicts::check(shared)?;
    }
    with_new_client(shared, compare_tree_with_bucket).await?;
    status::fsck(cluster).await?;
    if cluster.second_bucket().is_some() {
        with_new_client(shared, second_bucket::check_removal).await?;
        status::fsck(cluster).await?;
    }
    Ok(())
}

/// Waits until the cluster has no work left.
pub(super) async fn wait_until_flushed(shared: &Shared) -> Verdict {
    let (cluster, timings) = (&shared.cluster, shared.cluster.plan().timings);
    let is_requested = !shared.plan.waits_for_background_flush;
    // A key may wait for an unanswered request, and then for one of the next leader.
    let pause_ms = if is_requested { 0 } else { timings.flush_after_max_ms };
    let waits = 2 * cluster.plan().request_valid_time() + Duration::from_millis(pause_ms);
    let (began, limit) = (os::now(), FLUSH_TIME_MAX + waits);
    loop {
        let mut report = None;
        if is_requested {
            report =
                Some(cluster.admin(AdminCall::Flush { inode: InodeId::ROOT, wait: true }).await);
        }
        let mut status = cluster.status().await;
        let mut work = status::unfinished_work(&status, cluster).join(", ");
        if work.is_empty() && cluster.plan().shards > 1 {
            // One status can miss work that goes from one shard to another meanwhile.
            status = cluster.status().await;
            work = status::unfinished_work(&status, cluster).join(", ");
        }
        if work.is_empty() {
            tracing::info!("all is flushed, after {:.1?}", os::now() - began);
            return Ok(());
        } else if os::now() - began > limit {
            let warnings = status.warnings;
            return Err(format!(
                "not all is flushed in {limit:?}: {work}. {warnings:#?} {report:?}"
            ));
        }
        let pause = ((os::now() - began) / 8).max(Duration::from_millis(500));
        tracing::info!("waiting for {work}");
        os::sleep(pause).await;
    }
}

/// Removes the files that have lost their data, as an operator would.
async fn remove_lost_files(client: &Rc<Client>) -> Verdict {
    let fs = &client.fs;
    for (path, attr) in bucket::read_tree(fs).await.map_err(failed)? {
        if attr.kind != FileKind::File || path.starts_with(outside::COLD) {
            continue;
        }
        let removed = match fs.open_path(path.as_bytes()).await {
            Ok(file) => fs.release(file.handle).await,
            Err(ClientError::Fs(FsError::Io(_))) if conflicts::is_contested(client, &path) => {
                conflicts::unlink(client, &path).await
            }
            Err(ClientError::Fs(FsError::Io(_))) => super::files::unlink(client, &path).await,
            Err(_) => Ok(()),
        };
        removed.map_err(failed)?;
    }
    Ok(())
}

async fn compare_tree_with_bucket(client: &Rc<Client>) -> Verdict {
    let (shared, buckets) = (&client.shared, client.shared.cluster.buckets());
    if shared.compares_slowly() {
        // The time for seeing another writer's change counts from the first call.
        bucket::read_tree(&client.fs).await.map_err(failed)?;
        os::sleep(OUTSIDE_AGE).await;
        os::sleep(Duration::from_millis(shared.cluster.status().await.outside_age_ms)).await;
    }
    let tree = bucket::read_tree(&client.fs).await.map_err(failed)?;
    bucket::check_against_tree(buckets, &tree)?;
    // Only data nodes read from the bucket. Cold files would take long, and can't differ.
    let has_bytes = |(key, attr): &(&String, &ebb_client::Attr)| {
        shared.has_data_nodes()
            && attr.size > 0
            && !key.ends_with('/')
            && !key.starts_with(outside::COLD)
    };
    let keys = Vec::from_iter(tree.iter().filter(has_bytes).map(|(key, _)| key));
    let paths = Vec::from_iter(keys.iter().map(|key| key.as_bytes()));
    for (key, read) in keys.iter().zip(client.fs.read_files(&paths).await) {
        let read = read.map_err(|error| format!("{key}: {}", failed(error)))?;
        bucket::check_bytes(buckets, key, &read)?;
    }
    os::count("files in the bucket", keys.len() as u64);
    Ok(())
}
