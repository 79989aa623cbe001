//! Serves gRPC on a Unix socket, and routes each call to its handler.

use crate::controller::CsiControllerService;
use crate::messages::{self, Capabilities, Capability, EnumMessage, NodeInfo, PluginInfo};
use crate::node::CsiNodeService;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use std::collections::HashSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use tonic::Status;

pub(crate) type Result<T> = std::result::Result<T, Status>;
type Response = hyper::Response<tonic::body::Body>;

/// The CSI service that a socket serves in addition to `Identity`.
pub(crate) enum CsiService {
    Controller(Box<CsiControllerService>),
    Node(Arc<CsiNodeService>),
}

/// Listens on the Unix socket `socket`, and serves the gRPC calls of `service` in a background
/// task.
pub(crate) fn spawn_grpc_server(
    socket: &Path,
    driver_name: String,
    service: CsiService,
) -> std::io::Result<()> {
    let _ = std::fs::remove_file(socket);
    let (listener, served) =
        (tokio::net::UnixListener::bind(socket)?, Arc::new((driver_name, service)));
    tokio::spawn(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            };
            let served = Arc::clone(&served);
            let calls = hyper::service::service_fn(move |request| {
                let served = Arc::clone(&served);
                // Run each call as a task, so that it finishes even if its caller has timed out.
                let call = tokio::spawn(async move { route(&served.0, &served.1, request).await });
                let failed =
                    |e: tokio::task::JoinError| Status::internal(e.to_string()).into_http();
                async move { Ok::<_, Infallible>(call.await.unwrap_or_else(failed)) }
            });
            let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(http.serve_connection(TokioIo::new(stream), calls));
        }
    });
    Ok(())
}

async fn route(
    driver_name: &str,
    service: &CsiService,
    request: hyper::Request<Incoming>,
) -> Response {
    use CsiService::{Controller, Node};
    let capabilities_of = |numbers: &[i32]| {
        let one = |&number| Capability { service: Some(EnumMessage { number }), expansion: None };
        Capabilities { all: numbers.iter().map(one).collect() }
    };
    let path = request.uri().path().to_owned();
    match (path.trim_start_matches("/csi.v1."), service) {
        ("Identity/Probe", _) => send_fixed_reply(request, ()).await,
        ("Identity/GetPluginInfo", _) => {
            let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
            send_fixed_reply(request, PluginInfo { name: driver_name.to_owned(), vendor_version })
                .await
        }
        ("Identity/GetPluginCapabilities", _) => {
            let mut plugin = capabilities_of(&[messages::CAPABILITY_CONTROLLER_SERVICE]);
            let expansion = Some(EnumMessage { number: messages::CAPABILITY_ONLINE_EXPANSION });
            plugin.all.push(Capability { service: None, expansion });
            send_fixed_reply(request, plugin).await
        }
        ("Controller/ControllerGetCapabilities", Controller(_)) => {
            let all = capabilities_of(&[
                messages::CAPABILITY_CREATE_DELETE_VOLUME,
                messages::CAPABILITY_EXPAND_VOLUME,
            ]);
            send_fixed_reply(request, all).await
        }
        ("Controller/CreateVolume", Controller(c)) => {
            handle_unary_call(request, |r| c.create_volume(r)).await
        }
        ("Controller/DeleteVolume", Controller(c)) => {
            handle_unary_call(request, |r| c.delete_volume(r)).await
        }
        ("Controller/ControllerExpandVolume", Controller(c)) => {
            handle_unary_call(request, |r| c.expand_volume(r)).await
        }
        ("Controller/ValidateVolumeCapabilities", Controller(c)) => {
            handle_unary_call(request, |r| c.validate_volume_capabilities(r)).await
        }
        ("Node/NodeGetCapabilities", Node(_)) => {
            let all = capabilities_of(&[
                messages::CAPABILITY_GET_VOLUME_STATS,
                messages::CAPABILITY_VOLUME_MOUNT_GROUP,
            ]);
            send_fixed_reply(request, all).await
        }
        ("Node/NodeGetInfo", Node(n)) => {
            send_fixed_reply(request, NodeInfo { node_id: n.kubernetes_node_name.clone() }).await
        }
        ("Node/NodePublishVolume", Node(n)) => {
            handle_unary_call(request, |r| n.publish_volume(r)).await
        }
        ("Node/NodeUnpublishVolume", Node(n)) => {
            handle_unary_call(request, |r| n.unpublish_volume(r)).await
        }
        ("Node/NodeGetVolumeStats", Node(n)) => {
            handle_unary_call(request, |r| n.get_volume_stats(r)).await
        }
        _ => Status::unimplemented(path).into_http(),
    }
}

async fn send_fixed_reply(
    request: hyper::Request<Incoming>,
    reply: impl Message + 'static + Clone,
) -> Response {
    handle_unary_call(request, |(): ()| std::future::ready(Ok(reply.clone()))).await
}

async fn handle_unary_call<Q, R, F>(
    request: hyper::Request<Incoming>,
    call: impl Fn(Q) -> F,
) -> Response
where
    Q: Message + Default + 'static,
    R: Message + 'static,
    F: Future<Output = Result<R>>,
{
    let mut grpc = tonic::server::Grpc::new(tonic_prost::ProstCodec::<R, Q>::default());
    let log = |e: &Status| tracing::warn!(code = ?e.code(), "{}", e.message());
    let call_and_log = move |message| {
        let reply = call(message);
        async move { reply.await.inspect_err(log).map(tonic::Response::new) }
    };
    grpc.unary(UnaryHandler(call_and_log), request).await
}

struct UnaryHandler<C>(C);

impl<Q, R, F, C: Fn(Q) -> F> tonic::server::UnaryService<Q> for UnaryHandler<C>
where
    F: Future<Output = Result<tonic::Response<R>>>,
{
    type Response = R;
    type Future = F;

    fn call(&mut self, request: tonic::Request<Q>) -> F {
        self.0(request.into_inner())
    }
}

/// Returns the value of a required field. Fails if it is empty.
pub(crate) fn require_field<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    match value {
        "" => Err(Status::invalid_argument(format!("the request has no {field}"))),
        _ => Ok(value),
    }
}

/// The volumes or target paths for which a call is in progress.
#[derive(Default)]
pub(crate) struct VolumePathLocks(Mutex<HashSet<String>>);

/// Marks a volume or target path as in use by a gRPC call, until this guard is dropped.
pub(crate) struct VolumePathLockGuard<'a>(&'a VolumePathLocks, String);

impl VolumePathLocks {
    /// Marks the volume or target path `name` as in use. Fails with `Aborted` if another gRPC call
    /// is in progress for that name.
    pub(crate) fn try_lock(&self, name: &str) -> Result<VolumePathLockGuard<'_>> {
        match self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned()) {
            true => Ok(VolumePathLockGuard(self, name.to_owned())),
            false => Err(Status::aborted(format!("an earlier call still works on {name}"))),
        }
    }
}

impl Drop for VolumePathLockGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.1);
    }
}
