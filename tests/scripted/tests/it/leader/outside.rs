//! Changes that other programs make in the bucket are seen in time. No request waits for S3 while
//! the known metadata is young enough.

use super::common::*;
use ebb_bucket::Operation;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::*;
use ebb_sim::s3::{FaultKind, FaultRule};
use std::time::{Duration, Instant};

const ROOT: InodeId = InodeId::ROOT;

fn config(world: &World, outside_ms: u64) -> ebb_metaplane::MetaConfig {
    let mut config = world.config(7, "meta");
    config.timings.outside_ms = outside_ms;
    config
}

async fn count(c: &Client, what: &str) -> u64 {
    let counters = c.status().await.counters;
    counters.iter().find(|(name, _)| name == what).map_or(0, |(_, n)| *n)
}

async fn open(c: &Client, inode: InodeId) {
    let open = OpenMode::default();
    let OpReply::Opened(opened) = c.op(Op::Open { inode, open }).await.expect("opened") else {
        panic!("not opened")
    };
    c.op(Op::Release { handles: vec![opened.handle] }).await.expect("released");
}

#[test]
fn a_mkdir_of_a_name_that_is_too_long_starts_no_listing() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start_with(config(&world, 600)).await;
        let c = meta.session().await;
        c.entries(ROOT, 100).await;
        // The root directory is no longer in use after this.
        tokio::time::sleep(Duration::from_secs(120)).await;
        let c = meta.session().await;
        let before = count(&c, "s3_lists").await;
        let refused = c.mkdir(ROOT, &"x".repeat(2_000)).await;
        assert!(matches!(refused, Err(FsError::NameTooLong)), "{refused:?}");
        assert_eq!(count(&c, "s3_lists").await, before);
    });
}

#[test]
fn one_listing_compares_the_files_of_many_directories() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        for i in 0..240 {
            world.put(&format!("tree/d{}/f{i}", i % 12), b"x");
        }
        let meta = world.start_with(config(&world, 600)).await;
        let c = meta.session().await;
        let tree = c.lookup(ROOT, "tree").await.expect("there").inode;
        let mut files = Vec::new();
        for dir in c.entries(tree, 100).await {
            files.extend(c.entries(dir.attr.inode, 100).await.into_iter().map(|e| e.attr.inode));
        }
        assert_eq!(files.len(), 240);
        // Now the known metadata is too old.
        tokio::time::sleep(Duration::from_millis(700)).await;
        let before = (count(&c, "s3_heads").await, count(&c, "s3_lists").await);
        let begun = Instant::now();
        for file in &files {
            open(&c, *file).await;
        }
        let rounds = begun.elapsed().as_millis() as u64 / 300 + 2;
        let heads = count(&c, "s3_heads").await - before.0;
        let lists = count(&c, "s3_lists").await - before.1;
        assert!(heads <= 20, "{heads} HEADs for 240 files that nobody changed");
        assert!(lists <= rounds * 3, "{lists} LISTs in {rounds} rounds");
        // A file that another program changes is still noticed.
        world.put("tree/d3/f3", b"longer");
        let file = c.resolve("/tree/d3/f3").await.expect("there").inode;
        let took = seen("the new size", async || {
            let reply = c.query(Query::GetAttr(file)).await;
            matches!(reply, Ok(QueryReply::Attr(a)) if a.size == 6)
        });
        assert!(took.await < Duration::from_secs(5));
        meta.stop().await;
    });
}

#[test]
fn opens_in_many_directories_queue_few_listings_at_a_slow_s3() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        for i in 0..30 {
            world.put(&format!("d{i}/f"), b"x");
        }
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        let mut files = Vec::new();
        for i in 0..30 {
            files.push(c.resolve(&format!("/d{i}/f")).await.expect("there").inode);
        }
        world.s3.add_rule(FaultRule::for_every_request(
            Operation::List,
            FaultKind::Delay { ms: 60_000 },
        ));
        let before = (count(&c, "s3_heads").await, count(&c, "s3_lists").await);
        seen("a comparison that is long overdue", async || {
            for file in &files {
                open(&c, *file).await;
            }
            c.status().await.outside_age_ms > 2_500
        })
        .await;
        let lists = count(&c, "s3_lists").await - before.1;
        assert!(lists <= 10, "{lists} LISTs");
        assert_eq!(count(&c, "s3_heads").await, before.0, "an open sends no HEAD");
        world.s3.clear_rules();
        meta.stop().await;
    });
}

/// The subtree of `d` exceeds a page, so `d` is listed with a delimiter. Its parent is not listed.
#[test]
fn changes_show_in_a_directory_with_a_large_subtree() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        (0..1_010).for_each(|i| world.put(&format!("d/large/{i}"), b""));
        for key in ["d/x", "d/y", "d/z"] {
            world.put(key, b"old");
        }
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        let d = c.lookup(ROOT, "d").await.expect("there").inode;
        assert_eq!(c.names(d, 10).await, ["large", "x", "y", "z"]);
        for key in ["d/x", "d/y"] {
            world.bucket.delete(key, None).await.expect("deleted");
        }
        for key in ["d/new", "d/y/below", "d/z"] {
            world.put(key, b"longer");
        }
        seen("all changes", async || {
            let entries = c.entries(d, 10).await;
            let is_dir = |entry: &query::DirEntry| entry.attr.kind == FileKind::Directory;
            let found = entries.iter().map(|e| (&e.name[..], (!is_dir(e)).then_some(e.attr.size)));
            found.eq([(&b"large"[..], None), (b"new", Some(6)), (b"y", None), (b"z", Some(6))])
        })
        .await;
        meta.stop().await;
    });
}

/// The opens wait longer than a second for the two permits, and S3 answers all the time.
#[test]
fn an_open_that_must_ask_s3_waits_for_its_permit() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        for i in 0..30 {
            world.put(&format!("f{i}"), b"old");
        }
        let mut config = config(&world, 3_600_000);
        config.bucket.concurrency = 4;
        let meta = world.start_with(config).await;
        let c = meta.session().await;
        let (name, value) = (b"user.ebb.outside".to_vec(), Some(b"open".to_vec()));
        let how = xattr::SetXattrCondition::Any;
        c.op(Op::SetXattr { inode: ROOT, name, value, how }).await.expect("set");
        let files = Vec::from_iter(c.entries(ROOT, 100).await.into_iter().map(|e| e.attr.inode));
        let mut clients = Vec::new();
        for i in 0..30 {
            world.put(&format!("f{i}"), b"longer");
            clients.push(meta.session().await);
        }
        let delay = FaultRule::for_every_request(Operation::Head, FaultKind::Delay { ms: 120 });
        world.s3.add_rule(delay);
        let opens = clients
            .iter()
            .zip(files)
            .map(|(c, inode)| c.op(Op::Open { inode, open: OpenMode::default() }));
        for reply in futures::future::join_all(opens).await {
            assert!(matches!(&reply, Ok(OpReply::Opened(o)) if o.attr.size == 6), "{reply:?}");
        }
        world.s3.clear_rules();
        meta.stop().await;
    });
}

#[test]
fn the_same_bytes_written_again_with_another_mode_or_time_are_seen() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("d/f", b"same");
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        let first = c.resolve("/d/f").await.expect("there");
        let own = c.touch(ROOT, "own").await;
        c.flush().await;
        let get = async |inode| match c.query(Query::GetAttr(inode)).await.expect("there") {
            QueryReply::Attr(attr) => attr,
            other => panic!("{other:?}"),
        };
        let own_before = get(own).await;
        // S3 reports times in whole seconds.
        seen("another time", async || {
            world.put("d/f", b"same");
            get(first.inode).await.mtime > first.mtime
        })
        .await;
        let mode = [("file-permissions".to_owned(), "0100755".to_owned())].into();
        seen("another mode", async || {
            let put = world.bucket.put("d/f", b"same", &mode, &ebb_bucket::WritePrecondition::None);
            put.await.expect("a put");
            get(first.inode).await.mode == 0o755
        })
        .await;
        let last = get(first.inode).await;
        assert_eq!((last.size, last.content_id), (4, first.content_id), "the bytes are the same");
        assert_eq!(get(own).await, own_before, "the cluster's own objects count as unchanged");
        meta.stop().await;
    });
}

/// No page here has attributes or a lease, and no reader sees a whole directory.
#[test]
fn a_reader_of_a_part_of_a_directory_sees_changes() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        // One LIST leaves `large` incomplete. `small` has a subdirectory, so it needs a delimiter.
        let mut keys = Vec::from_iter((0..1_000).map(|n| format!("large/z{n:03}")));
        keys.extend(
            ["large/a", "large/b", "small/a", "small/b", "small/z000/f"].map(str::to_owned),
        );
        keys.iter().for_each(|key| world.put(key, b"x"));
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        for (dir, after, limit) in [("large", "", 3), ("small", "a", 2)] {
            let inode = c.lookup(ROOT, dir).await.expect("there").inode;
            let shows = async |name: &str| {
                let query = Query::ReadNames { inode, after: after.as_bytes().to_vec(), limit };
                match c.query(query).await {
                    Ok(QueryReply::Page { entries, .. }) => {
                        entries.iter().any(|entry| entry.name == name.as_bytes())
                    }
                    other => panic!("not a page: {other:?}"),
                }
            };
            assert!(shows("b").await, "{dir} lacks b");
            world.bucket.delete(&format!("{dir}/b"), None).await.expect("deleted");
            world.put(&format!("{dir}/c"), b"x");
            seen(dir, async || shows("c").await && !shows("b").await).await;
        }
        meta.stop().await;
    });
}

#[test]
fn clients_hardly_wait_for_an_s3_server_that_is_silent() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("d/f", b"one");
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        let d = c.lookup(ROOT, "d").await.expect("there").inode;
        assert_eq!(c.names(d, 10).await, ["f"]);
        let f = c.lookup(d, "f").await.expect("there").inode;
        for operation in [Operation::Head, Operation::List, Operation::Get] {
            world
                .s3
                .add_rule(FaultRule::for_every_request(operation, FaultKind::Delay { ms: 60_000 }));
        }
        let begun = Instant::now();
        for i in 0..8 {
            tokio::time::sleep(Duration::from_millis(350)).await;
            open(&c, f).await;
            assert_eq!(c.lookup(d, &format!("missing{i}")).await, Err(FsError::NotFound));
            assert_eq!(c.names(d, 100).await.len(), 1 + i);
            c.touch(d, &format!("new{i}")).await;
        }
        let waited = begun.elapsed() - Duration::from_millis(8 * 350);
        assert!(waited < Duration::from_secs(4), "clients waited {waited:?} for S3");
        world.s3.clear_rules();
        meta.stop().await;
    });
}

/// The HEAD reaches S3 when a rename has moved the object away, and finds nothing at the old key.
#[test]
fn a_late_head_of_a_renamed_files_old_key_doesnt_remove_the_file() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("before", b"checkpoint");
        let meta = world.start_with(config(&world, 3_600_000)).await;
        let (c, other) = (meta.session().await, meta.session().await);
        assert_eq!(c.names(ROOT, 10).await, ["before"]);
        let file = c.lookup(ROOT, "before").await.expect("there").inode;
        let heads = count(&c, "s3_heads").await;
        let delay = FaultRule::for_next_requests(Operation::Head, 1, FaultKind::Delay { ms: 700 });
        world.s3.add_rule(delay.with_key_containing("before"));
        let rename = async {
            seen("the HEAD", async || count(&c, "s3_heads").await > heads).await;
            c.rename(ROOT, "before", ROOT, "after", 0).await.expect("renamed");
            c.settle().await;
        };
        let (compared, ()) = tokio::join!(other.query(Query::CompareWithS3(file)), rename);
        assert!(compared.is_ok(), "{compared:?}");
        assert_eq!(c.lookup(ROOT, "after").await.map(|attr| attr.inode), Ok(file));
        assert_eq!(world.keys(), ["after"]);
        meta.stop().await;
    });
}

#[test]
fn a_page_for_its_neighbour_leaves_a_file_with_never_alone() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        for key in ["a/f", "b/f"] {
            world.put(key, b"old");
        }
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        let b = c.lookup(ROOT, "b").await.expect("there").inode;
        let (name, value) = (b"user.ebb.outside".to_vec(), Some(b"never".to_vec()));
        let how = xattr::SetXattrCondition::Any;
        c.op(Op::SetXattr { inode: b, name, value, how }).await.expect("set");
        assert_eq!(c.resolve("/b/f").await.expect("there").size, 3);
        assert_eq!(c.resolve("/a/f").await.expect("there").size, 3);
        world.put("b/f", b"longer");
        // The page that shows the second change begins after the first has been applied.
        for content in [&b"four"[..], b"five!"] {
            world.put("a/f", content);
            let size = content.len() as u64;
            seen("the new size", async || c.resolve("/a/f").await.is_ok_and(|a| a.size == size))
                .await;
        }
        assert_eq!(c.resolve("/b/f").await.expect("there").size, 3);
        meta.stop().await;
    });
}

#[test]
fn a_change_is_seen_although_s3_refuses_the_head() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        for key in ["d/secret", "d/secret-kept", "d/secret-removed"] {
            world.put(key, b"one");
        }
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        let d = c.lookup(ROOT, "d").await.expect("there").inode;
        let sizes = async || Vec::from_iter(c.entries(d, 10).await.iter().map(|e| e.attr.size));
        assert_eq!(sizes().await, [3, 3, 3]);
        // One permission covers both requests. A refused HEAD alone counts as a passing fault.
        for operation in [Operation::Head, Operation::Get] {
            let denied = FaultRule::for_every_request(operation, FaultKind::Denied);
            world.s3.add_rule(denied.with_key_containing("secret"));
        }
        world.put("d/secret", b"longer");
        world.bucket.delete("d/secret-removed", None).await.expect("deleted");
        seen("the new size and the removal", async || sizes().await == [6, 3]).await;
        meta.stop().await;
    });
}

#[test]
fn the_age_grows_while_a_difference_cant_be_confirmed() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("d/changed", b"one");
        let meta = world.start_with(config(&world, 300)).await;
        let c = meta.session().await;
        let file = c.resolve("/d/changed").await.expect("there").inode;
        let slow = FaultRule::for_every_request(Operation::Head, FaultKind::Delay { ms: 11_000 });
        world.s3.add_rule(slow.with_key_containing("changed"));
        world.put("d/changed", b"longer");
        let size = async || match c.query(Query::GetAttr(file)).await {
            Ok(QueryReply::Attr(attr)) => attr.size,
            other => panic!("not attributes: {other:?}"),
        };
        // Pages that counted as compared would keep the age at about two timeouts of a HEAD.
        for _ in 0..35 {
            assert_eq!(size().await, 3);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(c.status().await.outside_age_ms > 30_000);
        world.s3.clear_rules();
        seen("the new size", async || size().await == 6).await;
        meta.stop().await;
    });
}
