//! File data: a client makes, overwrites, appends to, truncates, replaces, renames, links and
//! removes a few files in its own directories. Each change goes into the ledger before its call.

use super::client::{CREATE_NEW, Client, WRITE, is_not_found, is_stale};
use super::plan::{Activity, name_of};
use crate::oracles::file::{FileModel, Seen};
use crate::oracles::ledger::{PathState, Rule};
use crate::oracles::receipt::{Promise, Receipt};
use crate::oracles::require;
use crate::os::{self, Machine, pick, rng};
use ebb_client::{
    ClientError, FileHandle, FileReplaceCondition, OpenFlags, OpenResult, Result, SetAttr,
};
use ebb_dataplane_protocol::CHUNK_BYTES;
use ebb_metaplane_protocol::FsError;
use rand::RngExt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

const NAMES_PER_DIR: u32 = 3;
/// The size up to which a file grows, unless it is the run's large file.
const SMALL_FILE_BYTES_MAX: u64 = 300 << 10;

/// An append must fit into the write buffer.
const APPEND_BYTES_MAX: u64 = 50_000;
const TRUNCATE: OpenFlags = OpenFlags { truncate: true, ..WRITE };

/// How a program fills a new file (R271).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Filling {
    Write,
    SecondOpen,
    CloseEmptyAndOpen,
    Truncate,
    Allocate,
    Append,
}

/// Draws a length of at most `most`. Most are small, and some are whole blocks.
pub(super) fn draw_length(most: u64) -> u64 {
    let length = rng().random_range(0..=pick(&[100, 5_000, 5_000, 40_000, most]).min(most));
    if rng().random_ratio(1, 4) { length / 4_096 * 4_096 } else { length }
}

pub(super) async fn round(client: &Rc<Client>) -> Result<()> {
    let (shared, (path, file)) = (&client.shared, draw_path(client, false));
    let first_writer =
        shared.plan.clients.iter().position(|c| c.activities.contains(&Activity::Files));
    let has_large_file =
        first_writer.is_some_and(|index| name_of(index) == Machine::current().name());
    if has_large_file
        && shared.plan.large_file_bytes > 0
        && shared.has_data_nodes()
        && rng().random_ratio(1, 4)
    {
        return change_large_file(client).await;
    }
    let has_nodes = shared.has_data_nodes();
    let Some(file) = file else {
        return match rng().random_range(0..4) {
            0..2 if has_nodes => create(client, &path, draw_length(SMALL_FILE_BYTES_MAX)).await,
            _ => replace(client, &path).await,
        };
    };
    if shared.plan.only_overwrites {
        return overwrite(client, &path, &file, SMALL_FILE_BYTES_MAX).await;
    }
    match rng().random_range(0..15) {
        14 if has_nodes => write_log(client).await,
        0..4 if has_nodes => overwrite(client, &path, &file, SMALL_FILE_BYTES_MAX).await,
        4 if has_nodes => append(client, &path, &file).await.map(drop),
        5..7 if has_nodes => truncate(client, &path, &file, SMALL_FILE_BYTES_MAX).await,
        0 | 7..9 => replace(client, &path).await,
        1..3 | 9..11 => match draw_path(client, false) {
            (_, Some(other)) if Rc::ptr_eq(&other, &file) => Ok(()),
            (new_path, _) => rename(client, &path, &new_path, &file).await,
        },
        3 | 11 => match draw_path(client, false) {
            (new_path, None) => link(client, &path, &new_path, &file).await,
            _ => Ok(()),
        },
        _ => unlink(client, &path).await,
    }
}

/// Draws one of the client's paths, and returns it with its file. A path whose state is unknown
/// gets a successor.
fn draw_path(client: &Client, is_large: bool) -> (String, Option<Rc<FileModel>>) {
    let stem = match is_large {
        true => format!("large{}", rng().random_range(0..2)),
        false => format!("f{}", rng().random_range(0..NAMES_PER_DIR)),
    };
    let stem = format!("{}/{stem}", client.home(pick(&client.tops())));
    let known = (0..).find_map(|number| {
        let path = format!("{stem}.{number}");
        match client.shared.ledger.state(&path) {
            PathState::Unknown => None,
            PathState::Absent => Some((path, None)),
            PathState::Present(file) => Some((path, Some(file))),
        }
    });
    known.expect("paths without end")
}

/// Changes a sparse file of several chunks, so that few bytes are written.
async fn change_large_file(client: &Rc<Client>) -> Result<()> {
    let (ledger, bytes_max) = (&client.shared.ledger, client.shared.plan.large_file_bytes);
    let homes = client.tops().into_iter().map(|top| format!("{}/large", client.home(top)));
    let existing = homes.flat_map(|prefix| ledger.paths(&prefix)).find_map(|path| {
        let PathState::Present(file) = ledger.state(&path) else { return None };
        Some((path, file))
    });
    let (free_path, _) = draw_path(client, true);
    let Some((path, file)) = existing else {
        return create_with(client, &free_path, bytes_max - draw_length(1 << 20)..bytes_max).await;
    };
    match rng().random_range(0..8) {
        0 => truncate(client, &path, &file, bytes_max).await,
        1 if free_path != path => rename(client, &path, &free_path, &file).await,
        _ => overwrite(client, &path, &file, bytes_max).await,
    }
}

/// Draws a range below `bytes_max`. In a large file it is mostly across the end of a chunk.
fn draw_range(bytes_max: u64) -> Range<u64> {
    let length = draw_length(bytes_max.min(3 << 19));
    let start = match bytes_max / u64::from(CHUNK_BYTES) {
        0 => draw_length(bytes_max - length),
        chunks => (rng().random_range(0..=chunks) * u64::from(CHUNK_BYTES))
            .saturating_sub(draw_length(length)),
    };
    start..(start + length).min(bytes_max)
}

pub(super) async fn write(
    client: &Client,
    handle: FileHandle,
    file: &FileModel,
    range: Range<u64>,
    receipt: &Rc<Receipt>,
) -> Result<()> {
    if range.is_empty() {
        return Ok(());
    }
    let content = client.shared.ledger.new_content();
    file.record_write(range.clone(), content, receipt);
    let bytes = content.bytes(range.clone());
    let written = client.fs.write(handle, range.start, &bytes);
    client.call(format!("write {content} at {range:?}"), written).await
}

/// Makes a new file as a program does, or by a put if there are no data nodes.
pub(super) async fn create(client: &Rc<Client>, path: &str, size: u64) -> Result<()> {
    match client.shared.has_data_nodes() {
        true => create_with(client, path, 0..size).await,
        false => put(client, path, size.min(client.shared.put_bytes_max())).await,
    }
}

/// Whether an error may mean that a removed file has come back, because data was given up (R283).
/// The path's state is unknown from then on.
fn is_restored(client: &Client, error: &ClientError) -> bool {
    matches!(error, ClientError::Fs(FsError::Exists)) && client.shared.cluster.may_have_lost_data()
}

pub(super) async fn create_with(client: &Rc<Client>, path: &str, range: Range<u64>) -> Result<()> {
    use Filling::*;
    const FILLINGS: [Filling; 5] = [SecondOpen, CloseEmptyAndOpen, Truncate, Allocate, Append];
    let (file, receipt) = (FileModel::empty(), Receipt::begin());
    let had_file = client.shared.ledger.has_had_file(path);
    client.shared.ledger.record(path, Some(&file), &receipt);
    let OpenResult { mut handle, attr, .. } = match client.create(path, CREATE_NEW).await {
        Err(error) if had_file && is_restored(client, &error) => return Ok(()),
        created => created?,
    };
    let (fs, inode) = (&client.fs, attr.inode);
    let reopen = || client.call("open with O_TRUNC", fs.open(inode, TRUNCATE));
    let filling = if client.plan.is_mount && rng().random() { pick(&FILLINGS) } else { Write };
    if filling == CloseEmptyAndOpen {
        client.close(handle, Ok(())).await?;
        handle = match reopen().await {
            Err(e) if (is_stale(&e) || is_not_found(&e)) && client.shared.evicts_inodes() => {
                open(client, path, WRITE).await?
            }
            opened => opened?.handle,
        };
    }
    let filled = async {
        match filling {
            SecondOpen => {
                let second = reopen().await?.handle;
                let written = write(client, second, &file, range, &receipt).await;
                return client.close(second, written).await;
            }
            Truncate => {
                file.record_truncate(range.end, &receipt);
                let set = SetAttr { size: Some(range.end), ..SetAttr::default() };
                client.call(format!("truncate to {}", range.end), fs.setattr(inode, set)).await?;
            }
            Allocate => {
                file.record_truncate(range.end, &receipt);
                let allocate = fs.grow_file_to(handle, range.end);
                client.call(format!("allocate {} bytes", range.end), allocate).await?;
            }
            Append if range.start == 0 && (1..=APPEND_BYTES_MAX).contains(&range.end) => {
                let content = client.shared.ledger.new_content();
                file.record_write(range.clone(), content, &receipt);
                let bytes = content.bytes(range);
                let append = fs.append_returning_offset(handle, &bytes);
                return client.call(format!("append {content}"), append).await.map(drop);
            }
            Write | CloseEmptyAndOpen | Append => {}
        }
        write(client, handle, &file, range, &receipt).await
    };
    client.close(handle, filled.await).await?;
    receipt.set(client.promise());
    Ok(())
}

pub(super) async fn put(client: &Rc<Client>, path: &str, size: u64) -> Result<()> {
    let (content, receipt) = (client.shared.ledger.new_content(), Receipt::begin());
    client.shared.ledger.record(path, Some(&FileModel::new(content, size)), &receipt);
    client.put(path, content.bytes(0..size), FileReplaceCondition::Any).await?;
    receipt.set(client.promise());
    Ok(())
}

/// Gives a path a whole new file in one step: by a put, or by the rename of a temporary file.
async fn replace(client: &Rc<Client>, path: &str) -> Result<()> {
    let shared = &client.shared;
    let has_nodes = shared.has_data_nodes();
    let size = draw_length(if has_nodes { SMALL_FILE_BYTES_MAX } else { shared.put_bytes_max() });
    if rng().random() {
        return put(client, path, size).await;
    }
    let temporary = format!("{path}.tmp{}", shared.new_number());
    create_and_rename(client, &temporary, path, size).await
}

pub(super) async fn create_and_rename(
    client: &Rc<Client>,
    temporary: &str,
    path: &str,
    size: u64,
) -> Result<()> {
    create(client, temporary, size).await?;
    match client.shared.ledger.state(temporary) {
        PathState::Present(file) => rename(client, temporary, path, &file).await,
        _ => Ok(()),
    }
}

/// Opens a file that must exist.
pub(super) async fn open(client: &Client, path: &str, flags: OpenFlags) -> Result<FileHandle> {
    let began = os::now();
    let opened = client.create(path, flags).await?;
    if opened.created {
        require(client.shared.ledger.check(path, &[], client.shared.window(began)));
    }
    Ok(opened.handle)
}

async fn overwrite(
    client: &Rc<Client>,
    path: &str,
    file: &FileModel,
    bytes_max: u64,
) -> Result<()> {
    let (mut receipt, truncate) = (Receipt::begin(), rng().random_ratio(1, 6));
    if truncate {
        file.record_truncate(0, &receipt);
    }
    let handle = open(client, path, OpenFlags { truncate, ..WRITE }).await?;
    let mut verdicts = Vec::new();
    let written = async {
        for _ in 0..rng().random_range(1..=3) {
            let range = draw_range(bytes_max);
            write(client, handle, file, range.clone(), &receipt).await?;
            match rng().random_range(0..8) {
                0 | 1 => {
                    client.call("fsync", client.fs.fsync(handle)).await?;
                    std::mem::replace(&mut receipt, Receipt::begin()).set(client.promise());
                }
                // The file stays open, perhaps through a flush or a fault.
                2 => tokio::time::sleep(Duration::from_millis(pick(&[300, 1_500, 6_000]))).await,
                3 => {
                    let began = os::now();
                    let read = client.fs.read_range(handle, range.clone());
                    let read = client.call(format!("read {range:?}"), read).await?;
                    // A client reads its own writes at once, unless the close reports a failure.
                    receipt.set(Promise::Durable(began));
                    verdicts
                        .push(file.check(Seen::part(range, &read), client.shared.window(began)));
                    receipt.set(Promise::Nothing);
                }
                _ => {}
            }
        }
        Ok(())
    };
    let written = written.await;
    client.close(handle, written).await?;
    let verdict = verdicts.into_iter().collect::<std::result::Result<(), _>>();
    require(verdict.map_err(|why| format!("its writer reads {path} wrong: {why}. It is {file}")));
    receipt.set(client.promise());
    Ok(())
}

/// Makes a call on the inode that `path` has. Returns `None` if the inode was evicted in between.
async fn call_on_inode<T>(
    client: &Client,
    path: &str,
    what: String,
    call: impl AsyncFnOnce(ebb_client::InodeId) -> Result<T>,
) -> Result<Option<T>> {
    let calls = async { call(client.fs.resolve(path.as_bytes()).await?.inode).await };
    match client.call(what, calls).await {
        Err(error) if is_stale(&error) && client.shared.evicts_inodes() => Ok(None),
        result => result.map(Some),
    }
}

/// Appends to a file, and returns where the bytes are. That is unknown if the session has ended
/// meanwhile: another client may have appended at the same offset.
pub(super) async fn append(
    client: &Rc<Client>,
    path: &str,
    file: &FileModel,
) -> Result<Option<Range<u64>>> {
    let (shared, fs, session, began) = (&client.shared, &client.fs, client.session(), os::now());
    let open = async |inode| fs.open_to_append(inode).await;
    let opened = call_on_inode(client, path, format!("open {path} to append"), open).await?;
    let Some(handle) = opened.map(|opened| opened.handle) else { return Ok(None) };
    let (receipt, content) = (Receipt::begin(), shared.ledger.new_content());
    let appended =
        async {
            // The offset isn't known yet, so the bytes are those of another offset.
            let bytes = content.bytes(0..1 + draw_length(5_000));
            let appended = fs.append_returning_offset(handle, &bytes);
            let offset =
                client.call(format!("append {} bytes of {content}", bytes.len()), appended).await?;
            require(file.check(Seen::size(offset), shared.window(began)).map_err(|why| {
                format!("an append to {path} is not at its end: {why}. It is {file}")
            }));
            let range = offset..offset + bytes.len() as u64;
            file.record_write(range.clone(), content.moved_to(offset), &receipt);
            Ok(range)
        };
    let range = client.close(handle, appended.await).await?;
    client.note_closed_append();
    if client.session() != session {
        return Ok(None);
    }
    receipt.set(client.promise());
    Ok(Some(range))
}

/// Makes a file in a new directory, and opens it again for each record, as TensorBoard does. A
/// mount queues these closes (R272).
async fn write_log(client: &Rc<Client>) -> Result<()> {
    let dir = format!("{}/run{}", client.home(pick(&client.tops())), client.shared.new_number());
    let path = format!("{dir}/events.out.tfevents.0");
    client.mkdir(&dir).await?;
    create(client, &path, draw_length(100)).await?;
    for _ in 0..rng().random_range(2..20) {
        let PathState::Present(file) = client.shared.ledger.state(&path) else { break };
        if append(client, &path, &file).await?.is_none() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(pick(&[0, 0, 0, 10, 30, 400]))).await;
    }
    Ok(())
}

async fn truncate(client: &Rc<Client>, path: &str, file: &FileModel, bytes_max: u64) -> Result<()> {
    let (size, receipt) = (draw_range(bytes_max).end, Receipt::begin());
    file.record_truncate(size, &receipt);
    let set = SetAttr { size: Some(size), ..SetAttr::default() };
    let truncate = async |inode| client.fs.setattr(inode, set).await;
    if call_on_inode(client, path, format!("truncate {path} to {size}"), truncate).await?.is_some()
    {
        receipt.set(client.promise());
    }
    Ok(())
}

/// Notes the result of a call that gets EXDEV between buckets (R239), and in some cases between
/// metadata shards.
fn settle_unless_cross_device(
    client: &Rc<Client>,
    (path, new_path): (&str, &str),
    receipt: &Receipt,
    result: Result<()>,
) -> Result<()> {
    let (buckets, shards) = (client.shared.cluster.buckets(), client.shared.cluster.plan().shards);
    let crosses_buckets = buckets.is_in_second(path) != buckets.is_in_second(new_path);
    match result {
        Err(ClientError::Fs(FsError::CrossDevice)) if crosses_buckets || shards > 1 => {
            os::count("refused moves between buckets", crosses_buckets.into());
            receipt.set(Promise::NoEffect);
        }
        Ok(()) if crosses_buckets => {
            os::fail(format!("{path} has got the name {new_path}, in another bucket"));
        }
        result => receipt.set(result.map(|()| client.promise())?),
    }
    Ok(())
}

/// Renames a file, or a directory. `files` has the paths of its files, after `path`.
pub(super) async fn rename_all(
    client: &Rc<Client>,
    path: &str,
    new_path: &str,
    files: &[(&str, Rc<FileModel>)],
) -> Result<()> {
    let ((dir, name), (new_dir, new_name)) =
        (client.parent(path).await?, client.parent(new_path).await?);
    let (ledger, receipt) = (&client.shared.ledger, Receipt::begin());
    let is_durable = client.queued_changes().is_none();
    for (rest, file) in files {
        let (old, new) = (format!("{path}{rest}"), format!("{new_path}{rest}"));
        ledger.record(&old, None, &receipt);
        ledger.record(&new, Some(file), &receipt);
        ledger.set_rule(&old.clone(), is_durable.then_some(Rule::Either(old, new)));
    }
    let renamed = client.fs.rename(dir.inode, &name, new_dir.inode, &new_name, 0);
    let renamed = client.call(format!("rename {path} to {new_path}"), renamed).await;
    settle_unless_cross_device(client, (path, new_path), &receipt, renamed)?;
    files.iter().for_each(|(rest, _)| ledger.set_rule(&format!("{path}{rest}"), None));
    Ok(())
}

async fn rename(
    client: &Rc<Client>,
    path: &str,
    new_path: &str,
    file: &Rc<FileModel>,
) -> Result<()> {
    rename_all(client, path, new_path, &[("", Rc::clone(file))]).await
}

async fn link(client: &Rc<Client>, path: &str, new_path: &str, file: &Rc<FileModel>) -> Result<()> {
    let buckets = client.shared.cluster.buckets();
    let is_within_second = buckets.is_in_second(path) && buckets.is_in_second(new_path);
    if is_within_second && client.shared.plan.may_remove_bucket {
        return Ok(());
    }
    let ((dir, name), receipt) = (client.parent(new_path).await?, Receipt::begin());
    let had_file = client.shared.ledger.has_had_file(new_path);
    client.shared.ledger.record(new_path, Some(file), &receipt);
    let link = async |inode| client.fs.link(inode, dir.inode, &name).await;
    match call_on_inode(client, path, format!("link {path} as {new_path}"), link).await.transpose()
    {
        Some(Err(error)) if had_file && is_restored(client, &error) => Ok(()),
        Some(linked) => {
            settle_unless_cross_device(client, (path, new_path), &receipt, linked.map(drop))
        }
        None => Ok(()),
    }
}

pub(super) async fn unlink(client: &Rc<Client>, path: &str) -> Result<()> {
    let ((dir, name), receipt) = (client.parent(path).await?, Receipt::begin());
    client.shared.ledger.record(path, None, &receipt);
    client.call(format!("unlink {path}"), client.fs.unlink(dir.inode, &name)).await?;
    receipt.set(client.promise());
    if client.plan.is_mount && client.shared.ledger.queued_removal(path).is_some() {
        client.maybe_strike(true);
    }
    Ok(())
}
