//! The leader's tables with crowds of clients (R172 to R176). `client/src/metadata_cache/lease`
//! checks that no client's cache is ever outdated.

use super::contended::CONTENDED_QUIET_TIME;
use super::table::UNAWAITED_RECALL_TIMEOUT;
use super::*;
use ebb_metaplane_protocol::lease::CACHE_LEASE_DURATION;
use futures::FutureExt;

const DIR: InodeId = InodeId(2);
const MILLISECOND: Duration = Duration::from_millis(1);

/// The leader's tables, and the next watch call of each client.
struct Crowd {
    tables: LeaseTables,
    calls: Vec<RecallWatchRequest>,
    now: Instant,
}

fn session(client: usize) -> SessionId {
    SessionId(client as u64 + 1)
}

fn file(number: usize) -> InodeId {
    InodeId(number as u64 + 100)
}

impl Crowd {
    /// Each client has a lease, and caches nothing.
    fn new(clients: usize) -> Self {
        let calls = vec![RecallWatchRequest::default(); clients];
        let mut crowd = Self { tables: LeaseTables::default(), calls, now: Instant::now() };
        crowd.table().reset_if_new_leader_term(0, 1);
        (0..clients).for_each(|client| _ = crowd.watch(client));
        crowd.table().take_sessions_to_wake();
        crowd
    }

    fn table(&mut self) -> &mut CacheLeaseTable {
        &mut self.tables.cache_leases
    }

    /// Makes a watch call. Returns the reply, and how long the leader would have delayed it. The
    /// client's next call confirms the reply's recalls.
    fn watch(&mut self, client: usize) -> (RecallWatchReply, Duration) {
        let call = &mut self.calls[client];
        call.watch_call_number += 1;
        let (mut reply, delay) = self.tables.begin_watch_call(session(client), call, self.now);
        self.tables.finish_watch_call(session(client), call, &mut reply);
        call.cache_epoch = reply.cache_epoch;
        call.open_leases_granted_in_epoch = reply.cache_epoch;
        call.completed_recall_number = reply.last_recall_number;
        call.returned_open_leases.clone_from(&reply.recalled_open_leases);
        (reply, delay)
    }

    fn grant(&mut self, client: usize, inodes: &[InodeId]) -> Option<CacheLease> {
        self.tables.cache_leases.grant(session(client), inodes, self.now)
    }

    /// Applies a command, and returns the invalidations that it waits for.
    fn change(&mut self, inode: InodeId) -> Vec<u64> {
        self.tables.cache_leases.invalidate_caches_for_command(&[], &[inode], None, self.now)
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.tables.cache_leases.expire(self.now);
    }
}

/// If a call, a read or a command walked all clients, all holders of an inode or all pending
/// invalidations, this test would take 10¹⁰ steps.
#[test]
fn calls_and_commands_touch_only_their_own_clients() {
    const CLIENTS: usize = 100_000;
    let mut crowd = Crowd::new(CLIENTS);
    for client in 0..CLIENTS {
        crowd.grant(client, &[DIR, file(client)]).expect("a lease");
        assert_eq!(crowd.change(file(client)).len(), 1);
        assert_eq!(Vec::from_iter(crowd.table().take_sessions_to_wake()), [session(client)]);
        assert_eq!(crowd.table().invalidation_ids_blocking_read(&[DIR, file(client)]).len(), 1);
    }
    for client in 0..CLIENTS {
        assert_eq!(crowd.watch(client).0.recalled_inodes, [file(client)]);
        crowd.watch(client);
        assert_eq!(crowd.table().take_completed_invalidations().len(), 1);
        crowd.table().remove_session(session(client));
    }
    assert!(crowd.table().has_no_leases_or_waiters());
}

#[test]
fn an_idle_client_delays_no_change_and_keeps_its_other_leases() {
    let mut crowd = Crowd::new(1);
    let lease = crowd.grant(0, &[file(0), file(1)]).expect("a lease");
    crowd.calls[0].is_idle = true;
    for _ in 0..10 {
        let (reply, delay) = crowd.watch(0);
        assert_eq!((reply.cache_lease_ms, delay), (0, IDLE_WATCH_REPLY_DELAY_MAX));
        crowd.pass(delay);
    }
    assert!(crowd.grant(0, &[file(2)]).is_some(), "its first request gets a lease");
    assert!(crowd.change(file(0)).is_empty());

    crowd.calls[0].is_idle = false;
    let (reply, delay) = crowd.watch(0);
    assert_eq!(reply.recalled_inodes, [file(0)]);
    assert_eq!((reply.cache_lease_ms, delay), (0, Duration::ZERO), "its cache is outdated");
    let (reply, delay) = crowd.watch(0);
    assert_eq!((reply.cache_epoch, delay), (lease.cache_epoch, Duration::ZERO));
    assert!(reply.cache_lease_ms > 0);
    assert_eq!(crowd.watch(0).1, WATCH_REPLY_DELAY_MAX);
    assert_eq!(crowd.change(file(1)).len(), 1);
}

#[test]
fn an_idle_client_calls_often_while_the_leader_waits_for_its_open_leases() {
    let mut crowd = Crowd::new(1);
    let lease = crowd.grant(0, &[file(0)]).expect("a lease");
    assert!(crowd.tables.open_leases.try_grant(session(0), file(0), lease.lease_number));
    crowd.calls[0].is_idle = true;
    crowd.calls[0].open_leases_granted_in_epoch = 0;
    assert_eq!(crowd.watch(0).1, WATCH_REPLY_DELAY_MAX, "it may have leases of another leader");
    assert_eq!(crowd.watch(0).1, IDLE_WATCH_REPLY_DELAY_MAX);

    crowd.tables.open_leases.recall_and_check_file_is_unopened(file(0), |_| ());
    assert_eq!(crowd.watch(0).1, Duration::ZERO);
    crowd.calls[0].returned_open_leases.clear();
    assert_eq!(crowd.watch(0).1, WATCH_REPLY_DELAY_MAX, "it hasn't returned the file");
    assert_eq!(crowd.watch(0).1, IDLE_WATCH_REPLY_DELAY_MAX);
}

#[test]
fn a_full_table_recalls_its_oldest_leases_and_refuses_none() {
    const LEASES_MAX: usize = 1_600;
    const CLIENTS: usize = 4;
    let mut crowd = Crowd::new(CLIENTS);
    crowd.table().set_leases_max(LEASES_MAX);
    crowd.tables.open_leases.set_leases_max(LEASES_MAX);
    let (mut recalled, mut returned) = (Vec::new(), Vec::new());
    for number in 0..10 * LEASES_MAX {
        let client = number % CLIENTS;
        let lease = crowd.grant(client, &[file(number), DIR]).expect("a lease");
        assert!(crowd.table().has_room_for_prefetch_leases(session(client)));
        let open_leases = &mut crowd.tables.open_leases;
        assert!(open_leases.try_grant(session(client), file(number), lease.lease_number));
        open_leases.recall_oldest_if_full(|_| ());
        let (reply, _) = crowd.watch(client);
        recalled.extend(reply.recalled_inodes);
        returned.extend(reply.recalled_open_leases.iter().map(|lease| lease.0));
    }
    assert_eq!(crowd.table().pending_invalidation_count(), 0, "no reply waits for an eviction");
    for mut inodes in [recalled, returned] {
        assert!(inodes.len() > 8 * LEASES_MAX, "{}", inodes.len());
        inodes.sort_unstable();
        // The directory was leased again and again, so it never was among the oldest.
        assert_eq!(inodes[..8 * LEASES_MAX], Vec::from_iter((0..8 * LEASES_MAX).map(file)));
    }
}

#[test]
fn a_change_waits_for_an_evicted_lease_until_its_client_has_dropped_it() {
    let mut crowd = Crowd::new(1);
    crowd.table().set_leases_max(6);
    (0..9).for_each(|number| _ = crowd.grant(0, &[file(number)]).expect("a lease"));
    assert_eq!(crowd.watch(0).0.recalled_inodes, [file(0), file(1), file(2)]);
    assert_eq!(crowd.change(file(0)).len(), 1, "the client hasn't confirmed the eviction");
    crowd.grant(0, &[file(2)]).expect("a later lease");

    crowd.watch(0);
    assert!(crowd.change(file(1)).is_empty());
    assert_eq!(crowd.change(file(2)).len(), 1, "the later lease stays");
}

#[test]
fn a_writer_waits_once_for_a_thousand_readers() {
    const READERS: usize = 1_000;
    let mut crowd = Crowd::new(READERS);
    let read = |crowd: &mut Crowd| {
        (0..2 * READERS).for_each(|call| _ = crowd.watch(call / 2));
        (0..READERS).filter(|client| crowd.grant(*client, &[DIR]).is_some()).count()
    };
    assert_eq!(read(&mut crowd), READERS);
    let mut wait_count = 0;
    for _ in 0..20 {
        wait_count += crowd.change(DIR).len();
        assert_eq!(read(&mut crowd), 0);
        crowd.pass(CONTENDED_QUIET_TIME / 2);
    }
    assert_eq!(wait_count, 1);
    assert!(crowd.grant(0, &[file(0)]).is_some(), "other inodes get leases");
    crowd.pass(CONTENDED_QUIET_TIME);
    assert_eq!(read(&mut crowd), READERS, "the changes have paused");
}

#[test]
fn a_thousand_clients_that_hang_delay_changes_once_and_leave_nothing_behind() {
    const HUNG: usize = 1_000;
    const FILES: usize = 100;
    let (mut crowd, live) = (Crowd::new(HUNG + 1), HUNG);
    crowd.table().set_leases_max(HUNG * FILES);
    for client in 0..HUNG {
        let files = Vec::from_iter((client * FILES..(client + 1) * FILES).map(file));
        crowd.grant(client, &files).expect("a lease");
    }
    let waits = crowd.change(file(0));
    assert_eq!(crowd.table().next_deadline(), Some(crowd.now + CACHE_LEASE_DURATION));
    crowd.pass(CACHE_LEASE_DURATION);
    assert!(waits.len() == 1 && !crowd.table().is_any_invalidation_pending(&waits));
    assert!(crowd.change(file(FILES)).is_empty());

    // The one live client fills the table anew, which takes as long as the hung clients may stay.
    for number in 0..HUNG * FILES {
        crowd.grant(live, &[file(HUNG * FILES + number)]).expect("a lease");
        if number % FILES == 0 {
            crowd.watch(live);
            crowd.pass(UNAWAITED_RECALL_TIMEOUT * 4 / HUNG as u32);
            assert!(crowd.table().leases.stored_count() <= HUNG * FILES * 3 / 2);
        }
    }
    crowd.pass(Duration::from_secs(60));
    (0..HUNG).for_each(|_| crowd.pass(MILLISECOND));
    assert_eq!(crowd.table().leases.stored_count(), 0);
    assert_eq!(crowd.table().next_deadline(), None);
}

/// Lets a client with leases on two files wait in an idle watch call, and then runs `event`.
/// Returns the reply, if it comes without any wait.
fn idle_reply_after(event: impl FnOnce(&SharedCacheLeases)) -> Option<RecallWatchReply> {
    let leases = SharedCacheLeases::new();
    leases.reset_if_new_leader_term(0, 1);
    let mut call = RecallWatchRequest { watch_call_number: 1, is_idle: true, ..Default::default() };
    let first = leases.answer_watch_call(session(0), &call).now_or_never().expect("a new epoch");
    (call.cache_epoch, call.open_leases_granted_in_epoch) = (first.cache_epoch, first.cache_epoch);
    call.watch_call_number += 1;
    leases.grant_leases_for_file_open(session(0), &[file(0), file(1)], 1).expect("a lease");
    let mut reply = Box::pin(leases.answer_watch_call(session(0), &call));
    assert_eq!(reply.as_mut().now_or_never(), None, "the leader holds the call");
    event(&leases);
    reply.now_or_never()
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_recall_ends_the_call_of_an_idle_client_at_once() {
    let change = |inode| {
        idle_reply_after(|leases| _ = leases.invalidate_caches_for_command(&[], &[inode], None))
    };
    assert_eq!(change(file(2)), None, "the client has no lease on this file");
    assert_eq!(change(file(1)).expect("a change").recalled_inodes, [file(1)]);

    let reply = idle_reply_after(|leases| {
        leases.set_leases_max(2);
        leases.grant(session(0), &[file(2)]).expect("a lease");
    });
    assert_eq!(reply.expect("a full table").recalled_inodes, [file(0)]);

    let reply = idle_reply_after(|leases| _ = leases.recall_and_list_deletable_files(&[file(0)]));
    assert_eq!(reply.expect("an unlink").recalled_open_leases.len(), 1);
    let reply = idle_reply_after(|leases| _ = leases.begin_eviction(&[file(0)]));
    assert_eq!(reply.expect("an eviction of the file").recalled_open_leases.len(), 1);
    let reply = idle_reply_after(|leases| _ = leases.recall_delegation(session(0), DIR));
    assert_eq!(reply.expect("a delegation").recalled_delegations, [DIR]);

    idle_reply_after(|leases| leases.remove_session(session(0))).expect("the session's end");
    idle_reply_after(SharedCacheLeases::end_watch_calls).expect("a leader that stops");
}

#[test]
fn a_file_gets_either_an_open_lease_or_an_eviction() {
    let mut table = OpenFileLeaseTable::default();
    table.set_leases_max(100);
    let (opened, chosen) = (file(0), file(1));
    assert!(!table.try_begin_eviction(chosen, |_| {}), "the last leader's leases are unknown");
    table.set_prior_term_lease_holders(0, [session(1)]);
    assert!(!table.try_begin_eviction(chosen, |_| {}), "a session may have an older lease");
    table.release_leases_older_than(session(1), 1);
    assert!(table.try_grant(session(0), opened, 1));
    assert!(!table.try_begin_eviction(opened, |_| {}) && table.has_recalls(session(0)));
    assert!(table.try_begin_eviction(chosen, |_| {}));
    assert!(!table.try_grant(session(0), chosen, 2), "the command may still evict the file");
    table.end_evictions();
    assert!(table.try_grant(session(0), chosen, 3));
}
