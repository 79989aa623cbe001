//! Truncates and other changes of an open file, beside its commits and reads.

use super::cluster::TestCluster;
use super::queued::OWNER;
use super::relay::{Cut, Relay};
use ebb_client::{
    ClientConfig, FileHandle, FileSystem, InodeId, OpenFlags, SetAttr, TimeChange, UnixNanos,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::time::sleep;

const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };
const THEN: UnixNanos = UnixNanos(1_000_000_000);
const MOMENT: Duration = Duration::from_millis(20);

/// Makes a synced file, and leaves it open.
async fn open_new_file(fs: &FileSystem, name: &str) -> (InodeId, FileHandle) {
    let file = fs.create(InodeId::ROOT, name.as_bytes(), 0o644, OWNER, WRITE).await;
    let file = file.expect("a create");
    fs.write(file.handle, 0, b"first").await.expect("a write");
    fs.fsync(file.handle).await.expect("a sync");
    (file.attr.inode, file.handle)
}

fn resize(size: u64) -> SetAttr {
    SetAttr { size: Some(size), ..SetAttr::default() }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Truncate,
    OpenWithTruncate,
    Fallocate,
    Utimes,
    Chmod,
    TruncateWithMode,
    WriteAndUtimes,
}

/// A write and a chmod are committed while `change` runs. The commit begins a moment after the
/// change, or before it.
async fn change_beside_commit(cluster: &TestCluster, change: Change, is_commit_first: bool) {
    let (relay, fs) = Relay::client(cluster, ClientConfig::default()).await;
    let (inode, file) = open_new_file(&fs, &format!("{change:?}-{is_commit_first}")).await;
    let set = async |set| fs.setattr(inode, set).await.expect("a change");
    let chmod = |mode| SetAttr { mode: Some(mode), ..SetAttr::default() };
    let utimes = SetAttr { mtime: Some(TimeChange::At(THEN)), ..SetAttr::default() };
    fs.write(file, 0, b"second").await.expect("a write");
    fs.sync_data(file).await.expect("acknowledged");
    let mut written = set(chmod(0o640)).await;
    if let Change::WriteAndUtimes = change {
        written = set(utimes).await;
    }
    relay.cut(Cut::DelaysRequests);
    let commit = async {
        sleep(MOMENT * if is_commit_first { 1 } else { 3 }).await;
        fs.fsync(file).await.expect("a sync");
    };
    let call = async {
        sleep(MOMENT * 2).await;
        match change {
            Change::Truncate => _ = set(resize(0)).await,
            Change::OpenWithTruncate => {
                fs.open(inode, OpenFlags { truncate: true, ..WRITE }).await.expect("an open");
            }
            Change::Fallocate => fs.grow_file_to(file, 100).await.expect("a fallocate"),
            Change::Utimes => _ = set(utimes).await,
            Change::Chmod => _ = set(chmod(0o600)).await,
            Change::TruncateWithMode => _ = set(SetAttr { size: Some(0), ..chmod(0o600) }).await,
            Change::WriteAndUtimes => {
                fs.write(file, 0, b"third").await.expect("a write");
                set(utimes).await;
            }
        }
    };
    let restore = async {
        sleep(MOMENT * 4).await;
        relay.restore();
    };
    tokio::join!(commit, call, restore);
    fs.release(file).await.expect("a close");
    let found = cluster.fs("reader").await.getattr(inode).await.expect("its attributes");
    let is_mtime_right = match change {
        Change::Utimes | Change::WriteAndUtimes => found.mtime == THEN,
        Change::Chmod => found.mtime == written.mtime,
        _ => found.mtime > written.ctime,
    };
    assert!(is_mtime_right, "{change:?}, {is_commit_first}: {found:?} after {written:?}");
    let has_own_mode = matches!(change, Change::Chmod | Change::TruncateWithMode);
    assert_eq!(found.mode, if has_own_mode { 0o600 } else { 0o640 }, "{change:?}");
}

fn change_beside_commits(changes: &'static [Change]) {
    ebb_sim::test(move || async move {
        let cluster = TestCluster::start(1).await;
        for change in changes {
            for is_commit_first in [true, false] {
                change_beside_commit(&cluster, *change, is_commit_first).await;
            }
        }
    });
}

#[test]
fn the_commit_of_an_earlier_write_undoes_no_truncate() {
    change_beside_commits(&[Change::Truncate, Change::OpenWithTruncate, Change::TruncateWithMode]);
}

#[test]
fn the_commit_of_an_earlier_write_undoes_no_other_change() {
    use Change::*;
    change_beside_commits(&[Fallocate, Utimes, Chmod, WriteAndUtimes]);
}

/// The read begins with the old size, and reaches the node after the truncate.
#[test]
fn a_read_beside_a_truncate_of_its_own_client_has_no_zeros() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (relay, fs) = Relay::client(&cluster, ClientConfig::default()).await;
        let (inode, file) = open_new_file(&fs, "log").await;
        fs.write(file, 0, &[b'x'; 20_000]).await.expect("a write");
        fs.sync_data(file).await.expect("acknowledged");
        relay.cut(Cut::LosesReplies);
        let read = async {
            sleep(MOMENT).await;
            fs.read(file, 0, 1 << 16).await.expect("a read")
        };
        let restore = async {
            sleep(MOMENT * 2).await;
            relay.restore();
        };
        let (truncated, bytes, ()) = tokio::join!(fs.setattr(inode, resize(10)), read, restore);
        truncated.expect("a truncate");
        assert_eq!((bytes.len(), bytes.contains(&0)), (10, false));
    });
}

#[test]
fn a_read_beside_a_truncate_of_another_client_has_no_zeros() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (writer, reader) = (cluster.fs("writer").await, cluster.fs("reader").await);
        for size in [20_000, 200_000] {
            let (inode, file) = open_new_file(&writer, &size.to_string()).await;
            writer.write(file, 0, &vec![b'x'; size]).await.expect("a write");
            writer.fsync(file).await.expect("a sync");
            let file = reader.open(inode, OpenFlags::default()).await.expect("an open").handle;
            writer.setattr(inode, resize(10)).await.expect("a truncate");
            sleep(MOMENT).await;
            let bytes = reader.read(file, 0, 1 << 16).await.expect("a read");
            assert!(!bytes.contains(&0), "a read of {} bytes has zeros", bytes.len());
        }
    });
}

#[test]
fn a_writer_reads_no_zeros_after_another_client_has_cut_its_uncommitted_writes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (writer, other) = (cluster.fs("writer").await, cluster.fs("other").await);
        let (inode, file) = open_new_file(&writer, "log").await;
        writer.write(file, 0, &[b'x'; 20_000]).await.expect("a write");
        writer.sync_data(file).await.expect("acknowledged");
        assert_eq!(other.getattr(inode).await.expect("its size").size, 5, "it is committed");
        other.setattr(inode, resize(10)).await.expect("a truncate");
        let bytes = writer.read(file, 0, 1 << 16).await.expect("a read");
        assert_eq!((bytes.len(), bytes.contains(&0)), (10, false));
    });
}

/// A mount would write back and drop all pages of a mapping.
#[test]
fn only_the_truncate_of_another_client_drops_cached_bytes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.leased_fs("first").await, cluster.fs("second").await);
        let drops = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&drops);
        fs.add_data_change_callback(Box::new(move |_| {
            counted.fetch_add(1, SeqCst);
            Box::pin(async {})
        }));
        let (inode, _) = open_new_file(&fs, "f").await;
        let mut size = 1 << 20;
        for (clients, expected) in [(&[&fs][..], 0), (&[&other, &fs][..], 1)] {
            for client in clients {
                size *= 2;
                client.setattr(inode, resize(size)).await.expect("a truncate");
            }
            sleep(Duration::from_secs(2)).await;
            assert_eq!(drops.load(SeqCst), expected);
        }
    });
}
