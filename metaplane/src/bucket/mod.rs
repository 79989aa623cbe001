//! Reads the bucket for clients: listings, attributes of objects, and changes by other programs.
//! The results enter the state machine as commands (PROTOCOL R34–R37).
//!
//! A `stat` of a name that the state machine doesn't know yet:
//!
//! 1. `lookup.rs` sends a HEAD for the file's key, and a LIST for a directory of that name. Each
//!    request first waits for a permit in `fair_queue.rs`. Calls for the same name share their
//!    requests (`shared.rs`).
//! 2. `attributes.rs` converts the object's metadata, with `headers.rs` and `link_mark.rs`.
//! 3. Meanwhile `list.rs` lists the directory, so that later lookups need no request. `hydrate.rs`
//!    fetches the attributes that a listing lacks; `attr_fetch_queue.rs` bounds that for flushes.
//!
//! Other programs may change the bucket later, so what clients use is compared with it again:
//!
//! 1. `outside.rs` finds the range of keys (`keys.rs`) on which a reply depends.
//! 2. `ranges/` records the use, and chooses the pages to list, within a budget. `tracker.rs`
//!    remembers which inodes are fresh.
//! 3. `scan.rs` lists and compares a page. `revalidate.rs` confirms a difference with a HEAD.
//!
//! `evict.rs` drops the inodes of unused files again, except those in `opened.rs` and
//! `looked_up.rs`.
//!
//! `owner.rs`, `user_table.rs`, `link_list.rs`, `overflow.rs` and `sweep.rs` maintain the cluster's
//! own objects below `.ebb/`, with `own_objects.rs`.
//!
//! Each key names its bucket, which `open.rs` finds. `added.rs` tests and takes an added bucket.
//! `status.rs` reports a bucket's state. `path_prefix.rs` has the keys of one path.

pub(crate) mod added;
mod attr_fetch_queue;
pub(crate) mod attributes;
pub(crate) mod evict;
pub(crate) mod fair_queue;
pub(crate) mod headers;
mod hidden;
pub(crate) mod hydrate;
pub(crate) mod keys;
mod link_list;
pub(crate) mod link_mark;
mod list;
mod looked_up;
pub(crate) mod lookup;
pub(crate) mod open;
mod opened;
pub(crate) mod outside;
mod overflow;
pub(crate) mod own_objects;
pub(crate) mod owner;
pub(crate) mod path_prefix;
pub(crate) mod policy_signature;
mod ranges;
pub(crate) mod revalidate;
mod root;
mod scan;
mod shared;
mod status;
mod sweep;
mod tracker;
pub(crate) mod user_table;

use crate::base::ShardContext;
use ebb_bucket::{Bucket, ErrorKind, EtagForm, S3Capabilities, S3Error};
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::command::FsAccessSettings;
use ebb_metaplane_protocol::warning::Warning;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_rpc::Mutex;
use open::OpenBucket;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The leader's access to the buckets: their clients, and the state of listings, scans and bucket
/// ownership. This part of the server never calls a data node.
pub(crate) struct BucketManager {
    shard_context: Arc<ShardContext>,
    pub(crate) first_bucket: Arc<OpenBucket>,
    added_buckets: Mutex<BTreeMap<BucketId, Arc<OpenBucket>>>,
    /// Whether the cluster has an added bucket, in any metadata shard.
    pub(crate) has_added_buckets: AtomicBool,
    /// One lock for each directory that is being listed from S3.
    dir_listing_locks: list::ListingLocks<InodeId>,
    rename_listings: list::ListingLocks<InodeId, list::RenameListing>,
    prefetched_listing_pages: list::PrefetchedPagesByPrefixAndCursor,
    /// The lookups in S3 that are under way, by directory and name.
    name_lookups: shared::SharedRequests<(InodeId, Vec<u8>, u64), FsResult<bool>>,
    /// The fetches of missing attributes that are under way, by their inodes.
    attr_fetches: shared::SharedRequests<Vec<InodeId>, FsResult<hydrate::Refusals>>,
    revalidation_tracker: tracker::S3RevalidationTracker,
    /// The Raft term in which this process took ownership of the bucket, or 0 if it doesn't own the
    /// bucket. The process may change the bucket only while it leads in that term.
    pub(crate) raft_term_of_bucket_ownership: AtomicU64,
    /// The last Raft term in which this process has finished its recovery as a new leader. In that
    /// recovery it records which S3 requests of the previous leader have an unknown outcome.
    /// Uploads may start only when this is the current term.
    pub(crate) raft_term_of_s3_request_recovery: AtomicU64,
    pub(crate) ownership: owner::BucketOwnership,
    inode_evictor: evict::InodeEvictor,
    /// A bucket's writer can make any number of unsigned policies (R246).
    unsigned_policy_log: ebb_rpc::LogLimiter,
    /// The version of the user table that this process has last seen in the bucket.
    user_table_version_in_s3: tokio::sync::Mutex<u64>,
}

impl std::ops::Deref for BucketManager {
    type Target = ShardContext;

    fn deref(&self) -> &ShardContext {
        &self.shard_context
    }
}

impl BucketManager {
    pub(crate) fn new(
        shard_context: Arc<ShardContext>,
        bucket: Bucket,
        fair_queue: Arc<fair_queue::S3RequestFairQueue>,
    ) -> Self {
        let config = &shard_context.config;
        let first_bucket = Arc::new(OpenBucket::new(bucket, None, fair_queue, config));
        Self {
            shard_context,
            first_bucket,
            added_buckets: Default::default(),
            has_added_buckets: Default::default(),
            dir_listing_locks: Default::default(),
            rename_listings: Default::default(),
            prefetched_listing_pages: Default::default(),
            name_lookups: Default::default(),
            attr_fetches: Default::default(),
            revalidation_tracker: tracker::S3RevalidationTracker::new(),
            raft_term_of_bucket_ownership: Default::default(),
            raft_term_of_s3_request_recovery: Default::default(),
            ownership: Default::default(),
            inode_evictor: Default::default(),
            unsigned_policy_log: Default::default(),
            user_table_version_in_s3: Default::default(),
        }
    }

    /// The bucket's configuration for data nodes, as JSON.
    pub(crate) fn bucket_config_json_for_nodes(&self) -> FsResult<String> {
        let mut config = self.first_bucket.with_found_location(self.config.bucket.clone());
        if !config.read_only {
            config.etag_form = self.first_bucket.if_match_etag_form().unwrap_or(EtagForm::Untested);
        }
        serde_json::to_string(&config).map_err(|e| FsError::Io(e.to_string()))
    }

    /// Returns the settings with which a new state machine is formatted: the read-only flag, the
    /// root directory's mode and owner, and the limits that all voters must agree on.
    pub(crate) fn initial_access_settings(&self) -> FsAccessSettings {
        let bucket = &self.config.bucket;
        FsAccessSettings {
            is_read_only: bucket.read_only,
            root_mode_uid_gid: (bucket.dir_mode, bucket.uid, bucket.gid),
            bucket_prefix_bytes: bucket.key_prefix().len() as u32,
            inline_bytes_max: self.config.inline_bytes_max,
        }
    }

    /// Whether this leader owns the first bucket.
    pub(crate) fn is_bucket_owner(&self) -> bool {
        let term = self.raft_term_of_bucket_ownership.load(Ordering::Acquire);
        term != 0 && self.voter.leading_term() == Some(term)
    }
}

/// The error that a client gets for a failed S3 call.
pub(crate) fn fs_error(e: S3Error) -> FsError {
    match e.kind {
        ErrorKind::NotFound => FsError::NotFound,
        ErrorKind::Integrity | ErrorKind::Corrupt => FsError::Io(e.to_string()),
        _ if e.is_permanent() => FsError::S3Refused(e.to_string()),
        _ => FsError::S3Unavailable(e.to_string()),
    }
}

/// Returns warnings about the S3 features and permissions that the probe of the bucket found
/// missing.
fn missing_s3_capability_warnings(
    found: &S3Capabilities,
    config: &ebb_bucket::BucketConfig,
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let conditions = found.unsupported_precondition_names();
    if !conditions.is_empty() {
        warnings.push(Warning::store_lacks_conditions(&conditions));
    }
    // Google never has it, and docs/run/BUCKETS.md says what follows.
    if !found.part_copy && !config.store.copies_any_object_as_one_part() {
        warnings.push(Warning::store_lacks_part_copy());
    }
    warnings.extend(found.bare_markers.then(Warning::store_lacks_folder_metadata));
    warnings.extend(found.delete_denied.then(Warning::delete_denied));
    warnings.extend(found.tags_denied.then(Warning::tags_denied));
    warnings.extend(found.abort_denied.then(Warning::abort_denied));
    warnings
}

/// Probes a bucket as a metadata server does at its start, and returns the warnings that it would
/// show. The test objects are deleted afterwards.
pub async fn probe_bucket_for_warnings(
    bucket: &ebb_bucket::Bucket,
) -> Result<Vec<Warning>, crate::MetaError> {
    let found = ebb_bucket::probe::probe_s3_capabilities(bucket, "doctor").await;
    found
        .map(|found| missing_s3_capability_warnings(&found, bucket.config()))
        .map_err(|e| crate::MetaError::from_probe_error(&e, bucket.config()))
}
