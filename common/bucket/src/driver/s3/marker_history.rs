//! Keeps the past of directory markers on MinIO, which keeps no versions of a key that ends in `/`
//! (R245).
//!
//! Before the marker `DIR/` is deleted, or gets other attributes, it is copied to the directory's
//! *history key*. That key is deleted at once, so the copy is only an old version: no listing of
//! the present has it, and a lifecycle rule removes it like any other.
//!
//! The oldest copy after a time has the attributes of that time. A marker whose times alone change
//! isn't copied, because each new file in the directory changes them. Copies and replaced markers
//! say in their metadata `ebb-since` when the directory's first marker was stored.

use std::time::SystemTime;

use futures::{StreamExt, TryStreamExt};

use super::{S3Driver, versions::PREFIXES_EXAMINED_AT_ONCE};
use crate::{
    attributes::{EBBTIDE_METADATA_KEYS, UPLOAD_ORIGIN_METADATA_KEY, has_same_access_attributes},
    driver::{Driver, ignore_not_found, rest::failed_before_change},
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::{Transport, UploadBody},
    types::{
        KEY_BYTES_MAX, ListPage, ListRequest, ListedObject, METADATA_BYTES_MAX, Metadata,
        ObjectInfo, WritePrecondition, metadata_bytes,
    },
};

/// The last name of a history key. The blank puts it before nearly all other keys of its directory,
/// where a listing expects the marker.
const HISTORY_NAME: &str = " .ebb-directory";
/// The time from which a directory has had a marker without a break, in ms since 1970.
pub(super) const SINCE_METADATA_KEY: &str = "ebb-since";

/// Returns the key of the marker, if `key` is a history key.
pub(super) fn marker_of_history_key(key: &str) -> Option<&str> {
    key.strip_suffix(HISTORY_NAME).filter(|marker| is_marker(marker))
}

/// The empty key is the marker of the bucket's prefix.
pub(super) fn is_marker(key: &str) -> bool {
    key.is_empty() || key.ends_with('/')
}

/// Keeps a file from being stored at a history key, where it would be deleted. Or below one, where
/// MinIO's listings would hide it.
pub(super) fn refuse_history_key(op: Operation, key: &str) -> Result<(), S3Error> {
    if !key.split('/').any(|name| name == HISTORY_NAME) {
        return Ok(());
    }
    let text = format!("Ebbtide reserves the name {HISTORY_NAME:?}: rename the file or directory");
    Err(S3Error::new(ErrorKind::Invalid, op, key, text))
}

fn unix_ms(time: SystemTime) -> i64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

/// See [`SINCE_METADATA_KEY`]. Without that entry, the marker's date counts.
fn since_unix_ms(marker: &ObjectInfo) -> i64 {
    let noted = marker.metadata.get(SINCE_METADATA_KEY).and_then(|text| text.parse().ok());
    noted.unwrap_or_else(|| unix_ms(marker.last_modified))
}

fn with_since_of(marker: &ObjectInfo, mut metadata: Metadata) -> Metadata {
    metadata.insert(SINCE_METADATA_KEY.to_owned(), since_unix_ms(marker).to_string());
    metadata
}

fn none_if_not_found(result: Result<ObjectInfo, S3Error>) -> Result<Option<ObjectInfo>, S3Error> {
    result.map(Some).or_else(|error| if error.is_not_found() { Ok(None) } else { Err(error) })
}

impl S3Driver {
    /// See [`crate::Bucket::keep_marker_history`].
    pub(super) async fn copy_marker_if_it_changes(
        &self,
        transport: &Transport,
        key: &str,
        new_metadata: Option<&mut Metadata>,
    ) -> Result<(), S3Error> {
        let Some(old) = none_if_not_found(self.head_version(transport, key, None).await)? else {
            return Ok(());
        };
        if let Some(new) = new_metadata {
            let dated = with_since_of(&old, new.clone());
            if metadata_bytes(&dated) <= METADATA_BYTES_MAX {
                *new = dated;
                if has_same_access_attributes(new, &old.metadata) {
                    return Ok(());
                }
            }
        }
        match Box::pin(self.copy_to_history_key(transport, key, &old)).await {
            // The user's change matters more than its undo.
            Err(error) if error.is_permanent() => {
                tracing::warn!(%error, "a restore won't have this directory's former attributes");
            }
            copied => copied.map_err(failed_before_change)?,
        }
        Ok(())
    }

    async fn copy_to_history_key(
        &self,
        transport: &Transport,
        key: &str,
        marker: &ObjectInfo,
    ) -> Result<(), S3Error> {
        let history_key = &format!("{key}{HISTORY_NAME}");
        let mut metadata = marker.metadata.clone();
        metadata.retain(|name, _| EBBTIDE_METADATA_KEYS.contains(&name.as_str()));
        // This makes room for the new entry.
        metadata.remove(UPLOAD_ORIGIN_METADATA_KEY);
        let metadata = with_since_of(marker, metadata);
        // A crash may have left a copy there. Any other object is another writer's (I13).
        let found = none_if_not_found(self.head_version(transport, history_key, None).await)?;
        if found.is_some_and(|o| o.size > 0 || !o.metadata.contains_key(SINCE_METADATA_KEY)) {
            let text = "another writer has an object of this reserved name";
            return Err(S3Error::new(ErrorKind::Invalid, Operation::Put, history_key, text));
        }
        // Credentials that may not delete fail here, and so leave no object behind.
        ignore_not_found(self.delete(transport, history_key, None).await)?;
        let (empty, always) = (UploadBody::default(), &WritePrecondition::None);
        self.send_put_request(transport, history_key, empty, None, &metadata, always).await?;
        ignore_not_found(self.delete(transport, history_key, None).await)
    }

    /// Returns the marker `key` as it was at `at_unix_ms`, except that its times may be later.
    pub(super) async fn marker_in_view(
        &self,
        transport: &Transport,
        key: &str,
        at_unix_ms: i64,
    ) -> Result<Option<ObjectInfo>, S3Error> {
        // A writer copies a marker before it changes it. So a reader takes the reverse order.
        let mut found = none_if_not_found(self.head_version(transport, key, None).await)?;
        let history_key = format!("{key}{HISTORY_NAME}");
        if transport.key_prefix().len() + history_key.len() <= KEY_BYTES_MAX
            && let Some(id) = self.first_version_after(transport, &history_key, at_unix_ms).await?
        {
            found = Some(self.head_version(transport, &history_key, Some(id)).await?);
        }
        Ok(found.filter(|marker| since_unix_ms(marker) <= at_unix_ms).map(|marker| {
            // The etag is that of a listed marker, so it stays when the marker is copied.
            let etag = marker.etag.without_version_id().with_version_id(Some("null"));
            ObjectInfo { etag, ..marker }
        }))
    }

    /// Replaces the page's objects that are younger than the view, which are markers and their
    /// copies, with the markers of the view's time.
    pub(super) async fn with_past_markers(
        &self,
        transport: &Transport,
        request: &ListRequest,
        mut page: ListPage,
        at_unix_ms: i64,
    ) -> Result<ListPage, S3Error> {
        let younger = page.objects.extract_if(.., |o| unix_ms(o.last_modified) > at_unix_ms);
        let marker_of = |o: ListedObject| marker_of_history_key(&o.key).unwrap_or(&o.key).into();
        let mut keys: Vec<String> = younger.map(marker_of).collect();
        keys.dedup();
        keys.retain(|key| key.starts_with(&request.prefix));
        keys.retain(|key| request.start_after.as_ref().is_none_or(|start| key > start));
        // If the stream held the closure, rustc could not prove that this future is `Send`.
        let searches: Vec<_> =
            keys.iter().map(|key| self.marker_in_view(transport, key, at_unix_ms)).collect();
        let found: Vec<Option<ObjectInfo>> = futures::stream::iter(searches)
            .buffered(PREFIXES_EXAMINED_AT_ONCE)
            .try_collect()
            .await?;
        for (key, marker) in keys.into_iter().zip(found) {
            let Some(ObjectInfo { etag, size, last_modified, .. }) = marker else { continue };
            page.objects.push(ListedObject { key, size, etag, last_modified });
        }
        page.objects.sort_by(|a, b| a.key.cmp(&b.key));
        page.objects.dedup_by(|a, b| a.key == b.key);
        Ok(page)
    }
}
