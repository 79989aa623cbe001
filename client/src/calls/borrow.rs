//! Opens files without a handle in the metadata plane's log ([`crate::open::lent`]).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::known::leased::Loan;
use crate::open::file::OpenedFile;
use crate::open::grant::GrantState;
use crate::open::inode::{Hold, OpenInode};
use crate::open::shared::Shared;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::query::LentFile;
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use std::sync::Arc;
use std::time::Instant;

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
