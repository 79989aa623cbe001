//! The voter's id and a random name of its directory, in `voter.json`.
//!
//! A voter whose directory is emptied forgets its votes and the entries that it acknowledged. If it
//! returned under its id, two leaders of one term could each have its vote, and an entry that a
//! majority had could be left at a minority (I1). So the membership includes the directory's name,
//! and peers compare it at each connection (`network`). Such a voter is refused until an operator
//! replaces it by one with another id. The file is written before the first message to others.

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
    /// new name, by which other voters detect the loss.
    pub store: String,
    /// Whether the voter has voted or acknowledged entries in its Raft group. From then on, its log
    /// must exist.
    pub joined: bool,
}

const IDENTITY_FILE_NAME: &str = "voter.json";
const IDENTITY_TEMP_FILE_NAME: &str = "voter.tmp";

impl VoterIdentity {
    /// Reads the voter identity from a data directory, or creates and saves a new identity with
    /// `id` and the directory name `random`. Does blocking disk I/O.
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
