//! The provisioner's port for tokens, so that no node plugin needs the cluster key (R140).
//!
//! A plugin proves with its own service account's JWT on which machine it runs. Root on that
//! machine can send anything else, so the provisioner takes only the names of a pod and of a volume
//! from the request. It reads the pod, the claim and the PersistentVolume from the API server.

use crate::grpc::Result;
use crate::messages::StringMap;
use crate::rights::{PodVolumeAccess, TokenIssuer};
use crate::tokens::{SERVER_KEY_FILE_NAME, TokenReply, TokenRequest, read_message, write_message};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use kube::api::{Api, Patch, PatchParams, PostParams};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tonic::Status;

/// Maximum number of connections.
const TOKEN_CONNECTIONS_MAX: usize = 1_024;
/// An address gets a further connection while more than this many are free for each that it has.
const FREE_PER_OWN_CONNECTION: usize = 32;
/// The time that a caller has for the handshake and its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one request to the API server.
const API_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the servers' public key is published again, in case a tool has emptied the ConfigMap.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The API server adds this claim to the JWT of a pod, from Kubernetes 1.30 on.
const NODE_NAME_CLAIM: &str = "authentication.kubernetes.io/node-name";
/// A kubelet can make a pod with this annotation by itself, in any namespace.
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";
const NO_SUCH_VOLUME: &str = "the pod has no such volume";

pub(crate) struct TokenService {
    pub(crate) api: kube::Client,
    pub(crate) issuer: TokenIssuer,
    /// The name of the CSI driver, which is also the audience of the plugins' JWTs.
    pub(crate) driver: String,
    /// The namespace and the name of the plugins' service account, and of their ConfigMap.
    pub(crate) plugin: (String, String),
}

/// The open connections of each address. Any pod can connect, so none may take them all.
#[derive(Default)]
struct Connections(HashMap<IpAddr, Weak<()>>);

impl Connections {
    /// Admits a connection within its address's share. It counts until the result is dropped.
    fn admit(&mut self, address: IpAddr) -> Option<Arc<()>> {
        self.0.retain(|_, open| open.strong_count() > 0);
        let free = TOKEN_CONNECTIONS_MAX - self.0.values().map(Weak::strong_count).sum::<usize>();
        let own = self.0.entry(address).or_default();
        if own.strong_count() * FREE_PER_OWN_CONNECTION >= free {
            return None;
        }
        let place = own.upgrade().unwrap_or_default();
        *own = Arc::downgrade(&place);
        Some(place)
    }
}

async fn ask_api<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let reply = timeout(API_TIMEOUT, request).await.map(|reply| reply.map_err(|e| e.to_string()));
    let reply = reply.unwrap_or(Err("no answer".into()));
    reply.map_err(|why| Status::unavailable(format!("the API server of Kubernetes: {why}")))
}

fn require(is_allowed: bool, why: &str) -> Result<()> {
    is_allowed.then_some(()).ok_or_else(|| Status::permission_denied(why))
}

/// Whether the pod's `volume` stands for this claim, and if so, whether it is read-only.
fn use_of_claim(pod: &str, volume: &Volume, claim: &str) -> Option<bool> {
    match &volume.persistent_volume_claim {
        Some(source) => (source.claim_name == claim).then_some(source.read_only == Some(true)),
        None => (volume.ephemeral.is_some() && claim == format!("{pod}-{}", volume.name))
            .then_some(false),
    }
}

impl TokenService {
    /// Answers the plugins' requests. Never returns.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, tls: TlsAcceptor) {
        let mut connections = Connections::default();
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let Some(place) = connections.admit(from.ip()) else { continue };
            let (service, tls) = (Arc::clone(&self), tls.clone());
            tokio::spawn(async move { (service.answer(stream, &tls).await, place).0 });
        }
    }

    /// Writes the servers' public key into the plugins' ConfigMap. Never returns.
    pub(crate) async fn publish_server_key(&self, server_key: [u8; 32]) {
        let (namespace, name) = &self.plugin;
        let maps = Api::<ConfigMap>::namespaced(self.api.clone(), namespace);
        let data = serde_json::json!({ "data": { SERVER_KEY_FILE_NAME: hex::encode(server_key) } });
        let (patch, params) = (Patch::Merge(data), PatchParams::default());
        loop {
            let patched = ask_api(maps.patch(name, &params, &patch)).await;
            let warn = |e: &Status| tracing::warn!("cannot publish the key: {}", e.message());
            sleep(patched.inspect_err(warn).map_or(RETRY_DELAY, |_| PUBLISH_INTERVAL)).await;
        }
    }

    async fn answer(&self, stream: TcpStream, tls: &TlsAcceptor) -> std::io::Result<()> {
        let receive = async {
            let mut stream = tls.accept(stream).await?;
            std::io::Result::Ok((read_message::<TokenRequest>(&mut stream).await?, stream))
        };
        let (request, mut stream) = timeout(REQUEST_TIMEOUT, receive).await??;
        let machine = self.machine_of_plugin(&request.jwt).await;
        let is_plugin = machine.is_ok();
        let issued = async { self.issue_token(machine?, &request).await };
        let reply: TokenReply = issued.await.map_err(|e| {
            let TokenRequest { namespace, pod, volume, .. } = &request;
            // An unauthenticated caller could fill the log with long names.
            let names = is_plugin.then_some((namespace, pod, volume));
            tracing::warn!(?names, why = ?e.message(), "no token");
            (e.code().into(), e.message().to_owned())
        });
        let sent = timeout(REQUEST_TIMEOUT, write_message(&mut stream, &reply)).await;
        // A failed authentication counts as a connection for a while, which limits TokenReviews.
        if !is_plugin {
            drop(stream);
            sleep(REQUEST_TIMEOUT).await;
        }
        sent?
    }

    /// Returns the machine of the plugin that has this JWT.
    async fn machine_of_plugin(&self, jwt: &str) -> Result<String> {
        let audiences = Some(vec![self.driver.clone()]);
        let spec = TokenReviewSpec { audiences: audiences.clone(), token: Some(jwt.to_owned()) };
        let (reviews, review) =
            (Api::<TokenReview>::all(self.api.clone()), TokenReview { spec, ..Default::default() });
        let review = ask_api(reviews.create(&PostParams::default(), &review)).await?;
        let status = review.status.filter(|s| s.authenticated == Some(true));
        let user = status.filter(|s| s.audiences == audiences).and_then(|s| s.user);
        let account = format!("system:serviceaccount:{}:{}", self.plugin.0, self.plugin.1);
        let user = user.filter(|user| user.username.as_ref() == Some(&account));
        let machine = user.and_then(|user| user.extra?.remove(NODE_NAME_CLAIM)?.pop());
        machine.ok_or_else(|| Status::unauthenticated("only a node plugin gets tokens"))
    }

    async fn issue_token(
        &self,
        machine: String,
        request: &TokenRequest,
    ) -> Result<PodVolumeAccess> {
        let TokenRequest { namespace, pod: name, volume, is_inline, is_read_only, .. } = request;
        // These names become parts of a URL.
        let is_name = |name: &&String| {
            name.starts_with(|c: char| c.is_ascii_alphanumeric())
                && name.bytes().all(|b| b.is_ascii_alphanumeric() || b".-".contains(&b))
        };
        require([namespace, name, volume].iter().all(is_name), "the request names no pod")?;
        let pods = Api::<Pod>::namespaced(self.api.clone(), namespace);
        let Pod { metadata, spec, status } = ask_api(pods.get_opt(name)).await?.unwrap_or_default();
        let spec = spec.filter(|spec| spec.node_name.as_ref() == Some(&machine));
        let spec =
            spec.ok_or_else(|| Status::permission_denied("the pod isn't on this machine"))?;
        let is_mirror = metadata.annotations.is_some_and(|a| a.contains_key(MIRROR_POD_ANNOTATION));
        require(!is_mirror, "a static pod gets no volume: create it through the API server")?;
        let phase = status.and_then(|status| status.phase);
        let has_ended = matches!(phase.as_deref(), Some("Succeeded" | "Failed"));
        require(!has_ended && metadata.deletion_timestamp.is_none(), "the pod has ended")?;

        let account = spec.service_account_name.as_deref().unwrap_or("default");
        let (pod, volumes) = ((namespace.as_str(), account), spec.volumes.unwrap_or_default());
        if *is_inline {
            let is_ours = |v: &Volume| v.csi.as_ref().is_some_and(|csi| csi.driver == self.driver);
            require(volumes.iter().any(|v| v.name == *volume && is_ours(v)), NO_SUCH_VOLUME)?;
            return self.issuer.grant_scratch(&machine, pod).await;
        }
        let (handle, attributes) = self.find_claimed_volume(request, &volumes).await?;
        self.issuer.grant_volume(&machine, Some(pod), &handle, &attributes, *is_read_only).await
    }

    /// Returns the handle and the attributes of the requested PersistentVolume, if one of the pod's
    /// `volumes` allows the requested use of it.
    async fn find_claimed_volume(
        &self,
        request: &TokenRequest,
        volumes: &[Volume],
    ) -> Result<(String, StringMap)> {
        let all = Api::<PersistentVolume>::all(self.api.clone());
        let found = ask_api(all.get_opt(&request.volume)).await?;
        let spec = found.and_then(|volume| volume.spec).unwrap_or_default();
        let bound = spec.claim_ref.unwrap_or_default();
        let claim_name = bound.name.unwrap_or_default();
        let uses = volumes.iter().filter_map(|v| use_of_claim(&request.pod, v, &claim_name));
        let not_its = || Status::permission_denied(NO_SUCH_VOLUME);
        let is_claim_read_only = uses.min().ok_or_else(not_its)?;
        // A released PersistentVolume still names its old claim, and a new one may have that name.
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.api.clone(), &request.namespace);
        let uid = ask_api(claims.get_opt(&claim_name)).await?.and_then(|claim| claim.metadata.uid);
        let source = spec.csi.filter(|csi| csi.driver == self.driver);
        let source = source.filter(|_| uid.is_some() && uid == bound.uid).ok_or_else(not_its)?;
        // The kubelet, too, goes by the first access mode.
        let is_read_only = is_claim_read_only
            || source.read_only == Some(true)
            || spec.access_modes.iter().flatten().next().is_some_and(|mode| mode == "ReadOnlyMany")
            || spec.mount_options.iter().flatten().flat_map(|o| o.split(',')).any(|o| o == "ro");
        require(request.is_read_only || !is_read_only, "the pod may only read this volume")?;
        Ok((source.volume_handle, source.volume_attributes.into_iter().flatten().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(connections: &mut Connections, host: u8) -> Vec<Arc<()>> {
        Vec::from_iter(std::iter::from_fn(|| connections.admit([10, 0, 0, host].into())))
    }

    #[test]
    fn a_hundred_greedy_pods_leave_connections_for_a_plugin() {
        let mut connections = Connections::default();
        let taken = Vec::from_iter((0..100).map(|host| take_all(&mut connections, host)));
        assert_eq!(taken[0].len(), 32);
        assert!(!take_all(&mut connections, 200).is_empty());
        drop(taken);
        assert_eq!(take_all(&mut connections, 0).len(), 32, "closed connections still count");
    }

    #[test]
    fn all_addresses_together_keep_the_limit() {
        let mut connections = Connections::default();
        let taken = Vec::from_iter((0..=255).flat_map(|host| take_all(&mut connections, host)));
        assert_eq!(taken.len(), TOKEN_CONNECTIONS_MAX);
    }
}
