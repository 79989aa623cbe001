//! Authorisation of users' tokens: the rights that a token gives, and the rights that each request
//! needs (R116, R120). No I/O.
//!
//! The metadata leader and the S3 gateway both check access with [`TokenRights`]. The `match`
//! expressions that list the required rights have no `_` arm. So a new request doesn't compile
//! until its rights are stated.

use crate::admin::AdminCall;
use crate::lock::{APPEND_LOCK_OWNER, LockMode, new_append_lock_request};
use crate::op::{NewFileContentSource, Op};
use crate::query::Query;
use crate::user_table::{AccessRight, UserTable, UserTableChange, is_path_within};
use crate::{FsError, FsResult, xattr};
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::token::{Caveat, Claims, MACHINE_ID_PREFIX};
use ebb_dataplane_protocol::{HandleId, InodeId, UserId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};

/// A special entry for a token's list of allowed volume paths. It allows access to all jobs
/// (temporary directories) that the token's user owns.
pub const JOBS_PATH: &str = ".ebb/jobs";

/// A volume that a token may use.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct AllowedVolume {
    /// The volume's id.
    pub id: VolumeId,
    /// The volume's path from the root directory, without a slash at either end.
    pub path: String,
    /// What the token may do in the volume.
    pub right: AccessRight,
}

/// What a token allows: its user's rights in the user table, restricted by the token's caveats.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TokenRights {
    /// The id of the user that the token belongs to.
    pub user: UserId,
    /// The version of the user table.
    pub user_table_version: u64,
    /// What the token may do in the whole file system. Only an admin's token has such a right.
    pub cluster_wide_right: Option<AccessRight>,
    /// What the token may do in the jobs (temporary directories) that its user owns. `None`: no
    /// access.
    pub own_jobs_right: Option<AccessRight>,
    /// The volumes that the token may use, in the order of their numbers.
    pub volumes: Vec<AllowedVolume>,
}

/// Returns the error for a write with a token that may only read the volume.
pub fn read_only_token_error() -> FsError {
    FsError::Denied("the token may only read here".into())
}

impl UserTable {
    /// Computes the rights of a token whose secret the caller has verified. The caller checks
    /// the token's expiry and its id, which its renewals don't share.
    pub fn rights(&self, claims: &Claims) -> FsResult<TokenRights> {
        // No user has the revocation epoch 0. That value marks a token that only opens the
        // cluster's web page.
        if claims.revocation_epoch == 0 {
            let why = "this token opens only the web page: `ebb token create` makes one for files";
            return Err(FsError::Denied(why.into()));
        }
        let user =
            self.user_by_name(&claims.user).ok().filter(|u| u.epoch == claims.revocation_epoch);
        let Some(user) = user.filter(|user| !user.is_revoked) else {
            return Err(FsError::Denied("the token was revoked: ask for a new one".into()));
        };
        let is_read_only = claims.caveats.contains(&Caveat::ReadOnly);
        let most = if is_read_only { AccessRight::Read } else { AccessRight::Write };
        let lists = claims.caveats.iter().filter_map(|caveat| match caveat {
            Caveat::Volumes(paths) => Some(paths),
            Caveat::ReadOnly | Caveat::Until(_) | Caveat::Id(_) => None,
        });
        let lists: Vec<&Vec<String>> = lists.collect();
        let is_listed = |path: &str| lists.iter().all(|list| list.iter().any(|p| p == path));
        let mut volumes = Vec::new();
        for volume in &self.volumes {
            let right = user.is_admin.then_some(AccessRight::Write).or(volume.right_of(user.id));
            let (Some(right), path) = (right, &volume.path) else { continue };
            let mut listed = lists.iter().copied().flatten();
            if let Some(inside) = listed.find(|p| *p != path && is_path_within(p, path)) {
                return Err(FsError::Denied(format!(
                    "the token names /{inside}, but tokens are for whole volumes, such as /{path}"
                )));
            }
            if is_listed(path) {
                volumes.push(AllowedVolume {
                    id: volume.id,
                    path: path.clone(),
                    right: right.min(most),
                });
            }
        }
        volumes.sort_unstable_by_key(|volume| volume.id);
        Ok(TokenRights {
            user: user.id,
            user_table_version: self.version,
            cluster_wide_right: (user.is_admin && lists.is_empty()).then_some(most),
            own_jobs_right: is_listed(JOBS_PATH).then_some(most),
            volumes,
        })
    }

    /// Whether the session's token is revoked, or any access right of its user was revoked or
    /// reduced since the session was opened. The session must then end, because its open files and
    /// caches may still rely on that right (R118).
    pub fn has_session_user_lost_rights(&self, session_token: &SessionTokenInfo) -> bool {
        self.user_by_id(session_token.user)
            .is_none_or(|user| session_token.user_table_version < user.lost_at)
            || session_token.id.as_ref().is_some_and(|id| self.is_token_revoked(id))
    }

    /// Returns whether a token without an operator's rights may make `change` to the user table.
    /// Only one kind of change is allowed: a volume's owner may give another user more access to
    /// that volume.
    ///
    /// Reducing access needs an operator, because a user who loses a right also loses all sessions
    /// (R118).
    pub fn is_allowed_for_volume_owner(
        &self,
        rights: &TokenRights,
        change: &UserTableChange,
    ) -> bool {
        let UserTableChange::Share { path, user, right } = change else { return false };
        let Ok(volume) = self.volume_by_path(path) else { return false };
        let before = self.user_by_name(user).ok().and_then(|user| volume.right_of(user.id));
        let may_write = rights.right_in(volume.id) == Some(AccessRight::Write);
        volume.owner == rights.user && may_write && *right >= before
    }
}

impl TokenRights {
    /// Whether the token may do all that a client with the cluster key may.
    pub fn is_operator(&self) -> bool {
        self.cluster_wide_right == Some(AccessRight::Write)
    }

    /// What the token may do with an inode of this volume ([`Attr::volume`](crate::Attr::volume)).
    pub fn right_in(&self, volume: VolumeId) -> Option<AccessRight> {
        let own = match volume.owner_if_job_volume() {
            Some(owner) => self.own_jobs_right.filter(|_| owner == self.user),
            None => {
                let at = self.volumes.binary_search_by_key(&volume, |allowed| allowed.id);
                at.ok().map(|at| self.volumes[at].right)
            }
        };
        own.max(self.cluster_wide_right)
    }

    /// Checks that the token has the `wanted` right in this volume. If the token may not even read
    /// the volume, the error is `Stale`, the same as for an inode that doesn't exist.
    pub fn check(&self, volume: VolumeId, wanted: AccessRight) -> FsResult<()> {
        match self.right_in(volume) {
            None => Err(FsError::Stale),
            Some(right) if right < wanted => Err(read_only_token_error()),
            Some(_) => Ok(()),
        }
    }

    /// Finds the volume that contains `path`, among those that the token may use. Paths have no
    /// slash at either end.
    pub fn volume_containing_path(&self, path: &str) -> Option<&AllowedVolume> {
        self.volumes.iter().find(|volume| is_path_within(path, &volume.path))
    }

    /// Returns the sorted names that the token may see in `dir`, a directory outside of all
    /// volumes. A name is visible if it is a volume that the token may use, or an ancestor of such
    /// a volume.
    pub fn visible_names_in_dir(&self, dir: &str) -> Vec<&str> {
        let below = self.volumes.iter().filter(|v| v.path != dir && is_path_within(&v.path, dir));
        let rests = below.map(|volume| volume.path[dir.len()..].trim_start_matches('/'));
        let mut names: Vec<&str> = rests.filter_map(|rest| rest.split('/').next()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

/// What a session records about the token that its client authenticated with: the user, the token's
/// identity and its expiry.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SessionTokenInfo {
    /// The token's user.
    pub user: UserId,
    /// A hash that identifies the token across renewals ([`Claims::token_identity_hash`]).
    pub token_identity_hash: u128,
    /// When the token expires, in seconds since 1970 ([`Claims::expires_at_unix_s`]).
    pub expires_at_unix_s: u64,
    /// The version of the user table that allowed the session.
    pub user_table_version: u64,
    /// The token's id ([`Claims::id`]).
    #[rkyv(with = Since<2>)]
    pub id: Option<String>,
}

impl SessionTokenInfo {
    /// Whether a caller has the token of a session's `opener`, or a renewal of it (R117). `None`
    /// is the cluster key. A renewal may have another id, unless the id names a machine: all
    /// machines get the same token for one volume, apart from that id.
    pub fn is_same_holder(opener: Option<&Self>, caller: Option<&Self>) -> bool {
        let (Some(opener), Some(caller)) = (opener, caller) else { return opener == caller };
        let is_of_machine = opener.id.as_ref().is_some_and(|id| id.starts_with(MACHINE_ID_PREFIX));
        opener.token_identity_hash == caller.token_identity_hash
            && (!is_of_machine || opener.id == caller.id)
    }
}

/// A permission that a token must have for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredRight {
    /// The token needs this right in the volume that contains the inode.
    Inode(InodeId, AccessRight),
    /// The token needs this right for an open file, which is given by a handle of the session. The
    /// right is checked in the file's volume.
    Handle(HandleId, AccessRight),
    /// The token needs the right to manage the job with this id: to renew its temporary directory,
    /// or to end it.
    Job(u64),
    /// The right to begin a job.
    NewJob,
    /// The token needs an operator's rights. The text names the action, for the error message.
    Operator(&'static str),
}

impl Op {
    /// Returns the permissions that a token needs for this operation. The order matters: the first
    /// inode in the returned list decides which metadata shard checks the request.
    pub fn required_rights(&self) -> Vec<RequiredRight> {
        let write = |inode: &InodeId| RequiredRight::Inode(*inode, AccessRight::Write);
        let right = |writes| if writes { AccessRight::Write } else { AccessRight::Read };
        match self {
            Self::Create { parent, .. }
            | Self::Mkdir { parent, .. }
            | Self::Mknod { parent, .. }
            | Self::Unlink { parent, .. }
            | Self::Rmdir { parent, .. }
            | Self::MkdirWithoutMarker { parent, .. }
            | Self::Delete { parent, .. }
            | Self::CreateTmpfile { dir: parent, .. } => vec![write(parent)],
            // A batch of changes in delegated directories needs no check here. The leader never
            // delegates a directory that the token may not write, and the state machine drops
            // changes in directories that aren't delegated.
            Self::Batch(_) | Self::Stage(_) => Vec::new(),
            Self::Rename { parent, new_parent, .. } => vec![write(new_parent), write(parent)],
            Self::Link { inode, parent, .. } => vec![write(parent), write(inode)],
            Self::Publish(p) => match &p.content_source {
                NewFileContentSource::InlineData(_) => vec![write(&p.parent_dir)],
                // Only a gateway may set an etag and headers. Otherwise a user could forge an MD5
                // or a checksum.
                NewFileContentSource::Reserved { object: Some(_), .. } => {
                    vec![write(&p.parent_dir), RequiredRight::Operator("the PUT of a gateway")]
                }
                NewFileContentSource::Reserved { commit, .. } => {
                    vec![write(&p.parent_dir), write(&commit.inode)]
                }
            },
            Self::Open { inode, open } => {
                vec![RequiredRight::Inode(*inode, right(open.write || open.truncate))]
            }
            Self::Regrant { handle, write, .. } => {
                vec![RequiredRight::Handle(*handle, right(*write))]
            }
            Self::Append { inode, handle } => {
                let handle = handle.map(|handle| RequiredRight::Handle(handle, AccessRight::Write));
                handle.into_iter().chain([write(inode)]).collect()
            }
            Self::Commit(commit) => {
                vec![write(&commit.inode)]
            }
            Self::SetXattr { inode, name, .. } if xattr::is_operator_only_xattr(name) => {
                vec![write(inode), RequiredRight::Operator("this attribute")]
            }
            Self::SetAttr { inode, .. }
            | Self::SetXattr { inode, .. }
            | Self::Extend { inode, .. } => vec![write(inode)],
            // A lock with the owner `APPEND_LOCK_OWNER` stops all other writers of the file. So a
            // user's token may only release that lock here. Taking the lock goes through
            // `Op::Append`, which needs the right to write.
            Self::Lock { lock, .. }
                if lock.owner == APPEND_LOCK_OWNER
                    && *lock != new_append_lock_request(LockMode::Unlock) =>
            {
                vec![RequiredRight::Operator("this owner of a lock")]
            }
            Self::Lock { inode, .. } | Self::ReleaseLocks { inode, .. } => {
                vec![RequiredRight::Inode(*inode, AccessRight::Read)]
            }
            Self::BeginJob { .. } => vec![RequiredRight::NewJob],
            Self::HoldJob { job, .. } | Self::EndJob { job } => vec![RequiredRight::Job(*job)],
            // These operations need no permission, because they only close the session's own
            // handles or cancel its own request.
            Self::Release { .. } | Self::Cancel { .. } => Vec::new(),
        }
    }

    /// Whether the operation can result in a new open file handle for its session.
    pub fn may_open_handle(&self) -> bool {
        use Op::*;
        matches!(
            self,
            Create { .. } | Open { .. } | CreateTmpfile { .. } | Append { handle: None, .. }
        )
    }

    /// Returns whether the operation's reply may contain a signed permission to write the file on
    /// data nodes.
    pub fn may_return_write_grant(&self) -> bool {
        match self {
            Self::Create { open, .. } | Self::Open { open, .. } => open.write,
            Self::Regrant { write, .. } => *write,
            op => matches!(op, Self::CreateTmpfile { .. } | Self::Append { .. }),
        }
    }
}

impl Query {
    /// Returns the permission that a token needs for this query, if any.
    pub fn required_rights(&self) -> Option<RequiredRight> {
        match self {
            Self::Lookup { parent: inode, .. }
            | Self::FetchName { parent: inode, .. }
            | Self::FetchPaths { dir: inode, .. }
            | Self::GetAttr(inode)
            | Self::Version(inode)
            | Self::ReadDir { inode, .. }
            | Self::ReadNames { inode, .. }
            | Self::ReadLink(inode)
            | Self::Parent(inode)
            | Self::CompareWithS3(inode)
            | Self::Locked(inode, _)
            | Self::AnnounceClose(inode)
            | Self::Xattrs(inode)
            | Self::IsWriteThrough(inode)
            | Self::HiddenKeys(inode)
            | Self::IsOpenForWriting(inode)
            | Self::BytesOnNodes(inode)
            | Self::Fetch(inode, _) => Some(RequiredRight::Inode(*inode, AccessRight::Read)),
            Self::Rights(Some(_)) => Some(RequiredRight::Operator("the rights of another token")),
            // These queries need no right: the leader limits the reply to what the token may see.
            Self::Resolve { .. } | Self::Jobs | Self::Rights(None) => None,
            Self::Map { .. } | Self::StatFs | Self::BucketUrl(()) | Self::Handles { .. } => None,
        }
    }
}

impl AdminCall {
    /// Returns the permission that a token needs for this call, if any.
    pub fn required_rights(&self) -> Option<RequiredRight> {
        match self {
            Self::Store { inode }
            | Self::Warm { inode }
            | Self::WarmProgress { inode }
            | Self::WarmAs { inode, .. }
            | Self::WarmProgressAs { inode, .. }
            | Self::Totals(crate::totals::TotalsRequest { inode, .. }) => {
                Some(RequiredRight::Inode(*inode, AccessRight::Read))
            }
            Self::Flush { inode, .. }
            | Self::Evict { inode }
            | Self::Clear { inode }
            | Self::SendDeletes(inode) => Some(RequiredRight::Inode(*inode, AccessRight::Write)),
            // These calls need no right: the leader limits the reply to what the token may see.
            Self::Volumes | Self::Usage { .. } => None,
            Self::Change(_)
            | Self::Users
            | Self::Token(_)
            | Self::Tokens(())
            | Self::Revert
            | Self::DropStuckData { .. }
            | Self::Status
            | Self::PollStatus(..)
            | Self::UnsyncedPgs(_)
            | Self::History
            | Self::Labels { .. }
            | Self::Bucket(_)
            | Self::Upgrade(_)
            | Self::AssignZone(_)
            | Self::SetDesiredNodes { .. }
            | Self::EnableAutoSizing(_)
            | Self::Resize { .. }
            | Self::SetWarnings(_)
            | Self::SetNodeState { .. }
            | Self::MovePg { .. }
            | Self::Shutdown { .. }
            | Self::ConfirmShutdown
            | Self::SuspendFlushDelay(())
            | Self::Resume
            | Self::Abandon { .. }
            | Self::ForgetNode { .. }
            | Self::StoreLost { .. }
            | Self::Check(_)
            | Self::Repair(_)
            | Self::StrayData
            | Self::Dump(_)
            | Self::Load(..)
            | Self::Voters
            | Self::AddVoter { .. }
            | Self::RemoveVoter { .. }
            | Self::Shards => Some(RequiredRight::Operator("this command")),
        }
    }
}
