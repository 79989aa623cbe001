//! Readers: a client reads, stats and lists the files of the ledger, whoever writes them.

use super::client::{Client, WRITE, is_not_found, is_stale};
use crate::oracles::calls::is_error_of_absent_bucket;
use crate::oracles::file::Seen;
use crate::oracles::receipt::{Moment, Promise, Window};
use crate::oracles::require;
use crate::os::{self, pick, rng};
use ebb_client::{
    ClientError, FileHandle, FileKind, LockMode, OpenFlags, OpenResult, RangeLockRequest, Result,
};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// A file up to this size is read whole, and of a larger one this much is read.
const READ_BYTES_MAX: u64 = 400 << 10;
/// An open file shows another client's writes "after about a second at most".
const OPEN_FILE_AGE_MAX: Duration = Duration::from_millis(2_500);
pub(super) const WHOLE_FILE_LOCK: RangeLockRequest = RangeLockRequest {
    owner: 1,
    first_byte: 0,
    last_byte: u64::MAX,
    mode: LockMode::Exclusive,
    pid: 1,
};

pub(super) async fn round(client: &Rc<Client>) -> Result<()> {
    for _ in 0..2 {
        let (ledger, prefix) = (&client.shared.ledger, client.readable_prefix());
        // Most faults show right after a change.
        let mut being_removed = ledger.paths(&prefix);
        being_removed.retain(|path| ledger.queued_removal(path).is_some());
        let paths = match rng().random_range(0..6) {
            0..4 if !being_removed.is_empty() => being_removed,
            0..4 => ledger.recent_paths(&prefix),
            _ => ledger.paths(&prefix),
        };
        let Some(path) = paths.choose(&mut rng()) else { break };
        match rng().random_range(0..8) {
            _ if ledger.queued_removal(path).is_some() => claim(client, path).await?,
            0 => list(client, path.rsplit_once('/').expect("a directory").0).await?,
            1 => stat(client, path).await?,
            _ if !client.shared.has_data_nodes() => stat(client, path).await?,
            2 => read_whole(client, std::slice::from_ref(path)).await?,
            _ => read(client, path).await?,
        }
    }
    Ok(())
}

/// Whether a call on `path` may have failed because the cluster hadn't the path's bucket.
fn lacked_bucket(client: &Client, path: &str, began: Moment, error: &ClientError) -> bool {
    client.shared.was_bucket_absent(path, began.time) && is_error_of_absent_bucket(error)
}

/// Judges the error of a call on `path`. Returns the errors that say nothing about the path.
fn check_error(client: &Client, path: &str, began: Moment, error: ClientError) -> Result<()> {
    let (ledger, window) = (&client.shared.ledger, client.shared.window(began));
    if lacked_bucket(client, path, began, &error) {
        return Ok(());
    }
    if is_not_found(&error) {
        require(ledger.check(path, &[], window));
    } else if !is_stale(&error) || ledger.candidates(path, window).len() == 1 {
        // ESTALE is allowed only if the path may have lost its file meanwhile.
        return Err(error);
    }
    Ok(())
}

pub(super) async fn stat(client: &Client, path: &str) -> Result<()> {
    client.call(format!("stat {path}"), check_stat(client, path)).await
}

async fn check_stat(client: &Client, path: &str) -> Result<()> {
    let (shared, began) = (&client.shared, Moment::now());
    match client.fs.resolve(path.as_bytes()).await {
        Ok(attr) => {
            require(shared.ledger.check(path, &[Seen::size(attr.size)], shared.window(began)))
        }
        Err(error) => check_error(client, path, began, error)?,
    }
    Ok(())
}

/// Lists a directory that has only files of the ledger, and other directories.
async fn list(client: &Client, dir: &str) -> Result<()> {
    let (shared, began) = (&client.shared, Moment::now());
    let listed = async { client.fs.list(client.fs.resolve(dir.as_bytes()).await?.inode).await };
    let entries = match client.call(format!("list {dir}"), listed).await {
        Err(error) if lacked_bucket(client, dir, began, &error) => return Ok(()),
        // A directory that is gone has no files.
        Err(error) if is_not_found(&error) || is_stale(&error) => Vec::new(),
        listed => listed?,
    };
    let files = entries.into_iter().filter(|entry| entry.attr.kind == FileKind::File);
    let sizes = files.map(|e| (format!("{dir}/{}", String::from_utf8_lossy(&e.name)), e.attr.size));
    let is_inside = |path: &str| path.rsplit_once('/').is_some_and(|(parent, _)| parent == dir);
    require(shared.ledger.check_listing(is_inside, &sizes.collect(), shared.window(began)));
    Ok(())
}

/// Reads whole files as the library's `get_many` does. Leaves large files out.
pub(super) async fn read_whole(client: &Client, paths: &[String]) -> Result<()> {
    let (shared, began) = (&client.shared, Moment::now());
    let paths = Vec::from_iter(paths.iter().filter(|path| !path.contains("large")));
    let Some(first) = paths.first() else { return Ok(()) };
    let names = Vec::from_iter(paths.iter().map(|path| path.as_bytes()));
    let read = async { Ok(client.fs.read_files(&names).await) };
    let what = format!("get {first} and {} more", paths.len() - 1);
    for (path, result) in paths.iter().zip(client.call(what, read).await?) {
        match result {
            Ok(bytes) => {
                require(shared.ledger.check(path, &[Seen::whole(&bytes)], shared.window(began)));
            }
            Err(error) => check_error(client, path, began, error)?,
        }
    }
    Ok(())
}

/// Opens a file and reads it. Sometimes it stays open, and is read again.
async fn read(client: &Client, path: &str) -> Result<()> {
    let (shared, began) = (&client.shared, Moment::now());
    let opened = client.call(format!("open {path} to read"), client.fs.open_path(path.as_bytes()));
    let OpenResult { handle, attr, .. } = match opened.await {
        Ok(opened) => opened,
        Err(error) => return check_error(client, path, began, error),
    };
    let reads = async {
        let range = draw_range(client, path, attr.size, shared.window(began));
        let bytes = read_range(client, handle, &range).await?;
        let seen = [Seen::size(attr.size), Seen::part(range.clone(), &bytes)];
        require(shared.ledger.check(path, &seen, shared.window(began)));
        if rng().random_ratio(1, 8) {
            tokio::time::sleep(Duration::from_secs(pick(&[3, 6]))).await;
            let fresh_since = os::now() - OPEN_FILE_AGE_MAX;
            let bytes = read_range(client, handle, &range).await?;
            let opened = shared.window(began);
            let is_calm = opened.calm_since.is_some_and(|since| since <= began.time);
            let read = if is_calm { shared.window(fresh_since) } else { opened };
            let seen = [Seen::part(range, &bytes)];
            require(shared.ledger.check_open_file(path, &seen, opened, read));
        }
        Ok(())
    };
    match client.close(handle, reads.await).await {
        Err(error) if lacked_bucket(client, path, began, &error) => Ok(()),
        // An open file outlives its name, unless another writer has replaced its object.
        Err(error) if path.contains("/outside/") => check_error(client, path, began, error),
        result => result,
    }
}

fn draw_range(client: &Client, path: &str, size: u64, window: Window) -> Range<u64> {
    let file = client.shared.ledger.candidates(path, window).into_iter().flatten().next_back();
    let start = match file {
        Some(file) if size > READ_BYTES_MAX => pick(&file.changed_offsets()).saturating_sub(5_000),
        _ => 0,
    };
    start..start + READ_BYTES_MAX
}

async fn read_range(client: &Client, file: FileHandle, range: &Range<u64>) -> Result<bytes::Bytes> {
    client.call(format!("read {range:?}"), client.fs.read_range(file, range.clone())).await
}

/// Opens for writing, or locks, a file whose removal is in another client's queue. If the file
/// still has its name then, that client's session has ended. Its removal must be skipped (R166).
async fn claim(client: &Client, path: &str) -> Result<()> {
    let (shared, fs, began) = (&client.shared, &client.fs, Moment::now());
    let Some(removal) = shared.ledger.queued_removal(path) else { return Ok(()) };
    let is_write = shared.has_data_nodes() && rng().random();
    let claimed = async {
        let inode = fs.resolve(path.as_bytes()).await?.inode;
        let file = fs.open(inode, OpenFlags { write: is_write, ..WRITE }).await?;
        let locked = match is_write {
            true => Ok(Some(file.attr)),
            // With the owner of the client's other locks, the leader could see a deadlock.
            false => {
                fs.lock(file.handle, RangeLockRequest { owner: 2, ..WHOLE_FILE_LOCK }, true).await
            }
        };
        if locked.as_ref().is_ok_and(|attr| attr.as_ref().is_some_and(|attr| attr.nlink > 0)) {
            os::count("claimed files", 1);
            removal.set(Promise::NoEffect);
        }
        locked.and(fs.release(file.handle).await)
    };
    let claimed = client.call(format!("claim {path}, whose removal is queued"), claimed).await;
    claimed.or_else(|error| check_error(client, path, began, error))
}
