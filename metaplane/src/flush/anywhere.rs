//! Flushes of inodes that may be in another metadata shard.

use super::Flusher;
use super::order::Order;
use super::result::FlushResult;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply};
use ebb_metaplane_protocol::{Command, FsResult};

impl Flusher {
    /// Flushes those of the inodes that are in this metadata shard. An inode without an S3 key, or
    /// one that must still wait for its turn, is written to a temporary key. Counts the failures.
    pub(crate) async fn flush_in_shard_counting_failures(
        &self,
        inodes: Vec<InodeId>,
    ) -> FsResult<u64> {
        // No flush stores these bytes, and their batch may be waiting for the group to move (R253).
        let staged = self.voter.read_local_state(|r| r.named_staged_files(&inodes));
        if let Some(staged) = staged.ok().filter(|staged| !staged.is_empty()) {
            self.submit_server_command(Command::DiscardStaged(staged)).await?;
        }
        let here = inodes
            .iter()
            .copied()
            .filter(|inode| self.remote_shard_of_inode(*inode).is_none())
            .collect();
        let results = self.flush_inodes_and_key_occupants(here, Order::Pull).await;
        let has_failed = |result: &FlushResult| {
            matches!(result, FlushResult::Failed(..) | FlushResult::Refused(_))
        };
        let failed = results.iter().filter(|(_, result)| has_failed(result)).count();
        Ok(failed as u64 + self.spill_in_shard_counting_failures(inodes).await?)
    }

    /// Flushes inodes, whichever metadata shard has them. An inode without an S3 key is spilled:
    /// written to a temporary key. Returns the number of inodes that failed.
    pub(crate) async fn flush_in_all_shards_counting_failures(&self, inodes: Vec<InodeId>) -> u64 {
        self.sum_failures_over_all_shards(
            ShardCall::Flush(inodes.clone()),
            self.flush_in_shard_counting_failures(inodes),
        )
        .await
    }

    /// Uploads the given files to temporary S3 keys, in whichever metadata shard they are. Applies
    /// only to files that are normally not stored in the bucket, such as those below `.ebb/jobs`.
    /// Returns the number of files that failed.
    pub(crate) async fn spill_in_all_shards_counting_failures(&self, inodes: Vec<InodeId>) -> u64 {
        self.sum_failures_over_all_shards(
            ShardCall::Spill(inodes.clone()),
            self.spill_in_shard_counting_failures(inodes),
        )
        .await
    }

    async fn sum_failures_over_all_shards(
        &self,
        call: ShardCall,
        own: impl Future<Output = FsResult<u64>>,
    ) -> u64 {
        let (own, others) = futures::join!(own, self.call_other_shard_leaders(&call));
        let failed = |reply: ShardReply| reply.into_number().unwrap_or(1);
        own.unwrap_or(1) + others.map_or(1, |all| all.into_iter().map(failed).sum())
    }

    /// Asks another metadata shard to flush `inode`, so that its S3 object moves to the key of its
    /// new path.
    ///
    /// `inode` was renamed into that shard, but its object is still at the old key. A file in this
    /// shard now has the old path, and can't be uploaded until the key is free.
    pub(crate) async fn ask_shard_to_flush_renamed_inode(
        &self,
        shard: u8,
        inode: InodeId,
        via_temporary: bool,
    ) -> FlushResult {
        match self.call_shard_leader(shard, ShardCall::UnblockKey(inode, via_temporary)).await {
            Ok(ShardReply::Number(0)) => FlushResult::Done(0),
            _ => FlushResult::Skipped,
        }
    }

    /// Flushes a renamed inode, which moves its S3 object from the old key to the new one. Another
    /// metadata shard has asked for this, because it needs the old key. Returns the number of
    /// failures: 0 if the flush succeeded, otherwise 1.
    pub(crate) async fn flush_renamed_inode_counting_failures(
        &self,
        inode: InodeId,
        via_temporary: bool,
    ) -> u64 {
        let order = if via_temporary { Order::Spill } else { Order::Pull };
        let results = self.flush_batch(vec![inode], order).await;
        results.iter().filter(|(_, r)| !matches!(r, FlushResult::Done(_))).count() as u64
    }
}
