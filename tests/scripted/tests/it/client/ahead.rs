//! Files that are fetched ahead (docs/change/PROTOCOL.md, R169 and R170): few round trips, no old
//! byte, and nothing of another user.

use super::cluster::{TestCluster, new_file, until};
use super::queued::{at_once, delegate};
use super::team::Team;
use ebb_client::{
    Attr, ClientConfig, FileKind, FileOwner, FileReplaceCondition, FileSystem, InodeId, OpenFlags,
    SetAttr, SetXattrCondition,
};
use ebb_dataplane_protocol::seeds::seeds;
use ebb_metaplane_protocol::query::{OpenPrefetchRequest, OpenWithLeaseReply, PREFETCH_FILES_MAX};
use ebb_metaplane_protocol::{AdminCall, Query, QueryReply};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };

/// Files by path.
type Tree = BTreeMap<String, Vec<u8>>;

async fn mkdir(fs: &FileSystem, path: &str) -> InodeId {
    let (dir, name) = fs.resolve_parent(path.as_bytes()).await.expect("there");
    fs.mkdir(dir.inode, &name, 0o755, OWNER).await.expect("made").inode
}

async fn write(fs: &FileSystem, tree: &mut Tree, path: String, bytes: Vec<u8>) {
    fs.write_file(path.as_bytes(), &bytes, 0o644, OWNER).await.expect("written");
    tree.insert(path, bytes);
}

/// Makes directories with seven files each, two levels deep.
async fn make(fs: &FileSystem, top: &str, dirs: usize) -> Tree {
    let mut tree = Tree::new();
    mkdir(fs, top).await;
    for n in 0..dirs {
        let dir = format!("{top}/{}{}", n / 3, ["", "/3a", "/3b"][n % 3]);
        mkdir(fs, &dir).await;
        for path in (0..7).map(|file| format!("{dir}/{file}")) {
            let bytes = path.repeat(50).into_bytes();
            write(fs, &mut tree, path, bytes).await;
        }
    }
    tree
}

/// Reads a tree as grep does. Stops after `most` files.
async fn read(fs: &FileSystem, top: &str, most: usize) -> Tree {
    let mut next = vec![(top.to_owned(), fs.resolve(top.as_bytes()).await.expect("there"))];
    let mut tree = Tree::new();
    while let Some((path, attr)) = next.pop().filter(|_| tree.len() < most) {
        if attr.kind == FileKind::File {
            tree.insert(path, fs.read_file_by_inode(&attr).await.expect("read").to_vec());
            continue;
        }
        for entry in fs.list(attr.inode).await.expect("listed").into_iter().rev() {
            next.push((format!("{path}/{}", String::from_utf8_lossy(&entry.name)), entry.attr));
        }
    }
    tree
}

async fn flush(fs: &FileSystem) {
    let call = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
    fs.cluster().send_admin_call(call, Duration::from_secs(120)).await.expect("a flush");
}

#[test]
fn a_first_walk_takes_at_most_three_round_trips_for_ten_files() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let writer = cluster.fs("writer").await;
        let tree = make(&writer, "top", 90).await;
        for is_flushed in [false, true] {
            if is_flushed {
                flush(&writer).await;
            }
            let fs = cluster.leased_fs("reader").await;
            let before = fs.stats();
            assert!(read(&fs, "top", usize::MAX).await == tree);
            let sent = fs.stats().delta_since(&before);
            let trips =
                sent.leader_queries.count + sent.leader_changes.count + sent.node_reads.count;
            println!("{trips} round trips for {} files", tree.len());
            assert!(trips * 10 <= tree.len() as u64 * 3, "flushed: {is_flushed}, {sent:?}");
        }
    });
}

#[test]
fn a_fast_walk_waits_only_for_its_first_prefetches() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let writer = cluster.queueing_fs("writer").await;
        let dir = writer.getattr(mkdir(&writer, "d").await).await.expect("there");
        for n in 0..900 {
            put(&writer, &dir, &format!("{n:03}")).await;
        }
        let (fs, mut waits) = (cluster.leased_fs("reader").await, 0);
        for entry in fs.list(dir.inode).await.expect("listed") {
            let (file, is_at_once) = at_once(fs.open(entry.attr.inode, OpenFlags::default())).await;
            let file = file.expect("opened").handle;
            assert!(fs.read(file, 0, 100).await.expect("read") == entry.name);
            fs.release(file).await.expect("closed");
            waits += usize::from(!is_at_once);
            // The program works on the file.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(waits <= 9, "{waits} opens have waited; 64 files for each would give 18");
    });
}

/// Puts a file whose content is its name.
async fn put(fs: &FileSystem, dir: &Attr, name: &str) {
    let new = new_file(OWNER, FileReplaceCondition::Any);
    fs.put_small_file(dir, name.as_bytes(), name.to_owned().into(), new, false).await.expect("put");
}

/// A client that has filled a directory, and keeps its delegation by writing below it, as pip does
/// while it compiles.
struct Installer {
    fs: FileSystem,
    sources: Attr,
    outputs: Attr,
    output_count: usize,
}

impl Installer {
    /// Returns when the files are older than the holder may use them without the leader (R163).
    async fn start(cluster: &TestCluster, files: usize) -> Self {
        let fs = cluster.queueing_fs("installer").await;
        let sources = fs.getattr(mkdir(&fs, "d").await).await.expect("there");
        delegate(&fs, &sources).await;
        for n in 0..files {
            put(&fs, &sources, &format!("{n:03}")).await;
        }
        let outputs = fs.mkdir(sources.inode, b"out", 0o755, OWNER).await.expect("made");
        let mut installer = Self { fs, sources, outputs, output_count: 0 };
        for _ in 0..150 {
            installer.write_output().await;
        }
        installer
    }

    async fn write_output(&mut self) {
        self.output_count += 1;
        put(&self.fs, &self.outputs, &self.output_count.to_string()).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    /// Reads a source by its name. `None`: it doesn't exist.
    async fn compile(&mut self, n: usize) -> Option<Vec<u8>> {
        let found = self.fs.lookup(self.sources.inode, format!("{n:03}").as_bytes()).await.ok();
        self.write_output().await;
        Some(self.fs.read_file_by_inode(&found?).await.ok()?.to_vec())
    }
}

#[test]
fn a_holder_reads_its_older_files_in_order_with_one_request_for_five() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let mut installer = Installer::start(&cluster, 300).await;
        let before = installer.fs.stats().leader_queries.count;
        for n in (0..300).step_by(2) {
            assert_eq!(installer.compile(n).await, Some(format!("{n:03}").into_bytes()));
        }
        let queries = installer.fs.stats().leader_queries.count - before;
        assert!(installer.fs.is_delegated(installer.sources.inode));
        assert!(queries <= 30, "{queries} requests for 150 files");
    });
}

#[test]
fn a_holder_that_reads_ahead_sees_the_changes_of_another_tool_within_five_seconds() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let mut installer = Installer::start(&cluster, 20).await;
        while cluster.s3().keys().iter().filter(|key| key.starts_with("d/0")).count() < 20 {
            installer.write_output().await;
        }
        for n in (0..20).cycle().take(100) {
            assert!(installer.compile(n).await.is_some());
        }
        assert!(installer.fs.is_delegated(installer.sources.inode));
        cluster.s3().put("d/010", "other".into());
        cluster.s3().delete("d/011");
        let limit = tokio::time::Instant::now() + Duration::from_secs(5);
        for n in (0..20).cycle().take_while(|_| tokio::time::Instant::now() < limit) {
            installer.compile(n).await;
        }
        assert_eq!(installer.compile(10).await, Some(b"other".to_vec()));
        assert!(installer.fs.lookup(installer.sources.inode, b"011").await.is_err());
    });
}

/// A client reads a part of a tree, and so fetches more. Then it, or another one, changes the tree.
#[test]
fn a_walk_shows_each_change_that_has_returned() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let clients = [cluster.leased_fs("reader").await, cluster.leased_fs("other").await];
        for seed in seeds(1) {
            let (mut rng, top) = (StdRng::seed_from_u64(seed), format!("top-{seed}"));
            let mut tree = make(&clients[1], &top, 6).await;
            for round in 0..120 {
                read(&clients[0], &top, rng.random_range(3..12)).await;
                let fs = &clients[rng.random_range(0..2)];
                let [path, other] = [(); 2].map(|()| {
                    tree.keys().nth(rng.random_range(0..tree.len())).expect("a file").clone()
                });
                let (dir, name) = fs.resolve_parent(path.as_bytes()).await.expect("there");
                let inode = fs.lookup(dir.inode, &name).await.expect("there").inode;
                let new = format!("round {round}").into_bytes();
                match rng.random_range(0..6) {
                    0 => write(fs, &mut tree, path, new).await,
                    1 => write(fs, &mut tree, format!("{path}-{round}"), new).await,
                    2 => {
                        let flags = OpenFlags { write: true, ..OpenFlags::default() };
                        let file = fs.open(inode, flags).await.expect("opened").handle;
                        fs.write(file, 0, &[round]).await.expect("written");
                        // An own write shows before its commit.
                        assert_eq!(fs.read_file(path.as_bytes()).await.expect("read")[0], round);
                        fs.release(file).await.expect("closed");
                        tree.entry(path).or_default()[0] = round;
                    }
                    3 => {
                        let set = SetAttr { size: Some(5), ..SetAttr::default() };
                        fs.setattr(inode, set).await.expect("a truncate");
                        tree.entry(path).or_default().truncate(5);
                    }
                    4 => {
                        let (to, new_name) =
                            fs.resolve_parent(other.as_bytes()).await.expect("there");
                        fs.rename(dir.inode, &name, to.inode, &new_name, 0).await.expect("renamed");
                        let bytes = tree.remove(&path).expect("there");
                        tree.insert(other, bytes);
                    }
                    _ => {
                        fs.unlink(dir.inode, &name).await.expect("removed");
                        tree.remove(&path);
                    }
                }
                let found = read(&clients[0], &top, usize::MAX).await;
                assert!(found == tree, "EBB_SEED={seed}, round {round}");
            }
        }
    });
}

/// A file that stays open shows another client's commit, though its bytes were in memory.
#[test]
fn an_open_file_shows_later_commits() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.leased_fs("reader").await, cluster.fs("writer").await);
        let inode = other.write_file(b"f", b"old", 0o644, OWNER).await.expect("written").inode;
        let file = fs.open_path(b"f").await.expect("opened").handle;
        assert_eq!(fs.read(file, 0, 9).await.expect("read"), &b"old"[..]);
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let theirs = other.open(inode, flags).await.expect("opened").handle;
        other.write(theirs, 1, b"dd").await.expect("written");
        other.release(theirs).await.expect("closed");
        assert_eq!(fs.read(file, 0, 9).await.expect("read"), &b"odd"[..]);
    });
}

/// The writer dies before its commit, so the file's size and times stay as they were.
#[test]
fn an_open_file_shows_the_writes_of_a_client_that_died() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.leased_fs("reader").await;
        let config = ClientConfig {
            write_back_delay: Duration::from_secs(3_600),
            ..ClientConfig::default()
        };
        let other = FileSystem::new(&cluster.connect_with("writer", config).await);
        let inode = other.write_file(b"f", b"old", 0o644, OWNER).await.expect("written").inode;
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let theirs = other.open(inode, flags).await.expect("opened").handle;
        let file = fs.open_path(b"f").await.expect("opened").handle;
        assert_eq!(fs.read(file, 0, 9).await.expect("read"), &b"old"[..]);
        other.write(theirs, 1, b"dd").await.expect("written");
        other.sync_data(theirs).await.expect("durable");
        other.cluster().close().await.expect("ended");
        let is_new =
            || async { (fs.read(file, 0, 9).await.expect("read") == b"odd"[..]).then_some(()) };
        until("the reader has the write", is_new).await;
    });
}

async fn fetch(fs: &FileSystem, file: InodeId, next: &[InodeId]) -> Box<OpenWithLeaseReply> {
    until("the session has a lease", || async {
        let ahead = OpenPrefetchRequest { candidate_inodes: next.to_vec(), files_max: u32::MAX };
        match fs.cluster().query(Query::Fetch(file, ahead)).await.expect("a reply") {
            QueryReply::Fetched(fetched) => fetched,
            other => panic!("{other:?}"),
        }
    })
    .await
}

#[test]
fn a_token_gets_nothing_ahead_that_it_may_not_read() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let (bob, own) = (team.fs("bob").await, team.inode("users/bob/f").await);
        let shared = team.inode("shared/f").await;
        // A session's first open brings nothing ahead: the log must first say that the session may
        // have open leases.
        fetch(&bob, own, &[]).await;
        assert_eq!(fetch(&bob, own, &[shared]).await.prefetched_files.len(), 1);
        for path in ["users/ada/f", "users/ada", "users", "/"] {
            let fetched = fetch(&bob, own, &[team.inode(path).await]).await;
            assert!(
                fetched.prefetched_files.is_empty() && fetched.prefetched_dirs.is_empty(),
                "{path}"
            );
        }
    });
}

#[test]
fn a_fetch_is_bounded_and_leaves_out_files_that_each_open_must_compare() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.leased_fs("reader").await;
        let writer = cluster.fs("writer").await;
        make(&writer, "top", 12).await;
        flush(&writer).await;
        let top = writer.resolve(b"top").await.expect("there").inode;
        let file = writer.resolve(b"top/0/0").await.expect("there").inode;
        until("a full reply", || async {
            read(&writer, "top", usize::MAX).await;
            let files = fetch(&fs, file, &[top; 1_000]).await.prefetched_files.len() as u32;
            assert!(files <= PREFETCH_FILES_MAX);
            (files == PREFETCH_FILES_MAX).then_some(())
        })
        .await;
        writer
            .set_xattr(top, b"user.ebb.outside", b"open", SetXattrCondition::Any)
            .await
            .expect("set");
        let alone = fs.cluster().query(Query::Fetch(file, OpenPrefetchRequest::default())).await;
        assert!(matches!(alone, Ok(QueryReply::Fetched(None))), "{alone:?}");
        write(&writer, &mut Tree::new(), "elsewhere".into(), vec![1]).await;
        flush(&writer).await;
        let elsewhere = writer.resolve(b"elsewhere").await.expect("there").inode;
        assert!(fetch(&fs, elsewhere, &[file, top]).await.prefetched_files.is_empty());
    });
}
