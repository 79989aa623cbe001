//! Carries out the requests of multipart uploads.

use super::reply::{Refusal, Reply, element, quoted};
use super::request::{Request, xml_elements, xml_text};
use super::{Object, State};
use bytes::Bytes;
use ebb_bucket::PART_BYTES_MIN;
use md5::{Digest, Md5};
use std::collections::BTreeMap;

const NO_SUCH_UPLOAD: Refusal = Refusal(404, "NoSuchUpload");

/// An upload that is neither completed nor aborted.
pub(super) struct Upload {
    /// The future object, without its bytes. As on AWS, its time is that of the upload's start.
    pub(super) object: Object,
    /// By part number.
    pub(super) parts: BTreeMap<usize, Part>,
}

pub(super) struct Part {
    pub(super) body: Bytes,
    pub(super) etag: String,
}

fn key_and_upload_id(request: &Request) -> (String, String) {
    (request.key.clone(), request.parameter("uploadId").expect("an upload id").to_owned())
}

impl State {
    pub(super) fn find_upload(&self, request: &Request) -> Result<&Upload, Refusal> {
        self.uploads.get(&key_and_upload_id(request)).ok_or(NO_SUCH_UPLOAD)
    }

    pub(super) fn create_upload(&mut self, request: &Request) -> Result<Reply, Refusal> {
        let upload =
            Upload { object: self.object_with_headers_of(request)?, parts: BTreeMap::new() };
        let id = format!("upload-{:08}", self.next_id());
        let reply = Reply::xml("InitiateMultipartUploadResult", &element("UploadId", &id));
        self.uploads.insert((request.key.clone(), id), upload);
        Ok(reply)
    }

    /// Adds a part to its upload, in place of an earlier part with the same number.
    fn store_part(&mut self, request: &Request, part: Part) -> Result<(), Refusal> {
        let upload = self.uploads.get_mut(&key_and_upload_id(request)).ok_or(NO_SUCH_UPLOAD)?;
        upload.parts.insert(request.number("partNumber").expect("a part number"), part);
        Ok(())
    }

    pub(super) fn upload_part(&mut self, request: &Request, body: Bytes) -> Result<Reply, Refusal> {
        let etag = self.verify_body(request, &body)?;
        let reply = Reply::empty(200).with_header("etag", quoted(&etag));
        self.store_part(request, Part { body, etag }).map(|()| reply)
    }

    pub(super) fn copy_part(&mut self, request: &Request) -> Result<Reply, Refusal> {
        let obeys = &self.features.capabilities;
        if !obeys.part_copy {
            return Err(Refusal(501, "NotImplemented"));
        }
        let if_match = request.etag("x-amz-copy-source-if-match");
        let if_match = if_match.filter(|_| obeys.part_copy_if_match);
        let source = &self.find(request.copy_source_key(), if_match)?.body;
        let body = match request.range("x-amz-copy-source-range") {
            Some(range) if *range.end() < source.len() => source.slice(range),
            Some(_) => return Err(Refusal(400, "InvalidArgument")),
            None => source.clone(),
        };
        let etag = self.etag_for(&Md5::digest(&body));
        let reply = Reply::xml("CopyPartResult", &element("ETag", quoted(&etag)));
        self.store_part(request, Part { body, etag }).map(|()| reply)
    }

    pub(super) fn complete_upload(
        &mut self,
        request: &Request,
        xml: &str,
    ) -> Result<Reply, Refusal> {
        let upload = self.find_upload(request)?;
        let (mut bodies, mut md5, mut last_number) = (Vec::<&[u8]>::new(), Md5::new(), 0usize);
        for named in xml_elements(xml, "Part") {
            let number = xml_text(named, "PartNumber").and_then(|text| text.parse().ok());
            let (number, etag) = number.zip(xml_text(named, "ETag")).expect("a number and an etag");
            if number <= std::mem::replace(&mut last_number, number) {
                return Err(Refusal(400, "InvalidPartOrder"));
            }
            let part = upload.parts.get(&number).filter(|part| part.etag == etag.trim_matches('"'));
            let part = part.ok_or(Refusal(400, "InvalidPart"))?;
            if bodies.last().is_some_and(|previous| (previous.len() as u64) < PART_BYTES_MIN) {
                return Err(Refusal(400, "EntityTooSmall"));
            }
            md5.update(hex::decode(&part.etag).expect("an etag in hex"));
            bodies.push(&part.body);
        }
        if bodies.is_empty() {
            return Err(Refusal(400, "MalformedXML"));
        }
        self.check_write_conditions(request)?;
        let etag = format!("{}-{}", hex::encode(md5.finalize()), bodies.len());
        let reply = Reply::xml("CompleteMultipartUploadResult", &element("ETag", quoted(&etag)));
        let object = Object { body: bodies.concat().into(), etag, ..upload.object.clone() };
        self.uploads.remove(&key_and_upload_id(request));
        self.change(&request.key, Some(request.caller), Some(object));
        Ok(reply)
    }

    pub(super) fn abort_upload(&mut self, request: &Request) -> Result<Reply, Refusal> {
        if self.features.capabilities.abort_denied {
            return Err(Refusal(403, "AccessDenied"));
        }
        self.uploads.remove(&key_and_upload_id(request)).ok_or(NO_SUCH_UPLOAD)?;
        Ok(Reply::empty(204))
    }
}
