//! Answers clients' read-only queries, such as lookup, getattr and readdir, from the state machine.
//! These reads are linearizable.
//!
//! This module knows only what is already in the namespace. If a name might exist only in S3
//! ([`crate::LookupWithoutS3Result`]), the metadata server imports it from S3 before it runs the
//! query.

use crate::limits::PATH_COMPONENTS_MAX;
use crate::state::counters::StateCounter;
use crate::state::kv::KvRead;
use crate::{DirPage, NamespaceStateMachine, StateReader};
use ebb_dataplane_protocol::{InodeId, NodeState};
use ebb_metaplane_protocol::query::StatFs;
use ebb_metaplane_protocol::{FileKind, FsError, FsResult, Query, QueryReply};

impl NamespaceStateMachine {
    /// Answers a client's read-only query from the state in `kv`.
    pub fn answer_query(kv: &dyn KvRead, query: &Query) -> FsResult<QueryReply> {
        let r = StateReader(kv);
        match query {
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name } => {
                Ok(QueryReply::Attr(r.lookup_existing(*parent, name)?.attr()))
            }
            Query::Resolve { path } => {
                if path.len() > PATH_COMPONENTS_MAX {
                    return Err(FsError::NameTooLong);
                }
                let mut n = r.inode(InodeId::ROOT)?;
                for name in path {
                    n = r.lookup_existing(n.id, name)?;
                }
                Ok(QueryReply::Attr(n.attr()))
            }
            Query::GetAttr(inode) | Query::Version(inode) | Query::CompareWithS3(inode) => {
                Ok(QueryReply::Attr(r.inode(*inode)?.attr()))
            }
            Query::ReadDir { inode, after, limit } | Query::ReadNames { inode, after, limit } => {
                let DirPage { entries, is_last_page } = r.read_dir_page(*inode, after, *limit)?;
                Ok(QueryReply::Page { entries, end: is_last_page })
            }
            Query::Fetch(..) => Ok(QueryReply::Fetched(None)),
            Query::FetchPaths { .. } => Ok(QueryReply::FetchedPaths(None)),
            Query::Locked(..)
            | Query::AnnounceClose(_)
            | Query::Rights(_)
            | Query::BytesOnNodes(_)
            | Query::HiddenKeys(_)
            | Query::BucketUrl(())
            | Query::Handles { .. } => Err(FsError::Invalid("this query needs a session".into())),
            Query::IsWriteThrough(inode) => r
                .inode(*inode)
                .and_then(|_| r.is_write_through(*inode))
                .map(QueryReply::IsWriteThrough),
            Query::IsOpenForWriting(inode) => {
                r.inode(*inode)?;
                r.is_open_for_writing(*inode).map(QueryReply::IsOpenForWriting)
            }
            Query::Xattrs(inode) => Ok(QueryReply::Xattrs(r.xattrs_of_inode(*inode)?)),
            Query::ReadLink(inode) => r.symlink_target(*inode).map(QueryReply::Link),
            Query::Parent(inode) => {
                let parent = r.dir_inode(*inode)?.parent;
                Ok(QueryReply::Attr(r.inode(parent)?.attr()))
            }
            Query::Jobs => Ok(QueryReply::Jobs(r.jobs()?)),
            Query::Map { known_version, .. } => Ok(QueryReply::Map(r.map_update(*known_version)?)),
            Query::StatFs => {
                let map = r.map_without_pgs()?;
                // Nodes that are still `Joining` store no data, so their capacity doesn't count.
                let alive = map.nodes.iter().filter(|n| n.state != NodeState::Joining);
                let devices = alive.filter(|n| !map.is_memory_node(n.id));
                Ok(QueryReply::StatFs(StatFs {
                    used_inode_count: r.counter(StateCounter::Inodes)?,
                    used_bytes: r.counter(StateCounter::UsedBytes)?,
                    capacity_bytes: devices.map(|n| n.capacity_bytes).sum(),
                    // Only the data nodes know how many bytes are dirty. The metadata server fills
                    // this in from their heartbeats.
                    dirty_bytes: 0,
                    upload_progress_count: 0,
                }))
            }
        }
    }
}

impl StateReader<'_> {
    /// Returns the target of a symbolic link. Fails for any other inode.
    pub fn symlink_target(&self, link: InodeId) -> FsResult<Vec<u8>> {
        let link = self.inode(link)?;
        match link.kind {
            FileKind::Symlink => Ok(link.kind_specific_data.clone()),
            _ => Err(FsError::Invalid("not a symbolic link".into())),
        }
    }
}
