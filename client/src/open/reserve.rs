//! Files without a name that the metadata plane made for this client in advance (PROTOCOL R50).
//! [`crate::open::unnamed`] takes them for new files.

use ebb_dataplane_protocol::{InodeId, VolumeId};
use ebb_metaplane_protocol::Attr;
use ebb_metaplane_protocol::job::Purpose;
use ebb_metaplane_protocol::op::{Op, Opened};
use ebb_metaplane_protocol::shards::{of_handle, of_place};
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// With fewer files in reserve, the client asks for more.
const RESERVE_LOW: usize = 24;
/// Unused files are released after this time. Each one counts as dirty, so its group waits for a
/// lost node (R24), and a job's file is given up with that node (R91).
const RESERVE_AGE_MAX: Duration = Duration::from_secs(2);
/// With more directories that are known to have moved, all are forgotten.
const MOVED_MAX: usize = 4_096;

/// The kind of file that a new name needs. A file gets its name in the metadata shard and the
/// volume in which it was made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need {
    purpose: Purpose,
    dir: InodeId,
    shard: u8,
    shards: u8,
    volume: VolumeId,
    in_pool: bool,
}

impl Need {
    /// For a directory that is in the metadata shard that made it, as each delegated one is (R94).
    /// Without the directory's attributes, the file is for no job and no volume.
    pub(crate) fn new(attr: Option<&Attr>, (dir, name): (InodeId, &[u8]), shards: u8) -> Self {
        let purpose = attr.map_or(Purpose::Bucket, Purpose::of);
        let volume = attr.map_or(VolumeId::NONE, |attr| attr.volume);
        Self { purpose, dir, shard: of_place(dir, name, shards), shards, volume, in_pool: false }
    }

    /// For a file with the directory's number of copies. The reserve has none of these.
    pub(crate) fn in_pool(self) -> Self {
        Self { in_pool: true, ..self }
    }

    /// The operation that makes such files.
    pub(crate) fn op(self, files: u32) -> Op {
        Op::Reserve {
            files,
            purpose: self.purpose,
            shard: self.shard,
            dir: self.dir,
            in_pool: self.in_pool,
        }
    }
}

/// Files of one kind, oldest first, each with the time when it came.
#[derive(Default)]
struct Queue {
    files: VecDeque<(Opened, Instant)>,
    /// A request for more files is in flight.
    is_filling: bool,
}

/// All files in reserve.
#[derive(Default)]
pub(crate) struct Reserve {
    /// By metadata shard and volume, and by [`Purpose`].
    queues: HashMap<(u8, VolumeId), [Queue; 3]>,
    /// The metadata shards to which directories have moved.
    moved: HashMap<InodeId, u8>,
}

impl Reserve {
    fn queue(&mut self, need: Need) -> &mut Queue {
        &mut self.queues.entry((need.shard, need.volume)).or_default()[need.purpose as usize]
    }

    /// Corrects the shard, if the directory is known to have moved.
    pub(crate) fn follow(&self, need: Need) -> Need {
        Need { shard: self.moved.get(&need.dir).copied().unwrap_or(need.shard), ..need }
    }

    /// Notes which shard has made a file for `need`, and so has the directory.
    pub(crate) fn made(&mut self, need: Need, file: &Opened) -> Need {
        let shard = of_handle(file.handle, need.shards);
        if shard != self.follow(need).shard {
            if self.moved.len() >= MOVED_MAX {
                self.moved.clear();
            }
            self.moved.insert(need.dir, shard);
        }
        Need { shard, volume: file.attr.volume, ..need }
    }

    pub(crate) fn lacks(&mut self, need: Need) -> bool {
        self.queue(need).files.is_empty()
    }

    pub(crate) fn take(&mut self, need: Need) -> Option<Opened> {
        self.queue(need).files.pop_front().map(|(file, _)| file)
    }

    /// Whether the caller must ask for more files, and then call [`Self::end_fill`].
    pub(crate) fn begin_fill(&mut self, need: Need) -> bool {
        let queue = self.queue(need);
        queue.files.len() < RESERVE_LOW && !std::mem::replace(&mut queue.is_filling, true)
    }

    pub(crate) fn end_fill(&mut self, need: Need, files: Vec<Opened>) {
        self.queue(need).is_filling = false;
        let made = files.first().map_or(need, |file| self.made(need, file));
        let now = Instant::now();
        self.queue(made).files.extend(files.into_iter().map(|file| (file, now)));
    }

    /// Takes the files that the caller must release.
    pub(crate) fn expired(&mut self) -> impl Iterator<Item = Opened> {
        self.queues.retain(|_, kinds| kinds.iter().any(|q| q.is_filling || !q.files.is_empty()));
        self.queues.values_mut().flatten().flat_map(|Queue { files, .. }| {
            let old = files.partition_point(|(_, came)| came.elapsed() >= RESERVE_AGE_MAX);
            files.drain(..old).map(|(file, _)| file)
        })
    }
}
