//! A program opens a new file, appends and closes it for each record (docs/change/PROTOCOL.md,
//! R272).

use super::cluster::{TestCluster, let_time_pass, queueing, random_bytes};
use super::queued::{OWNER, at_once, close, delegate, make};
use super::staged::held_dir;
use super::takeover::Client;
use ebb_client::{
    ClientConfig, ClientError, Cluster, FileHandle, FileSystem, InodeId, Journal, LockMode,
    RangeLockRequest, Result, SetAttr, Syscall,
};
use ebb_sim::os::{Link, Machine};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

#[derive(Clone, Copy)]
struct Log {
    dir: InodeId,
    file: InodeId,
}

impl Log {
    /// Makes `dir/log` as `echo a >> dir/log` does, and appends `b`. Leaves an empty queue.
    async fn new(fs: &FileSystem, dir: &str) -> Self {
        let dir = fs.mkdir(InodeId::ROOT, dir.as_bytes(), 0o755, OWNER).await.expect("made").inode;
        fs.expect_log_in(dir);
        Self::named(fs, dir, "log").await
    }

    async fn named(fs: &FileSystem, dir: InodeId, name: &str) -> Self {
        let first = make(fs, dir, name).await;
        fs.write(first.handle, 0, b"a").await.expect("buffered");
        close(fs, &first).await;
        let log = Self { dir, file: first.attr.inode };
        log.append(fs, b"b").await.expect("a record");
        fs.sync_queued_changes().await.expect("synced");
        log
    }

    /// Returns whether the close was queued.
    async fn append(self, fs: &FileSystem, record: &[u8]) -> Result<bool> {
        let handle = fs.open_to_append(self.file).await?.handle;
        fs.append_returning_offset(handle, record).await?;
        let (closed, is_queued) = at_once(fs.flush(handle)).await;
        closed.and(fs.release(handle).await).map(|()| is_queued)
    }

    async fn queue(self, fs: &FileSystem, record: &[u8]) {
        assert!(self.append(fs, record).await.expect("a record"), "the close is queued");
    }

    /// The size that the leader has. The holder's question recalls nothing.
    async fn committed_size(self, holder: &FileSystem) -> u64 {
        holder.getattr_uncached(self.file).await.expect("attributes").size
    }
}

async fn read(fs: &FileSystem, path: &str) -> Vec<u8> {
    fs.read_file(path.as_bytes()).await.expect("a read").to_vec()
}

/// The larger records outgrow both inline data and a staged file.
#[test]
fn two_thousand_records_take_at_most_two_hundred_changes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        for size in [50, 2_500] {
            let (before, bytes) = (cluster.count("mutations").await, random_bytes(1, 2_000 * size));
            let log = Log::new(&fs, &format!("d{size}")).await;
            for record in bytes.chunks(size) {
                log.append(&fs, record).await.expect("a record");
                let_time_pass().await;
            }
            fs.sync_queued_changes().await.expect("synced");
            let changes = cluster.count("mutations").await - before;
            println!("2,000 records of {size} bytes: {changes} changes");
            assert!(changes <= 200, "{changes} changes");
            assert!(read(&other, &format!("d{size}/log")).await == [b"ab", &bytes[..]].concat());
        }
    });
}

#[test]
fn a_follower_on_another_client_sees_each_closed_record() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let (log, mut all) = (Log::new(&fs, "d").await, b"abc".to_vec());
        log.queue(&fs, b"c").await;
        for record in 0..50 {
            let began = Instant::now();
            assert_eq!(read(&other, "d/log").await, all);
            assert!(began.elapsed() < Duration::from_millis(100), "a recall sends them at once");
            log.append(&fs, &[record]).await.expect("a record");
            all.push(record);
        }
    });
}

#[test]
fn a_recall_waits_for_appends_that_a_node_is_slow_to_take() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let session = fs.cluster().session_id();
        Log::new(&fs, "d").await.queue(&fs, b"c").await;
        cluster.rules.lose_next_write_of(session);
        let release = async {
            cluster.rules.lost(session).await;
            sleep(Duration::from_secs(1)).await;
            cluster.rules.release(session);
        };
        assert_eq!(tokio::join!(read(&other, "d/log"), release).0, b"abc");
    });
}

/// The commit of the open file's append waits for the log, whose node doesn't answer.
#[test]
fn a_recall_waits_five_seconds_at_most_for_a_commit_behind_another_directorys_appends() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let (log, session) = (Log::new(&fs, "d").await, fs.cluster().session_id());
        let dir = held_dir(&fs, "e").await.inode;
        let open = make(&fs, dir, "open").await;
        fs.append_returning_offset(open.handle, b"mine").await.expect("buffered");
        fs.sync_data(open.handle).await.expect("the node has it");
        log.queue(&fs, b"c").await;
        cluster.rules.lose_next_write_of(session);
        let began = Instant::now();
        other.lookup(dir, b"open").await.expect("there");
        assert_eq!(began.elapsed().as_secs(), 5);
        cluster.rules.release(session);
        close(&fs, &open).await;
        assert_eq!(read(&other, "e/open").await, b"mine");
        assert_eq!(read(&other, "d/log").await, b"abc");
    });
}

#[test]
fn each_later_change_and_sync_waits_for_queued_appends() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("writer").await;
        for case in 0..5 {
            let log = Log::new(&fs, &format!("d{case}")).await;
            let second = Log::named(&fs, log.dir, "second").await;
            log.queue(&fs, b"c").await;
            assert_eq!((log.committed_size(&fs).await, fs.stats().queued_batches), (2, 1));
            match case {
                0 => close(&fs, &make(&fs, log.dir, "_SUCCESS").await).await,
                1 => fs.sync_dir(log.dir).await.expect("synced"),
                2 => _ = fs.link(log.file, InodeId::ROOT, b"link").await.expect("linked"),
                3 => _ = second.append(&fs, b"c").await.expect("a record"),
                _ => fs.rename(log.dir, b"log", InodeId::ROOT, b"log", 0).await.expect("moved"),
            }
            assert_eq!(log.committed_size(&fs).await, 3, "case {case}");
        }
    });
}

#[test]
fn the_writer_never_notices_that_appends_are_queued() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let log = Log::new(&fs, "d").await;
        log.queue(&fs, b"cd").await;
        assert_eq!(fs.lookup(log.dir, b"log").await.expect("there").size, 4);
        assert_eq!(read(&fs, "d/log").await, b"abcd");
        let truncate = SetAttr { size: Some(3), ..SetAttr::default() };
        assert_eq!(fs.setattr(log.file, truncate).await.expect("truncated").size, 3);
        log.append(&fs, b"e").await.expect("a record");
        fs.sync_queued_changes().await.expect("synced");
        log.queue(&fs, b"f").await;
        let chmod = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        fs.setattr(log.file, chmod).await.expect("changed");
        assert_eq!(other.resolve(b"d/log").await.expect("there").mode, 0o600);
        assert_eq!(read(&other, "d/log").await, b"abcef");

        let log = Log::new(&fs, "removed").await;
        log.queue(&fs, b"c").await;
        fs.unlink(log.dir, b"log").await.expect("removed");
        fs.close().await.expect("nothing is lost");
    });
}

#[test]
fn an_open_that_shares_the_kept_handle_keeps_a_removed_file() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let log = Log::new(&fs, "d").await;
        log.queue(&fs, b"c").await;
        let (opened, is_shared) = at_once(fs.open_to_append(log.file)).await;
        assert!(is_shared);
        other.unlink(log.dir, b"log").await.expect("removed");
        let handle = opened.expect("an open").handle;
        fs.append_returning_offset(handle, b"d").await.expect("buffered");
        fs.fsync(handle).await.expect("synced");
        assert_eq!(fs.read(handle, 0, 9).await.expect("a read"), "abcd");
    });
}

#[test]
fn a_close_is_not_queued_if_another_client_could_miss_it() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("writer").await;
        let waits = async |log: Log| !log.append(&fs, b"c").await.expect("a record");

        let log = Log::new(&fs, "linked").await;
        fs.link(log.file, InodeId::ROOT, b"link").await.expect("linked");
        assert!(fs.is_delegated(log.dir) && waits(log).await, "a file with a second name");

        let log = Log::new(&fs, "moved").await;
        fs.rename(log.dir, b"log", InodeId::ROOT, b"log", 0).await.expect("moved");
        assert!(fs.is_delegated(log.dir) && waits(log).await, "a file that has left");

        let log = Log::new(&fs, "returned").await;
        fs.sync_dir(InodeId::ROOT).await.expect("synced");
        delegate(&fs, &fs.getattr(log.dir).await.expect("attributes")).await;
        assert!(waits(log).await, "a file of an earlier delegation");
    });
}

#[test]
fn a_close_is_durable_with_wsync_a_lock_or_a_large_record() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, wsync) = (cluster.queueing_fs("writer").await, cluster.leased_fs("wsync").await);
        let log = Log::new(&wsync, "wsync").await;
        log.append(&wsync, b"c").await.expect("a record");
        assert_eq!(log.committed_size(&wsync).await, 3);

        let log = Log::new(&fs, "large").await;
        log.append(&fs, &vec![7; 2 << 20]).await.expect("a record");
        assert_eq!(log.committed_size(&fs).await, 2 + (2 << 20));

        let log = Log::new(&fs, "locked").await;
        log.queue(&fs, b"c").await;
        let handle = fs.open_to_append(log.file).await.expect("an open").handle;
        let (mode, last_byte) = (LockMode::Exclusive, u64::MAX);
        let lock = RangeLockRequest { owner: 1, first_byte: 0, last_byte, mode, pid: 1 };
        fs.lock(handle, lock, false).await.expect("locked");
        fs.append_returning_offset(handle, b"d").await.expect("buffered");
        fs.flush(handle).await.expect("a close");
        assert_eq!(log.committed_size(&fs).await, 4);
        fs.release(handle).await.expect("a release");
        let next = fs.open_to_append(log.file).await.expect("an open").handle;
        let theirs = RangeLockRequest { owner: 2, ..lock };
        fs.lock(next, theirs, false).await.expect("the lock has ended with its close");
    });
}

#[test]
fn a_log_reaches_the_bucket_while_records_keep_coming() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("writer").await;
        let (log, mut all) = (Log::new(&fs, "d").await, b"ab".to_vec());
        let mut queued = 0;
        for record in (0..=u8::MAX).cycle().take(500) {
            queued += u32::from(log.append(&fs, &[record]).await.expect("a record"));
            all.push(record);
            sleep(Duration::from_millis(60)).await;
        }
        assert!(queued > 450, "only {queued} closes were queued");
        assert!(cluster.s3().get("d/log").is_some(), "the file has never counted as closed");
        assert_eq!(read(&cluster.fs("other").await, "d/log").await, all);
    });
}

#[test]
fn the_only_file_of_tensorboard_is_queued_after_the_pauses_of_a_training() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("writer").await;
        let dir = fs.mkdir(InodeId::ROOT, b"run", 0o755, OWNER).await.expect("made").inode;
        sleep(Duration::from_secs(5)).await;
        let log = Log::named(&fs, dir, "events.out.tfevents.1.host").await;
        for _ in 0..3 {
            sleep(Duration::from_secs(40)).await;
            log.queue(&fs, b"c").await;
        }
        sleep(Duration::from_secs(62)).await;
        assert!(!fs.is_delegated(dir));
    });
}

#[test]
fn queued_appends_outlast_an_outage_of_the_leader() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("writer").await;
        Log::new(&fs, "d").await.queue(&fs, b"c").await;
        cluster.server().pause();
        sleep(Duration::from_secs(300)).await;
        cluster.server().resume();
        fs.sync_queued_changes().await.expect("nothing is lost");
        assert_eq!(read(&cluster.fs("other").await, "d/log").await, b"abc");
    });
}

#[test]
fn a_change_outlasts_its_timeout_while_queued_appends_wait_behind_writes_that_move() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let call_timeout = Duration::from_secs(10);
        let config = ClientConfig { call_timeout, writes_in_flight_max: 1, ..queueing() };
        let fs = FileSystem::new(&cluster.connect_with("writer", config).await);
        let large = make(&fs, InodeId::ROOT, "large").await.handle;
        let log = Log::new(&fs, "d").await;
        let slow = Link { bytes_per_s: 512 << 10, ..Link::default() };
        Machine::find("node-1").expect("a node").set_link(slow);
        fs.write(large, 0, &vec![7; 12 << 20]).await.expect("buffered");
        log.queue(&fs, b"c").await;
        let began = Instant::now();
        make(&fs, log.dir, "_SUCCESS").await;
        assert!(began.elapsed() > 2 * call_timeout, "the node was not slow");
        assert_eq!(log.committed_size(&fs).await, 3);
    });
}

#[test]
fn a_change_that_waits_for_queued_appends_fails_after_one_timeout_without_a_leader() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("writer").await;
        let log = Log::new(&fs, "d").await;
        log.queue(&fs, b"c").await;
        cluster.server().pause();
        let change = fs.mkdir(log.dir, b"later", 0o755, OWNER);
        let changed = timeout(Duration::from_secs(65), change).await.expect("one timeout");
        assert!(changed.is_err_and(|error| error.is_outage()));
    });
}

/// Pauses a client with the queued record `c` beyond its session's end, and runs `meanwhile`.
/// Returns the result of that client's next sync.
async fn sync_after_pause(cluster: &TestCluster, meanwhile: impl AsyncFnOnce(Log)) -> Result<()> {
    let (address, key) = (cluster.address.clone(), cluster.key.clone());
    let (process, (paused, log)) =
        (Machine::current().start_process("paused"), tokio::sync::oneshot::channel());
    let synced = process.spawn(async move {
        let cluster = Cluster::connect(vec![address], key, "paused", queueing()).await?;
        let (fs, session) = (FileSystem::new(&cluster), cluster.session_id());
        let log = Log::new(&fs, "d").await;
        log.queue(&fs, b"c").await;
        process.stall(Duration::from_secs(100));
        assert!(paused.send(log).is_ok());
        sleep(Duration::from_millis(1)).await;
        let synced = fs.sync_queued_changes().await;
        assert_ne!(cluster.session_id(), session);
        synced
    });
    meanwhile(log.await.expect("a pause")).await;
    synced.await.expect("it lives")
}

#[test]
fn late_records_arrive_if_the_file_still_ends_where_they_begin() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = cluster.fs("other").await;
        let look = async |_| assert_eq!(read(&other, "d/log").await, b"ab");
        sync_after_pause(&cluster, look).await.expect("nothing is lost");
        assert_eq!(read(&other, "d/log").await, b"abc");
    });
}

#[test]
fn late_records_overwrite_no_byte_and_their_loss_is_reported() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = cluster.fs("other").await;
        let append = async |log: Log| _ = log.append(&other, b"XY").await.expect("a record");
        let synced = sync_after_pause(&cluster, append).await;
        assert_eq!(read(&cluster.fs("third").await, "d/log").await, b"abXY");
        assert!(matches!(synced, Err(ClientError::ChangesLost(_))), "{synced:?}");
    });
}

/// What a kernel knows, and keeps when the client dies.
#[derive(Clone, Copy)]
struct Kernel {
    /// The call that has not returned.
    call: u64,
    log: Log,
    handle: FileHandle,
}

/// Three records of four calls each, and a sync.
const CALL_COUNT: u64 = 13;

async fn call(fs: &FileSystem, mut k: Kernel) -> Result<Kernel> {
    match k.call % 4 {
        _ if k.call == CALL_COUNT - 1 => fs.sync_queued_changes().await?,
        0 => k.handle = fs.open_to_append(k.log.file).await?.handle,
        1 => _ = fs.append_returning_offset(k.handle, &[b'c' + (k.call / 4) as u8]).await?,
        2 => fs.flush(k.handle).await?,
        _ => match fs.release(k.handle).await {
            Err(ClientError::BadHandle) => {}
            released => released?,
        },
    }
    Ok(Kernel { call: k.call + 1, ..k })
}

/// Lets a client die at this write to its journal, and returns what the kernel knew then.
async fn die_after(client: &Client, dir: String, writes: u64) -> Kernel {
    let kernel = Rc::new(Cell::new(None));
    let shared = Rc::clone(&kernel);
    let program = async move |fs: FileSystem, journal: Arc<Journal>| {
        let mut k = Kernel { call: 0, log: Log::new(&fs, &dir).await, handle: FileHandle(0) };
        journal.simulate_crash_after_writes(writes);
        // A frozen process finishes its turn. The kernel gets no reply from it.
        while !journal.is_read_only() {
            shared.set(Some(k));
            if k.call == CALL_COUNT {
                return;
            }
            let next = Syscall::new(k.call, false).run_as_current_syscall(call(&fs, k));
            k = next.await.expect("a call");
        }
    };
    client.live(program).await;
    kernel.get().expect("the log was made")
}

#[test]
fn each_record_arrives_once_at_whichever_write_to_the_journal_the_client_dies() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = cluster.fs("other").await;
        for writes in 1.. {
            let (client, path) = (Client::of(&cluster), format!("d{writes}/log"));
            let at_death = die_after(&client, format!("d{writes}"), writes).await;
            let (mut k, mut system_call) = (at_death, Syscall::new(at_death.call, true));
            let (fs, _) = client.start(vec![Arc::clone(&system_call)]).await;
            let closed = 2 + (k.call as usize + 1) / 4;
            assert!(read(&other, &path).await.starts_with(&b"abcde"[..closed]), "{path}");
            while k.call < CALL_COUNT {
                k = system_call.run_as_current_syscall(call(&fs, k)).await.expect("a call");
                system_call = Syscall::new(k.call, false);
            }
            assert_eq!(read(&other, &path).await, b"abcde", "{path}");
            assert_eq!(fs.open_files().len(), 0, "{path}");
            fs.close().await.expect("a clean end");
            if at_death.call == CALL_COUNT {
                return assert!(writes > 15, "only {writes} writes");
            }
        }
    });
}

#[test]
fn a_recall_and_a_change_wait_for_the_appends_that_a_takeover_has_restored() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(1).await;
        let other = cluster.fs("other").await;
        for dir in ["recalled", "changed"] {
            let (client, (tell, told)) = (Client::of(&cluster), std::sync::mpsc::channel());
            let program = async move |fs: FileSystem, _| {
                let log = Log::new(&fs, dir).await;
                log.queue(&fs, b"c").await;
                tell.send((log, fs.cluster().session_id())).expect("the test waits");
            };
            client.live(program).await;
            let (log, session) = told.recv().expect("a log");
            cluster.rules.lose_next_write_of(session);
            let (fs, _) = client.start(Vec::new()).await;
            assert_eq!(fs.cluster().session_id(), session);
            let node = async {
                cluster.rules.lost(session).await;
                sleep(Duration::from_secs(3)).await;
                cluster.rules.release(session);
            };
            let size = async {
                if dir == "recalled" {
                    return other.lookup(log.dir, b"log").await.expect("there").size;
                }
                fs.mkdir(InodeId::ROOT, b"_SUCCESS", 0o755, OWNER).await.expect("made");
                log.committed_size(&fs).await
            };
            assert_eq!(tokio::join!(size, node).0, 3, "{dir}");
            assert_eq!(read(&other, &format!("{dir}/log")).await, b"abc");
            fs.close().await.expect("nothing is lost");
        }
    });
}

#[test]
fn appends_and_growths_stay_in_a_mount_that_has_a_journal() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, _journal) = Client::of(&cluster).start(Vec::new()).await;
        let log = Log::new(&fs, "d").await;
        assert!(log.append(&fs, b"c").await.expect("a record"), "a log's close");

        let new = make(&fs, log.dir, "appended").await;
        let (appended, was_local) = at_once(fs.append_returning_offset(new.handle, b"a")).await;
        assert_eq!((appended.expect("an append"), was_local), (0, true), "an append");
        close(&fs, &new).await;

        let new = make(&fs, log.dir, "grown").await;
        let (grown, was_local) = at_once(fs.grow_file_to(new.handle, 9)).await;
        assert_eq!((grown.is_ok(), was_local), (true, true), "a growth");
        close(&fs, &new).await;
    });
}

#[test]
fn late_records_from_a_dead_servers_journal_overwrite_no_byte() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, other) = (Client::of(&cluster), cluster.fs("other").await);
        client.live(async |fs, _| Log::new(&fs, "d").await.queue(&fs, b"c").await).await;
        let dir = other.resolve(b"d").await.expect("there").inode;
        let log = Log { dir, file: other.lookup(dir, b"log").await.expect("there").inode };
        log.append(&other, b"XY").await.expect("a record");
        let (fs, _) = client.start(Vec::new()).await;
        assert!(matches!(fs.sync_queued_changes().await, Err(ClientError::ChangesLost(_))));
        assert_eq!(read(&cluster.fs("third").await, "d/log").await, b"abXY");
    });
}

#[test]
fn an_fsync_of_a_log_reports_its_lost_records_after_another_program_has_got_the_error() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, other) = (Client::of(&cluster), cluster.fs("other").await);
        client.live(async |fs, _| Log::new(&fs, "d").await.queue(&fs, b"c").await).await;
        let dir = other.resolve(b"d").await.expect("there").inode;
        let log = Log { dir, file: other.lookup(dir, b"log").await.expect("there").inode };
        log.append(&other, b"XY").await.expect("a record");
        let (fs, _) = client.start(Vec::new()).await;
        let sync = |id| Syscall::new(id, false).run_as_current_syscall(fs.sync_queued_changes());
        assert!(sync(1).await.is_err());
        sleep(Duration::from_secs(6)).await;
        sync(2).await.expect("the mount goes on");
        let handle = fs.open(log.file, Default::default()).await.expect("an open").handle;
        assert!(Syscall::new(3, false).run_as_current_syscall(fs.fsync(handle)).await.is_err());
    });
}

/// Another client may write before the fence of the ended session has counted them (R18).
#[test]
fn records_without_a_commit_at_the_sessions_end_are_reported_as_lost() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (client, other) = (Client::of(&cluster), cluster.fs("other").await);
        let program = async |fs: FileSystem, _| {
            let log = Log::new(&fs, "d").await;
            log.queue(&fs, b"cde").await;
            let handle = fs.open_to_append(log.file).await.expect("an open").handle;
            fs.sync_data(handle).await.expect("the node has them");
            assert_eq!(log.committed_size(&fs).await, 2);
        };
        client.live(program).await;
        let dir = other.resolve(b"d").await.expect("there").inode;
        let log = Log { dir, file: other.lookup(dir, b"log").await.expect("there").inode };
        log.append(&other, b"X").await.expect("a record");
        let (fs, _) = client.start(Vec::new()).await;
        assert!(matches!(fs.sync_queued_changes().await, Err(ClientError::ChangesLost(_))));
        assert_eq!(read(&cluster.fs("third").await, "d/log").await, b"abcdeX");
    });
}

#[test]
fn a_takeover_does_not_wait_for_the_node_of_queued_appends() {
    ebb_sim::test(|| async {
        let mut cluster = TestCluster::start(1).await;
        let client = Client::of(&cluster);
        client.live(async |fs, _| Log::new(&fs, "d").await.queue(&fs, b"c").await).await;
        let node = cluster.status().await.map.nodes[0].id;
        let _node = cluster.lose_node(node).await;
        let began = Instant::now();
        let (fs, _) = client.start(Vec::new()).await;
        assert_eq!(fs.resolve(b"d/log").await.expect("there").size, 3);
        assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
        assert_eq!((fs.open_files().len(), fs.stats().queued_batches), (0, 1));
    });
}
