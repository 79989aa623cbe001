//! How a voter connects to others: over TCP, or over a simulated network (`crate::sim`).

use bytes::Bytes;
use ebb_dataplane_protocol::Header;
use ebb_rpc::{CallerIdentity, Connection, Frame, RpcError};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// Opens connections to other voters, over the real network or a simulated one.
pub trait Dialer: Send + Sync {
    /// Connects to host:port, with a timeout.
    fn connect<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Arc<dyn VoterLink>, RpcError>>;
}

/// A connection to another voter.
pub trait VoterLink: Send + Sync {
    /// Sends a request. Any reply but `Ok`, or none within the timeout, is an error.
    fn call(
        &self,
        header: Header,
        body: Bytes,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Frame, RpcError>>;
    /// Whether the connection can't be used any more.
    fn is_closed(&self) -> bool;
}

impl Dialer for CallerIdentity {
    fn connect<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Arc<dyn VoterLink>, RpcError>> {
        async move {
            let connection = Connection::connect(address, self, timeout).await?;
            Ok(Arc::new(connection) as Arc<dyn VoterLink>)
        }
        .boxed()
    }
}

impl VoterLink for Connection {
    fn call(
        &self,
        header: Header,
        body: Bytes,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Frame, RpcError>> {
        self.call_expecting_ok(header, body, payload, timeout).boxed()
    }
    fn is_closed(&self) -> bool {
        Connection::is_closed(self)
    }
}
