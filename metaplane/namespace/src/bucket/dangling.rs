//! S3 requests whose reply was lost, and that S3 may still execute (PROTOCOL R32, R33). They are
//! called *dangling*.
//!
//! If a lookup doesn't find the effect of such a request, the leader gives up on it. But S3 may
//! still execute the request until its signature expires. The request's precondition usually
//! protects later objects, but a precondition can become true again: a key is absent again after a
//! delete, and equal content has an equal etag. So while a key has dangling requests:
//!
//! No delete begins if a dangling request has If-None-Match, because that request would bring the
//! deleted file back.
//!
//! No upload begins that would produce the etag in a dangling If-Match, because the dangling
//! request would then delete or overwrite the new object. The upload uses another [`UploadPartMode`]
//! instead: a multipart upload has another etag than a PUT of the same bytes (R79). If neither form
//! is safe, the upload waits. If the etag can't be known in advance, and no clean byte is at risk,
//! the upload begins. If it then gets that very etag, the file stays dirty until the dangling
//! request has expired.
//!
//! All other requests proceed. After the expiry, the key gets a final check
//! ([`S3ObjectMutation::FinalCheck`]). An object that a dangling request has created is overwritten or
//! deleted like any other object of this cluster. A key with [`DANGLING_S3_REQUESTS_PER_KEY_MAX`]
//! dangling requests starts no further request.

use crate::StateReader;
use crate::bucket::key_state::{ExpectedObject, S3KeyState, S3ObjectMutation};
use crate::limits::DANGLING_S3_REQUESTS_PER_KEY_MAX;
use crate::state::counters::StateCounter;
use crate::state::inode::Inode;
use crate::state::tables::{CommandContext, S3_KEY_STATE_TABLE, corrupt, successor_key};
use ebb_dataplane_protocol::{BackingObject, InodeId, LayoutVersion, STRIPE_BYTES, codec};
use ebb_metaplane_protocol::flush::LateS3Object;
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// S3 requests for one key whose replies were lost, and that have the same precondition. S3 may
/// still execute them while `precondition` holds.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DanglingS3Requests {
    precondition: ExpectedObject,
    /// Size in bytes of the object whose etag is in `precondition`, if known.
    if_match_object_bytes: Option<u64>,
    /// The nonce of each request, and the change that the request would make in S3.
    mutations_by_request_nonce: Vec<(u128, S3ObjectMutation)>,
    /// The time when the last of the requests' signatures expires. After that, S3 executes none of
    /// them.
    signatures_expire_at: UnixNanos,
}

/// An upload to S3 that is about to begin, as needed to check it against earlier requests that S3
/// may still execute.
pub(crate) struct PlannedUpload<'a> {
    pub(crate) mutation: &'a S3ObjectMutation,
    pub(crate) object_bytes: u64,
    /// If the upload is a server-side copy: the etag of the source object, which the new object
    /// will have, too.
    pub(crate) copy_source_etag: Option<&'a str>,
    /// The inode and the etag of the existing object at the same key, if the upload includes clean
    /// bytes from that object.
    pub(crate) backing_object_inode_and_etag: Option<(InodeId, &'a str)>,
}

/// How an object is sent to S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadPartMode {
    /// The upload method that suits the object's size.
    Usual,
    /// As a multipart upload, even if the object has only one part.
    Parts,
}

/// This bit of `meta_version` in a [`S3ObjectMutation::Store`] is set if the object is sent as a multipart
/// upload.
const META_VERSION_MULTIPART_FLAG: u64 = 1 << 63;

impl S3ObjectMutation {
    /// Records in an upload's description whether it is a multipart upload. That matters because
    /// the same bytes get another etag in a multipart upload than in a PUT.
    pub(crate) fn with_upload_part_mode(mut self, part_mode: UploadPartMode) -> Self {
        if let (Self::Store { meta_version, .. }, UploadPartMode::Parts) = (&mut self, part_mode) {
            *meta_version |= META_VERSION_MULTIPART_FLAG;
        }
        self
    }
}

/// Whether an etag is that of a multipart upload.
fn is_multipart_etag(etag: &str) -> bool {
    etag.contains('-')
}

impl DanglingS3Requests {
    /// Whether one of these lost requests could overwrite or delete the object that the planned
    /// upload `store` would create.
    fn could_overwrite_upload(
        &self,
        upload: &PlannedUpload<'_>,
        part_mode: UploadPartMode,
    ) -> bool {
        let ExpectedObject::Etag(etag) = &self.precondition else { return false };
        // If every lost request uploads the same bytes and attributes by the same method as the
        // planned upload, executing it late changes nothing.
        let same = upload.mutation.clone().with_upload_part_mode(part_mode);
        if self.mutations_by_request_nonce.iter().all(|(_, what)| *what == same) {
            return false;
        }
        if let Some(known) = upload.copy_source_etag {
            return known == etag;
        }
        let in_parts = part_mode == UploadPartMode::Parts || upload.object_bytes > STRIPE_BYTES;
        if in_parts != is_multipart_etag(etag)
            || self.if_match_object_bytes.is_some_and(|l| l != upload.object_bytes)
        {
            return false;
        }
        if upload.object_bytes == 0 {
            return true;
        }
        let Some((inode, base)) = upload.backing_object_inode_and_etag else { return false };
        // Overwriting the very object that the lost requests expect is safe if they are all uploads
        // of this file. They were built from that same object, so they contain all its clean bytes.
        let own = |what: &S3ObjectMutation| matches!(what, S3ObjectMutation::Store { inode: i, .. } if *i == inode);
        !(base == etag && self.mutations_by_request_nonce.iter().all(|(_, what)| own(what)))
    }
}

impl S3KeyState {
    /// Remembers a request that the leader has given up on, but that S3 may still execute before
    /// `until`. The request's precondition was the key's current `expected_object`.
    pub(crate) fn add_dangling_s3_request(
        &mut self,
        nonce: u128,
        what: S3ObjectMutation,
        if_match_object_bytes: Option<u64>,
        signatures_expire_at: UnixNanos,
    ) {
        let known =
            self.dangling_s3_requests.iter_mut().find(|d| d.precondition == self.expected_object);
        match known {
            Some(d) => {
                d.if_match_object_bytes = d.if_match_object_bytes.or(if_match_object_bytes);
                d.signatures_expire_at = d.signatures_expire_at.max(signatures_expire_at);
                d.mutations_by_request_nonce.push((nonce, what));
            }
            None => self.dangling_s3_requests.push(DanglingS3Requests {
                precondition: self.expected_object.clone(),
                if_match_object_bytes,
                mutations_by_request_nonce: vec![(nonce, what)],
                signatures_expire_at,
            }),
        }
    }

    /// Forgets the lost requests whose signatures have expired, which S3 can no longer execute.
    pub(crate) fn drop_expired_dangling_requests(&mut self, now: UnixNanos) {
        self.dangling_s3_requests.retain(|d| d.signatures_expire_at > now);
    }

    /// Removes the lost request with this nonce, because its object was found in S3, and returns
    /// the change that the request made.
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

    /// Whether a lost request for this key has expired. The key then needs a final check, to see if
    /// S3 executed the request.
    pub(crate) fn has_expired_dangling_request(&self, now: UnixNanos) -> bool {
        self.dangling_s3_requests.iter().any(|d| d.signatures_expire_at <= now)
    }

    /// The time when the last lost request for this key expires; `None` if there is no such
    /// request.
    pub(crate) fn dangling_requests_expire_at(&self) -> Option<UnixNanos> {
        self.dangling_s3_requests.iter().map(|d| d.signatures_expire_at).max()
    }

    /// Whether the key has the maximum number of lost requests. Expired requests count until the
    /// key's final check, because S3 may have executed them.
    fn has_max_dangling_requests(&self) -> bool {
        self.dangling_s3_requests.iter().map(|d| d.mutations_by_request_nonce.len()).sum::<usize>()
            >= DANGLING_S3_REQUESTS_PER_KEY_MAX
    }

    /// Chooses an upload method whose object no lost request can overwrite. `None`: no method is
    /// safe, and the upload must wait.
    pub(crate) fn choose_safe_upload_part_mode(
        &self,
        upload: &PlannedUpload<'_>,
    ) -> Option<UploadPartMode> {
        let forms: &[UploadPartMode] = match upload.copy_source_etag {
            // A copy uses the upload method of its source, and so keeps the etag. Readers then see
            // no change, however late S3 executes the copy.
            Some(known) if is_multipart_etag(known) => &[UploadPartMode::Parts],
            Some(_) => &[UploadPartMode::Usual],
            None if (1..=STRIPE_BYTES).contains(&upload.object_bytes) => {
                &[UploadPartMode::Usual, UploadPartMode::Parts]
            }
            // There is no choice here: all empty objects have the same etag, and files longer than
            // a stripe are always multipart uploads.
            None => &[UploadPartMode::Usual],
        };
        let is_hit = |part_mode| {
            self.dangling_s3_requests.iter().any(|d| d.could_overwrite_upload(upload, part_mode))
        };
        forms
            .iter()
            .copied()
            .filter(|_| !self.has_max_dangling_requests())
            .find(|part_mode| !is_hit(*part_mode))
    }

    /// Whether deleting the key's object must wait: a lost If-None-Match upload could recreate the
    /// object, or the key has too many lost requests.
    pub(crate) fn must_delay_delete(&self) -> bool {
        self.has_max_dangling_requests()
            || self.dangling_s3_requests.iter().any(|d| d.precondition == ExpectedObject::Absent)
    }

    /// Whether a lost request may still overwrite or delete the object that the upload `store` has
    /// created, because the request's If-Match names an older object with the same etag.
    pub(crate) fn can_dangling_request_overwrite(
        &self,
        upload: &S3ObjectMutation,
        etag: &str,
    ) -> bool {
        self.dangling_s3_requests.iter().any(|d| {
            matches!(&d.precondition, ExpectedObject::Etag(e) if e == etag)
                && d.mutations_by_request_nonce.iter().any(|(_, what)| what != upload)
        })
    }
}

impl StateReader<'_> {
    /// Returns up to `limit` S3 keys with lost requests that S3 may still execute, each with the
    /// time when its last request expires. Used for the cluster's status.
    pub fn s3_keys_with_dangling_requests(
        &self,
        limit: usize,
    ) -> FsResult<Vec<(String, UnixNanos)>> {
        self.keys_with_dangling_requests_where(limit, |_| true)
    }

    /// The keys of [`Self::s3_keys_with_dangling_requests`] whose delete has to wait until the requests have
    /// expired.
    pub fn s3_keys_with_delayed_delete(&self, limit: usize) -> FsResult<Vec<(String, UnixNanos)>> {
        match self.counter(StateCounter::PendingKeys)? {
            0 => Ok(Vec::new()),
            _ => self.keys_with_dangling_requests_where(limit, |state| {
                state.needs_delete && state.must_delay_delete()
            }),
        }
    }

    fn keys_with_dangling_requests_where(
        &self,
        limit: usize,
        is_wanted: impl Fn(&S3KeyState) -> bool,
    ) -> FsResult<Vec<(String, UnixNanos)>> {
        let mut found = Vec::new();
        let mut from = vec![S3_KEY_STATE_TABLE];
        while found.len() < limit {
            let page = self.scan_prefix(&[S3_KEY_STATE_TABLE], Some(&from), 1000);
            let Some((last, _)) = page.last() else { break };
            from = successor_key(last);
            for (k, v) in page {
                let state: S3KeyState = codec::decode(&v).map_err(|_| corrupt("key state"))?;
                let Some(until) = state.dangling_requests_expire_at().filter(|_| is_wanted(&state))
                else {
                    continue;
                };
                let key = String::from_utf8(k[1..].to_vec()).map_err(|_| corrupt("key"))?;
                found.push((key, until));
            }
        }
        found.truncate(limit);
        Ok(found)
    }

    /// Whether `nonce` belongs to a request for this S3 key that the leader has given up on. An
    /// object with that nonce shows that S3 executed the request late.
    pub fn is_dangling_s3_request(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let state = self.s3_key_state(s3_key)?;
        Ok(state.is_some_and(|k| {
            k.dangling_s3_requests
                .iter()
                .any(|d| d.mutations_by_request_nonce.iter().any(|(n, _)| *n == nonce))
        }))
    }
}

impl CommandContext<'_> {
    /// Records an object that one of our lost requests has created late, so that the next request
    /// for the key expects that object's etag.
    ///
    /// If the object has replaced the backing object of its own file, it becomes the new backing
    /// object. That is safe, because it was built from the old one, and the data that was dirty
    /// then is still dirty on the data nodes. The file doesn't become clean.
    pub(crate) fn record_late_s3_object(
        &mut self,
        s3_key: &str,
        found: &LateS3Object,
    ) -> FsResult<()> {
        let mut state = self.reader().stored_or_derived_s3_key_state(s3_key)?;
        let what = state.take_dangling_s3_request(found.request_nonce);
        state.expected_object = ExpectedObject::Etag(found.etag.clone());
        self.save_s3_key_state(s3_key, &state)?;
        let Some(S3ObjectMutation::Store { inode, .. }) = what else { return Ok(()) };
        if self.reader().inode_backed_by_s3_key(s3_key)? != Some(inode) {
            return Ok(());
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
        // The objects of the file's hard links needn't be copied again: together with the dirty
        // data, they still give the same content.
        self.save_inode(n)?;
        self.save_s3_key_state(s3_key, &state)
    }
}

/// Returns the inode's id and the etag of its backing object, if that object is at the key `target`
/// and has bytes that the file still uses.
pub(crate) fn backing_object_in_use_at_key<'a>(
    n: &'a Inode,
    target: &str,
) -> Option<(InodeId, &'a str)> {
    let b = n.layout.backing_object.as_ref().filter(|b| b.key == target && b.valid_bytes() > 0)?;
    Some((n.id, b.etag.as_str()))
}
