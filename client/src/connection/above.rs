//! The directories above a token's volumes, which the client makes up (docs/PROTOCOL.md, R116).
//!
//! The leader shows a token nothing outside of its volumes. So the client answers for the root, and
//! for each directory on the way to a volume or to its user's jobs. These show only the names that
//! lead there, and can't be changed. No token has a lease on a directory that all users share.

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

/// The token's rights are fetched again when they are older. So a new volume shows after this time.
pub(crate) const AGE_MAX: Duration = Duration::from_secs(1);
/// With more known directories of volumes and jobs, all are forgotten.
const TOPS_MAX: usize = 16_384;
/// The time of all made-up directories is in the first second of 2026.
const MADE: Time = Time(1_767_225_600_000_000_000);

struct State {
    rights: Arc<Rights>,
    fetched: Instant,
    /// The path of each made-up directory.
    paths: HashMap<InodeId, String>,
    /// The directories of volumes and jobs by path, and the made-up parent of each.
    tops: HashMap<String, InodeId>,
    parents: HashMap<InodeId, InodeId>,
}

/// What a client with a token knows of the directories above its volumes.
pub(crate) struct Above(Mutex<State>);

/// Whether an inode is made up, if the token has made-up ones. All real inodes but the root have an
/// incarnation in their upper bits.
fn is_made_up(inode: InodeId) -> bool {
    inode.0 >> InodeId::COUNTER_BITS == 0
}

fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

fn is_above(rights: &Rights, path: &str) -> bool {
    let leads_to_jobs = rights.jobs.is_some() && [".ebb", JOBS_PATH].contains(&path);
    path.is_empty() || leads_to_jobs || !rights.names_in(path).is_empty()
}

impl Above {
    pub(crate) fn new(rights: Rights) -> Self {
        let (rights, fetched) = (Arc::new(rights), Instant::now());
        let (paths, tops, parents) = Default::default();
        let state = State { rights: Arc::clone(&rights), fetched, paths, tops, parents };
        let above = Self(Mutex::new(state));
        // A kernel may have their inodes from an earlier process.
        let mut paths = vec![String::new(), ".ebb".into(), JOBS_PATH.into()];
        while let Some(path) = paths.pop() {
            if is_above(&rights, &path) {
                above.inode_of(&path);
                paths.extend(rights.names_in(&path).iter().map(|name| join(&path, name)));
            }
        }
        above
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The path of a made-up directory.
    pub(crate) fn path_of(&self, inode: InodeId) -> Option<String> {
        let state = is_made_up(inode).then(|| self.state())?;
        state.paths.get(&inode).filter(|_| state.rights.everywhere.is_none()).cloned()
    }

    /// The inode follows from the path, so a successor has the same.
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

    /// The directory of the volume on a path, if it is known, and how many names lead to it.
    pub(crate) fn top_on(&self, path: &[Name]) -> Option<(InodeId, usize)> {
        let text = String::from_utf8(path.join(&b'/')).ok()?;
        let state = self.state();
        let volume = &state.rights.volume_at(&text)?.path;
        Some((*state.tops.get(volume)?, volume.split('/').count()))
    }

    /// The error for a change of a made-up directory.
    pub(crate) fn refusal(&self, op: &Op) -> Option<FsError> {
        let touches = op.touches();
        let dirs = touches.names().map(|place| place.dir).chain(touches.inode);
        let dir = match op {
            Op::BeginJob { .. } => None,
            Op::Reserve { dir, .. } => self.path_of(*dir),
            _ => dirs.into_iter().find_map(|dir| self.path_of(dir)),
        }?;
        let rights = Arc::clone(&self.state().rights);
        // EEXIST comes first, as in Linux: `mkdir -p` relies on it.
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
    async fn rights(&self, above: &Above, age_max: Duration) -> Result<Arc<Rights>> {
        if above.state().fetched.elapsed() >= age_max {
            let QueryReply::Rights(rights) =
                self.query_as(SessionId(0), Query::Rights(None)).await?
            else {
                return Err(ClientError::Metadata("no rights in the reply".into()));
            };
            let mut state = above.state();
            if state.rights.roster != rights.roster {
                state.tops.clear();
            }
            (state.rights, state.fetched) = (Arc::new(rights), Instant::now());
        }
        Ok(Arc::clone(&above.state().rights))
    }

    fn made_up(&self, above: &Above, path: &str) -> Attr {
        // `ebb job` tells the mounts of two clusters apart by this time.
        let time = Time(MADE.0 + (self.map.get().cluster.0 % 1_000_000_000) as i64);
        let blank = Attr::blank(above.inode_of(path), FileKind::Directory);
        // `nlink` is for `find` and `du`: the number of subdirectories is unknown.
        Attr { mode: 0o555, nlink: 1, atime: time, mtime: time, ctime: time, ..blank }
    }

    /// Answers a query about a made-up directory. `None`: the query is for the leader.
    #[boxed]
    pub(crate) async fn query_above(
        &self,
        above: &Above,
        query: &Query,
    ) -> Result<Option<QueryReply>> {
        let inode = match query {
            Query::Parent(dir)
                if let Some(parent) = { above.state().parents.get(dir).copied() } =>
            {
                let parent = above.path_of(parent);
                return Ok(parent.map(|path| QueryReply::Attr(self.made_up(above, &path))));
            }
            query => match query.needs() {
                Some(ebb_metaplane_protocol::rights::Need::Inode(inode, _))
                    if is_made_up(inode) =>
                {
                    inode
                }
                _ => return Ok(None),
            },
        };
        let rights = self.rights(above, AGE_MAX).await?;
        let Some(dir) = above.path_of(inode) else { return Ok(None) };
        if !is_above(&rights, &dir) {
            return Err(FsError::Stale.into());
        }
        Ok(Some(match query {
            Query::Lookup { name, .. } | Query::FetchName { name, .. } => {
                let name = str::from_utf8(name).map_err(|_| FsError::NotFound)?;
                QueryReply::Attr(self.child(above, &rights, &dir, name).await?)
            }
            Query::ReadDir { after, limit, .. } | Query::ReadNames { after, limit, .. } => {
                self.page_above(above, &rights, &dir, after, *limit).await?
            }
            Query::Parent(_) => {
                let parent = dir.rsplit_once('/').map_or("", |(parent, _)| parent);
                QueryReply::Attr(self.made_up(above, parent))
            }
            Query::Xattrs(_) => QueryReply::Xattrs(Vec::new()),
            Query::IsThrough(_) => QueryReply::IsThrough(false),
            Query::ReadLink(_) => return Err(FsError::Invalid("not a symbolic link".into()).into()),
            Query::Locked(..) | Query::Closing(_) => QueryReply::Locked(None),
            Query::Fetch(..) => return Err(FsError::IsDirectory.into()),
            _ => QueryReply::Attr(self.made_up(above, &dir)),
        }))
    }

    /// An entry of a made-up directory.
    async fn child(&self, above: &Above, rights: &Rights, dir: &str, name: &str) -> Result<Attr> {
        let path = join(dir, name);
        if is_above(rights, &path) {
            return Ok(self.made_up(above, &path));
        }
        if dir != JOBS_PATH && rights.volume_at(&path).is_none() {
            return Err(FsError::NotFound.into());
        }
        // A volume's directory keeps its name. A job's doesn't.
        let known = above.state().tops.get(&path).copied().filter(|_| dir != JOBS_PATH);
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
        let (parent, mut state) = (above.inode_of(dir), above.state());
        if state.parents.len() >= TOPS_MAX {
            (state.tops, state.parents) = Default::default();
        }
        state.tops.insert(path, attr.inode);
        state.parents.insert(attr.inode, parent);
        Ok(attr)
    }

    async fn page_above(
        &self,
        above: &Above,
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
            match self.child(above, rights, dir, &name).await {
                Ok(attr) => {
                    entries.push(DirEntry { name: name.into(), attr, known: KnownPart::Attrs });
                }
                // The token may just have lost its last volume here.
                Err(ClientError::Fs(FsError::NotFound)) => {
                    if !is_above(&*self.rights(above, Duration::ZERO).await?, dir) {
                        return Err(FsError::Stale.into());
                    }
                }
                Err(e) => return Err(e),
            }
        }
        Ok(QueryReply::Page { entries, end: true })
    }
}
