//! LIST: one page of keys.
//!
//! A server may answer with an empty page that says that more pages follow. AWS does so after many
//! deletes in a versioned bucket. This module skips such pages, so a returned page with a
//! `next_continuation_token` always has an entry after `start_after`.
//!
//! A page that is out of order is an error, because callers assume that they have seen every key up
//! to a page's last key.

use async_recursion::async_recursion as boxed;
use aws_sdk_s3::types::EncodingType;

use super::{
    Bucket,
    read::{to_system_time_or_epoch, url_decode_listed_key},
};
use crate::{
    error::{ErrorKind, S3Error},
    operation::Operation,
    types::{Etag, KEY_BYTES_MAX, ListPage, ListRequest, ListedObject},
};

/// Maximum number of pages that one listing call requests. Beyond it, the call fails because the
/// server's listing seems endless.
pub(super) const LIST_PAGES_MAX: usize = 10_000;

impl Bucket {
    /// Lists one page of keys, in byte order on most servers (SeaweedFS sorts by the names between
    /// the slashes). The page is empty only if the listing has no more keys.
    #[boxed]
    pub async fn list(&self, request: &ListRequest) -> Result<ListPage, S3Error> {
        let fail =
            |text| S3Error::new(ErrorKind::Integrity, Operation::List, &request.prefix, text);
        let mut request = request.clone();
        for _ in 0..LIST_PAGES_MAX {
            let page = self.list_once(&request).await?;
            if !is_in_order(&page) {
                return Err(fail("the server doesn't list keys in order"));
            }
            if page.next_continuation_token.is_none()
                || has_entry_after(&page, request.start_after.as_deref())
            {
                return Ok(page);
            }
            if page.next_continuation_token == request.continuation_token {
                break;
            }
            request.continuation_token = page.next_continuation_token;
        }
        Err(fail("the server sends empty pages without end"))
    }

    /// Sends one LIST, and returns the server's page.
    #[boxed]
    pub(super) async fn list_once(&self, request: &ListRequest) -> Result<ListPage, S3Error> {
        let op = Operation::List;
        let prefix = format!("{}{}", self.inner.prefix, request.prefix);
        // No key has such a prefix, and a server may refuse the request.
        if prefix.len() > KEY_BYTES_MAX {
            return Ok(ListPage::default());
        }
        let start_after =
            request.start_after.as_ref().map(|key| start_after_param(&self.inner.prefix, key));
        let max_keys = request.max_keys.map(|n| i32::try_from(n.min(1000)).unwrap_or(1000));
        let (reply, _permit) = self
            .send_read_request(op, &request.prefix, || {
                self.client()
                    .list_objects_v2()
                    .bucket(self.name())
                    .set_prefix((!prefix.is_empty()).then(|| prefix.clone()))
                    .set_delimiter(request.delimiter.clone())
                    .set_start_after(start_after.clone())
                    .set_continuation_token(request.continuation_token.clone())
                    .set_max_keys(max_keys)
                    // Asks for URL-encoded keys, because keys may have characters that XML doesn't
                    // allow.
                    .encoding_type(EncodingType::Url)
                    .send()
            })
            .await?;
        let encoded = reply.encoding_type() == Some(&EncodingType::Url);
        let fail = |text: &str| Err(S3Error::new(ErrorKind::Integrity, op, &request.prefix, text));
        let mut page = ListPage::default();
        for object in reply.contents() {
            let (Some(key), Some(Ok(size)), Some(etag)) =
                (object.key(), object.size().map(u64::try_from), object.e_tag())
            else {
                return fail("a listed object lacks key, size or etag");
            };
            page.objects.push(ListedObject {
                key: self.strip_bucket_prefix(op, url_decode_listed_key(key, encoded))?,
                size,
                etag: Etag::new(etag),
                last_modified: to_system_time_or_epoch(object.last_modified()),
            });
        }
        for prefix in reply.common_prefixes() {
            if let Some(prefix) = prefix.prefix() {
                page.prefixes
                    .push(self.strip_bucket_prefix(op, url_decode_listed_key(prefix, encoded))?);
            }
        }
        if reply.is_truncated() == Some(true) {
            match reply.next_continuation_token() {
                Some(token) if !token.is_empty() => {
                    page.next_continuation_token = Some(token.to_owned())
                }
                _ => return fail("a truncated listing lacks its continuation token"),
            }
        }
        Ok(page)
    }
}

/// Whether a server may list `earlier` before `later`. SeaweedFS sorts by the names between the
/// slashes, so it lists `a/b` before `a.txt`.
fn is_valid_key_listing_order(earlier: &str, later: &str) -> bool {
    earlier < later || earlier.split('/').lt(later.split('/'))
}

/// Whether a page's keys are sorted. Directory markers are ignored: a server with real folders may
/// list a marker anywhere among its files.
fn is_in_order(page: &ListPage) -> bool {
    let keys = page.objects.iter().map(|object| object.key.as_str());
    keys.filter(|key| !key.ends_with('/'))
        .is_sorted_by(|a, b| a == b || is_valid_key_listing_order(a, b))
}

/// Joins the bucket's prefix and `key`, and cuts the result to the length of the longest key. The
/// cut skips no key. If it falls inside a character, the page may begin a few keys early.
fn start_after_param(bucket_prefix: &str, key: &str) -> String {
    let mut param = format!("{bucket_prefix}{key}");
    param.truncate(param.floor_char_boundary(KEY_BYTES_MAX));
    param
}

/// Returns whether the page has an entry that comes after `start_after`.
///
/// A common prefix equal to `start_after` doesn't count: some servers just repeat it. A common
/// prefix that contains `start_after`, such as `a/` for `a/b`, does count, because it stands for
/// later keys such as `a/c`.
fn has_entry_after(page: &ListPage, start_after: Option<&str>) -> bool {
    let Some(start) = start_after else {
        return !page.objects.is_empty() || !page.prefixes.is_empty();
    };
    let contains_start = |prefix: &String| start != prefix && start.starts_with(prefix);
    let mut entries = page.objects.iter().map(|object| &object.key).chain(&page.prefixes);
    entries.any(|entry| is_valid_key_listing_order(start, entry))
        || page.prefixes.iter().any(contains_start)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(keys: &[&str]) -> ListPage {
        let object = |key: &&str| ListedObject {
            key: (*key).to_owned(),
            size: 0,
            etag: Etag::new("e"),
            last_modified: std::time::UNIX_EPOCH,
        };
        ListPage { objects: keys.iter().map(object).collect(), ..ListPage::default() }
    }

    #[test]
    fn a_page_is_in_the_order_of_bytes_or_of_names() {
        assert!(is_in_order(&page(&["a.txt", "a/b", "b"])));
        assert!(is_in_order(&page(&["a/b", "a/", "a.txt", "b"])));
        assert!(!is_in_order(&page(&["a/b", "b", "a.txt"])));
    }

    #[test]
    fn start_after_is_no_longer_than_a_key() {
        let key = format!("{}\u{10ffff}", "k".repeat(KEY_BYTES_MAX - 4));
        assert_eq!(start_after_param("", &key), key);
        assert_eq!(start_after_param("p/", &key), format!("p/{}", &key[..KEY_BYTES_MAX - 4]));
    }

    #[test]
    fn a_page_that_repeats_the_start_key_has_no_entry() {
        let repeated = ListPage { prefixes: vec!["d/".into()], ..ListPage::default() };
        assert!(!has_entry_after(&repeated, Some("d/")) && !has_entry_after(&page(&[]), None));
        assert!(has_entry_after(&repeated, Some("c")) && has_entry_after(&repeated, None));
    }
}
