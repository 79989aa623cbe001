//! Device operations on a real file, with O_DIRECT and without.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::common::*;
use crate::seccomp::{deny, deny_direct_io};
use ebb_ring::{
    Backend, Buf, BufferPool, BufferSizeClass, CompletionToken, DeviceFile, Durability, Event,
    FileError, FileId, IoSegment, OpRejectReason, OpenMode, Reactor, ReactorConfig, SetupWarning,
};
use nix::sys::resource::{UsageWho, getrusage};

fn round_trip(mut reactor: Reactor) {
    let (_dir, file) = device(&mut reactor, 32 << 20);
    round_trip_on(reactor, file);
}

fn round_trip_on(mut reactor: Reactor, file: FileId) {
    for (n, class) in BufferSizeClass::ALL.into_iter().enumerate() {
        let offset = (n as u64) * (8 << 20);
        let len = class.size_bytes();
        let mut buf = reactor.arena().alloc(class, BufferPool::Clients).unwrap();
        fill(&mut buf, 77 + n as u64);
        let token = CompletionToken(n as u64);
        let segment = IoSegment::Buf(buf, 0..len);
        reactor.write(file, token, segment, offset, Durability::Buffered).unwrap();
        let Event::Written { token: t, segments, result, .. } = next(&mut reactor) else {
            panic!()
        };
        assert_eq!((t, result), (token, Ok(())));
        let written = segments.into_bufs().remove(0);
        reactor.sync(file, token).unwrap();
        assert!(matches!(next(&mut reactor), Event::Synced { result: Ok(()), .. }));
        let back = reactor.arena().alloc(class, BufferPool::Background).unwrap();
        reactor.read(file, token, back, 0..len, offset).unwrap();
        let Event::Read { buf, result, .. } = next(&mut reactor) else { panic!() };
        assert_eq!(result, Ok(len));
        assert!(buf[..] == written[..], "class {class:?}");
    }
    assert_eq!(reactor.disk_ops_in_flight(), 0);
}

#[test]
fn written_blocks_are_read_back_with_registered_buffers() {
    let reactor = reactor();
    if super::BACKEND == Backend::IoUring && !reactor.is_arena_registered() {
        // Unprivileged, with a small memlock limit: then a warning must report it.
        let said = |w: &SetupWarning| matches!(w, SetupWarning::ArenaUnregistered { .. });
        assert!(!nix::unistd::geteuid().is_root() && reactor.setup_warnings().iter().any(said));
        println!("not registered on this machine: {:?}", reactor.setup_warnings());
    }
    round_trip(reactor);
}

#[test]
fn a_file_in_memory_works_the_same_and_keeps_no_connection_waiting() {
    let (mut reactor, dir) = (reactor(), tempfile::tempdir_in("/dev/shm").unwrap());
    let file = DeviceFile::open(&dir.path().join("device"), OpenMode::CreateNew).unwrap();
    let file = reactor.add_file(file).unwrap();
    let (conn, _client) = pair(&mut reactor);
    reactor.send(conn, CompletionToken(0), b"reply".to_vec()).unwrap();
    reactor.sync(file, CompletionToken(0)).unwrap();
    let mut is_sent = false;
    // Each sync starts the next one, until the reply is sent.
    until(&mut reactor, |reactor, event| {
        match event {
            Event::Sent { .. } => is_sent = true,
            _ if is_sent => return true,
            _ => assert!(reactor.sync(file, CompletionToken(0)).is_ok()),
        }
        false
    });
    round_trip_on(reactor, file);
}

/// Runs `test` on a thread on which no file can be opened with O_DIRECT.
fn without_direct_io(test: fn()) {
    let thread = std::thread::spawn(move || {
        deny_direct_io();
        test();
    });
    thread.join().unwrap();
}

#[test]
fn a_file_without_direct_io_works_the_same_and_keeps_its_alignment() {
    without_direct_io(|| {
        let mut reactor = reactor();
        let (_dir, file) = device(&mut reactor, 32 << 20);
        assert!(reactor.file(file).unwrap().uses_page_cache());
        let refused = reactor.read(file, CompletionToken(0), Buf::unpooled(4096), 0..4096, 100);
        assert_eq!(refused.unwrap_err().reason, OpRejectReason::Misaligned);
        round_trip_on(reactor, file);
    });
}

#[test]
fn a_file_without_direct_io_is_not_opened_with_its_cached_pages() {
    without_direct_io(|| {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let path = dir.path().join("device");
        std::fs::write(&path, vec![7; 1 << 20]).unwrap();
        let blocks_read = || getrusage(UsageWho::RUSAGE_THREAD).unwrap().block_reads();
        let file = DeviceFile::open(&path, OpenMode::Existing).unwrap();
        let before = blocks_read();
        assert_eq!(file.read_at(&mut Buf::unpooled(1 << 20), 0).unwrap(), 1 << 20);
        assert!(blocks_read() > before, "the bytes came from the page cache");
        drop(file);
        deny(libc::SYS_fdatasync, None, libc::EIO);
        assert!(matches!(DeviceFile::open(&path, OpenMode::Existing), Err(FileError::Os { .. })));
    });
}

#[test]
fn syncs_of_a_file_without_direct_io_take_turns() {
    without_direct_io(|| {
        let mut reactor = reactor();
        let (_dir, file) = device(&mut reactor, 1 << 20);
        reactor.submit_now();
        let before = reactor.stats().submitted_op_count;
        let start = |reactor: &mut Reactor| {
            for n in [0, 2] {
                let segment = IoSegment::Buf(heap(&[7; 4096]), 0..4096);
                reactor.write(file, CompletionToken(n), segment, 0, Durability::Dsync).unwrap();
                reactor.sync(file, CompletionToken(n + 1)).unwrap();
            }
        };
        start(&mut reactor);
        for n in 0..4 {
            let (Event::Written { token, result, .. } | Event::Synced { token, result, .. }) =
                next(&mut reactor)
            else {
                panic!()
            };
            assert_eq!((token, result), (CompletionToken(n), Ok(())));
            assert_eq!(reactor.stats().submitted_op_count - before, n + 1);
        }
        // A shutdown also ends those that wait for their turn.
        start(&mut reactor);
        let mut events = Vec::new();
        reactor.shutdown(&mut events);
        assert_eq!(events.len(), 4, "{events:?}");
    });
}

#[test]
fn written_blocks_are_read_back_without_registration() {
    let reactor = Reactor::new(ReactorConfig { should_register_arena: false, ..small() }).unwrap();
    assert!(!reactor.is_arena_registered());
    round_trip(reactor);
}

#[test]
fn a_device_is_full_while_sixteen_operations_wait_for_it() {
    let mut reactor = reactor();
    let (_dir, file) = device(&mut reactor, 1 << 20);
    let ask = |reactor: &mut Reactor, n| {
        let buf = reactor.arena().alloc(BufferSizeClass::Block4K, BufferPool::Clients).unwrap();
        reactor.read(file, CompletionToken(n), buf, 0..4096, n * 4096).unwrap();
    };
    (0..15).for_each(|n| ask(&mut reactor, n));
    assert_eq!(reactor.stats().disk_saturated_time, Duration::ZERO);
    let started = Instant::now();
    ask(&mut reactor, 15);
    while reactor.stats().disk_saturated_time < Duration::from_millis(2) {
        assert!(started.elapsed() < DEADLINE, "the time doesn't count");
    }
    let mut answered = 0;
    until(&mut reactor, |_, event| {
        answered += usize::from(matches!(event, Event::Read { .. }));
        answered == 16
    });
    let full = reactor.stats().disk_saturated_time;
    assert!(full <= started.elapsed() + Duration::from_millis(1));
    ask(&mut reactor, 0);
    assert_eq!(reactor.stats().disk_saturated_time, full, "one operation doesn't fill it");
    next(&mut reactor);
}

#[test]
fn journal_writes_gather_their_pieces_durably() {
    let mut reactor = reactor();
    let (_dir, file) = device(&mut reactor, 1 << 20);
    // Only buffers of the arena, and with a heap buffer among them (which prevents a fixed write).
    for foreign in [false, true] {
        let mut want = Vec::new();
        let mut segments = Vec::new();
        for n in 0..5u64 {
            let mut buf = if foreign && n == 2 {
                Buf::unpooled(4096)
            } else {
                reactor.arena().alloc(BufferSizeClass::Block4K, BufferPool::Clients).unwrap()
            };
            fill(&mut buf, 1000 + n);
            want.extend_from_slice(&buf);
            segments.push(if n == 3 {
                IoSegment::Shared(Arc::new(buf), 0..4096)
            } else {
                IoSegment::Buf(buf, 0..4096)
            });
        }
        reactor.write(file, CompletionToken(9), segments, 8192, Durability::Dsync).unwrap();
        let Event::Written { result, segments, .. } = next(&mut reactor) else { panic!() };
        assert_eq!(result, Ok(()));
        assert_eq!(segments.total_bytes(), want.len());
        drop(segments);
        let buf = reactor.arena().alloc_for_len(want.len(), BufferPool::Clients).unwrap();
        reactor.read(file, CompletionToken(1), buf, 0..want.len(), 8192).unwrap();
        let Event::Read { buf, result, .. } = next(&mut reactor) else { panic!() };
        assert_eq!(result, Ok(want.len()));
        assert_eq!(buf[..want.len()], want[..]);
    }
}

#[test]
fn a_read_past_the_end_is_short_and_not_an_error() {
    let mut reactor = reactor();
    let (_dir, file) = device(&mut reactor, 12288);
    for (offset, want) in [(0, 12288), (8192, 4096), (12288, 0), (1 << 20, 0)] {
        let buf = reactor.arena().alloc(BufferSizeClass::Small64K, BufferPool::Clients).unwrap();
        reactor.read(file, CompletionToken(0), buf, 0..65536, offset).unwrap();
        let Event::Read { result, .. } = next(&mut reactor) else { panic!() };
        assert_eq!(result, Ok(want), "at {offset}");
    }
}

#[test]
fn a_refused_operation_gives_its_buffer_back() {
    let mut reactor = Reactor::new(ReactorConfig { disk_ops_in_flight_max: 2, ..small() }).unwrap();
    let (_dir, file) = device(&mut reactor, 65536);
    let buf = Buf::unpooled(8192);
    let buf = reactor.read(file, CompletionToken(0), buf, 0..4096, 100).unwrap_err();
    assert_eq!(buf.reason, OpRejectReason::Misaligned);
    let buf = reactor.read(file, CompletionToken(0), buf.returned_input, 1..4097, 0).unwrap_err();
    assert_eq!(buf.reason, OpRejectReason::Misaligned);
    let buf =
        reactor.read(file, CompletionToken(0), buf.returned_input, 4096..12288, 0).unwrap_err();
    assert_eq!(buf.reason, OpRejectReason::BadRange);
    let buf = reactor.read(file, CompletionToken(0), buf.returned_input, 0..0, 0).unwrap_err();
    assert_eq!(buf.reason, OpRejectReason::BadRange);
    assert_eq!(buf.returned_input.len(), 8192);
    for _ in 0..2 {
        reactor.read(file, CompletionToken(0), Buf::unpooled(4096), 0..4096, 0).unwrap();
    }
    let refused =
        reactor.read(file, CompletionToken(0), buf.returned_input, 0..4096, 0).unwrap_err();
    assert_eq!(refused.reason, OpRejectReason::TooManyOps);
    assert_eq!(reactor.remove_file(file).unwrap_err(), OpRejectReason::FileBusy);
    let mut left = 2;
    until(&mut reactor, |_, e| {
        assert!(matches!(e, Event::Read { result: Ok(4096), .. }));
        left -= 1;
        left == 0
    });
    let device = reactor.remove_file(file).unwrap();
    assert_eq!(reactor.sync(file, CompletionToken(0)).unwrap_err(), OpRejectReason::NoFile);
    let again = reactor.add_file(device).unwrap();
    assert_ne!(again, file, "the slot is reused with a new generation");
}

#[test]
fn more_operations_than_the_queue_holds_all_complete() {
    let mut reactor =
        Reactor::new(ReactorConfig { submission_queue_entries: 8, ..small() }).unwrap();
    let (_dir, file) = device(&mut reactor, 4 << 20);
    let total = 600u64;
    for n in 0..total {
        let mut buf = Buf::unpooled(4096);
        fill(&mut buf, n + 1);
        let segment = IoSegment::Buf(buf, 0..4096);
        reactor.write(file, CompletionToken(n), segment, n * 4096, Durability::Buffered).unwrap();
    }
    let mut seen = vec![false; total as usize];
    until(&mut reactor, |_, e| {
        let Event::Written { token, result, .. } = e else { panic!("{e:?}") };
        assert_eq!(result, Ok(()));
        assert!(!std::mem::replace(&mut seen[token.0 as usize], true));
        seen.iter().all(|&s| s)
    });
    let stats = reactor.stats();
    assert_eq!(stats.unknown_completion_count, 0);
    let device = reactor.remove_file(file).unwrap();
    let mut got = Buf::unpooled(4096);
    let mut want = vec![0u8; 4096];
    for n in 0..total {
        device.read_at(&mut got, n * 4096).unwrap();
        fill(&mut want, n + 1);
        assert_eq!(got[..], want[..]);
    }
}

#[test]
fn a_device_file_is_locked_sized_and_zeroed() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = dir.path().join("device");
    assert!(matches!(DeviceFile::open(&path, OpenMode::Existing), Err(FileError::Os { .. })));
    let file = DeviceFile::open(&path, OpenMode::CreateNew).unwrap();
    let err = DeviceFile::open(&path, OpenMode::Existing).unwrap_err();
    assert!(matches!(err, FileError::Locked { .. }), "{err}");
    let reserved = file.try_preallocate(6 << 20).unwrap();
    assert_eq!(file.size().unwrap(), 6 << 20);
    let filler = file.zero_filler();
    filler.fill(0..5 << 20).unwrap();
    // If the file system reports it: the space that was reserved and never written.
    assert_eq!(file.first_hole_offset(4096), reserved.then_some(5 << 20));
    assert!(
        file.alignment().memory_align_bytes <= 4096
            && file.alignment().offset_align_bytes.is_power_of_two()
    );
    let block = heap(&[7; 4096]);
    file.write_at(&block, 4096).unwrap();
    file.sync_data().unwrap();
    let mut back = Buf::unpooled(12288);
    assert_eq!(file.read_at(&mut back, 0).unwrap(), 12288);
    assert!(back[..4096].iter().chain(&back[8192..]).all(|&b| b == 0));
    assert!(back[4096..8192].iter().all(|&b| b == 7));
    drop(file);
    // Other processes can't open the file while zeros may still be written.
    assert!(matches!(DeviceFile::open(&path, OpenMode::Existing), Err(FileError::Locked { .. })));
    drop(filler);
    DeviceFile::open(&path, OpenMode::Existing).unwrap();
}
