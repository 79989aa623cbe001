//! The order in which changes reach the bucket: new files, then files that are renamed into place
//! or replace others, then tiny files, then deletes. A small file also follows the earlier ones
//! of its directory (TRAIN.md).
//!
//! A test has S3 hold or refuse one upload, and checks the bucket's history afterwards: single
//! changes with [`expect_order`], and whole checkpoints with a [`Trainer`].

mod closes;
mod costs;
mod limits;
mod names;
mod progress;
mod ranks;
mod refusals;
mod trees;

use super::client::Client;
use super::rig::{MINUTE, Rig, only_if, plan_with_flushes_after, wait_for};
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::oracles::content::Content;
use ebb_sim::oracles::order::{self, Checkpoint, SavedFile};
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind;
use std::time::Duration;

/// Too large for inline data.
const SHARD: &[u8] = &[1; 50_000];
/// Too large for the rank of tiny files.
const METADATA: [u8; 200] = [2; 200];
/// A change that waits for nothing is in the bucket after this time.
const STORE_TIME_MAX: Duration = Duration::from_secs(10);

fn plan() -> ClusterPlan {
    plan_with_flushes_after(5_000)
}

/// Starts a cluster whose bucket has the directory `run`, with the file `run/old`.
async fn start(rig: &Rig, plan: ClusterPlan) -> Client {
    rig.start(plan).await;
    let client = rig.library().await;
    client.mkdir("run").await;
    client.write("run/old", SHARD).await;
    rig.flush().await;
    client
}

/// Gives `fault` to each change of a key that contains `part`.
fn disturb(rig: &Rig, part: &'static str, fault: FaultKind) {
    rig.choose_faults(move |request| {
        only_if(request.operation.is_mutation() && request.key.contains(part), fault.clone())
    });
}

async fn write_and_rename(client: &Client, path: &str, data: impl AsRef<[u8]>) {
    let temporary = format!("{path}.tmp");
    client.write(&temporary, data).await;
    client.rename(&temporary, path).await;
}

/// Runs `work` while the `programs` go on for ever.
async fn beside(programs: impl Future, work: impl Future<Output = ()>) {
    tokio::select! {
        _ = programs => unreachable!("the programs have ended"),
        () = work => {}
    }
}

/// Waits until the cluster has no change left for the bucket.
async fn wait_until_stored(rig: &Rig, limit: Duration) {
    wait_for("all changes in the bucket", limit, async || {
        let status = rig.status().await;
        status.dirty_inodes + status.pending_keys == 0
    })
    .await;
}

async fn wait_for_delete(rig: &Rig, key: &str, limit: Duration) {
    wait_for(&format!("the delete of {key}"), limit, async || rig.s3.get(key).is_none()).await;
}

/// Has S3 serve all requests, and waits for the rest of the changes. No rule has given way.
async fn finish(rig: &Rig) {
    rig.serve_all();
    wait_until_stored(rig, 3 * MINUTE).await;
    assert_eq!(rig.status().await.unstored.order.last_exception, None);
}

/// Checks that the bucket has got these changes after `since`, each for the last time before the
/// next one for the first time. `key` is a store, and `-key` a delete.
#[track_caller]
fn expect_order(rig: &Rig, since: Duration, wanted: &[&str]) {
    let changes = rig.s3.changes().into_iter().filter(|change| change.time > since);
    let changes = changes.map(|c| if c.after.is_some() { c.key } else { format!("-{}", c.key) });
    let mut seen = Vec::from_iter(changes.filter(|change| wanted.contains(&change.as_str())));
    seen.dedup();
    assert_eq!(seen, wanted, "the order of the bucket's changes");
}

/// Saves checkpoints, and keeps only the newest.
struct Trainer {
    client: Client,
    /// The path of the checkpoints' directory, with a slash. It is empty for the root.
    top: &'static str,
    /// Whether the last file is renamed into place, as in torch.distributed.checkpoint.
    renames_marker: bool,
    checkpoints: Vec<Checkpoint>,
}

impl Trainer {
    /// Starts a cluster whose bucket has the checkpoint `run/0`.
    async fn start(rig: &Rig, plan: ClusterPlan) -> Self {
        Self::start_in(rig, plan, "run/", true).await
    }

    async fn start_in(
        rig: &Rig,
        plan: ClusterPlan,
        top: &'static str,
        renames_marker: bool,
    ) -> Self {
        rig.start(plan).await;
        let client = rig.mount().await;
        if let Some(dir) = top.strip_suffix('/') {
            client.mkdir(dir).await;
        }
        let mut trainer = Self { client, top, renames_marker, checkpoints: Vec::new() };
        trainer.save().await;
        rig.flush().await;
        trainer
    }

    async fn save(&mut self) {
        let (client, top, step) = (&self.client, self.top, self.checkpoints.len());
        let file = |name: &str, size: usize| SavedFile {
            path: format!("{top}{step}/{name}"),
            content: Content::new(step as u32 + 1),
            size: size as u64,
        };
        let files = vec![file("shard-0", SHARD.len()), file("shard-1", SHARD.len())];
        let marker = file(".metadata", METADATA.len());
        client.mkdir(&format!("{top}{step}")).await;
        for file in &files {
            client.write_synced(&file.path, file.bytes()).await;
        }
        match self.renames_marker {
            true => write_and_rename(client, &marker.path, marker.bytes()).await,
            false => client.write(&marker.path, marker.bytes()).await,
        }
        if let Some(older) = self.checkpoints.last_mut() {
            older.removed_at = Some(now());
            client.remove_tree(&format!("{top}{}", step - 1)).await;
        }
        client.sync().await;
        self.checkpoints.push(Checkpoint { files, marker: Some(marker), ..Checkpoint::default() });
    }

    /// Checks that the bucket always had a whole checkpoint, and no early marker.
    fn expect_order(&self, rig: &Rig) {
        let checked = order::check(&self.checkpoints, &rig.s3.changes());
        assert!(checked.unwrap_or_else(|why| panic!("{why}")) > 0, "no checkpoint was whole");
    }

    /// Checks that the bucket has the newest checkpoint, and no other one.
    fn expect_only_newest(&self, rig: &Rig) {
        let newest = self.checkpoints.last().expect("a checkpoint");
        let files = Vec::from_iter(newest.files.iter().chain(&newest.marker));
        let mut keys = rig.keys(self.top);
        keys.retain(|key| !key.ends_with('/') && !key.ends_with("log"));
        assert_eq!(keys.len(), files.len(), "{keys:?}");
        assert!(files.iter().all(|file| rig.has(&file.path, file.bytes())), "{keys:?}");
    }
}
