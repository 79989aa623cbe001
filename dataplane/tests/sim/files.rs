//! The files: what their bytes must be, and what the metadata plane knows of them.
//!
//! Each read and write is for one whole [`Cell`], and cells don't overlap. So two writers can race
//! for the same bytes, and the cell's [`History`] still says which values a read may return. All
//! other bytes of a file are known exactly.

use super::history::History;
use super::*;

const FILES: usize = 4;
const CHUNK: u64 = CHUNK_BYTES as u64;
/// First byte and length of each fixed cell. Some small cells share blocks, and one is too large
/// for the journal. They are in two stripes, which often are in two groups.
const FIXED_CELLS: [(u64, u64); 8] = [
    (13, 5000),
    (5013, 3000),
    (9000, 40),
    (12_000, 20_000),
    (4 * CHUNK + 40_000, 4096),
    (1 << 20, 150_000),
    (4 * CHUNK + 44_096, 3000),
    (5 * CHUNK + 77, 70_000),
];
const MOVING_CELL_COUNT: usize = 16;

#[derive(Clone, Copy, PartialEq)]
pub enum Shape {
    /// A file has [`FIXED_CELLS`], and always ends with the last. It is uploaded in two parts.
    FixedCells,
    /// A cell that is not in use may move to any bytes. A file is as long as its writes and
    /// truncates make it, and is uploaded with one PUT. Half of the files begin with an object.
    MovingCells,
}

impl Shape {
    pub fn size_max(self) -> u64 {
        match self {
            Self::FixedCells => 5 * CHUNK + 70_077,
            Self::MovingCells => 2 * CHUNK + 100_000,
        }
    }

    pub fn size_min(self) -> u64 {
        match self {
            Self::FixedCells => self.size_max(),
            Self::MovingCells => 0,
        }
    }

    pub fn stripe_count(self) -> usize {
        self.size_max().div_ceil(STRIPE_BYTES) as usize
    }

    pub fn cell_count(self) -> usize {
        match self {
            Self::FixedCells => FIXED_CELLS.len(),
            Self::MovingCells => MOVING_CELL_COUNT,
        }
    }

    /// Up to `len` bytes at `at`, as far as they fit into the file and into one chunk.
    pub fn clamp(self, at: u64, len: u64) -> Range<u64> {
        at..(at + len).min(self.size_max()).min((at / CHUNK + 1) * CHUNK)
    }
}

#[derive(Default)]
pub struct Cell {
    /// Empty while a moving cell has no place.
    pub range: Range<u64>,
    pub history: History,
    /// The bytes of each written value. Those of value 0 are in [`File::content`].
    pub values: BTreeMap<u64, Rc<[u8]>>,
    /// Writes that are not acked yet.
    pub pending: Vec<clients::Pending>,
    pub reads_in_flight: usize,
}

/// What an upload must contain: a file at the time of its seal.
pub struct Sealed {
    content: Content,
    cells: Vec<SealedCell>,
    pub size: u64,
}

struct SealedCell {
    range: Range<u64>,
    /// The bytes of each value that the cell may have had.
    values: Vec<Rc<[u8]>>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Flush {
    None,
    /// With the stripes whose primaries have sealed it.
    Sealing(Generation, BTreeSet<usize>),
    Sealed(Generation),
    /// With the etags of the stored stripes.
    Putting(Generation, BTreeMap<usize, String>),
}

/// The end of a flush, which primaries must learn.
#[derive(Clone, Debug)]
pub enum Notice {
    Done(FlushCommitNotification),
    Aborted(Generation),
}

pub struct File {
    pub view: FileView,
    /// The view before the last commit, which some clients still have.
    pub previous_view: Option<FileView>,
    /// The previous generation, if its flush was given up before any primary got the seal.
    pub unsealed: Option<Generation>,
    /// The map version of the last change to generation or layout: their grants name no older one.
    pub since: MapVersion,
    /// The newest generation of which a client sent a write.
    pub written: Generation,
    /// The highest generation of an acked write.
    pub acked_generation: Generation,
    /// The last acked writes since a seal or truncate, each with the generation of its reply.
    pub acked_writes: Vec<(clients::Write, Generation)>,
    pub size: u64,
    /// The bytes outside of the cells, and value 0 of each cell.
    pub content: Content,
    pub cells: Vec<Cell>,
    pub flush: Flush,
    pub sealed: Option<Sealed>,
    /// The stripes for which the leader has a request in flight.
    pub asked: BTreeSet<usize>,
    /// The end of a flush, and the stripes whose primaries have answered it.
    pub notice: Option<(Notice, BTreeSet<usize>)>,
    /// The stripes whose primaries have the truncates of the newest layout.
    pub heard_truncates: BTreeSet<usize>,
}

/// A removed file.
pub struct Removed {
    /// The stripes whose primaries don't know it yet.
    pub untold: BTreeSet<usize>,
    /// Those with a request in flight.
    pub asked: BTreeSet<usize>,
}

pub struct Files {
    pub all: Vec<File>,
    /// Cells that are used more often than others.
    pub hot: Vec<(usize, usize)>,
    /// Writes without an answer: the time of the next attempt, the file, the cell and the value.
    pub again: Vec<(u64, usize, usize, u64)>,
    pub removed: BTreeMap<InodeId, Removed>,
    last_inode: InodeId,
    /// No new work starts.
    pub still: bool,
}

impl Files {
    pub fn new(setup: &Setup, s3: &mut s3::S3, rng: &mut SmallRng) -> Self {
        let mut files = Self {
            all: Vec::new(),
            hot: Vec::new(),
            again: Vec::new(),
            removed: BTreeMap::new(),
            last_inode: InodeId(0),
            still: false,
        };
        for number in 0..FILES {
            let mut file = File::new(files.next_inode(setup, setup.file_groups()), setup.shape);
            if setup.shape == Shape::MovingCells && number.is_multiple_of(2) {
                let mut bytes = vec![0u8; rng.random_range(1..setup.shape.size_max()) as usize];
                rng.fill(&mut bytes[..]);
                file.begin_with_object(&bytes, s3);
            }
            files.all.push(file);
        }
        files.hot = (0..3).map(|_| files.random_cell(rng)).collect();
        files
    }

    pub fn random_cell(&self, rng: &mut SmallRng) -> (usize, usize) {
        let file = rng.random_range(0..self.all.len());
        (file, rng.random_range(0..self.all[file].cells.len()))
    }

    /// The next inode that `is_fit`.
    pub fn next_inode_where(&mut self, is_fit: impl Fn(InodeId) -> bool) -> InodeId {
        let mut inodes = (self.last_inode.0 + 1..).map(InodeId);
        self.last_inode = inodes.find(|inode| is_fit(*inode)).expect("some inode is");
        self.last_inode
    }

    /// The next inode whose stripes are all in these groups.
    pub fn next_inode(&mut self, setup: &Setup, groups: Range<usize>) -> InodeId {
        self.next_inode_where(|inode| {
            (0..setup.shape.stripe_count()).all(|at| groups.contains(&setup.group_of(inode, at)))
        })
    }

    pub fn is_quiet(&self) -> bool {
        self.removed.values().all(|removed| removed.untold.is_empty())
            && self.all.iter().all(|f| {
                !f.is_flushing()
                    && f.view.layout.truncates.is_empty()
                    && f.asked.is_empty()
                    && f.cells.iter().all(|c| c.pending.is_empty())
            })
    }

    pub fn describe_work_in_progress(&self) -> String {
        let files = self.all.iter().map(|f| {
            let pending = Vec::from_iter(f.cells.iter().map(|c| &c.pending));
            (&f.flush, &f.asked, &f.notice, pending)
        });
        format!("{:?}", Vec::from_iter(files))
    }
}

impl File {
    pub fn new(inode: InodeId, shape: Shape) -> Self {
        let cell = |number: usize| match shape {
            Shape::FixedCells => {
                let (at, len) = FIXED_CELLS[number];
                Cell { range: at..at + len, ..Cell::default() }
            }
            Shape::MovingCells => Cell::default(),
        };
        Self {
            view: FileView::new(inode, shape.stripe_count() as u64 * STRIPE_BYTES),
            previous_view: None,
            unsealed: None,
            since: MapVersion(1),
            written: Generation(0),
            acked_generation: Generation(0),
            acked_writes: Vec::new(),
            size: shape.size_min(),
            content: Content::default(),
            cells: (0..shape.cell_count()).map(cell).collect(),
            flush: Flush::None,
            sealed: None,
            asked: BTreeSet::new(),
            notice: None,
            heard_truncates: BTreeSet::new(),
        }
    }

    fn begin_with_object(&mut self, bytes: &[u8], s3: &mut s3::S3) {
        let (key, length) = (format!("first-{}", self.view.inode.0), bytes.len() as u64);
        self.content.write(0, bytes);
        self.size = length;
        let etag = s3.put(&key, self.content.clone(), length);
        let object = BackingObject { key, etag, length, truncated_to_bytes: length };
        self.view.layout.backing_object = Some(object);
    }

    /// Whether a flush is in progress, or a primary doesn't know of its end yet.
    pub fn is_flushing(&self) -> bool {
        self.flush != Flush::None || self.notice.is_some()
    }

    fn bytes_of(&self, cell: usize, value: u64) -> Rc<[u8]> {
        match value {
            0 => self.content.read(&self.cells[cell].range).into(),
            _ => Rc::clone(&self.cells[cell].values[&value]),
        }
    }

    /// A write of a new value starts at the event `now`. Returns the value, and its bytes.
    pub fn new_value(&mut self, cell: usize, now: u64) -> (u64, Rc<[u8]>) {
        let c = &mut self.cells[cell];
        let (value, mut bytes) = (c.history.asked(now), self.content.read(&c.range));
        // Even in a cell of one byte, a value differs from value 0 and from the last 255 others.
        let first = bytes[0].wrapping_add(1 + (value % 255) as u8);
        SmallRng::seed_from_u64(now).fill(&mut bytes[..]);
        bytes[0] = first;
        c.values.insert(value, bytes.into());
        (value, Rc::clone(&c.values[&value]))
    }

    /// The value of a cell that has these bytes.
    pub fn value_of(&self, cell: usize, bytes: &[u8]) -> Option<u64> {
        let mut values = self.cells[cell].values.keys().rev().copied().chain([0]);
        values.find(|value| *self.bytes_of(cell, *value) == *bytes)
    }

    /// If the cell can have only one value, makes that its value 0.
    fn try_settle(&mut self, cell: usize, now: u64) -> bool {
        let c = &self.cells[cell];
        let possible = c.history.possible_values();
        if possible.len() != 1 || !c.pending.is_empty() {
            return false;
        }
        let (at, bytes) = (c.range.start, self.bytes_of(cell, possible[0]));
        self.content.write(at, &bytes);
        self.cells[cell].reset(now);
        true
    }

    /// Moves a cell to `range`, and takes the cells there out of the way. Does so only if none of
    /// them is in use, and their values are known.
    pub fn try_move_cell(&mut self, cell: usize, range: Range<u64>, now: u64) -> bool {
        for other in 0..self.cells.len() {
            let Cell { range: used, reads_in_flight, .. } = &self.cells[other];
            if other == cell || used.start < range.end && range.start < used.end {
                if *reads_in_flight > 0 || !self.try_settle(other, now) {
                    return false;
                }
                self.cells[other].range = Range::default();
            }
        }
        self.cells[cell].range = range;
        true
    }

    /// Makes all bytes from `at` on zeros. Not if some of them are being written, because the
    /// content must be known.
    pub fn try_truncate_content(&mut self, at: u64, now: u64) -> bool {
        if self.cells.iter().any(|c| c.range.end > at && !c.pending.is_empty()) {
            return false;
        }
        let cut = self.cells.iter().position(|c| c.range.start < at && at < c.range.end);
        if cut.is_some_and(|cell| !self.try_settle(cell, now)) {
            return false;
        }
        self.cells.iter_mut().filter(|c| c.range.end > at).for_each(|c| c.reset(now));
        self.content.truncate(at);
        true
    }

    /// Records what the upload must contain. Each write of the generation is acked or refused by
    /// now, unless its reply was lost: then the upload may have it or not.
    pub fn seal(&mut self) {
        let cells = self.cells.iter().enumerate().map(|(cell, c)| {
            let values = c.history.possible_values().into_iter();
            let values = values.map(|value| self.bytes_of(cell, value)).collect();
            SealedCell { range: c.range.clone(), values }
        });
        let cells = cells.collect();
        self.sealed = Some(Sealed { content: self.content.clone(), cells, size: self.size });
    }
}

impl Cell {
    fn reset(&mut self, now: u64) {
        self.history.reset(now);
        self.values.clear();
    }
}

impl Sealed {
    /// The first byte at which `object` differs from each content that the file may have had.
    pub fn first_wrong_byte(&self, object: &Content) -> Option<u64> {
        let mut expected = self.content.clone();
        for SealedCell { range, values } in &self.cells {
            let stored = object.read(range);
            let value = values.iter().find(|bytes| bytes[..] == stored[..]);
            expected.write(range.start, value.unwrap_or(&values[0]));
        }
        expected.first_difference(object)
    }
}
