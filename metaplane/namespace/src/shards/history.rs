//! What a metadata shard remembers about an inode that a rename has brought to it: the inode's
//! earlier shards, and the S3 object that one of them still manages.
//!
//! A file's S3 object stays at its old key until the file is uploaded under the new name. The
//! source shard stays responsible for the old key (R63), and deletes the object when a message
//! (`messages`) asks for that.

use crate::StateReader;
use crate::bucket::key_state::{ExpectedObject, S3KeyState};
use crate::state::tables::*;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::shards::{ShardMessageBody, shard_of_s3_key};
use rkyv::{Archive, Deserialize, Serialize};

/// A dummy inode id for restoring a namespace dump. A file can be in one metadata shard while
/// another shard manages its S3 key. The key's shard doesn't know the file's inode id, and records
/// this id instead.
pub(crate) const OTHER_SHARD_PLACEHOLDER_INODE: InodeId = InodeId(0);

/// The history of an inode that renames have moved between metadata shards. It lists the inode's
/// previous shards, and says whether one of them still manages the inode's S3 object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct InodeShardHistory {
    /// The metadata shards that stored this inode earlier. Each of them still redirects requests
    /// for the inode.
    pub(crate) former_owner_shards: Vec<u8>,
    /// The inode's S3 object, while that object is still at an old path that another metadata shard
    /// is responsible for.
    pub(crate) s3_object_in_other_shard: Option<S3ObjectInOtherShard>,
}

/// The S3 object of a file that was renamed to this metadata shard. The object is still at its old
/// key, and only the shard of the old path may change or delete it.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct S3ObjectInOtherShard {
    pub(super) s3_key: String,
    /// The id of the inode that this object belongs to, as recorded by the metadata shard of the
    /// file's old path.
    pub(super) inode_in_key_shard: InodeId,
    /// The transaction id of the rename that moved the file out of the metadata shard of its old
    /// path.
    pub(super) move_transaction_id: u128,
}

impl S3ObjectInOtherShard {
    fn into_s3_key_released_event(self, keeps_object: bool) -> ShardMessageBody {
        ShardMessageBody::Released {
            key: self.s3_key,
            inode: self.inode_in_key_shard,
            tx: self.move_transaction_id,
            keeps_object,
        }
    }
}

impl StateReader<'_> {
    pub(crate) fn shard_history_of_inode(
        &self,
        inode: InodeId,
    ) -> FsResult<Option<InodeShardHistory>> {
        self.get_record(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]), "provenance")
    }

    /// Returns the metadata shards that stored an inode before renames moved it to this shard.
    /// Clients may still have the file open for reading under a lease from those shards' leaders
    /// (R95).
    pub fn former_owner_shards_of_inode(&self, inode: InodeId) -> FsResult<Vec<u8>> {
        if !self.shard()?.has_other_shards() {
            return Ok(Vec::new());
        }
        Ok(self.shard_history_of_inode(inode)?.unwrap_or_default().former_owner_shards)
    }
}

impl CommandContext<'_> {
    /// Asks another metadata shard to delete the object at `s3_key`. Does nothing unless a rename
    /// has moved `inode` to this shard, and has left the inode's object behind at that key.
    pub(crate) fn request_delete_in_other_shard(
        &mut self,
        s3_key: &str,
        inode: InodeId,
    ) -> FsResult<()> {
        self.release_object_in_other_shard(s3_key, inode, false).map(drop)
    }

    /// Tells another metadata shard that the object at `s3_key` no longer belongs to `inode`. That
    /// shard deletes the object, unless `keeps_object` is set. Returns `false`, and does nothing,
    /// unless a rename has moved `inode` to this shard, and has left its object behind at that key.
    pub(crate) fn release_object_in_other_shard(
        &mut self,
        s3_key: &str,
        inode: InodeId,
        keeps_object: bool,
    ) -> FsResult<bool> {
        let shard = self.reader().shard()?;
        if !shard.has_other_shards() {
            return Ok(false);
        }
        let mut history = self.reader().shard_history_of_inode(inode)?.unwrap_or_default();
        let Some(object) = history.s3_object_in_other_shard.take_if(|o| o.s3_key == s3_key) else {
            return Ok(false);
        };
        self.kv.put_record(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]), &history);
        self.queue_message_to_shard(
            shard_of_s3_key(&object.s3_key, shard.shard_count),
            object.into_s3_key_released_event(keeps_object),
        )?;
        Ok(true)
    }

    /// Removes and returns the record which says that another metadata shard still manages an
    /// inode's S3 object. When a file has lost its dirty data, a new inode replaces the old one.
    /// The caller uses this function to carry the record over to the new inode.
    pub(crate) fn detach_other_shard_s3_object(
        &mut self,
        inode: InodeId,
    ) -> FsResult<Option<S3ObjectInOtherShard>> {
        let Some(mut history) = self.reader().shard_history_of_inode(inode)? else {
            return Ok(None);
        };
        let object = history.s3_object_in_other_shard.take();
        self.kv.put_record(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]), &history);
        Ok(object)
    }

    /// Records that another metadata shard still manages the S3 object of `inode`. If `inode`
    /// doesn't use the object, asks that shard to delete the object instead.
    ///
    /// `inode` replaces the inode of a file that has lost its dirty data. `object` was taken from
    /// the old inode with [`Self::detach_other_shard_s3_object`].
    pub(crate) fn attach_other_shard_s3_object(
        &mut self,
        inode: InodeId,
        object: S3ObjectInOtherShard,
    ) -> FsResult<()> {
        let n = self.reader().inode(inode)?;
        if n.layout.backing_object.as_ref().is_none_or(|b| b.key != object.s3_key) {
            let to = shard_of_s3_key(&object.s3_key, self.reader().shard()?.shard_count);
            return self.queue_message_to_shard(to, object.into_s3_key_released_event(false));
        }
        self.kv.delete(&key(INODE_BY_S3_KEY_TABLE, &[object.s3_key.as_bytes()]));
        let history = InodeShardHistory {
            former_owner_shards: Vec::new(),
            s3_object_in_other_shard: Some(object),
        };
        self.kv.put_record(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]), &history);
        Ok(())
    }

    /// Records that the object at `s3_key` belongs to `inode`, while a namespace dump is restored.
    ///
    /// If the file was renamed shortly before the dump, `s3_key` may be its former path, which
    /// another metadata shard may manage. The other shard then deletes the object once the file is
    /// uploaded under its current path.
    pub(crate) fn load_s3_object_from_dump(
        &mut self,
        s3_key: &str,
        inode: InodeId,
    ) -> FsResult<()> {
        let shard = self.reader().shard()?;
        if !shard.has_other_shards() || shard_of_s3_key(s3_key, shard.shard_count) == shard.index {
            self.set_s3_key_owner(s3_key, inode);
            return Ok(());
        }
        let s3_object_in_other_shard = Some(S3ObjectInOtherShard {
            s3_key: s3_key.to_owned(),
            inode_in_key_shard: OTHER_SHARD_PLACEHOLDER_INODE,
            move_transaction_id: 0,
        });
        let history =
            InodeShardHistory { former_owner_shards: Vec::new(), s3_object_in_other_shard };
        self.kv.put_record(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]), &history);
        Ok(())
    }

    /// Records, while a namespace dump is restored, that a file in another metadata shard still
    /// uses the object at `s3_key`. Does nothing if another shard is responsible for the key, or if
    /// the key already belongs to an inode.
    pub(crate) fn load_s3_object_of_remote_inode(
        &mut self,
        s3_key: &str,
        etag: &str,
    ) -> FsResult<()> {
        let shard = self.reader().shard()?;
        if shard_of_s3_key(s3_key, shard.shard_count) != shard.index
            || self.reader().inode_backed_by_s3_key(s3_key)?.is_some()
        {
            return Ok(());
        }
        let state = self.reader().stored_or_derived_s3_key_state(s3_key)?;
        self.set_s3_key_owner(s3_key, OTHER_SHARD_PLACEHOLDER_INODE);
        self.save_s3_key_state(
            s3_key,
            &S3KeyState { expected_s3_object: ExpectedObject::Etag(etag.to_owned()), ..state },
        )
    }

    /// Announces an inode's deletion to the metadata shards that stored the inode earlier, so that
    /// they stop redirecting requests for it.
    pub(crate) fn notify_former_shards_of_delete(&mut self, inode: InodeId) -> FsResult<()> {
        if !self.reader().shard()?.has_other_shards() {
            return Ok(());
        }
        let Some(history) = self.reader().shard_history_of_inode(inode)? else { return Ok(()) };
        self.kv.delete(&key(SHARD_HISTORY_BY_INODE_TABLE, &[&be_bytes(inode.0)]));
        history.former_owner_shards.iter().try_for_each(|shard| {
            self.queue_message_to_shard(*shard, ShardMessageBody::Ended(inode))
        })
    }
}
