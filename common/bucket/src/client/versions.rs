//! Says whether the bucket keeps versions, and checks that a view of its past can be shown (R237).

use std::time::Duration;

use async_recursion::async_recursion as boxed;

use super::Bucket;
use crate::{
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{ListRequest, Metadata, format_unix_ms},
};

/// Maximum time in ms for which the check of a view waits until the view's time has passed. The
/// estimate of the bucket's clock is up to a second behind, and the present second must end.
const WAIT_FOR_VIEW_MS_MAX: u64 = 2_000;

impl Bucket {
    /// Asks whether the bucket's versioning is on. Always `false` on other stores than S3.
    #[boxed]
    pub async fn keeps_versions(&self) -> Result<bool, S3Error> {
        self.driver(Operation::HeadBucket).await?.keeps_versions(&self.transport).await
    }

    /// The time by the server's clock in ms since 1970, if a reply has shown that the bucket keeps
    /// versions. The time is up to a second behind, and never ahead. Sends no request.
    pub fn server_time_ms_if_versioned(&self) -> Option<u64> {
        let driver = self.inner.driver.get()?;
        self.transport.server_time_ms().filter(|_| driver.has_shown_versions())
    }

    /// Must precede a request that replaces or deletes the object `key`. If that is a directory
    /// marker on a MinIO with versions, keeps its attributes for views (R245), and may add an entry
    /// to the `new_metadata` of its successor. Otherwise sends no request. No error is `Ambiguous`,
    /// because `key` itself doesn't change.
    pub async fn keep_marker_history(
        &self,
        key: &str,
        new_metadata: Option<&mut Metadata>,
    ) -> Result<(), S3Error> {
        if !key.ends_with('/') {
            return Ok(());
        }
        let (driver, key) = self.route(Operation::Put, key).await?;
        let kept = driver.keep_marker_history(&self.transport, key, new_metadata).await;
        // A success may have sent no request, and so says nothing about the store.
        kept.or_else(|error| self.record_outcome(Err(error)))
    }

    /// [`Bucket::check_access`] for a view. Fails with `Invalid` if there is no such past.
    pub(super) async fn check_view(&self, at_unix_ms: i64) -> Result<(), S3Error> {
        self.config().validate().map_err(no_view_error)?;
        let (url, at) = (self.config().url(), format_unix_ms(at_unix_ms));
        match self.keeps_versions().await {
            Ok(true) => {}
            Ok(false) => {
                return Err(no_view_error(format!(
                    "{url} keeps no versions, so it has no past. Turn its versioning on, to keep \
                     later changes (docs/use/UNDO.md)"
                )));
            }
            // The right to read versions is enough for a view.
            Err(e) if e.kind == ErrorKind::Denied => {}
            Err(e) => return Err(e),
        }
        if let Some(now_ms) = self.transport.server_time_ms() {
            // AWS dates objects in whole seconds. So a view changes until its second has ended.
            let end_ms = (u64::try_from(at_unix_ms).unwrap_or(0) / 1000 + 1) * 1000;
            let wait_ms = end_ms.saturating_sub(now_ms);
            if wait_ms > WAIT_FOR_VIEW_MS_MAX {
                let now = format_unix_ms((now_ms - now_ms % 1000) as i64);
                return Err(no_view_error(format!(
                    "{at} is in the future: the bucket's clock says {now}. Give an earlier time"
                )));
            }
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        }
        // Several prefixes are examined at once, because the first ones may all be younger.
        let (prefix, delimiter, max_keys) = (self.id().key_root(), Some("/".to_owned()), Some(16));
        let page =
            self.list(&ListRequest { prefix, delimiter, max_keys, ..Default::default() }).await?;
        if page.objects.is_empty() && page.prefixes.is_empty() {
            return Err(no_view_error(format!(
                "{url} had no object at {at}, or its versions of that time are gone. Give a later \
                 time"
            )));
        }
        Ok(())
    }
}

fn no_view_error(text: String) -> S3Error {
    S3Error::new(ErrorKind::Invalid, Operation::List, "", text)
}
