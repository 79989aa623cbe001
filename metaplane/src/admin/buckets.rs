//! Handles `ebb bucket add`, `remove` and `list` (PROTOCOL R241, R242).
//!
//! The first shard's leader gets the call. It has the shard of the bucket's directory do the work,
//! and changes the user table last. A call that fails at any step may be repeated.

use super::flush::{INODES_PER_TREE_WALK_STEP, REPORTED_FLUSH_FAILURES_MAX};
use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::bucket::added::first_answer_of;
use crate::bucket::open::{OpenBucket, has_secret, parse_bucket_config};
use crate::clients::delegations::Delegations;
use crate::clients::lookups::Lookups;
use crate::flush::Flusher;
use crate::nodes::DataNodeManager;
use crate::users::table::UserTableAdmin;
use ebb_bucket::{BucketConfig, StoreKind};
use ebb_dataplane_protocol::{BucketId, ProtocolChange, VolumeId};
use ebb_metaplane_protocol::buckets::{
    AddedBucket, BucketCall, BucketCommand, BucketPhase, BucketState, BucketStatus,
};
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply, shard_of_root_dir_entry};
use ebb_metaplane_protocol::user_table::UserTable;
use ebb_metaplane_protocol::{Command, FileKind, FsError, FsResult};
use ebb_namespace::{BucketRecord, RECORDS_FORGOTTEN_PER_COMMAND_MAX, RemovalBlocker};
use ebb_rpc::awake::Instant;
use std::sync::Arc;
use std::time::Duration;

/// One call works on a removal for this long, and then reports what it waits for.
const REMOVAL_REPLY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before a removal, or an addition, looks again at what it waits for.
const BUCKET_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an addition waits for its bucket to become ready, before it reports another state.
const READY_WAIT_MAX: Duration = Duration::from_secs(10);

fn invalid<T>(why: String) -> FsResult<T> {
    Err(FsError::Invalid(why))
}

/// Returns an entry of the user table. Refuses a configuration that has a secret (R244).
fn new_entry(id: BucketId, directory: &str, config: &BucketConfig) -> FsResult<AddedBucket> {
    if has_secret(config) {
        return invalid("put the secret into a file on each server, and use --credentials".into());
    }
    Ok(AddedBucket {
        id,
        directory: directory.to_owned(),
        config_json: serde_json::to_string(config).map_err(|e| FsError::Io(e.to_string()))?,
        is_read_only: config.read_only,
        prefix_bytes: config.key_prefix().len() as u32,
        is_unverified: false,
    })
}

/// Refuses a new bucket whose server would get the servers' own token for Google or Azure, which is
/// good for their other buckets, too. A signature for S3 is good for one request only.
fn check_no_token_goes_to_other_server(new: &BucketConfig, first: &BucketConfig) -> FsResult<()> {
    match &new.endpoint {
        Some(endpoint)
            if new.store != StoreKind::S3
                && new.credentials_name.is_none()
                && new.endpoint != first.endpoint =>
        {
            invalid(format!(
                "{endpoint} would get the servers' own token, which also opens their other \
                 buckets: name other credentials with --credentials"
            ))
        }
        _ => Ok(()),
    }
}

/// Refuses to remove a bucket that has a volume, whose next files would go to the first bucket.
fn check_no_volume_in_bucket(table: &UserTable, directory: &str) -> FsResult<()> {
    let inside = table.volumes.iter().filter(|v| v.path.split('/').next() == Some(directory));
    let paths = Vec::from_iter(inside.map(|volume| format!("/{}", volume.path)));
    if paths.is_empty() {
        return Ok(());
    }
    invalid(format!(
        "the bucket of /{directory} has volumes, whose next files would go to the first bucket. \
         Run `ebb volume remove` for each, and try again: {}",
        paths.join(", ")
    ))
}

/// Adds, removes and lists buckets.
pub(crate) struct BucketAdmin {
    context: Arc<ShardContext>,
    bucket_manager: Arc<BucketManager>,
    nodes: Arc<DataNodeManager>,
    flusher: Arc<Flusher>,
    delegations: Arc<Delegations>,
    lookups: Arc<Lookups>,
    users: Arc<UserTableAdmin>,
    /// Locked while a bucket is added, so that each addition is tested against the earlier ones.
    addition_lock: tokio::sync::Mutex<()>,
}

impl BucketAdmin {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        bucket_manager: &Arc<BucketManager>,
        nodes: &Arc<DataNodeManager>,
        flusher: &Arc<Flusher>,
        delegations: &Arc<Delegations>,
        lookups: &Arc<Lookups>,
        users: &Arc<UserTableAdmin>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            bucket_manager: Arc::clone(bucket_manager),
            nodes: Arc::clone(nodes),
            flusher: Arc::clone(flusher),
            delegations: Arc::clone(delegations),
            lookups: Arc::clone(lookups),
            users: Arc::clone(users),
            addition_lock: Default::default(),
        }
    }

    pub(crate) async fn handle_bucket_call(&self, call: BucketCall) -> FsResult<Vec<BucketStatus>> {
        let (BucketCall::Add { directory, .. } | BucketCall::Remove { directory, .. }) = &call
        else {
            return self.list_all_buckets().await;
        };
        self.users.check_user_table_can_change()?;
        let is_addition = matches!(call, BucketCall::Add { .. });
        if let BucketCall::Add { config_json, .. } = &call
            && self.context.user_table()?.buckets.iter().all(|entry| entry.directory != *directory)
        {
            // A silent endpoint must not hold the lock, for which all other additions wait.
            let config = self.with_limits_of_servers(parse_bucket_config(config_json)?);
            check_no_token_goes_to_other_server(&config, &self.context.config.bucket)?;
            let entry = new_entry(BucketId(1), directory, &config)?;
            let bucket = self.bucket_manager.first_bucket.open_other(entry.id, config);
            let _ = Box::pin(first_answer_of(&bucket)).await?;
        }
        let alone = if is_addition { Some(self.addition_lock.lock().await) } else { None };
        let table = self.context.voter.read(|r| r.user_table()).await??;
        let entry = table.buckets.iter().find(|entry| entry.directory == *directory);
        if !is_addition && entry.is_some() {
            check_no_volume_in_bucket(&table, directory)?;
        }
        let shard = shard_of_root_dir_entry(directory.as_bytes(), self.context.shard.shard_count);
        match self.send_bucket_call_to_shard(shard, call.clone(), table.version).await? {
            ShardReply::Reserved(entry) => {
                self.users
                    .replace_user_table(|latest, now_ms| {
                        // Another leader may have added a bucket, which the test hasn't seen.
                        if latest.buckets.iter().any(|other| !table.buckets.contains(other)) {
                            return Err(ebb_namespace::retry_later_error(
                                "another bucket was added",
                            ));
                        }
                        latest.with_bucket(directory, Some(entry.clone()), now_ms)
                    })
                    .await?;
                drop(alone);
                let mut added = self.wait_until_bucket_is_ready(shard, entry.id).await?;
                if let Some(ready) = added.iter_mut().find(|s| s.state == BucketState::Ready)
                    && entry.is_read_only
                    && self.bucket_manager.is_known_to_be_empty(&entry).await
                {
                    ready.warnings.push("it has no objects: check the URL's prefix".into());
                }
                Ok(added)
            }
            ShardReply::Buckets(left) if left.is_empty() => {
                // If the directory has got another bucket meanwhile, that one stays.
                self.users
                    .replace_user_table(|table, now_ms| {
                        match entry.and_then(|entry| table.bucket_by_id(entry.id)) {
                            Some(_) => check_no_volume_in_bucket(table, directory)
                                .and_then(|()| table.with_bucket(directory, None, now_ms)),
                            None => Ok(table.clone()),
                        }
                    })
                    .await?;
                // The reply to this call shows that the shard has the new table.
                let version = self.context.user_table()?.version;
                self.send_bucket_call_to_shard(shard, BucketCall::List, version).await?;
                Ok(left)
            }
            reply => Ok(reply.into_buckets()?),
        }
    }

    async fn send_bucket_call_to_shard(
        &self,
        shard: u8,
        call: BucketCall,
        table_version: u64,
    ) -> FsResult<ShardReply> {
        match shard == self.context.shard.index {
            true => Box::pin(self.handle_bucket_call_in_shard(call, table_version)).await,
            false => {
                self.context.call_shard_leader(shard, ShardCall::Bucket(call, table_version)).await
            }
        }
    }

    async fn list_buckets_of_shard(&self, shard: u8) -> FsResult<Vec<BucketStatus>> {
        let version = self.context.user_table()?.version;
        let reply = self.send_bucket_call_to_shard(shard, BucketCall::List, version).await?;
        Ok(reply.into_buckets()?)
    }

    async fn list_all_buckets(&self) -> FsResult<Vec<BucketStatus>> {
        let mut all: Vec<BucketStatus> = Vec::new();
        for shard in 0..self.context.shard.shard_count {
            for status in self.list_buckets_of_shard(shard).await? {
                match all.first_mut().filter(|_| status.id.is_none()) {
                    Some(first) => {
                        first.dirty_inodes += status.dirty_inodes;
                        first.dirty_bytes = first.dirty_bytes.saturating_add(status.dirty_bytes);
                    }
                    None => all.push(status),
                }
            }
        }
        // A bucket may work for the leaders, but not for a node that lacks its credentials.
        let failures = self.nodes.liveness.recent_bucket_failures();
        for status in all.iter_mut().filter(|status| status.state == BucketState::Ready) {
            let id = status.id.unwrap_or(BucketId::FIRST);
            if let Some((node, failure)) = failures.iter().find(|(_, f)| f.bucket == id) {
                status.state = BucketState::Failing;
                status.error = Some(format!("on node {node}: {}", failure.error));
            }
        }
        all.sort_by(|a, b| a.directory.cmp(&b.directory));
        Ok(all)
    }

    async fn wait_until_bucket_is_ready(
        &self,
        shard: u8,
        id: BucketId,
    ) -> FsResult<Vec<BucketStatus>> {
        let until = Instant::now() + READY_WAIT_MAX;
        loop {
            let mut found = self.list_buckets_of_shard(shard).await?;
            found.retain(|status| status.id == Some(id));
            if found.iter().all(|s| s.state == BucketState::Ready) || Instant::now() >= until {
                return Ok(found);
            }
            tokio::time::sleep(BUCKET_POLL_INTERVAL).await;
        }
    }

    /// Does the part of an operator's call that concerns this metadata shard.
    pub(crate) async fn handle_bucket_call_in_shard(
        &self,
        call: BucketCall,
        table_version: u64,
    ) -> FsResult<ShardReply> {
        let until = Instant::now() + READY_WAIT_MAX;
        while self.context.voter.read(|r| r.user_table_version()).await?? < table_version {
            if Instant::now() >= until {
                return Err(ebb_namespace::retry_later_error("a shard has an old user table"));
            }
            tokio::time::sleep(BUCKET_POLL_INTERVAL).await;
        }
        self.context.loop_wakeups.buckets_changed.notify_one();
        match call {
            BucketCall::Add { directory, config_json, steals } => {
                let config = parse_bucket_config(&config_json)?;
                self.reserve_bucket(&directory, config, steals).await.map(ShardReply::Reserved)
            }
            BucketCall::Remove { directory, gives_up_changes } => {
                // The call may be late, and meant for an earlier bucket of this directory.
                if self.context.user_table()?.version != table_version {
                    return Err(ebb_namespace::retry_later_error("the user table has changed"));
                }
                let left = self.advance_bucket_removal(&directory, gives_up_changes).await?;
                Ok(ShardReply::Buckets(Vec::from_iter(left)))
            }
            BucketCall::List => {
                let mut all = vec![
                    self.bucket_manager.bucket_status(&self.bucket_manager.first_bucket, None),
                ];
                all.extend(self.bucket_manager.added_bucket_statuses()?);
                for status in &mut all {
                    self.count_dirty_inodes_of_bucket(status).await?;
                    if status.state == BucketState::Ready
                        && let Some(why) = self.why_top_of_bucket_is_stuck(status)?
                    {
                        (status.state, status.error) = (BucketState::Failing, Some(why));
                    }
                }
                Ok(ShardReply::Buckets(all))
            }
        }
    }

    /// Returns an upload's error, if the share that has the top of the bucket is stuck. The other
    /// volumes in the bucket don't count.
    fn why_top_of_bucket_is_stuck(&self, status: &BucketStatus) -> FsResult<Option<String>> {
        let table = self.context.user_table()?;
        let volume = table.volume_by_path(&status.directory).map_or(VolumeId::NONE, |v| v.id);
        let bucket = status.id.unwrap_or(BucketId::FIRST);
        Ok(self.flusher.share_states().stuck.reason_for(bucket, volume).cloned())
    }

    async fn submit_bucket_command(&self, command: BucketCommand) -> FsResult<()> {
        self.context.submit_server_command(Command::Bucket(command)).await?;
        self.context.loop_wakeups.buckets_changed.notify_one();
        Ok(())
    }

    /// The limits of requests are settings of the servers.
    fn with_limits_of_servers(&self, config: BucketConfig) -> BucketConfig {
        let BucketConfig { timeouts, concurrency, read_attempts, .. } = self.context.config.bucket;
        BucketConfig { timeouts, concurrency, read_attempts, ..config }
    }

    /// Tests a bucket, reserves its directory, and takes the bucket. Returns its entry.
    async fn reserve_bucket(
        &self,
        directory: &str,
        config: BucketConfig,
        steals: bool,
    ) -> FsResult<AddedBucket> {
        let (manager, table) = (&self.bucket_manager, self.context.user_table()?);
        let mut config = self.with_limits_of_servers(config);
        let may_have_profile =
            |r: ebb_namespace::StateReader<'_>| Ok(r.has_change(ProtocolChange::BucketHasProfile));
        if (config.profile.is_some() || config.requester_pays)
            && !self.context.read_state(may_have_profile)?
        {
            return invalid(
                "--profile and --requester-pays need `ebb upgrade finish` first".into(),
            );
        }
        let known = self.context.read_state(|r| r.bucket_record_of_directory(directory))?;
        // Without --uid or --gid, a repeated addition keeps the owner, and a new one gets that of
        // the first bucket's objects.
        let former = known.as_ref().filter(|record| !record.entry.is_unverified);
        let former = former.map(|record| parse_bucket_config(&record.entry.config_json));
        let former = former.transpose()?;
        let defaults = former.as_ref().unwrap_or(&self.context.config.bucket);
        let or_default = |id: u32, default: u32| if id == u32::MAX { default } else { id };
        config.uid = or_default(config.uid, defaults.uid);
        config.gid = or_default(config.gid, defaults.gid);
        let random_id = || BucketId((ebb_voter::random_u128() as u64).max(1));
        let id = known.as_ref().map_or_else(random_id, |record| record.entry.id);
        table.with_bucket(directory, Some(new_entry(id, directory, &config)?), 0)?;
        match &known {
            None => self.check_dir_can_get_bucket(directory).await?,
            Some(record) if !matches!(record.phase, BucketPhase::Adding | BucketPhase::Serving) => {
                let advice = "finish that with `ebb bucket remove`";
                return invalid(format!("the bucket of /{directory} is being removed: {advice}"));
            }
            Some(record) if record.entry.is_unverified => {}
            Some(record) => {
                let has = parse_bucket_config(&record.entry.config_json)?;
                let as_asked = self.with_limits_of_servers(has.clone());
                // The store has decided these, whatever the options said.
                let BucketConfig { etag_form, region, path_style, .. } = has.clone();
                if as_asked != (BucketConfig { etag_form, region, path_style, ..config.clone() }) {
                    return invalid(format!(
                        "/{directory} has {} already, with other options: use another directory, \
                         or `ebb bucket remove /{directory}` first",
                        has.url()
                    ));
                }
                if record.phase == BucketPhase::Serving && !steals {
                    return Ok(record.entry.clone());
                }
            }
        }
        let new =
            manager.new_open_bucket(manager.first_bucket.open_other(id, config.clone()), None);
        manager.test_new_bucket(&new, &table, steals).await?;
        config.etag_form = new.if_match_etag_form().unwrap_or_default();
        let entry = new_entry(id, directory, &new.with_found_location(config))?;
        self.submit_bucket_command(BucketCommand::Reserve(entry.clone())).await?;
        if let Some(found) = new.capabilities.get() {
            let _ = manager.bucket_by_id(id).capabilities.set(*found);
            manager.take_tested_bucket(&new, steals).await?;
        }
        Ok(entry)
    }

    /// Checks that a top-level directory is missing or empty, in the first bucket too.
    async fn check_dir_can_get_bucket(&self, directory: &str) -> FsResult<()> {
        let manager = &self.bucket_manager;
        match self.lookups.attr_at_path(directory).await {
            Ok(attr) if attr.kind == FileKind::Directory => {
                self.delegations.wait_for_queued_changes(attr.inode).await?;
                manager.advance_dir_listing(attr.inode).await?;
            }
            Ok(_) | Err(FsError::NotFound) => {}
            Err(e) => return Err(e),
        }
        let in_state = self.context.read_state(|r| r.check_dir_can_get_bucket(directory));
        if !matches!(in_state, Err(FsError::Invalid(_)))
            && let Some(key) = manager.first_bucket_key_below(directory).await?
        {
            return invalid(format!(
                "/{directory} isn't empty: the first bucket has '{key}'. If that was just removed, \
                 run `ebb flush --wait`"
            ));
        }
        in_state.map(drop)
    }

    /// Works on a removal for about [`REMOVAL_REPLY_INTERVAL`]. Returns `None` when the user table
    /// may drop the bucket.
    async fn advance_bucket_removal(
        &self,
        directory: &str,
        gives_up_changes: bool,
    ) -> FsResult<Option<BucketStatus>> {
        let manager = &self.bucket_manager;
        let Some(record) = self.context.read_state(|r| r.bucket_record_of_directory(directory))?
        else {
            return Ok(None);
        };
        let bucket = manager.bucket_by_id(record.entry.id);
        let mut removal = bucket.removal.lock().await;
        let step = async {
            let phase = self.context.read_state(|r| r.bucket_record(bucket.id()))?.map(|r| r.phase);
            if matches!(phase, Some(BucketPhase::Adding | BucketPhase::Serving)) {
                removal.has_queued_changes = false;
                self.submit_bucket_command(BucketCommand::Drain(bucket.id())).await?;
                self.flusher.flush_tracker.retry_all_failures_now();
            }
            if !removal.has_queued_changes {
                self.delegations.wait_for_queued_changes(record.dir).await?;
                removal.has_queued_changes = true;
            }
            self.drain_and_forget_bucket(&bucket, &record, gives_up_changes).await
        };
        let waits_for = step.await;
        removal.last_call_at = Instant::now();
        let Some(waits_for) = waits_for? else { return Ok(None) };
        // The status has an error from the phase on in which the removal is final.
        let record = self.context.read_state(|r| r.bucket_record(bucket.id()))?.unwrap_or(record);
        let mut status = self.bucket_manager.bucket_status(&bucket, Some(&record));
        self.count_dirty_inodes_of_bucket(&mut status).await?;
        status.is_uploading = self.is_uploading_closed_file(&bucket)?;
        Ok(Some(BucketStatus { state: BucketState::Removing, waits_for, ..status }))
    }

    /// See [`BucketStatus::is_uploading`].
    fn is_uploading_closed_file(&self, bucket: &OpenBucket) -> FsResult<bool> {
        let (manager, flusher) = (&self.bucket_manager, &self.flusher);
        let oldest = self.context.read_state(|r| {
            r.dirty_inodes_of_bucket(bucket.id(), INODES_PER_TREE_WALK_STEP, None)
        })?;
        let is_uploading = |inode| {
            flusher.flush_tracker.is_inode_being_flushed(inode)
                && flusher.flush_failure_reason(inode).is_none()
                && self.context.read_state(|r| r.is_open_for_writing(inode)) == Ok(false)
        };
        Ok(manager.why_no_uploads_to(bucket).is_none()
            && oldest.iter().any(|dirty| is_uploading(dirty.inode)))
    }

    /// Returns what the removal waits for, or `None` if the shard is done with the bucket.
    async fn drain_and_forget_bucket(
        &self,
        bucket: &OpenBucket,
        record: &BucketRecord,
        gives_up_changes: bool,
    ) -> FsResult<Option<Vec<(String, String)>>> {
        let (manager, id, began) = (&self.bucket_manager, bucket.id(), Instant::now());
        let path = format!("/{}", record.entry.directory);
        let needs_release = !bucket.config().read_only && !record.entry.is_unverified;
        let mut waits_for = Vec::new();
        while let Some(now) = self.context.read_state(|r| r.bucket_record(id))?
            && now.phase != BucketPhase::Forgotten
        {
            if began.elapsed() >= REMOVAL_REPLY_INTERVAL {
                return Ok(Some(waits_for));
            }
            let (blockers, mut unlinked_files) = self.context.read_state(|r| {
                r.removal_blockers_and_unlinked_files(id, REPORTED_FLUSH_FAILURES_MAX)
            })?;
            waits_for = blockers.into_iter().map(|b| self.describe_blocker(b, &path)).collect();
            // The bucket couldn't be given back, and its inodes would be gone already.
            if needs_release && !bucket.breaker().is_closed() {
                let error = bucket.breaker().last_error_with_age_ms();
                waits_for.extend(error.map(|(why, _)| (path.clone(), why)));
            } else if needs_release
                && !gives_up_changes
                && waits_for.is_empty()
                && now.phase == BucketPhase::Draining
            {
                if let Err(why) = manager.check_owner_object_is_readable(bucket).await {
                    return Ok(Some(vec![(path, why)]));
                } else if let Err(error) = manager.update_link_lists(|other| other == id).await {
                    return Ok(Some(vec![(path, error.to_string())]));
                }
            }
            if gives_up_changes || waits_for.is_empty() {
                let inodes_before = self.context.read_state(|r| r.inode_count())?;
                unlinked_files.truncate(RECORDS_FORGOTTEN_PER_COMMAND_MAX);
                let forget = BucketCommand::Forget { bucket: id, unlinked_files, gives_up_changes };
                self.submit_bucket_command(forget).await?;
                if self.context.read_state(|r| r.inode_count())? < inodes_before {
                    continue;
                }
            }
            bucket.flush_due.notify_one();
            self.flusher.trigger_s3_deletes_now();
            tokio::time::sleep(BUCKET_POLL_INTERVAL).await;
        }
        if needs_release && let Err(error) = manager.release_added_bucket(bucket).await {
            if !gives_up_changes {
                return Ok(Some(vec![(path, error.to_string())]));
            }
            tracing::warn!(%error, "the next cluster will need --steal-bucket for this bucket");
        }
        Ok(None)
    }

    fn describe_blocker(&self, blocker: RemovalBlocker, bucket_path: &str) -> (String, String) {
        let file = |inode, why: &str| (self.context.path_text(inode), why.to_owned());
        match blocker {
            RemovalBlocker::Dirty(inode) => {
                let why = self.flusher.flush_failure_reason(inode);
                file(inode, why.as_deref().unwrap_or("it is being flushed"))
            }
            RemovalBlocker::Writer(inode) => file(inode, "it is open for writing"),
            RemovalBlocker::OpenAfterUnlink(inode) => file(inode, "it is removed, but still open"),
            RemovalBlocker::Key(key) => {
                let failure = self.flusher.flush_tracker.failures_by_s3_key.get(&key);
                let why = failure.map(|failure| failure.message_with_advice());
                let why = why.unwrap_or_else(|| "a request may still change its object".into());
                (format!("/{}", self.context.key_text(&key)), why)
            }
            RemovalBlocker::DirRename => (bucket_path.into(), "a rename is under way".into()),
        }
    }

    async fn count_dirty_inodes_of_bucket(&self, status: &mut BucketStatus) -> FsResult<()> {
        let (id, mut after) = (status.id.unwrap_or(BucketId::FIRST), None);
        while status.dirty_inodes < BucketStatus::DIRTY_INODES_COUNTED_MAX as u64 {
            let step = self.context.voter.read_local_state_then_yield(|r| -> FsResult<_> {
                let page = r.dirty_inodes_of_bucket(id, INODES_PER_TREE_WALK_STEP, after)?;
                for dirty in &page {
                    let attr = r.attr_and_is_incomplete(dirty.inode);
                    status.dirty_inodes += 1;
                    let size = attr.map_or(0, |(attr, _)| attr.size);
                    status.dirty_bytes = status.dirty_bytes.saturating_add(size);
                }
                Ok(page.last().map(|dirty| (dirty.dirtied_at, dirty.inode)))
            });
            let Some(last) = step.await?? else { break };
            after = Some(last);
        }
        Ok(())
    }
}
