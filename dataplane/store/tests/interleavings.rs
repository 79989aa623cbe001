//! The interleavings that matter for data safety (PROTOCOL R1–R27), one test each.

use crate::support::*;
use ebb_dataplane_protocol::control::FlushCommitNotification;
use ebb_dataplane_protocol::*;
use ebb_store::*;

const NONE: BackingObjectLayout =
    BackingObjectLayout { content_id: ContentId(0), object_valid_bytes: 0 };
fn base(content: u64, object_valid_bytes: u64) -> BackingObjectLayout {
    BackingObjectLayout { content_id: ContentId(content), object_valid_bytes }
}
fn flushed(g: u64, content: u64, old: u64, valid: u64, old_valid: u64) -> FlushCommitNotification {
    FlushCommitNotification {
        inode: INODE,
        flushed_write_generation: Generation(g),
        new_content_id: ContentId(content),
        old_content_id: ContentId(old),
        new_object_valid_bytes: valid,
        old_object_valid_bytes: old_valid,
    }
}
fn rig() -> Rig {
    Rig::new(32 << 20)
}

#[test]
fn a_write_during_a_flush_survives_its_flush_done() {
    let mut r = rig();
    r.write(0, 8192, 1, b'a', NONE);
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    r.write(0, 4096, 2, b'b', NONE);
    assert_eq!(r.read_pinned(1, 0..2, NONE), vec![b'a'; 8192], "the pin is the old version");
    let t = r.store.record_flush_done(SCOPE.pg, &flushed(1, 1, 0, 8192, 0));
    r.done(t);
    let mut want = vec![b'b'; 4096];
    want.extend(vec![b'a'; 4096]);
    for _ in 0..2 {
        assert_eq!(r.read(0..2, base(1, 8192)), want);
        let dirty = r.store.pg_dirty_state(PgId::of_chunk(INODE, CHUNK, 8));
        assert_eq!(
            (dirty.dirty_bytes, dirty.inodes_pinned_for_flush_count),
            (4096, 0),
            "only the rewrite is dirty"
        );
        r.reopen();
    }
}

/// A frozen group waits for its pins, so the leader must learn which file to flush (seed 3137).
#[test]
fn a_file_with_pins_and_no_dirty_data_is_reported_for_a_flush() {
    let mut r = rig();
    r.write(0, 10_000, 1, b'a', NONE);
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    assert_eq!(r.store.pg_dirty_state(SCOPE.pg).dirty_inodes, [INODE]);
    let truncate =
        PendingTruncate { last_truncated_write_generation: Generation(2), new_size_bytes: 0 };
    let t = r.store.update_file_layout(&FileLayoutUpdate {
        file_scope: SCOPE,
        version: LayoutVersion(2),
        backing_object: NONE,
        truncates: vec![truncate],
    });
    r.done(t);
    let held = r.store.pg_dirty_state(SCOPE.pg);
    assert_eq!((held.inodes_pinned_for_flush_count, held.dirty_inodes), (1, vec![INODE]));
}

#[test]
fn a_truncate_during_a_flush_leaves_the_pins_whole() {
    let mut r = rig();
    r.write(0, 10_000, 1, b'a', NONE);
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    let truncate = FileLayoutUpdate {
        file_scope: SCOPE,
        version: LayoutVersion(2),
        backing_object: NONE,
        truncates: vec![PendingTruncate {
            last_truncated_write_generation: Generation(2),
            new_size_bytes: 5000,
        }],
    };
    let t = r.store.update_file_layout(&truncate);
    r.done(t);
    assert_eq!(r.read_pinned(1, 0..3, NONE)[..10_000], vec![b'a'; 10_000]);
    let now = r.read(0..3, NONE);
    assert!(now[..5000].iter().all(|b| *b == b'a') && now[5000..].iter().all(|b| *b == 0));
    let op = r.op(0, 10, 2, NONE);
    assert!(
        matches!(r.write_op(&op, 1), Err(WriteError::StaleGeneration { .. })),
        "a truncate is a fence"
    );
    // The flush commits with the new limit: bytes past the truncate stay gone, even after an
    // extension.
    let t = r.store.record_flush_done(SCOPE.pg, &flushed(1, 1, 0, 5000, 0));
    r.done(t);
    r.write(9000, 10, 3, b'c', base(1, 5000));
    let now = r.read(0..3, base(1, 5000));
    assert!(now[..5000].iter().all(|b| *b == b'a') && now[5000..9000].iter().all(|b| *b == 0));
}

#[test]
fn the_clean_base_is_clipped_where_the_old_object_stopped_counting() {
    let mut r = rig();
    r.fill(0, 3, 1, b'o', 4096);
    r.write(40_960, 10, 1, b'n', base(1, 6000));
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    let t = r.store.record_flush_done(SCOPE.pg, &flushed(1, 2, 1, 40_970, 6000));
    r.done(t);
    let now = r.read(0..2, base(2, 40_970));
    assert!(now[..6000].iter().all(|b| *b == b'o') && now[6000..].iter().all(|b| *b == 0));
    // Past its end the new object has zeros that the store lacks: a miss, not old bytes.
    let plan = r.store.plan_read(INODE, CHUNK, 2..3, base(2, 40_970));
    assert_eq!(plan.segments[0].data_source, BlockDataSource::Miss);
}

#[test]
fn a_second_seal_merges_the_unflushed_extents_of_the_first() {
    let mut r = rig();
    r.write(0, 4096, 1, b'a', NONE);
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    r.write(8192, 4096, 2, b'b', NONE);
    let t = r.store.seal_write_generation(SCOPE, Generation(2));
    r.done(t);
    let one = r.store.sealed_dirty_ranges(SCOPE, Generation(1)).expect("still pinned");
    assert_eq!(
        (one.byte_ranges, one.written_end_offset),
        (vec![ByteRange { start: 0, end: 4096 }], 4096)
    );
    let two = r.store.sealed_dirty_ranges(SCOPE, Generation(2)).expect("pinned");
    assert_eq!(two.byte_ranges.len(), 2);
    assert_eq!(two.written_end_offset, 12_288);
    let t = r.store.record_flush_aborted(SCOPE, Generation(1));
    r.done(t);
    assert!(r.store.sealed_dirty_ranges(SCOPE, Generation(1)).is_none());
    assert_eq!(r.read_pinned(2, 0..1, NONE), vec![b'a'; 4096]);
    r.checkpoint();
    r.reopen();
    assert_eq!(
        r.store.sealed_dirty_ranges(SCOPE, Generation(2)).expect("kept").written_end_offset,
        12_288
    );
    let t = r.store.record_flush_done(SCOPE.pg, &flushed(2, 1, 0, 12_288, 0));
    r.done(t);
    assert_eq!(r.store.stats().dirty_bytes, 0);
}

#[test]
fn a_seal_answers_the_same_when_repeated_and_refuses_older_generations() {
    let mut r = rig();
    r.write(100, 50, 1, b'a', NONE);
    let begun = r.op(8192, 4, 1, NONE);
    let plan = r.store.begin_write(&begun).expect("accepted");
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    assert!(
        matches!(
            r.store.commit_write(plan.id, &[crc32c(&[0; 4096])], &[0; 4096]),
            Err(WriteError::StaleGeneration { min_generation: Generation(2) })
        ),
        "the write began before the seal and commits after it"
    );
    r.done(t);
    let first = r.store.sealed_dirty_ranges(SCOPE, Generation(1));
    assert_eq!(first.as_ref().expect("sealed").written_end_offset, 150);
    assert_eq!(r.store.seal_write_generation(SCOPE, Generation(1)), Ok(None));
    r.reopen();
    assert_eq!(r.store.seal_write_generation(SCOPE, Generation(1)), Ok(None));
    assert_eq!(r.store.sealed_dirty_ranges(SCOPE, Generation(1)), first);
}

/// R46. This store is a backup that got a seal, and its new primary didn't.
#[test]
fn a_repeated_seal_restores_a_pin_that_a_backfill_has_removed() {
    let g = Generation(1);
    for is_write_durable in [true, false] {
        let mut r = Rig::new(32 << 20);
        r.write(0, 4096, 1, b'a', NONE);
        let t = r.store.seal_write_generation(SCOPE, g);
        r.done(t);
        let t = r.store.drop_chunk_missing_on_primary(INODE, CHUNK, Vec::new());
        r.done(t.map(Some));
        let op = r.op(0, 4096, 1, NONE);
        let plan = r.store.begin_replicated_write(&op).expect("the primary decides");
        let bytes = [b'b'; 4096];
        assert!(plan.is_data_in_journal);
        r.store.commit_write(plan.id, &[crc32c(&bytes)], &bytes).expect("commits");
        if !is_write_durable {
            let wait = ControlOperationError::Wait(MutationWaitReason::Control);
            assert_eq!(r.store.seal_write_generation(SCOPE, g), Err(wait));
        }
        r.settle();
        let t = r.store.seal_write_generation(SCOPE, g);
        r.done(t);
        r.reopen();
        assert_eq!(r.read_pinned(1, 0..1, NONE), bytes);
        assert_eq!(r.store.seal_write_generation(SCOPE, g), Ok(None));
    }
}

/// The first chunk of a backfill from a primary that has the end offset 777, and no pin but `pins`.
fn install_chunk(r: &mut Rig, pins: Vec<Generation>) {
    let mut list = r.store.plan_chunk_backfill(INODE, ChunkIndex(1)).extent_lists.remove(0);
    (list.chunk, list.written_end_offset_by_generation) = (CHUNK, vec![(Generation(2), 777)]);
    r.store.prepare_for_backfill_extents(&list).expect("nothing is pending");
    let t = r.store.install_backfill_extents(&list, &[], &[], Some(pins), Vec::new());
    r.done(t.map(Some));
}

#[test]
fn a_faulty_backfill_is_refused_and_keeps_no_block() {
    let mut r = rig();
    let free_bytes = r.store.stats().free_bytes;
    let mut list = r.store.plan_chunk_backfill(INODE, ChunkIndex(1)).extent_lists.remove(0);
    let staged = vec![r.store.allocate_blocks_for_backfill(2).expect("space")];
    let mut install = |list: &replica::BackfillExtentList, pin_count: u64| {
        let pins = Some((0..pin_count).map(Generation).collect());
        r.store.install_backfill_extents(list, &staged, &[0, 0], pins, Vec::new())
    };
    let is_malformed = |result| matches!(result, Err(ControlOperationError::Malformed(_)));
    assert!(is_malformed(install(&list, 255)), "a recovery could not read this record");
    list.extents = Vec::from([0, 5].map(|first_block_index| replica::BackfillExtent {
        first_block_index,
        block_count: 1,
        last_block_valid_bytes: 4096,
        write_generation: Generation(1),
        first_staged_block_index: 0,
    }));
    assert!(
        is_malformed(install(&list, 0)),
        "two blocks of the chunk would share one on the device"
    );
    r.store.free_unused_backfill_blocks(staged, &Default::default());
    assert_eq!(r.store.stats().free_bytes, free_bytes);
}

#[test]
fn a_backfilled_chunk_brings_its_end_offset_and_its_generation() {
    let mut r = rig();
    install_chunk(&mut r, Vec::new());
    r.reopen();
    assert_eq!(r.store.min_writable_generation(SCOPE), Generation(2), "R7");
    let t = r.store.seal_write_generation(SCOPE, Generation(2));
    r.done(t);
    let sealed = r.store.sealed_dirty_ranges(SCOPE, Generation(2)).expect("sealed");
    assert_eq!(sealed.written_end_offset, 777);
}

/// A primary drops the stale dirty data of a flush only if its store knows of that flush.
#[test]
fn a_pin_without_its_seal_shows_the_flush() {
    let (mut r, g) = (rig(), Generation(1));
    r.write(0, 4096, 1, b'a', NONE);
    assert!(!r.store.has_seal_or_pin(SCOPE, g));
    let without_seal = r.store.inode_state_for_backfill(SCOPE);
    let t = r.store.seal_write_generation(SCOPE, g);
    r.done(t);
    let t = r.store.install_backfill_inode_state(SCOPE.pg, &without_seal);
    r.done(t.map(Some));
    assert!(r.store.sealed_dirty_ranges(SCOPE, g).is_none(), "the test has missed its case");
    assert!(r.store.has_seal_or_pin(SCOPE, g));
}

#[test]
fn a_chunk_that_is_backfilled_after_the_seal_extends_the_flush() {
    let (mut r, g) = (rig(), Generation(2));
    let t = r.store.seal_write_generation(SCOPE, g);
    r.done(t);
    install_chunk(&mut r, Vec::new());
    assert_eq!(r.store.seal_write_generation(SCOPE, g), Ok(None));
    assert_eq!(r.store.sealed_dirty_ranges(SCOPE, g).expect("sealed").written_end_offset, 777);
}

#[test]
fn a_backfill_keeps_the_end_offset_of_a_write_that_is_not_durable_yet() {
    let (mut r, g) = (rig(), Generation(2));
    let (op, bytes) = (r.op(8192, 4096, 2, NONE), [b'b'; 4096]);
    let plan = r.store.begin_write(&op).expect("accepted");
    r.store.commit_write(plan.id, &[crc32c(&bytes)], &bytes).expect("commits");
    let mut list = r.store.plan_chunk_backfill(INODE, ChunkIndex(1)).extent_lists.remove(0);
    (list.chunk, list.written_end_offset_by_generation) = (CHUNK, vec![(g, 777)]);
    r.store.prepare_for_backfill_extents(&list).expect("a write delays nothing");
    r.settle();
    let t = r.store.seal_write_generation(SCOPE, g);
    r.done(t);
    let end = r.store.sealed_dirty_ranges(SCOPE, g).expect("sealed").written_end_offset;
    assert_eq!(end, CHUNK.start_offset() + 12288);
}

#[test]
fn a_fence_that_pins_again_after_a_backfill_keeps_the_pins_of_a_running_flush() {
    let (mut r, flush, fence) = (rig(), Generation(1), Generation(2));
    r.write(0, 4096, 1, b'a', NONE);
    for g in [flush, fence] {
        let t = r.store.seal_write_generation(SCOPE, g);
        r.done(t);
    }
    install_chunk(&mut r, vec![flush]);
    let (op, bytes) = (r.op(0, 4096, 2, NONE), [b'b'; 4096]);
    let plan = r.store.begin_replicated_write(&op).expect("the primary decides");
    r.store.commit_write(plan.id, &[crc32c(&bytes)], &bytes).expect("commits");
    r.settle();
    let t = r.store.seal_write_generation(SCOPE, fence);
    r.done(t);
    assert_eq!(r.read_pinned(2, 0..1, NONE), bytes);
    assert_eq!(r.read_pinned(1, 0..1, NONE), [b'a'; 4096]);
}

#[test]
fn flush_done_never_cleans_data_that_was_not_sealed_here() {
    let mut r = rig();
    r.write(0, 4096, 3, b'a', NONE);
    let early = flushed(3, 1, 0, 4096, 0);
    assert!(matches!(
        r.store.record_flush_done(SCOPE.pg, &early),
        Err(ControlOperationError::NotSealed { .. })
    ));
    let t = r.store.record_flush_done(SCOPE.pg, &flushed(2, 1, 0, 4096, 0));
    r.done(t);
    assert_eq!(r.store.stats().dirty_bytes, 4096);
}

#[test]
fn a_delayed_duplicate_never_lands_over_a_newer_write() {
    let mut r = rig();
    let old = WriteOp { lowest_unanswered_sequence: Sequence(0), ..r.op(0, 4096, 1, NONE) };
    r.write_op(&old, b'a').expect("accepted");
    assert_eq!(
        r.store.begin_write(&old),
        Err(WriteError::Wait(MutationWaitReason::Overlap)),
        "in flight"
    );
    r.settle();
    r.write(0, 4096, 1, b'b', NONE);
    assert_eq!(r.store.begin_write(&old), Err(WriteError::Answered));
    r.checkpoint();
    r.reopen();
    assert_eq!(r.store.begin_write(&old), Err(WriteError::Answered));
    assert_eq!(r.read(0..1, NONE), vec![b'b'; 4096]);
}

#[test]
fn a_frozen_group_refuses_begun_writes_and_only_its_epoch_thaws() {
    let mut r = rig();
    let pg = PgId::of_chunk(INODE, CHUNK, 8);
    let op = r.op(0, 4096, 1, NONE);
    let plan = r.store.begin_write(&op).expect("accepted");
    let t = r.store.freeze_pg_writes(pg, PgEpoch(5));
    assert!(matches!(
        r.store.commit_write(plan.id, &[crc32c(&[0; 4096])], &[0; 4096]),
        Err(WriteError::Frozen { .. })
    ));
    r.done(t);
    r.reopen();
    assert_eq!(r.store.thaw_pg_writes(pg, PgEpoch(4)), Ok(None));
    assert_eq!(r.store.pg_epoch_if_frozen(pg), Some(PgEpoch(5)));
    let t = r.store.thaw_pg_writes(pg, PgEpoch(5));
    r.done(t);
    r.write(0, 4096, 1, b'a', NONE);
    assert!(matches!(
        r.store.release_migrated_pg(pg, PgEpoch(6)),
        Err(ControlOperationError::StillDirty { .. })
    ));
    let t = r.store.drop_inode_in_pg(SCOPE);
    r.done(t);
    let t = r.store.release_migrated_pg(pg, PgEpoch(6));
    r.done(t);
    assert_eq!(r.store.pg_epoch_if_frozen(pg), None);
}

#[test]
fn a_discarded_group_leaves_nothing_dirty_or_pinned_and_no_other_group_is_touched() {
    let mut r = rig();
    let pg = PgId::of_chunk(INODE, CHUNK, 8);
    r.write(0, 4096, 1, b'a', NONE);
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    r.write(0, 4096, 2, b'b', NONE);
    let op = r.op(8192, 4096, 2, NONE);
    let begun = r.store.begin_write(&op).expect("accepted");
    assert!(matches!(
        r.store.release_migrated_pg(pg, PgEpoch(6)),
        Err(ControlOperationError::StillDirty { .. })
    ));
    let busy = r.store.discard_pg(pg, PgEpoch(6));
    assert!(
        matches!(busy, Err(ControlOperationError::StillDirty { .. })),
        "a write is in flight: {busy:?}"
    );
    r.store.abort_write(begun.id);
    let t = r.store.discard_pg(PgId((pg.0 + 1) % 8), PgEpoch(6));
    r.done(t);
    assert!(r.store.pg_dirty_state(pg).dirty_bytes > 0, "another group");
    let t = r.store.discard_pg(pg, PgEpoch(6));
    r.done(t);
    for reopened in [false, true] {
        let held = r.store.pg_dirty_state(pg);
        assert_eq!(
            (held.dirty_bytes, held.inodes_pinned_for_flush_count, held.is_frozen),
            (0, 0, false),
            "{reopened}"
        );
        assert_eq!(r.store.stats().dirty_bytes, 0, "{reopened}");
        r.reopen();
    }
    // The group's old seals and high-water marks don't return with it.
    assert!(r.store.sealed_dirty_ranges(SCOPE, Generation(1)).is_none());
    let t = r.store.seal_write_generation(SCOPE, Generation(3));
    r.done(t);
    assert_eq!(
        r.store.sealed_dirty_ranges(SCOPE, Generation(3)).expect("sealed").written_end_offset,
        0
    );
}

#[test]
fn a_repeated_write_is_answered_under_its_first_generation_after_other_changes() {
    let mut r = rig();
    let first = WriteOp { lowest_unanswered_sequence: Sequence(0), ..r.op(0, 9000, 1, NONE) };
    r.write_op(&first, b'a').expect("accepted");
    r.settle();
    // The reply is lost. Then another client truncates, and another writes.
    let truncate = FileLayoutUpdate {
        file_scope: SCOPE,
        version: LayoutVersion(2),
        backing_object: NONE,
        truncates: vec![PendingTruncate {
            last_truncated_write_generation: Generation(1),
            new_size_bytes: 100,
        }],
    };
    let t = r.store.update_file_layout(&truncate);
    r.done(t);
    let other = WriteOp { session: SessionId(2), ..r.op(0, 10, 3, NONE) };
    r.write_op(&other, b'b').expect("accepted");
    r.settle();
    for how in 0..4 {
        for g in [1, 2, 3] {
            let again = WriteOp { write_generation: Generation(g), ..first };
            let answer = r.store.begin_write(&again);
            assert_eq!(answer, Err(WriteError::Duplicate { generation: Generation(1) }), "{how}");
        }
        if how == 1 {
            r.checkpoint();
        }
        r.reopen();
    }
    let mut want = vec![0; 4096];
    want[..100].fill(b'a');
    want[..10].fill(b'b');
    assert_eq!(r.read(0..1, NONE), want, "applied once, then truncated");
}

#[test]
fn a_generation_below_an_accepted_one_is_refused() {
    let mut r = rig();
    // Two plans exist when the flush of generation 1 is aborted; the newer one is committed first.
    let old = r.op(0, 4096, 1, NONE);
    let plan = r.store.begin_write(&old).expect("nothing newer was taken yet");
    let new = WriteOp { lowest_unanswered_sequence: Sequence(0), ..r.op(8192, 4096, 2, NONE) };
    r.write_op(&new, b'b').expect("accepted");
    let stale = Err(WriteError::StaleGeneration { min_generation: Generation(2) });
    let zeros = vec![0u8; 4096];
    assert_eq!(r.store.commit_write(plan.id, &[crc32c(&zeros)], &zeros), stale);
    assert_eq!(r.store.begin_write(&old).map(|_| ()), stale.map(|_| ()), "not durable yet");
    r.settle();
    for _ in 0..3 {
        let stale = Err(WriteError::StaleGeneration { min_generation: Generation(2) });
        assert_eq!(r.store.begin_write(&old).map(|_| ()), stale);
        // Data that was never sealed here belongs to no flush: taken generations don't count as
        // seals.
        let done = r.store.record_flush_done(SCOPE.pg, &flushed(2, 1, 0, 0, 0));
        assert!(matches!(done, Err(ControlOperationError::NotSealed { .. })), "{done:?}");
        r.checkpoint();
        r.reopen();
    }
    let again = WriteOp { write_generation: Generation(2), ..old };
    r.write_op(&again, b'a').expect("accepted under a fresh grant");
    r.settle();
    assert_eq!(r.read(0..1, NONE), vec![b'a'; 4096]);
}

#[test]
fn nothing_is_visible_before_it_is_durable() {
    let mut r = rig();
    let op = r.op(0, 4096, 1, NONE);
    r.write_op(&op, b'a').expect("accepted");
    assert_eq!(r.read(0..1, NONE), vec![0; 4096]);
    let batch = r.store.take_journal_batch().expect("waits");
    assert_eq!(r.read(0..1, NONE), vec![0; 4096]);
    assert_eq!(
        r.store.dedup_status_of_write(op.session, op.request_sequence),
        WriteDedupStatus::New
    );
    r.disk.write_at(batch.device_byte_offset, &batch.bytes).expect("memory");
    assert_eq!(r.store.apply_durable_batch(batch.id).expect("in flight").len(), 1);
    assert_eq!(r.read(0..1, NONE), vec![b'a'; 4096]);
}

#[test]
fn a_block_known_to_be_a_hole_is_zero_and_one_in_the_object_is_a_miss() {
    let mut r = rig();
    let at = |r: &mut Rig, b| {
        r.store.plan_read(INODE, CHUNK, b..b + 1, base(1, 4097)).segments[0].data_source.clone()
    };
    assert_eq!(at(&mut r, 0), BlockDataSource::Miss);
    assert_eq!(at(&mut r, 1), BlockDataSource::Miss);
    assert_eq!(at(&mut r, 2), BlockDataSource::Zero);
    // An edge needs S3 only if the object has bytes in the block that the write doesn't cover.
    let op = r.op(4097, 10, 1, base(1, 4097));
    let plan = r.store.begin_write(&op).expect("accepted");
    assert_eq!(plan.partial_blocks[0].old_data_source, ReadModifyWriteSource::Miss { valid: 1 });
    r.store.abort_write(plan.id);
    let op = r.op(4096, 10, 1, base(1, 4097));
    let plan = r.store.begin_write(&op).expect("accepted");
    assert_eq!(plan.partial_blocks[0].old_data_source, ReadModifyWriteSource::Zero);
}

#[test]
fn a_full_device_evicts_checkpoints_and_takes_writes_again() {
    let mut r = Rig::with(Geometry {
        device_bytes: 9 << 20,
        journal_bytes: 1 << 20,
        checkpoint_area_bytes: 256 << 10,
    });
    r.fill(0, 600, 1, b'c', 4096);
    let mut g = 1;
    let mut offset = 0;
    // In-journal writes until the device is full of dirty data.
    loop {
        let op = WriteOp { chunk: ChunkIndex(4), ..r.op(offset, 32 << 10, g, NONE) };
        match r.write_op(&op, b'd') {
            Ok(_) => offset += 32 << 10,
            Err(WriteError::NoSpace { evictable: 0, .. }) => break,
            Err(WriteError::NoSpace { .. }) => {
                r.store.evict_clean_bytes(1 << 20).expect("journals").expect("clean data is left");
            }
            Err(WriteError::Wait(_)) => {}
            Err(e) => panic!("{e}"),
        }
        r.settle();
        if offset == CHUNK_BYTES {
            break;
        }
    }
    assert!(offset >= 3 << 20, "clean data went before a writer saw a full device");
    assert!(r.store.stats().checkpoints_completed > 0);
    // The device is full of dirty data, but a checkpoint still finds slots for in-journal data.
    r.checkpoint();
    assert_eq!(r.store.stats().file_bytes_in_journal, 0);
    for scope in r.store.file_scopes_of_inode(INODE) {
        let t = r.store.seal_write_generation(scope, Generation(g));
        r.done(t);
        let t = r.store.record_flush_done(scope.pg, &flushed(g, 2, 1, 1 << 30, 0));
        r.done(t);
    }
    g += 1;
    r.store.evict_clean_bytes(1 << 20).expect("journals").expect("clean now");
    r.settle();
    r.write(0, 4096, g, b'e', NONE);
    let report = verify(&mut r.disk).expect("sound");
    assert_eq!(
        (report.bad_blocks.len(), report.used_block_count),
        (0, report.reachable_block_count)
    );
}

#[test]
fn in_journal_neighbours_become_one_extent() {
    let mut r = rig();
    for i in 0..64 {
        r.write(i * 4096, 4096, 1, b'a', NONE);
    }
    assert_eq!(r.store.stats().file_bytes_in_journal, 64 * 4096);
    r.checkpoint();
    let stats = r.store.stats();
    assert_eq!((stats.file_bytes_in_journal, stats.extent_count), (0, 1));
    r.reopen();
    assert_eq!(r.read(0..64, NONE), vec![b'a'; 64 * 4096]);
}

#[test]
fn a_failed_device_takes_nothing_more() {
    let mut r = rig();
    r.store.mark_device_failed();
    let op = r.op(0, 1, 1, NONE);
    assert_eq!(r.store.begin_write(&op), Err(WriteError::Failed));
    assert_eq!(
        r.store.seal_write_generation(SCOPE, Generation(1)),
        Err(ControlOperationError::Failed)
    );
    assert!(r.store.take_journal_batch().is_none());
}

/// Groups move one by one, and a core may be primary of one and backup of another. So the state of
/// an inode in one group says nothing about the inode in other groups.
#[test]
fn a_seal_in_one_group_does_not_affect_another() {
    let mut r = rig();
    let far = (1..)
        .map(|stripe| ChunkIndex(stripe * 4))
        .find(|chunk| FileScopeInPg::for_chunk(INODE, *chunk, 8) != SCOPE)
        .expect("another group");
    let other = FileScopeInPg::for_chunk(INODE, far, 8);
    r.write(0, 4096, 1, b'a', NONE);
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    // Only the first group is sealed. The other one accepts a write of the same generation.
    let late = r.op(0, 10, 1, NONE);
    assert!(matches!(r.write_op(&late, b'x'), Err(WriteError::StaleGeneration { .. })));
    let op = WriteOp { chunk: far, ..r.op(0, 4096, 1, NONE) };
    r.write_op(&op, b'b').expect("another group's minimum generation is its own");
    r.settle();
    for _ in 0..2 {
        assert_eq!(r.store.file_scopes_of_inode(INODE).len(), 2);
        assert_eq!(r.store.min_writable_generation(SCOPE), Generation(2));
        assert_eq!(r.store.min_writable_generation(other), Generation(1));
        assert!(
            r.store.sealed_dirty_ranges(other, Generation(1)).is_none(),
            "this group was not sealed"
        );
        let sealed = r.store.sealed_dirty_ranges(SCOPE, Generation(1)).expect("sealed");
        assert_eq!(sealed.byte_ranges, vec![ByteRange { start: 0, end: 4096 }]);
        r.checkpoint();
        r.reopen();
    }
    // Only its own seal pins the write. The flush of one group changes nothing in the other.
    let t = r.store.seal_write_generation(other, Generation(1));
    r.done(t);
    let start = far.start_offset();
    let sealed = r.store.sealed_dirty_ranges(other, Generation(1)).expect("sealed");
    assert_eq!(sealed.byte_ranges, vec![ByteRange { start, end: start + 4096 }]);
    let t = r.store.record_flush_done(SCOPE.pg, &flushed(1, 1, 0, start + 4096, 0));
    r.done(t);
    assert_eq!(r.store.stats().dirty_bytes, 4096);
    assert!(r.store.sealed_dirty_ranges(other, Generation(1)).is_some());
    let t = r.store.drop_inode_in_pg(SCOPE);
    r.done(t);
    assert_eq!(r.store.file_scopes_of_inode(INODE), vec![other]);
    let held = r.store.pg_dirty_state(other.pg);
    assert_eq!((held.dirty_bytes, held.inodes_pinned_for_flush_count), (4096, 1));
}
