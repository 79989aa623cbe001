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
//! request would then delete or overwrite the new object. The upload uses another [`UploadForm`]
//! instead: a multipart upload has another etag than a PUT of the same bytes (R79). If neither form
//! is safe, the upload waits. If the etag can't be known in advance, and no clean byte is at risk,
//! the upload begins. If it then gets that very etag, the file stays dirty until the dangling
//! request has expired.
//!
//! All other requests proceed. After the expiry, the key gets a final check
//! ([`Mutation::FinalCheck`]). An object that a dangling request has created is overwritten or
//! deleted like any other object of this cluster. A key with [`DANGLING_REQUESTS_PER_KEY_MAX`]
//! dangling requests starts no further request.

use crate::Reader;
use crate::bucket::key_state::{ExpectedObject, KeyState, Mutation};
use crate::limits::DANGLING_REQUESTS_PER_KEY_MAX;
use crate::state::counters::Counter;
use crate::state::inode::Inode;
use crate::state::tables::{Ctx, KEY_STATE_TABLE, after, corrupt};
use ebb_dataplane_protocol::{BackingObject, InodeId, LayoutVersion, STRIPE_BYTES, codec};
use ebb_metaplane_protocol::flush::LateObject;
use ebb_metaplane_protocol::{FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};

/// S3 requests for one key whose replies were lost, and that have the same precondition. S3 may
/// still execute them while `condition` holds.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DanglingRequests {
    condition: ExpectedObject,
    /// Size in bytes of the object whose etag is in `condition`, if known.
    length: Option<u64>,
    /// The nonce of each request, and the change that the request would make in S3.
    requests: Vec<(u128, Mutation)>,
    /// The time when the last of the requests' signatures expires. After that, S3 executes none of
    /// them.
    until: Time,
}

/// An upload to S3 that is about to begin, as needed to check it against earlier requests that S3
/// may still execute.
pub(crate) struct PlannedUpload<'a> {
    pub(crate) what: &'a Mutation,
    pub(crate) length: u64,
    /// If the upload is a server-side copy: the etag of the source object, which the new object
    /// will have, too.
    pub(crate) copied_etag: Option<&'a str>,
    /// The inode and the etag of the existing object at the same key, if the upload includes clean
    /// bytes from that object.
    pub(crate) base: Option<(InodeId, &'a str)>,
}

/// How an object is sent to S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadForm {
    /// The upload method that suits the object's size.
    Usual,
    /// As a multipart upload, even if the object has only one part.
    Parts,
}

/// This bit of `meta_version` in a [`Mutation::Store`] is set if the object is sent as a multipart
/// upload.
const MULTIPART_FLAG: u64 = 1 << 63;

impl Mutation {
    /// Records in an upload's description whether it is a multipart upload. That matters because
    /// the same bytes get another etag in a multipart upload than in a PUT.
    pub(crate) fn with_upload_form(mut self, form: UploadForm) -> Self {
        if let (Self::Store { meta_version, .. }, UploadForm::Parts) = (&mut self, form) {
            *meta_version |= MULTIPART_FLAG;
        }
        self
    }
}

/// Whether an etag is that of a multipart upload.
fn is_multipart_etag(etag: &str) -> bool {
    etag.contains('-')
}

impl DanglingRequests {
    /// Whether one of these lost requests could overwrite or delete the object that the planned
    /// upload `store` would create.
    fn may_overwrite(&self, store: &PlannedUpload<'_>, form: UploadForm) -> bool {
        let ExpectedObject::Etag(etag) = &self.condition else { return false };
        // If every lost request uploads the same bytes and attributes by the same method as the
        // planned upload, executing it late changes nothing.
        let same = store.what.clone().with_upload_form(form);
        if self.requests.iter().all(|(_, what)| *what == same) {
            return false;
        }
        if let Some(known) = store.copied_etag {
            return known == etag;
        }
        let in_parts = form == UploadForm::Parts || store.length > STRIPE_BYTES;
        if in_parts != is_multipart_etag(etag) || self.length.is_some_and(|l| l != store.length) {
            return false;
        }
        if store.length == 0 {
            return true;
        }
        let Some((inode, base)) = store.base else { return false };
        // Overwriting the very object that the lost requests expect is safe if they are all uploads
        // of this file. They were built from that same object, so they contain all its clean bytes.
        let own = |what: &Mutation| matches!(what, Mutation::Store { inode: i, .. } if *i == inode);
        !(base == etag && self.requests.iter().all(|(_, what)| own(what)))
    }
}

impl KeyState {
    /// Remembers a request that the leader has given up on, but that S3 may still execute before
    /// `until`. The request's precondition was the key's current `expected`.
    pub(crate) fn add_dangling_request(
        &mut self,
        nonce: u128,
        what: Mutation,
        length: Option<u64>,
        until: Time,
    ) {
        let known = self.dangling.iter_mut().find(|d| d.condition == self.expected);
        match known {
            Some(d) => {
                d.length = d.length.or(length);
                d.until = d.until.max(until);
                d.requests.push((nonce, what));
            }
            None => self.dangling.push(DanglingRequests {
                condition: self.expected.clone(),
                length,
                requests: vec![(nonce, what)],
                until,
            }),
        }
    }

    /// Forgets the lost requests whose signatures have expired, which S3 can no longer execute.
    pub(crate) fn drop_expired_requests(&mut self, now: Time) {
        self.dangling.retain(|d| d.until > now);
    }

    /// Removes the lost request with this nonce, because its object was found in S3, and returns
    /// the change that the request made.
    fn take_landed_request(&mut self, nonce: u128) -> Option<Mutation> {
        let mut found = None;
        for d in &mut self.dangling {
            if let Some(i) = d.requests.iter().position(|(n, _)| *n == nonce) {
                found = Some(d.requests.swap_remove(i).1);
            }
        }
        self.dangling.retain(|d| !d.requests.is_empty());
        found
    }

    /// Whether a lost request for this key has expired. The key then needs a final check, to see if
    /// S3 executed the request.
    pub(crate) fn has_expired_request(&self, now: Time) -> bool {
        self.dangling.iter().any(|d| d.until <= now)
    }

    /// The time when the last lost request for this key expires; `None` if there is no such
    /// request.
    pub(crate) fn last_request_expires_at(&self) -> Option<Time> {
        self.dangling.iter().map(|d| d.until).max()
    }

    /// Whether the key has the maximum number of lost requests. Expired requests count until the
    /// key's final check, because S3 may have executed them.
    fn has_max_dangling_requests(&self) -> bool {
        self.dangling.iter().map(|d| d.requests.len()).sum::<usize>()
            >= DANGLING_REQUESTS_PER_KEY_MAX
    }

    /// Chooses an upload method whose object no lost request can overwrite. `None`: no method is
    /// safe, and the upload must wait.
    pub(crate) fn safe_upload_form(&self, store: &PlannedUpload<'_>) -> Option<UploadForm> {
        let forms: &[UploadForm] = match store.copied_etag {
            // A copy uses the upload method of its source, and so keeps the etag. Readers then see
            // no change, however late S3 executes the copy.
            Some(known) if is_multipart_etag(known) => &[UploadForm::Parts],
            Some(_) => &[UploadForm::Usual],
            None if (1..=STRIPE_BYTES).contains(&store.length) => {
                &[UploadForm::Usual, UploadForm::Parts]
            }
            // There is no choice here: all empty objects have the same etag, and files longer than
            // a stripe are always multipart uploads.
            None => &[UploadForm::Usual],
        };
        let is_hit = |form| self.dangling.iter().any(|d| d.may_overwrite(store, form));
        forms
            .iter()
            .copied()
            .filter(|_| !self.has_max_dangling_requests())
            .find(|form| !is_hit(*form))
    }

    /// Whether deleting the key's object must wait: a lost If-None-Match upload could recreate the
    /// object, or the key has too many lost requests.
    pub(crate) fn must_delay_delete(&self) -> bool {
        self.has_max_dangling_requests()
            || self.dangling.iter().any(|d| d.condition == ExpectedObject::Absent)
    }

    /// Whether a lost request may still overwrite or delete the object that the upload `store` has
    /// created, because the request's If-Match names an older object with the same etag.
    pub(crate) fn may_be_overwritten(&self, store: &Mutation, etag: &str) -> bool {
        self.dangling.iter().any(|d| {
            matches!(&d.condition, ExpectedObject::Etag(e) if e == etag)
                && d.requests.iter().any(|(_, what)| what != store)
        })
    }
}

impl Reader<'_> {
    /// Returns up to `limit` S3 keys with lost requests that S3 may still execute, each with the
    /// time when its last request expires. Used for the cluster's status.
    pub fn dangling_keys(&self, limit: usize) -> FsResult<Vec<(String, Time)>> {
        self.dangling_keys_matching(limit, |_| true)
    }

    /// The keys of [`Self::dangling_keys`] whose delete has to wait until the requests have
    /// expired.
    pub fn delayed_deletes(&self, limit: usize) -> FsResult<Vec<(String, Time)>> {
        match self.counter(Counter::PendingKeys)? {
            0 => Ok(Vec::new()),
            _ => self
                .dangling_keys_matching(limit, |state| state.delete && state.must_delay_delete()),
        }
    }

    fn dangling_keys_matching(
        &self,
        limit: usize,
        is_wanted: impl Fn(&KeyState) -> bool,
    ) -> FsResult<Vec<(String, Time)>> {
        let mut found = Vec::new();
        let mut from = vec![KEY_STATE_TABLE];
        while found.len() < limit {
            let page = self.scan_prefix(&[KEY_STATE_TABLE], Some(&from), 1000);
            let Some((last, _)) = page.last() else { break };
            from = after(last);
            for (k, v) in page {
                let state: KeyState = codec::decode(&v).map_err(|_| corrupt("key state"))?;
                let Some(until) = state.last_request_expires_at().filter(|_| is_wanted(&state))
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
    pub fn is_dangling_request(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let state = self.key_state(s3_key)?;
        Ok(state.is_some_and(|k| {
            k.dangling.iter().any(|d| d.requests.iter().any(|(n, _)| *n == nonce))
        }))
    }
}

impl Ctx<'_> {
    /// Records an object that one of our lost requests has created late, so that the next request
    /// for the key expects that object's etag.
    ///
    /// If the object has replaced the backing object of its own file, it becomes the new backing
    /// object. That is safe, because it was built from the old one, and the data that was dirty
    /// then is still dirty on the data nodes. The file doesn't become clean.
    pub(crate) fn record_late_object(&mut self, s3_key: &str, found: &LateObject) -> FsResult<()> {
        let mut state = self.read().key_state_or_owner(s3_key)?;
        let what = state.take_landed_request(found.nonce);
        state.expected = ExpectedObject::Etag(found.etag.clone());
        self.put_key(s3_key, &state)?;
        let Some(Mutation::Store { inode, .. }) = what else { return Ok(()) };
        if self.read().owner_of(s3_key)? != Some(inode) {
            return Ok(());
        }
        let Some(mut n) = self.read().find_inode(inode)? else { return Ok(()) };
        let Some(b) = n.layout.backing.clone().filter(|b| b.key == s3_key) else { return Ok(()) };
        n.layout.version = LayoutVersion(n.layout.version.0 + 1);
        n.layout.backing = Some(BackingObject {
            key: b.key.clone(),
            etag: found.etag.clone(),
            length: found.length,
            limit: b.valid_bytes().min(found.length),
        });
        // The objects of the file's hard links needn't be copied again: together with the dirty
        // data, they still give the same content.
        self.save(n)?;
        self.put_key(s3_key, &state)
    }
}

/// Returns the inode's id and the etag of its backing object, if that object is at the key `target`
/// and has bytes that the file still uses.
pub(crate) fn base_at<'a>(n: &'a Inode, target: &str) -> Option<(InodeId, &'a str)> {
    let b = n.layout.backing.as_ref().filter(|b| b.key == target && b.valid_bytes() > 0)?;
    Some((n.id, b.etag.as_str()))
}
