//! Prefetches the bytes of small files that a program will probably open next. When a program opens
//! files in listing order, the leader's reply to one open also has leases and access grants for the
//! following files (docs/change/PROTOCOL.md, R169). A program may also name many files at once
//! (`paths/many.rs`).
//!
//! Each thread (core) of a data node gets one request for up to 1 MiB of files (R223). The files
//! that it leaves out, such as those that only S3 has, are left to the leader's prefetcher (R297).
//! The open of such a file asks once more for it and the next ones, because the prefetcher may have
//! passed them since. If that fails too, the file's first read sends its own request, and reports
//! any error. Files that the local cache has need no request.
//!
//! **R169 An open lease may be cached, and fetched ahead**
//! *(`client/src/metadata_cache/lease/ahead_tests.rs`, `tests/scripted/tests/it/client/ahead.rs`)*.
//! The client's cache keeps an open lease and its grant beside the file's attributes, until a
//! recall. With a *cached open lease*, an open needs no request, if the file was compared with its
//! object within the last second. A whole listing is valid for a second, as a missing name is
//! (R52). An open by path gets its last name and the file with one request.
//!
//! While a program opens files in the order of a listing, each open that needs a request also gets
//! the next files and listings, depth first, under the same lease. The leader adds only what the
//! token may read, and what needs neither S3 nor a recall. The client reads the files of at most 64
//! KiB from the nodes at once. In the same way, lookups in the order of names get the next entries
//! of their directory, which count as a part of its listing. For files that the client has made in
//! a delegated directory, the delegation gives the order. If these requests follow each other
//! within 250 ms, the next one is sent in the background, at the first open of a file that the last
//! one has brought. Files that are in the bucket are read ahead only from the 16th open on.
//! *Prevents*: a token names another user's file as the next one; a few reads earn prefetch for
//! many (R297). *Costs*: when a program stops, up to 128 files were read in vain.

use crate::base::budget::BufferReservation;
use crate::connection::cluster::ClusterClientState;
use crate::connection::grant::CachedAccessGrant;
use crate::connection::pool::{DataNodeConnection, DataNodeCoreAddress};
use crate::connection::request::SMALL_READ_CONNECTION_INDEX;
use crate::local_cache::{CacheKey, LocalCache};
use crate::metadata_cache::contents::ContentFetchGuard;
use crate::open::shared::FileSystemState;
use bytes::Bytes;
use ebb_dataplane_protocol::header::FLAG_CLEAN_DATA;
use ebb_dataplane_protocol::read_many::{
    FileRead, ReadManyReply, ReadManyRequest, count_for_one_request,
};
use ebb_dataplane_protocol::{
    ChunkIndex, ClusterMap, CoreRef, Header, InodeId, Opcode, ReplyStatus, codec,
};
use ebb_metaplane_protocol::attr::Attr;
use ebb_metaplane_protocol::query::{FileWithOpenLease, PREFETCH_FILES_MAX};
use ebb_rpc::Frame;
use ebb_rpc::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;

/// Timeout for prefetching small files from one core of a data node. After the timeout, readers of
/// the missing files send their own requests.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// For how many files the open of a file that was left out asks again. While the leader's
/// prefetcher is behind or off, a core checks so many grants in vain for each read from S3.
const FILES_TO_ASK_AGAIN: usize = 16;

/// The one prefetch of open leases that may run while no open waits for it.
#[derive(Default)]
pub(crate) struct BackgroundPrefetch {
    /// Locked while the prefetch runs.
    running: Arc<tokio::sync::Mutex<()>>,
    /// The files and directories that the last prefetch has asked for.
    inodes: Mutex<Vec<InodeId>>,
    /// The files of the last two prefetches whose bytes were not cached, from the last open on.
    unopened_files: Mutex<VecDeque<InodeId>>,
}

impl BackgroundPrefetch {
    /// Begins a prefetch of `inodes`, which ends with the guard. `None`: another one is running.
    pub(crate) fn try_begin(&self, inodes: &[InodeId]) -> Option<OwnedMutexGuard<()>> {
        let running = Arc::clone(&self.running).try_lock_owned().ok()?;
        *self.inodes.lock() = inodes.to_vec();
        Some(running)
    }

    /// Returns a future for the end of the running prefetch, if that has asked for `inode`.
    pub(crate) fn end_if_fetching(&self, inode: InodeId) -> Option<impl Future<Output = ()>> {
        let is_fetching = self.running.try_lock().is_err() && self.inodes.lock().contains(&inode);
        is_fetching.then_some(async { drop(self.running.lock().await) })
    }
}

/// A planned prefetch of one small file, with the locked cache entry for its bytes.
struct SmallFilePrefetch {
    read: FileRead,
    cache_entry_guard: ContentFetchGuard,
    /// `None`: the client has no local cache, or the file is dirty.
    local_cache_key: Option<CacheKey>,
    memory: BufferReservation,
}

impl SmallFilePrefetch {
    /// Stores the bytes from a data node's reply, which has the header `reply`.
    fn finish(mut self, cluster: &ClusterClientState, bytes: Bytes, reply: &Header) {
        if let Some((cache, key)) = cluster.local_cache.as_ref().zip(self.local_cache_key)
            && reply.has_flag(FLAG_CLEAN_DATA)
        {
            cache.fill(key, 0, &bytes, None);
        }
        *self.cache_entry_guard = Some(self.memory.attach_to(bytes));
    }
}

/// As [`prefetch_small_files`], for files that a program will probably open in this order.
pub(crate) fn prefetch_next_files(
    shared: &FileSystemState,
    files: &[FileWithOpenLease],
    session_epoch: u64,
) {
    let with_clean = shared.cluster.metadata_cache.may_prefetch_clean_bytes();
    let (now, later): (Vec<_>, Vec<_>) =
        files.iter().partition(|file| with_clean || file.attr.is_dirty);
    let asked = prefetch_small_files(shared, now, session_epoch);
    let mut unopened = shared.background_prefetch.unopened_files.lock();
    unopened.extend(asked.into_iter().chain(later.iter().map(|file| file.attr.inode)));
    let surplus = unopened.len().saturating_sub(2 * PREFETCH_FILES_MAX as usize);
    unopened.drain(..surplus);
}

/// If [`prefetch_next_files`] has not brought `opened`, asks again for it and the next files.
pub(crate) fn prefetch_again_from(shared: &FileSystemState, opened: &Attr, session_epoch: u64) {
    let (cluster, cache) = (&shared.cluster, &shared.cluster.metadata_cache);
    let inodes = {
        let mut unopened = shared.background_prefetch.unopened_files.lock();
        let Some(at) = unopened.iter().position(|inode| *inode == opened.inode) else { return };
        let inodes = Vec::from_iter(unopened.range(at..).take(FILES_TO_ASK_AGAIN).copied());
        unopened.drain(..=at);
        inodes
    };
    let is_missing = || cache.small_file_cache.try_lock_for_fetch(opened).is_some();
    if cache.may_prefetch_clean_bytes() && is_missing() {
        let age_max = cluster.config.s3_revalidation_interval;
        let files = cache.files_with_cached_leases(&inodes, age_max);
        prefetch_small_files(shared, &files, session_epoch);
    }
}

/// Starts to prefetch the bytes of each of `files` that is small and not cached yet, and returns
/// those files. `session_epoch` is the epoch of the client session to which the leader has granted
/// access to the files.
pub(crate) fn prefetch_small_files<'a>(
    shared: &FileSystemState,
    files: impl IntoIterator<Item = &'a FileWithOpenLease>,
    session_epoch: u64,
) -> Vec<InodeId> {
    let (cluster, mut by_core) =
        (&shared.cluster, BTreeMap::<CoreRef, Vec<SmallFilePrefetch>>::new());
    let (map, mut asked) = (cluster.cluster_map_cache.get(), Vec::new());
    for file in files {
        if let Some((core, prefetch)) = plan_prefetch(cluster, &map, file, session_epoch) {
            by_core.entry(core).or_default().push(prefetch);
            asked.push(file.attr.inode);
        }
    }
    for (core, prefetches) in by_core {
        let read = prefetch_from_core(
            Arc::clone(cluster),
            Arc::clone(&map),
            core,
            session_epoch,
            prefetches,
        );
        shared.runtime.spawn(tokio::time::timeout(PREFETCH_TIMEOUT, read));
    }
    asked
}

/// Prepares the request that reads a whole small file, and finds the data node's core that must get
/// it. `None`: the file needs no prefetch, there is no memory for it, or the cached cluster map is
/// too old or has no primary for the file's placement group.
fn plan_prefetch(
    cluster: &ClusterClientState,
    map: &ClusterMap,
    file: &FileWithOpenLease,
    session_epoch: u64,
) -> Option<(CoreRef, SmallFilePrefetch)> {
    let (inode, chunk) = (file.attr.inode, ChunkIndex(0));
    let grant = CachedAccessGrant::new(file.grant.clone(), session_epoch).ok();
    let grant = grant.filter(|grant| grant.decoded_grant.unmodified_inline_data().is_none())?;
    let cache_entry_guard =
        cluster.metadata_cache.small_file_cache.try_lock_for_fetch(&file.attr)?;
    // The file's signed access grant names the oldest cluster map version that may be used. An
    // older map may name the wrong primary, so then nothing is prefetched (R22).
    let (pg, entry) =
        map.pg_of(inode, chunk).filter(|_| map.version >= grant.decoded_grant.min_map_version)?;
    let length = file.attr.size as u32;
    let memory = cluster.buffer_memory.try_reserve(length as usize)?;
    let read = FileRead { grant: grant.signed_grant.clone(), pg, pg_epoch: entry.epoch, length };
    let local_cache_key =
        cluster.local_cache.as_ref().and_then(|_| CacheKey::of(&file.attr, &grant.decoded_grant));
    let prefetch = SmallFilePrefetch { read, cache_entry_guard, local_cache_key, memory };
    Some((entry.primary()?, prefetch))
}

/// Takes files from the local cache, and removes them from `prefetches`. Their bytes belong to the
/// attributes that came with the grant, so R170 and R223 decide whether they are current.
async fn take_from_local_cache(cache: &Arc<LocalCache>, prefetches: &mut Vec<SmallFilePrefetch>) {
    let keys = prefetches.iter().map(|prefetch| prefetch.local_cache_key).collect();
    let mut contents = cache.read_files(keys).await.into_iter();
    for mut prefetch in std::mem::take(prefetches) {
        match contents.next().flatten() {
            Some(bytes) => {
                cache.record_hit(&bytes);
                *prefetch.cache_entry_guard = Some(prefetch.memory.attach_to(bytes));
            }
            None => {
                cache.record_miss();
                prefetches.push(prefetch);
            }
        }
    }
}

/// Sends one request for many files. Returns the header of the reply, and the bytes of each file
/// that the core has served.
async fn read_many(
    link: &DataNodeConnection,
    request: &ReadManyRequest,
) -> Option<(Header, Vec<Option<Bytes>>)> {
    let length_in_chunk = request.padded_bytes() as u32;
    let header = Header { length_in_chunk, ..Header::request(Opcode::ReadMany, 0) };
    let frame = Frame::new(header, link.rpc_connection.encode_body(request).ok()?, Bytes::new());
    let [frame] = link.rpc_connection.call_pipelined([frame]).await.ok()?;
    if frame.header.status != ReplyStatus::Ok {
        return None;
    }
    let reply = codec::decode::<ReadManyReply>(&frame.body).ok()?;
    let contents = reply.verify_and_split(&request.files, &frame.payload)?;
    // The bytes are copied, so that one cached file doesn't pin the whole reply.
    let contents = contents.into_iter().map(|content| content.map(Bytes::copy_from_slice));
    Some((frame.header, contents.collect()))
}

async fn prefetch_from_core(
    cluster: Arc<ClusterClientState>,
    map: Arc<ClusterMap>,
    core: CoreRef,
    session_epoch: u64,
    mut prefetches: Vec<SmallFilePrefetch>,
) -> Option<()> {
    if let Some(cache) = &cluster.local_cache {
        take_from_local_cache(cache, &mut prefetches).await;
    }
    if prefetches.is_empty() {
        return Some(());
    }
    let (session, _) =
        Some(cluster.session.id_and_epoch()).filter(|(_, now)| *now == session_epoch)?;
    let identity =
        || cluster.identity_for_data_node(map.cluster, session, SMALL_READ_CONNECTION_INDEX);
    let address = map.address(core).map(|(host, port)| DataNodeCoreAddress { host, port })?;
    let link = cluster
        .data_node_connections
        .get_or_connect(&map, core, address, SMALL_READ_CONNECTION_INDEX, session_epoch, identity)
        .await
        .ok()?;
    let (sent, mut all) = (Instant::now(), 0);
    let mut unsent: Vec<FileRead> =
        prefetches.iter().map(|prefetch| prefetch.read.clone()).collect();
    let mut prefetches = prefetches.into_iter();
    // The requests go one after the other, because each takes a large buffer of the core.
    while !unsent.is_empty() {
        let count = count_for_one_request(&unsent);
        let files = unsent.drain(..count).collect();
        let request = ReadManyRequest { map_version: map.version, files };
        let (reply, contents) = read_many(&link, &request).await.unzip();
        let mut contents = contents.unwrap_or_default().into_iter();
        for prefetch in prefetches.by_ref().take(count) {
            if let Some((bytes, reply)) = contents.next().flatten().zip(reply) {
                all += bytes.len() as u64;
                prefetch.finish(&cluster, bytes, &reply);
            }
        }
    }
    cluster.request_counters.data_node_reads.record_request(sent, all);
    Some(())
}
