//! Keeps a copy of the table of users and volumes in the bucket, as the JSON object `.ebb/users`
//! (R119).
//!
//! A new cluster reads the copy before it serves requests. Without the copy, a cluster restarted
//! with `ebb down` and `ebb up` would forget which tokens were revoked. A cluster that never had a
//! user, a volume or an added bucket has no such object.
//!
//! The table is signed with the cluster key. Otherwise a writer of the first bucket could make
//! himself an admin, or have the servers send their credentials to his own endpoint (R244). A
//! forged table looks like one of release 0.1.0, or of another key. So only the operator can say
//! that the users of a table without this key's signature count: with the setting `trust_users`.
//!
//! A signature doesn't show that a table is the newest one. So the leader also keeps a *local copy*
//! beside the cluster key, which outlives `ebb down`.

use super::open::OpenBucket;
use super::own_objects::{first_version, refuse_newer_object};
use super::{BucketManager, fs_error};
use crate::error::MetaError;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ProtocolChange, ProtocolVersion};
use ebb_metaplane_protocol::user_table::{USER_TABLE_BYTES_MAX, UserTable};
use ebb_metaplane_protocol::{FsError, FsResult};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub(crate) const USER_TABLE_KEY: &str = ".ebb/users";
/// Maximum number of bytes that are read of `.ebb/users`. The factor allows for JSON being longer
/// than the user table's binary record.
const USER_TABLE_JSON_BYTES_MAX: u64 = 16 * USER_TABLE_BYTES_MAX as u64;

/// The first part of each signed message, so that no other signature fits.
const SIGNATURE_CONTEXT: &[u8] = b"ebb-user-table";
const LOCAL_COPY_CONTEXT: &[u8] = b"ebb-local-users";

/// The content of `.ebb/users`.
#[derive(serde::Serialize, serde::Deserialize)]
struct StoredUserTable {
    /// The cluster version of the cluster that wrote the object.
    #[serde(default = "first_version")]
    cluster_version: ProtocolVersion,
    #[serde(flatten)]
    table: UserTable,
    /// A MAC of the table's compact JSON, in hexadecimal digits. So a field that a later release
    /// adds must be left out of the JSON while it has its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<String>,
}

/// A user table that was read from the bucket, or from the local copy.
pub(crate) struct FoundUserTable {
    pub(crate) table: UserTable,
    /// The cluster version of the cluster that wrote the table.
    cluster_version: ProtocolVersion,
    /// Whether this cluster's key has signed the table.
    pub(crate) is_signed: bool,
}

impl FoundUserTable {
    /// Whether the table has users, volumes or kept paths that may be forged.
    pub(crate) fn has_unverified_users(&self) -> bool {
        let UserTable { users, volumes, kept_paths, .. } = &self.table;
        !(self.is_signed || users.is_empty() && volumes.is_empty() && kept_paths.is_empty())
    }

    /// Whether the tables differ at most in which buckets are closed.
    fn has_same_entries(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|found| {
            let mut table = found.table.clone();
            table.buckets.iter_mut().for_each(|bucket| bucket.is_unverified = true);
            table
        });
        ours == theirs
    }

    /// Whether this local copy counts in place of the bucket's table. If the cluster with this
    /// key signs its tables, it hasn't written one without a signature.
    fn overrules(&self, in_bucket: &Self) -> bool {
        self.table.version > in_bucket.table.version
            || !in_bucket.is_signed && self.cluster_version.has(ProtocolChange::UserTableIsSigned)
    }
}

fn encode_user_table(
    table: &UserTable,
    key: &ClusterKey,
    cluster_version: ProtocolVersion,
) -> serde_json::Result<Vec<u8>> {
    let mac = key.sign(&[SIGNATURE_CONTEXT, &serde_json::to_vec(table)?]);
    let signature = Some(hex::encode(mac));
    serde_json::to_vec_pretty(&StoredUserTable { cluster_version, table: table.clone(), signature })
}

fn parse_user_table(bytes: &[u8], key: &ClusterKey) -> Result<FoundUserTable, String> {
    let StoredUserTable { cluster_version, mut table, signature } =
        serde_json::from_slice(bytes).map_err(|e| e.to_string())?;
    let signed = serde_json::to_vec(&table).map_err(|e| e.to_string())?;
    let mac = signature.and_then(|digits| hex::decode(digits).ok()?.try_into().ok());
    let is_signed = mac.is_some_and(|mac| key.verify(&[SIGNATURE_CONTEXT, &signed], &mac));
    if !is_signed {
        table.buckets.iter_mut().for_each(|bucket| bucket.is_unverified = true);
    }
    table.check_invariants().map_err(|e| e.to_string())?;
    Ok(FoundUserTable { table, cluster_version, is_signed })
}

/// Replaces a file atomically, with one that only its owner may read (I12).
fn replace_private_file(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let temporary = path.with_extension("new");
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(temporary, path)
}

impl BucketManager {
    /// Reads the table of users and volumes from `.ebb/users`, where the cluster that last ran on
    /// this bucket has saved it. Also returns that cluster's version.
    pub(super) async fn read_user_table(
        &self,
    ) -> Result<Option<(UserTable, ProtocolVersion)>, MetaError> {
        let mut found = self.read_user_table_of(&self.first_bucket).await?;
        // A view begins with the table of its time.
        let local = match self.config.bucket.at_unix_ms {
            None => self.read_local_user_table().await,
            Some(_) => None,
        };
        // A read-only cluster overwrites no table, and checks it before it serves a token (R260).
        if let Some(found) =
            found.as_ref().filter(|f| !f.is_signed && !self.config.bucket.read_only)
        {
            self.check_unsigned_user_table(found, local.as_ref()).map_err(MetaError::Config)?;
        }
        if let Some(local) = local
            && found.as_ref().is_none_or(|found| local.overrules(found))
        {
            tracing::warn!(
                "{USER_TABLE_KEY} is missing, older than its local copy, or not signed with this \
                 cluster's key: using the local copy"
            );
            found = Some(local);
        }
        Ok(found.map(|found| (found.table, found.cluster_version)))
    }

    /// Fails if the operator must say whether the bucket's table is forged, or is that of another
    /// cluster. To take it could give a stranger rights, and to overwrite it could lose users.
    fn check_unsigned_user_table(
        &self,
        found: &FoundUserTable,
        local: Option<&FoundUserTable>,
    ) -> Result<(), String> {
        match local {
            Some(local) if !local.has_same_entries(found) => Err(format!(
                "{USER_TABLE_KEY} in the bucket has changed, and wasn't signed with this \
                 cluster's key. If release 0.1.0 or a cluster of yours with another key has \
                 changed it, check it, rename {}, and add --trust-users. Otherwise rename that \
                 object to go on with this cluster's own users",
                self.local_user_table_path().unwrap_or_default().display()
            )),
            None if found.has_unverified_users() && !self.config.trust_users => Err(format!(
                "the bucket has a list of users, {USER_TABLE_KEY}, that wasn't signed with this \
                 cluster's key. Usually an earlier cluster or release 0.1.0 has written it, but it \
                 may be forged. Check its users and volumes, and start with --trust-users (in \
                 meta.toml: trust_users = true). Or rename that object to begin without users"
            )),
            _ => Ok(()),
        }
    }

    /// Fails if the local copy shows that a table which a read-only cluster has read is forged or
    /// old. Otherwise a signed table becomes the local copy (R260).
    pub(crate) async fn check_and_copy_followed_table(
        &self,
        found: &FoundUserTable,
    ) -> Result<(), String> {
        let local = self.read_local_user_table().await;
        if local.as_ref().is_some_and(|local| local.overrules(found)) {
            let why = match found.is_signed {
                true => "an older table has replaced it",
                false => "it wasn't signed with this cluster's key",
            };
            let path = self.local_user_table_path().unwrap_or_default();
            return Err(format!("{why}; if that is intended, remove {}", path.display()));
        }
        if found.is_signed && self.shard.is_first_shard() {
            // The signature doesn't cover the cluster version, so a forger could lower it.
            let version =
                found.cluster_version.max(local.map_or(first_version(), |l| l.cluster_version));
            let body = encode_user_table(&found.table, &self.cluster_key, version);
            self.write_local_user_table(body.map_err(|e| e.to_string())?).await;
        }
        Ok(())
    }

    /// The path of the local copy. Its name depends on the bucket, because one key may serve
    /// several clusters. `None`: the key is in no file.
    fn local_user_table_path(&self) -> Option<PathBuf> {
        let dir = self.config.key_file.parent()?;
        let mac = self.cluster_key.sign(&[LOCAL_COPY_CONTEXT, self.config.bucket.url().as_bytes()]);
        let suffix = if self.config.bucket.read_only { "-read-only" } else { "" };
        Some(dir.join(format!("users-{}{suffix}.json", hex::encode(&mac[..4]))))
    }

    async fn read_local_user_table(&self) -> Option<FoundUserTable> {
        let bytes = tokio::fs::read(self.local_user_table_path()?).await.ok()?;
        parse_user_table(&bytes, &self.cluster_key).ok()
    }

    /// Only `ebb up` deletes the servers' state. Other servers need no copy, and may not write
    /// beside their key. So a failure is no error.
    async fn write_local_user_table(&self, body: Vec<u8>) {
        let Some(path) = self.local_user_table_path() else { return };
        let written = tokio::task::spawn_blocking(move || replace_private_file(&path, &body)).await;
        if let Ok(Err(error)) = written {
            tracing::debug!(%error, "the user table has no local copy");
        }
    }

    pub(crate) async fn read_user_table_of(
        &self,
        bucket: &OpenBucket,
    ) -> Result<Option<FoundUserTable>, MetaError> {
        let found = bucket.read_internal_s3_object(USER_TABLE_KEY, USER_TABLE_JSON_BYTES_MAX).await;
        let found = found.map_err(|e| super::owner::s3_down_error(&self.config, &e))?;
        let Some((bytes, _)) = found else { return Ok(None) };
        refuse_newer_object(USER_TABLE_KEY, &bytes).map_err(MetaError::Config)?;
        parse_user_table(&bytes, &self.cluster_key).map(Some).map_err(|why| {
            MetaError::Config(format!(
                "{USER_TABLE_KEY} in the bucket is unreadable ({why}): restore it, or rename it to begin \
                 with its local copy, or else without users and volumes"
            ))
        })
    }

    /// Writes the present table of users and volumes to the bucket, unless the bucket already has
    /// it. With `always_checks_s3`, reads the object even if this leader has already written this
    /// version, because another program may have deleted the object.
    pub(crate) async fn upload_user_table_if_outdated(
        &self,
        always_checks_s3: bool,
    ) -> FsResult<()> {
        let mut stored = self.user_table_version_in_s3.lock().await;
        let version = self.read_state(|r| r.user_table_version())?;
        if version == 0 || self.config.bucket.read_only || *stored == version && !always_checks_s3 {
            return Ok(());
        }
        if !self.is_bucket_owner() {
            return Err(ebb_namespace::retry_later_error("this leader doesn't own the bucket"));
        }
        let found = self
            .first_bucket
            .read_internal_s3_object(USER_TABLE_KEY, USER_TABLE_JSON_BYTES_MAX)
            .await
            .map_err(fs_error)?;
        // Read the user table from Raft only after reading the etag of `.ebb/users`. A deposed
        // leader then fails either this read or the compare-and-swap below, so it can't overwrite a
        // newer table.
        let table = self.voter.read(|r| r.user_table()).await??;
        let body = encode_user_table(&table, &self.cluster_key, self.voter.cluster_version())
            .map_err(|e| FsError::Io(e.to_string()))?;
        self.write_local_user_table(body.clone()).await;
        if found.as_ref().is_none_or(|(bytes, _)| *bytes != body) {
            let swapped = self
                .first_bucket
                .compare_and_swap_internal_object(
                    USER_TABLE_KEY,
                    found.as_ref().map(|(_, etag)| etag),
                    body,
                )
                .await;
            swapped.map_err(fs_error)?;
        }
        *stored = table.version;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ebb_dataplane_protocol::BucketId;
    use ebb_dataplane_protocol::released::released_files;
    use ebb_metaplane_protocol::buckets::AddedBucket;
    use ebb_metaplane_protocol::user_table::UserTableChange;
    use serde_json::{Value, json};

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::new([byte; 32])
    }

    fn table_with_user() -> UserTable {
        let name = "ada".into();
        let add =
            UserTableChange::AddUser { name, is_admin: None, logins: vec![], job_limits: None };
        UserTable::default().with_change(&add, 1).expect("a valid name")
    }

    fn table_with_bucket() -> UserTable {
        let bucket = AddedBucket {
            id: BucketId(u64::MAX),
            directory: "data".into(),
            config_json: r#"{"bucket":"ours"}"#.into(),
            is_read_only: true,
            prefix_bytes: 0,
            is_unverified: false,
        };
        table_with_user().with_bucket("data", Some(bucket), 2).expect("a valid directory")
    }

    /// A table that has each field that is left out while it is empty.
    fn full_table() -> UserTable {
        let limits = ebb_metaplane_protocol::user_table::QuotaLimits { bytes: 1 << 30, names: 9 };
        let right = Some(ebb_metaplane_protocol::user_table::AccessRight::Read);
        let changes = [
            UserTableChange::CreateVolume { path: "team".into(), owner: None, limits },
            UserTableChange::Share { path: "team".into(), user: "ada".into(), right },
            UserTableChange::Keep("team/old".into()),
            UserTableChange::StopKeeping("team/old".into()),
            UserTableChange::Keep("team/model".into()),
            UserTableChange::RevokeToken("machine:a".into()),
        ];
        let apply = |table: UserTable, change| table.with_change(change, 3).expect("valid");
        changes.iter().fold(table_with_bucket(), apply)
    }

    fn stored_json(table: &UserTable) -> Value {
        serde_json::from_slice(
            &encode_user_table(table, &key(1), ProtocolVersion::FIRST).expect("encoded"),
        )
        .expect("JSON")
    }

    fn parse(stored: &Value, key: &ClusterKey) -> UserTable {
        parse_user_table(stored.to_string().as_bytes(), key).expect("a valid table").table
    }

    #[test]
    fn the_signed_table_of_each_release_keeps_its_form_and_its_signature() {
        let freeze = || encode_user_table(&full_table(), &key(1), ProtocolVersion::NEWEST);
        for (version, file) in released_files("users.json", || with_newline(freeze())) {
            let FoundUserTable { table, cluster_version: found, .. } =
                parse_user_table(&file, &key(1)).expect("readable");
            assert!(found == version && !table.buckets[0].is_unverified, "version {version}");
            assert_eq!(with_newline(encode_user_table(&table, &key(1), version)), file);
        }
    }

    fn with_newline(json: serde_json::Result<Vec<u8>>) -> Vec<u8> {
        [json.expect("JSON"), vec![b'\n']].concat()
    }

    #[test]
    fn only_the_key_that_signed_a_table_opens_its_buckets() {
        let table = table_with_bucket();
        assert_eq!(parse(&stored_json(&table), &key(1)), table);
        let closed = parse(&stored_json(&table), &key(2));
        assert!(closed.buckets[0].is_unverified);
        assert_eq!(closed.users, table.users);
    }

    #[test]
    fn each_change_of_a_signed_table_closes_its_buckets() {
        for (field, forged) in [
            ("/buckets/0/config_json", json!(r#"{"bucket":"theirs"}"#)),
            ("/buckets/0/directory", json!("other")),
            ("/buckets/0/is_read_only", json!(false)),
            ("/users/0/is_admin", json!(true)),
            ("/version", json!(3)),
            ("/signature", json!("00".repeat(32))),
            ("/signature", json!("00")),
            ("/signature", json!("no digits")),
            ("/signature", Value::Null),
        ] {
            let mut stored = stored_json(&table_with_bucket());
            *stored.pointer_mut(field).expect("the table has the field") = forged;
            assert!(parse(&stored, &key(1)).buckets[0].is_unverified, "{stored}");
        }
    }

    #[test]
    fn a_new_signature_opens_no_closed_bucket() {
        let closed = parse(&stored_json(&table_with_bucket()), &key(2));
        let mut stored = stored_json(&closed);
        assert_eq!(parse(&stored, &key(1)), closed);
        stored["buckets"][0]["is_unverified"] = json!(false);
        assert_eq!(parse(&stored, &key(1)), closed);
    }

    #[test]
    fn each_table_is_signed() {
        for version in [ProtocolVersion::FIRST, ProtocolVersion(2)] {
            let stored = encode_user_table(&table_with_user(), &key(1), version).expect("encoded");
            let is_signed_by =
                |key| parse_user_table(&stored, &key).expect("a valid table").is_signed;
            assert!(is_signed_by(key(1)) && !is_signed_by(key(2)));
        }
    }
}
