//! Builds one page of keys in S3's order, from directories that are sorted by name (R127).
//!
//! The two orders differ: the keys in a folder `a` come after a file `a-b`, because `-` sorts
//! before `/`. So a folder is deferred until the listing reaches a name that sorts after `a/`. No
//! state is kept between pages: a page that begins at `a-b` looks up each folder that an earlier
//! page may have deferred.

use ebb_client::{Attr, FileKind, InodeId};
use ebb_dataplane_protocol::ids::NAME_BYTES_MAX;
use s3s::S3Result;
use std::collections::VecDeque;

/// Maximum number of directory entries that a listing requests from the metadata leader at once.
const ENTRIES_PER_FETCH_MAX: usize = 1_000;
/// A folder at this depth or deeper drops its fetched entries while a subfolder is listed, and
/// fetches them again afterwards. The folder in which the listing starts has depth 1. This bounds
/// the memory of a listing.
const CACHED_FOLDER_DEPTH_MAX: usize = 8;
/// A byte that never occurs in UTF-8, and sorts after every byte that does. Appended to a prefix,
/// it sorts after all keys with that prefix.
const BYTE_AFTER_ALL_UTF8: u8 = 0xff;

/// A batch of a folder's entries, and the name after which the next batch starts (`None` after the
/// last batch).
pub(crate) type EntriesAndNextCursor = (Vec<(String, Attr)>, Option<Vec<u8>>);

/// The source of directory entries: the cluster, or a model in tests.
pub(crate) trait FolderReader {
    /// Returns up to `limit` entries of the folder `dir`, whose S3 key is `key`. Only entries that
    /// sort after the name `after`, and that the caller may see, are returned.
    fn list_entries(
        &self,
        key: &str,
        dir: InodeId,
        after: &[u8],
        limit: usize,
    ) -> impl Future<Output = S3Result<EntriesAndNextCursor>> + Send;

    /// Returns the attributes of the folder `dir` if it has a directory marker object (the empty
    /// object `folder/`). Call this only after `list_entries` for the same folder, which may
    /// discover the marker object.
    fn dir_marker_attr(&self, dir: &Attr) -> impl Future<Output = S3Result<Option<Attr>>> + Send;
}

/// The parameters of a listing.
pub(crate) struct ListQuery<'a> {
    pub(crate) prefix: &'a str,
    /// The delimiter at which keys are rolled up into common prefixes. Empty: no delimiter.
    pub(crate) delimiter: &'a str,
    /// Only keys that sort after this are listed.
    pub(crate) start_after: Vec<u8>,
    /// Maximum number of keys and common prefixes in the page, together.
    pub(crate) max_keys: usize,
}

impl ListQuery<'_> {
    /// Returns the common prefix into which S3 rolls `key` up: the key up to the first delimiter
    /// after the query's prefix. `None`: the key is listed itself.
    pub(crate) fn common_prefix_of<'k>(&self, key: &'k str) -> Option<&'k str> {
        let rest = key.strip_prefix(self.prefix).filter(|_| !self.delimiter.is_empty())?;
        key.get(..self.prefix.len() + rest.find(self.delimiter)? + self.delimiter.len())
    }

    /// Returns the `start_after` with which a listing continues after `entry`: the last entry of
    /// the previous page, or a client's marker. If `entry` has a common prefix, the value skips all
    /// keys with that prefix, because S3 lists only common prefixes that sort after `entry`.
    pub(crate) fn next_start_after(&self, entry: &str) -> Vec<u8> {
        match self.common_prefix_of(entry) {
            Some(common_prefix) => common_prefix.bytes().chain([BYTE_AFTER_ALL_UTF8]).collect(),
            None => entry.into(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ListingPage {
    pub(crate) objects: Vec<(String, Attr)>,
    pub(crate) common_prefixes: Vec<String>,
    /// The page's last key or common prefix, if the listing is truncated. The next page starts
    /// after it.
    pub(crate) truncated_after: Option<String>,
}

/// The state of one folder on the stack of a depth-first listing.
struct FolderCursor {
    inode: InodeId,
    key_prefix: String,
    /// The last name that was taken from `entries`.
    last_visited_name: Vec<u8>,
    entries: VecDeque<(String, Attr)>,
    /// The name after which the folder's next batch of entries is fetched. `None`: all entries were
    /// fetched.
    next_fetch_after_name: Option<Vec<u8>>,
    /// Subfolders that were seen, but must be listed later to keep S3's key order. For example, the
    /// folder `a` is seen before the file `a-b`, but the keys `a/…` sort after `a-b`. Each name
    /// here has a trailing slash. The last element is the next to list.
    subfolders_to_visit: Vec<(String, Attr)>,
}

/// Returns the position after which a directory listing must start in order to include `name`. The
/// returned bytes sort before `name`, and no other valid name sorts between the two.
fn name_just_before(name: &[u8]) -> Vec<u8> {
    match name.split_last() {
        Some((0, rest)) => rest.to_vec(),
        Some((last_byte, rest)) => [rest, &[last_byte - 1, BYTE_AFTER_ALL_UTF8]].concat(),
        None => Vec::new(),
    }
}

struct PageBuilder<'a, F> {
    folder_reader: &'a F,
    query: ListQuery<'a>,
    folder_stack: Vec<FolderCursor>,
    page: ListingPage,
    last_listed_key: String,
}

impl<F: FolderReader + Sync> PageBuilder<'_, F> {
    /// Adds a key, or its common prefix, to the page. Returns `false` if the page is full.
    fn try_add_key(&mut self, key: String, attr: Attr) -> bool {
        if key.as_bytes() <= self.query.start_after.as_slice()
            || !key.starts_with(self.query.prefix)
        {
            return true;
        }
        if self.page.objects.len() + self.page.common_prefixes.len() >= self.query.max_keys {
            self.page.truncated_after = Some(std::mem::take(&mut self.last_listed_key));
            return false;
        }
        self.last_listed_key = self.query.common_prefix_of(&key).unwrap_or(&key).to_owned();
        self.query.start_after = self.query.next_start_after(&self.last_listed_key);
        if self.query.common_prefix_of(&key).is_some() {
            self.page.common_prefixes.push(self.last_listed_key.clone());
            self.folder_stack.retain(|level| !level.key_prefix.starts_with(&self.last_listed_key));
        } else {
            self.page.objects.push((key, attr));
        }
        true
    }

    fn entry_count_to_fetch(&self) -> usize {
        // Request two entries more than the page has space for. The first extra entry shows whether
        // this page is the last. The second shows whether a folder, such as `a`, is followed by a
        // name that S3 lists before the folder's keys, such as `a-b`.
        (self.query.max_keys + 2 - self.page.objects.len() - self.page.common_prefixes.len())
            .min(ENTRIES_PER_FETCH_MAX)
    }

    /// Descends into a folder. Returns `false` if the page is full.
    async fn enter_folder(
        &mut self,
        key: String,
        dir: Attr,
        is_bucket_root: bool,
    ) -> S3Result<bool> {
        let ListQuery { prefix, start_after, .. } = &self.query;
        let is_above = key.as_bytes() > start_after.as_slice();
        let within = start_after.strip_prefix(key.as_bytes());
        let is_passed = !is_above && within.is_none_or(|rest| rest == [BYTE_AFTER_ALL_UTF8]);
        if is_passed || !(key.starts_with(prefix) || prefix.starts_with(&key)) {
            return Ok(true);
        }
        if is_above && !is_bucket_root && self.query.common_prefix_of(&key).is_some() {
            return Ok(self.try_add_key(key, dir));
        }
        let name_prefix = prefix.as_bytes().strip_prefix(key.as_bytes()).unwrap_or_default();
        let from = within.unwrap_or_default().max(name_prefix);
        let first = from.split(|byte| *byte == b'/').next().unwrap_or_default();
        let mut subfolders_to_visit = Vec::new();
        // A page that starts at `a-b` must still list the folder `a`, because the keys `a/…` sort
        // after `a-b`. So look up each prefix of the start name that could be such a folder. Each
        // lookup costs a query, and the client chooses the length of `start_after`, so try only
        // prefixes up to the maximum length of a name.
        let ends = name_prefix.len().max(1)..first.len().min(NAME_BYTES_MAX + 1);
        for end in ends.filter(|end| first[*end] < b'/') {
            let (found, _) = self
                .folder_reader
                .list_entries(&key, dir.inode, &name_just_before(&first[..end]), 1)
                .await?;
            let is_it = |(name, attr): &(String, Attr)| {
                name.as_bytes() == &first[..end] && attr.kind == FileKind::Directory
            };
            subfolders_to_visit
                .extend(found.into_iter().find(is_it).map(|(name, attr)| (name + "/", attr)));
        }
        let last_visited_name = name_just_before(first);
        let (entries, next_fetch_after_name) = self
            .folder_reader
            .list_entries(&key, dir.inode, &last_visited_name, self.entry_count_to_fetch())
            .await?;
        let shows_marker = !is_bucket_root && is_above && key.starts_with(prefix);
        let marker =
            if shows_marker { self.folder_reader.dir_marker_attr(&dir).await? } else { None };
        let is_deep = self.folder_stack.len() >= CACHED_FOLDER_DEPTH_MAX;
        if let Some(above) =
            self.folder_stack.last_mut().filter(|it| is_deep && !it.entries.is_empty())
        {
            (above.entries, above.next_fetch_after_name) =
                (VecDeque::new(), Some(above.last_visited_name.clone()));
        }
        let (inode, entries) = (dir.inode, entries.into());
        self.folder_stack.push(FolderCursor {
            inode,
            key_prefix: key.clone(),
            last_visited_name,
            entries,
            next_fetch_after_name,
            subfolders_to_visit,
        });
        Ok(marker.is_none_or(|marker| self.try_add_key(key, marker)))
    }

    /// Processes the next entry. Returns `false` if the page is full or the listing has ended.
    async fn try_advance_listing(&mut self) -> S3Result<bool> {
        let wanted = self.entry_count_to_fetch();
        let Some(level) = self.folder_stack.last_mut() else { return Ok(false) };
        if level.entries.is_empty()
            && let Some(after) = level.next_fetch_after_name.take()
        {
            let (entries, next) = self
                .folder_reader
                .list_entries(&level.key_prefix, level.inode, &after, wanted)
                .await?;
            (level.entries, level.next_fetch_after_name) = (entries.into(), next);
            return Ok(true);
        }
        let name_prefix = self.query.prefix.strip_prefix(&level.key_prefix).unwrap_or_default();
        if level.entries.front().is_some_and(|(name, _)| !name.starts_with(name_prefix)) {
            (level.entries, level.next_fetch_after_name) = (VecDeque::new(), None);
        }
        let coming = level.entries.front().map(|(name, _)| name);
        if let Some((name, dir)) = level
            .subfolders_to_visit
            .pop_if(|(subfolder_name, _)| coming.is_none_or(|c| *subfolder_name < *c))
        {
            let key = format!("{}{name}", level.key_prefix);
            return self.enter_folder(key, dir, false).await;
        }
        let Some((name, attr)) = level.entries.pop_front() else {
            self.folder_stack.pop();
            return Ok(true);
        };
        level.last_visited_name = name.clone().into_bytes();
        if attr.kind == FileKind::Directory {
            level.subfolders_to_visit.push((name + "/", attr));
            return Ok(true);
        }
        let key = format!("{}{name}", level.key_prefix);
        Ok(self.try_add_key(key, attr))
    }
}

/// Lists one page of the objects below the folder `dir`.
///
/// `key` is the folder's path as an S3 key prefix, such as `a/b/`. If `query.prefix` is longer than
/// `key`, the rest must contain no slash. `is_bucket_root` says that `dir` is the bucket's top
/// folder, which is not listed as an object itself.
pub(crate) async fn list_page(
    folder_reader: &(impl FolderReader + Sync),
    key: String,
    dir: Attr,
    is_bucket_root: bool,
    query: ListQuery<'_>,
) -> S3Result<ListingPage> {
    let (folder_stack, page, last_listed_key) = Default::default();
    let mut walk = PageBuilder { folder_reader, query, folder_stack, page, last_listed_key };
    // As in S3, `max-keys=0` returns an empty page that is not marked as truncated.
    let mut goes_on =
        walk.query.max_keys > 0 && walk.enter_folder(key, dir, is_bucket_root).await?;
    while goes_on {
        goes_on = walk.try_advance_listing().await?;
    }
    Ok(walk.page)
}

#[cfg(test)]
#[path = "list_tests.rs"]
mod tests;
