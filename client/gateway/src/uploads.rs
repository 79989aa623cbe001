//! The multipart uploads of this gateway, and where their parts are (R129).
//!
//! An upload has one tmpfile, in which part n begins at n − 1 times the length of the first part. A
//! part that doesn't fit there, or whose place was assigned before, is appended to a second
//! tmpfile, the *overflow file*. So no two requests write the same bytes.

use crate::access::Caller;
use crate::keys::Path;
use crate::lock;
use crate::receive::Received;
use crate::shares::{Share, Shares};
use crate::sums::{Algorithm, ObjectChecksum};
use crate::tree::OpenFile;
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
/// Parts in the overflow file begin at multiples of this, so that no two share a block.
const ALIGN_BYTES: u64 = 4_096;

/// Where the bytes of a part are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) is_overflow: bool,
    pub(crate) at: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub(crate) place: Place,
    pub(crate) received: Received,
    pub(crate) time: SystemTime,
}

/// Assigns each part its place. No I/O.
#[derive(Debug, Default)]
pub(crate) struct PartAllocator {
    /// The part numbers whose places in the main file are assigned.
    used: BTreeSet<u16>,
    /// The end of the last assigned place in the main file.
    pub(crate) end: u64,
    /// The end of the last assigned place in the overflow file.
    overflow_end: u64,
}

impl PartAllocator {
    /// A place for a part, if parts are `stride` bytes apart.
    pub(crate) fn place(&mut self, number: u16, length: u64, stride: Option<u64>) -> Place {
        let at = stride.filter(|stride| length <= *stride).map(|s| s * u64::from(number - 1));
        if let Some(at) = at.filter(|at| at + length <= FILE_BYTES_MAX)
            && self.used.insert(number)
        {
            self.end = self.end.max(at + length);
            return Place { is_overflow: false, at };
        }
        let at = self.overflow_end;
        self.overflow_end = (at + length).next_multiple_of(ALIGN_BYTES);
        Place { is_overflow: true, at }
    }
}

/// The result of a Complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) etag: Etag,
    pub(crate) sum: Option<ObjectChecksum>,
}

#[derive(Default)]
pub(crate) struct UploadState {
    pub(crate) allocator: PartAllocator,
    pub(crate) parts: BTreeMap<u16, Part>,
    /// A write has failed. It is unknown which part it belonged to, so the upload can't be
    /// completed.
    pub(crate) is_broken: bool,
}

/// The user, bucket and key of an upload. A request must match them, and the upload's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) user: Arc<str>,
    pub(crate) bucket: String,
    pub(crate) key: String,
}

pub(crate) struct Upload {
    pub(crate) target: Target,
    /// The caller who began the upload.
    pub(crate) caller: Caller,
    pub(crate) path: Path,
    pub(crate) headers: Headers,
    /// The checksum algorithm of the parts, and whether the object's checksum is of all its bytes
    /// (`FULL_OBJECT`), not composite.
    pub(crate) algorithm: Option<(Algorithm, bool)>,
    pub(crate) begun: SystemTime,
    pub(crate) file: Arc<OpenFile>,
    pub(crate) overflow: OnceCell<Arc<OpenFile>>,
    /// The distance between two parts in `file`.
    pub(crate) stride: watch::Sender<Option<u64>>,
    /// Whether parts may still be written. Each write holds a read lock.
    pub(crate) is_open: RwLock<bool>,
    pub(crate) state: Mutex<UploadState>,
    /// The assembled file, once a Complete has made it. Complete and Abort hold this lock while
    /// they run.
    pub(crate) assembled_file: tokio::sync::Mutex<Option<(Outcome, Arc<OpenFile>)>>,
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
    /// Two generations of finished uploads, the newer first. The older is dropped when the newer is
    /// full.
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

    /// Aborts the uploads that have been idle for too long. Returns the ids of the others, each
    /// with the caller who began it.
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
        let (mut allocator, mut given) = (PartAllocator::default(), Vec::<(Place, u64)>::new());
        for n in 0..400u64 {
            let (number, length) = ((n * 7 % 23 + 1) as u16, n * 13 % 11 + 1);
            let place = allocator.place(number, length, Some(8).filter(|_| n > 2));
            for (other, size) in
                given.iter().filter(|(other, _)| other.is_overflow == place.is_overflow)
            {
                assert!(place.at + length <= other.at || other.at + size <= place.at, "{n}");
            }
            given.push((place, length));
        }
        assert_eq!(given.iter().filter(|(place, _)| !place.is_overflow).count(), 23);
    }
}
