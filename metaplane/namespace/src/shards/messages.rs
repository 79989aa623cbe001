//! The queue of [`ShardMessage`]s from one metadata shard to another. A message releases an S3 key,
//! closes a handle, or announces that an inode is deleted. Messages are resent until they are
//! acknowledged, and each is applied once.

use crate::StateReader;
use crate::shards::transfer::u128_at;
use crate::state::counters::StateCounter;
use crate::state::tables::*;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::shards::{ShardMessage, ShardMessageBody};

impl StateReader<'_> {
    /// Returns up to `limit` messages that wait for delivery to other metadata shards, oldest
    /// first.
    pub fn outgoing_shard_messages(&self, limit: usize) -> FsResult<Vec<ShardMessage>> {
        let all = self.scan_prefix(&[OUTGOING_SHARD_MESSAGE_TABLE], None, limit);
        all.iter().map(|(_, v)| decode_record(v, "message")).collect()
    }

    /// Returns the serial number of the last message queued for another metadata shard.
    pub fn last_shard_message_number(&self) -> FsResult<u64> {
        self.counter(StateCounter::NextMessage)
    }

    /// Returns the S3 keys that this metadata shard is asking other shards to delete, in messages
    /// that aren't delivered yet. Considers only messages with serial numbers up to
    /// `last_message_sequence`, and below the root only the old keys of inodes at or below `top`.
    pub fn pending_cross_shard_key_deletes(
        &self,
        last_message_sequence: u64,
        top: InodeId,
    ) -> FsResult<Vec<String>> {
        let mut keys = Vec::new();
        for message in self.outgoing_shard_messages(usize::MAX)? {
            if let ShardMessageBody::Released { key, inode, .. } = message.body
                && message.message_sequence <= last_message_sequence
                && (top == InodeId::ROOT || self.is_at_or_below(inode, top)?)
            {
                keys.push(key);
            }
        }
        Ok(keys)
    }

    /// Returns the transaction id of the rename that moved a file to another metadata shard, and
    /// left the file's object behind at `s3_key`. Returns 0 if there was no such rename.
    fn move_transaction_of_s3_key(&self, s3_key: &str) -> FsResult<u128> {
        match self.0.get(&key(INODE_BY_S3_KEY_TABLE, &[s3_key.as_bytes()])) {
            Some(v) if v.len() > 8 => u128_at(&v, 8),
            _ => Ok(0),
        }
    }
}

impl CommandContext<'_> {
    pub(crate) fn queue_message_to_shard(
        &mut self,
        destination_shard: u8,
        body: ShardMessageBody,
    ) -> FsResult<()> {
        let message_sequence = self.kv.increment_counter(StateCounter::NextMessage)?;
        let message = ShardMessage { message_sequence, destination_shard, body };
        self.kv.put_record(
            &key(OUTGOING_SHARD_MESSAGE_TABLE, &[&be_bytes(message_sequence)]),
            &message,
        );
        Ok(())
    }

    /// Applies messages from another metadata shard in order, and skips those applied before.
    pub(crate) fn apply_shard_messages(
        &mut self,
        from: u8,
        messages: &[ShardMessage],
    ) -> FsResult<()> {
        for message in messages {
            // Refuse all the messages if one concerns an inode that is moving to another shard,
            // because the local copy of that inode may be outdated. The sending shard retries after
            // the move.
            match &message.body {
                ShardMessageBody::Released { inode, .. } => {
                    self.reader().check_inode_not_moving_shards(*inode)?
                }
                ShardMessageBody::Closed(session, handle) => {
                    self.reader().check_handle_not_moving_shards(*session, *handle)?;
                }
                // The end of the move would store the redirect that this message is to delete.
                ShardMessageBody::Ended(inode) => {
                    self.reader().check_inode_not_moving_shards(*inode)?
                }
            }
        }
        let place = key(LAST_MESSAGE_FROM_SHARD_TABLE, &[&[from]]);
        let mut last = self.kv.get(&place).map_or(Ok(0), |v| u64_at(&v, 0))?;
        for message in messages {
            if message.message_sequence <= last {
                continue;
            }
            last = message.message_sequence;
            match &message.body {
                ShardMessageBody::Ended(inode) => {
                    self.kv.delete(&key(REDIRECT_SHARD_BY_INODE_TABLE, &[&be_bytes(inode.0)]))
                }
                ShardMessageBody::Closed(session, handle) => {
                    self.close_handle_in_owning_shard(*session, *handle)?
                }
                ShardMessageBody::Released { key: s3_key, inode, tx, keeps_object } => {
                    if self.reader().move_transaction_of_s3_key(s3_key)? != *tx {
                        continue;
                    }
                    let backing = self
                        .reader()
                        .find_inode(*inode)?
                        .and_then(|n| n.layout.backing_object.clone());
                    if backing.is_some_and(|b| b.key == *s3_key) {
                        continue;
                    }
                    if *keeps_object {
                        self.clear_s3_key_owner(s3_key, *inode)?;
                        self.forget_unreferenced_s3_object(s3_key)?;
                    } else {
                        self.release_s3_key_for_delete(s3_key, *inode)?;
                        self.record_old_key_of_inode(s3_key, *inode)?;
                    }
                }
            }
        }
        self.kv.put(&place, &be_bytes(last));
        Ok(())
    }

    /// Deletes outgoing messages that the other metadata shards have applied.
    pub(crate) fn delete_delivered_shard_messages(&mut self, numbers: &[u64]) {
        numbers
            .iter()
            .for_each(|n| self.kv.delete(&key(OUTGOING_SHARD_MESSAGE_TABLE, &[&be_bytes(*n)])));
    }
}
