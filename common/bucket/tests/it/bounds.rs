//! Each size, count and length in a reply is bounded, on each store (R259).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use ebb_bucket::{
    Bucket, BucketConfig, HttpClient, ListRequest, Metadata, S3Error, StoreKind, UploadId,
    WritePrecondition,
};

const STORES: [StoreKind; 3] = [StoreKind::S3, StoreKind::Google, StoreKind::Azure];
const HUGE_BYTES: u64 = 64 << 50;

/// A server that gives each request the same reply, and gives up after 100 requests.
#[derive(Clone, Debug, Default)]
struct Server {
    headers: Vec<(&'static str, String)>,
    body: String,
    request_count: Arc<AtomicUsize>,
}

impl HttpConnector for Server {
    fn call(&self, _: HttpRequest) -> HttpConnectorFuture {
        let status =
            if self.request_count.fetch_add(1, Ordering::Relaxed) < 100 { 200 } else { 400 };
        let status = u16::try_into(status).expect("a status");
        let mut reply = HttpResponse::new(status, self.body.clone().into());
        for (name, value) in &self.headers {
            reply.headers_mut().insert(*name, value.clone());
        }
        HttpConnectorFuture::ready(Ok(reply))
    }
}

impl Server {
    fn with_body(body: String) -> Self {
        Self { body, ..Self::default() }
    }

    /// The reply about an object, in the headers of all stores, and in Google's JSON.
    fn with_object(size: u64, etag: &str, note: &str) -> Self {
        let [s3, google, azure] = ["x-amz-meta-note", "x-goog-meta-note", "x-ms-meta-note"];
        let size = size.to_string();
        let headers = [
            ("content-length", &*size),
            ("etag", etag),
            ("x-goog-generation", etag),
            (s3, note),
            (google, note),
            (azure, note),
        ];
        let body = serde_json::json!({
            "name": "k", "size": size, "generation": etag, "metadata": { "note": note },
        });
        let headers = headers.map(|(name, value)| (name, value.to_owned())).into();
        Self { headers, ..Self::with_body(body.to_string()) }
    }

    async fn bucket(&self, store: StoreKind) -> Bucket {
        let config = BucketConfig {
            store,
            account: Some("account".into()),
            read_attempts: 1,
            ..BucketConfig::new("b")
        };
        let config = config.with_endpoint("http://store/account");
        Bucket::connect_through(config, Some(HttpClient::new(self.clone()))).await
    }
}

/// A page with `count` objects.
fn page(store: StoreKind, count: usize, key_bytes: usize, size: u64, etag: &str) -> String {
    let keys = (0..count).map(|number| format!("{number:0key_bytes$}"));
    match store {
        StoreKind::S3 => {
            let object = |key| {
                format!(
                    "<Contents><Key>{key}</Key><Size>{size}</Size><ETag>{etag}</ETag></Contents>"
                )
            };
            format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(keys.map(object)))
        }
        StoreKind::Google => {
            let object = |key| serde_json::json!({ "name": key, "size": size.to_string(), "generation": etag });
            serde_json::json!({ "items": Vec::from_iter(keys.map(object)) }).to_string()
        }
        StoreKind::Azure => {
            let properties = format!("<Content-Length>{size}</Content-Length><Etag>{etag}</Etag>");
            let blob = |key| {
                format!("<Blob><Name>{key}</Name><Properties>{properties}</Properties></Blob>")
            };
            let blobs = String::from_iter(keys.map(blob));
            format!("<EnumerationResults><Blobs>{blobs}</Blobs></EnumerationResults>")
        }
    }
}

async fn list(store: StoreKind, body: String) -> Result<usize, S3Error> {
    let bucket = Server::with_body(body).bucket(store).await;
    Ok(bucket.list(&ListRequest::default()).await?.objects.len())
}

#[tokio::test]
async fn a_page_is_bounded_in_each_size_count_and_length() {
    let long_etag = "1".repeat(600);
    for store in STORES {
        let largest = list(store, page(store, 1_000, 1_024, 190 << 40, "1")).await;
        assert_eq!(largest.expect("a page that a store may send"), 1_000);
        for (what, body) in [
            ("size", page(store, 1, 4, HUGE_BYTES, "1")),
            ("count", page(store, 2_001, 4, 1, "1")),
            ("key", page(store, 1, 5_000, 1, "1")),
            ("etag", page(store, 1, 4, 1, &long_etag)),
            ("sum", page(store, 1_000, 2_000, 1, "1")),
        ] {
            assert!(list(store, body).await.is_err(), "{store:?} may send any {what}");
        }
    }
}

#[tokio::test]
async fn an_object_is_bounded_in_size_etag_and_metadata() {
    let long = "1".repeat(40_000);
    for store in STORES {
        let head = async |server: Server| server.bucket(store).await.head("k").await;
        head(Server::with_object(190 << 40, "1", "note")).await.expect("a usual object");
        for (what, server) in [
            ("size", Server::with_object(HUGE_BYTES, "1", "note")),
            ("etag", Server::with_object(1, &long, "note")),
            ("metadata", Server::with_object(1, "1", &long)),
        ] {
            let get = server.bucket(store).await.get("k", None, None).await;
            assert!(get.is_err() && head(server).await.is_err(), "{store:?} may send any {what}");
        }
    }
}

#[tokio::test]
async fn a_read_of_a_whole_object_takes_no_more_than_its_known_size() {
    let server = Server { body: "x".repeat(1_000), ..Server::with_object(1_000, "1", "note") };
    let bucket = server.bucket(StoreKind::S3).await;
    let read =
        async |size| bucket.read_verified_range("k", None, 0..size, Some(size), |_, _| {}).await;
    assert_eq!(read(1_000).await.expect("the object"), 1_000);
    assert!(read(10).await.is_err());
}

#[tokio::test]
async fn a_mutation_with_an_oversized_reply_may_have_been_made() {
    let (long, none) = ("1".repeat(40_000), Metadata::new());
    for store in STORES {
        let bucket = Server::with_object(0, &long, "").bucket(store).await;
        let put = bucket.put("k", Vec::<u8>::new(), &none, &WritePrecondition::None).await;
        let error = put.expect_err("an etag of any length");
        assert!(error.is_ambiguous() && error.to_string().len() < 5_000, "{store:?}");
    }
    let root = "InitiateMultipartUploadResult";
    let server = Server::with_body(format!("<{root}><UploadId>{long}</UploadId></{root}>"));
    let upload = server.bucket(StoreKind::S3).await.create_multipart("k", &none).await;
    assert!(upload.is_err_and(|error| error.is_ambiguous()));
}

#[tokio::test]
async fn a_reply_of_s3_is_not_read_without_end() {
    let padded = |bytes| format!("<ListBucketResult>{}</ListBucketResult>", " ".repeat(bytes));
    assert!(list(StoreKind::S3, padded(1 << 20)).await.is_ok());
    assert!(list(StoreKind::S3, padded(5 << 20)).await.is_err());
}

#[tokio::test]
async fn endless_pages_of_parts_and_uploads_are_not_collected() {
    let endless = |root: &str, entry: &str| {
        let entries = entry.repeat(1_000);
        Server::with_body(format!("<{root}><IsTruncated>true</IsTruncated>{entries}</{root}>"))
    };
    let part = "<Part><PartNumber>1</PartNumber><Size>1</Size><ETag>e</ETag></Part>";
    let parts = endless("ListPartsResult", part);
    assert!(parts.bucket(StoreKind::S3).await.list_parts("k", &UploadId::new("u")).await.is_err());
    let upload = "<Upload><Key>k</Key><UploadId>u</UploadId></Upload>";
    let uploads = endless("ListMultipartUploadsResult", upload);
    assert!(uploads.bucket(StoreKind::S3).await.list_multipart_uploads("").await.is_err());
    assert_eq!([parts, uploads].map(|s| s.request_count.load(Ordering::Relaxed)), [11, 11]);
}

#[tokio::test]
async fn a_token_and_a_listed_upload_are_bounded_in_length() {
    for (bytes, is_taken) in [(100, true), (20_000, false)] {
        let text = "t".repeat(bytes);
        let token = format!("<NextContinuationToken>{text}</NextContinuationToken>");
        let more = format!("<IsTruncated>true</IsTruncated>{token}<Contents>");
        let body = page(StoreKind::S3, 1, 4, 1, "1").replace("<Contents>", &more);
        assert_eq!(list(StoreKind::S3, body).await.is_ok(), is_taken, "a token of {bytes} bytes");

        let root = "ListMultipartUploadsResult";
        let upload = format!("<Upload><Key>k</Key><UploadId>{text}</UploadId></Upload>");
        let server = Server::with_body(format!("<{root}>{upload}</{root}>"));
        let uploads = server.bucket(StoreKind::S3).await.list_multipart_uploads("").await;
        assert_eq!(uploads.is_ok(), is_taken, "an entry of {bytes} bytes");
    }
}

#[tokio::test]
async fn a_prefix_below_each_prefix_causes_no_recursion() {
    let prefix = "<CommonPrefixes><Prefix>d/</Prefix></CommonPrefixes>";
    let server = Server {
        headers: vec![("server", "MinIO".into()), ("x-amz-version-id", "1".into())],
        ..Server::with_body(format!("<ListBucketResult>{prefix}</ListBucketResult>"))
    };
    let request = ListRequest { delimiter: Some("/".into()), ..ListRequest::default() };
    server.bucket(StoreKind::S3).await.list(&request).await.expect("a page");
    assert_eq!(server.request_count.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn nested_properties_of_a_blob_cause_no_recursion() {
    let (open, close) = ("<Properties>".repeat(100_000), "</Properties>".repeat(100_000));
    let blobs = format!("<Blobs><Blob>{open}{close}</Blob></Blobs>");
    let body = format!("<EnumerationResults>{blobs}</EnumerationResults>");
    assert!(list(StoreKind::Azure, body).await.is_err());
}

/// An Azure whose keys have 3,000 bytes, as 1,000 Chinese characters have.
#[derive(Debug)]
struct LongKeys;

impl HttpConnector for LongKeys {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let (_, query) = request.uri().split_once("maxresults=").expect("a listing");
        let count = query.split('&').next().and_then(|text| text.parse().ok()).expect("a number");
        Server::with_body(page(StoreKind::Azure, count, 3_000, 1, "1")).call(request)
    }
}

#[tokio::test]
async fn a_directory_with_azures_longest_keys_is_listed_in_shorter_pages() {
    let config = Server::default().bucket(StoreKind::Azure).await.config().clone();
    let bucket = Bucket::connect_through(config, Some(HttpClient::new(LongKeys))).await;
    assert_eq!(bucket.list(&ListRequest::default()).await.expect("a page").objects.len(), 250);
}
