//! Lists objects, multipart uploads and parts, one page at a time. S3's keys are URL-encoded.

use super::faults::happens;
use super::reply::{Refusal, Reply, element, format_time, parent, quoted};
use super::request::Request;
use super::{Object, State};
use crate::os::{self, rng};
use aws_smithy_types::date_time::Format;
use rand::RngExt;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};

fn key_element(name: &str, key: &str) -> String {
    element(name, form_urlencoded::byte_serialize(key.as_bytes()).collect::<String>())
}

/// A key with its object, or a common prefix.
type Entry<'a> = (&'a str, Option<&'a Object>);

/// Returns the continuation token of a page: a unique number, and the last entry that was listed.
fn token_after(id: u64, page: &[Entry<'_>], after: &str) -> String {
    format!("{id}-{}", hex::encode(page.last().map_or(after, |(name, _)| *name)))
}

fn last_entry_in(token: &str) -> String {
    let last = token.split_once('-').and_then(|(_, last)| hex::decode(last).ok());
    last.and_then(|last| String::from_utf8(last).ok()).expect("a token from a reply")
}

impl State {
    /// Takes one page from `entries`. Also returns whether more entries follow.
    fn page<T>(&self, entries: impl Iterator<Item = T>, asked: Option<usize>) -> (Vec<T>, bool) {
        let mut length = self.features.page_entries_max.min(asked.unwrap_or(usize::MAX));
        let mut page: Vec<T> = entries.take(length + 1).collect();
        if page.len() > 1 && length > 1 && happens(self.faults.short_page_share) {
            os::count("S3 short pages", 1);
            length = rng().random_range(1..page.len());
        }
        let is_truncated = page.len() > length;
        page.truncate(length);
        (page, is_truncated)
    }

    /// Returns the entries for the keys from `start` on, as far as they are greater than `after`.
    /// So a common prefix that contains `after` is left out, as AWS documents.
    fn entries<'a>(
        &'a self,
        prefix: &'a str,
        delimiter: Option<&'a str>,
        start: &'a str,
        after: String,
    ) -> impl Iterator<Item = Entry<'a>> {
        let mut next = Included(prefix.max(start).max(after.as_str()).to_owned());
        let all = std::iter::from_fn(move || {
            let first = self.objects.range::<String, _>((next.as_ref(), Unbounded)).next();
            let (key, object) = first.filter(|(key, _)| key.starts_with(prefix))?;
            let rest = &key[prefix.len()..];
            let end = delimiter.and_then(|delimiter| Some(rest.find(delimiter)? + delimiter.len()));
            let Some(end) = end else {
                next = Excluded(key.clone());
                return Some((key.as_str(), Some(object)));
            };
            let common = &key[..prefix.len() + end];
            // No key is this long, so the next key doesn't begin with `common`.
            next = Excluded(common.to_owned() + &char::MAX.to_string().repeat(256));
            Some((common, None))
        });
        all.filter(move |(name, _)| *name > after.as_str())
    }

    /// Returns a page of a listing, which may be empty, and whether more entries follow.
    fn page_of_keys<'a>(
        &'a self,
        request: &'a Request,
        start: &'a str,
        after: &str,
        asked: Option<usize>,
    ) -> (Vec<Entry<'a>>, bool) {
        if happens(self.faults.empty_page_share.max(self.features.empty_page_share)) {
            tracing::info!("{request} gets an empty page");
            os::count("S3 empty pages", 1);
            return (Vec::new(), true);
        }
        let delimiter = request.parameter("delimiter").filter(|text| !text.is_empty());
        self.page(self.entries(request.key_or_prefix(), delimiter, start, after.to_owned()), asked)
    }

    /// Returns a page as Google and Azure list it, and the token of the next one. The key `start`
    /// is listed, and so is a common prefix that contains it.
    pub(super) fn page_from<'a>(
        &'a mut self,
        request: &'a Request,
        start: Option<&'a str>,
        token: Option<&str>,
        asked: Option<usize>,
    ) -> (Vec<Entry<'a>>, Option<String>) {
        let (token_id, after) = (self.next_id(), token.map(last_entry_in).unwrap_or_default());
        let (page, is_truncated) =
            self.page_of_keys(request, start.unwrap_or_default(), &after, asked);
        let next = is_truncated.then(|| token_after(token_id, &page, &after));
        (page, next)
    }

    /// Returns the false prefixes of a listing with a delimiter: see
    /// [`S3Features::lists_deleted_keys_as_prefixes`](super::S3Features).
    fn prefixes_of_deleted_keys(&self, request: &Request, after: &str) -> BTreeSet<String> {
        let recent = self.changes.iter().rev().take_while(|change| change.time > request.sent_at);
        let deleted = recent.filter(|change| change.by.is_some() && change.after.is_none());
        let is_in_listing = |key: &&String| {
            let name = key.strip_prefix(request.key_or_prefix());
            name.is_some_and(|name| !name.is_empty() && !name.contains('/'))
                && key.as_str() > after
                && !self.objects.contains_key(*key)
        };
        deleted.map(|change| &change.key).filter(is_in_listing).map(|k| format!("{k}/")).collect()
    }

    pub(super) fn list(&mut self, request: &Request) -> Reply {
        let token_id = self.next_id();
        let after = match request.parameter("continuation-token") {
            Some(token) => last_entry_in(token),
            None => request.parameter("start-after").unwrap_or_default().to_owned(),
        };
        let delimiter = request.parameter("delimiter").filter(|text| !text.is_empty());
        let (mut page, is_truncated) =
            self.page_of_keys(request, "", &after, request.number("max-keys"));
        let false_prefixes = self.prefixes_of_deleted_keys(request, &after);
        if self.features.lists_deleted_keys_as_prefixes && delimiter.is_some() && !is_truncated {
            os::count("S3 false prefixes", false_prefixes.len() as u64);
            page.extend(false_prefixes.iter().map(|prefix| (prefix.as_str(), None)));
            page.sort_by_key(|(name, _)| *name);
            page.dedup_by_key(|(name, _)| *name);
        }
        let mut xml = element("EncodingType", "url") + &element("IsTruncated", is_truncated);
        if is_truncated {
            xml += &element("NextContinuationToken", token_after(token_id, &page, &after));
        }
        for (name, object) in page {
            xml += &match object {
                Some(object) => {
                    let time = format_time(object.last_modified_s, Format::DateTime);
                    let fields = [
                        key_element("Key", name),
                        element("LastModified", time),
                        element("ETag", quoted(&object.etag)),
                        element("Size", object.body.len()),
                    ];
                    parent("Contents", &fields.concat())
                }
                None => parent("CommonPrefixes", &key_element("Prefix", name)),
            };
        }
        Reply::xml("ListBucketResult", &xml)
    }

    pub(super) fn list_uploads(&self, request: &Request) -> Reply {
        let key_marker = request.parameter("key-marker").unwrap_or_default();
        // Without an id, all uploads of the marker's key are skipped. Each id is less than `~`.
        let marker = (key_marker, request.parameter("upload-id-marker").unwrap_or("~"));
        let uploads = self.uploads.iter().filter(|((key, id), _)| {
            key.starts_with(request.key_or_prefix()) && (key.as_str(), id.as_str()) > marker
        });
        let (page, is_truncated) = self.page(uploads, request.number("max-uploads"));
        let mut xml = element("EncodingType", "url") + &element("IsTruncated", is_truncated);
        if let Some(((key, id), _)) = page.last() {
            xml += &(key_element("NextKeyMarker", key) + &element("NextUploadIdMarker", id));
        }
        for ((key, id), upload) in page {
            let time = format_time(upload.object.last_modified_s, Format::DateTime);
            let fields =
                [key_element("Key", key), element("UploadId", id), element("Initiated", time)];
            xml += &parent("Upload", &fields.concat());
        }
        Reply::xml("ListMultipartUploadsResult", &xml)
    }

    pub(super) fn list_parts(&self, request: &Request) -> Result<Reply, Refusal> {
        let first = request.number("part-number-marker").unwrap_or(0) + 1;
        let parts = self.find_upload(request)?.parts.range(first..);
        let (page, is_truncated) = self.page(parts, request.number("max-parts"));
        let mut xml = element("IsTruncated", is_truncated);
        if let Some((number, _)) = page.last() {
            xml += &element("NextPartNumberMarker", number);
        }
        for (number, part) in page {
            let fields = [
                element("PartNumber", number),
                element("ETag", quoted(&part.etag)),
                element("Size", part.body.len()),
            ];
            xml += &parent("Part", &fields.concat());
        }
        Ok(Reply::xml("ListPartsResult", &xml))
    }
}
