//! A data node that never comes back (PROTOCOL R23, R24, R27; I1, I4, I5, I7). Another node serves
//! the data that is in S3. Data that only the lost node had waits until an operator gives it up.
//! A lost node is a stopped one.

use super::cluster::{TestCluster, until};
use super::inline_data::{bytes, put};
use ebb_client::{
    ClientConfig, ClientError, FileOwner, FileSystem, InodeId, OpenFlags, OpenResult,
};
use ebb_dataplane_protocol::{ChunkIndex, ClusterMap, CoreId, CoreRef, NodeId, PgId};
use ebb_metaplane_protocol::admin::NodeAbandonReport;
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError};
use ebb_sim::cluster::ClusterPlan;
use std::time::Duration;

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };
const WRITE: OpenFlags = OpenFlags { write: true, truncate: false, exclusive: false };
const LEN: usize = 50_000;
const LONG: Duration = Duration::from_secs(60);

pub(super) fn node_of(map: &ClusterMap, inode: InodeId) -> NodeId {
    let (_, entry) = map.pg_of(inode, ChunkIndex(0)).expect("formatted");
    entry.primary().expect("held").node
}

pub(super) fn group(inode: InodeId, map: &ClusterMap) -> PgId {
    PgId::of_chunk(inode, ChunkIndex(0), map.pg_count())
}

/// Creates files until one is on this node, and returns that one open.
async fn create_on(fs: &FileSystem, map: &ClusterMap, node: NodeId, name: &str) -> OpenResult {
    loop {
        let f = fs.create(InodeId::ROOT, name.as_bytes(), 0o644, OWNER, WRITE).await;
        let f = f.expect("a create");
        if node_of(map, f.attr.inode) == node {
            return f;
        }
        fs.release(f.handle).await.expect("a release");
        fs.unlink(InodeId::ROOT, name.as_bytes()).await.expect("an unlink");
    }
}

async fn flush(cluster: &TestCluster) {
    let admin = cluster.connect("flusher").await;
    let call = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
    match admin.send_admin_call(call, LONG).await.expect("a flush") {
        AdminReply::Flushed(r) => assert_eq!(r.dirty_inode_count, 0, "{r:?}"),
        other => panic!("{other:?}"),
    }
    admin.close().await.expect("the session ends");
}

pub(super) async fn abandon(
    cluster: &TestCluster,
    node: NodeId,
    yes: bool,
) -> Result<NodeAbandonReport, ClientError> {
    let admin = cluster.connect("operator").await;
    match admin.send_admin_call(AdminCall::Abandon { node, yes }, LONG).await? {
        AdminReply::Abandoned(report) => Ok(report),
        other => panic!("{other:?}"),
    }
}

/// Starts two nodes. Returns the one to be lost, and the other.
async fn two(cluster: &TestCluster) -> (ClusterMap, NodeId, NodeId) {
    let map = cluster.status().await.map;
    let (lost, other) = (map.nodes[0].id, map.nodes[1].id);
    (map, lost, other)
}

/// A file that is still open may have writes whose size the leader doesn't know.
#[test]
fn an_empty_closed_file_is_not_lost_with_its_node() {
    ebb_sim::test(|| async {
        let mut cluster = TestCluster::start(2).await;
        let ((map, lost, other), fs) = (two(&cluster).await, cluster.fs("client").await);
        let closed = create_on(&fs, &map, lost, "closed").await;
        fs.release(closed.handle).await.expect("a release");
        create_on(&fs, &map, lost, "open").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let _node = cluster.lose_node(lost).await;
        cluster.replace_node(lost, other).await;
        let report = until("a report", || async { abandon(&cluster, lost, true).await.ok() }).await;
        assert_eq!(Vec::from_iter(report.files.iter().map(|file| &file.path)), ["/open"]);
        assert_eq!(fs.read_file(b"closed").await.expect("it can be read").len(), 0);
    });
}

/// The lost write has kept the size, so only the mtime can show that the content has changed.
#[test]
fn a_file_that_goes_back_to_its_inline_data_gets_a_new_mtime() {
    ebb_sim::test(|| async {
        let mut cluster = TestCluster::start(2).await;
        let (map, fs) = (cluster.status().await.map, cluster.fs("client").await);
        let root = fs.getattr(InodeId::ROOT).await.expect("the root");
        let inode = put(&fs, &root, 0, 100).await.inode;
        let file = fs.open(inode, WRITE).await.expect("an open");
        fs.write(file.handle, 0, b"lost").await.expect("a write");
        fs.fsync(file.handle).await.expect("an fsync");
        fs.release(file.handle).await.expect("a release");
        let (written, lost) = (fs.getattr(inode).await.expect("there"), node_of(&map, inode));
        let other = map.nodes.iter().find(|node| node.id != lost).expect("two").id;
        let _node = cluster.lose_node(lost).await;
        cluster.replace_node(lost, other).await;
        until("it is given up", || async { abandon(&cluster, lost, true).await.ok() }).await;
        assert!(fs.read_file(b"0").await.expect("a read") == bytes(0, 100));
        let reverted = fs.resolve(b"0").await.expect("there");
        assert_eq!(reverted.size, written.size);
        assert!(reverted.mtime.0 > written.mtime.0, "it has the mtime of the lost write");
    });
}

#[test]
fn clean_files_are_served_by_a_replacement_and_dirty_ones_wait_until_they_are_given_up() {
    ebb_sim::test(|| async {
        // With many groups, the dirty files are in a few of them.
        let plan = ClusterPlan { nodes: 2, pg_count: 64, ..TestCluster::plan() };
        let mut cluster = TestCluster::start_with(plan).await;
        let (map, lost, other) = two(&cluster).await;
        let fs = cluster.fs("client").await;
        let mut clean = Vec::new();
        for i in 0..12u8 {
            let name = format!("clean{i}");
            let f = create_on(&fs, &map, lost, &name).await;
            fs.write(f.handle, 0, &[i; LEN]).await.expect("a write");
            fs.release(f.handle).await.expect("a release");
            clean.push((name, i, group(f.attr.inode, &map)));
        }
        let old = create_on(&fs, &map, lost, "old").await;
        fs.write(old.handle, 0, &[b'a'; LEN]).await.expect("a write");
        fs.fsync(old.handle).await.expect("an fsync");
        flush(&cluster).await;
        let refused = abandon(&cluster, lost, true).await;
        assert!(matches!(refused, Err(ClientError::Fs(FsError::Invalid(_)))), "alive: {refused:?}");

        // Acknowledged, but not in S3 yet.
        let new = create_on(&fs, &map, lost, "new").await;
        for (f, byte) in [(&old, b'b'), (&new, b'n')] {
            fs.write(f.handle, 0, &[byte; 100]).await.expect("a write");
            fs.fsync(f.handle).await.expect("an fsync");
        }
        let mut node = cluster.lose_node(lost).await;
        let dirty = [group(old.attr.inode, &map), group(new.attr.inode, &map)];
        clean.retain(|c| !dirty.contains(&c.2));
        assert!(clean.len() > 6);

        let status = cluster.replace_node(lost, other).await;
        let mut waiting: Vec<PgId> = status.map.pgs_of_node(lost).map(|g| g.0).collect();
        waiting.sort_unstable();
        assert!(dirty.iter().all(|pg| waiting.contains(pg)), "{waiting:?}");
        assert!(waiting.len() <= 2, "only those wait: {waiting:?}");
        let text = format!("ebb node abandon {lost}");
        assert!(status.warnings.iter().any(|w| w.contains(&text)), "{:?}", status.warnings);
        for (name, byte, _) in &clean {
            let seen = fs.read_file(name.as_bytes()).await.expect("a read through the replacement");
            assert!(seen == vec![*byte; LEN], "{name}");
        }
        let config_short =
            ClientConfig { call_timeout: Duration::from_secs(2), ..ClientConfig::default() };
        let short_timeouts =
            FileSystem::new(&cluster.connect_with("short_timeouts", config_short).await);
        for name in ["old", "new"] {
            let read = short_timeouts.read_file(name.as_bytes()).await;
            assert!(matches!(read, Err(ClientError::Data { .. })), "{name} waits: {read:?}");
        }

        let dry = abandon(&cluster, lost, false).await.expect("a report");
        assert_eq!((dry.done, dry.reverted, dry.lost), (false, 1, 1), "{dry:?}");
        let told = |path: &str| dry.files.iter().find(|f| f.path == path).expect(path).stored_bytes;
        assert_eq!((told("/old"), told("/new")), (Some(LEN as u64), None));
        let still = cluster.status().await.map;
        assert_eq!(still.pgs_of_node(lost).count(), waiting.len(), "a dry run changes nothing");
        let done = abandon(&cluster, lost, true).await.expect("given up");
        assert_eq!((done.done, done.reverted, done.lost), (true, 1, 1));
        let map = cluster.status().await.map;
        assert!(map.node(lost).is_none());
        for (i, entry) in map.pgs.iter().enumerate() {
            let pg = PgId(i as u16);
            assert_eq!(
                entry.members.is_empty(),
                waiting.contains(&pg),
                "an abandoned group has no node until it gets one"
            );
            if entry.members.is_empty() {
                cluster.move_group(pg, Some(CoreRef { node: other, core: CoreId(0) })).await;
            }
        }

        // Files that were in S3 have their stored content again. The others return errors, not
        // zeros (I4). Open handles of both report it.
        let read = fs.read(old.handle, 0, 10).await;
        assert!(matches!(read, Err(ClientError::Stale)), "{read:?}");
        assert!(fs.read_file(b"old").await.expect("a read") == vec![b'a'; LEN]);
        let read = fs.read_file(b"new").await;
        assert!(matches!(&read, Err(ClientError::Fs(FsError::Io(_)))), "{read:?}");
        assert_eq!(cluster.status().await.lost_files, 1);
        fs.unlink(InodeId::ROOT, b"new").await.expect("an unlink");
        let f = fs.create(InodeId::ROOT, b"new", 0o644, OWNER, WRITE).await.expect("a create");
        fs.write(f.handle, 0, b"again").await.expect("a write");
        fs.release(f.handle).await.expect("a release");
        flush(&cluster).await;
        assert_eq!(fs.read_file(b"new").await.expect("a read"), b"again".to_vec());
        assert_eq!(cluster.status().await.lost_files, 0);

        // The old store can't join again. After it was deleted, the node can.
        let refused = node.start().await.expect("it ends").expect_err("it is refused");
        assert!(refused.to_string().contains("move its directory away"), "{refused}");
        node.wipe();
        drop(node.start());
        until("the wiped store joins", || async {
            let nodes = cluster.status().await.map.nodes;
            (nodes.len() == 2 && nodes.iter().all(|n| n.id != lost)).then_some(())
        })
        .await;
    });
}

/// R27: the lost node has applied a write without a reply, and another client has written since.
#[test]
fn an_unanswered_write_of_a_lost_node_is_an_error_and_not_applied_again() {
    ebb_sim::test(|| async {
        let mut cluster = TestCluster::start_behind_proxies(2).await;
        let (map, lost, other_node) = two(&cluster).await;
        let (writer, other) = (cluster.fs("writer").await, cluster.fs("other").await);
        let file = create_on(&writer, &map, lost, "f").await;
        let session = writer.cluster().session_id();
        cluster.rules.lose_next_write_of(session);
        writer.write(file.handle, 0, &[b'a'; LEN]).await.expect("buffered");
        let asking = tokio::spawn({
            let (fs, handle) = (writer.clone(), file.handle);
            async move { fs.flush(handle).await }
        });
        cluster.rules.lost(session).await;
        // The file is in S3 and clean, with its writer's handle still open.
        until("it is clean", || async {
            flush(&cluster).await;
            (!other.lookup(InodeId::ROOT, b"f").await.expect("a look-up").is_dirty).then_some(())
        })
        .await;

        cluster.lose_node(lost).await;
        cluster.replace_node(lost, other_node).await;
        let theirs = other.open(file.attr.inode, WRITE).await.expect("an open");
        other.write(theirs.handle, 0, &[b'b'; LEN]).await.expect("buffered");
        other.fsync(theirs.handle).await.expect("an fsync");
        cluster.rules.release(session);
        let told = asking.await.expect("no panic");
        assert!(matches!(told, Err(ClientError::WriteLost { .. })), "{told:?}");
        // A close has returned that error, maybe a child process's. An fsync must return it, too.
        let told = writer.fsync(file.handle).await;
        assert!(matches!(told, Err(ClientError::WriteLost { .. })), "{told:?}");
        writer.fsync(file.handle).await.expect("told once");
        writer.flush(file.handle).await.expect("a close after it");
        let reader = cluster.fs("reader").await;
        assert!(
            reader.read_file(b"f").await.expect("a read") == vec![b'b'; LEN],
            "a write that was applied before the node was lost was applied again over a later one"
        );
    });
}
