//! How the node plugin gets a token for a pod's volume: it asks the provisioner (`issuer.rs`).
//!
//! A connection has one request and one reply, each a line of JSON inside TLS. The provisioner
//! shows the servers' key, which the plugin knows from a ConfigMap. An upgrade replaces one of the
//! two before the other, so later releases must still understand these messages.

use crate::grpc::Result;
use crate::messages::PublishVolumeRequest;
use crate::rights::{PodVolumeAccess, TokenIssuer};
use crate::settings::kubernetes_injected_parameter;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_rustls::TlsConnector;
use tonic::Status;

/// Maximum length of a request or a reply, in bytes.
const TOKEN_MESSAGE_BYTES_MAX: u64 = 32 << 10;
/// Timeout of a whole request. The kubelet then repeats its call.
const TOKEN_REQUEST_TIMEOUT: Duration = Duration::from_secs(45);
/// The name of the file, and of the ConfigMap's entry, with the servers' public key.
pub(crate) const SERVER_KEY_FILE_NAME: &str = "server-key";
const JWT_FILE_NAME: &str = "jwt";

#[derive(Serialize, Deserialize)]
pub(crate) struct TokenRequest {
    /// The token of the plugin's own service account.
    pub(crate) jwt: String,
    pub(crate) namespace: String,
    pub(crate) pod: String,
    /// The name of the PersistentVolume, or of the pod's inline volume.
    pub(crate) volume: String,
    pub(crate) is_inline: bool,
    pub(crate) is_read_only: bool,
}

/// An error has the code and the message of a gRPC status.
pub(crate) type TokenReply = std::result::Result<PodVolumeAccess, (i32, String)>;

pub(crate) async fn read_message<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(TOKEN_MESSAGE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

pub(crate) async fn write_message(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?;
    stream.flush().await
}

/// Where the node plugin gets its tokens.
pub(crate) enum TokenSource {
    /// The kubelet keeps the plugin's JWT and the servers' public key in `identity_dir`.
    Provisioner { address: String, identity_dir: PathBuf },
    /// The plugin has the cluster key. This is for tests without Kubernetes, and gives no inline
    /// volumes.
    Key(Box<TokenIssuer>),
}

impl TokenSource {
    /// Gets a token for the volume of a kubelet's request on this `machine`.
    pub(crate) async fn fetch_token(
        &self,
        machine: &str,
        request: &PublishVolumeRequest,
        is_read_only: bool,
    ) -> Result<PodVolumeAccess> {
        let (id, context) = (&request.volume_id, &request.context);
        let named = |name| kubernetes_injected_parameter(context, name);
        let (address, dir) = match self {
            Self::Provisioner { address, identity_dir } => (address, identity_dir),
            Self::Key(own) => {
                let pod = named("pod.namespace").zip(named("serviceAccount.name"));
                return own.grant_volume(machine, pod, id, context, is_read_only).await;
            }
        };
        // The kubelet's path ends with `VOLUME/mount`.
        let volume = Path::new(&request.target_path).parent().and_then(Path::file_name);
        let ask = async {
            let request = TokenRequest {
                jwt: std::fs::read_to_string(dir.join(JWT_FILE_NAME))?,
                namespace: named("pod.namespace").unwrap_or_default().to_owned(),
                pod: named("pod.name").unwrap_or_default().to_owned(),
                volume: volume.unwrap_or_default().to_string_lossy().into_owned(),
                is_inline: named("ephemeral") == Some("true"),
                is_read_only,
            };
            let digits = std::fs::read(dir.join(SERVER_KEY_FILE_NAME))?;
            let server_key = hex::FromHex::from_hex(digits).map_err(io::Error::other)?;
            let tls = TlsConnector::from(ebb_rpc::tls::client_config_for_server_key(server_key)?);
            let stream = tokio::net::TcpStream::connect(address).await?;
            // The key identifies the server, so the name doesn't matter.
            let mut stream = tls.connect(Ipv4Addr::UNSPECIFIED.into(), stream).await?;
            write_message(&mut stream, &request).await?;
            read_message::<TokenReply>(&mut stream).await
        };
        let reply = tokio::time::timeout(TOKEN_REQUEST_TIMEOUT, ask).await;
        match reply.unwrap_or_else(|late| Err(late.into())) {
            Ok(reply) => reply.map_err(|(code, message)| Status::new(code.into(), message)),
            Err(e) => Err(Status::unavailable(format!(
                "no token from {address}: {e}; see the pods of Ebbtide's provisioner"
            ))),
        }
    }
}
