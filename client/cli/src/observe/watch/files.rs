//! The back end of the web page's file browser. It lists a directory page by page, and says whether
//! each file is dirty, cached or only in S3.
//!
//! It also runs three operations on a directory tree: flush dirty data to S3, prefetch data into
//! the cache ("warm"), and evict clean data from the cache.

use super::{ClusterWatcher, LEADER_CALL_TIMEOUT};
use crate::files::commands::file_attrs_json;
use ebb_cli::exit::{CliError, EXIT_CODE_DENIED};
use ebb_cli::output::{self, format_count};
use ebb_client::path::components;
use ebb_client::{Subtree, SubtreeCall, Warming, flush_subtrees};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::totals::{Totals, TotalsQuery};
use ebb_metaplane_protocol::user_table::{AccessRight, is_path_within};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Query};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use std::time::Duration;

/// Maximum number of directory entries that the file browser gets in one page.
pub(crate) const ENTRIES_PER_PAGE_MAX: usize = 50;
/// How many files are queried for their state at the same time.
const CONCURRENT_FILE_QUERIES_MAX: usize = 25;
/// How many directories are summed up at the same time.
const CONCURRENT_TOTALS_MAX: usize = 2;
/// Timeout of a call that may list the bucket.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a web request waits for a `CacheOperation`: a flush to S3, a prefetch into the cache,
/// or an eviction from the cache. After this time the request returns, and the operation goes on in
/// the background.
const CACHE_OPERATION_WAIT_MAX: Duration = Duration::from_secs(20);
/// Maximum number of paths that the outcome of a `CacheOperation` names in one list.
const NAMED_PATHS_MAX: usize = 5;

/// An operation that the web page can run on a directory tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
pub(super) fn split_path(path: &str) -> Result<(Vec<Vec<u8>>, String), CliError> {
    let names = components(path.as_bytes()).map_err(CliError::usage)?;
    let text = String::from_utf8_lossy(&names.join(&b'/')).into_owned();
    Ok((names, text))
}

fn join_paths(paths: &[&str]) -> String {
    let named = Vec::from_iter(paths.iter().take(NAMED_PATHS_MAX).map(|path| format!("/{path}")));
    match paths.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

impl ClusterWatcher {
    /// Checks whether the directory `path` is above the volumes that the caller's token may access.
    /// If so, returns the token's rights, which list the paths of these volumes. Always `None` for
    /// a caller with cluster-wide rights.
    ///
    /// The user may not read such a directory, so the file browser makes up its listing from those
    /// paths.
    pub(super) fn token_rights_if_above_volumes(&self, path: &str) -> Option<&TokenRights> {
        let is_above_volumes = |rights: &&TokenRights| {
            path.is_empty() || !rights.visible_names_in_dir(path).is_empty()
        };
        self.token_rights()
            .filter(|rights| rights.cluster_wide_right.is_none())
            .filter(is_above_volumes)
    }

    pub(super) async fn resolve_path(&self, path: &str) -> Result<InodeId, CliError> {
        Ok(self.attr_at(path).await?.inode)
    }

    async fn attr_at(&self, path: &str) -> Result<Attr, CliError> {
        let (names, text) = split_path(path)?;
        let query = Query::Resolve { path: names };
        match self.query(query, LIST_TIMEOUT).await? {
            Ok(reply) => Ok(reply.into_attr()?),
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
        match self.query(Query::BytesOnNodes(id), LEADER_CALL_TIMEOUT).await? {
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

    /// Returns the figures of `ebb du` for each directory, or `None` if it has none now.
    pub(crate) async fn fetch_totals(&self, dirs: Vec<InodeId>) -> Vec<Option<Totals>> {
        let count = |dir| async move {
            let subtree = Subtree::at_leader(String::new(), &self.meta_client, dir, None);
            Some(subtree.totals(TotalsQuery::default()).await.ok()?.own)
        };
        stream::iter(dirs).map(count).buffered(CONCURRENT_TOTALS_MAX).collect().await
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
            let mut found = Vec::new();
            for name in names.take(ENTRIES_PER_PAGE_MAX) {
                let below = format!("{text}/{name}");
                let attr = match rights.volume_containing_path(below.trim_start_matches('/')) {
                    Some(_) => self.attr_at(&below).await.ok(),
                    None => None,
                };
                found.push(FileBrowserEntry { name: name.into(), attr, cached_bytes: None });
            }
            return Ok(found);
        }
        let (inode, mut after) = (self.resolve_path(path).await?, after.as_bytes().to_vec());
        let mut found = Vec::new();
        while found.len() < ENTRIES_PER_PAGE_MAX {
            let limit = (ENTRIES_PER_PAGE_MAX - found.len()) as u32;
            let page = Query::ReadNames { inode, after: after.clone(), limit };
            let (entries, end) = match self.query(page, LIST_TIMEOUT).await? {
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

    /// Returns the paths that `action` on `path` works on, and those that it skips because the
    /// token may only read them. A path above the token's volumes stands for the volumes below it.
    fn allowed_and_skipped_paths<'a>(
        &'a self,
        action: CacheOperation,
        path: &'a str,
    ) -> (Vec<&'a str>, Vec<&'a str>) {
        let Some(rights) = self.token_rights_if_above_volumes(path) else {
            return (vec![path], Vec::new());
        };
        let (mut allowed, mut skipped) = (Vec::new(), Vec::new());
        for volume in rights.volumes.iter().filter(|volume| is_path_within(&volume.path, path)) {
            match action == CacheOperation::Warm || volume.right == AccessRight::Write {
                true => allowed.push(volume.path.as_str()),
                false => skipped.push(volume.path.as_str()),
            }
        }
        (allowed, skipped)
    }

    /// Does the same as `ebb flush --wait`, `ebb warm` or `ebb evict`. Returns a sentence about the
    /// outcome. After `CACHE_OPERATION_WAIT_MAX` it returns anyway, and the operation goes on in
    /// the background.
    ///
    /// `shown` is the file that the user has seen at `path`. Fails if another file is there now.
    pub(crate) async fn run_cache_operation(
        &self,
        action: CacheOperation,
        path: &str,
        shown: Option<InodeId>,
    ) -> Result<String, CliError> {
        let (_, text) = split_path(path)?;
        let (allowed, skipped) = self.allowed_and_skipped_paths(action, &text);
        if allowed.is_empty() {
            let why = format!("the token may write in no volume below /{text}");
            return Err(CliError::with_code(why, EXIT_CODE_DENIED));
        }
        let mut subtrees = Vec::new();
        for path in &allowed {
            subtrees.push(self.resolve_path(path).await?);
        }
        if shown.is_some_and(|shown| subtrees != [shown]) {
            return Err(CliError::new(format!("/{text} is another file now, so nothing was done")));
        }
        let at_leader = |inode| Subtree::at_leader(String::new(), &self.meta_client, inode, None);
        let subtrees = Vec::from_iter(subtrees.into_iter().map(at_leader));
        let path = join_paths(&allowed);
        let in_background = format!("{action:?} of {path} goes on in the background.");
        // Run the operation as a separate task, so that it continues with the remaining subtrees
        // after this request has timed out.
        let permit = self.request_limit_permit.clone();
        let work = tokio::spawn(async move {
            let _permit = permit;
            match action {
                CacheOperation::Warm => {
                    Warming::begin(&subtrees).await?;
                    Ok(format!("The nodes fetch {path} from the bucket now."))
                }
                CacheOperation::Evict => {
                    for subtree in &subtrees {
                        subtree.send(SubtreeCall::Evict).await?;
                    }
                    Ok(format!("Evicted {path} from the cache. Dirty data stays."))
                }
                CacheOperation::Flush => {
                    let (report, _) = flush_subtrees(&subtrees, true).await?;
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
        let outcome = match tokio::time::timeout(CACHE_OPERATION_WAIT_MAX, work).await {
            Ok(done) => done.map_err(CliError::new)??,
            Err(_) => in_background,
        };
        Ok(match skipped.is_empty() {
            true => outcome,
            false => {
                format!("{outcome} Skipped {}: the token may only read.", join_paths(&skipped))
            }
        })
    }
}
