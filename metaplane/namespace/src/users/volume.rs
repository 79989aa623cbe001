//! Volumes: which one an inode is in, and their borders (R113, R114).
//!
//! An inode's path decides its volume, and the inode stores the answer as its volume id, or
//! *stamp*. A new inode gets the stamp of its directory. No rename or link crosses a volume's
//! border, and a volume's directory keeps its path, so stamps stay right. Only a change of the user
//! table makes them wrong. Then the *volume pass* visits all inodes and corrects them. Until the
//! pass ends, an inode's volume is found by its path.
//!
//! A job is a volume whose directory got its stamp from [`crate::users::job`]. A file without a
//! name keeps the stamp that it has.

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::inode::{Inode, LoadedInode};
use crate::state::inode_parts::Directory;
use crate::state::tables::*;
use ebb_dataplane_protocol::{
    FILE_BYTES_MAX, HandleId, Incarnation, InodeId, SessionId, VolumeId, codec,
};
use ebb_metaplane_protocol::flush::PrimaryNotice;
use ebb_metaplane_protocol::user_table::{Limits, UserTable, VolumeUsageInShard, is_within};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the store key under which the volume at a path is recorded. It is also the key prefix of
/// all volumes below that path. `prefix` ends with a slash.
fn path_key(prefix: &[u8]) -> Vec<u8> {
    key(VOLUME_PATH_TABLE, &[prefix])
}

/// Builds the records of [`VOLUME_PATH_TABLE`] for a user table. They map each volume's path to its
/// id.
pub(crate) fn paths_of(user_table: &UserTable) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let place = |path: &str| path_key(format!("{path}/").as_bytes());
    user_table.volumes.iter().map(|v| (place(&v.path), be(v.id.0).to_vec())).collect()
}

impl Reader<'_> {
    /// All users and volumes.
    pub fn user_table(&self) -> FsResult<UserTable> {
        let Some(record) = self.0.get(&[USER_TABLE]) else { return Ok(UserTable::default()) };
        codec::decode(&record).map_err(|_| corrupt("user table"))
    }

    /// The user table's version, without reading the user table.
    pub fn user_table_version(&self) -> FsResult<u64> {
        self.counter(Counter::UserTable)
    }

    /// Whether the background pass that corrects the inodes' volume ids is running. Until it ends,
    /// stored volume ids may be wrong.
    pub fn is_volume_pass_running(&self) -> FsResult<bool> {
        Ok(self.counter(Counter::StampFrom)? != 0)
    }

    fn has_volumes(&self) -> FsResult<bool> {
        Ok(self.counter(Counter::Volumes)? != 0)
    }

    /// Finds the volume that contains the directory `dir`, or its subdirectory `name` if given.
    /// Uses the path, not the stored volume ids.
    fn volume_by_path(&self, dir: InodeId, name: Option<&[u8]>) -> FsResult<VolumeId> {
        let mut prefix = Vec::new();
        for name in self.path_of(dir)?.iter().map(Vec::as_slice).chain(name) {
            prefix.extend(name.iter().chain(b"/"));
            if let Some(id) = self.0.get(&path_key(&prefix)) {
                return u64_at(&id, 0).map(VolumeId);
            }
        }
        Ok(VolumeId::NONE)
    }

    /// The volume that an inode is in.
    pub(crate) fn volume_of(&self, n: &Inode) -> FsResult<VolumeId> {
        if !n.has_key() || !self.is_volume_pass_running()? {
            return Ok(n.volume);
        }
        self.volume_by_path(n.parent, n.is_dir().then_some(&n.name))
    }

    /// Returns the volume id that an inode should have, according to its parent directory and its
    /// name.
    pub(crate) fn expected_volume_of(&self, n: &Inode) -> FsResult<VolumeId> {
        if n.nlink == 0 || n.id == InodeId::ROOT {
            return Ok(n.volume);
        }
        let Some(dir) = self.find_inode(n.parent)? else { return Ok(n.volume) };
        match self.volume_of(&dir)? {
            VolumeId::NONE if dir.is_in_job() => Ok(n.volume),
            VolumeId::NONE if n.is_dir() && self.has_volumes()? => {
                self.volume_by_path(dir.id, Some(&n.name))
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
        self.check_handle_here(session, handle)?;
        self.volume_of_inode(self.handle(session, handle)?.ok_or(FsError::Stale)?.inode)
    }

    /// Returns the file that a handle has open, provided that the handle has never had a write
    /// grant.
    pub fn file_of_read_only_handle(
        &self,
        session: SessionId,
        handle: HandleId,
    ) -> FsResult<Option<InodeId>> {
        Ok(self.handle(session, handle)?.filter(|h| !h.write).map(|h| h.inode))
    }

    /// Scans up to `limit` open handles from the cursor `from`, and returns the files that are open
    /// for writing, each with its volume. Advances `from`, which is `None` at the end.
    pub fn written_files(
        &self,
        from: &mut Option<Vec<u8>>,
        limit: usize,
    ) -> FsResult<Vec<(InodeId, VolumeId)>> {
        let page = self.scan_prefix(&[SESSION_HANDLE_TABLE], from.as_deref(), limit);
        *from = page.last().map(|(k, _)| after(k));
        let mut files = Vec::new();
        for (k, _) in page.iter().filter(|(_, write)| write.first() == Some(&1)) {
            files.extend(self.find_inode(InodeId(u64_at(k, 9)?))?.map(|n| (n.id, n.volume)));
        }
        Ok(files)
    }

    /// Whether this metadata shard created an inode in the cluster's current incarnation, and has
    /// deleted it since.
    pub fn has_deleted(&self, inode: InodeId) -> FsResult<bool> {
        let incarnation = Incarnation(self.counter(Counter::Incarnation)? as u16);
        let number = inode.0 & ((1 << InodeId::COUNTER_BITS) - 1);
        Ok(inode == InodeId::new(inode.origin(), incarnation, number)
            && number <= self.counter(Counter::NextInode)?
            && self.inode(inode).err() == Some(FsError::Stale))
    }

    /// Fails with EBUSY if this name is a volume's top directory, or an ancestor of one. Such a
    /// name can't be removed, renamed or replaced.
    pub(crate) fn check_not_on_volume_path(&self, dir: &Inode, name: &[u8]) -> FsResult<()> {
        if !self.has_volumes()? || self.volume_of(dir)? != VolumeId::NONE {
            return Ok(());
        }
        let prefix = [self.prefix_of(dir.id)?.as_bytes(), name, b"/"].concat();
        if self.any_with_prefix(&path_key(&prefix)) { Err(FsError::Busy) } else { Ok(()) }
    }

    /// Refuses to give an inode a name in a directory of another volume. The exception is a tmpfile
    /// from outside of all volumes: its client may have created it before the volume existed.
    pub(crate) fn check_same_volume(&self, n: &Inode, dir: &Inode) -> FsResult<()> {
        let from = self.volume_of(n)?;
        let is_free = n.nlink == 0 && self.account(from)?.is_none();
        if is_free || from == self.volume_of(dir)? { Ok(()) } else { Err(FsError::CrossDevice) }
    }

    /// Checks that a name may take part in a rename between metadata shards: it must be neither
    /// inside a volume nor on the path to one.
    pub(crate) fn check_outside_volumes(&self, dir: &Inode, name: &[u8]) -> FsResult<()> {
        self.check_not_on_volume_path(dir, name)?;
        match self.volume_of(dir)? {
            VolumeId::NONE => Ok(()),
            _ => Err(FsError::CrossDevice),
        }
    }

    /// Returns the directory at a path, if this metadata shard has its inode. Doesn't ask S3.
    fn known_directory(&self, path: &str) -> FsResult<Option<LoadedInode>> {
        let mut at = InodeId::ROOT;
        for name in path.split('/') {
            let Some(next) = self.entry(at, name.as_bytes())? else { return Ok(None) };
            at = next;
        }
        Ok(self.find_inode(at)?.filter(|n| n.is_dir()))
    }

    /// Scans up to `limit` more hard links, from `from` on. Returns the path of a link that is
    /// inside `path` while its file is outside, or the reverse. `from` is `None` at the end.
    pub fn find_link_across_path(
        &self,
        path: &str,
        from: &mut Option<Vec<u8>>,
        limit: usize,
    ) -> FsResult<Option<String>> {
        let page = self.scan_prefix(&[HARD_LINK_TABLE], from.as_deref(), limit);
        *from = page.last().map(|(k, _)| after(k));
        let path_at = |k: &[u8], at| -> FsResult<String> {
            let names = self.path_of(InodeId(u64_at(k, at)?))?;
            Ok(String::from_utf8_lossy(&names.join(&b'/')).into_owned())
        };
        for (k, _) in &page {
            let (file, link) = (path_at(k, 1)?, path_at(k, 9)?);
            if is_within(&file, path) != is_within(&link, path) {
                return Ok(Some(link));
            }
        }
        Ok(None)
    }

    /// How much of each volume is used in this metadata shard.
    pub fn volume_uses(&self) -> FsResult<Vec<VolumeUsageInShard>> {
        let (is_volume_pass_running, mut uses) = (self.is_volume_pass_running()?, Vec::new());
        for volume in self.user_table()?.volumes {
            let Some(dir) = self.known_directory(&volume.path)? else { continue };
            let used = self.account(volume.id)?.unwrap_or_default().used;
            let counted =
                !is_volume_pass_running && dir.dir.as_ref().is_some_and(|d| d.incomplete == 0);
            uses.push(VolumeUsageInShard {
                id: volume.id,
                bytes: used.bytes,
                names: used.names,
                counted,
            });
        }
        Ok(uses)
    }
}

impl Ctx<'_> {
    /// Installs a newer user table. With `after`, the present table must have that version.
    pub(crate) fn set_user_table(
        &mut self,
        user_table: &UserTable,
        after: Option<u64>,
    ) -> FsResult<()> {
        let version = self.read().user_table_version()?;
        if after.is_some_and(|after| after != version) {
            return crate::nodes::map::refused(
                "the users and volumes have just changed: try again",
            );
        }
        if user_table.version > version {
            let before = self.read().user_table()?;
            let kept: BTreeSet<VolumeId> = user_table.volumes.iter().map(|v| v.id).collect();
            for gone in before.volumes.iter().filter(|v| !kept.contains(&v.id)) {
                self.bill(&before, gone.id, gone.owner, format!("/{}", gone.path))?;
            }
            self.kv.put(&[USER_TABLE], &codec::encode(user_table));
            self.sync_with_user_table()?;
        }
        Ok(())
    }

    /// Rewrites the volume paths and quota accounts to match the user table. If inodes may now have
    /// wrong volume ids, starts the background pass that corrects them.
    pub(crate) fn sync_with_user_table(&mut self) -> FsResult<()> {
        let user_table = self.read().user_table()?;
        self.kv.set_counter(Counter::UserTable, user_table.version);
        self.kv.set_counter(Counter::Volumes, user_table.volumes.len() as u64);
        let mut new = paths_of(&user_table);
        let mut changed = Vec::new();
        for (k, v) in self.read().scan_prefix(&[VOLUME_PATH_TABLE], None, usize::MAX) {
            if new.get(&k) == Some(&v) {
                new.remove(&k);
            } else {
                self.kv.delete(&k);
                self.accounts().close(VolumeId(u64_at(&v, 0)?));
                changed.push(k);
            }
        }
        for (k, v) in new {
            self.kv.put(&k, &v);
            changed.push(k);
        }
        let of_jobs = user_table.users.iter().map(|u| (VolumeId::of_jobs(u.id), u.job_limits));
        let all: Vec<(VolumeId, Limits)> =
            user_table.volumes.iter().map(|v| (v.id, v.limits)).chain(of_jobs).collect();
        for (volume, limits) in all {
            self.accounts().open(volume, limits);
        }
        for k in changed {
            let path = String::from_utf8_lossy(&k[1..]);
            let Some(mut dir) = self.read().known_directory(path.trim_end_matches('/'))? else {
                continue;
            };
            let is_listed = dir.dir.as_ref().is_some_and(Directory::is_complete);
            if is_listed && !self.read().has_entries(dir.id) {
                dir.volume = self.read().expected_volume_of(&dir)?;
                self.save(dir)?;
            } else {
                self.begin_volume_pass();
            }
        }
        Ok(())
    }

    /// Ends the write grants of these files. For a deleted file, data nodes are told once more to
    /// drop its data.
    pub(crate) fn end_grants(&mut self, files: &[InodeId]) -> FsResult<()> {
        for &inode in files {
            if self.read().has_deleted(inode)? {
                self.queue_primary_notice(PrimaryNotice::Drop {
                    inode,
                    alloc_limit: FILE_BYTES_MAX,
                })?;
            } else if self.read().inode(inode).is_ok() {
                self.fence_generation(inode)?;
            }
        }
        Ok(())
    }

    /// Starts the background pass that corrects the volume ids of all inodes. A running pass starts
    /// over.
    pub(crate) fn begin_volume_pass(&mut self) {
        self.kv.set_counter(Counter::StampFrom, 1);
    }

    /// Continues the background pass that corrects the inodes' volume ids, by up to `limit` inodes.
    pub(crate) fn update_volume_ids(&mut self, limit: u32) -> FsResult<()> {
        let from = self.read().counter(Counter::StampFrom)?;
        if from == 0 {
            return Ok(());
        }
        let limit = limit.clamp(1, 10_000) as usize;
        let page =
            self.read().scan_prefix(&[INODE_TABLE], Some(&key(INODE_TABLE, &[&be(from)])), limit);
        let mut next = 0;
        for (k, _) in &page {
            next = u64_at(k, 1)?;
            // A record that can't be read is skipped: `ebb fsck` reports it.
            let Ok(Some(mut n)) = self.read().find_inode(InodeId(next)) else { continue };
            if let Ok(volume) = self.read().expected_volume_of(&n)
                && volume != n.volume
            {
                n.volume = volume;
                self.save(n)?;
            }
        }
        self.kv.set_counter(Counter::StampFrom, if page.len() < limit { 0 } else { next + 1 });
        Ok(())
    }
}
