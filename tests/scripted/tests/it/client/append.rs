//! Writes at the end of a file (docs/change/PROTOCOL.md, R71).

use super::cluster::TestCluster;
use ebb_client::{FileOwner, FileSystem, InodeId, OpenFlags, OpenResult};
use ebb_sim::os::{Link, Machine};
use std::time::Duration;

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };
const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };

async fn open(fs: &FileSystem, inode: InodeId) -> OpenResult {
    fs.open_to_append(inode).await.expect("an open")
}

async fn append(fs: &FileSystem, file: &OpenResult, line: &str) {
    if let Some(appended) = fs.try_append(file.handle, line.as_bytes()).expect("no error") {
        return drop(appended);
    }
    fs.append_returning_offset(file.handle, line.as_bytes()).await.expect("a write");
}

async fn lines(fs: &FileSystem, path: &str) -> Vec<String> {
    let bytes = fs.read_file(path.as_bytes()).await.expect("a read");
    let text = String::from_utf8(bytes.to_vec()).expect("no hole");
    assert!(text.is_empty() || text.ends_with('\n'), "a whole last line");
    text.lines().map(str::to_owned).collect()
}

async fn new(fs: &FileSystem, name: &str) -> InodeId {
    fs.write_file(name.as_bytes(), b"", 0o644, OWNER).await.expect("a file").inode
}

/// Each client has the file open all the time.
#[test]
fn lines_that_clients_append_at_the_same_time_are_all_there_in_their_order() {
    ebb_sim::test(|| async {
        const CLIENTS: usize = 3;
        const LINES: usize = 150;
        let cluster = TestCluster::start(2).await;
        let first = cluster.fs("first").await;
        let inode = new(&first, "log").await;
        let mut writers = Vec::new();
        for c in 0..CLIENTS {
            let fs = cluster.fs(&format!("client {c}")).await;
            writers.push(tokio::spawn(async move {
                let file = open(&fs, inode).await;
                for n in 0..LINES {
                    append(&fs, &file, &format!("{c} {n} {}\n", "x".repeat(n * 7 % 90))).await;
                    if n % 10 == c {
                        tokio::time::sleep(Duration::from_millis(2)).await;
                    }
                }
                fs.release(file.handle).await.expect("a close");
            }));
        }
        for writer in writers {
            writer.await.expect("no panic");
        }
        let all = lines(&first, "log").await;
        for c in 0..CLIENTS {
            let own = all.iter().filter_map(|line| line.strip_prefix(&format!("{c} ")));
            let own: Vec<usize> =
                own.map(|l| l.split(' ').next().unwrap_or("").parse().expect("a number")).collect();
            assert!(own.iter().copied().eq(0..LINES), "client {c}: {own:?}");
        }
        assert_eq!(all.len(), CLIENTS * LINES);
    });
}

/// Another client changes the file's end: by an append, a write past the end, or a truncate.
#[test]
fn an_append_goes_to_the_end_after_another_client_moved_it() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (a, b) = (cluster.fs("a").await, cluster.fs("b").await);
        let inode = new(&a, "log").await;
        let mine = open(&a, inode).await;
        append(&a, &mine, "a1\n").await;
        let theirs = open(&b, inode).await;
        append(&b, &theirs, "b1\n").await;
        append(&a, &mine, "a2\n").await;
        b.release(theirs.handle).await.expect("a close");
        a.fsync(mine.handle).await.expect("an fsync");
        assert_eq!(lines(&b, "log").await, ["a1", "b1", "a2"]);
        let theirs = b.open(inode, WRITE).await.expect("an open");
        b.write(theirs.handle, 9, b"longer\n").await.expect("a write");
        b.release(theirs.handle).await.expect("a close");
        append(&a, &mine, "a3\n").await;
        a.fsync(mine.handle).await.expect("an fsync");
        assert_eq!(lines(&b, "log").await, ["a1", "b1", "a2", "longer", "a3"]);
        let truncate = OpenFlags { truncate: true, ..WRITE };
        let theirs = b.open(inode, truncate).await.expect("an open");
        b.release(theirs.handle).await.expect("a close");
        append(&a, &mine, "a4\n").await;
        a.release(mine.handle).await.expect("a close");
        assert_eq!(lines(&b, "log").await, ["a4"]);
    });
}

#[test]
fn lines_synced_between_an_open_and_its_first_append_stay() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (a, b) = (cluster.fs("a").await, cluster.fs("b").await);
        let inode = new(&a, "log").await;
        let theirs = b.open(inode, WRITE).await.expect("an open");
        b.write(theirs.handle, 0, b"b1\n").await.expect("a write");
        b.fsync(theirs.handle).await.expect("an fsync");
        let mine = open(&a, inode).await;
        b.write(theirs.handle, 3, b"b2\n").await.expect("a write");
        b.fsync(theirs.handle).await.expect("an fsync");
        append(&a, &mine, "a1\n").await;
        append(&a, &mine, "a2\n").await;
        a.fsync(mine.handle).await.expect("an fsync");
        assert_eq!(lines(&b, "log").await, ["b1", "b2", "a1", "a2"]);
    });
}

/// A client that appends alone claims the end with its open, and then rarely.
#[test]
fn a_sole_appender_does_not_ask_for_each_write() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.fs("alone").await;
        let inode = new(&fs, "log").await;
        let file = open(&fs, inode).await;
        for n in 0..100 {
            let appended = fs.try_append(file.handle, b"a line\n").expect("no error");
            assert_eq!(appended.expect("at once").offset, n * 7);
        }
        fs.release(file.handle).await.expect("a close");
        assert_eq!(lines(&fs, "log").await.len(), 100);
    });
}

#[test]
fn an_append_goes_behind_the_uncommitted_line_of_an_ended_session() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (a, b) = (cluster.fs("a").await, cluster.fs("b").await);
        let inode = new(&a, "log").await;
        let mine = open(&a, inode).await;
        append(&a, &mine, "a long line\n").await;
        a.sync_data(mine.handle).await.expect("the node has it");
        let slow = Link { latency: Duration::from_millis(100), ..Link::default() };
        Machine::find("node-1").expect("a node").set_link(slow);
        let (theirs, ()) =
            tokio::join!(open(&b, inode), cluster.end_session(a.cluster().session_id()));
        append(&b, &theirs, "b\n").await;
        b.release(theirs.handle).await.expect("a close");
        assert_eq!(lines(&b, "log").await, ["a long line", "b"]);
    });
}
