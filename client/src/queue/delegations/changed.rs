//! Decides which reads may pass the queue, because no queued change affects them
//! (docs/change/PROTOCOL.md, R255).

use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::DelegatedChange;
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::query::DirEntry;
use ebb_metaplane_protocol::{Query, QueryReply};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What one batch changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangedItems {
    /// The inodes that it creates, changes, moves or removes.
    inodes: BTreeSet<InodeId>,
    /// The names that it adds or removes, by their directories.
    names: BTreeMap<InodeId, BTreeSet<EntryName>>,
}

impl ChangedItems {
    pub(crate) fn add(&mut self, change: &DelegatedChange) {
        if change.is_delegation_return() {
            return;
        }
        self.inodes.insert(change.inode);
        if let Some(name) = change.entry_name() {
            self.names.entry(change.dir).or_default().insert(name.to_vec());
        }
        if let Some(rename) = change.as_rename() {
            self.inodes.extend(rename.replaced.map(|(inode, _)| inode));
            self.names.entry(rename.new_dir).or_default().insert(rename.new_name.clone());
        }
    }

    /// Whether the batch only returns delegations.
    pub(crate) fn is_empty(&self) -> bool {
        self.inodes.is_empty()
    }

    /// Whether the batch changes the inode's attributes, content or entries.
    pub(crate) fn affects(&self, inode: InodeId) -> bool {
        self.inodes.contains(&inode) || self.names.contains_key(&inode)
    }

    fn affects_lookup(&self, dir: InodeId, name: &[u8]) -> bool {
        self.inodes.contains(&dir) || self.names.get(&dir).is_some_and(|all| all.contains(name))
    }
}

/// What all unanswered batches changed at one moment.
#[derive(Debug)]
pub(crate) struct QueueSnapshot(pub(crate) Vec<Arc<ChangedItems>>);

impl QueueSnapshot {
    fn affects(&self, inode: InodeId) -> bool {
        self.0.iter().any(|batch| batch.affects(inode))
    }

    fn affects_any(&self, entries: &[DirEntry]) -> bool {
        entries.iter().any(|entry| self.affects(entry.attr.inode))
    }

    /// Returns the query to send before the queue. `None`: the query must wait for it.
    pub(crate) fn passing_query(&self, query: &Query) -> Option<Query> {
        match query {
            Query::Lookup { parent, name, .. } | Query::FetchName { parent, name }
                if self.0.iter().any(|batch| batch.affects_lookup(*parent, name)) =>
            {
                None
            }
            // The next entries would count as a part of the directory's listing.
            Query::Lookup { parent, name, .. } if self.affects(*parent) => {
                Some(Query::Lookup { parent: *parent, name: name.clone(), prefetch: 0 })
            }
            Query::Lookup { .. } | Query::FetchName { .. } => Some(query.clone()),
            Query::GetAttr(inode)
            | Query::Version(inode)
            | Query::Parent(inode)
            | Query::ReadLink(inode)
            | Query::Xattrs(inode)
            | Query::CompareWithS3(inode)
            | Query::Fetch(inode, _)
            | Query::ReadDir { inode, .. }
            | Query::ReadNames { inode, .. } => (!self.affects(*inode)).then(|| query.clone()),
            _ => None,
        }
    }

    /// Checks the reply to a query that has passed the queue. Removes what was fetched ahead and is
    /// out of date. Returns `None` if the answer itself is out of date.
    pub(crate) fn current_reply(&self, query: &Query, mut reply: QueryReply) -> Option<QueryReply> {
        let is_outdated = match &mut reply {
            QueryReply::Attr(attr) | QueryReply::Leased(Some(attr), _) => self.affects(attr.inode),
            QueryReply::Page { entries, .. } => self.affects_any(entries),
            QueryReply::LeasedPage(page) if matches!(query, Query::Lookup { .. }) => {
                let outdated = page.entries.iter().position(|entry| self.affects(entry.attr.inode));
                if let Some(index) = outdated {
                    page.entries.truncate(index);
                    page.is_last_page = false;
                }
                outdated == Some(0)
            }
            QueryReply::LeasedPage(page) => self.affects_any(&page.entries),
            QueryReply::Fetched(Some(fetched)) => {
                fetched.prefetched_files.retain(|file| !self.affects(file.attr.inode));
                fetched
                    .prefetched_dirs
                    .retain(|(dir, entries)| !self.affects(*dir) && !self.affects_any(entries));
                self.affects(fetched.opened_file.attr.inode)
            }
            _ => false,
        };
        (!is_outdated).then_some(reply)
    }
}
