//! Lists a user's multipart uploads at all gateways (R129).
//!
//! Each gateway knows only the uploads that it has begun. The gateway that receives the client's
//! request asks each other gateway for a page of uploads, and merges the pages. The receiving
//! gateway signs these requests with the cluster key, and checks the client's rights itself. If a
//! gateway doesn't answer, the listing fails: otherwise a client would believe that a missing
//! upload has ended.

use crate::peers;
use crate::server::Gateway;
use crate::uploads::UploadTarget;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Empty};
use s3s::{Body, HttpResponse, S3Result, s3_error};
use serde::{Deserialize, Serialize};
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

/// Maximum number of multipart uploads that one gateway returns to another in one reply.
pub(crate) const UPLOADS_PER_PAGE_MAX: usize = 256;
/// Maximum number of other gateways that one listing queries concurrently.
const CONCURRENT_PEER_QUERIES_MAX: usize = 4;
/// Timeout for fetching one page of multipart uploads from another gateway. ListMultipartUploads
/// asks all gateways, because each knows only its own uploads.
const PEER_UPLOAD_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP header in which a gateway sends the MAC of the URL's query, which authenticates the
/// request to another gateway.
const UPLOAD_LIST_MAC_HEADER: &str = "x-ebb-uploads";
const UPLOAD_LIST_MAC_CONTEXT: &[u8] = b"ebb-gateway-list-uploads";

/// An upload in a listing. Uploads are ordered by key, and then by id.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ListedUpload {
    pub(crate) key: String,
    pub(crate) id: String,
    pub(crate) begun: SystemTime,
}

/// A request to one gateway for the next page of a user's multipart uploads.
pub(crate) struct UploadPageRequest {
    pub(crate) user: String,
    pub(crate) bucket: String,
    pub(crate) prefix: String,
    pub(crate) after_key: String,
    pub(crate) after_id: String,
}

impl UploadPageRequest {
    pub(crate) fn should_list_upload(&self, target: &UploadTarget, id: &str) -> bool {
        *target.user == self.user
            && target.bucket == self.bucket
            && target.key.starts_with(&self.prefix)
            && (target.key.as_str(), id) > (self.after_key.as_str(), self.after_id.as_str())
    }

    fn to_query_string(&self) -> String {
        form_urlencoded::Serializer::new(String::new())
            .append_pair("user", &self.user)
            .append_pair("bucket", &self.bucket)
            .append_pair("prefix", &self.prefix)
            .append_pair("key", &self.after_key)
            .append_pair("id", &self.after_id)
            .finish()
    }

    fn from_query_string(query: &str) -> Option<Self> {
        let values = form_urlencoded::parse(query.as_bytes()).map(|(_, value)| value.into_owned());
        let [user, bucket, prefix, after_key, after_id] = Vec::from_iter(values).try_into().ok()?;
        Some(Self { user, bucket, prefix, after_key, after_id })
    }
}

/// Answers another gateway's request for a page of this gateway's multipart uploads. Returns `None`
/// if `request` is no such request, or its MAC is invalid.
pub(crate) fn answer_peer_upload_list_request<B>(
    gateway: &Gateway,
    request: &hyper::Request<B>,
) -> Option<HttpResponse> {
    let mac = hex::decode(request.headers().get(UPLOAD_LIST_MAC_HEADER)?).ok()?;
    let query = request.uri().query()?;
    gateway
        .cluster_key
        .verify(&[UPLOAD_LIST_MAC_CONTEXT, query.as_bytes()], &mac.try_into().ok()?)
        .then_some(())?;
    let page = gateway.uploads.list(&UploadPageRequest::from_query_string(query)?);
    Some(HttpResponse::new(Body::from(serde_json::to_vec(&page).ok()?)))
}

/// Fetches a page of multipart uploads from the gateway at `peer`.
async fn fetch_upload_list_from_peer(
    gateway: &Gateway,
    peer: SocketAddr,
    query: &str,
) -> S3Result<Vec<ListedUpload>> {
    let page = async {
        let mac =
            hex::encode(gateway.cluster_key.sign(&[UPLOAD_LIST_MAC_CONTEXT, query.as_bytes()]));
        let request = hyper::Request::get(format!("/?{query}")).header(UPLOAD_LIST_MAC_HEADER, mac);
        let request = request.body(Empty::<Bytes>::new()).map_err(Error::other)?;
        let reply = peers::send_to_peer_gateway(&gateway.cluster_key, peer, request).await?;
        let body = reply.into_body().collect().await.map_err(Error::other)?;
        serde_json::from_slice(&body.to_bytes()).map_err(Error::other)
    };
    match tokio::time::timeout(PEER_UPLOAD_LIST_TIMEOUT, page)
        .await
        .unwrap_or_else(|e| Err(e.into()))
    {
        Ok(page) => Ok(page),
        // A refused connection means that the other gateway has exited, so it has no uploads. It
        // was asked only because its session has not expired yet.
        Err(e) if e.kind() == ErrorKind::ConnectionRefused => Ok(Vec::new()),
        Err(e) => Err(s3_error!(ServiceUnavailable, "another gateway doesn't answer: {e}")),
    }
}

/// A cursor over the matching multipart uploads of all gateways, ordered by key and then by id.
pub(crate) struct MergedUploadListCursor<'a> {
    gateway: &'a Gateway,
    peer_gateway_addresses: Vec<SocketAddr>,
    /// The request for the next page. `None`: `page` is the last page.
    next_page_request: Option<UploadPageRequest>,
    page: std::vec::IntoIter<ListedUpload>,
}

impl<'a> MergedUploadListCursor<'a> {
    pub(crate) async fn new(gateway: &'a Gateway, request: UploadPageRequest) -> S3Result<Self> {
        let peers = peers::other_gateway_addresses(gateway).await?.into_iter().collect();
        Ok(Self {
            gateway,
            peer_gateway_addresses: peers,
            next_page_request: Some(request),
            page: Default::default(),
        })
    }

    pub(crate) async fn next(&mut self) -> S3Result<Option<ListedUpload>> {
        if self.page.as_slice().is_empty()
            && let Some(request) = self.next_page_request.take()
        {
            let page = self.merged_page(&request).await?;
            self.next_page_request =
                page.get(UPLOADS_PER_PAGE_MAX - 1).map(|last| UploadPageRequest {
                    after_key: last.key.clone(),
                    after_id: last.id.clone(),
                    ..request
                });
            self.page = page.into_iter();
        }
        Ok(self.page.next())
    }

    /// Fetches the next page of uploads from every gateway, and merges them into one page. One page
    /// from each gateway is enough, because the first N uploads overall are among the first N of
    /// their own gateways.
    async fn merged_page(&self, request: &UploadPageRequest) -> S3Result<Vec<ListedUpload>> {
        let (mut merged, query) = (self.gateway.uploads.list(request), request.to_query_string());
        let asks = Vec::from_iter(
            self.peer_gateway_addresses
                .iter()
                .map(|peer| fetch_upload_list_from_peer(self.gateway, *peer, &query)),
        );
        let mut pages = futures::stream::iter(asks).buffer_unordered(CONCURRENT_PEER_QUERIES_MAX);
        while let Some(page) = pages.try_next().await? {
            merged.extend(page);
            merged.sort();
            // Remove duplicates, because one gateway may have been asked under two addresses.
            merged.dedup();
            merged.truncate(UPLOADS_PER_PAGE_MAX);
        }
        Ok(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GatewayConfig;
    use ebb_dataplane_protocol::auth::ClusterKey;

    #[test]
    fn a_page_is_sent_only_for_a_query_that_the_clusters_key_has_signed() {
        let (key, address) = (ClusterKey::new([1; 32]), ([127, 0, 0, 1], 1).into());
        let config = GatewayConfig::new(address, Vec::new(), "key".into(), "s3://b".into());
        let gateway = Gateway::new(&config, key.clone(), address, address).expect("a gateway");
        let query = |user| format!("user={user}&bucket=b&prefix=&key=&id=");
        let is_answered = |signer: &ClusterKey, user| {
            let mac = hex::encode(signer.sign(&[UPLOAD_LIST_MAC_CONTEXT, query("ada").as_bytes()]));
            let request = hyper::Request::get(format!("/?{}", query(user)))
                .header(UPLOAD_LIST_MAC_HEADER, mac);
            answer_peer_upload_list_request(&gateway, &request.body(()).expect("a request"))
                .is_some()
        };
        assert!(is_answered(&key, "ada"));
        assert!(!is_answered(&key, "bob") && !is_answered(&ClusterKey::new([2; 32]), "ada"));
    }
}
