//! Files that are open for reading without a handle in the metadata plane's log (docs/PROTOCOL.md,
//! R59). Only the leader's memory has a record of them, called a loan. A file that is still open
//! gets a real handle before the leader removes an unlinked file, and when a new leader is elected.

use crate::Result;
use crate::deadline::turn;
use crate::error::ClientError;
use crate::files::{OpenFile, OpenedFile};
use crate::fs::{FileSystem, Shared};
use crate::grant::GrantState;
use crate::inode::{Hold, OpenInode};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::lease::{Lease, Ticket, shard_of};
use ebb_metaplane_protocol::query::LentFile;
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

/// The lease of a loan to an earlier process. No leader has its epoch.
pub(crate) const INHERITED: Lease = Lease { epoch: u64::MAX, number: 0 };

/// A loan: a file that is open without a handle.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loan {
    /// Epoch of the session.
    pub(crate) epoch: u64,
    pub(crate) lease: Lease,
    /// The moment before the request for it.
    pub(crate) ticket: Ticket,
}

/// A use of a file that is being requested as a loan. It ends with this value, unless it is kept.
struct Use<'a> {
    shared: &'a Shared,
    inode: InodeId,
    is_kept: bool,
}

impl<'a> Use<'a> {
    fn begin(shared: &'a Shared, inode: InodeId) -> Self {
        shared.cluster.leased.loans().asks(inode);
        Self { shared, inode, is_kept: false }
    }
}

impl Drop for Use<'_> {
    fn drop(&mut self) {
        if !self.is_kept {
            self.shared.cluster.leased.loans().end(self.inode);
        }
    }
}

/// A handle or loan taken from the idle ones. It is released with this value, unless it is kept.
pub(crate) struct Taken<'a> {
    shared: &'a Arc<Shared>,
    inode: InodeId,
    hold: Option<Hold>,
}

impl<'a> Taken<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>, inode: InodeId, hold: Hold) -> Self {
        Self { shared, inode, hold: Some(hold) }
    }

    pub(crate) fn keep(mut self) -> Option<Hold> {
        self.hold.take()
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.take() {
            self.shared.let_go(self.inode, hold);
        }
    }
}

impl FileSystem {
    /// Opens a file without an entry in the log. `None`: the file needs a handle.
    pub(crate) async fn borrow_file(&self, inode: InodeId) -> Result<Option<OpenedFile>> {
        let cluster = &self.shared.cluster;
        let asked = Instant::now();
        let Some(ticket) = cluster.leased.ticket() else { return Ok(None) };
        let (session, epoch) = cluster.session.current();
        let mut used = Use::begin(&self.shared, inode);
        let lent = match cluster.query_as(session, Query::Lend(inode)).await {
            Ok(QueryReply::Lent(Some(lent))) => *lent,
            Ok(_) | Err(ClientError::Fs(FsError::SessionExpired)) => return Ok(None),
            Err(e) => return Err(e),
        };
        let LentFile { attr, grant, lease } = lent;
        let loan = Loan { epoch, lease, ticket };
        let grant = Arc::new(GrantState::new(grant, epoch)?);
        let inode = self.attach(&attr, attr.lineage);
        {
            let mut state = inode.state();
            state.see(&attr);
            state.compared = state.compared.max(Some(asked));
            if state.grant.as_ref().is_none_or(|old| grant.newer_than(old)) {
                state.grant = Some(grant);
            }
        }
        cluster.leased.store_attr(ticket, lease, &attr);
        cluster.leased.loans().lent(attr.inode, lease.number);
        used.is_kept = true;
        Ok(self.enter_lent(inode, loan))
    }

    /// Makes a local file for a loan. `None`: the loan was recalled, or there is a new leader.
    pub(crate) fn enter_lent(&self, inode: Arc<OpenInode>, loan: Loan) -> Option<OpenedFile> {
        let cluster = &self.shared.cluster;
        let id = inode.id;
        let (handle, attr) =
            self.enter(self.shared.new_file(false), Arc::clone(&inode), Hold::Loan(loan));
        // First the file is entered, so that a recall finds it, then the loan is checked.
        let same_session = cluster.session.current().1 == loan.epoch;
        if same_session && cluster.leased.may_use(&loan, id) {
            return Some(OpenedFile { handle, attr, created: false, parent: None });
        }
        let file = self.shared.files().remove(&handle.0);
        // The file may have a handle by now.
        if let Some(file) = file {
            self.shared.drop_hold(&file);
        }
        self.detach(&inode);
        None
    }
}

impl Shared {
    /// Releases the handle or loan of a local file.
    pub(crate) fn drop_hold(self: &Arc<Self>, file: &OpenFile) {
        let hold = file.inode.state().holds.remove(&file.id());
        if let Some(hold) = hold {
            self.let_go(file.inode.id, hold);
        }
    }

    /// Releases a handle or loan that is no longer used.
    pub(crate) fn let_go(self: &Arc<Self>, inode: InodeId, hold: Hold) {
        match hold {
            Hold::Handle(remote) => self.linger(remote),
            Hold::Loan(_) => self.cluster.leased.loans().end(inode),
        }
    }

    /// Local files whose loan matches `is_one`.
    fn lent(&self, is_one: impl Fn(InodeId, &Loan) -> bool) -> Vec<Arc<OpenFile>> {
        let has = |file: &&Arc<OpenFile>| match file.inode.state().holds.get(&file.id()) {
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
        for (inode, kept) in self.idle.drain(|inode, kept| match &kept.hold {
            Hold::Loan(loan) => is_one(inode, loan),
            Hold::Handle(_) => false,
        }) {
            self.let_go(inode, kept.hold);
        }
        let deadline = self.cluster.deadline();
        for file in self.lent(is_one) {
            file.inode.take_handle(file.id(), deadline).await?;
        }
        Ok(())
    }
}

impl OpenInode {
    /// Replaces all loans of this inode by handles.
    pub(crate) async fn take_handles(&self, deadline: ebb_rpc::awake::Instant) -> Result<()> {
        let lent: Vec<u64> = {
            let state = self.state();
            state.holds.iter().filter(|h| matches!(h.1, Hold::Loan(_))).map(|h| *h.0).collect()
        };
        for local in lent {
            self.take_handle(local, deadline).await?;
        }
        Ok(())
    }

    /// Replaces a local file's loan by a handle. A file that no longer exists becomes stale.
    async fn take_handle(&self, local: u64, deadline: ebb_rpc::awake::Instant) -> Result<()> {
        let _one = turn(&self.granting, deadline).await?;
        let is_lent = || matches!(self.state().holds.get(&local), Some(Hold::Loan(_)));
        if !is_lent() {
            return Ok(());
        }
        let opened =
            if self.state().stale { None } else { self.open_anew(false, deadline).await? };
        let ended = {
            let mut state = self.state();
            match (state.holds.get(&local), &opened) {
                (Some(Hold::Loan(_)), Some(remote)) => {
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
