//! Counts each request, delays it, and hands it to its operation.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hyper::body::Incoming;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use crate::bucket::Bucket;
use crate::link::Link;
use crate::messages::{Refusal, Reply, Request, empty_reply, text_reply, xml_reply};
use crate::{listing, reads, writes};

#[derive(Default)]
struct Counts {
    requests: u64,
    bytes: u64,
    in_flight: u64,
    peak: u64,
}

/// A request that has not ended yet.
pub(crate) struct InFlight(Arc<Mutex<Counts>>);

impl InFlight {
    pub(crate) fn count_bytes(&self, bytes: u64) {
        lock(&self.0).bytes += bytes;
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        lock(&self.0).in_flight -= 1;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Server {
    link: Link,
    bucket: Mutex<Bucket>,
    /// By the method, or `LIST`.
    counts: Mutex<BTreeMap<String, Arc<Mutex<Counts>>>>,
}

impl Server {
    pub(crate) fn new(link: Link) -> Self {
        Self { link, bucket: Mutex::default(), counts: Mutex::default() }
    }

    pub(crate) async fn reply(&self, http: hyper::Request<Incoming>) -> Result<Reply, Infallible> {
        let (head, body) = http.into_parts();
        // No bucket's name begins with an underscore.
        let command = head.uri.path().strip_prefix("/_").map(str::to_owned);
        let request = Request::new(head);
        let result = match command {
            Some(command) => self.control(&command, &request),
            None => self.operate(&request, body).await,
        };
        Ok(result.unwrap_or_else(Refusal::reply))
    }

    fn control(&self, command: &str, request: &Request) -> Result<Reply, Refusal> {
        match command {
            "noise" => {
                let number = |name| request.number(name).ok_or(Refusal::InvalidArgument);
                let (count, size) = (number("count")?, number("bytes")?);
                let directories = number("directories").unwrap_or(0);
                lock(&self.bucket).add_noise(request.text("prefix"), count, size, directories);
                Ok(text_reply("{}"))
            }
            "counts" => Ok(self.report(|c| json!({"requests": c.requests, "bytes": c.bytes}))),
            "peaks" => Ok(self.report(|c| std::mem::replace(&mut c.peak, c.in_flight).into())),
            _ => Err(Refusal::NotImplemented),
        }
    }

    fn report(&self, value_of: impl Fn(&mut Counts) -> Value) -> Reply {
        let all = lock(&self.counts);
        let values = all.iter().map(|(kind, counts)| (kind, value_of(&mut lock(counts))));
        text_reply(values.collect::<Value>().to_string())
    }

    fn begin(&self, kind: &str) -> InFlight {
        let flight = InFlight(lock(&self.counts).entry(kind.to_owned()).or_default().clone());
        let mut counts = lock(&flight.0);
        counts.requests += 1;
        counts.in_flight += 1;
        counts.peak = counts.peak.max(counts.in_flight);
        drop(counts);
        flight
    }

    async fn operate(&self, request: &Request, body: Incoming) -> Result<Reply, Refusal> {
        let is_listing = request.method == Method::GET && request.key.is_empty();
        let flight = self.begin(if is_listing { "LIST" } else { request.method.as_str() });
        tokio::time::sleep(self.link.delay).await;
        if !matches!(request.method, Method::GET | Method::HEAD) {
            let received = self.link.receive(request, body, &flight).await?;
            return writes::change(&mut lock(&self.bucket), request, received);
        }
        if let Some(result) = request.query.keys().find_map(|name| fixed_reply(name)) {
            return result;
        }
        let bucket = lock(&self.bucket);
        if is_listing {
            listing::list(&bucket, request)
        } else if request.key.is_empty() {
            Ok(empty_reply(StatusCode::OK))
        } else {
            let object = bucket.objects.get(&request.key).ok_or(Refusal::NoSuchKey)?;
            reads::get(request, object.clone(), self.link, flight)
        }
    }
}

/// The reply to a GET with a parameter that asks for something which this server doesn't list.
fn fixed_reply(parameter: &str) -> Option<Result<Reply, Refusal>> {
    Some(match parameter {
        "uploads" => {
            Ok(xml_reply("ListMultipartUploadsResult", "<IsTruncated>false</IsTruncated>"))
        }
        "tagging" => Ok(xml_reply("Tagging", "<TagSet></TagSet>")),
        "versioning" => Ok(xml_reply("VersioningConfiguration", "")),
        "uploadId" => Err(Refusal::NoSuchUpload),
        "acl" | "versions" | "location" => Err(Refusal::NotImplemented),
        _ => return None,
    })
}
