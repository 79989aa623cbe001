//! The clients that send requests to our metadata servers.

use super::{Large, Operation, Plan, micros, us};
use crate::BenchError;
use crate::measure::Sample;
use crate::report::Limit;
use ebb_client::{ChangeMode, ClientConfig, Cluster, FileOwner, FileSystem, InodeId, OpenFlags};
use ebb_dataplane_protocol::{HandleId, Sequence, SessionId};
use ebb_metaplane_protocol::op::{HANDLES_PER_RELEASE_MAX, OpenMode};
use ebb_metaplane_protocol::query::DIR_PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, FsResult, Op, OpReply, Query, QueryReply, Request, SessionCall,
};
use ebb_rpc::MetaClient;
use futures::future::try_join_all;
use hdrhistogram::Histogram;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Timeout of a request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// Clients that empty the large directory at the same time.
const REMOVERS_MAX: usize = 64;

pub(super) fn failed(e: impl std::fmt::Display) -> BenchError {
    BenchError::Program { program: "the metadata plane", why: e.to_string() }
}

fn refused<T>(result: FsResult<T>) -> Result<T, BenchError> {
    result.map_err(failed)
}

/// A session with a connection of its own.
struct Client {
    meta: MetaClient,
    session: SessionId,
    sequence: AtomicU64,
    renewing: JoinHandle<()>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

impl Client {
    async fn open(plan: &Plan) -> Result<Self, BenchError> {
        let meta = MetaClient::new(plan.addresses.clone(), plan.identity.clone());
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(failed)?;
        let label = format!("ebb bench meta, pid {}", std::process::id());
        let call = SessionCall::Open { client: u128::from_le_bytes(random), label };
        let reply = meta.call(&Request::Session(call), TIMEOUT).await.map_err(failed)?;
        let (session, ttl_ms, ..) = refused(reply.into_session()?)?.into_opened()?;
        let (every, renewer) = (Duration::from_millis(ttl_ms.max(30) / 3), meta.clone());
        let renewing = tokio::spawn(async move {
            loop {
                tokio::time::sleep(every).await;
                let _ = renewer.call(&Request::Session(SessionCall::renewal(session)), every).await;
            }
        });
        let sequence = AtomicU64::new(0);
        Ok(Self { meta, session, sequence, renewing })
    }

    /// Sends a mutation. There is only one at a time, so all earlier ones have replies.
    async fn mutate(&self, op: Op) -> Result<FsResult<OpReply>, BenchError> {
        let sequence = Sequence(self.sequence.fetch_add(1, Ordering::Relaxed) + 1);
        let request = Request::Mutate {
            session: self.session,
            sequence,
            lowest_unanswered_sequence: sequence,
            op,
            dropped_from_cache: Vec::new(),
            recall_exempt: Vec::new(),
        };
        let begun = Instant::now();
        loop {
            match self.meta.call(&request, TIMEOUT).await.map_err(failed)?.into_op()? {
                Err(FsError::Again { retry_after_ms, .. }) if begun.elapsed() < TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(retry_after_ms.into())).await;
                }
                result => return Ok(result),
            }
        }
    }

    async fn query(&self, query: Query) -> Result<QueryReply, BenchError> {
        let request = Request::Query { session: self.session, query };
        refused(self.meta.call(&request, TIMEOUT).await.map_err(failed)?.into_query()?)
    }

    async fn admin(&self, call: AdminCall) -> Result<AdminReply, BenchError> {
        refused(self.meta.call(&Request::Admin(call), TIMEOUT).await.map_err(failed)?.into_admin()?)
    }

    async fn mkdir(&self, parent: InodeId, name: &str) -> Result<InodeId, BenchError> {
        let name = name.as_bytes().to_vec();
        let op = Op::Mkdir { parent, name, mode: 0o700, uid: 0, gid: 0 };
        Ok(refused(self.mutate(op).await?)?.into_attr()?.inode)
    }

    async fn create(&self, parent: InodeId, name: String) -> Result<HandleId, BenchError> {
        let op = Op::Create {
            parent,
            name: name.into_bytes(),
            mode: 0o600,
            uid: 0,
            gid: 0,
            exclusive: true,
            open: OpenMode { write: true, ..OpenMode::default() },
        };
        Ok(refused(self.mutate(op).await?)?.into_opened()?.handle)
    }

    /// Releases the handles in one request if there are enough for a full one, or if `all` is set.
    async fn release(&self, handles: &mut Vec<HandleId>, all: bool) -> Result<(), BenchError> {
        if handles.len() < if all { 1 } else { HANDLES_PER_RELEASE_MAX } {
            return Ok(());
        }
        let op = Op::Release { handles: std::mem::take(handles) };
        refused(self.mutate(op).await?).map(drop)
    }

    /// Lists all entries, page by page. Returns their number, and records each page's latency.
    async fn list(&self, dir: InodeId, took: &mut Histogram<u64>) -> Result<u64, BenchError> {
        let (mut after, mut entries_seen) = (Vec::new(), 0);
        loop {
            let begun = Instant::now();
            let query = Query::ReadDir { inode: dir, after, limit: DIR_PAGE_ENTRIES_MAX };
            let (entries, end) = self.query(query).await?.into_page()?;
            let _ = took.record(us(begun));
            entries_seen += entries.len() as u64;
            match entries.into_iter().next_back() {
                Some(last) if !end => after = last.name,
                _ => return Ok(entries_seen),
            }
        }
    }

    /// Removes a directory and its files.
    async fn remove(&self, parent: InodeId, name: &str, dir: InodeId) -> Result<(), BenchError> {
        loop {
            let query =
                Query::ReadDir { inode: dir, after: Vec::new(), limit: DIR_PAGE_ENTRIES_MAX };
            let (entries, _) = self.query(query).await?.into_page()?;
            if entries.is_empty() {
                break;
            }
            for entry in entries {
                refused(
                    self.mutate(Op::Unlink { parent: dir, name: entry.name, caller_uid: None })
                        .await?,
                )?;
            }
        }
        let op = Op::Rmdir { parent, name: name.as_bytes().to_vec(), caller_uid: None };
        refused(self.mutate(op).await?).map(drop)
    }

    /// One client's part of a phase. Returns the number of operations, and their latencies.
    async fn work(
        &self,
        operation: Operation,
        dir: InodeId,
        files: u32,
    ) -> Result<(u64, Histogram<u64>), BenchError> {
        let mut took = micros();
        let mut handles = Vec::new();
        if operation == Operation::Readdir {
            let entries = self.list(dir, &mut took).await?;
            return Ok((entries, took));
        }
        for n in 0..files {
            let begun = Instant::now();
            match operation {
                Operation::Create => handles.push(self.create(dir, file(n)).await?),
                Operation::Stat => {
                    let query =
                        Query::Lookup { parent: dir, name: file(n).into_bytes(), prefetch: 0 };
                    self.query(query).await?;
                }
                Operation::Rename => {
                    let (name, new_name) = (file(n).into_bytes(), moved(n).into_bytes());
                    let op = Op::Rename {
                        parent: dir,
                        name,
                        new_parent: dir,
                        new_name,
                        flags: 0,
                        caller_uid: None,
                    };
                    refused(self.mutate(op).await?)?;
                }
                Operation::Unlink => {
                    let op =
                        Op::Unlink { parent: dir, name: moved(n).into_bytes(), caller_uid: None };
                    refused(self.mutate(op).await?)?;
                }
                Operation::Readdir => {}
            }
            let _ = took.record(us(begun));
            self.release(&mut handles, false).await?;
        }
        self.release(&mut handles, true).await?;
        Ok((files.into(), took))
    }
}

fn file(n: u32) -> String {
    format!("file.{n:08}")
}

fn moved(n: u32) -> String {
    format!("moved.{n:08}")
}

/// A name in the root that belongs to the metadata shard `shard`: `name`, or `name` with a number.
pub(crate) fn name_in(name: &str, shard: u8, count: u8) -> String {
    let others = (0..).map(|n: u32| format!("{name}-{n}"));
    let mut names = std::iter::once(name.to_owned()).chain(others);
    names.find(|name| shard_of_root_dir_entry(name.as_bytes(), count) == shard).unwrap_or_default()
}

/// All sessions, each with a directory of its own. Above these is a common directory, one in each
/// metadata shard.
pub(super) struct Clients {
    all: Vec<(Arc<Client>, InodeId)>,
    tops: Vec<(String, InodeId)>,
}

impl Clients {
    pub(super) async fn open(plan: &Plan, clients: u32) -> Result<Self, BenchError> {
        let sessions = try_join_all((0..clients).map(|_| Client::open(plan))).await?;
        let Some(first) = sessions.first() else { return Err(failed("no clients")) };
        let mut tops = Vec::new();
        let (count, _) = first.admin(AdminCall::Shards).await?.into_shards()?;
        let own = format!(".ebb-bench-meta-{}", std::process::id());
        for name in (0..count).map(|shard| name_in(&own, shard, count)) {
            let top = first.mkdir(InodeId::ROOT, &name).await?;
            tops.push((name, top));
        }
        let mut all = Vec::new();
        for (n, client) in sessions.into_iter().enumerate() {
            let dir = client.mkdir(tops[n % tops.len()].1, &directory(n)).await?;
            all.push((Arc::new(client), dir));
        }
        Ok(Self { all, tops })
    }

    pub(super) async fn voters(&self) -> Result<u32, BenchError> {
        let Some((client, _)) = self.all.first() else { return Err(failed("no clients")) };
        Ok(client.admin(AdminCall::Voters).await?.into_voters()?.len() as u32)
    }

    /// The first `clients` clients carry out `operation` on all their files.
    pub(super) async fn phase(
        &self,
        operation: Operation,
        files: u32,
        clients: u32,
    ) -> Result<Sample, BenchError> {
        let begun = Instant::now();
        let work = self.all.iter().take(clients as usize).map(|(client, dir)| {
            let (client, dir) = (Arc::clone(client), *dir);
            tokio::spawn(async move { client.work(operation, dir, files).await })
        });
        let tasks: Vec<_> = work.collect();
        let (mut count, mut took) = (0, micros());
        for task in tasks {
            let (done, of) = task.await.map_err(|e| BenchError::Worker(e.to_string()))??;
            count += done;
            took.add(of).map_err(failed)?;
        }
        Ok(Sample::new(count, begun.elapsed(), &took))
    }

    /// All clients fill one directory. Then one client lists it.
    pub(super) async fn large(
        &self,
        entries: u32,
        progress: &impl Fn(&str),
    ) -> Result<Large, BenchError> {
        let Some((first, _)) = self.all.first() else { return Err(failed("no clients")) };
        let dir = first.mkdir(self.tops[0].1, LARGE).await?;
        let next = Arc::new(AtomicU64::new(0));
        let mut rates = Vec::new();
        let tenth = u64::from(entries).div_ceil(10);
        for end in (1..=10).map(|n| (n * tenth).min(entries.into())) {
            progress(&format!("a directory of {entries} entries: up to {end}"));
            let (begun, from) = (Instant::now(), next.load(Ordering::Relaxed));
            let tasks: Vec<_> = self
                .all
                .iter()
                .map(|(client, _)| {
                    let (client, next) = (Arc::clone(client), Arc::clone(&next));
                    tokio::spawn(async move {
                        let mut handles = Vec::new();
                        loop {
                            let n = next.fetch_add(1, Ordering::Relaxed);
                            if n >= end {
                                break;
                            }
                            handles.push(client.create(dir, format!("entry.{n:012}")).await?);
                            client.release(&mut handles, false).await?;
                        }
                        client.release(&mut handles, true).await
                    })
                })
                .collect();
            for task in tasks {
                task.await.map_err(|e| BenchError::Worker(e.to_string()))??;
            }
            // Each client took one number too many.
            next.store(end, Ordering::Relaxed);
            let made = end.saturating_sub(from);
            rates.push(made as f64 / begun.elapsed().as_secs_f64().max(1e-9));
        }
        progress("listing it");
        let begun = Instant::now();
        let seen = first.list(dir, &mut micros()).await?;
        let list_s = begun.elapsed().as_secs_f64();
        if seen != u64::from(entries) {
            return Err(failed(format!("{seen} entries listed of {entries}")));
        }
        let bar = (entries >= 1_000_000).then(|| Limit::at_most(10.0).judge(list_s));
        let (first_per_s, last_per_s) = (rates[0], rates[rates.len() - 1]);
        Ok(Large { entries: seen, first_per_s, last_per_s, list_s, bar })
    }

    /// Removes all files and closes the sessions.
    pub(super) async fn close(self) -> Result<(), BenchError> {
        let Some((first, _)) = self.all.first() else { return Ok(()) };
        self.empty_large().await?;
        for (n, (client, dir)) in self.all.iter().enumerate() {
            client.remove(self.tops[n % self.tops.len()].1, &directory(n), *dir).await?;
        }
        for (name, top) in &self.tops {
            first.remove(InodeId::ROOT, name, *top).await?;
        }
        for (client, _) in &self.all {
            let call = Request::Session(SessionCall::Close(client.session));
            client.meta.call(&call, TIMEOUT).await.map_err(failed)?;
        }
        Ok(())
    }

    /// All clients empty the large directory together.
    async fn empty_large(&self) -> Result<(), BenchError> {
        let Some((first, _)) = self.all.first() else { return Ok(()) };
        let query =
            Query::Lookup { parent: self.tops[0].1, name: LARGE.as_bytes().to_vec(), prefetch: 0 };
        let Ok(QueryReply::Attr(found)) = first.query(query).await else { return Ok(()) };
        let dir = found.inode;
        loop {
            let query =
                Query::ReadDir { inode: dir, after: Vec::new(), limit: DIR_PAGE_ENTRIES_MAX };
            let (entries, _) = first.query(query).await?.into_page()?;
            if entries.is_empty() {
                break;
            }
            let names: Vec<_> = entries.into_iter().map(|e| e.name).collect();
            let workers = self.all.len().min(REMOVERS_MAX);
            let share = names.len().div_ceil(workers);
            try_join_all(names.chunks(share).zip(&self.all).map(
                |(names, (client, _))| async move {
                    for name in names {
                        refused(
                            client
                                .mutate(Op::Unlink {
                                    parent: dir,
                                    name: name.clone(),
                                    caller_uid: None,
                                })
                                .await?,
                        )?;
                    }
                    Ok::<_, BenchError>(())
                },
            ))
            .await?;
        }
        first.remove(self.tops[0].1, LARGE, dir).await
    }
}

const NEW: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: true };
/// Number of lookups of each file through the library.
const LOOKUPS: u32 = 50;
const LARGE: &str = "large";

fn directory(n: usize) -> String {
    format!("client.{n:04}")
}

/// Creates, repeated lookups and unlinks through the client library. Each client has a session
/// with leases on metadata.
pub(super) async fn library(
    plan: &Plan,
    clients: u32,
) -> Result<Vec<(Operation, Sample)>, BenchError> {
    let owner = FileOwner { uid: 0, gid: 0 };
    let mut all = Vec::new();
    for n in 0..clients {
        let label = format!("ebb bench meta, pid {}, client {n}", std::process::id());
        let config = ClientConfig {
            call_timeout: TIMEOUT,
            change_mode: ChangeMode::Nowsync,
            ..ClientConfig::default()
        };
        let key = plan.identity.credential.clone();
        let cluster = Cluster::connect(plan.addresses.clone(), key, &label, config).await?;
        let fs = FileSystem::new(&cluster);
        let name = format!(".ebb-bench-library-{}-{n}", std::process::id());
        let dir = fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o700, owner).await?.inode;
        all.push((Arc::new(fs), name, dir));
    }
    let mut done = Vec::new();
    for operation in [Operation::Create, Operation::Stat, Operation::Unlink] {
        if operation == Operation::Stat {
            for (fs, _, dir) in &all {
                for n in 0..plan.files {
                    fs.lookup(*dir, file(n).as_bytes()).await?;
                }
            }
        }
        let rounds = if operation == Operation::Stat { LOOKUPS } else { 1 };
        let begun = Instant::now();
        let tasks: Vec<_> = all
            .iter()
            .map(|(fs, _, dir)| {
                let (fs, dir, files) = (Arc::clone(fs), *dir, plan.files);
                tokio::spawn(async move {
                    let mut took = micros();
                    for n in (0..rounds).flat_map(|_| 0..files) {
                        let begun = Instant::now();
                        let name = file(n);
                        match operation {
                            Operation::Create => {
                                let made =
                                    fs.create(dir, name.as_bytes(), 0o600, owner, NEW).await?;
                                fs.release(made.handle).await?;
                            }
                            Operation::Stat => {
                                fs.lookup(dir, name.as_bytes()).await?;
                            }
                            _ => fs.unlink(dir, name.as_bytes()).await?,
                        }
                        let _ = took.record(us(begun));
                    }
                    if operation != Operation::Stat {
                        fs.sync_queued_changes().await?;
                    }
                    Ok::<_, BenchError>(took)
                })
            })
            .collect();
        let mut took = micros();
        for task in tasks {
            let of = task.await.map_err(|e| BenchError::Worker(e.to_string()))??;
            took.add(of).map_err(failed)?;
        }
        let count = u64::from(clients) * u64::from(plan.files) * u64::from(rounds);
        done.push((operation, Sample::new(count, begun.elapsed(), &took)));
    }
    for (fs, name, _) in all {
        fs.rmdir(InodeId::ROOT, name.as_bytes()).await?;
        fs.close().await?;
    }
    Ok(done)
}
