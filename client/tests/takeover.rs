//! A client dies, and a successor goes on with its journal (PROTOCOL R131 to R133). These tests
//! have the kernel's part: they repeat the call that had not returned.

use crate::common::{TestCluster, until};
use ebb_client::{
    Config, FileHandle, FileSystem, InodeId, Journal, Lock, LockMode, OpenFlags, Owner, Result,
    SetAttr, SystemCall, Takeover, Time, TimeChange, XattrMode,
};
use futures::StreamExt;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

const OWNER: Owner = Owner { uid: 0, gid: 0 };
const NEW: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: true };
const LOCK: Lock = Lock { owner: 1, start: 0, end: u64::MAX, mode: LockMode::Exclusive, pid: 1 };
const CALLS: u64 = 24;

/// What a kernel knows, and keeps when the client dies.
#[derive(Clone, Copy)]
struct Kernel {
    /// The call that has not returned.
    call: u64,
    dir: InodeId,
    file: (InodeId, FileHandle),
    locked: FileHandle,
}

/// One call of a program. Most of them fail, or leave other bytes, if they are carried out twice.
async fn call(fs: &FileSystem, name: &str, mut k: Kernel) -> Result<Kernel> {
    let ((inode, file), dir) = (k.file, k.dir);
    let create = async |name: &[u8]| {
        fs.create(dir, name, 0o600, OWNER, NEW).await.map(|file| (file.attr.inode, file.handle))
    };
    let mtime = Some(TimeChange::At(Time(7)));
    match k.call {
        0 => k.dir = fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, OWNER).await?.inode,
        1 => k.locked = create(b"locked").await?.1,
        2 => _ = fs.lock(k.locked, LOCK, false).await?,
        // The reserve is there by now, so only the client knows of this file.
        3 => k.file = create(b"new").await?,
        4 => fs.write(file, 0, b"one ").await?,
        5 => _ = fs.append(file, b"two ").await?,
        6 => fs.write(file, 0, b"ONE").await?,
        7 => {
            _ = fs
                .setattr(inode, SetAttr { mode: Some(0o640), mtime, ..SetAttr::default() })
                .await?
        }
        8 | 16 => fs.flush(file).await?,
        9 | 17 => fs
            .release(file)
            .await
            .or_else(|e| if e.errno() == libc::EBADF { Ok(()) } else { Err(e) })?,
        10 => {
            let attr = fs.getattr(inode).await?;
            assert_eq!((attr.mode, attr.mtime, attr.size), (0o640, Time(7), 8), "{name}");
        }
        11 => fs.rename(dir, b"new", dir, b"f", libc::RENAME_NOREPLACE).await?,
        12 => k.file.1 = fs.open_to_append(inode).await?.handle,
        13 => _ = fs.append(file, b"three?").await?,
        14 => _ = fs.setattr(inode, SetAttr { size: Some(13), ..SetAttr::default() }).await?,
        15 => _ = fs.append(file, b" four").await?,
        18 => _ = fs.link(inode, dir, b"link").await?,
        19 => fs.unlink(dir, b"link").await?,
        20 => _ = fs.set_xattr(inode, b"user.a", b"1", XattrMode::Create).await?,
        21 => k.file = create(b"open").await?,
        22 => fs.write(file, 0, b"unsynced").await?,
        _ => _ = fs.getattr(dir).await?,
    }
    Ok(Kernel { call: k.call + 1, ..k })
}

/// A client with this journal.
#[derive(Clone)]
struct Client {
    address: String,
    key: ebb_client::Credential,
    journal: Arc<OwnedFd>,
}

/// While it exists, a dead client's thread stands still.
type Dead = mpsc::Sender<()>;

impl Client {
    fn of(cluster: &TestCluster) -> Self {
        let journal = Arc::new(Journal::new_file().expect("a file"));
        Self { address: cluster.address.clone(), key: cluster.key.clone().into(), journal }
    }

    async fn start(&self, repeated: Vec<Arc<SystemCall>>) -> (FileSystem, Arc<Journal>) {
        let inherited =
            Journal::open(self.journal.try_clone().expect("a descriptor")).expect("a journal");
        let (journal, cached_until) = (Arc::clone(inherited.journal()), Instant::now());
        let config = Config { lease_metadata: true, ..Config::default() };
        let takeover = Takeover { inherited, repeated, cached_until };
        let fs = FileSystem::take_over(
            vec![self.address.clone()],
            self.key.clone(),
            "test",
            config,
            takeover,
        );
        (fs.await.expect("a session"), journal)
    }

    /// Runs a client on one thread, until it would write to its frozen journal, or `work` has
    /// ended. Then nothing of it runs any more, but its connections stay open.
    async fn live(
        &self,
        work: impl AsyncFnOnce(FileSystem, Arc<Journal>) + Send + 'static,
    ) -> Dead {
        let ((died, mut deaths), client) = (unbounded_channel::<Dead>(), self.clone());
        let die = |died: &UnboundedSender<Dead>| {
            let (dead, end) = mpsc::channel();
            let _ = died.send(dead);
            let _ = end.recv();
        };
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let ((fs, journal), at_write) = (client.start(Vec::new()).await, died.clone());
                journal.at_frozen_write(move || die(&at_write));
                work(fs.clone(), Arc::clone(&journal)).await;
                journal.freeze();
                die(&died);
            });
        });
        deaths.recv().await.expect("no panic")
    }
}

/// Returns whether the first client has died before the end of the program.
async fn die_after(cluster: &TestCluster, other: &FileSystem, writes: u64) -> bool {
    let (client, name) = (Client::of(cluster), format!("after-{writes}-writes"));
    let none = FileHandle(0);
    let kernel = Arc::new(Mutex::new(Kernel {
        call: 0,
        dir: InodeId(0),
        file: (InodeId(0), none),
        locked: none,
    }));
    let (shared, own) = (Arc::clone(&kernel), name.clone());
    let program = async move |fs: FileSystem, journal: Arc<Journal>| {
        journal.freeze_after(writes);
        for id in 0..CALLS {
            let (system_call, k) = (SystemCall::new(id, false), *shared.lock().expect("no panic"));
            let result = Arc::clone(&system_call).run(call(&fs, &own, k)).await;
            // After the round, the thread goes on in a session that has ended.
            if journal.is_frozen() {
                return;
            }
            *shared.lock().expect("no panic") = result.expect("a call");
        }
    };
    let _dead = client.live(program).await;
    let mut k = *kernel.lock().expect("no panic");
    let (has_died, mut system_call) = (k.call < CALLS, SystemCall::new(k.call, true));
    let (fs, _) = client.start(vec![Arc::clone(&system_call)]).await;
    while k.call < CALLS {
        let result = system_call.run(call(&fs, &name, k)).await;
        k = result.unwrap_or_else(|e| panic!("{name}, call {}: {e}", k.call));
        system_call = SystemCall::new(k.call, false);
    }
    fs.fsync(k.file.1).await.expect("nothing is lost");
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
    fs.close().await.expect("a clean end");
    has_died
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_call_takes_effect_once_at_whichever_write_to_the_journal_the_client_dies() {
    let cluster = TestCluster::start_with_shards(2).await;
    let other = cluster.fs("other").await;
    let rounds = futures::stream::iter(1..).map(|writes| die_after(&cluster, &other, writes));
    // All rounds that have begun must end.
    let (mut rounds, mut deaths) = (Box::pin(rounds.take(140).buffered(4)), 0);
    while let Some(has_died) = rounds.next().await {
        deaths += u64::from(has_died);
    }
    assert!((60..140).contains(&deaths), "{deaths} rounds had a death: the last must have none");
    drop(rounds);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_successor_does_not_apply_a_write_again_whose_reply_was_lost() {
    let cluster = TestCluster::start_behind_proxies(1).await;
    let (client, other, rules) =
        (Client::of(&cluster), cluster.fs("other").await, cluster.rules.clone());
    let (tell, told) = mpsc::channel();
    let write = async move |fs: FileSystem, _| {
        let create = fs.create(InodeId::ROOT, b"f", 0o644, OWNER, NEW);
        let (file, session) = (
            SystemCall::new(1, false).run(create).await.expect("a create"),
            fs.cluster().session(),
        );
        rules.lose_next_write_of(session);
        fs.write(file.handle, 0, b"older").await.expect("buffered");
        rules.lost(session).await;
        tell.send((file, session)).expect("the test waits");
    };
    let _dead = client.live(write).await;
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
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_successor_whose_session_has_expired_reports_lost_files_and_locks() {
    let cluster = TestCluster::start(1).await;
    let (client, (tell, told)) = (Client::of(&cluster), mpsc::channel());
    let work = async move |fs: FileSystem, _| {
        let mut files = Vec::new();
        for (id, name) in (1..).zip([b"kept", b"lock", b"gone"]) {
            let create =
                SystemCall::new(id, false).run(fs.create(InodeId::ROOT, name, 0o644, OWNER, NEW));
            files.push(create.await.expect("a create").handle);
            fs.fsync(files[files.len() - 1]).await.expect("an fsync");
        }
        fs.lock(files[1], LOCK, false).await.expect("a lock");
        fs.unlink(InodeId::ROOT, b"gone").await.expect("an unlink");
        for file in &files {
            fs.write(*file, 0, b"unsynced").await.expect("buffered");
        }
        tell.send((files, fs.cluster().session())).expect("the test waits");
    };
    let _dead = client.live(work).await;
    let (files, session) = told.recv().expect("files");
    cluster.end_session(session).await;
    until("the removed file goes", || async { (cluster.status().await.inodes <= 3).then_some(()) })
        .await;
    let (fs, _) = client.start(Vec::new()).await;
    let synced = futures::future::join_all(files.iter().map(|file| fs.fsync(*file))).await;
    let errors: Vec<_> = synced.into_iter().map(|synced| synced.err().map(|e| e.errno())).collect();
    assert_eq!(errors, [None, Some(libc::ESTALE), Some(libc::EIO)]);
    assert_eq!(fs.read_file(b"kept").await.expect("a read"), "unsynced");
    cluster.stop().await;
}
