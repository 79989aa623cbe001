//! The reads of the tree that the leader's prefetcher needs (R297). It never crosses a *border*:
//! the top of a volume, of an added bucket or of the jobs' files.

use crate::state::inode::Inode;
use crate::state::inode_parts::S3ListingState;
use crate::state::tables::{DIR_ENTRY_TABLE, StateReader, be_bytes, key, u64_at};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::FsResult;

/// A directory's entry, as the prefetcher sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryForPrefetch {
    pub name: Vec<u8>,
    pub inode: InodeId,
    pub is_dir: bool,
    /// Whether this is a directory with known subdirectories.
    pub has_subdirs: bool,
    /// Whether this is a directory of which no page was listed from S3.
    pub is_unlisted: bool,
    /// Whether a border lies between the directory and this entry.
    pub is_beyond_border: bool,
    /// The size of a regular file that has an object and no unflushed change. Otherwise 0.
    pub clean_object_bytes: u64,
}

/// The result of [`StateReader::next_entry_for_prefetch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextEntry {
    Entry(EntryForPrefetch),
    /// S3's listing must go on first.
    Unlisted,
    End,
}

impl StateReader<'_> {
    fn is_border_between(&self, dir: &Inode, entry: &Inode) -> FsResult<bool> {
        Ok(!entry.has_s3_key()
            || entry.bucket != dir.bucket
            || self.volume_of(entry)? != self.volume_of(dir)?)
    }

    /// Returns the directories above `inode` up to the next border, the lowest first. Each comes
    /// with its name that leads to `inode`. Returns none if there are more than `depth_max`.
    pub fn places_within_volume(
        &self,
        inode: InodeId,
        depth_max: usize,
    ) -> FsResult<Vec<(InodeId, Vec<u8>)>> {
        let (mut entry, mut places) = (self.inode(inode)?, Vec::new());
        while entry.has_s3_key() {
            let dir = self.inode(entry.parent)?;
            if self.is_border_between(&dir, &entry)? {
                break;
            }
            if places.len() == depth_max {
                return Ok(Vec::new());
            }
            places.push((dir.id, entry.name.clone()));
            entry = dir;
        }
        Ok(places)
    }

    /// Returns the first entry of `dir` whose name is `from` or a later one.
    pub fn next_entry_for_prefetch(&self, dir: InodeId, from: &[u8]) -> FsResult<NextEntry> {
        let names = key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0)]);
        let start = key(DIR_ENTRY_TABLE, &[&be_bytes(dir.0), from]);
        let next = self.scan_prefix(&names, Some(&start), 1).pop();
        let name = next.as_ref().map(|(key, _)| &key[names.len()..]);
        let parent = self.dir_inode(dir)?;
        // A lookup may have imported a name far beyond the part that is listed.
        if let Some(S3ListingState::Listing { continuation: Some(last), .. }) =
            parent.dir.as_ref().map(|d| &d.s3_listing_state)
        {
            let last = last.strip_prefix(&self.s3_prefix_of_dir(dir)?).unwrap_or_default();
            if name.is_none_or(|name| name > last.as_bytes()) {
                return Ok(NextEntry::Unlisted);
            }
        }
        let Some((name, (_, value))) = name.zip(next.as_ref()) else { return Ok(NextEntry::End) };
        let n = self.inode(InodeId(u64_at(value, 0)?))?;
        let is_clean = n.is_file() && n.layout.backing_object.is_some() && !n.attr().is_dirty;
        Ok(NextEntry::Entry(EntryForPrefetch {
            name: name.to_vec(),
            inode: n.id,
            is_dir: n.is_dir(),
            has_subdirs: n.is_dir() && n.nlink > 2,
            is_unlisted: n
                .dir
                .as_ref()
                .is_some_and(|d| d.s3_listing_state == S3ListingState::unlisted()),
            is_beyond_border: self.is_border_between(&parent, &n)?,
            clean_object_bytes: if is_clean { n.size } else { 0 },
        }))
    }
}
