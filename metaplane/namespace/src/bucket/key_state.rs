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

use crate::StateReader;
use crate::bucket::dangling::DanglingS3Requests;
use crate::limits::{TOMBSTONE_TTL_NS, TOMBSTONES_MAX};
use crate::state::counters::StateCounter;
use crate::state::inode::LoadedInode;
use crate::state::tables::*;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_dataplane_protocol::{Generation, InodeId, codec};
use ebb_metaplane_protocol::flush::{
    NotificationToPrimary, PendingS3KeyOp, PendingS3KeyOpKind, S3MutationResult,
    SHORT_LIVED_PUT_DELAY_MAX_MS, UploadMethod,
};
use ebb_metaplane_protocol::{FsResult, UnixNanos};
use rkyv::{Archive, Deserialize, Serialize};

/// The object that this cluster expects at an S3 key. It becomes the precondition of the next
/// request for that key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum ExpectedObject {
    Absent,
    Etag(String),
}

impl ExpectedObject {
    pub(crate) fn precondition(&self) -> PutPrecondition {
        match self {
            Self::Absent => PutPrecondition::IfAbsent,
            Self::Etag(e) => PutPrecondition::IfMatch(e.clone()),
        }
    }
}

/// An S3 request for one key that is logged, and whose result is not recorded yet.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct InFlightS3Request {
    pub(crate) request_nonce: u128,
    pub(crate) mutation: S3ObjectMutation,
    /// The leader doesn't know whether S3 executed the request, and must look the key up (again).
    pub(crate) is_outcome_unknown: bool,
    /// If the reply was lost: for how many nanoseconds S3 may still execute the request after the
    /// leader gives up on it. Otherwise 0.
    pub(crate) remaining_signature_ttl_ns: i64,
    /// The upload method, if the request is an upload. S3 servers differ in which preconditions
    /// they support for each method.
    pub(crate) upload_method: Option<UploadMethod>,
    /// The request is a PUT with a short-lived signature: S3 executes it within
    /// [`SHORT_LIVED_PUT_DELAY_MAX_MS`] or never, whatever its sender does.
    pub(crate) has_short_lived_signature: bool,
}

impl InFlightS3Request {
    pub(crate) fn begin(request_nonce: u128, mutation: S3ObjectMutation) -> Self {
        Self {
            request_nonce,
            mutation,
            is_outcome_unknown: false,
            remaining_signature_ttl_ns: 0,
            upload_method: None,
            has_short_lived_signature: false,
        }
    }
}

/// The change that an S3 request makes at its key.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum S3ObjectMutation {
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
pub(crate) struct S3KeyState {
    pub(crate) expected_object: ExpectedObject,
    pub(crate) in_flight_request: Option<InFlightS3Request>,
    /// Whether the object at the key must be deleted.
    pub(crate) needs_delete: bool,
    /// Requests for the key whose replies were lost, and that S3 may still execute (R33).
    pub(crate) dangling_s3_requests: Vec<DanglingS3Requests>,
}

impl S3KeyState {
    /// Whether the leader has work for this S3 key other than a normally running upload: a delete,
    /// a lookup, or a final check of lost requests.
    pub(crate) fn has_pending_leader_work(&self) -> bool {
        self.needs_delete
            || !self.dangling_s3_requests.is_empty()
            || self.in_flight_request.as_ref().is_some_and(|a| {
                a.is_outcome_unknown || !matches!(a.mutation, S3ObjectMutation::Store { .. })
            })
    }
}

impl StateReader<'_> {
    pub(crate) fn s3_key_state(&self, s3_key: &str) -> FsResult<Option<S3KeyState>> {
        match self.0.get(&key(S3_KEY_STATE_TABLE, &[s3_key.as_bytes()])) {
            None => Ok(None),
            Some(b) => Ok(Some(codec::decode(&b).map_err(|_| corrupt("key state"))?)),
        }
    }

    /// Returns the inode whose backing object is at this S3 key.
    pub fn inode_backed_by_s3_key(&self, s3_key: &str) -> FsResult<Option<InodeId>> {
        match self.0.get(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()])) {
            None => Ok(None),
            Some(v) => Ok(Some(InodeId(u64_at(&v, 0)?))),
        }
    }

    /// Returns the state of an S3 key. If the key has no state record, the state is derived from
    /// the inode that owns the key's object.
    pub(crate) fn stored_or_derived_s3_key_state(&self, s3_key: &str) -> FsResult<S3KeyState> {
        if let Some(k) = self.s3_key_state(s3_key)? {
            return Ok(k);
        }
        Ok(S3KeyState {
            expected_object: self.expected_object_from_owner_inode(s3_key)?,
            in_flight_request: None,
            needs_delete: false,
            dangling_s3_requests: Vec::new(),
        })
    }

    fn expected_object_from_owner_inode(&self, s3_key: &str) -> FsResult<ExpectedObject> {
        let Some(owner) = self.inode_backed_by_s3_key(s3_key)? else {
            return Ok(ExpectedObject::Absent);
        };
        let backing = self.find_inode(owner)?.and_then(|n| n.layout.backing_object.clone());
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
    pub fn pending_s3_key_ops(
        &self,
        after_key: Option<&str>,
        limit: usize,
        in_flight: bool,
        now: UnixNanos,
    ) -> FsResult<Vec<PendingS3KeyOp>> {
        let mut work = Vec::new();
        if !in_flight && self.counter(StateCounter::PendingKeys)? == 0 {
            // Skip the scan in the usual case: the table then has only the many records of running
            // flushes, which need no work.
            return Ok(work);
        }
        let mut from = after_key.map_or(vec![S3_KEY_STATE_TABLE], |k| {
            successor_key(&key(S3_KEY_STATE_TABLE, &[k.as_bytes()]))
        });
        while work.len() < limit {
            let page = self.scan_prefix(&[S3_KEY_STATE_TABLE], Some(&from), 1000);
            let Some((last, _)) = page.last() else { break };
            from = successor_key(last);
            for (k, v) in page {
                let state: S3KeyState = codec::decode(&v).map_err(|_| corrupt("key state"))?;
                let kind = match &state.in_flight_request {
                    Some(a) if a.is_outcome_unknown || in_flight => {
                        let (inode, generation, length) = match a.mutation {
                            S3ObjectMutation::Store { inode, generation, length, .. } => {
                                (Some(inode), generation, length)
                            }
                            S3ObjectMutation::Delete | S3ObjectMutation::FinalCheck => {
                                (None, Generation(0), 0)
                            }
                        };
                        let (nonces, method) = (vec![a.request_nonce], a.upload_method);
                        let remaining_signature_ttl_ms = a
                            .is_outcome_unknown
                            .then(|| a.remaining_signature_ttl_ns.unsigned_abs() / 1_000_000);
                        PendingS3KeyOpKind::Resolve {
                            nonces,
                            inode,
                            generation,
                            length,
                            method,
                            remaining_signature_ttl_ms,
                        }
                    }
                    None if state.has_expired_dangling_request(now) => {
                        PendingS3KeyOpKind::FinalCheck
                    }
                    None if state.needs_delete && !state.must_delay_delete() => {
                        PendingS3KeyOpKind::Delete
                    }
                    _ => continue,
                };
                let key = String::from_utf8(k[1..].to_vec()).map_err(|_| corrupt("key"))?;
                work.push(PendingS3KeyOp {
                    key,
                    kind,
                    precondition: state.expected_object.precondition(),
                });
                if work.len() == limit {
                    break;
                }
            }
        }
        Ok(work)
    }

    /// Returns up to `limit` S3 keys after `after_key` whose objects must still be deleted. That
    /// includes deletes that wait for a lost request to expire (R33).
    pub fn s3_keys_awaiting_delete(
        &self,
        after_key: Option<&str>,
        limit: usize,
    ) -> FsResult<Vec<String>> {
        let mut due = Vec::new();
        let mut from = after_key.map_or(vec![S3_KEY_STATE_TABLE], |k| {
            successor_key(&key(S3_KEY_STATE_TABLE, &[k.as_bytes()]))
        });
        while due.len() < limit && self.counter(StateCounter::PendingKeys)? > 0 {
            let page = self.scan_prefix(&[S3_KEY_STATE_TABLE], Some(&from), limit - due.len());
            let Some((last, _)) = page.last() else { break };
            from = successor_key(last);
            for (k, v) in page {
                let state: S3KeyState = codec::decode(&v).map_err(|_| corrupt("key state"))?;
                if state.needs_delete {
                    due.push(String::from_utf8(k[1..].to_vec()).map_err(|_| corrupt("key"))?);
                }
            }
        }
        Ok(due)
    }

    /// Whether the object at a key must still be deleted.
    pub fn is_delete_due(&self, s3_key: &str) -> FsResult<bool> {
        Ok(self.s3_key_state(s3_key)?.is_some_and(|state| state.needs_delete))
    }

    /// Whether the S3 request with this nonce may still be sent: it is the key's current request,
    /// and no leader has marked its result as unknown.
    pub fn is_s3_request_in_flight(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let attempt = self.s3_key_state(s3_key)?.and_then(|state| state.in_flight_request);
        Ok(attempt.is_some_and(|a| a.request_nonce == nonce && !a.is_outcome_unknown))
    }

    /// Returns the sequence number of the command that recorded the last delete of an S3 key, if
    /// that delete is still remembered.
    pub(crate) fn last_delete_command_sequence(&self, s3_key: &str) -> FsResult<Option<u64>> {
        match self.0.get(&key(TOMBSTONE_TABLE, &[s3_key.as_bytes()])) {
            None => Ok(None),
            Some(v) => Ok(Some(u64_at(&v, 0)?)),
        }
    }
}

impl CommandContext<'_> {
    /// Saves the state of an S3 key. If the owner table already implies that state, deletes the
    /// key's record instead.
    pub(crate) fn save_s3_key_state(&mut self, s3_key: &str, state: &S3KeyState) -> FsResult<()> {
        let was = self.reader().s3_key_state(s3_key)?.is_some_and(|k| k.has_pending_leader_work());
        let k = key(S3_KEY_STATE_TABLE, &[s3_key.as_bytes()]);
        let idle = state.in_flight_request.is_none()
            && !state.needs_delete
            && state.dangling_s3_requests.is_empty();
        if idle && self.reader().expected_object_from_owner_inode(s3_key)? == state.expected_object
        {
            self.kv.delete(&k);
        } else {
            self.kv.put(&k, &codec::encode(state));
        }
        self.kv.add_to_counter(
            StateCounter::PendingKeys,
            i64::from(state.has_pending_leader_work()) - i64::from(was),
        )?;
        Ok(())
    }

    pub(crate) fn set_s3_key_owner(&mut self, s3_key: &str, inode: InodeId) {
        self.kv.put(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()]), &be_bytes(inode.0));
    }

    /// Ends an inode's ownership of the object at an S3 key, and schedules the object's delete. If
    /// another inode's path now has that key, the object stays, and that inode's upload overwrites
    /// it.
    pub(crate) fn release_s3_key(&mut self, s3_key: &str, owner: InodeId) -> FsResult<()> {
        if self.reader().inode_backed_by_s3_key(s3_key)? != Some(owner) {
            return self.request_delete_in_other_shard(s3_key, owner);
        }
        let state = self.reader().stored_or_derived_s3_key_state(s3_key)?;
        self.kv.delete(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()]));
        self.save_s3_key_state(s3_key, &state)?;
        self.recompute_needs_delete(s3_key)
    }

    /// Ends an inode's ownership of an S3 key, without scheduling a delete of the object.
    pub(crate) fn clear_s3_key_owner(&mut self, s3_key: &str, owner: InodeId) -> FsResult<()> {
        if self.reader().inode_backed_by_s3_key(s3_key)? != Some(owner) {
            return self.request_delete_in_other_shard(s3_key, owner);
        }
        self.kv.delete(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()]));
        Ok(())
    }

    /// Decides again whether the object at an S3 key must be deleted: it must if no inode owns it
    /// and no path has its key (I6).
    pub(crate) fn recompute_needs_delete(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.reader().s3_key_state(s3_key)? else { return Ok(()) };
        if state.in_flight_request.is_some() {
            // A request for the key is in flight. This function runs again when its result is
            // applied.
            return Ok(());
        }
        state.needs_delete = matches!(state.expected_object, ExpectedObject::Etag(_))
            && self.reader().inode_backed_by_s3_key(s3_key)?.is_none()
            && !self.reader().is_s3_key_needed_by_inode(s3_key)?;
        self.save_s3_key_state(s3_key, &state)
    }

    /// Logs a delete request for each of these S3 keys that still has neither an owning inode nor a
    /// path. Returns the keys whose requests the leader may now send.
    pub(crate) fn begin_s3_delete_requests(
        &mut self,
        keys_and_nonces: &[(String, u128)],
    ) -> FsResult<Vec<String>> {
        let mut begun_keys = Vec::new();
        for (s3_key, nonce) in keys_and_nonces {
            let Some(state) = self.reader().s3_key_state(s3_key)? else { continue };
            if let Some(a) = &state.in_flight_request {
                // The key already has a request in flight. The leader may proceed only if that is
                // the same request, with the same nonce.
                if a.request_nonce == *nonce {
                    begun_keys.push(s3_key.clone());
                }
                continue;
            }
            self.recompute_needs_delete(s3_key)?;
            let Some(mut state) = self.reader().s3_key_state(s3_key)? else { continue };
            let waits = state.must_delay_delete();
            if !state.needs_delete || waits || self.s3_key_of_request_nonce(*nonce)?.is_some() {
                continue;
            }
            state.in_flight_request =
                Some(InFlightS3Request::begin(*nonce, S3ObjectMutation::Delete));
            self.save_s3_key_state(s3_key, &state)?;
            self.index_s3_request_by_nonce(*nonce, s3_key);
            begun_keys.push(s3_key.clone());
        }
        Ok(begun_keys)
    }

    /// Begins the final check of each of these S3 keys whose lost requests have expired (R32), and
    /// returns those keys. No other request for a key starts during its check.
    pub(crate) fn begin_late_object_checks(
        &mut self,
        keys_and_nonces: &[(String, u128)],
    ) -> FsResult<Vec<String>> {
        let mut begun_keys = Vec::new();
        for (s3_key, nonce) in keys_and_nonces {
            let Some(mut state) = self.reader().s3_key_state(s3_key)? else { continue };
            let due =
                state.in_flight_request.is_none() && state.has_expired_dangling_request(self.now);
            if !due || self.s3_key_of_request_nonce(*nonce)?.is_some() {
                continue;
            }
            state.in_flight_request =
                Some(InFlightS3Request::begin(*nonce, S3ObjectMutation::FinalCheck));
            self.save_s3_key_state(s3_key, &state)?;
            self.index_s3_request_by_nonce(*nonce, s3_key);
            begun_keys.push(s3_key.clone());
        }
        Ok(begun_keys)
    }

    pub(crate) fn index_s3_request_by_nonce(&mut self, nonce: u128, s3_key: &str) {
        self.kv.put(&key(S3_REQUEST_NONCE_TABLE, &[&nonce.to_be_bytes()]), s3_key.as_bytes());
    }

    /// Returns the S3 key of the request with this nonce, while the request's result is not
    /// recorded yet.
    pub(crate) fn s3_key_of_request_nonce(&self, nonce: u128) -> FsResult<Option<String>> {
        match self.kv.get(&key(S3_REQUEST_NONCE_TABLE, &[&nonce.to_be_bytes()])) {
            None => Ok(None),
            Some(v) => Ok(Some(String::from_utf8(v).map_err(|_| corrupt("attempt"))?)),
        }
    }

    /// Records that the reply to the S3 request with this nonce was lost. Unless a lookup finds the
    /// request's object, S3 may still execute the request for `remaining_signature_ttl_ms` after the leader gives up
    /// on it (R33).
    pub(crate) fn record_lost_s3_reply(
        &mut self,
        nonce: u128,
        signature_ttl_ms: u64,
    ) -> FsResult<()> {
        let Some(s3_key) = self.s3_key_of_request_nonce(nonce)? else { return Ok(()) };
        let Some(mut state) = self.reader().s3_key_state(&s3_key)? else { return Ok(()) };
        let Some(a) = state.in_flight_request.as_mut().filter(|a| a.request_nonce == nonce) else {
            return Ok(());
        };
        if a.mutation == S3ObjectMutation::FinalCheck {
            // The leader that began the final check has died. The next leader repeats the check.
            state.in_flight_request = None;
            self.kv.delete(&key(S3_REQUEST_NONCE_TABLE, &[&nonce.to_be_bytes()]));
            self.save_s3_key_state(&s3_key, &state)?;
            return self.recompute_needs_delete(&s3_key);
        }
        a.is_outcome_unknown = true;
        let signature_ttl_ms = if a.has_short_lived_signature {
            signature_ttl_ms.min(SHORT_LIVED_PUT_DELAY_MAX_MS)
        } else {
            signature_ttl_ms
        };
        a.remaining_signature_ttl_ns =
            i64::try_from(signature_ttl_ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX);
        self.save_s3_key_state(&s3_key, &state)
    }

    /// Applies the result of the S3 request with this nonce to the key's state and to the inode. A
    /// repeated result or an unknown nonce changes nothing.
    pub(crate) fn apply_s3_result(
        &mut self,
        nonce: u128,
        result: &S3MutationResult,
    ) -> FsResult<()> {
        let Some(s3_key) = self.s3_key_of_request_nonce(nonce)? else { return Ok(()) };
        let Some(mut state) = self.reader().s3_key_state(&s3_key)? else { return Ok(()) };
        let Some(attempt) = state.in_flight_request.take() else { return Ok(()) };
        if *result == S3MutationResult::Ambiguous {
            state.in_flight_request =
                Some(InFlightS3Request { is_outcome_unknown: true, ..attempt });
            return self.save_s3_key_state(&s3_key, &state);
        }
        self.kv.delete(&key(S3_REQUEST_NONCE_TABLE, &[&nonce.to_be_bytes()]));
        let landed = matches!(attempt.mutation, S3ObjectMutation::Store { .. })
            && matches!(result, S3MutationResult::Stored { .. });
        if attempt.remaining_signature_ttl_ns > 0 && !landed {
            let until = UnixNanos(self.now.0.saturating_add(attempt.remaining_signature_ttl_ns));
            let length = self.expected_object_bytes(&s3_key, &state)?;
            state.add_dangling_s3_request(nonce, attempt.mutation.clone(), length, until);
        }
        match &attempt.mutation {
            S3ObjectMutation::Delete => {
                state.needs_delete = false;
                match result {
                    S3MutationResult::Deleted | S3MutationResult::Missing => {
                        state.expected_object = ExpectedObject::Absent;
                        self.save_s3_key_state(&s3_key, &state)?;
                        self.add_tombstone(&s3_key)?;
                    }
                    S3MutationResult::Foreign(object) => {
                        state.expected_object = ExpectedObject::Absent;
                        self.save_s3_key_state(&s3_key, &state)?;
                        self.import_foreign_object(&s3_key, object)?;
                    }
                    S3MutationResult::LateObject(found) => {
                        self.save_s3_key_state(&s3_key, &state)?;
                        self.record_late_s3_object(&s3_key, found)?;
                    }
                    _ => self.save_s3_key_state(&s3_key, &state)?,
                }
            }
            S3ObjectMutation::Store { inode, .. } => {
                let hit = match result {
                    S3MutationResult::Stored { etag, .. } => {
                        state.can_dangling_request_overwrite(&attempt.mutation, etag)
                    }
                    _ => false,
                };
                self.apply_upload_result(*inode, nonce, &s3_key, state, result, hit)?;
            }
            S3ObjectMutation::FinalCheck => {
                self.save_s3_key_state(&s3_key, &state)?;
                if let S3MutationResult::LateObject(found) = result {
                    self.record_late_s3_object(&s3_key, found)?;
                }
                // If the final check has failed, the expired requests stay, so that it is repeated.
                if !matches!(result, S3MutationResult::Failed(_)) {
                    let mut state = self.reader().stored_or_derived_s3_key_state(&s3_key)?;
                    state.drop_expired_dangling_requests(self.now);
                    self.save_s3_key_state(&s3_key, &state)?;
                }
            }
        }
        self.recompute_needs_delete(&s3_key)
    }

    /// Returns the size in bytes of the object that is expected at an S3 key, if it is the backing
    /// object of the key's owner.
    fn expected_object_bytes(&self, s3_key: &str, state: &S3KeyState) -> FsResult<Option<u64>> {
        let ExpectedObject::Etag(etag) = &state.expected_object else { return Ok(None) };
        let Some(owner) = self.reader().inode_backed_by_s3_key(s3_key)? else { return Ok(None) };
        let backing =
            self.reader().find_inode(owner)?.and_then(|n| n.layout.backing_object.clone());
        Ok(backing.filter(|b| b.etag == *etag).map(|b| b.length))
    }

    /// Remembers that an S3 key was deleted, so that a listing that began before the delete doesn't
    /// bring the name back.
    fn add_tombstone(&mut self, s3_key: &str) -> FsResult<()> {
        let k = key(TOMBSTONE_TABLE, &[s3_key.as_bytes()]);
        let mut count = self.reader().counter(StateCounter::Tombstones)?;
        if let Some(old) = self.reader().last_delete_command_sequence(s3_key)? {
            self.kv.delete(&key(TOMBSTONES_BY_AGE_TABLE, &[&be_bytes(old), s3_key.as_bytes()]));
            count -= 1;
        }
        self.kv.put(&k, &be_bytes(self.command_sequence));
        self.kv.put(
            &key(TOMBSTONES_BY_AGE_TABLE, &[&be_bytes(self.command_sequence), s3_key.as_bytes()]),
            &time_to_sortable_bytes(self.now),
        );
        count += 1;
        // Each new tombstone removes up to two expired or surplus ones, which bounds the table.
        for (age_key, stamp) in self.reader().scan_prefix(&[TOMBSTONES_BY_AGE_TABLE], None, 2) {
            let old = time_at(&stamp, 0)?.0 < self.now.0.saturating_sub(TOMBSTONE_TTL_NS);
            if !old && count <= TOMBSTONES_MAX {
                break;
            }
            let sequence = u64_at(&age_key, 1)?;
            self.kv.delete(&key(TOMBSTONE_TABLE, &[&age_key[9..]]));
            self.kv.delete(&age_key);
            // Without this tombstone an older listing could bring the name back, so refuse such
            // listings from now on.
            self.kv.set_counter(StateCounter::OldestListing, sequence);
            count -= 1;
        }
        self.kv.set_counter(StateCounter::Tombstones, count);
        Ok(())
    }

    /// Updates an inode that has lost a name; the caller has already deleted or replaced the
    /// directory entry. Deletes the inode, unless it has another name or may be open. `old_key` is
    /// the S3 key of the lost name.
    pub(crate) fn unlink_inode(&mut self, id: InodeId, old_key: Option<&str>) -> FsResult<()> {
        let mut n = self.reader().inode(id)?;
        if let Some(file) = n.hard_link_target() {
            self.drop_hard_link(n, file)?;
        } else if !n.has_hard_links() || !self.try_rename_file_to_its_hard_link(n.clone())? {
            // Fix the volume id now: a volume is derived from the path, which the inode no longer
            // has after the unlink.
            n.volume = self.reader().volume_of(&n)?;
            n.nlink = 0;
            n.advance_ctime(self.now);
            if n.is_file() && self.retain_unlinked_file_if_open(id)? {
                self.save_inode(n)?;
            } else {
                self.remove_inode(n)?;
            }
        }
        match old_key {
            Some(k) => self.recompute_needs_delete(k),
            None => Ok(()),
        }
    }

    /// Deletes an inode that has no name and no open handle. Schedules the delete of its S3 object,
    /// and tells the data nodes to drop its data.
    pub(crate) fn remove_inode(&mut self, n: LoadedInode) -> FsResult<()> {
        let (inode, write_offset_limit, file) = (n.id, n.end_offset_on_data_nodes(), n.is_file());
        if let Some(b) = &n.layout.backing_object {
            // Release the key before deleting the inode: the key's expected etag is read from the
            // inode's record.
            let s3_key = b.key.clone();
            self.release_s3_key(&s3_key, inode)?;
        }
        self.delete_inode_records(n)?;
        if file {
            self.queue_notification_to_primaries(NotificationToPrimary::Drop {
                inode,
                write_offset_limit,
            })?;
        }
        Ok(())
    }
}
