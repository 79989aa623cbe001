//! Opens many files for reading with one request, by their paths. Each file gets an open lease, as
//! a prefetched file does in `fetch.rs`.
//!
//! **R222 One request opens many paths** *(`tests/scripted/tests/it/client/many.rs`,
//! `tests/e2e/many_files.py`)*. A client may send up to 256 paths that begin at one directory, and
//! belong to one metadata shard. The leader compares their files with the bucket as for any open.
//! Then it resolves the paths again, and grants the open leases under that view of the state. The
//! names get no lease, so the request delays no later change of their directories. With a token the
//! leader checks the right to each file, and writes an audit line for each.
//!
//! The leader leaves a path out if it leads to no regular file, needs a lookup in S3 or a recall,
//! or if the file needs a handle. The client opens such a path in the ordinary way, and only that
//! open reports an error. *Prevents*: a path is resolved, its file is renamed during the
//! comparison, and the client gets it under the old name. One missing file fails the others.

use super::fetch::{PREFETCH_INLINE_BYTES_MAX, PrefetchedFileOrListing, SessionWithRights};
use crate::bucket::outside::Use;
use crate::service::MetadataShardService;
use ebb_dataplane_protocol::{FileAccessGrant, InodeId, SessionId};
use ebb_metaplane_protocol::lease::CacheLease;
use ebb_metaplane_protocol::op::EntryName;
use ebb_metaplane_protocol::query::{
    FETCH_PATH_DEPTH_MAX, FETCH_PATHS_MAX, FetchPathsReply, FileWithOpenLease,
};
use ebb_metaplane_protocol::rights::TokenRights;
use ebb_metaplane_protocol::{Attr, Command, FileKind, FsError, FsResult, QueryReply};
use ebb_namespace::{LookupWithoutS3Result, StateReader};
use std::collections::HashMap;
use std::sync::Arc;

/// A file with its access grant, which isn't signed yet. `None` for a path that is left out.
type UnsignedFile = Option<(Attr, FileAccessGrant)>;

/// Resolves the paths of one request, in one view of the state. Looks each directory up only once.
struct PathResolver<'r, 'p> {
    reader: StateReader<'r>,
    session: SessionId,
    start_dir: InodeId,
    dirs_by_parent_and_name: HashMap<(InodeId, &'p [u8]), Option<InodeId>>,
}

impl<'r, 'p> PathResolver<'r, 'p> {
    fn new(reader: StateReader<'r>, session: SessionId, start_dir: InodeId) -> Self {
        Self { reader, session, start_dir, dirs_by_parent_and_name: HashMap::new() }
    }

    /// The regular file at `path`. `None` if there is none, or if finding it would need S3 or the
    /// recall of another session's delegation.
    fn file_at(
        &mut self,
        service: &MetadataShardService,
        path: &'p [EntryName],
    ) -> Option<InodeId> {
        let (reader, session) = (self.reader, self.session);
        let subdir = |dir: InodeId, name: &[u8]| {
            let found = reader.lookup_with_delegation_holder(session, dir, name).ok()?;
            let (LookupWithoutS3Result::Found { attr, .. }, None) = found else { return None };
            (attr.kind == FileKind::Directory).then_some(attr.inode)
        };
        let (file_name, dir_names) = path.split_last()?;
        let mut dir = self.start_dir;
        for name in dir_names {
            let known = self.dirs_by_parent_and_name.entry((dir, name.as_slice()));
            dir = (*known.or_insert_with(|| subdir(dir, name)))?;
        }
        service.file_inode_without_s3_or_recall(reader, session, dir, file_name)
    }
}

impl MetadataShardService {
    /// Answers [`ebb_metaplane_protocol::Query::FetchPaths`]. The caller must have checked the
    /// right to read `dir`. The right to read each file is checked here.
    pub(super) async fn open_paths_with_open_leases(
        self: &Arc<Self>,
        session: SessionId,
        dir: InodeId,
        paths: &[Vec<EntryName>],
        rights: Option<&TokenRights>,
    ) -> FsResult<QueryReply> {
        if paths.len() > FETCH_PATHS_MAX || paths.iter().any(|p| p.len() > FETCH_PATH_DEPTH_MAX) {
            return Err(FsError::Invalid(format!(
                "more than {FETCH_PATHS_MAX} paths, or one with over {FETCH_PATH_DEPTH_MAX} names"
            )));
        }
        let requester = SessionWithRights(session, rights);
        // Each file needs several walks up to the root. The cache saves loading their inodes again.
        let (chosen, uses) = self
            .read_state(|r| r.with_record_cache(|r| self.find_files(r, requester, dir, paths)))?;
        self.bucket_manager.revalidate_files_if_due(&uses).await;
        if chosen.iter().all(Option::is_none) || !self.register_for_open_leases(session).await? {
            return Ok(QueryReply::FetchedPaths(None));
        }
        let read = self.voter.read(|r| {
            r.with_record_cache(|r| self.grant_leases_for_paths(r, requester, dir, paths, &chosen))
        });
        let reply = read.await?.map(|(cache_lease, files)| {
            let sign = |(attr, grant): (Attr, FileAccessGrant)| FileWithOpenLease {
                attr,
                grant: self.sign_grant(&grant),
            };
            let files = files.into_iter().map(|file| file.map(sign)).collect();
            FetchPathsReply { cache_lease, files }
        });
        Ok(QueryReply::FetchedPaths(reply))
    }

    /// Returns the file at each path, if the requester may read it, its attributes are known, and
    /// it may get an open lease. Also returns the parts of the bucket on which these files depend.
    fn find_files(
        &self,
        r: StateReader<'_>,
        SessionWithRights(session, rights): SessionWithRights<'_>,
        dir: InodeId,
        paths: &[Vec<EntryName>],
    ) -> FsResult<(Vec<Option<InodeId>>, Vec<Use>)> {
        // If `dir` has moved to another metadata shard, this error sends the client there.
        r.attr_and_is_incomplete(dir)?;
        let may_read = |file: &InodeId| {
            rights.is_none_or(|rights| {
                r.volume_of_inode(*file).is_ok_and(|volume| rights.right_in(volume).is_some())
            })
        };
        let mut resolver = PathResolver::new(r, session, dir);
        let (mut files, mut uses) = (Vec::new(), Vec::new());
        for path in paths {
            let file = resolver.file_at(self, path).filter(may_read);
            let bucket = &self.bucket_manager;
            files.push(file.filter(|file| bucket.add_use_for_open_lease(r, *file, &mut uses)));
        }
        Ok((files, uses))
    }

    /// Has the log record that the session may have open leases, unless it has done so (R59).
    /// Returns `false` if the session can get no lease now.
    async fn register_for_open_leases(self: &Arc<Self>, session: SessionId) -> FsResult<bool> {
        let is_registered = self.voter.read_local_state(|r| r.may_have_open_leases(session));
        if is_registered? {
            return Ok(true);
        }
        if self.voter.leases().grant(session, &[]).is_none() {
            return Ok(false);
        }
        self.submit_command(Command::AllowOpenLeases(session)).await?;
        Ok(true)
    }

    /// Grants open leases on the files in `chosen` that are still at their paths. Stops after the
    /// file with which the reply has enough inline data. Call this inside the
    /// `Voter::read` closure that provides `r`.
    fn grant_leases_for_paths(
        &self,
        r: StateReader<'_>,
        requester: SessionWithRights<'_>,
        dir: InodeId,
        paths: &[Vec<EntryName>],
        chosen: &[Option<InodeId>],
    ) -> Option<(CacheLease, Vec<UnsignedFile>)> {
        let mut resolver = PathResolver::new(r, requester.0, dir);
        let (mut files, mut inline_bytes) = (Vec::<UnsignedFile>::new(), 0);
        for (path, &inode) in paths.iter().zip(chosen) {
            let found = inode
                .filter(|_| resolver.file_at(self, path) == inode)
                .and_then(|inode| self.read_prefetch_file_or_listing(r, requester, inode, &mut 0));
            let Some(PrefetchedFileOrListing::File(file)) = found else {
                files.push(None);
                continue;
            };
            inline_bytes += file.1.layout.inline_data_bytes;
            files.push(Some(*file));
            if inline_bytes >= PREFETCH_INLINE_BYTES_MAX {
                break;
            }
        }
        let inodes: Vec<InodeId> = files.iter().flatten().map(|(attr, _)| attr.inode).collect();
        inodes.iter().for_each(|inode| self.bucket_manager.record_file_opened(*inode));
        let (lease, leased_count) =
            self.voter.leases().grant_leases_for_file_open(requester.0, &inodes, inodes.len())?;
        // A limit may have allowed open leases on the first files only.
        files.iter_mut().filter(|file| file.is_some()).skip(leased_count).for_each(|f| *f = None);
        Some((lease, files))
    }
}
