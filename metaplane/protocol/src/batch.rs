//! Small new files whose bytes travel with their names (docs/PROTOCOL.md, R142 and R143): the
//! messages, and the client's queue. No I/O and no clock.

use crate::attr::{Attr, FileKind, Time, made_in};
use crate::object::Etag;
use crate::op::Name;
use ebb_dataplane_protocol::{Body, ContentId, Generation, InodeId, Lineage};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Most files of one batch.
pub const FILES_MAX: usize = 256;
/// Most bytes of a batch. That of a token has a quarter, so that it fits into a token's request.
pub const BYTES_MAX: usize = 512 << 10;
/// The bytes of a file in a batch, beside its name and its body.
const FILE_BYTES: usize = 128;

/// A new file with all its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NewFile {
    /// Directory.
    pub parent: InodeId,
    /// Name.
    pub name: Name,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Its content, at most [`Body::BYTES_MAX`].
    pub body: Body,
}

/// A file that its client has made in a delegated directory, without a request.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Queued {
    /// One of the session's [`Numbers`].
    pub number: u64,
    /// When the client made the file.
    pub at: Time,
    /// The file.
    pub file: NewFile,
}

impl Queued {
    /// Its inode, which has the pool and the metadata shard of its directory.
    pub fn inode(&self) -> InodeId {
        InodeId(self.number).with_origin(self.file.parent.origin())
    }

    /// The attributes that it will have. `dir`: those of its directory.
    fn attr(&self, dir: &Attr) -> Attr {
        let (inode, at, NewFile { mode, uid, gid, body, .. }) = (self.inode(), self.at, &self.file);
        let (mode, gid) = made_in((dir.mode, dir.gid), FileKind::File, (mode & 0o7777, *gid));
        Attr {
            inode,
            kind: FileKind::File,
            mode,
            uid: *uid,
            gid,
            nlink: 1,
            size: body.0.len() as u64,
            atime: at,
            mtime: at,
            ctime: at,
            etag: Etag::default().next(inode, at),
            is_implied: false,
            generation: Generation(0),
            content: ContentId(1),
            lineage: Lineage(1),
            dirty: true,
            xattrs: false,
            in_job: dir.in_job,
            volume: dir.volume,
        }
    }

    fn bytes(&self) -> usize {
        FILE_BYTES + self.file.name.len() + self.file.body.0.len()
    }
}

/// Files of one metadata shard, in the order in which they were made.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Batch {
    /// The metadata shard.
    pub shard: u8,
    /// At most [`FILES_MAX`], with rising numbers. Without files, the batch only asks for numbers.
    pub files: Vec<Queued>,
    /// No later batch has a lower number.
    pub next: u64,
    /// The leader clears this flag if it takes no new names. Then the reply has no numbers.
    pub wants_numbers: bool,
}

impl Batch {
    /// The directories of its files, each once.
    pub fn dirs(&self) -> Vec<InodeId> {
        let mut dirs: Vec<InodeId> = self.files.iter().map(|queued| queued.file.parent).collect();
        dirs.sort_unstable();
        dirs.dedup();
        dirs
    }
}

/// Inode numbers that only one session may use, without their origin: rising, half-open ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Numbers(pub Vec<(u64, u64)>);

impl Numbers {
    /// The lowest number.
    pub fn first(&self) -> Option<u64> {
        self.0.first().map(|(start, _)| *start)
    }

    /// Drops the numbers below `next`.
    pub fn skip_to(&mut self, next: u64) {
        self.0.retain(|(_, end)| *end > next);
        if let Some((start, _)) = self.0.first_mut() {
            *start = next.max(*start);
        }
    }

    /// Drops a number and all below it. `false`: it was none of these.
    pub fn take(&mut self, number: u64) -> bool {
        self.skip_to(number);
        let is_there = self.first() == Some(number);
        self.skip_to(number.saturating_add(1));
        is_there
    }
}

/// Reply to a batch.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Batched {
    /// All numbers that the session has.
    pub numbers: Numbers,
    /// For each directory, what [`crate::op::Published`] has as `parent` and `names_ms`.
    pub dirs: Vec<(InodeId, Option<Attr>, u32)>,
}

/// A session's epoch, and a metadata shard. Numbers and batches belong to one lane.
pub type Lane = (u64, u8);

/// A file that waits, or a wish for numbers.
struct Entry {
    lane: Lane,
    next: u64,
    /// The file, and whether it is in a job.
    queued: Option<(Queued, bool)>,
}

/// A batch that was taken from the queue. It must be given to [`Queue::ended`].
#[derive(Debug)]
pub struct Taken {
    /// The epoch of the session in which it must be sent.
    pub epoch: u64,
    /// The batch.
    pub batch: Batch,
    /// For each file, whether it is in a job.
    pub in_job: Vec<bool>,
    entries: u64,
}

/// The files that a client has made, and that the metadata plane doesn't have yet. They leave in
/// order, one batch at a time.
#[derive(Default)]
pub struct Queue {
    waiting: VecDeque<Entry>,
    /// Of the waiting files.
    bytes: usize,
    bytes_max: usize,
    /// Entries so far, and those among them whose batches have ended.
    pushed: u64,
    ended: u64,
    /// The unused numbers of each lane, and the number after the last used one.
    numbers: BTreeMap<Lane, (Numbers, u64)>,
    /// How many files have each name and each directory, also of the batch in flight.
    names: BTreeMap<Name, usize>,
    dirs: BTreeMap<InodeId, usize>,
}

fn count_down<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count @ 2..) => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

impl Queue {
    /// An empty queue.
    pub fn new(is_of_token: bool) -> Self {
        Self { bytes_max: if is_of_token { BYTES_MAX / 4 } else { BYTES_MAX }, ..Self::default() }
    }

    /// Whether the waiting files fill a batch.
    pub fn is_full(&self) -> bool {
        self.waiting.len() >= FILES_MAX || self.bytes >= self.bytes_max
    }

    /// Whether [`Self::push`] would take a file.
    pub fn has_room(&self, lane: Lane) -> bool {
        !self.is_full() && self.numbers.get(&lane).is_some_and(|(left, _)| left.first().is_some())
    }

    /// Adds a file whose name is free, in a directory that is delegated to the lane's session.
    /// Returns the file's attributes. `None`: the lane has no number.
    pub fn push(&mut self, lane: Lane, at: Time, dir: &Attr, file: NewFile) -> Option<Attr> {
        let (left, next) = self.numbers.get_mut(&lane)?;
        let queued = Queued { number: left.first()?, at, file };
        *next = queued.number + 1;
        left.skip_to(*next);
        *self.names.entry(queued.file.name.clone()).or_default() += 1;
        *self.dirs.entry(queued.file.parent).or_default() += 1;
        (self.bytes, self.pushed) = (self.bytes + queued.bytes(), self.pushed + 1);
        let attr = queued.attr(dir);
        self.waiting.push_back(Entry { lane, next: *next, queued: Some((queued, dir.in_job)) });
        Some(attr)
    }

    /// Makes sure that a batch will bring numbers for a lane.
    pub fn ask_for_numbers(&mut self, lane: Lane) {
        if self.waiting.iter().all(|entry| entry.lane != lane) {
            self.numbers.retain(|(epoch, _), _| *epoch >= lane.0);
            let next = self.numbers.entry(lane).or_default().1;
            self.pushed += 1;
            self.waiting.push_back(Entry { lane, next, queued: None });
        }
    }

    /// The next batch. `None`: nothing waits, or the last batch hasn't ended.
    pub fn take(&mut self) -> Option<Taken> {
        let lane = self.waiting.front()?.lane;
        if self.ended + self.waiting.len() as u64 != self.pushed {
            return None;
        }
        let batch = Batch { shard: lane.1, files: Vec::new(), next: 0, wants_numbers: true };
        let (mut taken, mut bytes) =
            (Taken { epoch: lane.0, batch, in_job: Vec::new(), entries: 0 }, 0);
        while bytes < self.bytes_max
            && taken.batch.files.len() < FILES_MAX
            && let Some(entry) = self.waiting.pop_front_if(|entry| entry.lane == lane)
        {
            if let Some((queued, in_job)) = entry.queued {
                bytes += queued.bytes();
                taken.batch.files.push(queued);
                taken.in_job.push(in_job);
            }
            (taken.batch.next, taken.entries) = (entry.next, taken.entries + 1);
        }
        self.bytes -= bytes;
        Some(taken)
    }

    /// Ends a batch, whose files are in the log or lost. `numbers`: those of its reply.
    pub fn ended(&mut self, taken: &Taken, numbers: Option<Numbers>) {
        for Queued { file, .. } in &taken.batch.files {
            count_down(&mut self.names, &file.name);
            count_down(&mut self.dirs, &file.parent);
        }
        self.ended += taken.entries;
        let own = self.numbers.get_mut(&(taken.epoch, taken.batch.shard));
        if let Some(((left, next), numbers)) = own.zip(numbers) {
            *left = numbers;
            left.skip_to(*next);
        }
    }

    /// The number of entries so far, and of those whose batches have ended.
    pub fn progress(&self) -> (u64, u64) {
        (self.pushed, self.ended)
    }

    /// Whether a file has this name, in any directory.
    pub fn has_name(&self, name: &[u8]) -> bool {
        self.names.contains_key(name)
    }

    /// Whether a file is in this directory.
    pub fn has_dir(&self, dir: InodeId) -> bool {
        self.dirs.contains_key(&dir)
    }
}
