//! *Dangling* S3 requests: requests that got no reply and that the leader has given up on, but that
//! S3 may still execute (PROTOCOL R32, R33).
//!
//! After a lost reply, the leader looks the key up. If it doesn't find the request's effect, it
//! gives the request up. But S3 may still execute the request until its signature expires. The
//! request's precondition usually protects later objects, but a precondition can become true again:
//! a key is absent again after a delete, and equal content has an equal etag. So while a key has
//! dangling requests:
//!
//! - No delete begins if a dangling request has If-None-Match, because that request would bring the
//!   deleted file back.
//! - No upload begins that would produce the etag named in a dangling If-Match, because the
//!   dangling request would then delete or overwrite the new object. The upload uses another
//!   [`MultipartUploadPolicy`] instead: a multipart upload has another etag than a PUT of the same
//!   bytes (R79). If neither mode is safe, the upload waits.
//! - As an exception, the upload begins if its etag can't be known in advance, and no clean byte is
//!   at risk. If the object then gets that very etag, the file stays dirty until the dangling
//!   request has expired.
//! - All other requests proceed, until the key has [`DANGLING_S3_REQUESTS_PER_KEY_MAX`] dangling
//!   requests. Then no further request starts.
//!
//! Once the signatures have expired, the leader looks the key up a last time
//! ([`S3ObjectMutation::FinalCheck`]). An object that a dangling request has created is overwritten
//! or deleted like any other object of this cluster.

use crate::StateReader;
use crate::bucket::key_state::{ExpectedObject, S3KeyState, S3ObjectMutation};
use crate::limits::DANGLING_S3_REQUESTS_PER_KEY_MAX;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use crate::state::tables::*;
use ebb_dataplane_protocol::{BackingObject, BucketId, InodeId, LayoutVersion, STRIPE_BYTES};
use ebb_metaplane_protocol::flush::LateWrittenS3Object;
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// A group of S3 requests that got no reply and were given up, but that S3 may still execute. All
/// are for the same S3 key, and have the same If-Match or If-None-Match precondition. They can take
/// effect only while the key's object satisfies that precondition.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DanglingS3Requests {
    shared_precondition: ExpectedObject,
    /// The size in bytes of the S3 object whose etag `shared_precondition` requires (If-Match).
    /// `None` if the size is unknown, or no etag is required. An object of another size can't have
    /// the same etag.
    expected_object_size_bytes: Option<u64>,
    /// One entry per S3 request that was given up: the random number that identifies the request,
    /// and the change that S3 would make by executing it.
    mutations_by_request_nonce: Vec<(u128, S3ObjectMutation)>,
    /// The latest expiry time among the signatures of the S3 requests in
    /// `mutations_by_request_nonce`. These requests got no reply, and S3 may still execute them
    /// until this time.
    signatures_expire_at: UnixNanos,
}

/// Describes an upload to S3 that is about to begin. It has the facts needed to decide whether an
/// earlier request for the same key, which S3 may still execute late, could overwrite the new
/// object.
pub(crate) struct PlannedUpload<'a> {
    pub(crate) mutation: &'a S3ObjectMutation,
    pub(crate) object_bytes: u64,
    /// If the upload is a server-side copy: the etag of the source object, which the new object
    /// will have, too.
    pub(crate) copy_source_etag: Option<&'a str>,
    /// Set if the upload will overwrite the file's own S3 object, and takes the file's unmodified
    /// bytes from that object. Holds (the file's inode, the etag of the object to be overwritten).
    pub(crate) overwritten_backing_inode_and_etag: Option<(InodeId, &'a str)>,
}

/// How an object is sent to S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MultipartUploadPolicy {
    /// The default upload method: a single PUT for an object of up to 16 MiB, and a multipart
    /// upload for a larger object.
    Usual,
    /// A multipart upload, even if the object is small enough for a single PUT. The object then
    /// gets another etag than a PUT of the same bytes would give it. So it can't match the If-Match
    /// of an earlier, timed-out request that S3 may still execute.
    Parts,
}

/// The record of an upload ([`S3ObjectMutation::Store`]) has the version of the file's attributes
/// in its field `meta_version`. This spare bit of that field is set if a multipart upload is
/// forced. A PUT and a multipart upload of the same bytes give different etags, so their records
/// must not compare equal.
const FORCED_MULTIPART_FLAG: u64 = 1 << 63;

impl S3ObjectMutation {
    /// If `self` is an upload, and `multipart_policy` forces a multipart upload, marks `self` as
    /// multipart. The mark is a spare bit in the upload's attribute version, `meta_version`.
    ///
    /// The same bytes get another etag in a multipart upload than in a PUT. With the mark, `==`
    /// doesn't mistake one of these uploads for a harmless repetition of the other.
    pub(crate) fn with_multipart_policy(mut self, multipart_policy: MultipartUploadPolicy) -> Self {
        if let (Self::Store { meta_version, .. }, MultipartUploadPolicy::Parts) =
            (&mut self, multipart_policy)
        {
            *meta_version |= FORCED_MULTIPART_FLAG;
        }
        self
    }
}

/// Whether an etag is that of a multipart upload.
fn is_multipart_etag(etag: &str) -> bool {
    etag.contains('-')
}

/// Whether an etag is a version that its store never gives to another object (R234).
fn is_unique_version(etag: &str) -> bool {
    etag.starts_with(ebb_dataplane_protocol::grant::UNIQUE_VERSION_ETAG_PREFIX)
}

impl DanglingS3Requests {
    /// Whether `upload` must be avoided because one of the S3 requests in `self` could later
    /// overwrite or delete the object that it would create. These requests got no reply, but S3 may
    /// still execute them. They can do harm if the new object could get the etag that their
    /// If-Match names.
    ///
    /// If the new etag can't be known in advance, the result is `true` only if the file's
    /// unmodified bytes would be at risk.
    fn could_overwrite_upload(
        &self,
        upload: &PlannedUpload<'_>,
        multipart_policy: MultipartUploadPolicy,
    ) -> bool {
        let ExpectedObject::Etag(etag) = &self.shared_precondition else { return false };
        if is_unique_version(etag) {
            return false;
        }
        // If each given-up request would upload the same bytes and attributes as the new upload, by
        // the same method, then it does no harm if S3 executes such a request late.
        let same = upload.mutation.clone().with_multipart_policy(multipart_policy);
        if self.mutations_by_request_nonce.iter().all(|(_, mutation)| *mutation == same) {
            return false;
        }
        if let Some(known) = upload.copy_source_etag {
            return known == etag;
        }
        let in_parts =
            multipart_policy == MultipartUploadPolicy::Parts || upload.object_bytes > STRIPE_BYTES;
        if in_parts != is_multipart_etag(etag)
            || self.expected_object_size_bytes.is_some_and(|l| l != upload.object_bytes)
        {
            return false;
        }
        if upload.object_bytes == 0 {
            return true;
        }
        let Some((inode, backing_etag)) = upload.overwritten_backing_inode_and_etag else {
            return false;
        };
        // The old, unanswered requests could overwrite the new object. That loses no data if both
        // of these conditions hold:
        // - The new upload takes its unmodified bytes from the object that the old requests name in
        //   If-Match.
        // - All old requests are uploads of the same file, and so took their unmodified bytes from
        //   that same object.
        //
        // Then, whichever upload S3 executes last, the result has all of the file's unmodified
        // bytes.
        let own = |mutation: &S3ObjectMutation| matches!(mutation, S3ObjectMutation::Store { inode: i, .. } if *i == inode);
        !(backing_etag == etag
            && self.mutations_by_request_nonce.iter().all(|(_, mutation)| own(mutation)))
    }
}

impl S3KeyState {
    /// Remembers an S3 request that got no reply, and that S3 may still execute until
    /// `signatures_expire_at`.
    ///
    /// The request was sent with `self.expected_s3_object` as its If-Match or If-None-Match
    /// precondition, and this function reads the precondition from there. So call it before
    /// changing that field.
    pub(crate) fn add_dangling_s3_request(
        &mut self,
        nonce: u128,
        mutation: S3ObjectMutation,
        expected_object_size_bytes: Option<u64>,
        signatures_expire_at: UnixNanos,
    ) {
        let known = self
            .dangling_s3_requests
            .iter_mut()
            .find(|d| d.shared_precondition == self.expected_s3_object);
        match known {
            Some(d) => {
                d.expected_object_size_bytes =
                    d.expected_object_size_bytes.or(expected_object_size_bytes);
                d.signatures_expire_at = d.signatures_expire_at.max(signatures_expire_at);
                d.mutations_by_request_nonce.push((nonce, mutation));
            }
            None => self.dangling_s3_requests.push(DanglingS3Requests {
                shared_precondition: self.expected_s3_object.clone(),
                expected_object_size_bytes,
                mutations_by_request_nonce: vec![(nonce, mutation)],
                signatures_expire_at,
            }),
        }
    }

    /// Forgets this key's given-up S3 requests whose signatures have expired. S3 can no longer
    /// execute such a request.
    pub(crate) fn drop_expired_dangling_requests(&mut self, now: UnixNanos) {
        self.dangling_s3_requests.retain(|d| d.signatures_expire_at > now);
    }

    /// Removes a request from this key's list of S3 requests that never got a reply, and returns
    /// the change that the request made. `nonce` is the request's random id, which an upload puts
    /// into its object's metadata. Call this when an object with that id was found, which proves
    /// that S3 executed the request after all.
    fn take_dangling_s3_request(&mut self, nonce: u128) -> Option<S3ObjectMutation> {
        let mut found = None;
        for d in &mut self.dangling_s3_requests {
            if let Some(i) = d.mutations_by_request_nonce.iter().position(|(n, _)| *n == nonce) {
                found = Some(d.mutations_by_request_nonce.swap_remove(i).1);
            }
        }
        self.dangling_s3_requests.retain(|d| !d.mutations_by_request_nonce.is_empty());
        found
    }

    /// Whether the signature of a given-up S3 request for this key has expired. The leader must
    /// then look the key up one last time, to see if S3 executed the request late.
    pub(crate) fn has_expired_dangling_request(&self, now: UnixNanos) -> bool {
        self.dangling_s3_requests.iter().any(|d| d.signatures_expire_at <= now)
    }

    /// Returns the time until which S3 may still execute one of this key's requests that never got
    /// a reply. S3 can execute a request until the request's signature expires. Returns `None` if
    /// the key has no such request.
    pub(crate) fn dangling_requests_expire_at(&self) -> Option<UnixNanos> {
        self.dangling_s3_requests.iter().map(|d| d.signatures_expire_at).max()
    }

    /// Whether this S3 key has the maximum number of requests that never got a reply, and whose
    /// effect is unknown. A request still counts after its signature has expired, because S3 may
    /// have executed it before. It stops counting when the leader has checked which object is at
    /// the key.
    fn has_max_dangling_requests(&self) -> bool {
        self.dangling_s3_requests.iter().map(|d| d.mutations_by_request_nonce.len()).sum::<usize>()
            >= DANGLING_S3_REQUESTS_PER_KEY_MAX
    }

    /// Chooses between a single PUT and a multipart upload, which give the same bytes different
    /// etags. Returns `None` if the upload must wait, because neither choice is safe or the key has
    /// too many dangling requests.
    ///
    /// The danger comes from dangling requests: earlier requests for this key that never got a
    /// reply, and that S3 may still execute. If the new object got the etag in such a request's
    /// If-Match, that request could overwrite the new object.
    pub(crate) fn choose_etag_safe_multipart_policy(
        &self,
        upload: &PlannedUpload<'_>,
    ) -> Option<MultipartUploadPolicy> {
        let policies: &[MultipartUploadPolicy] = match upload.copy_source_etag {
            // A server-side copy must get the same etag as its source, so it is multipart exactly
            // if the source was. Readers name the etag in their GETs. With an unchanged etag their
            // GETs keep working, however late S3 executes the copy.
            Some(known) if is_multipart_etag(known) => &[MultipartUploadPolicy::Parts],
            Some(_) => &[MultipartUploadPolicy::Usual],
            None if (1..=STRIPE_BYTES).contains(&upload.object_bytes) => {
                &[MultipartUploadPolicy::Usual, MultipartUploadPolicy::Parts]
            }
            // There is no choice here that could keep the new etag from matching an old request's
            // If-Match. All empty objects have the same etag, and objects above 16 MiB are always
            // multipart uploads.
            None => &[MultipartUploadPolicy::Usual],
        };
        let could_be_overwritten = |multipart_policy| {
            self.dangling_s3_requests
                .iter()
                .any(|d| d.could_overwrite_upload(upload, multipart_policy))
        };
        policies
            .iter()
            .copied()
            .filter(|_| !self.has_max_dangling_requests())
            .find(|multipart_policy| !could_be_overwritten(*multipart_policy))
    }

    /// Whether the delete of the key's object must wait because of dangling requests, which were
    /// given up but may still be executed by S3. A dangling upload with If-None-Match could
    /// recreate the deleted object. The delete also waits if the key has too many dangling
    /// requests.
    pub(crate) fn do_dangling_requests_block_delete(&self) -> bool {
        self.has_max_dangling_requests()
            || self
                .dangling_s3_requests
                .iter()
                .any(|d| d.shared_precondition == ExpectedObject::Absent)
    }

    /// Whether an earlier S3 request could still overwrite or delete the object that `upload` has
    /// just created with `etag`. That needs a request that never got a reply, so that S3 may still
    /// execute it. The request must differ from `upload`, and its If-Match must name this same
    /// etag.
    pub(crate) fn can_dangling_request_undo_upload(
        &self,
        upload: &S3ObjectMutation,
        etag: &str,
    ) -> bool {
        self.dangling_s3_requests.iter().any(|d| {
            matches!(&d.shared_precondition, ExpectedObject::Etag(e) if e == etag)
                && d.mutations_by_request_nonce.iter().any(|(_, mutation)| mutation != upload)
        })
    }
}

/// A file's backing object that a request of this cluster may have replaced already: its key has a
/// request that is in flight or dangling.
#[derive(Clone, Debug)]
pub struct UnsettledBackingObject {
    /// The object's S3 key.
    pub s3_key: String,
    /// The etag that the file's layout names.
    pub etag: String,
    /// The nonce of the key's request in flight, if there is one.
    pub in_flight_nonce: Option<u128>,
    /// The size of the object that this request uploads, or 0 if there is no such upload.
    pub in_flight_bytes: u64,
}

impl StateReader<'_> {
    /// Returns the file's backing object, if a request of this cluster may have replaced it.
    pub fn unsettled_backing_object(
        &self,
        inode: InodeId,
    ) -> FsResult<Option<UnsettledBackingObject>> {
        let Some(backing) = self.inode(inode)?.layout.backing_object.clone() else {
            return Ok(None);
        };
        let Some(state) = self.stored_s3_key_state(&backing.key)? else { return Ok(None) };
        let in_flight = state.in_flight_request.as_ref();
        if !state.may_have_running_request()
            || self.inode_backed_by_s3_key(&backing.key)? != Some(inode)
        {
            return Ok(None);
        }
        Ok(Some(UnsettledBackingObject {
            s3_key: backing.key,
            etag: backing.etag,
            in_flight_nonce: in_flight.map(|request| request.request_nonce),
            in_flight_bytes: match in_flight.map(|request| &request.mutation) {
                Some(S3ObjectMutation::Store { length, .. }) => *length,
                _ => 0,
            },
        }))
    }

    /// Returns up to `limit` S3 keys with dangling requests, which were given up without a reply
    /// but which S3 may still execute. Each key comes with the time when the last of these
    /// requests' signatures expires. Used for the cluster's status.
    pub fn s3_keys_with_dangling_requests(
        &self,
        limit: usize,
    ) -> FsResult<Vec<(String, UnixNanos)>> {
        self.keys_with_dangling_requests_where(limit, |_, _| true)
    }

    /// Returns up to `limit` keys of a bucket whose object can't be deleted yet. The reason is an
    /// earlier request for the key that never got a reply, and that S3 may still execute. Each key
    /// comes with the time after which S3 can no longer do so.
    pub fn s3_keys_with_delayed_delete(
        &self,
        bucket: BucketId,
        limit: usize,
    ) -> FsResult<Vec<(String, UnixNanos)>> {
        match self.counter(StateCounter::PendingKeys)? {
            0 => Ok(Vec::new()),
            _ => self.keys_with_dangling_requests_where(limit, |key, state| {
                BucketId::of_key(key) == bucket
                    && state.needs_delete
                    && state.do_dangling_requests_block_delete()
            }),
        }
    }

    fn keys_with_dangling_requests_where(
        &self,
        limit: usize,
        is_wanted: impl Fn(&str, &S3KeyState) -> bool,
    ) -> FsResult<Vec<(String, UnixNanos)>> {
        let mut found = Vec::new();
        let mut pages = self.scan_pages(&[S3_KEY_STATE_TABLE], None, 1000);
        while found.len() < limit
            && let Some(page) = pages.next()
        {
            for (k, v) in page {
                let state = S3KeyState::decode(&v)?;
                let Some(until) = state.dangling_requests_expire_at() else { continue };
                let key = s3_key_of_record(&k)?;
                if is_wanted(&key, &state) {
                    found.push((key, until));
                }
            }
        }
        found.truncate(limit);
        Ok(found)
    }

    /// Whether `nonce` belongs to a request for this S3 key that the leader has given up on. An
    /// object with that nonce shows that S3 executed the request late.
    pub fn is_dangling_s3_request(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let state = self.stored_s3_key_state(s3_key)?;
        Ok(state.is_some_and(|k| {
            k.dangling_s3_requests
                .iter()
                .any(|d| d.mutations_by_request_nonce.iter().any(|(n, _)| *n == nonce))
        }))
    }
}

impl CommandContext<'_> {
    /// Records an object that was created by one of this cluster's own uploads, after the cluster
    /// had stopped waiting for S3's reply. The next request for the key then expects the new
    /// object's etag.
    ///
    /// The new object may have overwritten the object that held the same file's unmodified bytes.
    /// The file then reads these bytes from the new object. That is safe: the upload had copied
    /// them from the old object. The data that was dirty at that time is still dirty on the data
    /// nodes, and the file doesn't become clean.
    pub(crate) fn record_late_uploaded_s3_object(
        &mut self,
        s3_key: &str,
        found: &LateWrittenS3Object,
    ) -> FsResult<()> {
        let mut state = self.reader().stored_or_derived_s3_key_state(s3_key)?;
        let mutation = state.take_dangling_s3_request(found.request_nonce);
        state.expected_s3_object = ExpectedObject::Etag(found.etag.clone());
        self.save_s3_key_state(s3_key, &state)?;
        let Some(S3ObjectMutation::Store { inode, .. }) = mutation else { return Ok(()) };
        if self.reader().inode_backed_by_s3_key(s3_key)? != Some(inode) {
            return self.adopt_upload_of_abandoned_file(inode, s3_key, &found.etag, found.size);
        }
        let Some(mut n) = self.reader().find_inode(inode)? else { return Ok(()) };
        let Some(b) = n.layout.backing_object.clone().filter(|b| b.key == s3_key) else {
            return Ok(());
        };
        n.layout.version = LayoutVersion(n.layout.version.0 + 1);
        n.layout.backing_object = Some(BackingObject {
            key: b.key.clone(),
            etag: found.etag.clone(),
            length: found.size,
            truncated_to_bytes: b.valid_bytes().min(found.size),
        });
        // The file now reads its unmodified bytes from the late upload's object. Each hard link of
        // the file has its own S3 copy of the previous object, and these copies needn't be made
        // again. The two objects differ only in ranges that are still dirty.
        self.save_inode(n)?;
        self.save_s3_key_state(s3_key, &state)
    }
}

/// Tells whether an upload to the S3 key `target` would overwrite the object that holds the file's
/// unmodified bytes. If so, returns the file's inode id and that object's etag. Returns `None` if
/// the file's object is at another key, or if none of its bytes are valid any more.
pub(crate) fn backing_object_overwritten_at_key<'a>(
    n: &'a Inode,
    target: &str,
) -> Option<(InodeId, &'a str)> {
    let b = n.layout.backing_object.as_ref().filter(|b| b.key == target && b.valid_bytes() > 0)?;
    Some((n.id, b.etag.as_str()))
}
