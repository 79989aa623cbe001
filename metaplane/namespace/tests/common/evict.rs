//! Inode eviction, and the leader's lookups and listings that bring evicted files back (R199 to
//! R203). The bucket's replies can be delayed. They have all attributes, as after a HEAD, and no
//! subdirectories, because those are never evicted.

use super::*;
use ebb_metaplane_protocol::RetryReason;
use ebb_metaplane_protocol::command::{AbsentNames, S3ListingPageRange};
use ebb_namespace::{ListingGoal, LookupWithoutS3Result};

/// The bucket's reply to a LIST or a HEAD, on its way to the state machine.
#[derive(Clone, Debug)]
pub struct S3Read {
    pub dir: InodeId,
    /// The number of commands that had been applied when the request was sent.
    pub sequence: u64,
    pub entries: Vec<DirEntryFromS3>,
    pub page: Option<S3ListingPageRange>,
}

impl World {
    pub fn sequence(&self) -> u64 {
        self.read().last_applied_command_sequence().expect("readable")
    }

    /// Asks for the eviction of `inodes`, and returns those that went.
    pub fn evict(&mut self, inodes: &[InodeId]) -> Vec<InodeId> {
        let mut files = Vec::new();
        for file in self.read().evictable_files(inodes) {
            let (inode, attr) = (file.attr.inode, file.attr);
            let key = self.read().s3_key_of_inode_id(inode).expect("readable").expect("a key");
            let object = self.bucket.objects.get(&key).expect("an evicted file has an object");
            assert_eq!((object.body.len() as u64, object.mode), (attr.size, attr.mode), "{key}");
            assert_eq!(object.xattrs, self.xattrs(inode), "{key}");
            let name = key.rsplit('/').next().expect("a name").to_owned();
            self.evicted.insert((file.parent, name), object.clone());
            files.push(inode);
        }
        let before = self.read().namespace_status().expect("readable");
        self.done(Command::EvictInodes(inodes.to_vec()));
        let after = self.read().namespace_status().expect("readable");
        assert_eq!(before.inode_count - after.inode_count, files.len() as u64);
        assert_eq!(self.read().count_missing_inodes(&files), files.len() as u64);
        // Neither the bucket nor the nodes hear of it.
        assert_eq!(
            (before.pending_s3_key_op_count, before.notifications_to_primaries_count),
            (after.pending_s3_key_op_count, after.notifications_to_primaries_count)
        );
        files
    }

    /// Asks for the eviction of all inodes, and returns those that went.
    pub fn evict_all(&mut self) -> Vec<InodeId> {
        let mut cursor = self.read().inodes_by_age().expect("readable");
        let all = self.read().next_inodes_by_age(&mut cursor, usize::MAX).expect("readable");
        assert_eq!(Ok(all.len() as u64), self.read().inode_count());
        self.evict(&all)
    }

    fn entry_of_object(&self, key: &str) -> DirEntryFromS3 {
        let mut object = self.bucket.objects[key].clone();
        // The link tag of an object that was copied to another key is invalid.
        object.link.take_if(|(_, at)| *at != key);
        let (etag, size) = (object.etag.clone(), object.body.len() as u64);
        DirEntryFromS3 {
            name: key.rsplit('/').next().expect("a name").into(),
            s3_object: Some(ListedS3Object { key: key.into(), etag, size }),
            attrs: attrs_of(&object),
        }
    }

    /// Sends the LIST that `goal` needs next, if any, for up to `keys` keys.
    pub fn send_list(&self, dir: InodeId, goal: ListingGoal<'_>, keys: usize) -> Option<S3Read> {
        let (prefix, start_cursor) = self.read().next_s3_listing_page(dir, goal).ok()??;
        let is_file_of_dir = |key: &&String| {
            key.strip_prefix(&prefix).is_some_and(|name| !name.is_empty() && !name.contains('/'))
        };
        let after = self.bucket.objects.keys().filter(|key| **key > start_cursor);
        let mut found = Vec::from_iter(after.filter(is_file_of_dir).take(keys + 1));
        let next_cursor = (found.len() > keys).then(|| found[keys - 1].clone());
        found.truncate(keys);
        let entries = found.into_iter().map(|key| self.entry_of_object(key)).collect();
        let page = Some(S3ListingPageRange { start_cursor, next_cursor });
        Some(S3Read { dir, sequence: self.sequence(), entries, page })
    }

    /// Sends a HEAD for a name, if the state can't tell whether the name exists.
    pub fn send_head(&self, dir: InodeId, name: &[u8]) -> Option<S3Read> {
        let Ok(LookupWithoutS3Result::AskS3 { file_key, .. }) =
            self.read().lookup_without_s3(dir, name)
        else {
            return None;
        };
        let found = self.bucket.objects.contains_key(&file_key);
        let entries = Vec::from_iter(found.then(|| self.entry_of_object(&file_key)));
        Some(S3Read { dir, sequence: self.sequence(), entries, page: None })
    }

    /// Imports a reply of the bucket, and returns whether it was accepted. Checks that each file
    /// returns as it went.
    pub fn import(&mut self, read: S3Read) -> bool {
        let S3Read { dir, sequence: command_sequence_at_listing, entries, page } = read;
        let reply = self.apply(Command::Ingest { dir, command_sequence_at_listing, entries, page });
        for ((dir, name), object) in std::mem::take(&mut self.evicted) {
            let Ok(Attr { inode, mode, .. }) = self.lookup(dir, &name) else {
                self.evicted.insert((dir, name), object);
                continue;
            };
            let layout = self.read().make_read_grant_for_leader(inode).expect("a file").layout;
            let etag = layout.backing_object.map(|b| b.etag);
            assert_eq!((etag, mode), (Some(object.etag), object.mode), "{name} returns outdated");
            assert_eq!(self.xattrs(inode), object.xattrs, "{name} returns outdated");
            self.expected.insert(inode, object.body);
        }
        reply == CommandReply::Done
    }

    /// Completes the listing of all directories at and below `root`.
    pub fn list_all_below(&mut self, root: InodeId) {
        while let Some(dir) = self.read().unlisted_dirs_in_subtree(root, 1).expect("readable").pop()
        {
            let page = self.send_list(dir, ListingGoal::Complete, 2).expect("it is incomplete");
            assert!(self.import(page), "a fresh page is refused");
        }
    }

    /// Loads what an operation lacks because of evictions, as the leader does. Returns `false` if
    /// `error` has another cause.
    pub(super) fn load_for_op(
        &mut self,
        op: &Op,
        error: &FsError,
        absent: &mut AbsentNames,
    ) -> bool {
        let Some(reason) = error.retry_reason() else { return false };
        let touches = op.effects();
        if reason == RetryReason::NeedsS3Lookup {
            let [removed_name_absent_at, added_name_absent_at] =
                [touches.removed_name, touches.added_name].map(|place| {
                    match place.and_then(|place| self.send_head(place.dir, place.name)) {
                        Some(read) if read.entries.is_empty() => read.sequence,
                        Some(read) => {
                            assert!(self.import(read), "a fresh HEAD is refused");
                            0
                        }
                        None => 0,
                    }
                });
            *absent = AbsentNames { removed_name_absent_at, added_name_absent_at };
            return true;
        }
        if reason != RetryReason::NeedsS3Listing || !self.lists_for_ops {
            return false;
        }
        for place in touches.affected_names() {
            let name = std::str::from_utf8(place.name).expect("names are UTF-8");
            if let Ok(attr) = self.lookup(place.dir, name) {
                self.list_all_below(attr.inode);
            }
        }
        true
    }

    /// Checks that each evicted file is still in the bucket, that no other file has taken its name,
    /// and that no listing claims to cover it.
    pub fn check_evicted(&self) {
        for ((dir, name), object) in &self.evicted {
            let (prefix, listing) =
                self.read().s3_prefix_and_listing_state(*dir).expect("it stays");
            let key = format!("{prefix}{name}");
            assert_eq!(self.bucket.objects.get(&key), Some(object), "the object of {key}");
            assert!(!listing.covers(&key), "{listing:?} hides {key}");
            let found = self.read().lookup_without_s3(*dir, name.as_bytes());
            assert!(matches!(found, Ok(LookupWithoutS3Result::AskS3 { .. })), "{key}: {found:?}");
        }
    }
}
