//! The *link lists* below `.ebb/links/`: they say which keys are names of one file (PROTOCOL R58).
//! With them a new cluster finds all names of a file at the first HEAD of any one.
//!
//! A list only says where to look. The signed marks of the objects decide (`link_mark.rs`), so an
//! outdated or forged list costs some requests and nothing else. Each metadata shard writes one
//! list to each bucket in which it has hard links, and reads those of all shards.

use super::open::OpenBucket;
use super::{BucketManager, fs_error};
use crate::base::StopSignal;
use ebb_bucket::{ListRequest, S3Error};
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::attr::HARD_LINKS_PER_INODE_MAX;
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::LookupWithoutS3Result;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OnceCell};

const LINK_LISTS_PREFIX: &str = ".ebb/links/";
/// Maximum size of all link lists of one bucket together.
const LINK_LISTS_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of names that a leader reads from them.
const LISTED_NAMES_MAX: usize = 1_000_000;
/// Number of files whose names are read from the state at once.
const FILES_PER_READ: usize = 200;
/// The loop looks this often whether a list is outdated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// After an update it also pauses for this many times as long as that has taken, up to a limit.
const PAUSE_TO_UPDATE_TIME_RATIO: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The keys of one file's names, without the key root.
type Names = Vec<String>;

/// What a leader knows of one bucket's link lists.
#[derive(Debug, Default)]
pub(crate) struct LinkLists {
    /// The files that each key belongs to. They are read once: later links are in the state.
    files_by_key: OnceCell<HashMap<String, Vec<Arc<Names>>>>,
    change_count: AtomicU64,
    /// The count of changes that this shard's list includes.
    written_at: Mutex<Option<u64>>,
}

impl LinkLists {
    /// Notes that the bucket has names which this shard's list may lack.
    pub(crate) fn mark_outdated(&self) {
        self.change_count.fetch_add(1, Ordering::AcqRel);
    }
}

fn parse_list(json: &[u8]) -> Vec<Names> {
    serde_json::from_slice(json)
        .inspect_err(|error| tracing::warn!(%error, "a list in {LINK_LISTS_PREFIX} is unreadable"))
        .unwrap_or_default()
}

impl BucketManager {
    /// Returns the keys of the other names that the lists give for an object with a link mark.
    pub(super) async fn listed_other_names(&self, key: &str) -> FsResult<BTreeSet<String>> {
        let bucket = self.bucket_of(key);
        let read = async || match self.read_link_lists(&bucket).await {
            Err(error) if error.is_permanent() => {
                tracing::warn!(%error, "hard links are recognised only at a stat of each name");
                Ok(HashMap::new())
            }
            read => read.map_err(fs_error),
        };
        let files = bucket.link_lists.files_by_key.get_or_try_init(read).await?;
        let Some(files) = files.get(object_key(key)) else {
            bucket.link_lists.mark_outdated();
            return Ok(BTreeSet::new());
        };
        let names = files.iter().flat_map(|names| names.iter());
        let keys = names.map(|name| bucket.id().qualify_key(name));
        // A forged name could begin with the key root of another bucket.
        let others = keys.filter(|other| other != key && BucketId::of_key(other) == bucket.id());
        Ok(others.take(2 * HARD_LINKS_PER_INODE_MAX as usize).collect())
    }

    async fn read_link_lists(
        &self,
        bucket: &OpenBucket,
    ) -> Result<HashMap<String, Vec<Arc<Names>>>, S3Error> {
        let prefix = bucket.id().qualify_key(LINK_LISTS_PREFIX);
        let request = ListRequest { prefix, max_keys: Some(256), ..ListRequest::default() };
        let (mut files_by_key, mut room) = (HashMap::<_, Vec<_>>::new(), LINK_LISTS_BYTES_MAX);
        for object in self.list_through_fair_queue(&request).await?.objects {
            let Some(rest) = room.checked_sub(object.size) else { continue };
            let list = bucket.read_internal_s3_object(object_key(&object.key), room).await?;
            room = rest;
            for names in list.iter().flat_map(|(json, _)| parse_list(json)).map(Arc::new) {
                for name in names.iter().take(LISTED_NAMES_MAX - files_by_key.len()) {
                    files_by_key.entry(name.clone()).or_default().push(Arc::clone(&names));
                }
            }
        }
        Ok(files_by_key)
    }

    /// Returns the inode whose object has `key`, and looks up the names on the way there in S3.
    pub(super) async fn import_path_of_key(&self, key: &str) -> FsResult<Option<InodeId>> {
        let owner = || self.read_state(|r| r.inode_backed_by_s3_key(key));
        let top = self.read_state(|r| r.top_dir_and_path_of_key(key))?;
        let (None, Some((mut dir, path))) = (owner()?, top) else { return owner() };
        for name in path.split('/').map(str::as_bytes) {
            let known = || self.read_state(|r| r.lookup_without_s3(dir, name));
            if let Ok(LookupWithoutS3Result::AskS3 { file_key, dir_key }) = known() {
                self.look_up_name_in_s3(dir, name, &file_key, &dir_key).await?;
            }
            let Ok(LookupWithoutS3Result::Found { attr, .. }) = known() else { break };
            dir = attr.inode;
        }
        owner()
    }

    /// The leader's loop that keeps this shard's link lists up to date, until `stop`.
    pub(crate) async fn run_link_list_updates(&self, stop: StopSignal) {
        self.open_buckets().iter().for_each(|bucket| bucket.link_lists.mark_outdated());
        let mut pause = UPDATE_INTERVAL;
        while !stop.is_stopped_after_sleep(pause).await {
            let began = Instant::now();
            if let Err(error) = self.update_link_lists(|_| true).await {
                tracing::debug!(%error, "storing the list of hard links failed; retrying");
            }
            pause = UPDATE_INTERVAL + (PAUSE_TO_UPDATE_TIME_RATIO * began.elapsed()).min(PAUSE_MAX);
        }
    }

    /// Writes this shard's list to each of the chosen buckets in which it is outdated.
    pub(crate) async fn update_link_lists(
        &self,
        is_chosen: impl Fn(BucketId) -> bool,
    ) -> FsResult<()> {
        let mut buckets = self.open_buckets();
        buckets.retain(|bucket| is_chosen(bucket.id()) && !bucket.config().read_only);
        let update = async |bucket: Arc<OpenBucket>| {
            let lists = &bucket.link_lists;
            let mut written_at = lists.written_at.lock().await;
            let change_count = lists.change_count.load(Ordering::Acquire);
            if *written_at != Some(change_count) {
                self.write_link_list(&bucket).await?;
                *written_at = Some(change_count);
            }
            Ok(())
        };
        futures::future::join_all(buckets.into_iter().map(update)).await.into_iter().collect()
    }

    async fn write_link_list(&self, bucket: &OpenBucket) -> FsResult<()> {
        let (mut files, mut after) = (BTreeSet::<Names>::new(), Some(InodeId(0)));
        while let Some(from) = after {
            let read = self
                .voter
                .read_local_state_then_yield(|r| r.keys_of_linked_files(from, FILES_PER_READ));
            let page = read.await??;
            after = page.last().map(|(file, _)| *file);
            for (_, keys) in page {
                if keys.len() > 1 && BucketId::of_key(&keys[0]) == bucket.id() {
                    files.insert(keys.iter().map(|key| object_key(key).to_owned()).collect());
                }
            }
        }
        if files.is_empty() {
            return Ok(());
        }
        let key = format!("{LINK_LISTS_PREFIX}{}", self.shard.index);
        let old =
            bucket.read_internal_s3_object(&key, LINK_LISTS_BYTES_MAX).await.map_err(fs_error)?;
        let listed = old.as_ref().map(|(json, _)| parse_list(json)).unwrap_or_default();
        // The state lacks the files that no program has used yet.
        for some in listed.chunks(FILES_PER_READ) {
            let read = self.voter.read_local_state_then_yield(|r| {
                let is_unseen = |name: &String| r.is_object_unseen(&bucket.id().qualify_key(name));
                files.extend(some.iter().filter(|names| names.iter().any(is_unseen)).cloned());
            });
            read.await?;
        }
        let json = serde_json::to_vec(&files).map_err(|e| FsError::Io(e.to_string()))?;
        if json.len() as u64 > LINK_LISTS_BYTES_MAX {
            tracing::warn!("too many hard links: a new cluster needs a stat of each new name");
        } else if old.as_ref().is_none_or(|(old, _)| *old != json) {
            if let Some(why) = self.why_no_uploads_to(bucket) {
                return Err(FsError::S3Unavailable(why));
            }
            let etag = old.as_ref().map(|(_, etag)| etag);
            bucket.compare_and_swap_internal_object(&key, etag, json).await.map_err(fs_error)?;
        }
        Ok(())
    }
}
