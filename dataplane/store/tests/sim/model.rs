//! The reference model: what a store must hold, block by block, in the simplest form.

use ebb_dataplane_protocol::control::FlushCommitNotification;
use ebb_dataplane_protocol::*;
use ebb_store::{FileLayoutUpdate, FileScopeInPg, WriteDedupStatus};
use std::collections::BTreeMap;
use std::rc::Rc;

pub type Block = Rc<[u8]>;
pub type BlockKey = (u32, u32);

#[derive(Clone, Debug)]
pub enum Op {
    Write {
        inode: InodeId,
        chunk: u32,
        first: u32,
        blocks: Vec<Block>,
        end: u64,
        generation: Generation,
        session: SessionId,
        sequence: u64,
        below: u64,
    },
    Seal(FileScopeInPg, Generation),
    FlushDone(PgId, FlushCommitNotification),
    Aborted(FileScopeInPg, Generation),
    Layout(FileLayoutUpdate),
    MinGeneration(FileScopeInPg, Generation),
    Drop(FileScopeInPg),
    Frozen(u16, PgEpoch),
    Released(u16),
    Thaw(u16, PgEpoch),
    Node(NodeId),
}

#[derive(Clone, Debug, Default)]
pub struct Inode {
    pub min_generation: Generation,
    pub layout: LayoutVersion,
    pub dirty: BTreeMap<BlockKey, (Generation, Block)>,
    pub seals: BTreeMap<Generation, (BTreeMap<BlockKey, Block>, u64)>,
    pub marks: BTreeMap<Generation, u64>,
}

impl Inode {
    /// Lowest generation that may write: above every fence, and not below a generation that was
    /// taken (R7).
    pub fn least(&self) -> Generation {
        self.min_generation.max(self.marks.keys().next_back().copied().unwrap_or_default())
    }
}

/// The group and the generation of an applied write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    pub generation: Generation,
    pub pg: u16,
}

#[derive(Clone, Debug, Default)]
pub struct ModelState {
    pub inodes: BTreeMap<FileScopeInPg, Inode>,
    pub windows: BTreeMap<SessionId, (u64, BTreeMap<u64, Applied>)>,
    pub frozen: BTreeMap<u16, PgEpoch>,
    pub node: NodeId,
}

impl ModelState {
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Write {
                inode,
                chunk,
                first,
                blocks,
                end,
                generation,
                session,
                sequence,
                below,
            } => {
                let scope =
                    FileScopeInPg::for_chunk(*inode, ChunkIndex(*chunk), super::driver::PGS);
                let i = self.inodes.entry(scope).or_default();
                for (k, b) in blocks.iter().enumerate() {
                    i.dirty.insert((*chunk, first + k as u32), (*generation, b.clone()));
                }
                let m = i.marks.entry(*generation).or_default();
                *m = (*m).max(*end);
                while i.marks.len() > 16 {
                    let low = i.marks.pop_first().map_or(0, |m| m.1);
                    if let Some(mut e) = i.marks.first_entry() {
                        let v = (*e.get()).max(low);
                        e.insert(v);
                    }
                }
                let pg = scope.pg.0;
                let w = self.windows.entry(*session).or_default();
                w.1.entry(*sequence).or_insert(Applied { generation: *generation, pg });
                w.0 = w.0.max(*below);
                let below = w.0;
                w.1.retain(|s, _| *s >= below);
            }
            Op::Seal(scope, g) => {
                let i = self.inodes.entry(*scope).or_default();
                i.min_generation = i.min_generation.max(g.next());
                if !i.seals.contains_key(g) {
                    let snapshot = i
                        .dirty
                        .iter()
                        .filter(|(_, (d, _))| d <= g)
                        .map(|(k, (_, b))| (*k, b.clone()))
                        .collect();
                    let high = i.marks.range(..=g).map(|m| *m.1).max().unwrap_or(0);
                    i.seals.insert(*g, (snapshot, high));
                }
            }
            Op::FlushDone(pg, d) => {
                let scope = FileScopeInPg { inode: d.inode, pg: *pg };
                if let Some(i) = self.inodes.get_mut(&scope) {
                    let min_generation = i.min_generation;
                    i.dirty.retain(|_, (g, _)| {
                        !(*g <= d.flushed_write_generation && *g < min_generation)
                    });
                    i.marks
                        .retain(|g, _| !(*g <= d.flushed_write_generation && *g < min_generation));
                    i.seals.retain(|g, _| *g > d.flushed_write_generation);
                }
            }
            Op::Aborted(scope, g) => {
                if let Some(i) = self.inodes.get_mut(scope) {
                    i.seals.retain(|s, _| s > g);
                }
            }
            Op::Layout(v) => {
                let i = self.inodes.entry(v.file_scope).or_default();
                if v.version > i.layout {
                    i.layout = v.version;
                    for c in &v.truncates {
                        i.min_generation =
                            i.min_generation.max(c.last_truncated_write_generation.next());
                        truncate(i, c);
                    }
                }
            }
            Op::MinGeneration(scope, min_generation) => {
                let i = self.inodes.entry(*scope).or_default();
                i.min_generation = i.min_generation.max(*min_generation);
            }
            Op::Drop(scope) => {
                self.inodes.remove(scope);
            }
            Op::Frozen(pg, e) => {
                self.frozen.insert(*pg, *e);
            }
            Op::Released(pg) => {
                self.frozen.remove(pg);
                self.windows.values_mut().for_each(|w| w.1.retain(|_, a| a.pg != *pg));
            }
            Op::Thaw(pg, e) => {
                if self.frozen.get(pg) == Some(e) {
                    self.frozen.remove(pg);
                }
            }
            Op::Node(n) => self.node = *n,
        }
    }

    pub fn seen(&self, session: SessionId, sequence: u64) -> WriteDedupStatus {
        match self.windows.get(&session) {
            Some(w) if sequence < w.0 => WriteDedupStatus::Answered,
            Some(w) => {
                w.1.get(&sequence)
                    .map_or(WriteDedupStatus::New, |a| WriteDedupStatus::Applied(a.generation))
            }
            None => WriteDedupStatus::New,
        }
    }
}

fn truncate(i: &mut Inode, c: &PendingTruncate) {
    let keys: Vec<BlockKey> = i.dirty.keys().copied().collect();
    for k in keys {
        let start = block_start(k);
        let (g, b) = &i.dirty[&k];
        if *g > c.last_truncated_write_generation || start + 4096 <= c.new_size_bytes {
            continue;
        }
        if start >= c.new_size_bytes {
            i.dirty.remove(&k);
        } else {
            let mut bytes = b.to_vec();
            bytes[(c.new_size_bytes - start) as usize..].fill(0);
            let g = *g;
            i.dirty.insert(k, (g, bytes.into()));
        }
    }
    for (_, m) in i.marks.range_mut(..=c.last_truncated_write_generation) {
        *m = (*m).min(c.new_size_bytes);
    }
}

pub fn block_start(k: BlockKey) -> u64 {
    u64::from(k.0) * u64::from(CHUNK_BYTES) + u64::from(k.1) * 4096
}
