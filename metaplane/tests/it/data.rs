//! Flushes, moves and kills with real data nodes. After a flush, the bucket has every acknowledged
//! write, byte for byte, whatever failed before.

use crate::common::*;
use ebb_bucket::Operation;
use ebb_client::{ClientConfig, Cluster, FileOwner, FileSystem, OpenFlags, SetAttr};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::{ChunkIndex, CoreId, CoreRef, InodeId, NodeState, PgId};
use ebb_local_s3::fault::{FaultKind, FaultRule};
use ebb_metaplane_protocol::*;
use rand::rngs::StdRng;
use rand::{Rng, RngCore, SeedableRng};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(crate) const ROOT: InodeId = InodeId::ROOT;
pub(crate) const OWNER: FileOwner = FileOwner { uid: 5, gid: 6 };
pub(crate) const MIB: usize = 1 << 20;

/// Data nodes in this process.
pub(crate) struct Nodes {
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Nodes {
    async fn start(world: &World, address: &str, count: usize) -> Self {
        let (stop, stopped) = watch::channel(false);
        let mut tasks = Vec::new();
        for n in 0..count {
            let config = ebb_dataplane::NodeConfig {
                dir: world.dir.path().join(format!("node{n}")),
                devices: Vec::new(),
                memory: false,
                listen: "127.0.0.1".to_owned(),
                advertise: None,
                ports: Vec::new(),
                cores: 1,
                cpus: Vec::new(),
                capacity_bytes: 512 << 20,
                arena_bytes: 64 << 20,
                index_bytes: 144 << 20,
                cluster: "7".to_owned(),
                key_file: world.dir.path().join("key"),
                meta: vec![address.to_owned()],
                dram_bytes: ebb_dataplane::config::DRAM_CACHE_BYTES_DEFAULT,
                scrub_bytes_per_s: ebb_dataplane::config::SCRUB_BYTES_PER_S,
                scrub_rest_s: ebb_dataplane::config::SCRUB_PAUSE_BETWEEN_PASSES_S,
                metrics: None,
                encrypt: true,
                name: None,
                hand_over_s: 0,
                ready_file: None,
            };
            let mut stopped = stopped.clone();
            tasks.push(tokio::spawn(async move {
                let told = async move {
                    let _ = stopped.wait_for(|stop| *stop).await;
                };
                ebb_dataplane::run(config, told).await.expect("the data node runs");
            }));
        }
        Self { stop, tasks }
    }

    pub(crate) async fn stop(self) {
        let _ = self.stop.send(true);
        for task in self.tasks {
            let _ = tokio::time::timeout(TIMEOUT, task).await;
        }
    }
}

pub(crate) async fn fs(address: &str) -> FileSystem {
    let key = ClusterKey::new([0x5e; 32]);
    let cluster =
        Cluster::connect(vec![address.to_owned()], key, "a test", ClientConfig::default());
    FileSystem::new(&cluster.await.expect("a session"))
}

pub(crate) async fn until<F: Future<Output = bool>>(what: &str, mut ask: impl FnMut() -> F) {
    let begun = Instant::now();
    while !ask().await {
        assert!(begun.elapsed() < Duration::from_secs(60), "{what}: not done within a minute");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Moves every group to the core that `holder` returns, and waits until it is there.
async fn place(
    c: &Client,
    holder: impl Fn(u16, &[ebb_dataplane_protocol::NodeInfo]) -> Vec<CoreRef>,
) {
    let map = c.status().await.map;
    for pg in 0..map.pgs.len() as u16 {
        let to = holder(pg, &map.nodes);
        c.admin(AdminCall::MovePg { pg: PgId(pg), to }).await.expect("begun");
    }
    let wanted: Vec<_> = (0..map.pgs.len() as u16).map(|pg| holder(pg, &map.nodes)).collect();
    until("the groups are placed", || async {
        let s = c.status().await;
        s.moves.is_empty() && s.map.pgs.iter().map(|g| &g.members).eq(wanted.iter())
    })
    .await;
}

fn on(nodes: &[ebb_dataplane_protocol::NodeInfo], i: usize) -> Vec<CoreRef> {
    vec![CoreRef { node: nodes[i].id, core: CoreId(0) }]
}

/// Starts a cluster of `count` nodes that have equal shares of the groups.
pub(crate) async fn cluster(world: &World, meta: &Meta, count: usize) -> (Nodes, Client) {
    let nodes = Nodes::start(world, &meta.address, count).await;
    let c = meta.session().await;
    until("the nodes register", || async { c.status().await.map.nodes.len() == count }).await;
    for node in c.status().await.map.nodes {
        let call = AdminCall::SetNodeState { node: node.id, state: NodeState::Active };
        c.admin(call).await.expect("active");
    }
    place(&c, |pg, nodes| on(nodes, usize::from(pg) % count)).await;
    (nodes, c)
}

pub(crate) fn bytes(rng: &mut StdRng, len: usize) -> Vec<u8> {
    let mut b = vec![0; len];
    rng.fill_bytes(&mut b);
    b
}

async fn object(world: &World, key: &str) -> Vec<u8> {
    let info = world.head(key).await.unwrap_or_else(|| panic!("{key} is not in the bucket"));
    if info.size == 0 {
        return Vec::new();
    }
    world.bucket.get_bytes(key, None, 0..info.size).await.expect("read").to_vec()
}

pub(crate) async fn check(world: &World, key: &str, expected: &[u8]) {
    let found = object(world, key).await;
    let differs = found.iter().zip(expected).position(|(a, b)| a != b);
    assert!(
        found == expected,
        "{key}: {} bytes, expected {}, first difference at {differs:?}",
        found.len(),
        expected.len()
    );
}

pub(crate) async fn write_at(fs: &FileSystem, inode: InodeId, offset: u64, data: &[u8]) {
    let flags = OpenFlags { write: true, ..OpenFlags::default() };
    let file = fs.open(inode, flags).await.expect("opened");
    fs.write(file.handle, offset, data).await.expect("written");
    fs.fsync(file.handle).await.expect("durable");
    fs.release(file.handle).await.expect("released");
}

/// The metadata of an object, with its tags.
async fn carried(world: &World, key: &str) -> ebb_bucket::Metadata {
    let mut all = world.head(key).await.unwrap_or_else(|| panic!("{key} is not there")).metadata;
    all.extend(world.bucket.tags_and_acl_as_headers(key).await.expect("told"));
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_and_metadata_of_other_tools_survive_each_change() {
    let world = World::new().await;
    let pairs = |all: &[(&str, &str)]| -> ebb_bucket::Metadata {
        all.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    };
    let theirs = pairs(&[
        (":content-type", "text/x-theirs"),
        (":cache-control", "max-age=60"),
        (":content-encoding", "gzip"),
        (":x-amz-storage-class", "STANDARD_IA"),
        (":x-amz-tagging", "team=a"),
        ("camera", "7"),
    ]);
    let of_bytes = pairs(&[("mtime", "12.5")]);
    let put = async |key: &str, size: usize, more: &ebb_bucket::Metadata| {
        let metadata = theirs.iter().chain(more).map(|(k, v)| (k.clone(), v.clone())).collect();
        let content = vec![b'x'; size];
        world
            .bucket
            .put(key, content, &metadata, &ebb_bucket::WritePrecondition::None)
            .await
            .expect("a put");
    };
    let large = 17 * MIB;
    let sizes = [("small", 10), ("empty", 0), ("large", large)];
    for (name, size) in sizes {
        for change in ["mode", "moved", "written"] {
            put(&format!("{change}-{name}.html"), size, &of_bytes).await;
        }
    }
    let long = pairs(&[("essay", &"y".repeat(2_000))]);
    put("long", 10, &long).await;
    // An object whose key is that of a folder, as on web sites.
    for name in ["made-in", "mode-of", "moved", "left"] {
        put(&format!("{name}/"), 20, &of_bytes).await;
        world.put(&format!("{name}/old.css"), b"css").await;
    }
    let meta = world.start(7, "meta").await;
    let (nodes, c) = cluster(&world, &meta, 1).await;
    let fs = fs(&meta.address).await;
    let mode = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    for (name, _) in sizes {
        let attr = c.lookup(ROOT, &format!("mode-{name}.html")).await.expect("there");
        fs.setattr(attr.inode, mode).await.expect("changed");
        let (from, to) = (format!("moved-{name}.html"), format!("new-{name}.css"));
        c.rename(ROOT, &from, ROOT, &to, 0).await.expect("renamed");
        let attr = c.lookup(ROOT, &format!("written-{name}.html")).await.expect("there");
        write_at(&fs, attr.inode, attr.size, b"more").await;
    }
    let inode = async |name: &str| c.lookup(ROOT, name).await.expect("there").inode;
    fs.setattr(inode("long").await, mode).await.expect("changed");
    fs.setattr(inode("mode-of").await, mode).await.expect("changed");
    fs.write_file(b"made-in/new.css", b"css", 0o644, OWNER).await.expect("written");
    c.rename(ROOT, "moved", ROOT, "elsewhere", 0).await.expect("renamed");
    c.unlink(inode("left").await, "old.css").await.expect("removed");
    // An object that appears while its directory exists already.
    c.mkdir(ROOT, "own").await.expect("made");
    put("own/", 20, &of_bytes).await;
    let report = c.flush().await;
    assert_eq!(
        (report.dirty_inode_count, &report.failed_paths_and_reasons[..]),
        (0, &[][..]),
        "{report:?}"
    );

    let has = async |key: &str, more: &ebb_bucket::Metadata| {
        let found = carried(&world, key).await;
        for (name, value) in theirs.iter().chain(more) {
            assert_eq!(found.get(name), Some(value), "{key}: {name} of {found:?}");
        }
        found
    };
    for (name, size) in sizes {
        let found = has(&format!("mode-{name}.html"), &of_bytes).await;
        assert_eq!(found["file-permissions"], "0100600");
        has(&format!("new-{name}.css"), &of_bytes).await;
        let key = format!("written-{name}.html");
        let found = has(&key, &pairs(&[])).await;
        assert_eq!(found.get("mtime"), None, "{key}: this entry was for the old bytes");
        check(&world, &key, &[vec![b'x'; size], b"more".to_vec()].concat()).await;
    }
    for name in ["made-in/", "mode-of/", "elsewhere/", "left/", "own/"] {
        has(name, &of_bytes).await;
        check(&world, name, &[b'x'; 20]).await;
    }
    assert!(world.head("moved/").await.is_none(), "a flush ends when the old keys are gone");
    // S3 has no room for Ebbtide's metadata. The entries that are needed most are kept.
    let found = has("long", &long).await;
    assert_eq!(found.get("file-atime"), None);
    // New files get a content type by their name, as with other tools.
    assert_eq!(carried(&world, "made-in/new.css").await[":content-type"], "text/css");
    meta.stop().await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_every_size_reach_the_bucket_whole_and_changes_of_them_too() {
    let world = World::new().await;
    let meta = world.start(7, "meta").await;
    let (nodes, c) = cluster(&world, &meta, 2).await;
    let fs = fs(&meta.address).await;
    let mut rng = StdRng::seed_from_u64(1);
    let sizes = [1, 4097, MIB, 16 * MIB - 1, 16 * MIB, 16 * MIB + 1, 40 * MIB + 12345];
    let mut files = Vec::new();
    for (i, size) in sizes.into_iter().enumerate() {
        let content = bytes(&mut rng, size);
        let path = format!("f{i}");
        let attr = fs.write_file(path.as_bytes(), &content, 0o600, OWNER).await.expect("written");
        files.push((path, attr.inode, content));
    }
    let report = c.settle().await;
    assert_eq!(
        (report.dirty_inode_count, &report.failed_paths_and_reasons[..]),
        (0, &[][..]),
        "{report:?}"
    );
    for (path, _, content) in &files {
        check(&world, path, content).await;
    }
    // Small changes of clean files: most of the object is copied or read back.
    for (path, inode, content) in &mut files {
        let at = rng.random_range(0..content.len());
        let piece = bytes(&mut rng, 5_000);
        write_at(&fs, *inode, at as u64, &piece).await;
        let end = at + piece.len();
        if content.len() < end {
            content.resize(end, 0);
        }
        content[at..end].copy_from_slice(&piece);
        c.settle().await;
        check(&world, path, content).await;
    }
    // After a truncate and an extension, the file has zeros there, never the old bytes.
    for (path, inode, content) in &mut files {
        let (truncated, end) = (content.len() / 2, content.len() + 100_000);
        for size in [truncated, end] {
            let set = SetAttr { size: Some(size as u64), ..SetAttr::default() };
            fs.setattr(*inode, set).await.expect("resized");
        }
        content.truncate(truncated);
        content.resize(end, 0);
        c.settle().await;
        check(&world, path, content).await;
    }
    // After a rename, the objects follow.
    for (path, _, content) in &files {
        let new = format!("{path}-moved");
        fs.rename(ROOT, path.as_bytes(), ROOT, new.as_bytes(), 0).await.expect("renamed");
        c.settle().await;
        check(&world, &new, content).await;
        assert!(world.head(path).await.is_none());
    }
    c.admin(AdminCall::Evict { inode: ROOT }).await.expect("evicted");
    for (path, _, content) in &files {
        let found = fs.read_file(format!("{path}-moved").as_bytes()).await.expect("read back");
        assert!(found == content.as_slice(), "{path} after eviction");
    }
    fs.close().await.expect("closed");
    nodes.stop().await;
    meta.stop().await;
}

/// Writes pieces of a file until the test stops it. Returns the expected content.
async fn writer(
    address: String,
    path: String,
    size: usize,
    seed: u64,
    mut stop: watch::Receiver<bool>,
) -> Vec<u8> {
    let fs = fs(&address).await;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut content = bytes(&mut rng, size);
    let attr = fs.write_file(path.as_bytes(), &content, 0o600, OWNER).await.expect("written");
    let flags = OpenFlags { write: true, ..OpenFlags::default() };
    let file = fs.open(attr.inode, flags).await.expect("opened");
    while !*stop.borrow_and_update() {
        for _ in 0..4 {
            let len = rng.random_range(1..60_000);
            let at = rng.random_range(0..size - len);
            let piece = bytes(&mut rng, len);
            fs.write(file.handle, at as u64, &piece).await.expect("written");
            content[at..at + len].copy_from_slice(&piece);
        }
        fs.fsync(file.handle).await.expect("durable");
    }
    fs.release(file.handle).await.expect("released");
    fs.close().await.expect("closed");
    content
}

async fn written_during(address: &str, mut during: impl AsyncFnMut()) -> Vec<(String, Vec<u8>)> {
    let (stop, stopped) = watch::channel(false);
    let mut writers = Vec::new();
    for (i, size) in [100_000, 3 * MIB, 20 * MIB].into_iter().enumerate() {
        let path = format!("w{i}");
        let task = writer(address.to_owned(), path.clone(), size, i as u64, stopped.clone());
        writers.push((path, tokio::spawn(task)));
    }
    during().await;
    let _ = stop.send(true);
    let mut files = Vec::new();
    for (path, task) in writers {
        files.push((path, task.await.expect("the writer saw no error")));
    }
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushes_during_writes_and_lost_replies_lose_nothing() {
    let world = World::new().await;
    let mut config = world.config(7, "meta");
    config.timings.flush_after_ms = 50;
    let meta = world.start_with(config).await;
    let (nodes, c) = cluster(&world, &meta, 2).await;
    let files = written_during(&meta.address, async || {
        for (op, kind) in [
            (Operation::Put, FaultKind::LostReply),
            (Operation::CompleteMultipart, FaultKind::LostReply),
            (Operation::CompleteMultipart, FaultKind::InternalErrorAfter),
            (Operation::UploadPart, FaultKind::InternalError),
            (Operation::UploadPartCopy, FaultKind::LostReply),
            (Operation::CreateMultipart, FaultKind::SlowDown),
            (Operation::Put, FaultKind::LostRequest),
            (Operation::Head, FaultKind::SlowDown),
        ] {
            world.s3.faults().try_add(FaultRule::for_next_requests(op, 2, kind));
            c.flush().await;
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        world.s3.faults().clear();
    })
    .await;
    c.settle().await;
    for (path, content) in &files {
        check(&world, path, content).await;
    }
    assert_eq!(world.keys().await, ["w0", "w1", "w2"], "no conflict was made up");
    assert!(world.s3.faults().injected_count() > 0);
    nodes.stop().await;
    meta.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_change_hands_under_writes_and_come_back_from_zero_nodes() {
    let world = World::new().await;
    let mut config = world.config(7, "meta");
    config.timings.flush_after_ms = 200;
    let meta = world.start_with(config).await;
    let (nodes, c) = cluster(&world, &meta, 2).await;
    let files = written_during(&meta.address, async || {
        for round in 0..3 {
            place(&c, |_, nodes| on(nodes, round % 2)).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    })
    .await;
    let reader = fs(&meta.address).await;
    for (path, content) in &files {
        let found = reader.read_file(path.as_bytes()).await.expect("read");
        assert!(found == content.as_slice(), "{path} after the moves");
    }
    // Removes all groups from the nodes: the bucket has everything, and a read asks for nodes.
    place(&c, |_, _| Vec::new()).await;
    c.settle().await;
    for (path, content) in &files {
        check(&world, path, content).await;
    }
    let address = meta.address.clone();
    let (path, content) = files[1].clone();
    let waiting = tokio::spawn(async move {
        let reader = fs(&address).await;
        reader.read_file(path.as_bytes()).await.expect("read") == content.as_slice()
    });
    until("the status asks for nodes", || async { c.status().await.wake_wanted }).await;
    place(&c, |pg, nodes| on(nodes, usize::from(pg) % 2)).await;
    assert!(waiting.await.expect("no panic"));
    assert!(!c.status().await.wake_wanted);
    // A node that reports that it holds nothing may leave.
    place(&c, |_, nodes| on(nodes, 0)).await;
    let gone = c.status().await.map.nodes[1].id;
    let call = AdminCall::SetNodeState { node: gone, state: NodeState::Gone };
    until("the node is gone", || async { c.admin(call.clone()).await.is_ok() }).await;
    let holder = c.status().await.map.nodes[0].id;
    let call = AdminCall::SetNodeState { node: holder, state: NodeState::Gone };
    assert!(c.admin(call).await.is_err(), "a node that holds groups never goes (I8)");
    for (path, content) in &files {
        let found = reader.read_file(path.as_bytes()).await.expect("read");
        assert!(found == content.as_slice(), "{path} in the end");
    }
    nodes.stop().await;
    meta.stop().await;
}

/// A group that no node is to hold is frozen while it is flushed. S3 refuses that here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_was_to_leave_all_nodes_and_stays_takes_writes_again() {
    let world = World::new().await;
    let meta = world.start(7, "meta").await;
    let (nodes, c) = cluster(&world, &meta, 2).await;
    place(&c, |_, nodes| on(nodes, 0)).await;
    let fs = fs(&meta.address).await;
    let attr = fs.write_file(b"f", &[1; MIB], 0o600, OWNER).await.expect("written");
    let down = FaultRule {
        remaining_injections: None,
        ..FaultRule::for_next_requests(Operation::Put, 1, FaultKind::SlowDown)
    };
    world.s3.faults().try_add(down);
    let map = c.status().await.map;
    let (pg, _) = map.pg_of(attr.inode, ChunkIndex(0)).expect("placed");
    c.admin(AdminCall::MovePg { pg, to: Vec::new() }).await.expect("begun");
    // The group is frozen when a write has to wait.
    let waiting = loop {
        let address = meta.address.clone();
        let write = async move {
            write_at(&self::fs(&address).await, attr.inode, 0, &[2; MIB]).await;
        };
        let mut write = tokio::spawn(write);
        match tokio::time::timeout(Duration::from_secs(1), &mut write).await {
            Err(_) => break write,
            Ok(done) => done.expect("written"),
        }
    };
    c.admin(AdminCall::MovePg { pg, to: on(&map.nodes, 0) }).await.expect("it stays");
    waiting.await.expect("written");
    until("the move to end", || async { c.status().await.moves.is_empty() }).await;
    world.s3.faults().clear();
    c.settle().await;
    check(&world, "f", &[2; MIB]).await;
    nodes.stop().await;
    meta.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_killed_in_the_middle_of_flushes_and_moves_loses_nothing() {
    let world = World::new().await;
    let mut config = world.config(7, "meta");
    config.timings.flush_after_ms = 20;
    let port = std::net::TcpListener::bind(own_address()).and_then(|l| l.local_addr());
    config.listen = port.expect("a port").to_string();
    let mut process = Process::start(&config).await;
    let address = process.address.clone();
    let nodes = Nodes::start(&world, &address, 2).await;
    let c = Client::open(client(&address), 1).await;
    until("the nodes register", || async { c.status().await.map.nodes.len() == 2 }).await;
    for node in c.status().await.map.nodes {
        let call = AdminCall::SetNodeState { node: node.id, state: NodeState::Active };
        c.admin(call).await.expect("active");
    }
    place(&c, |pg, nodes| on(nodes, usize::from(pg) % 2)).await;
    let world_ref = &world;
    let files = written_during(&address, async || {
        for round in 0..8u64 {
            tokio::time::sleep(Duration::from_millis(150 + 37 * round)).await;
            if round % 2 == 1 {
                // Some replies are still in flight when the leader is killed.
                let slow = FaultKind::DelayReply { ms: 300 };
                world_ref.s3.faults().try_add(FaultRule::for_next_requests(
                    Operation::Put,
                    3,
                    slow,
                ));
            }
            let map = c.status().await.map;
            for pg in (0..map.pgs.len() as u16).step_by(5) {
                let to = on(&map.nodes, (usize::from(pg) + round as usize) % 2);
                c.admin(AdminCall::MovePg { pg: PgId(pg), to }).await.expect("begun");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
            process.kill();
            process = Process::start(&config).await;
        }
    })
    .await;
    world.s3.faults().clear();
    let reader = fs(&address).await;
    for (path, content) in &files {
        let found = reader.read_file(path.as_bytes()).await.expect("read");
        assert!(found == content.as_slice(), "{path} as a reader sees it");
    }
    c.settle().await;
    for (path, content) in &files {
        check(&world, path, content).await;
    }
    assert_eq!(world.keys().await, ["w0", "w1", "w2"], "no conflict was made up");
    nodes.stop().await;
    process.kill();
}

/// A lost PUT, already given up, is applied late. It replaces the object with the file's clean
/// bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_put_in_place_of_its_own_files_base_loses_nothing() {
    let world = World::new().await;
    let mut config = world.config(7, "meta");
    config.timings.resolve_after_ms = 50;
    let meta = world.start_with(config).await;
    let (nodes, c) = cluster(&world, &meta, 2).await;
    let fs = fs(&meta.address).await;
    let mut rng = StdRng::seed_from_u64(5);
    let mut content = bytes(&mut rng, 3 * MIB);
    let attr = fs.write_file(b"f", &content, 0o600, OWNER).await.expect("written");
    c.settle().await;
    c.admin(AdminCall::Evict { inode: ROOT }).await.expect("evicted");
    let mut change = async |at: usize, len: usize| {
        let piece = bytes(&mut rng, len);
        write_at(&fs, attr.inode, at as u64, &piece).await;
        content[at..at + len].copy_from_slice(&piece);
    };
    change(MIB, 5_000).await;
    let was = world.head("f").await.expect("there").etag;
    let faults = world.s3.faults();
    faults.try_add(
        FaultRule::for_next_requests(Operation::Put, 1, FaultKind::Late { ms: 1_000 })
            .with_key_containing("f"),
    );
    faults.try_add(
        FaultRule::for_every_request(Operation::Put, FaultKind::InternalError)
            .with_key_containing("f"),
    );
    c.flush().await;
    change(2 * MIB, 7_000).await;
    until("the late request is applied", || async {
        world.head("f").await.is_some_and(|info| info.etag != was)
    })
    .await;
    faults.clear();
    // Other attempts may also be applied late, and a flush may first have to wait for them.
    c.settle().await;
    check(&world, "f", &content).await;
    c.admin(AdminCall::Evict { inode: ROOT }).await.expect("evicted");
    let found = fs.read_file(b"f").await.expect("read back");
    assert!(found == content.as_slice(), "after eviction");
    assert_eq!(world.keys().await, ["f"]);
    nodes.stop().await;
    meta.stop().await;
}

/// The upload of another file keeps the key busy for longer than a few attempts take. The flush
/// waits for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_waits_for_a_key_that_is_busy() {
    let world = World::new().await;
    let meta = world.start(7, "meta").await;
    let (nodes, c) = cluster(&world, &meta, 1).await;
    let fs = fs(&meta.address).await;
    let faults = world.s3.faults();
    faults.try_add(
        FaultRule::for_next_requests(Operation::Put, 1, FaultKind::Delay { ms: 3_000 })
            .with_key_containing("f"),
    );
    fs.write_file(b"f", b"old", 0o600, OWNER).await.expect("written");
    c.admin(AdminCall::Flush { inode: ROOT, wait: false }).await.expect("begun");
    until("the upload is in flight", || async { faults.injected_count() > 0 }).await;
    fs.write_file(b"g", b"new", 0o600, OWNER).await.expect("written");
    fs.rename(ROOT, b"g", ROOT, b"f", 0).await.expect("renamed over");
    let report = c.flush().await;
    assert_eq!((report.dirty_inode_count, &report.failed_paths_and_reasons[..]), (0, &[][..]));
    check(&world, "f", b"new").await;
    c.settle().await;
    assert_eq!(world.keys().await, ["f"]);
    nodes.stop().await;
    meta.stop().await;
}

/// Another program replaces or deletes the object of a large file that is partly dirty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dirty_ranges_of_a_file_without_its_base_are_stored_and_no_byte_is_made_up() {
    let world = World::new().await;
    let meta = world.start(7, "meta").await;
    let (nodes, c) = cluster(&world, &meta, 2).await;
    let fs = fs(&meta.address).await;
    let mut rng = StdRng::seed_from_u64(6);
    for (name, gone) in [("replaced", false), ("deleted", true)] {
        let content = bytes(&mut rng, 40 * MIB);
        let attr = fs.write_file(name.as_bytes(), &content, 0o640, OWNER).await.expect("written");
        c.settle().await;
        c.admin(AdminCall::Evict { inode: ROOT }).await.expect("evicted");
        // One range within a stripe, and one across the border of two stripes.
        let mut pieces = Vec::new();
        for (at, len) in [(5 * MIB, MIB), (32 * MIB - 4096, 8192)] {
            let piece = bytes(&mut rng, len);
            write_at(&fs, attr.inode, at as u64, &piece).await;
            pieces.push((format!("{at}-{len}"), piece));
        }
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let open = fs.open(attr.inode, flags).await.expect("opened").handle;
        if gone {
            world.bucket.delete(name, None).await.expect("deleted");
        } else {
            world.put(name, b"foreign data").await;
        }
        c.settle().await;
        if gone {
            assert_eq!(c.lookup(ROOT, name).await, Err(FsError::NotFound));
        } else {
            check(&world, name, b"foreign data").await;
            let found = fs.read_file(name.as_bytes()).await.expect("read");
            assert!(found == b"foreign data"[..]);
        }
        let conflict = format!("{name}.conflict-{:x}", attr.inode.0);
        let dir = c.lookup(ROOT, &conflict).await.expect("beside it");
        assert_eq!(dir.kind, FileKind::Directory);
        let mut names: Vec<String> = pieces.iter().map(|(name, _)| name.clone()).collect();
        names.sort_unstable();
        assert_eq!(c.names(dir.inode, 10).await, names);
        for (range, piece) in &pieces {
            let key = format!("{conflict}/{range}");
            check(&world, &key, piece).await;
            let found = fs.read_file(key.as_bytes()).await.expect("read");
            assert!(found == piece.as_slice(), "{key} as a reader sees it");
            let attr = c.lookup(dir.inode, range).await.expect("there");
            assert_eq!((attr.mode, attr.uid, attr.is_dirty), (0o640, OWNER.uid, false));
        }
        let late = async {
            fs.write(open, 0, b"into no file").await?;
            fs.flush(open).await
        };
        assert_eq!(late.await.expect_err("there is no such file").errno(), 116, "ESTALE");
        let _ = fs.release(open).await;
        assert_eq!(c.status().await.dirty_inodes, 0);
    }
    let prefix = ".ebb/stage/".to_owned();
    let request = ebb_bucket::ListRequest { prefix, ..ebb_bucket::ListRequest::default() };
    let left = world.bucket.list(&request).await.expect("listed");
    assert_eq!(left.objects, Vec::new());
    fs.close().await.expect("closed");
    c.shutdown().await;
    nodes.stop().await;
    meta.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unlink_and_a_new_file_during_an_upload_end_as_the_new_file() {
    let world = World::new().await;
    let meta = world.start(7, "meta").await;
    let (nodes, c) = cluster(&world, &meta, 1).await;
    let fs = fs(&meta.address).await;
    let mut rng = StdRng::seed_from_u64(3);
    for (round, size) in [10_000, 17 * MIB].into_iter().enumerate() {
        let name = format!("f{round}");
        let old = bytes(&mut rng, size);
        fs.write_file(name.as_bytes(), &old, 0o600, OWNER).await.expect("written");
        let op = if size > 16 * MIB { Operation::CompleteMultipart } else { Operation::Put };
        world.s3.faults().try_add(
            FaultRule::for_next_requests(op, 1, FaultKind::Delay { ms: 500 })
                .with_key_containing(&name),
        );
        let admin = Client::open(client(&meta.address), 2).await;
        let flush = tokio::spawn(async move { admin.flush().await });
        tokio::time::sleep(Duration::from_millis(200)).await;
        fs.unlink(ROOT, name.as_bytes()).await.expect("removed");
        let new = bytes(&mut rng, 3_000);
        fs.write_file(name.as_bytes(), &new, 0o600, OWNER).await.expect("written");
        flush.await.expect("no panic");
        c.settle().await;
        check(&world, &name, &new).await;
    }
    assert_eq!(world.keys().await, ["f0", "f1"]);
    let leftovers = world.bucket.list_multipart_uploads("").await.expect("listed");
    assert_eq!(leftovers.len(), 0);
    nodes.stop().await;
    meta.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_says_why_files_are_not_in_s3() {
    let world = World::new().await;
    world.put("refused-get", &[7; 100_000]).await;
    let mut config = world.config(7, "meta");
    config.timings.flush_after_ms = 50;
    let meta = world.start_with(config).await;
    let (nodes, c) = cluster(&world, &meta, 1).await;
    let fs = fs(&meta.address).await;
    let error = || async { c.status().await.nodes[0].s3_error.clone().map(|(what, _)| what) };
    let names = |error: Option<String>, key: &str| {
        error.is_some_and(|e| e.contains(key) && e.contains("Denied"))
    };
    let deny = |op| {
        world.s3.faults().try_add(
            FaultRule::for_every_request(op, FaultKind::Denied).with_key_containing("refused"),
        )
    };
    deny(Operation::Put);
    fs.write_file(b"refused-put", b"dirty for ever", 0o600, OWNER).await.expect("written");
    until("the status names the PUT", || async { names(error().await, "refused-put") }).await;
    world.s3.faults().clear();
    c.settle().await;
    assert!(world.head("refused-put").await.is_some());

    deny(Operation::Get);
    let refused = fs.read_file(b"refused-get").await.expect_err("a refusal isn't waited out");
    assert_eq!(refused.errno(), 13, "{refused}");
    until("the status names the GET", || async { names(error().await, "refused-get") }).await;
    world.s3.faults().clear();
    assert_eq!(fs.read_file(b"refused-get").await.expect("read").len(), 100_000);
    fs.close().await.expect("closed");
    nodes.stop().await;
    meta.stop().await;
}

/// Forwards one connection, and reports everything that its server sends.
async fn overhear(listener: tokio::net::TcpListener, to: String, heard: watch::Sender<Vec<u8>>) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (caller, _) = listener.accept().await.expect("a caller");
    let server = tokio::net::TcpStream::connect(to).await.expect("connected");
    let (mut asks, mut hears) = caller.into_split();
    let (mut says, mut takes) = server.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut asks, &mut takes).await });
    let mut piece = vec![0; 1 << 16];
    while let Ok(n @ 1..) = says.read(&mut piece).await {
        heard.send_modify(|all| all.extend(&piece[..n]));
        if hears.write_all(&piece[..n]).await.is_err() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_secret_crosses_the_network_in_clear_text() {
    let world = World::new().await;
    let meta = world.start(7, "meta").await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let between = listener.local_addr().expect("an address").to_string();
    let (heard, hearing) = watch::channel(Vec::new());
    let listening = tokio::spawn(overhear(listener, meta.address.clone(), heard));
    let nodes = Nodes::start(&world, &between, 1).await;
    let c = meta.session().await;
    // A node sends heartbeats only when it has the configuration.
    let beats = || async { c.status().await.nodes.iter().any(|node| !node.cores.is_empty()) };
    until("the node's first heartbeat", beats).await;
    assert!(hearing.borrow().len() > SECRET.len(), "the reply was forwarded");
    let said = |what: &str| hearing.borrow().windows(what.len()).any(|w| w == what.as_bytes());
    assert!(!said(SECRET), "the secret key of S3 was sent in clear text");
    nodes.stop().await;
    listening.abort();
    meta.stop().await;
}
