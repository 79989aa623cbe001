//! The file `voter.json`, which has the voter's id and a random name that identifies its data
//! directory.
//!
//! A voter that loses its data directory forgets its votes and the entries that it acknowledged. It
//! must not come back under the same id. Otherwise it could vote for two leaders in one term, and a
//! committed entry could be left on a minority, which would break invariant I1.
//!
//! So the Raft membership records each directory's random name, and peers compare that name on each
//! connection (`network`). A voter with a different name is refused until it is replaced by a voter
//! with a new id. The file is written before the first message to other voters.

use super::disk::{self, Disk};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;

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
}

const IDENTITY_FILE_NAME: &str = "voter.json";
const IDENTITY_TEMP_FILE_NAME: &str = "voter.tmp";

impl VoterIdentity {
    /// Reads the voter identity from the data directory `dir`. If there is none, creates and saves
    /// an identity with the voter id `id`. The hexadecimal form of `random` then becomes the name
    /// that tells this data directory from all others. Does blocking disk I/O.
    pub fn load_or_create(disk: &dyn Disk, dir: &Path, id: u64, random: u128) -> io::Result<Self> {
        match disk::read(disk, &dir.join(IDENTITY_FILE_NAME)) {
            Ok(json) => serde_json::from_slice(&json).map_err(io::Error::other),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let new = Self { id, store: format!("{random:032x}"), joined: false };
                new.save(disk, dir)?;
                Ok(new)
            }
            Err(e) => Err(e),
        }
    }

    /// Saves the identity durably. Blocks on disk.
    pub fn save(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let json = serde_json::to_vec(self).map_err(io::Error::other)?;
        disk::replace_atomically(disk, dir, IDENTITY_TEMP_FILE_NAME, IDENTITY_FILE_NAME, &json)
    }
}
