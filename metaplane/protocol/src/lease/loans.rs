//! The client's list of files that it has open without a handle in the log (docs/PROTOCOL.md, R59),
//! and of returns to report to the leader.

use super::{RETURNED_MAX, Watch, shard_of};
use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;

/// Loans of a client, and returns that it has not reported yet.
#[derive(Debug, Default)]
pub struct Loans {
    /// For each file: the number of uses, and the highest number that it was lent under. If two
    /// metadata shards have lent a file, one of them gets it back only after its recall.
    files: HashMap<InodeId, (usize, u64)>,
    /// Never more than the leader has noted, and it lends no more while there are many.
    returned: Vec<(InodeId, u64)>,
    /// By metadata shard.
    settled: HashMap<u8, u64>,
}

impl Loans {
    /// Begins a use of a file, before the client asks for it; [`Self::end`] ends the use. So a file
    /// isn't returned while another reply that lends it is on its way.
    pub fn asks(&mut self, inode: InodeId) {
        self.files.entry(inode).or_default().0 += 1;
    }

    /// Notes the number of a loan. Must come before the check whether the loan may be used.
    pub fn lent(&mut self, inode: InodeId, number: u64) {
        let (_, latest) = self.files.entry(inode).or_default();
        *latest = number.max(*latest);
    }

    /// Ends a use: the file was not lent, may not be used, was closed, or has a handle in the log.
    pub fn end(&mut self, inode: InodeId) {
        let Some((count, number)) = self.files.get_mut(&inode) else { return };
        *count -= 1;
        if *count == 0 {
            let number = *number;
            self.files.remove(&inode);
            self.returned.push((inode, number));
        }
    }

    /// Takes recalls of the leader, with the numbers of the loans. Files that aren't in use are
    /// returned.
    pub fn wanted(&mut self, files: &[(InodeId, u64)]) {
        for &(inode, number) in files {
            match self.files.get_mut(&inode) {
                Some((_, latest)) => *latest = number.max(*latest),
                None => self.returned.push((inode, number)),
            }
        }
    }

    /// Notes that no loan of another epoch of this epoch's metadata shard is still in use.
    pub fn settled(&mut self, epoch: u64) {
        self.settled.insert(shard_of(epoch), epoch);
    }

    /// Whether this was noted before.
    pub fn is_settled(&self, epoch: u64) -> bool {
        self.settled.get(&shard_of(epoch)) == Some(&epoch)
    }

    /// Adds the returns to a call that is about to be sent to a metadata shard.
    pub fn add_returns(&mut self, shard: u8, watch: &mut Watch) {
        let own = self.returned.extract_if(.., |(_, number)| shard_of(*number) == shard);
        watch.returned = own.take(RETURNED_MAX).collect();
        watch.settled = self.settled.get(&shard).copied().unwrap_or(0);
    }

    /// Takes the returns back: the call got no reply.
    pub fn not_sent(&mut self, watch: &Watch) {
        self.returned.extend_from_slice(&watch.returned);
    }
}
