//! Files that never reach the bucket: those of jobs, and removed files that stay open.

use super::client::{Client, is_not_found, is_stale};
use super::files::draw_length;
use crate::oracles::file::{FileModel, Seen};
use crate::oracles::require;
use crate::os::{self, pick};
use ebb_client::{
    ClientError, FileHandle, FileOwner, FileReplaceCondition, JobHints, PublishFileOptions, Result,
};
use ebb_dataplane_protocol::{InlineData, SessionId};
use ebb_metaplane_protocol::FsError;
use std::rc::Rc;
use std::time::Duration;

/// The removed files that a client keeps open. They overfill a tiny table of inline data.
const HOARDED_FILES_MAX: usize = 64;
/// The bytes of each file that don't count in the table of inline data.
const FREE_INLINE_BYTES: u64 = 2 << 10;

/// A removed file that is still open.
#[derive(Clone)]
pub(super) struct HoardedFile {
    path: String,
    handle: FileHandle,
    file: Rc<FileModel>,
    /// The session that has made it.
    session: SessionId,
    /// Whether the leader has taken its bytes as inline data, and could have refused them.
    is_inline: bool,
}

/// Puts a new file, and returns what reads of it must show.
async fn put(client: &Client, path: &str, size: u64) -> Result<Rc<FileModel>> {
    let content = client.shared.ledger.new_content();
    client.put(path, content.bytes(0..size), FileReplaceCondition::Nothing).await?;
    Ok(FileModel::new(content, size))
}

async fn put_without_queue(client: &Client, path: &str, size: u64) -> Result<Rc<FileModel>> {
    let (content, (dir, name)) = (client.shared.ledger.new_content(), client.parent(path).await?);
    let (owner, replace_condition) = (FileOwner::default(), FileReplaceCondition::Nothing);
    let new = PublishFileOptions { mode: 0o644, owner, replace_condition };
    let put = client.fs.put_small_file(&dir, &name, content.bytes(0..size).into(), new, true);
    client.call(format!("put {size} bytes at {path}"), put).await?;
    Ok(FileModel::new(content, size))
}

fn check(client: &Client, what: &str, file: &FileModel, seen: Seen<'_>) {
    let verdict = file.check(seen, client.shared.window(os::now()));
    require(verdict.map_err(|why| format!("{what} is wrong: {why}")));
}

/// Begins a job, writes and reads files in it, and ends it.
pub(super) async fn job_round(client: &Rc<Client>) -> Result<()> {
    let (shared, fs, cluster) = (&client.shared, &client.fs, client.fs.cluster());
    let (began, session) = (os::now(), client.session());
    let job = cluster.begin_job("job", JobHints::default(), Duration::ZERO);
    let job = client.call("begin a job", job).await?;
    let work = async {
        let bytes_max = if shared.has_data_nodes() { 400_000 } else { shared.put_bytes_max() };
        let mut files = Vec::new();
        for number in 0..3 {
            let path = format!("{}/{number}", job.dir_path());
            files.push((put(client, &path, draw_length(bytes_max)).await?, path));
        }
        tokio::time::sleep(Duration::from_secs(pick(&[0, 1, 8]))).await;
        for (file, path) in files {
            let bytes = client.call(format!("get {path}"), fs.read_file(path.as_bytes())).await?;
            check(client, &path, &file, Seen::whole(&bytes));
        }
        Ok(())
    };
    let worked = work.await;
    let ended = client.call("end the job", cluster.end_job(job.id)).await;
    if ended.is_ok() && fs.resolve(job.dir_path().as_bytes()).await.is_ok() {
        os::fail(format!("{} is still there after the end of its job", job.dir_path()));
    }
    // A job ends with its session, and its files are given up if their node is lost.
    let is_allowed = |error: &ClientError| match error {
        ClientError::Fs(FsError::NoJob(_) | FsError::NotFound) => client.session() != session,
        ClientError::Fs(FsError::Io(_)) => !shared.was_mild_since(began),
        error => is_stale(error) && !shared.was_mild_since(began),
    };
    let judge =
        |result: Result<()>| result.or_else(|e| if is_allowed(&e) { Ok(()) } else { Err(e) });
    judge(worked).and(judge(ended))
}

/// Adds removed files to the hoard, and reads one of them.
pub(super) async fn hoard_round(client: &Rc<Client>, hoard: &mut Vec<HoardedFile>) -> Result<()> {
    let (fs, size) = (&client.fs, InlineData::BYTES_MAX as u64);
    for _ in 0..(HOARDED_FILES_MAX - hoard.len()).min(HOARDED_FILES_MAX / 2) {
        let path = format!("{}/{}", client.shared.tops.hoard, client.shared.new_number());
        let (session, node_writes) = (client.session(), fs.stats().node_writes.count);
        // The later puts may be queued. A queue is never refused, so it may exceed the share.
        let waits = hoard.len() < HOARDED_FILES_MAX / 2;
        let file = match waits {
            true => put_without_queue(client, &path, size).await?,
            false => put(client, &path, size).await?,
        };
        let is_inline = waits && fs.stats().node_writes.count == node_writes;
        let opened = client.call(format!("open {path}"), fs.open_path(path.as_bytes())).await?;
        hoard.push(HoardedFile {
            path: path.clone(),
            handle: opened.handle,
            file,
            session,
            is_inline,
        });
        let (dir, name) = client.parent(&path).await?;
        client.call(format!("unlink {path}"), fs.unlink(dir.inode, &name)).await?;
    }
    check_share(client, hoard);
    let (HoardedFile { handle, file, session, .. }, range) = (pick(hoard), 0..4_096);
    match client.call("read a removed file", fs.read_range(handle, range.clone())).await {
        Ok(bytes) => check(client, "a removed file", &file, Seen::part(range, &bytes)),
        Err(error) if client.session() != session && (is_stale(&error) || is_not_found(&error)) => {
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Checks that the hoard has at most a user's share of the table of inline data (R151).
fn check_share(client: &Client, hoard: &[HoardedFile]) {
    let cluster = &client.shared.cluster;
    let (most, changes) = (cluster.plan().limits.inline_bytes_max / 4 * 3, cluster.s3().changes());
    // A file that was flushed before its removal has left the table.
    let is_in_table = |file: &&HoardedFile| {
        file.is_inline
            && file.session == client.session()
            && changes.iter().all(|change| change.key != file.path)
    };
    let files = hoard.iter().filter(is_in_table).count() as u64;
    let bytes = files * (InlineData::BYTES_MAX as u64 - FREE_INLINE_BYTES);
    if most > 0 && bytes > most {
        os::fail(format!(
            "a bound is exceeded: one user has {bytes} bytes of inline data, of {most}"
        ));
    }
}
