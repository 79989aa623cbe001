//! Makes the changes of a batch by requests, after its session has expired (docs/PROTOCOL.md,
//! R143). Other clients may have used the directories since. So no name is replaced, and no file
//! that has changed since is changed or removed.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::Shared;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{Body, InodeId};
use ebb_metaplane_protocol::attr::{SetAttr, TimeChange};
use ebb_metaplane_protocol::batch::{Act, Batch, Change, NewFile, Stat};
use ebb_metaplane_protocol::op::{Name, Replace};
use ebb_metaplane_protocol::query::PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Op, OpReply, Query, QueryReply, Time};
use std::collections::{BTreeSet, HashMap};

/// The inodes that were made or changed again, by the numbers that they have in the batches.
#[derive(Default)]
pub(crate) struct Replay(HashMap<InodeId, InodeId>);

impl Replay {
    /// Ends at the first error. `in_doubt`: the batch may have been applied.
    #[boxed]
    pub(crate) async fn run(
        &mut self,
        cluster: &Shared,
        batch: &Batch,
        in_doubt: bool,
        in_jobs: &BTreeSet<InodeId>,
    ) -> Result<()> {
        if in_doubt && self.0.is_empty() && was_applied(cluster, batch).await? {
            return Ok(());
        }
        for change in &batch.changes {
            match self.change(cluster, change).await {
                // The job has ended (R87).
                Err(e) if is_gone(&e) && in_jobs.contains(&change.dir) => {}
                result => result?,
            }
        }
        Ok(())
    }

    async fn change(&mut self, cluster: &Shared, change: &Change) -> Result<()> {
        let [parent, inode] = [change.dir, change.inode].map(|i| *self.0.get(&i).unwrap_or(&i));
        let is_own = |attr: &Attr, at: Time| {
            let is_known = attr.kind == FileKind::Directory || self.0.contains_key(&change.inode);
            attr.inode == inode && (is_known || attr.ctime <= at)
        };
        let put = |name, &Stat { mode, uid, gid, .. }: &Stat, body, replace| Op::Put {
            file: NewFile { parent, name, mode, uid, gid, body },
            replace,
        };
        let body = change.body().cloned().unwrap_or_default();
        let (op, stat) = match &change.act {
            Act::Make { name, kind, stat, .. } => {
                let (name, &Stat { mode, uid, gid, .. }) = (name.clone(), stat);
                let op = match kind {
                    FileKind::Directory => Op::Mkdir { parent, name, mode, uid, gid },
                    FileKind::Symlink => Op::Symlink { parent, name, target: body.0, uid, gid },
                    _ => put(name, stat, body, Replace::Nothing),
                };
                (Some(op), stat)
            }
            Act::Set { stat, .. } => {
                let found = find(cluster, Query::GetAttr(inode)).await?;
                match found.filter(|attr| is_own(attr, stat.ctime)) {
                    None if body == Body::default() => return Ok(()),
                    None => return Err(FsError::Stale.into()),
                    Some(attr) if body == Body::default() || attr.size > 0 => (None, stat),
                    Some(empty) => {
                        let name = name_of(cluster, parent, inode).await?;
                        (Some(put(name, stat, body, Replace::Version(inode, empty.ctime))), stat)
                    }
                }
            }
            Act::Remove { name, at, .. } => {
                let name = name.clone();
                let found = find(cluster, Query::Lookup { parent, name: name.clone() }).await?;
                let op = match found.filter(|attr| is_own(attr, *at)).map(|attr| attr.kind) {
                    Some(FileKind::Directory) => Op::Rmdir { parent, name },
                    Some(_) => Op::Unlink { parent, name },
                    None => return Ok(()),
                };
                self.0.insert(change.inode, inode);
                return match cluster.mutate(op, None).await {
                    Err(ClientError::Fs(FsError::NotEmpty)) => Ok(()),
                    result => result.map(drop),
                };
            }
            Act::Return => return Ok(()),
        };
        let mut inode = inode;
        if let Some(op) = op
            && let (OpReply::Attr(made) | OpReply::Through(made), _) =
                cluster.mutate(op, None).await?
        {
            inode = made.inode;
        }
        self.0.insert(change.inode, inode);
        let [mode, uid, gid] = [stat.mode, stat.uid, stat.gid].map(Some);
        let [atime, mtime] = [stat.atime, stat.mtime].map(|at| Some(TimeChange::At(at)));
        let set = SetAttr { mode, uid, gid, size: None, atime, mtime };
        cluster.mutate(Op::SetAttr { inode, set }, None).await.map(drop)
    }
}

fn is_gone(error: &ClientError) -> bool {
    matches!(error, ClientError::Fs(FsError::NotFound | FsError::Stale))
}

async fn find(cluster: &Shared, query: Query) -> Result<Option<Attr>> {
    match cluster.query(query).await {
        Ok(QueryReply::Attr(attr)) => Ok(Some(attr)),
        Err(e) if !is_gone(&e) => Err(e),
        _ => Ok(None),
    }
}

/// Whether the log has a batch. `false` also if its changes can be made twice. Fails if another
/// client may have removed all that it made: those files must not come back (I7).
async fn was_applied(cluster: &Shared, batch: &Batch) -> Result<bool> {
    // The last change has left its time, unless another client has come since.
    for Change { dir, inode, act } in batch.changes.iter().rev() {
        let (changed, at) = match act {
            Act::Make { at, .. } | Act::Remove { at, .. } => (dir, at),
            Act::Set { stat, body, .. } if *body != Some(Body::default()) => (inode, &stat.ctime),
            Act::Set { .. } | Act::Return => continue,
        };
        if find(cluster, Query::GetAttr(*changed)).await?.is_some_and(|attr| attr.ctime == *at) {
            return Ok(true);
        }
        break;
    }
    let mut is_known = true;
    for Change { dir, inode, act } in &batch.changes {
        let Act::Make { at, .. } = act else { continue };
        if find(cluster, Query::GetAttr(*inode)).await?.is_some() {
            return Ok(true);
        }
        match find(cluster, Query::GetAttr(*dir)).await? {
            Some(dir) if dir.ctime < *at => return Ok(false),
            dir => is_known &= dir.is_none(),
        }
    }
    if is_known { Ok(false) } else { Err(FsError::SessionExpired.into()) }
}

async fn name_of(cluster: &Shared, dir: InodeId, file: InodeId) -> Result<Name> {
    let mut after = Name::new();
    loop {
        let query = Query::ReadNames { inode: dir, after, limit: PAGE_ENTRIES_MAX };
        let QueryReply::Page { entries, .. } = cluster.query(query).await? else { break };
        match entries.iter().find(|entry| entry.attr.inode == file).or(entries.last()) {
            Some(entry) if entry.attr.inode == file => return Ok(entry.name.clone()),
            Some(last) => after = last.name.clone(),
            None => break,
        }
    }
    Err(FsError::NotFound.into())
}
