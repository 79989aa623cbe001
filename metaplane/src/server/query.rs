//! Answers clients' metadata reads. If the state machine lacks something (a name in a directory
//! that isn't completely listed, attributes that no HEAD has shown), S3 is asked first and the
//! result is committed. Then the reply is built from the state machine alone.

use crate::base::{UPLOAD_STEPS_COUNTER_NAME, fs_error};
use crate::service::Service;
use ebb_dataplane_protocol::token::Claims;
use ebb_dataplane_protocol::{InodeId, SessionId, UserId};
use ebb_metaplane_protocol::lease::Lease;
use ebb_metaplane_protocol::query::{KnownPart, LeasedPage, PAGE_ENTRIES_MAX};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult, Query, QueryReply};
use ebb_namespace::{DirPage, LookupState, Machine, Origin, Reader};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Maximum number of times that one metadata read asks S3 and tries again. Each round makes
/// progress, unless the bucket keeps changing.
const S3_ROUNDS_PER_QUERY_MAX: usize = 16;
/// Maximum number of pages of S3's listing that are read to fill one page of directory entries.
const S3_PAGES_PER_READDIR_MAX: usize = 1_000;

/// The session id for a read on behalf of no session. Such a read gets no leases.
const NO_SESSION: SessionId = SessionId(0);

fn bucket_keeps_changing() -> FsError {
    FsError::Again { retry_after_ms: 50, why: "the bucket keeps changing".into() }
}

/// Whether these are the attributes of a directory that another session may be changing (R49).
pub(super) fn is_delegated(r: Reader<'_>, session: SessionId, attr: &Attr) -> bool {
    attr.kind == FileKind::Directory && r.delegated_to_another(attr.inode, session) != Ok(None)
}

impl Service {
    pub(super) async fn query(
        self: &Arc<Self>,
        session: SessionId,
        query: Query,
    ) -> FsResult<QueryReply> {
        if let Some(reply) = self.answer_root_dir_query(session, &query).await {
            return reply;
        }
        match &query {
            Query::FetchName { parent, name }
                if let Some(opened) = self.fetch_name(session, *parent, name).await? =>
            {
                Ok(opened)
            }
            Query::Lookup { parent, name, prefetch: ahead @ 1.. }
                if let Some(page) =
                    self.look_up_with_prefetch(session, *parent, name, *ahead).await? =>
            {
                Ok(QueryReply::LeasedPage(page))
            }
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                match self.lookup_leased(session, *parent, name).await? {
                    (attr, Some(lease)) => Ok(QueryReply::Leased(attr, lease)),
                    (attr, None) => attr.map(QueryReply::Attr).ok_or(FsError::NotFound),
                }
            }
            Query::Resolve { path } => {
                self.resolve(session, InodeId::ROOT, path).await.map(QueryReply::Attr)
            }
            Query::Rights(None) => Err(FsError::Invalid("the cluster key allows all".into())),
            Query::Rights(Some(text)) => {
                let claims = Claims::of_text(text).map_err(|e| FsError::Denied(e.to_string()))?;
                // A linearizable read confirms the leadership first. A deposed leader may not know
                // that the token was revoked.
                self.voter.read(|_, _| ()).await.map_err(fs_error)?;
                let rights = self.authenticate_token(&claims, claims.principal(), None)?.rights;
                Ok(QueryReply::Rights(Arc::unwrap_or_clone(rights)))
            }
            Query::Version(inode) if self.is_in_delegation_of_another(session, *inode)? => {
                // The file is under another session's delegation, but isn't recalled: the version
                // in the state machine is enough for this query. The file is still compared with
                // S3, because another program may have replaced the object.
                Box::pin(self.objects.refresh_file(*inode, false)).await?;
                self.query_state(&query).await
            }
            Query::GetAttr(inode) | Query::Version(inode) => {
                Ok(match self.attr_leased(session, *inode).await? {
                    (attr, Some(lease)) => QueryReply::Leased(Some(attr), lease),
                    (attr, None) => QueryReply::Attr(attr),
                })
            }
            Query::CompareWithS3(inode) => {
                Box::pin(self.objects.compare_file_with_s3(*inode)).await?;
                Ok(QueryReply::Attr(self.attr(*inode).await?))
            }
            Query::Locked(inode, lock) => {
                // Waits for locks that are about to end (R74). An error is ignored, because the
                // read below returns it again.
                let _ = Box::pin(self.wait_until_unlocked(session, *inode, lock, false)).await;
                let read = self.voter.read(|_, r| match r.attr(*inode) {
                    // A file's locks move with the file to another metadata shard. So if the file
                    // has moved or is moving, the client gets that error, not "unlocked".
                    Err(e @ (FsError::Elsewhere { .. } | FsError::Again { .. })) => Err(e),
                    _ => r.conflicting_lock(session, *inode, lock),
                });
                Ok(QueryReply::Locked(read.await.map_err(fs_error)??))
            }
            Query::AnnounceClose(inode) => {
                let holder = self.voter.peek(|_, r| r.holder_of(session)).map_err(fs_error)??;
                let user = holder.map_or(UserId::OPERATOR, |holder| holder.user);
                self.lock_waits.record_close(user, session, *inode);
                Ok(QueryReply::Locked(None))
            }
            Query::Jobs => {
                let jobs = self.voter.read(|_, r| r.jobs_at(ebb_voter::raft::clock::now())).await;
                Ok(QueryReply::Jobs(jobs.map_err(fs_error)??))
            }
            Query::Handles { after, .. } => {
                let page = self.voter.read(|_, r| r.handles(session, *after)).await;
                Ok(QueryReply::Handles(page.map_err(fs_error)??))
            }
            Query::BytesOnNodes(inode) => Box::pin(self.query_cached_bytes(*inode)).await,
            Query::Fetch(inode, ahead) => self.fetch(session, *inode, None, ahead, None).await,
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit } => {
                let with_attrs = matches!(query, Query::ReadDir { .. });
                self.readdir_in_this_shard(session, *inode, after, *limit, with_attrs).await
            }
            Query::IsWriteThrough(inode) => {
                self.attr(*inode).await?;
                let is_set = self.query_state(&query).await? == QueryReply::IsWriteThrough(true);
                Ok(QueryReply::IsWriteThrough(is_set && self.is_write_through(*inode)))
            }
            Query::ReadLink(inode) | Query::Xattrs(inode) => {
                self.attr(*inode).await?;
                self.query_state(&query).await
            }
            Query::Parent(_) => match self.query_state(&query).await? {
                QueryReply::Attr(parent) => Ok(QueryReply::Attr(self.attr(parent.inode).await?)),
                other => Ok(other),
            },
            Query::Map { wake, .. } => {
                let reply = self.query_state(&query).await?;
                if *wake {
                    self.nodes.is_node_start_requested.store(true, Ordering::Release);
                }
                Ok(reply)
            }
            Query::StatFs => match self.query_state(&query).await? {
                QueryReply::StatFs(mut s) => {
                    let mut counts = self.voter.peek(|_, r| r.counts()).map_err(fs_error)??;
                    let others = Box::pin(self.add_counts_of_other_shards(&mut counts)).await?;
                    (s.inodes, s.used_bytes) = (counts.inodes, counts.used_bytes);
                    let counters = others.into_iter().flat_map(|shard| shard.counters);
                    let steps = counters
                        .filter(|(name, _)| name == UPLOAD_STEPS_COUNTER_NAME)
                        .map(|(_, steps)| steps);
                    s.upload_steps =
                        self.counts.upload_steps.load(Ordering::Relaxed) + steps.sum::<u64>();
                    s.dirty_bytes = self.nodes.liveness.dirty_bytes();
                    Ok(QueryReply::StatFs(s))
                }
                other => Ok(other),
            },
        }
    }

    /// Resolves `path`, component by component from the directory `from`, and returns the
    /// attributes of the inode at its end.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        session: SessionId,
        from: InodeId,
        path: &[Vec<u8>],
    ) -> FsResult<Attr> {
        if path.len() > ebb_namespace::limits::PATH_COMPONENTS_MAX {
            return Err(FsError::NameTooLong);
        }
        let mut attr = self.attr(from).await?;
        for name in path {
            attr = self.lookup(session, attr.inode, name).await?;
        }
        Ok(attr)
    }

    async fn query_state(&self, query: &Query) -> FsResult<QueryReply> {
        self.voter.read(|kv, _| Machine::query(kv, query)).await.map_err(fs_error)?
    }

    /// The attributes of an inode, and whether a HEAD is due before a client gets them.
    pub(super) fn attr_for_client(&self, r: Reader<'_>, inode: InodeId) -> FsResult<(Attr, bool)> {
        let (attr, lacks_some) = r.attr(inode)?;
        Ok((attr, lacks_some && !self.objects.is_listing_enough(r, inode)))
    }

    /// Returns the complete attributes of an inode. If S3 refuses the HEAD of the inode's object,
    /// returns the attributes from the listing.
    pub(super) async fn attr(self: &Arc<Self>, inode: InodeId) -> FsResult<Attr> {
        Ok(self.attr_leased(NO_SESSION, inode).await?.0)
    }

    fn is_in_delegation_of_another(&self, session: SessionId, inode: InodeId) -> FsResult<bool> {
        let covering =
            self.voter.peek(|_, r| r.covering_delegated_dir(inode, session)).map_err(fs_error)?;
        Ok(matches!(covering, Ok(Some(dir)) if dir != inode))
    }

    /// Like `attr`, with a lease if the session may cache the attributes.
    async fn attr_leased(
        self: &Arc<Self>,
        session: SessionId,
        inode: InodeId,
    ) -> FsResult<(Attr, Option<Lease>)> {
        match inode {
            _ if self.shard.has_only_part_of(inode) => {
                Ok((Box::pin(self.root_dir_attrs(session)).await?.0, None))
            }
            _ => self.attr_in_this_shard(session, inode).await,
        }
    }

    /// Like `attr_leased`, but doesn't ask other metadata shards. That differs only for the root
    /// directory, of which each shard has a part.
    pub(crate) async fn attr_in_this_shard(
        self: &Arc<Self>,
        session: SessionId,
        inode: InodeId,
    ) -> FsResult<(Attr, Option<Lease>)> {
        let mut asked = false;
        for _ in 0..S3_ROUNDS_PER_QUERY_MAX {
            let read = self.voter.read_for(session, |_, r| -> FsResult<_> {
                let (attr, due) = self.attr_for_client(r, inode)?;
                let covering = if session == NO_SESSION {
                    None
                } else {
                    r.covering_delegated_dir(inode, session)?
                };
                let is_top = covering == Some(inode) && !r.is_delegated_with_parent(inode)?;
                let lease = covering.map_or_else(|| self.lease(session, &[inode]), |_| None);
                Ok((attr, due, lease, covering.map(|dir| (dir, is_top))))
            });
            let (attr, due, lease, covering) = read.await.map_err(fs_error)??;
            match covering {
                Some((dir, false)) => {
                    Box::pin(self.recall_for_read(session, dir)).await?;
                    continue;
                }
                Some((dir, true)) if !std::mem::replace(&mut asked, true) => {
                    Box::pin(self.recall_for_stat(session, &[dir])).await?;
                    continue;
                }
                _ => {}
            }
            if due {
                match Box::pin(self.objects.fetch_attrs_and_prefetch(inode)).await? {
                    Some(_refused) => return Ok((attr, None)),
                    None => continue,
                }
            }
            if asked || attr.kind == FileKind::Directory {
                return Ok((attr, lease));
            }
            asked = true;
            if !Box::pin(self.objects.refresh_file(attr.inode, false)).await? {
                return Ok((attr, lease));
            }
        }
        Err(bucket_keeps_changing())
    }

    /// Grants a session a lease to cache these inodes. Must be called within the same read of the
    /// state that returns the inodes to the client.
    fn lease(&self, session: SessionId, inodes: &[InodeId]) -> Option<Lease> {
        (session != NO_SESSION).then(|| self.voter.leases().grant(session, inodes)).flatten()
    }

    /// Grants a lease on a page of a directory, but only if the session has few leases so far.
    pub(super) fn lease_page(
        &self,
        session: SessionId,
        inodes: impl Iterator<Item = InodeId>,
    ) -> Option<Lease> {
        if session == NO_SESSION || !self.voter.leases().has_few_leases(session) {
            return None;
        }
        self.lease(session, &inodes.collect::<Vec<_>>())
    }

    /// Looks up a name in a directory, and returns the complete attributes of its inode.
    async fn lookup(
        self: &Arc<Self>,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<Attr> {
        self.lookup_leased(session, parent, name).await?.0.ok_or(FsError::NotFound)
    }

    /// Looks up a name in a directory. Returns the complete attributes, or `None` if the name
    /// doesn't exist, and a lease if the session may cache that answer.
    async fn lookup_leased(
        self: &Arc<Self>,
        session: SessionId,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<(Option<Attr>, Option<Lease>)> {
        let mut asked = false;
        for _ in 0..S3_ROUNDS_PER_QUERY_MAX {
            let (state, held, is_changing, lease) = self
                .voter
                .read_for(session, |_, r| -> FsResult<_> {
                    let (mut state, held) = r.lookup_for(session, parent, name)?;
                    if let LookupState::Found { needs_attrs: due @ true, .. } = &mut state {
                        *due = !self.objects.is_listing_enough(r, parent);
                    }
                    let is_changing = match &state {
                        LookupState::Found { attr, .. } => is_delegated(r, session, attr),
                        _ => false,
                    };
                    let lease = match &state {
                        _ if held.is_some() || is_changing => None,
                        LookupState::Found { attr, .. } => {
                            self.lease(session, &[parent, attr.inode])
                        }
                        LookupState::Absent => self.lease(session, &[parent]),
                        LookupState::AskS3 { .. } => None,
                    };
                    Ok((state, held, is_changing, lease))
                })
                .await
                .map_err(fs_error)??;
            if held.is_some() {
                Box::pin(self.recall_for_read(session, parent)).await?;
                continue;
            }
            match state {
                LookupState::Found { attr, .. } if is_changing && !asked => {
                    asked = true;
                    Box::pin(self.recall_for_stat(session, &[attr.inode])).await?;
                }
                LookupState::Found { attr, needs_attrs: false } => {
                    if asked || attr.kind == FileKind::Directory {
                        return Ok((Some(attr), lease));
                    }
                    asked = true;
                    if !Box::pin(self.objects.refresh_file(attr.inode, false)).await? {
                        return Ok((Some(attr), lease));
                    }
                }
                LookupState::Found { attr, needs_attrs: true } => {
                    if Box::pin(self.objects.fetch_attrs_and_prefetch(attr.inode)).await?.is_some()
                    {
                        // S3 refused the HEAD. So `stat` shows the attributes from the listing, and
                        // only an open gets S3's error.
                        return Ok((Some(attr), None));
                    }
                }
                LookupState::Absent => {
                    if asked || !Box::pin(self.objects.refresh_names(parent, Some(name))).await? {
                        return Ok((None, lease));
                    }
                    asked = true;
                }
                LookupState::AskS3 { file_key, dir_key } => {
                    self.objects.list_in_background(parent);
                    if !Box::pin(self.objects.look_up(parent, name, &file_key, &dir_key)).await? {
                        return Ok((None, None));
                    }
                }
            }
        }
        Err(bucket_keeps_changing())
    }

    /// Looks a name up in S3 if the state machine doesn't know whether it exists. Called before a
    /// command that depends on the name.
    pub(crate) async fn ensure_name_known(
        self: &Arc<Self>,
        parent: InodeId,
        name: &[u8],
    ) -> FsResult<Option<InodeId>> {
        for _ in 0..S3_ROUNDS_PER_QUERY_MAX {
            // A possibly stale read is enough, because the command checks the name again. The only
            // answer that must not be missed is `AskS3`, and a directory never goes back from
            // listed to unlisted.
            let state = self.voter.peek(|_, r| r.lookup_state(parent, name)).map_err(fs_error)?;
            match state {
                Ok(LookupState::Found { attr, .. }) => return Ok(Some(attr.inode)),
                // An error is ignored here, because the operation's Raft command will meet and
                // report the same error.
                Ok(LookupState::Absent) | Err(_) => return Ok(None),
                Ok(LookupState::AskS3 { file_key, dir_key }) => {
                    self.objects.list_in_background(parent);
                    if !Box::pin(self.objects.look_up(parent, name, &file_key, &dir_key)).await? {
                        return Ok(None);
                    }
                }
            }
        }
        Err(bucket_keeps_changing())
    }

    /// A page of the names that this metadata shard has in a directory. `with_attrs`: fetches the
    /// attributes that S3's listing lacks.
    pub(crate) async fn readdir_in_this_shard(
        self: &Arc<Self>,
        session: SessionId,
        dir: InodeId,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> FsResult<QueryReply> {
        let limit = limit.clamp(1, PAGE_ENTRIES_MAX);
        if after.is_empty() {
            Box::pin(self.objects.refresh_names(dir, None)).await?;
        }
        // `passed` is the name up to which the page is complete: the rest of S3's listing can't add
        // a subdirectory at or before that name.
        let (mut passed, mut has_listed, mut refused) = (after.to_vec(), false, Vec::new());
        let mut has_recalled = false;
        for _ in 0..S3_PAGES_PER_READDIR_MAX {
            let is_checked_against_s3 = self.objects.is_recently_compared(dir);
            // The delegation is checked in the same read of the state as the page. Between two
            // reads, another session could get the delegation and add names that the page lacks.
            let (page, origin, held, changing, lease) = self
                .voter
                .read_for(session, |_, r| {
                    let held = r.delegated_to_another(dir, session)?;
                    let mut page = r.page(dir, after, limit)?;
                    if self.objects.is_listing_enough(r, dir) {
                        page.entries.iter_mut().for_each(|e| e.known = KnownPart::Attrs);
                    }
                    let mut changing = Vec::new();
                    for e in page.entries.iter_mut().filter(|e| is_delegated(r, session, &e.attr)) {
                        e.known = KnownPart::Kind;
                        changing.push(e.attr.inode);
                    }
                    let known = || page.entries.iter().filter(|e| e.known == KnownPart::Attrs);
                    let mut lease = None;
                    if held.is_none() && (page.entries.is_empty() || known().next().is_some()) {
                        let inodes = known().map(|e| e.attr.inode).chain([dir]);
                        lease = self.lease_page(session, inodes);
                    }
                    Ok((page, r.prefix_and_listing_state(dir)?, held, changing, lease))
                })
                .await
                .map_err(fs_error)??;
            if held.is_some() {
                Box::pin(self.recall_for_read(session, dir)).await?;
                continue;
            }
            if with_attrs && !changing.is_empty() && !std::mem::replace(&mut has_recalled, true) {
                Box::pin(self.recall_for_stat(session, &changing)).await?;
                continue;
            }
            refused.extend(changing);
            let DirPage { mut entries, mut end } = page;
            if let (prefix, Origin::Listing { continuation }) = &origin {
                let (known, may_be_directory) =
                    completely_listed_before(prefix, continuation, &passed);
                let sure = entries.iter().take_while(|e| e.name.as_slice() < known).count();
                if sure == 0 && may_be_directory && (has_listed || !end) {
                    // Asks S3 for this one directory. Otherwise no name would be certain until the
                    // listing has passed all names like `part-00001`, because a directory `part`
                    // may follow them.
                    Box::pin(self.objects.look_up_directory(dir, known)).await?;
                    passed = known.to_vec();
                    continue;
                }
                if sure == 0 {
                    Box::pin(self.objects.list_page(dir)).await?;
                    has_listed = true;
                    continue;
                }
                entries.truncate(sure);
                end = false;
            }
            let due = entries.iter().filter(|e| with_attrs && e.known != KnownPart::Attrs);
            let due: Vec<_> =
                due.map(|e| e.attr.inode).filter(|id| !refused.contains(id)).collect();
            if due.is_empty() {
                return Ok(match lease {
                    Some(lease) => {
                        self.objects.include_in_scans(dir, &entries);
                        QueryReply::LeasedPage(LeasedPage {
                            entries,
                            end,
                            lease,
                            is_checked_against_s3,
                        })
                    }
                    None => QueryReply::Page { entries, end },
                });
            }
            let failed = Box::pin(self.objects.fetch_readable_attrs(due)).await?;
            refused.extend(failed.into_iter().map(|(inode, _)| inode));
        }
        Err(bucket_keeps_changing())
    }
}

/// Returns the name before which a partly listed directory is complete, ignoring names up to
/// `passed`. The directory's `prefix` has been listed up to the S3 key `continuation`. Also returns
/// whether the returned name may be a subdirectory that isn't listed yet.
///
/// S3 lists keys in byte order, and a directory's key ends with `/`. So a directory `a` is listed
/// after a file `a-b`. An unlisted name that sorts before the last listed name can only be a prefix
/// of that name which is followed there by a byte below `/`.
fn completely_listed_before<'a>(
    prefix: &str,
    continuation: &'a str,
    passed: &[u8],
) -> (&'a [u8], bool) {
    let Some(last) = continuation.strip_prefix(prefix) else { return (b"", false) };
    let last = last.trim_end_matches('/').as_bytes();
    let prefix_len = (1..last.len()).find(|&i| last[i] < b'/' && &last[..i] > passed);
    (&last[..prefix_len.unwrap_or(last.len())], prefix_len.is_some())
}

#[cfg(test)]
mod tests {
    use super::completely_listed_before;

    /// Every name in a set of keys that is below the bound was listed by then.
    #[test]
    fn names_below_the_bound_are_all_listed() {
        let keys = ["p/a", "p/a-b", "p/a.txt", "p/a/x", "p/a0", "p/ab/y", "p/b b/z", "p/b/q"];
        let mut sorted: Vec<&str> = keys.to_vec();
        sorted.sort_unstable();
        let name = |key: &str| key["p/".len()..].split('/').next().unwrap_or_default().to_owned();
        for i in 0..sorted.len() {
            let bound = completely_listed_before("p/", sorted[i], b"").0.to_vec();
            let seen: Vec<String> = sorted[..=i].iter().map(|k| name(k)).collect();
            for key in &sorted[i + 1..] {
                let n = name(key);
                assert!(
                    n.as_bytes() >= bound.as_slice() || seen.contains(&n),
                    "{n} is below {bound:?} after {}",
                    sorted[i]
                );
            }
        }
        assert_eq!(completely_listed_before("p/", "", b"").0, b"");
        assert_eq!(completely_listed_before("p/", "p/a-1.x", b""), (&b"a"[..], true));
        assert_eq!(completely_listed_before("p/", "p/a-1.x", b"a"), (&b"a-1"[..], true));
        assert_eq!(completely_listed_before("p/", "p/a-1.x", b"a-1"), (&b"a-1.x"[..], false));
    }
}
