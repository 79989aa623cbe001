//! Directories: entries, names, paths, and the S3 keys that follow from paths.
//!
//! A file's S3 key is its path. In an added bucket, the bucket's key root takes the place of the
//! first name. A directory is stored as an empty marker object, whose key is the path plus `/`.
//! Each directory records whether all of its entries have been imported from S3
//! ([`S3ListingState`]). A directory made by mkdir has nothing to import.

use crate::StateReader;
use crate::limits::S3_KEY_BYTES_MAX;
use crate::state::counters::StateCounter;
use crate::state::dirtiness::FlushPhase;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::{DirInodeState, S3ListingState};
use crate::state::listing::ListingGoal;
use crate::state::tables::*;
use ebb_dataplane_protocol::bucket_key::split_key;
use ebb_dataplane_protocol::{BucketId, InodeId, NAME_BYTES_MAX, SessionId};
use ebb_metaplane_protocol::job::{JOB_FILE_SPILL_S3_KEY_PREFIX, RESERVED_DIR_NAME};
use ebb_metaplane_protocol::{Attr, FsError, FsResult, UnixNanos};

/// The result of looking up a name in the state machine alone, without asking S3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupWithoutS3Result {
    /// The name exists.
    Found {
        /// The inode's attributes. If `needs_attrs` is true, mode and owner are placeholders,
        /// because the inode is known only from an S3 listing.
        attr: Attr,
        /// Whether the attributes must still be read from S3 with a HEAD request
        /// (`SetIngestAttrs`).
        needs_attrs: bool,
    },
    /// The name doesn't exist.
    Absent,
    /// The name may exist in S3, because its directory isn't completely listed. The caller must
    /// HEAD `file_key` and LIST `dir_key`.
    AskS3 {
        /// The S3 key that a file of this name would have.
        file_key: String,
        /// The S3 key prefix that a directory of this name would have; also the key of its marker
        /// object.
        dir_key: String,
    },
}

impl StateReader<'_> {
    /// Checks that `name` is a valid file name, and isn't the reserved name `.ebb` at the top of
    /// a bucket.
    pub(crate) fn check_name(&self, dir: InodeId, name: &[u8]) -> FsResult<()> {
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        if name.is_empty() || name == b"." || name == b".." {
            return Err(FsError::Invalid("not a name".into()));
        }
        if name.contains(&b'/') || name.contains(&0) || std::str::from_utf8(name).is_err() {
            return Err(FsError::Invalid("names are UTF-8 without '/' and NUL".into()));
        }
        if self.is_reserved_name(dir, name) {
            return Err(crate::users::job::reserved_ebb_dir_error());
        }
        Ok(())
    }

    /// Returns a temporary S3 key below `.ebb/` for an unlinked file or a job's temporary file.
    /// These files have no regular key to be uploaded to. Each metadata shard uses a different key
    /// for the same inode.
    pub(crate) fn temporary_s3_key(&self, n: &Inode) -> FsResult<String> {
        let key = match n.is_in_job_dir() {
            true => {
                format!(
                    "{JOB_FILE_SPILL_S3_KEY_PREFIX}{}/{:016x}",
                    self.counter(StateCounter::Incarnation)?,
                    n.id.0
                )
            }
            false => n.bucket_of_own_object().qualify_key(&format!(".ebb/tmp/{:016x}", n.id.0)),
        };
        let shard = self.shard()?;
        Ok(if shard.is_first_shard() { key } else { format!("{key}.{}", shard.index) })
    }

    /// Looks up a name in a directory, and returns the inode id that clients see. For a hard link,
    /// that is the linked file.
    pub(crate) fn entry(&self, dir: InodeId, name: &[u8]) -> FsResult<Option<InodeId>> {
        Ok(self.get_u64(&key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0), name]))?.map(InodeId))
    }

    pub(crate) fn has_entries(&self, dir: InodeId) -> bool {
        self.has_key_with_prefix(&key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0)]))
    }

    /// Returns up to `limit` entries of a directory after `after_name` (empty: from the start),
    /// sorted by name, each with the inode id that clients see. `.ebb` is left out.
    pub fn entries(
        &self,
        dir: InodeId,
        after_name: &[u8],
        limit: usize,
    ) -> FsResult<Vec<(Vec<u8>, InodeId)>> {
        let shown = |v: &[u8]| u64_at(v, 0).map(InodeId);
        let is_root = dir == InodeId::ROOT;
        let mut found =
            self.scan_dir_entries(dir, after_name, limit + usize::from(is_root), shown)?;
        found.retain(|(name, _)| !is_root || name != RESERVED_DIR_NAME);
        found.truncate(limit);
        Ok(found)
    }

    /// Returns up to `limit` entries of a directory after `after_name`, as they are stored. Unlike
    /// [`Self::entries`], this includes `.ebb`, and doesn't follow hard links. Each additional name
    /// of a file is stored as a small inode of its own, whose id is returned.
    pub fn raw_dir_entries(
        &self,
        dir: InodeId,
        after_name: &[u8],
        limit: usize,
    ) -> FsResult<Vec<(Vec<u8>, InodeId)>> {
        self.scan_dir_entries(dir, after_name, limit, crate::tree::link::decode_raw_dir_entry)
    }

    fn scan_dir_entries(
        &self,
        dir: InodeId,
        after_name: &[u8],
        limit: usize,
        inode: impl Fn(&[u8]) -> FsResult<InodeId>,
    ) -> FsResult<Vec<(Vec<u8>, InodeId)>> {
        let prefix = key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0)]);
        let from = if after_name.is_empty() {
            prefix.clone()
        } else {
            successor_key(&key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0), after_name]))
        };
        self.scan_prefix(&prefix, Some(&from), limit)
            .into_iter()
            .map(|(k, v)| Ok((k[prefix.len()..].to_vec(), inode(&v)?)))
            .collect()
    }

    /// Returns the components of an inode's path, from the root directory down. For an unlinked
    /// inode, returns its last path.
    pub fn path_of(&self, inode: InodeId) -> FsResult<Vec<Vec<u8>>> {
        Ok(self.path_and_bucket_of(inode)?.0)
    }

    /// Like [`Self::path_of`]. Also returns the bucket of the path's first component.
    fn path_and_bucket_of(&self, inode: InodeId) -> FsResult<(Vec<Vec<u8>>, BucketId)> {
        let (mut path, mut bucket) = (Vec::new(), BucketId::FIRST);
        let mut at = inode;
        while at != InodeId::ROOT {
            let n = self.find_inode(at)?.ok_or_else(|| self.missing_inode_error(at))?;
            path.push(n.name.clone());
            (at, bucket) = (n.parent, n.bucket);
            if path.len() > S3_KEY_BYTES_MAX {
                return Err(corrupt_record_error("path: a cycle of directories"));
            }
        }
        path.reverse();
        Ok((path, bucket))
    }

    /// Returns the top-level directory (a child of the root directory) that is `dir` or contains
    /// it. For the root directory, returns the root directory.
    pub fn top_level_directory(&self, mut dir: InodeId) -> FsResult<InodeId> {
        for _ in 0..S3_KEY_BYTES_MAX {
            match self.find_inode(dir)? {
                Some(n) if dir != InodeId::ROOT && n.parent != InodeId::ROOT => dir = n.parent,
                _ => return Ok(dir),
            }
        }
        Err(corrupt_record_error("path: a cycle of directories"))
    }

    /// Returns the S3 key prefix of a directory: empty for the root directory, otherwise its path
    /// with a trailing `/`. In an added bucket, the bucket's key root replaces the first name.
    pub fn s3_prefix_of_dir(&self, dir: InodeId) -> FsResult<String> {
        let (path, bucket) = self.path_and_bucket_of(dir)?;
        let mut prefix = bucket.key_root();
        for name in &path[usize::from(bucket != BucketId::FIRST)..] {
            prefix.push_str(std::str::from_utf8(name).map_err(|_| corrupt_record_error("name"))?);
            prefix.push('/');
        }
        Ok(prefix)
    }

    pub(crate) fn join_s3_key(&self, prefix: &str, name: &[u8], is_dir: bool) -> FsResult<String> {
        let name = std::str::from_utf8(name).map_err(|_| corrupt_record_error("name"))?;
        Ok(format!("{prefix}{name}{}", if is_dir { "/" } else { "" }))
    }

    /// Returns the S3 key of an inode's path. `None` for the root directory, for an unlinked inode,
    /// and for the temporary files and directories below `.ebb`.
    pub fn s3_key_of_inode_id(&self, inode: InodeId) -> FsResult<Option<String>> {
        let n = self.inode(inode)?;
        self.s3_key_of_inode(&n)
    }

    pub(crate) fn s3_key_of_inode(&self, n: &Inode) -> FsResult<Option<String>> {
        if !n.has_s3_key() {
            return Ok(None);
        }
        Ok(Some(self.join_s3_key(&self.s3_prefix_of_dir(n.parent)?, &n.name, n.is_dir())?))
    }

    /// Returns the inode at the path that corresponds to `s3_key`. For a hard link, returns the
    /// link's own internal inode, not the linked file.
    pub(crate) fn inode_at_key(&self, s3_key: &str) -> FsResult<Option<InodeId>> {
        let Some((mut at, path)) = self.top_dir_and_path_of_key(s3_key)? else { return Ok(None) };
        let (path, wants_dir) = match path.strip_suffix('/') {
            Some(p) => (p, true),
            None => (path, false),
        };
        for name in path.split('/') {
            match self.lookup_raw_dir_entry(at, name.as_bytes())? {
                Some(next) => at = next,
                None => return Ok(None),
            }
        }
        let Some(n) = self.find_inode(at)? else { return Ok(None) };
        let is_in_bucket = n.bucket_of_own_object() == BucketId::of_key(s3_key);
        Ok((n.is_dir() == wants_dir && is_in_bucket).then_some(at))
    }

    /// Returns the known directory whose entries have the S3 key prefix `prefix`.
    pub fn dir_at_s3_prefix(&self, prefix: &str) -> Option<InodeId> {
        let (top, path) = self.top_dir_and_path_of_key(prefix).ok()??;
        let lookup = |dir, name: &str| self.lookup_raw_dir_entry(dir, name.as_bytes()).ok()?;
        let dir = path.split_terminator('/').try_fold(top, lookup)?;
        (self.bucket_of_inode(dir) == Ok(BucketId::of_key(prefix))).then_some(dir)
    }

    /// Walks the path of `s3_key` from the root, and finds the first component that the namespace
    /// lacks. Returns the component's parent directory, and the byte offset in the key where the
    /// component ends. A file's name also counts as missing if it is taken by an empty directory
    /// that the file may replace.
    ///
    /// Returns `None` if the whole path exists, or on reaching a name that is invalid or belongs to
    /// another metadata shard. Also returns `None` if the missing name is outside of what its
    /// directory's listing covers: the file may be evicted, and a lookup asks S3 by itself (R204).
    pub fn first_missing_path_component(&self, s3_key: &str) -> FsResult<Option<(InodeId, usize)>> {
        let Some((mut dir, path)) = self.top_dir_and_path_of_key(s3_key)? else { return Ok(None) };
        let mut begin = s3_key.len() - path.len();
        while begin < s3_key.len() {
            let end = s3_key[begin..].find('/').map_or(s3_key.len(), |at| begin + at);
            let name = &s3_key.as_bytes()[begin..end];
            // The directory of an added bucket hides the first bucket's keys below its name (R239).
            let n = self.find_inode(dir)?.filter(|n| n.bucket == BucketId::of_key(s3_key));
            let Some(n) = n else { return Ok(None) };
            let Some(listing) = n.dir.as_ref().map(|d| &d.s3_listing_state) else {
                return Ok(None);
            };
            if self.check_name_in_this_shard(dir, name).is_err() || self.is_reserved_name(dir, name)
            {
                return Ok(None);
            }
            // The import of an unmappable key only records it.
            let listed_key = &s3_key[..s3_key.len().min(end + 1)];
            let if_unrecorded =
                || (!self.is_recorded_as_unmappable(listed_key)).then_some((dir, end));
            if self.check_name(dir, name).is_err() {
                return Ok(if_unrecorded());
            }
            // A subdirectory's key is covered only together with that of a file of its name, which
            // takes precedence.
            let is_covered = listing.covers(&s3_key[..end]) && listing.covers(listed_key);
            match self.lookup_raw_dir_entry(dir, name)? {
                Some(file) if end == s3_key.len() => {
                    if self.is_replaceable_empty_dir(file)? {
                        return Ok(Some((dir, end)));
                    }
                    let is_dir = self.find_inode(file)?.is_some_and(|n| n.is_dir());
                    return Ok(if is_dir && !self.is_s3_key_in_use(s3_key)? {
                        if_unrecorded()
                    } else {
                        None
                    });
                }
                Some(next) if self.find_inode(next)?.is_none_or(|n| n.is_dir()) => dir = next,
                Some(_) if self.is_s3_prefix_in_use(listed_key) => return Ok(None),
                Some(file) if self.gives_way_to_folder(file)? => return Ok(Some((dir, end))),
                Some(_) => return Ok(if_unrecorded()),
                None => return Ok(is_covered.then_some((dir, end))),
            }
            begin = end + 1;
        }
        Ok(None)
    }

    /// Whether an inode is an empty directory that nothing depends on: it has no `dir/` object in
    /// S3, no unflushed changes, and isn't delegated to a client. An S3 object of the same name may
    /// replace such a directory.
    pub(crate) fn is_replaceable_empty_dir(&self, id: InodeId) -> FsResult<bool> {
        let Some(n) = self.find_inode(id)? else { return Ok(false) };
        let Some(d) = &n.dir else { return Ok(false) };
        let is_bare = n.layout.backing_object.is_none()
            && n.flush_phase == FlushPhase::Clean
            && id != InodeId::ROOT
            && !n.is_bucket_dir();
        Ok(is_bare
            && d.is_fully_listed_from_s3()
            && self.delegation_holder(&n)?.is_none()
            && !self.has_entries(id))
    }

    /// Returns how many bytes may follow `start` in a key. S3's limit counts the bucket's prefix,
    /// but no key root. The result is negative if `start` is too long itself.
    pub(crate) fn s3_key_bytes_left_after(&self, start: &str) -> FsResult<isize> {
        let (bucket, start) = split_key(start);
        let prefix_bytes = match self.bucket_record(bucket)? {
            Some(record) => record.entry.prefix_bytes.into(),
            None => self.counter(StateCounter::BucketPrefixBytes)?,
        };
        Ok(S3_KEY_BYTES_MAX as isize - prefix_bytes as isize - start.len() as isize)
    }

    /// Whether a key that consists of `start` and `more_bytes` further bytes is short enough.
    pub(crate) fn fits_in_s3_key(&self, start: &str, more_bytes: usize) -> FsResult<bool> {
        Ok(self.s3_key_bytes_left_after(start)? >= more_bytes as isize)
    }

    /// Fails with ENAMETOOLONG if the S3 key prefix of `dir`, plus `suffix_bytes` more bytes,
    /// exceeds S3's limit on key length.
    pub(crate) fn check_s3_key_length(&self, dir: InodeId, suffix_bytes: usize) -> FsResult<()> {
        if !self.fits_in_s3_key(&self.s3_prefix_of_dir(dir)?, suffix_bytes)? {
            return Err(FsError::NameTooLong);
        }
        Ok(())
    }

    /// Returns a directory's S3 key prefix, and the progress of importing the directory's entries
    /// from S3.
    pub fn s3_prefix_and_listing_state(&self, dir: InodeId) -> FsResult<(String, S3ListingState)> {
        let n = self.dir_inode(dir)?;
        let listing_state =
            n.dir.as_ref().map_or(S3ListingState::Complete, |d| d.s3_listing_state.clone());
        Ok((self.s3_prefix_of_dir(dir)?, listing_state))
    }

    /// Returns a directory's S3 key prefix, and the key after which the next page of its listing
    /// must begin to serve `goal`. `None`: the goal needs no further page.
    pub fn next_s3_listing_page(
        &self,
        dir: InodeId,
        goal: ListingGoal<'_>,
    ) -> FsResult<Option<(String, String)>> {
        let (n, prefix) = (self.dir_inode(dir)?, self.s3_prefix_of_dir(dir)?);
        let start = n.dir.as_ref().and_then(|d| d.next_page_start(&prefix, goal));
        if start.is_some() {
            self.check_bucket_is_open(n.bucket)?;
        }
        Ok(start.map(|start| (prefix, start)))
    }

    /// Returns how many files of a directory are evicted. `None`: the directory was never listed to
    /// its end, so the number of its missing names is unknown.
    pub fn evicted_file_count(&self, dir: InodeId) -> FsResult<Option<u64>> {
        let n = self.dir_inode(dir)?;
        Ok(n.dir.as_ref().filter(|d| d.is_counted()).map(|d| d.evicted_totals().count))
    }

    /// Returns the time of the oldest information about a directory's names. `None`: the listing is
    /// incomplete, or the directory is a temporary one below `.ebb`, which isn't in the bucket.
    pub fn s3_names_known_at(&self, dir: InodeId) -> FsResult<Option<UnixNanos>> {
        let n = self.dir_inode(dir)?;
        let listed = n.dir.as_ref().filter(|d| d.is_fully_listed_from_s3() && !n.is_in_job_dir());
        Ok(listed.map(|d| d.s3_names_known_at))
    }

    /// Returns the two S3 keys that a name in `parent` could have: as a file, and as a directory.
    pub fn file_and_dir_s3_keys(&self, parent: InodeId, name: &[u8]) -> FsResult<(String, String)> {
        self.check_name(parent, name)?;
        let prefix = self.s3_prefix_of_dir(parent)?;
        Ok((self.join_s3_key(&prefix, name, false)?, self.join_s3_key(&prefix, name, true)?))
    }

    /// Looks up a name without asking S3. The result says that the name exists, is absent, or must
    /// be looked up in S3.
    pub fn lookup_without_s3(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<LookupWithoutS3Result> {
        let dir = self.dir_inode(parent)?;
        self.lookup_in_dir_without_s3(&dir, name)
    }

    /// Looks up a name without asking S3 (see [`Self::lookup_without_s3`]). If the parent directory
    /// is delegated to a session other than `session`, also returns that session.
    pub fn lookup_with_delegation_holder(
        &self,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<(LookupWithoutS3Result, Option<SessionId>)> {
        let dir = self.dir_inode(parent)?;
        Ok((
            self.lookup_in_dir_without_s3(&dir, name)?,
            self.delegation_holder_except(&dir, session)?,
        ))
    }

    fn lookup_in_dir_without_s3(
        &self,
        dir: &Inode,
        name: &[u8],
    ) -> FsResult<LookupWithoutS3Result> {
        let parent = dir.id;
        if name.len() > NAME_BYTES_MAX {
            return Err(FsError::NameTooLong);
        }
        self.check_name_in_this_shard(parent, name)?;
        if let Some(id) = self.entry(parent, name)? {
            let n = self.inode(id)?;
            return Ok(LookupWithoutS3Result::Found {
                attr: n.attr(),
                needs_attrs: !n.has_loaded_s3_attrs,
            });
        }
        // A partial listing can't prove that a name is absent, even if the listing has got past
        // that name. The name may be a directory, whose key sorts later: `a/` comes after `a.txt`.
        let listed = dir.dir.as_ref().is_none_or(DirInodeState::is_fully_listed_from_s3);
        if listed || self.check_name(parent, name).is_err() {
            return Ok(LookupWithoutS3Result::Absent);
        }
        let (file_key, dir_key) = self.file_and_dir_s3_keys(parent, name)?;
        // S3 can't have such a key, and refuses a request for it.
        if !self.fits_in_s3_key(&file_key, 0)? {
            return Ok(LookupWithoutS3Result::Absent);
        }
        if self.is_s3_key_in_use(&file_key)? {
            // The name was removed or renamed here, and S3 hasn't followed yet.
            return Ok(LookupWithoutS3Result::Absent);
        }
        self.check_bucket_is_open(dir.bucket)?;
        Ok(LookupWithoutS3Result::AskS3 { file_key, dir_key })
    }

    /// Returns up to `limit` directories, at or below `root`, whose entries aren't all imported
    /// from S3.
    pub fn unlisted_dirs_in_subtree(&self, root: InodeId, limit: usize) -> FsResult<Vec<InodeId>> {
        self.find_dirs(root, limit, |d| (d.s3_unlisted_dir_count, !d.is_fully_listed_from_s3()))
    }

    /// Returns up to `limit` directories, at or below `root`, that were never listed to their end.
    pub fn uncounted_dirs_in_subtree(&self, root: InodeId, limit: usize) -> FsResult<Vec<InodeId>> {
        self.find_dirs(root, limit, |d| (d.s3_uncounted_dir_count, !d.is_counted()))
    }

    /// Returns up to `limit` wanted directories at or below `root`. For a directory, `wanted`
    /// returns how many its subtree has, and whether it is one of them.
    fn find_dirs(
        &self,
        root: InodeId,
        limit: usize,
        wanted: impl Fn(&DirInodeState) -> (u64, bool),
    ) -> FsResult<Vec<InodeId>> {
        let mut found = Vec::new();
        let mut stack = vec![root];
        while let Some(at) = stack.pop() {
            let Some(n) = self.find_inode(at)? else { continue };
            let Some((in_subtree, is_wanted)) = n.dir.as_ref().map(&wanted) else { continue };
            if is_wanted {
                found.push(at);
                if found.len() >= limit {
                    break;
                }
            }
            if in_subtree <= u64::from(is_wanted) {
                continue;
            }
            // Push all entries onto `stack`. The outer loop skips files, and subtrees without a
            // wanted directory.
            let mut from = Vec::new();
            loop {
                let page = self.entries(at, &from, 1000)?;
                let Some((last, _)) = page.last() else { break };
                from = last.clone();
                stack.extend(page.into_iter().map(|(_, id)| id));
            }
        }
        Ok(found)
    }
}

impl CommandContext<'_> {
    pub(crate) fn put_entry(&mut self, dir: InodeId, name: &[u8], inode: InodeId) {
        self.kv.put(&key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0), name]), &be_bytes(inode.0));
    }
    pub(crate) fn delete_entry(&mut self, dir: InodeId, name: &[u8]) {
        self.kv.delete(&key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0), name]));
    }

    /// Loads an inode, applies `change` to it, and saves it.
    pub(crate) fn update_inode(
        &mut self,
        id: InodeId,
        change: impl FnOnce(&mut LoadedInode),
    ) -> FsResult<()> {
        let mut n = self.reader().inode(id)?;
        change(&mut n);
        self.save_inode(n)
    }

    /// Updates a directory after a change of its entries: sets its times, adds `subdirs` to its
    /// link count, and makes it dirty.
    pub(crate) fn update_dir_times_and_nlink(
        &mut self,
        dir: InodeId,
        subdirs: i32,
    ) -> FsResult<()> {
        let now = self.now;
        self.update_inode(dir, |d| {
            d.nlink = d.nlink.saturating_add_signed(subdirs);
            d.mtime = now;
            d.record_attr_change(now);
        })
    }

    /// Adds `unlisted` to the number of directories that aren't fully listed from S3, and
    /// `uncounted` to the number of those that never were, in `dir` and all its ancestors.
    pub(crate) fn adjust_s3_unlisted_dir_counts(
        &mut self,
        dir: InodeId,
        unlisted: i64,
        uncounted: i64,
    ) -> FsResult<()> {
        if (unlisted, uncounted) == (0, 0) {
            return Ok(());
        }
        let mut at = dir;
        loop {
            let mut n = self.reader().inode(at)?;
            let parent = n.parent;
            let Some(d) = &mut n.dir else { break };
            d.s3_unlisted_dir_count = d.s3_unlisted_dir_count.saturating_add_signed(unlisted);
            d.s3_uncounted_dir_count = d.s3_uncounted_dir_count.saturating_add_signed(uncounted);
            self.save_inode(n)?;
            if at == InodeId::ROOT {
                break;
            }
            at = parent;
        }
        Ok(())
    }

    /// Updates the length of the longest S3 key below `dir`, and below each of its ancestors, after
    /// a name was added. Renames need these lengths to check that no key becomes too long.
    /// `suffix_bytes` is the length of the new S3 key, without the prefix of `dir`.
    pub(crate) fn update_longest_s3_key_suffix(
        &mut self,
        dir: InodeId,
        suffix_bytes: usize,
    ) -> FsResult<()> {
        let mut suffix_len = suffix_bytes as u32;
        let mut at = dir;
        loop {
            let mut n = self.reader().inode(at)?;
            let (name, parent) = (n.name.len() as u32, n.parent);
            let Some(d) = &mut n.dir else { return Ok(()) };
            if d.longest_s3_key_suffix_bytes >= suffix_len {
                return Ok(());
            }
            d.longest_s3_key_suffix_bytes = suffix_len;
            self.save_inode(n)?;
            if at == InodeId::ROOT {
                return Ok(());
            }
            suffix_len += name + 1;
            at = parent;
        }
    }
}
