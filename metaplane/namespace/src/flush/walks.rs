//! Directory renames (PROTOCOL §9). The tree changes in O(1). Then a resumable walk finds the
//! inodes whose objects are no longer at the keys of their paths.

use crate::Reader;
use crate::state::counters::Counter;
use crate::state::tables::*;
use ebb_dataplane_protocol::{InodeId, codec};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::job::RESERVED;
use rkyv::{Archive, Deserialize, Serialize};

/// Position of a walk over a subtree: the directories from its root down, each with the last
/// visited name.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Walk(pub(crate) Vec<(InodeId, Vec<u8>)>);

impl Walk {
    /// A walk over everything below a directory.
    pub fn below(dir: InodeId) -> Self {
        Self(vec![(dir, Vec::new())])
    }
    /// Whether the walk has ended.
    pub fn is_done(&self) -> bool {
        self.0.is_empty()
    }
}

/// A renamed directory whose subtree isn't completely checked yet.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct DirRename {
    pub(crate) dir: InodeId,
    /// Prefix of the keys before the rename.
    pub(crate) old_prefix: String,
    /// The last checked key; `None` once all are checked.
    pub(crate) keys_after: Option<String>,
    pub(crate) walk: Walk,
}

impl Reader<'_> {
    /// Visits up to `limit` more entries. Returns the inodes that have these names as their own. A
    /// walk from the root leaves `.ebb` out.
    pub(crate) fn continue_walk(&self, walk: &mut Walk, limit: usize) -> FsResult<Vec<InodeId>> {
        let mut seen = Vec::new();
        while seen.len() < limit {
            let Some((dir, last)) = walk.0.last_mut() else { break };
            let page = self.entries_held(*dir, last, limit - seen.len())?;
            if page.is_empty() {
                walk.0.pop();
                continue;
            }
            for (name, id) in page {
                let is_hidden = *dir == InodeId::ROOT && name == RESERVED;
                *last = name;
                if is_hidden {
                    continue;
                }
                seen.push(id);
                if self.find_inode(id)?.is_some_and(|n| n.is_dir()) {
                    walk.0.push((id, Vec::new()));
                    break;
                }
            }
        }
        Ok(seen)
    }

    /// Number of the last directory rename.
    pub fn last_move(&self) -> FsResult<u64> {
        self.counter(Counter::NextMove)
    }

    /// Whether the walks of all directory renames up to this one have ended.
    pub fn is_moved(&self, last: u64) -> FsResult<bool> {
        match self.scan_prefix(&[DIR_RENAME_TABLE], None, 1).pop() {
            Some((oldest, _)) => Ok(u64_at(&oldest, 1)? > last),
            None => Ok(true),
        }
    }

    /// Number of directory renames whose walk hasn't ended.
    pub fn pending_moves(&self) -> FsResult<u64> {
        self.counter(Counter::Moves)
    }
}

impl Ctx<'_> {
    pub(crate) fn queue_dir_rename_walk(
        &mut self,
        dir: InodeId,
        old_prefix: String,
    ) -> FsResult<()> {
        let id = self.kv.next(Counter::NextMove)?;
        let m =
            DirRename { dir, old_prefix, keys_after: Some(String::new()), walk: Walk::below(dir) };
        self.kv.put(&key(DIR_RENAME_TABLE, &[&be(id)]), &codec::encode(&m));
        self.kv.add(Counter::Moves, 1)?;
        Ok(())
    }

    /// Does one bounded step for the oldest directory rename.
    pub(crate) fn advance_dir_rename_walk(&mut self, limit: u32) -> FsResult<()> {
        let Some((k, v)) = self.read().scan_prefix(&[DIR_RENAME_TABLE], None, 1).pop() else {
            return Ok(());
        };
        let mut m: DirRename = codec::decode(&v).map_err(|_| corrupt("move"))?;
        let limit = limit.clamp(1, 10_000) as usize;
        if let Some(after_key) = m.keys_after.take() {
            // First, keys under the old prefix without an owner: their names are gone.
            let prefix = key(KEY_STATE_TABLE, &[m.old_prefix.as_bytes()]);
            let from = key(KEY_STATE_TABLE, &[m.old_prefix.as_bytes(), after_key.as_bytes()]);
            let from = if after_key.is_empty() { from } else { after(&from) };
            let page = self.read().scan_prefix(&prefix, Some(&from), limit);
            for (k, _) in &page {
                let s3_key = String::from_utf8(k[1..].to_vec()).map_err(|_| corrupt("key"))?;
                self.update_delete_decision(&s3_key)?;
                m.keys_after = Some(s3_key[m.old_prefix.len()..].to_owned());
            }
            if page.len() < limit {
                m.keys_after = None;
            }
        } else {
            for id in self.read().continue_walk(&mut m.walk, limit)? {
                let Some(mut n) = self.read().find_inode(id)? else { continue };
                let Some(b) = &n.layout.backing else { continue };
                if self.read().target_key(&n)?.as_ref() != Some(&b.key) {
                    let now = self.now;
                    n.mark_dirty(now);
                    self.save(n)?;
                }
            }
            if m.walk.is_done() {
                self.kv.delete(&k);
                self.kv.add(Counter::Moves, -1)?;
                return Ok(());
            }
        }
        self.kv.put(&k, &codec::encode(&m));
        Ok(())
    }
}
