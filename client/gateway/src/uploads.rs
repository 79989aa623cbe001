//! The table of this gateway's multipart uploads, and the file offsets of their parts (R129).
//!
//! An upload stores its parts in up to two unnamed temporary files, so that no two requests write
//! the same bytes:
//!
//! - The *in-place file* (`final_offset_parts_file`) has part n at n − 1 times the length of the
//!   first part. That is normally the part's offset in the finished object.
//! - The *overflow file* (`misplaced_parts_file`) gets each part that is too long for its place in
//!   the in-place file, or whose part number was uploaded before. These parts are appended.
//!
//! **R129 A multipart upload is one tmpfile, in which no two requests write the same bytes**
//! *(`uploads.rs`, `complete.rs`, `peers.rs`)*. Part n goes to n − 1 times the length of the first
//! part. A part that doesn't fit, or is sent again, goes to the end of a second file. Complete
//! first stops all writers. It then copies only the parts of the second file, or everything if the
//! first file has bytes that are not in their places. The upload's id names its gateway under a
//! MAC. Other gateways pass its requests on, within the cluster's TLS. The upload is lost with its
//! gateway. A listing of uploads asks all gateways, which the labels of the sessions with the
//! cluster's key name (`upload_lists.rs`). It fails if one doesn't answer, unless its port is
//! closed. *Prevents*: a client behind a load balancer doesn't find its upload; a late retry
//! changes the published file; a failed retry spoils the part that it was to replace; a client has
//! a gateway call an address of its choice.
//!
//! A gateway that is told to stop closes its port for clients first. For up to `hand_over_s` it
//! then serves the requests that other gateways pass on, while any of its uploads is active. A
//! local controller lets only the two youngest such gateways go on. *Prevents*: each upgrade ends
//! the running uploads; one user's uploads keep a process of each upgrade alive.
//!
//! A second request for a part doesn't stop the first. In S3 the one that ends last counts, and
//! separate places give that without a race. A part that doesn't fit gets no file of its own:
//! 10,000 parts would be 10,000 handles.

use crate::access::Caller;
use crate::keys::ObjectPath;
use crate::lock;
use crate::receive::VerifiedSizeAndChecksums;
use crate::shares::{FairShareLimit, FairShareReservation};
use crate::sums::{ChecksumAlgorithm, ObjectChecksum};
use crate::tree::OpenFile;
use crate::upload_lists::{ListedUpload, UPLOADS_PER_PAGE_MAX, UploadPageRequest};
use ebb_dataplane_protocol::ids::FILE_BYTES_MAX;
use ebb_metaplane_protocol::object::{Etag, S3ObjectHeaders};
use hyper::StatusCode;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{OnceCell, RwLock, watch};

/// Maximum number of unfinished multipart uploads at one gateway.
const UNFINISHED_UPLOADS_MAX: usize = 4_096;
/// Maximum number of parts in all unfinished multipart uploads of one gateway.
const PARTS_IN_UNFINISHED_UPLOADS_MAX: usize = 400_000;
/// A multipart upload is aborted if it gets no request for this long.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// A gateway that is told to stop waits for no upload that has had no request for this long.
const ACTIVE_UPLOAD_IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum number of completed uploads whose results are remembered, so that a retried
/// CompleteMultipartUpload gets the same reply.
const REMEMBERED_COMPLETED_UPLOADS_MAX: usize = 4_096;
/// The alignment in bytes of the parts in a multipart upload's overflow file, so that no two parts
/// share a block. The overflow file is a temporary file for the parts that can't be written at
/// their offset in the object.
const OVERFLOW_PART_ALIGNMENT_BYTES: u64 = 4_096;

/// Where a part of a multipart upload is stored: in which of the upload's two temporary files, and
/// at which offset.
///
/// Normally part n is in the first file, at n − 1 times the length of part 1. A part that is longer
/// than part 1, or that was sent again, is appended to the second file, the overflow file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartLocation {
    pub(crate) is_in_misplaced_parts_file: bool,
    pub(crate) file_offset: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct UploadedPart {
    pub(crate) location: PartLocation,
    pub(crate) size_and_checksums: VerifiedSizeAndChecksums,
    pub(crate) uploaded_at: SystemTime,
}

/// Assigns each part of a multipart upload a byte range in one of the upload's two temporary files.
/// A part goes into the in-place file, at its expected offset in the object, if possible. Otherwise
/// the part is appended to the overflow file (`misplaced_parts_file`). No I/O.
#[derive(Debug, Default)]
pub(crate) struct PartLocationAllocator {
    /// The numbers of the parts that were already given their expected offset in the object. If a
    /// client sends such a part again, the new copy goes to a second temporary file, so that two
    /// requests never write the same bytes.
    part_numbers_written_in_place: BTreeSet<u16>,
    /// The highest end offset assigned so far in the multipart upload's in-place file: the
    /// temporary file that has parts at their expected offsets in the object.
    pub(crate) in_place_file_end_offset: u64,
    /// The next free offset in the multipart upload's `misplaced_parts_file`: the temporary file
    /// for the parts that can't be written at their offset in the object.
    overflow_file_end_offset: u64,
}

impl PartLocationAllocator {
    /// Chooses where to store part `number` of a multipart upload. `expected_part_bytes` is the
    /// expected size of each part in bytes, if it is known.
    ///
    /// The part goes to the offset `(number - 1) * expected_part_bytes` of the upload's first
    /// temporary file, if that size is known, the part fits there, and that range is unused.
    /// Otherwise the part is appended to a second temporary file, `misplaced_parts_file`.
    pub(crate) fn assign_file_and_offset(
        &mut self,
        number: u16,
        length: u64,
        expected_part_bytes: Option<u64>,
    ) -> PartLocation {
        let at = expected_part_bytes
            .filter(|expected_part_bytes| length <= *expected_part_bytes)
            .map(|s| s * u64::from(number - 1));
        if let Some(at) = at.filter(|at| at + length <= FILE_BYTES_MAX)
            && self.part_numbers_written_in_place.insert(number)
        {
            self.in_place_file_end_offset = self.in_place_file_end_offset.max(at + length);
            return PartLocation { is_in_misplaced_parts_file: false, file_offset: at };
        }
        let file_offset = self.overflow_file_end_offset;
        self.overflow_file_end_offset =
            (file_offset + length).next_multiple_of(OVERFLOW_PART_ALIGNMENT_BYTES);
        PartLocation { is_in_misplaced_parts_file: true, file_offset }
    }
}

/// The etag and checksum of the object that a CompleteMultipartUpload creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompletedUpload {
    pub(crate) etag: Etag,
    pub(crate) checksum: Option<ObjectChecksum>,
}

#[derive(Default)]
pub(crate) struct UploadState {
    pub(crate) part_offset_allocator: PartLocationAllocator,
    pub(crate) parts: BTreeMap<u16, UploadedPart>,
    /// The code, status and message of the first failed write to the upload's files. It is unknown
    /// which part lost data, so the upload can't be completed.
    failed_write: Option<(S3ErrorCode, Option<StatusCode>, String)>,
}

impl UploadState {
    /// Marks the upload as broken by a write that has failed with `error`.
    pub(crate) fn record_failed_write(&mut self, error: &S3Error) {
        let why = error.message().unwrap_or(error.code().as_str()).to_owned();
        self.failed_write.get_or_insert((error.code().clone(), error.status_code(), why));
    }

    /// Fails if the upload is broken. Each request gets the reason, because an SDK sends several
    /// parts at once, and reports only the first error.
    pub(crate) fn check_no_write_has_failed(&self) -> S3Result<()> {
        let Some((code, status, why)) = &self.failed_write else { return Ok(()) };
        let message = format!("a write of this upload has failed, so begin it again: {why}");
        // SDKs repeat a request after 500 or 503, which can't mend the upload.
        let Some(status) = status.filter(|status| !matches!(status.as_u16(), 500 | 503)) else {
            return Err(s3_error!(NoSuchUpload, "{message}"));
        };
        let mut error = S3Error::with_message(code.clone(), message);
        error.set_status_code(status);
        Err(error)
    }
}

/// The user, bucket and key of a multipart upload. Each request for the upload must match all
/// three, in addition to the upload's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UploadTarget {
    pub(crate) user: Arc<str>,
    pub(crate) bucket: String,
    pub(crate) key: String,
}

pub(crate) struct Upload {
    pub(crate) target: UploadTarget,
    /// The caller who began the upload.
    pub(crate) caller: Caller,
    pub(crate) path: ObjectPath,
    pub(crate) headers: S3ObjectHeaders,
    /// The checksum algorithm of the parts, and whether the object's checksum is of all its bytes
    /// (`FULL_OBJECT`), not composite.
    pub(crate) checksum_algorithm_and_is_full_object: Option<(ChecksumAlgorithm, bool)>,
    pub(crate) initiated_at: SystemTime,
    pub(crate) final_offset_parts_file: Arc<OpenFile>,
    pub(crate) misplaced_parts_file: OnceCell<Arc<OpenFile>>,
    /// The distance in bytes between the offsets of consecutive parts in `final_offset_parts_file`.
    /// `None` until a part's length has determined it.
    pub(crate) expected_part_bytes: watch::Sender<Option<u64>>,
    /// Whether parts may still be written. Each write holds a read lock.
    pub(crate) is_open: RwLock<bool>,
    pub(crate) state: Mutex<UploadState>,
    /// The object's etag and checksum, and the file with all parts in order, once a
    /// CompleteMultipartUpload has built that file. The requests that complete or abort the upload
    /// hold this lock while they run.
    pub(crate) completion_result_and_file:
        tokio::sync::Mutex<Option<(CompletedUpload, Arc<OpenFile>)>>,
}

struct OpenUploadEntry {
    upload: Arc<Upload>,
    last_request_at: Instant,
    _upload_slot: FairShareReservation,
    reserved_part_slots: FairShareReservation,
}

#[derive(Default)]
struct UploadTable {
    open_uploads: HashMap<String, OpenUploadEntry>,
    /// The results of completed uploads, by upload id, in two maps with the newer first. When the
    /// newer map is full, it replaces the older map, which bounds the memory.
    recently_completed_by_id: [HashMap<String, (UploadTarget, CompletedUpload)>; 2],
}

fn too_many_uploads_error() -> S3Error {
    s3_error!(SlowDown, "too many unfinished uploads: complete or abort some")
}

pub(crate) struct Uploads {
    /// The address at which other gateways reach this gateway. It is embedded in each upload id.
    pub(crate) own_peer_address: SocketAddr,
    table: Mutex<UploadTable>,
    upload_count_limit: FairShareLimit,
    part_count_limit: FairShareLimit,
}

pub(crate) fn no_such_upload() -> S3Error {
    s3_error!(NoSuchUpload, "the upload was completed or aborted, or its gateway has restarted")
}

impl Uploads {
    pub(crate) fn new(own_peer_address: SocketAddr) -> Self {
        Self {
            own_peer_address,
            table: Mutex::default(),
            upload_count_limit: FairShareLimit::new(UNFINISHED_UPLOADS_MAX),
            part_count_limit: FairShareLimit::new(PARTS_IN_UNFINISHED_UPLOADS_MAX),
        }
    }

    pub(crate) fn add(&self, id: String, upload: Upload) -> S3Result<()> {
        let _upload_slot = self
            .upload_count_limit
            .try_reserve(&upload.target.user, 1)
            .ok_or_else(too_many_uploads_error)?;
        let (reserved_part_slots, last_request_at) =
            (self.part_count_limit.new_empty_reservation(&upload.target.user), Instant::now());
        lock(&self.table).open_uploads.insert(
            id,
            OpenUploadEntry {
                upload: Arc::new(upload),
                last_request_at,
                _upload_slot,
                reserved_part_slots,
            },
        );
        Ok(())
    }

    pub(crate) fn get(&self, id: &str, target: &UploadTarget) -> S3Result<Arc<Upload>> {
        let mut table = lock(&self.table);
        let entry = table.open_uploads.get_mut(id).filter(|entry| entry.upload.target == *target);
        let entry = entry.ok_or_else(no_such_upload)?;
        entry.last_request_at = Instant::now();
        Ok(Arc::clone(&entry.upload))
    }

    /// Counts one more part of the multipart upload `id` against the gateway's limit on the parts
    /// of all unfinished uploads. A part that is sent again counts again. Fails with `SlowDown` if
    /// the limit is reached.
    pub(crate) fn reserve_part_slot(&self, id: &str) -> S3Result<()> {
        let mut table = lock(&self.table);
        let entry = table.open_uploads.get_mut(id).ok_or_else(no_such_upload)?;
        entry.reserved_part_slots.try_grow_by_one().then_some(()).ok_or_else(too_many_uploads_error)
    }

    /// Removes a multipart upload from the table. If the upload was completed, remembers `outcome`
    /// for a retried request.
    pub(crate) fn remove_and_remember_result(
        &self,
        id: &str,
        outcome: Option<(UploadTarget, CompletedUpload)>,
    ) {
        let mut table = lock(&self.table);
        table.open_uploads.remove(id);
        if table.recently_completed_by_id[0].len() >= REMEMBERED_COMPLETED_UPLOADS_MAX / 2 {
            table.recently_completed_by_id[1] =
                std::mem::take(&mut table.recently_completed_by_id[0]);
        }
        table.recently_completed_by_id[0].extend(outcome.map(|outcome| (id.to_owned(), outcome)));
    }

    pub(crate) fn find_completed_upload(
        &self,
        id: &str,
        target: &UploadTarget,
    ) -> Option<CompletedUpload> {
        let table = lock(&self.table);
        let (of, outcome) = table.recently_completed_by_id.iter().find_map(|some| some.get(id))?;
        (of == target).then(|| outcome.clone())
    }

    /// Returns the first page of this gateway's uploads that match `request`, ordered by key and
    /// then by id.
    pub(crate) fn list(&self, request: &UploadPageRequest) -> Vec<ListedUpload> {
        let table = lock(&self.table);
        let all =
            table.open_uploads.iter().map(|(id, entry)| (&entry.upload.target, id, &entry.upload));
        let mut found: Vec<_> =
            all.filter(|(target, id, _)| request.should_list_upload(target, id)).collect();
        found.sort_unstable_by_key(|(target, id, _)| (&target.key, *id));
        let first = found.into_iter().take(UPLOADS_PER_PAGE_MAX);
        first
            .map(|(t, id, u)| ListedUpload {
                key: t.key.clone(),
                id: id.clone(),
                begun: u.initiated_at,
            })
            .collect()
    }

    /// Whether some upload has a request in progress, or has had one recently.
    pub(crate) fn is_any_active(&self) -> bool {
        let mut table = lock(&self.table);
        let mut is_any_active = false;
        for entry in table.open_uploads.values_mut() {
            // Each request in progress holds a reference. Its upload is idle only from its end.
            if Arc::strong_count(&entry.upload) > 1 {
                entry.last_request_at = Instant::now();
            }
            is_any_active |= entry.last_request_at.elapsed() < ACTIVE_UPLOAD_IDLE_TIME_MAX;
        }
        is_any_active
    }

    /// Aborts the uploads that have been idle for too long. Returns the id of each remaining
    /// upload, with the caller who began that upload.
    pub(crate) fn abort_idle_and_list_remaining(&self) -> Vec<(String, Caller)> {
        let open_uploads = &mut lock(&self.table).open_uploads;
        open_uploads.retain(|_, entry| entry.last_request_at.elapsed() < UPLOAD_IDLE_TIMEOUT);
        open_uploads.iter().map(|(id, entry)| (id.clone(), entry.upload.caller.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_writers_get_the_same_bytes() {
        let (mut allocator, mut given) =
            (PartLocationAllocator::default(), Vec::<(PartLocation, u64)>::new());
        for n in 0..400u64 {
            let (number, length) = ((n * 7 % 23 + 1) as u16, n * 13 % 11 + 1);
            let place = allocator.assign_file_and_offset(number, length, (n > 2).then_some(8));
            for (other, size) in given.iter().filter(|(other, _)| {
                other.is_in_misplaced_parts_file == place.is_in_misplaced_parts_file
            }) {
                assert!(
                    place.file_offset + length <= other.file_offset
                        || other.file_offset + size <= place.file_offset,
                    "{n}"
                );
            }
            given.push((place, length));
        }
        assert_eq!(given.iter().filter(|(place, _)| !place.is_in_misplaced_parts_file).count(), 23);
    }
}
