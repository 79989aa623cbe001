//! Tests which preconditions (If-Match, If-None-Match) an S3 server really supports.
//!
//! S3 servers accept headers that they do not know, so an unsupported precondition looks like
//! success. Therefore each test sends a request whose precondition is false. The server must refuse
//! the request *and* leave the object unchanged. The test objects are under `.ebb/probe/<random>/`
//! and are deleted afterwards. PROTOCOL R32 says how Ebbtide copes with an unsupported
//! precondition.
//!
//! The probe also finds out which optional permissions are missing. If deletes are denied, the test
//! objects can't be removed. Each caller then uses a fixed prefix instead of a random one, so that
//! a new probe overwrites the objects of the last.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all, try_join_all};
use serde::{Deserialize, Serialize};

pub use crate::types::ABANDONED_PROBE_UPLOAD_AGE;
use crate::{
    client::{Bucket, PartChecksumKind},
    config::EtagForm,
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{Etag, ListRequest, Metadata, PROBE_PREFIX, Part, UploadId, WritePrecondition},
};

/// Maximum number of attempts to test UploadPartCopy. If all replies are ambiguous, the server
/// counts as not supporting the request.
const PART_COPY_ATTEMPTS: usize = 3;
/// A probe that takes longer fails. Its uploads may have been aborted as abandoned, which would
/// falsify its results.
const PROBE_TIME_MAX: Duration = Duration::from_secs(ABANDONED_PROBE_UPLOAD_AGE.as_secs() - 60);

/// What an S3 server supports, and which optional permissions the credentials lack.
///
/// A field such as `put_if_match` is `true` if the server enforces that precondition on that
/// operation. The field is `false` if the server ignores the precondition, or rejects such requests
/// as unsupported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct S3Capabilities {
    pub put_if_absent: bool,
    pub put_if_match: bool,
    pub get_if_match: bool,
    pub delete_if_match: bool,
    /// Whether DeleteObjects checks each object's etag, as well as DELETE does. If not, objects are
    /// deleted one by one.
    pub delete_many_if_match: bool,
    pub complete_if_absent: bool,
    pub complete_if_match: bool,
    pub copy_source_if_match: bool,
    pub copy_if_absent: bool,
    pub copy_if_match: bool,
    /// Whether the server supports UploadPartCopy. Without it, a flush downloads a file's clean
    /// ranges and uploads them again.
    pub part_copy: bool,
    /// Whether UploadPartCopy honours a condition on its source's etag. If not, a HEAD of the
    /// source follows each copied part.
    pub part_copy_if_match: bool,
    /// Whether UploadPart verifies a CRC-32C. If not, each part needs an MD5.
    pub part_crc32c: bool,
    /// The credentials lack s3:DeleteObject.
    pub delete_denied: bool,
    /// The credentials lack s3:AbortMultipartUpload.
    pub abort_denied: bool,
    /// The credentials lack s3:GetObjectTagging.
    pub tags_denied: bool,
    /// Whether Ebbtide can make a request expire within seconds by backdating its signature
    /// ([`Bucket::with_short_lived_signatures`]). The server must accept a signature that is almost
    /// 15 minutes old, and refuse an older one.
    pub short_lived_requests: bool,
    /// Whether the server has real folders, as SeaweedFS does. A directory marker object (a key
    /// that ends in `/`) then keeps no metadata, and can't be copied. A PUT of the marker with
    /// If-None-Match fails as soon as any key below it exists.
    pub bare_markers: bool,
}

impl S3Capabilities {
    /// The capabilities of a server that supports every precondition and feature, with all
    /// permissions granted. AWS S3 and Ebbtide's own local S3 server are such servers.
    pub const FULL_SUPPORT: Self = Self {
        put_if_absent: true,
        put_if_match: true,
        get_if_match: true,
        delete_if_match: true,
        delete_many_if_match: true,
        complete_if_absent: true,
        complete_if_match: true,
        copy_source_if_match: true,
        copy_if_absent: true,
        copy_if_match: true,
        part_copy: true,
        part_copy_if_match: true,
        part_crc32c: true,
        delete_denied: false,
        abort_denied: false,
        tags_denied: false,
        short_lived_requests: true,
        bare_markers: false,
    };

    /// Returns the names of the preconditions (If-Match, If-None-Match) that the S3 server doesn't
    /// support. Used for warnings. Leaves out two whose lack does no harm: `part_copy_if_match`,
    /// which a HEAD makes up for, and `delete_if_match` if deletes are denied anyway.
    pub fn unsupported_precondition_names(&self) -> Vec<&'static str> {
        let all = [
            ("put_if_absent", self.put_if_absent),
            ("put_if_match", self.put_if_match),
            ("get_if_match", self.get_if_match),
            ("delete_if_match", self.delete_if_match || self.delete_denied),
            ("complete_if_absent", self.complete_if_absent),
            ("complete_if_match", self.complete_if_match),
            ("copy_source_if_match", self.copy_source_if_match),
            ("copy_if_absent", self.copy_if_absent),
            ("copy_if_match", self.copy_if_match),
        ];
        all.into_iter().filter(|(_, honoured)| !honoured).map(|(name, _)| name).collect()
    }
}

/// Tests which conditions the S3 server supports. Fails only if plain requests fail (no bucket, no
/// access, no server); an unsupported condition is not an error. Callers that may probe at the same
/// time must pass different values of `prober_name`. Afterwards `bucket` sends `If-Match` in the
/// form that the server accepts.
#[boxed]
pub async fn probe_s3_capabilities(
    bucket: &Bucket,
    prober_name: &str,
) -> Result<S3Capabilities, S3Error> {
    let bucket = &bucket.without_key_root();
    let (mut form, mut found) =
        (EtagForm::Quoted, probe_with_if_match_form(bucket, prober_name, EtagForm::Quoted).await?);
    if !(found.put_if_match && found.complete_if_match) {
        let bare = probe_with_if_match_form(bucket, prober_name, EtagForm::Bare).await?;
        if bare.unsupported_precondition_names().len()
            < found.unsupported_precondition_names().len()
        {
            (form, found) = (EtagForm::Bare, bare);
        }
    }
    bucket.set_if_match_etag_form(form);
    Ok(found)
}

/// Runs all tests of the S3 server's capabilities once, and sends the etags in `If-Match` quoted or
/// bare, as `form` says.
async fn probe_with_if_match_form(
    bucket: &Bucket,
    prober_name: &str,
    form: EtagForm,
) -> Result<S3Capabilities, S3Error> {
    let (bucket, mut random) = (&bucket.for_capability_probe(form), [0u8; 8]);
    getrandom::fill(&mut random).map_err(|e| {
        let text = format!("no random bytes for a test key: {e}");
        S3Error::new(ErrorKind::Invalid, Operation::Put, PROBE_PREFIX, text)
    })?;
    let folder = format!("{PROBE_PREFIX}{}/", hex::encode(random));
    let is_delete_denied =
        was_request_access_denied(bucket.delete(&format!("{folder}delete"), None).await)?;
    let folder = if is_delete_denied { format!("{PROBE_PREFIX}{prober_name}/") } else { folder };
    let run = S3CapabilityProbe {
        bucket,
        folder,
        is_delete_denied,
        is_multipart_abort_denied: AtomicBool::new(false),
    };
    let begun_s = bucket.server_time_s();
    let found = run.detect_capabilities().await;
    let swept = run.delete_test_objects().await;
    let found = found?;
    swept?;
    let times_s = begun_s.zip(bucket.server_time_s());
    if times_s.is_some_and(|(begun, now)| now > begun + PROBE_TIME_MAX.as_secs()) {
        let text = "the test of the server's features took too long";
        return Err(S3Error::new(ErrorKind::Timeout, Operation::Put, PROBE_PREFIX, text));
    }
    Ok(found)
}

/// Deletes the test objects of killed probes, up to one page of them. Only probes write below
/// `.ebb/probe/`, and one that has run this long fails anyway.
#[boxed]
pub async fn delete_abandoned_test_objects(bucket: &Bucket) -> Result<(), S3Error> {
    let bucket = bucket.without_key_root();
    let request = ListRequest { prefix: PROBE_PREFIX.into(), ..ListRequest::default() };
    let page = bucket.list(&request).await?;
    let Some(now_s) = bucket.server_time_s() else { return Ok(()) };
    let since_1970 = Duration::from_secs(now_s).saturating_sub(ABANDONED_PROBE_UPLOAD_AGE);
    for object in page.objects {
        // The key is checked, too, because a server may ignore the listing's prefix (I13).
        if object.key.starts_with(PROBE_PREFIX)
            && object.is_older_than(SystemTime::UNIX_EPOCH + since_1970)
        {
            bucket.delete(&object.key, None).await?;
        }
    }
    Ok(())
}

struct S3CapabilityProbe<'a> {
    bucket: &'a Bucket,
    folder: String,
    is_delete_denied: bool,
    is_multipart_abort_denied: AtomicBool,
}

/// Whether the credentials lack the right for the request.
fn was_request_access_denied(reply: Result<(), S3Error>) -> Result<bool, S3Error> {
    match reply {
        Err(e) if e.kind == ErrorKind::Denied => Ok(true),
        reply => reply.map(|()| false),
    }
}

/// Whether the server refused a test request because of its condition. Errors that are unrelated to
/// the condition are returned.
fn was_precondition_enforced<T>(reply: Result<T, S3Error>) -> Result<bool, S3Error> {
    match reply {
        Ok(_) => Ok(false),
        Err(e) => match e.kind {
            ErrorKind::PreconditionFailed | ErrorKind::Conflict | ErrorKind::NotFound => Ok(true),
            // The server refuses this form of the request, so it does not support the condition.
            ErrorKind::Invalid => Ok(false),
            _ => Err(e),
        },
    }
}

/// Whether the server carried out a test request. Also `false` if the server doesn't support the
/// request.
fn was_request_accepted<T>(reply: Result<T, S3Error>) -> Result<bool, S3Error> {
    use ErrorKind::{Conflict, Invalid, NotFound, PreconditionFailed};
    match reply {
        Ok(_) => Ok(true),
        Err(e) if matches!(e.kind, PreconditionFailed | Conflict | NotFound | Invalid) => Ok(false),
        Err(e) => Err(e),
    }
}

impl S3CapabilityProbe<'_> {
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.folder)
    }

    /// Stores a new test object under `name`, and returns its etag.
    async fn put_test_object(&self, name: &str) -> Result<Etag, S3Error> {
        let body = Bytes::from(format!("probe of {name}"));
        self.bucket.put(&self.key(name), body, &Metadata::new(), &WritePrecondition::None).await
    }

    /// Whether the test object `name` still exists with this etag.
    async fn still_has_etag(&self, name: &str, etag: &Etag) -> Result<bool, S3Error> {
        match self.bucket.head(&self.key(name)).await {
            Ok(info) => Ok(info.etag == *etag),
            Err(e) if e.is_not_found() => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Tests whether the server enforces a precondition on PUT. The server must refuse a PUT with
    /// `false_precondition`, and leave the object unchanged. If that is an If-Match, the server
    /// must also accept a PUT whose If-Match has the right etag.
    async fn supports_conditional_put(
        &self,
        name: &str,
        false_precondition: WritePrecondition,
    ) -> Result<bool, S3Error> {
        let etag = self.put_test_object(name).await?;
        let (key, none) = (self.key(name), Metadata::new());
        let other = Bytes::from_static(b"another body");
        let is_refused = was_precondition_enforced(
            self.bucket.put(&key, other.clone(), &none, &false_precondition).await,
        )?;
        if !is_refused || !self.still_has_etag(name, &etag).await? {
            return Ok(false);
        }
        if false_precondition.etag().is_none() {
            return Ok(true);
        }
        was_request_accepted(
            self.bucket.put(&key, other, &none, &WritePrecondition::IfMatch(etag)).await,
        )
    }

    async fn start_upload(&self, name: &str) -> Result<(UploadId, Vec<Part>), S3Error> {
        let key = self.key(name);
        let upload = self.bucket.create_multipart(&key, &Metadata::new()).await?;
        let body = Bytes::from_static(b"the only part");
        let part = self.bucket.upload_part(&key, &upload, 1, body).await?;
        Ok((upload, vec![part]))
    }

    /// Aborts a test's multipart upload. If the credentials may not abort uploads, completes the
    /// upload instead.
    async fn abort_or_complete_upload(
        &self,
        key: &str,
        upload: &UploadId,
        parts: &[Part],
    ) -> Result<(), S3Error> {
        if was_request_access_denied(self.bucket.abort_multipart(key, upload).await)? {
            self.is_multipart_abort_denied.store(true, Ordering::Relaxed);
            was_request_accepted(
                self.bucket.complete_multipart(key, upload, parts, &WritePrecondition::None).await,
            )?;
        }
        Ok(())
    }

    async fn supports_conditional_complete(
        &self,
        name: &str,
        false_precondition: WritePrecondition,
    ) -> Result<bool, S3Error> {
        let etag = self.put_test_object(name).await?;
        let key = self.key(name);
        let (upload, parts) = self.start_upload(name).await?;
        let reply =
            self.bucket.complete_multipart(&key, &upload, &parts, &false_precondition).await;
        let is_refused = was_precondition_enforced(reply)?;
        let mut honoured = is_refused && self.still_has_etag(name, &etag).await?;
        if is_refused {
            self.abort_or_complete_upload(&key, &upload, &parts).await?;
        }
        if honoured && false_precondition.etag().is_some() {
            // Store the test object again, to get its current etag. If aborts are denied,
            // `abort_or_complete_upload` has completed the refused upload, and so has overwritten
            // the object.
            let etag = self.put_test_object(name).await?;
            let (upload, parts) = self.start_upload(name).await?;
            let condition = WritePrecondition::IfMatch(etag);
            let reply = self.bucket.complete_multipart(&key, &upload, &parts, &condition).await;
            honoured = was_request_accepted(reply)?;
            if !honoured {
                self.abort_or_complete_upload(&key, &upload, &parts).await?;
            }
        }
        Ok(honoured)
    }

    async fn supports_copy_source_if_match(&self) -> Result<bool, S3Error> {
        let (from, to) = (self.key("copy-source"), self.key("copied"));
        was_precondition_enforced(
            self.bucket
                .copy(&from, Some(&Etag::mismatching()), &to, None, &WritePrecondition::None)
                .await,
        )
    }

    async fn supports_conditional_copy(
        &self,
        name: &str,
        source: &Etag,
        false_precondition: WritePrecondition,
    ) -> Result<bool, S3Error> {
        let etag = self.put_test_object(name).await?;
        let (from, to) = (self.key("copy-source"), self.key(name));
        let reply = self.bucket.copy(&from, Some(source), &to, None, &false_precondition).await;
        Ok(was_precondition_enforced(reply)? && self.still_has_etag(name, &etag).await?)
    }

    /// Runs all tests of the S3 server concurrently. Each test has its own keys, except for the
    /// shared source of copies.
    async fn detect_capabilities(&self) -> Result<S3Capabilities, S3Error> {
        use WritePrecondition::{IfAbsent, IfMatch};
        let wrong_etag = || IfMatch(Etag::mismatching());
        let source = &self.put_test_object("copy-source").await?;
        let source_key = self.key("copy-source");
        let tests: [BoxFuture<'_, Result<bool, S3Error>>; 16] = [
            Box::pin(self.supports_conditional_put("put-absent", IfAbsent)),
            Box::pin(self.supports_conditional_put("put-match", wrong_etag())),
            Box::pin(self.supports_get_if_match()),
            Box::pin(async {
                Ok(!self.is_delete_denied && self.supports_delete_if_match().await?)
            }),
            Box::pin(self.supports_conditional_complete("complete-absent", IfAbsent)),
            Box::pin(self.supports_conditional_complete("complete-match", wrong_etag())),
            Box::pin(self.supports_copy_source_if_match()),
            Box::pin(self.supports_conditional_copy("copy-absent", source, IfAbsent)),
            Box::pin(self.supports_conditional_copy("copy-match", source, wrong_etag())),
            Box::pin(self.supports_part_copy()),
            Box::pin(self.supports_part_copy_if_match(source)),
            Box::pin(self.supports_short_lived_signatures()),
            Box::pin(self.bucket.are_tags_denied(&source_key)),
            Box::pin(self.server_drops_dir_marker_metadata()),
            Box::pin(async {
                Ok(!self.is_delete_denied && self.supports_delete_many_if_match().await?)
            }),
            Box::pin(self.supports_part_crc32c()),
        ];
        // Each test runs to its end even if another fails, so that no test leaves a multipart
        // upload behind.
        let (found, learned) =
            tokio::join!(join_all(tests), self.bucket.learn_default_encryption(&source_key));
        learned?;
        let mut found = found.into_iter();
        let mut next = || found.next().unwrap_or(Ok(false));
        let (put_if_absent, put_if_match) = (next()?, next()?);
        let (get_if_match, delete_if_match) = (next()?, next()?);
        let (complete_if_absent, complete_if_match) = (next()?, next()?);
        let (copy_source_if_match, copy_if_absent, copy_if_match) = (next()?, next()?, next()?);
        let (part_copy, part_copy_if_match) = (next()?, next()?);
        let (short_lived_requests, tags_denied) = (next()?, next()?);
        Ok(S3Capabilities {
            short_lived_requests,
            tags_denied,
            bare_markers: next()?,
            delete_many_if_match: next()? && delete_if_match,
            part_crc32c: next()?,
            put_if_absent,
            put_if_match,
            get_if_match,
            delete_if_match,
            complete_if_absent,
            complete_if_match,
            copy_source_if_match,
            copy_if_absent,
            copy_if_match,
            part_copy,
            part_copy_if_match,
            delete_denied: self.is_delete_denied,
            abort_denied: self.is_multipart_abort_denied.load(Ordering::Relaxed),
        })
    }

    async fn supports_get_if_match(&self) -> Result<bool, S3Error> {
        let etag = self.put_test_object("get").await?;
        let key = self.key("get");
        let bad = self.bucket.get(&key, Some(&Etag::mismatching()), None).await;
        if bad.as_ref().is_err_and(|e| e.kind == ErrorKind::Integrity) {
            // The GET had a wrong etag in If-Match, yet the server sent the object. So the server
            // ignores If-Match. The `Integrity` error comes from this client, which has noticed
            // that the reply has another etag.
            return Ok(false);
        }
        let good = self.bucket.get(&key, Some(&etag), None).await.map(drop);
        Ok(was_precondition_enforced(bad.map(drop))? && was_request_accepted(good)?)
    }

    async fn supports_delete_if_match(&self) -> Result<bool, S3Error> {
        let etag = self.put_test_object("delete").await?;
        let key = self.key("delete");
        let is_refused =
            was_precondition_enforced(self.bucket.delete(&key, Some(&Etag::mismatching())).await)?;
        if !is_refused || !self.still_has_etag("delete", &etag).await? {
            return Ok(false);
        }
        was_request_accepted(self.bucket.delete(&key, Some(&etag)).await)
    }

    /// Any failure of DeleteObjects counts as "not supported", because single DELETEs can always
    /// take its place.
    async fn supports_delete_many_if_match(&self) -> Result<bool, S3Error> {
        let name = "delete-many";
        let (etag, key) = (self.put_test_object(name).await?, self.key(name));
        let wrong = self.bucket.delete_many(&[(key.as_str(), Etag::mismatching())]).await;
        let is_refused =
            matches!(wrong.as_deref(), Ok([Err(e)]) if e.kind == ErrorKind::PreconditionFailed);
        if !is_refused || !self.still_has_etag(name, &etag).await? {
            return Ok(false);
        }
        let right = self.bucket.delete_many(&[(key.as_str(), etag.clone())]).await;
        Ok(matches!(right.as_deref(), Ok([Ok(())])) && !self.still_has_etag(name, &etag).await?)
    }

    /// The server must refuse a part with a wrong CRC-32C, and complete an upload whose part has
    /// the right one. Any other reply counts as "not supported", because an MD5 always works.
    async fn supports_part_crc32c(&self) -> Result<bool, S3Error> {
        let (bucket, key) = (self.bucket, self.key("part-crc"));
        let upload = bucket.create_multipart(&key, &Metadata::new()).await?;
        let body = Bytes::from_static(b"the only part");
        let wrong =
            bucket.send_part(&key, &upload, 1, body.clone().into(), PartChecksumKind::WrongCrc32c);
        let is_refused = wrong.await.is_err_and(|e| e.kind == ErrorKind::Integrity);
        let right = bucket.upload_part_with_crc32c(&key, &upload, 1, body.into()).await;
        let parts = Vec::from_iter(right.ok());
        let is_supported = is_refused
            && !parts.is_empty()
            && bucket
                .complete_multipart(&key, &upload, &parts, &WritePrecondition::None)
                .await
                .is_ok();
        if !is_supported {
            self.abort_or_complete_upload(&key, &upload, &parts).await?;
        }
        Ok(is_supported)
    }

    /// Starts a multipart upload, and copies one part for it with UploadPartCopy, in up to
    /// [`PART_COPY_ATTEMPTS`] attempts. Then aborts the upload, or completes it if aborting is
    /// denied. Returns the result of the UploadPartCopy.
    async fn copy_part(
        &self,
        name: &str,
        source: Option<&Etag>,
    ) -> Result<Result<Part, S3Error>, S3Error> {
        let (from, to) = (self.key("copy-source"), self.key(name));
        let upload = self.bucket.create_multipart(&to, &Metadata::new()).await?;
        let copy = || self.bucket.upload_part_copy(&to, &upload, 1, &from, source, Some(0..4));
        let mut reply = copy().await;
        for _ in 1..PART_COPY_ATTEMPTS {
            if reply.as_ref().is_err_and(S3Error::is_ambiguous) {
                reply = copy().await;
            }
        }
        self.abort_or_complete_upload(
            &to,
            &upload,
            reply.as_ref().map_or(&[], std::slice::from_ref),
        )
        .await?;
        // An ambiguous reply counts as "not supported": a server that doesn't know UploadPartCopy
        // may take the request for an UploadPart without bytes.
        Ok(reply.map_err(|e| match e.is_ambiguous() {
            true => S3Error { kind: ErrorKind::Invalid, ..e },
            false => e,
        }))
    }

    async fn supports_part_copy(&self) -> Result<bool, S3Error> {
        was_request_accepted(self.copy_part("parts", None).await?)
    }

    async fn supports_part_copy_if_match(&self, source: &Etag) -> Result<bool, S3Error> {
        Ok(was_precondition_enforced(
            self.copy_part("parts-match", Some(&Etag::mismatching())).await?,
        )? && was_request_accepted(self.copy_part("parts-match", Some(source)).await?)?)
    }

    async fn supports_short_lived_signatures(&self) -> Result<bool, S3Error> {
        // Only S3's driver backdates a signature (R235).
        if !self.bucket.config().store.is_s3() {
            return Ok(false);
        }
        let (from, to) = (&self.key("copy-source"), &self.key("brief"));
        let copy = |by: Bucket| async move {
            by.copy(from, None, to, None, &WritePrecondition::None).await
        };
        let Some((short_lived, expired)) = self
            .bucket
            .with_short_lived_signatures()
            .zip(self.bucket.with_expired_signature_for_probe())
        else {
            return Ok(false);
        };
        let is_refused = match copy(expired).await {
            Ok(_) => false,
            // A PUT has taken the copy's place, and no such signature is enough for a PUT.
            Err(e) if e.kind == ErrorKind::Late => return Ok(false),
            Err(e) if e.kind == ErrorKind::Timeout || e.is_permanent() => true,
            Err(e) => return Err(e),
        };
        // Try the copy with a short-lived signature up to three times, so that one slow request
        // doesn't make the feature look unsupported. The result must be stable, because a new
        // metadata leader relies on getting the same result as its predecessor.
        let mut works = copy(short_lived).await.is_ok();
        for _ in 0..2 {
            let Some(short_lived) = self.bucket.with_short_lived_signatures().filter(|_| !works)
            else {
                break;
            };
            works = copy(short_lived).await.is_ok();
        }
        Ok(is_refused && works)
    }

    async fn server_drops_dir_marker_metadata(&self) -> Result<bool, S3Error> {
        let (key, name) = (self.key("marker/"), "probe");
        let metadata = Metadata::from([(name.to_owned(), "kept".to_owned())]);
        // A server that refuses directory markers can still store files, so the refusal doesn't
        // fail the probe.
        if !was_request_accepted(
            self.bucket.put(&key, Bytes::new(), &metadata, &WritePrecondition::None).await,
        )? {
            return Ok(false);
        }
        let found = self.bucket.head(&key).await;
        if !self.is_delete_denied {
            self.bucket.delete(&key, None).await?;
        }
        match found {
            Ok(info) => Ok(!info.metadata.contains_key(name)),
            Err(e) if e.is_not_found() => Ok(true),
            Err(e) => Err(e),
        }
    }

    async fn delete_test_objects(&self) -> Result<(), S3Error> {
        let names = [
            "put-absent",
            "put-match",
            "get",
            "delete",
            "delete-many",
            "complete-absent",
            "complete-match",
            "copy-source",
            "copied",
            "copy-absent",
            "copy-match",
            "parts",
            "parts-match",
            "part-crc",
            "brief",
        ];
        let keys = names.into_iter().filter(|_| !self.is_delete_denied).map(|name| self.key(name));
        let deletes = keys.map(|key| async move { self.bucket.delete(&key, None).await });
        try_join_all(Vec::from_iter(deletes)).await?;
        Ok(())
    }
}
