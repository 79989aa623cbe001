//! Locks in the state machine (docs/change/PROTOCOL.md, R57). They are in the log, and end with the
//! handle or session that they depend on.

use crate::common::{READ, WRITE, World, is_again};
use ebb_dataplane_protocol::{InodeId, ProtocolVersion, Sequence, SessionId};
use ebb_metaplane_protocol::command::OpOutcome;
use ebb_metaplane_protocol::command::{Command, CommandReply};
use ebb_metaplane_protocol::lock::{LockMode, RangeLockRequest, new_append_lock_request};
use ebb_metaplane_protocol::op::{Op, OpenMode};
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_namespace::limits::LOCKS_PER_INODE_MAX;

const ROOT: InodeId = InodeId::ROOT;

fn lock(owner: u64, first_byte: u64, last_byte: u64, mode: LockMode) -> RangeLockRequest {
    RangeLockRequest { owner, first_byte, last_byte, mode, pid: 1 }
}

fn take(
    w: &mut World,
    s: SessionId,
    inode: InodeId,
    lock: RangeLockRequest,
    wait: bool,
) -> FsResult<()> {
    w.op(s, Op::Lock { inode, file: 1, lock, wait }).map(drop)
}

fn locks(w: &World) -> usize {
    w.kv.0.keys().filter(|k| matches!(k[0], b'L' | b'l')).count()
}

#[test]
fn a_lock_ends_with_its_sessions_last_handle_and_with_the_session() {
    let mut w = World::new();
    let (a, b) = (w.session(), w.session());
    let f = w.put_file(a, ROOT, "f", b"data");
    let all = lock(1, 0, u64::MAX, LockMode::Exclusive);
    assert_eq!(take(&mut w, a, f, all, false), Err(FsError::Stale), "not open");
    let (first, second) = (w.open(a, f, READ).expect("open"), w.open(a, f, READ).expect("open"));
    let other = w.open(b, f, READ).expect("open");
    take(&mut w, a, f, all, false).expect("free");
    assert_eq!(take(&mut w, b, f, all, false), Err(FsError::Locked));
    assert!(is_again(&take(&mut w, b, f, all, true)));
    w.close(first).expect("closed");
    assert_eq!(take(&mut w, b, f, all, false), Err(FsError::Locked), "the file is still open");
    w.close(second).expect("closed");
    take(&mut w, b, f, all, false).expect("free");
    // The end of a session, while another session has a lock on the same file.
    let _third = w.open(a, f, READ).expect("open");
    take(&mut w, b, f, lock(1, 0, 9, LockMode::Unlock), false).expect("free");
    take(&mut w, a, f, lock(1, 0, 9, LockMode::Shared), false).expect("free");
    w.done(Command::EndSessions(vec![a]));
    take(&mut w, b, f, all, false).expect("free");
    w.close(other).expect("closed");
    assert_eq!(locks(&w), 0);
}

#[test]
fn an_unlinked_files_locks_go_with_it() {
    let mut w = World::new();
    let s = w.session();
    let f = w.put_file(s, ROOT, "f", b"data");
    let open = w.open(s, f, READ).expect("open");
    take(&mut w, s, f, lock(1, 3, 5, LockMode::Exclusive), false).expect("free");
    w.unlink(s, ROOT, "f").expect("unlinked");
    take(&mut w, s, f, lock(1, 7, 8, LockMode::Exclusive), false).expect("it is open");
    w.close(open).expect("closed");
    assert_eq!(locks(&w), 0);
    w.end_removals();
    assert!(w.query(ebb_metaplane_protocol::Query::GetAttr(f)).is_err(), "gone");
}

/// The reply to a lock was lost. Meanwhile the lock was released, and another session has taken it.
#[test]
fn a_repeated_lock_is_not_taken_again() {
    let mut w = World::new();
    let (a, b) = (w.session(), w.session());
    let f = w.put_file(a, ROOT, "f", b"data");
    let (_mine, _theirs) = (w.open(a, f, READ).expect("open"), w.open(b, f, READ).expect("open"));
    let all = lock(1, 0, u64::MAX, LockMode::Exclusive);
    let command = |n: u64, lock| Command::Client {
        session: a,
        sequence: Sequence(1_000 + n),
        lowest_unanswered_sequence: Sequence(1_000),
        op: Op::Lock { inode: f, file: 1, lock, wait: false },
        absent_names: Default::default(),
    };
    let first = w.apply(command(0, all));
    assert!(matches!(first, CommandReply::Op(Ok(_))));
    w.apply(command(1, lock(1, 0, u64::MAX, LockMode::Unlock)));
    take(&mut w, b, f, all, false).expect("free");
    assert_eq!(w.apply(command(0, all)), first, "the remembered reply");
    assert_eq!(take(&mut w, b, f, lock(1, 0, 0, LockMode::Shared), false), Ok(()));
    let found = w.read().conflicting_lock(a, f, &all).expect("readable").expect("b's");
    assert_eq!((found.first_byte, found.last_byte, found.is_exclusive), (0, 0, false));
}

#[test]
fn locks_of_a_file_are_bounded() {
    let mut w = World::new();
    let s = w.session();
    let f = w.put_file(s, ROOT, "f", b"data");
    let _open = w.open(s, f, READ).expect("open");
    for n in 0..LOCKS_PER_INODE_MAX as u64 {
        take(&mut w, s, f, lock(1, n * 4, n * 4 + 2, LockMode::Shared), false).expect("free");
    }
    let split = take(&mut w, s, f, lock(1, 1, 1, LockMode::Unlock), false);
    assert_eq!(split, Err(FsError::NoLocks), "this unlock would make one more");
    take(&mut w, s, f, lock(1, 2, 2, LockMode::Unlock), false).expect("shortened");
    let more = lock(1, 1 << 40, 1 << 41, LockMode::Shared);
    assert_eq!(take(&mut w, s, f, more, false), Err(FsError::NoLocks));
    take(&mut w, s, f, lock(1, 0, u64::MAX, LockMode::Unlock), false).expect("unlocked");
    take(&mut w, s, f, more, false).expect("free");
    let odd = take(&mut w, s, f, lock(1, 5, 4, LockMode::Shared), false);
    assert!(matches!(odd, Err(FsError::Invalid(_))));
}

/// R71: while one session appends, no other session can change the end of the file.
#[test]
fn the_end_of_a_file_is_one_sessions_at_a_time() {
    let mut w = World::new();
    let (a, b) = (w.session(), w.session());
    let f = w.put_file(a, ROOT, "f", b"data");
    let append = |w: &mut World, s, handle| w.op(s, Op::Append { inode: f, handle });
    let Ok(OpOutcome::Opened { attr, handle, .. }) = append(&mut w, a, None) else {
        panic!("the end isn't claimed");
    };
    assert_eq!(attr.size, 4);
    assert!(append(&mut w, a, Some(handle)).is_ok(), "its own claim doesn't conflict");
    let before = w.kv.0.len();
    assert!(is_again(&append(&mut w, b, None)));
    assert!(is_again(&w.open(b, f, WRITE).map(drop)));
    assert!(is_again(&w.open(b, f, OpenMode { truncate: true, ..OpenMode::default() }).map(drop)));
    assert!(is_again(&w.truncate(b, f, 1)));
    assert_eq!(w.kv.0.len(), before, "a refusal leaves no handle");
    // Locks of programs are of another kind.
    let reader = w.open(b, f, READ).expect("open");
    take(&mut w, b, f, lock(1, 0, u64::MAX, LockMode::Exclusive), false).expect("free");
    take(&mut w, a, f, new_append_lock_request(LockMode::Unlock), false).expect("given back");
    assert!(append(&mut w, b, Some(reader.handle)).is_ok());
    assert!(is_again(&append(&mut w, a, Some(handle))));
    w.done(Command::EndSessions(vec![b]));
    w.deliver_all();
    assert!(append(&mut w, a, Some(handle)).is_ok());
    w.done(Command::EndSessions(vec![a]));
    assert_eq!(locks(&w), 0);
}

/// R71: only the fence tells where the file ends. Version 1 doesn't wait for it.
#[test]
fn an_append_waits_for_the_fence_of_an_ended_session() {
    for (version, waits) in [(ProtocolVersion(1), false), (ProtocolVersion(2), true)] {
        let mut w = World::format_in_version(false, version);
        let (a, b) = (w.session(), w.session());
        let [f, other] = ["f", "other"].map(|name| w.put_file(a, ROOT, name, b"data"));
        let mut file = w.open(a, f, WRITE).expect("open");
        w.write(&mut file, 4, b"more").expect("written");
        w.done(Command::EndSessions(vec![a]));
        let append = |w: &mut World, inode| w.op(b, Op::Append { inode, handle: None });
        assert_eq!(is_again(&append(&mut w, f)), waits);
        assert!(append(&mut w, other).is_ok(), "another file doesn't wait");
        w.deliver_all();
        let appended = append(&mut w, f);
        assert!(matches!(appended, Ok(OpOutcome::Opened { attr, .. }) if attr.size == 8));
    }
}
