//! Conflicts: a client makes a file, and another writer stores an object at the same key before,
//! during or after its flush. Neither may overwrite the other unseen (I13).

use super::client::Client;
use super::files::draw_length;
use super::shared::Shared;
use crate::oracles::bucket::changes_of;
use crate::os::{self, pick, rng};
use bytes::Bytes;
use ebb_client::{ClientError, FileReplaceCondition, Result};
use ebb_metaplane_protocol::FsError;
use rand::RngExt;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

pub(super) struct Conflict {
    key: String,
    own_bytes: Bytes,
    is_durable: Cell<bool>,
}

/// Returns the folder of the conflicts in a top-level directory.
pub(super) fn prefix(top: &str) -> String {
    format!("{top}/conflicts/")
}

/// Returns the folders of conflicts whose store can't protect the other writer's objects.
pub(super) fn unprotected_prefixes(shared: &Shared) -> Vec<String> {
    let buckets = shared.cluster.buckets();
    let second = buckets.second.map(|second| prefix(&second.directory));
    let mut all = Vec::from_iter([prefix(&shared.tops.common)].into_iter().chain(second));
    all.retain(|folder| !buckets.locate(folder).0.features().obeys_all_conditions());
    all
}

pub(super) async fn round(client: &Rc<Client>) -> Result<()> {
    let shared = Rc::clone(&client.shared);
    let second = shared.second_top().filter(|_| client.plan.user.is_none() && rng().random());
    let key = format!("{}{}", prefix(second.unwrap_or(&shared.tops.common)), shared.new_number());
    let bytes = |most| shared.ledger.new_content().bytes(0..8 + draw_length(most));
    let own = bytes(if shared.has_data_nodes() { 200_000 } else { 2_000 });
    let (own_bytes, foreign) = (own.clone().into(), bytes(5_000));
    let conflict = Rc::new(Conflict { key: key.clone(), own_bytes, is_durable: Cell::new(false) });
    shared.conflicts.borrow_mut().push(Rc::clone(&conflict));
    let flush_ms = shared.cluster.plan().timings.flush_after_ms;
    let delay_ms = rng().random_range(0..=pick(&[1, 100, flush_ms + 1_000]));
    let open = shared.open_calls.begin("another writer's put");
    client.operator.spawn_detached(async move {
        os::sleep(Duration::from_millis(delay_ms)).await;
        tracing::info!("another writer puts {key}");
        shared.cluster.buckets().put(&key, foreign.into());
        drop(open);
    });
    match client.put(&conflict.key, own, FileReplaceCondition::Nothing).await {
        Err(ClientError::Fs(FsError::Exists)) => return Ok(()),
        result => result?,
    }
    client.call("sync", client.fs.sync_queued_changes()).await?;
    conflict.is_durable.set(true);
    Ok(())
}

/// Returns whether the other writer stores an object at this path, too.
pub(super) fn is_contested(client: &Client, path: &str) -> bool {
    client.shared.conflicts.borrow().iter().any(|conflict| conflict.key == path)
}

/// Removes the client's file at a contested path. The ledger must not expect an empty key then: the
/// other writer's object stays (I13).
pub(super) async fn unlink(client: &Client, path: &str) -> Result<()> {
    let (dir, name) = client.parent(path).await?;
    client.call(format!("unlink {path}"), client.fs.unlink(dir.inode, &name)).await
}

/// Checks that each durable file has reached its key, or is kept under a name of its own.
pub(super) fn check(shared: &Shared) -> std::result::Result<(), String> {
    let (buckets, conflicts) = (shared.cluster.buckets(), shared.conflicts.borrow());
    let changes = buckets.changes();
    for Conflict { key, own_bytes, .. } in
        conflicts.iter().filter(|c| c.is_durable.get()).map(Rc::as_ref)
    {
        let was_stored = changes.iter().any(|change| change.key == *key && change.by.is_some());
        let is_kept = |other: &String| {
            other.starts_with(&format!("{key}.conflict-"))
                && buckets.get(other).is_some_and(|object| object.body == *own_bytes)
        };
        if !was_stored && !buckets.paths().iter().any(is_kept) {
            return Err(format!("{key} is lost in a conflict.{}", changes_of(buckets, key)));
        }
    }
    Ok(())
}
