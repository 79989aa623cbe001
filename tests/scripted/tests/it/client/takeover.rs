//! A client dies, and the next one continues with its journal (PROTOCOL R131 to R133). These tests
//! play the kernel's part: they repeat the call that had not returned.

use super::cluster::{TestCluster, queueing, random_bytes, until};
use super::queued::{at_once, filling, make, names};
use super::staged::held_dir;
use super::unsent::{TRUNCATE, WRITE, append_line};
use ebb_client::{
    BufferScaleLimit, ClientConfig, FileHandle, FileOwner, FileSystem, InodeId, Journal, LockMode,
    OpenFlags, RangeLockRequest, Result, SessionTakeoverInput, SetAttr, SetXattrCondition, Syscall,
    TimeChange, UnixNanos,
};
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::os::Machine;
use futures::StreamExt;
use std::cell::Cell;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::unbounded_channel;

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };
const NEW: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: true };
const LOCK: RangeLockRequest = RangeLockRequest {
    owner: 1,
    first_byte: 0,
    last_byte: u64::MAX,
    mode: LockMode::Exclusive,
    pid: 1,
};
const CALLS: Range<u64> = 0..24;
/// The calls of a second program, in a delegated directory.
const QUEUED_CALLS: Range<u64> = 24..50;
/// The calls of a third program, on unsent files.
const UNSENT_CALLS: Range<u64> = 50..70;
/// The content of a file that is too large for inline data.
static STAGED: [u8; 40_000] = [7; 40_000];

/// What a kernel knows, and keeps when the client dies.
#[derive(Clone, Copy)]
struct Kernel {
    /// The call that has not returned.
    call: u64,
    dir: InodeId,
    file: (InodeId, FileHandle),
    locked: FileHandle,
    /// So many calls have needed no request.
    queued: u64,
}

/// One call of a program. Most of them fail, or leave other bytes, if they are carried out twice.
async fn call(fs: &FileSystem, name: &str, mut k: Kernel) -> Result<Kernel> {
    let ((inode, file), dir) = (k.file, k.dir);
    let create = async |name: &[u8]| {
        fs.create(dir, name, 0o600, OWNER, NEW).await.map(|file| (file.attr.inode, file.handle))
    };
    let mtime = Some(TimeChange::At(UnixNanos(7)));
    match k.call {
        0 => k.dir = fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, OWNER).await?.inode,
        1 => k.locked = create(b"locked").await?.1,
        2 => _ = fs.lock(k.locked, LOCK, false).await?,
        3 => k.file = create(b"new").await?,
        4 => fs.write(file, 0, b"one ").await?,
        5 => _ = fs.append_returning_offset(file, b"two ").await?,
        6 => fs.write(file, 0, b"ONE").await?,
        7 | 27 => {
            _ = fs
                .setattr(inode, SetAttr { mode: Some(0o640), mtime, ..SetAttr::default() })
                .await?
        }
        8 | 16 | 28 | 42 | 51 | 62 => fs.flush(file).await?,
        9 | 17 | 29 | 32 | 44 | 52 | 63 => fs
            .release(file)
            .await
            .or_else(|e| if e.errno() == libc::EBADF { Ok(()) } else { Err(e) })?,
        10 => {
            let attr = fs.getattr(inode).await?;
            assert_eq!((attr.mode, attr.mtime, attr.size), (0o640, UnixNanos(7), 8), "{name}");
        }
        11 => fs.rename(dir, b"new", dir, b"f", libc::RENAME_NOREPLACE).await?,
        12 => k.file.1 = fs.open_to_append(inode).await?.handle,
        13 => _ = fs.append_returning_offset(file, b"three?").await?,
        14 => _ = fs.setattr(inode, SetAttr { size: Some(13), ..SetAttr::default() }).await?,
        15 => _ = fs.append_returning_offset(file, b" four").await?,
        18 => _ = fs.link(inode, dir, b"link").await?,
        19 => fs.unlink(dir, b"link").await?,
        20 => _ = fs.set_xattr(inode, b"user.a", b"1", SetXattrCondition::Create).await?,
        21 | 46 | 65 => k.file = create(b"open").await?,
        22 | 47 => fs.write(file, 0, b"unsynced").await?,
        24 => k.dir = fs.mkdir(dir, b"sub", 0o755, OWNER).await?.inode,
        25 => k.file = create(b"f").await?,
        26 => fs.write(file, 0, b"data").await?,
        30 => _ = fs.setattr(inode, SetAttr { uid: Some(3), ..SetAttr::default() }).await?,
        31 => k.file = create(b"short-lived").await?,
        33 | 37 | 40 | 45 => fs.sync_queued_changes().await?,
        34 => fs.unlink(dir, b"short-lived").await?,
        35 => _ = fs.mkdir(dir, b"short-lived", 0o755, OWNER).await?,
        36 => fs.rmdir(dir, b"short-lived").await?,
        38 => _ = fs.symlink(dir, b"link", b"f", OWNER).await?,
        39 => k.file = create(b"tmp").await?,
        41 => fs.write(file, 0, &STAGED).await?,
        43 => fs.rename(dir, b"tmp", dir, b"staged", libc::RENAME_NOREPLACE).await?,
        48 => _ = fs.setattr(dir, SetAttr { mode: Some(0o700), ..SetAttr::default() }).await?,
        50 => k.file = create(b"unsent").await?,
        53 => k.locked = fs.open(inode, WRITE).await?.handle,
        54 => fs.write(k.locked, 0, b"all of this is cut").await?,
        55 => k.file.1 = fs.open(inode, TRUNCATE).await?.handle,
        56 => _ = fs.append_returning_offset(file, b"one two").await?,
        57 => fs.write(file, 20, b"cut").await?,
        58 => _ = fs.setattr(inode, SetAttr { size: Some(3), ..SetAttr::default() }).await?,
        59 | 67 => _ = fs.setattr(inode, SetAttr { size: Some(5), ..SetAttr::default() }).await?,
        60 | 68 => fs.grow_file_to(file, 6).await?,
        61 | 64 => _ = fs.append_returning_offset(k.locked, b"+").await?,
        66 => _ = fs.append_returning_offset(file, b"log").await?,
        _ => _ = fs.getattr(dir).await?,
    }
    Ok(Kernel { call: k.call + 1, ..k })
}

/// A client with this journal.
#[derive(Clone)]
pub(super) struct Client {
    address: String,
    key: ebb_client::Credential,
    journal: Arc<OwnedFd>,
    config: ClientConfig,
}

impl Client {
    pub(super) fn of(cluster: &TestCluster) -> Self {
        let journal = Arc::new(Journal::create_empty_memfd().expect("a file"));
        Self {
            address: cluster.address.clone(),
            key: cluster.key.clone().into(),
            journal,
            config: queueing(),
        }
    }

    pub(super) async fn start(
        &self,
        resent_syscalls: Vec<Arc<Syscall>>,
    ) -> (FileSystem, Arc<Journal>) {
        let inherited_journal =
            Journal::open(self.journal.try_clone().expect("a descriptor")).expect("a journal");
        let (journal, kernel_cache_expires_at) =
            (Arc::clone(inherited_journal.journal()), Instant::now());
        let takeover = SessionTakeoverInput {
            inherited_journal,
            resent_syscalls,
            kernel_cache_expires_at,
            is_token_refused: Default::default(),
        };
        let fs = FileSystem::connect_and_take_over_session(
            vec![self.address.clone()],
            self.key.clone(),
            "test",
            self.config.clone(),
            takeover,
        );
        (fs.await.expect("a session"), journal)
    }

    /// Runs a client in a process, until it would write to its frozen journal, or `work` has ended.
    /// Then nothing of it runs any more, but its connections stay open.
    pub(super) async fn live(&self, work: impl AsyncFnOnce(FileSystem, Arc<Journal>) + 'static) {
        let ((died, mut deaths), client) = (unbounded_channel(), self.clone());
        let process = Machine::current().start_process("client");
        let die = move || {
            process.freeze();
            let _ = died.send(());
        };
        process.spawn_detached(async move {
            let (fs, journal) = client.start(Vec::new()).await;
            journal.set_simulated_crash_hook(die.clone());
            work(fs.clone(), Arc::clone(&journal)).await;
            journal.set_read_only();
            die();
        });
        deaths.recv().await.expect("a death");
    }
}

/// Returns what the kernel knew at the first client's death, or at the end of the program.
async fn die_after(
    cluster: &TestCluster,
    other: &FileSystem,
    calls: Range<u64>,
    writes: u64,
) -> Kernel {
    let (is_queued, end) = (calls != CALLS, calls.end);
    let (client, name) = (Client::of(cluster), format!("after-{writes}-writes"));
    let none = FileHandle(0);
    let kernel = Arc::new(Mutex::new(Kernel {
        call: calls.start,
        dir: InodeId(0),
        file: (InodeId(0), none),
        locked: none,
        queued: 0,
    }));
    let (shared, own) = (Arc::clone(&kernel), name.clone());
    let program = async move |fs: FileSystem, journal: Arc<Journal>| {
        if is_queued {
            let dir = held_dir(&fs, &own).await;
            shared.lock().expect("no panic").dir = dir.inode;
        }
        journal.simulate_crash_after_writes(writes);
        for id in calls {
            let (system_call, k) = (Syscall::new(id, false), *shared.lock().expect("no panic"));
            let (result, is_local) =
                at_once(Arc::clone(&system_call).run_as_current_syscall(call(&fs, &own, k))).await;
            // A frozen process finishes its turn. The kernel gets no reply from it.
            if journal.is_read_only() {
                return;
            }
            let queued = k.queued + u64::from(is_local);
            *shared.lock().expect("no panic") = Kernel { queued, ..result.expect("a call") };
        }
    };
    client.live(program).await;
    let mut k = *kernel.lock().expect("no panic");
    let (at_death, mut system_call) = (k, Syscall::new(k.call, true));
    let (fs, _) = client.start(vec![Arc::clone(&system_call)]).await;
    while k.call < end {
        let result = system_call.run_as_current_syscall(call(&fs, &name, k)).await;
        k = result.unwrap_or_else(|e| panic!("{name}, call {}: {e}", k.call));
        system_call = Syscall::new(k.call, false);
    }
    fs.fsync(k.file.1).await.expect("nothing is lost");
    match is_queued {
        true if end == UNSENT_CALLS.end => {
            fs.fsync(k.locked).await.expect("nothing is lost");
            for (file, bytes) in [("unsent", "one\0\0\0++"), ("open", "log\0\0\0")] {
                let read = other.read_file(format!("{name}/{file}").as_bytes()).await;
                assert_eq!(read.expect("a file"), bytes, "{name}, call {}", at_death.call);
            }
        }
        true => check_queued_calls(other, &name, k).await,
        false => check_calls(&fs, other, &name, k).await,
    }
    fs.close().await.expect("a clean end");
    at_death
}

async fn check_queued_calls(other: &FileSystem, name: &str, k: Kernel) {
    assert_eq!(
        Vec::from_iter(names(other, k.dir).await),
        ["f", "link", "open", "staged"],
        "{name}"
    );
    for (file, bytes) in [("f", &b"data"[..]), ("open", b"unsynced"), ("staged", &STAGED)] {
        let read = other.read_file(format!("{name}/sub/{file}").as_bytes()).await;
        assert_eq!(read.expect("a file"), bytes, "{name}");
    }
    let file = other.lookup(k.dir, b"f").await.expect("a file");
    assert_eq!((file.mode, file.mtime, file.uid), (0o640, UnixNanos(7), 3), "{name}");
    let dir = other.getattr(k.dir).await.expect("a directory");
    assert_eq!((dir.mode, dir.nlink), (0o700, 2), "{name}");
}

async fn check_calls(fs: &FileSystem, other: &FileSystem, name: &str, k: Kernel) {
    let read =
        async |file| other.read_file(format!("{name}/{file}").as_bytes()).await.expect("a file");
    assert_eq!(
        (read("f").await, read("open").await),
        ("ONE two three four".into(), "unsynced".into()),
        "{name}"
    );
    assert_eq!(other.readdir(k.dir, b"", 9).await.expect("a listing").0.len(), 3, "{name}");
    let locked = other.lookup(k.dir, b"locked").await.expect("a file").inode;
    let theirs = other.open(locked, OpenFlags::default()).await.expect("an open").handle;
    assert!(other.lock(theirs, LOCK, false).await.is_err(), "{name}: the lock is kept");
    fs.unlock_all(k.locked, LOCK.owner).await.expect("a close");
    other.lock(theirs, LOCK, false).await.expect("the lock has ended with its close");
    other.release(theirs).await.expect("a close");
}

/// Lets a client die at each write to its journal. Returns what the kernel knew at each death.
async fn die_at_each_write(calls: Range<u64>) -> Vec<Kernel> {
    let cluster = TestCluster::start_with_shards(2).await;
    let (other, survivors) = (cluster.fs("other").await, Cell::new(0));
    // The number of writes varies a little. All rounds that have begun must end.
    let writes = futures::stream::iter((1..400).take_while(|_| survivors.get() < 4));
    let rounds = writes.map(|writes| die_after(&cluster, &other, calls.clone(), writes));
    let count = |k: &Kernel| survivors.set(survivors.get() + u32::from(k.call == calls.end));
    let mut all: Vec<Kernel> = rounds.buffered(4).inspect(count).collect().await;
    assert!(survivors.get() > 0, "the last round must have no death");
    all.retain(|k| k.call < calls.end);
    all
}

#[test]
fn each_call_takes_effect_once_at_whichever_write_to_the_journal_the_client_dies() {
    ebb_sim::test(|| async {
        let deaths = die_at_each_write(CALLS).await.len();
        assert!(deaths >= 60, "{deaths} rounds had a death");
    });
}

#[test]
fn each_queued_call_takes_effect_once_at_whichever_write_the_client_dies() {
    ebb_sim::test(|| async {
        let queued = Vec::from_iter(die_at_each_write(QUEUED_CALLS).await.iter().map(|k| k.queued));
        println!("calls without a request before each death: {queued:?}");
        // So many come before the first sync.
        assert!(queued.len() >= 25 && queued.iter().any(|calls| *calls >= 9));
    });
}

#[test]
fn each_call_on_an_unsent_file_takes_effect_once_at_whichever_write_the_client_dies() {
    ebb_sim::test(|| async {
        let deaths = die_at_each_write(UNSENT_CALLS).await;
        // So many calls come before the first that needs the leader.
        assert!(deaths.len() >= 40 && deaths.iter().any(|k| k.queued >= 14));
    });
}

/// Lets a client die with a new file that it has opened twice, the second time with O_TRUNC and by
/// the system call 2. It has then appended a line. Returns the file and its handles.
async fn die_with_an_unsent_file(client: &Client, dir: &'static str) -> (InodeId, [FileHandle; 2]) {
    let (tell, told) = mpsc::channel();
    let work = async move |fs: FileSystem, _| {
        let dir = held_dir(&fs, dir).await.inode;
        let first = Syscall::new(1, false).run_as_current_syscall(make(&fs, dir, "f")).await;
        let open =
            Syscall::new(2, false).run_as_current_syscall(fs.open(first.attr.inode, TRUNCATE));
        let second = open.await.expect("an open");
        let append = at_once(fs.append_returning_offset(first.handle, b"mine\n")).await;
        assert!(matches!(append, (Ok(0), true)), "the file is unsent");
        tell.send((first.attr.inode, [first.handle, second.handle])).expect("the test waits");
    };
    client.live(work).await;
    told.recv().expect("a file")
}

#[test]
fn a_resent_open_does_not_truncate_an_unsent_file_again() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, resent) = (Client::of(&cluster), Syscall::new(2, true));
        let (inode, [first, second]) = die_with_an_unsent_file(&client, "d").await;
        let (fs, _) = client.start(vec![Arc::clone(&resent)]).await;
        let opened = resent.run_as_current_syscall(fs.open(inode, TRUNCATE)).await;
        fs.fsync(first).await.expect("an fsync");
        assert_eq!(fs.read_file(b"d/f").await.expect("a read"), "mine\n");
        assert_eq!(opened.expect("an open").handle, second);
    });
}

#[test]
fn the_next_server_takes_the_claim_for_the_appends_to_an_unsent_file() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, other) = (Client::of(&cluster), cluster.fs("other").await);
        let (inode, [file, _]) = die_with_an_unsent_file(&client, "d").await;
        let (fs, _) = client.start(Vec::new()).await;
        append_line(&other, inode, b"theirs\n").await;
        fs.fsync(file).await.expect("an fsync");
        assert_eq!(other.read_file(b"d/f").await.expect("a read"), "mine\ntheirs\n");
    });
}

#[test]
fn after_the_sessions_end_the_next_server_writes_no_unsent_appends_over_another_clients() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, other) = (Client::of(&cluster), cluster.fs("other").await);
        let (tell, told) = mpsc::channel();
        let work = async move |fs: FileSystem, _| {
            let dir = held_dir(&fs, "d").await.inode;
            let file = Syscall::new(1, false).run_as_current_syscall(make(&fs, dir, "f")).await;
            fs.sync_queued_changes().await.expect("synced");
            let append = at_once(fs.append_returning_offset(file.handle, b"mine\n")).await;
            assert!(matches!(append, (Ok(0), true)), "the file is unsent");
            tell.send(file).expect("the test waits");
        };
        client.live(work).await;
        let file = told.recv().expect("a file");
        // This waits for the end of the dead server's session.
        append_line(&other, file.attr.inode, b"their line\n").await;
        let (fs, _) = client.start(Vec::new()).await;
        assert!(fs.fsync(file.handle).await.is_err(), "the loss is silent");
        assert_eq!(other.read_file(b"d/f").await.expect("a read"), "their line\n");
    });
}

#[test]
fn the_next_server_gives_a_handle_to_each_open_of_an_unsent_file() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = cluster.fs("other").await;
        for (closed, dir) in ["a", "b"].into_iter().enumerate() {
            let client = Client::of(&cluster);
            let (_, files) = die_with_an_unsent_file(&client, dir).await;
            let (fs, _) = client.start(Vec::new()).await;
            fs.release(files[closed]).await.expect("a close");
            // The leader learns of a close a moment later.
            tokio::time::sleep(Duration::from_secs(2)).await;
            other.remove_tree(InodeId::ROOT, dir.as_bytes()).await.expect("removed");
            tokio::time::sleep(Duration::from_secs(15)).await;
            fs.write(files[1 - closed], 0, b"M").await.expect("a write");
            fs.fsync(files[1 - closed]).await.expect("the file is still open");
        }
    });
}

#[test]
fn the_next_server_does_not_apply_a_write_again_whose_reply_was_lost() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(1).await;
        let (client, other, rules) =
            (Client::of(&cluster), cluster.fs("other").await, cluster.rules.clone());
        let (tell, told) = mpsc::channel();
        let write = async move |fs: FileSystem, _| {
            let create = fs.create(InodeId::ROOT, b"f", 0o644, OWNER, NEW);
            let (file, session) = (
                Syscall::new(1, false).run_as_current_syscall(create).await.expect("a create"),
                fs.cluster().session_id(),
            );
            rules.lose_next_write_of(session);
            fs.write(file.handle, 0, b"older").await.expect("buffered");
            rules.lost(session).await;
            tell.send((file, session)).expect("the test waits");
        };
        client.live(write).await;
        let (file, session) = told.recv().expect("a file");
        let theirs = other
            .open(file.attr.inode, OpenFlags { write: true, ..OpenFlags::default() })
            .await
            .expect("an open");
        other.write(theirs.handle, 0, b"new").await.expect("a write");
        other.release(theirs.handle).await.expect("a close");
        cluster.rules.release(session);
        let (fs, _) = client.start(Vec::new()).await;
        fs.fsync(file.handle).await.expect("the write is answered");
        assert_eq!(other.read_file(b"f").await.expect("a read"), "newer");
    });
}

#[test]
fn a_server_with_a_lower_buffer_scale_sends_all_that_the_last_one_had_buffered() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(4).await;
        let (mut client, (tell, told)) = (Client::of(&cluster), mpsc::channel());
        (client.config.write_buffer_bytes, client.config.writes_in_flight_max) = (4 << 20, 2);
        client.config.buffer_scale_limit =
            BufferScaleLimit::of_memory_option(1 << 30).expect("enough");
        let (rules, data) = (cluster.rules.clone(), random_bytes(1, 8 << 20));
        let written = data.clone();
        let work = async move |fs: FileSystem, _| {
            let create = fs.create(InodeId::ROOT, b"f", 0o644, OWNER, NEW);
            let create = Syscall::new(1, false).run_as_current_syscall(create);
            let (file, session) =
                (create.await.expect("a create").handle, fs.cluster().session_id());
            rules.lose_next_write_of(session);
            fs.write(file, 0, &written[..1 << 20]).await.expect("buffered");
            rules.lost(session).await;
            fs.write(file, 1 << 20, &written[1 << 20..]).await.expect("buffered");
            assert_eq!(fs.stats().write_buffer_bytes, 8 << 20);
            tell.send((file, session)).expect("the test waits");
        };
        client.live(work).await;
        let (file, session) = told.recv().expect("a file");
        client.config.buffer_scale_limit = BufferScaleLimit::default();
        let (fs, _) = client.start(Vec::new()).await;
        assert_eq!((fs.stats().buffer_scale, fs.stats().write_buffer_bytes), (1, 8 << 20));
        cluster.rules.release(session);
        fs.fsync(file).await.expect("all writes are answered");
        assert!(cluster.fs("other").await.read_file(b"f").await.expect("a read") == data);
    });
}

#[test]
fn the_buffer_scale_of_a_mount_follows_the_map() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { nodes: 4, ..TestCluster::plan() };
        let cluster = TestCluster::start_with(plan).await;
        let mut client = Client::of(&cluster);
        client.config.buffer_scale_limit =
            BufferScaleLimit::of_memory_option(1 << 30).expect("enough");
        let (fs, _journal) = client.start(Vec::new()).await;
        until("the scale rises", || async { (fs.stats().buffer_scale == 2).then_some(()) }).await;
    });
}

/// A node takes only 4,096 writes beyond a session's oldest unanswered one (R279).
#[test]
fn the_oldest_write_does_not_wait_behind_the_backlog_of_another_file() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(1).await;
        let (client, (tell, told)) = (Client::of(&cluster), mpsc::channel());
        let rules = cluster.rules.clone();
        let work = async move |fs: FileSystem, _| {
            let mut files = Vec::new();
            for (id, name) in (1..).zip([b"many", b"long"]) {
                let create = fs.create(InodeId::ROOT, name, 0o644, OWNER, NEW);
                let create = Syscall::new(id, false).run_as_current_syscall(create);
                let file = create.await.expect("a create").handle;
                fs.write(file, 0, &[1; 200_000]).await.expect("buffered");
                fs.fsync(file).await.expect("an fsync");
                files.push(file);
            }
            let session = fs.cluster().session_id();
            rules.lose_next_write_of(session);
            fs.write(files[1], 0, &vec![2; 1 << 20]).await.expect("buffered");
            rules.lost(session).await;
            for n in 0..5_200 {
                fs.write(files[0], 2 * n, &[2]).await.expect("buffered");
            }
            tell.send((files, session)).expect("the test waits");
        };
        client.live(work).await;
        let (files, session) = told.recv().expect("files");
        cluster.rules.release(session);
        let (fs, _) = client.start(Vec::new()).await;
        for file in files {
            let synced = tokio::time::timeout(Duration::from_secs(5), fs.fsync(file)).await;
            synced.expect("no write is stuck").expect("all writes are answered");
        }
        assert!(fs.read_file(b"many").await.expect("a read")[..10_400] == [2, 1].repeat(5_200));
    });
}

#[test]
fn the_next_server_reports_lost_files_and_locks_if_the_session_has_expired() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, (tell, told)) = (Client::of(&cluster), mpsc::channel());
        let work = async move |fs: FileSystem, _| {
            let mut files = Vec::new();
            for (id, name) in (1..).zip([b"kept", b"lock", b"gone"]) {
                let create = Syscall::new(id, false).run_as_current_syscall(fs.create(
                    InodeId::ROOT,
                    name,
                    0o644,
                    OWNER,
                    NEW,
                ));
                files.push(create.await.expect("a create").handle);
                fs.fsync(files[files.len() - 1]).await.expect("an fsync");
            }
            fs.lock(files[1], LOCK, false).await.expect("a lock");
            fs.unlink(InodeId::ROOT, b"gone").await.expect("an unlink");
            for file in &files {
                fs.write(*file, 0, b"unsynced").await.expect("buffered");
            }
            tell.send((files, fs.cluster().session_id())).expect("the test waits");
        };
        client.live(work).await;
        let (files, session) = told.recv().expect("files");
        cluster.end_session(session).await;
        until("the removed file goes", || async {
            (cluster.status().await.inodes <= 3).then_some(())
        })
        .await;
        let (fs, _) = client.start(Vec::new()).await;
        let synced = futures::future::join_all(files.iter().map(|file| fs.fsync(*file))).await;
        let errors: Vec<_> =
            synced.into_iter().map(|synced| synced.err().map(|e| e.errno())).collect();
        assert_eq!(errors, [None, Some(libc::ESTALE), Some(libc::EIO)]);
        assert_eq!(fs.read_file(b"kept").await.expect("a read"), "unsynced");
    });
}

/// The kernel has given a new open file the owner of a closed one, whose release is late (R74).
#[test]
fn the_next_server_ends_the_locks_of_a_closed_file_whose_owner_has_locked_again() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, (tell, told)) = (Client::of(&cluster), mpsc::channel());
        let (flags, part) =
            (OpenFlags { exclusive: false, ..NEW }, RangeLockRequest { last_byte: 9, ..LOCK });
        let work = async move |fs: FileSystem, _| {
            for (id, lock) in [(1, LOCK), (2, part)] {
                let open = fs.create(InodeId::ROOT, b"f", 0o644, OWNER, flags);
                let file = Syscall::new(id, false)
                    .run_as_current_syscall(open)
                    .await
                    .expect("an open")
                    .handle;
                fs.lock(file, lock, false).await.expect("a lock");
                tell.send(file).expect("the test waits");
            }
        };
        client.live(work).await;
        let ((fs, _), other) = (client.start(Vec::new()).await, cluster.fs("other").await);
        let theirs = other.create(InodeId::ROOT, b"f", 0o644, OWNER, flags).await.expect("an open");
        for end in [Some(part.last_byte), None] {
            fs.release(told.recv().expect("a file")).await.expect("a close");
            let left = other.find_conflicting_lock(theirs.handle, LOCK).await.expect("an answer");
            assert_eq!(left.map(|lock| lock.last_byte), end);
        }
    });
}

#[test]
fn lost_changes_are_reported_although_the_process_that_found_them_lost_dies() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, (tell, told)) = (Client::of(&cluster), mpsc::channel());
        let work = async move |fs: FileSystem, _| {
            filling(&fs, "d").await;
            tell.send(fs.cluster().session_id()).expect("the test waits");
        };
        client.live(work).await;
        cluster.end_session(told.recv().expect("a session")).await;
        cluster.fs("other").await.remove_tree(InodeId::ROOT, b"d").await.expect("removed");
        client.live(async |_, _| ()).await;
        let (fs, _) = client.start(Vec::new()).await;
        let mkdir = || {
            Syscall::new(1, false).run_as_current_syscall(fs.mkdir(
                InodeId::ROOT,
                b"later",
                0o755,
                OWNER,
            ))
        };
        assert_eq!(mkdir().await.expect_err("a create is lost").errno(), libc::EIO);
        until("a mount goes on", || async { mkdir().await.ok() }).await;
    });
}
