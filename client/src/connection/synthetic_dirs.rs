//! Synthetic directories: those above a token's volumes, which exist only in the client
//! (docs/change/PROTOCOL.md, R116).
//!
//! The leader shows a token nothing outside of its volumes. So the client itself answers for the
//! root, and for each directory on the path to a volume or to its user's jobs. These directories
//! show only the names on those paths, and can't be changed. This way no token has a lease on a
//! directory that all users share.

use crate::Result;
use crate::base::error::ClientError;
use crate::connection::cluster::Shared;
use async_recursion::async_recursion as boxed;
use ebb_dataplane_protocol::{InodeId, SessionId};
use ebb_metaplane_protocol::op::Name;
use ebb_metaplane_protocol::query::{DirEntry, KnownPart};
use ebb_metaplane_protocol::rights::{JOBS_PATH, Rights};
use ebb_metaplane_protocol::{Attr, FileKind, FsError, Op, Query, QueryReply, Time};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum age of the cached rights of the client's token. So a volume that is granted to the token
/// appears within this time.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of cached root directories of volumes and jobs. When it is reached, all cached
/// entries are dropped.
const VOLUME_ROOTS_MAX: usize = 16_384;
/// The times of all synthetic directories are in the first second of 2026.
const SYNTHETIC_TIME: Time = Time(1_767_225_600_000_000_000);

struct SyntheticState {
    rights: Arc<Rights>,
    rights_fetched_at: Instant,
    /// The path of each synthetic directory.
    paths: HashMap<InodeId, String>,
    /// The root directories of volumes and jobs, by path.
    volume_roots: HashMap<String, InodeId>,
    /// For the root directory of each cached volume or job: the synthetic directory that contains
    /// it.
    volume_root_parents: HashMap<InodeId, InodeId>,
}

/// What a client with a token knows of the directories above its volumes.
pub(crate) struct SyntheticDirs(Mutex<SyntheticState>);

/// Whether an inode number can be that of a synthetic directory. All real inodes except the root
/// have an incarnation in their upper bits.
fn is_synthetic(inode: InodeId) -> bool {
    inode.0 >> InodeId::COUNTER_BITS == 0
}

fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

fn is_synthetic_path(rights: &Rights, path: &str) -> bool {
    let leads_to_jobs = rights.jobs.is_some() && [".ebb", JOBS_PATH].contains(&path);
    path.is_empty() || leads_to_jobs || !rights.names_in(path).is_empty()
}

impl SyntheticDirs {
    pub(crate) fn new(rights: Rights) -> Self {
        let (rights, rights_fetched_at) = (Arc::new(rights), Instant::now());
        let (paths, volume_roots, volume_root_parents) = Default::default();
        let state = SyntheticState {
            rights: Arc::clone(&rights),
            rights_fetched_at,
            paths,
            volume_roots,
            volume_root_parents,
        };
        let synthetic = Self(Mutex::new(state));
        // All synthetic directories get their inode numbers now, not at their first look-up: the
        // kernel may still use numbers that it got from the mount's previous server process.
        let mut paths = vec![String::new(), ".ebb".into(), JOBS_PATH.into()];
        while let Some(path) = paths.pop() {
            if is_synthetic_path(&rights, &path) {
                synthetic.inode_of(&path);
                paths.extend(rights.names_in(&path).iter().map(|name| join(&path, name)));
            }
        }
        synthetic
    }

    fn state(&self) -> MutexGuard<'_, SyntheticState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The path of a synthetic directory.
    pub(crate) fn path_of(&self, inode: InodeId) -> Option<String> {
        let state = is_synthetic(inode).then(|| self.state())?;
        state.paths.get(&inode).filter(|_| state.rights.right_everywhere.is_none()).cloned()
    }

    /// Returns the inode number of the synthetic directory at `path`, and registers it. The number
    /// is a hash of the path, so the mount's next server process uses the same number.
    fn inode_of(&self, path: &str) -> InodeId {
        let paths = &mut self.state().paths;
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
    pub(crate) fn cached_volume_root(&self, path: &[Name]) -> Option<(InodeId, usize)> {
        let text = String::from_utf8(path.join(&b'/')).ok()?;
        let state = self.state();
        let volume = &state.rights.volume_at(&text)?.path;
        Some((*state.volume_roots.get(volume)?, volume.split('/').count()))
    }

    /// The error for an operation that would change a synthetic directory, which is read-only.
    /// `None` for all other operations.
    pub(crate) fn refusal(&self, op: &Op) -> Option<FsError> {
        let touches = op.touches();
        let dirs = touches.names().map(|place| place.dir).chain(touches.inode);
        let dir = match op {
            Op::BeginJob { .. } => None,
            Op::CreateTmpfile { dir, .. } => self.path_of(*dir),
            _ => dirs.into_iter().find_map(|dir| self.path_of(dir)),
        }?;
        let rights = Arc::clone(&self.state().rights);
        // As in Linux, EEXIST takes precedence over EACCES. `mkdir -p` relies on that.
        Some(match op {
            Op::Mkdir { name, .. }
                if rights.names_in(&dir).iter().any(|n| n.as_bytes() == name) =>
            {
                FsError::Exists
            }
            _ => FsError::Denied(format!("/{dir} is in none of the token's volumes")),
        })
    }
}

impl Shared {
    async fn rights(&self, synthetic: &SyntheticDirs, age_max: Duration) -> Result<Arc<Rights>> {
        if synthetic.state().rights_fetched_at.elapsed() >= age_max {
            let QueryReply::Rights(rights) =
                self.query_in_session(SessionId(0), Query::Rights(None)).await?
            else {
                return Err(ClientError::Metadata("no rights in the reply".into()));
            };
            let mut state = synthetic.state();
            if state.rights.user_table_version != rights.user_table_version {
                state.volume_roots.clear();
            }
            (state.rights, state.rights_fetched_at) = (Arc::new(rights), Instant::now());
        }
        Ok(Arc::clone(&synthetic.state().rights))
    }

    /// The attributes of a synthetic directory.
    fn synthetic_dir(&self, synthetic: &SyntheticDirs, path: &str) -> Attr {
        // The directory's times encode the cluster's id, so that `ebb job` can tell the mounts of
        // two clusters apart.
        let time = Time(SYNTHETIC_TIME.0 + (self.map.get().cluster.0 % 1_000_000_000) as i64);
        let blank = Attr::blank(synthetic.inode_of(path), FileKind::Directory);
        // An `nlink` of 1 tells `find` and `du` that the number of subdirectories is unknown.
        Attr { mode: 0o555, nlink: 1, atime: time, mtime: time, ctime: time, ..blank }
    }

    /// Answers a query about a synthetic directory. `None`: the query is for the leader.
    #[boxed]
    pub(crate) async fn query_synthetic(
        &self,
        synthetic: &SyntheticDirs,
        query: &Query,
    ) -> Result<Option<QueryReply>> {
        let inode = match query {
            Query::Parent(dir)
                if let Some(parent) =
                    { synthetic.state().volume_root_parents.get(dir).copied() } =>
            {
                let parent = synthetic.path_of(parent);
                return Ok(
                    parent.map(|path| QueryReply::Attr(self.synthetic_dir(synthetic, &path)))
                );
            }
            query => match query.required_rights() {
                Some(ebb_metaplane_protocol::rights::RequiredRight::Inode(inode, _))
                    if is_synthetic(inode) =>
                {
                    inode
                }
                _ => return Ok(None),
            },
        };
        let rights = self.rights(synthetic, AGE_MAX).await?;
        let Some(dir) = synthetic.path_of(inode) else { return Ok(None) };
        if !is_synthetic_path(&rights, &dir) {
            return Err(FsError::Stale.into());
        }
        Ok(Some(match query {
            Query::Lookup { name, .. } | Query::FetchName { name, .. } => {
                let name = str::from_utf8(name).map_err(|_| FsError::NotFound)?;
                QueryReply::Attr(self.lookup_synthetic_entry(synthetic, &rights, &dir, name).await?)
            }
            Query::ReadDir { after, limit, .. } | Query::ReadNames { after, limit, .. } => {
                self.synthetic_page(synthetic, &rights, &dir, after, *limit).await?
            }
            Query::Parent(_) => {
                let parent = dir.rsplit_once('/').map_or("", |(parent, _)| parent);
                QueryReply::Attr(self.synthetic_dir(synthetic, parent))
            }
            Query::Xattrs(_) => QueryReply::Xattrs(Vec::new()),
            Query::IsWriteThrough(_) => QueryReply::IsWriteThrough(false),
            Query::ReadLink(_) => return Err(FsError::Invalid("not a symbolic link".into()).into()),
            Query::Locked(..) | Query::AnnounceClose(_) => QueryReply::Locked(None),
            Query::Fetch(..) => return Err(FsError::IsDirectory.into()),
            _ => QueryReply::Attr(self.synthetic_dir(synthetic, &dir)),
        }))
    }

    /// Looks up an entry of a synthetic directory.
    async fn lookup_synthetic_entry(
        &self,
        synthetic: &SyntheticDirs,
        rights: &Rights,
        dir: &str,
        name: &str,
    ) -> Result<Attr> {
        let path = join(dir, name);
        if is_synthetic_path(rights, &path) {
            return Ok(self.synthetic_dir(synthetic, &path));
        }
        if dir != JOBS_PATH && rights.volume_at(&path).is_none() {
            return Err(FsError::NotFound.into());
        }
        // The root directory of a volume never changes its name, so its cached inode can be used. A
        // job's directory may disappear, so its path is resolved each time.
        let known = synthetic.state().volume_roots.get(&path).copied().filter(|_| dir != JOBS_PATH);
        if let Some(inode) = known
            && let Ok(QueryReply::Attr(attr)) = self.query_leader(Query::GetAttr(inode)).await
        {
            return Ok(attr);
        }
        let names = path.split('/').map(|name| name.as_bytes().to_vec()).collect();
        let QueryReply::Attr(attr) = self.query_leader(Query::Resolve { path: names }).await?
        else {
            return Err(ClientError::Metadata("no attributes in the reply".into()));
        };
        let (parent, mut state) = (synthetic.inode_of(dir), synthetic.state());
        if state.volume_root_parents.len() >= VOLUME_ROOTS_MAX {
            (state.volume_roots, state.volume_root_parents) = Default::default();
        }
        state.volume_roots.insert(path, attr.inode);
        state.volume_root_parents.insert(attr.inode, parent);
        Ok(attr)
    }

    async fn synthetic_page(
        &self,
        synthetic: &SyntheticDirs,
        rights: &Rights,
        dir: &str,
        after: &[u8],
        limit: u32,
    ) -> Result<QueryReply> {
        let mut names: Vec<String> = match dir {
            ".ebb" => vec!["jobs".into()],
            JOBS_PATH => match self.query_leader(Query::Jobs).await? {
                QueryReply::Jobs(jobs) => jobs.iter().map(|job| job.name()).collect(),
                _ => Vec::new(),
            },
            _ => rights.names_in(dir).into_iter().map(str::to_owned).collect(),
        };
        names.sort_unstable();
        let mut entries = Vec::new();
        for name in names.into_iter().filter(|name| name.as_bytes() > after) {
            if entries.len() >= limit.max(1) as usize {
                return Ok(QueryReply::Page { entries, end: false });
            }
            match self.lookup_synthetic_entry(synthetic, rights, dir, &name).await {
                Ok(attr) => {
                    entries.push(DirEntry { name: name.into(), attr, known: KnownPart::Attrs });
                }
                // The token may just have lost its last volume below this directory. The rights are
                // fetched again, to tell whether the directory itself is gone.
                Err(ClientError::Fs(FsError::NotFound)) => {
                    if !is_synthetic_path(&*self.rights(synthetic, Duration::ZERO).await?, dir) {
                        return Err(FsError::Stale.into());
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(QueryReply::Page { entries, end: true })
    }
}
