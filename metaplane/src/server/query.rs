//! Answers clients' metadata reads. [`crate::clients::lookups`] does those of names and attributes.

use crate::base::UPLOAD_PROGRESS_COUNTER_NAME;
use crate::peers::FORWARDED_ADMIN_CALL_TIMEOUT;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::token::Claims;
use ebb_dataplane_protocol::{InodeId, SessionId, UserId};
use ebb_metaplane_protocol::Request;
use ebb_metaplane_protocol::{FsError, FsResult, Query, QueryReply};
use ebb_namespace::NamespaceStateMachine;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl MetadataShardService {
    pub(super) async fn answer_query(
        self: &Arc<Self>,
        session: SessionId,
        query: Query,
    ) -> FsResult<QueryReply> {
        if let Some(reply) = self.clients.lookups.answer_root_dir_query(session, &query).await {
            return reply;
        }
        match &query {
            Query::FetchName { parent, name }
                if let Some(opened) =
                    self.look_up_and_open_with_lease(session, *parent, name).await? =>
            {
                Ok(opened)
            }
            Query::Lookup { parent, name, prefetch: ahead @ 1.. }
                if let Some(page) =
                    self.look_up_with_prefetch(session, *parent, name, *ahead).await? =>
            {
                page.entries.first().inspect(|own| self.bucket_manager.record_lookup(&own.attr));
                Ok(QueryReply::LeasedPage(page))
            }
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                match self.clients.lookups.lookup_with_cache_lease(session, *parent, name).await? {
                    (attr, Some(lease)) => Ok(QueryReply::Leased(attr, lease)),
                    (attr, None) => attr.map(QueryReply::Attr).ok_or(FsError::NotFound),
                }
            }
            Query::Resolve { path } => self
                .clients
                .lookups
                .resolve_path(session, InodeId::ROOT, path)
                .await
                .map(QueryReply::Attr),
            Query::Rights(None) => Err(FsError::Invalid("the cluster key allows all".into())),
            Query::Rights(Some(text)) => {
                let claims = Claims::parse(text).map_err(|e| FsError::Denied(e.to_string()))?;
                // A linearizable read confirms the leadership first. A deposed leader may not know
                // that the token was revoked.
                self.voter.read(|_| ()).await?;
                let rights = self
                    .users
                    .tokens
                    .authenticate_token(&claims, claims.token_identity_hash(), None)?
                    .rights;
                Ok(QueryReply::Rights(Arc::unwrap_or_clone(rights)))
            }
            Query::Version(inode) if self.is_parent_delegated_to_other(session, *inode)? => {
                // Another session holds the delegation of the file's directory. This query doesn't
                // need that session's queued changes, so the delegation isn't recalled. The file is
                // still revalidated against S3, because another writer may have replaced its
                // object.
                Box::pin(self.bucket_manager.revalidate_file_if_due(*inode, false)).await?;
                self.query_state_machine(&query).await
            }
            Query::GetAttr(inode) | Query::Version(inode) => {
                Ok(match self.clients.lookups.getattr_with_cache_lease(session, *inode).await? {
                    (attr, Some(lease)) => QueryReply::Leased(Some(attr), lease),
                    (attr, None) => QueryReply::Attr(attr),
                })
            }
            Query::CompareWithS3(inode) => {
                Box::pin(self.flusher.record_landed_upload(*inode)).await?;
                Box::pin(self.flusher.reconcile_file_with_dirty_attrs(*inode)).await?;
                if !Box::pin(self.bucket_manager.revalidate_file_now(*inode)).await? {
                    return Err(FsError::S3Unavailable("a HEAD of a changed object failed".into()));
                }
                self.clients.lookups.getattr(*inode).await.map(QueryReply::Attr)
            }
            Query::Locked(inode, lock) => {
                // A client sends `AnnounceClose` when it closes a file on which it has locks. If
                // the holder of a conflicting lock has just done so, wait briefly for the lock to
                // end (R74). An error of this wait is ignored, because the read below would fail
                // with the same error.
                let _ =
                    Box::pin(self.wait_for_conflicting_locks(session, *inode, lock, false)).await;
                let read = self.voter.read(|r| match r.attr_and_is_incomplete(*inode) {
                    // A file's locks move with the file to another metadata shard. So if the file
                    // has moved (`Elsewhere`) or is moving (`Again`), the client must get the
                    // error. This shard would wrongly report the file as unlocked.
                    Err(e @ (FsError::Elsewhere { .. } | FsError::Again { .. })) => Err(e),
                    _ => r.conflicting_lock(session, *inode, lock),
                });
                Ok(QueryReply::Locked(read.await??))
            }
            Query::AnnounceClose(inode) => {
                let holder = self.read_state(|r| r.session_token_info(session))?;
                let user = holder.map_or(UserId::OPERATOR, |holder| holder.user);
                self.clients.lock_waits.record_locked_file_close(user, session, *inode);
                Ok(QueryReply::Locked(None))
            }
            Query::Jobs => {
                let jobs = self.voter.read(|r| r.jobs_at(ebb_voter::raft::clock::now())).await;
                Ok(QueryReply::Jobs(jobs??))
            }
            Query::Handles { after, .. } => {
                let page = self.voter.read(|r| r.session_handles_page(session, *after)).await;
                Ok(QueryReply::Handles(page??))
            }
            Query::BytesOnNodes(inode) => Box::pin(self.query_cached_bytes(*inode)).await,
            Query::FetchPaths { dir, paths } => {
                Box::pin(self.open_paths_with_open_leases(session, *dir, paths, None)).await
            }
            Query::Fetch(inode, ahead) => {
                self.open_file_with_open_lease(session, *inode, None, ahead, None).await
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit } => {
                let with_attrs = matches!(query, Query::ReadDir { .. });
                self.clients
                    .lookups
                    .readdir_in_this_shard(session, *inode, after, *limit, with_attrs)
                    .await
            }
            Query::BucketUrl(()) => Ok(QueryReply::BucketUrl(self.config.bucket.url())),
            Query::HiddenKeys(dir) => Box::pin(self.query_hidden_keys(session, *dir)).await,
            Query::IsWriteThrough(inode) => {
                self.clients.lookups.getattr(*inode).await?;
                let is_set =
                    self.query_state_machine(&query).await? == QueryReply::IsWriteThrough(true);
                Ok(QueryReply::IsWriteThrough(is_set && self.is_write_through(*inode)))
            }
            Query::ReadLink(inode) | Query::Xattrs(inode) | Query::IsOpenForWriting(inode) => {
                self.clients.lookups.getattr(*inode).await?;
                self.query_state_machine(&query).await
            }
            Query::Parent(_) => match self.query_state_machine(&query).await? {
                QueryReply::Attr(parent) => {
                    self.clients.lookups.getattr(parent.inode).await.map(QueryReply::Attr)
                }
                other => Ok(other),
            },
            Query::Map { wake, .. } => {
                let reply = self.query_state_machine(&query).await?;
                if let QueryReply::Map(update) = &reply {
                    self.count_map_entries_sent(update.pgs.len());
                }
                if *wake {
                    self.nodes.is_node_start_requested.store(true, Ordering::Release);
                }
                Ok(reply)
            }
            Query::StatFs => match self.query_state_machine(&query).await? {
                QueryReply::StatFs(mut s) => {
                    let mut counts = self.read_state(|r| r.namespace_status())?;
                    let others = Box::pin(self.add_stats_of_other_shards(&mut counts)).await?;
                    (s.used_inode_count, s.used_bytes) =
                        (counts.inode_count, counts.total_file_bytes);
                    let counters = others.into_iter().flat_map(|shard| shard.counters);
                    let steps = counters
                        .filter(|(name, _)| name == UPLOAD_PROGRESS_COUNTER_NAME)
                        .map(|(_, steps)| steps);
                    s.upload_progress_count =
                        self.event_counters.upload_progress_count.load(Ordering::Relaxed)
                            + steps.sum::<u64>();
                    s.dirty_bytes = self.nodes.liveness.total_dirty_bytes_on_nodes();
                    Ok(QueryReply::StatFs(s))
                }
                other => Ok(other),
            },
        }
    }

    async fn query_hidden_keys(&self, session: SessionId, dir: InodeId) -> FsResult<QueryReply> {
        let mut hidden = self.bucket_manager.checked_hidden_keys(dir).await?;
        if dir == InodeId::ROOT && self.shard.is_first_shard() {
            let request = Request::Query { session, query: Query::HiddenKeys(dir) };
            for shard in self.shard.other_shard_indexes() {
                let asked = self.send_request_to_shard_leader(
                    shard,
                    &request,
                    FORWARDED_ADMIN_CALL_TIMEOUT,
                );
                if let QueryReply::HiddenKeys(theirs) = asked.await?.into_query()?? {
                    hidden.merge(theirs);
                }
            }
        }
        Ok(QueryReply::HiddenKeys(hidden))
    }

    /// Answers a query from the state machine alone.
    async fn query_state_machine(&self, query: &Query) -> FsResult<QueryReply> {
        self.voter.read(|r| NamespaceStateMachine::answer_query(r.0, query)).await?
    }

    fn is_parent_delegated_to_other(&self, session: SessionId, inode: InodeId) -> FsResult<bool> {
        let covering =
            self.voter.read_local_state(|r| r.delegated_dir_blocking_inode_id(inode, session))?;
        Ok(matches!(covering, Ok(Some(dir)) if dir != inode))
    }
}
