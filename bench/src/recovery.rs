//! `ebb bench recovery`: how long a starting node takes to open a full device file.
//!
//! A store of `ebb-store` on a file of its own is filled like a cache, until it is full. Its
//! journal and checkpoints are written to the file with O_DIRECT. Then 4 KiB writes fill the
//! journal until a checkpoint would be due. A node never has to replay more, except for writes
//! during a checkpoint. Then the store is dropped without a shutdown, as by `kill -9`. It is opened
//! several times, with the code and the device access of a data node. Opening changes nothing, and
//! the page cache has none of the file.
//!
//! Opening reads superblock, checkpoint and journal, but no cached blocks. So these are written
//! only if [`Plan::data`] is set. Without them the file is sparse, and 20 GiB are filled in
//! seconds. With them the file must pass `ebb fsck`, which is checked at the end.
//!
//! Not measured: the start of the process, its lease, and the hand-over of its groups.

use crate::BenchError;
use crate::fill::{Media, commit, fill, refused, turn};
use crate::report::{Bar, Limit, columns, median, number};
use ebb_dataplane::BlockingDevice;
use ebb_dataplane_protocol::{
    ChunkIndex, ClusterId, CoreId, Generation, InodeId, NodeId, Sequence, SessionId, crc32c,
};
use ebb_ring::{Buf, DeviceFile, OpenMode};
use ebb_store::{
    BLOCK, BaseView, CHUNK_BLOCKS, FillPlan, Geometry, Identity, MEMORY_BYTES_DEFAULT,
    RelocationMove, Store, StoreStats, WriteError, WriteOp, format_device, identify,
};
use serde::Serialize;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use crate::fill::Shape;

const GIB: u64 = 1 << 30;
const CHUNK: usize = CHUNK_BLOCKS as usize * BLOCK;
const CLUSTER: ClusterId = ClusterId(1);
/// The promise is about device files of this size.
const PROMISED_BYTES: u64 = 20 * GIB;
const PROMISED: Limit = Limit::at_most(5.0);
/// The file whose writes fill the journal: one chunk of dirty blocks, made before the cache is
/// full.
const DIRTY: InodeId = InodeId(2);
/// RAM of the index that stays free for these writes.
const WRITES_BYTES: u64 = 4 << 20;
/// Writes in one journal batch.
const GROUP: u64 = 16;

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Directory for the file.
    pub dir: PathBuf,
    /// Bytes of the device file.
    pub capacity_bytes: u64,
    /// Arrangements of the cached data. Each is measured.
    pub shapes: Vec<Shape>,
    /// Number of openings. Figures are their medians.
    pub runs: u32,
    /// Write the cached blocks, too.
    pub data: bool,
}

/// The figures of one shape.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// How the cached data is arranged.
    pub shape: Shape,
    /// Bytes of the device file.
    pub device_bytes: u64,
    /// Clean bytes in the device file.
    pub cached_bytes: u64,
    /// The index memory was full before the device was.
    pub limited: bool,
    /// Number of inodes.
    pub inodes: u64,
    /// Number of chunks.
    pub chunks: u64,
    /// Number of extents.
    pub extents: u64,
    /// Bytes of the index in a checkpoint.
    pub index_bytes: u64,
    /// Bytes of the index in RAM, by the store's estimate.
    pub memory_bytes: u64,
    /// Bytes of the index in a checkpoint, per cached byte.
    pub index_per_cached_byte: f64,
    /// Bytes of the index in RAM, per cached byte.
    pub memory_per_cached_byte: f64,
    /// Bytes of the journal that an opening replays.
    pub journal_bytes: u64,
    /// Seconds to open the device file, as a median.
    pub seconds: f64,
    /// Seconds of each opening.
    pub seconds_runs: Vec<f64>,
    /// For smaller device files: the seconds in proportion for 20 GiB.
    pub seconds_in_proportion: Option<f64>,
    /// The cached blocks were written, and each has the right checksum.
    pub verified: bool,
    /// At most 5 s, for device files of 20 GiB or more.
    pub bar: Option<Bar>,
}

/// The path of the device file. The file is deleted with this value.
struct Scratch {
    path: PathBuf,
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Scratch {
    fn make(dir: &Path, bytes: u64) -> Result<Self, BenchError> {
        let scratch =
            Self { path: dir.join(format!(".ebb-bench-recovery-{}", std::process::id())) };
        let made = std::fs::File::create(&scratch.path).and_then(|f| f.set_len(bytes));
        made.map_err(BenchError::file("make", &scratch.path))?;
        Ok(scratch)
    }

    fn file(&self) -> Result<DeviceFile, BenchError> {
        DeviceFile::open(&self.path, OpenMode::Existing).map_err(refused)
    }
}

/// The file below a store that is being filled.
struct Disk {
    file: DeviceFile,
    /// Content for one chunk, and the checksum of each block.
    chunk: Buf,
    crcs: Vec<u32>,
    bounce: Buf,
    data: bool,
}

impl Disk {
    fn new(file: DeviceFile, data: bool) -> Self {
        let mut chunk = Buf::unpooled(CHUNK);
        let pattern = crate::chunk::pattern();
        chunk
            .chunks_mut(pattern.len())
            .for_each(|part| part.copy_from_slice(&pattern[..part.len()]));
        let crcs = chunk.chunks(BLOCK).map(crc32c).collect();
        Self { file, chunk, crcs, bounce: Buf::unpooled(CHUNK), data }
    }
}

impl Media for Disk {
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // O_DIRECT needs aligned memory, and the store's bytes may not be aligned.
        for (at, part) in (offset..).step_by(CHUNK).zip(bytes.chunks(CHUNK)) {
            let to = &mut self.bounce[..part.len()];
            to.copy_from_slice(part);
            self.file.write_at(to, at).map_err(io::Error::other)?;
        }
        Ok(())
    }
    fn relocate(&mut self, moved: &RelocationMove) -> io::Result<()> {
        let part = &mut self.bounce[..moved.bytes as usize];
        self.file.read_at(part, moved.from).map_err(io::Error::other)?;
        self.file.write_at(part, moved.to).map_err(io::Error::other)
    }
    fn fill(&mut self, plan: &FillPlan, _: u32) -> io::Result<Vec<u32>> {
        if self.data {
            for w in &plan.writes {
                self.file
                    .write_at(&self.chunk[w.range.clone()], w.offset)
                    .map_err(io::Error::other)?;
            }
        }
        Ok(self.crcs[..plan.blocks as usize].to_vec())
    }
}

/// Measures all shapes. `say` gets a line for each step.
pub fn run(plan: &Plan, say: impl Fn(&str)) -> Result<Vec<Row>, BenchError> {
    if plan.runs == 0 || plan.shapes.is_empty() {
        return Err(BenchError::Plan("at least one shape and one run are needed".into()));
    }
    let geometry =
        Geometry::for_device(plan.capacity_bytes).map_err(|e| BenchError::Plan(e.to_string()))?;
    plan.shapes.iter().map(|shape| measure(plan, geometry, *shape, &say)).collect()
}

fn measure(
    plan: &Plan,
    geometry: Geometry,
    shape: Shape,
    say: &impl Fn(&str),
) -> Result<Row, BenchError> {
    let scratch = Scratch::make(&plan.dir, geometry.device_bytes)?;
    say(&format!("filling a device file of {:.1} GiB with {shape}", gib(geometry.device_bytes)));
    let before = filled(&scratch, geometry, shape, plan.data)?;
    say(&format!("opening it {} times", plan.runs));
    let mut seconds_runs = Vec::new();
    for _ in 0..plan.runs {
        let (took, after) = open(&scratch)?;
        let held = |s: &StoreStats| {
            (s.clean_bytes, s.dirty_bytes, s.inodes, s.chunks, s.extents, s.journal_used_bytes)
        };
        if held(&before) != held(&after) {
            let text =
                format!("the device file had {before:?}, and has {after:?} after opening it");
            return Err(BenchError::Store(text));
        }
        seconds_runs.push(took.as_secs_f64());
    }
    if plan.data {
        say("comparing every block with its checksum");
        let report = ebb_dataplane::check(&scratch.path).map_err(refused)?;
        if !report.bad.is_empty() || report.used_blocks != report.reachable_blocks {
            return Err(BenchError::Store("the filled device file is damaged".into()));
        }
    }
    Ok(Row::of(shape, geometry, &before, seconds_runs, plan.data))
}

/// Fills the device file and drops the store like a killed process. Returns the store's counters.
fn filled(
    scratch: &Scratch,
    geometry: Geometry,
    shape: Shape,
    data: bool,
) -> Result<StoreStats, BenchError> {
    let identity = Identity {
        cluster: CLUSTER,
        store: 1,
        node: NodeId(1),
        core: CoreId(0),
        pg_count: 64.into(),
    };
    let file = scratch.file()?;
    format_device(&mut BlockingDevice(&file), geometry, identity).map_err(refused)?;
    let mut store = Store::open(&mut BlockingDevice(&file), CLUSTER).map_err(refused)?;
    let mut disk = Disk::new(file, data);
    let mut writes = Writes::default();
    while writes.done < u64::from(CHUNK_BLOCKS) && writes.group(&mut store, &mut disk)? {
        turn(&mut store, &mut disk)?;
    }
    store.set_memory_limit(MEMORY_BYTES_DEFAULT - WRITES_BYTES);
    let chunks = store.stats().capacity_bytes.div_ceil(CHUNK as u64);
    let chunks = u32::try_from(chunks).map_err(refused)?;
    fill(&mut store, &mut disk, shape, chunks)?;
    store.set_memory_limit(MEMORY_BYTES_DEFAULT);
    // `turn` could begin a checkpoint, which would empty the journal. So it isn't called any more.
    let batch_bytes = 2 * GROUP * BLOCK as u64;
    loop {
        let s = store.stats();
        if s.journal_used_bytes + batch_bytes > s.journal_bytes / 2
            || !writes.group(&mut store, &mut disk)?
        {
            break;
        }
    }
    disk.file.sync_all().map_err(refused)?;
    Ok(store.stats())
}

/// 4 KiB writes to the same chunk, again and again.
#[derive(Default)]
struct Writes {
    done: u64,
}

impl Writes {
    /// Makes one group of writes durable. `false`: the store is full.
    fn group(&mut self, store: &mut Store, disk: &mut Disk) -> Result<bool, BenchError> {
        for _ in 0..GROUP {
            let block = (self.done % u64::from(CHUNK_BLOCKS)) as usize;
            let op = WriteOp {
                inode: DIRTY,
                chunk: ChunkIndex(0),
                offset: (block * BLOCK) as u32,
                len: BLOCK as u32,
                generation: Generation(1),
                session: SessionId(1),
                sequence: Sequence(self.done + 1),
                answered_below: Sequence(self.done + 1),
                base: BaseView::default(),
            };
            let plan = match store.begin_write(&op) {
                Ok(plan) => plan,
                Err(WriteError::NoSpace { .. }) => {
                    while commit(store, disk)? {}
                    return Ok(false);
                }
                Err(e) => return Err(refused(e)),
            };
            let bytes = &disk.chunk[block * BLOCK..][..BLOCK];
            store.commit_write(plan.id, &[disk.crcs[block]], bytes).map_err(refused)?;
            self.done += 1;
        }
        while commit(store, disk)? {}
        Ok(true)
    }
}

/// Opens the device file like a node, and measures the time.
fn open(scratch: &Scratch) -> Result<(Duration, StoreStats), BenchError> {
    let started = Instant::now();
    let file = scratch.file()?;
    let found = identify(&mut BlockingDevice(&file)).map_err(refused)?;
    let store = Store::open(&mut BlockingDevice(&file), found.cluster).map_err(refused)?;
    Ok((started.elapsed(), store.stats()))
}

fn gib(bytes: u64) -> f64 {
    bytes as f64 / GIB as f64
}

impl Row {
    fn of(
        shape: Shape,
        geometry: Geometry,
        s: &StoreStats,
        seconds_runs: Vec<f64>,
        verified: bool,
    ) -> Self {
        let seconds = median(&seconds_runs);
        let per_byte = |bytes: u64| bytes as f64 / s.clean_bytes.max(1) as f64;
        let whole = geometry.device_bytes >= PROMISED_BYTES;
        Self {
            shape,
            device_bytes: geometry.device_bytes,
            cached_bytes: s.clean_bytes,
            // The store reserves the last part of a device for writes.
            limited: s.clean_bytes < s.capacity_bytes / 10 * 9,
            inodes: s.inodes,
            chunks: s.chunks,
            extents: s.extents,
            index_bytes: s.index_bytes,
            memory_bytes: s.memory_bytes,
            index_per_cached_byte: per_byte(s.index_bytes),
            memory_per_cached_byte: per_byte(s.memory_bytes),
            journal_bytes: s.journal_used_bytes,
            seconds,
            seconds_runs,
            seconds_in_proportion: (!whole)
                .then(|| seconds * PROMISED_BYTES as f64 / geometry.device_bytes as f64),
            verified,
            bar: whole.then(|| PROMISED.judge(seconds)),
        }
    }
}

/// The table of all rows.
pub fn table(rows: &[Row]) -> String {
    let mib = |bytes: u64| format!("{:.1}", bytes as f64 / f64::from(1 << 20));
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|r| {
            let runs: Vec<String> = r.seconds_runs.iter().map(|s| number(*s)).collect();
            let mut said = match (&r.bar, r.seconds_in_proportion) {
                (Some(bar), _) => format!("{bar}"),
                (None, Some(s)) => format!("not measured: 20 GiB in proportion {} s", number(s)),
                (None, None) => String::new(),
            };
            if r.limited {
                said += "; the index memory was full before the device was";
            }
            vec![
                format!("{:.1} GiB device file of {}", gib(r.device_bytes), r.shape),
                format!("{:.1}", gib(r.cached_bytes)),
                r.chunks.to_string(),
                r.extents.to_string(),
                mib(r.index_bytes),
                mib(r.memory_bytes),
                format!("{:.5}", r.index_per_cached_byte),
                format!("{:.5}", r.memory_per_cached_byte),
                mib(r.journal_bytes),
                format!("{:.3}", r.seconds),
                runs.join(" "),
                said,
            ]
        })
        .collect();
    let header = [
        "recovery",
        "GiB cached",
        "chunks",
        "extents",
        "index MiB",
        "RAM MiB",
        "index B/B",
        "RAM B/B",
        "journal MiB",
        "seconds",
        "runs",
        "bar",
    ];
    columns(&header, &cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(dir: &Path, shapes: &[Shape], data: bool) -> Plan {
        let (dir, shapes) = (dir.to_owned(), shapes.to_vec());
        Plan { dir, capacity_bytes: 96 << 20, shapes, runs: 2, data }
    }

    /// A directory on a file system with O_DIRECT.
    fn dir() -> tempfile::TempDir {
        tempfile::Builder::new()
            .prefix("ebb-recovery-")
            .tempdir_in("/var/tmp")
            .expect("a directory")
    }

    #[test]
    fn a_full_device_file_is_opened_as_it_was_and_every_block_of_it_is_sound() {
        let dir = dir();
        let plans = [
            plan(dir.path(), &[Shape::WholeChunks, Shape::SmallFiles], true),
            plan(dir.path(), &Shape::ALL, false),
        ];
        for plan in plans {
            let rows = run(&plan, |_| ()).expect("measured");
            for (row, shape) in rows.iter().zip(&plan.shapes) {
                assert_eq!((row.shape, row.verified), (*shape, plan.data));
                assert!(row.seconds > 0.0 && row.seconds_runs.len() == 2, "{row:?}");
                assert!(row.limited || row.cached_bytes > 60 << 20, "full: {row:?}");
                assert!(row.journal_bytes > 512 << 10, "something to replay: {row:?}");
                assert_eq!(row.bar, None, "the promise is about 20 GiB");
            }
            assert!(rows[rows.len() - 1].chunks > 10 * rows[0].chunks);
            let text = table(&rows);
            assert!(text.contains("20 GiB in proportion"), "{text}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).expect("there").count(), 0, "nothing is left");
    }

    #[test]
    fn the_file_takes_disk_space_only_for_the_parts_that_recovery_reads() {
        use std::os::unix::fs::MetadataExt;
        let dir = dir();
        let plan = plan(dir.path(), &[Shape::WholeChunks], false);
        let geometry = Geometry::for_device(plan.capacity_bytes).expect("large enough");
        let scratch = Scratch::make(&plan.dir, geometry.device_bytes).expect("made");
        let stats = filled(&scratch, geometry, Shape::WholeChunks, false).expect("filled");
        assert!(stats.clean_bytes > 60 << 20, "{stats:?}");
        let on_disk = std::fs::metadata(&scratch.path).expect("there").blocks() * 512;
        assert!(
            on_disk < 24 << 20,
            "{on_disk} bytes of a device file of {}",
            geometry.device_bytes
        );
    }

    #[test]
    fn five_seconds_are_promised_for_twenty_gib_and_not_for_less() {
        let row = |bytes: u64, seconds: f64| {
            let geometry = Geometry::for_device(bytes).expect("large enough");
            let stats =
                StoreStats { clean_bytes: 1 << 30, index_bytes: 1 << 20, ..StoreStats::default() };
            Row::of(Shape::WholeChunks, geometry, &stats, vec![seconds, 100.0, seconds], false)
        };
        assert!(row(20 * GIB, 4.0).bar.is_some_and(|b| b.met));
        assert!(row(20 * GIB, 6.0).bar.is_some_and(|b| !b.met));
        let small = row(5 * GIB, 1.0);
        assert_eq!((small.bar, small.seconds_in_proportion), (None, Some(4.0)));
        assert_eq!(small.index_per_cached_byte, 1.0 / 1024.0);
    }
}
