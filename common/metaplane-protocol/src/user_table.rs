//! The user table: all users, volumes, added buckets and kept paths of a cluster, and the changes
//! that operators make (R113, R119).
//!
//! The first metadata shard decides each change. The other shards keep a copy of the whole table.
//! Another copy is saved in the S3 bucket.

use crate::buckets::{ADDED_BUCKETS_MAX, AddedBucket};
use crate::job::RESERVED_DIR_NAME;
use crate::keep::KeptPath;
use crate::{FsError, FsResult};
use ebb_dataplane_protocol::codec::{self, Needs, Since};
use ebb_dataplane_protocol::token::{
    USER_NAME_BYTES_MAX, is_token_id, is_user_name, is_volume_path,
};
use ebb_dataplane_protocol::{BucketId, NAME_BYTES_MAX, UserId, VolumeId};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// Limit of the encoded user table, which is one log entry. About 3,000 users with a volume each
/// fit.
pub const USER_TABLE_BYTES_MAX: usize = 512 << 10;
/// Maximum length of a volume's path, in bytes. It leaves half of an S3 key for the names below.
const VOLUME_PATH_BYTES_MAX: usize = 512;
/// Maximum number of revoked token ids.
const REVOKED_TOKEN_IDS_MAX: usize = 1_024;

/// A quota: the maximum bytes and directory entries of a volume, or of all jobs of a user.
/// `u64::MAX` means unlimited.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct QuotaLimits {
    /// Maximum total size of the files, in bytes.
    pub bytes: u64,
    /// Maximum total number of directory entries, in all directories under the quota.
    pub names: u64,
}

impl Default for QuotaLimits {
    fn default() -> Self {
        Self { bytes: u64::MAX, names: u64::MAX }
    }
}

/// A user's access level in a volume.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum AccessRight {
    /// The user may list, read and lock files.
    Read,
    /// The user may read and change every file in the volume, whatever the file's owner and mode
    /// are.
    Write,
}

/// An identity at an OpenID Connect provider.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct OidcIdentity {
    /// The `iss` claim in the provider's tokens.
    pub issuer: String,
    /// The `sub` claim in the provider's tokens, which identifies the user.
    pub subject: String,
}

/// A user of the cluster. A revoked user stays in the user table, because that user may still own
/// volumes.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct User {
    /// The user's id, from 1 on.
    pub id: UserId,
    /// The user's name.
    pub name: String,
    /// The number that each of the user's tokens must contain to be valid. Changing the number
    /// revokes all of those tokens. It is set to the user table's version when the user is added or
    /// revoked.
    pub epoch: u64,
    /// The user table's version when an access right of this user was last revoked or reduced. The
    /// user's sessions from before that version are ended, because they may still rely on that
    /// right (R118).
    pub lost_at: u64,
    /// Whether the user may do all that a client with the cluster key may.
    pub is_admin: bool,
    /// Whether the user is revoked, and so gets no token.
    pub is_revoked: bool,
    /// The OpenID Connect identities that can log in as this user.
    pub logins: Vec<OidcIdentity>,
    /// The quota for all of the user's jobs together.
    pub job_limits: QuotaLimits,
}

/// A directory with its own rights and quota.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Volume {
    /// The volume's id, which is never reused.
    pub id: VolumeId,
    /// The volume's path from the root directory, without a slash at either end.
    pub path: String,
    /// The user who pays for the volume, and may write in it. [`UserId::OPERATOR`]: no user owns
    /// the volume.
    pub owner: UserId,
    /// The users other than the owner who have access to the volume, and their rights.
    pub shares: Vec<(UserId, AccessRight)>,
    /// The volume's quota.
    pub limits: QuotaLimits,
}

impl Volume {
    /// Returns a user's right in the volume as its owner or through a share. Ignores whether the
    /// user is an admin.
    pub fn right_of(&self, user: UserId) -> Option<AccessRight> {
        let shared = || self.shares.iter().find(|(id, _)| *id == user).map(|(_, right)| *right);
        (self.owner == user).then_some(AccessRight::Write).or_else(shared)
    }
}

/// Whether `path` is `dir`, or below it. Paths have no slash at either end; the root directory's is
/// empty.
pub fn is_path_within(path: &str, dir: &str) -> bool {
    let rest = path.strip_prefix(dir);
    dir.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// All users and volumes.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct UserTable {
    /// The version of this table of users and volumes; 0 before the first change. Each change
    /// raises the version to at least the current time in ms since 1970.
    ///
    /// [`User::epoch`], which invalidates revoked tokens, is taken from this version. So even a
    /// table that is created anew never makes an old token valid again.
    pub version: u64,
    /// The id of the most recently created volume.
    pub last_volume: VolumeId,
    /// All users, in the order of their ids, which have no gaps.
    pub users: Vec<User>,
    /// The volumes. No volume is below another.
    pub volumes: Vec<Volume>,
    /// The added buckets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<AddedBucket>,
    /// The kept paths. None is below another.
    #[rkyv(with = Since<2>)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_paths: Vec<KeptPath>,
    /// The table's version when an operator last stopped keeping a path, or 0.
    #[rkyv(with = Since<2>)]
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_kept_path_removal: u64,
    /// The ids of the tokens that were revoked one by one, sorted.
    #[rkyv(with = Since<2>)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked_token_ids: Vec<String>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// A change of the cluster's table of users and volumes. Each change is safe to repeat, but a
/// repeated removal of a volume or a kept path fails with `Invalid`.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum UserTableChange {
    /// Adds a user, or changes an existing user. If the user was revoked, this change reinstates
    /// the user, who can then get new tokens.
    AddUser {
        /// The user's name.
        name: String,
        /// Whether the user is an admin. With `None`, an existing user keeps the current setting,
        /// and a new user is no admin.
        is_admin: Option<bool>,
        /// OpenID Connect identities to add to the user.
        logins: Vec<OidcIdentity>,
        /// The quota for all of the user's jobs (temporary directories) together. With `None`, an
        /// existing user keeps the current quota, and a new user has no limits.
        job_limits: Option<QuotaLimits>,
    },
    /// Ends all tokens, logins and sessions of the user with this name. The user's files stay.
    Revoke(String),
    /// Makes a directory a volume. The directory needn't exist yet.
    CreateVolume {
        /// The directory's path.
        path: String,
        /// The owner's name.
        owner: Option<String>,
        /// The volume's quota.
        limits: QuotaLimits,
    },
    /// Turns the volume at the given path back into an ordinary directory. Its files stay.
    RemoveVolume(String),
    /// Removes the volume at the given path, for a caller that deletes the volume's files too.
    ///
    /// The sessions of the volume's users continue, because no files are left to protect. In
    /// contrast, [`Self::RemoveVolume`] ends those sessions, because the users lose their right to
    /// files that stay (R118).
    DeleteVolume(String),
    /// Sets what a user may do in a volume.
    Share {
        /// The volume's path.
        path: String,
        /// The user's name.
        user: String,
        /// The user's new right. `None` takes all access away.
        right: Option<AccessRight>,
    },
    /// Sets the quota of a volume. A limit that is `None` stays unchanged.
    Limit {
        /// The volume's path.
        path: String,
        /// Maximum total size of the volume's files, in bytes.
        bytes: Option<u64>,
        /// Maximum number of directory entries in the volume.
        names: Option<u64>,
    },
    /// Keeps the data at and below this path in the cache, and fetches it now (R287).
    Keep(#[rkyv(with = Needs<2>)] String),
    /// Stops keeping this path.
    StopKeeping(#[rkyv(with = Needs<2>)] String),
    /// Ends the tokens with this id, and the sessions that they have opened.
    RevokeToken(#[rkyv(with = Needs<2>)] String),
    /// Makes the tokens with this id valid again.
    RestoreToken(#[rkyv(with = Needs<2>)] String),
}

fn invalid_argument_error<T>(why: String) -> FsResult<T> {
    Err(FsError::Invalid(why))
}

impl UserTable {
    /// Finds the user with this name.
    pub fn user_by_name(&self, name: &str) -> FsResult<&User> {
        let found = self.users.iter().find(|user| user.name == name);
        found.ok_or_else(|| FsError::Invalid(format!("no user {name:?}: `ebb user add` adds one")))
    }

    /// Finds the user with this id.
    pub fn user_by_id(&self, id: UserId) -> Option<&User> {
        self.users.get((id.0 as usize).checked_sub(1)?)
    }

    /// Whether the tokens with this id are revoked.
    pub fn is_token_revoked(&self, id: &str) -> bool {
        self.revoked_token_ids.binary_search_by(|revoked| revoked.as_str().cmp(id)).is_ok()
    }

    fn volume_index(&self, path: &str) -> FsResult<usize> {
        let found = self.volumes.iter().position(|volume| volume.path == path);
        found.ok_or_else(|| {
            FsError::Invalid(format!("/{path} is no volume: `ebb volume list` shows them"))
        })
    }

    /// Finds the volume with exactly this path.
    pub fn volume_by_path(&self, path: &str) -> FsResult<&Volume> {
        Ok(&self.volumes[self.volume_index(path)?])
    }

    /// Returns a copy of the user table with `change` applied at time `now_ms`. The version stays
    /// the same if the change has no effect.
    pub fn with_change(&self, change: &UserTableChange, now_ms: u64) -> FsResult<Self> {
        let mut next = self.clone();
        let version = self.next_version(now_ms);
        next.apply(change, version)?;
        if next == *self {
            return Ok(next);
        }
        next.version = version;
        let bytes = codec::encoded_bytes::<Self>;
        if bytes(&next) > USER_TABLE_BYTES_MAX.max(bytes(self)) {
            let most = USER_TABLE_BYTES_MAX >> 10;
            return invalid_argument_error(format!(
                "users, volumes, shares and kept paths take {most} KiB already"
            ));
        }
        for user in &mut next.users {
            let was_admin = self.user_by_id(user.id).is_some_and(|before| before.is_admin);
            let after = |v: &Volume| next.volumes.iter().find(|n| n.id == v.id)?.right_of(user.id);
            let loses = |v: &Volume| v.right_of(user.id).is_some_and(|r| Some(r) > after(v));
            let loses = self.volumes.iter().any(loses)
                && !matches!(change, UserTableChange::DeleteVolume(_));
            if was_admin && !user.is_admin || loses {
                user.lost_at = version;
            }
        }
        next.check_invariants().map(|()| next)
    }

    /// Returns a copy of the user table in which `directory` has this bucket, or none.
    pub fn with_bucket(
        &self,
        directory: &str,
        bucket: Option<AddedBucket>,
        now_ms: u64,
    ) -> FsResult<Self> {
        let mut next = self.clone();
        next.buckets.retain(|other| other.directory != directory);
        next.buckets.extend(bucket);
        next.buckets.sort_by(|a, b| a.directory.cmp(&b.directory));
        if next != *self {
            next.version = self.next_version(now_ms);
        }
        next.check_invariants().map(|()| next)
    }

    /// Finds the added bucket with this id.
    pub fn bucket_by_id(&self, id: BucketId) -> Option<&AddedBucket> {
        self.buckets.iter().find(|bucket| bucket.id == id)
    }

    fn next_version(&self, now_ms: u64) -> u64 {
        now_ms.max(self.version.saturating_add(1))
    }

    fn check_buckets(&self) -> FsResult<()> {
        if self.buckets.len() > ADDED_BUCKETS_MAX {
            return invalid_argument_error(format!(
                "a cluster has at most {ADDED_BUCKETS_MAX} added buckets: remove one first"
            ));
        }
        let (mut ids, mut directories) = (BTreeSet::from([BucketId::FIRST]), BTreeSet::new());
        for AddedBucket { id, directory, .. } in &self.buckets {
            if !is_volume_path(directory)
                || directory.contains(['/', '\0'])
                || directory.len() > NAME_BYTES_MAX
                || directory.as_bytes() == RESERVED_DIR_NAME
            {
                return invalid_argument_error(format!(
                    "{directory:?} can't have a bucket: use a directory right below the root, such \
                     as /models"
                ));
            }
            if !ids.insert(*id) || !directories.insert(directory) {
                return invalid_argument_error(format!(
                    "the bucket of /{directory} has a wrong number, or exists twice"
                ));
            }
        }
        Ok(())
    }

    fn apply(&mut self, change: &UserTableChange, version: u64) -> FsResult<()> {
        match change {
            UserTableChange::AddUser { name, is_admin, logins, job_limits } => {
                if self.user_by_name(name).is_err() {
                    self.users.push(User {
                        id: UserId(self.users.len() as u32 + 1),
                        name: name.clone(),
                        epoch: version,
                        lost_at: 0,
                        is_admin: false,
                        is_revoked: false,
                        logins: Vec::new(),
                        job_limits: QuotaLimits::default(),
                    });
                }
                let user = self.user_by_name_mut(name)?;
                user.is_revoked = false;
                user.is_admin = is_admin.unwrap_or(user.is_admin);
                user.job_limits = job_limits.unwrap_or(user.job_limits);
                user.logins.retain(|login| !logins.contains(login));
                user.logins.extend(logins.iter().cloned());
            }
            UserTableChange::Revoke(name) => {
                let user = self.user_by_name_mut(name)?;
                if !user.is_revoked {
                    (user.epoch, user.lost_at) = (version, version);
                    (user.is_revoked, user.is_admin) = (true, false);
                    user.logins.clear();
                }
            }
            UserTableChange::CreateVolume { path, owner, limits } => {
                let owner = owner.as_ref().map(|name| self.user_by_name(name)).transpose()?;
                let owner = owner.map_or(UserId::OPERATOR, |user| user.id);
                match self.volume_by_path(path) {
                    Ok(there) if (there.owner, there.limits) == (owner, *limits) => {}
                    Ok(_) => {
                        return invalid_argument_error(format!(
                            "/{path} is a volume already, with another owner or quota"
                        ));
                    }
                    Err(_) => {
                        self.last_volume = VolumeId(self.last_volume.0 + 1);
                        let (id, path, limits) = (self.last_volume, path.clone(), *limits);
                        self.volumes.push(Volume { id, path, owner, shares: Vec::new(), limits });
                    }
                }
            }
            UserTableChange::RemoveVolume(path) | UserTableChange::DeleteVolume(path) => {
                self.volumes.remove(self.volume_index(path)?);
                if let UserTableChange::DeleteVolume(_) = change {
                    self.kept_paths.retain(|kept| !is_path_within(&kept.path, path));
                }
            }
            UserTableChange::Keep(path) => self.add_kept_path(path, version)?,
            UserTableChange::StopKeeping(path) => self.remove_kept_path(path, version)?,
            UserTableChange::RevokeToken(id) => {
                if let Err(at) = self.revoked_token_ids.binary_search(id) {
                    self.revoked_token_ids.insert(at, id.clone());
                }
            }
            UserTableChange::RestoreToken(id) => self.revoked_token_ids.retain(|other| other != id),
            UserTableChange::Share { path, user, right } => {
                let (id, at) = (self.user_by_name(user)?.id, self.volume_index(path)?);
                let volume = &mut self.volumes[at];
                if volume.owner == id {
                    return invalid_argument_error(format!(
                        "{user} owns /{path}, and so may always write there"
                    ));
                }
                volume.shares.retain(|(other, _)| *other != id);
                volume.shares.extend(right.map(|right| (id, right)));
                volume.shares.sort_unstable();
            }
            UserTableChange::Limit { path, bytes, names } => {
                let at = self.volume_index(path)?;
                let limits = &mut self.volumes[at].limits;
                limits.bytes = bytes.unwrap_or(limits.bytes);
                limits.names = names.unwrap_or(limits.names);
            }
        }
        Ok(())
    }

    fn user_by_name_mut(&mut self, name: &str) -> FsResult<&mut User> {
        let at = self.user_by_name(name)?.id.0 as usize - 1;
        Ok(&mut self.users[at])
    }

    /// Checks the invariants that the other methods rely on. A table that was read from the bucket
    /// needs this check.
    pub fn check_invariants(&self) -> FsResult<()> {
        self.check_buckets()?;
        let revoked = &self.revoked_token_ids;
        if revoked.len() > REVOKED_TOKEN_IDS_MAX {
            return invalid_argument_error(format!(
                "{REVOKED_TOKEN_IDS_MAX} tokens are revoked already: revoke the user instead, or \
                 free the ids of expired tokens with `ebb token revoke --undo`"
            ));
        }
        if !revoked.is_sorted() || !revoked.iter().all(|id| is_token_id(id)) {
            return invalid_argument_error("a token's id is malformed, or out of order".into());
        }
        let (mut names, mut logins) = (BTreeSet::new(), BTreeSet::new());
        for (at, user) in self.users.iter().enumerate() {
            if !is_user_name(&user.name) {
                return invalid_argument_error(format!(
                    "a user's name has 1 to {USER_NAME_BYTES_MAX} letters, digits, '.', '_', '-' and '@'"
                ));
            }
            if user.id.0 as usize != at + 1 || !names.insert(&user.name) {
                return invalid_argument_error(format!(
                    "user {} has a wrong number, or exists twice",
                    user.name
                ));
            }
            for OidcIdentity { issuer, subject } in &user.logins {
                if !logins.insert((issuer, subject)) {
                    return invalid_argument_error(format!(
                        "{subject} of {issuer} is the login of another user"
                    ));
                }
            }
        }
        let (mut ids, mut prefixes) = (BTreeSet::new(), BTreeSet::new());
        for Volume { id, path, .. } in &self.volumes {
            let is_reserved = path.split('/').next().map(str::as_bytes) == Some(RESERVED_DIR_NAME);
            if !is_volume_path(path) || is_reserved || path.len() > VOLUME_PATH_BYTES_MAX {
                return invalid_argument_error(format!(
                    "{path:?} can't be a volume: that is a directory below the root and outside of \
                     /.ebb, with a path of at most {VOLUME_PATH_BYTES_MAX} bytes"
                ));
            }
            let is_given =
                (1..=self.last_volume.0).contains(&id.0) && id.owner_if_job_volume().is_none();
            if !is_given || !ids.insert(id) || !prefixes.insert(format!("{path}/")) {
                return invalid_argument_error(format!(
                    "/{path} has a wrong number, or is a volume twice"
                ));
            }
        }
        match prefixes.iter().zip(prefixes.iter().skip(1)).find(|(a, b)| b.starts_with(*a)) {
            Some((a, b)) => {
                invalid_argument_error(format!("volumes don't nest: /{b} would be in /{a}"))
            }
            None => Ok(()),
        }
    }
}

/// A volume with the names of its users, and how much of it is used.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct VolumeStatus {
    /// The volume's path from the root directory, without a slash at either end.
    pub path: String,
    /// The owner's name.
    pub owner: Option<String>,
    /// The other users with access, and their rights. A caller who is neither the owner nor an
    /// operator sees only their own share.
    pub shares: Vec<(String, AccessRight)>,
    /// The volume's quota.
    pub limits: QuotaLimits,
    /// Total size of the volume's files, in bytes.
    pub bytes: u64,
    /// Number of directory entries in the volume.
    pub names: u64,
    /// Whether the volume's usage, in the fields `bytes` and `names`, is complete. If false, the
    /// volume's existing files are still being counted.
    pub counted: bool,
    /// A warning that names one of the volume's files whose upload fails or stands still.
    #[rkyv(with = Since<3>)]
    pub overdue: Option<String>,
}

/// The tokens with one id and one user that have opened sessions, or an id that is revoked.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct TokenStatus {
    /// `None` for tokens without an id, such as those of release 0.1.0.
    pub id: Option<String>,
    /// The user's name. `None` for a revoked id.
    pub user: Option<String>,
    /// Whether the id is revoked.
    pub is_revoked: bool,
    /// Number of sessions.
    pub session_count: u64,
}

/// How much of a volume is used in one metadata shard.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct VolumeUsageInShard {
    /// The volume.
    pub id: VolumeId,
    /// Total size of the volume's files in this metadata shard, in bytes.
    pub used_bytes: u64,
    /// Number of the volume's directory entries in this metadata shard.
    pub dir_entry_count: u64,
    /// Whether `used_bytes` and `dir_entry_count` are final. If false, the volume's files are still
    /// being counted.
    pub is_usage_count_complete: bool,
    /// As [`VolumeStatus::overdue`].
    #[rkyv(with = Since<3>)]
    pub overdue: Option<String>,
}
