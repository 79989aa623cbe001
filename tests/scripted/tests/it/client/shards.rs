//! Delegated names and files that are open under a lease, while renames take them from one metadata
//! shard to another (docs/change/PROTOCOL.md, R95 and R143).

use super::cluster::{TestCluster, let_time_pass, until};
use super::library::connect;
use super::queued::{close, filling, make, names};
use ebb_client::{FileOwner, FileSystem, InodeId, OpenFlags};
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebbtide::{ErrorKind, WriteOptions};

const ROOT: InodeId = InodeId::ROOT;
const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };
pub(crate) const SHARDS: u8 = 3;

/// A name of the root that belongs to a shard.
pub(crate) fn name_in(shard: u8, stem: &str) -> String {
    let mut all = (0..).map(|n| format!("{stem}{n}"));
    all.find(|name| shard_of_root_dir_entry(name.as_bytes(), SHARDS) == shard % SHARDS)
        .expect("one")
}

async fn rename(fs: &FileSystem, from: &str, to: &str) {
    fs.rename(ROOT, from.as_bytes(), ROOT, to.as_bytes(), 0).await.expect("a rename");
}

#[test]
fn a_directory_takes_its_queued_files_to_another_shard() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_with_shards(SHARDS).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        for shard in 0..SHARDS {
            let (from, to) = (name_in(shard, "from"), name_in(shard + 1, "to"));
            let (dir, name, file) = filling(&fs, &from).await;
            fs.write(file.handle, 0, b"content").await.expect("buffered");
            rename(if shard == 0 { &fs } else { &other }, &from, &to).await;
            assert!(names(&other, dir).await.contains(&name));
            close(&fs, &file).await;
            let path = format!("{to}/{name}");
            assert_eq!(other.read_file(path.as_bytes()).await.expect("read"), "content");
            close(&fs, &make(&fs, dir, "later").await).await;
        }
    });
}

#[test]
fn the_maker_of_a_directory_sees_names_that_it_got_in_another_shard() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_with_shards(SHARDS).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        for shard in 0..2 * SHARDS {
            let from = name_in(shard, "from");
            let dir = fs.mkdir(ROOT, from.as_bytes(), 0o755, OWNER).await.expect("a mkdir").inode;
            rename(&other, &from, &name_in(shard + 1, &format!("to{shard}-"))).await;
            other.symlink(dir, b"new", b"target", OWNER).await.expect("a name");
            fs.lookup(dir, b"new").await.expect("the other client's name");
        }
    });
}

#[test]
fn a_file_open_under_a_lease_stays_when_it_is_unlinked_in_another_shard() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_with_shards(SHARDS).await;
        let (fs, other) = (cluster.leased_fs("reader").await, cluster.fs("other").await);
        for shard in 0..SHARDS {
            let [first, second, third] = [0, 1, 2].map(|n| name_in(shard + n, "f"));
            let file = make(&other, ROOT, &first).await;
            other.write(file.handle, 0, b"content").await.expect("buffered");
            close(&other, &file).await;
            let open = fs.open(file.attr.inode, OpenFlags::default()).await.expect("an open");
            rename(&other, &first, &second).await;
            rename(&other, &second, &third).await;
            other.unlink(ROOT, third.as_bytes()).await.expect("an unlink");
            // The writer's handle ends in the background. A second file goes the same way, but
            // later.
            let later = make(&other, ROOT, &second).await;
            close(&other, &later).await;
            rename(&other, &second, &third).await;
            other.unlink(ROOT, third.as_bytes()).await.expect("an unlink");
            until("a closed file goes", || async { other.getattr(later.attr.inode).await.err() })
                .await;
            assert_eq!(other.getattr(file.attr.inode).await.expect("the open file stays").nlink, 0);
            assert_eq!(fs.read(open.handle, 0, 99).await.expect("a read"), "content");
            fs.release(open.handle).await.expect("a close");
            until("it goes", || async { other.getattr(file.attr.inode).await.err() }).await;
        }
    });
}

#[test]
fn a_put_follows_its_directory_to_another_shard() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_with_shards(SHARDS).await;
        let (a, b) = (connect(&cluster, "a").await, connect(&cluster, "b").await);
        for shard in 0..SHARDS {
            let (from, to) = (name_in(shard, "from"), name_in(shard + 1, "to"));
            let mut writer = a.writer(&format!("{from}/f")).await.expect("begun");
            writer.write(&vec![7; 5 << 20]).await.expect("written");
            b.rename(&from, &to).await.expect("renamed");
            writer.finish().await.expect("named");
            assert!(b.get(&format!("{to}/f")).await.expect("got") == vec![7; 5 << 20]);
            for path in [format!("{to}/g"), name_in(shard, "top")] {
                let first = b.put(&path, "first").await.expect("put");
                let same =
                    WriteOptions { if_version: Some(first.version), ..WriteOptions::default() };
                a.put_with(&path, "second", same).await.expect("replaced");
                let refused = b.put_with(&path, "third", same).await.expect_err("refused");
                assert_eq!(refused.kind(), ErrorKind::Changed);
                assert_eq!(b.get(&path).await.expect("got"), "second");
            }
        }
    });
}

#[test]
fn a_tree_goes_to_another_shard_while_it_is_filled() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_with_shards(SHARDS).await;
        let (fs, other) = (cluster.queueing_fs("maker").await, cluster.fs("other").await);
        let (from, to) = (name_in(1, "from"), name_in(2, "to"));
        let (top, _, file) = filling(&fs, &from).await;
        close(&fs, &file).await;
        let renaming = tokio::spawn(async move { rename(&other, &from, &to).await });
        for n in (0..).take_while(|_| !renaming.is_finished()) {
            let dir =
                fs.mkdir(top, format!("d{n}").as_bytes(), 0o755, OWNER).await.expect("a mkdir");
            close(&fs, &make(&fs, dir.inode, "f").await).await;
            let_time_pass().await;
        }
        renaming.await.expect("renamed");
    });
}
