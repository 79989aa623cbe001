//! Reads of many files with one call (docs/change/PROTOCOL.md, R222 to R224): few requests,
//! the same results as single reads, and nothing of another user.

use super::cluster::{TestCluster, random_bytes, until};
use super::library::connect;
use super::team::{TIMEOUT, Team};
use ebb_client::{
    ClientStats, FileOwner, FileSystem, InodeId, JobHints, OpenFlags, SetAttr, SetXattrCondition,
};
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::control::{ControlReply, ControlRequest};
use ebb_dataplane_protocol::seeds::seeds;
use ebb_metaplane_protocol::query::{FETCH_PATH_DEPTH_MAX, FETCH_PATHS_MAX};
use ebb_metaplane_protocol::{AdminCall, Query, QueryReply};
use ebb_rpc::{CallerIdentity, Connection};
use ebbtide::ErrorKind;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const OWNER: FileOwner = FileOwner { uid: 0, gid: 0 };

/// 4,000 bytes that no other path has.
fn content(path: &str) -> Vec<u8> {
    path.as_bytes().repeat(4_000 / path.len() + 1)[..4_000].to_vec()
}

/// Shuffled paths: ten files in each of two directories below each of `tops`.
fn shuffled_paths(tops: &[&str]) -> Vec<String> {
    let below = |top| (0..20).map(move |n| format!("{top}/{}/{n}", n % 2));
    let mut paths: Vec<String> = tops.iter().copied().flat_map(below).collect();
    paths.shuffle(&mut StdRng::seed_from_u64(1));
    paths
}

/// Puts the files, whose bytes are then inline data.
async fn put(cluster: &TestCluster, paths: &[String]) {
    let writer = connect(cluster, "writer").await;
    for path in paths {
        writer.put(path, content(path)).await.expect("put");
    }
    writer.close().await.expect("closed");
}

async fn flush(fs: &FileSystem) {
    let call = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
    fs.cluster().send_admin_call(call, TIMEOUT).await.expect("a flush");
}

/// The bytes or the errno of each path.
async fn read(fs: &FileSystem, paths: &[String]) -> Vec<Result<Vec<u8>, i32>> {
    let paths: Vec<&[u8]> = paths.iter().map(String::as_bytes).collect();
    let results = fs.read_files(&paths).await.into_iter();
    results.map(|got| got.map(Vec::from).map_err(|e| e.errno())).collect()
}

/// Reads files that have their usual content, and returns the requests that this took.
async fn requests_of_read(fs: &FileSystem, paths: &[String]) -> ClientStats {
    let before = fs.stats();
    for (path, got) in paths.iter().zip(read(fs, paths).await) {
        assert!(got == Ok(content(path)), "{path}: {:?}", got.map(|bytes| bytes.len()));
    }
    fs.stats().delta_since(&before)
}

/// Flushes inline data to S3, and reads it until the data nodes have cached all of it. A job's
/// files stay inline data.
async fn move_to_nodes(cluster: &TestCluster, paths: &[String]) {
    flush(&cluster.fs("operator").await).await;
    let bytes = 4_000 * paths.iter().filter(|path| !path.starts_with("/.ebb/")).count() as u64;
    until("the nodes have all files", || async {
        let fs = cluster.fs("operator").await;
        requests_of_read(&fs, paths).await;
        fs.close().await.expect("closed");
        // The client counts a prefetch only after it has handed the files over.
        let sent = fs.stats();
        (sent.s3_reads.count == 0 && sent.node_reads.bytes >= bytes).then_some(())
    })
    .await;
}

/// The number of grants, reads and writes that the data nodes have received, by their own count.
async fn node_request_count(cluster: &TestCluster) -> u64 {
    let identity = CallerIdentity::new(cluster.key.clone(), CallerRole::Controller);
    let (status, mut count) = (cluster.status().await, 0);
    for node in &status.map.nodes {
        let address = format!("{}:{}", node.host, node.ports[0]);
        let core = Connection::connect(&address, &identity, TIMEOUT).await.expect("connected");
        match core.send_control_request(&ControlRequest::Stats, TIMEOUT).await {
            Ok(ControlReply::Stats(stats)) => count += stats.data_requests,
            other => panic!("{other:?}"),
        }
    }
    count
}

/// Checks that a new client reads the files with exactly these numbers of requests to the leader
/// and to the nodes.
async fn expect_requests(
    cluster: &TestCluster,
    new_fs: impl AsyncFn() -> FileSystem,
    paths: &[String],
    n: [u64; 2],
) {
    let (fs, before) = (new_fs().await, node_request_count(cluster).await);
    let sent = requests_of_read(&fs, paths).await;
    fs.close().await.expect("closed");
    let counts = [sent.leader_queries.count, node_request_count(cluster).await - before];
    assert_eq!((counts, sent.leader_changes.count), (n, 0), "{} files", paths.len());
}

#[test]
fn a_batch_takes_one_request_to_the_leader_and_one_to_each_core() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(2).await;
        let paths = shuffled_paths(&["a", "b", "c/d", "c/e/f", "g", "h", "i", "j", "k", "l"]);
        put(&cluster, &paths).await;
        let (new_fs, operator) =
            (async || cluster.fs("reader").await, cluster.fs("operator").await);
        move_to_nodes(&cluster, &paths).await;
        expect_requests(&cluster, &new_fs, &paths, [1, 2]).await;
        // Both batches have all files. Only the one whose reply comes first fetches their bytes.
        let twice =
            Vec::from_iter(paths.iter().cycle().take(FETCH_PATHS_MAX + paths.len()).cloned());
        expect_requests(&cluster, &new_fs, &twice, [2, 2]).await;
        // A job's files stay inline data. Their 800,000 bytes need two replies, and no data node.
        let job =
            operator.cluster().begin_job("j", JobHints::default(), TIMEOUT).await.expect("begun");
        let in_job: Vec<String> = paths.iter().map(|p| format!("{}/{p}", job.dir_path())).collect();
        put(&cluster, &in_job).await;
        expect_requests(&cluster, &new_fs, &in_job, [2, 0]).await;
    });
}

#[test]
fn each_metadata_shard_gets_one_request() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_with_shards(3).await;
        let tops = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let shard = |top: &&str| {
            ebb_metaplane_protocol::shards::shard_of_dir_entry(InodeId::ROOT, top.as_bytes(), 3)
        };
        let shards = std::collections::BTreeSet::from_iter(tops.iter().map(shard)).len() as u64;
        assert!(shards > 1);
        let paths = shuffled_paths(&tops);
        put(&cluster, &paths).await;
        move_to_nodes(&cluster, &paths).await;
        expect_requests(&cluster, async || cluster.fs("reader").await, &paths, [shards, shards])
            .await;
    });
}

#[test]
fn unusual_paths_get_the_results_of_single_reads_and_leave_the_others_in_their_batch() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let usual = shuffled_paths(&["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"]);
        let deep = format!("{}f", "d/".repeat(FETCH_PATH_DEPTH_MAX));
        put(&cluster, &[&usual[..], &[deep.clone(), "strict/f".into()]].concat()).await;
        let fs = cluster.fs("operator").await;
        let large: Vec<u8> = random_bytes(0, 3_000_000);
        fs.write_file(b"a/large", &large, 0o644, OWNER).await.expect("written");
        fs.write_file(b"a/empty", b"", 0o644, OWNER).await.expect("written");
        fs.symlink(InodeId::ROOT, b"link", b"a/0", OWNER).await.expect("made");
        let strict = fs.resolve(b"strict").await.expect("there").inode;
        fs.set_xattr(strict, b"user.ebb.outside", b"open", SetXattrCondition::Any)
            .await
            .expect("set");
        flush(&fs).await;
        let unusual = [
            ("a/large", Ok(large)),
            ("a/empty", Ok(Vec::new())),
            ("link/0", Ok(content("a/0/0"))),
            ("/a/1/../0/./2", Ok(content("a/0/2"))),
            (deep.as_str(), Ok(content(&deep))),
            ("strict/f", Ok(content("strict/f"))),
            ("a/missing", Err(libc::ENOENT)),
            ("missing/f", Err(libc::ENOENT)),
            ("a/0", Err(libc::EISDIR)),
            ("", Err(libc::EISDIR)),
            ("a/large/f", Err(libc::ENOTDIR)),
            ("a/\0", Err(libc::EINVAL)),
        ];
        let mut expected: Vec<_> = usual.iter().map(|p| (p.clone(), Ok(content(p)))).collect();
        expected.extend(unusual.map(|(path, result)| (path.to_owned(), result)));
        expected.shuffle(&mut StdRng::seed_from_u64(2));
        let (paths, results): (Vec<String>, Vec<_>) = expected.into_iter().unzip();
        let reader = cluster.fs("reader").await;
        for ((path, got), expected) in paths.iter().zip(read(&reader, &paths).await).zip(&results) {
            assert!(got == *expected, "{path:?}: {:?}", got.map(|bytes| bytes.len()));
        }
        let sent = reader.stats();
        // Single reads look up each name of their paths. Only `strict/f` needs a handle.
        assert!(sent.leader_queries.count <= FETCH_PATH_DEPTH_MAX as u64 + 30, "{sent:?}");
        assert!(sent.node_reads.count <= 12 && sent.leader_changes.count >= 1, "{sent:?}");
        let library = connect(&cluster, "library").await;
        let got = library.get_many(&["a/0/0", "a/missing"]).await;
        assert_eq!(got[0].as_ref().expect("there"), &content("a/0/0"));
        let error = got[1].as_ref().expect_err("missing");
        assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains("a/missing"));
        assert!(library.get_many::<&str>(&[]).await.is_empty());
    });
}

/// A client reads all files. Then it, or another client, changes one.
#[test]
fn a_batch_shows_each_change_that_has_returned() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let clients = [cluster.queueing_fs("reader").await, cluster.queueing_fs("other").await];
        for seed in seeds(1) {
            let (mut rng, top) = (StdRng::seed_from_u64(seed), format!("top-{seed}"));
            let paths = shuffled_paths(&[&top]);
            put(&cluster, &paths).await;
            let mut tree: BTreeMap<_, _> = paths.iter().map(|p| (p.clone(), content(p))).collect();
            for round in 0..80 {
                let fs = &clients[rng.random_range(0..2)];
                let [path, other] =
                    [(); 2].map(|()| paths[rng.random_range(0..paths.len())].clone());
                let (dir, name) = fs.resolve_parent(path.as_bytes()).await.expect("there");
                let inode = fs.lookup(dir.inode, &name).await.ok().map(|attr| attr.inode);
                match (rng.random_range(0..5), inode) {
                    (0, _) | (_, None) => {
                        let new = format!("round {round}").into_bytes();
                        fs.write_file(path.as_bytes(), &new, 0o644, OWNER).await.expect("written");
                        tree.insert(path, new);
                    }
                    (1, Some(inode)) => {
                        let flags = OpenFlags { write: true, ..OpenFlags::default() };
                        let file = fs.open(inode, flags).await.expect("opened").handle;
                        fs.write(file, 0, &[round]).await.expect("written");
                        tree.entry(path.clone()).or_default()[0] = round;
                        // An own write shows before its commit.
                        let got = read(fs, &[path.clone(), other]).await;
                        assert!(
                            got[0].as_ref() == Ok(&tree[&path]),
                            "EBB_SEED={seed}, round {round}"
                        );
                        fs.release(file).await.expect("closed");
                    }
                    (2, Some(inode)) => {
                        let set = SetAttr { size: Some(5), ..SetAttr::default() };
                        fs.setattr(inode, set).await.expect("a truncate");
                        tree.entry(path).or_default().truncate(5);
                    }
                    (3, _) => {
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
                if round == 40 {
                    flush(fs).await;
                }
                for (path, got) in paths.iter().zip(read(&clients[0], &paths).await) {
                    let expected = tree.get(path).cloned().ok_or(libc::ENOENT);
                    assert!(got == expected, "EBB_SEED={seed}, round {round}, {path}");
                }
            }
        }
    });
}

/// Asks the leader for files directly. Returns whether each was opened, or the errno.
async fn fetch(fs: &FileSystem, dir: InodeId, paths: &[&str]) -> Result<Vec<bool>, i32> {
    let names = |path: &&str| path.split('/').map(|name| name.as_bytes().to_vec()).collect();
    let query = Query::FetchPaths { dir, paths: paths.iter().map(names).collect() };
    match fs.cluster().query(query).await.map_err(|e| e.errno())? {
        QueryReply::FetchedPaths(Some(r)) => Ok(r.files.iter().map(Option::is_some).collect()),
        QueryReply::FetchedPaths(None) => Ok(vec![false; paths.len()]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_token_gets_one_batch_for_each_volume_and_no_file_of_another_user() {
    ebb_sim::test(|| async {
        let team = Team::start(3).await;
        let bob = team.fs("bob").await;
        let job = bob.cluster().begin_job("j", JobHints::default(), TIMEOUT).await.expect("begun");
        let job_dir = job.dir_path();
        let paths = shuffled_paths(&["users/bob/a", "users/bob/b", "shared", job_dir.as_str()]);
        put(&team.cluster, &paths).await;
        move_to_nodes(&team.cluster, &paths).await;
        // Each of the three volumes needs one request to find its top directory, and one batch. The
        // job's bytes come with the reply.
        expect_requests(&team.cluster, async || team.fs("bob").await, &paths, [6, 2]).await;
        let mixed = ["users/bob/f", "users/ada/f", "shared/f", "users", "f"].map(String::from);
        let (old, missing) = (Ok(b"old".to_vec()), Err(libc::ENOENT));
        let expected = [old.clone(), missing.clone(), old, Err(libc::EISDIR), missing];
        assert_eq!(read(&bob, &mixed).await, expected);
        // Together, these paths are longer than a token's request may be.
        let long = format!("users/bob/{0}/{0}/{0}/{0}", "n".repeat(240));
        put(&team.cluster, std::slice::from_ref(&long)).await;
        requests_of_read(&bob, &vec![long; FETCH_PATHS_MAX]).await;

        let (own, hers) = (team.inode("users/bob").await, team.inode("users/ada").await);
        until("the session has a lease", || async {
            let opened = fetch(&bob, own, &["f", "../ada/f", "./f"]).await.expect("a reply");
            assert!(!opened[1] && !opened[2], "{opened:?}");
            opened[0].then_some(())
        })
        .await;
        assert_eq!(fetch(&bob, hers, &["f"]).await, Err(libc::ESTALE));
        assert_eq!(fetch(&bob, team.inode("users").await, &["ada/f"]).await, Err(libc::ESTALE));
        assert_eq!(fetch(&bob, own, &["f"; FETCH_PATHS_MAX + 1]).await, Err(libc::EINVAL));
        let deep = "d/".repeat(FETCH_PATH_DEPTH_MAX);
        assert_eq!(fetch(&bob, own, &[&deep]).await, Err(libc::EINVAL));
    });
}

/// A mount's kernel sends a lookup and an open for each file.
#[test]
fn lookups_bring_open_leases_only_while_opens_follow_them() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let mut paths =
            shuffled_paths(&["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"]);
        // In a shuffled order some lookups come in name order by chance, and prefetch entries.
        paths.sort_by(|a, b| b.cmp(a));
        put(&cluster, &paths).await;
        // A flush during the count would recall leases.
        flush(&cluster.fs("operator").await).await;
        let fs = cluster.leased_fs("reader").await;
        for path in &paths {
            fs.resolve_parent(path.as_bytes()).await.expect("there");
        }
        let queries_to_read = async |paths: &[String]| {
            let before = fs.stats().leader_queries.count;
            for path in paths {
                let attr = fs.resolve(path.as_bytes()).await.expect("there");
                assert_eq!(fs.read_file_by_inode(&attr).await.expect("read"), content(path));
            }
            fs.stats().leader_queries.count - before
        };
        let (first, later) =
            (queries_to_read(&paths[..8]).await, queries_to_read(&paths[8..100]).await);
        for path in &paths[100..230] {
            fs.resolve(path.as_bytes()).await.expect("there");
        }
        let after_stats = queries_to_read(&paths[230..231]).await;
        assert_eq!((later, after_stats), (92, 2), "after {first} queries for the first 8 files");
    });
}

/// A listing of the bucket lacks the mode and the owner, so each file needs a HEAD at first.
#[test]
fn the_first_lookup_or_open_of_a_listed_file_takes_one_request() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        for path in ["d/a", "d/b"] {
            cluster.s3().put(path, content(path).into());
        }
        let operator = cluster.fs("operator").await;
        let inode = operator.resolve(b"d").await.expect("there").inode;
        operator.readdir_with_partial_attrs(inode, b"", 10).await.expect("listed");
        let fs = cluster.leased_fs("reader").await;
        fs.resolve(b"d").await.expect("there");
        let before = fs.stats().leader_queries.count;
        for _ in 0..2 {
            fs.resolve(b"d/b").await.expect("there");
        }
        assert_eq!(fs.read_file(b"d/a").await.expect("read"), content("d/a"));
        let queries = fs.stats().leader_queries.count - before;
        assert_eq!(queries, 2, "two lookups of one file, and an open of another");
    });
}
