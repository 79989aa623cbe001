//! Flushes with data nodes. After a flush, the bucket has every acknowledged write, byte for
//! byte, whatever failed before.

use super::common::*;
use super::data_nodes::{MIB, Nodes, OWNER, ROOT, bytes, check, cluster, fs, until, write_at};
use ebb_bucket::Operation;
use ebb_client::{OpenFlags, SetAttr};
use ebb_metaplane_protocol::*;
use ebb_rpc::host::{self, Listener};
use ebb_sim::s3::{FaultKind, FaultRule};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::sync::watch;

/// The metadata of an object, with its tags.
async fn carried(world: &World, key: &str) -> ebb_bucket::Metadata {
    let mut all = world.head(key).await.unwrap_or_else(|| panic!("{key} is not there")).metadata;
    all.extend(world.bucket.tags_and_acl_as_headers(key).await.expect("told"));
    all
}

#[test]
fn headers_and_metadata_of_other_tools_survive_each_change() {
    ebb_sim::test(|| async {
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
            world.put(&format!("{name}/old.css"), b"css");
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
            check(&world, &key, &[vec![b'x'; size], b"more".to_vec()].concat());
        }
        for name in ["made-in/", "mode-of/", "elsewhere/", "left/", "own/"] {
            has(name, &of_bytes).await;
            check(&world, name, &[b'x'; 20]);
        }
        assert!(world.head("moved/").await.is_none(), "a flush ends when the old keys are gone");
        // S3 has no room for Ebbtide's metadata. The entries that are needed most are kept.
        let found = has("long", &long).await;
        assert_eq!(found.get("file-atime"), None);
        // New files get a content type by their name, as with other tools.
        assert_eq!(carried(&world, "made-in/new.css").await[":content-type"], "text/css");
        meta.stop().await;
        nodes.stop().await;
    });
}

/// A lost PUT, already given up, is applied late. It replaces the object with the file's clean
/// bytes.
#[test]
fn a_late_put_in_place_of_its_own_files_base_loses_nothing() {
    ebb_sim::test(|| async {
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
        world.s3.add_rule(
            FaultRule::for_next_requests(Operation::Put, 1, FaultKind::Late { ms: 1_000 })
                .with_key_containing("f"),
        );
        world.s3.add_rule(
            FaultRule::for_every_request(Operation::Put, FaultKind::InternalError)
                .with_key_containing("f"),
        );
        c.flush().await;
        change(2 * MIB, 7_000).await;
        until("the late request is applied", || async {
            world.head("f").await.is_some_and(|info| info.etag != was)
        })
        .await;
        world.s3.clear_rules();
        // Other attempts may also be applied late, and a flush may first have to wait for them.
        c.settle().await;
        check(&world, "f", &content);
        c.admin(AdminCall::Evict { inode: ROOT }).await.expect("evicted");
        let found = fs.read_file(b"f").await.expect("read back");
        assert!(found == content.as_slice(), "after eviction");
        assert_eq!(world.keys(), ["f"]);
        nodes.stop().await;
        meta.stop().await;
    });
}

/// The upload of another file keeps the key busy for longer than a few attempts take. The flush
/// waits for it.
#[test]
fn a_flush_waits_for_a_key_that_is_busy() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let (nodes, c) = cluster(&world, &meta, 1).await;
        let fs = fs(&meta.address).await;
        world.s3.add_rule(
            FaultRule::for_next_requests(Operation::Put, 1, FaultKind::Delay { ms: 3_000 })
                .with_key_containing("f"),
        );
        fs.write_file(b"f", b"old", 0o600, OWNER).await.expect("written");
        c.admin(AdminCall::Flush { inode: ROOT, wait: false }).await.expect("begun");
        until("the upload is in flight", || async { world.s3.rule_hit_count() > 0 }).await;
        fs.write_file(b"g", b"new", 0o600, OWNER).await.expect("written");
        fs.rename(ROOT, b"g", ROOT, b"f", 0).await.expect("renamed over");
        let report = c.flush().await;
        assert_eq!((report.dirty_inode_count, &report.failed_paths_and_reasons[..]), (0, &[][..]));
        check(&world, "f", b"new");
        c.settle().await;
        assert_eq!(world.keys(), ["f"]);
        nodes.stop().await;
        meta.stop().await;
    });
}

/// Another program replaces or deletes the object of a large file that is partly dirty.
#[test]
fn dirty_ranges_of_a_file_without_its_base_are_stored_and_no_byte_is_made_up() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let (nodes, c) = cluster(&world, &meta, 2).await;
        let fs = fs(&meta.address).await;
        let mut rng = StdRng::seed_from_u64(6);
        for (name, gone) in [("replaced", false), ("deleted", true)] {
            let content = bytes(&mut rng, 40 * MIB);
            let attr =
                fs.write_file(name.as_bytes(), &content, 0o640, OWNER).await.expect("written");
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
                world.put(name, b"foreign data");
            }
            c.settle().await;
            if gone {
                assert_eq!(c.lookup(ROOT, name).await, Err(FsError::NotFound));
            } else {
                check(&world, name, b"foreign data");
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
                check(&world, &key, piece);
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
    });
}

#[test]
fn an_unlink_and_a_new_file_during_an_upload_end_as_the_new_file() {
    ebb_sim::test(|| async {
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
            world.s3.add_rule(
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
            check(&world, &name, &new);
        }
        assert_eq!(world.keys(), ["f0", "f1"]);
        let leftovers = world.bucket.list_multipart_uploads("").await.expect("listed");
        assert_eq!(leftovers.len(), 0);
        nodes.stop().await;
        meta.stop().await;
    });
}

#[test]
fn the_status_says_why_files_are_not_in_s3() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("refused-get", &[7; 100_000]);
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
            world.s3.add_rule(
                FaultRule::for_every_request(op, FaultKind::Denied).with_key_containing("refused"),
            )
        };
        deny(Operation::Put);
        fs.write_file(b"refused-put", b"dirty for ever", 0o600, OWNER).await.expect("written");
        until("the status names the PUT", || async { names(error().await, "refused-put") }).await;
        world.s3.clear_rules();
        c.settle().await;
        assert!(world.head("refused-put").await.is_some());

        deny(Operation::Get);
        let refused = fs.read_file(b"refused-get").await.expect_err("a refusal isn't waited out");
        assert_eq!(refused.errno(), 13, "{refused}");
        until("the status names the GET", || async { names(error().await, "refused-get") }).await;
        world.s3.clear_rules();
        assert_eq!(fs.read_file(b"refused-get").await.expect("read").len(), 100_000);
        fs.close().await.expect("closed");
        nodes.stop().await;
        meta.stop().await;
    });
}

/// Forwards one connection, and reports everything that its server sends.
async fn overhear(listener: Box<dyn Listener>, to: String, heard: watch::Sender<Vec<u8>>) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let caller = listener.accept().await.expect("a caller");
    let server = host::current().connect(&to).await.expect("connected");
    let (mut asks, mut hears) = tokio::io::split(caller);
    let (mut says, mut takes) = tokio::io::split(server);
    tokio::spawn(async move { tokio::io::copy(&mut asks, &mut takes).await });
    let mut piece = vec![0; 1 << 16];
    while let Ok(n @ 1..) = says.read(&mut piece).await {
        heard.send_modify(|all| all.extend(&piece[..n]));
        if hears.write_all(&piece[..n]).await.is_err() {
            return;
        }
    }
}

#[test]
fn no_secret_crosses_the_network_in_clear_text() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let (listener, between) = listen().await;
        let (heard, hearing) = watch::channel(Vec::new());
        let listening = tokio::spawn(overhear(listener, meta.address.clone(), heard));
        let nodes = Nodes::start(&world, &between, 1);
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
    });
}

mod long {
    use super::*;

    #[test]
    fn files_of_every_size_reach_the_bucket_whole_and_changes_of_them_too() {
        ebb_sim::test(|| async {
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
                let attr =
                    fs.write_file(path.as_bytes(), &content, 0o600, OWNER).await.expect("written");
                files.push((path, attr.inode, content));
            }
            let report = c.settle().await;
            assert_eq!(
                (report.dirty_inode_count, &report.failed_paths_and_reasons[..]),
                (0, &[][..]),
                "{report:?}"
            );
            for (path, _, content) in &files {
                check(&world, path, content);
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
                check(&world, path, content);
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
                check(&world, path, content);
            }
            // After a rename, the objects follow.
            for (path, _, content) in &files {
                let new = format!("{path}-moved");
                fs.rename(ROOT, path.as_bytes(), ROOT, new.as_bytes(), 0).await.expect("renamed");
                c.settle().await;
                check(&world, &new, content);
                assert!(world.head(path).await.is_none());
            }
            c.admin(AdminCall::Evict { inode: ROOT }).await.expect("evicted");
            for (path, _, content) in &files {
                let found =
                    fs.read_file(format!("{path}-moved").as_bytes()).await.expect("read back");
                assert!(found == content.as_slice(), "{path} after eviction");
            }
            fs.close().await.expect("closed");
            nodes.stop().await;
            meta.stop().await;
        });
    }
}
