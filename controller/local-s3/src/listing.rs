//! Computes one page of an S3 listing from an ordered index. No I/O.
//!
//! Keys are ordered by bytes. With a delimiter, keys with the same text up to the first delimiter
//! after the prefix form one entry: a *common prefix*. The scan skips the other keys with that
//! common prefix. So its cost depends on the length of the page, not on the number of keys that are
//! rolled up.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

/// The parameters of a listing.
#[derive(Debug, Clone, Default)]
pub(super) struct ListingQuery<'a> {
    pub(super) prefix: &'a str,
    /// The delimiter that rolls keys up into common prefixes; empty for none.
    pub(super) delimiter: &'a str,
    pub(super) start_after: ListingStart,
    pub(super) entries_max: usize,
}

/// The position after which a page of a listing starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum ListingStart {
    #[default]
    Start,
    Key(String),
    /// The page starts after all keys with this common prefix.
    CommonPrefix(String),
}

impl ListingStart {
    /// Encodes the position as a continuation token, which is opaque to clients.
    pub(super) fn to_token(&self) -> Option<String> {
        match self {
            ListingStart::Start => None,
            ListingStart::Key(key) => Some(hex::encode(format!("k{key}"))),
            ListingStart::CommonPrefix(group) => Some(hex::encode(format!("g{group}"))),
        }
    }

    pub(super) fn from_token(token: &str) -> Option<Self> {
        let text = String::from_utf8(hex::decode(token).ok()?).ok()?;
        match text.as_bytes().first()? {
            b'k' => Some(ListingStart::Key(text[1..].to_owned())),
            b'g' => Some(ListingStart::CommonPrefix(text[1..].to_owned())),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct ListingPage<T> {
    pub(super) entries: Vec<(String, T)>,
    pub(super) common_prefixes: Vec<String>,
    /// The start of the next page, if there is one.
    pub(super) next_page_start: Option<ListingStart>,
}

/// The smallest byte string above all that begin with `prefix`. UTF-8 has no byte 0xFF, so the last
/// byte can always be increased.
fn first_key_after_prefix(prefix: &str) -> Option<Vec<u8>> {
    let mut bytes = prefix.as_bytes().to_vec();
    *bytes.last_mut()? += 1;
    Some(bytes)
}

/// Returns the common prefix into which the query's delimiter rolls a key up, if any.
fn common_prefix_of<'k>(key: &'k str, query: &ListingQuery<'_>) -> Option<&'k str> {
    if query.delimiter.is_empty() {
        return None;
    }
    let rest = key.get(query.prefix.len()..)?;
    let at = rest.find(query.delimiter)?;
    key.get(..query.prefix.len() + at + query.delimiter.len())
}

/// Converts the `marker` of ListObjects (version 1) to a start position. If the marker is a common
/// prefix, the page starts after all keys with that prefix.
pub(super) fn listing_start_from_marker(
    marker: &str,
    prefix: &str,
    delimiter: &str,
) -> ListingStart {
    let query = ListingQuery { prefix, delimiter, ..ListingQuery::default() };
    if marker.is_empty() {
        ListingStart::Start
    } else if marker.starts_with(prefix) && common_prefix_of(marker, &query) == Some(marker) {
        ListingStart::CommonPrefix(marker.to_owned())
    } else {
        ListingStart::Key(marker.to_owned())
    }
}

pub(super) fn list_page<T: Clone>(
    index: &BTreeMap<Vec<u8>, T>,
    query: &ListingQuery<'_>,
) -> ListingPage<T> {
    let mut found =
        ListingPage { entries: Vec::new(), common_prefixes: Vec::new(), next_page_start: None };
    let mut last = ListingStart::Start;
    let mut from = match &query.start_after {
        ListingStart::Start => Unbounded,
        ListingStart::Key(key) => Excluded(key.clone().into_bytes()),
        ListingStart::CommonPrefix(group) => {
            first_key_after_prefix(group).map_or(Unbounded, Included)
        }
    };
    let first = Included(query.prefix.as_bytes().to_vec());
    let begins_before = match &from {
        Unbounded => true,
        Included(at) | Excluded(at) => at.as_slice() < query.prefix.as_bytes(),
    };
    if begins_before {
        from = first;
    }
    loop {
        let next = index.range((from, Unbounded)).next();
        // Keys are stored from strings, so the UTF-8 conversion never fails: `None` means the end
        // of the index.
        let Some((key, value)) = next.and_then(|(k, v)| Some((std::str::from_utf8(k).ok()?, v)))
        else {
            return found;
        };
        if !key.starts_with(query.prefix) {
            return found;
        }
        if found.entries.len() + found.common_prefixes.len() >= query.entries_max {
            // The page is full, and more keys follow. A request for zero entries still isn't
            // reported as truncated.
            found.next_page_start = (query.entries_max > 0).then_some(last);
            return found;
        }
        match common_prefix_of(key, query) {
            Some(group) => {
                found.common_prefixes.push(group.to_owned());
                last = ListingStart::CommonPrefix(group.to_owned());
                from = first_key_after_prefix(group).map_or(Unbounded, Included);
            }
            None => {
                found.entries.push((key.to_owned(), value.clone()));
                last = ListingStart::Key(key.to_owned());
                from = Excluded(key.as_bytes().to_vec());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The definition, implemented in the simplest way: group, sort, cut.
    fn reference(keys: &[String], query: &ListingQuery<'_>) -> Vec<(String, bool)> {
        let mut all: Vec<(String, bool)> = Vec::new();
        for key in keys.iter().filter(|k| k.starts_with(query.prefix)) {
            let rest = &key[query.prefix.len()..];
            let entry = match rest.find(query.delimiter) {
                Some(at) if !query.delimiter.is_empty() => {
                    (key[..query.prefix.len() + at + query.delimiter.len()].to_owned(), true)
                }
                _ => (key.clone(), false),
            };
            if all.last() != Some(&entry) {
                all.push(entry);
            }
        }
        all
    }

    /// A small xorshift generator. Failures print the seed.
    struct Random(u64);
    impl Random {
        fn below(&mut self, n: u64) -> u64 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            self.0 % n
        }
        fn text(&mut self, longest: u64) -> String {
            let alphabet = ["a", "b", "/", "//", "é", "\u{10FFFF}", "~", " "];
            (0..self.below(longest + 1)).map(|_| alphabet[self.below(8) as usize]).collect()
        }
    }

    #[test]
    fn pages_joined_are_the_whole_listing() {
        for seed in 1..=2000u64 {
            let mut random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
            let index: BTreeMap<Vec<u8>, ()> = (0..random.below(40))
                .map(|_| (format!("k{}", random.text(6)).into_bytes(), ()))
                .collect();
            let keys: Vec<String> = index
                .keys()
                .map(|k| String::from_utf8(k.clone()).expect("keys are UTF-8"))
                .collect();
            let prefix = ["", "k", "ka", "k/", "ké"][random.below(5) as usize];
            let delimiter = ["", "/", "//", "é"][random.below(4) as usize];
            let entries_max = 1 + random.below(5) as usize;
            let mut query =
                ListingQuery { prefix, delimiter, start_after: ListingStart::Start, entries_max };
            let wanted = reference(&keys, &query);
            let mut got: Vec<(String, bool)> = Vec::new();
            let mut pages = 0;
            loop {
                let page = list_page(&index, &query);
                assert!(
                    page.entries.len() + page.common_prefixes.len() <= entries_max,
                    "seed {seed}"
                );
                let mut both: Vec<(String, bool)> =
                    page.entries.into_iter().map(|(k, ())| (k, false)).collect();
                both.extend(page.common_prefixes.into_iter().map(|g| (g, true)));
                both.sort();
                got.extend(both);
                pages += 1;
                assert!(pages <= keys.len() + 1, "seed {seed}: does not end");
                let Some(after) = page.next_page_start else { break };
                let token = after.to_token().expect("a token");
                query.start_after = ListingStart::from_token(&token).expect("our own token");
            }
            assert_eq!(
                got, wanted,
                "seed {seed} prefix {prefix:?} delimiter {delimiter:?} {entries_max}"
            );
        }
    }

    #[test]
    fn start_after_a_key_inside_a_group_still_shows_the_group() {
        let index: BTreeMap<Vec<u8>, ()> =
            ["a/1", "a/2", "b"].map(|k| (k.as_bytes().to_vec(), ())).into();
        let query = ListingQuery {
            delimiter: "/",
            start_after: ListingStart::Key("a/1".into()),
            entries_max: 10,
            prefix: "",
        };
        let found = list_page(&index, &query);
        assert_eq!(found.common_prefixes, ["a/"]);
        assert_eq!(
            listing_start_from_marker("a/", "", "/"),
            ListingStart::CommonPrefix("a/".into())
        );
        assert_eq!(listing_start_from_marker("a/1", "", "/"), ListingStart::Key("a/1".into()));
    }

    #[test]
    fn foreign_tokens_are_refused() {
        for bad in ["", "zz", "00", hex::encode("x").as_str(), hex::encode([b'k', 0xFF]).as_str()] {
            assert_eq!(ListingStart::from_token(bad), None, "{bad}");
        }
    }
}
