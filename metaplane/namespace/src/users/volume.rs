//! Determines which volume an inode is in, and keeps operations from crossing a volume's border
//! (R113, R114).
//!
//! An inode's path decides its volume, and the inode caches the answer as a volume id. A new inode
//! copies the id of its directory. These ids stay right, because no rename or link may cross a
//! volume's border, and a volume's top directory can't be renamed. Only a change of the user table
//! can make them wrong. A background pass then visits all inodes and corrects their ids. Until the
//! pass ends, an inode's volume is computed from its path.
//!
//! Each job is also a volume: [`crate::users::job`] sets the volume id of the job's directory. An
//! unlinked file keeps its last volume id.

use crate::StateReader;
use crate::state::counters::StateCounter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::DirInodeState;
use crate::state::tables::*;
use ebb_dataplane_protocol::{BucketId, FILE_BYTES_MAX, HandleId, InodeId, SessionId, VolumeId};
use ebb_metaplane_protocol::flush::NotificationToPrimary;
use ebb_metaplane_protocol::user_table::{
    QuotaLimits, UserTable, VolumeUsageInShard, is_path_within,
};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the key of the record that maps a directory's path to its volume. `prefix` is that path,
/// with a trailing slash. The keys of all volumes below the directory begin with the returned key.
fn volume_path_table_key(prefix: &[u8]) -> Vec<u8> {
    key(VOLUME_PATH_TABLE, &[prefix])
}

/// Builds the records of [`VOLUME_PATH_TABLE`] for a user table. They map each volume's path to its
/// id.
pub(crate) fn volume_path_table_records(user_table: &UserTable) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let place = |path: &str| volume_path_table_key(format!("{path}/").as_bytes());
    user_table.volumes.iter().map(|v| (place(&v.path), be_bytes(v.id.0).to_vec())).collect()
}

impl StateReader<'_> {
    /// All users and volumes.
    pub fn user_table(&self) -> FsResult<UserTable> {
        Ok(self.get_record(&[USER_TABLE], "user table")?.unwrap_or_default())
    }

    /// The user table's version, without reading the user table.
    pub fn user_table_version(&self) -> FsResult<u64> {
        self.counter(StateCounter::UserTable)
    }

    /// Whether a background pass is updating the volume id that each inode stores. This is needed
    /// after volumes were added or removed. Until the pass ends, stored volume ids may be outdated.
    pub fn is_reassigning_inode_volumes(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::StampFrom)? != 0)
    }

    fn has_volumes(&self) -> FsResult<bool> {
        Ok(self.counter(StateCounter::Volumes)? != 0)
    }

    /// Returns the volume that contains the path of `dir`, or the path `dir/name` if `name` is
    /// given. Looks at the path itself, not at the volume ids stored in inodes.
    fn volume_by_path_lookup(&self, dir: InodeId, name: Option<&[u8]>) -> FsResult<VolumeId> {
        let mut prefix = Vec::new();
        for name in self.path_of(dir)?.iter().map(Vec::as_slice).chain(name) {
            prefix.extend(name.iter().chain(b"/"));
            if let Some(id) = self.0.get(&volume_path_table_key(&prefix)) {
                return u64_at(&id, 0).map(VolumeId);
            }
        }
        Ok(VolumeId::NONE)
    }

    /// Returns the path of the volume that has `s3_key`, or else of its top-level directory, with a
    /// slash at the end. For a file of the root directory the path is empty.
    pub(crate) fn scope_of_key(&self, s3_key: &str) -> FsResult<String> {
        let path = self.path_of_key(s3_key);
        let dirs = || path.match_indices('/').map(|(end, _)| &path[..=end]);
        let is_volume = |dir: &&str| self.is_volume_path(dir);
        let volume = if self.has_volumes()? { dirs().find(is_volume) } else { None };
        Ok(volume.or_else(|| dirs().next()).unwrap_or_default().to_owned())
    }

    /// Returns the volume that has `s3_key`.
    pub fn volume_of_key(&self, s3_key: &str) -> FsResult<VolumeId> {
        let id = self.0.get(&volume_path_table_key(self.scope_of_key(s3_key)?.as_bytes()));
        id.map_or(Ok(VolumeId::NONE), |id| u64_at(&id, 0).map(VolumeId))
    }

    /// Whether `path`, which ends with a slash, is that of a volume.
    pub fn is_volume_path(&self, path: &str) -> bool {
        self.0.get(&volume_path_table_key(path.as_bytes())).is_some()
    }

    /// The volume that an inode is in.
    pub(crate) fn volume_of(&self, n: &Inode) -> FsResult<VolumeId> {
        if !n.has_s3_key() || !self.is_reassigning_inode_volumes()? {
            return Ok(n.volume);
        }
        self.volume_by_path_lookup(n.parent, n.is_dir().then_some(&n.name))
    }

    /// Returns the volume id that an inode should have, according to its parent directory and its
    /// name.
    pub(crate) fn derive_volume_from_parent(&self, n: &Inode) -> FsResult<VolumeId> {
        if n.nlink == 0 || n.id == InodeId::ROOT {
            return Ok(n.volume);
        }
        let Some(dir) = self.find_inode(n.parent)? else { return Ok(n.volume) };
        match self.volume_of(&dir)? {
            VolumeId::NONE if dir.is_in_job_dir() => Ok(n.volume),
            VolumeId::NONE if n.is_dir() && self.has_volumes()? => {
                self.volume_by_path_lookup(dir.id, Some(&n.name))
            }
            volume => Ok(volume),
        }
    }

    /// Returns the volume that an inode is in. Fails if the inode was deleted, is in another
    /// metadata shard, or is moving to one.
    pub fn volume_of_inode(&self, inode: InodeId) -> FsResult<VolumeId> {
        self.volume_of(&*self.inode(inode)?)
    }

    /// The volume of the file that a session's handle has open.
    pub fn volume_of_handle(&self, session: SessionId, handle: HandleId) -> FsResult<VolumeId> {
        self.check_handle_in_this_shard(session, handle)?;
        self.volume_of_inode(self.find_open_handle(session, handle)?.ok_or(FsError::Stale)?.inode)
    }

    /// Returns the file that a session has open through `handle`, if the handle has only been used
    /// for reading. Returns `None` if it has ever had write access, or doesn't exist.
    pub fn file_of_read_only_handle(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<Option<InodeId>> {
        Ok(self
            .find_open_handle(session, handle)?
            .filter(|h| !h.was_granted_write_access)
            .map(|h| h.inode))
    }

    /// Scans up to `limit` open handles from the cursor `from`, and returns the files that are open
    /// for writing, each with its bucket and volume. Advances `from`, which is `None` at the end.
    pub fn scan_files_open_for_write(
        &self,
        from: &mut Option<Vec<u8>>,
        limit: usize,
    ) -> FsResult<Vec<(InodeId, BucketId, VolumeId)>> {
        let page = self.scan_prefix(&[HANDLES_BY_SESSION_TABLE], from.as_deref(), limit);
        *from = page.last().map(|(k, _)| successor_key(k));
        let mut files = Vec::new();
        for (k, _) in page.iter().filter(|(_, write)| write.first() == Some(&1)) {
            let file = self.find_inode(InodeId(u64_at(k, 9)?))?;
            files.extend(file.map(|n| (n.id, n.bucket, n.volume)));
        }
        Ok(files)
    }

    /// Whether this metadata shard created `inode` and has deleted it since. Only recognises inodes
    /// created since this cluster took ownership of the bucket.
    pub fn was_inode_deleted_in_this_shard(&self, inode: InodeId) -> FsResult<bool> {
        let incarnation = self.own_incarnation()?;
        let number = inode.0 & ((1 << InodeId::INODE_COUNTER_BITS) - 1);
        Ok(inode == InodeId::new(inode.pg_pool_and_shard_bits(), incarnation, number)
            && number <= self.counter(StateCounter::NextInode)?
            && self.inode(inode).err() == Some(FsError::Stale))
    }

    /// Fails with EBUSY if this name is a volume's top directory, or an ancestor of one, or the
    /// directory of an added bucket. Such a name can't be removed, renamed or replaced.
    pub(crate) fn check_not_volume_root_or_ancestor(
        &self,
        dir: &Inode,
        name: &[u8],
    ) -> FsResult<()> {
        if self.is_name_of_bucket_dir(dir.id, name)? {
            return Err(FsError::Busy);
        }
        if !self.has_volumes()? || self.volume_of(dir)? != VolumeId::NONE {
            return Ok(());
        }
        let dir_path = self.path_of_key(&self.s3_prefix_of_dir(dir.id)?);
        let prefix = [dir_path.as_bytes(), name, b"/"].concat();
        if self.has_key_with_prefix(&volume_path_table_key(&prefix)) {
            Err(FsError::Busy)
        } else {
            Ok(())
        }
    }

    /// Fails with EXDEV if the inode `n` and the directory `dir` are in different volumes or
    /// buckets. No rename or link may cross such a border (R114, R239).
    ///
    /// The exception is a tmpfile that belongs to no volume, which may get a name anywhere in its
    /// bucket. Its target directory may have become a volume only after the tmpfile was created.
    pub(crate) fn check_same_volume(&self, n: &Inode, dir: &Inode) -> FsResult<()> {
        if n.bucket != dir.bucket {
            return Err(FsError::CrossDevice);
        }
        let from = self.volume_of(n)?;
        let is_free = n.nlink == 0 && self.quota_account(from)?.is_none();
        if is_free || from == self.volume_of(dir)? { Ok(()) } else { Err(FsError::CrossDevice) }
    }

    /// Checks that a name may take part in a rename between metadata shards. Volumes and added
    /// buckets can't take part. Fails with EXDEV for a name inside one of them, and with EBUSY for
    /// its top directory or an ancestor of that.
    pub(crate) fn refuse_name_in_or_above_volume(&self, dir: &Inode, name: &[u8]) -> FsResult<()> {
        self.check_not_volume_root_or_ancestor(dir, name)?;
        match (self.volume_of(dir)?, dir.bucket) {
            (VolumeId::NONE, BucketId::FIRST) => Ok(()),
            _ => Err(FsError::CrossDevice),
        }
    }

    /// Returns the directory at a path, if this metadata shard has its inode. Doesn't ask S3.
    fn find_dir_by_path_in_shard(&self, path: &str) -> FsResult<Option<LoadedInode>> {
        let mut at = InodeId::ROOT;
        for name in path.split('/') {
            let Some(next) = self.entry(at, name.as_bytes())? else { return Ok(None) };
            at = next;
        }
        Ok(self.find_inode(at)?.filter(|n| n.is_dir()))
    }

    /// Searches for a hard link that crosses the border of the subtree `path`: one name is inside,
    /// and the other outside. Returns the link's path.
    ///
    /// Each call checks up to `limit` hard links, starting at the cursor `from` (`None`: at the
    /// beginning). The call advances `from`, and sets it to `None` when no links are left.
    pub fn find_hard_link_crossing_subtree(
        &self,
        path: &str,
        from: &mut Option<Vec<u8>>,
        limit: usize,
    ) -> FsResult<Option<String>> {
        let page = self.scan_prefix(&[HARD_LINK_TABLE], from.as_deref(), limit);
        *from = page.last().map(|(k, _)| successor_key(k));
        let path_at = |k: &[u8], at| -> FsResult<String> {
            let names = self.path_of(InodeId(u64_at(k, at)?))?;
            Ok(String::from_utf8_lossy(&names.join(&b'/')).into_owned())
        };
        for (k, _) in &page {
            let (file, link) = (path_at(k, 1)?, path_at(k, 9)?);
            if is_path_within(&file, path) != is_path_within(&link, path) {
                return Ok(Some(link));
            }
        }
        Ok(None)
    }

    /// How much of each volume is used in this metadata shard.
    pub fn usage_of_all_volumes(&self) -> FsResult<Vec<VolumeUsageInShard>> {
        let (is_volume_pass_running, mut uses) = (self.is_reassigning_inode_volumes()?, Vec::new());
        for volume in self.user_table()?.volumes {
            let Some(dir) = self.find_dir_by_path_in_shard(&volume.path)? else { continue };
            let used = self.quota_account(volume.id)?.unwrap_or_default().used;
            let is_usage_count_complete = !is_volume_pass_running
                && dir.dir.as_ref().is_some_and(|d| d.s3_uncounted_dir_count == 0);
            uses.push(VolumeUsageInShard {
                overdue: None,
                id: volume.id,
                used_bytes: used.file_bytes,
                dir_entry_count: used.dir_entry_count,
                is_usage_count_complete,
            });
        }
        Ok(uses)
    }
}

impl CommandContext<'_> {
    /// Stores a new table of users and volumes, if its version is higher than the stored one. If
    /// `expected_version` is given, works as a compare-and-swap: fails unless the stored table has
    /// the version `expected_version`.
    pub(crate) fn set_user_table(
        &mut self,
        user_table: &UserTable,
        expected_version: Option<u64>,
    ) -> FsResult<()> {
        let version = self.reader().user_table_version()?;
        if expected_version.is_some_and(|expected_version| expected_version != version) {
            return crate::nodes::map::invalid_request_error(
                "the users and volumes have just changed: try again",
            );
        }
        if user_table.version > version {
            let before = self.reader().user_table()?;
            let kept: BTreeSet<VolumeId> = user_table.volumes.iter().map(|v| v.id).collect();
            for gone in before.volumes.iter().filter(|v| !kept.contains(&v.id)) {
                self.bill_volume_usage(&before, gone.id, gone.owner, format!("/{}", gone.path))?;
            }
            self.kv.put_record(&[USER_TABLE], user_table);
            self.sync_with_user_table()?;
            self.sync_buckets_with_user_table()?;
            let paths_of =
                |t: &UserTable| BTreeSet::from_iter(t.volumes.iter().map(|v| v.path.clone()));
            for path in paths_of(&before).symmetric_difference(&paths_of(user_table)) {
                self.rescope_changes(path)?;
            }
        }
        Ok(())
    }

    /// Updates the records that are derived from the user table: the index from path to volume, and
    /// the quota accounts. If existing inodes may now be in another volume, starts the background
    /// pass that corrects each inode's stored volume id.
    pub(crate) fn sync_with_user_table(&mut self) -> FsResult<()> {
        let user_table = self.reader().user_table()?;
        self.kv.set_counter(StateCounter::UserTable, user_table.version);
        self.kv.set_counter(StateCounter::Volumes, user_table.volumes.len() as u64);
        let mut new = volume_path_table_records(&user_table);
        let mut changed = Vec::new();
        for (k, v) in self.reader().scan_prefix(&[VOLUME_PATH_TABLE], None, usize::MAX) {
            if new.get(&k) == Some(&v) {
                new.remove(&k);
            } else {
                self.kv.delete(&k);
                self.quota_editor().delete_account(VolumeId(u64_at(&v, 0)?));
                changed.push(k);
            }
        }
        for (k, v) in new {
            self.kv.put(&k, &v);
            changed.push(k);
        }
        let of_jobs =
            user_table.users.iter().map(|u| (VolumeId::all_jobs_pseudo_volume(u.id), u.job_limits));
        let all: Vec<(VolumeId, QuotaLimits)> =
            user_table.volumes.iter().map(|v| (v.id, v.limits)).chain(of_jobs).collect();
        for (volume, limits) in all {
            self.quota_editor().upsert_account_limits(volume, limits);
        }
        for k in changed {
            let path = String::from_utf8_lossy(&k[1..]);
            let Some(mut dir) =
                self.reader().find_dir_by_path_in_shard(path.trim_end_matches('/'))?
            else {
                continue;
            };
            let is_listed = dir.dir.as_ref().is_some_and(DirInodeState::is_fully_listed_from_s3);
            if is_listed && !self.reader().has_entries(dir.id) {
                dir.volume = self.reader().derive_volume_from_parent(&dir)?;
                self.save_inode(dir)?;
            } else {
                self.begin_reassigning_inode_volumes();
            }
        }
        Ok(())
    }

    /// Revokes all current permissions to write these files: the data nodes are told to refuse
    /// further writes from the files' present writers. If a file is already deleted, tells the data
    /// nodes again to drop its data.
    pub(crate) fn revoke_write_grants(&mut self, files: &[InodeId]) -> FsResult<()> {
        for &inode in files {
            if self.reader().was_inode_deleted_in_this_shard(inode)? {
                self.queue_notification_to_primaries(NotificationToPrimary::Drop {
                    inode,
                    write_offset_limit: FILE_BYTES_MAX,
                })?;
            } else if self.reader().inode(inode).is_ok() {
                self.fence_current_writers(inode)?;
            }
        }
        Ok(())
    }

    /// Starts the background pass that updates the volume id stored in each inode. These ids become
    /// outdated when a non-empty directory becomes a volume, or stops being one. A running pass
    /// starts over.
    pub(crate) fn begin_reassigning_inode_volumes(&mut self) {
        self.kv.set_counter(StateCounter::StampFrom, 1);
    }

    /// Recomputes the stored volume id of the next `limit` inodes. This is one step of a background
    /// pass over all inodes, which runs after volumes were added or removed.
    pub(crate) fn reassign_next_inode_volumes(&mut self, limit: u32) -> FsResult<()> {
        let from = self.reader().counter(StateCounter::StampFrom)?;
        if from == 0 {
            return Ok(());
        }
        let limit = limit.clamp(1, 10_000) as usize;
        let page = self.reader().scan_prefix(
            &[INODE_TABLE],
            Some(&key(INODE_TABLE, &[&be_bytes(from)])),
            limit,
        );
        let mut next = 0;
        for (k, _) in &page {
            next = u64_at(k, 1)?;
            // A record that can't be read is skipped: `ebb fsck` reports it.
            let Ok(Some(mut n)) = self.reader().find_inode(InodeId(next)) else { continue };
            if let Ok(volume) = self.reader().derive_volume_from_parent(&n)
                && volume != n.volume
            {
                n.volume = volume;
                self.save_inode(n)?;
            }
        }
        self.kv.set_counter(StateCounter::StampFrom, if page.len() < limit { 0 } else { next + 1 });
        Ok(())
    }
}
