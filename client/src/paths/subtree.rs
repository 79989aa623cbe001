//! The calls that the leader carries out for a whole subtree: flush, warm, evict, and totals.

use crate::Result;
use crate::base::error::ClientError;
use crate::calls::fs::FileSystem;
use crate::paths::path::components;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::FlushReport;
use ebb_metaplane_protocol::mount_user::MountUser;
use ebb_metaplane_protocol::totals::{TotalsPage, TotalsQuery, TotalsRequest};
use ebb_metaplane_protocol::warm::WarmProgress;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, Request};
use ebb_rpc::MetaClient;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a flush. It is very long, because the leader itself ends a flush that stalls.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// Timeout of any other call whose reply comes when the work is done.
const WALK_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Timeout of a call for the progress of a warm. It outlasts a change of leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// A call for one subtree. [`AdminCall`] describes each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubtreeCall {
    /// Uploads what is dirty.
    Flush {
        /// Whether the reply waits for the bucket.
        wait: bool,
    },
    /// Sends the pending deletes out of order.
    SendDeletes,
    /// Begins to fetch the data into the data nodes.
    Warm,
    /// Asks how far that has come.
    WarmProgress,
    /// Drops the clean data from the data nodes.
    Evict,
    /// Asks for sizes.
    Totals(TotalsQuery),
}

type Route = dyn Fn(SubtreeCall) -> BoxFuture<'static, Result<AdminReply>> + Send + Sync;

/// A file or a directory with all below it, and the route by which calls reach its leader.
#[derive(Clone)]
pub struct Subtree {
    /// The path, for messages.
    pub path: String,
    /// Whether the caller has named only a directory above this and other volumes. Such a volume is
    /// skipped if the token doesn't allow a call there.
    pub is_implied: bool,
    route: Arc<Route>,
}

impl Subtree {
    /// A subtree whose calls go through `route`.
    pub fn new<F>(path: String, route: impl Fn(SubtreeCall) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<AdminReply>> + Send + 'static,
    {
        Self { path, is_implied: false, route: Arc::new(move |call| Box::pin(route(call))) }
    }

    /// The subtree of `inode`, whose calls go to the leader of `meta`. With a `user`, a warm and
    /// the totals leave out what that user may not read.
    pub fn at_leader(
        path: String,
        meta: &MetaClient,
        inode: InodeId,
        user: Option<MountUser>,
    ) -> Self {
        let meta = meta.clone();
        Self::new(path, move |call| send_to_leader(meta.clone(), inode, user.clone(), call))
    }

    /// Sends a call, and returns the leader's reply.
    pub async fn send(&self, call: SubtreeCall) -> Result<AdminReply> {
        (self.route)(call).await
    }

    /// Like [`Self::send`], but returns `None` if the subtree is skipped ([`Self::is_implied`]).
    pub async fn send_unless_skipped(&self, call: SubtreeCall) -> Result<Option<AdminReply>> {
        match self.send(call).await {
            Err(ClientError::Fs(FsError::Denied(_))) if self.is_implied => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Has each flush also store the symbolic link that has led to this subtree.
    fn with_link(self, link: Self) -> Self {
        Self::new(self.path.clone(), move |call| {
            let both = [self.clone(), link.clone()];
            async move {
                match call {
                    SubtreeCall::Flush { wait } => {
                        Ok(AdminReply::Flushed(flush_subtrees(&both, wait).await?.0))
                    }
                    call => both[0].send(call).await,
                }
            }
        })
    }

    /// Returns one page of totals.
    pub async fn totals(&self, query: TotalsQuery) -> Result<TotalsPage> {
        Ok(self.send(SubtreeCall::Totals(query)).await?.into_totals()?)
    }
}

async fn send_to_leader(
    meta: MetaClient,
    inode: InodeId,
    user: Option<MountUser>,
    call: SubtreeCall,
) -> Result<AdminReply> {
    let request = Request::Admin(match (call.clone(), user) {
        (SubtreeCall::Flush { wait }, _) => AdminCall::Flush { inode, wait },
        (SubtreeCall::SendDeletes, _) => AdminCall::SendDeletes(inode),
        (SubtreeCall::Evict, _) => AdminCall::Evict { inode },
        (SubtreeCall::Warm, None) => AdminCall::Warm { inode },
        (SubtreeCall::Warm, Some(user)) => AdminCall::WarmAs { inode, user },
        (SubtreeCall::WarmProgress, None) => AdminCall::WarmProgress { inode },
        (SubtreeCall::WarmProgress, Some(user)) => AdminCall::WarmProgressAs { inode, user },
        (SubtreeCall::Totals(query), user) => {
            AdminCall::Totals(TotalsRequest { inode, query, user })
        }
    });
    let response = match call {
        SubtreeCall::Flush { .. } => meta.call_long(&request, FLUSH_TIMEOUT).await,
        SubtreeCall::WarmProgress => meta.call_until_decided(&request, PROGRESS_TIMEOUT).await,
        _ => meta.call_long(&request, WALK_TIMEOUT).await,
    };
    Ok(response?.into_admin()??)
}

/// Uploads what is dirty in the subtrees. With `wait`, returns when the bucket has it, or fails.
/// Returns the sum of the reports, and the paths of the skipped subtrees.
pub async fn flush_subtrees(all: &[Subtree], wait: bool) -> Result<(FlushReport, Vec<String>)> {
    let (mut sum, mut skipped) = (FlushReport::default(), Vec::new());
    for subtree in all {
        match subtree.send_unless_skipped(SubtreeCall::Flush { wait }).await? {
            Some(reply) => sum.merge(reply.into_flushed()?),
            None => skipped.push(subtree.path.clone()),
        }
    }
    Ok((sum, skipped))
}

/// The data nodes' fetch of some subtrees. It goes on if this is dropped.
pub struct Warming {
    running: Vec<Subtree>,
    /// The sum over the runs that have ended.
    ended: WarmProgress,
}

impl Warming {
    /// Has the data nodes begin to fetch the subtrees. Starts nodes if there are none.
    pub async fn begin(subtrees: &[Subtree]) -> Result<Self> {
        let mut running = Vec::new();
        for subtree in subtrees {
            let begun = subtree.send_unless_skipped(SubtreeCall::Warm).await?;
            running.extend(begun.map(|_| subtree.clone()));
        }
        let ended = WarmProgress { is_listed: true, is_done: true, ..WarmProgress::default() };
        Ok(Self { running, ended })
    }

    /// Returns the progress of all subtrees together. Begins a run again if the leader doesn't know
    /// it, as after a change of leader. All is cached if it `is_done` without a `first_error`.
    pub async fn progress(&mut self) -> Result<WarmProgress> {
        let (mut others, mut at) = (Vec::new(), 0);
        while let Some(subtree) = self.running.get(at) {
            let progress = subtree.send(SubtreeCall::WarmProgress).await?.into_warming()?;
            if progress.is_none() {
                subtree.send(SubtreeCall::Warm).await?;
            }
            let progress = progress.unwrap_or_default();
            if progress.is_done {
                self.ended = std::mem::take(&mut self.ended).merged_with(progress);
                self.running.swap_remove(at);
            } else {
                others.push(progress);
                at += 1;
            }
        }
        Ok(others.into_iter().fold(self.ended.clone(), WarmProgress::merged_with))
    }
}

impl FileSystem {
    /// The subtree of `inode`, with this client's key or token.
    pub fn subtree(&self, path: String, inode: InodeId, user: Option<MountUser>) -> Subtree {
        Subtree::at_leader(path, &self.state.cluster.meta_client, inode, user)
    }

    /// Returns the subtree at `path`. A symbolic link stands for its target, if it has one. For a
    /// directory above a token's volumes, which the servers don't show, returns the volumes below
    /// it.
    pub async fn subtrees_at(&self, path: &[u8]) -> Result<Vec<Subtree>> {
        let own = self.resolve_in_target_of_parent(path).await?.inode;
        let target = match self.resolve_following_symlinks(path).await {
            Err(e) if e.is_outage() => return Err(e),
            target => target.map_or(own, |target| target.inode),
        };
        let mut pending = vec![(components(path)?, target)];
        let mut found = Vec::new();
        while let Some((names, inode)) = pending.pop() {
            if self.cluster().is_synthetic_ancestor(inode) {
                for entry in self.list(inode).await?.into_iter().rev() {
                    pending.push(([&names[..], &[entry.name]].concat(), entry.attr.inode));
                }
            } else {
                let path = format!("/{}", String::from_utf8_lossy(&names.join(&b'/')));
                let subtree = self.subtree(path.clone(), inode, None);
                found.push(match own == target {
                    true => subtree,
                    false => subtree.with_link(self.subtree(path, own, None)),
                });
            }
        }
        let is_implied = found.len() > 1;
        Ok(found.into_iter().map(|subtree| Subtree { is_implied, ..subtree }).collect())
    }
}
