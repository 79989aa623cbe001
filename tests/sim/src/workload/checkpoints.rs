//! Programs that save checkpoints, and keep only the newest. `oracles/order.rs` checks the bucket's
//! history at the end.
//!
//! A round finishes one checkpoint of a *series*, removes the one before, and saves the first file
//! of the next. A shared series then goes to whichever client has the next round. A series ends
//! when a round fails or its client is killed, because a call with an unknown result may take
//! effect at any later time. Its objects are still checked.

use super::client::{Client, WRITE};
use super::shared::Shared;
use crate::oracles::order::{self, Checkpoint, SavedFile};
use crate::os::{self, pick, rng};
use ebb_bucket::SMALL_PUT_BYTES_MAX;
use ebb_client::{FileReplaceCondition, OpenFlags, Result};
use ebb_metaplane_protocol::ClusterStatus;
use rand::RngExt;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The beginning of the name of each series' directory.
pub(super) const DIR_PREFIX: &str = "checkpoints";
/// A last file that is open for longer than this may be stored as an open file, which has no order.
const LAST_FILE_OPEN_TIME_MAX: Duration = Duration::from_secs(4);
/// How long a series waits for its first checkpoint. Only one that is in the bucket can be lost.
const FIRST_UPLOAD_WAIT_MAX: Duration = Duration::from_secs(8);

/// How a program commits a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    /// As torch.distributed.checkpoint does.
    RenamesMarker,
    /// As Hugging Face's Trainer does, whose last file is an ordinary one.
    EndsWithSmallFile,
    /// As Lightning does.
    OnlyRemovesOlder,
    /// As DeepSpeed and Megatron do.
    RewritesPointer,
    /// As git does with a ref.
    ReplacesPointer,
    /// As Orbax does.
    RenamesDirectory,
    /// As Spark does, whose marker is empty.
    RenamesFilesBeforeMarker,
}

/// The checkpoints of one program. Each has a directory below `dir`, whose name is its index.
#[derive(Debug)]
pub(super) struct Series {
    dir: String,
    style: Style,
    is_shared: bool,
    began: Duration,
    checkpoints: RefCell<Vec<Checkpoint>>,
    /// Since when the series may have had an open last file.
    unordered_since: Cell<Option<Duration>>,
}

/// What a run knows about its checkpoints.
#[derive(Debug, Default)]
pub(super) struct CheckpointRecords {
    all: RefCell<Vec<Rc<Series>>>,
    /// The shared series that wait for their next round.
    idle: RefCell<Vec<Rc<Series>>>,
    has_exception: Cell<bool>,
}

impl CheckpointRecords {
    pub(super) fn note_status(&self, status: &ClusterStatus) {
        self.has_exception.update(|has| has || status.unstored.order.exception_count > 0);
    }
}

/// `own` is the series that this client doesn't share.
pub(super) async fn round(client: &Rc<Client>, own: &mut Option<Rc<Series>>) -> Result<()> {
    let (shared, records) = (&client.shared, &client.shared.checkpoints);
    let may_take_shared = own.is_none() || rng().random();
    let taken = may_take_shared.then(|| records.idle.borrow_mut().pop()).flatten();
    let unfinished = taken.or_else(|| own.take()).filter(|series| {
        series.unordered_since.get().is_none()
            && !shared.was_bucket_absent(&series.dir, series.began)
    });
    let series = match unfinished {
        Some(series) => series,
        None => Series::begin(client).await?,
    };
    let (step, session) = (series.checkpoints.borrow().len() - 1, client.session());
    series.finish_checkpoint(client, step).await?;
    if step == 0 {
        series.wait_for_first_upload(shared).await;
    } else {
        match series.remove_checkpoint(client, step - 1).await {
            // A late removal may have been skipped.
            Err(_) if client.session() != session => return Ok(()),
            result => result?,
        }
    }
    series.begin_checkpoint(client).await?;
    if series.is_shared {
        client.call("sync", client.fs.sync_queued_changes()).await?;
        records.idle.borrow_mut().push(series);
    } else {
        *own = Some(series);
    }
    Ok(())
}

/// Applies the oracle to each series, as far as an order is promised for it.
pub(super) async fn check(shared: &Shared) -> std::result::Result<(), String> {
    let (records, cluster) = (&shared.checkpoints, &shared.cluster);
    records.note_status(&cluster.status().await);
    if records.has_exception.get() {
        os::count("runs in which the order gives way", 1);
        return Ok(());
    }
    let (changes, lost_at) = (cluster.buckets().changes(), cluster.data_loss_period());
    let lost_at = lost_at.map(|period| period.start);
    for series in records.all.borrow().iter() {
        let end = lost_at.into_iter().chain(series.unordered_since.get()).min();
        let count = changes.partition_point(|change| end.is_none_or(|end| change.time < end));
        let whole = order::check(&series.checkpoints.borrow(), &changes[..count])
            .map_err(|why| format!("of a program that {:?}, {why}", series.style))?;
        os::count("whole checkpoints in the bucket", whole as u64);
    }
    Ok(())
}

impl Series {
    async fn begin(client: &Rc<Client>) -> Result<Rc<Self>> {
        use Style::*;
        let (shared, is_shared) = (&client.shared, rng().random_ratio(1, 3));
        // Other activities' files make deletes wait, too, which can hide a fault.
        let top = match is_shared || client.plan.user.is_some() {
            true => shared.tops.common.as_str(),
            false if rng().random() => shared.tops.checkpoints.as_str(),
            false => pick(&client.tops()),
        };
        let in_place = if shared.has_data_nodes() { RewritesPointer } else { ReplacesPointer };
        let is_old = shared.cluster.plan().begins_with_oldest_version;
        let series = Rc::new(Self {
            dir: format!("{top}/{DIR_PREFIX}{}", shared.new_number()),
            style: pick(&[
                RenamesMarker,
                if is_old { OnlyRemovesOlder } else { EndsWithSmallFile },
                OnlyRemovesOlder,
                in_place,
                ReplacesPointer,
                RenamesDirectory,
                RenamesFilesBeforeMarker,
            ]),
            is_shared,
            began: os::now(),
            checkpoints: RefCell::default(),
            unordered_since: Cell::default(),
        });
        tracing::info!("beginning {series:?}");
        shared.checkpoints.all.borrow_mut().push(Rc::clone(&series));
        client.mkdir(&series.dir).await?;
        series.begin_checkpoint(client).await?;
        Ok(series)
    }

    fn draw_checkpoint(&self, shared: &Shared, step: usize) -> Checkpoint {
        let file = |name: String, size: u64| SavedFile {
            path: format!("{}/{name}", self.dir),
            content: shared.ledger.new_content(),
            size,
        };
        let shard = |number: u32| {
            let size = match shared.has_data_nodes() {
                true if rng().random_ratio(1, 12) => SMALL_PUT_BYTES_MAX + 1,
                true => pick(&[65, 5_000, 40_000, 200_000]),
                false => pick(&[65, 2_000]),
            };
            file(format!("{step}/shard-{number}"), size)
        };
        let files = Vec::from_iter((0..rng().random_range(2..=3)).map(shard));
        let stored_pointer = shared.cluster.buckets().get(&format!("{}/latest", self.dir));
        let (marker, pointer) = match self.style {
            Style::RenamesMarker => (Some((".metadata", pick(&[8, 2_000]))), None),
            Style::EndsWithSmallFile => (Some(("state.json", 2_000)), None),
            Style::RenamesFilesBeforeMarker => (Some(("_SUCCESS", 0)), None),
            // A larger pointer that has no object yet is a new file, and waits for nothing.
            Style::RewritesPointer if stored_pointer.is_none() => (None, Some(16)),
            Style::RewritesPointer | Style::ReplacesPointer => (None, Some(pick(&[16, 64, 200]))),
            Style::OnlyRemovesOlder | Style::RenamesDirectory => (None, None),
        };
        Checkpoint {
            files,
            marker: marker.map(|(name, size)| file(format!("{step}/{name}"), size)),
            pointer: pointer.map(|size| file("latest".into(), size)),
            removed_at: None,
        }
    }

    /// Returns the directory in which a checkpoint's files are written.
    fn first_dir(&self, step: usize) -> String {
        let suffix = if self.style == Style::RenamesDirectory { ".tmp" } else { "" };
        format!("{}/{step}{suffix}", self.dir)
    }

    /// Returns the path at which one of a checkpoint's files is written.
    fn first_path(&self, step: usize, number: usize) -> String {
        let stem = if self.style == Style::RenamesFilesBeforeMarker { "attempt" } else { "shard" };
        format!("{}/{stem}-{number}", self.first_dir(step))
    }

    async fn begin_checkpoint(&self, client: &Client) -> Result<()> {
        let step = self.checkpoints.borrow().len();
        let checkpoint = self.draw_checkpoint(&client.shared, step);
        let first = checkpoint.files[0].clone();
        self.checkpoints.borrow_mut().push(checkpoint);
        client.mkdir(&self.first_dir(step)).await?;
        save_shard(client, &self.first_path(step, 0), &first).await
    }

    async fn finish_checkpoint(&self, client: &Client, step: usize) -> Result<()> {
        let Checkpoint { files, marker, pointer, .. } = self.checkpoints.borrow()[step].clone();
        for (number, file) in files.iter().enumerate().skip(1) {
            save_shard(client, &self.first_path(step, number), file).await?;
        }
        match (self.style, marker.or(pointer)) {
            (Style::RenamesDirectory, _) => {
                rename(client, &self.first_dir(step), &format!("{}/{step}", self.dir)).await
            }
            (_, None) => Ok(()),
            (Style::RenamesFilesBeforeMarker, Some(marker)) => {
                for (number, file) in files.iter().enumerate() {
                    rename(client, &self.first_path(step, number), &file.path).await?;
                }
                save(client, &marker.path, &marker, Duration::ZERO).await
            }
            (Style::RewritesPointer | Style::EndsWithSmallFile, Some(file)) => {
                let opened_at = os::now();
                self.unordered_since.set(Some(opened_at));
                save(client, &file.path, &file, Duration::ZERO).await?;
                if os::now() - opened_at <= LAST_FILE_OPEN_TIME_MAX {
                    self.unordered_since.set(None);
                }
                Ok(())
            }
            (_, Some(file)) => {
                let temporary = format!("{}.tmp", file.path);
                save(client, &temporary, &file, Duration::ZERO).await?;
                rename(client, &temporary, &file.path).await
            }
        }
    }

    async fn wait_for_first_upload(&self, shared: &Shared) {
        let Checkpoint { files, marker, .. } = self.checkpoints.borrow()[0].clone();
        let (buckets, deadline) = (shared.cluster.buckets(), os::now() + FIRST_UPLOAD_WAIT_MAX);
        while os::now() < deadline
            && files.iter().chain(&marker).any(|file| buckets.get(&file.path).is_none())
        {
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn remove_checkpoint(&self, client: &Client, step: usize) -> Result<()> {
        self.checkpoints.borrow_mut()[step].removed_at = Some(os::now());
        let path = format!("{}/{step}", self.dir);
        let (dir, name) = client.parent(&path).await?;
        client.call(format!("rm -r {path}"), client.fs.remove_tree(dir.inode, &name)).await
    }
}

/// Saves a file that sometimes stays open through a flush or a fault.
async fn save_shard(client: &Client, path: &str, file: &SavedFile) -> Result<()> {
    let is_slow = rng().random_ratio(1, 10);
    let pause_ms = if is_slow { pick(&[300, 6_000]) } else { 0 };
    save(client, path, file, Duration::from_millis(pause_ms)).await
}

/// Writes `file` at `path`. If there is a `pause`, it comes after an fsync of the first half.
async fn save(client: &Client, path: &str, file: &SavedFile, pause: Duration) -> Result<()> {
    let (fs, bytes) = (&client.fs, file.bytes());
    if !client.shared.has_data_nodes() {
        return client.put(path, bytes, FileReplaceCondition::Any).await;
    }
    let handle = client.create(path, OpenFlags { truncate: true, ..WRITE }).await?.handle;
    let written = async {
        let (first, rest) = bytes.split_at(if pause.is_zero() { 0 } else { bytes.len() / 2 });
        if !first.is_empty() {
            client.call("write the first half", fs.write(handle, 0, first)).await?;
            client.call("fsync", fs.fsync(handle)).await?;
            sleep(pause).await;
        }
        if !rest.is_empty() {
            let written = fs.write(handle, first.len() as u64, rest);
            client.call(format!("write {} bytes", rest.len()), written).await?;
        }
        if rng().random_ratio(1, 3) {
            client.call("fsync", fs.fsync(handle)).await?;
        }
        Ok(())
    };
    client.close(handle, written.await).await
}

async fn rename(client: &Client, path: &str, new_path: &str) -> Result<()> {
    let ((dir, name), (new_dir, new_name)) =
        (client.parent(path).await?, client.parent(new_path).await?);
    let renamed = client.fs.rename(dir.inode, &name, new_dir.inode, &new_name, 0);
    client.call(format!("rename {path} to {new_path}"), renamed).await
}
