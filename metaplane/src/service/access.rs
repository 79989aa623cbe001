//! The leader's cache of the user table and of the tokens' rights. `server/token_check.rs` fills
//! it, and checks requests against it.

use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::user_table::UserTable;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// The user table, and the rights that follow from it.
#[derive(Default)]
pub(crate) struct RightsCache {
    pub(crate) user_table: Arc<UserTable>,
    /// The cached rights, by `Claims::token_identity_hash`.
    pub(crate) rights_by_token_identity_hash: HashMap<u128, Arc<TokenRights>>,
    /// When this shard sent the last request for the user table that the first shard answered. That
    /// begins a lease which this process holds, so the time is by the machine's clock.
    pub(crate) user_table_fetched_at: Option<Instant>,
}

/// The leader's cache of the user table.
#[derive(Default)]
pub(crate) struct SharedRightsCache(Mutex<RightsCache>);

impl SharedRightsCache {
    pub(crate) fn rights_cache(&self) -> MutexGuard<'_, RightsCache> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that this shard's user table is as new as the first shard's was at `at`.
    pub(crate) fn record_user_table_fetch(&self, at: Instant) {
        self.rights_cache().user_table_fetched_at = Some(at);
    }
}
