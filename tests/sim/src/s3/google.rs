//! The requests of Google Cloud Storage that the product's driver sends: its JSON API, and the GET
//! of its XML API. An object's `etag` is its generation.
//!
//! A compose reads its sources when it arrives, and may take effect much later. So deleting the
//! sources is no fence (R235). The limit of one write a second for each name isn't simulated.

use super::faults::happens;
use super::objects::{BAD_DIGEST, reply_with_bytes};
use super::reply::{
    NO_SUCH_KEY, PRECONDITION_FAILED, REQUEST_TIMEOUT, Refusal, Reply, SLOW_DOWN, format_time,
};
use super::request::{Head, Request, Target, decode_key};
use super::{Object, State};
use aws_smithy_types::{base64, date_time::Format};
use bytes::Bytes;
use ebb_bucket::Operation;
use md5::{Digest, Md5};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The driver keeps the parts of its uploads as objects below this prefix.
const PARTS_PREFIX: &str = ".ebb/parts/";
const COMPOSE_SOURCES_MAX: usize = 32;
/// The share of rewrites that need a second request.
const LONG_REWRITE_SHARE: f64 = 0.2;
/// The fields of an object's description that are stored, beside the user metadata.
const STORED_FIELDS: [&str; 5] =
    ["cacheControl", "contentDisposition", "contentEncoding", "contentLanguage", "contentType"];

/// The key of an upload is in its body, so [`State::read_google_body`] sets it.
pub(super) fn parse_target(head: &Head<'_>) -> Option<Target> {
    let names = Vec::from_iter(head.path.split('/').skip(1));
    let (bucket, operation, key, source) = match (head.method, &names[..]) {
        ("POST", &["upload", "storage", "v1", "b", bucket, "o"]) => {
            (bucket, Operation::Put, "", None)
        }
        (method, &["storage", "v1", "b", bucket, "o", ref rest @ ..]) => match (method, rest) {
            ("GET", &[]) => (bucket, Operation::List, "", None),
            ("GET", &[key]) => (bucket, Operation::Head, key, None),
            ("DELETE", &[key]) => (bucket, Operation::Delete, key, None),
            ("POST", &[key, "compose"]) => (bucket, Operation::CompleteMultipart, key, None),
            ("POST", &[source, "rewriteTo", "b", to_bucket, "o", key]) if to_bucket == bucket => {
                let is_part = decode_key(key).starts_with(PARTS_PREFIX);
                let operation = if is_part { Operation::UploadPartCopy } else { Operation::Copy };
                (bucket, operation, key, Some(source))
            }
            _ => return None,
        },
        ("GET", _) => {
            let key = head.key_of_path(head.path)?;
            return Some(Target { operation: Operation::Get, key, source_key: None });
        }
        _ => return None,
    };
    let target = Target { operation, key: decode_key(key), source_key: source.map(decode_key) };
    (bucket == head.bucket).then_some(target)
}

/// Returns Google's form of an error of S3.
pub(super) fn error_reply(refusal: Refusal) -> Reply {
    let (status, message) = match refusal {
        SLOW_DOWN => (429, "Too many requests"),
        REQUEST_TIMEOUT => (408, "Request timeout"),
        BAD_DIGEST => (400, "Provided checksum doesn't match calculated checksum"),
        Refusal(status, code) => (status, code),
    };
    Reply { status, ..json_reply(&json!({ "error": { "message": message } })) }
}

fn json_reply(value: &Value) -> Reply {
    Reply { body: value.to_string().into(), ..Reply::empty(200) }
}

fn describe(key: &str, object: &Object) -> Value {
    let mut description = json!({
        "name": key,
        "generation": object.etag,
        "size": object.body.len().to_string(),
        "timeCreated": format_time(object.last_modified_s, Format::DateTime),
        "metadata": object.metadata,
    });
    for (field, value) in &object.headers {
        description[field.as_str()] = value.as_str().into();
    }
    description
}

/// Returns the fields of a JSON object whose values are texts.
fn texts_in(object: &Value) -> BTreeMap<String, String> {
    let fields = object.as_object().into_iter().flatten();
    fields.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
}

/// Returns the names and generations of the objects that a compose joins.
fn sources_of(compose: &Request) -> Vec<(&str, String)> {
    let sources = compose.json["sourceObjects"].as_array().expect("sources").iter();
    sources.map(|s| (s["name"].as_str().expect("a name"), s["generation"].to_string())).collect()
}

/// Splits the body of an upload into the object's description, which is one line, and its bytes.
fn split_upload(request: &Request, body: &Bytes) -> (Value, Bytes) {
    let content_type = request.header("content-type").and_then(|t| t.split_once("boundary="));
    let last_line = format!("\r\n--{}--\r\n", content_type.expect("a boundary").1);
    assert!(body.ends_with(last_line.as_bytes()), "an upload ends with its boundary");
    let after = |from: usize, mark: &str| {
        let found = body[from..].windows(mark.len()).position(|bytes| bytes == mark.as_bytes());
        from + found.expect("a body with two parts") + mark.len()
    };
    let start = after(0, "\r\n\r\n");
    let end = after(start, "\r\n");
    let description = serde_json::from_slice(&body[start..end]).expect("a description");
    (description, body.slice(after(end, "\r\n\r\n")..body.len() - last_line.len()))
}

fn verify_upload(description: &Value, bytes: &[u8]) -> Result<(), Refusal> {
    let (md5, crc) = (description["md5Hash"].as_str(), description["crc32c"].as_str());
    let is_damaged = md5.is_some_and(|md5| md5 != base64::encode(Md5::digest(bytes)))
        || crc.is_some_and(|crc| crc != base64::encode(crc32c::crc32c(bytes).to_be_bytes()));
    if is_damaged { Err(BAD_DIGEST) } else { Ok(()) }
}

impl State {
    /// Moves the JSON of a body that has just arrived into `request`. Returns the bytes of the new
    /// object, if the request is an upload or a compose.
    pub(super) fn read_google_body(
        &self,
        request: &mut Request,
        body: Bytes,
    ) -> Result<Bytes, Refusal> {
        if request.operation == Operation::Put {
            let (description, bytes) = split_upload(request, &body);
            description["name"].as_str().expect("a name").clone_into(&mut request.key);
            if request.key.starts_with(PARTS_PREFIX) {
                request.operation = Operation::UploadPart;
            }
            request.json = description;
            return Ok(bytes);
        }
        if !body.is_empty() {
            request.json = serde_json::from_slice(&body).expect("JSON");
        }
        if request.operation != Operation::CompleteMultipart {
            return Ok(body);
        }
        let (sources, mut bodies) = (sources_of(request), Vec::<&[u8]>::new());
        if !(1..=COMPOSE_SOURCES_MAX).contains(&sources.len()) {
            return Err(Refusal(400, "The number of source components is out of range"));
        }
        for (key, generation) in &sources {
            bodies.push(&self.find(key, Some(generation.as_str())).or(Err(NO_SUCH_KEY))?.body);
        }
        Ok(bodies.concat().into())
    }

    /// Carries out a request. `bytes` are those that [`Self::read_google_body`] has returned.
    pub(super) fn execute_as_google(
        &mut self,
        request: &Request,
        bytes: Bytes,
    ) -> Result<Reply, Refusal> {
        let key = request.key.as_str();
        match request.operation {
            Operation::Get => {
                let object = self.find(key, request.header("x-goog-if-generation-match"))?;
                let reply = reply_with_bytes(request, object, "x-goog-meta-")?;
                Ok(reply.with_header("x-goog-generation", &object.etag))
            }
            Operation::Head => Ok(json_reply(&describe(key, self.find(key, None)?))),
            Operation::List => Ok(self.list_as_google(request)),
            Operation::Put | Operation::UploadPart => {
                verify_upload(&request.json, &bytes)?;
                Ok(json_reply(&self.store_as_google(request, &request.json, bytes)?))
            }
            Operation::Copy | Operation::UploadPartCopy => self.rewrite(request),
            Operation::CompleteMultipart => {
                let made = self.store_as_google(request, &request.json["destination"], bytes)?;
                if request.json["deleteSourceObjects"].as_bool() == Some(true) {
                    for (source, _) in sources_of(request) {
                        self.change(source, Some(request.caller), None);
                    }
                }
                Ok(json_reply(&made))
            }
            Operation::Delete => {
                self.find(key, request.parameter("ifGenerationMatch"))?;
                self.change(key, Some(request.caller), None);
                Ok(Reply::empty(204))
            }
            other => unreachable!("no request to Google is parsed as {other}"),
        }
    }

    /// Stores an object if the request's condition holds, and returns its new description.
    fn store_as_google(
        &mut self,
        request: &Request,
        description: &Value,
        body: Bytes,
    ) -> Result<Value, Refusal> {
        let generation = self.objects.get(&request.key).map_or("0", |object| object.etag.as_str());
        if request.parameter("ifGenerationMatch").is_some_and(|wanted| wanted != generation) {
            return Err(PRECONDITION_FAILED);
        }
        let (metadata, mut headers) = (texts_in(&description["metadata"]), texts_in(description));
        headers.retain(|field, _| STORED_FIELDS.contains(&field.as_str()));
        let object = Object { body, metadata, headers, ..self.new_object(Bytes::new()) };
        let made = describe(&request.key, &object);
        self.change(&request.key, Some(request.caller), Some(object));
        Ok(made)
    }

    fn rewrite(&mut self, request: &Request) -> Result<Reply, Refusal> {
        let source_key = request.copy_source_key();
        let source = self.find(source_key, request.parameter("ifSourceGenerationMatch"))?;
        if request.parameter("rewriteToken").is_none() && happens(LONG_REWRITE_SHARE) {
            return Ok(json_reply(&json!({ "done": false, "rewriteToken": "rest" })));
        }
        let description = match request.json.as_object().is_none_or(|fields| fields.is_empty()) {
            true => describe(source_key, source),
            false => request.json.clone(),
        };
        let body = source.body.clone();
        let made = self.store_as_google(request, &description, body)?;
        Ok(json_reply(&json!({ "done": true, "resource": made })))
    }

    fn list_as_google(&mut self, request: &Request) -> Reply {
        let (start, token) = (request.parameter("startOffset"), request.parameter("pageToken"));
        let (page, next) = self.page_from(request, start, token, request.number("maxResults"));
        let (mut items, mut prefixes) = (Vec::new(), Vec::new());
        for (name, object) in page {
            match object {
                Some(object) => items.push(describe(name, object)),
                None => prefixes.push(name),
            }
        }
        json_reply(&json!({ "items": items, "prefixes": prefixes, "nextPageToken": next }))
    }
}
