//! The address of a bucket, and how to connect to it. Plain data with serde, no I/O.
//!
//! Values that are missing come from the AWS_* environment variables and profile files:
//! credentials, `AWS_REGION` (default us-east-1), `AWS_PROFILE`, `AWS_ENDPOINT_URL`.

use std::{fmt, path::PathBuf, time::Duration};

use ebb_values::setting;
use serde::{Deserialize, Serialize};

use crate::attributes::{PosixAttributes, TimestampNanos};
use crate::operation::Operation;

/// The default of [`BucketConfig::concurrency`].
const CONCURRENCY_DEFAULT: usize = 64;

/// The environment variable that names the directory of [`BucketConfig::credentials_name`].
pub const CREDENTIALS_DIR_VARIABLE: &str = "EBB_CREDENTIALS_DIR";
const CREDENTIALS_DIR_DEFAULT: &str = "/etc/ebb/credentials";

/// The directory in which this process looks for [`BucketConfig::credentials_name`]'s file.
pub fn credentials_dir_of_process() -> PathBuf {
    let dir = std::env::var_os(CREDENTIALS_DIR_VARIABLE).filter(|dir| !dir.is_empty());
    dir.map_or_else(|| PathBuf::from(CREDENTIALS_DIR_DEFAULT), PathBuf::from)
}

/// The forms of a bucket's URL, for messages.
pub const BUCKET_URL_FORMS: &str =
    "s3://BUCKET[/PREFIX], gs://BUCKET[/PREFIX] or az://ACCOUNT/CONTAINER[/PREFIX]";

/// The kind of object store that has a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreKind {
    /// AWS S3, or a server with its protocol.
    #[default]
    S3,
    /// Google Cloud Storage.
    Google,
    /// Azure Blob Storage. A bucket is a container.
    Azure,
}

impl StoreKind {
    pub(crate) fn is_s3(&self) -> bool {
        *self == Self::S3
    }

    fn url_scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Google => "gs",
            Self::Azure => "az",
        }
    }

    /// Where a user's credentials come from, for messages.
    pub fn sources_of_credentials(self) -> &'static str {
        match self {
            Self::S3 => "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_PROFILE",
            Self::Google => "`gcloud auth login`, GOOGLE_APPLICATION_CREDENTIALS",
            Self::Azure => "`az login`, AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN",
        }
    }

    /// The rights that a request needs, as the store's policies name them.
    pub(crate) fn required_rights(self, op: Operation) -> &'static str {
        match (self, op.is_mutation()) {
            (Self::S3, _) => op.required_iam_actions(),
            (Self::Google, true) => "roles/storage.objectUser",
            (Self::Google, false) => "roles/storage.objectViewer",
            (Self::Azure, true) => "\"Storage Blob Data Contributor\"",
            (Self::Azure, false) => "\"Storage Blob Data Reader\"",
        }
    }

    /// Whether a multipart upload can't be completed after its abort, not even by a request that
    /// is under way (R235).
    pub fn is_abort_a_fence(self) -> bool {
        self.is_s3()
    }

    /// Maximum size of an object's user metadata, as [`crate::metadata_bytes`] counts it.
    pub fn metadata_bytes_max(self) -> usize {
        if self.is_s3() { crate::METADATA_BYTES_MAX } else { 8 << 10 }
    }

    /// Whether [`crate::Bucket::protection`] can find anything.
    pub fn can_protect_objects(self) -> bool {
        self == Self::Azure
    }

    /// Whether the store's own tools make symbolic links in directories that have no marker.
    pub fn has_links_without_markers(self) -> bool {
        !self.is_s3()
    }

    /// Whether the reply to a GET shows all that a HEAD does.
    pub fn has_attributes_in_gets(self) -> bool {
        self.is_s3()
    }

    /// Whether a part can be the copy of a whole object of any size.
    pub fn copies_any_object_as_one_part(self) -> bool {
        self == Self::Google
    }
}

/// A bucket (and a prefix in it), and how to reach it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketConfig {
    #[serde(default, skip_serializing_if = "StoreKind::is_s3")]
    pub store: StoreKind,
    /// The storage account, on Azure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    pub bucket: String,
    /// The prefix that is added before every key. A prefix that isn't empty is used as a folder,
    /// with one `/` at its end and none at its start.
    #[serde(default)]
    pub prefix: String,
    #[serde(default)]
    pub endpoint: Option<String>,
    /// The region to try first. If the store names another one, that one counts.
    #[serde(default)]
    pub region: Option<String>,
    /// The AWS profile, in place of `AWS_PROFILE` and of the keys in variables. Each process reads
    /// it from its own files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// Agrees to pay for the requests to a bucket with Requester Pays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requester_pays: bool,
    /// Use `http://host/bucket/key`, not `http://bucket.host/key`. Default: as the profile says,
    /// else true if an endpoint is given, here or in the environment.
    #[serde(default)]
    pub path_style: Option<bool>,
    /// An access key to use in place of the credentials from the environment. On Azure,
    /// `secret_key` is the account's key.
    #[serde(default)]
    pub credentials: Option<StaticCredentials>,
    /// The name of a file with credentials, which replace those of the environment (R244). Each
    /// process looks for it in its own [`CREDENTIALS_DIR_VARIABLE`]. The format is the cloud's own:
    /// an AWS profile `[default]`, Google's JSON, or lines with Azure's variables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_name: Option<String>,
    /// Replaces [`CREDENTIALS_DIR_VARIABLE`] for this process. It is never sent or stored.
    #[serde(skip)]
    pub credentials_dir: Option<PathBuf>,
    #[serde(default)]
    pub timeouts: Timeouts,
    /// Maximum number of S3 requests in flight, for one `Bucket` and its clones. Further requests
    /// wait. A few GETs that read the stored checksums of multipart objects don't count.
    #[serde(default = "concurrency_default")]
    pub concurrency: usize,
    /// Maximum number of attempts of a read that fails with a transient error. SlowDown replies and
    /// checksum mismatches may cause more attempts. Doesn't apply to mutations.
    #[serde(default = "read_attempts_default")]
    pub read_attempts: u32,
    /// Send `Content-MD5` with every upload, so that the server refuses bytes that were changed in
    /// transit. This costs one MD5 pass over the data. If it is off, no checksums for readers are
    /// stored either.
    #[serde(default = "default_true")]
    pub content_md5: bool,
    /// Nothing is written to the bucket, and no credentials are needed if it is public.
    #[serde(default)]
    pub read_only: bool,
    /// Makes this a *view*: the bucket as it was at this time, in ms since 1970 by the bucket's
    /// clock (R237). Needs `read_only`, and an S3 bucket that keeps versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_unix_ms: Option<i64>,
    /// The server-side encryption of new objects: one of [`SERVER_SIDE_ENCRYPTION_MODES`]. Default:
    /// the bucket's own setting.
    #[serde(default)]
    pub sse: Option<String>,
    /// The id of the KMS key for the encryption `aws:kms`. Default: the account's own key for S3.
    #[serde(default)]
    pub sse_kms_key_id: Option<String>,
    /// The storage class of new objects. Default: as the bucket says.
    #[serde(default)]
    pub storage_class: Option<String>,
    /// The uid of a file whose object has no owner in its metadata.
    #[serde(default)]
    pub uid: u32,
    /// The gid of a file whose object has no group in its metadata.
    #[serde(default)]
    pub gid: u32,
    /// The permission bits of a file whose object has none in its metadata.
    #[serde(default = "file_mode_default")]
    pub file_mode: u32,
    /// The permission bits of a directory whose object has none in its metadata.
    #[serde(default = "dir_mode_default")]
    pub dir_mode: u32,
    /// Maximum number of parts in a multipart upload. Some servers allow fewer than AWS's 10,000.
    #[serde(default = "parts_max_default")]
    pub parts_max: u32,
    /// The form (quoted or bare) in which etags are sent in `If-Match`. Used only until this
    /// process has tested which form the S3 server accepts.
    #[serde(default)]
    pub etag_form: EtagForm,
}

/// How an etag is written in `If-Match`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EtagForm {
    /// The etag is sent in quotes, as HTTP defines it.
    #[default]
    Quoted,
    /// The etag is sent without quotes. Some versions of Ceph match no other form.
    Bare,
    /// It is not yet known which form the S3 server accepts. A data node sends quoted etags until
    /// it has tested the server itself. The metadata leader gives this value to a node that
    /// registers before the leader's own test has ended.
    Untested,
}

/// The values of [`BucketConfig::sse`]: SSE-S3, SSE-KMS, and SSE-KMS with two layers.
pub const SERVER_SIDE_ENCRYPTION_MODES: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];
/// The S3 storage classes whose objects can't be read without a restore. Ebbtide never writes
/// objects in these classes, because it must be able to read them back.
pub(crate) const ARCHIVE_STORAGE_CLASSES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

/// Timeouts of a call, in ms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timeouts {
    /// Timeout for connecting, including the TLS handshake.
    #[serde(deserialize_with = "setting::ms")]
    pub connect_ms: u64,
    /// Timeout from the first byte of a request to the headers of its reply. Uploads and copies of
    /// parts get extra time for their bytes, and the completion of a multipart upload for its
    /// parts.
    #[serde(deserialize_with = "setting::ms")]
    pub request_ms: u64,
    /// Maximum time between two pieces of a GET's body.
    #[serde(deserialize_with = "setting::ms")]
    pub idle_ms: u64,
    /// How long a request is repeated while S3 asks for fewer requests.
    #[serde(deserialize_with = "setting::ms")]
    pub throttled_ms: u64,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { connect_ms: 5_000, request_ms: 60_000, idle_ms: 20_000, throttled_ms: 20_000 }
    }
}

impl Timeouts {
    pub fn connect_timeout(&self) -> Duration {
        Duration::from_millis(self.connect_ms)
    }
}

/// An access key given in the configuration.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StaticCredentials {
    pub access_key: String,
    pub secret_key: String,
    #[serde(default)]
    pub session_token: Option<String>,
}

impl fmt::Debug for StaticCredentials {
    /// Prints only the access key, so that the secret key and the session token stay out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StaticCredentials").field("access_key", &self.access_key).finish()
    }
}

fn concurrency_default() -> usize {
    CONCURRENCY_DEFAULT
}
fn read_attempts_default() -> u32 {
    4
}
fn file_mode_default() -> u32 {
    0o644
}
fn dir_mode_default() -> u32 {
    0o755
}
fn parts_max_default() -> u32 {
    crate::types::PART_NUMBER_MAX
}
fn default_true() -> bool {
    true
}

impl BucketConfig {
    /// Returns the configuration for a whole bucket, without a prefix, and with the default
    /// settings.
    pub fn new(bucket: impl Into<String>) -> Self {
        Self {
            store: StoreKind::S3,
            account: None,
            bucket: bucket.into(),
            prefix: String::new(),
            endpoint: None,
            region: None,
            profile: None,
            requester_pays: false,
            path_style: None,
            credentials: None,
            credentials_name: None,
            credentials_dir: None,
            timeouts: Timeouts::default(),
            concurrency: concurrency_default(),
            read_attempts: read_attempts_default(),
            content_md5: true,
            read_only: false,
            at_unix_ms: None,
            sse: None,
            sse_kms_key_id: None,
            storage_class: None,
            uid: 0,
            gid: 0,
            file_mode: file_mode_default(),
            dir_mode: dir_mode_default(),
            parts_max: parts_max_default(),
            etag_form: EtagForm::default(),
        }
    }

    /// Checks the rules that serde can't check. The error says what to change.
    pub fn validate(&self) -> Result<(), String> {
        self.validate_store()?;
        if let Some(endpoint) = self.endpoint.as_ref().filter(|url| !url.contains("://")) {
            return Err(format!(
                "the endpoint {endpoint:?} is no URL: write http://{endpoint} or https://{endpoint}"
            ));
        }
        let is_file_name = |name: &&String| {
            name.starts_with(|c: char| c.is_ascii_alphanumeric())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        if let Some(name) = self.credentials_name.as_ref().filter(|name| !is_file_name(name)) {
            return Err(format!(
                "{name:?} is no name of credentials: give the name of a file in the servers' \
                 directory of credentials, not a path or a secret"
            ));
        }
        // AWS gives these suffixes to the names of directory buckets, and of their access points.
        if self.bucket.ends_with("--x-s3") || self.bucket.ends_with("--xa-s3") {
            return Err(format!(
                "{} is a directory bucket of S3 Express, which lists keys in no order and from no \
                 start key: use a general purpose bucket",
                self.bucket
            ));
        }
        // The ARN of such an access point has no region.
        if self.bucket.starts_with("arn:") && self.bucket.split(':').nth(3) == Some("") {
            return Err(format!(
                "{} is no access point of one region: use one of those, or a bucket's name",
                self.bucket
            ));
        }
        if self.profile.is_some() && (self.credentials.is_some() || self.credentials_name.is_some())
        {
            return Err("give either a profile or credentials".into());
        }
        let sse = self.sse.as_deref();
        if let Some(sse) = sse.filter(|sse| !SERVER_SIDE_ENCRYPTION_MODES.contains(sse)) {
            return Err(format!(
                "sse {sse:?} is unknown: use one of {}",
                SERVER_SIDE_ENCRYPTION_MODES.join(", ")
            ));
        }
        if self.sse_kms_key_id.is_some() && !sse.is_some_and(|sse| sse.starts_with("aws:kms")) {
            return Err("a KMS key needs sse aws:kms".into());
        }
        if let Some(class) =
            self.storage_class.as_deref().filter(|c| ARCHIVE_STORAGE_CLASSES.contains(c))
        {
            return Err(format!(
                "objects of the storage class {class} can't be read without a restore: use \
                 GLACIER_IR, or a lifecycle rule"
            ));
        }
        // Refuses values that aren't valid in an HTTP header, because requests would otherwise be
        // sent without that header.
        let is_bad =
            |text: &&String| text.is_empty() || !text.bytes().all(|b| b.is_ascii_graphic());
        if let Some(bad) = [&self.region, &self.sse_kms_key_id, &self.storage_class]
            .into_iter()
            .flatten()
            .find(is_bad)
        {
            return Err(format!("{bad:?} is no name of a region, a KMS key or a storage class"));
        }
        match [self.file_mode, self.dir_mode].into_iter().find(|mode| *mode > 0o7777) {
            Some(mode) => Err(format!("the mode {mode:o} has more than permission bits")),
            None => Ok(()),
        }
    }

    fn validate_store(&self) -> Result<(), String> {
        if self.account.is_some() != (self.store == StoreKind::Azure) {
            return Err("a bucket on Azure needs an account, and no other bucket has one".into());
        }
        if self.at_unix_ms.is_some() && !self.store.is_s3() {
            return Err(format!(
                "only S3 buckets have views of the past: use the store's own tools for {}",
                self.url()
            ));
        }
        if self.at_unix_ms.is_some() && !self.read_only {
            return Err("the past can't be changed: at_unix_ms needs read_only = true".into());
        }
        if self.store.is_s3() {
            return Ok(());
        }
        // These names go into URLs as they are, and the account into the name of a host.
        let is_plain = |name: &str, marks: &str| {
            let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9') || marks.contains(c);
            name.starts_with(char::is_alphanumeric) && name.chars().all(is_allowed)
        };
        if !is_plain(&self.bucket, "-_.") || self.account.as_ref().is_some_and(|a| !is_plain(a, ""))
        {
            return Err(format!(
                "{} is no bucket's URL: names have small letters and digits, a bucket's also `-`",
                self.url()
            ));
        }
        if self.sse.is_some() || self.sse_kms_key_id.is_some() || self.storage_class.is_some() {
            return Err("encryption and storage class are options only for S3: on Google and \
                        Azure, set them as defaults of the bucket or the account"
                .into());
        }
        if self.profile.is_some() || self.requester_pays {
            return Err("a profile and Requester Pays are options only for S3".into());
        }
        if self.store == StoreKind::Google && self.credentials.is_some() {
            return Err("Google takes no access key: set GOOGLE_APPLICATION_CREDENTIALS".into());
        }
        Ok(())
    }

    /// Returns the configured default attributes for an object whose metadata has none. `modified`
    /// is the object's Last-Modified time.
    pub fn default_attributes_for(&self, key: &str, modified: TimestampNanos) -> PosixAttributes {
        let permissions = if key.ends_with('/') { self.dir_mode } else { self.file_mode };
        let plain = PosixAttributes::default_for(key, modified);
        PosixAttributes { permissions, uid: self.uid, gid: self.gid, ..plain }
    }

    /// Parses a URL; `None` if it has none of the [`BUCKET_URL_FORMS`]. On S3, the ARN of an access
    /// point may stand for the bucket.
    pub fn from_url(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let stores = [StoreKind::S3, StoreKind::Google, StoreKind::Azure];
        let store = stores.into_iter().find(|store| store.url_scheme() == scheme)?;
        let (account, rest) = match store {
            StoreKind::Azure => {
                rest.split_once('/').map(|(name, rest)| (Some(name.into()), rest))?
            }
            _ => (None, rest),
        };
        let name_at = match rest.split_once("accesspoint/") {
            Some((_, name)) if rest.starts_with("arn:") => rest.len() - name.len(),
            _ => 0,
        };
        let end = rest[name_at..].find('/').map_or(rest.len(), |slash| name_at + slash);
        let (bucket, prefix) = (&rest[..end], rest.get(end + 1..).unwrap_or_default());
        if bucket.is_empty() {
            return None;
        }
        Some(Self { store, account, prefix: prefix.to_owned(), ..Self::new(bucket) })
    }

    /// The URL of the bucket and the prefix. It ends in `/`.
    pub fn url(&self) -> String {
        let account = self.account.as_ref().map(|name| format!("{name}/")).unwrap_or_default();
        format!("{}://{account}{}/{}", self.store.url_scheme(), self.bucket, self.key_prefix())
    }

    pub fn with_endpoint(mut self, endpoint: impl Into<String>) -> Self {
        self.endpoint = Some(endpoint.into());
        self
    }

    pub fn with_credentials(
        mut self,
        access_key: impl Into<String>,
        secret_key: impl Into<String>,
    ) -> Self {
        self.credentials = Some(StaticCredentials {
            access_key: access_key.into(),
            secret_key: secret_key.into(),
            session_token: None,
        });
        self
    }

    /// The file that [`Self::credentials_name`] names for this process.
    pub(crate) fn credentials_file(&self) -> Option<PathBuf> {
        let name = self.credentials_name.as_ref()?;
        Some(self.credentials_dir.clone().unwrap_or_else(credentials_dir_of_process).join(name))
    }

    /// The prefix as it is added before keys: empty, or with one `/` at its end.
    pub fn key_prefix(&self) -> String {
        let bare = self.prefix.trim_matches('/');
        if bare.is_empty() { String::new() } else { format!("{bare}/") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_bucket_and_prefix() {
        let plain = BucketConfig::from_url("s3://b").expect("a bucket");
        assert_eq!((plain.bucket.as_str(), plain.key_prefix().as_str()), ("b", ""));
        let deep = BucketConfig::from_url("s3://b/x/y/").expect("a bucket and prefix");
        assert_eq!((deep.bucket.as_str(), deep.key_prefix().as_str()), ("b", "x/y/"));
        let arn = "arn:aws:s3:eu-west-1:123456789012:accesspoint/point";
        let point = BucketConfig::from_url(&format!("s3://{arn}/x")).expect("an access point");
        assert_eq!((&*point.bucket, &*point.prefix, point.validate()), (arn, "x", Ok(())));
        assert!(BucketConfig::new(arn.replace("eu-west-1", "")).validate().is_err());
        assert!(BucketConfig::from_url("s3://").is_none());
        assert!(BucketConfig::from_url("http://b").is_none());
        assert!(BucketConfig::from_url("az://account").is_none());
        for url in ["s3://b/", "gs://b/x/", "az://account/b/x/y/"] {
            let config = BucketConfig::from_url(url).expect("a bucket");
            assert_eq!((&*config.bucket, &*config.url(), config.validate()), ("b", url, Ok(())));
        }
        for url in ["az://evil.example#/b", "az:///b", "gs://b?x", "gs://.."] {
            assert!(BucketConfig::from_url(url).expect("a URL").validate().is_err(), "{url}");
        }
    }

    #[test]
    fn a_view_is_read_only_and_on_s3() {
        let cases = [("s3://b", true, true), ("s3://b", false, false), ("gs://b", true, false)];
        for (url, read_only, is_valid) in cases {
            let plain = BucketConfig::from_url(url).expect("a bucket");
            let view = BucketConfig { read_only, at_unix_ms: Some(1), ..plain };
            assert_eq!(view.validate().is_ok(), is_valid, "{url} {read_only}");
        }
    }

    #[test]
    fn secrets_stay_out_of_debug_output() {
        let config = BucketConfig::new("b").with_credentials("id", "hush");
        assert!(!format!("{config:?}").contains("hush"));
    }
}
