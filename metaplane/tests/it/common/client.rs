//! A client that sends single requests to the metadata servers. The tests on simulated time
//! (`tests/scripted/tests/it/leader`) use this file, too.

use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::{InodeId, Sequence, SessionId};
use ebb_metaplane::MetaConfig;
use ebb_metaplane_protocol::admin::{FlushReport, VoterRole, VoterStatus};
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::query::DirEntry;
use ebb_metaplane_protocol::*;
use ebb_rpc::{CallerIdentity, MetaClient};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

pub const TIMEOUT: Duration = Duration::from_secs(20);
pub const KEY: [u8; 32] = [0x5e; 32];

pub fn client(address: &str) -> MetaClient {
    client_of(vec![address.to_owned()])
}

pub fn client_of(addresses: Vec<String>) -> MetaClient {
    MetaClient::new(addresses, CallerIdentity::new(ClusterKey::new(KEY), CallerRole::Client))
}

static CLIENTS: AtomicU64 = AtomicU64::new(1);

/// A client with a session.
pub struct Client {
    pub meta: MetaClient,
    pub session: SessionId,
    sequence: AtomicU64,
    /// Renews the session until the client is dropped.
    _renewing: AbortOnDropHandle<()>,
}

impl Client {
    pub async fn open(meta: MetaClient, salt: u128) -> Self {
        let n = CLIENTS.fetch_add(1, Ordering::Relaxed);
        let client = salt << 64 | u128::from(n);
        let call = SessionCall::Open { client, label: "a test".into() };
        let reply = meta.call(&Request::Session(call), TIMEOUT).await.expect("an answer");
        let Response::Session(Ok(SessionReply::Opened { session, .. })) = reply else {
            panic!("no session: {reply:?}")
        };
        let (leader, renew) = (meta.clone(), Request::Session(SessionCall::renewal(session)));
        let _renewing = AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(10)).await;
                let _ = leader.call(&renew, TIMEOUT).await;
            }
        }));
        Self { meta, session, sequence: AtomicU64::new(1), _renewing }
    }

    pub fn request(&self, op: Op) -> Request {
        let n = self.sequence.fetch_add(1, Ordering::Relaxed);
        let (session, sequence) = (self.session, Sequence(n));
        Request::Mutate {
            session,
            sequence,
            lowest_unanswered_sequence: Sequence(0),
            op,
            dropped_from_cache: Vec::new(),
            recall_exempt: Vec::new(),
        }
    }

    pub async fn op(&self, op: Op) -> FsResult<OpReply> {
        let reply = self.meta.call(&self.request(op), TIMEOUT).await.expect("an answer");
        let Response::Op(reply) = reply else { panic!("not a reply to an operation: {reply:?}") };
        reply
    }

    pub async fn query(&self, query: Query) -> FsResult<QueryReply> {
        query_of(&self.meta, query).await
    }

    pub async fn lookup(&self, parent: InodeId, name: &str) -> FsResult<Attr> {
        let query = Query::Lookup { parent, name: name.as_bytes().to_vec(), prefetch: 0 };
        match self.query(query).await? {
            QueryReply::Attr(attr) => Ok(attr),
            other => panic!("not attributes: {other:?}"),
        }
    }

    pub async fn resolve(&self, path: &str) -> FsResult<Attr> {
        let path = path.split('/').filter(|p| !p.is_empty()).map(|p| p.as_bytes().to_vec());
        match self.query(Query::Resolve { path: path.collect() }).await? {
            QueryReply::Attr(attr) => Ok(attr),
            other => panic!("not attributes: {other:?}"),
        }
    }

    /// All entries of a directory, read in pages.
    pub async fn entries(&self, inode: InodeId, limit: u32) -> Vec<DirEntry> {
        let mut all: Vec<DirEntry> = Vec::new();
        loop {
            let after = all.last().map_or_else(Vec::new, |e| e.name.clone());
            match self.query(Query::ReadDir { inode, after, limit }).await.expect("a page") {
                QueryReply::Page { entries, end } => {
                    assert!(end || !entries.is_empty(), "a page without progress");
                    all.extend(entries);
                    if end {
                        return all;
                    }
                }
                other => panic!("not a page: {other:?}"),
            }
        }
    }

    pub async fn names(&self, inode: InodeId, limit: u32) -> Vec<String> {
        let all = self.entries(inode, limit).await;
        all.into_iter().map(|e| String::from_utf8(e.name).expect("UTF-8")).collect()
    }

    pub async fn mkdir(&self, parent: InodeId, name: &str) -> FsResult<Attr> {
        let name = name.as_bytes().to_vec();
        match self.op(Op::Mkdir { parent, name, mode: 0o750, uid: 10, gid: 20 }).await? {
            OpReply::Attr(attr) => Ok(attr),
            other => panic!("not attributes: {other:?}"),
        }
    }

    pub async fn create(&self, parent: InodeId, name: &str) -> FsResult<OpenFileReply> {
        let op = Op::Create {
            parent,
            name: name.as_bytes().to_vec(),
            mode: 0o640,
            uid: 1000,
            gid: 1001,
            exclusive: true,
            open: OpenMode { write: true, ..OpenMode::default() },
        };
        match self.op(op).await? {
            OpReply::Opened(opened) => Ok(*opened),
            other => panic!("not opened: {other:?}"),
        }
    }

    /// Makes an empty file.
    pub async fn touch(&self, parent: InodeId, name: &str) -> InodeId {
        let opened = self.create(parent, name).await.expect("created");
        self.op(Op::Release { handles: vec![opened.handle] }).await.expect("released");
        opened.attr.inode
    }

    pub async fn symlink(&self, parent: InodeId, name: &str, target: &str) -> FsResult<OpReply> {
        let (name, target) = (name.as_bytes().to_vec(), target.as_bytes().to_vec());
        let (kind, mode) = (FileKind::Symlink, 0o777);
        self.op(Op::Mknod { parent, name, kind, content: target, mode, uid: 1, gid: 2 }).await
    }

    pub async fn admin(&self, call: AdminCall) -> FsResult<AdminReply> {
        let reply = self.meta.call(&Request::Admin(call), TIMEOUT * 3).await.expect("an answer");
        let Response::Admin(reply) = reply else { panic!("not a reply to an operator: {reply:?}") };
        reply
    }

    pub async fn flush(&self) -> FlushReport {
        let call = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
        match self.admin(call).await.expect("flushed") {
            AdminReply::Flushed(report) => report,
            other => panic!("not a report: {other:?}"),
        }
    }

    /// Flushes, then waits until all deletes and notices are done.
    pub async fn settle(&self) -> FlushReport {
        let report = self.flush().await;
        for _ in 0..1_000 {
            let s = self.status().await;
            let notices = s.counters.iter().find(|c| c.0 == "notices_pending").map_or(0, |c| c.1);
            let moves = s.counters.iter().find(|c| c.0 == "moves_pending").map_or(0, |c| c.1);
            if s.dirty_inodes == 0 && s.pending_keys == 0 && notices == 0 && moves == 0 {
                return report;
            }
            if s.dirty_inodes > 0 {
                self.flush().await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("work is left after a long time: {:?}", self.status().await)
    }

    pub async fn status(&self) -> ClusterStatus {
        match self.admin(AdminCall::Status).await.expect("a status") {
            AdminReply::Status(status) => *status,
            other => panic!("not a status: {other:?}"),
        }
    }
}

async fn query_of(meta: &MetaClient, query: Query) -> FsResult<QueryReply> {
    let reply = meta
        .call(&Request::Query { session: SessionId(0), query }, TIMEOUT)
        .await
        .expect("an answer");
    let Response::Query(reply) = reply else { panic!("not a reply to a query: {reply:?}") };
    reply
}

pub async fn client_of_all(configs: &[MetaConfig]) -> Client {
    Client::open(client_of(configs.iter().map(|c| c.listen.clone()).collect()), 5).await
}

pub async fn voters(c: &Client) -> Vec<VoterStatus> {
    match c.admin(AdminCall::Voters).await.expect("an answer") {
        AdminReply::Voters(voters) => voters,
        other => panic!("not the voters: {other:?}"),
    }
}

/// The index of the leader's configuration.
pub async fn leader(c: &Client) -> usize {
    let voters = voters(c).await;
    let leads = voters.iter().find(|v| v.role == VoterRole::Leader).expect("a leader");
    usize::try_from(leads.id).expect("small") - 1
}

/// Repeats a call while the reply is `Again`.
pub async fn admin(c: &Client, call: AdminCall) -> FsResult<AdminReply> {
    let end = Instant::now() + TIMEOUT;
    loop {
        match c.admin(call.clone()).await {
            Err(FsError::Again { .. }) if Instant::now() < end => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            answer => return answer,
        }
    }
}

/// Waits until `ask` returns true, and returns how long that took.
pub async fn seen(what: &str, ask: impl AsyncFn() -> bool) -> Duration {
    let begun = Instant::now();
    while !ask().await {
        assert!(begun.elapsed() < Duration::from_secs(20), "never seen: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    begun.elapsed()
}
