//! The vote file has this node's last vote. It is replaced atomically (write, sync, rename, sync
//! the directory) before the vote is sent.

use super::super::Vote;
use super::super::disk::{self, Disk};
use super::super::unreadable::Unreadable;
use ebb_dataplane_protocol::crc32c;
use std::io;
use std::path::Path;

const VOTE_FILE_NAME: &str = "vote";
const VOTE_TEMP_FILE_NAME: &str = "vote.tmp";

/// Saves this voter's Raft vote durably, with a checksum.
pub(super) fn save(disk: &dyn Disk, dir: &Path, vote: &Vote) -> io::Result<()> {
    let json = serde_json::to_vec(vote).map_err(io::Error::other)?;
    let text = [format!("{:08x} ", crc32c(&json)).as_bytes(), &json].concat();
    disk::replace_atomically(disk, dir, VOTE_TEMP_FILE_NAME, VOTE_FILE_NAME, &text)
}

/// Reads the vote. `None` if this node never voted.
pub(super) fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Vote>> {
    let path = dir.join(VOTE_FILE_NAME);
    let text = match disk::read(disk, &path) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    };
    let damaged = || Unreadable::Damaged("a wrong checksum".into()).in_file(&path);
    let (crc, json) = text.split_at_checked(9).ok_or_else(damaged)?;
    let crc = std::str::from_utf8(&crc[..8]).ok().and_then(|t| u32::from_str_radix(t, 16).ok());
    if crc != Some(crc32c(json)) {
        return Err(damaged());
    }
    serde_json::from_slice(json)
        .map(Some)
        .map_err(|e| Unreadable::UnknownForm(e.to_string()).in_file(&path))
}
