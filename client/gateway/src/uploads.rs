//! The table of this gateway's multipart uploads, and the file offsets of their parts (R129).
//!
//! An upload has one main tmpfile (a file without a name), in which part n begins at n − 1 times
//! the length of the first part. A part that is too long for its slot, or whose part number was
//! uploaded before, is appended to a second tmpfile, the *overflow file*. So no two requests write
//! the same bytes.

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

/// Maximum number of unfinished multipart uploads at one gateway.
const UPLOADS_MAX: usize = 4_096;
/// Maximum number of parts in all unfinished multipart uploads of one gateway.
const PARTS_MAX: usize = 400_000;
/// A multipart upload is aborted if it gets no request for this long.
const IDLE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Maximum number of completed uploads whose results are remembered, so that a retried
/// CompleteMultipartUpload gets the same reply.
const FINISHED_MAX: usize = 4_096;
/// Parts in an upload's overflow file begin at multiples of this number of bytes, so that no two
/// parts share a block.
const ALIGN_BYTES: u64 = 4_096;

/// The location of an uploaded part: in the upload's main file or overflow file, and at which
/// offset.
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

/// Assigns each part of a multipart upload a byte range, in the upload's main file or in its
/// overflow file. No I/O.
#[derive(Debug, Default)]
pub(crate) struct PartAllocator {
    /// The part numbers that already have a byte range in the main file. A repeated upload of such
    /// a part goes to the overflow file.
    used: BTreeSet<u16>,
    /// The end offset of the last byte range that was assigned in the main file.
    pub(crate) end: u64,
    /// The offset at which the next part in the overflow file begins.
    overflow_end: u64,
}

impl PartAllocator {
    /// Assigns a byte range to a part. The part begins at `(number - 1) * stride` in the main file
    /// if it fits there and that range is unused. Otherwise the part is appended to the overflow
    /// file.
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

/// The etag and checksum of the object that a CompleteMultipartUpload creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) etag: Etag,
    pub(crate) sum: Option<ObjectChecksum>,
}

#[derive(Default)]
pub(crate) struct UploadState {
    pub(crate) allocator: PartAllocator,
    pub(crate) parts: BTreeMap<u16, Part>,
    /// Whether a write to the upload's files has failed. It is unknown which part lost data, so the
    /// upload can't be completed.
    pub(crate) is_broken: bool,
}

/// The user, bucket and key of a multipart upload. Each request for the upload must match all
/// three, in addition to the upload's id.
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
    /// The distance in bytes between the offsets of consecutive parts in `file`. `None` until a
    /// part's length has determined it.
    pub(crate) stride: watch::Sender<Option<u64>>,
    /// Whether parts may still be written. Each write holds a read lock.
    pub(crate) is_open: RwLock<bool>,
    pub(crate) state: Mutex<UploadState>,
    /// The file with all parts in order, once a CompleteMultipartUpload has built it. The requests
    /// that complete or abort the upload hold this lock while they run.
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
    /// The results of completed uploads, by upload id, in two maps with the newer first. When the
    /// newer map is full, it replaces the older map, which bounds the memory.
    finished: [HashMap<String, (Target, Outcome)>; 2],
}

fn too_many() -> s3s::S3Error {
    s3_error!(SlowDown, "too many unfinished uploads: complete or abort some")
}

pub(crate) struct Uploads {
    /// The address at which other gateways reach this gateway. It is embedded in each upload id.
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

    /// Counts an attempt to write a part against the limit on parts. Fails with `SlowDown` if the
    /// limit is reached.
    pub(crate) fn count_part(&self, id: &str) -> S3Result<()> {
        let mut table = lock(&self.table);
        let entry = table.open.get_mut(id).ok_or_else(no_such_upload)?;
        entry.parts.add_one().then_some(()).ok_or_else(too_many)
    }

    /// Removes a multipart upload from the table. If the upload was completed, remembers `outcome`
    /// for a retried request.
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

    /// Returns the first page of this gateway's uploads that match `request`, ordered by key and
    /// then by id.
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

    /// Aborts the uploads that have been idle for too long. Returns the id of each remaining
    /// upload, with the caller who began that upload.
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
