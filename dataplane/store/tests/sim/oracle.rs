//! Compares a store with the model, using reads that verify every checksum.

use super::disk::Disk;
use super::model::{BlockKey, ModelState, block_start};
use ebb_dataplane_protocol::*;
use ebb_store::*;
use std::collections::BTreeMap;

pub type Check = Result<(), String>;

/// Chunks that the workload uses: two of one stripe, one of another.
pub const CHUNKS: [u32; 3] = [0, 1, 4];

/// The scopes of an inode that the workload uses.
pub fn scopes(inode: InodeId) -> Vec<FileScopeInPg> {
    let of = |chunk: &u32| FileScopeInPg::for_chunk(inode, ChunkIndex(*chunk), super::driver::PGS);
    let mut all: Vec<FileScopeInPg> = CHUNKS.iter().map(of).collect();
    all.dedup();
    all
}

pub fn ensure(ok: bool, what: impl FnOnce() -> String) -> Check {
    if ok { Ok(()) } else { Err(what()) }
}

/// An object in S3, sparse.
#[derive(Clone, Debug, Default)]
pub struct Object {
    pub len: u64,
    pub blocks: BTreeMap<BlockKey, super::model::Block>,
}

impl Object {
    /// A block of the object. Bytes at or past `valid` in the file are zeros.
    pub fn block(&self, key: BlockKey, valid: u64) -> Vec<u8> {
        let mut out = self.blocks.get(&key).map_or_else(|| vec![0u8; 4096], |b| b.to_vec());
        let keep = self.len.min(valid).saturating_sub(block_start(key)).min(4096) as usize;
        out[keep..].fill(0);
        out
    }
}

/// Reads the blocks of a device piece, verifies them and zeroes the bytes past the tail. `Err`: a
/// checksum mismatch.
pub fn read_piece(disk: &Disk, source: &BlockDataSource) -> Result<Vec<Vec<u8>>, String> {
    let BlockDataSource::Device { offset, crcs, last_block_valid_bytes, .. } = source else {
        return Err("not on the device".into());
    };
    let bytes = disk.read(*offset, crcs.len() * 4096);
    let mut out: Vec<Vec<u8>> = bytes.chunks(4096).map(<[u8]>::to_vec).collect();
    for (i, b) in out.iter().enumerate() {
        ensure(crc32c(b) == crcs[i], || {
            format!("checksum mismatch at {}", offset + i as u64 * 4096)
        })?;
    }
    if let Some(last) = out.last_mut() {
        last[*last_block_valid_bytes as usize..].fill(0);
    }
    Ok(out)
}

fn chunks_of(scope: FileScopeInPg) -> impl Iterator<Item = u32> {
    let inside = move |c: &u32| {
        scope == FileScopeInPg::for_chunk(scope.inode, ChunkIndex(*c), super::driver::PGS)
    };
    CHUNKS.into_iter().filter(inside)
}

/// Whether the store holds exactly `state`.
pub fn compare(
    store: &mut Store,
    disk: &Disk,
    state: &ModelState,
    inodes: &[InodeId],
    pgs: u16,
) -> Check {
    for scope in inodes.iter().flat_map(|id| scopes(*id)) {
        let id = &scope.inode;
        let empty = super::model::Inode::default();
        let m = state.inodes.get(&scope).unwrap_or(&empty);
        ensure(store.min_writable_generation(scope) == m.least(), || {
            format!(
                "{scope}: minimum generation {} instead of {}",
                store.min_writable_generation(scope),
                m.least()
            )
        })?;
        // The layout of an inode without data and minimum generation may be forgotten with the last
        // clean chunk.
        let layout = store.layout_version_and_is_durable(scope).0;
        let forgotten =
            layout == LayoutVersion(0) && m.min_generation == Generation(0) && m.dirty.is_empty();
        ensure(layout == m.layout || forgotten, || format!("{scope}: layout"))?;
        for chunk in chunks_of(scope) {
            let nothing =
                BackingObjectLayout { content_id: ContentId(u64::MAX), object_valid_bytes: 0 };
            let plan = store.plan_read(*id, ChunkIndex(chunk), 0..CHUNK_BLOCKS, nothing);
            let result = compare_blocks(disk, &plan.segments, |b| {
                m.dirty.get(&(chunk, b)).map(|d| d.1.to_vec())
            });
            if let Some(g) = plan.block_read_guard {
                store.release_read_guard(g);
            }
            result.map_err(|e| format!("{scope} chunk {chunk}: {e}"))?;
        }
        for g in (0..=m.min_generation.0 + 1).map(Generation) {
            compare_seal(store, disk, scope, g, m)?;
        }
    }
    for (scope, m) in &state.inodes {
        ensure(store.min_writable_generation(*scope) == m.least(), || {
            format!("{scope}: minimum generation")
        })?;
    }
    for (session, w) in &state.windows {
        for s in 0..w.1.keys().next_back().copied().unwrap_or(0).max(w.0) + 3 {
            let (got, want) =
                (store.dedup_status_of_write(*session, Sequence(s)), state.seen(*session, s));
            ensure(got == want, || {
                format!("session {session} sequence {s}: {got:?} instead of {want:?}")
            })?;
        }
    }
    for pg in 0..pgs {
        ensure(store.pg_epoch_if_frozen(PgId(pg)) == state.frozen.get(&pg).copied(), || {
            format!("freeze of {pg}")
        })?;
    }
    ensure(store.identity().node_id == state.node, || "node id".into())
}

fn compare_blocks(
    disk: &Disk,
    pieces: &[ReadPlanSegment],
    expected: impl Fn(u32) -> Option<Vec<u8>>,
) -> Check {
    for p in pieces {
        let bytes = match &p.data_source {
            BlockDataSource::Device { dirty: true, .. } => Some(read_piece(disk, &p.data_source)?),
            BlockDataSource::Zero => None,
            other => return Err(format!("blocks {:?} are {other:?}", p.blocks_in_chunk)),
        };
        for (i, b) in p.blocks_in_chunk.clone().enumerate() {
            let got = bytes.as_ref().map(|v| &v[i]);
            let want = expected(b);
            ensure(got == want.as_ref(), || match (got, want) {
                (Some(_), Some(_)) => format!("block {b} has wrong bytes"),
                (None, _) => format!("block {b} is lost"),
                (_, None) => format!("block {b} should not exist"),
            })?;
        }
    }
    Ok(())
}

fn compare_seal(
    store: &mut Store,
    disk: &Disk,
    scope: FileScopeInPg,
    g: Generation,
    m: &super::model::Inode,
) -> Check {
    let id = scope.inode;
    let got = store.sealed_dirty_ranges(scope, g);
    let Some((snapshot, high)) = m.seals.get(&g) else {
        return ensure(got.is_none(), || format!("inode {id}: the seal of {g} should not exist"));
    };
    let Some(got) = got else { return Err(format!("inode {id}: the seal of {g} is lost")) };
    ensure(got.written_end_offset == *high, || {
        format!("inode {id} seal {g}: high water {} instead of {high}", got.written_end_offset)
    })?;
    for chunk in chunks_of(scope) {
        let nothing =
            BackingObjectLayout { content_id: ContentId(u64::MAX), object_valid_bytes: 0 };
        let plan = store
            .plan_read_for_flush(id, g, ChunkIndex(chunk), 0..CHUNK_BLOCKS, nothing)
            .ok_or("sealed and not readable")?;
        let result =
            compare_blocks(disk, &plan.segments, |b| snapshot.get(&(chunk, b)).map(|b| b.to_vec()));
        if let Some(guard) = plan.block_read_guard {
            store.release_read_guard(guard);
        }
        result.map_err(|e| format!("inode {id} seal {g} chunk {chunk}: {e}"))?;
    }
    // The extents must cover exactly the pinned blocks.
    let mut blocks = std::collections::BTreeSet::new();
    for r in &got.byte_ranges {
        let mut at = r.start;
        while at < r.end {
            let chunk = (at / u64::from(CHUNK_BYTES)) as u32;
            blocks.insert((chunk, (at % u64::from(CHUNK_BYTES) / 4096) as u32));
            at += 4096;
        }
    }
    ensure(blocks.iter().eq(snapshot.keys()), || format!("inode {id} seal {g}: extents"))
}
