//! Parked extents (R284): the clean data of a group that the core has left stays readable under its
//! content id, is never relabelled, and is never in the way of other data.

use crate::support::*;
use ebb_dataplane_protocol::control::{FlushCommitNotification, UsageScanCursor};
use ebb_dataplane_protocol::replica::BackfillInodeState;
use ebb_dataplane_protocol::*;
use ebb_store::*;

const VALID: u64 = 64 * 4096 - 100;
const STORED: u64 = 64 * 4096;

fn base(content: u64, object_valid_bytes: u64) -> BackingObjectLayout {
    BackingObjectLayout { content_id: ContentId(content), object_valid_bytes }
}

/// A store that may park, with 64 clean blocks of content 7, the last one short.
fn warm() -> Rig {
    let mut r = Rig::new(32 << 20);
    r.store.allow_parking();
    r.fill(0, 64, 7, b'a', 4096 - 100);
    r
}

fn release(r: &mut Rig) {
    let t = r.store.release_migrated_pg(SCOPE.pg, PgEpoch(2));
    r.done(t);
}

fn released() -> Rig {
    let mut r = warm();
    release(&mut r);
    r
}

fn for_peer(
    r: &mut Rig,
    blocks: std::ops::Range<u32>,
    base: BackingObjectLayout,
) -> Option<Vec<u8>> {
    let plan = r.store.plan_peer_read(INODE, CHUNK, blocks, base)?;
    Some(r.bytes(plan))
}

/// Delivers the notice that the flush of generation 1 has made the content after `old`.
fn notify_flush(r: &mut Rig, old: u64) {
    let done = FlushCommitNotification {
        inode: INODE,
        flushed_write_generation: Generation(1),
        new_content_id: ContentId(old + 1),
        old_content_id: ContentId(old),
        new_object_valid_bytes: VALID,
        old_object_valid_bytes: VALID,
    };
    let t = r.store.record_flush_done(SCOPE.pg, &done);
    r.done(t);
}

/// Returns the feature bits of the superblock's four copies.
fn feature_bits(r: &Rig) -> [u8; 4] {
    r.store.geometry().superblock_offsets().map(|offset| r.disk.pages[&(offset / 4096)][120])
}

#[test]
fn a_peer_reads_parked_data_by_content_and_only_whole() {
    let mut r = released();
    let mut want = vec![b'a'; 64 * 4096];
    want[VALID as usize..].fill(0);
    assert_eq!(for_peer(&mut r, 0..64, base(7, VALID)), Some(want.clone()));
    assert_eq!(for_peer(&mut r, 10..20, base(7, VALID)), Some(want[10 * 4096..20 * 4096].to_vec()));
    // The caller's layout has fewer valid bytes: the rest is zeros.
    let mut truncated = want[..4096].to_vec();
    truncated[50..].fill(0);
    assert_eq!(for_peer(&mut r, 0..1, base(7, 50)), Some(truncated));
    for none in [
        for_peer(&mut r, 0..64, base(8, VALID)),
        for_peer(&mut r, 0..64, base(6, VALID)),
        // The caller's layout has more valid bytes than the cached chunk: another state of the
        // file.
        for_peer(&mut r, 63..64, base(7, VALID + 1)),
        for_peer(&mut r, 60..70, base(7, 1 << 20)),
    ] {
        assert_eq!(none, None);
    }
}

/// The new primary may ask before the group is released. It gets clean data; dirty data isn't given
/// to other nodes.
#[test]
fn an_unreleased_group_is_read_by_content_too() {
    let mut r = warm();
    assert_eq!(for_peer(&mut r, 10..20, base(7, VALID)), Some(vec![b'a'; 10 * 4096]));
    assert_eq!(for_peer(&mut r, 10..20, base(8, VALID)), None);
    r.write(12 * 4096, 4096, 1, b'b', base(7, VALID));
    assert_eq!(for_peer(&mut r, 10..20, base(7, VALID)), None);
    assert_eq!(for_peer(&mut r, 13..20, base(7, VALID)), Some(vec![b'a'; 7 * 4096]));
}

#[test]
fn a_notice_never_relabels_parked_data() {
    for (is_checkpointed, is_reopened) in [(false, false), (false, true), (true, true)] {
        let mut r = released();
        if is_checkpointed {
            r.checkpoint();
        }
        if is_reopened {
            r.reopen();
        }
        // The group comes back.
        let t = r.store.discard_pg(SCOPE.pg, PgEpoch(3));
        r.done(t);
        notify_flush(&mut r, 6);
        assert_eq!(r.read(0..1, base(7, VALID)), [b'a'; 4096], "an older notice drops nothing");
        notify_flush(&mut r, 7);
        assert_eq!(r.read(0..1, base(8, VALID)), [b'S'; 4096]);
        assert_eq!(r.store.stats().clean_bytes, 0);
    }
}

#[test]
fn a_notice_before_the_backfill_relabels_nothing() {
    let mut r = warm();
    let t = r.store.park_clean_data(SCOPE.pg);
    r.done(t);
    notify_flush(&mut r, 7);
    let state = BackfillInodeState { inode: INODE, content_id: ContentId(8), ..Default::default() };
    let t = r.store.install_backfill_inode_state(SCOPE.pg, &state);
    r.done(t.map(Some));
    assert_eq!(r.read(0..1, base(8, VALID)), [b'S'; 4096]);
}

#[test]
fn a_backfill_keeps_parked_data_unless_the_primary_knows_a_newer_content() {
    for (content, left) in [(0, STORED), (7, STORED), (8, 0)] {
        let (mut r, content_id) = (released(), ContentId(content));
        let state = BackfillInodeState { inode: INODE, content_id, ..Default::default() };
        let t = r.store.install_backfill_inode_state(SCOPE.pg, &state);
        r.done(t.map(Some));
        assert_eq!(r.store.stats().clean_bytes, left, "content {content}");
    }
}

#[test]
fn a_write_merges_with_parked_data_and_outlasts_it() {
    let mut r = released();
    r.write(0, 100, 1, b'b', base(7, VALID));
    let merged = [vec![b'b'; 100], vec![b'a'; 3996]].concat();
    assert_eq!(r.read(0..2, base(7, VALID)), [merged.clone(), vec![b'a'; 4096]].concat());
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    assert_eq!(r.read_pinned(1, 1..2, base(7, VALID)), [b'a'; 4096]);
    notify_flush(&mut r, 7);
    assert_eq!(r.read(0..2, base(8, VALID)), [merged, vec![b'S'; 4096]].concat());
}

#[test]
fn a_discard_parks_clean_data_and_drops_dirty_data() {
    let mut r = warm();
    r.write(4096, 4096, 1, b'b', base(7, VALID));
    let t = r.store.discard_pg(SCOPE.pg, PgEpoch(2));
    r.done(t);
    let want = [[b'a'; 4096], [b'S'; 4096], [b'a'; 4096]].concat();
    assert_eq!(r.read(0..3, base(7, VALID)), want);
    assert!(list_clean_extents(&mut r.disk).expect("opens").iter().all(|e| e.is_parked));
}

#[test]
fn a_truncate_and_an_extension_while_parked_show_no_old_byte() {
    let mut r = released();
    let mut want = vec![0; 2 * 4096];
    want[..50].fill(b'a');
    assert_eq!(r.read(0..2, base(7, 50)), want);
    r.write(100, 1, 2, b'b', base(7, 50));
    want[100] = b'b';
    assert_eq!(r.read(0..2, base(7, 50)), want);
}

#[test]
fn a_fill_in_flight_cannot_land_unparked() {
    let mut r = warm();
    let op = CacheFillOp {
        inode: INODE,
        chunk: CHUNK,
        first_block_in_chunk: 100,
        block_count: 1,
        content_id: ContentId(7),
        last_block_valid_bytes: 4096,
    };
    let fill = r.store.begin_cache_fill(&op).expect("space");
    r.store.park_clean_data(SCOPE.pg).expect("journals");
    assert!(matches!(r.store.commit_cache_fill(fill.id, &[0]), Err(WriteError::Dropped)));
}

#[test]
fn nothing_is_parked_before_each_superblock_has_the_feature_bit() {
    let mut r = Rig::new(32 << 20);
    r.fill(0, 64, 7, b'a', 4096);
    release(&mut r);
    r.checkpoint();
    assert_eq!((r.store.stats().clean_bytes, feature_bits(&r)), (0, [0; 4]), "parking is off");

    r.fill(0, 64, 7, b'a', 4096);
    r.store.allow_parking();
    assert!(r.store.is_checkpoint_due());
    r.store.begin_checkpoint();
    while feature_bits(&r) != [1; 4] {
        assert!(r.store.park_clean_data(SCOPE.pg).expect("accepted").is_none());
        let token = match r.store.next_checkpoint_step() {
            CheckpointStep::Write { token, offset, bytes }
            | CheckpointStep::WriteDurable { token, offset, bytes } => {
                r.disk.write_at(offset, &bytes).expect("memory");
                token
            }
            CheckpointStep::Sync { token } => token,
            _ => panic!("the checkpoint has ended without the bit"),
        };
        r.store.complete_checkpoint_io(token).expect("in flight");
    }
    assert!(!r.store.is_checkpoint_due());
    r.reopen();
    r.checkpoint();
    release(&mut r);
    assert_eq!((r.store.stats().clean_bytes, feature_bits(&r)), (STORED, [1; 4]));
}

#[test]
fn left_groups_are_evicted_first_and_are_not_billed() {
    let mut r = Rig::new(32 << 20);
    r.store.allow_parking();
    // One block in each of 600 chunks. Those of the group 0 are the oldest, and never read.
    let pg_of = |r: &Rig, chunk| r.store.file_scope_of_chunk(INODE, ChunkIndex(chunk)).pg;
    let mut chunks = Vec::from_iter(0..600);
    chunks.sort_by_key(|chunk| pg_of(&r, *chunk));
    for chunk in chunks {
        let op = CacheFillOp {
            inode: INODE,
            chunk: ChunkIndex(chunk),
            first_block_in_chunk: 0,
            block_count: 1,
            content_id: ContentId(7),
            last_block_valid_bytes: 4096,
        };
        let fill = r.store.begin_cache_fill(&op).expect("space");
        r.store.commit_cache_fill(fill.id, &[zero_block_crc()]).expect("commits");
        r.settle();
    }
    let billed = |r: &Rig| {
        let from = UsageScanCursor { first_inode: InodeId(0), small_file_sample_offset_bytes: 0 };
        r.store.scan_file_space_usage(from).files.iter().map(|f| f.stored_bytes).sum::<u64>()
    };
    let own = r.store.clean_bytes_by_pg().next().expect("a group").1;
    assert!(own > 0 && billed(&r) == 600 * 4096);
    r.reopen();
    (0..8).for_each(|pg| r.store.set_pg_membership(PgId(pg), pg == 0));
    assert_eq!((billed(&r), r.store.clean_bytes_of_left_pgs()), (own, 600 * 4096 - own));
    while r.store.clean_bytes_of_left_pgs() > 0 {
        let wanted = r.store.clean_bytes_of_left_pgs().min(100 * 4096);
        r.store.evict_clean_bytes(wanted).expect("journals").expect("clean data");
        r.settle();
        assert_eq!(billed(&r), own, "the own group's data has gone first");
    }
    r.store.evict_clean_bytes(own).expect("journals").expect("clean data");
    r.settle();
    assert_eq!(r.store.stats().clean_bytes, 0);
}

#[test]
fn evictions_and_deletes_reach_parked_data() {
    for how in 0..4 {
        let mut r = released();
        let t = match how {
            0 => r.store.evict_clean_data_of_inodes(&[]),
            1 => r.store.evict_clean_data_of_inodes(&[INODE]),
            2 => r.store.evict_clean_bytes(1).map(|_| None),
            _ => r.store.drop_inode_in_pg(SCOPE),
        };
        r.done(t);
        let s = r.store.stats();
        assert_eq!((s.clean_bytes, s.free_bytes), (0, s.capacity_bytes), "way {how}");
    }
}
