//! The back end of the web page's file browser. It lists a directory page by page, and says whether
//! each file is dirty, cached or only in S3.
//!
//! It also runs three operations on a directory tree: flush dirty data to S3, prefetch data into
//! the cache ("warm"), and evict clean data from the cache.

use super::{ClusterWatcher, LEADER_CALL_TIMEOUT, query_meta_leader};
use crate::files::commands::file_attrs_json;
use crate::files::flush::{flush_subtrees, send_admin_call_per_subtree};
use ebb_cli::exit::CliError;
use ebb_cli::output::{self, format_count};
use ebb_client::path::components;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::user_table::is_path_within;
use ebb_metaplane_protocol::{AdminCall, Attr, FileKind, FsError, Query};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use std::time::Duration;

/// Maximum number of directory entries that the file browser gets in one page.
pub(crate) const ENTRIES_PER_PAGE_MAX: usize = 50;
/// How many files are queried for their state at the same time.
const CONCURRENT_FILE_QUERIES_MAX: usize = 25;
/// Timeout of a call that may list the bucket.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a web request waits for a `CacheOperation`: a flush to S3, a prefetch into the cache,
/// or an eviction from the cache. After this time the request returns, and the operation goes on in
/// the background.
const CACHE_OPERATION_WAIT_MAX: Duration = Duration::from_secs(20);

/// An operation that the web page can run on a directory tree.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CacheOperation {
    Flush,
    Warm,
    Evict,
}

/// One directory entry, as the file browser shows it.
pub(crate) struct FileBrowserEntry {
    name: String,
    /// The file's attributes. `None` for a directory that the user may not read, and that is listed
    /// only because it leads to a volume which the user may access.
    attr: Option<Attr>,
    /// Number of the file's bytes that the data nodes cache. `None`: a data node didn't answer, or
    /// `attr` is `None`.
    cached_bytes: Option<u64>,
}

impl FileBrowserEntry {
    fn is_directory(&self) -> bool {
        self.attr.as_ref().is_none_or(|attr| attr.kind == FileKind::Directory)
    }

    /// Where the file's data is: as a word for scripts, and as text for people.
    fn storage_state_and_label(&self) -> (&'static str, String) {
        let Some(attr) = &self.attr else { return ("none", String::new()) };
        match self.cached_bytes {
            _ if self.is_directory() => ("none", String::new()),
            _ if attr.is_in_job_dir => ("job", "in a job".into()),
            _ if attr.is_dirty => ("dirty", "dirty".into()),
            _ if attr.size == 0 || attr.kind != FileKind::File => ("s3", "in the bucket".into()),
            None => ("unknown", "stored; a node is silent".into()),
            Some(0) => ("s3", "only in the bucket".into()),
            Some(bytes) if bytes == attr.size => ("cached", "cached".into()),
            Some(bytes) => {
                let percent = (u128::from(bytes) * 100 / u128::from(attr.size)).max(1);
                ("partly", format!("{percent} % cached"))
            }
        }
    }

    /// Returns the file as a row of `ebb ls --json`, with added fields that say whether the file is
    /// dirty, cached or only in S3.
    pub(crate) fn to_json(&self) -> Value {
        let Some(attr) = &self.attr else {
            return serde_json::json!({ "name": self.name, "kind": "directory", "state": "none" });
        };
        let (mut row, (state, text)) =
            (file_attrs_json(self.name.as_bytes(), attr), self.storage_state_and_label());
        // Also send the inode id as a string, because a JavaScript number can't hold all 64 bits.
        row["id_text"] = attr.inode.0.to_string().into();
        row["cached_bytes"] = self.cached_bytes.into();
        row["state"] = state.into();
        row["state_text"] = text.into();
        row
    }
}

/// Returns the components of `path`, and the path without a leading or trailing slash.
fn split_path(path: &str) -> Result<(Vec<Vec<u8>>, String), CliError> {
    let names = components(path.as_bytes()).map_err(|e| CliError::usage(e.to_string()))?;
    let text = String::from_utf8_lossy(&names.join(&b'/')).into_owned();
    Ok((names, text))
}

impl ClusterWatcher {
    /// Checks whether the directory `path` is above the volumes that the caller's token may access.
    /// If so, returns the token's rights, which list the paths of these volumes. Always `None` for
    /// a caller with cluster-wide rights.
    ///
    /// The user may not read such a directory, so the file browser makes up its listing from those
    /// paths.
    fn token_rights_if_above_volumes(&self, path: &str) -> Option<&TokenRights> {
        let is_above_volumes = |rights: &&TokenRights| {
            path.is_empty() || !rights.visible_names_in_dir(path).is_empty()
        };
        self.token_rights()
            .filter(|rights| rights.cluster_wide_right.is_none())
            .filter(is_above_volumes)
    }

    async fn resolve_path(&self, path: &str) -> Result<InodeId, CliError> {
        let (names, text) = split_path(path)?;
        let query = Query::Resolve { path: names };
        match query_meta_leader(&self.meta_client, query, LIST_TIMEOUT).await? {
            Ok(reply) => Ok(reply.into_attr()?.inode),
            Err(e) => Err(CliError::from(e).context(format!("/{text}"))),
        }
    }

    /// Fetches a file's attributes and its number of cached bytes. Returns `None` if the file was
    /// removed.
    async fn fetch_file_state(
        &self,
        name: String,
        id: InodeId,
    ) -> Result<Option<FileBrowserEntry>, CliError> {
        match query_meta_leader(&self.meta_client, Query::BytesOnNodes(id), LEADER_CALL_TIMEOUT)
            .await?
        {
            Ok(reply) => {
                let (attr, cached_bytes) = reply.into_bytes_on_nodes()?;
                Ok(Some(FileBrowserEntry { name, attr: Some(attr), cached_bytes }))
            }
            Err(FsError::Stale | FsError::NotFound) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// Fetches the attributes and cached bytes of several files concurrently. The results are in
    /// the order of `files`; `None` stands for a removed file.
    pub(crate) async fn fetch_file_states(
        &self,
        files: Vec<(String, InodeId)>,
    ) -> Result<Vec<Option<FileBrowserEntry>>, CliError> {
        let queries: Vec<_> =
            files.into_iter().map(|(name, id)| self.fetch_file_state(name, id)).collect();
        stream::iter(queries).buffered(CONCURRENT_FILE_QUERIES_MAX).try_collect().await
    }

    /// One page of a directory: the names that sort after `after`. Only the last page has fewer
    /// than [`ENTRIES_PER_PAGE_MAX`].
    pub(crate) async fn list_directory_page(
        &self,
        path: &str,
        after: &str,
    ) -> Result<Vec<FileBrowserEntry>, CliError> {
        let (_, text) = split_path(path)?;
        if let Some(rights) = self.token_rights_if_above_volumes(&text) {
            let names = rights.visible_names_in_dir(&text).into_iter().filter(|name| *name > after);
            let synthetic_dir =
                |name: &str| FileBrowserEntry { name: name.into(), attr: None, cached_bytes: None };
            return Ok(names.take(ENTRIES_PER_PAGE_MAX).map(synthetic_dir).collect());
        }
        let (inode, mut after) = (self.resolve_path(path).await?, after.as_bytes().to_vec());
        let mut found = Vec::new();
        while found.len() < ENTRIES_PER_PAGE_MAX {
            let limit = (ENTRIES_PER_PAGE_MAX - found.len()) as u32;
            let page = Query::ReadNames { inode, after: after.clone(), limit };
            let (entries, end) =
                match query_meta_leader(&self.meta_client, page, LIST_TIMEOUT).await? {
                    Ok(reply) => reply.into_page()?,
                    Err(e) => return Err(CliError::from(e).context(format!("/{text}"))),
                };
            let Some(last) = entries.last() else { break };
            after.clone_from(&last.name);
            let named = entries.iter().map(|e| (String::from_utf8_lossy(&e.name), e.attr.inode));
            let named = named.map(|(name, inode)| (name.into_owned(), inode)).collect();
            found.extend(self.fetch_file_states(named).await?.into_iter().flatten());
            if end {
                break;
            }
        }
        Ok(found)
    }

    /// Resolves `path` to its inode. If `path` is an ancestor of the volumes that the caller's
    /// token may access, returns the root inodes of the volumes below `path` instead.
    async fn resolve_subtree_roots(&self, path: &str) -> Result<Vec<InodeId>, CliError> {
        let (_, text) = split_path(path)?;
        let Some(rights) = self.token_rights_if_above_volumes(&text) else {
            return Ok(vec![self.resolve_path(path).await?]);
        };
        let mut found = Vec::new();
        for volume in rights.volumes.iter().filter(|volume| is_path_within(&volume.path, &text)) {
            found.push(self.resolve_path(&volume.path).await?);
        }
        Ok(found)
    }

    /// Does the same as `ebb flush --wait`, `ebb warm` or `ebb evict`. Returns a sentence about the
    /// outcome. After `CACHE_OPERATION_WAIT_MAX` it returns anyway, and the operation goes on in
    /// the background.
    pub(crate) async fn run_cache_operation(
        &self,
        action: CacheOperation,
        path: &str,
    ) -> Result<String, CliError> {
        let (subtrees, meta) = (self.resolve_subtree_roots(path).await?, self.meta_client.clone());
        let path = format!("/{}", split_path(path)?.1);
        let in_background = format!("{action:?} of {path} goes on in the background.");
        // Run the operation as a separate task, so that it continues with the remaining subtrees
        // after this request has timed out.
        let permit = self.request_limit_permit.clone();
        let work = tokio::spawn(async move {
            let _permit = permit;
            match action {
                CacheOperation::Warm => {
                    send_admin_call_per_subtree(&meta, &subtrees, |inode| AdminCall::Warm {
                        inode,
                    })
                    .await?;
                    Ok(format!("The nodes fetch {path} from the bucket now."))
                }
                CacheOperation::Evict => {
                    send_admin_call_per_subtree(&meta, &subtrees, |inode| AdminCall::Evict {
                        inode,
                    })
                    .await?;
                    Ok(format!("Evicted {path} from the cache. Dirty data stays."))
                }
                CacheOperation::Flush => {
                    let report = flush_subtrees(&meta, &subtrees, true).await?;
                    let Some((file, why)) = report.failed_paths_and_reasons.first() else {
                        let (files, bytes) = (
                            format_count(report.flushed_inode_count, "change"),
                            report.uploaded_bytes,
                        );
                        return Ok(format!(
                            "Flushed {path}: {files}, {}.",
                            output::format_bytes(bytes)
                        ));
                    };
                    Err(CliError::s3(format!(
                        "the bucket lacks {}; the cluster keeps trying. {file}: {why}",
                        format_count(report.dirty_inode_count, "change")
                    )))
                }
            }
        });
        match tokio::time::timeout(CACHE_OPERATION_WAIT_MAX, work).await {
            Ok(done) => done.map_err(|e| CliError::new(e.to_string()))?,
            Err(_) => Ok(in_background),
        }
    }
}
