//! The multipart uploads of this gateway, and where their parts are (R129).
//!
//! An upload has one file without a name, in which part n begins at n − 1 times the length of the
//! first part. A part that doesn't fit there, or whose place was ever given out before, goes to the
//! end of a second file. So no two requests write the same bytes.

use crate::access::Caller;
use crate::keys::Path;
use crate::lock;
use crate::receive::Received;
use crate::shares::{Share, Shares};
use crate::sums::{Algorithm, Sum};
use crate::tree::Open;
use crate::upload_lists::{Listed, PAGE_UPLOADS, PageRequest};
use ebb_dataplane_protocol::ids::FILE_BYTES_MAX;
use ebb_metaplane_protocol::object::{Etag, Headers};
use s3s::{S3Result, s3_error};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{OnceCell, RwLock, watch};

/// Unfinished uploads of one gateway.
const UPLOADS_MAX: usize = 4_096;
/// Parts of all these uploads.
const PARTS_MAX: usize = 400_000;
/// An upload without a request for this time is aborted.
const IDLE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Finished uploads that are remembered, for a Complete that is sent again.
const FINISHED_MAX: usize = 4_096;
/// Parts in the second file begin at multiples of this, so that no two share a block.
const ALIGN_BYTES: u64 = 4_096;

/// Where the bytes of a part are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) is_aside: bool,
    pub(crate) at: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) place: Place,
    pub(crate) received: Received,
    pub(crate) time: SystemTime,
}

/// Gives out places. No I/O.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    /// The numbers whose places in the first file were given out.
    used: BTreeSet<u16>,
    /// The ends of what was given out, in the first file and in the second.
    pub(crate) end: u64,
    aside_end: u64,
}

impl Layout {
    /// A place for a part, if parts are `stride` bytes apart.
    pub(crate) fn place(&mut self, number: u16, length: u64, stride: Option<u64>) -> Place {
        let at = stride.filter(|stride| length <= *stride).map(|s| s * u64::from(number - 1));
        if let Some(at) = at.filter(|at| at + length <= FILE_BYTES_MAX)
            && self.used.insert(number)
        {
            self.end = self.end.max(at + length);
            return Place { is_aside: false, at };
        }
        let at = self.aside_end;
        self.aside_end = (at + length).next_multiple_of(ALIGN_BYTES);
        Place { is_aside: true, at }
    }
}

/// What Complete answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) etag: Etag,
    pub(crate) sum: Option<Sum>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) layout: Layout,
    pub(crate) parts: BTreeMap<u16, Part>,
    /// A write has failed, and it is not known of which part.
    pub(crate) is_broken: bool,
}

/// What identifies an upload besides its id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) user: Arc<str>,
    pub(crate) bucket: String,
    pub(crate) key: String,
}

pub(crate) struct Upload {
    pub(crate) target: Target,
    /// Who has begun it.
    pub(crate) caller: Caller,
    pub(crate) path: Path,
    pub(crate) headers: Headers,
    /// The checksum of the parts, and whether the object's is that of its bytes.
    pub(crate) algorithm: Option<(Algorithm, bool)>,
    pub(crate) begun: SystemTime,
    pub(crate) file: Arc<Open>,
    pub(crate) aside: OnceCell<Arc<Open>>,
    /// The distance between two parts in `file`.
    pub(crate) stride: watch::Sender<Option<u64>>,
    /// Whether parts may still be written. Each write holds a read lock.
    pub(crate) is_open: RwLock<bool>,
    pub(crate) state: Mutex<State>,
    /// Locked by a Complete. The file that has the whole object, once there is one.
    pub(crate) whole: tokio::sync::Mutex<Option<(Outcome, Arc<Open>)>>,
}

struct Entry {
    upload: Arc<Upload>,
    used: Instant,
    _counted: Share,
    parts: Share,
}

#[derive(Default)]
struct Table {
    open: HashMap<String, Entry>,
    /// The newer ones, and those before them.
    finished: [HashMap<String, (Target, Outcome)>; 2],
}

fn too_many() -> s3s::S3Error {
    s3_error!(SlowDown, "too many unfinished uploads: complete or abort some")
}

pub(crate) struct Uploads {
    /// The address at which other gateways reach this one.
    pub(crate) owner: SocketAddr,
    table: Mutex<Table>,
    uploads: Shares,
    parts: Shares,
}

pub(crate) fn no_such_upload() -> s3s::S3Error {
    s3_error!(NoSuchUpload, "the upload was completed or aborted, or its gateway has restarted")
}

impl Uploads {
    pub(crate) fn new(owner: SocketAddr) -> Self {
        Self {
            owner,
            table: Mutex::default(),
            uploads: Shares::new(UPLOADS_MAX),
            parts: Shares::new(PARTS_MAX),
        }
    }

    pub(crate) fn add(&self, id: String, upload: Upload) -> S3Result<()> {
        let _counted = self.uploads.take(&upload.target.user, 1).ok_or_else(too_many)?;
        let (parts, used) = (self.parts.share(&upload.target.user), Instant::now());
        lock(&self.table)
            .open
            .insert(id, Entry { upload: Arc::new(upload), used, _counted, parts });
        Ok(())
    }

    pub(crate) fn get(&self, id: &str, target: &Target) -> S3Result<Arc<Upload>> {
        let mut table = lock(&self.table);
        let entry = table.open.get_mut(id).filter(|entry| entry.upload.target == *target);
        let entry = entry.ok_or_else(no_such_upload)?;
        entry.used = Instant::now();
        Ok(Arc::clone(&entry.upload))
    }

    /// Counts an attempt to write a part.
    pub(crate) fn count_part(&self, id: &str) -> S3Result<()> {
        let mut table = lock(&self.table);
        let entry = table.open.get_mut(id).ok_or_else(no_such_upload)?;
        entry.parts.add_one().then_some(()).ok_or_else(too_many)
    }

    /// Forgets an upload, and remembers its outcome if it has one.
    pub(crate) fn end(&self, id: &str, outcome: Option<(Target, Outcome)>) {
        let mut table = lock(&self.table);
        table.open.remove(id);
        if table.finished[0].len() >= FINISHED_MAX / 2 {
            table.finished[1] = std::mem::take(&mut table.finished[0]);
        }
        table.finished[0].extend(outcome.map(|outcome| (id.to_owned(), outcome)));
    }

    pub(crate) fn outcome(&self, id: &str, target: &Target) -> Option<Outcome> {
        let table = lock(&self.table);
        let (of, outcome) = table.finished.iter().find_map(|some| some.get(id))?;
        (of == target).then(|| outcome.clone())
    }

    /// The first uploads that a request asks for, in order.
    pub(crate) fn list(&self, request: &PageRequest) -> Vec<Listed> {
        let table = lock(&self.table);
        let all = table.open.iter().map(|(id, entry)| (&entry.upload.target, id, &entry.upload));
        let mut found: Vec<_> = all.filter(|(target, id, _)| request.matches(target, id)).collect();
        found.sort_unstable_by_key(|(target, id, _)| (&target.key, *id));
        let first = found.into_iter().take(PAGE_UPLOADS);
        first
            .map(|(t, id, u)| Listed { key: t.key.clone(), id: id.clone(), begun: u.begun })
            .collect()
    }

    /// Aborts the uploads that nobody continues. Returns the others, each with who has begun it.
    pub(crate) fn sweep(&self) -> Vec<(String, Caller)> {
        let open = &mut lock(&self.table).open;
        open.retain(|_, entry| entry.used.elapsed() < IDLE_MAX);
        open.iter().map(|(id, entry)| (id.clone(), entry.upload.caller.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_writers_get_the_same_bytes() {
        let (mut layout, mut given) = (Layout::default(), Vec::<(Place, u64)>::new());
        for n in 0..400u64 {
            let (number, length) = ((n * 7 % 23 + 1) as u16, n * 13 % 11 + 1);
            let place = layout.place(number, length, Some(8).filter(|_| n > 2));
            for (other, size) in given.iter().filter(|(other, _)| other.is_aside == place.is_aside)
            {
                assert!(place.at + length <= other.at || other.at + size <= place.at, "{n}");
            }
            given.push((place, length));
        }
        assert_eq!(given.iter().filter(|(place, _)| !place.is_aside).count(), 23);
    }
}
