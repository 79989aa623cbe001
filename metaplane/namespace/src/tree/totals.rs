//! Reads what `ebb du` counts of each entry, as far as the state knows it.

use crate::StateReader;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use ebb_metaplane_protocol::{Attr, FsResult};

/// One name of a file or directory.
#[derive(Debug)]
pub struct CountedEntry {
    /// The attributes. `is_dirty` also says whether the bucket lacks this name of the file.
    pub attr: Attr,
    /// Whether the mode and the owner in `attr` are the true ones, and not those of a listing.
    pub has_true_mode: bool,
    /// Whether it is a directory of which the bucket may have further entries.
    pub is_unlisted_dir: bool,
    /// The bytes of a small new file that the state itself has.
    pub inline_bytes: u64,
}

impl StateReader<'_> {
    /// Returns the entry whose inode is `id`. That may be a further name of a file.
    pub fn counted_entry(&self, id: InodeId) -> FsResult<CountedEntry> {
        let mut n = self.inode(id)?;
        let is_name_dirty =
            n.dirty_queue_time_and_phase().is_some() || self.awaits_dir_rename_walk(id)?;
        if n.client_visible_inode_id() != id {
            n = self.inode(n.client_visible_inode_id())?;
        }
        let attr = n.attr();
        Ok(CountedEntry {
            attr: Attr { is_dirty: attr.is_dirty || is_name_dirty, ..attr },
            has_true_mode: n.has_loaded_s3_attrs,
            is_unlisted_dir: n.dir.as_ref().is_some_and(|dir| !dir.is_fully_listed_from_s3()),
            inline_bytes: n.layout.inline_data_bytes.into(),
        })
    }

    /// Returns the first `limit` entries of `dir` after the name `after`, with their names.
    pub fn counted_entries(
        &self,
        dir: InodeId,
        after: &[u8],
        limit: usize,
    ) -> FsResult<Vec<(Vec<u8>, CountedEntry)>> {
        let names = self.raw_dir_entries(dir, after, limit + 1)?.into_iter();
        let shown = names.filter(|(name, _)| dir != InodeId::ROOT || name != RESERVED_DIR_NAME);
        shown.take(limit).map(|(name, id)| Ok((name, self.counted_entry(id)?))).collect()
    }
}
