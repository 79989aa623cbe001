//! Creates files that get their names later ([`crate::open::unnamed`]).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::open::file::{FileHandle, OpenFlags, OpenedFile, Owner};
use crate::open::reserve::Need;
use crate::open::unnamed::{Place, State, Which};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::attr::{Attr, FileKind, SetAttr, Time, TimeChange, made_in};
use ebb_metaplane_protocol::object::NewObject;
use ebb_metaplane_protocol::op::{Naming, Opened, Replace};
use ebb_metaplane_protocol::shards::{of_inode, of_place};
use ebb_metaplane_protocol::xattr::copies_of;
use ebb_metaplane_protocol::{FsError, OpReply};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// With more files that are not reported yet, a new one is reported at once.
const UNPUBLISHED_MAX: usize = 256;
/// New names that no caller waits for are collected for this time. Then they share one write of the
/// metadata log, and don't delay the next files' data.
const GATHER: Duration = Duration::from_millis(10);
/// How often a new file follows its directory to another metadata shard.
const COPIES_MAX: usize = 8;

impl FileSystem {
    /// Attributes of a directory whose names are delegated to this client.
    pub fn own_directory(&self, dir: InodeId) -> Option<Attr> {
        self.shared.unnamed.state().held.get(&dir)?.attr.clone()
    }

    /// Adds a name to a delegated directory, if it surely doesn't exist there. Returns the
    /// directory's attributes. `None`: the name needs a request.
    pub(crate) fn claim(
        &self,
        unnamed: &mut State,
        parent: InodeId,
        name: &[u8],
        now: Time,
    ) -> Option<Option<Attr>> {
        let held = unnamed.held.get_mut(&parent).filter(|h| !h.recalled)?;
        let fits = name.len() <= held.name_bytes_max && is_name(name);
        // Under the lock of `unnamed`: if two calls create one name, the second one finds the name
        // taken, and the file in `files`.
        let free = fits && self.shared.cluster.names.claim(unnamed.epoch, parent, name);
        free.then(|| held.touch(now))
    }

    /// Creates a file that the metadata plane learns of with its first commit. `None`: the create
    /// needs a request.
    pub(crate) fn create_unnamed(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        owner: Owner,
        flags: OpenFlags,
    ) -> Option<Result<OpenedFile>> {
        let (_, epoch) = self.shared.cluster.session.current();
        let mut state = self.shared.unnamed.state();
        let unnamed = state.of(epoch)?;
        let need = self.shared.need(unnamed.held.get(&parent)?.attr.as_ref(), (parent, name));
        if !flags.write
            || unnamed.reserve.lacks(need)
            || crate::journal::call::begin_effect().is_err()
        {
            return None;
        }
        let now = crate::base::now();
        let directory = self.claim(unnamed, parent, name, now)?;
        let spare = unnamed.reserve.take(need)?;
        let (mode, gid) = owned_in(directory.as_ref(), mode, owner);
        let attr = Attr {
            mode,
            uid: owner.uid,
            gid,
            nlink: 1,
            atime: now,
            mtime: now,
            ..spare.attr.clone()
        };
        let inode = attr.inode;
        let spare = Opened { attr, parent: directory, ..spare };
        let opened = self.opened((OpReply::Opened(Box::new(spare)), epoch), flags);
        let opened = opened.map(|mut file| {
            if let Some(open) = self.shared.inode(inode) {
                {
                    let mut s = open.state();
                    s.place = Some(Place {
                        parent,
                        name: name.to_vec(),
                        how: Naming::Delegated,
                        object: None,
                    });
                    s.set = SetAttr { atime: Some(TimeChange::At(now)), ..SetAttr::default() };
                    s.note_write(now);
                    file.attr = s.effective();
                }
                unnamed.files.insert((parent, name.to_vec()), open);
            }
            // Under the lock: the file can't get its name before a successor would know of it.
            self.save_file(file)
        });
        drop(state);
        self.shared.fill_reserve(need);
        Some(opened)
    }

    /// Creates a file for [`Self::name_file`], and opens it for writing. Until it has its name, no
    /// other client can see it. If the handle is released before that, the file is removed. It may
    /// also get its name in a directory that is made as `name` later.
    pub async fn begin_file(&self, dir: &Attr, name: &[u8]) -> Result<OpenedFile> {
        let (_, epoch) = self.shared.cluster.session.current();
        let mut need = self.shared.need(Some(dir), (dir.inode, name));
        if dir.xattrs && copies_of(&self.xattrs(dir.inode).await?).is_some() {
            return self.reserve_one(need.in_pool()).await;
        }
        let spare = self.shared.unnamed.state().of(epoch).and_then(|unnamed| {
            need = unnamed.reserve.follow(need);
            unnamed.reserve.take(need)
        });
        self.shared.fill_reserve(need);
        let Some(spare) = spare else { return self.reserve_one(need).await };
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        self.opened((OpReply::Opened(Box::new(spare)), epoch), flags)
    }

    /// Gives a file of [`Self::begin_file`] its name, after everything written is durable. Other
    /// clients see the complete file at once, in the place of an existing one if `replace` allows
    /// it. Returns the file's attributes.
    ///
    /// With `wait`, the name is durable when this returns. Otherwise the name may follow a moment
    /// later, if only this client adds names to the directory. Other clients that look for it wait;
    /// if this client dies first, the file doesn't exist.
    pub async fn name_file(
        &self,
        handle: FileHandle,
        place: (InodeId, &[u8]),
        owner: (u32, Owner),
        how: (Replace, bool),
    ) -> Result<Attr> {
        self.name_as(handle, place, owner, how, None).await
    }

    /// The same, also for a PUT of S3.
    pub(crate) async fn name_as(
        &self,
        handle: FileHandle,
        place: (InodeId, &[u8]),
        owner: (u32, Owner),
        how: (Replace, bool),
        object: Option<&NewObject>,
    ) -> Result<Attr> {
        let mut named = self.publish(handle, place, owner, how, object).await;
        let shard = |file| of_inode(file, self.shared.cluster.meta.shards());
        let mut refused = self.inode_of(handle)?;
        // If the directory has moved to another metadata shard, a copy made there gets the name.
        for _ in 0..COPIES_MAX {
            let Err(ClientError::Fs(FsError::CrossDevice)) = named else { break };
            let copy = self.reserve_one(self.shared.need(None, place)).await?;
            let has_moved = shard(copy.attr.inode) != shard(refused);
            refused = copy.attr.inode;
            if has_moved {
                named = match Box::pin(self.copy_content(handle, copy.handle)).await {
                    Ok(_) => self.publish(copy.handle, place, owner, how, object).await,
                    Err(e) => Err(e),
                };
            }
            // `publish` has committed the copy, or returned the error.
            let _ = self.release(copy.handle).await;
            if !has_moved {
                break;
            }
        }
        named
    }

    async fn publish(
        &self,
        handle: FileHandle,
        (parent, name): (InodeId, &[u8]),
        (mode, owner): (u32, Owner),
        (replace, wait): (Replace, bool),
        object: Option<&NewObject>,
    ) -> Result<Attr> {
        let file = self.file_to_write(handle)?;
        let inode = &file.inode;
        inode.drain().await;
        file.peek_failure()?;
        let (_, epoch) = self.shared.cluster.session.current();
        let now = crate::base::now();
        let claimed = {
            let mut state = self.shared.unnamed.state();
            let few = state.files.len() < UNPUBLISHED_MAX;
            // A name that surely doesn't exist has no version.
            let free = !matches!(replace, Replace::Version(..)) && object.is_none();
            let shards = self.shared.cluster.meta.shards();
            let is_beside = of_inode(inode.id, shards) == of_place(parent, name, shards);
            let held = state.of(epoch).filter(|_| free && is_beside);
            let claimed = held.and_then(|u| self.claim(u, parent, name, now));
            if let Some(directory) = &claimed {
                let (mode, gid) = owned_in(directory.as_ref(), mode, owner);
                let place =
                    Place { parent, name: name.to_vec(), how: Naming::Delegated, object: None };
                inode.state().gets_name(place, (mode, Owner { gid, ..owner }), now);
                state.files.insert((parent, name.to_vec()), Arc::clone(inode));
            }
            claimed.map(|_| few)
        };
        if claimed == Some(true) && !wait {
            return Ok(inode.state().effective());
        }
        if claimed.is_none() {
            let _ = self.publish_pending(Which::Name(parent, name)).await;
            self.shared.cluster.names.adds(parent, name);
            let how = Naming::Added { replace, delegate: object.is_none() };
            let object = object.cloned().map(Box::new);
            let place = Place { parent, name: name.to_vec(), how, object };
            // Under the lock: else a commit in the background could get the refusal.
            let deadline = self.shared.cluster.deadline();
            let _one = crate::base::deadline::turn(&inode.committing, deadline).await?;
            inode.state().gets_name(place, (mode, owner), now);
            inode.commit_locked(deadline).await?;
        } else {
            inode.commit().await?;
        }
        inode.store_through().await?;
        Ok(inode.state().effective())
    }

    /// Like [`Self::release`], for a caller that doesn't wait for the result. If the file's name
    /// isn't reported yet, it is reported with others, at most 10 ms later.
    pub async fn release_later(&self, handle: FileHandle) -> Result<()> {
        if self.file(handle)?.inode.is_unnamed() {
            let at = {
                let (mut state, now) = (self.shared.unnamed.state(), Instant::now());
                let at = state.gathered_at.filter(|at| *at > now).unwrap_or(now + GATHER);
                *state.gathered_at.insert(at)
            };
            tokio::time::sleep_until(at.into()).await;
        }
        self.release(handle).await
    }

    pub(crate) async fn reserve_one(&self, need: Need) -> Result<OpenedFile> {
        let (reply, epoch) = self.shared.cluster.mutate(need.op(1), None).await?;
        let made = match reply {
            OpReply::Reserved(mut files) => files.pop(),
            _ => None,
        };
        let made = made.ok_or_else(|| ClientError::Metadata("no file in the reply".into()))?;
        self.shared.unnamed.state().reserve.made(need, &made);
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        self.opened((OpReply::Opened(Box::new(made)), epoch), flags)
    }

    /// Creates a file without a name, and opens it for writing (O_TMPFILE). The file is removed
    /// with its last handle, unless [`Self::link`] gives it a name.
    pub async fn create_nameless(
        &self,
        dir: InodeId,
        mode: u32,
        owner: Owner,
    ) -> Result<OpenedFile> {
        if let Some(file) = self.opened_earlier() {
            return Ok(file);
        }
        let need = self.shared.need(Some(&self.getattr(dir).await?), (dir, b""));
        let mut file = self.reserve_one(need).await?;
        let (mode, uid, gid) = (Some(mode), Some(owner.uid), Some(owner.gid));
        let set = SetAttr { mode, uid, gid, ..SetAttr::default() };
        match self.setattr(file.attr.inode, set).await {
            Ok(attr) => file.attr = attr,
            Err(e) => return self.release(file.handle).await.and(Err(e)),
        }
        Ok(self.save_file(file))
    }

    /// Reports files that the metadata plane doesn't know of yet. If that fails for a file, its own
    /// user gets the error.
    pub(crate) async fn publish_pending(&self, which: Which<'_>) -> Result<()> {
        self.shared.publish_pending(which).await
    }

    /// Makes all new names in a directory durable.
    pub async fn fsync_dir(&self, dir: InodeId) -> Result<()> {
        self.publish_pending(Which::In(dir)).await
    }

    /// Makes all new names durable.
    pub async fn sync_names(&self) -> Result<()> {
        self.publish_pending(Which::All).await
    }

    /// Number of files that only this client knows of.
    pub fn unnamed_files(&self) -> usize {
        self.shared.unnamed.len()
    }
}

/// Mode and group of a new file in a directory.
fn owned_in(directory: Option<&Attr>, mode: u32, owner: Owner) -> (u32, u32) {
    let own = (mode & 0o7777, owner.gid);
    directory.map_or(own, |dir| made_in((dir.mode, dir.gid), FileKind::File, own))
}

/// Whether this may be a name below the root (which is never delegated). S3 keys are UTF-8.
fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
        && !name.contains(&b'/')
        && !name.contains(&0)
        && std::str::from_utf8(name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_left_to_the_metadata_plane_to_refuse() {
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0b", b"\xff"] {
            assert!(!is_name(bad), "{bad:?}");
        }
        assert!(is_name("ä".as_bytes()) && is_name(b".ebb"));
    }
}
