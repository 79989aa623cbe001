//! Reads through the local cache: decides whether its bytes are a file's current bytes (R248), and
//! which replies of the data nodes enter it (R247).

use crate::Result;
use crate::connection::grant::CachedAccessGrant;
use crate::connection::transfer::{self, ReadReply};
use crate::local_cache::{CacheKey, Claim, ClaimOutcome, LocalCache};
use crate::open::file::OpenFile;
use crate::open::inode::OpenInode;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use ebb_dataplane_protocol::header::{FLAG_RANDOM_READ, FLAG_SEQUENTIAL_READ};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::{Query, QueryReply};
use ebb_rpc::awake::timeout_excluding_stalls;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a read without a lease waits for the leader. Then it goes to a data node.
const VERSION_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// After the leader has failed to answer, reads of the file don't ask again for this time.
const VERSION_CHECK_PAUSE: Duration = Duration::from_secs(30);

/// The last request for a file's version that a read has sent.
pub(crate) struct VersionCheck {
    sent_at: Instant,
    /// `None`: the request has failed.
    reply: Option<Attr>,
}

impl OpenFile {
    /// Answers a read from the local cache on this thread, if that needs no request. A file that
    /// isn't whole needs readahead, so there only a random read is answered.
    pub(crate) fn try_read_local_cache(
        &self,
        offset: u64,
        len: u64,
        must_be_whole: bool,
    ) -> Option<Bytes> {
        let (inode, cluster) = (&self.inode, &self.inode.fs_state.cluster);
        let cache = cluster.local_cache.as_ref()?;
        let detector = || self.read_pattern_detector.lock();
        let must_be_whole = must_be_whole || detector().read_hint_flags() == FLAG_SEQUENTIAL_READ;
        let (key, grant) = inode.cache_key_and_grant()?;
        // The attributes are current at a moment during the read, and the key's bytes never change.
        if !inode.has_leased_content_of(&grant) || !inode.is_of_current_session(&grant) {
            return None;
        }
        let range = Some(offset..offset.checked_add(len)?.min(key.size));
        let bytes =
            cache.try_read_blocking(key, &range.filter(|r| !r.is_empty())?, must_be_whole)?;
        let (block, window) =
            (cluster.config.readahead_request_bytes, cluster.config.readahead_window_bytes);
        detector().update_readahead_window(offset, len, block, window);
        cache.record_hit(&bytes);
        Some(bytes)
    }
}

impl OpenInode {
    /// Reads the file range `start..end`, which must lie in one chunk, from the local cache or else
    /// from a data node. `hint_flags` tell the node whether the reader is sequential or random.
    pub(crate) async fn read_chunk_range(
        self: &Arc<Self>,
        start: u64,
        end: u64,
        hint_flags: u16,
    ) -> Result<Bytes> {
        let Some(cache) = &self.fs_state.cluster.local_cache else {
            return Ok(transfer::read_chunk_range(&**self, start, end, hint_flags).await?.bytes);
        };
        let bytes = Box::pin(self.read_through_cache(cache, start..end, hint_flags)).await?;
        self.complete_if_read_through(cache, &(start..end));
        Ok(bytes)
    }

    /// Whether the data nodes needn't fetch `range` in advance, because the local cache has it. A
    /// client with such a cache also starts no nodes for data that it may never read.
    pub(crate) async fn skips_prefetch_on_nodes(&self, range: Range<u64>) -> bool {
        let cluster = &self.fs_state.cluster;
        let Some(cache) = &cluster.local_cache else { return false };
        if cluster.cluster_map_cache.get().nodes.is_empty() {
            return true;
        }
        let Some((key, _)) = self.cache_key_and_grant() else { return false };
        cache.contains(key, range).await
    }

    async fn read_through_cache(
        self: &Arc<Self>,
        cache: &Arc<LocalCache>,
        range: Range<u64>,
        hint_flags: u16,
    ) -> Result<Bytes> {
        // After a takeover, or a new session, only a node would otherwise bring the first grant.
        if self.state().may_use_cached_content() {
            let deadline = self.fs_state.cluster.new_call_deadline();
            self.get_or_request_grant(None, None, deadline).await?;
        }
        let mut claim = None;
        if let Some((key, grant)) = self.cache_key_and_grant() {
            let mut cached = cache.read(key, range.clone()).await;
            if cached.is_none() {
                // A reader that has announced random reads wants only the bytes that it asks for.
                match cache.claim_missed_range(key, &range, hint_flags != FLAG_RANDOM_READ).await {
                    ClaimOutcome::Done => cached = cache.read(key, range.clone()).await,
                    ClaimOutcome::ToDo(own) => claim = own,
                }
            }
            // The version is checked last, so that a miss never costs a request to the leader.
            if let Some(bytes) = cached {
                // The check may wait for the leader. The bytes stay in memory only if there is
                // room, and are otherwise read again (R265).
                let memory = &self.fs_state.cluster.buffer_memory;
                let reservation = memory.try_reserve(bytes.len());
                let may_keep = reservation.is_some() || self.has_leased_content_of(&grant);
                let mut kept = may_keep.then_some(bytes);
                if self.has_content_of(&grant).await {
                    if kept.is_none() {
                        kept = cache.read(key, range.clone()).await;
                    }
                    if let Some(bytes) = kept {
                        cache.record_hit(&bytes);
                        return Ok(bytes);
                    }
                }
            }
        }
        cache.record_miss();
        let reply = transfer::read_chunk_range(&**self, range.start, range.end, hint_flags).await?;
        if let Some(key) = self.cache_key_of(&reply) {
            let piece = claim.as_ref().and_then(|claim| Some(claim.piece.as_ref()?.0.clone()));
            let piece_claim = claim.take_if(|_| piece.is_some());
            cache.fill(key, reply.blocks_offset, &reply.blocks, claim);
            if let Some(piece) = piece {
                let fetch = Arc::clone(self).fetch_piece(Arc::clone(cache), piece, piece_claim);
                self.fs_state.runtime.spawn(fetch);
            }
        }
        Ok(reply.bytes)
    }

    /// Fetches the piece around a small miss, for the cache alone.
    async fn fetch_piece(
        self: Arc<Self>,
        cache: Arc<LocalCache>,
        piece: Range<u64>,
        claim: Option<Claim>,
    ) {
        match transfer::read_chunk_range(&*self, piece.start, piece.end, FLAG_RANDOM_READ).await {
            Ok(reply) => {
                if let Some(key) = self.cache_key_of(&reply) {
                    cache.fill(key, reply.blocks_offset, &reply.blocks, claim);
                }
            }
            Err(e) => tracing::debug!(error = %e, "could not fetch a piece for the local cache"),
        }
    }

    /// The key under which a data node's reply may be cached (R247).
    pub(super) fn cache_key_of(&self, reply: &ReadReply) -> Option<CacheKey> {
        // The key comes from the grant of the last attempt, because a retry may get a newer one.
        let key = CacheKey::of(self.state().last_known_attr(), &reply.grant.decoded_grant);
        key.filter(|_| reply.is_clean)
    }

    /// The key of the file's bytes as this client last knew them, and the grant that names them.
    /// `None` if the file is dirty, or if this client has changed it.
    pub(crate) fn cache_key_and_grant(&self) -> Option<(CacheKey, Arc<CachedAccessGrant>)> {
        let state = self.state();
        let grant = state.access_grant.as_ref().filter(|_| state.may_use_cached_content())?;
        let (attr, decoded) = (state.last_known_attr(), &grant.decoded_grant);
        // All attributes that pass this check give the same key.
        if !CacheKey::is_clean_content(attr, decoded) {
            return None;
        }
        let key = *grant.local_cache_key.get_or_init(|| CacheKey::of(attr, decoded));
        Some((key?, Arc::clone(grant)))
    }

    /// Whether the file is clean now, and has the content that `grant` names.
    pub(super) async fn has_content_of(&self, grant: &CachedAccessGrant) -> bool {
        let is_same = |attr: &Attr| CacheKey::is_clean_content(attr, &grant.decoded_grant);
        // A flush recalls no lease, so the leased attributes may be older than the grant.
        let is_confirmed = self.has_leased_content_of(grant)
            || self.ask_leader_for_version().await.is_some_and(|attr| is_same(&attr));
        is_confirmed && self.is_of_current_session(grant)
    }

    pub(super) fn has_leased_content_of(&self, grant: &CachedAccessGrant) -> bool {
        let is_same = |attr: &Attr| CacheKey::is_clean_content(attr, &grant.decoded_grant);
        let is_allowed = self.state().locks_allow_leased_hit(grant);
        is_allowed && self.fs_state.cluster.metadata_cache.is_leased_attr(self.id, is_same)
    }

    /// Asks the leader for the file's attributes after a lock was granted, if the local cache may
    /// have the file. Then the reads under that lock need no request.
    pub(crate) async fn check_version_after_lock(&self) -> Option<Attr> {
        self.fs_state.cluster.local_cache.as_ref()?;
        self.cache_key_and_grant()?;
        self.ask_leader_for_version().await
    }

    /// A new session may be one of a new cluster, whose content ids mean other bytes.
    pub(super) fn is_of_current_session(&self, grant: &CachedAccessGrant) -> bool {
        grant.session_epoch == self.fs_state.cluster.session.id_and_epoch().1
    }

    /// Returns attributes that the file has had during this call. Concurrent reads share a request.
    #[boxed]
    async fn ask_leader_for_version(&self) -> Option<Attr> {
        let began = Instant::now();
        let mut last = self.last_version_check.lock().await;
        if let Some(VersionCheck { sent_at, reply }) = last.as_deref()
            && (*sent_at > began || reply.is_none() && sent_at.elapsed() < VERSION_CHECK_PAUSE)
        {
            return reply.clone();
        }
        let lock_count = self.state().version_since_lock.lock_count;
        let (sent_at, query) =
            (Instant::now(), self.fs_state.cluster.query(Query::Version(self.id)));
        let reply = match timeout_excluding_stalls(VERSION_CHECK_TIMEOUT, query).await {
            Ok(Ok(QueryReply::Attr(attr))) => Some(attr),
            _ => None,
        };
        if let Some(attr) = &reply {
            let mut state = self.state();
            state.update_attr(attr);
            state.version_since_lock.record_reply(lock_count, attr);
        }
        last.insert(Box::new(VersionCheck { sent_at, reply })).reply.clone()
    }
}
