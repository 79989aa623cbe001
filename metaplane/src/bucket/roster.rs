//! The roster's copy in the bucket: the object `.ebb/users`, in JSON (R119).
//!
//! A new cluster reads it before it serves. Else `ebb down` and `ebb up` would revive revoked
//! tokens. A cluster that never had a user or a volume has no such object.

use super::Objects;
use crate::base::fs_error;
use crate::error::MetaError;
use ebb_metaplane_protocol::roster::{ROSTER_BYTES_MAX, Roster};
use ebb_metaplane_protocol::{FsError, FsResult};

const KEY: &str = ".ebb/users";
/// Largest object that is read. JSON is longer than the roster's record.
const BYTES_MAX: u64 = 16 * ROSTER_BYTES_MAX as u64;

fn parse(bytes: &[u8]) -> Result<Roster, String> {
    let roster: Roster = serde_json::from_slice(bytes).map_err(|e| e.to_string())?;
    roster.check().map(|()| roster).map_err(|e| e.to_string())
}

impl Objects {
    /// The roster that an earlier cluster has left.
    pub(super) async fn read_roster(&self) -> Result<Option<Roster>, MetaError> {
        let found = self.read_own(KEY, BYTES_MAX).await;
        let found = found.map_err(|e| super::owner::down(&self.config, &e))?;
        found.map(|(bytes, _)| parse(&bytes)).transpose().map_err(|why| {
            MetaError::Config(format!(
                "{KEY} in the bucket is unreadable ({why}): restore it, or remove it to begin \
                 without users and volumes"
            ))
        })
    }

    /// Returns when the bucket has the present roster. `look`: also if this leader has put it there
    /// before, because another program may have deleted it.
    pub(crate) async fn store_roster(&self, look: bool) -> FsResult<()> {
        let mut stored = self.roster_stored.lock().await;
        let version = self.voter.peek(|_, r| r.roster_version()).map_err(fs_error)??;
        if version == 0 || self.config.bucket.read_only || *stored == version && !look {
            return Ok(());
        }
        if !self.owns_bucket() {
            return Err(ebb_namespace::again("this leader doesn't own the bucket"));
        }
        let found = self.read_own(KEY, BYTES_MAX).await.map_err(|e| super::fs_error(&e))?;
        // After the object: so a leader that was replaced doesn't overwrite a newer roster.
        let roster = self.voter.read(|_, r| r.roster()).await.map_err(fs_error)??;
        let body = serde_json::to_vec_pretty(&roster).map_err(|e| FsError::Io(e.to_string()))?;
        if found.as_ref().is_none_or(|(bytes, _)| *bytes != body) {
            let swapped = self.swap_own(KEY, found.as_ref().map(|(_, etag)| etag), body).await;
            swapped.map_err(|e| super::fs_error(&e))?;
        }
        *stored = roster.version;
        Ok(())
    }
}
