//! The second bucket's part of the workload: its first objects, its addition, and a last removal.
//!
//! The activities use its directory while the cluster has the bucket. A round that is under way
//! when a removal begins goes on, and may fail. What it was promised must hold all the same.

use super::client::{Client, is_not_found, is_stale};
use super::files::draw_length;
use super::plan::name_of;
use super::shared::Shared;
use super::{checkpoints, conflicts, outside};
use crate::os::pick;
use std::rc::Rc;
use std::time::Duration;

/// The beginnings of the keys that the workload uses in the second bucket. In the first bucket,
/// all keys begin otherwise.
pub(super) const KEY_PREFIXES: [&str; 5] =
    [checkpoints::DIR_PREFIX, "client-", "conflicts/", "outside/", "replaces"];
/// The time for a removal when all is flushed. A dead client's session keeps its files for 40 s.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(60);

/// Has the operator add the plan's second bucket soon, if it has one.
pub(super) fn start(shared: &Shared) {
    let Some(second) = shared.cluster.second_bucket() else { return };
    // No client can make its directories before the faults begin, so each has an object.
    let top = &second.directory;
    for index in 0..shared.plan.clients.len() {
        let path = format!("{top}/{}/cold", name_of(index));
        outside::put_cold_object(shared, &path, draw_length(20_000));
    }
    shared.cluster.buckets().put(&format!("{}cold", conflicts::prefix(top)), "cold".into());
    let delay = Duration::from_millis(pick(&[0, 500, 1_500, 4_000]));
    shared.cluster.begin_adding_second_bucket(delay);
}

/// Removes the bucket when all is flushed. That must end in bounded time, leave an empty directory,
/// and change no file's object (R242).
pub(super) async fn check_removal(client: &Rc<Client>) -> Result<(), String> {
    let (cluster, fs) = (&client.shared.cluster, &client.fs);
    let Some(second) = cluster.second_bucket() else { return Ok(()) };
    let changes_before = second.store.changes().len();
    cluster.remove_second_bucket(REMOVAL_TIME_MAX + cluster.plan().request_valid_time()).await?;
    let top = &second.directory;
    let listed = async { fs.list(fs.resolve(top.as_bytes()).await?.inode).await };
    match listed.await.map(|entries| entries.len()) {
        Ok(0) => {}
        // A directory without a marker may go with its last entry.
        Err(error) if is_not_found(&error) || is_stale(&error) => {}
        other => return Err(format!("/{top} is removed, and its count of entries is {other:?}")),
    }
    let mut changes = second.store.changes().into_iter().skip(changes_before);
    match changes.find(|change| !change.key.starts_with(".ebb/")) {
        Some(change) => Err(format!("the removal of /{top} has made the {change:?}")),
        None => Ok(()),
    }
}
