//! The leader's cache of the user table and of each token's rights. `server/token_check.rs` fills
//! the cache, and uses it to check requests.

use ebb_metaplane_protocol::rights::TokenRights;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// The rights that follow from the user table, and how current that table is.
#[derive(Default)]
pub(crate) struct RightsCache {
    /// The version of the user table from which the cached rights follow.
    pub(crate) user_table_version: u64,
    /// The rights of each recently used token, keyed by the hash that identifies the token.
    pub(crate) rights_by_token_identity_hash: HashMap<u128, Arc<TokenRights>>,
    /// When this metadata shard last requested a copy of the user table, with success, from the
    /// first shard, which owns the table. The copy is trusted only for a limited time from then on,
    /// like a lease. Only this process checks that time, so the local monotonic clock is enough.
    pub(crate) user_table_fetched_at: Option<Instant>,
    /// In a read-only cluster: when the last read of the bucket's user table began that found
    /// nothing newer than this shard's (R260).
    pub(crate) matched_bucket_user_table_at: Option<Instant>,
    /// Why the last such read has failed.
    pub(crate) bucket_user_table_error: Option<String>,
}

/// The leader's [`RightsCache`] behind a mutex: the table of users and volumes, and the access
/// rights of recently used tokens.
#[derive(Default)]
pub(crate) struct SharedRightsCache(Mutex<RightsCache>);

impl SharedRightsCache {
    pub(crate) fn rights_cache(&self) -> MutexGuard<'_, RightsCache> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that this metadata shard has fetched the user table from the first shard, with a
    /// request that was sent at the time `at`. The copy includes all changes up to that time.
    pub(crate) fn record_user_table_fetch(&self, at: Instant) {
        self.rights_cache().user_table_fetched_at = Some(at);
    }

    /// Records the outcome of a read of the bucket's user table, which began at the time `at`.
    pub(crate) fn record_read_of_bucket_user_table(
        &self,
        at: Instant,
        outcome: Result<(), String>,
    ) {
        let mut cache = self.rights_cache();
        if outcome.is_ok() {
            cache.matched_bucket_user_table_at = Some(at);
        }
        cache.bucket_user_table_error = outcome.err();
    }
}
