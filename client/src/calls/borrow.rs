//! Opens files without a handle in the metadata plane's log ([`crate::open::lent`]), and mostly
//! without a request (docs/PROTOCOL.md, R59).

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::known::contents::Content;
use crate::known::leased::{Loan, Opening};
use crate::lease::Borrowed;
use crate::open::ahead::read_ahead;
use crate::open::file::OpenedFile;
use crate::open::grant::GrantState;
use crate::open::inode::Hold;
use bytes::Bytes;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::{FsError, Query, QueryReply};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// After so many opens without a read, no bytes are read ahead: the kernel may have them.
const UNREAD_MAX: u32 = 4;

impl FileSystem {
    /// Opens a file without an entry in the log. `None`: the file needs a handle.
    pub(crate) async fn borrow_file(&self, inode: InodeId) -> Result<Option<OpenedFile>> {
        let cluster = &self.shared.cluster;
        let (session, epoch) = cluster.session.current();
        // The grant must have the body, and the open may find another object.
        cluster.queue().core.forget(inode);
        let unread = self.shared.unread_opens.fetch_add(1, Relaxed);
        let (ticket, ahead) = match cluster.leased.open(inode, cluster.config.compare_age_max) {
            Opening::Offered(borrowed) => return Ok(self.enter_lent(*borrowed)),
            Opening::Fetch(ticket, ahead) => (ticket, ahead),
            Opening::NoLease => return Ok(None),
        };
        let mut fetched = match cluster.query_as(session, Query::Fetch(inode, ahead)).await {
            Ok(QueryReply::Fetched(Some(fetched))) => *fetched,
            Ok(_) | Err(ClientError::Fs(FsError::SessionExpired)) => return Ok(None),
            Err(e) => return Err(e),
        };
        let borrowed = cluster.leased.store_fetched(ticket, &mut fetched);
        if !fetched.ahead.is_empty() && unread < UNREAD_MAX {
            fetched.ahead.splice(..0, borrowed.iter().map(|own| own.file.clone()));
            read_ahead(&self.shared, &fetched.ahead, epoch);
        }
        Ok(borrowed.and_then(|borrowed| self.enter_lent(borrowed)))
    }

    /// Looks a name up and opens its file, with one request. `None`: the cache has the name now, or
    /// can't have it.
    pub(crate) async fn borrow_name(
        &self,
        dir: InodeId,
        name: &[u8],
    ) -> Result<Option<OpenedFile>> {
        let cluster = &self.shared.cluster;
        let (session, _) = cluster.session.current();
        let query = Query::FetchName { parent: dir, name: name.to_vec() };
        let is_known = cluster.made_up_path(dir).is_some() || cluster.known(&query).is_some();
        if is_known {
            return Ok(None);
        }
        let asked = cluster.leased.asks();
        match cluster.query_as(session, query.clone()).await? {
            QueryReply::Fetched(Some(mut fetched)) => {
                let borrowed = cluster.leased.store_named(asked, (dir, name), &mut fetched);
                Ok(borrowed.and_then(|borrowed| self.enter_lent(borrowed)))
            }
            reply => cluster.leased.store(asked, &query, reply).map(|_| None),
        }
    }

    /// All bytes of a file, if the cache has them. An open file may have writes on top.
    pub(crate) fn cached_bytes(&self, inode: InodeId) -> Option<Bytes> {
        let (cluster, is_open) = (&self.shared.cluster, self.shared.inode(inode).is_some());
        let bytes =
            (!is_open).then(|| cluster.leased.whole(inode, cluster.config.compare_age_max))??;
        self.shared.unread_opens.store(0, Relaxed);
        Some(bytes)
    }

    /// Makes a local file for a loan. `None`: the loan was recalled, or there is a new leader.
    fn enter_lent(&self, Borrowed { file, lease, ticket }: Borrowed) -> Option<OpenedFile> {
        let (cluster, id) = (&self.shared.cluster, file.attr.inode);
        let (session, epoch) = cluster.session.current();
        let grant = GrantState::new(file.grant, epoch).ok().filter(|g| g.grant.session == session);
        let Some(grant) = grant else {
            cluster.leased.end_loan(id);
            return None;
        };
        let content = match grant.grant.whole_body() {
            Some(body) => {
                let content = Content::of_body(&file.attr, body);
                if cluster.config.keeps_small_files {
                    cluster.leased.contents.keep(&content);
                }
                Some(content)
            }
            None if cluster.config.keeps_small_files => cluster.leased.contents.of(&file.attr),
            None => cluster.leased.contents.take(&file.attr),
        };
        let inode = self.attach(&file.attr, file.attr.lineage);
        {
            let mut state = inode.state();
            state.see(&file.attr);
            state.content = content;
            if state.grant.as_ref().is_none_or(|old| grant.newer_than(old)) {
                state.grant = Some(Arc::new(grant));
            }
        }
        let loan = Loan { lease, ticket };
        let (handle, attr) =
            self.enter(self.shared.new_file(false), Arc::clone(&inode), Hold::Loan(loan));
        // First the file is entered, so that a recall finds it, then the loan is checked.
        if cluster.session.current().1 == epoch && cluster.leased.may_use(&loan, id) {
            return Some(OpenedFile { handle, attr, created: false });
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
