//! Sends any bytes to a gateway as a request, for `tests/fuzz/` and the mutation test.
//!
//! The request takes the real path: HTTP, limits, logins, signatures, XML, and its handler up to
//! the first call to the cluster, which fails at once. It is sent twice: as it is, and with a valid
//! signature.

use crate::access::S3Credentials;
use crate::config::GatewayConfig;
use crate::front::HttpFrontend;
use crate::server::Gateway;
use aws_sigv4::http_request as sigv4;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_http::port::RequestHandler;
use hyper_util::rt::TokioIo;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

fn key() -> ClusterKey {
    ClusterKey::new([7; 32])
}

static GATEWAY: LazyLock<(Runtime, RequestHandler)> = LazyLock::new(|| {
    let own = ([127, 0, 0, 1], 0).into();
    let config = GatewayConfig::new(own, vec!["nowhere".into()], "".into(), "s3://ebb".into());
    let mut gateway = Gateway::new(&config, key(), own, own).expect("a valid configuration");
    gateway.cluster_call_timeout = Duration::ZERO;
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    (runtime, HttpFrontend::new(Arc::new(gateway), config.domain).request_handler(true))
});

/// The status of the first reply. `None`: the connection was closed without one.
fn status(request: &[u8]) -> Option<u16> {
    let (runtime, answer) = &*GATEWAY;
    let (mut client, server) = tokio::io::duplex(request.len() + (64 << 10));
    let mut reply = Vec::new();
    runtime.block_on(async {
        client.write_all(request).await.and(client.shutdown().await).expect("there is room");
        let mut http = hyper::server::conn::http1::Builder::new();
        let service = hyper::service::service_fn(answer);
        let serve = http.half_close(true).serve_connection(TokioIo::new(server), service);
        let _ = tokio::join!(serve, client.read_to_end(&mut reply));
    });
    let reply = reply.strip_prefix(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap_or(&reply);
    str::from_utf8(reply.get(9..12)?).ok()?.parse().ok()
}

/// Adds the operator's signature over all headers to a request.
fn signed(request: &[u8]) -> Option<Vec<u8>> {
    let end = request.windows(4).position(|four| four == b"\r\n\r\n")?;
    let mut lines = str::from_utf8(&request[..end]).ok()?.split("\r\n");
    let mut first = lines.next()?.split(' ');
    let (method, url) = (first.next()?, format!("http://h{}", first.next()?));
    let headers: Vec<_> = lines.filter_map(|line| line.split_once(": ")).collect();
    let S3Credentials { access_key_id, secret_access_key } = S3Credentials::for_operator(&key());
    let identity =
        aws_credential_types::Credentials::new(access_key_id, secret_access_key, None, None, "")
            .into();
    let mut settings = sigv4::SigningSettings::default();
    settings.percent_encoding_mode = sigv4::PercentEncodingMode::Single;
    settings.uri_path_normalization_mode = sigv4::UriPathNormalizationMode::Disabled;
    let parameters = aws_sigv4::sign::v4::SigningParams::builder().identity(&identity).name("s3");
    let parameters =
        parameters.region("r").time(SystemTime::now()).settings(settings).build().ok()?;
    let payload = headers.iter().find(|(name, _)| *name == "x-amz-content-sha256")?.1;
    let body = sigv4::SignableBody::Precomputed(payload.into());
    let signable = sigv4::SignableRequest::new(method, url, headers.into_iter(), body).ok()?;
    let signature = sigv4::sign(signable, &parameters.into()).ok()?;
    let added = signature.output().headers().map(|(name, value)| format!("\r\n{name}: {value}"));
    Some([&request[..end], String::from_iter(added).as_bytes(), &request[end..]].concat())
}

/// Checks that the gateway handles the request without a panic, and grants an unauthenticated peer
/// nothing.
pub fn request(bytes: &[u8]) {
    let unsigned_status = status(bytes);
    assert!(
        unsigned_status.is_none_or(|status| status >= 400),
        "an unauthenticated peer got {unsigned_status:?}"
    );
    signed(bytes).and_then(|request| status(&request));
}

/// The status of the reply to a request with the operator's signature.
pub fn status_if_signed(bytes: &[u8]) -> Option<u16> {
    status(&signed(bytes)?)
}

/// Valid inputs to start from.
pub fn seeds() -> Vec<Vec<u8>> {
    let request = |line: &str, headers: &[&str], body: &str| {
        let own = ["host: h", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        let headers = [&own, headers].concat().join("\r\n");
        format!("{line} HTTP/1.1\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    };
    let parts = "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>\"0\"</ETag></Part>\
                 </CompleteMultipartUpload>";
    let delete = "<Delete><Object><Key>a/b</Key></Object><Quiet>true</Quiet></Delete>";
    let login = "Action=AssumeRoleWithWebIdentity&DurationSeconds=900&\
                 WebIdentityToken=eyJhbGciOiJFUzI1NiJ9.eyJpc3MiOiJpIiwiZXhwIjo5fQ.AAAA";
    let since = "if-modified-since: Sat, 26 Dec 2026 09:00:00 GMT";
    let all = [
        request("GET /ebb/a/b?response-content-type=a", &["range: bytes=1-9", since], ""),
        request("HEAD /data/a%20b?partNumber=2", &["if-match: \"0\""], ""),
        request("GET /ebb?continuation-token=YQ&delimiter=%2F&list-type=2&max-keys=9", &[], ""),
        request("PUT /ebb/a", &["x-amz-meta-a: b", "x-amz-checksum-crc32: NSRBwg=="], "abc"),
        request("PUT /ebb/b", &["x-amz-copy-source: /ebb/a", "if-none-match: *"], ""),
        request("POST /ebb/a?uploads=", &["x-amz-checksum-algorithm: CRC32C"], ""),
        request("PUT /ebb/a?partNumber=1&uploadId=00", &["expect: 100-continue"], "abc"),
        request("POST /ebb/a?uploadId=00", &[], parts),
        request("POST /ebb?delete=", &[], delete),
        request("DELETE /ebb/a/", &[], ""),
        request("POST /", &[], login),
    ];
    all.map(String::into_bytes).into()
}
