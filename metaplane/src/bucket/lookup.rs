//! Looks up a name in a directory that isn't completely listed: a HEAD of the file's key and a LIST
//! below the directory's key. Commits what it finds.

use super::attributes;
use super::fair_queue::S3Permit;
use super::list::subdir_entry_from_prefix;
use super::open::OpenBucket;
use super::own_objects::BUCKET_OWNER_OBJECT_KEY;
use super::policy_signature::drop_unsigned_policies;
use super::{BucketManager, fs_error};
use crate::base::increment_counter;
use ebb_bucket::{ErrorKind, ListPage, ListRequest, ObjectInfo, Operation, S3Error};
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::bucket_key::object_key;
use ebb_metaplane_protocol::flush::{
    AttrsFromS3Object, DirEntryFromS3, ForeignS3Object, ListedS3Object, OptionalObjectAttrs,
};
use ebb_metaplane_protocol::{Command, FsError, FsResult, UnixNanos};
use ebb_namespace::LookupWithoutS3Result;
use ebb_rpc::awake;
use futures::FutureExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The timeout of a HEAD, with its retries. It is short enough that the client gets an error about
/// S3, and doesn't conclude that the leader is down.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// While a LIST has no reply, a HEAD is sent at this interval to test whether S3 answers at all.
/// The HEAD is skipped if S3 has answered another request meanwhile.
const S3_PING_INTERVAL: Duration = Duration::from_secs(3);

impl BucketManager {
    /// Waits for a turn in the queue that shares the requests to a key's bucket fairly among users.
    pub(super) async fn acquire_request_permit(
        &self,
        op: Operation,
        key: &str,
    ) -> Result<S3Permit, S3Error> {
        let bucket = self.bucket_of(key);
        bucket.check_added_view().await?;
        bucket.request_queue.acquire_permit(op, key).await
    }

    /// Sends a HEAD for `key`. Returns `None` if there is no such object.
    pub(crate) async fn head_object(&self, key: &str) -> Result<Option<ObjectInfo>, S3Error> {
        self.send_head_request(self.acquire_request_permit(Operation::Head, key).await?, key).await
    }

    /// Sends a HEAD for `key`, for a caller that has already waited for its turn in the queue of S3
    /// requests. Returns `None` if there is no such object.
    pub(super) async fn send_head_request(
        &self,
        permit: S3Permit,
        key: &str,
    ) -> Result<Option<ObjectInfo>, S3Error> {
        increment_counter(&self.event_counters.s3_head_requests);
        let bucket = self.bucket_of(key).client_for_lookups.for_user(permit.user);
        let silent = |_| {
            let error = S3Error::new(ErrorKind::Timeout, Operation::Head, key, "no reply in time");
            bucket.breaker().record_failure(&error.to_string());
            Err(error)
        };
        let found = awake::timeout_excluding_stalls(HEAD_TIMEOUT, bucket.head(key)).await;
        match found.unwrap_or_else(silent) {
            Ok(mut info) => {
                self.prepare_metadata(key, &mut info).await?;
                Ok(Some(info))
            }
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Like [`Self::head_object`], for an object that is known to have existed. The reply to a HEAD
    /// has no body, so a 404 may be about the whole bucket, or come from a proxy. The object counts
    /// as missing only if a LIST then succeeds.
    pub(crate) async fn head_object_confirming_404(
        &self,
        key: &str,
    ) -> Result<Option<ObjectInfo>, S3Error> {
        self.send_head_confirming_404(self.acquire_request_permit(Operation::Head, key).await?, key)
            .await
    }

    /// Sends a HEAD for `key`, and confirms a 404 with a LIST before it reports the object as
    /// missing (see [`Self::head_object_confirming_404`]). The caller has already waited for
    /// `permit`, its turn in the queue of S3 requests.
    pub(super) async fn send_head_confirming_404(
        &self,
        permit: S3Permit,
        key: &str,
    ) -> Result<Option<ObjectInfo>, S3Error> {
        if let Some(info) = self.send_head_request(permit, key).await? {
            return Ok(Some(info));
        }
        match self.has_key_with_prefix(key).await {
            Ok(false) => Ok(None),
            // The LIST found a key. Either that is another key which begins with `key`, or the 404
            // was wrong. A second HEAD decides.
            Ok(true) => self.head_object(key).await,
            Err(e) if e.is_not_found() => Err(e.with_kind(ErrorKind::NoSuchBucket)),
            Err(e) => Err(e),
        }
    }

    /// Pings S3 periodically, and returns when a ping gets no reply. Callers run this concurrently
    /// with a LIST instead of giving the LIST a short timeout, because a LIST may be slow on a
    /// healthy server.
    pub(super) async fn wait_until_s3_ping_fails(&self, bucket: &OpenBucket) -> S3Error {
        let key = bucket.id().qualify_key(BUCKET_OWNER_OBJECT_KEY);
        loop {
            tokio::time::sleep(S3_PING_INTERVAL).await;
            if bucket.breaker().has_answered_within(S3_PING_INTERVAL) {
                continue;
            }
            if let Some(error) = self.head_object(&key).await.err().filter(S3Error::is_transient) {
                return error;
            }
        }
    }

    /// Completes the metadata of an object, and drops the settings that this cluster hasn't signed.
    pub(super) async fn prepare_metadata(
        &self,
        key: &str,
        info: &mut ObjectInfo,
    ) -> Result<(), S3Error> {
        self.load_overflow(key, info).boxed().await?;
        if drop_unsigned_policies(Some(&self.cluster_key), key, &mut info.metadata)
            && let Some(others) = self.unsigned_policy_log.try_log_and_take_omitted_count()
        {
            tracing::warn!(
                bucket = self.bucket_of(key).config().url(),
                key = object_key(key),
                others,
                "user.ebb.replicas and user.ebb.outside are ignored here, because they \
                         lack this cluster's signature: set them again if you want them"
            );
        }
        Ok(())
    }

    /// Sends a LIST, after waiting in the queue that shares S3 requests fairly among users.
    pub(super) async fn list_through_fair_queue(
        &self,
        request: &ListRequest,
    ) -> Result<ListPage, S3Error> {
        let permit = self.acquire_request_permit(Operation::List, &request.prefix).await?;
        self.bucket_of(&request.prefix).client_for_lookups.for_user(permit.user).list(request).await
    }

    /// Whether any key in the bucket begins with `prefix`. A key that equals `prefix` counts.
    async fn has_key_with_prefix(&self, prefix: &str) -> Result<bool, S3Error> {
        Ok(self.time_of_first_key(prefix).await?.is_some())
    }

    /// Returns the time of the first object whose key begins with `prefix`, if there is one.
    pub(super) async fn time_of_first_key(
        &self,
        prefix: &str,
    ) -> Result<Option<UnixNanos>, S3Error> {
        self.send_prefix_probe(self.acquire_request_permit(Operation::List, prefix).await?, prefix)
            .await
    }

    async fn send_prefix_probe(
        &self,
        permit: S3Permit,
        prefix: &str,
    ) -> Result<Option<UnixNanos>, S3Error> {
        increment_counter(&self.event_counters.s3_list_requests);
        let request =
            ListRequest { prefix: prefix.to_owned(), max_keys: Some(1), ..ListRequest::default() };
        let bucket = self.bucket_of(prefix);
        let client = bucket.client_for_lookups.for_user(permit.user);
        let page = tokio::select! {
            page = client.list(&request) => page?,
            error = self.wait_until_s3_ping_fails(&bucket) => return Err(error),
        };
        Ok(page.objects.first().map(attributes::time_of_listed_object))
    }

    /// Looks up a name in S3, and imports the file or directory into the state machine if it
    /// exists. Returns `false` if the name doesn't exist. `true` means that the caller must repeat
    /// its lookup in the state machine. Calls for the same name share one lookup (R192).
    pub(crate) async fn look_up_name_in_s3(
        &self,
        dir: InodeId,
        name: &[u8],
        file_key: &str,
        dir_key: &str,
    ) -> FsResult<bool> {
        let admitted =
            self.bucket_of_entries(dir).request_queue.admit_call(Operation::Head, "", (dir, name));
        admitted.map_err(fs_error)?;
        // A lookup that began before an evicted file was made can't say that the file is missing.
        let oldest_usable = self.read_state(|r| r.oldest_usable_s3_read(dir))?;
        let lookup = Box::pin(self.send_lookup_and_import(dir, name, file_key, dir_key));
        self.name_lookups.run((dir, name.to_vec(), oldest_usable), lookup).await
    }

    async fn send_lookup_and_import(
        &self,
        dir: InodeId,
        name: &[u8],
        file_key: &str,
        dir_key: &str,
    ) -> FsResult<bool> {
        let is_enough = self.voter.read_local_state(|r| self.can_stat_from_s3_listing(r, dir));
        if is_enough? && !self.has_imported_first_listing_page(dir)? {
            // `stat` in this directory needs only what an S3 listing shows. So fetch the first page
            // of the directory's listing, instead of sending a HEAD for this one name. Most
            // directories fit into one page.
            return self.advance_dir_listing(dir).await.map(|_| true);
        }
        self.load_directory_attrs(dir).await?;
        let sequence_before_list = self.read_state(|r| r.last_applied_command_sequence())?;
        // The S3 requests below may have to wait in a queue, and meanwhile another client's lookup
        // may find the name. So each request checks just before it is sent that it is still needed
        // (R150).
        let (is_answered, is_file) = (AtomicBool::new(false), AtomicBool::new(false));
        let is_unknown = || {
            let state = self.voter.read_local_state(|r| r.lookup_without_s3(dir, name));
            is_answered
                .fetch_or(!matches!(state, Ok(Ok(LookupWithoutS3Result::AskS3 { .. }))), Relaxed);
            !is_answered.load(Relaxed)
        };
        let file = async {
            let permit = self.acquire_request_permit(Operation::Head, file_key).await?;
            let file =
                if is_unknown() { self.send_head_request(permit, file_key).await? } else { None };
            // A folder wins over an empty object of its name (R77).
            is_file.store(file.as_ref().is_some_and(|info| info.size > 0), Relaxed);
            Ok(file)
        };
        let below = async {
            // These keys belong to a directory that was removed or renamed here.
            if self.read_state(|r| Ok(r.is_s3_prefix_in_use(dir_key))) == Ok(true) {
                return Ok(None);
            }
            let permit = self.acquire_request_permit(Operation::List, dir_key).await?;
            match is_unknown() && !is_file.load(Relaxed) {
                true => self.send_prefix_probe(permit, dir_key).await,
                false => Ok(None),
            }
        };
        let (file, below) = tokio::join!(file, below);
        if !is_file.load(Relaxed) && !is_unknown() {
            return Ok(true);
        }
        let below = below.map_err(fs_error)?;
        let file = match file.map_err(fs_error) {
            // The LIST found keys below the name, so it exists as a directory. Ignore a refused
            // HEAD for a file of the same name: a bucket policy may refuse the HEAD of a key that
            // has no object.
            Err(FsError::S3Refused(_)) if below.is_some() => None,
            file => file?,
        };
        let mut entries = Vec::new();
        if let Some(time) = below.filter(|_| file.as_ref().is_none_or(|info| info.size == 0)) {
            entries.push(self.fetch_directory_entry(name, dir_key, time).await?);
        }
        if let Some(info) = file {
            entries.push(self.file_entry_from_head_reply(name, file_key, &info).await?);
        }
        if entries.is_empty() {
            return Ok(false);
        }
        self.import_entries_from_s3(dir, sequence_before_list, entries).await.map(|_| true)
    }

    /// Imports the subdirectory `name` of `dir` from S3, if any key in the bucket has its prefix.
    /// Does nothing if the name is already known, or if `dir` is fully listed from S3.
    /// Returns `false` if the import was refused (R200). Then the subdirectory is still missing.
    pub(crate) async fn look_up_directory_in_s3(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> FsResult<bool> {
        let known = self.voter.read_local_state(|r| {
            (r.lookup_without_s3(dir, name), r.last_applied_command_sequence())
        });
        let (Ok(LookupWithoutS3Result::AskS3 { dir_key, .. }), Ok(sequence_before_list)) = known?
        else {
            return Ok(true);
        };
        if !self.has_key_with_prefix(&dir_key).await.map_err(fs_error)? {
            return Ok(true);
        }
        let bucket = self.bucket_of(&dir_key);
        let entry =
            subdir_entry_from_prefix(bucket.config(), &String::from_utf8_lossy(name), dir_key);
        self.import_entries_from_s3(dir, sequence_before_list, vec![entry]).await
    }

    /// Returns `false` if the state machine has refused the import.
    async fn import_entries_from_s3(
        &self,
        dir: InodeId,
        sequence_before_list: u64,
        entries: Vec<DirEntryFromS3>,
    ) -> FsResult<bool> {
        self.check_disk_has_space()?;
        self.check_room_for_imports(dir, &entries).await?;
        self.submit_import(dir, sequence_before_list, entries).await
    }

    /// Commits entries that aren't a page of `dir`'s listing. Returns `false` if the state machine
    /// has refused them.
    pub(super) async fn submit_import(
        &self,
        dir: InodeId,
        command_sequence_at_listing: u64,
        entries: Vec<DirEntryFromS3>,
    ) -> FsResult<bool> {
        let import = Command::Ingest { dir, command_sequence_at_listing, entries, page: None };
        match self.submit_server_command(import).await {
            Ok(_) => Ok(true),
            // A delete or an eviction since the S3 request may have made its result stale. That is
            // no error: the caller looks the name up again.
            Err(FsError::Invalid(_)) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Checks that an S3 key which is no valid path, and so is invisible to clients, no longer
    /// exists. If the key is gone, records that in the state machine.
    ///
    /// If the key still exists, fails with EPERM. Its directory can't be removed or renamed then,
    /// because the invisible object would stay behind (R77).
    pub(crate) async fn check_unmappable_s3_key_is_gone(&self, key: &str) -> FsResult<()> {
        let there = match key.ends_with('/') {
            true => self.has_key_with_prefix(key).await,
            false => self.head_object(key).await.map(|info| info.is_some()),
        };
        if there.map_err(fs_error)? {
            let why = format!(
                "'{}' is in the bucket, but no path can show it: remove or rename it with an S3 tool first",
                self.key_text(key)
            );
            return Err(FsError::NotPermitted(why));
        }
        self.submit_server_command(Command::UnmappableGone(vec![key.to_owned()])).await.map(drop)
    }

    /// Returns the etag, size and file attributes of an S3 object that another program wrote.
    pub(crate) async fn foreign_object(
        &self,
        key: &str,
        info: &ObjectInfo,
    ) -> FsResult<ForeignS3Object> {
        let attrs = attributes::attrs_from_head_reply(&self.bucket_of(key), key, info).await?;
        Ok(ForeignS3Object { etag: info.etag.as_str().to_owned(), size: info.size, attrs })
    }

    async fn file_entry_from_head_reply(
        &self,
        name: &[u8],
        key: &str,
        info: &ObjectInfo,
    ) -> FsResult<DirEntryFromS3> {
        let mut attrs = attributes::attrs_from_head_reply(&self.bucket_of(key), key, info).await?;
        if attrs.optional_attrs.hard_link_tag().is_some()
            && !self.listed_other_names(key).await?.is_empty()
        {
            // `hydrate.rs` completes the attributes of all names at once.
            (attrs.is_from_head_request, attrs.optional_attrs) = (false, OptionalObjectAttrs::None);
        }
        let (key, etag) = (key.to_owned(), info.etag.as_str().to_owned());
        let s3_object = Some(ListedS3Object { key, etag, size: info.size });
        Ok(DirEntryFromS3 { name: name.to_vec(), s3_object, attrs })
    }

    async fn fetch_directory_entry(
        &self,
        name: &[u8],
        dir_key: &str,
        time_of_first_key: UnixNanos,
    ) -> FsResult<DirEntryFromS3> {
        let marker = match self.head_object(dir_key).await.map_err(fs_error) {
            // S3 refuses the HEAD of the object `dir/`, which carries the directory's attributes.
            // Import the directory with default attributes, so that the names in it stay visible.
            Err(FsError::S3Refused(_)) => {
                return Ok(subdir_entry_from_prefix(
                    self.bucket_of(dir_key).config(),
                    &String::from_utf8_lossy(name),
                    dir_key.to_owned(),
                ));
            }
            marker => marker?,
        };
        Ok(match marker {
            Some(info) => DirEntryFromS3 {
                name: name.to_vec(),
                s3_object: Some(ListedS3Object {
                    key: dir_key.to_owned(),
                    etag: info.etag.as_str().to_owned(),
                    size: info.size,
                }),
                attrs: attributes::attrs_from_head_reply(&self.bucket_of(dir_key), dir_key, &info)
                    .await?,
            },
            None => DirEntryFromS3 {
                name: name.to_vec(),
                s3_object: Some(ListedS3Object::for_dir_without_s3_marker(dir_key.to_owned())),
                attrs: AttrsFromS3Object {
                    mtime: time_of_first_key,
                    ..self.attrs_of_dir_without_marker(dir_key, &self.bucket_of(dir_key)).await?
                },
            },
        })
    }
}
