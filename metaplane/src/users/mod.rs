//! Users, their tokens and their volumes (docs/change/rules/15-rights.md). The *user table* in the
//! state machine lists them.
//!
//! The life of a user:
//!
//! 1. `table.rs` adds the user and a volume to the table, and issues a token.
//! 2. For each request, `tokens.rs` validates the token and finds its rights. `limits.rs` refuses
//!    the request if the user already has too much of the leader.
//! 3. `bill.rs` writes the user's usage of each hour to the bucket.
//! 4. When the user is revoked, `tokens.rs` refuses the token, and `table.rs` ends its sessions.

pub(crate) mod bill;
pub(crate) mod limits;
pub(crate) mod table;
pub(crate) mod tokens;

use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::clients::ClientServices;
use crate::nodes::DataNodeManager;
use bill::Billing;
use limits::PerUserLimiter;
use std::sync::Arc;
use table::UserTableAdmin;
use tokens::TokenAuthenticator;

/// The parts of one metadata shard that manage users.
pub(crate) struct UserServices {
    pub(crate) table: Arc<UserTableAdmin>,
    pub(crate) tokens: Arc<TokenAuthenticator>,
    pub(crate) limiter: Arc<PerUserLimiter>,
    pub(crate) billing: Arc<Billing>,
}

impl UserServices {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        nodes: &Arc<DataNodeManager>,
        clients: &ClientServices,
    ) -> Self {
        let ClientServices { lookups, sessions, .. } = clients;
        Self {
            table: Arc::new(UserTableAdmin::new(context, bucket_manager, lookups, sessions)),
            tokens: Arc::new(TokenAuthenticator::new(context)),
            limiter: Arc::new(PerUserLimiter::new(context, nodes)),
            billing: Arc::new(Billing::new(context, bucket_manager)),
        }
    }
}
