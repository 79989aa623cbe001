//! Handles operators' calls that change or show users and volumes. Also has the leader's loops that
//! act on the user table: they import volumes from S3, end the sessions of users who have lost a
//! right, and upload the table to the bucket (PROTOCOL R114, R118, R119).

use crate::base::{ShardContext, StopSignal};
use crate::bucket::BucketManager;
use crate::clients::lookups::Lookups;
use crate::clients::sessions::Sessions;
use ebb_dataplane_protocol::UserId;
use ebb_dataplane_protocol::token::Token;
use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::shards::{ShardCall, shard_of_s3_key};
use ebb_metaplane_protocol::user_table::{
    TokenStatus, UserTable, UserTableChange, Volume, VolumeStatus, VolumeUsageInShard,
};
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult};
use ebb_voter::raft::clock;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Before an existing directory is made a volume (a subtree with its own owner and quota), the
/// leader checks that no hard link crosses its boundary. One read of the state scans this many hard
/// links.
const HARD_LINKS_PER_SCAN_STEP: usize = 1_000;
/// How often the leader's loops for the user table run. They import volumes that aren't fully
/// listed from S3, end the sessions of users who have lost an access right, and retry the table's
/// upload to the bucket.
const USER_TABLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// After this long, the import of a volume gives way to the next one. A bucket's listing may never
/// end (R259).
const VOLUME_IMPORT_TURN: Duration = Duration::from_secs(120);
/// Maximum number of tokens in use that `ebb token list` shows. So many fit into one reply.
const LISTED_TOKENS_MAX: usize = 10_000;

/// Changes and shows the user table, and carries out what follows from a change.
pub(crate) struct UserTableAdmin {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    lookups: Arc<Lookups>,
    sessions: Arc<Sessions>,
    /// Locked during a change of the user table.
    change_lock: tokio::sync::Mutex<()>,
}

impl UserTableAdmin {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        lookups: &Arc<Lookups>,
        sessions: &Arc<Sessions>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            lookups: Arc::clone(lookups),
            sessions: Arc::clone(sessions),
            change_lock: Default::default(),
        }
    }

    /// Changes the user table. Returns after the change is committed and the new table is uploaded
    /// to the S3 bucket.
    pub(crate) async fn change_user_table(&self, change: &UserTableChange) -> FsResult<()> {
        self.check_user_table_can_change()?;
        // A log entry of an older version would lose the table's new fields, without an error.
        let version = self.context.voter.cluster_version();
        ebb_dataplane_protocol::codec::try_encode(change, version)
            .map_err(|too_low| FsError::Invalid(too_low.to_string()))?;
        if let UserTableChange::CreateVolume { path, .. } = change {
            match shard_of_s3_key(path, self.context.shard.shard_count) {
                0 => self.check_path_can_become_volume(path).await?,
                shard => drop(
                    self.context
                        .call_shard_leader(shard, ShardCall::CheckNoHardLinksCross(path.clone()))
                        .await?,
                ),
            }
        }
        self.replace_user_table(|table, now_ms| table.with_change(change, now_ms)).await
    }

    pub(crate) fn check_user_table_can_change(&self) -> FsResult<()> {
        if self.context.config.bucket.read_only || !self.context.shard.is_first_shard() {
            let why = "this cluster takes its users from the bucket, and doesn't write there";
            return Err(FsError::NotPermitted(why.into()));
        }
        Ok(())
    }

    /// Commits and uploads the table that `change` makes of the present one, at a time in ms.
    pub(crate) async fn replace_user_table(
        &self,
        change: impl FnOnce(&UserTable, u64) -> FsResult<UserTable>,
    ) -> FsResult<()> {
        {
            let _alone = self.change_lock.lock().await;
            if self.context.voter.read(|r| r.namespace_status()).await??.is_cluster_shutting_down {
                return Err(FsError::ShuttingDown);
            }
            let before = self.context.user_table()?;
            let table = change(&before, (clock::wall_clock().0 / 1_000_000).unsigned_abs())?;
            if table.version != before.version {
                let (table, after) = (Box::new(table), Some(before.version));
                self.context
                    .submit_server_command(Command::SetUserTable { user_table: table, after })
                    .await?;
                self.context.loop_wakeups.user_table_changed.notify_one();
            }
        }
        // Wakes the loop that ends the sessions which lost a right. Each metadata shard refuses
        // those sessions as soon as it has the new table, but ending them frees their locks and
        // delegations.
        self.context.loop_wakeups.user_access_revoked.notify_one();
        self.bucket_manager.wait_for_bucket_after_failover().await;
        self.bucket_manager.upload_user_table_if_outdated(false).await.map_err(|e| {
            FsError::S3Unavailable(format!(
                "the change holds, but the bucket doesn't have it yet; the cluster keeps trying: {e}"
            ))
        })
    }

    /// Checks that a path can become a volume: it is a directory or doesn't exist, and no file has
    /// hard links both inside and outside of it.
    pub(crate) async fn check_path_can_become_volume(&self, path: &str) -> FsResult<()> {
        match self.lookups.attr_at_path(path).await {
            Ok(attr) if attr.kind != FileKind::Directory => return Err(FsError::NotDirectory),
            Ok(_) => {}
            // The parent's listing may be seconds old. The volume's new directory would then hide
            // the objects that another tool has just written, and the volume would count as empty.
            Err(FsError::NotFound) => self.bucket_manager.import_new_directory(path).await?,
            Err(e) => return Err(e),
        }
        let mut from = None;
        loop {
            let found = self
                .context
                .voter
                .read_local_state_then_yield(|r| {
                    r.find_hard_link_crossing_subtree(path, &mut from, HARD_LINKS_PER_SCAN_STEP)
                })
                .await;
            if let Some(link) = found?? {
                return Err(FsError::Invalid(format!(
                    "the file /{link} has names inside and outside of /{path}: replace one with a copy"
                )));
            }
            if from.is_none() {
                return Ok(());
            }
        }
    }

    /// Ends the sessions that were opened before their user lost a right, or with a token that is
    /// revoked now (R118).
    async fn end_sessions_that_lost_rights(&self) -> FsResult<()> {
        let table = self.context.user_table()?;
        if table.version == 0 {
            return Ok(());
        }
        let mut all = self.context.read_state(|r| r.token_authenticated_sessions())?;
        all.retain(|(_, holder, _)| table.has_session_user_lost_rights(holder));
        self.sessions.end_sessions(all.into_iter().map(|(session, ..)| session).collect()).await
    }

    /// Issues a token without restrictions (caveats) for the user `name`, and returns the token's
    /// text.
    pub(crate) async fn issue_token(&self, name: &str) -> FsResult<String> {
        let table = self.context.voter.read(|r| r.user_table()).await??;
        let user = table.user_by_name(name)?;
        if user.is_revoked {
            let why = format!("{name} was revoked: `ebb user add {name}` allows new tokens");
            return Err(FsError::Invalid(why));
        }
        let server = ebb_rpc::tls::public_key(&self.context.cluster_key);
        Ok(Token::new(&self.context.cluster_key, server, name, user.epoch).to_text())
    }

    /// Answers [`AdminCall::Tokens`](ebb_metaplane_protocol::AdminCall::Tokens).
    pub(crate) async fn token_statuses(&self) -> FsResult<Vec<TokenStatus>> {
        let sessions = self.context.voter.read(|r| r.token_authenticated_sessions()).await;
        let (table, mut counts) = (self.context.user_table()?, BTreeMap::new());
        for (_, token, _) in sessions?? {
            if !table.has_session_user_lost_rights(&token) {
                *counts.entry((token.user, token.id)).or_insert(0) += 1;
            }
        }
        let revoked = table.revoked_token_ids.iter().map(|id| TokenStatus {
            id: Some(id.clone()),
            user: None,
            is_revoked: true,
            session_count: 0,
        });
        let in_use = counts.into_iter().map(|((user, id), session_count)| TokenStatus {
            id,
            user: table.user_by_id(user).map(|user| user.name.clone()),
            is_revoked: false,
            session_count,
        });
        Ok(revoked.chain(in_use.take(LISTED_TOKENS_MAX)).collect())
    }

    /// Returns the status of the volumes that a token with these rights may use. With `rights` =
    /// `None`, returns all volumes.
    pub(crate) async fn volume_statuses(
        &self,
        mut uses: Vec<VolumeUsageInShard>,
        rights: Option<&TokenRights>,
    ) -> FsResult<Vec<VolumeStatus>> {
        for reply in self.context.call_other_shard_leaders(&ShardCall::VolumeUsage).await? {
            uses.extend(reply.into_volume_usage()?);
        }
        let uses: HashMap<_, _> = uses.into_iter().map(|used| (used.id, used)).collect();
        let table = self.context.user_table()?;
        let name = |id: UserId| table.user_by_id(id).map(|user| user.name.clone());
        let status = |volume: &Volume| {
            let is_shown = |id| {
                rights.is_none_or(|r| {
                    r.cluster_wide_right.is_some() || [volume.owner, id].contains(&r.user)
                })
            };
            let shares = volume.shares.iter().filter(|(id, _)| is_shown(*id));
            let used = uses.get(&volume.id);
            VolumeStatus {
                path: volume.path.clone(),
                owner: name(volume.owner),
                shares: shares.filter_map(|(id, right)| Some((name(*id)?, *right))).collect(),
                limits: volume.limits,
                bytes: used.map_or(0, |used| used.used_bytes),
                names: used.map_or(0, |used| used.dir_entry_count),
                counted: used.is_none_or(|used| used.is_usage_count_complete),
                overdue: used.and_then(|used| used.overdue.clone()),
            }
        };
        let is_shown = |v: &&Volume| rights.is_none_or(|rights| rights.right_in(v.id).is_some());
        let mut all: Vec<_> = table.volumes.iter().filter(is_shown).map(status).collect();
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// The id of the user with this name, if a name is given.
    pub(crate) fn user_id_by_name(&self, name: Option<&String>) -> FsResult<Option<UserId>> {
        name.map(|name| Ok(self.context.user_table()?.user_by_name(name)?.id)).transpose()
    }

    /// Runs the leader's loop that imports all objects of each volume from S3 into the namespace.
    /// Quotas need this: a volume's usage counts only the files that were listed at least once.
    pub(crate) async fn run_volume_import_loop(&self, stop: StopSignal) {
        loop {
            if let Some(Err(e)) = stop.0.run_until_cancelled(self.import_volumes_from_s3()).await {
                tracing::debug!(error = %e, "listing a volume failed; retrying");
            }
            if stop
                .is_stopped_after_wakeup(
                    &self.context.loop_wakeups.user_table_changed,
                    USER_TABLE_POLL_INTERVAL,
                )
                .await
            {
                return;
            }
        }
    }

    async fn import_volumes_from_s3(&self) -> FsResult<()> {
        let table = self.context.user_table()?;
        let uses = self.context.read_state(|r| r.usage_of_all_volumes())?;
        let uses: HashMap<_, _> =
            uses.into_iter().map(|used| (used.id, used.is_usage_count_complete)).collect();
        let mut result = Ok(());
        for Volume { id, path, .. } in &table.volumes {
            if shard_of_s3_key(path, self.context.shard.shard_count) == self.context.shard.index
                && uses.get(id) != Some(&true)
            {
                result = result.and(match self.lookups.attr_at_path(path).await {
                    Ok(dir) => {
                        let listing = self.bucket_manager.list_uncounted_objects(dir.inode, false);
                        tokio::time::timeout(VOLUME_IMPORT_TURN, listing).await.unwrap_or(Ok(()))
                    }
                    Err(e) => Err(e),
                });
            }
        }
        result
    }

    /// The leader's loop that ends the sessions of users who have lost a right.
    pub(crate) async fn run_revoked_session_cleanup(&self, stop: StopSignal) {
        while !stop
            .is_stopped_after_wakeup(
                &self.context.loop_wakeups.user_access_revoked,
                USER_TABLE_POLL_INTERVAL,
            )
            .await
        {
            if let Err(e) = self.end_sessions_that_lost_rights().await {
                tracing::debug!(error = %e, "ending sessions failed; retrying");
            }
        }
    }

    /// Runs the leader's loop that retries the upload of the user table to the bucket. Each change
    /// uploads the table at once, so the loop has work only if that upload has failed.
    pub(crate) async fn run_user_table_upload_loop(&self, stop: StopSignal) {
        while !stop.is_stopped_after_sleep(USER_TABLE_POLL_INTERVAL).await {
            if let Err(e) = self.bucket_manager.upload_user_table_if_outdated(false).await {
                tracing::debug!(error = %e, "storing the user table failed; retrying");
            }
        }
    }
}
