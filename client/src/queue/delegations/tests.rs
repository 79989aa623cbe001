//! How long delegations last. `namespace/tests/clients` tests what their holder decides.

#![expect(clippy::disallowed_methods, reason = "only the clock makes a first `Instant`")]

use super::*;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, BatchOutcome, BatchReply, DelegatedDirListing,
};
use ebb_metaplane_protocol::shards::shard_of_inode;

/// A directory of one of two metadata shards.
fn dir_in(shard: u8) -> InodeId {
    let mut all = (0..).map(|origin| InodeId(9).with_pg_pool_and_shard_bits(origin));
    all.find(|dir| shard_of_inode(*dir, 2) == shard).expect("an origin")
}

/// Makes changes in a directory until the client asks for it, and lets it have the directory.
fn ask(core: &mut DelegationTable, dir: InodeId, now: Instant) -> Option<()> {
    core.set_session(SessionId(1), 2);
    (0..999).find_map(|_| core.request_delegation_if_busy_dir(dir, now))?;
    let attr = Attr {
        inode: dir,
        kind: FileKind::Directory,
        ..crate::metadata_cache::lease::tests::attr(0, 0)
    };
    let reserved_inodes = ReservedInodeRanges(vec![(100, 200)]);
    let outcome =
        BatchOutcome { delegated_dirs: vec![dir], reserved_inodes, ..BatchOutcome::default() };
    let (batch, listings) = (
        core.batch_queue.take_next_batch()?,
        vec![DelegatedDirListing {
            dir_attr: attr,
            bucket: Default::default(),
            entries: Vec::new(),
        }],
    );
    core.handle_batch_reply(
        &batch,
        Some(BatchReply { outcome, listings, ..BatchReply::default() }),
        now,
        now,
    );
    Some(())
}

#[test]
fn a_client_has_delegations_in_one_metadata_shard_at_a_time() {
    let (mut core, now) = (DelegationTable::new(ChangeBatchQueue::new(0, 999), ()), Instant::now());
    ask(&mut core, dir_in(0), now).expect("it asks");
    assert_eq!(ask(&mut core, dir_in(1), now), None);
    core.return_due_and_list_blocking_opens(now + DELEGATION_IDLE_TIMEOUT);
    let batch = core.batch_queue.take_next_batch().expect("a return");
    assert_eq!(
        (batch.shard, &batch.changes[..]),
        (0, &[DelegatedChange::new_delegation_return(ALL_DELEGATED_DIRS_WILDCARD)][..])
    );
    assert_eq!(ask(&mut core, dir_in(1), now), None, "the first shard may be away");
    core.handle_batch_reply(&batch, Some(BatchReply::default()), now, now);
    ask(&mut core, dir_in(1), now).expect("it asks");
}

#[test]
fn a_client_that_waits_for_a_reply_is_not_idle_for_some_seconds() {
    for (waits_ms, held_ms) in [(0, 250), (1_000, 1_250), (60_000, 3_250)] {
        let (mut core, now) =
            (DelegationTable::new(ChangeBatchQueue::new(0, 999), ()), Instant::now());
        ask(&mut core, dir_in(0), now).expect("it asks");
        let request = core.begin_mutation(&OpEffects::default(), None, false).id;
        let returned = (0..9_000).step_by(10).find(|ms| {
            core.return_due_and_list_blocking_opens(now + Duration::from_millis(*ms));
            if *ms == waits_ms {
                core.end_mutation(request);
            }
            core.delegated_dir_count() == 0
        });
        assert_eq!(returned, Some(held_ms));
    }
}

#[test]
fn many_directories_outlast_a_longer_pause_unless_they_are_contended() {
    enum Contention {
        Recall,
        OtherShard,
    }
    let cases = [
        (10, None, 250),
        (40, Some(Contention::Recall), 250),
        (40, Some(Contention::OtherShard), 250),
        (40, None, 1_000),
        (1_000, None, 3_000),
        (1_001, None, 250),
    ];
    // One client goes through all cases, so contention must not count for the next.
    let mut core = DelegationTable::new(ChangeBatchQueue::new(0, 999), ());
    let mut now = Instant::now();
    for (dir_count, contention, held_ms) in cases {
        let dirs = (2..).map(InodeId).filter(|dir| shard_of_inode(*dir, 2) == 0);
        let dirs = Vec::from_iter(dirs.take(dir_count));
        dirs.iter().for_each(|dir| ask(&mut core, *dir, now).expect("it asks"));
        match contention {
            Some(Contention::Recall) => core.handle_recall(0, dirs[0]),
            Some(Contention::OtherShard) => assert_eq!(ask(&mut core, dir_in(1), now), None),
            None => {}
        }
        let returned = (0..9_000).step_by(50).find(|ms| {
            let now = now + Duration::from_millis(*ms);
            core.return_due_and_list_blocking_opens(now);
            while let Some(batch) = core.batch_queue.take_next_batch() {
                core.handle_batch_reply(&batch, Some(BatchReply::default()), now, now);
            }
            core.delegated_dir_count() == 0
        });
        assert_eq!(returned, Some(held_ms), "{dir_count} directories");
        now += Duration::from_secs(10);
    }
}

#[test]
fn a_client_asks_for_a_delegation_although_each_request_is_slow() {
    for (is_waiting, asks_at) in [(true, Some(3)), (false, None)] {
        let (mut core, now) =
            (DelegationTable::new(ChangeBatchQueue::new(0, 999), ()), Instant::now());
        core.set_session(SessionId(1), 2);
        let delegation_requested_at = (0..9).find(|second| {
            let now = now + Duration::from_secs(*second);
            let batch = core.request_delegation_if_busy_dir(dir_in(0), now);
            let request =
                is_waiting.then(|| core.begin_mutation(&OpEffects::default(), None, false).id);
            core.return_due_and_list_blocking_opens(now + Duration::from_millis(900));
            request.into_iter().for_each(|request| core.end_mutation(request));
            core.return_due_and_list_blocking_opens(now + Duration::from_millis(990));
            batch.is_some()
        });
        assert_eq!(delegation_requested_at, asks_at);
    }
}

#[test]
fn a_recalled_directory_is_returned_when_the_kernels_copies_have_expired() {
    let dir = dir_in(0);
    for recalled in [dir, ALL_DELEGATED_DIRS_WILDCARD] {
        let mut core = DelegationTable::new(ChangeBatchQueue::new(0, 999), ());
        let now = Instant::now();
        ask(&mut core, dir, now).expect("it asks");
        assert!(core.try_register_kernel_caching(dir, now));
        // The return waits even if the client's own request may have caused the recall.
        core.begin_mutation(&OpEffects::default(), None, false);
        core.handle_recall(0, recalled);
        assert!(!core.try_register_kernel_caching(dir, now), "the kernel gets no more copies");

        let expiry = now + KERNEL_CACHE_TTL;
        core.return_due_and_list_blocking_opens(expiry - Duration::from_millis(1));
        assert!(core.batch_queue.take_next_batch().is_none(), "it waits for the kernel");
        core.return_due_and_list_blocking_opens(expiry);
        let batch = core.batch_queue.take_next_batch().expect("a return");
        let all = DelegatedChange::new_delegation_return(ALL_DELEGATED_DIRS_WILDCARD);
        assert_eq!(batch.changes, [all]);
    }
}

#[test]
fn a_file_that_may_get_a_replacement_is_opened_only_at_the_leader() {
    let mut core = DelegationTable::new(ChangeBatchQueue::new(0, 999), ());
    let (dir, now) = (dir_in(0), Instant::now());
    ask(&mut core, dir, now).expect("it asks");
    let content = Some((QueuedContentKind::Staged, &bytes::Bytes::from_static(&[7; 50_000])));
    let new = NewInodeSpec { kind: FileKind::File, mode: 0, uid: 0, gid: 0, content };
    let time = MonotonicAndWallTime { monotonic: now, wall_clock: Default::default() };
    let QueueChangeOutcome::Queued(file) = core.try_queue_create(dir, b"f", new, time) else {
        panic!("the create is not queued")
    };
    assert!(core.try_reopen_new_file(file.inode, now).is_some());
    core.untrack_open_unknown_to_leader(dir, file.inode);

    core.forbid_reopening(std::iter::once(file.inode));
    assert!(core.try_reopen_new_file(file.inode, now).is_none());
}
