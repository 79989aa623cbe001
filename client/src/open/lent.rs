//! Files that are open for reading without a handle in the metadata plane's log (docs/PROTOCOL.md,
//! R59). Only the leader's memory has a record of them, called a loan. A file that is still open
//! gets a real handle before the leader removes an unlinked file, and when a new leader is elected.

use crate::Result;
use crate::base::deadline::turn;
use crate::known::leased::{INHERITED, Loan};
use crate::open::file::OpenFile;
use crate::open::inode::{Hold, OpenInode};
use crate::open::shared::Shared;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::lease::shard_of;
use std::collections::HashSet;
use std::sync::Arc;

impl Shared {
    /// Releases the handle or loan of a local file.
    pub(crate) fn drop_hold(self: &Arc<Self>, file: &OpenFile) {
        let hold = file.inode.state().holds.remove(&file.id);
        if let Some(hold) = hold {
            self.let_go(file.inode.id, hold);
        }
    }

    /// Releases a handle or loan that is no longer used.
    pub(crate) fn let_go(self: &Arc<Self>, inode: InodeId, hold: Hold) {
        match hold {
            _ if hold.is_missing() => {}
            Hold::Handle(remote) => self.linger(remote),
            Hold::Loan(_) => self.cluster.leased.end_loan(inode),
        }
    }

    /// Local files whose loan matches `is_one`.
    fn lent(&self, is_one: impl Fn(InodeId, &Loan) -> bool) -> Vec<Arc<OpenFile>> {
        let has = |file: &&Arc<OpenFile>| match file.inode.state().holds.get(&file.id) {
            Some(Hold::Loan(loan)) => is_one(file.inode.id, loan),
            _ => false,
        };
        self.files().values().filter(has).cloned().collect()
    }

    /// Returns the loans of these files, and all of other epochs of this epoch's metadata shard.
    /// Files that are still open get a handle first.
    pub(crate) async fn return_loans(
        self: &Arc<Self>,
        wanted: &HashSet<InodeId>,
        epoch: u64,
    ) -> Result<()> {
        let is_old =
            |of: u64| of != epoch && shard_of(of) == shard_of(epoch) || of == INHERITED.epoch;
        let is_one =
            |inode: InodeId, loan: &Loan| is_old(loan.lease.epoch) || wanted.contains(&inode);
        let deadline = self.cluster.deadline();
        for file in self.lent(is_one) {
            file.inode.take_handle(file.id, deadline).await?;
        }
        Ok(())
    }
}

fn lacks_handle(hold: &Hold) -> bool {
    hold.handle().is_none() || hold.is_missing()
}

impl OpenInode {
    /// Gives each local file of this inode a handle, in the place of its loan.
    pub(crate) async fn take_handles(&self, deadline: ebb_rpc::awake::Instant) -> Result<()> {
        let lent: Vec<u64> = {
            let state = self.state();
            state.holds.iter().filter(|h| lacks_handle(h.1)).map(|h| *h.0).collect()
        };
        for local in lent {
            self.take_handle(local, deadline).await?;
        }
        Ok(())
    }

    /// Replaces a local file's loan by a handle. A file that no longer exists becomes stale.
    async fn take_handle(&self, local: u64, deadline: ebb_rpc::awake::Instant) -> Result<()> {
        // A write may wait long for its grant, and other clients wait for a missing handle.
        let is_missing = self.state().holds.get(&local).is_some_and(Hold::is_missing);
        let _one = if is_missing { None } else { Some(turn(&self.granting, deadline).await?) };
        let is_lent = || self.state().holds.get(&local).is_some_and(lacks_handle);
        if !is_lent() {
            return Ok(());
        }
        let opened =
            if self.state().stale { None } else { self.open_anew(false, deadline).await? };
        let ended = {
            let mut state = self.state();
            match (state.holds.get(&local), &opened) {
                (Some(hold), Some(remote)) if lacks_handle(hold) => {
                    state.holds.insert(local, Hold::Handle(*remote))
                }
                (Some(Hold::Loan(_)), None) => state.holds.remove(&local),
                // The local file was closed meanwhile.
                (_, Some(remote)) => Some(Hold::Handle(*remote)),
                (_, None) => None,
            }
        };
        if let Some(hold) = ended {
            self.shared.let_go(self.id, hold);
        }
        Ok(())
    }
}
