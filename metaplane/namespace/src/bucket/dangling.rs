//! Requests that were given up but may still land (PROTOCOL R32, R33).
//!
//! A request whose reply was lost, and that a lookup didn't find, may still land as long as its
//! signature is valid. Its condition protects later objects, but conditions recur: a key is absent
//! again after a delete, and equal content has an equal etag. So while a request may land:
//!
//! - No delete begins if a lost If-None-Match may land: the deleted file would be back.
//! - No store begins that would bring back the etag of a lost If-Match: the lost delete, or the
//!   lost older content, would land on it. The store uses another *form* instead, because objects
//!   of a multipart upload have other etags than those of a PUT (R79). Where neither form is safe,
//!   the store waits. Where the etag can't be known before, and no clean byte is at stake, the
//!   store begins. If its etag turns out to be that one, it is credited only after the time is
//!   over.
//!
//! All other requests proceed. When the time is over, the key gets a final check
//! ([`Mutation::FinalCheck`]). An object that landed unnoticed is overwritten or deleted like any
//! object of ours. A key with [`DANGLING_PER_KEY_MAX`] such requests starts nothing more.

use crate::Reader;
use crate::bucket::key_state::{ExpectedObject, KeyState, Mutation};
use crate::limits::DANGLING_PER_KEY_MAX;
use crate::state::counters::Counter;
use crate::state::inode::Inode;
use crate::state::tables::{Ctx, KEY_STATE_TABLE, after, corrupt};
use ebb_dataplane_protocol::{Backing, InodeId, LayoutVersion, STRIPE_BYTES, codec};
use ebb_metaplane_protocol::flush::LeftOver;
use ebb_metaplane_protocol::{FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};

/// Requests that can land only while `condition` holds.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DanglingRequests {
    condition: ExpectedObject,
    /// Length of the object that the condition names, where known.
    length: Option<u64>,
    /// Nonce and effect of each request.
    requests: Vec<(u128, Mutation)>,
    /// When the last of their signatures ends.
    until: Time,
}

/// A store that is about to begin.
pub(crate) struct PlannedUpload<'a> {
    pub(crate) what: &'a Mutation,
    pub(crate) length: u64,
    /// Etag of the object that it copies: its own object will have the same.
    pub(crate) copied_etag: Option<&'a str>,
    /// The object at this key whose clean bytes go into the store.
    pub(crate) base: Option<(InodeId, &'a str)>,
}

/// How an object is sent to S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadForm {
    /// The best upload method for its size.
    Usual,
    /// As a multipart upload, even if of one part.
    Parts,
}

/// Flag in a store's `meta_version`: it used a multipart upload.
const MULTIPART_FLAG: u64 = 1 << 63;

impl Mutation {
    /// Adds the form to a remembered store: the same bytes in another form have another etag.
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
    /// Whether one of the requests could overwrite the result of a store.
    fn may_overwrite(&self, store: &PlannedUpload<'_>, form: UploadForm) -> bool {
        let ExpectedObject::Etag(etag) = &self.condition else { return false };
        // The same bytes and attributes in the same form do no harm.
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
        // A store over the very object that the condition names is safe if all lost requests are
        // stores of this file: they were made from the same base, and so have all its clean bytes.
        let own = |what: &Mutation| matches!(what, Mutation::Store { inode: i, .. } if *i == inode);
        !(base == etag && self.requests.iter().all(|(_, what)| own(what)))
    }
}

impl KeyState {
    /// Remembers an attempt that is given up. Its condition was the present `expected`.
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

    /// Forgets requests whose time is over.
    pub(crate) fn drop_expired_requests(&mut self, now: Time) {
        self.dangling.retain(|d| d.until > now);
    }

    /// Removes a request whose object was found, as it can't land again. Returns its effect.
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

    /// Whether a final check is due, because a request has expired.
    pub(crate) fn has_expired_request(&self, now: Time) -> bool {
        self.dangling.iter().any(|d| d.until <= now)
    }

    /// When the last of the requests expires.
    pub(crate) fn last_request_expires_at(&self) -> Option<Time> {
        self.dangling.iter().map(|d| d.until).max()
    }

    /// Whether the key has its maximum of requests. Expired requests count until the final check,
    /// because they may have landed.
    fn has_max_dangling_requests(&self) -> bool {
        self.dangling.iter().map(|d| d.requests.len()).sum::<usize>() >= DANGLING_PER_KEY_MAX
    }

    /// The form that a store may use; `None`: it must wait.
    pub(crate) fn safe_upload_form(&self, store: &PlannedUpload<'_>) -> Option<UploadForm> {
        let forms: &[UploadForm] = match store.copied_etag {
            // The same bytes keep their etag: readers see no change, however late it lands.
            Some(known) if is_multipart_etag(known) => &[UploadForm::Parts],
            Some(_) => &[UploadForm::Usual],
            None if (1..=STRIPE_BYTES).contains(&store.length) => {
                &[UploadForm::Usual, UploadForm::Parts]
            }
            // Empty objects have only one etag, and longer files are multipart uploads anyway.
            None => &[UploadForm::Usual],
        };
        let is_hit = |form| self.dangling.iter().any(|d| d.may_overwrite(store, form));
        forms
            .iter()
            .copied()
            .filter(|_| !self.has_max_dangling_requests())
            .find(|form| !is_hit(*form))
    }

    /// Whether a delete must wait.
    pub(crate) fn must_delay_delete(&self) -> bool {
        self.has_max_dangling_requests()
            || self.dangling.iter().any(|d| d.condition == ExpectedObject::Absent)
    }

    /// Whether a lost request may still overwrite or delete the object of `store`, because its
    /// condition names an older object with the same etag.
    pub(crate) fn may_be_overwritten(&self, store: &Mutation, etag: &str) -> bool {
        self.dangling.iter().any(|d| {
            matches!(&d.condition, ExpectedObject::Etag(e) if e == etag)
                && d.requests.iter().any(|(_, what)| what != store)
        })
    }
}

impl Reader<'_> {
    /// Keys with requests that may still land, and until when; at most `limit`. For status.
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

    /// Whether `nonce` is that of a given-up request: then its object at the key landed late.
    pub fn is_given_up(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let state = self.key_state(s3_key)?;
        Ok(state.is_some_and(|k| {
            k.dangling.iter().any(|d| d.requests.iter().any(|(n, _)| *n == nonce))
        }))
    }
}

impl Ctx<'_> {
    /// Records an object of ours that landed late: the next mutation of the key expects its etag.
    /// If the object has replaced the base of its own file, it becomes the new base. That is safe,
    /// because the object was made from the old base, and what was dirty then is still dirty on the
    /// nodes. The file doesn't become clean.
    pub(crate) fn record_late_object(&mut self, s3_key: &str, found: &LeftOver) -> FsResult<()> {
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
        n.layout.backing = Some(Backing {
            key: b.key.clone(),
            etag: found.etag.clone(),
            length: found.length,
            limit: b.valid_bytes().min(found.length),
        });
        // The objects of the file's other names stay. Together with the dirty data, they still give
        // the same content.
        self.save(n)?;
        self.put_key(s3_key, &state)
    }
}

/// The object at `target`, if its clean bytes go into a store there.
pub(crate) fn base_at<'a>(n: &'a Inode, target: &str) -> Option<(InodeId, &'a str)> {
    let b = n.layout.backing.as_ref().filter(|b| b.key == target && b.valid_bytes() > 0)?;
    Some((n.id, b.etag.as_str()))
}
