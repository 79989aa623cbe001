//! Gives a file's new object the metadata and the *settings* of its old one: the encryption, the
//! storage class, the tags and the grants (PROTOCOL R76).
//!
//! If the store refuses an upload, it is repeated with fewer settings, because the file matters
//! more than they do. The encryption is never left out. The leader repeats a data node's upload,
//! too, so that the status can name what is missing.

use super::Flusher;
use super::store::object_length_of;
use crate::bucket::attributes;
use ebb_bucket::{
    Metadata, ObjectInfo, S3Error, SSE_HEADER, SSE_KMS_KEY_HEADER, StoreKind, TAGGING_HEADER,
};
use ebb_dataplane_protocol::BackingObject;
use ebb_dataplane_protocol::control::{PutPrecondition, S3UploadOutcome};
use ebb_metaplane_protocol::FileKind;
use ebb_metaplane_protocol::flush::{ObjectUploadPlan, UploadMethod};
use ebb_rpc::Mutex;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

/// For how long `ebb status` says that an object lacks a setting.
const LEFT_OUT_WARNING_RETENTION: Duration = Duration::from_secs(3_600);
const GRANT_HEADER_PREFIX: &str = ":x-amz-grant-";
/// The settings that an upload may leave out, with the beginnings of their headers on each store.
const OPTIONAL_SETTINGS: [(&str, &[&str]); 4] = [
    ("grants", &[GRANT_HEADER_PREFIX, ":x-goog-acl"]),
    ("storage class", &[":x-amz-storage-class", ":x-goog-storage-class", ":x-ms-access-tier"]),
    ("tags", &[TAGGING_HEADER, ":x-ms-tags"]),
    ("redirect", &[":x-amz-website-redirect-location"]),
];

/// The number of uploads that have left a setting out, and the time and text of the last one.
#[derive(Debug, Default)]
pub(super) struct LeftOutSettings(Mutex<Option<(u64, Instant, String)>>);

impl LeftOutSettings {
    fn lock(&self) -> MutexGuard<'_, Option<(u64, Instant, String)>> {
        let mut last = self.0.lock();
        last.take_if(|(_, at, _)| at.elapsed() >= LEFT_OUT_WARNING_RETENTION);
        last
    }

    fn record(&self, text: String) {
        tracing::warn!("{text}");
        let mut last = self.lock();
        let count = last.as_ref().map_or(0, |(count, ..)| *count);
        *last = Some((count + 1, Instant::now(), text));
    }
}

fn has_kms_encryption(metadata: &Metadata) -> bool {
    metadata.get(SSE_HEADER).is_some_and(|kind| kind.starts_with("aws:kms"))
}

/// AWS's Block Public Access refuses the grants to these groups, and allows all others.
fn without_public_grants(mut metadata: Metadata) -> Metadata {
    metadata.retain(|name, value| {
        if !name.starts_with(GRANT_HEADER_PREFIX) {
            return true;
        }
        let private = value.split(", ").filter(|grantee| !grantee.contains("/groups/global/"));
        *value = Vec::from_iter(private).join(", ");
        !value.is_empty()
    });
    metadata
}

/// Returns `metadata` without each set of its optional settings, with the names of that set. Each
/// set comes after its subsets. So the first form that a store accepts lacks only refused settings.
/// The first set is empty, because a refusal may pass. Without optional settings there is no form.
fn forms_with_fewer_settings(metadata: &Metadata) -> Vec<(Vec<&'static str>, Metadata)> {
    let public = (vec!["public grants"], without_public_grants(metadata.clone()));
    let mut forms = vec![(Vec::new(), metadata.clone()), public];
    forms.dedup_by(|a, b| a.1 == b.1);
    for (setting, headers) in OPTIONAL_SETTINGS {
        for (mut left_out, mut less) in forms.clone() {
            less.retain(|name, _| !headers.iter().any(|header| name.starts_with(header)));
            left_out.push(setting);
            if forms.iter().all(|(_, known)| *known != less) {
                forms.push((left_out, less));
            }
        }
    }
    if forms.len() > 1 { forms } else { Vec::new() }
}

impl Flusher {
    /// Reads the metadata of `base`, the file's existing S3 object that the upload builds on. Also
    /// reads its tags and ACL. `None`: the object was replaced or removed.
    pub(super) async fn read_backing_object_info(
        &self,
        plan: &ObjectUploadPlan,
        base: &BackingObject,
    ) -> Result<Option<ObjectInfo>, S3UploadOutcome> {
        let bucket = self.bucket_of(&base.key);
        let more = async {
            match plan.upload_method() {
                UploadMethod::Copy => bucket.headers_lost_by_copy(&base.key).await,
                _ => bucket.tags_and_acl_as_headers(&base.key).await,
            }
        };
        let (info, more) =
            tokio::join!(self.bucket_manager.head_object_confirming_404(&base.key), Box::pin(more));
        let failed = |e: S3Error| e.to_outcome_before_upload_sent();
        let (info, more) = (info.map_err(failed)?, more.map_err(failed)?);
        Ok(info.filter(|info| info.etag.as_str() == base.etag).map(|mut info| {
            info.metadata.extend(more);
            info
        }))
    }

    /// Builds the S3 metadata for a file's upload, after a look at its previous object.
    pub(super) async fn build_upload_metadata(
        &self,
        plan: &ObjectUploadPlan,
    ) -> Result<Metadata, S3UploadOutcome> {
        // Ebbtide's own marker is rewritten for each new file in its directory, and has no bytes.
        let is_own_marker = plan.attr.kind == FileKind::Directory && !plan.has_foreign_metadata;
        let base = match &plan.layout_before_flush.backing_object {
            // If the object is gone, the upload itself detects and reports that.
            Some(base) if !is_own_marker || base.key != plan.key => {
                Box::pin(self.read_backing_object_info(plan, base)).await?
            }
            _ => None,
        };
        self.metadata_for_successor_of(base.as_ref(), plan).await
    }

    /// Builds the S3 metadata for the upload of a file whose previous object is `base`.
    pub(super) async fn metadata_for_successor_of(
        &self,
        base: Option<&ObjectInfo>,
        plan: &ObjectUploadPlan,
    ) -> Result<Metadata, S3UploadOutcome> {
        let mut all = attributes::s3_metadata_for_upload(self.cluster_id, &self.cluster_key, plan);
        if let Some(base) = base.filter(|_| plan.has_foreign_metadata) {
            all = attributes::merge_with_foreign_s3_metadata(&base.metadata, all, plan);
            let fitted = self.bucket_manager.store_overflow(&plan.key, object_length_of(plan), all);
            all = Box::pin(fitted).await.map_err(|e| e.to_outcome_before_upload_sent())?;
        } else if let Some(base) = base {
            // Settings can change while the etag stays. Each store begins their headers with `x-`.
            all.extend(base.metadata.clone().into_iter().filter(|(n, _)| n.starts_with(":x-")));
        }
        if !has_kms_encryption(&all) {
            all.extend(Box::pin(self.kms_encryption_at_name(base, plan)).await?);
        }
        self.bucket_of(&plan.key).raise_encryption_to_default(&mut all);
        Ok(all)
    }

    /// Returns the KMS encryption of the object that the upload replaces, because editors save by a
    /// rename. For a conflict copy, it is that of the object which has replaced the file's own.
    async fn kms_encryption_at_name(
        &self,
        base: Option<&ObjectInfo>,
        plan: &ObjectUploadPlan,
    ) -> Result<Metadata, S3UploadOutcome> {
        let own_key = plan.layout_before_flush.backing_object.as_ref().map(|object| &object.key);
        let key = match plan.precondition {
            PutPrecondition::IfMatch(_) => Some(&plan.key).filter(|key| Some(*key) != own_key),
            _ => own_key.filter(|_| base.is_none()),
        };
        let bucket = self.bucket_of(&plan.key);
        let may_inherit = bucket.config().store == StoreKind::S3 && bucket.config().sse.is_none();
        let Some(key) = key.filter(|key| may_inherit && !key.ends_with('/')) else {
            return Ok(Metadata::new());
        };
        let mut metadata = match bucket.head(key).await {
            Ok(info) if has_kms_encryption(&info.metadata) => info.metadata,
            Err(e) if e.is_transient() => return Err(e.to_outcome_before_upload_sent()),
            _ => Metadata::new(),
        };
        metadata.retain(|name, _| name.starts_with(SSE_HEADER));
        Ok(metadata)
    }

    /// Sends the request that gives the object `key` its `metadata`.
    pub(super) async fn send_with_allowed_settings<T, F>(
        &self,
        key: &str,
        metadata: &Metadata,
        send: impl Fn(Metadata) -> F,
    ) -> Result<T, S3UploadOutcome>
    where
        F: Future<Output = Result<T, S3UploadOutcome>>,
    {
        match send(metadata.clone()).await {
            Err(S3UploadOutcome::Refused(why)) => {
                Box::pin(self.retry_with_fewer_settings(key, metadata, why, send)).await
            }
            result => result,
        }
    }

    /// Repeats a request that the store has refused with the text `why`.
    pub(super) async fn retry_with_fewer_settings<T, F>(
        &self,
        key: &str,
        metadata: &Metadata,
        mut why: String,
        send: impl Fn(Metadata) -> F,
    ) -> Result<T, S3UploadOutcome>
    where
        F: Future<Output = Result<T, S3UploadOutcome>>,
    {
        for (left_out, less) in forms_with_fewer_settings(metadata) {
            let result = send(less).await;
            if let Err(S3UploadOutcome::Refused(again)) = result {
                why = again;
                continue;
            }
            // An upload whose reply was lost may be stored, too.
            if !left_out.is_empty() && matches!(result, Ok(_) | Err(S3UploadOutcome::Ambiguous)) {
                let (key, names) = (self.key_text(key), left_out.join(" and "));
                let text = format!("'{key}' is stored without its {names}, after a refusal: {why}");
                self.left_out_settings.record(text);
            }
            return result;
        }
        let names = [SSE_KMS_KEY_HEADER, ":x-goog-encryption-kms-key-name"];
        if let Some(kms_key) = names.into_iter().find_map(|name| metadata.get(name)) {
            why +=
                &format!("; the object has the KMS key {kms_key}, and is never stored without it");
        }
        Err(S3UploadOutcome::Refused(why))
    }

    pub(crate) fn left_out_settings_warning(&self) -> Option<String> {
        self.left_out_settings.lock().as_ref().map(|(count, _, text)| match count - 1 {
            0 => text.clone(),
            more => format!("{text}. The log names {more} more objects that lack a setting"),
        })
    }
}
