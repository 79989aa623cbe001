//! A PUT on a link that stands still: its socket must not send the rest later (R219).

use std::time::Duration;

use ebb_bucket::{Bucket, BucketConfig, Metadata, WritePrecondition};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::timeout;

/// Returns a server with a small receive buffer, and its client.
async fn slow_server(request_ms: u64) -> (TcpListener, Bucket) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(4_096).expect("set");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let endpoint = format!("http://{}", socket.local_addr().expect("an address"));
    let mut config = BucketConfig::new("b").with_endpoint(endpoint).with_credentials("a", "s");
    config.timeouts.request_ms = request_ms;
    (socket.listen(1).expect("listening"), Bucket::connect(config).await)
}

#[tokio::test]
async fn a_put_that_is_given_up_sends_no_more_bytes() {
    const BODY_BYTES: usize = 32 << 10;
    let (server, bucket) = slow_server(1_000).await;
    let put =
        bucket.put("k", vec![1; BODY_BYTES], &Metadata::new(), &WritePrecondition::None).await;
    assert!(put.expect_err("no reply").is_ambiguous());

    let (mut stream, _) = server.accept().await.expect("a connection");
    // The connection's task closes the socket a moment after the request was dropped.
    let _ = timeout(Duration::from_secs(10), stream.ready(Interest::ERROR)).await;
    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received).await;
    assert!(received.len() < BODY_BYTES, "the server got {} bytes", received.len());
}
