//! The requests of Azure Blob Storage that the product's driver sends.
//!
//! Uncommitted blocks belong to a name, and not to an upload. Nothing aborts them, and each change
//! of that name's blob drops them all (R235, R236). Ids of different lengths, and the names that
//! Azure alters, aren't simulated.

use super::objects::{BAD_DIGEST, reply_with_bytes};
use super::reply::{
    NO_SUCH_KEY, PRECONDITION_FAILED, REQUEST_TIMEOUT, Refusal, Reply, SLOW_DOWN, element,
    format_time, parent, quoted,
};
use super::request::{Head, Request, Target, xml_elements};
use super::{Object, State};
use aws_smithy_types::date_time::Format;
use bytes::Bytes;
use ebb_bucket::Operation;

const METADATA_PREFIX: &str = "x-ms-meta-";
const COPY_SOURCE_ERROR: &str = "CannotVerifyCopySource";

pub(super) fn parse_target(head: &Head<'_>) -> Option<Target> {
    let key = head.key_of_path(head.path)?;
    let source_key = match head.headers.get("x-ms-copy-source") {
        // The path of the URL is after its host, and before its signature.
        Some(url) => Some(head.key_of_path(url.split('?').next()?.splitn(4, '/').nth(3)?)?),
        None => None,
    };
    let component = head.query.get("comp").map_or("", String::as_str);
    let operation = match (head.method, component, key.is_empty()) {
        ("GET", "list", true) => Operation::List,
        ("GET", "properties", true) => Operation::HeadBucket,
        ("GET", "" | "tags", false) => Operation::Get,
        ("GET", "blocklist", false) => Operation::ListParts,
        ("HEAD", "", false) => Operation::Head,
        ("PUT", "", false) => Operation::Put,
        ("PUT", "block", false) if source_key.is_some() => Operation::UploadPartCopy,
        ("PUT", "block", false) => Operation::UploadPart,
        ("PUT", "blocklist", false) => Operation::CompleteMultipart,
        ("DELETE", "", false) => Operation::Delete,
        _ => return None,
    };
    Some(Target { operation, key, source_key })
}

/// Returns Azure's form of an error of S3.
pub(super) fn error_reply(refusal: Refusal) -> Reply {
    let refusal = match refusal {
        SLOW_DOWN => Refusal(503, "ServerBusy"),
        REQUEST_TIMEOUT => Refusal(500, "OperationTimedOut"),
        NO_SUCH_KEY => Refusal(404, "BlobNotFound"),
        PRECONDITION_FAILED => Refusal(412, "ConditionNotMet"),
        BAD_DIGEST => Refusal(400, "Md5Mismatch"),
        other => other,
    };
    Reply::from(refusal).with_header("x-ms-error-code", refusal.1)
}

impl State {
    pub(super) fn execute_as_azure(
        &mut self,
        request: &Request,
        body: Bytes,
    ) -> Result<Reply, Refusal> {
        let key = request.key.as_str();
        match request.operation {
            // As for the role "Storage Blob Data Contributor".
            Operation::Get if request.parameter("comp") == Some("tags") => {
                Err(Refusal(403, "AuthorizationPermissionMismatch"))
            }
            Operation::Get | Operation::Head => {
                let blob = self.find(key, request.etag("if-match"))?;
                let mut reply = reply_with_bytes(request, blob, METADATA_PREFIX)?;
                reply.headers.extend(blob.headers.clone());
                Ok(reply.with_header("etag", quoted(&blob.etag)))
            }
            Operation::HeadBucket => Ok(Reply::empty(200)),
            Operation::List => Ok(self.list_blobs(request)),
            Operation::ListParts => self.list_blocks(key),
            Operation::Put => {
                self.verify_body(request, &body)?;
                self.check_blob_conditions(request)?;
                Ok(self.store_blob(request, body))
            }
            Operation::UploadPart => {
                self.verify_body(request, &body)?;
                Ok(self.store_block(request, body))
            }
            Operation::UploadPartCopy => self.copy_block(request),
            Operation::CompleteMultipart => self.commit_blocks(request, &body),
            Operation::Delete => {
                self.find(key, request.etag("if-match"))?;
                self.change(key, Some(request.caller), None);
                Ok(Reply::empty(202))
            }
            other => unreachable!("no request to Azure is parsed as {other}"),
        }
    }

    fn check_blob_conditions(&self, request: &Request) -> Result<(), Refusal> {
        let version = self.objects.get(&request.key).map(|blob| blob.etag.as_str());
        if request.header("if-none-match").is_some() && version.is_some() {
            return Err(Refusal(409, "BlobAlreadyExists"));
        }
        let holds = request.etag("if-match").is_none_or(|wanted| Some(wanted) == version);
        if holds { Ok(()) } else { Err(PRECONDITION_FAILED) }
    }

    fn store_blob(&mut self, request: &Request, body: Bytes) -> Reply {
        let mut blob = Object { body, ..self.new_object(Bytes::new()) };
        for (name, value) in request.headers.iter() {
            if let Some(name) = name.strip_prefix(METADATA_PREFIX) {
                blob.metadata.insert(name.to_owned(), value.to_owned());
            } else if let Some(name) = name.strip_prefix("x-ms-blob-").filter(|n| *n != "type") {
                blob.headers.insert(name.to_owned(), value.to_owned());
            }
        }
        let reply = Reply::empty(201).with_header("etag", quoted(&blob.etag));
        self.change(&request.key, Some(request.caller), Some(blob));
        reply
    }

    fn store_block(&mut self, request: &Request, body: Bytes) -> Reply {
        let id = request.parameter("blockid").expect("a block's id").to_owned();
        self.uncommitted_blocks.entry(request.key.clone()).or_default().insert(id, body);
        Reply::empty(201)
    }

    fn copy_block(&mut self, request: &Request) -> Result<Reply, Refusal> {
        let source = self.find(request.copy_source_key(), request.etag("x-ms-source-if-match"));
        let source = &source.map_err(|refusal| Refusal(refusal.0, COPY_SOURCE_ERROR))?.body;
        let range = request.range("x-ms-source-range").expect("a range");
        if *range.end() >= source.len() {
            return Err(Refusal(416, COPY_SOURCE_ERROR));
        }
        let body = source.slice(range);
        Ok(self.store_block(request, body))
    }

    fn commit_blocks(&mut self, request: &Request, xml: &[u8]) -> Result<Reply, Refusal> {
        self.check_blob_conditions(request)?;
        let (blocks, mut bodies) = (self.uncommitted_blocks.get(&request.key), Vec::<&[u8]>::new());
        for id in xml_elements(std::str::from_utf8(xml).expect("XML in UTF-8"), "Uncommitted") {
            let block = blocks.and_then(|blocks| blocks.get(id));
            bodies.push(&block.ok_or(Refusal(400, "InvalidBlockList"))?[..]);
        }
        let body = Bytes::from(bodies.concat());
        Ok(self.store_blob(request, body))
    }

    fn list_blocks(&self, key: &str) -> Result<Reply, Refusal> {
        let blocks = self.uncommitted_blocks.get(key);
        if blocks.is_none() {
            self.find(key, None)?;
        }
        let ids = blocks.into_iter().flat_map(|blocks| blocks.keys());
        let xml = String::from_iter(ids.map(|id| parent("Block", &element("Name", id))));
        Ok(Reply::xml("BlockList", &parent("UncommittedBlocks", &xml)))
    }

    fn list_blobs(&mut self, request: &Request) -> Reply {
        let (start, token) = (request.parameter("startFrom"), request.parameter("marker"));
        let (page, next) = self.page_from(request, start, token, request.number("maxresults"));
        let mut xml = String::new();
        for (name, blob) in page {
            xml += &match blob {
                Some(blob) => {
                    let time = format_time(blob.last_modified_s, Format::HttpDate);
                    let fields = [
                        element("Last-Modified", time),
                        element("Etag", &blob.etag),
                        element("Content-Length", blob.body.len()),
                    ];
                    let properties = parent("Properties", &fields.concat());
                    parent("Blob", &(element("Name", name) + &properties))
                }
                None => parent("BlobPrefix", &element("Name", name)),
            };
        }
        let next = next.map(|token| element("NextMarker", token)).unwrap_or_default();
        Reply::xml("EnumerationResults", &(parent("Blobs", &xml) + &next))
    }
}
