//! Tracks, for each S3 key, which inode its object belongs to and which request is in flight
//! (PROTOCOL R28–R33). A key has at most one upload or delete in flight.
//!
//! - The key's *owner* is the inode whose backing S3 object is at that key. No upload overwrites
//!   the object of another inode.
//! - The *expected object* is the object that this cluster knows to be at the key. It becomes the
//!   precondition of the next request, so that no object of another program is overwritten.
//!
//! A key has a stored `S3KeyState` only while that state can't be derived from the key's owner.
//!
//! **An object is deleted exactly when it is this cluster's, no inode owns it, and no current path
//! maps to its key** (I6). This is decided again whenever one of the three facts changes, and when
//! the delete begins. So a new file with the name of a deleted file takes over the key, and the old
//! file's delete can't hit the new content. An upload waits while a delete of its key is in flight.

use crate::StateReader;
use crate::bucket::dangling::DanglingS3Requests;
use crate::limits::{S3_KEY_TOMBSTONE_TTL_NS, S3_KEY_TOMBSTONES_MAX};
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::LoadedInode;
use crate::state::tables::*;
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::control::PutPrecondition;
use ebb_dataplane_protocol::{BucketId, Generation, InodeId, ProtocolChange};
use ebb_metaplane_protocol::flush::{
    LATE_PUT_EFFECT_DELAY_MAX_MS, NotificationToPrimary, PendingS3KeyOp, PendingS3KeyOpKind,
    S3MutationResult, UploadMethod,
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

/// An S3 request that is recorded in the Raft log before it is sent, and whose result is not
/// recorded yet. Each S3 key has at most one such request.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct InFlightS3Request {
    pub(crate) request_nonce: u128,
    pub(crate) mutation: S3ObjectMutation,
    /// The leader doesn't know whether S3 executed the request, and must look the key up (again).
    pub(crate) is_outcome_unknown: bool,
    /// For how long S3 may still execute this request after the leader has stopped waiting for it,
    /// in nanoseconds. S3 can execute a request until its signature expires. The value is 0 unless
    /// the request's reply was lost.
    pub(crate) signature_ttl_after_give_up_ns: i64,
    /// How the object is sent to S3, or `None` if this S3 request is not an upload. S3 servers
    /// differ in which preconditions they support for each upload method.
    pub(crate) upload_method: Option<UploadMethod>,
    /// Whether the request is a PUT whose signature is backdated to expire soon. S3 then executes
    /// the PUT within [`LATE_PUT_EFFECT_DELAY_MAX_MS`] or never, even if the data node that sends
    /// it stalls.
    pub(crate) has_short_lived_signature: bool,
}

impl InFlightS3Request {
    pub(crate) fn begin(request_nonce: u128, mutation: S3ObjectMutation) -> Self {
        Self {
            request_nonce,
            mutation,
            is_outcome_unknown: false,
            signature_ttl_after_give_up_ns: 0,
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
        /// The version of the inode's attributes that the upload puts into the object's metadata.
        ///
        /// The highest bit is a flag: it is set if a multipart upload is forced. A PUT and a
        /// multipart upload of the same bytes give different etags, so their records must not
        /// compare equal (R79).
        meta_version: u64,
    },
    Delete,
    /// A read-only lookup of the key, to see whether S3 executed a request that was given up
    /// without a reply. The lookup runs once that request's signature has expired, so its result is
    /// final (R32).
    FinalCheck,
}

/// What the cluster knows about one S3 key: which object is there, which request is in flight, and
/// whether the object must be deleted. It also lists the requests that were given up without a
/// reply, but that S3 may still execute.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct S3KeyState {
    pub(crate) expected_s3_object: ExpectedObject,
    pub(crate) in_flight_request: Option<InFlightS3Request>,
    /// Whether the object at the key must be deleted. While the upload of a removed file is in
    /// flight, this refers to the object that the upload may make.
    pub(crate) needs_delete: bool,
    /// Requests for the key whose replies were lost, and that S3 may still execute (R33).
    pub(crate) dangling_s3_requests: Vec<DanglingS3Requests>,
    /// The renamed inode whose flush has left the object behind at this key.
    #[rkyv(with = Since<2>)]
    pub(crate) left_by: Option<InodeId>,
    /// The etag and the size in bytes of the last object that an inode has left at this key.
    #[rkyv(with = Since<3>)]
    pub(crate) left_object: Option<(String, u64)>,
}

impl S3KeyState {
    pub(crate) fn decode(record: &[u8]) -> FsResult<Self> {
        decode_record(record, "key state")
    }

    /// Records the key's next request. The caller has checked that it may begin.
    pub(crate) fn begin_request(&mut self, request: InFlightS3Request) {
        debug_assert!(self.in_flight_request.is_none(), "R30: two requests for one key");
        debug_assert!(
            request.mutation != S3ObjectMutation::Delete
                || !self.do_dangling_requests_block_delete(),
            "R33: a delete would let a lost upload land"
        );
        self.in_flight_request = Some(request);
    }

    /// Whether S3 may be executing a delete of this key now.
    pub(crate) fn may_be_deleting(&self) -> bool {
        self.needs_delete && self.may_have_running_request()
    }

    /// Whether a request for this key is in flight, or was given up and may still be executed.
    pub(crate) fn may_have_running_request(&self) -> bool {
        self.in_flight_request.is_some() || !self.dangling_s3_requests.is_empty()
    }

    /// Whether the leader's background loop has work for this S3 key. That is so in these cases:
    /// - The key's object must be deleted.
    /// - A request got no reply, and its outcome must be looked up, or S3 may still execute it.
    /// - A request other than an upload is in flight.
    ///
    /// An upload in flight needs no such work, unless its reply is lost or its file is removed.
    pub(crate) fn needs_s3_delete_or_lookup(&self) -> bool {
        self.needs_delete
            || !self.dangling_s3_requests.is_empty()
            || self.in_flight_request.as_ref().is_some_and(|a| {
                a.is_outcome_unknown || !matches!(a.mutation, S3ObjectMutation::Store { .. })
            })
    }
}

impl StateReader<'_> {
    pub(crate) fn stored_s3_key_state(&self, s3_key: &str) -> FsResult<Option<S3KeyState>> {
        self.get_record(&key(S3_KEY_STATE_TABLE, &[s3_key.as_bytes()]), "key state")
    }

    /// Returns the inode whose backing object is at this S3 key.
    pub fn inode_backed_by_s3_key(&self, s3_key: &str) -> FsResult<Option<InodeId>> {
        Ok(self.get_u64(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()]))?.map(InodeId))
    }

    /// Whether the object at this S3 key backs an inode, or the cluster tracks an upload or a
    /// delete for the key. Such an object is never imported.
    pub(crate) fn is_s3_key_in_use(&self, s3_key: &str) -> FsResult<bool> {
        Ok(self.inode_backed_by_s3_key(s3_key)?.is_some()
            || self.stored_s3_key_state(s3_key)?.is_some())
    }

    /// Whether the cluster uses any S3 key that begins with `prefix`: its object backs an inode, or
    /// it has an unfinished request, which may still create an object. Such a prefix is never
    /// imported as a directory.
    pub fn is_s3_prefix_in_use(&self, prefix: &str) -> bool {
        [INODE_BY_S3_KEY_TABLE, S3_KEY_STATE_TABLE]
            .into_iter()
            .any(|table| self.has_key_with_prefix(&key(table, &[prefix.as_bytes()])))
    }

    /// Returns the state of an S3 key. If the key has no state record, the state is derived from
    /// the inode that owns the key's object.
    pub(crate) fn stored_or_derived_s3_key_state(&self, s3_key: &str) -> FsResult<S3KeyState> {
        if let Some(k) = self.stored_s3_key_state(s3_key)? {
            return Ok(k);
        }
        Ok(S3KeyState {
            expected_s3_object: self.expected_object_from_owner_inode(s3_key)?,
            in_flight_request: None,
            needs_delete: false,
            dangling_s3_requests: Vec::new(),
            left_by: None,
            left_object: None,
        })
    }

    fn expected_object_from_owner_inode(&self, s3_key: &str) -> FsResult<ExpectedObject> {
        let Some(owner) = self.inode_backed_by_s3_key(s3_key)? else {
            return Ok(ExpectedObject::Absent);
        };
        let backing = self.find_inode(owner)?.and_then(|n| n.layout.backing_object.clone());
        Ok(backing.map_or(ExpectedObject::Absent, |b| ExpectedObject::Etag(b.etag)))
    }

    /// Returns up to `limit` S3 keys after `after_key` for which the leader has work. There are
    /// three kinds of work:
    ///
    /// - `Delete`: delete the key's object. The leader first logs the command `KeyBegin`, with a
    ///   new request nonce (random id).
    /// - `Resolve`: look up the outcome of a request that got no reply. The leader logs the result
    ///   directly with `KeyDone`, under that request's nonce.
    /// - `FinalCheck`: look once more for the effect of a request that got no reply, now that its
    ///   signature has expired (R32). The leader first logs `FinalCheckBegin`.
    ///
    /// A `Resolve` whose `inode` is `None` is for a delete. Its result is `Deleted` if the key is
    /// absent, `Failed` if the expected etag is still there, and `Foreign` if another writer's
    /// object is there.
    ///
    /// With `includes_in_flight_requests` set, all requests in flight are returned as `Resolve`
    /// too. A new leader asks for that once.
    pub fn pending_s3_key_ops(
        &self,
        after_key: Option<&str>,
        limit: usize,
        includes_in_flight_requests: bool,
        now: UnixNanos,
    ) -> FsResult<Vec<PendingS3KeyOp>> {
        self.pending_s3_key_ops_below("", after_key, limit, includes_in_flight_requests, now)
    }

    /// Like [`Self::pending_s3_key_ops`], for the keys of one bucket, and without the requests that
    /// are in flight.
    pub fn pending_s3_key_ops_of_bucket(
        &self,
        bucket: BucketId,
        after_key: Option<&str>,
        limit: usize,
        now: UnixNanos,
    ) -> FsResult<Vec<PendingS3KeyOp>> {
        let (root, start) = (bucket.key_root(), bucket.before_all_keys());
        self.pending_s3_key_ops_below(&root, after_key.or(Some(&start)), limit, false, now)
    }

    fn pending_s3_key_ops_below(
        &self,
        prefix: &str,
        after_key: Option<&str>,
        limit: usize,
        includes_in_flight_requests: bool,
        now: UnixNanos,
    ) -> FsResult<Vec<PendingS3KeyOp>> {
        let below = key(S3_KEY_STATE_TABLE, &[prefix.as_bytes()]);
        let mut work = Vec::new();
        if !includes_in_flight_requests && self.counter(StateCounter::PendingKeys)? == 0 {
            // The counter says that no S3 key needs work, so skip the scan of `S3_KEY_STATE_TABLE`.
            // The table may still be large, because it has a record for each running upload.
            return Ok(work);
        }
        let mut from = after_key.map_or(vec![S3_KEY_STATE_TABLE], |k| {
            successor_key(&key(S3_KEY_STATE_TABLE, &[k.as_bytes()]))
        });
        while work.len() < limit {
            let page = self.scan_prefix(&below, Some(&from), 1000);
            let Some((last, _)) = page.last() else { break };
            from = successor_key(last);
            for (k, v) in page {
                let state = S3KeyState::decode(&v)?;
                let kind = match &state.in_flight_request {
                    Some(a) if a.is_outcome_unknown || includes_in_flight_requests => {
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
                            .then(|| a.signature_ttl_after_give_up_ns.unsigned_abs() / 1_000_000);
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
                    None if state.needs_delete && !state.do_dangling_requests_block_delete() => {
                        PendingS3KeyOpKind::Delete
                    }
                    _ => continue,
                };
                let key = s3_key_of_record(&k)?;
                work.push(PendingS3KeyOp {
                    key,
                    kind,
                    precondition: state.expected_s3_object.precondition(),
                });
                if work.len() == limit {
                    break;
                }
            }
        }
        Ok(work)
    }

    /// Returns up to `limit` S3 keys after `after_key` whose objects must still be deleted. This
    /// includes deletes that can't begin yet, because S3 may still execute an earlier, given-up
    /// request for the key (R33).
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
                let state = S3KeyState::decode(&v)?;
                if state.needs_delete {
                    due.push(s3_key_of_record(&k)?);
                }
            }
        }
        Ok(due)
    }

    /// Whether the object at this S3 key is scheduled for deletion, and that delete has not
    /// completed yet.
    pub fn is_s3_object_delete_pending(&self, s3_key: &str) -> FsResult<bool> {
        Ok(self.stored_s3_key_state(s3_key)?.is_some_and(|state| state.needs_delete))
    }

    /// Whether the request with this nonce (random id) is still logged as the one running request
    /// for `s3_key`, with an outcome that no leader has marked as unknown. Only then may the
    /// request be sent to S3.
    pub fn is_s3_request_in_flight(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let attempt = self.stored_s3_key_state(s3_key)?.and_then(|state| state.in_flight_request);
        Ok(attempt.is_some_and(|a| a.request_nonce == nonce && !a.is_outcome_unknown))
    }

    /// Whether the request with this nonce still keeps other requests away from `s3_key`, even if
    /// its outcome is unknown.
    pub fn is_s3_key_held_by(&self, s3_key: &str, nonce: u128) -> FsResult<bool> {
        let attempt = self.stored_s3_key_state(s3_key)?.and_then(|state| state.in_flight_request);
        Ok(attempt.is_some_and(|a| a.request_nonce == nonce))
    }

    /// Returns the sequence number of the command that recorded the last delete of an S3 key, if
    /// that delete is still remembered.
    pub(crate) fn tombstone_command_sequence(&self, s3_key: &str) -> FsResult<Option<u64>> {
        self.get_u64(&key(S3_KEY_TOMBSTONE_TABLE, &[s3_key.as_bytes()]))
    }
}

impl CommandContext<'_> {
    /// Saves the state of an S3 key. To keep the table small, deletes the key's record instead if
    /// the record would add nothing. That is so if both of these hold:
    /// - No request or delete is pending for the key.
    /// - `expected_s3_object`, the etag that the key should have in S3, follows from the key's
    ///   inode. Without an inode, the key is expected to be absent.
    pub(crate) fn save_s3_key_state(&mut self, s3_key: &str, state: &S3KeyState) -> FsResult<()> {
        let old = self.reader().stored_s3_key_state(s3_key)?;
        let was = old.as_ref().is_some_and(S3KeyState::needs_s3_delete_or_lookup);
        if state.needs_delete != old.is_some_and(|old| old.needs_delete) {
            self.update_order_of_delete(s3_key, state.needs_delete)?;
        }
        let k = key(S3_KEY_STATE_TABLE, &[s3_key.as_bytes()]);
        let idle = !state.may_have_running_request() && !state.needs_delete;
        if idle
            && self.reader().expected_object_from_owner_inode(s3_key)? == state.expected_s3_object
        {
            self.kv.delete(&k);
        } else {
            self.kv.put_record(&k, state);
        }
        self.kv.add_to_counter(
            StateCounter::PendingKeys,
            i64::from(state.needs_s3_delete_or_lookup()) - i64::from(was),
        )?;
        Ok(())
    }

    pub(crate) fn set_s3_key_owner(&mut self, s3_key: &str, inode: InodeId) {
        self.kv.put(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()]), &be_bytes(inode.0));
    }

    /// Records that the object at an S3 key no longer backs the inode `owner`, and schedules the
    /// object's delete. No delete is scheduled if another inode's path now maps to that key: that
    /// inode's upload will overwrite the object.
    pub(crate) fn release_s3_key_for_delete(
        &mut self,
        s3_key: &str,
        owner: InodeId,
    ) -> FsResult<()> {
        if self.reader().inode_backed_by_s3_key(s3_key)? != Some(owner) {
            return self.request_delete_in_other_shard(s3_key, owner);
        }
        let mut state = self.reader().stored_or_derived_s3_key_state(s3_key)?;
        if self.reader().has_change(ProtocolChange::AbandonAdoptsObjectAtKey) {
            let object =
                self.reader().find_inode(owner)?.and_then(|n| n.layout.backing_object.clone());
            state.left_object = object.filter(|b| b.key == s3_key).map(|b| (b.etag, b.length));
        }
        self.kv.delete(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()]));
        self.save_s3_key_state(s3_key, &state)?;
        self.reevaluate_s3_object_delete(s3_key)?;
        self.record_age_of_deleted_file(s3_key, owner)
    }

    /// Records that the object at an S3 key no longer backs the inode `owner`. Unlike
    /// `release_s3_key_for_delete`, this never schedules a delete of the object.
    pub(crate) fn clear_s3_key_owner(&mut self, s3_key: &str, owner: InodeId) -> FsResult<()> {
        if self.reader().inode_backed_by_s3_key(s3_key)? == Some(owner) {
            self.kv.delete(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()]));
        }
        Ok(())
    }

    /// Decides again whether this cluster's object at an S3 key must be deleted. The object is kept
    /// if it holds an inode's data, or if the path of an existing file or directory maps to its
    /// key. Otherwise it must be deleted (I6).
    pub(crate) fn reevaluate_s3_object_delete(&mut self, s3_key: &str) -> FsResult<()> {
        let Some(mut state) = self.reader().stored_s3_key_state(s3_key)? else { return Ok(()) };
        let may_have_object = match state.in_flight_request.as_ref().map(|a| &a.mutation) {
            None => matches!(state.expected_s3_object, ExpectedObject::Etag(_)),
            // The upload of a removed file may make an object. Its delete is pending from now on,
            // but begins only after the upload has ended.
            Some(S3ObjectMutation::Store { inode, .. })
                if self.reader().find_inode(*inode)?.is_none_or(|n| n.nlink == 0) =>
            {
                true
            }
            // Don't decide while any other S3 request for the key is in flight. `apply_s3_result`
            // calls this function again when that request has ended.
            Some(_) => return Ok(()),
        };
        state.needs_delete = may_have_object
            && self.reader().inode_backed_by_s3_key(s3_key)?.is_none()
            && !self.reader().is_s3_key_needed_by_inode(s3_key)?;
        self.save_s3_key_state(s3_key, &state)
    }

    /// Marks a DELETE as in flight for each of these S3 keys, so that the request is in the Raft
    /// log before it is sent. Returns the keys for which the leader may now send the DELETE.
    ///
    /// A key is skipped if an inode needs it again, or if another request for it is in flight. It
    /// is also skipped while earlier requests that got no reply make a delete unsafe
    /// (`do_dangling_requests_block_delete`).
    pub(crate) fn begin_s3_delete_requests(
        &mut self,
        keys_and_nonces: &[(String, u128)],
    ) -> FsResult<Vec<String>> {
        let mut begun_keys = Vec::new();
        for (s3_key, nonce) in keys_and_nonces {
            let Some(state) = self.reader().stored_s3_key_state(s3_key)? else { continue };
            if let Some(a) = &state.in_flight_request {
                // Only one S3 request per key may be in flight. If that request has the same nonce
                // (random id), it is this very DELETE: the leader has logged it twice, and may send
                // it. Otherwise the DELETE must wait.
                if a.request_nonce == *nonce {
                    begun_keys.push(s3_key.clone());
                }
                continue;
            }
            self.reevaluate_s3_object_delete(s3_key)?;
            let Some(mut state) = self.reader().stored_s3_key_state(s3_key)? else { continue };
            let waits = state.do_dangling_requests_block_delete()
                || self.reader().is_bucket_being_forgotten(BucketId::of_key(s3_key))?;
            if !state.needs_delete || waits || self.s3_key_of_request_nonce(*nonce)?.is_some() {
                continue;
            }
            state.begin_request(InFlightS3Request::begin(*nonce, S3ObjectMutation::Delete));
            self.save_s3_key_state(s3_key, &state)?;
            self.index_s3_request_by_nonce(*nonce, s3_key);
            begun_keys.push(s3_key.clone());
        }
        Ok(begun_keys)
    }

    /// Begins a final check for each of these S3 keys. The check finds out whether S3 executed an
    /// earlier request that never got a reply (R32). Returns the keys that the leader should now
    /// look up in S3.
    ///
    /// A key's check begins only if the earlier request's signature has expired, and no request is
    /// in flight. No other request for the key starts during the check.
    pub(crate) fn begin_dangling_request_lookups(
        &mut self,
        keys_and_nonces: &[(String, u128)],
    ) -> FsResult<Vec<String>> {
        let mut begun_keys = Vec::new();
        for (s3_key, nonce) in keys_and_nonces {
            let Some(mut state) = self.reader().stored_s3_key_state(s3_key)? else { continue };
            let due =
                state.in_flight_request.is_none() && state.has_expired_dangling_request(self.now);
            if !due || self.s3_key_of_request_nonce(*nonce)?.is_some() {
                continue;
            }
            state.begin_request(InFlightS3Request::begin(*nonce, S3ObjectMutation::FinalCheck));
            self.save_s3_key_state(s3_key, &state)?;
            self.index_s3_request_by_nonce(*nonce, s3_key);
            begun_keys.push(s3_key.clone());
        }
        Ok(begun_keys)
    }

    pub(crate) fn index_s3_request_by_nonce(&mut self, nonce: u128, s3_key: &str) {
        self.kv.put(&key(S3_REQUEST_NONCE_TABLE, &[&nonce.to_be_bytes()]), s3_key.as_bytes());
    }

    pub(crate) fn unindex_s3_request(&mut self, nonce: u128) {
        self.kv.delete(&key(S3_REQUEST_NONCE_TABLE, &[&nonce.to_be_bytes()]));
    }

    /// Returns the S3 key of the request with this nonce, while the request's result is not
    /// recorded yet.
    pub(crate) fn s3_key_of_request_nonce(&self, nonce: u128) -> FsResult<Option<String>> {
        match self.kv.get(&key(S3_REQUEST_NONCE_TABLE, &[&nonce.to_be_bytes()])) {
            None => Ok(None),
            Some(v) => Ok(Some(String::from_utf8(v).map_err(|_| corrupt_record_error("attempt"))?)),
        }
    }

    /// Records that the S3 request with this nonce got no reply. The leader must then look the key
    /// up in S3, to see whether the request took effect.
    ///
    /// If it didn't, the leader gives the request up. But S3 may still execute the request, for
    /// `signature_ttl_ms` after the leader has given up (R33).
    pub(crate) fn record_lost_s3_reply(
        &mut self,
        nonce: u128,
        signature_ttl_ms: u64,
    ) -> FsResult<()> {
        let Some(s3_key) = self.s3_key_of_request_nonce(nonce)? else { return Ok(()) };
        let Some(mut state) = self.reader().stored_s3_key_state(&s3_key)? else { return Ok(()) };
        let Some(a) = state.in_flight_request.as_mut().filter(|a| a.request_nonce == nonce) else {
            return Ok(());
        };
        if a.mutation == S3ObjectMutation::FinalCheck {
            // The operation in flight is only a read-only check of the key, and the leader that
            // began the check has died. The check changes nothing in S3, so just forget it. The
            // next leader repeats it.
            state.in_flight_request = None;
            self.unindex_s3_request(nonce);
            self.save_s3_key_state(&s3_key, &state)?;
            return self.reevaluate_s3_object_delete(&s3_key);
        }
        a.is_outcome_unknown = true;
        let signature_ttl_ms = if a.has_short_lived_signature {
            signature_ttl_ms.min(LATE_PUT_EFFECT_DELAY_MAX_MS)
        } else {
            signature_ttl_ms
        };
        a.signature_ttl_after_give_up_ns =
            i64::try_from(signature_ttl_ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX);
        self.save_s3_key_state(&s3_key, &state)
    }

    /// Applies the result of an S3 request to the state of the request's S3 key and, for an upload,
    /// to the uploaded inode. `nonce` is the random number that identifies the request. A repeated
    /// result or an unknown nonce changes nothing.
    pub(crate) fn apply_s3_result(
        &mut self,
        nonce: u128,
        result: &S3MutationResult,
    ) -> FsResult<()> {
        let Some(s3_key) = self.s3_key_of_request_nonce(nonce)? else { return Ok(()) };
        let Some(mut state) = self.reader().stored_s3_key_state(&s3_key)? else { return Ok(()) };
        let Some(attempt) = state.in_flight_request.take() else { return Ok(()) };
        if *result == S3MutationResult::Ambiguous {
            state.in_flight_request =
                Some(InFlightS3Request { is_outcome_unknown: true, ..attempt });
            return self.save_s3_key_state(&s3_key, &state);
        }
        self.unindex_s3_request(nonce);
        let sent_delete = match attempt.mutation {
            S3ObjectMutation::Delete => self.reader().unstored_delete(&s3_key)?,
            _ => None,
        };
        let is_uploaded = matches!(attempt.mutation, S3ObjectMutation::Store { .. })
            && matches!(result, S3MutationResult::Stored { .. });
        if attempt.signature_ttl_after_give_up_ns > 0 && !is_uploaded {
            let until =
                UnixNanos(self.now.0.saturating_add(attempt.signature_ttl_after_give_up_ns));
            let length = self.expected_object_size_bytes(&s3_key, &state)?;
            state.add_dangling_s3_request(nonce, attempt.mutation.clone(), length, until);
        }
        match &attempt.mutation {
            S3ObjectMutation::Delete => {
                state.needs_delete = false;
                match result {
                    S3MutationResult::Deleted | S3MutationResult::Missing => {
                        state.expected_s3_object = ExpectedObject::Absent;
                        self.save_s3_key_state(&s3_key, &state)?;
                        self.add_tombstone(&s3_key)?;
                    }
                    S3MutationResult::Foreign(object) => {
                        state.expected_s3_object = ExpectedObject::Absent;
                        self.save_s3_key_state(&s3_key, &state)?;
                        self.import_foreign_object(&s3_key, object)?;
                    }
                    S3MutationResult::LateObject(found) => {
                        self.save_s3_key_state(&s3_key, &state)?;
                        self.record_late_uploaded_s3_object(&s3_key, found)?;
                    }
                    _ => self.save_s3_key_state(&s3_key, &state)?,
                }
            }
            S3ObjectMutation::Store { inode, .. } => {
                // This is decided again below. Until then it would keep the key in use, and so
                // prevent the import of another writer's object.
                state.needs_delete = false;
                let may_be_overwritten = match result {
                    S3MutationResult::Stored { etag, .. } => {
                        state.can_dangling_request_undo_upload(&attempt.mutation, etag)
                    }
                    _ => false,
                };
                self.apply_upload_result(
                    *inode,
                    nonce,
                    &s3_key,
                    state,
                    result,
                    may_be_overwritten,
                )?;
            }
            S3ObjectMutation::FinalCheck => {
                self.save_s3_key_state(&s3_key, &state)?;
                if let S3MutationResult::LateObject(found) = result {
                    self.record_late_uploaded_s3_object(&s3_key, found)?;
                }
                // This lookup checked whether S3 executed old requests that never got a reply. If
                // the lookup succeeded, forget those whose signatures have expired. If it failed,
                // keep them, which makes the leader repeat the lookup.
                if !matches!(result, S3MutationResult::Failed(_)) {
                    let mut state = self.reader().stored_or_derived_s3_key_state(&s3_key)?;
                    state.drop_expired_dangling_requests(self.now);
                    self.save_s3_key_state(&s3_key, &state)?;
                }
            }
        }
        self.reevaluate_s3_object_delete(&s3_key)?;
        sent_delete.map_or(Ok(()), |delete| self.keep_place_of_failed_delete(&delete))
    }

    /// Returns the size in bytes of the object that the cluster expects at an S3 key. The size is
    /// known only if that object currently backs an inode; otherwise returns `None`.
    fn expected_object_size_bytes(
        &self,
        s3_key: &str,
        state: &S3KeyState,
    ) -> FsResult<Option<u64>> {
        let ExpectedObject::Etag(etag) = &state.expected_s3_object else { return Ok(None) };
        let Some(owner) = self.reader().inode_backed_by_s3_key(s3_key)? else { return Ok(None) };
        let backing =
            self.reader().find_inode(owner)?.and_then(|n| n.layout.backing_object.clone());
        Ok(backing.filter(|b| b.etag == *etag).map(|b| b.length))
    }

    /// Remembers that an S3 key was deleted, so that a listing that began before the delete doesn't
    /// bring the name back.
    pub(crate) fn add_tombstone(&mut self, s3_key: &str) -> FsResult<()> {
        let k = key(S3_KEY_TOMBSTONE_TABLE, &[s3_key.as_bytes()]);
        let mut count = self.reader().counter(StateCounter::Tombstones)?;
        if let Some(old) = self.reader().tombstone_command_sequence(s3_key)? {
            self.kv.delete(&key(TOMBSTONES_BY_AGE_TABLE, &[&be_bytes(old), s3_key.as_bytes()]));
            count -= 1;
        }
        self.kv.put(&k, &be_bytes(self.command_sequence));
        self.kv.put(
            &key(TOMBSTONES_BY_AGE_TABLE, &[&be_bytes(self.command_sequence), s3_key.as_bytes()]),
            &time_to_sortable_bytes(self.now),
        );
        count += 1;
        // Keep the number of tombstones bounded. For each new tombstone, remove up to two of the
        // oldest, if they have expired or if there are more than `S3_KEY_TOMBSTONES_MAX`.
        for (age_key, stamp) in self.reader().scan_prefix(&[TOMBSTONES_BY_AGE_TABLE], None, 2) {
            let old = decode_sortable_time(&stamp, 0)?.0
                < self.now.0.saturating_sub(S3_KEY_TOMBSTONE_TTL_NS);
            if !old && count <= S3_KEY_TOMBSTONES_MAX {
                break;
            }
            let sequence = u64_at(&age_key, 1)?;
            self.kv.delete(&key(S3_KEY_TOMBSTONE_TABLE, &[&age_key[9..]]));
            self.kv.delete(&age_key);
            // The record of this delete is gone now. An S3 listing that began before the delete
            // could bring the deleted name back. So from now on, refuse every listing that began
            // before the delete.
            let oldest = self.reader().counter(StateCounter::OldestListing)?;
            self.kv.set_counter(StateCounter::OldestListing, sequence.max(oldest));
            count -= 1;
        }
        self.kv.set_counter(StateCounter::Tombstones, count);
        Ok(())
    }

    /// Updates an inode that has lost a name. The caller has already deleted or replaced the
    /// directory entry, and `old_key` is the S3 key of the lost name.
    ///
    /// The inode is deleted, with two exceptions: a file stays if it has another hard link, or if a
    /// client might still have it open.
    pub(crate) fn unlink_inode(&mut self, id: InodeId, old_key: Option<&str>) -> FsResult<()> {
        let mut n = self.reader().inode(id)?;
        if let Some(file) = n.hard_link_target() {
            self.drop_hard_link(n, file)?;
        } else if !n.has_hard_links() || !self.try_promote_link_to_primary_name(n.clone())? {
            // Store the inode's volume id in the inode now. The volume is normally derived from the
            // path, and the inode has no path after the unlink.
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
            Some(k) => self.reevaluate_s3_object_delete(k),
            None => Ok(()),
        }
    }

    /// Deletes an inode that has no name and no open handle. Schedules the delete of its S3 object,
    /// and tells the data nodes to drop its data.
    pub(crate) fn remove_inode(&mut self, n: LoadedInode) -> FsResult<()> {
        let (inode, write_offset_limit, is_file) =
            (n.id, n.end_offset_on_data_nodes(), n.is_file());
        if let Some(b) = &n.layout.backing_object {
            // Schedule the delete of the S3 object before deleting the inode's record. The DELETE
            // needs the object's etag for its If-Match, and that etag is read from the inode's
            // record.
            let s3_key = b.key.clone();
            self.release_s3_key_for_delete(&s3_key, inode)?;
        }
        // After a rename, a running upload has another key than the file's last name.
        let upload_key = match &n.flush_phase {
            FlushPhase::Flushing(f) => self.s3_key_of_request_nonce(f.request_nonce)?,
            _ => None,
        };
        self.delete_inode_records(n)?;
        if let Some(s3_key) = upload_key {
            self.reevaluate_s3_object_delete(&s3_key)?;
        }
        if is_file {
            self.queue_notification_to_primaries(NotificationToPrimary::Drop {
                inode,
                write_offset_limit,
            })?;
        }
        Ok(())
    }
}
