//! Finds other gateways, and forwards the requests of a multipart upload to the gateway that began
//! it, its *owner* (R129).
//!
//! The upload's id contains the owner's address, protected by a MAC. Without the MAC a client could
//! make a gateway connect to any address. The request is forwarded unchanged, over the cluster's
//! TLS, and the owner authenticates it.

use crate::error::from_client_error;
use crate::server::Gateway;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_metaplane_protocol::admin::AdminCall;
use ebb_rpc::tls::{client_config_for_server_key, public_key};
use hyper::body::Incoming;
use hyper::header::EXPECT;
use hyper_util::rt::TokioIo;
use s3s::{Body, HttpResponse, S3Result, s3_error};
use std::collections::BTreeSet;
use std::io::{Error, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for connecting to another gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const UPLOAD_ID_MAC_CONTEXT: &[u8] = b"ebb-gateway-upload";
/// The text before the first address in the label of a gateway's cluster session. The whole label
/// is `gateway at <address for S3 clients>, for gateways at <address for other gateways>`.
pub const SESSION_LABEL_PREFIX: &str = "gateway at ";
const SESSION_LABEL_BEFORE_PEER_ADDRESS: &str = ", for gateways at ";

/// Returns the label of a gateway's session with the cluster. Other gateways find this gateway's
/// address by reading the label.
pub(crate) fn gateway_session_label(for_clients: SocketAddr, for_peers: SocketAddr) -> String {
    format!("{SESSION_LABEL_PREFIX}{for_clients}{SESSION_LABEL_BEFORE_PEER_ADDRESS}{for_peers}")
}

/// Returns the addresses of all other gateways that have a session with the cluster. Only those can
/// have multipart uploads, because an upload's files are removed when its gateway's session ends.
pub(crate) async fn other_gateway_addresses(gateway: &Gateway) -> S3Result<BTreeSet<SocketAddr>> {
    let cluster = gateway.fs().await?.cluster();
    let call =
        AdminCall::Labels { prefix: SESSION_LABEL_PREFIX.into(), is_cluster_key_required: true };
    let reply = Box::pin(cluster.send_admin_call(call, gateway.cluster_call_timeout))
        .await
        .map_err(from_client_error)?;
    let labels = reply.into_labels().map_err(|e| s3_error!(InternalError, "{e}"))?;
    let all = labels
        .iter()
        .filter_map(|label| label.split_once(SESSION_LABEL_BEFORE_PEER_ADDRESS)?.1.parse().ok());
    Ok(all.filter(|address| *address != gateway.uploads.own_peer_address).collect())
}

/// Creates the id for a new multipart upload of `user` at the gateway `owner`. The id begins with a
/// letter, so that no command-line tool mistakes it for an option.
pub(crate) fn new_upload_id(key: &ClusterKey, owner: SocketAddr, user: &str) -> S3Result<String> {
    let mut random = [0; 12];
    getrandom::fill(&mut random).map_err(|e| s3_error!(InternalError, "no random bytes: {e}"))?;
    let signed = [b"1", &random[..], format!("{owner} {user}").as_bytes()].concat();
    Ok(BASE64.encode([&signed[..], &key.sign(&[UPLOAD_ID_MAC_CONTEXT, &signed])].concat()))
}

fn verify_and_decode_upload_id(key: &ClusterKey, id: &str) -> Option<(SocketAddr, Arc<str>)> {
    let bytes = BASE64.decode(id).ok()?;
    let (signed, mac) = bytes.split_last_chunk()?;
    key.verify(&[UPLOAD_ID_MAC_CONTEXT, signed], mac).then_some(())?;
    let (owner, user) = str::from_utf8(signed.get(13..)?).ok()?.split_once(' ')?;
    Some((owner.parse().ok()?, user.into()))
}

/// Returns the address of the gateway that owns the request's multipart upload, and the upload's
/// user. Returns `None` unless the request has a valid upload id of another gateway.
pub(crate) fn remote_upload_gateway_and_user(
    gateway: &Gateway,
    uri: &hyper::Uri,
) -> Option<(SocketAddr, Arc<str>)> {
    let mut query = form_urlencoded::parse(uri.query()?.as_bytes());
    let (_, id) = query.find(|(name, _)| name == "uploadId")?;
    verify_and_decode_upload_id(&gateway.cluster_key, &id)
        .filter(|(owner, _)| *owner != gateway.uploads.own_peer_address)
}

pub(crate) async fn forward_to_owning_gateway(
    key: &ClusterKey,
    owner: SocketAddr,
    mut request: hyper::Request<Incoming>,
) -> S3Result<HttpResponse> {
    // Don't forward the header `Expect`, which this gateway answers itself. Keep the header if the
    // request's signature covers it, because the signature would otherwise fail.
    let signed = request.headers().get(hyper::header::AUTHORIZATION);
    if !signed.and_then(|value| value.to_str().ok()).is_some_and(|text| text.contains("expect")) {
        request.headers_mut().remove(EXPECT);
    }
    match send_to_peer_gateway(key, owner, request).await {
        Ok(reply) => Ok(reply.map(Body::from)),
        Err(e) if e.kind() == ErrorKind::ConnectionRefused => {
            Err(s3_error!(NoSuchUpload, "the upload has ended with its gateway: begin it again"))
        }
        Err(e) => Err(s3_error!(ServiceUnavailable, "the upload's gateway doesn't answer: {e}")),
    }
}

/// Sends an HTTP request to another gateway. The connection uses TLS, and the other gateway must
/// present the server key that is derived from the cluster key.
pub(crate) async fn send_to_peer_gateway<B>(
    key: &ClusterKey,
    peer: SocketAddr,
    request: hyper::Request<B>,
) -> Result<hyper::Response<Incoming>, Error>
where
    B: hyper::body::Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<s3s::StdError>,
{
    let connect = async {
        let address = peer.to_string();
        let stream = ebb_rpc::host::current().connect(&address).await?;
        let tls = tokio_rustls::TlsConnector::from(client_config_for_server_key(public_key(key))?);
        // rustls needs a server name. An IP address serves as one, and is not sent as SNI.
        tls.connect(Ipv4Addr::UNSPECIFIED.into(), stream).await
    };
    let stream = TokioIo::new(tokio::time::timeout(CONNECT_TIMEOUT, connect).await??);
    let mut builder = hyper::client::conn::http1::Builder::new();
    let begun = builder.max_buf_size(128 << 10).handshake(stream).await;
    let (mut sender, connection) = begun.map_err(Error::other)?;
    tokio::spawn(connection);
    sender.send_request(request).await.map_err(Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_id_of_this_cluster_names_a_gateway() {
        let (key, owner) = (ClusterKey::new([1; 32]), "[::1]:9000".parse().expect("an address"));
        let id = new_upload_id(&key, owner, "ada").expect("an id");
        assert_eq!(verify_and_decode_upload_id(&key, &id), Some((owner, "ada".into())));
        assert_eq!(verify_and_decode_upload_id(&ClusterKey::new([2; 32]), &id), None);
        let bytes = BASE64.decode(&id).expect("base64");
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(verify_and_decode_upload_id(&key, &BASE64.encode(changed)), None, "{at}");
            assert_eq!(
                verify_and_decode_upload_id(&key, &BASE64.encode(&bytes[..at])),
                None,
                "{at}"
            );
        }
    }
}
