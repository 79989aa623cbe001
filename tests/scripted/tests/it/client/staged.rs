//! Queued files whose bytes go to the data nodes, and queued renames (PROTOCOL R251 to R255).

use super::cluster::{TestCluster, queueing, until};
use super::inline_data::{bytes, check, flush, put};
use super::library::cancelled_after;
use super::lost_node::{abandon, group, node_of};
use super::queued::{OWNER, at_once, close, delegate, make, names};
use super::relay::Relay;
use super::shards::{SHARDS, name_in};
use super::team::Team;
use ebb_client::{
    Attr, Cluster, FileSystem, InodeId, JobHints, LockMode, OpenFlags, OpenResult,
    RangeLockRequest, SetAttr,
};
use ebb_dataplane_protocol::{CoreId, CoreRef};
use ebb_metaplane_protocol::xattr::SetXattrCondition;
use ebb_sim::cluster::ClusterPlan;
use futures::FutureExt;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SIZE: usize = 50_000;
const FILES: usize = 9;

/// Makes a delegated directory. The client has a cluster map afterwards.
pub(super) async fn held_dir(fs: &FileSystem, name: &str) -> Attr {
    let dir = fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, OWNER).await.expect("made");
    put(fs, &dir, 0, SIZE).await;
    fs.unlink(dir.inode, b"0").await.expect("removed");
    delegate(fs, &dir).await;
    dir
}

/// Creates the file `0`, and waits until the log has it.
async fn open_manifest(fs: &FileSystem, dir: &Attr) -> OpenResult {
    let manifest = make(fs, dir.inode, "0").await;
    fs.sync_queued_changes().await.expect("synced");
    manifest
}

/// Queues the other files as an installer does, and then the manifest's close.
async fn queue_files(fs: &FileSystem, dir: &Attr, manifest: &OpenResult) {
    let program = async {
        for n in 1..FILES {
            let (file, name) = (make(fs, dir.inode, "tmp").await, n.to_string());
            fs.write(file.handle, 0, &bytes(n, SIZE)).await.expect("buffered");
            fs.flush(file.handle).await.expect("closed");
            fs.rename(dir.inode, b"tmp", dir.inode, name.as_bytes(), 0).await.expect("renamed");
            fs.release(file.handle).await.expect("released");
        }
        fs.write(manifest.handle, 0, &bytes(0, SIZE)).await.expect("buffered");
        close(fs, manifest).await;
    };
    assert!(at_once(program).await.1, "the calls join the queue");
}

async fn check_files(cluster: &TestCluster, fs: &FileSystem, dir: &str) {
    fs.sync_queued_changes().await.expect("no change is lost");
    let reader = cluster.fs("reader").await;
    check(&reader, dir, FILES, SIZE).await;
    let inode = reader.resolve(dir.as_bytes()).await.expect("there").inode;
    assert_eq!(names(&reader, inode).await.len(), FILES);
    flush(&reader).await;
    check(fs, dir, FILES, SIZE).await;
}

#[test]
fn ten_puts_of_50_kb_take_at_most_one_request_to_the_leader() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, files) = (cluster.leased_fs("writer").await, 300);
        let dir = held_dir(&fs, "d").await;
        let before = fs.stats();
        for n in 0..files {
            put(&fs, &dir, n, SIZE).await;
        }
        fs.sync_all().await.expect("synced");
        let sent = fs.stats().delta_since(&before);
        assert!(sent.leader_queries.count + sent.leader_changes.count <= 30, "{sent:?}");
        assert_eq!(sent.node_writes.count, files as u64);
        check(&cluster.leased_fs("reader").await, "d", files, SIZE).await;
    });
}

#[test]
fn staged_files_arrive_whichever_message_is_lost() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        for n in 1..=6 {
            let ((relay, fs), name) = (Relay::client(&cluster, queueing()).await, format!("d{n}"));
            let dir = held_dir(&fs, &name).await;
            queue_files(&fs, &dir, &open_manifest(&fs, &dir).await).await;
            relay.lose_message(n);
            check_files(&cluster, &fs, &name).await;
        }
    });
}

#[test]
fn staged_bytes_end_with_their_session_and_are_written_again() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let (dir, session) = (held_dir(&fs, "d").await, fs.cluster().session_id());
        let manifest = open_manifest(&fs, &dir).await;
        cluster.rules.lose_next_write_of(session);
        queue_files(&fs, &dir, &manifest).await;
        cluster.rules.lost(session).await;
        cluster.end_session(session).await;
        assert_eq!(other.read_file(b"d/0").await.expect("read").len(), 0);
        cluster.rules.release(session);
        check_files(&cluster, &fs, "d").await;
    });
}

#[test]
fn a_group_moves_although_it_has_staged_bytes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_behind_proxies(2).await;
        let (fs, map) = (cluster.queueing_fs("writer").await, cluster.status().await.map);
        let (dir, session) = (held_dir(&fs, "d").await, fs.cluster().session_id());
        let file = open_manifest(&fs, &dir).await;
        cluster.rules.lose_next_write_of(session);
        fs.write(file.handle, 0, &bytes(0, SIZE)).await.expect("buffered");
        assert!(at_once(close(&fs, &file)).await.1);
        cluster.rules.lost(session).await;
        let inode = file.attr.inode;
        let node = map.nodes.iter().find(|node| node.id != node_of(&map, inode)).expect("two").id;
        cluster.move_group(group(inode, &map), Some(CoreRef { node, core: CoreId(0) })).await;
        cluster.rules.release(session);
        fs.sync_queued_changes().await.expect("no change is lost");
        assert!(fs.read_file_by_inode(&fs.getattr(inode).await.expect("it stays")).await.is_ok());
        check(&cluster.fs("reader").await, "d", 1, SIZE).await;
    });
}

/// The queue also removes a file of the lost node, and renames over another.
async fn lose_a_node_under_a_queue(does_session_end: bool) {
    let mut cluster = TestCluster::start(2).await;
    let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
    let beside = other.mkdir(InodeId::ROOT, b"beside", 0o755, OWNER).await.expect("made");
    put(&other, &beside, 0, 10).await;
    let (dir, map) = (held_dir(&fs, "d").await, cluster.status().await.map);
    let manifest = open_manifest(&fs, &dir).await;
    let lost = node_of(&map, manifest.attr.inode);
    for n in [1, 99] {
        while node_of(&map, put(&fs, &dir, n, SIZE + 1).await.inode) != lost {
            fs.unlink(dir.inode, n.to_string().as_bytes()).await.expect("removed");
        }
    }
    fs.sync_queued_changes().await.expect("synced");
    let _node = cluster.lose_node(lost).await;
    queue_files(&fs, &dir, &manifest).await;
    assert!(at_once(fs.unlink(dir.inode, b"99")).await.1);
    sleep(Duration::from_secs(2)).await;

    let soon = Duration::from_secs(2);
    timeout(soon, check(&fs, "beside", 1, 10)).await.expect("other reads pass the queue");
    assert!(timeout(soon, fs.read_file(b"d/0")).await.is_err(), "it would find an empty file");
    assert!(timeout(soon, other.list(dir.inode)).await.is_err(), "the recall must wait");
    if does_session_end {
        cluster.end_session(fs.cluster().session_id()).await;
    }

    let left = map.nodes.iter().find(|node| node.id != lost).expect("two").id;
    cluster.replace_node(lost, left).await;
    until("the node is given up", || async { abandon(&cluster, lost, true).await.ok() }).await;
    for (pg, _) in map.pgs_of_node(lost) {
        cluster.move_group(pg, Some(CoreRef { node: left, core: CoreId(0) })).await;
    }
    check_files(&cluster, &fs, "d").await;
}

#[test]
fn a_queue_waits_for_a_lost_node_and_loses_nothing_when_that_is_given_up() {
    ebb_sim::test(|| lose_a_node_under_a_queue(false));
}

#[test]
fn a_late_queue_loses_nothing_when_its_node_is_given_up() {
    ebb_sim::test(|| lose_a_node_under_a_queue(true));
}

/// Connects as Ada, with a queue.
async fn queueing_user(team: &Team) -> FileSystem {
    let (addresses, token) = (vec![team.cluster.address.clone()], team.token("ada").await);
    let session = Cluster::connect(addresses, token, "ada", queueing()).await;
    FileSystem::new(&session.expect("a session"))
}

/// Returns Ada's client and its delegated directory `shared/d`.
async fn users_held_dir(team: &Team) -> (FileSystem, Attr) {
    let (fs, volume) = (queueing_user(team).await, team.inode("shared").await);
    let dir = fs.mkdir(volume, b"d", 0o755, OWNER).await.expect("made");
    put(&fs, &dir, 0, SIZE).await;
    fs.unlink(dir.inode, b"0").await.expect("removed");
    delegate(&fs, &dir).await;
    (fs, dir)
}

/// The queue has two batches, and a file that has its name already.
#[test]
fn a_silent_node_holds_up_a_queue_only_briefly_and_ends_no_session() {
    ebb_sim::test(|| async {
        let mut team = Team::of(TestCluster::start(2).await).await;
        let ((fs, dir), map) = (users_held_dir(&team).await, team.cluster.status().await.map);
        let (manifest, session) = (open_manifest(&fs, &dir).await, fs.cluster().session_id());
        let _node = team.cluster.lose_node(node_of(&map, manifest.attr.inode)).await;
        let (files, size) = (14, 1_000_000);
        let program = async {
            for n in 1..files {
                put(&fs, &dir, n, size).await;
            }
            fs.write(manifest.handle, 0, &bytes(0, size)).await.expect("buffered");
            close(&fs, &manifest).await;
            let chmod = SetAttr { mode: Some(0o400), ..SetAttr::default() };
            fs.setattr(manifest.attr.inode, chmod).await.expect("changed");
            fs.mkdir(dir.inode, b"done", 0o755, OWNER).await.expect("made");
        };
        assert!(at_once(program).await.1, "the calls join the queue");

        let other = team.cluster.fs("other").await;
        let listed = timeout(Duration::from_secs(15), names(&other, dir.inode)).await;
        assert_eq!(listed.expect("the recall doesn't wait for the node").len(), files + 1);
        fs.sync_queued_changes().await.expect("no change is lost");
        assert_eq!(other.resolve(b"shared/d/0").await.expect("there").mode, 0o400);
        check(&other, "shared/d", files, size).await;
        check(&fs, "shared/d", files, size).await;
        sleep(Duration::from_secs(40)).await;
        fs.mkdir(dir.inode, b"later", 0o755, OWNER).await.expect("made");
        assert_eq!(fs.cluster().session_id(), session);
    });
}

/// A node with a device stands for the job's only memory node.
#[test]
fn a_replacement_leaves_the_memory_pool_if_a_silent_node_has_all_of_it() {
    ebb_sim::test(|| async {
        let mut cluster = TestCluster::start(2).await;
        let fs = cluster.queueing_fs("writer").await;
        let hints = JobHints { latency_sensitive: true, ..JobHints::default() };
        let job = fs.cluster().begin_job("j", hints, Duration::ZERO).await.expect("begun");
        let map = cluster.status().await.map;
        let node = map.nodes[0].id;
        for (pg, _) in map.pgs_in_use().filter(|(pg, _)| map.is_pg_for_memory_nodes(*pg)) {
            cluster.move_group(pg, Some(CoreRef { node, core: CoreId(0) })).await;
        }
        let dir = fs.getattr(job.dir).await.expect("there");
        put(&fs, &dir, 0, SIZE).await;
        fs.unlink(dir.inode, b"0").await.expect("removed");
        delegate(&fs, &dir).await;
        let _node = cluster.lose_node(node).await;
        assert!(at_once(put(&fs, &dir, 0, SIZE)).await.1, "the file joins the queue");
        let synced = timeout(Duration::from_secs(15), fs.sync_queued_changes()).await;
        synced.expect("the queue doesn't wait for the node").expect("no change is lost");
        assert_eq!(fs.cluster().replacing_batches(), 1);
        check(&fs, &job.dir_path(), 1, SIZE).await;
    });
}

/// As after `exec 3>log; command >&3`, each close of a copy of the descriptor queues the file.
#[test]
fn a_file_that_is_still_open_waits_for_its_silent_node_and_loses_no_later_write() {
    ebb_sim::test(|| async {
        let mut team = Team::of(TestCluster::start(2).await).await;
        let ((fs, dir), map) = (users_held_dir(&team).await, team.cluster.status().await.map);
        let (log, data) = (open_manifest(&fs, &dir).await, bytes(0, 2 * SIZE));
        let mut node = team.cluster.lose_node(node_of(&map, log.attr.inode)).await;
        fs.write(log.handle, 0, &data[..SIZE]).await.expect("buffered");
        assert!(at_once(fs.flush(log.handle)).await.1, "the close joins the queue");
        sleep(Duration::from_secs(25)).await;
        drop(node.start());
        fs.write(log.handle, SIZE as u64, &data[SIZE..]).await.expect("written");
        close(&fs, &log).await;
        fs.sync_queued_changes().await.expect("no change is lost");
        check(&team.cluster.fs("other").await, "shared/d", 1, 2 * SIZE).await;
    });
}

#[test]
fn a_queue_that_waits_for_the_only_node_keeps_its_session_and_its_inodes() {
    ebb_sim::test(|| async {
        let mut team = Team::start(1).await;
        let ((fs, dir), map) = (users_held_dir(&team).await, team.cluster.status().await.map);
        let (manifest, session) = (open_manifest(&fs, &dir).await, fs.cluster().session_id());
        let mut node = team.cluster.lose_node(map.nodes[0].id).await;
        queue_files(&fs, &dir, &manifest).await;
        let listed = timeout(Duration::from_secs(45), team.operator.list(dir.inode)).await;
        assert!(listed.is_err(), "the recall must wait");
        drop(node.start());
        check_files(&team.cluster, &fs, "shared/d").await;
        assert_eq!(team.inode("shared/d/0").await, manifest.attr.inode);
        assert_eq!(fs.cluster().session_id(), session);
    });
}

/// The leader would take the closed file for an open log, which has no order in the bucket (R282).
#[test]
fn a_release_passes_a_queue_that_waits_for_a_node() {
    ebb_sim::test(|| async {
        let mut team = Team::start(1).await;
        let ((fs, dir), map) = (users_held_dir(&team).await, team.cluster.status().await.map);
        let (operator, volume) = (team.operator.clone(), team.inode("shared").await);
        let shard = make(&operator, volume, "shard").await;
        close(&operator, &shard).await;
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let shard = fs.open(shard.attr.inode, flags).await.expect("opened");
        // An unlinked file ends with its last handle, which shows that the leader has the release.
        operator.unlink(volume, b"shard").await.expect("removed");
        let exists = async || operator.getattr_uncached(shard.attr.inode).await.is_ok();
        let manifest = open_manifest(&fs, &dir).await;
        let _node = team.cluster.lose_node(map.nodes[0].id).await;
        queue_files(&fs, &dir, &manifest).await;
        assert!(exists().await);
        fs.release(shard.handle).await.expect("released");
        sleep(Duration::from_secs(4)).await;
        assert!(!exists().await, "the release waits for the node");
    });
}

/// The put waits for the node by itself, so the queue stays free.
#[test]
fn no_shard_lets_a_client_queue_a_file_for_a_silent_node() {
    ebb_sim::test(|| async {
        let plan = ClusterPlan { shards: SHARDS, ..TestCluster::plan() };
        let mut cluster = TestCluster::start_with(plan).await;
        let mut clients = Vec::new();
        for shard in [0, 1] {
            let fs = cluster.queueing_fs("writer").await;
            clients.push((held_dir(&fs, &name_in(shard, "d")).await, fs));
        }
        let lost = cluster.status().await.map.nodes[0].id;
        let _node = cluster.lose_node(lost).await;
        sleep(Duration::from_secs(10)).await;
        for (dir, fs) in &clients {
            delegate(fs, dir).await;
            let queued = tokio::task::unconstrained(put(fs, dir, 0, SIZE)).now_or_never();
            assert!(queued.is_none(), "the file has joined the queue");
            delegate(fs, dir).await;
        }
    });
}

#[test]
fn a_cancelled_put_leaves_no_file_open() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.fs("writer").await;
        let (root, mut cancelled_while_open) = (fs.getattr(InodeId::ROOT).await.expect("it"), 0);
        for n in 0.. {
            let put = std::pin::pin!(put(&fs, &root, n, SIZE));
            if cancelled_after(n, put).await.is_some() {
                break;
            }
            cancelled_while_open += fs.open_files().len();
        }
        assert!(cancelled_while_open > 0, "no put was cancelled after its open");
        sleep(Duration::from_secs(5)).await;
        assert_eq!(fs.open_files().len(), 0);
    });
}

#[test]
fn a_release_after_a_rename_into_another_directory_lets_both_delegations_end() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let fs = cluster.queueing_fs("writer").await;
        let dir = held_dir(&fs, "d").await.inode;
        let program = async {
            let sub = fs.mkdir(dir, b"sub", 0o755, OWNER).await.expect("made").inode;
            let file = make(&fs, dir, "tmp").await;
            fs.flush(file.handle).await.expect("closed");
            fs.rename(dir, b"tmp", sub, b"0", 0).await.expect("renamed");
            // Through another descriptor.
            fs.write(file.handle, 0, &bytes(0, SIZE)).await.expect("buffered");
            close(&fs, &file).await;
        };
        assert!(at_once(program).await.1);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(fs.delegated_dir_count(), 0);
        check(&cluster.fs("reader").await, "d/sub", 1, SIZE).await;
    });
}

#[test]
fn a_read_passes_the_queue_and_misses_none_of_its_changes() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let beside = other.mkdir(InodeId::ROOT, b"beside", 0o755, OWNER).await.expect("made");
        put(&other, &beside, 0, 10).await;
        let dir = held_dir(&fs, "d").await.inode;
        fs.mkdir(dir, b"sub", 0o755, OWNER).await.expect("made");
        check(&fs, "beside", 1, 10).await;
        assert_eq!(fs.stats().queued_batches, 1, "the read has sent the queue");
        let listing = fs.list(InodeId::ROOT).await.expect("listed");
        let own = listing.iter().find(|entry| entry.name == b"d").expect("there");
        assert_eq!(own.attr.nlink, 3, "the listing lacks the mkdir");
    });
}

#[test]
fn a_lookup_passes_the_queue_without_the_changed_entries_behind_it() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        let (root, names) = (InodeId::ROOT, b'a'..b'm');
        for name in names.clone() {
            other.symlink(root, &[name], b"target", OWNER).await.expect("made");
        }
        let dir = held_dir(&fs, "z").await.inode;
        fs.mkdir(dir, b"sub", 0o755, OWNER).await.expect("made");
        for name in names {
            fs.lookup(root, &[name]).await.expect("there");
        }
        assert_eq!(fs.stats().queued_batches, 1, "a lookup has sent the queue");
        assert_eq!(fs.lookup(root, b"z").await.expect("there").nlink, 3);
    });
}

#[test]
fn a_new_file_that_is_opened_again_needs_no_request_and_outlives_its_name() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (fs, other) = (cluster.queueing_fs("writer").await, cluster.fs("other").await);
        for (name, size, reads_first) in [("a", 9, true), ("b", SIZE, true), ("c", SIZE, false)] {
            let dir = held_dir(&fs, name).await.inode;
            let program = async {
                let new = make(&fs, dir, "tmp").await;
                fs.write(new.handle, 0, &bytes(0, size)).await.expect("buffered");
                fs.flush(new.handle).await.expect("closed");
                let again = fs.open(new.attr.inode, OpenFlags::default()).await.expect("opened");
                let chmod = SetAttr { mode: Some(0o400), ..SetAttr::default() };
                fs.setattr(new.attr.inode, chmod).await.expect("changed");
                fs.release(new.handle).await.expect("released");
                fs.rename(dir, b"tmp", dir, b"0", 0).await.expect("renamed");
                again.handle
            };
            let (file, is_local) = at_once(program).await;
            let read = async || fs.read(file, 0, 1 << 20).await.expect("read") == bytes(0, size);
            assert!(is_local && (!reads_first || read().await));
            other.unlink(dir, b"0").await.expect("removed");
            sleep(Duration::from_secs(5)).await;
            assert!(read().await, "{name}");
        }
    });
}

/// Queues a staged file for a lost node, and then a chmod of two files with changes on that node.
async fn lose_a_node_under_queued_chmods(does_session_end: bool) {
    let mut cluster = TestCluster::start(2).await;
    let (fs, map) = (cluster.queueing_fs("writer").await, cluster.status().await.map);
    let (dir, lost) = (held_dir(&fs, "d").await, map.nodes[0].id);
    let put_on_lost_node = async |n: usize| loop {
        let inode = put(&fs, &dir, n, SIZE).await.inode;
        if node_of(&map, inode) == lost {
            break inode;
        }
        fs.unlink(dir.inode, n.to_string().as_bytes()).await.expect("removed");
    };
    let stored = put_on_lost_node(0).await;
    fs.set_xattr(stored, b"user.a", b"1", SetXattrCondition::Any).await.expect("set");
    flush(&fs).await;
    let stored_mtime = fs.getattr(stored).await.expect("there").mtime;
    let write = OpenFlags { write: true, ..OpenFlags::default() };
    let file = fs.open(stored, write).await.expect("opened");
    fs.write(file.handle, 0, b"lost").await.expect("buffered");
    close(&fs, &file).await;
    sleep(Duration::from_secs(1)).await;
    delegate(&fs, &dir).await;
    let never_stored = put_on_lost_node(1).await;
    fs.sync_queued_changes().await.expect("synced");
    let _node = cluster.lose_node(lost).await;
    put_on_lost_node(2).await;
    for inode in [stored, never_stored] {
        let chmod = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        assert!(at_once(fs.setattr(inode, chmod)).await.1, "the chmod joins the queue");
    }
    cluster.replace_node(lost, map.nodes[1].id).await;
    let report = until("a report", || async { abandon(&cluster, lost, false).await.ok() }).await;
    let listed = BTreeSet::from_iter(report.files.iter().map(|file| file.path.as_str()));
    if does_session_end {
        cluster.end_session(fs.cluster().session_id()).await;
    }
    abandon(&cluster, lost, true).await.expect("given up");
    for (pg, _) in map.pgs_of_node(lost) {
        cluster.move_group(pg, Some(CoreRef { node: map.nodes[1].id, core: CoreId(0) })).await;
    }
    fs.sync_queued_changes().await.expect("no change is lost");
    let reader = cluster.fs("reader").await;
    flush(&reader).await;
    for path in ["d/0", "d/1"] {
        assert_eq!(reader.resolve(path.as_bytes()).await.expect("there").mode, 0o600, "{path}");
    }
    let Attr { inode: stored, mtime, .. } = reader.resolve(b"d/0").await.expect("there");
    assert_eq!(mtime, stored_mtime, "the old bytes have the mtime of the lost write");
    assert_eq!(reader.xattr(stored, b"user.a").await.expect("it stays"), b"1");
    for n in [0, 2] {
        let read = reader.read_file(format!("d/{n}").as_bytes()).await.expect("read");
        assert!(read == bytes(n, SIZE), "d/{n}");
    }
    assert_eq!(listed, ["/d/0", "/d/1"].into(), "a staged file loses nothing");
}

#[test]
fn queued_chmods_arrive_when_the_node_of_their_files_is_given_up() {
    ebb_sim::test(|| lose_a_node_under_queued_chmods(false));
}

#[test]
fn late_chmods_arrive_when_the_node_of_their_files_is_given_up() {
    ebb_sim::test(|| lose_a_node_under_queued_chmods(true));
}

mod long {
    use super::*;

    /// Otherwise a user could stage a file only to keep a shared directory for herself.
    #[test]
    fn a_silent_node_excuses_a_holder_only_for_minutes_and_her_files_come_late() {
        ebb_sim::test(|| async {
            let mut team = Team::start(1).await;
            let ((fs, dir), map) = (users_held_dir(&team).await, team.cluster.status().await.map);
            let manifest = open_manifest(&fs, &dir).await;
            let mut node = team.cluster.lose_node(map.nodes[0].id).await;
            queue_files(&fs, &dir, &manifest).await;
            let is_listed = async { while team.operator.list(dir.inode).await.is_err() {} };
            timeout(Duration::from_secs(400), is_listed).await.expect("the recall ends");
            drop(node.start());
            check_files(&team.cluster, &fs, "shared/d").await;
        });
    }

    /// The leader keeps 4,096 replies of a token's session, counted from its oldest open request.
    #[test]
    fn a_change_that_waits_for_the_queue_holds_up_no_other_shard() {
        ebb_sim::test(|| async {
            let mut team = Team::start(SHARDS).await;
            let (stalled, beside) = (name_in(0, "stalled"), name_in(1, "beside"));
            for path in [&stalled, &beside] {
                team.create_volume(path, "ada").await;
            }
            let fs = queueing_user(&team).await;
            let beside = team.inode(&beside).await;
            let file = make(&fs, beside, "locked").await.handle;
            let dir = fs.resolve(stalled.as_bytes()).await.expect("there");
            put(&fs, &dir, 0, SIZE).await;
            delegate(&fs, &dir).await;
            let node = team.cluster.status().await.map.nodes[0].id;
            let _node = team.cluster.lose_node(node).await;
            assert!(at_once(put(&fs, &dir, 1, SIZE)).await.1, "the file joins the queue");

            let before = fs.stats();
            let locks = async {
                for mode in [LockMode::Exclusive, LockMode::Unlock].repeat(2_100) {
                    let lock =
                        RangeLockRequest { owner: 1, first_byte: 0, last_byte: 9, mode, pid: 1 };
                    fs.lock(file, lock, false).await.expect("granted");
                }
            };
            tokio::select! {
                biased;
                made = fs.mkdir(beside, b"d", 0o755, OWNER) => panic!("it ended first: {made:?}"),
                () = locks => {}
            }
            assert!(fs.stats().delta_since(&before).leader_changes.count > 4_096);
        });
    }
}
