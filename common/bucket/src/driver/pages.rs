//! LIST: one page of keys.
//!
//! A server may answer with an empty page that says that more pages follow. AWS does so after many
//! deletes in a versioned bucket. This module skips such pages, so a returned page with a
//! `next_continuation_token` always has an entry after `start_after`.
//!
//! A page that is out of order is an error, because callers assume that they have seen every key up
//! to a page's last key.

use super::{
    Driver,
    bounds::{SHORT_PAGE_ENTRIES, is_page_too_long, within_bounds},
};
use crate::{
    config::StoreKind,
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::Transport,
    types::{KEY_BYTES_MAX, ListPage, ListRequest},
};

/// Maximum number of pages that one listing call requests. Beyond it, the call fails because the
/// server's listing seems endless.
pub(super) const LIST_PAGES_MAX: usize = 10_000;

/// Lists one page of keys, which is empty only if the listing has no more keys.
pub(crate) async fn list_until_entry(
    driver: &dyn Driver,
    transport: &Transport,
    request: &ListRequest,
) -> Result<ListPage, S3Error> {
    // No key has such a prefix, and a server may refuse the request.
    if transport.key_prefix().len() + request.prefix.len() > KEY_BYTES_MAX {
        return Ok(ListPage::default());
    }
    let fail = |text| S3Error::new(ErrorKind::Integrity, Operation::List, &request.prefix, text);
    let (store, mut request) = (transport.config().store, request.clone());
    // Some servers have a larger default.
    request.max_keys.get_or_insert(1_000);
    for _ in 0..LIST_PAGES_MAX {
        let page = driver.list(transport, &request).await;
        if request.max_keys > Some(SHORT_PAGE_ENTRIES) && page.as_ref().is_ok_and(is_page_too_long)
        {
            request.max_keys = Some(SHORT_PAGE_ENTRIES);
            continue;
        }
        let page = within_bounds(Operation::List, &request.prefix, page)?;
        if !is_in_order(store, &page) {
            return Err(fail("the server doesn't list keys in order"));
        }
        if page.next_continuation_token.is_none()
            || has_entry_after(store, &page, request.start_after.as_deref())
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

/// Whether a server may list `earlier` before `later`. SeaweedFS sorts by the names between the
/// slashes, so it lists `a/b` before `a.txt`. Azure compares UTF-16, so it lists an emoji before
/// U+FF21.
fn is_valid_key_listing_order(store: StoreKind, earlier: &str, later: &str) -> bool {
    earlier < later
        || earlier.split('/').lt(later.split('/'))
        || (store == StoreKind::Azure && earlier.encode_utf16().lt(later.encode_utf16()))
}

/// Whether a page's keys are sorted. Directory markers are ignored: a server with real folders may
/// list a marker anywhere among its files.
fn is_in_order(store: StoreKind, page: &ListPage) -> bool {
    let keys = page.objects.iter().map(|object| object.key.as_str());
    keys.filter(|key| !key.ends_with('/'))
        .is_sorted_by(|a, b| a == b || is_valid_key_listing_order(store, a, b))
}

/// Joins the bucket's prefix and `key`, and cuts the result to the length of the longest key. The
/// cut skips no key. If it falls inside a character, the page may begin a few keys early.
pub(super) fn start_after_param(bucket_prefix: &str, key: &str) -> String {
    let mut param = format!("{bucket_prefix}{key}");
    param.truncate(param.floor_char_boundary(KEY_BYTES_MAX));
    param
}

/// Returns whether the page has an entry that comes after `start_after`.
///
/// A common prefix equal to `start_after` doesn't count: some servers just repeat it. A common
/// prefix that contains `start_after`, such as `a/` for `a/b`, does count, because it stands for
/// later keys such as `a/c`.
fn has_entry_after(store: StoreKind, page: &ListPage, start_after: Option<&str>) -> bool {
    let Some(start) = start_after else {
        return !page.objects.is_empty() || !page.prefixes.is_empty();
    };
    let contains_start = |prefix: &String| start != prefix && start.starts_with(prefix);
    let mut entries = page.objects.iter().map(|object| &object.key).chain(&page.prefixes);
    entries.any(|entry| is_valid_key_listing_order(store, start, entry))
        || page.prefixes.iter().any(contains_start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Etag, ListedObject};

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
        assert!(is_in_order(StoreKind::S3, &page(&["a.txt", "a/b", "b"])));
        assert!(is_in_order(StoreKind::S3, &page(&["a/b", "a/", "a.txt", "b"])));
        assert!(!is_in_order(StoreKind::S3, &page(&["a/b", "b", "a.txt"])));
    }

    #[test]
    fn only_azure_may_list_in_the_order_of_utf_16() {
        let listed = page(&["\u{1f600}", "\u{ff21}"]);
        assert!(is_in_order(StoreKind::Azure, &listed));
        assert!(!is_in_order(StoreKind::S3, &listed) && !is_in_order(StoreKind::Google, &listed));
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
        assert!(!has_entry_after(StoreKind::S3, &repeated, Some("d/")));
        assert!(!has_entry_after(StoreKind::S3, &page(&[]), None));
        assert!(has_entry_after(StoreKind::S3, &repeated, Some("c")));
        assert!(has_entry_after(StoreKind::S3, &repeated, None));
    }
}
