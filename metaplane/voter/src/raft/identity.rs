//! The file `voter.json`, which has the voter's id, a random name that identifies its data
//! directory, and the protocol version of that directory.
//!
//! A voter that loses its data directory forgets its votes and the entries that it acknowledged. It
//! must not come back under the same id. Otherwise it could vote for two leaders in one term, and a
//! committed entry could be left on a minority, which would break invariant I1.
//!
//! So the Raft membership records each directory's random name, and peers compare that name on each
//! connection (`network`). A voter with a different name is refused until it is replaced by a voter
//! with a new id. The file is written before the first message to other voters.
//!
//! The file gets a new cluster version before the log or the state can have data of that version.
//! So a program that doesn't support the version finds that out before it opens anything else (V5).

use super::disk::{self, Disk};
use super::setup::{VoterConfig, VoterError};
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::version::{AtomicVersion, UnsupportedVersion};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Mutex, watch};

/// The content of `voter.json`, which identifies a voter and its data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterIdentity {
    /// The voter's id.
    pub id: u64,
    /// A random name for this data directory, 32 hexadecimal digits. An emptied directory gets a
    /// new name, so other voters can tell that this voter has lost its votes and its log.
    pub store: String,
    /// Whether the voter has voted or acknowledged entries in its Raft group. From then on, its log
    /// must exist.
    pub joined: bool,
    /// The highest cluster version that the voter has heard of. 0: none yet.
    pub cluster_version: ProtocolVersion,
    /// The form of the log's entries of version 2. `None`: [`super::early`] has yet to find it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version_2_form: Option<VersionTwoForm>,
}

/// The two forms of protocol version 2 (docs/change/PROTOCOL-VERSIONS.md, V9).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VersionTwoForm {
    /// The rules of version 1, and zones.
    Early,
    /// The form of release 0.2.0.
    Released,
    /// The log fits both forms, and counts as released.
    Unproven,
}

const IDENTITY_FILE_NAME: &str = "voter.json";
const IDENTITY_TEMP_FILE_NAME: &str = "voter.tmp";

impl VoterIdentity {
    /// Reads the voter identity from the data directory `dir`, if there is one. Does blocking disk
    /// I/O, and writes nothing.
    ///
    /// # Errors
    /// The file is unreadable, or has a newer protocol version than this program.
    pub fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        let json: serde_json::Value = match disk::read(disk, &dir.join(IDENTITY_FILE_NAME)) {
            Ok(json) => serde_json::from_slice(&json).map_err(io::Error::other)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        // The version is checked first, because a later release may have changed the other fields.
        match ProtocolVersion::deserialize(&json["cluster_version"]) {
            Ok(version) if version > ProtocolVersion::NEWEST => {
                let unsupported = UnsupportedVersion(version);
                return Err(io::Error::other(format!("the metadata {unsupported}")));
            }
            Ok(_) => {}
            Err(_) => {
                return Err(io::Error::other(
                    "the metadata is from a build before 0.1.0, and is left as it is. Run `ebb up` and \
                     then `ebb down` with that build, which stores all files in the bucket. Then \
                     this program starts from the bucket",
                ));
            }
        }
        let mut own = Self::deserialize(&json).map_err(io::Error::other)?;
        // Only release 0.2.0 writes this field.
        if json.get("log_version").is_some()
            || own.cluster_version < ProtocolVersion::WITH_EARLY_FORM
        {
            own.version_2_form.get_or_insert(VersionTwoForm::Released);
        }
        Ok(Some(own))
    }

    /// Like [`Self::load`]. If there is no identity, creates and saves one with the voter id `id`.
    /// The hexadecimal form of `random` then becomes the name that tells this data directory from
    /// all others.
    pub fn load_or_create(disk: &dyn Disk, dir: &Path, id: u64, random: u128) -> io::Result<Self> {
        if let Some(own) = Self::load(disk, dir)? {
            return Ok(own);
        }
        let new = Self {
            id,
            store: format!("{random:032x}"),
            joined: false,
            cluster_version: ProtocolVersion::default(),
            version_2_form: Some(VersionTwoForm::Released),
        };
        new.save(disk, dir)?;
        Ok(new)
    }

    /// Saves the identity durably. Blocks on disk.
    pub fn save(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let json = serde_json::to_vec(self).map_err(io::Error::other)?;
        disk::replace_atomically(disk, dir, IDENTITY_TEMP_FILE_NAME, IDENTITY_FILE_NAME, &json)
    }
}

/// The `voter.json` of a running voter.
pub(crate) struct IdentityFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The file's content. Locked while the file is written.
    saved: Mutex<VoterIdentity>,
    /// Copies of two durable fields, which each message needs.
    has_joined: AtomicBool,
    pub(crate) cluster_version: Arc<AtomicVersion>,
    /// Set when another server has named a cluster version that this program doesn't support.
    unsupported_version: watch::Sender<Option<UnsupportedVersion>>,
}

impl IdentityFile {
    pub(crate) fn new(disk: Arc<dyn Disk>, config: &VoterConfig, saved: VoterIdentity) -> Self {
        let cluster_version = Arc::new(AtomicVersion::default());
        cluster_version.raise_to(saved.cluster_version);
        Self {
            disk,
            dir: config.dir.clone(),
            has_joined: AtomicBool::new(saved.joined),
            saved: Mutex::new(saved),
            cluster_version,
            unsupported_version: watch::Sender::new(None),
        }
    }

    /// Sets [`VoterIdentity::joined`] durably.
    pub(crate) async fn mark_joined(&self) -> Result<(), VoterError> {
        if self.has_joined.load(Ordering::Acquire) {
            return Ok(());
        }
        self.update(|own| own.joined = true).await
    }

    /// Raises [`VoterIdentity::cluster_version`] durably.
    ///
    /// # Errors
    /// If this program doesn't support a new `version`, nothing is written, and the server must
    /// stop ([`Self::wait_for_unsupported_version`]).
    pub(crate) async fn raise_cluster_version(
        &self,
        version: ProtocolVersion,
    ) -> Result<(), VoterError> {
        if version <= self.cluster_version.get() {
            return Ok(());
        }
        if let Err(unsupported) = version.check_stored() {
            self.unsupported_version.send_replace(Some(unsupported));
            return Err(VoterError::ClusterVersion(unsupported));
        }
        self.update(|own| own.cluster_version = own.cluster_version.max(version)).await
    }

    /// Saves [`VoterIdentity::adopt_early_form`] durably. Returns whether the log is early now.
    pub(crate) async fn adopt_early_form(&self) -> Result<bool, VoterError> {
        self.update(VoterIdentity::adopt_early_form).await?;
        Ok(self.saved.lock().await.has_early_log())
    }

    /// Waits until [`Self::raise_cluster_version`] has met an unsupported version.
    pub(crate) async fn wait_for_unsupported_version(&self) -> VoterError {
        let mut changes = self.unsupported_version.subscribe();
        loop {
            if let Some(unsupported) = *changes.borrow_and_update() {
                return VoterError::ClusterVersion(unsupported);
            }
            // This can't fail, because `self` has the sender.
            let _ = changes.changed().await;
        }
    }

    async fn update(&self, change: impl FnOnce(&mut VoterIdentity)) -> Result<(), VoterError> {
        let mut saved = self.saved.lock().await;
        let mut next = saved.clone();
        change(&mut next);
        if next != *saved {
            let (disk, dir, own) = (Arc::clone(&self.disk), self.dir.clone(), next.clone());
            let written = disk::run_blocking(&*self.disk, move || own.save(&*disk, &dir)).await;
            written.flatten().map_err(|e| VoterError::io(&self.dir, e))?;
            self.has_joined.store(next.joined, Ordering::Release);
            self.cluster_version.raise_to(next.cluster_version);
            *saved = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_of_an_unsupported_version_is_refused_with_the_reason() {
        let dir = tempfile::tempdir().expect("directory");
        let load = |json: &str| {
            std::fs::write(dir.path().join(IDENTITY_FILE_NAME), json).expect("written");
            VoterIdentity::load_or_create(&disk::HostDisk, dir.path(), 1, 2)
        };
        let released = r#"{"id":3,"store":"ab","joined":true,"cluster_version":1}"#;
        let saved = serde_json::to_string(&load(released).expect("valid")).expect("JSON");
        assert_eq!(saved, released.replace('}', r#","version_2_form":"released"}"#));
        for (json, says) in [
            (r#"{"cluster_version":99}"#, "has protocol version 99, but this program is"),
            (r#"{"id":3,"store":"ab","joined":true}"#, "a build before 0.1.0"),
        ] {
            let refused = load(json).expect_err("unsupported").to_string();
            assert!(refused.contains(says), "{refused}");
        }
    }
}
