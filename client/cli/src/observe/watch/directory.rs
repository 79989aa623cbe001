//! Keeps the file browser's place in a directory: says whether the directory has changed, and finds
//! the page before the shown one.

use super::files::{ENTRIES_PER_PAGE_MAX, LIST_TIMEOUT, split_path};
use super::{ClusterWatcher, LEADER_CALL_TIMEOUT};
use ebb_cli::exit::CliError;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::query::DIR_PAGE_ENTRIES_MAX;
use ebb_metaplane_protocol::{Attr, FsError, Query};
use futures::future::join_all;

/// Maximum number of directories in a version: the shown one, and its nearest ancestors.
const WATCHED_DIRS_MAX: usize = 32;

fn version_of(dir: &Attr) -> String {
    format!("{}.{}", dir.inode.0, dir.ctime.0)
}

impl ClusterWatcher {
    /// Returns the version of `path`: the id and ctime of each directory on it, with commas between
    /// them. The last part changes when `path` needs a new listing. If `path` doesn't exist, that
    /// part is of the nearest ancestor that does.
    ///
    /// A lookup recalls delegations, and may ask S3. So there is none while `known` is current.
    pub(crate) async fn fetch_version(&self, path: &str, known: &str) -> Result<String, CliError> {
        // The directories above a user's volumes are made up from the user table.
        let table = self.token_rights().map_or(0, |rights| rights.user_table_version).to_string();
        let mut parts = known.split(',');
        if parts.next() == Some(table.as_str()) {
            let checks =
                Vec::from_iter(parts.take(WATCHED_DIRS_MAX).map(|dir| self.is_current(dir)));
            if join_all(checks).await.into_iter().all(|is_current| is_current == Some(true)) {
                return Ok(known.into());
            }
        }
        let (names, mut version) = (split_path(path)?.0, vec![table]);
        for depth in names.len().saturating_sub(WATCHED_DIRS_MAX - 1)..=names.len() {
            let query = Query::Resolve { path: names[..depth].to_vec() };
            match self.query(query, LIST_TIMEOUT).await? {
                Err(FsError::NotFound | FsError::NotDirectory) => {}
                reply => version.push(version_of(&reply?.into_attr()?)),
            }
        }
        Ok(version.join(","))
    }

    async fn is_current(&self, version: &str) -> Option<bool> {
        let id = InodeId(version.split_once('.')?.0.parse().ok()?);
        // `BytesOnNodes` never asks S3, but only `GetAttr` asks all shards for the root.
        let query = if id == InodeId::ROOT { Query::GetAttr(id) } else { Query::BytesOnNodes(id) };
        let reply = self.query(query, LEADER_CALL_TIMEOUT).await;
        let dir = match reply.ok()?.ok()? {
            reply if id == InodeId::ROOT => reply.into_attr().ok()?,
            reply => reply.into_bytes_on_nodes().ok()?.0,
        };
        Some(version_of(&dir) == version)
    }

    /// Returns the name after which the previous page begins, if the shown page begins after
    /// `after`. An empty name stands for the first page.
    pub(crate) async fn find_previous_page(
        &self,
        path: &str,
        after: &str,
    ) -> Result<String, CliError> {
        let (_, text) = split_path(path)?;
        if let Some(rights) = self.token_rights_if_above_volumes(&text) {
            let names = rights.visible_names_in_dir(&text).into_iter().rev();
            let found = names.filter(|name| *name <= after).nth(ENTRIES_PER_PAGE_MAX);
            return Ok(found.unwrap_or_default().into());
        }
        let dir = self.resolve_path(path).await?;
        let (mut before, mut missing) = (format!("{after}\0"), ENTRIES_PER_PAGE_MAX);
        loop {
            let mut names = self.last_names_before(dir, &before).await?;
            if names.is_empty() || names.len() > missing {
                return Ok(names.into_iter().nth_back(missing).unwrap_or_default());
            }
            missing -= names.len();
            before = names.swap_remove(0);
        }
    }

    /// Returns one or more names that come directly before `before`, if there are any.
    ///
    /// The leader reads only forward, and a directory may have millions of names. So each read
    /// skips all names that begin like the last one, in ever more characters.
    async fn last_names_before(&self, dir: InodeId, before: &str) -> Result<Vec<String>, CliError> {
        let (mut found, mut is_end) = self.names_between(dir, "", before).await?;
        let mut depth = 1;
        while let Some(last) = found.last().filter(|_| !is_end) {
            let prefix = String::from_iter(last.chars().take(depth));
            let after = match prefix.len() < last.len() {
                true => format!("{prefix}{}", char::MAX).max(last.clone()),
                false => prefix,
            };
            match self.names_between(dir, &after, before).await? {
                (next, _) if next.is_empty() && after == *last => break,
                (next, _) if next.is_empty() => depth += 1,
                next => (found, is_end) = next,
            }
        }
        Ok(found)
    }

    /// Returns the first names between `after` and `before`, and whether these are all.
    async fn names_between(
        &self,
        inode: InodeId,
        after: &str,
        before: &str,
    ) -> Result<(Vec<String>, bool), CliError> {
        if after >= before {
            return Ok((Vec::new(), true));
        }
        let query = Query::ReadNames { inode, after: after.into(), limit: DIR_PAGE_ENTRIES_MAX };
        let reply = self.query(query, LIST_TIMEOUT).await??;
        let (entries, is_last_page) = reply.into_page()?;
        let names = entries.iter().map(|entry| String::from_utf8_lossy(&entry.name).into_owned());
        let names = Vec::from_iter(names.filter(|name| name.as_str() < before));
        let is_end = is_last_page || names.len() < entries.len();
        Ok((names, is_end))
    }
}
