//! Carries out the requests on whole objects: GET, HEAD, PUT, COPY and DELETE, with their
//! conditions. Each is one atomic step.

use super::faults::happens;
use super::reply::{
    NO_SUCH_KEY, PRECONDITION_FAILED, Refusal, Reply, element, format_time, parent, quoted,
};
use super::request::{Request, xml_elements, xml_text};
use super::{Change, Object, State};
use crate::os::{self, Machine, rng};
use aws_smithy_types::{base64, date_time::Format};
use bytes::Bytes;
use ebb_bucket::{KEY_BYTES_MAX, METADATA_BYTES_MAX, Operation, StoreKind};
use md5::{Digest, Md5};
use rand::RngExt;

const METADATA_PREFIX: &str = "x-amz-meta-";
const TAGGING_HEADER: &str = "x-amz-tagging";
/// The headers of an upload that S3 stores with the object, beside the user metadata.
const STORED_HEADERS: [&str; 8] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-amz-storage-class",
    TAGGING_HEADER,
];
pub(super) const BAD_DIGEST: Refusal = Refusal(400, "BadDigest");

/// Returns what the reply to a GET has on each kind of store: the wanted bytes, the object's time,
/// and its user metadata, in headers with this prefix.
pub(super) fn reply_with_bytes(
    request: &Request,
    object: &Object,
    metadata_prefix: &str,
) -> Result<Reply, Refusal> {
    let (mut reply, size) = (Reply::empty(200), object.body.len());
    reply.body = object.body.clone();
    if let Some(range) = request.range("range") {
        if *range.start() >= size {
            return Err(Refusal(416, "InvalidRange"));
        }
        let (first, last) = (*range.start(), (size - 1).min(*range.end()));
        (reply.status, reply.body) = (206, object.body.slice(first..=last));
        reply = reply.with_header("content-range", format!("bytes {first}-{last}/{size}"));
    }
    let metadata = object.metadata.iter();
    reply.headers.extend(metadata.map(|(k, v)| (format!("{metadata_prefix}{k}"), v.clone())));
    Ok(reply.with_header("last-modified", format_time(object.last_modified_s, Format::HttpDate)))
}

impl State {
    /// Carries out a request whose whole body has arrived.
    pub(super) fn execute(&mut self, request: &Request, body: Bytes) -> Result<Reply, Refusal> {
        if request.key.len() > KEY_BYTES_MAX {
            return Err(Refusal(400, "KeyTooLongError"));
        }
        match request.store {
            StoreKind::S3 => self.execute_as_s3(request, body),
            StoreKind::Google => self.execute_as_google(request, body),
            StoreKind::Azure => self.execute_as_azure(request, body),
        }
    }

    fn execute_as_s3(&mut self, request: &Request, body: Bytes) -> Result<Reply, Refusal> {
        let xml = || std::str::from_utf8(&body).expect("XML in UTF-8");
        let reply = match request.operation {
            Operation::Get | Operation::Head => self.get(request),
            Operation::Put => self.put(request, body),
            Operation::Copy => self.copy(request),
            Operation::Delete => {
                let is_obeyed = self.features.capabilities.delete_if_match;
                let if_match = request.etag("if-match").filter(|_| is_obeyed);
                self.delete(&request.key, if_match, request.caller).map(|()| Reply::empty(204))
            }
            Operation::DeleteMany => self.delete_many(request, xml()),
            Operation::List => Ok(self.list(request)),
            Operation::CreateMultipart => self.create_upload(request),
            Operation::UploadPart => self.upload_part(request, body),
            Operation::UploadPartCopy => self.copy_part(request),
            Operation::CompleteMultipart => self.complete_upload(request, xml()),
            Operation::AbortMultipart => self.abort_upload(request),
            Operation::ListParts => self.list_parts(request),
            Operation::ListMultipartUploads => Ok(self.list_uploads(request)),
            other => unreachable!("no request is parsed as {other}"),
        }?;
        let encryption = if self.features.encrypts_with_kms { "aws:kms" } else { "AES256" };
        Ok(reply.with_header("x-amz-server-side-encryption", encryption))
    }

    /// Stores or deletes the object of `key`, and records the change.
    pub(super) fn change(&mut self, key: &str, by: Option<Machine>, after: Option<Object>) {
        let before = match after.clone() {
            Some(object) => self.objects.insert(key.to_owned(), object),
            None => self.objects.remove(key),
        };
        if before.is_some() || after.is_some() {
            self.uncommitted_blocks.remove(key);
            self.changes.push(Change { time: os::now(), key: key.to_owned(), by, before, after });
        }
    }

    /// Returns an object without metadata.
    pub(super) fn new_object(&self, body: Bytes) -> Object {
        let (metadata, headers) = Default::default();
        let etag = self.etag_for(&Md5::digest(&body));
        Object { body, etag, metadata, headers, last_modified_s: self.clock_s() }
    }

    /// Returns the etag for bytes with this MD5.
    pub(super) fn etag_for(&self, md5: &[u8]) -> String {
        match (self.features.store, self.features.encrypts_with_kms) {
            (StoreKind::S3, true) => hex::encode(rng().random::<[u8; 16]>()),
            (StoreKind::S3, false) => hex::encode(md5),
            (StoreKind::Google, _) => rng().random_range(2..i64::MAX).to_string(),
            (StoreKind::Azure, _) => format!("0x{:016X}", rng().random::<u64>()),
        }
    }

    /// Returns an empty object with the metadata and headers of an upload.
    pub(super) fn object_with_headers_of(&self, request: &Request) -> Result<Object, Refusal> {
        let mut object = self.new_object(Bytes::new());
        for (name, value) in request.headers.iter() {
            if let Some(name) = name.strip_prefix(METADATA_PREFIX) {
                object.metadata.insert(name.to_owned(), value.to_owned());
            } else if STORED_HEADERS.contains(&name) {
                object.headers.insert(name.to_owned(), value.to_owned());
            }
        }
        let bytes: usize = object.metadata.iter().map(|(k, v)| k.len() + v.len()).sum();
        if bytes > METADATA_BYTES_MAX { Err(Refusal(400, "MetadataTooLarge")) } else { Ok(object) }
    }

    /// Compares an upload's body with the checksums in its headers, and returns its etag.
    pub(super) fn verify_body(&self, request: &Request, body: &[u8]) -> Result<String, Refusal> {
        let md5 = Md5::digest(body);
        let crc = || base64::encode(crc32c::crc32c(body).to_be_bytes());
        let claimed_crc = request.header("x-amz-checksum-crc32c");
        let claimed_crc = claimed_crc.filter(|_| self.features.capabilities.part_crc32c);
        let is_damaged = request.header("content-md5").is_some_and(|c| c != base64::encode(md5))
            || claimed_crc.is_some_and(|claimed| claimed != crc());
        if is_damaged { Err(BAD_DIGEST) } else { Ok(self.etag_for(&md5)) }
    }

    /// Returns the object of `key`, if it has the etag `if_match`.
    pub(super) fn find(&self, key: &str, if_match: Option<&str>) -> Result<&Object, Refusal> {
        let object = self.objects.get(key).ok_or(NO_SUCH_KEY)?;
        let matches = if_match.is_none_or(|etag| etag == object.etag);
        if matches { Ok(object) } else { Err(PRECONDITION_FAILED) }
    }

    /// Checks those conditions on the key of a PUT, COPY or Complete that the server obeys.
    pub(super) fn check_write_conditions(&self, request: &Request) -> Result<(), Refusal> {
        let obeys = &self.features.capabilities;
        let (obeys_if_absent, obeys_if_match) = match request.operation {
            Operation::Put => (obeys.put_if_absent, obeys.put_if_match),
            Operation::Copy => (obeys.copy_if_absent, obeys.copy_if_match),
            _ => (obeys.complete_if_absent, obeys.complete_if_match),
        };
        let if_absent = obeys_if_absent && request.header("if-none-match").is_some();
        let if_match = request.etag("if-match").filter(|_| obeys_if_match);
        if if_absent && self.objects.contains_key(&request.key) {
            return Err(PRECONDITION_FAILED);
        }
        if if_match.is_some() {
            self.find(&request.key, if_match)?;
        }
        // AWS may refuse a conditional write whose key has changed meanwhile, although the
        // condition holds.
        let mut concurrent = self.changes.iter().rev().take_while(|c| c.time > request.sent_at);
        let is_conditional = if_absent || if_match.is_some();
        if is_conditional && concurrent.any(|change| change.key == request.key) && happens(0.5) {
            return Err(Refusal(409, "ConditionalRequestConflict"));
        }
        Ok(())
    }

    fn get(&self, request: &Request) -> Result<Reply, Refusal> {
        let if_match = request.etag("if-match").filter(|_| self.features.capabilities.get_if_match);
        let object = self.find(&request.key, if_match)?;
        if request.parameter("tagging").is_some() {
            let tags = object.headers.get(TAGGING_HEADER).map_or("", String::as_str);
            let tags = form_urlencoded::parse(tags.as_bytes()).map(|(key, value)| {
                parent("Tag", &(element("Key", key) + &element("Value", value)))
            });
            return Ok(Reply::xml("Tagging", &parent("TagSet", &tags.collect::<String>())));
        }
        if request.parameter("acl").is_some() {
            return Ok(Reply::xml(
                "AccessControlPolicy",
                &parent("Owner", &element("ID", "owner")),
            ));
        }
        let mut reply = reply_with_bytes(request, object, METADATA_PREFIX)?;
        reply.headers.extend(object.headers.clone().into_iter().filter(|h| h.0 != TAGGING_HEADER));
        Ok(reply.with_header("etag", quoted(&object.etag)))
    }

    fn put(&mut self, request: &Request, body: Bytes) -> Result<Reply, Refusal> {
        let etag = self.verify_body(request, &body)?;
        let reply = Reply::empty(200).with_header("etag", quoted(&etag));
        let object = Object { body, etag, ..self.object_with_headers_of(request)? };
        self.check_write_conditions(request)?;
        self.change(&request.key, Some(request.caller), Some(object));
        Ok(reply)
    }

    /// The copy is an object of one piece, with such an etag, even if the source has parts.
    fn copy(&mut self, request: &Request) -> Result<Reply, Refusal> {
        let source_key = request.copy_source_key();
        let is_obeyed = self.features.capabilities.copy_source_if_match;
        let if_match = request.etag("x-amz-copy-source-if-match").filter(|_| is_obeyed);
        let source = self.find(source_key, if_match)?;
        let mut copy = match request.header("x-amz-metadata-directive") {
            Some("REPLACE") => self.object_with_headers_of(request)?,
            _ if source_key == request.key => return Err(Refusal(400, "InvalidRequest")),
            _ => source.clone(),
        };
        let tags = source.headers.get_key_value(TAGGING_HEADER);
        copy.headers.extend(tags.map(|(name, tags)| (name.clone(), tags.clone())));
        let (metadata, headers) = (copy.metadata, copy.headers);
        let copy = Object { metadata, headers, ..self.new_object(source.body.clone()) };
        self.check_write_conditions(request)?;
        let reply = Reply::xml("CopyObjectResult", &element("ETag", quoted(&copy.etag)));
        self.change(&request.key, Some(request.caller), Some(copy));
        Ok(reply)
    }

    fn delete(&mut self, key: &str, if_match: Option<&str>, by: Machine) -> Result<(), Refusal> {
        if if_match.is_some() {
            self.find(key, if_match)?;
        }
        self.change(key, Some(by), None);
        Ok(())
    }

    fn delete_many(&mut self, request: &Request, xml: &str) -> Result<Reply, Refusal> {
        let (objects, mut results) = (xml_elements(xml, "Object"), String::new());
        if !(1..=1000).contains(&objects.len()) {
            return Err(Refusal(400, "MalformedXML"));
        }
        for object in objects {
            let (key, etag) = (xml_text(object, "Key").expect("a key"), xml_text(object, "ETag"));
            let is_obeyed = self.features.capabilities.delete_many_if_match;
            let if_match = etag.as_deref().filter(|_| is_obeyed).map(|e| e.trim_matches('"'));
            let result = match happens(self.faults.error_share) {
                true => Err(super::reply::INTERNAL_ERROR),
                false => self.delete(&key, if_match, request.caller),
            };
            tracing::info!("delete of {key:?} in a batch: {result:?}");
            let key = element("Key", key);
            results += &match result {
                Ok(()) => parent("Deleted", &key),
                Err(Refusal(_, code)) => parent("Error", &(key + &element("Code", code))),
            };
        }
        Ok(Reply::xml("DeleteResult", &results))
    }
}
