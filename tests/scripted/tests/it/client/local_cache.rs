//! A client that is cut off, revoked or has lost its locks stops using its local cache (R248).
//! `operations/local_cache.rs` has the other tests of that cache.

use super::cluster::{TestCluster, random_bytes, until};
use super::relay::{Cut, Relay};
use super::team::Team;
use crate::common::{SECOND, cache_dir, with_local_cache};
use ebb_client::{
    Cluster, FileHandle, FileOwner, FileSystem, LockMode, OpenFlags, RangeLockRequest,
};
use ebb_metaplane_protocol::user_table::UserTableChange;

fn hits(fs: &FileSystem) -> u64 {
    fs.cluster().local_cache_stats().expect("a cache").hits
}

/// Has `writer` make a file. Returns the reader's handle, once the file is flushed and cached.
async fn open_cached(writer: &FileSystem, reader: &FileSystem, path: &[u8]) -> FileHandle {
    let bytes = random_bytes(1, 200_000);
    writer.write_file(path, &bytes, 0o644, FileOwner::default()).await.expect("a file");
    let file = reader.open_path(path).await.expect("an open").handle;
    until("a hit", || async {
        assert_eq!(reader.read(file, 0, 3).await.expect("a read"), bytes[..3]);
        (hits(reader) > 0).then_some(file)
    })
    .await
}

#[test]
fn a_client_that_is_cut_off_from_the_leader_has_no_local_hit_after_its_lease() {
    ebb_sim::test(|| async {
        let (cluster, dir) = (TestCluster::start_hidden().await, cache_dir());
        let (relay, reader) = Relay::client(&cluster, with_local_cache(&dir)).await;
        let writer = cluster.fs("writer").await;
        let file = open_cached(&writer, &reader, b"f").await;
        relay.cut(Cut::LosesReplies);
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let inode = reader.inode_of(file).expect("open");
        let written = writer.open(inode, flags).await.expect("an open").handle;
        writer.write(written, 0, b"new").await.expect("a write");
        writer.fsync(written).await.expect("a sync");
        assert_eq!(reader.read(file, 0, 3).await.expect("a read"), "new");
        let again = tokio::time::timeout(SECOND, reader.read(file, 0, 3)).await;
        assert_eq!(again.expect("only one read waits for the leader").expect("a read"), "new");
    });
}

#[test]
fn a_revoked_user_has_no_local_hit_after_a_second() {
    ebb_sim::test(|| async {
        let (team, dir) = (Team::start(1).await, cache_dir());
        for (path, is_revoked) in [(&b"shared/g"[..], false), (b"users/bob/g", true)] {
            let (addresses, token) = (vec![team.cluster.address.clone()], team.token("bob").await);
            let session = Cluster::connect(addresses, token, "bob", with_local_cache(&dir)).await;
            let bob = FileSystem::new(&session.expect("a session"));
            let file = open_cached(&team.operator, &bob, path).await;
            match is_revoked {
                true => team.change(UserTableChange::Revoke("bob".into())).await,
                false => team.share(None).await,
            }
            tokio::time::sleep(SECOND).await;
            let before = hits(&bob);
            until("a refusal", || async { bob.read(file, 0, 3).await.err() }).await;
            assert_eq!(hits(&bob), before);
        }
    });
}

/// A second open brings a grant of the new session, with which the first one must get no hit.
#[test]
fn a_client_that_has_lost_its_lock_has_no_local_hit() {
    ebb_sim::test(|| async {
        let (cluster, dir) = (TestCluster::start_hidden().await, cache_dir());
        let (_relay, reader) = Relay::client(&cluster, with_local_cache(&dir)).await;
        let file = open_cached(&cluster.fs("writer").await, &reader, b"f").await;
        let mode = LockMode::Shared;
        let lock = RangeLockRequest { owner: 1, first_byte: 0, last_byte: 9, mode, pid: 1 };
        reader.lock(file, lock, false).await.expect("a lock");
        let session = reader.cluster().session_id();
        cluster.end_session(session).await;
        until("another session", || async {
            let _ = reader.write_file(b"g", b"", 0o644, FileOwner::default()).await;
            (reader.cluster().session_id() != session).then_some(())
        })
        .await;
        reader.open_path(b"f").await.expect("an open");
        // These hits keep the cache's file open, and the attributes leased.
        let other = FileSystem::new(&reader.cluster());
        let unlocked = other.open_path(b"f").await.expect("an open").handle;
        until("a hit under a lease", || async {
            other.read(unlocked, 0, 3).await.expect("a read");
            other.try_read_local_cache(unlocked, 0, 3, false)
        })
        .await;
        assert_eq!(reader.try_read_local_cache(file, 0, 3, false), None);
        assert_eq!(reader.read(file, 0, 3).await.expect_err("lost").errno(), libc::ESTALE);
    });
}
