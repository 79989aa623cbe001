//! Keeps the users and volumes of a read-only cluster as current as those of the cluster that
//! writes to its bucket (PROTOCOL R260).
//!
//! The leader of each metadata shard reads the present `.ebb/users`, also in a view. The first
//! shard's leader commits a newer table, and the other shards copy it from there. A read that finds
//! nothing newer than the shard's table lets `users/tokens.rs` serve tokens for a while.

use crate::base::{ShardContext, StopSignal};
use crate::bucket::BucketManager;
use crate::bucket::open::OpenBucket;
use crate::bucket::user_table::{FoundUserTable, USER_TABLE_KEY};
use crate::users::tokens::TokenAuthenticator;
use ebb_bucket::{BucketConfig, Etag};
use ebb_dataplane_protocol::BucketId;
use ebb_metaplane_protocol::Command;
use ebb_metaplane_protocol::user_table::{UserTable, Volume, is_path_within};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The pause between two reads of `.ebb/users`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the cluster has no user table, and so no token that could be revoked.
const POLL_INTERVAL_WITHOUT_USERS: Duration = Duration::from_secs(10);
/// Maximum time for one attempt.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the table that replaces `own`. `past` is the table of a view's time.
///
/// The cluster keeps its added buckets. So a volume is left out if its path has other files here
/// than in the writing cluster: those of another bucket, or those of a former owner. Files
/// that were in no volume were the operator's.
fn merge_tables(own: &UserTable, mut present: UserTable, past: Option<&UserTable>) -> UserTable {
    let present_buckets = std::mem::replace(&mut present.buckets, own.buckets.clone());
    let has_same_bucket = |volume: &Volume| {
        let [here, there] = [&own.buckets, &present_buckets].map(|buckets| {
            let found = buckets.iter().find(|b| is_path_within(&volume.path, &b.directory));
            found.map(|bucket| bucket.id)
        });
        here == there
    };
    let had_other_owner = |volume: &Volume| {
        let Some(past) = past else { return false };
        let is_around = |former: &Volume| is_path_within(&volume.path, &former.path);
        !past.volumes.iter().any(is_around)
            || past.volumes.iter().any(|former| {
                former.owner != volume.owner
                    && (is_around(former) || is_path_within(&former.path, &volume.path))
            })
    };
    present.volumes.retain(|volume| has_same_bucket(volume) && !had_other_owner(volume));
    present
}

/// Follows `.ebb/users` during one leadership.
pub(super) struct UserTableFollower {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    tokens: Arc<TokenAuthenticator>,
    /// The table that was read last. It saves a GET while the object is unchanged.
    last_read: Option<(Etag, FoundUserTable)>,
    /// Whether a table had a valid signature. After that, each new table needs one.
    has_seen_signature: bool,
}

impl UserTableFollower {
    pub(super) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        tokens: &Arc<TokenAuthenticator>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            tokens: Arc::clone(tokens),
            last_read: None,
            has_seen_signature: false,
        }
    }

    /// The leader's loop that follows `.ebb/users`. Ends at once unless the cluster is read-only.
    pub(super) async fn run(mut self, stop: StopSignal) {
        if !self.context.config.bucket.read_only {
            return;
        }
        let bucket = self.open_present_first_bucket();
        loop {
            let began = Instant::now();
            let poll = Box::pin(self.follow_user_table(&bucket));
            let poll = tokio::time::timeout(POLL_TIMEOUT, poll);
            let Some(outcome) = stop.0.run_until_cancelled(poll).await else { return };
            let outcome = outcome.unwrap_or_else(|_| Err("the bucket doesn't answer".into()));
            self.tokens.record_read_of_bucket_user_table(began, outcome);
            let pause = match self.context.user_table() {
                Ok(table) if table.version == 0 => POLL_INTERVAL_WITHOUT_USERS,
                _ => POLL_INTERVAL,
            };
            if stop.is_stopped_after_sleep(pause).await {
                return;
            }
        }
    }

    fn open_present_first_bucket(&self) -> Arc<OpenBucket> {
        let first = &self.bucket_manager.first_bucket;
        if first.config().at_unix_ms.is_none() {
            return Arc::clone(first);
        }
        let config = BucketConfig { at_unix_ms: None, ..first.config().clone() };
        self.bucket_manager.new_open_bucket(first.open_other(BucketId::FIRST, config), None)
    }

    /// Succeeds if this shard has the bucket's table afterwards.
    async fn follow_user_table(&mut self, bucket: &OpenBucket) -> Result<(), String> {
        let etag = bucket.head(USER_TABLE_KEY).await.map_err(|e| e.to_string())?.etag;
        let manager = &self.bucket_manager;
        if self.last_read.as_ref().is_none_or(|(known, _)| *known != etag) {
            let found = manager.read_user_table_of(bucket).await.map_err(|e| e.to_string())?;
            let found = found.ok_or("it was removed")?;
            manager.check_and_copy_followed_table(&found).await?;
            self.last_read = Some((etag, found));
        }
        let (_, present) = self.last_read.as_ref().ok_or("it was removed")?;
        if present.has_unverified_users() && !self.context.config.trust_users {
            return Err("it wasn't signed with this cluster's key; if release 0.1.0 or a cluster \
                        with another key writes it, stop this one, and start it with --trust-users"
                .into());
        }
        self.has_seen_signature |= present.is_signed;
        let own = self.context.user_table().map_err(|e| e.to_string())?;
        if present.table.version == own.version {
            // The cluster may have started with a forged table that has the true one's version.
            let is_same = own.users == present.table.users
                && own.volumes.iter().all(|volume| present.table.volumes.contains(volume));
            return if is_same {
                Ok(())
            } else {
                Err("it has changed, but not its version".into())
            };
        }
        if present.table.version < own.version {
            return Err("an older table has replaced it".into());
        }
        if !self.context.shard.is_first_shard() {
            return Err("the first metadata shard hasn't read its last change".into());
        }
        // Otherwise a writer of the first bucket could make himself an admin, or share an added
        // bucket with himself (R244). A cluster with another key can check no signature.
        let has_open_buckets = own.buckets.iter().any(|bucket| !bucket.is_unverified);
        if !present.is_signed && (self.has_seen_signature || has_open_buckets) {
            return Err("it wasn't signed with this cluster's key".into());
        }
        let past = match self.context.config.bucket.at_unix_ms {
            Some(_) => {
                let found = manager.read_user_table_of(&manager.first_bucket).await;
                Some(found.map_err(|e| e.to_string())?.map(|found| found.table).unwrap_or_default())
            }
            None => None,
        };
        let user_table = Box::new(merge_tables(&own, present.table.clone(), past.as_ref()));
        let replace = Command::SetUserTable { user_table, after: Some(own.version) };
        self.context.submit_server_command(replace).await.map_err(|e| e.to_string())?;
        self.context.loop_wakeups.user_table_changed.notify_one();
        self.context.loop_wakeups.user_access_revoked.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{UserId, VolumeId};
    use ebb_metaplane_protocol::buckets::AddedBucket;

    /// A table with volumes as (path, owner), and buckets as (directory, id).
    fn table(volumes: &[(&str, u32)], buckets: &[(&str, u64)]) -> UserTable {
        let volume = |(path, owner): &(&str, u32)| Volume {
            id: VolumeId(1),
            path: (*path).into(),
            owner: UserId(*owner),
            shares: Vec::new(),
            limits: Default::default(),
        };
        let bucket = |(directory, id): &(&str, u64)| AddedBucket {
            id: BucketId(*id),
            directory: (*directory).into(),
            config_json: String::new(),
            is_read_only: false,
            prefix_bytes: 0,
            is_unverified: false,
        };
        let volumes = volumes.iter().map(volume).collect();
        UserTable { volumes, buckets: buckets.iter().map(bucket).collect(), ..Default::default() }
    }

    fn paths(table: &UserTable) -> Vec<&str> {
        table.volumes.iter().map(|volume| volume.path.as_str()).collect()
    }

    #[test]
    fn a_new_volume_opens_no_bucket_that_its_directory_had_before() {
        let own = table(&[], &[("same", 1), ("removed", 2), ("replaced", 3)]);
        let volumes = ["plain", "same/a", "removed", "replaced/a", "added"].map(|path| (path, 1));
        let present = table(&volumes, &[("same", 1), ("replaced", 4), ("added", 5)]);
        let merged = merge_tables(&own, present, None);
        assert_eq!(paths(&merged), ["plain", "same/a"]);
        assert_eq!(merged.buckets, own.buckets);
    }

    #[test]
    fn a_view_gives_no_user_the_files_of_a_former_owner() {
        let past = table(&[("kept", 1), ("reused", 1), ("outer", 1), ("top/inner", 1)], &[]);
        let volumes = [("kept", 1), ("reused", 2), ("outer/a", 2), ("top", 2), ("new", 2)];
        let merged = merge_tables(&past, table(&volumes, &[]), Some(&past));
        assert_eq!(paths(&merged), ["kept"]);
    }
}
