//! Calls to the Ebbtide cluster, whose errors are converted to gRPC statuses.

use crate::grpc::Result;
use ebb_client::{ClientConfig, ClientError, Credential, FileSystem};
use ebb_dataplane_protocol::WrongReply;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::token::{Caveat, Token};
use ebb_metaplane_protocol::user_table::{User, UserTableChange, VolumeStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, Request};
use ebb_rpc::{CallerIdentity, MetaClient};
use std::time::Duration;
use tonic::Status;

/// Timeout of a call to the Ebbtide cluster. After a timeout, the kubelet or the CSI sidecar
/// container retries its request.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of Ebbtide users that the driver adds for one Kubernetes namespace. Users are
/// never removed, and the cluster's user table holds only some thousands.
const USERS_PER_K8S_NAMESPACE_MAX: usize = 64;

/// A client of the cluster: with the operator's key in the provisioner, and with a mount's token in
/// the node plugin.
pub(crate) struct ClusterClient {
    credential: Credential,
    meta_client: MetaClient,
}

/// A session with the cluster. It is closed in the background on drop.
pub(crate) struct FileSystemSessionGuard(pub(crate) FileSystem);

impl Drop for FileSystemSessionGuard {
    fn drop(&mut self) {
        let fs = self.0.clone();
        tokio::spawn(async move { fs.close().await });
    }
}

pub(crate) fn to_grpc_status(e: impl Into<ClientError>) -> Status {
    match e.into() {
        ClientError::Fs(FsError::Invalid(why)) => Status::invalid_argument(why),
        e @ ClientError::Fs(FsError::NotFound) => Status::not_found(e.to_string()),
        e => Status::unavailable(format!("Ebbtide: {e}")),
    }
}

fn internal_error(e: WrongReply) -> Status {
    Status::internal(format!("Ebbtide: {e}"))
}

impl ClusterClient {
    /// `addresses` are those of the metadata servers, separated by commas.
    pub(crate) fn new(addresses: &str, credential: impl Into<Credential>) -> Self {
        let (list, credential) =
            (addresses.split(',').map(str::to_owned).collect(), credential.into());
        let role = credential.token().map_or(CallerRole::Controller, |_| CallerRole::Client);
        let meta_client = MetaClient::new(list, CallerIdentity::new(credential.clone(), role));
        Self { credential, meta_client }
    }

    async fn send_admin_call(&self, call: AdminCall) -> Result<AdminReply> {
        let request = Request::Admin(call);
        let response = self.meta_client.call_until_decided(&request, CALL_TIMEOUT).await;
        let reply = response.map_err(to_grpc_status)?.into_admin().map_err(internal_error)?;
        reply.map_err(to_grpc_status)
    }

    pub(crate) async fn change_user_table(&self, change: UserTableChange) -> Result<()> {
        self.send_admin_call(AdminCall::Change(change)).await.map(drop)
    }

    pub(crate) async fn fetch_volumes(&self) -> Result<Vec<VolumeStatus>> {
        self.send_admin_call(AdminCall::Volumes).await?.into_volumes().map_err(internal_error)
    }

    pub(crate) async fn fetch_shard_count(&self) -> Result<u8> {
        Ok(self.send_admin_call(AdminCall::Shards).await?.into_shards().map_err(internal_error)?.0)
    }

    /// Adds a user, unless it exists. Fails if the user is revoked, or if the user is new and its
    /// Kubernetes namespace already has `USERS_PER_K8S_NAMESPACE_MAX` users.
    pub(crate) async fn add_user_if_missing(&self, name: &str) -> Result<()> {
        let all =
            self.send_admin_call(AdminCall::Users).await?.into_users().map_err(internal_error)?;
        let home = |name: &str| name.rsplit_once('@').map(|(_, namespace)| namespace.to_owned());
        match all.iter().find(|user| user.name == name) {
            Some(User { is_revoked: true, .. }) => Err(Status::permission_denied(format!(
                "the user {name} is revoked: `ebb user add {name}` takes that back"
            ))),
            Some(_) => Ok(()),
            None if all.iter().filter(|user| home(&user.name) == home(name)).count()
                >= USERS_PER_K8S_NAMESPACE_MAX =>
            {
                Err(Status::resource_exhausted(format!(
                    "{USERS_PER_K8S_NAMESPACE_MAX} service accounts of this namespace are users already: use one \
                     of them, or run `ebb user add {name}`"
                )))
            }
            None => {
                let (name, logins) = (name.to_owned(), Vec::new());
                self.change_user_table(UserTableChange::AddUser {
                    name,
                    is_admin: None,
                    logins,
                    job_limits: None,
                })
                .await
            }
        }
    }

    /// Gets a token of `user` from the metadata leader, with these `caveats` after the `id`.
    pub(crate) async fn make_token(
        &self,
        user: &str,
        id: String,
        mut caveats: Vec<Caveat>,
    ) -> Result<Token> {
        let reply = self.send_admin_call(AdminCall::Token(user.to_owned())).await?;
        let text = reply.into_token().map_err(internal_error)?;
        caveats.insert(0, Caveat::Id(id));
        let narrow = |token| caveats.into_iter().try_fold(token, Token::with_caveat);
        let token = Token::parse(&text).and_then(narrow);
        let token = token.map_err(|e| Status::internal(e.to_string()))?;
        // A revoked machine gets no token, because `--undo` would make that one valid.
        let addresses = self.meta_client.configured_addresses().join(",");
        Self::new(&addresses, token.clone()).fetch_volumes().await.map(|_| token)
    }

    pub(crate) async fn open_session(&self) -> Result<FileSystemSessionGuard> {
        let credential = self.credential.clone();
        let (addresses, config) = (
            self.meta_client.configured_addresses().to_vec(),
            ClientConfig { call_timeout: CALL_TIMEOUT, ..ClientConfig::default() },
        );
        let cluster = ebb_client::Cluster::connect(addresses, credential, "ebb-csi", config).await;
        Ok(FileSystemSessionGuard(FileSystem::new(&cluster.map_err(to_grpc_status)?)))
    }
}
