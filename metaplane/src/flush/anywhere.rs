//! Flushes of inodes that may be in another metadata shard.

use super::Flusher;
use super::flusher::Flushed;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply};

impl Flusher {
    /// Flushes those of the inodes that are in this metadata shard. Returns how many failed.
    pub(crate) async fn flush_in_this_shard(&self, inodes: Vec<InodeId>) -> FsResult<u64> {
        let here = inodes.iter().copied().filter(|inode| self.shard_of(*inode).is_none()).collect();
        let results = self.flush_with_blockers(here).await;
        let has_failed =
            |result: &Flushed| matches!(result, Flushed::Failed(_) | Flushed::Refused(_));
        let failed = results.iter().filter(|(_, result)| has_failed(result)).count();
        Ok(failed as u64 + self.spill_in_this_shard(inodes).await?)
    }

    /// Flushes inodes, whichever metadata shard has them. An inode without an S3 key is spilled:
    /// written to a temporary key. Returns the number of inodes that failed.
    pub(crate) async fn flush_anywhere(&self, inodes: Vec<InodeId>) -> u64 {
        self.store_anywhere(ShardCall::Flush(inodes.clone()), self.flush_in_this_shard(inodes))
            .await
    }

    /// Spills those of the inodes that have no S3 key (writes them to temporary keys), whichever
    /// metadata shard has them. Returns the number of inodes that failed.
    pub(crate) async fn spill_anywhere(&self, inodes: Vec<InodeId>) -> u64 {
        self.store_anywhere(ShardCall::Spill(inodes.clone()), self.spill_in_this_shard(inodes))
            .await
    }

    async fn store_anywhere(
        &self,
        call: ShardCall,
        own: impl Future<Output = FsResult<u64>>,
    ) -> u64 {
        let (own, others) = futures::join!(own, self.ask_others(&call));
        let failed = |reply| match reply {
            ShardReply::Number(failed) => failed,
            _ => 1,
        };
        own.unwrap_or(1) + others.map_or(1, |all| all.into_iter().map(failed).sum())
    }

    /// Asks another metadata shard to move an inode's object away from a key that this shard needs.
    pub(crate) async fn ask_to_free_key(
        &self,
        shard: u8,
        inode: InodeId,
        via_temporary: bool,
    ) -> Flushed {
        match self.ask_shard(shard, ShardCall::MakeWay(inode, via_temporary)).await {
            Ok(ShardReply::Number(0)) => Flushed::Done(0),
            _ => Flushed::Skipped,
        }
    }

    /// Executes another shard's [`Self::ask_to_free_key`]. Returns 0 if the object was moved.
    pub(crate) async fn free_key(&self, inode: InodeId, via_temporary: bool) -> u64 {
        let results = self.flush_batch(vec![inode], via_temporary).await;
        results.iter().filter(|(_, r)| !matches!(r, Flushed::Done(_))).count() as u64
    }
}
