//! Staged files: new files whose names are in a change batch, and whose bytes go to the data nodes
//! (docs/change/PROTOCOL.md, R252 to R254).
//!
//! Before it sends the batch, the client gets grants for all such files with one [`StageRequest`],
//! and writes them. The bytes count only when the batch commits them.

use crate::batch::{ChangeBatch, DelegatedChangeKind};
use ebb_dataplane_protocol::codec::Since;
use ebb_dataplane_protocol::{Generation, InodeId, NodeId, SessionId};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum size of a staged file, in bytes.
pub const STAGED_FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of staged files in one change batch.
pub const STAGED_FILES_PER_BATCH_MAX: usize = 128;

/// One file of a [`StageRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FileToStage {
    /// The inode id that the client has chosen for the file.
    pub inode: InodeId,
    /// The file's directory. If the batch makes that directory, its nearest ancestor that exists.
    pub dir: InodeId,
    /// The file's size in bytes, at most [`STAGED_FILE_BYTES_MAX`].
    pub size: u32,
}

/// Asks for grants to write the files that a change batch will commit. Discards what was written
/// to these files under earlier grants.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StageRequest {
    /// The session in which the batch was queued. It may have ended since.
    pub session: SessionId,
    /// The batch's metadata shard.
    pub shard: u8,
    /// The batch's number. If the batch was applied, no file gets a grant.
    pub batch_number: u64,
    /// At most [`STAGED_FILES_PER_BATCH_MAX`] files.
    pub files: Vec<FileToStage>,
    /// The data nodes that take none of the client's writes. A file that belongs on one of them
    /// gets a replacement on another node (R254).
    #[rkyv(with = Since<2>)]
    pub silent_nodes: Vec<NodeId>,
}

/// Says that a data node has acknowledged all bytes of a staged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StagedWrite {
    /// The inode that the grant names. It differs from [`FileToStage::inode`] if the file has got
    /// a replacement.
    pub inode: InodeId,
    /// The grant's write generation.
    pub generation: Generation,
}

impl ChangeBatch {
    /// Returns the request for all files that this batch commits.
    pub fn stage_request(&self) -> StageRequest {
        let (mut existing_ancestors, mut files) = (BTreeMap::new(), Vec::new());
        for change in &self.changes {
            let known = [change.inode, change.dir].map(|id| existing_ancestors.get(&id).copied());
            let dir = known[0].or(known[1]).unwrap_or(change.dir);
            match change.kind {
                DelegatedChangeKind::Make { .. } => {
                    existing_ancestors.insert(change.inode, dir);
                }
                DelegatedChangeKind::Commit { size, .. } => {
                    files.push(FileToStage { inode: change.inode, dir, size });
                }
                _ => {}
            }
        }
        let &Self { session, shard, batch_number, .. } = self;
        StageRequest { session, shard, batch_number, files, silent_nodes: Vec::new() }
    }
}
