//! Synthetic directories: read-only directories that the client makes up locally if it uses a
//! user's token without a right on the whole cluster (docs/change/PROTOCOL.md, R116).
//!
//! Such a token gives access only to certain directory trees, called volumes, and the metadata
//! leader shows the client nothing outside of them. So the client itself answers for the root
//! directory, and for each directory on the path to a volume or to the user's job directories.
//! These directories show only the names on those paths.
//!
//! As a result, no such client holds a cache lease on a directory that all users share.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::ClusterClientState;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::query::{AttrCompleteness, DirEntry};
use ebb_metaplane_protocol::rights::{JOBS_PATH, TokenRights};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Op, Query, QueryReply, UnixNanos};
use ebb_rpc::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the client caches the rights of its access token. If the user gets access to another
/// directory tree, the client shows that tree within this time.
pub(crate) const TOKEN_RIGHTS_CACHE_TTL: Duration = Duration::from_secs(1);
/// Maximum number of cached root directories of volumes and jobs. When it is reached, all cached
/// entries are dropped.
const CACHED_VOLUME_ROOTS_MAX: usize = 16_384;
/// The base timestamp of synthetic directories, which exist only in this client: 2026-01-01
/// 00:00:00 UTC. `synthetic_dir_attr` adds a fraction of a second that encodes the cluster's
/// id, so that `ebb job` can tell the mounts of two clusters apart.
const SYNTHETIC_DIR_TIMESTAMP: UnixNanos = UnixNanos(1_767_225_600_000_000_000);

struct SyntheticDirTableState {
    token_rights: Arc<TokenRights>,
    token_rights_fetched_at: Instant,
    /// The path of each synthetic directory. These directories exist only in this client. They
    /// stand in for the ancestors of the directory trees that the user may access.
    dir_paths_by_inode: HashMap<InodeId, String>,
    /// The cached root inodes of the directory trees that the user may access, by path. Such a tree
    /// is a volume, or a program's temporary directory (a job).
    volume_roots_by_path: HashMap<String, InodeId>,
    /// Maps the root of each cached volume or temporary job directory to its parent. The metadata
    /// leader hides the real parents from a client with a user's access token. So each parent here
    /// is a synthetic directory, which exists only in this client.
    parent_dir_by_volume_root: HashMap<InodeId, InodeId>,
}

/// The directories that the client makes up locally if it uses a user's token. The token gives
/// access only to certain directory trees (volumes), and these directories stand in for the
/// ancestors of those trees.
pub(crate) struct SyntheticDirTable {
    state: Mutex<SyntheticDirTableState>,
}

/// Whether an inode number can belong to a directory that the client has made up locally. Such
/// numbers have zero upper bits. In each real inode except the root, the upper bits hold the
/// cluster incarnation, a counter that is never zero.
fn is_in_synthetic_inode_range(inode: InodeId) -> bool {
    inode.0 >> InodeId::INODE_COUNTER_BITS == 0
}

fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

fn is_synthetic_dir_path(rights: &TokenRights, path: &str) -> bool {
    let leads_to_jobs = rights.own_jobs_right.is_some() && [".ebb", JOBS_PATH].contains(&path);
    path.is_empty() || leads_to_jobs || !rights.visible_names_in_dir(path).is_empty()
}

impl SyntheticDirTable {
    pub(crate) fn new(rights: TokenRights) -> Self {
        let rights = Arc::new(rights);
        let state = SyntheticDirTableState {
            token_rights: Arc::clone(&rights),
            token_rights_fetched_at: Instant::now(),
            dir_paths_by_inode: HashMap::new(),
            volume_roots_by_path: HashMap::new(),
            parent_dir_by_volume_root: HashMap::new(),
        };
        let synthetic = Self { state: Mutex::new(state) };
        // Assign inode numbers to all synthetic (client-local) directories now, not at their first
        // lookup. After a crash of the mount's server process, the kernel may use these numbers
        // without a new lookup.
        let mut paths = vec![String::new(), ".ebb".into(), JOBS_PATH.into()];
        while let Some(path) = paths.pop() {
            if is_synthetic_dir_path(&rights, &path) {
                synthetic.inode_for_path(&path);
                paths.extend(
                    rights.visible_names_in_dir(&path).iter().map(|name| join(&path, name)),
                );
            }
        }
        synthetic
    }

    /// The token's rights, as the leader last reported them.
    pub(super) fn cached_token_rights(&self) -> Arc<TokenRights> {
        Arc::clone(&self.state.lock().token_rights)
    }

    /// Returns the path of `inode` if it is a synthetic directory, which exists only in this
    /// client. Returns `None` for a real inode.
    pub(crate) fn path_of_inode(&self, inode: InodeId) -> Option<String> {
        let state = is_in_synthetic_inode_range(inode).then(|| self.state.lock())?;
        state
            .dir_paths_by_inode
            .get(&inode)
            .filter(|_| state.token_rights.cluster_wide_right.is_none())
            .cloned()
    }

    /// Returns the inode number of the synthetic directory at `path`, and registers it. The number
    /// is a hash of the path, so the mount's next server process uses the same number.
    fn inode_for_path(&self, path: &str) -> InodeId {
        let paths = &mut self.state.lock().dir_paths_by_inode;
        let mut inode = match path {
            "" => InodeId::ROOT,
            path => InodeId(1 << 32 | u64::from(ebb_dataplane_protocol::crc32c(path.as_bytes()))),
        };
        while paths.entry(inode).or_insert_with(|| path.to_owned()) != path {
            inode.0 += 1;
        }
        inode
    }

    /// Finds the volume that contains `path`. Returns the inode of the volume's root directory, and
    /// the number of path components up to it. `None` if that inode isn't cached.
    pub(crate) fn cached_volume_root_and_depth(
        &self,
        path: &[EntryName],
    ) -> Option<(InodeId, usize)> {
        let text = String::from_utf8(path.join(&b'/')).ok()?;
        let state = self.state.lock();
        let volume = &state.token_rights.volume_containing_path(&text)?.path;
        Some((*state.volume_roots_by_path.get(volume)?, volume.split('/').count()))
    }

    /// Returns the error for an operation that would change one of the read-only directories that
    /// the client makes up above the token's volumes. Returns `None` for all other operations.
    pub(crate) fn error_if_op_modifies_synthetic_dir(&self, op: &Op) -> Option<FsError> {
        let touches = op.effects();
        let dirs = touches.affected_names().map(|place| place.dir).chain(touches.target_inode);
        let dir = match op {
            Op::BeginJob { .. } => None,
            Op::CreateTmpfile { dir, .. } => self.path_of_inode(*dir),
            _ => dirs.into_iter().find_map(|dir| self.path_of_inode(dir)),
        }?;
        let rights = self.cached_token_rights();
        // As in Linux, EEXIST takes precedence over EACCES. `mkdir -p` relies on that.
        Some(match op {
            Op::Mkdir { name, .. }
                if rights.visible_names_in_dir(&dir).iter().any(|n| n.as_bytes() == name) =>
            {
                FsError::Exists
            }
            _ => FsError::Denied(format!("/{dir} is in none of the token's volumes")),
        })
    }
}

impl ClusterClientState {
    async fn cached_or_fetched_token_rights(
        &self,
        synthetic: &SyntheticDirTable,
        age_max: Duration,
    ) -> Result<Arc<TokenRights>> {
        if synthetic.state.lock().token_rights_fetched_at.elapsed() >= age_max {
            let reply = self.query_leader_uncached(SessionId(0), Query::Rights(None)).await?;
            let rights = reply.into_rights()?;
            let mut state = synthetic.state.lock();
            if state.token_rights.user_table_version != rights.user_table_version {
                state.volume_roots_by_path.clear();
            }
            (state.token_rights, state.token_rights_fetched_at) =
                (Arc::new(rights), Instant::now());
        }
        Ok(synthetic.cached_token_rights())
    }

    /// Builds the attributes of the synthetic directory at `path`. The directory exists only in
    /// this client, so the metadata leader has no attributes for it.
    fn synthetic_dir_attr(&self, synthetic: &SyntheticDirTable, path: &str) -> Attr {
        // The directory's times encode the cluster's id, so that `ebb job` can tell the mounts of
        // two clusters apart.
        let time = UnixNanos(
            SYNTHETIC_DIR_TIMESTAMP.0
                + (self.cluster_map_cache.get().cluster.0 % 1_000_000_000) as i64,
        );
        let blank = Attr::blank(synthetic.inode_for_path(path), FileKind::Directory);
        // An `nlink` of 1 tells `find` and `du` that the number of subdirectories is unknown.
        Attr { mode: 0o555, nlink: 1, atime: time, mtime: time, ctime: time, ..blank }
    }

    /// Answers a query about a synthetic directory, which exists only in this client. Returns
    /// `None` if the query is about a real inode, and must go to the metadata leader.
    #[boxed]
    pub(crate) async fn answer_query_about_synthetic_dir(
        &self,
        synthetic: &SyntheticDirTable,
        query: &Query,
    ) -> Result<Option<QueryReply>> {
        let inode = match query {
            Query::Parent(dir)
                if let Some(parent) =
                    { synthetic.state.lock().parent_dir_by_volume_root.get(dir).copied() } =>
            {
                let parent = synthetic.path_of_inode(parent);
                return Ok(
                    parent.map(|path| QueryReply::Attr(self.synthetic_dir_attr(synthetic, &path)))
                );
            }
            query => match query.required_rights() {
                Some(ebb_metaplane_protocol::rights::RequiredRight::Inode(inode, _))
                    if is_in_synthetic_inode_range(inode) =>
                {
                    inode
                }
                _ => return Ok(None),
            },
        };
        let rights = self.cached_or_fetched_token_rights(synthetic, TOKEN_RIGHTS_CACHE_TTL).await?;
        let Some(dir) = synthetic.path_of_inode(inode) else { return Ok(None) };
        if !is_synthetic_dir_path(&rights, &dir) {
            return Err(FsError::Stale.into());
        }
        Ok(Some(match query {
            Query::Lookup { name, .. } | Query::FetchName { name, .. } => {
                let name = str::from_utf8(name).map_err(|_| FsError::NotFound)?;
                QueryReply::Attr(
                    self.lookup_in_synthetic_dir(synthetic, &rights, &dir, name).await?,
                )
            }
            Query::ReadDir { after, limit, .. } | Query::ReadNames { after, limit, .. } => {
                self.list_synthetic_dir(synthetic, &rights, &dir, after, *limit).await?
            }
            Query::Parent(_) => {
                let parent = dir.rsplit_once('/').map_or("", |(parent, _)| parent);
                QueryReply::Attr(self.synthetic_dir_attr(synthetic, parent))
            }
            Query::Xattrs(_) => QueryReply::Xattrs(Vec::new()),
            Query::IsWriteThrough(_) => QueryReply::IsWriteThrough(false),
            Query::ReadLink(_) => return Err(FsError::Invalid("not a symbolic link".into()).into()),
            Query::Locked(..) | Query::AnnounceClose(_) => QueryReply::Locked(None),
            Query::FetchPaths { .. } => QueryReply::FetchedPaths(None),
            Query::Fetch(..) => return Err(FsError::IsDirectory.into()),
            _ => QueryReply::Attr(self.synthetic_dir_attr(synthetic, &dir)),
        }))
    }

    /// Looks up `name` in `dir`, a synthetic directory that exists only in this client. The entry
    /// is either another synthetic directory, or the real root of a directory tree that the user
    /// may access.
    async fn lookup_in_synthetic_dir(
        &self,
        synthetic: &SyntheticDirTable,
        rights: &TokenRights,
        dir: &str,
        name: &str,
    ) -> Result<Attr> {
        let path = join(dir, name);
        if is_synthetic_dir_path(rights, &path) {
            return Ok(self.synthetic_dir_attr(synthetic, &path));
        }
        if dir != JOBS_PATH && rights.volume_containing_path(&path).is_none() {
            return Err(FsError::NotFound.into());
        }
        // The root directory of a volume is never renamed, so its cached inode can be used. The
        // temporary directory of a job disappears when the job ends, so its path is resolved each
        // time.
        let known = synthetic
            .state
            .lock()
            .volume_roots_by_path
            .get(&path)
            .copied()
            .filter(|_| dir != JOBS_PATH);
        if let Some(inode) = known
            && let Ok(QueryReply::Attr(attr)) =
                self.query_cache_or_leader(Query::GetAttr(inode)).await
        {
            return Ok(attr);
        }
        let names = path.split('/').map(|name| name.as_bytes().to_vec()).collect();
        let attr = self.query_cache_or_leader(Query::Resolve { path: names }).await?.into_attr()?;
        let (parent, mut state) = (synthetic.inode_for_path(dir), synthetic.state.lock());
        if state.parent_dir_by_volume_root.len() >= CACHED_VOLUME_ROOTS_MAX {
            (state.volume_roots_by_path, state.parent_dir_by_volume_root) = Default::default();
        }
        state.volume_roots_by_path.insert(path, attr.inode);
        state.parent_dir_by_volume_root.insert(attr.inode, parent);
        Ok(attr)
    }

    async fn list_synthetic_dir(
        &self,
        synthetic: &SyntheticDirTable,
        rights: &TokenRights,
        dir: &str,
        after: &[u8],
        limit: u32,
    ) -> Result<QueryReply> {
        let mut names: Vec<String> = match dir {
            ".ebb" => vec!["jobs".into()],
            JOBS_PATH => match self.query_cache_or_leader(Query::Jobs).await? {
                QueryReply::Jobs(jobs) => jobs.iter().map(|job| job.dir_name()).collect(),
                _ => Vec::new(),
            },
            _ => rights.visible_names_in_dir(dir).into_iter().map(str::to_owned).collect(),
        };
        names.sort_unstable();
        let mut entries = Vec::new();
        for name in names.into_iter().filter(|name| name.as_bytes() > after) {
            if entries.len() >= limit.max(1) as usize {
                return Ok(QueryReply::Page { entries, end: false });
            }
            match self.lookup_in_synthetic_dir(synthetic, rights, dir, &name).await {
                Ok(attr) => {
                    entries.push(DirEntry {
                        name: name.into(),
                        attr,
                        attr_completeness: AttrCompleteness::Attrs,
                    });
                }
                // The entry was not found, so the user may just have lost access to it. The
                // synthetic directory `dir` exists only while the user may access something below
                // it. Fetch the access token's rights again, to check that this is still so.
                Err(ClientError::Fs(FsError::NotFound)) => {
                    if !is_synthetic_dir_path(
                        &*self.cached_or_fetched_token_rights(synthetic, Duration::ZERO).await?,
                        dir,
                    ) {
                        return Err(FsError::Stale.into());
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(QueryReply::Page { entries, end: true })
    }
}
