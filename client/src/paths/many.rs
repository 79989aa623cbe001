//! Reads many whole files with few requests (docs/change/PROTOCOL.md, R222 and R223).
//!
//! The paths are divided into *batches*. One request to the leader opens the files of a batch under
//! open leases. `open/prefetch.rs` then reads the small ones, with one request to each core of
//! the data nodes. Any file for which this fails is read in the ordinary way, so a batch changes
//! only the number of requests, and never a result.
//!
//! The batches of all calls take turns, oldest first (R264).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::connection::grant::CachedAccessGrant;
use crate::metadata_cache::shared::OpenFileLease;
use crate::open::prefetch::prefetch_small_files;
use crate::paths::path::components;
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::query::{FETCH_PATH_DEPTH_MAX, FETCH_PATHS_MAX, FileWithOpenLease};
use ebb_metaplane_protocol::shards::shard_of_dir_entry;
use ebb_metaplane_protocol::{Query, QueryReply};
use futures::future::{FutureExt, join_all};
use futures::stream::{self, StreamExt};
use std::collections::{BTreeMap, HashMap};
use tokio::sync::Semaphore;

/// Maximum number of batches that one call reads at the same time.
const CONCURRENT_BATCHES_MAX: usize = 4;
/// Maximum size in bytes of the paths in one request. The leader closes the connection of a client
/// with a token whose request has more than 192 KiB.
const PATH_BYTES_PER_REQUEST_MAX: usize = 128 << 10;
/// An upper bound of the bytes that a name takes in a request, besides its own.
const NAME_OVERHEAD_BYTES: usize = 24;
/// Maximum number of files that one call reads in the ordinary way at the same time.
const CONCURRENT_SINGLE_READS_MAX: usize = 64;

/// One of the files that the caller has asked for.
struct WantedFile<'a> {
    /// The file's position in the caller's list.
    index: usize,
    path: &'a [u8],
    /// The names that lead to the file from the directory of its batch.
    names: Vec<EntryName>,
}

/// Returns the first of `files` whose paths fit into one request. Any one path fits.
fn files_for_one_request<'f, 'a>(files: &'f [WantedFile<'a>]) -> &'f [WantedFile<'a>] {
    let mut bytes = 0;
    let fits = |file: &&WantedFile<'_>| {
        bytes += file.names.iter().map(|name| name.len() + NAME_OVERHEAD_BYTES).sum::<usize>();
        bytes <= PATH_BYTES_PER_REQUEST_MAX
    };
    &files[..files.iter().take_while(fits).count()]
}

/// A file that the leader has opened under an open lease, with a request for many paths.
struct LeasedFile {
    file: FileWithOpenLease,
    lease: OpenFileLease,
    session_epoch: u64,
}

impl FileSystem {
    /// Reads whole files into memory. Returns the result that [`Self::read_file`] would give for
    /// each path, in the same order. The files need not be read at the same moment.
    pub async fn read_files(&self, paths: &[&[u8]]) -> Vec<Result<Bytes>> {
        if let [path] = paths {
            return vec![self.read_file(path).await];
        }
        let shard_count = self.state.cluster.meta_client.shard_count();
        let (mut groups, mut lookups) = (BTreeMap::<_, Vec<_>>::new(), HashMap::new());
        for (index, &path) in paths.iter().enumerate() {
            // A path that can't be in a batch gets no names. Such paths form their own group, for
            // which no request is sent.
            let (dir, names) =
                self.split_at_real_dir(path, &mut lookups).await.unwrap_or((InodeId::ROOT, vec![]));
            let shard = names.first().map(|name| shard_of_dir_entry(dir, name, shard_count));
            groups.entry((dir, shard)).or_default().push(WantedFile { index, path, names });
        }
        let single_reads = Semaphore::new(CONCURRENT_SINGLE_READS_MAX);
        // The futures are collected into a `Vec` first. If the stream held a closure, rustc could
        // not prove that this function's future is `Send`.
        let mut batches = Vec::new();
        for ((dir, _), files) in &groups {
            for batch in files.chunks(FETCH_PATHS_MAX) {
                batches.push(self.read_batch(*dir, batch, &single_reads));
            }
        }
        let mut all = stream::iter(batches).buffer_unordered(CONCURRENT_BATCHES_MAX).concat().await;
        all.sort_unstable_by_key(|(index, _)| *index);
        all.into_iter().map(|(_, result)| result).collect()
    }

    /// Returns the first directory on `path` that the leader shows to this client, and the names
    /// below it. That is the root, or with a token the top directory of a volume or job. `lookups`
    /// remembers the lookups of earlier paths. Returns `None` if the path can't be in a batch.
    async fn split_at_real_dir(
        &self,
        path: &[u8],
        lookups: &mut HashMap<(InodeId, EntryName), Option<InodeId>>,
    ) -> Option<(InodeId, Vec<EntryName>)> {
        let (mut dir, mut names) = (InodeId::ROOT, components(path).ok()?.into_iter());
        while self.state.cluster.synthetic_dir_path(dir).is_some() {
            let place = (dir, names.next()?);
            let found = match lookups.get(&place) {
                Some(found) => *found,
                None => self.lookup(dir, &place.1).await.ok().map(|attr| attr.inode),
            };
            lookups.insert(place, found);
            dir = found?;
        }
        (1..=FETCH_PATH_DEPTH_MAX).contains(&names.len()).then(|| (dir, names.collect()))
    }

    /// Reads at most [`FETCH_PATHS_MAX`] files below `dir`. Returns each result with the file's
    /// position in the caller's list.
    async fn read_batch(
        &self,
        dir: InodeId,
        batch: &[WantedFile<'_>],
        single_reads: &Semaphore,
    ) -> Vec<(usize, Result<Bytes>)> {
        let top_dir = |wanted: &WantedFile<'_>| match &wanted.names[..] {
            [name, _, ..] if dir == InodeId::ROOT => (dir, name.clone()),
            _ => (dir, EntryName::new()),
        };
        let dirs = batch.iter().map(top_dir).collect();
        let turn = self.state.read_turns.wait_for_turn(batch.len(), dirs).await;
        let (mut leased, mut paths_max) = (Vec::new(), batch.len());
        while leased.len() < batch.len() {
            let next = &batch[leased.len()..batch.len().min(leased.len() + paths_max)];
            match self.open_paths(dir, files_for_one_request(next)).await {
                // A reply with much inline data ends early. The next one will probably end early,
                // too, so the next request has fewer paths.
                Ok(answered) => {
                    paths_max = 2 * answered.len();
                    leased.extend(answered);
                }
                // The cluster is unreachable. Each single read would wait for its own timeout.
                Err(e @ (ClientError::Metadata(_) | ClientError::Unfinished(_))) => {
                    return batch.iter().map(|wanted| (wanted.index, Err(e.clone()))).collect();
                }
                Err(_) => leased.resize_with(batch.len(), || None),
            }
        }
        let mut reads = Vec::new();
        for (wanted, leased) in batch.iter().zip(leased) {
            let read = self.read_wanted_file(wanted, leased, single_reads);
            reads.push(read.inspect(|(_, result)| {
                if result.is_ok() {
                    turn.record_progress();
                }
            }));
        }
        join_all(reads).await
    }

    /// Has the leader open files with one request, and starts to fetch the bytes of the small ones.
    /// The result covers the first of `files`, at least one. It has `None` for a file that the
    /// leader has left out.
    async fn open_paths(
        &self,
        dir: InodeId,
        files: &[WantedFile<'_>],
    ) -> Result<Vec<Option<LeasedFile>>> {
        let none = || Ok(files.iter().map(|_| None).collect());
        let cluster = &self.state.cluster;
        let Some(name) = files.first().and_then(|wanted| wanted.names.first()) else {
            return none();
        };
        let shard = shard_of_dir_entry(dir, name, cluster.meta_client.shard_count());
        let request_start = cluster.metadata_cache.begin_fetch_paths(shard).await;
        let (session, session_epoch) = cluster.session.id_and_epoch();
        let paths = files.iter().map(|wanted| wanted.names.clone()).collect();
        let reply =
            cluster.query_leader_uncached(session, Query::FetchPaths { dir, paths }).await?;
        let QueryReply::FetchedPaths(Some(mut reply)) = reply else { return none() };
        if !(1..=files.len()).contains(&reply.files.len()) {
            return none();
        }
        cluster.metadata_cache.store_fetch_paths_reply(request_start, &mut reply);
        let opened = || reply.files.iter().flatten();
        {
            // As after each open for reading, only the leader knows these files' attributes now.
            let mut queue = cluster.queue().lock();
            opened().for_each(|file| queue.delegations.invalidate_cached_inode(file.attr.inode));
        }
        prefetch_small_files(&self.state, opened(), session_epoch);
        let lease = OpenFileLease { lease: reply.cache_lease, request_start };
        let with_lease = |file| LeasedFile { file, lease, session_epoch };
        Ok(reply.files.into_iter().map(|file| file.map(with_lease)).collect())
    }

    async fn read_wanted_file(
        &self,
        wanted: &WantedFile<'_>,
        leased: Option<LeasedFile>,
        single_reads: &Semaphore,
    ) -> (usize, Result<Bytes>) {
        if let Some(leased) = &leased
            && let Some(bytes) = self.prefetched_bytes(leased).await
        {
            return (wanted.index, Ok(bytes));
        }
        let _permit = single_reads.acquire().await;
        if let Some(leased) = &leased {
            // This open finds the lease in the cache. ESTALE means that the file was removed or
            // replaced meanwhile, so the path must be resolved again.
            match Box::pin(self.read_file_by_inode(&leased.file.attr)).await {
                Err(e) if e.errno() == nix::libc::ESTALE => {}
                result => return (wanted.index, result),
            }
        }
        (wanted.index, Box::pin(self.read_file(wanted.path)).await)
    }

    /// Waits for the bytes of a small file. Returns `None` if the file is large, if its prefetch
    /// has failed, or if the bytes may be outdated (R223).
    async fn prefetched_bytes(&self, leased: &LeasedFile) -> Option<Bytes> {
        let (cluster, attr) = (&self.state.cluster, &leased.file.attr);
        let grant = CachedAccessGrant::new(leased.file.grant.clone(), leased.session_epoch).ok()?;
        let bytes = match grant.decoded_grant.unmodified_inline_data() {
            Some(data) => Bytes::copy_from_slice(data),
            None => {
                let content = cluster.metadata_cache.small_file_cache.get_or_insert(attr)?;
                content.lock_bytes().await?.clone()?
            }
        };
        // An open file may have buffered writes. This check comes first, because the close of such
        // a file invalidates the lease before it removes the file from the table of open files.
        let is_current = self.state.find_open_inode(attr.inode).is_none()
            && cluster.metadata_cache.is_open_lease_valid(&leased.lease, attr.inode);
        is_current.then_some(bytes)
    }
}
