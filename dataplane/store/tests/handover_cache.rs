//! The handover cache of a released group: readable under its content id until the space is needed,
//! never in the way of other data, and forgotten by a restart.

use crate::support::*;
use ebb_dataplane_protocol::control::FlushCommitNotification;
use ebb_dataplane_protocol::*;
use ebb_store::*;

const VALID: u64 = 64 * 4096 - 100;

fn base(content: u64, object_valid_bytes: u64) -> BackingObjectLayout {
    BackingObjectLayout { content_id: ContentId(content), object_valid_bytes }
}

/// A store that released the group of 64 clean blocks of content 7, the last one short.
fn released() -> Rig {
    let mut r = Rig::new(32 << 20);
    r.fill(0, 64, 7, b'a', 4096 - 100);
    let before = r.store.stats();
    let t = r.store.release_migrated_pg(SCOPE.pg, PgEpoch(2));
    r.done(t);
    let s = r.store.stats();
    assert_eq!((s.clean_bytes, s.migrated_pg_cache_bytes), (0, 64 * 4096));
    assert_eq!(s.free_bytes, before.free_bytes + 64 * 4096, "the handover cache counts as free");
    r
}

fn left(r: &mut Rig, blocks: std::ops::Range<u32>, base: BackingObjectLayout) -> Option<Vec<u8>> {
    let plan = r.store.plan_read_for_new_primary(INODE, CHUNK, blocks, base)?;
    Some(r.bytes(plan))
}

#[test]
fn handover_cache_is_read_by_content_and_only_whole() {
    let mut r = released();
    let mut want = vec![b'a'; 64 * 4096];
    want[VALID as usize..].fill(0);
    assert_eq!(left(&mut r, 0..64, base(7, VALID)), Some(want.clone()));
    assert_eq!(left(&mut r, 10..20, base(7, VALID)), Some(want[10 * 4096..20 * 4096].to_vec()));
    // The caller's layout has fewer valid bytes: the rest is zeros.
    let mut truncated = want[..4096].to_vec();
    truncated[50..].fill(0);
    assert_eq!(left(&mut r, 0..1, base(7, 50)), Some(truncated));
    for none in [
        left(&mut r, 0..64, base(8, VALID)),
        left(&mut r, 0..64, base(6, VALID)),
        // The caller's layout has more valid bytes than the cached chunk: another state of the
        // file.
        left(&mut r, 63..64, base(7, VALID + 1)),
        left(&mut r, 60..70, base(7, 1 << 20)),
    ] {
        assert_eq!(none, None);
    }
    // The index no longer has it.
    assert_eq!(r.read(0..1, base(7, VALID)), vec![b'S'; 4096]);
}

/// The new holder may ask before the group is released. It gets clean data; dirty data isn't given
/// to other nodes.
#[test]
fn an_unreleased_group_is_read_by_content_too() {
    let mut r = Rig::new(32 << 20);
    r.fill(0, 64, 7, b'a', 4096 - 100);
    assert_eq!(left(&mut r, 10..20, base(7, VALID)), Some(vec![b'a'; 10 * 4096]));
    assert_eq!(left(&mut r, 10..20, base(8, VALID)), None);
    r.write(12 * 4096, 4096, 1, b'b', base(7, VALID));
    assert_eq!(left(&mut r, 10..20, base(7, VALID)), None);
    assert_eq!(left(&mut r, 13..20, base(7, VALID)), Some(vec![b'a'; 7 * 4096]));
}

#[test]
fn a_restart_a_flush_and_a_return_know_nothing_of_it() {
    let mut r = released();
    // The group comes back, and the file is written and flushed: the cached chunk doesn't change.
    r.write(0, 4096, 1, b'b', base(7, VALID));
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    let done = FlushCommitNotification {
        inode: INODE,
        flushed_write_generation: Generation(1),
        new_content_id: ContentId(8),
        old_content_id: ContentId(7),
        new_object_valid_bytes: VALID,
        old_object_valid_bytes: VALID,
    };
    let t = r.store.record_flush_done(SCOPE.pg, &done);
    r.done(t);
    assert_eq!(left(&mut r, 0..1, base(8, VALID)), None);
    assert_eq!(left(&mut r, 0..1, base(7, VALID)), Some(vec![b'a'; 4096]));
    assert_eq!(r.read(0..1, base(8, VALID)), vec![b'b'; 4096]);
    assert_eq!(r.read(1..2, base(8, VALID)), vec![b'S'; 4096]);
    // The group is released again with a newer content, which replaces the cached chunk.
    r.checkpoint();
    let t = r.store.release_migrated_pg(SCOPE.pg, PgEpoch(4));
    r.done(t);
    assert_eq!(left(&mut r, 0..1, base(7, VALID)), None);
    r.reopen();
    assert_eq!(
        (r.store.stats().migrated_pg_cache_bytes, left(&mut r, 0..1, base(8, VALID))),
        (0, None)
    );
}

#[test]
fn handover_cache_is_freed_before_a_write_is_refused_but_not_under_a_reader() {
    let mut r = released();
    let reader =
        r.store.plan_read_for_new_primary(INODE, CHUNK, 0..64, base(7, VALID)).expect("left");
    // Other chunks take all free space, including the handover cache's.
    let capacity = r.store.stats().capacity_bytes;
    let mut written = 0u64;
    let fits = |r: &mut Rig, n: u64| {
        let chunk = ChunkIndex(1 + (n / 64) as u32);
        let offset = (n % 64) as u32 * 65_536;
        let op = WriteOp { chunk, ..r.op(offset, 65_536, 1, base(0, 0)) };
        r.write_op(&op, b'w').map(drop)
    };
    // Drive batches only: the reader holds the journal's tail, so a checkpoint would not end.
    let batches = |r: &mut Rig| {
        while let Some(b) = r.store.take_journal_batch() {
            r.disk.write_at(b.device_byte_offset, &b.bytes).expect("memory");
            r.store.apply_durable_batch(b.id).expect("in flight");
        }
    };
    loop {
        match fits(&mut r, written) {
            Ok(()) => written += 1,
            Err(WriteError::NoSpace { .. }) => break,
            Err(e) => panic!("{e}"),
        }
        if written.is_multiple_of(32) {
            batches(&mut r);
        }
        assert!(written * 65_536 <= capacity, "the device never fills");
    }
    batches(&mut r);
    assert_eq!(r.store.stats().migrated_pg_cache_bytes, 0, "the handover cache is freed first");
    assert!(left(&mut r, 0..1, base(7, VALID)).is_none());
    // The handover cache's blocks can't be reused until the read is released; then a write gets
    // them.
    assert_eq!(r.store.stats().deferred_free_bytes, 64 * 4096);
    let mut want = vec![b'a'; 64 * 4096];
    want[VALID as usize..].fill(0);
    assert_eq!(r.bytes(reader), want);
    assert!(fits(&mut r, written).is_ok());
}

/// A backup that receives writes or copies also gets the space of the handover cache.
#[test]
fn handover_cache_is_freed_for_a_primarys_data_too() {
    for copied in [false, true] {
        let mut r = released();
        let mut n = 0u32;
        let mut op = |r: &mut Rig| {
            n += 1;
            let chunk = ChunkIndex(1 + n / 64);
            WriteOp { chunk, ..r.op(n % 64 * 65_536, 65_536, 1, base(0, 0)) }
        };
        // The only free space is the handover cache's, and less than one write.
        while r.store.stats().free_bytes >= r.store.stats().migrated_pg_cache_bytes + 65_536 {
            let write = op(&mut r);
            r.write_op(&write, b'w').expect("there is room");
            r.settle();
        }
        assert!(r.store.stats().migrated_pg_cache_bytes > 65_536);
        if copied {
            let staged =
                r.store.allocate_blocks_for_backfill(16).expect("the handover cache is freed");
            r.store.free_unused_backfill_blocks(vec![staged], &Default::default());
        } else {
            let write = op(&mut r);
            let plan = r.store.begin_replicated_write(&write).expect("the handover cache is freed");
            r.store.abort_write(plan.id);
        }
        assert_eq!(r.store.stats().migrated_pg_cache_bytes, 0);
    }
}

#[test]
fn an_eviction_of_everything_takes_it_too() {
    for all in [true, false] {
        let mut r = released();
        let t = match all {
            true => r.store.evict_clean_data_of_inodes(&[]),
            false => {
                r.store.drop_migrated_pg_data(SCOPE.pg);
                Ok(None)
            }
        };
        r.done(t);
        let s = r.store.stats();
        assert_eq!(
            (s.migrated_pg_cache_bytes, s.free_bytes + s.deferred_free_bytes),
            (0, s.capacity_bytes)
        );
    }
}
