//! Two users with tokens and volumes, and a client of theirs that sends what a test tells it.

use super::cluster::{TestCluster, until};
use ebb_client::{ClientConfig, ClientError, Cluster, Credential, FileOwner, FileSystem};
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::token::Token;
use ebb_dataplane_protocol::{InodeId, Sequence, SessionId};
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::user_table::{AccessRight, QuotaLimits, UserTableChange};
use ebb_metaplane_protocol::*;
use ebb_rpc::{CallerIdentity, Connection, MetaClient, RpcError};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
const ROOT: InodeId = InodeId::ROOT;
pub(crate) const WRITE: OpenMode =
    OpenMode { write: true, truncate: false, defers_write_grant: false, is_reclaim: false };

/// Ada and Bob, each with a volume that has the file `f`. Bob may read Ada's volume `shared`.
pub(crate) struct Team {
    pub(crate) cluster: TestCluster,
    pub(crate) operator: FileSystem,
}

impl Team {
    pub(crate) async fn start(shards: u8) -> Self {
        Self::of(TestCluster::start_with_shards(shards).await).await
    }

    pub(crate) async fn of(cluster: TestCluster) -> Self {
        let team = Self { operator: cluster.fs("operator").await, cluster };
        for name in ["ada", "bob"] {
            let (name, logins) = (name.into(), Vec::new());
            team.change(UserTableChange::AddUser {
                name,
                is_admin: None,
                logins,
                job_limits: None,
            })
            .await;
        }
        let owner = FileOwner::default();
        team.operator.mkdir(ROOT, b"users", 0o755, owner).await.expect("made");
        for (path, user) in [("users/ada", "ada"), ("users/bob", "bob"), ("shared", "ada")] {
            team.create_volume(path, user).await;
        }
        team.share(Some(AccessRight::Read)).await;
        team
    }

    /// Creates a volume of `user` that has the file `f`.
    pub(crate) async fn create_volume(&self, path: &str, user: &str) {
        let owner = FileOwner::default();
        let (dir, name) = self.operator.resolve_parent(path.as_bytes()).await.expect("there");
        self.operator.mkdir(dir.inode, &name, 0o777, owner).await.expect("made");
        let file = format!("{path}/f");
        self.operator.write_file(file.as_bytes(), b"old", 0o600, owner).await.expect("made");
        let (path, owner, limits) = (path.into(), Some(user.into()), QuotaLimits::default());
        self.change(UserTableChange::CreateVolume { path, owner, limits }).await;
    }

    pub(crate) async fn change(&self, change: UserTableChange) {
        self.operator
            .cluster()
            .send_admin_call(AdminCall::Change(change), TIMEOUT)
            .await
            .expect("changed");
    }

    pub(crate) async fn share(&self, right: Option<AccessRight>) {
        self.change(UserTableChange::Share { path: "shared".into(), user: "bob".into(), right })
            .await;
    }

    pub(crate) async fn token(&self, user: &str) -> Token {
        match self.operator.cluster().send_admin_call(AdminCall::Token(user.into()), TIMEOUT).await
        {
            Ok(AdminReply::Token(text)) => Token::parse(&text).expect("a token"),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn connect(
        &self,
        credential: impl Into<Credential>,
    ) -> Result<FileSystem, ClientError> {
        let (addresses, config) = (vec![self.cluster.address.clone()], ClientConfig::default());
        Ok(FileSystem::new(&Cluster::connect(addresses, credential, "user", config).await?))
    }

    pub(crate) async fn fs(&self, user: &str) -> FileSystem {
        self.connect(self.token(user).await).await.expect("a session")
    }

    pub(crate) async fn inode(&self, path: &str) -> InodeId {
        self.operator.resolve(path.as_bytes()).await.expect("there").inode
    }

    /// A client that sends what the test tells it.
    pub(crate) async fn liar(&self, token: Token) -> Liar {
        self.try_liar(token).await.expect("a session")
    }

    pub(crate) async fn try_liar(&self, token: Token) -> FsResult<Liar> {
        static CLIENTS: AtomicU64 = AtomicU64::new(1);
        let identity = CallerIdentity::new(token.clone(), CallerRole::Client);
        let meta = MetaClient::new(vec![self.cluster.address.clone()], identity);
        let client = CLIENTS.fetch_add(1, Ordering::Relaxed).into();
        let open = Request::Session(SessionCall::Open { client, label: "liar".into() });
        match meta.call(&open, TIMEOUT).await.expect("a reply") {
            Response::Session(Ok(SessionReply::Opened {
                session,
                data_node_credential: pass,
                shards,
                ..
            })) => {
                meta.set_shard_count(shards);
                let (user, pass) = pass;
                let pass = Credential::from(token).for_data_nodes(user, pass);
                let renewed = Arc::new(Mutex::new(vec![session]));
                tokio::spawn(renew(meta.clone(), Arc::downgrade(&renewed)));
                Ok(Liar { meta, session, pass, renewed, sequence: AtomicU64::new(1) })
            }
            Response::Session(Err(e)) => Err(e),
            other => panic!("{other:?}"),
        }
    }

    /// A connection to the data node.
    pub(crate) async fn core(&self, identity: &CallerIdentity) -> Result<Connection, RpcError> {
        let node = &self.cluster.status().await.map.nodes[0];
        Connection::connect(&format!("{}:{}", node.host, node.ports[0]), identity, TIMEOUT).await
    }
}

/// Keeps sessions alive.
async fn renew(meta: MetaClient, sessions: Weak<Mutex<Vec<SessionId>>>) {
    let mut tick = tokio::time::interval(Duration::from_secs(8));
    while let Some(all) = sessions.upgrade().map(|all| all.lock().expect("no panic").clone()) {
        let one =
            async |id| drop(meta.call(&Request::Session(SessionCall::renewal(id)), TIMEOUT).await);
        futures::future::join_all(all.into_iter().map(one)).await;
        tick.tick().await;
    }
}

pub(crate) struct Liar {
    pub(crate) renewed: Arc<Mutex<Vec<SessionId>>>,
    pub(crate) meta: MetaClient,
    pub(crate) session: SessionId,
    pub(crate) pass: Credential,
    sequence: AtomicU64,
}

impl Liar {
    pub(crate) async fn call(&self, request: Request) -> Response {
        until("a final reply", || async {
            match self.meta.call(&request, TIMEOUT).await.expect("a reply") {
                Response::Op(Err(FsError::Again { .. })) => None,
                Response::Query(Err(FsError::Again { .. })) => None,
                response => Some(response),
            }
        })
        .await
    }

    pub(crate) async fn op(&self, op: Op) -> FsResult<OpReply> {
        self.op_as(self.session, self.sequence.fetch_add(1, Ordering::Relaxed), op).await
    }

    pub(crate) async fn op_as(
        &self,
        session: SessionId,
        sequence: u64,
        op: Op,
    ) -> FsResult<OpReply> {
        let (sequence, lowest_unanswered_sequence) = (Sequence(sequence), Sequence(0));
        let (dropped, recall_exempt) = (Vec::new(), Vec::new());
        match self
            .call(Request::Mutate {
                session,
                sequence,
                lowest_unanswered_sequence,
                op,
                dropped_from_cache: dropped,
                recall_exempt,
            })
            .await
        {
            Response::Op(reply) => reply,
            Response::Leased(reply, _) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn query(&self, query: Query) -> FsResult<QueryReply> {
        match self.call(Request::Query { session: self.session, query }).await {
            Response::Query(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn admin(&self, call: AdminCall) -> FsResult<AdminReply> {
        match self.call(Request::Admin(call)).await {
            Response::Admin(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn open(&self, inode: InodeId, open: OpenMode) -> OpenFileReply {
        match self.op(Op::Open { inode, open }).await {
            Ok(OpReply::Opened(opened)) => *opened,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a batch to the first metadata shard, and asks for `dirs` and all below them.
    pub(crate) async fn batch(
        &self,
        changes: Vec<batch::DelegatedChange>,
        dirs: Vec<InodeId>,
    ) -> batch::BatchReply {
        let delegation_request = batch::DelegationRequest {
            dirs,
            includes_subdirs: true,
            total_dir_entries_max: batch::DELEGATED_ENTRIES_PER_BATCH_MAX,
        };
        let batch_number = self.sequence.load(Ordering::Relaxed);
        let batch =
            batch::ChangeBatch { batch_number, changes, delegation_request, ..Default::default() };
        match self.op(Op::Batch(batch)).await {
            Ok(OpReply::Batched(done)) => *done,
            other => panic!("{other:?}"),
        }
    }

    /// Asks until it gets one of `dirs`. The leader withholds one that another client has used.
    pub(crate) async fn delegated(&self, dirs: &[InodeId]) -> batch::BatchReply {
        let has_some = |got: &batch::BatchReply| {
            !got.outcome.delegated_dirs.is_empty() || !got.listings.is_empty()
        };
        until("a delegation", || async {
            Some(self.batch(vec![], dirs.into()).await).filter(has_some)
        })
        .await
    }

    pub(crate) fn identity(&self, connection_index: u32) -> CallerIdentity {
        CallerIdentity {
            session: self.session,
            connection_index,
            ..CallerIdentity::new(self.pass.clone(), CallerRole::Client)
        }
    }
}
