//! An existing bucket: its files appear page by page, with their attributes. Changes by other
//! programs are seen at the next open, and their objects are never lost.

use super::common::*;
use ebb_bucket::Operation;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::op::OpenMode;
use ebb_metaplane_protocol::*;
use ebb_sim::s3::{FaultKind, FaultRule, S3Faults};
use std::time::{Duration, Instant};

const ROOT: InodeId = InodeId::ROOT;

fn lists(s: &ClusterStatus) -> u64 {
    s.counters.iter().find(|c| c.0 == "s3_lists").map_or(0, |c| c.1)
}

#[test]
fn names_are_found_without_a_listing_and_the_clusters_own_are_hidden() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("x/y/file", b"12345");
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        assert_eq!(c.resolve("/x/y/file").await.expect("found").size, 5);
        assert_eq!(c.resolve("/x/y/none").await, Err(FsError::NotFound));
        assert_eq!(c.resolve("/x/y/file/z").await, Err(FsError::NotDirectory));
        assert_eq!(c.lookup(ROOT, ".ebb").await, Err(FsError::NotFound));
        assert_eq!(c.names(ROOT, 10).await, ["x"]);
        let y = c.resolve("/x/y").await.expect("found").inode;
        let parent = c.query(Query::Parent(y)).await;
        assert!(matches!(parent, Ok(QueryReply::Attr(x)) if x.kind == FileKind::Directory));
        // A directory that isn't empty in S3 can't be removed.
        let x = c.resolve("/x").await.expect("found").inode;
        let rmdir = Op::Rmdir { parent: x, name: b"y".to_vec(), caller_uid: None };
        assert_eq!(c.op(rmdir).await, Err(FsError::NotEmpty));
        // A whole subtree moves, although it was never listed.
        c.rename(ROOT, "x", ROOT, "new", 0).await.expect("renamed");
        c.settle().await;
        let keys = world.keys();
        assert!(keys.contains(&"new/y/file".to_owned()), "{keys:?}");
        assert!(!keys.iter().any(|k| k.starts_with("x/")), "{keys:?}");
        meta.stop().await;
    });
}

#[test]
fn a_directory_with_keys_that_no_path_shows_is_neither_removed_nor_renamed() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let long = format!("long/{}", "x".repeat(300));
        let unmappable = ["empty//in", "dots/../in", "dot/.", "beside/k/in", &long];
        world.put("beside/k", b"a file");
        for key in unmappable {
            world.put(key, b"theirs");
        }
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        c.mkdir(ROOT, "above").await.expect("made");
        for key in unmappable {
            let name = key.split('/').next().expect("a part");
            let dir = c.lookup(ROOT, name).await.expect("there").inode;
            for found in c.names(dir, 10).await {
                c.unlink(dir, &found).await.expect("removed");
            }
            let refused = |reply: FsResult<OpReply>| match reply {
                Err(FsError::NotPermitted(why)) => {
                    assert!(why.contains(&format!("'{name}/")), "{why}");
                }
                other => panic!("{key}: {other:?}"),
            };
            refused(c.rename(ROOT, name, ROOT, "new", 0).await);
            refused(c.op(Op::Rmdir { parent: ROOT, name: name.into(), caller_uid: None }).await);
            assert!(world.head(key).await.is_some(), "{key} stays");
            world.bucket.delete(key, None).await.expect("deleted");
            c.op(Op::Rmdir { parent: ROOT, name: name.into(), caller_uid: None })
                .await
                .expect("nothing is in the way");
        }
        c.flush().await;
        assert_eq!(world.keys(), ["above/"]);
        meta.stop().await;
    });
}

/// Makes each open check the object in S3.
async fn ask_at_each_open(c: &Client) {
    let (name, value) = (b"user.ebb.outside".to_vec(), Some(b"open".to_vec()));
    let op = Op::SetXattr { inode: ROOT, name, value, how: xattr::SetXattrCondition::Any };
    c.op(op).await.expect("set");
}

async fn open(c: &Client, inode: InodeId) -> FsResult<OpenFileReply> {
    let open = OpenMode::default();
    match c.op(Op::Open { inode, open }).await? {
        OpReply::Opened(o) => Ok(*o),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_change_from_outside_is_seen_at_the_next_open() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("f", b"one");
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        ask_at_each_open(&c).await;
        let f = c.lookup(ROOT, "f").await.expect("there").inode;
        let first = open(&c, f).await.expect("opened");
        world.put("f", b"another");
        let second = open(&c, f).await.expect("opened");
        assert_eq!((second.attr.size, second.attr.inode), (7, f));
        assert!(second.object_lineage > first.object_lineage, "older handles become stale");
        let old = Op::Regrant { handle: first.handle, write: false, write_end: 0 };
        assert_eq!(c.op(old).await, Err(FsError::Stale));
        world.bucket.delete("f", None).await.expect("deleted");
        // A session that has the file open keeps the inode. The name is gone.
        let _ = open(&c, f).await;
        assert_eq!(c.lookup(ROOT, "f").await, Err(FsError::NotFound));
        meta.stop().await;
    });
}

#[test]
fn objects_made_and_removed_outside_show_in_a_listed_directory() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("d/old", b"1");
        world.put("d/stays", b"2");
        let mut config = world.config(7, "meta");
        config.timings.outside_ms = 300;
        let meta = world.start_with(config).await;
        let c = meta.session().await;
        let d = c.lookup(ROOT, "d").await.expect("there").inode;
        assert_eq!(c.names(d, 10).await, ["old", "stays"]);
        let pause = || tokio::time::sleep(Duration::from_millis(350));
        // Looks up a new name before any listing.
        world.put("d/new", b"333");
        world.put("d/sub/file", b"4");
        pause().await;
        seen("the new name", async || c.lookup(d, "new").await.is_ok_and(|a| a.size == 3)).await;
        // Lists the directory. Dirty files stay, and a file that was removed here doesn't return.
        world.bucket.delete("d/old", None).await.expect("deleted");
        let dirty = c.touch(d, "dirty").await;
        world.s3.add_rule(FaultRule::for_every_request(
            Operation::Delete,
            FaultKind::Delay { ms: 4_000 },
        ));
        c.unlink(d, "stays").await.expect("removed");
        let left = ["dirty", "new", "sub"];
        seen("the listing", async || c.names(d, 10).await == left).await;
        assert_eq!(c.lookup(d, "stays").await, Err(FsError::NotFound));
        assert!(world.head("d/stays").await.is_some(), "its delete is delayed");
        assert_eq!(c.lookup(d, "dirty").await.expect("kept").inode, dirty);
        world.s3.clear_rules();
        c.settle().await;
        // The dirty file has been stored meanwhile, and still exists.
        pause().await;
        assert_eq!(c.names(d, 10).await, ["dirty", "new", "sub"]);
        assert_eq!(world.keys(), ["d/", "d/dirty", "d/new", "d/sub/file"]);
        // The same in a directory that was made here.
        let own = c.mkdir(ROOT, "own").await.expect("made").inode;
        c.create(own, "mine").await.expect("made");
        assert_eq!(c.batch(1, vec![own]).await.delegated_dirs, [own]);
        world.put("own/theirs", b"5");
        let query = Query::ReadDir { inode: own, after: Vec::new(), limit: 10 };
        let as_holder = Request::Query { session: c.session, query };
        seen("the new name", async || {
            match c.meta.call(&as_holder, TIMEOUT).await.expect("an answer") {
                Response::Query(Ok(QueryReply::Page { entries, .. })) => {
                    entries.iter().map(|entry| &entry.name[..]).eq([&b"mine"[..], b"theirs"])
                }
                other => panic!("not a page: {other:?}"),
            }
        })
        .await;
        assert!(
            c.batch(2, Vec::new()).await.are_delegations_recalled,
            "other programs add names here"
        );
        meta.stop().await;
    });
}

/// Lookups of missing names ask S3 only now and then, not each time.
#[test]
fn look_ups_of_missing_names_seldom_ask_s3() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut config = world.config(7, "meta");
        config.timings.outside_ms = 500;
        let meta = world.start_with(config).await;
        let c = meta.session().await;
        let d = c.mkdir(ROOT, "d").await.expect("made").inode;
        let before = lists(&c.status().await);
        let begun = Instant::now();
        let mut asked = 0u64;
        while begun.elapsed() < Duration::from_millis(2_200) {
            assert_eq!(c.lookup(d, &format!("n{asked}")).await, Err(FsError::NotFound));
            asked += 1;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(asked > 100, "only {asked} lookups");
        let lists = lists(&c.status().await) - before;
        // Each time the names are too old, there is one listing, and one scan from the requested
        // name on.
        let times = begun.elapsed().as_millis() as u64 / 500 + 1;
        assert!((1..=times * 2).contains(&lists), "{lists} lists for {asked} names");
        meta.stop().await;
    });
}

#[test]
fn another_writers_object_keeps_the_name_and_ours_gets_another() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        let ours = c.touch(ROOT, "name").await;
        // Another program puts an object with this name between the create and the flush.
        world.put("name", b"theirs");
        c.settle().await;
        let names = c.names(ROOT, 10).await;
        assert_eq!(names.len(), 2, "{names:?}");
        assert!(names[1].starts_with("name.conflict-"), "{names:?}");
        assert_eq!(c.lookup(ROOT, "name").await.expect("theirs").size, 6);
        assert_eq!(c.lookup(ROOT, &names[1]).await.expect("ours").inode, ours);
        assert_eq!(world.keys(), names);
        assert_eq!(
            world.bucket.get_bytes("name", None, 0..6).await.expect("read").as_ref(),
            b"theirs"
        );
        meta.stop().await;
    });
}

#[test]
fn known_names_are_served_while_s3_is_away() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        world.put("f", b"one");
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        ask_at_each_open(&c).await;
        let f = c.lookup(ROOT, "f").await.expect("there").inode;
        assert_eq!(c.names(ROOT, 10).await, ["f"]);
        world.s3.set_faults(S3Faults { is_away: true, ..S3Faults::default() });
        for _ in 0..5 {
            open(&c, f).await.expect("opened from what is known");
        }
        c.touch(ROOT, "made meanwhile").await;
        assert!(c.status().await.s3_error.is_some());
        world.s3.set_faults(S3Faults::default());
        c.settle().await;
        assert_eq!(world.keys(), ["f", "made meanwhile"]);
        meta.stop().await;
    });
}

mod long {
    use super::*;

    #[test]
    fn a_bucket_of_many_keys_appears_whole_and_lazily() {
        ebb_sim::test(|| async {
            let world = World::new().await;
            let mut names: Vec<String> = (0..2_300).map(|i| format!("f{i:05}")).collect();
            // Names whose keys sort in another order than the names.
            names.extend(["a", "a-b", "a.txt", "z z", "zz~"].map(str::to_owned));
            for name in &names {
                world.put(if name == "a" { "a/x" } else { name.as_str() }, b"x");
            }
            world.put("a/deep/er", b"y");
            names.sort_unstable();

            let meta = world.start(7, "meta").await;
            let c = meta.session().await;
            // The first entries need only the first page.
            let first = c.query(Query::ReadDir { inode: ROOT, after: Vec::new(), limit: 20 }).await;
            let Ok(QueryReply::Page { entries, end: false }) = first else { panic!("{first:?}") };
            assert!(
                !entries.is_empty()
                    && entries.iter().all(|e| e.name <= names[20].as_bytes().to_vec())
            );
            let early = lists(&c.status().await);
            assert!(early <= 2, "{early} pages were listed for 20 entries");
            assert_eq!(c.names(ROOT, 700).await, names);
            assert_eq!(
                c.names(c.lookup(ROOT, "a").await.expect("a").inode, 10).await,
                ["deep", "x"]
            );
            // A completely listed directory needs no more S3 requests, not even for a missing name.
            let listed = lists(&c.status().await);
            assert_eq!(c.lookup(ROOT, "nothing").await, Err(FsError::NotFound));
            assert_eq!(lists(&c.status().await), listed);
            assert_eq!(c.status().await.dirty_inodes, 0);
            meta.stop().await;
        });
    }
}
