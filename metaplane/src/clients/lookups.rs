//! Looks up names and attributes. If the state machine lacks something (a name in a directory that
//! isn't completely listed, attributes that no HEAD has shown), S3 is asked first and the result is
//! committed. Then the reply is built from the state machine alone.

use super::NO_SESSION;
use super::delegations::Delegations;
use crate::base::ShardContext;
use crate::bucket::BucketManager;
use crate::bucket::evict::PinOnRepeat;
use crate::prefetch::Prefetcher;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::CacheLease;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult};
use ebb_namespace::{LookupWithoutS3Result, StateReader};
use std::sync::Arc;

/// Maximum number of times that one metadata read starts over, after it has loaded missing
/// information from S3 or recalled a delegation. Each attempt makes progress, so the limit is
/// reached only if the bucket or the delegations keep changing.
const S3_FETCH_ATTEMPTS_PER_QUERY_MAX: usize = 16;

/// What the leader has found at a name, before it proposes a command that depends on the name.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoadedName {
    pub(crate) inode: Option<InodeId>,
    /// If the name doesn't exist: the number of commands that had been applied before the lookup.
    /// Otherwise 0.
    pub(crate) absent_at: u64,
}

pub(super) fn s3_fetch_retries_exhausted_error() -> FsError {
    FsError::Again { retry_after_ms: 50, why: "the bucket keeps changing".into() }
}

/// Whether `attr` belongs to a directory that is delegated to another session. That session may
/// have changes of the directory that the leader doesn't know yet (R49).
pub(crate) fn is_dir_delegated_to_other_session(
    r: StateReader<'_>,
    session: SessionId,
    attr: &Attr,
) -> bool {
    attr.kind == FileKind::Directory
        && r.delegation_holder_by_id_except(attr.inode, session) != Ok(None)
}

/// Reads names and attributes as a client must see them: with what S3 has, and with the changes
/// that the holders of delegations have queued.
pub(crate) struct Lookups {
    pub(super) context: Arc<ShardContext>,
    pub(super) bucket_manager: Arc<BucketManager>,
    pub(super) delegations: Arc<Delegations>,
    pub(super) prefetcher: Arc<Prefetcher>,
}

impl Lookups {
    /// Resolves `path`, component by component from the directory `from`, and returns the
    /// attributes of the inode at its end.
    pub(crate) async fn resolve_path(
        &self,
        session: SessionId,
        from: InodeId,
        path: &[Vec<u8>],
    ) -> FsResult<Attr> {
        if path.len() > ebb_namespace::limits::PATH_COMPONENTS_MAX {
            return Err(FsError::NameTooLong);
        }
        let mut attr = self.getattr(from).await?;
        for name in path {
            attr = self.lookup(session, attr.inode, name).await?;
        }
        Ok(attr)
    }

    /// Like [`Self::resolve_path`], for a path from the root without its first `/`.
    pub(crate) async fn attr_at_path(&self, path: &str) -> FsResult<Attr> {
        let names: Vec<_> = path.split('/').map(|name| name.as_bytes().to_vec()).collect();
        self.resolve_path(NO_SESSION, InodeId::ROOT, &names).await
    }

    /// Returns an inode's attributes, and whether they are incomplete. If so, the caller must fetch
    /// the rest with an S3 HEAD request before it replies to a client.
    pub(crate) fn getattr_from_state_machine(
        &self,
        r: StateReader<'_>,
        inode: InodeId,
    ) -> FsResult<(Attr, bool)> {
        let (attr, lacks_some) = r.attr_and_is_incomplete(inode)?;
        Ok((attr, lacks_some && !self.bucket_manager.can_stat_from_s3_listing(r, inode)))
    }

    /// Returns the attributes of an inode. Attributes that S3's listing doesn't provide are first
    /// fetched with a HEAD request. If S3 refuses the HEAD, returns only what the listing gave.
    pub(crate) async fn getattr(&self, inode: InodeId) -> FsResult<Attr> {
        Ok(self.getattr_with_cache_lease(NO_SESSION, inode).await?.0)
    }

    /// Returns the attributes of an inode, with a cache lease if the session may cache them.
    pub(crate) async fn getattr_with_cache_lease(
        &self,
        session: SessionId,
        inode: InodeId,
    ) -> FsResult<(Attr, Option<CacheLease>)> {
        match inode {
            _ if self.context.shard.is_dir_split_across_shards(inode) => {
                Ok((Box::pin(self.root_dir_attrs(session)).await?.0, None))
            }
            _ => self.getattr_in_this_shard(session, inode).await,
        }
    }

    /// Returns the attributes of an inode as this metadata shard has them, with a cache lease if
    /// the session may cache them. The root directory is split over all shards, so for the root the
    /// result describes only this shard's part.
    pub(crate) async fn getattr_in_this_shard(
        &self,
        session: SessionId,
        inode: InodeId,
    ) -> FsResult<(Attr, Option<CacheLease>)> {
        let mut asked = false;
        for _ in 0..S3_FETCH_ATTEMPTS_PER_QUERY_MAX {
            let read = self.context.voter.read(|r| -> FsResult<_> {
                let (attr, needs_s3_head) = self.getattr_from_state_machine(r, inode)?;
                let covering = if session == NO_SESSION {
                    None
                } else {
                    r.delegated_dir_blocking_inode_id(inode, session)?
                };
                let is_top =
                    covering == Some(inode) && !r.shares_delegation_holder_with_parent(inode)?;
                // Storing missing attributes would recall the lease at once.
                let may_lease = covering.is_none() && !needs_s3_head;
                let lease = may_lease.then(|| self.grant_cache_lease(session, &[inode])).flatten();
                Ok((attr, needs_s3_head, lease, covering.map(|dir| (dir, is_top))))
            });
            let (attr, needs_s3_head, lease, covering) = read.await??;
            match covering {
                Some((dir, false)) => {
                    Box::pin(self.delegations.recall_delegation_for_read(session, dir)).await?;
                    continue;
                }
                Some((dir, true)) if !std::mem::replace(&mut asked, true) => {
                    Box::pin(self.delegations.recall_delegations_for_stat(session, &[dir])).await?;
                    continue;
                }
                _ => {}
            }
            if needs_s3_head {
                match self.prefetcher.load_attrs(inode, false).await? {
                    Some(_refused) => return Ok((attr, None)),
                    None => continue,
                }
            }
            if asked || attr.kind == FileKind::Directory {
                return Ok((attr, lease));
            }
            asked = true;
            if !Box::pin(self.bucket_manager.revalidate_file_if_due(attr.inode, false)).await? {
                return Ok((attr, lease));
            }
        }
        Err(s3_fetch_retries_exhausted_error())
    }

    /// Grants a session a lease to cache these inodes. Call this inside the same
    /// `Voter::read` closure that reads the inodes for the reply, so that no
    /// change can come between the read and the lease.
    fn grant_cache_lease(&self, session: SessionId, inodes: &[InodeId]) -> Option<CacheLease> {
        (session != NO_SESSION)
            .then(|| self.context.voter.leases().grant(session, inodes))
            .flatten()
    }

    /// Grants a session a lease to cache the inodes of one page of a directory listing. The client
    /// can do without this lease, so none is granted if the session, or all sessions together,
    /// already hold many leases.
    pub(crate) fn grant_readdir_page_lease(
        &self,
        session: SessionId,
        inodes: impl Iterator<Item = InodeId>,
    ) -> Option<CacheLease> {
        if session == NO_SESSION
            || !self.context.voter.leases().has_room_for_prefetch_leases(session)
        {
            return None;
        }
        self.grant_cache_lease(session, &inodes.collect::<Vec<_>>())
    }

    /// Looks up a name in a directory, and returns the attributes of its inode. They are complete,
    /// unless S3 has refused the HEAD request.
    async fn lookup(&self, session: SessionId, parent: InodeId, name: &[u8]) -> FsResult<Attr> {
        self.lookup_with_cache_lease(session, parent, name).await?.0.ok_or(FsError::NotFound)
    }

    /// Looks up a name in a directory. Returns the attributes, or `None` if the name doesn't exist,
    /// and a lease if the session may cache that answer. The attributes are complete, unless S3 has
    /// refused the HEAD request.
    pub(crate) async fn lookup_with_cache_lease(
        &self,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<(Option<Attr>, Option<CacheLease>)> {
        let (mut asked, mut pin) = (false, PinOnRepeat::default());
        for _ in 0..S3_FETCH_ATTEMPTS_PER_QUERY_MAX {
            let (state, delegation_holder, is_delegated_dir, lease) = self
                .context
                .voter
                .read(|r| -> FsResult<_> {
                    let (mut state, delegation_holder) =
                        r.lookup_with_delegation_holder(session, parent, name)?;
                    if let LookupWithoutS3Result::Found { needs_attrs: due @ true, .. } = &mut state
                    {
                        *due = !self.bucket_manager.can_stat_from_s3_listing(r, parent);
                    }
                    let is_delegated_dir = match &state {
                        LookupWithoutS3Result::Found { attr, .. } => {
                            is_dir_delegated_to_other_session(r, session, attr)
                        }
                        _ => false,
                    };
                    let lease = match &state {
                        _ if delegation_holder.is_some() || is_delegated_dir => None,
                        // Storing the attributes would recall this lease, and the client could
                        // then not cache the reply.
                        LookupWithoutS3Result::Found { needs_attrs: true, .. } => None,
                        LookupWithoutS3Result::Found { attr, .. } => {
                            self.grant_cache_lease(session, &[parent, attr.inode])
                        }
                        LookupWithoutS3Result::Absent => self.grant_cache_lease(session, &[parent]),
                        LookupWithoutS3Result::AskS3 { .. } => None,
                    };
                    Ok((state, delegation_holder, is_delegated_dir, lease))
                })
                .await??;
            if delegation_holder.is_some() {
                Box::pin(self.delegations.recall_delegation_for_read(session, parent)).await?;
                continue;
            }
            if let LookupWithoutS3Result::Found { attr, .. } = &state {
                self.bucket_manager.record_lookup(attr);
            }
            match state {
                LookupWithoutS3Result::Found { attr, .. } if is_delegated_dir && !asked => {
                    asked = true;
                    Box::pin(self.delegations.recall_delegations_for_stat(session, &[attr.inode]))
                        .await?;
                }
                LookupWithoutS3Result::Found { attr, needs_attrs: false } => {
                    if asked || attr.kind == FileKind::Directory {
                        return Ok((Some(attr), lease));
                    }
                    asked = true;
                    if !Box::pin(self.bucket_manager.revalidate_file_if_due(attr.inode, false))
                        .await?
                    {
                        return Ok((Some(attr), lease));
                    }
                }
                LookupWithoutS3Result::Found { attr, needs_attrs: true } => {
                    pin.before_asking_s3(&self.bucket_manager, parent);
                    if self.prefetcher.load_attrs(attr.inode, false).await?.is_some() {
                        // S3 refused the HEAD. So `stat` shows the attributes from the listing, and
                        // only an open gets S3's error.
                        return Ok((Some(attr), None));
                    }
                }
                LookupWithoutS3Result::Absent => {
                    if asked
                        || !Box::pin(self.bucket_manager.revalidate_dir_if_due(parent, Some(name)))
                            .await?
                    {
                        return Ok((None, lease));
                    }
                    asked = true;
                }
                LookupWithoutS3Result::AskS3 { file_key, dir_key } => {
                    pin.before_asking_s3(&self.bucket_manager, parent);
                    if !Box::pin(self.look_up_in_s3(parent, name, &file_key, &dir_key)).await? {
                        return Ok((None, None));
                    }
                }
            }
        }
        Err(s3_fetch_retries_exhausted_error())
    }

    /// Looks up a name in S3, and lists its directory in the background if that is worth it.
    /// Returns `false` if the name doesn't exist. Otherwise the caller must read the state again.
    async fn look_up_in_s3(
        &self,
        parent: InodeId,
        name: &[u8],
        file_key: &str,
        dir_key: &str,
    ) -> FsResult<bool> {
        self.bucket_manager.list_in_background(parent);
        let may_exist =
            self.bucket_manager.look_up_name_in_s3(parent, name, file_key, dir_key).await?;
        if !may_exist {
            self.bucket_manager.list_in_background_if_small(parent);
        }
        Ok(may_exist)
    }

    /// Looks a name up in S3 if the state machine doesn't know whether it exists. Called before a
    /// command that depends on the name.
    pub(crate) async fn load_name_from_s3_if_unknown(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<LoadedName> {
        let mut pin = PinOnRepeat::default();
        for _ in 0..S3_FETCH_ATTEMPTS_PER_QUERY_MAX {
            // A possibly stale read is enough, because the state machine checks the name again when
            // it applies the operation (R201).
            let (state, sequence) = self.context.voter.read_local_state(|r| {
                (r.lookup_without_s3(parent, name), r.last_applied_command_sequence())
            })?;
            let absent = LoadedName { inode: None, absent_at: sequence? };
            match state {
                Ok(LookupWithoutS3Result::Found { attr, .. }) => {
                    return Ok(LoadedName { inode: Some(attr.inode), absent_at: 0 });
                }
                Ok(LookupWithoutS3Result::Absent) => return Ok(absent),
                // An error is ignored here, because the operation's Raft command will meet and
                // report the same error.
                Err(_) => return Ok(LoadedName::default()),
                Ok(LookupWithoutS3Result::AskS3 { file_key, dir_key }) => {
                    pin.before_asking_s3(&self.bucket_manager, parent);
                    if !Box::pin(self.look_up_in_s3(parent, name, &file_key, &dir_key)).await? {
                        return Ok(absent);
                    }
                }
            }
        }
        Err(s3_fetch_retries_exhausted_error())
    }
}
