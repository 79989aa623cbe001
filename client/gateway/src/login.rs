//! The client side of `AssumeRoleWithWebIdentity` ([`crate::sts`]), with which `ebb login`
//! exchanges a JWT for a token.

use bytes::Bytes;
use ebb_dataplane_protocol::token::{Claims, Token};
use http_body_util::{BodyExt, Full, Limited};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
const REPLY_BYTES_MAX: usize = 64 << 10;

type BoxedError = Box<dyn std::error::Error + Send + Sync>;

async fn send_http_request(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: hyper::Request<Full<Bytes>>,
) -> Result<Bytes, BoxedError> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let body = sender.send_request(request).await?.into_body();
    Ok(Limited::new(body, REPLY_BYTES_MAX).collect().await?.to_bytes())
}

async fn post_assume_role_request(url: &str, jwt: &str) -> Result<Bytes, BoxedError> {
    let uri: Uri = url.parse()?;
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority())
    else {
        return Err("give http://HOST:PORT or https://HOST:PORT".into());
    };
    let form = form_urlencoded::Serializer::new(String::new())
        .extend_pairs([("Action", "AssumeRoleWithWebIdentity"), ("WebIdentityToken", jwt)])
        .finish();
    let request = hyper::Request::post("/")
        .header("host", authority.as_str())
        .header("content-type", "application/x-www-form-urlencoded")
        .body(Full::from(form))?;
    let host = authority.host().trim_matches(['[', ']']);
    let port = authority.port_u16().unwrap_or(if scheme == "http" { 80 } else { 443 });
    let stream = TcpStream::connect((host, port)).await?;
    if scheme == "http" {
        return send_http_request(stream, request).await;
    }
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    #[expect(deprecated, reason = "the AWS SDK and the signatures use ring, too")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tls = tokio_rustls::TlsConnector::from(Arc::new(config));
    send_http_request(tls.connect(ServerName::try_from(host.to_owned())?, stream).await?, request)
        .await
}

/// Exchanges a JWT for a token, at the gateway with this URL. The error is a message for the user.
pub async fn log_in(url: &str, jwt: &str) -> Result<Token, String> {
    let reply = tokio::time::timeout(LOGIN_TIMEOUT, post_assume_role_request(url, jwt))
        .await
        .map_err(|_| "no reply")?;
    let reply = String::from_utf8_lossy(&reply.map_err(|e| e.to_string())?).into_owned();
    let field = |name: &str| Some(reply.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let bytes = |name: &str| hex::decode(field(name)?).ok()?.try_into().ok();
    let claims = field("AccessKeyId").and_then(|key| Claims::of_access_key(key).ok());
    match (claims, bytes("SecretAccessKey"), bytes("SessionToken")) {
        (Some(claims), Some(secret), Some(server)) => Ok(Token::of_parts(claims, secret, server)),
        _ => Err(field("Message").unwrap_or("this is no gateway of Ebbtide").to_owned()),
    }
}
