//! Snapshots as immutable files: written under a temporary name, synced and renamed. Then the
//! directory is synced, and the older snapshot is deleted.
//!
//! ```text
//! 0 "EBBSNAP2"  8 u32 bytes of the description  12 u32 its CRC-32C  16 description (JSON)
//! then pairs:   u32 key bytes, u32 value bytes, key, value
//! then the end: u32 0xffff_ffff, u32 CRC-32C of all pairs, u64 number of pairs
//! ```

use super::disk::{self, Disk, DiskFile, OpenMode};
use super::unreadable::Unreadable;
use super::{SnapshotMeta, TypeConfig, Vote};
use bytes::Bytes;
use ebb_dataplane_protocol::{crc32c, crc32c_append};
use openraft::raft::SnapshotResponse;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"EBBSNAP2";
/// The file name under which a snapshot from the leader is stored while it is being received.
const INCOMING_SNAPSHOT_FILE_NAME: &str = "incoming.tmp";
const END_OF_KEY_VALUE_PAIRS_MARKER: u32 = u32::MAX;
/// Maximum length in bytes of a key or a value in a snapshot. A greater length means that the file
/// is damaged.
const KEY_OR_VALUE_BYTES_MAX: u32 = 64 << 20;

/// Returns the bytes that a key and its value take in a snapshot.
pub(super) fn pair_bytes(key: &[u8], value: &[u8]) -> u64 {
    (8 + key.len() + value.len()) as u64
}

/// A complete snapshot file. It stays readable as long as this handle exists, even after a newer
/// snapshot replaced it.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    size_bytes: u64,
}

impl SnapshotFile {
    /// Opens a file. Its content is checked when it is read.
    pub fn open(disk: &Arc<dyn Disk>, path: PathBuf) -> io::Result<Self> {
        let file = disk.open(&path, OpenMode::Read)?;
        let size_bytes = file.size_bytes()?;
        Ok(Self { disk: Arc::clone(disk), path, file, size_bytes })
    }
    /// Returns the snapshot file's length in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }
    /// Returns the path at which the snapshot was opened. The file may have been renamed or deleted
    /// since.
    pub fn path(&self) -> &Path {
        &self.path
    }
    /// Reads a piece of the file.
    pub async fn read_fragment(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let file = Arc::clone(&self.file);
        let read = move || {
            let mut piece = vec![0; bytes];
            file.read_at(&mut piece, offset).map(|()| Bytes::from(piece))
        };
        disk::run_blocking(&*self.disk, read).await?
    }
    fn damage_error(&self, what: &str) -> io::Error {
        Unreadable::Damaged(what.into()).in_file(&self.path)
    }
    fn unknown_form_error(&self, what: &str) -> io::Error {
        Unreadable::UnknownForm(what.into()).in_file(&self.path)
    }
    /// The log position and membership of the snapshot.
    pub fn meta(&self) -> io::Result<SnapshotMeta> {
        let mut head = [0u8; 16];
        self.file.read_at(&mut head, 0)?;
        if &head[..8] != MAGIC {
            return Err(match head.starts_with(&MAGIC[..7]) {
                true => self.unknown_form_error("another version of a snapshot"),
                false => self.damage_error("not a snapshot"),
            });
        }
        let length = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
        let crc = u32::from_le_bytes([head[12], head[13], head[14], head[15]]);
        if u64::from(length) > self.size_bytes {
            return Err(self.damage_error("its description is cut off"));
        }
        let mut json = vec![0; length as usize];
        self.file.read_at(&mut json, 16)?;
        if crc32c(&json) != crc {
            return Err(self.damage_error("its description does not match its checksum"));
        }
        serde_json::from_slice(&json).map_err(|e| self.unknown_form_error(&e.to_string()))
    }
    /// Calls `take` with every key and value of the snapshot. The checksum is verified only at the
    /// end, so the caller must not commit any of the data before this returns `Ok`.
    pub fn for_each_key_value(
        &self,
        mut take: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let at = FileReader { file: &*self.file, offset: 0, file_size_bytes: self.size_bytes };
        let mut from = BufReader::with_capacity(self.size_bytes.min(1 << 20) as usize, at);
        let mut head = [0u8; 16];
        from.read_exact(&mut head)?;
        let length = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
        io::copy(&mut from.by_ref().take(length.into()), &mut io::sink())?;
        let mut crc = 0;
        let (mut key, mut value) = (Vec::new(), Vec::new());
        let mut count = 0u64;
        loop {
            let mut lengths = [0u8; 8];
            from.read_exact(&mut lengths)?;
            let word = |i: usize| {
                u32::from_le_bytes([lengths[i], lengths[i + 1], lengths[i + 2], lengths[i + 3]])
            };
            let (k, v) = (word(0), word(4));
            if k == END_OF_KEY_VALUE_PAIRS_MARKER {
                let mut tail = [0u8; 8];
                from.read_exact(&mut tail)?;
                if crc != v || u64::from_le_bytes(tail) != count {
                    return Err(self.damage_error("its content does not match its checksum"));
                }
                return Ok(());
            }
            if k > KEY_OR_VALUE_BYTES_MAX || v > KEY_OR_VALUE_BYTES_MAX {
                return Err(self.damage_error("an absurd length"));
            }
            key.resize(k as usize, 0);
            value.resize(v as usize, 0);
            from.read_exact(&mut key)?;
            from.read_exact(&mut value)?;
            crc = crc32c_append(crc, &lengths);
            crc = crc32c_append(crc, &key);
            crc = crc32c_append(crc, &value);
            count += 1;
            take(&key, &value)?;
        }
    }
}

/// Adapts a shared [`DiskFile`] to `Read`, with a read offset of its own.
struct FileReader<'a> {
    file: &'a dyn DiskFile,
    offset: u64,
    file_size_bytes: u64,
}

impl Read for FileReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let n = (self.file_size_bytes - self.offset).min(into.len() as u64) as usize;
        self.file.read_at(&mut into[..n], self.offset)?;
        self.offset += n as u64;
        Ok(n)
    }
}

/// Adapts a [`DiskFile`] to `Write`, by keeping the write offset.
struct FileWriter {
    file: Arc<dyn DiskFile>,
    offset: u64,
}

impl Write for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A snapshot being written.
pub(super) struct SnapshotWriter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    final_file_name: String,
    out: BufWriter<FileWriter>,
    crc: u32,
    key_value_pair_count: u64,
}

fn temporary_path(dir: &Path) -> PathBuf {
    dir.join("building.tmp")
}

impl SnapshotWriter {
    pub(super) fn create(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        meta: &SnapshotMeta,
    ) -> io::Result<Self> {
        let json = serde_json::to_vec(meta).map_err(io::Error::other)?;
        let file = disk.open(&temporary_path(dir), OpenMode::Create)?;
        let mut out = BufWriter::with_capacity(1 << 20, FileWriter { file, offset: 0 });
        out.write_all(MAGIC)?;
        out.write_all(&(json.len() as u32).to_le_bytes())?;
        out.write_all(&crc32c(&json).to_le_bytes())?;
        out.write_all(&json)?;
        let (disk, dir, final_file_name) =
            (Arc::clone(disk), dir.to_owned(), snapshot_file_name(meta));
        Ok(Self { disk, dir, final_file_name, out, crc: 0, key_value_pair_count: 0 })
    }

    pub(super) fn write_pair(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let mut lengths = [0u8; 8];
        lengths[..4].copy_from_slice(&(key.len() as u32).to_le_bytes());
        lengths[4..].copy_from_slice(&(value.len() as u32).to_le_bytes());
        for part in [&lengths[..], key, value] {
            self.crc = crc32c_append(self.crc, part);
            self.out.write_all(part)?;
        }
        self.key_value_pair_count += 1;
        Ok(())
    }

    /// Completes the snapshot file, makes it durable under its final name, and deletes older
    /// snapshots.
    pub(super) fn finish(mut self) -> io::Result<SnapshotFile> {
        self.out.write_all(&END_OF_KEY_VALUE_PAIRS_MARKER.to_le_bytes())?;
        self.out.write_all(&self.crc.to_le_bytes())?;
        self.out.write_all(&self.key_value_pair_count.to_le_bytes())?;
        let file = self.out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.file.sync()?;
        rename_to_current_snapshot(
            &self.disk,
            &self.dir,
            &temporary_path(&self.dir),
            &self.final_file_name,
        )
    }
}

fn snapshot_file_name(meta: &SnapshotMeta) -> String {
    let (index, term) = meta.last_log_id.map_or((0, 0), |id| (id.index, id.leader_id.term));
    format!("{index:016x}-{term:016x}.snapshot")
}

fn rename_to_current_snapshot(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    from: &Path,
    name: &str,
) -> io::Result<SnapshotFile> {
    let path = dir.join(name);
    disk.rename(from, &path)?;
    disk.sync_dir(dir)?;
    let file = SnapshotFile::open(disk, path)?;
    // Deletes all snapshots but the newest. The newest may not be this one: the leader may have
    // sent a newer snapshot while this one was being built.
    for old in list_snapshot_files(&**disk, dir)?.iter().rev().skip(1) {
        disk::remove_if_exists(&**disk, old)?;
    }
    Ok(file)
}

/// Removes the incomplete snapshots of an earlier process.
pub(super) fn discard_incomplete(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk::remove_if_exists(disk, &temporary_path(dir))?;
    disk::remove_if_exists(disk, &dir.join(INCOMING_SNAPSHOT_FILE_NAME))
}

/// Makes a received file the current snapshot.
pub(super) fn adopt_received_file(
    dir: &Path,
    from: &SnapshotFile,
    meta: &SnapshotMeta,
) -> io::Result<()> {
    let target = dir.join(snapshot_file_name(meta));
    if from.path() == target {
        return Ok(());
    }
    from.file.sync()?;
    rename_to_current_snapshot(&from.disk, dir, from.path(), &snapshot_file_name(meta)).map(drop)
}

/// The snapshots of a directory, the newest last.
fn list_snapshot_files(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = disk.list(dir)?;
    found.retain(|path| path.extension().is_some_and(|e| e == "snapshot"));
    Ok(found)
}

/// Opens the newest Raft snapshot file in `dir`. Returns `None` if there is none.
pub(super) fn open_newest(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<Option<SnapshotFile>> {
    list_snapshot_files(&**disk, dir)?.pop().map(|path| SnapshotFile::open(disk, path)).transpose()
}

/// A piece of a snapshot from a leader.
pub(crate) struct SnapshotFragment {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) offset: u64,
    /// The size in bytes of the whole snapshot file of which this is a fragment.
    pub(crate) total_file_bytes: u64,
    pub(crate) bytes: Bytes,
}

/// The state of a snapshot that is being received from the leader.
struct PartialSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    file: Arc<dyn DiskFile>,
    received_bytes: u64,
    total_file_bytes: u64,
}

/// A snapshot that was handed to Raft, and Raft's reply.
pub(crate) struct Installation {
    pub(crate) leader_vote: Vote,
    pub(crate) meta: SnapshotMeta,
    /// This voter's vote afterwards, which is all that the reply contains.
    pub(crate) own_vote: Vote,
}

/// Receives snapshots in pieces, under a temporary name.
pub(crate) struct SnapshotReceiver {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    partial_snapshot: Option<PartialSnapshot>,
    last_installation: Option<Installation>,
}

impl SnapshotReceiver {
    pub(crate) fn new(disk: &Arc<dyn Disk>, dir: &Path) -> Self {
        Self {
            disk: Arc::clone(disk),
            path: dir.join(INCOMING_SNAPSHOT_FILE_NAME),
            partial_snapshot: None,
            last_installation: None,
        }
    }

    /// Returns the reply to the last installation, if `piece` belongs to that snapshot. The leader
    /// repeats the last piece if the installation has outlasted its timeout or its connection.
    /// Refusing that piece would make it send the whole snapshot again (R228).
    pub(crate) fn reply_if_installed(
        &self,
        piece: &SnapshotFragment,
    ) -> Option<SnapshotResponse<TypeConfig>> {
        let last = self.last_installation.as_ref()?;
        (last.leader_vote == piece.vote && last.meta == piece.meta)
            .then(|| SnapshotResponse::new(last.own_vote))
    }

    pub(crate) fn remember_installation(&mut self, installation: Installation) {
        self.last_installation = Some(installation);
    }

    /// Writes a received fragment of a snapshot to the temporary file. After the snapshot's last
    /// fragment, syncs the file and returns it.
    ///
    /// A fragment at offset 0 begins a new snapshot, and discards an incomplete one. Repeated
    /// fragments are accepted, because the leader sends a fragment again if the reply was lost.
    /// Does blocking disk I/O.
    pub(crate) fn add_fragment(
        &mut self,
        piece: SnapshotFragment,
    ) -> io::Result<Option<SnapshotFile>> {
        let SnapshotFragment { vote, meta, offset, total_file_bytes: total, bytes } = piece;
        if offset == 0 {
            self.partial_snapshot = None;
            let file = self.disk.open(&self.path, OpenMode::Create)?;
            self.partial_snapshot = Some(PartialSnapshot {
                vote,
                meta: meta.clone(),
                file,
                received_bytes: 0,
                total_file_bytes: total,
            });
        }
        let is_same = |c: &&mut PartialSnapshot| {
            c.vote == vote && c.meta == meta && c.total_file_bytes == total
        };
        let Some(current) = self.partial_snapshot.as_mut().filter(is_same) else {
            return Err(io::Error::other("a piece of a snapshot whose start is missing"));
        };
        if offset > current.received_bytes || bytes.len() as u64 > total - offset {
            return Err(io::Error::other(format!(
                "a piece of a snapshot at {offset}, expected {}",
                current.received_bytes
            )));
        }
        if let Err(e) = current.file.write_at(&bytes, offset) {
            // Deletes the partial snapshot, because the disk may be full and the Raft log needs the
            // space.
            return self.delete_temporary_file().and(Err(e));
        }
        current.received_bytes = current.received_bytes.max(offset + bytes.len() as u64);
        let Some(whole) = self.partial_snapshot.take_if(|c| c.received_bytes == total) else {
            return Ok(None);
        };
        whole.file.sync()?;
        SnapshotFile::open(&self.disk, self.path.clone()).map(Some)
    }

    /// Deletes the temporary file of a received snapshot, unless installing the snapshot has
    /// already renamed it. Does blocking disk I/O.
    pub(crate) fn delete_temporary_file(&mut self) -> io::Result<()> {
        self.partial_snapshot = None;
        disk::remove_if_exists(&*self.disk, &self.path)
    }
}
