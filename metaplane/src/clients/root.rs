//! Presents the root directory as one directory, although its entries are spread over the metadata
//! shards by the hash of their names.

use super::lookups::Lookups;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::lease::CacheLease;
use ebb_metaplane_protocol::query::{DIR_PAGE_ENTRIES_MAX, DirEntry};
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{Attr, FsResult, Query, QueryReply};
use futures::future::join_all;

/// A page of directory entries, and whether it is the directory's last page.
type DirEntriesAndEof = (Vec<DirEntry>, bool);

/// Merges the metadata shards' pages of the root directory into one sorted page of at most `limit`
/// entries.
///
/// If a shard has further pages, its names after the last returned one are unknown. So the merged
/// page stops at the earliest name at which such a shard's page ends.
fn merge_pages(pages: Vec<DirEntriesAndEof>, limit: usize) -> DirEntriesAndEof {
    let bound = |(entries, end): &DirEntriesAndEof| match entries.last() {
        Some(last) if !end => Some(last.name.clone()),
        _ => None,
    };
    let reach = pages.iter().filter_map(bound).min();
    let mut end = reach.is_none();
    let mut all: Vec<DirEntry> = pages.into_iter().flat_map(|(entries, _)| entries).collect();
    all.retain(|e| reach.as_ref().is_none_or(|reach| e.name <= *reach));
    all.sort_by(|a, b| a.name.cmp(&b.name));
    if all.len() > limit {
        all.truncate(limit);
        end = false;
    }
    (all, end)
}

impl Lookups {
    /// Returns the root directory's attributes, merged from all metadata shards. Owner and
    /// permissions are those of the first shard. Also returns one lease from each shard, or no
    /// leases if any shard gave none.
    pub(super) async fn root_dir_attrs(
        &self,
        session: SessionId,
    ) -> FsResult<(Attr, Vec<CacheLease>)> {
        let asked = self.context.shard.other_shard_indexes().map(|shard| async move {
            let reply = self.context.call_shard_leader(shard, ShardCall::Root(session)).await?;
            let (attr, lease) = reply.into_root()?;
            FsResult::Ok((shard, attr, lease))
        });
        let own = self.getattr_in_this_shard(session, InodeId::ROOT);
        let (own, others) = futures::join!(own, join_all(asked));
        let (mut root, lease) = own?;
        let mut all = vec![(self.context.shard.index, root.clone(), lease)];
        for other in others {
            all.push(other?);
        }
        all.sort_by_key(|(shard, ..)| *shard);
        let leases =
            all.iter().map(|(.., lease)| *lease).collect::<Option<_>>().unwrap_or_default();
        let mut roots = all.into_iter().map(|(_, attr, _)| attr);
        if let Some(first) = roots.next() {
            root = first;
        }
        for other in roots {
            root.nlink += other.nlink.saturating_sub(2);
            root.mtime = root.mtime.max(other.mtime);
            root.ctime = root.ctime.max(other.ctime);
        }
        Ok((root, leases))
    }

    /// Returns a page of those entries of the root directory that are in this metadata shard.
    pub(crate) async fn read_local_part_of_root_dir(
        &self,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> FsResult<DirEntriesAndEof> {
        match self
            .readdir_in_this_shard(SessionId(0), InodeId::ROOT, after, limit, with_attrs)
            .await?
        {
            QueryReply::Page { entries, end } => Ok((entries, end)),
            _ => Ok((Vec::new(), true)),
        }
    }

    /// Returns a page of the root directory's entries, merged from all metadata shards.
    async fn read_root_dir(
        &self,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> FsResult<QueryReply> {
        let limit = limit.clamp(1, DIR_PAGE_ENTRIES_MAX);
        let asked = self.context.shard.other_shard_indexes().map(|shard| async move {
            let call = ShardCall::Names { after: after.to_vec(), limit, with_attrs };
            FsResult::Ok(self.context.call_shard_leader(shard, call).await?.into_names()?)
        });
        let own = self.read_local_part_of_root_dir(after, limit, with_attrs);
        let (own, others) = futures::join!(own, join_all(asked));
        let mut pages = vec![own?];
        for other in others {
            pages.push(other?);
        }
        let (entries, end) = merge_pages(pages, limit as usize);
        Ok(QueryReply::Page { entries, end })
    }

    /// Answers a readdir or a getattr of the root directory, which needs all metadata shards.
    /// Returns `None` for any other query, or if there is only one shard.
    pub(crate) async fn answer_root_dir_query(
        &self,
        session: SessionId,
        query: &Query,
    ) -> Option<FsResult<QueryReply>> {
        if !self.context.shard.has_other_shards() {
            return None;
        }
        match query {
            Query::ReadDir { inode: InodeId::ROOT, after, limit }
            | Query::ReadNames { inode: InodeId::ROOT, after, limit } => {
                let with_attrs = matches!(query, Query::ReadDir { .. });
                Some(Box::pin(self.read_root_dir(after, *limit, with_attrs)).await)
            }
            Query::GetAttr(InodeId::ROOT) => {
                Some(Box::pin(self.root_dir_attrs(session)).await.map(|(attr, leases)| {
                    match leases.is_empty() {
                        true => QueryReply::Attr(attr),
                        false => QueryReply::LeasedRoot(attr, leases),
                    }
                }))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::{ContentId, Generation, Lineage};
    use ebb_metaplane_protocol::{FileKind, UnixNanos};

    fn page(names: &[&str], end: bool) -> DirEntriesAndEof {
        let attr = Attr {
            inode: InodeId(2),
            kind: FileKind::File,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 1,
            size: 0,
            atime: UnixNanos(0),
            mtime: UnixNanos(0),
            ctime: UnixNanos(0),
            etag: Default::default(),
            is_dir_without_s3_marker: false,
            write_generation: Generation(0),
            content_id: ContentId(0),
            object_lineage: Lineage(0),
            is_dirty: false,
            has_xattrs: false,
            has_gaps: false,
            is_in_job_dir: false,
            volume: Default::default(),
        };
        let attr_completeness = ebb_metaplane_protocol::query::AttrCompleteness::Attrs;
        let entry = |n: &&str| DirEntry {
            name: n.as_bytes().to_vec(),
            attr: attr.clone(),
            attr_completeness,
        };
        (names.iter().map(entry).collect(), end)
    }

    #[test]
    fn a_page_reaches_as_far_as_every_shard_has_told() {
        let names = |(entries, end): DirEntriesAndEof| {
            let names = entries.into_iter().map(|e| String::from_utf8(e.name).expect("text"));
            (names.collect::<Vec<_>>().join(""), end)
        };
        let merged = |pages, limit| names(merge_pages(pages, limit));
        assert_eq!(
            merged(vec![page(&["a", "d"], true), page(&["b"], true)], 9),
            ("abd".into(), true)
        );
        // The second shard may also have a c.
        assert_eq!(
            merged(vec![page(&["a", "d"], true), page(&["b"], false)], 9),
            ("ab".into(), false)
        );
        assert_eq!(
            merged(vec![page(&["a", "d"], true), page(&["b"], true)], 2),
            ("ab".into(), false)
        );
        assert_eq!(merged(vec![page(&[], true), page(&[], true)], 2), (String::new(), true));
    }
}
