//! Objects of other writers: those that were in the bucket before, and those that change beside the
//! clients. No client changes these files.

use super::client::Client;
use super::files::draw_length;
use super::reads;
use super::shared::Shared;
use crate::oracles::file::FileModel;
use crate::oracles::ledger::PathState;
use crate::oracles::receipt::{Moment, Promise, Receipt};
use crate::oracles::require;
use crate::os::{self, pick, rng};
use ebb_client::{FileKind, Result};
use futures::future::join_all;
use rand::RngExt;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

pub(super) const OTHER_WRITER_PAUSE: Duration = Duration::from_secs(2);
/// The number of folders of cold objects. Each crowd takes the next one.
const COLD_DIRS: usize = 4;

/// The folder of the cold objects. It is in no volume, because a new volume is listed.
pub(super) const COLD: &str = "cold";

fn put(shared: &Shared, key: &str, size: u64, promise: Promise) {
    let (content, receipt) = (shared.ledger.new_content(), Receipt::begin());
    shared.cluster.buckets().put(key, content.bytes(0..size).into());
    shared.ledger.record(key, Some(&FileModel::new(content, size)), &receipt);
    receipt.set(promise);
}

pub(super) fn put_cold_object(shared: &Shared, key: &str, size: u64) {
    put(shared, key, size, Promise::Durable(os::now()));
}

/// Fills the bucket, in folders without markers. Nothing has listed them yet.
pub(super) fn put_cold_objects(shared: &Shared) {
    for dir in 0..COLD_DIRS {
        for file in 0..10 {
            let key = format!("{COLD}/{dir}/{}/{file}", if file % 5 == 0 { "y/z" } else { "x" });
            put_cold_object(shared, &key, draw_length(20_000));
        }
    }
}

/// Makes, replaces or deletes an object. It doesn't matter whether the cluster has its bucket now.
pub(super) fn other_writer_round(shared: &Shared) {
    let second = shared.cluster.second_bucket().filter(|_| rng().random());
    let top = second.map_or(&shared.tops.common, |second| &second.directory);
    let name = pick(&["0", "1", "2", "sub/0", "sub/1"]);
    let key = format!("{top}/outside/{name}");
    let promise = Promise::Outside((!shared.compares_slowly()).then(os::now));
    if matches!(shared.ledger.state(&key), PathState::Present(_)) && rng().random_ratio(1, 3) {
        tracing::info!("another writer deletes {key}");
        let receipt = Receipt::begin();
        shared.cluster.buckets().delete(&key);
        shared.ledger.record(&key, None, &receipt);
        receipt.set(promise);
    } else {
        tracing::info!("another writer puts {key}");
        put(shared, &key, draw_length(300_000), promise);
    }
}

pub(super) async fn cold_round(client: &Rc<Client>) -> Result<()> {
    let shared = &client.shared;
    let number = shared.crowd_count.get();
    if client.plan.user.is_some() {
        Ok(())
    } else if number >= COLD_DIRS || rng().random_ratio(1, 4) {
        walk(client, &format!("{COLD}/{}", rng().random_range(0..COLD_DIRS))).await
    } else {
        shared.crowd_count.set(number + 1);
        crowd(client, number).await
    }
}

async fn walk(client: &Client, root: &str) -> Result<()> {
    let (shared, began, mut sizes) = (&client.shared, Moment::now(), BTreeMap::new());
    let walked = client.fs.walk(root.as_bytes(), |entry| {
        if entry.attr.kind == FileKind::File {
            sizes.insert(
                format!("{root}/{}", String::from_utf8_lossy(&entry.path)),
                entry.attr.size,
            );
        }
        Ok(())
    });
    client.call(format!("walk over {root}"), walked).await?;
    let is_below = |path: &str| path.starts_with(root);
    require(shared.ledger.check_listing(is_below, &sizes, shared.window(began)));
    Ok(())
}

/// Has further sessions use the files of a cold folder, all at the same time.
async fn crowd(client: &Rc<Client>, number: usize) -> Result<()> {
    let (shared, paths) =
        (&client.shared, client.shared.ledger.paths(&format!("{COLD}/{number}/")));
    let (sessions, calls) = (shared.plan.crowd_sessions, shared.plan.crowd_calls);
    tracing::info!("a crowd of {sessions} sessions makes {calls} calls each");
    let member = async || {
        let member = Client::connect(shared, &client.plan, client.operator).await?;
        let use_file = async |path: String| match shared.has_data_nodes() {
            true => reads::read_whole(&member, &[path]).await,
            false => reads::stat(&member, &path).await,
        };
        let round = async {
            let results = join_all((0..calls).map(|_| use_file(pick(&paths)))).await;
            results.into_iter().collect::<Result<()>>()
        };
        member.run_round("a crowd's calls", round).await;
        let _ = member.fs.close().await;
        Ok(())
    };
    join_all((0..sessions).map(|_| member())).await.into_iter().collect()
}
