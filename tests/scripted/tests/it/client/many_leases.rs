//! Leases with many clients (docs/change/PROTOCOL.md, R172 to R176): clients that are idle,
//! that hang, or that read a directory which another client keeps changing.

use super::cluster::{NO_WAIT, TestCluster, until};
use ebb_client::{FileOwner, FileSystem, InodeId, OpenFlags, SetAttr};
use ebb_dataplane_protocol::SessionId;
use ebb_metaplane_protocol::lease::{CACHE_LEASE_DURATION, RecallWatchRequest};
use ebb_metaplane_protocol::{
    AdminCall, Query, QueryReply, Request, Response, SessionCall, SessionReply,
};
use ebb_rpc::MetaClient;
use futures::future::join_all;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };
const READ: OpenFlags = OpenFlags { write: false, truncate: false, exclusive: false };
const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };
const TIMEOUT: Duration = Duration::from_secs(60);

async fn write_file(fs: &FileSystem, dir: InodeId, name: &str, content: &[u8]) -> InodeId {
    let file = fs.create(dir, name.as_bytes(), 0o644, OWNER, WRITE).await.expect("a create");
    fs.write(file.handle, 0, content).await.expect("a write");
    fs.release(file.handle).await.expect("a close");
    file.attr.inode
}

async fn chmod(fs: &FileSystem, inode: InodeId, mode: u32) {
    fs.setattr(inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).await.expect("a chmod");
}

/// Waits until no client has made a watch call for as long as a lease lasts.
async fn wait_until_all_are_idle(cluster: &TestCluster) {
    until("all clients are idle", || async {
        let before = cluster.count("watch_calls").await;
        // The passing of time is what makes clients idle.
        tokio::time::sleep(CACHE_LEASE_DURATION).await;
        (cluster.count("watch_calls").await == before).then_some(())
    })
    .await;
}

#[test]
fn idle_clients_hardly_call_and_miss_nothing() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let other = cluster.fs("other").await;
        let mut files = Vec::new();
        for name in ["kept", "changed", "unlinked", "followed", "unread"] {
            files.push(write_file(&other, InodeId::ROOT, name, b"old").await);
        }
        let [kept, changed, unlinked, followed, unread] = files[..] else { unreachable!() };
        let flush = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
        other.cluster().send_admin_call(flush, TIMEOUT).await.expect("a flush");

        let (fs, holder) = (cluster.leased_fs("idle").await, cluster.leased_fs("holder").await);
        let follower = cluster.leased_fs("follower").await;
        fs.getattr(changed).await.expect("a stat");
        let file = fs.open(kept, READ).await.expect("an open");
        fs.release(file.handle).await.expect("a close");
        let held = holder.open(unlinked, READ).await.expect("an open").handle;
        follower.open(followed, READ).await.expect("an open");
        let drop_count = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&drop_count);
        follower.add_data_change_callback(Box::new(move |_| {
            counted.fetch_add(1, Relaxed);
            Box::pin(async {})
        }));
        wait_until_all_are_idle(&cluster).await;

        // The first calls after an idle time are right, need no log entry, and find the cache
        // intact.
        chmod(&other, changed, 0o600).await;
        let (before, mutations) =
            (fs.cluster().metadata_cache_stats(), cluster.count("mutations").await);
        fs.open(unread, READ).await.expect("an open");
        assert_eq!(cluster.count("mutations").await, mutations, "the open was logged");
        assert_eq!(fs.getattr(changed).await.expect("a stat").mode, 0o600);
        until("the lease is back", || async {
            let hits = fs.cluster().metadata_cache_stats().hit_count;
            fs.getattr(changed).await.expect("a stat");
            (fs.cluster().metadata_cache_stats().hit_count > hits).then_some(())
        })
        .await;
        let misses = fs.cluster().metadata_cache_stats().miss_count;
        fs.getattr(kept).await.expect("a stat");
        let after = fs.cluster().metadata_cache_stats();
        assert_eq!((after.miss_count, after.reset_count), (misses, before.reset_count));

        // Recalls reach an idle client at once: it drops the bytes of a changed file, and gets a
        // handle for an unlinked one.
        let (drops, begun) = (drop_count.load(Relaxed), Instant::now());
        write_file(&other, InodeId::ROOT, "followed", b"new").await;
        other.unlink(InodeId::ROOT, b"unlinked").await.expect("an unlink");
        until("the idle clients have followed", || async {
            let is_done =
                drop_count.load(Relaxed) > drops && cluster.count("lingering_files").await == 0;
            is_done.then_some(())
        })
        .await;
        let took = begun.elapsed();
        assert!(took < CACHE_LEASE_DURATION, "the recalls took {took:?}");
        assert_eq!(holder.read(held, 0, 10).await.expect("a read"), &b"old"[..]);
    });
}

#[test]
fn few_changes_of_a_directory_that_many_read_need_a_recall() {
    ebb_sim::test(|| async {
        const READERS: usize = 16;
        const CHANGES: u64 = 100;
        let cluster = TestCluster::start(1).await;
        let writer = cluster.leased_fs("writer").await;
        let dir = writer.mkdir(InodeId::ROOT, b"d", 0o755, OWNER).await.expect("a mkdir").inode;
        let inode = write_file(&writer, dir, "f", b"content").await;
        let readers = join_all((0..READERS).map(|_| cluster.leased_fs("reader"))).await;
        for number in 0..CHANGES {
            let name = format!("n{number}");
            writer.mkdir(dir, name.as_bytes(), 0o755, OWNER).await.expect("a mkdir");
            for found in join_all(readers.iter().map(|fs| fs.lookup(dir, name.as_bytes()))).await {
                found.expect("each reader sees the new name");
            }
        }
        let recalls = readers[0].cluster().metadata_cache_stats().recall_count;
        assert!(recalls <= CHANGES / 4, "{recalls} of {CHANGES} changes waited for the readers");

        // Files in the directory still open without a log entry.
        readers[0].open(inode, READ).await.expect("the session's first open");
        let logged = readers[0].stats().leader_changes.count;
        readers[0].open(inode, READ).await.expect("an open");
        assert_eq!(readers[0].stats().leader_changes.count, logged);
        until("the readers cache the directory again", || async {
            let hits = readers[0].cluster().metadata_cache_stats().hit_count;
            readers[0].lookup(dir, b"n0").await.expect("a lookup");
            (readers[0].cluster().metadata_cache_stats().hit_count > hits).then_some(())
        })
        .await;
    });
}

async fn call_session(meta: &MetaClient, call: SessionCall) -> SessionReply {
    match meta.call(&Request::Session(call), TIMEOUT).await.expect("a reply") {
        Response::Session(Ok(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

/// Gets leases on `inodes` for a session, which then never calls again.
async fn lease_and_hang(meta: &MetaClient, session: SessionId, inodes: [InodeId; 2]) {
    let watch = RecallWatchRequest { watch_call_number: 1, ..RecallWatchRequest::default() };
    call_session(meta, SessionCall::Watch(session, watch)).await;
    for inode in inodes {
        let query = Request::Query { session, query: Query::GetAttr(inode) };
        let reply = meta.call(&query, TIMEOUT).await.expect("a reply");
        assert!(matches!(reply, Response::Query(Ok(QueryReply::Leased(..)))), "{reply:?}");
    }
}

#[test]
fn a_thousand_clients_that_hang_delay_a_writer_once() {
    ebb_sim::test(|| async {
        const HUNG: u128 = 1_000;
        let cluster = TestCluster::start(0).await;
        let (fs, meta) = (cluster.leased_fs("writer").await, cluster.meta_client());
        let mut dirs = Vec::new();
        for number in 0..100 {
            let name = format!("d{number}");
            dirs.push(
                fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, OWNER)
                    .await
                    .expect("a mkdir")
                    .inode,
            );
        }
        let open =
            |client| call_session(&meta, SessionCall::Open { client, label: "hangs".into() });
        let sessions = join_all((1..=HUNG).map(open)).await;
        let hang = |(opened, own): (SessionReply, &InodeId)| {
            let SessionReply::Opened { session, .. } = opened else { panic!("{opened:?}") };
            lease_and_hang(&meta, session, [dirs[0], *own])
        };
        join_all(sessions.into_iter().zip(dirs.iter().cycle()).map(hang)).await;
        let mut waits = Vec::new();
        for dir in &dirs {
            let begun = Instant::now();
            chmod(&fs, *dir, 0o700).await;
            waits.extend(Some(begun.elapsed()).filter(|took| *took > NO_WAIT));
        }
        assert_eq!(waits.len(), 1, "{waits:?}");
        assert_eq!(fs.getattr(dirs[0]).await.expect("a stat").mode, 0o700);
    });
}
