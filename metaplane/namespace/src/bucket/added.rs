//! Added buckets: top-level directories whose content is in another bucket than the cluster's
//! first one (PROTOCOL R238 to R242).
//!
//! The metadata shard that has such a directory keeps a record with the bucket's phase. Each inode
//! below the directory names the bucket, and so does each of their keys. The directory's own marker
//! object stays in the first bucket. `forget.rs` has the end of a removal.

use crate::state::counters::StateCounter;
use crate::state::inode_parts::DirInodeState;
use crate::state::tables::*;
use ebb_dataplane_protocol::bucket_key::split_key;
use ebb_dataplane_protocol::{BucketId, InodeId};
use ebb_metaplane_protocol::buckets::{AddedBucket, BucketCommand, BucketPhase};
use ebb_metaplane_protocol::flush::{AttrsFromS3Object, OptionalObjectAttrs};
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};
use rkyv::{Archive, Deserialize, Serialize};

/// What a metadata shard knows of an added bucket whose directory it has.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BucketRecord {
    /// The bucket's entry in the user table, or the one that it is going to get.
    pub entry: AddedBucket,
    /// The bucket's directory.
    pub dir: InodeId,
    /// How far the bucket is added or removed.
    pub phase: BucketPhase,
}

impl BucketRecord {
    /// Returns why the bucket's objects can't be looked up now, and what to do.
    pub fn why_closed(&self) -> Option<String> {
        let directory = &self.entry.directory;
        Some(match self.phase {
            BucketPhase::Adding => format!(
                "`ebb bucket add /{directory}` hasn't ended: if it was interrupted, run it again"
            ),
            BucketPhase::Forgetting | BucketPhase::Forgotten => format!(
                "`ebb bucket remove /{directory}` hasn't ended: if it was interrupted, run it again"
            ),
            _ if self.entry.is_unverified => format!(
                "the bucket of /{directory} stays closed, because `.ebb/users` in the first bucket \
                 wasn't signed with this cluster's key: check `ebb user list` and `ebb volume \
                 list`, and run `ebb bucket add /{directory}` again. A read-only cluster can't do \
                 that: start a new one with the writing cluster's key, or on that bucket itself"
            ),
            _ => return None,
        })
    }
}

pub(crate) fn bucket_record_key(bucket: BucketId) -> Vec<u8> {
    key(ADDED_BUCKET_TABLE, &[&be_bytes(bucket.0)])
}

impl StateReader<'_> {
    /// The added buckets whose directories this metadata shard has, in the order of their ids.
    pub fn bucket_records(&self) -> FsResult<Vec<BucketRecord>> {
        let records = self.scan_prefix(&[ADDED_BUCKET_TABLE], None, usize::MAX);
        records.iter().map(|(_, v)| decode_record(v, "bucket")).collect()
    }

    /// Returns the record of an added bucket. `None` for the first bucket, and for a removed one.
    pub fn bucket_record(&self, bucket: BucketId) -> FsResult<Option<BucketRecord>> {
        if bucket == BucketId::FIRST {
            return Ok(None);
        }
        self.get_record(&bucket_record_key(bucket), "bucket")
    }

    /// Returns the record of the bucket that has the top-level directory of this name.
    pub fn bucket_record_of_directory(&self, name: &str) -> FsResult<Option<BucketRecord>> {
        Ok(self.bucket_records()?.into_iter().find(|record| record.entry.directory == name))
    }

    /// Returns the bucket of a file's object, or of a directory's entries.
    pub fn bucket_of_inode(&self, inode: InodeId) -> FsResult<BucketId> {
        Ok(self.find_inode(inode)?.map_or(BucketId::FIRST, |n| n.bucket))
    }

    /// Returns the bucket that has an inode's own object. For the directory of an added bucket,
    /// that is the first bucket.
    pub fn bucket_of_own_object(&self, inode: InodeId) -> FsResult<BucketId> {
        Ok(self.find_inode(inode)?.map_or(BucketId::FIRST, |n| n.bucket_of_own_object()))
    }

    /// Returns the directory at which the paths of a key's bucket begin, and the key's path from
    /// there. `None`: the bucket was removed.
    pub fn top_dir_and_path_of_key<'k>(
        &self,
        s3_key: &'k str,
    ) -> FsResult<Option<(InodeId, &'k str)>> {
        Ok(match split_key(s3_key) {
            (BucketId::FIRST, path) => Some((InodeId::ROOT, path)),
            (bucket, path) => self.bucket_record(bucket)?.map(|record| (record.dir, path)),
        })
    }

    /// Returns a key as users know it: as a path from the root directory, without the first `/`.
    pub fn path_of_key(&self, s3_key: &str) -> String {
        let (bucket, path) = split_key(s3_key);
        match self.bucket_record(bucket) {
            Ok(Some(record)) => format!("{}/{path}", record.entry.directory),
            _ => path.to_owned(),
        }
    }

    /// The reverse of [`Self::path_of_key`].
    pub fn key_of_path(&self, path: &str) -> FsResult<String> {
        let Some((top, rest)) = path.split_once('/') else { return Ok(path.to_owned()) };
        let record = self.bucket_record_of_directory(top)?;
        Ok(record.map_or_else(|| path.to_owned(), |record| record.entry.id.qualify_key(rest)))
    }

    /// Fails with EIO if the bucket's objects can't be looked up now.
    pub(crate) fn check_bucket_is_open(&self, bucket: BucketId) -> FsResult<()> {
        let why = self.bucket_record(bucket)?.and_then(|record| record.why_closed());
        why.map_or(Ok(()), |why| Err(FsError::Io(why)))
    }

    /// Fails with EROFS if the bucket is read-only, or is being removed.
    pub(crate) fn check_bucket_takes_changes(&self, bucket: BucketId) -> FsResult<()> {
        self.check_bucket_is_open(bucket)?;
        let is_draining = |record: BucketRecord| record.phase == BucketPhase::Draining;
        if self.is_bucket_read_only(bucket)? || self.bucket_record(bucket)?.is_some_and(is_draining)
        {
            return Err(FsError::ReadOnly);
        }
        Ok(())
    }

    /// Whether nothing is ever written to the bucket (R105).
    pub(crate) fn is_bucket_read_only(&self, bucket: BucketId) -> FsResult<bool> {
        Ok(self.is_cluster_read_only()?
            || self.bucket_record(bucket)?.is_some_and(|record| record.entry.is_read_only))
    }

    /// Whether a removal has begun to drop the bucket's inodes. From then on nothing is deleted in
    /// the bucket, because its objects only seem to have lost their files (R242).
    pub(crate) fn is_bucket_being_forgotten(&self, bucket: BucketId) -> FsResult<bool> {
        Ok(bucket != BucketId::FIRST
            && self.bucket_record(bucket)?.is_none_or(|record| {
                matches!(record.phase, BucketPhase::Forgetting | BucketPhase::Forgotten)
            }))
    }

    /// Whether a removal has dropped all of the bucket's inodes and keys.
    pub(crate) fn is_bucket_forgotten(&self, bucket: BucketId) -> FsResult<bool> {
        let is_forgotten = |record: BucketRecord| record.phase == BucketPhase::Forgotten;
        Ok(bucket != BucketId::FIRST && self.bucket_record(bucket)?.is_none_or(is_forgotten))
    }

    /// Whether `name` is `.ebb` at the top of a bucket, where the cluster keeps its own objects.
    pub(crate) fn is_reserved_name(&self, dir: InodeId, name: &[u8]) -> bool {
        name == RESERVED_DIR_NAME
            && (dir == InodeId::ROOT
                || matches!(self.find_inode(dir), Ok(Some(dir)) if dir.is_bucket_dir()))
    }

    /// Whether `name` in `dir` is the directory of an added bucket.
    pub(crate) fn is_name_of_bucket_dir(&self, dir: InodeId, name: &[u8]) -> FsResult<bool> {
        if dir != InodeId::ROOT {
            return Ok(false);
        }
        let Some(id) = self.entry(dir, name)? else { return Ok(false) };
        Ok(self.find_inode(id)?.is_some_and(|n| n.is_bucket_dir()))
    }

    /// Checks that a bucket may get the top-level directory `name`, and returns that directory if
    /// it exists. The caller has looked the name up in the first bucket, and has listed it.
    pub fn check_dir_can_get_bucket(&self, name: &str) -> FsResult<Option<InodeId>> {
        self.check_name(InodeId::ROOT, name.as_bytes())?;
        self.check_name_in_this_shard(InodeId::ROOT, name.as_bytes())?;
        let Some(id) = self.entry(InodeId::ROOT, name.as_bytes())? else { return Ok(None) };
        let dir = self.inode(id)?;
        let why = if dir.is_bucket_dir() {
            "has a bucket already: `ebb bucket list` shows it"
        } else if !dir.is_dir() {
            "is a file: use a directory that is empty or missing"
        } else if self.has_entries(id) || dir.has_evicted_files() {
            "isn't empty: use a directory that is empty or missing"
        } else {
            self.check_undelegated(&dir)?;
            return self.check_dir_is_empty(&dir).map(|()| Some(id));
        };
        Err(FsError::Invalid(format!("/{name} {why}")))
    }
}

impl CommandContext<'_> {
    pub(crate) fn apply_bucket_command(&mut self, command: &BucketCommand) -> FsResult<()> {
        use BucketPhase::{Adding, Draining, Serving};
        match command {
            BucketCommand::Reserve(entry) => {
                self.reader().check_not_shutting_down()?;
                match self.reader().bucket_record(entry.id)? {
                    None => self.reserve_bucket_dir(entry),
                    Some(record) if record.phase == Adding => {
                        self.save_bucket_record(&BucketRecord { entry: entry.clone(), ..record });
                        Ok(())
                    }
                    Some(_) => Ok(()),
                }
            }
            BucketCommand::Drain(bucket) => {
                self.change_phase(*bucket, &[Adding, Serving], Draining)
            }
            BucketCommand::Resume(bucket) => {
                let is_added = self.reader().user_table()?.bucket_by_id(*bucket).is_some();
                self.change_phase(*bucket, &[Draining], if is_added { Serving } else { Adding })
            }
            BucketCommand::Forget { bucket, unlinked_files, gives_up_changes } => {
                self.forget_part_of_bucket(*bucket, unlinked_files, *gives_up_changes)
            }
        }
    }

    pub(super) fn change_phase(
        &mut self,
        bucket: BucketId,
        from: &[BucketPhase],
        to: BucketPhase,
    ) -> FsResult<()> {
        if let Some(record) = self.reader().bucket_record(bucket)?
            && from.contains(&record.phase)
        {
            self.save_bucket_record(&BucketRecord { phase: to, ..record });
        }
        Ok(())
    }

    fn save_bucket_record(&mut self, record: &BucketRecord) {
        self.kv.put_record(&bucket_record_key(record.entry.id), record);
    }

    fn reserve_bucket_dir(&mut self, entry: &AddedBucket) -> FsResult<()> {
        let dir = match self.reader().check_dir_can_get_bucket(&entry.directory)? {
            Some(dir) => dir,
            None => {
                // These attributes count until a HEAD has looked for the directory's marker.
                let root = self.reader().inode(InodeId::ROOT)?;
                let attrs = AttrsFromS3Object {
                    kind: FileKind::Directory,
                    mode: root.mode(),
                    uid: root.uid,
                    gid: root.gid,
                    mtime: self.now,
                    optional_attrs: OptionalObjectAttrs::None,
                    is_from_head_request: false,
                    has_foreign_metadata: false,
                };
                self.create_inode_from_s3(InodeId::ROOT, entry.directory.as_bytes(), None, &attrs)?
            }
        };
        let phase = BucketPhase::Adding;
        self.save_bucket_record(&BucketRecord { entry: entry.clone(), dir, phase });
        self.switch_bucket_of_empty_dir(dir, entry.id)
    }

    /// Makes an empty top-level directory show the objects of another bucket. Listings that are
    /// under way are of the former bucket, and are refused.
    fn switch_bucket_of_empty_dir(&mut self, id: InodeId, bucket: BucketId) -> FsResult<()> {
        let mut n = self.reader().dir_inode(id)?;
        let Some(old) = n.dir.take() else { return Ok(()) };
        n.dir = Some(DirInodeState {
            is_s3_dir_marker_suppressed: old.is_s3_dir_marker_suppressed,
            ..DirInodeState::new_needing_s3_listing()
        });
        n.bucket = bucket;
        self.save_inode(n)?;
        let (unlisted, uncounted) = (old.s3_unlisted_dir_count, old.s3_uncounted_dir_count);
        self.adjust_s3_unlisted_dir_counts(
            InodeId::ROOT,
            1 - unlisted as i64,
            1 - uncounted as i64,
        )?;
        self.kv.set_counter(StateCounter::OldestListing, self.command_sequence);
        // The new times make clients drop what they have cached of the directory.
        self.touch_dir_without_dirtying(id, 0)
    }

    /// Takes the last step of each addition and removal, which follows the user table. In a new
    /// cluster, also makes the directories of the buckets that an earlier cluster has added (R241).
    pub(crate) fn sync_buckets_with_user_table(&mut self) -> FsResult<()> {
        if !self.reader().is_formatted()? {
            return Ok(());
        }
        let table = self.reader().user_table()?;
        for record in self.reader().bucket_records()? {
            if record.phase == BucketPhase::Forgotten
                && table.bucket_by_id(record.entry.id).is_none()
            {
                self.kv.delete(&bucket_record_key(record.entry.id));
                self.switch_bucket_of_empty_dir(record.dir, BucketId::FIRST)?;
            }
        }
        for entry in table.buckets {
            if self.reader().bucket_record(entry.id)?.is_none()
                && self.reader().check_dir_can_get_bucket(&entry.directory).is_ok()
            {
                self.reserve_bucket_dir(&entry)?;
            }
            let Some(record) = self.reader().bucket_record(entry.id)? else { continue };
            let phase = match record.phase {
                BucketPhase::Adding => BucketPhase::Serving,
                phase => phase,
            };
            self.save_bucket_record(&BucketRecord { entry, phase, ..record });
        }
        Ok(())
    }
}
