//! Files that several clients write: one under a lock, and one by appends.

use super::client::{Client, WRITE};
use super::files;
use super::reads::WHOLE_FILE_LOCK;
use super::shared::Shared;
use crate::oracles::file::{FileModel, Seen};
use crate::oracles::ledger::PathState;
use crate::oracles::receipt::Receipt;
use crate::oracles::require;
use crate::os::{self, pick};
use ebb_client::{OpenFlags, Result};
use std::rc::Rc;
use std::time::Duration;

const LOCKED_FILE_BYTES_MAX: u64 = 10_000;

pub(super) fn locked_path(shared: &Shared) -> String {
    format!("{}/locked", shared.tops.common)
}

pub(super) fn log_path(shared: &Shared) -> String {
    format!("{}/log", shared.tops.common)
}

fn file_at(shared: &Shared, path: &str) -> Rc<FileModel> {
    match shared.ledger.state(path) {
        PathState::Present(file) => file,
        other => panic!("{path} is made at the start, but is {other:?}"),
    }
}

/// Takes the lock, reads what the last holder has written, and writes without an fsync.
pub(super) async fn lock_round(client: &Rc<Client>) -> Result<()> {
    let (shared, fs) = (&client.shared, &client.fs);
    let (path, has_nodes) = (locked_path(shared), shared.has_data_nodes());
    let (file, session) = (file_at(shared, &path), client.session());
    let handle = files::open(client, &path, OpenFlags { write: has_nodes, ..WRITE }).await?;
    let calls = async {
        client.call("lock", fs.lock(handle, WHOLE_FILE_LOCK, true)).await?;
        let (locked_at, receipt, mut verdict) = (os::now(), Receipt::begin(), Ok(()));
        if has_nodes {
            let all = 0..LOCKED_FILE_BYTES_MAX;
            let bytes = client.call("read", fs.read_range(handle, all.clone())).await?;
            verdict =
                shared.ledger.check(&path, &[Seen::part(all, &bytes)], shared.window(locked_at));
            let range = 0..files::draw_length(LOCKED_FILE_BYTES_MAX);
            files::write(client, handle, &file, range, &receipt).await?;
        }
        tokio::time::sleep(Duration::from_millis(pick(&[1, 20, 700]))).await;
        let held = locked_at..os::now();
        client.call("unlock", fs.unlock_all(handle, WHOLE_FILE_LOCK.owner)).await?;
        // A lock ends with its session, and its holder learns that only afterwards.
        if client.session() == session {
            require(shared.lock_times.check("the times of a lock", held).and(verdict));
            receipt.set(client.promise());
        }
        Ok(())
    };
    client.close(handle, calls.await).await
}

pub(super) async fn append_round(client: &Rc<Client>) -> Result<()> {
    let (shared, path) = (&client.shared, log_path(&client.shared));
    let range = files::append(client, &path, &file_at(shared, &path)).await?;
    if let Some(range) = range.filter(|_| !shared.cluster.may_have_lost_data()) {
        require(shared.appended_ranges.check("appends", range));
    }
    Ok(())
}
