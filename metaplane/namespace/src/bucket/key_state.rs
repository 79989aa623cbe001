//! The state of each S3 key, with at most one mutation in flight, and the owner of its object
//! (PROTOCOL §8).
//!
//! The *owner* is the inode whose backing has the key. Nothing is stored over the object of another
//! inode. *Expected* is the object that we know to be at the key. It is the condition of the next
//! mutation, so that no object of another program is overwritten. A key has a record only while its
//! state doesn't follow from its owner.
//!
//! **An object is deleted exactly when it is ours, no inode owns it and no path has its key** (I6).
//! This is decided again whenever one of the three changes, and when the delete begins. So a
//! re-created name takes over the key, and the delete of its predecessor can't hit its content. A
//! store waits while a delete of its key is in flight.

use crate::Reader;
use crate::bucket::dangling::DanglingRequests;
use crate::limits::{TOMBSTONE_TTL_NS, TOMBSTONES_MAX};
use crate::state::counters::Counter;
use crate::state::inode::LoadedInode;
use crate::state::tables::*;
use ebb_dataplane_protocol::control::PutCondition;
use ebb_dataplane_protocol::{Generation, InodeId, codec};
use ebb_metaplane_protocol::flush::{
    AttemptResult, KeyWork, KeyWorkKind, PrimaryNotice, SHORT_LIVED_PUT_EFFECT_DELAY_MAX_MS,
    UploadMethod,
};
use ebb_metaplane_protocol::{FsResult, Time};
use rkyv::{Archive, Deserialize, Serialize};

/// The object that this cluster expects at an S3 key. It becomes the precondition of the next
/// request for that key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum ExpectedObject {
    Absent,
    Etag(String),
}

impl ExpectedObject {
    pub(crate) fn condition(&self) -> PutCondition {
        match self {
            Self::Absent => PutCondition::IfAbsent,
            Self::Etag(e) => PutCondition::IfMatch(e.clone()),
        }
    }
}

/// An S3 request for one key that is logged, and whose result is not recorded yet.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) nonce: u128,
    pub(crate) what: Mutation,
    /// The leader doesn't know whether S3 executed the request, and must look the key up (again).
    pub(crate) ambiguous: bool,
    /// If the reply was lost: for how many nanoseconds S3 may still execute the request after the
    /// leader gives up on it. Otherwise 0.
    pub(crate) valid_ns: i64,
    /// The upload method, if the request is an upload. S3 servers differ in which preconditions
    /// they support for each method.
    pub(crate) method: Option<UploadMethod>,
    /// The request is a PUT with a short-lived signature: S3 executes it within
    /// [`SHORT_LIVED_PUT_EFFECT_DELAY_MAX_MS`] or never, whatever its sender does.
    pub(crate) is_short_lived: bool,
}

impl Attempt {
    pub(crate) fn begin(nonce: u128, what: Mutation) -> Self {
        Self { nonce, what, ambiguous: false, valid_ns: 0, method: None, is_short_lived: false }
    }
}

/// The change that an S3 request makes at its key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum Mutation {
    Store {
        inode: InodeId,
        generation: Generation,
        length: u64,
        /// The version of the uploaded attributes. The highest bit is set for a multipart upload
        /// (R79).
        meta_version: u64,
    },
    Delete,
    /// Changes nothing: looks the key up after its lost requests have expired, to see whether S3
    /// executed one of them (R32).
    FinalCheck,
}

/// The state of one S3 key: the expected object, and the requests that are in flight, due, or lost.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct KeyState {
    pub(crate) expected: ExpectedObject,
    pub(crate) attempt: Option<Attempt>,
    /// Whether the object at the key must be deleted.
    pub(crate) delete: bool,
    /// Requests for the key whose replies were lost, and that S3 may still execute (R33).
    pub(crate) dangling: Vec<DanglingRequests>,
}

impl KeyState {
    /// Whether the leader has work for this S3 key other than a normally running upload: a delete,
    /// a lookup, or a final check of lost requests.
    pub(crate) fn is_pending(&self) -> bool {
        self.delete
            || !self.dangling.is_empty()
            || self
                .attempt
                .as_ref()
                .is_some_and(|a| a.ambiguous || !matches!(a.what, Mutation::Store { .. }))
    }
}

impl Reader<'_> {
    pub(crate) fn key_state(&self, s3_key: &str) -> FsResult<Option<KeyState>> {
        match self.0.get(&key(KEY_STATE_TABLE, &[s3_key.as_bytes()])) {
            None => Ok(None),
            Some(b) => Ok(Some(codec::decode(&b).map_err(|_| corrupt("key state"))?)),
        }
    }

    /// Returns the inode whose backing object is at this S3 key.
    pub fn owner_of(&self, s3_key: &str) -> FsResult<Option<InodeId>> {
        match self.0.get(&key(KEY_OWNER_TABLE, &[s3_key.as_bytes()])) {
            None => Ok(None),
            Some(v) => Ok(Some(InodeId(u64_at(&v, 0)?))),
        }
    }

    /// Returns the state of an S3 key. If the key has no state record, the state is derived from
    /// the inode that owns the key's object.
    pub(crate) fn key_state_or_owner(&self, s3_key: &str) -> FsResult<KeyState> {
        if let Some(k) = self.key_state(s3_key)? {
            return Ok(k);
        }
        Ok(KeyState {
            expected: self.owner_etag(s3_key)?,
            attempt: None,
            delete: false,
            dangling: Vec::new(),
        })
    }

    fn owner_etag(&self, s3_key: &str) -> FsResult<ExpectedObject> {
        let Some(owner) = self.owner_of(s3_key)? else { return Ok(ExpectedObject::Absent) };
        let backing = self.find_inode(owner)?.and_then(|n| n.layout.backing.clone());
        Ok(backing.map_or(ExpectedObject::Absent, |b| ExpectedObject::Etag(b.etag)))
    }

    /// Returns up to `limit` S3 keys after `after_key` for which the leader has work: deletes to
    /// begin, requests with an unknown result to look up, and final checks. With `in_flight`, all
    /// requests in flight are looked up, too; a new leader does that once.
    ///
    /// A delete begins with `KeyBegin` and a fresh nonce. The result of a lookup goes straight to
    /// `KeyDone`, under the request's own nonce. A lookup without an inode is that of a delete: it
    /// reports `Deleted` if the key is absent, `Failed` if the expected etag is still there, and
    /// otherwise `Foreign`. A final check (R32) begins with `FinalCheckBegin`.
    pub fn key_work(
        &self,
        after_key: Option<&str>,
        limit: usize,
        in_flight: bool,
        now: Time,
    ) -> FsResult<Vec<KeyWork>> {
        let mut work = Vec::new();
        if !in_flight && self.counter(Counter::PendingKeys)? == 0 {
            // Skip the scan in the usual case: the table then has only the many records of running
            // flushes, which need no work.
            return Ok(work);
        }
        let mut from = after_key
            .map_or(vec![KEY_STATE_TABLE], |k| after(&key(KEY_STATE_TABLE, &[k.as_bytes()])));
        while work.len() < limit {
            let page = self.scan_prefix(&[KEY_STATE_TABLE], Some(&from), 1000);
            let Some((last, _)) = page.last() else { break };
            from = after(last);
            for (k, v) in page {
                let state: KeyState = codec::decode(&v).map_err(|_| corrupt("key state"))?;
                let kind = match &state.attempt {
                    Some(a) if a.ambiguous || in_flight => {
                        let (inode, generation, length) = match a.what {
                            Mutation::Store { inode, generation, length, .. } => {
                                (Some(inode), generation, length)
                            }
                            Mutation::Delete | Mutation::FinalCheck => (None, Generation(0), 0),
                        };
                        let (nonces, method) = (vec![a.nonce], a.method);
                        let valid_ms = a.ambiguous.then(|| a.valid_ns.unsigned_abs() / 1_000_000);
                        KeyWorkKind::Resolve { nonces, inode, generation, length, method, valid_ms }
                    }
                    None if state.has_expired_request(now) => KeyWorkKind::FinalCheck,
                    None if state.delete && !state.must_delay_delete() => KeyWorkKind::Delete,
                    _ => continue,
                };
                let key = String::from_utf8(k[1..].to_vec()).map_err(|_| corrupt("key"))?;
                work.push(KeyWork { key, kind, condition: state.expected.condition() });
                if work.len() == limit {
                    break;
                }
            }
        }
        Ok(work)
    }

    /// Returns up to `limit` S3 keys after `after_key` whose objects must still be deleted. That
    /// includes deletes that wait for a lost request to expire (R33).
    pub fn deletes_due(&self, after_key: Option<&str>, limit: usize) -> FsResult<Vec<String>> {
        let mut due = Vec::new();
        let mut from = after_key
            .map_or(vec![KEY_STATE_TABLE], |k| after(&key(KEY_STATE_TABLE, &[k.as_bytes()])));
        while due.len() < limit && self.counter(Counter::PendingKeys)? > 0 {
            let page = self.scan_prefix(&[KEY_STATE_TABLE], Some(&from), limit - due.len());
            let Some((last, _)) = page.last() else { break };
            from = after(last);
            for (k, v) in page {
                let state: KeyState = codec::decode(&v).map_err(|_| corrupt("key state"))?;
                if state.delete {
                    due.push(String::from_utf8(k[1..].to_vec()).map_err(|_| corrupt("key"))?);
                }
            }
        }
        Ok(due)
    }

    /// Whether the object at a key must still be deleted.
    pub fn is_delete_due(&self, s3_key: &str) -> FsResult<bool> {
        Ok(self.key_state(s3_key)?.is_some_and(|state| state.delete))
    }

    /// Whether the S3 request with this nonce may still be sent: it is the key's current request,
    /// and no leader has marked its result as unknown.
    pub fn is_in_flight(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let attempt = self.key_state(s3_key)?.and_then(|state| state.attempt);
        Ok(attempt.is_some_and(|a| a.nonce == nonce && !a.ambiguous))
    }

    /// Returns the sequence number of the command that recorded the last delete of an S3 key, if
    /// that delete is still remembered.
    pub(crate) fn tombstone(&self, s3_key: &str) -> FsResult<Option<u64>> {
        match self.0.get(&key(TOMBSTONE_TABLE, &[s3_key.as_bytes()])) {
            None => Ok(None),
            Some(v) => Ok(Some(u64_at(&v, 0)?)),
        }
    }
}

impl Ctx<'_> {
    /// Saves the state of an S3 key. If the owner table already implies that state, deletes the
    /// key's record instead.
    pub(crate) fn put_key(&mut self, s3_key: &str, state: &KeyState) -> FsResult<()> {
        let was = self.read().key_state(s3_key)?.is_some_and(|k| k.is_pending());
        let k = key(KEY_STATE_TABLE, &[s3_key.as_bytes()]);
        let idle = state.attempt.is_none() && !state.delete && state.dangling.is_empty();
        if idle && self.read().owner_etag(s3_key)? == state.expected {
            self.kv.delete(&k);
        } else {
            self.kv.put(&k, &codec::encode(state));
        }
        self.kv.add(Counter::PendingKeys, i64::from(state.is_pending()) - i64::from(was))?;
        Ok(())
    }

    pub(crate) fn set_owner(&mut self, s3_key: &str, inode: InodeId) {
        self.kv.put(&key(KEY_OWNER_TABLE, &[s3_key.as_bytes()]), &be(inode.0));
    }

    /// Ends an inode's ownership of the object at an S3 key, and schedules the object's delete. If
    /// another inode's path now has that key, the object stays, and that inode's upload overwrites
    /// it.
    pub(crate) fn release_key(&mut self, s3_key: &str, owner: InodeId) -> FsResult<()> {
        if self.read().owner_of(s3_key)? != Some(owner) {
            return self.release_object_in_other_shard(s3_key, owner);
        }
        let state = self.read().key_state_or_owner(s3_key)?;
        self.kv.delete(&key(KEY_OWNER_TABLE, &[s3_key.as_bytes()]));
        self.put_key(s3_key, &state)?;
        self.update_delete_decision(s3_key)
    }

    /// Ends an inode's ownership of an S3 key, without scheduling a delete of the object.
    pub(crate) fn clear_key_owner(&mut self, s3_key: &str, owner: InodeId) -> FsResult<()> {
        if self.read().owner_of(s3_key)? != Some(owner) {
            return self.release_object_in_other_shard(s3_key, owner);
        }
        self.kv.delete(&key(KEY_OWNER_TABLE, &[s3_key.as_bytes()]));
        Ok(())
    }

    /// Decides again whether the object at an S3 key must be deleted: it must if no inode owns it
    /// and no path has its key (I6).
    pub(crate) fn update_delete_decision(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.read().key_state(s3_key)? else { return Ok(()) };
        if state.attempt.is_some() {
            // A request for the key is in flight. This function runs again when its result is
            // applied.
            return Ok(());
        }
        state.delete = matches!(state.expected, ExpectedObject::Etag(_))
            && self.read().owner_of(s3_key)?.is_none()
            && !self.read().is_key_wanted(s3_key)?;
        self.put_key(s3_key, &state)
    }

    /// Logs a delete request for each of these S3 keys that still has neither an owning inode nor a
    /// path. Returns the keys whose requests the leader may now send.
    pub(crate) fn begin_key_deletes(&mut self, keys: &[(String, u128)]) -> FsResult<Vec<String>> {
        let mut go_on = Vec::new();
        for (s3_key, nonce) in keys {
            let Some(state) = self.read().key_state(s3_key)? else { continue };
            if let Some(a) = &state.attempt {
                // The key already has a request in flight. The leader may proceed only if that is
                // the same request, with the same nonce.
                if a.nonce == *nonce {
                    go_on.push(s3_key.clone());
                }
                continue;
            }
            self.update_delete_decision(s3_key)?;
            let Some(mut state) = self.read().key_state(s3_key)? else { continue };
            let waits = state.must_delay_delete();
            if !state.delete || waits || self.key_of_nonce(*nonce)?.is_some() {
                continue;
            }
            state.attempt = Some(Attempt::begin(*nonce, Mutation::Delete));
            self.put_key(s3_key, &state)?;
            self.log_nonce(*nonce, s3_key);
            go_on.push(s3_key.clone());
        }
        Ok(go_on)
    }

    /// Begins the final check of each of these S3 keys whose lost requests have expired (R32), and
    /// returns those keys. No other request for a key starts during its check.
    pub(crate) fn final_check_begin(&mut self, keys: &[(String, u128)]) -> FsResult<Vec<String>> {
        let mut go_on = Vec::new();
        for (s3_key, nonce) in keys {
            let Some(mut state) = self.read().key_state(s3_key)? else { continue };
            let due = state.attempt.is_none() && state.has_expired_request(self.now);
            if !due || self.key_of_nonce(*nonce)?.is_some() {
                continue;
            }
            state.attempt = Some(Attempt::begin(*nonce, Mutation::FinalCheck));
            self.put_key(s3_key, &state)?;
            self.log_nonce(*nonce, s3_key);
            go_on.push(s3_key.clone());
        }
        Ok(go_on)
    }

    pub(crate) fn log_nonce(&mut self, nonce: u128, s3_key: &str) {
        self.kv.put(&key(NONCE_TABLE, &[&nonce.to_be_bytes()]), s3_key.as_bytes());
    }

    /// Returns the S3 key of the request with this nonce, while the request's result is not
    /// recorded yet.
    pub(crate) fn key_of_nonce(&self, nonce: u128) -> FsResult<Option<String>> {
        match self.kv.get(&key(NONCE_TABLE, &[&nonce.to_be_bytes()])) {
            None => Ok(None),
            Some(v) => Ok(Some(String::from_utf8(v).map_err(|_| corrupt("attempt"))?)),
        }
    }

    /// Records that the reply to the S3 request with this nonce was lost. Unless a lookup finds the
    /// request's object, S3 may still execute the request for `valid_ms` after the leader gives up
    /// on it (R33).
    pub(crate) fn record_lost_reply(&mut self, nonce: u128, valid_ms: u64) -> FsResult<()> {
        let Some(s3_key) = self.key_of_nonce(nonce)? else { return Ok(()) };
        let Some(mut state) = self.read().key_state(&s3_key)? else { return Ok(()) };
        let Some(a) = state.attempt.as_mut().filter(|a| a.nonce == nonce) else { return Ok(()) };
        if a.what == Mutation::FinalCheck {
            // The leader that began the final check has died. The next leader repeats the check.
            state.attempt = None;
            self.kv.delete(&key(NONCE_TABLE, &[&nonce.to_be_bytes()]));
            self.put_key(&s3_key, &state)?;
            return self.update_delete_decision(&s3_key);
        }
        a.ambiguous = true;
        let valid_ms = if a.is_short_lived {
            valid_ms.min(SHORT_LIVED_PUT_EFFECT_DELAY_MAX_MS)
        } else {
            valid_ms
        };
        a.valid_ns = i64::try_from(valid_ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX);
        self.put_key(&s3_key, &state)
    }

    /// Applies the result of the S3 request with this nonce to the key's state and to the inode. A
    /// repeated result or an unknown nonce changes nothing.
    pub(crate) fn apply_s3_result(&mut self, nonce: u128, result: &AttemptResult) -> FsResult<()> {
        let Some(s3_key) = self.key_of_nonce(nonce)? else { return Ok(()) };
        let Some(mut state) = self.read().key_state(&s3_key)? else { return Ok(()) };
        let Some(attempt) = state.attempt.take() else { return Ok(()) };
        if *result == AttemptResult::Ambiguous {
            state.attempt = Some(Attempt { ambiguous: true, ..attempt });
            return self.put_key(&s3_key, &state);
        }
        self.kv.delete(&key(NONCE_TABLE, &[&nonce.to_be_bytes()]));
        let landed = matches!(attempt.what, Mutation::Store { .. })
            && matches!(result, AttemptResult::Stored { .. });
        if attempt.valid_ns > 0 && !landed {
            let until = Time(self.now.0.saturating_add(attempt.valid_ns));
            let length = self.expected_length(&s3_key, &state)?;
            state.add_dangling_request(nonce, attempt.what.clone(), length, until);
        }
        match &attempt.what {
            Mutation::Delete => {
                state.delete = false;
                match result {
                    AttemptResult::Deleted | AttemptResult::Missing => {
                        state.expected = ExpectedObject::Absent;
                        self.put_key(&s3_key, &state)?;
                        self.add_tombstone(&s3_key)?;
                    }
                    AttemptResult::Foreign(object) => {
                        state.expected = ExpectedObject::Absent;
                        self.put_key(&s3_key, &state)?;
                        self.import_foreign_object(&s3_key, object)?;
                    }
                    AttemptResult::LateObject(found) => {
                        self.put_key(&s3_key, &state)?;
                        self.record_late_object(&s3_key, found)?;
                    }
                    _ => self.put_key(&s3_key, &state)?,
                }
            }
            Mutation::Store { inode, .. } => {
                let hit = match result {
                    AttemptResult::Stored { etag, .. } => {
                        state.may_be_overwritten(&attempt.what, etag)
                    }
                    _ => false,
                };
                self.settle_store(*inode, nonce, &s3_key, state, result, hit)?;
            }
            Mutation::FinalCheck => {
                self.put_key(&s3_key, &state)?;
                if let AttemptResult::LateObject(found) = result {
                    self.record_late_object(&s3_key, found)?;
                }
                // If the final check has failed, the expired requests stay, so that it is repeated.
                if !matches!(result, AttemptResult::Failed(_)) {
                    let mut state = self.read().key_state_or_owner(&s3_key)?;
                    state.drop_expired_requests(self.now);
                    self.put_key(&s3_key, &state)?;
                }
            }
        }
        self.update_delete_decision(&s3_key)
    }

    /// Returns the size in bytes of the object that is expected at an S3 key, if it is the backing
    /// object of the key's owner.
    fn expected_length(&self, s3_key: &str, state: &KeyState) -> FsResult<Option<u64>> {
        let ExpectedObject::Etag(etag) = &state.expected else { return Ok(None) };
        let Some(owner) = self.read().owner_of(s3_key)? else { return Ok(None) };
        let backing = self.read().find_inode(owner)?.and_then(|n| n.layout.backing.clone());
        Ok(backing.filter(|b| b.etag == *etag).map(|b| b.length))
    }

    /// Remembers that an S3 key was deleted, so that a listing that began before the delete doesn't
    /// bring the name back.
    fn add_tombstone(&mut self, s3_key: &str) -> FsResult<()> {
        let k = key(TOMBSTONE_TABLE, &[s3_key.as_bytes()]);
        let mut count = self.read().counter(Counter::Tombstones)?;
        if let Some(old) = self.read().tombstone(s3_key)? {
            self.kv.delete(&key(TOMBSTONE_AGE_TABLE, &[&be(old), s3_key.as_bytes()]));
            count -= 1;
        }
        self.kv.put(&k, &be(self.sequence));
        self.kv.put(
            &key(TOMBSTONE_AGE_TABLE, &[&be(self.sequence), s3_key.as_bytes()]),
            &be_time(self.now),
        );
        count += 1;
        // Each new tombstone removes up to two expired or surplus ones, which bounds the table.
        for (age_key, stamp) in self.read().scan_prefix(&[TOMBSTONE_AGE_TABLE], None, 2) {
            let old = time_at(&stamp, 0)?.0 < self.now.0.saturating_sub(TOMBSTONE_TTL_NS);
            if !old && count <= TOMBSTONES_MAX {
                break;
            }
            let sequence = u64_at(&age_key, 1)?;
            self.kv.delete(&key(TOMBSTONE_TABLE, &[&age_key[9..]]));
            self.kv.delete(&age_key);
            // Without this tombstone an older listing could bring the name back, so refuse such
            // listings from now on.
            self.kv.set_counter(Counter::OldestListing, sequence);
            count -= 1;
        }
        self.kv.set_counter(Counter::Tombstones, count);
        Ok(())
    }

    /// Updates an inode that has lost a name; the caller has already deleted or replaced the
    /// directory entry. Deletes the inode, unless it has another name or may be open. `old_key` is
    /// the S3 key of the lost name.
    pub(crate) fn drop_name(&mut self, id: InodeId, old_key: Option<&str>) -> FsResult<()> {
        let mut n = self.read().inode(id)?;
        if let Some(file) = n.link_of() {
            self.drop_link(n, file)?;
        } else if !n.has_links() || !self.move_to_other_hard_link(n.clone())? {
            // Fix the volume id now: a volume is derived from the path, which the inode no longer
            // has after the unlink.
            n.volume = self.read().volume_of(&n)?;
            n.nlink = 0;
            n.advance_ctime(self.now);
            if n.is_file() && self.keep_if_maybe_open(id)? {
                self.save(n)?;
            } else {
                self.remove_inode(n)?;
            }
        }
        match old_key {
            Some(k) => self.update_delete_decision(k),
            None => Ok(()),
        }
    }

    /// Deletes an inode that has no name and no open handle. Schedules the delete of its S3 object,
    /// and tells the data nodes to drop its data.
    pub(crate) fn remove_inode(&mut self, n: LoadedInode) -> FsResult<()> {
        let (inode, alloc_limit, file) = (n.id, n.end_offset_on_nodes(), n.is_file());
        if let Some(b) = &n.layout.backing {
            // Release the key before deleting the inode: the key's expected etag is read from the
            // inode's record.
            let s3_key = b.key.clone();
            self.release_key(&s3_key, inode)?;
        }
        self.delete_inode_records(n)?;
        if file {
            self.queue_primary_notice(PrimaryNotice::Drop { inode, alloc_limit })?;
        }
        Ok(())
    }
}
