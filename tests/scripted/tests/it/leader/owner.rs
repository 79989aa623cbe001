//! A bucket has one owner, and is enough to start a cluster again.

use super::common::*;
use crate::common::SECOND;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane::MetaError;
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_metaplane_protocol::*;
use ebb_sim::os::Machine;
use ebb_sim::s3::FaultKind;
use tokio::time::{sleep, timeout};

const ROOT: InodeId = InodeId::ROOT;

#[test]
fn a_bucket_alone_is_enough_to_wake() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        let d = c.mkdir(ROOT, "d").await.expect("made").inode;
        c.touch(d, "f").await;
        c.symlink(d, "l", "f").await.expect("made");
        let old = c.resolve("/d/f").await.expect("there");
        let report = c.shutdown().await;
        assert_eq!(report.flushed_inode_count, 3);
        assert_eq!(c.mkdir(ROOT, "late").await, Err(FsError::ShuttingDown));
        meta.stop().await;

        // A new directory and a new cluster: only the bucket is left.
        let meta = world.start(8, "fresh").await;
        let c = meta.session().await;
        let f = c.resolve("/d/f").await.expect("there");
        assert_ne!(f.inode, old.inode, "a new incarnation reuses no inode ids");
        assert_eq!((f.mode, f.uid, f.gid, f.mtime), (old.mode, old.uid, old.gid, old.mtime));
        assert_eq!(c.resolve("/d").await.expect("there").mode, 0o750);
        assert_eq!(c.resolve("/d/l").await.expect("there").kind, FileKind::Symlink);
        assert_eq!(c.status().await.map.incarnation.0, 2);
        meta.stop().await;
    });
}

#[test]
fn a_shutdown_can_be_taken_back() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        c.touch(ROOT, "f").await;
        c.shutdown().await;
        assert_eq!(c.shutdown().await.dirty_inode_count, 0, "a repeated shutdown reports the same");
        c.admin(AdminCall::Resume).await.expect("resumed");
        c.touch(ROOT, "g").await;
        c.settle().await;
        assert_eq!(world.keys(), ["f", "g"]);
        // The cluster is shut down, then started again with the same directory.
        c.shutdown().await;
        meta.stop().await;
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        assert_eq!(c.names(ROOT, 10).await, ["f", "g"]);
        c.touch(ROOT, "h").await;
        c.settle().await;
        meta.stop().await;
    });
}

#[test]
fn a_bucket_that_another_cluster_holds_is_refused_unless_stolen() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        c.touch(ROOT, "f").await;
        c.settle().await;
        let refused = world.refusal(world.config(8, "thief")).await;
        assert!(matches!(refused, MetaError::Owned { .. }), "{refused}");
        assert!(refused.to_string().contains("--steal-bucket"), "{refused}");
        let mut config = world.config(8, "thief2");
        config.steal_bucket = true;
        let thief = world.start_with(config).await;
        let t = thief.session().await;
        assert_eq!(t.names(ROOT, 10).await, ["f"]);
        // The old owner notices the loss at its next renewal and stores nothing more. Here it
        // stops.
        meta.stop().await;
        let refused = world.refusal(world.config(7, "meta")).await;
        assert!(
            matches!(refused, MetaError::OtherCluster { .. } | MetaError::Owned { .. }),
            "{refused}"
        );
        thief.stop().await;
    });
}

/// With an emptied directory, a cluster doesn't start from the bucket unless its configuration says
/// so: unflushed data isn't given up silently. And a founder that lost its group's state founds no
/// second group.
#[test]
fn a_group_that_lost_its_directory_does_not_begin_anew_unasked() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        c.touch(ROOT, "f").await;
        c.settle().await;
        c.touch(ROOT, "unflushed").await;
        meta.stop().await;
        let refused = world.refusal(world.config(7, "emptied")).await;
        assert!(matches!(refused, MetaError::LostGroup { .. }), "{refused}");
        for word in ["--steal-bucket", "ebb meta replace", "ebb meta load"] {
            assert!(refused.to_string().contains(word), "{refused}");
        }
        // The refused server has changed nothing: the one with the directory continues.
        let meta = world.start(7, "meta").await;
        let c = meta.session().await;
        assert_eq!(c.names(ROOT, 10).await, ["f", "unflushed"]);
        meta.stop().await;
        let mut config = world.config(7, "emptied");
        config.steal_bucket = true;
        let anew = world.start_with(config).await;
        let c = anew.session().await;
        assert_eq!(c.names(ROOT, 10).await, ["f"]);
        anew.stop().await;
    });
}

#[test]
fn a_new_or_sleeping_cluster_waits_for_its_bucket() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        meta.session().await.shutdown().await;
        meta.stop().await;
        world.s3.choose_faults_with(|_| Some(FaultKind::Hold));
        for (cluster, name) in [(7, "meta"), (8, "new")] {
            let mut config = world.config(cluster, name);
            config.s3_start_timeout_s = 20;
            let refused = world.refusal(config).await;
            assert!(matches!(refused, MetaError::S3Down { .. }), "{name}: {refused}");
        }
    });
}

#[test]
fn a_sole_voter_that_serves_without_its_bucket_changes_nothing_in_it_after_a_theft() {
    // The thief may still run, or may have shut down.
    for does_thief_shut_down in [false, true] {
        ebb_sim::test(move || async move {
            let world = World::new().await;
            let meta = world.start(7, "meta").await;
            let c = meta.session().await;
            c.touch(ROOT, "stored").await;
            c.settle().await;
            meta.kill();

            let (machine, s3) = (Machine::find("meta").expect("a machine"), world.s3.machine());
            machine.set_unreachable(s3, true);
            let mut config = world.config(7, "meta");
            // A flag that is left over from the first start takes nothing back.
            (config.steal_bucket, config.timings.flush_after_ms) = (true, 100);
            let meta = world.start_with(config).await;
            let c = meta.session().await;
            c.touch(ROOT, "unflushed").await;
            c.unlink(ROOT, "stored").await.expect("removed");

            let mut config = world.config(8, "thief");
            config.steal_bucket = true;
            let thief = world.start_with(config).await;
            if does_thief_shut_down {
                thief.session().await.shutdown().await;
            }
            let owner = || world.s3.get(".ebb/owner").map(|object| object.body);
            let owner_of_thief = owner();
            machine.set_unreachable(s3, false);
            let is_lost = |warning: &String| warning.contains("another cluster took the bucket");
            let noticed = async {
                while !c.status().await.warnings.iter().any(is_lost) {
                    sleep(SECOND).await;
                }
            };
            timeout(120 * SECOND, noticed).await.expect("the status names the loss");
            let c = Client::open(meta.client.clone(), 2).await;
            assert!(matches!(c.mkdir(ROOT, "late").await, Err(FsError::NotPermitted(_))));
            assert_eq!(owner(), owner_of_thief);

            thief.kill();
            world.bucket.delete(".ebb/owner", None).await.expect("deleted");
            sleep(30 * SECOND).await;
            assert_eq!((owner(), world.keys()), (None, vec!["stored".to_owned()]));
        });
    }
}

#[test]
fn each_shard_refuses_new_files_after_a_theft_also_after_a_restart() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut config = world.config(7, "meta");
        config.shards = 2;
        let mut meta = world.start_with(config.clone()).await;
        let (c, mut dirs) = (meta.session().await, Vec::new());
        for shard in 0..2 {
            let mut names = (0..).map(|number| format!("d{number}"));
            let name = names.find(|name| shard_of_root_dir_entry(name.as_bytes(), 2) == shard);
            dirs.push(c.mkdir(ROOT, &name.expect("a name")).await.expect("made").inode);
        }
        let own_object = world.s3.get(".ebb/owner").expect("an owner").body;
        let mut of_thief = world.config(8, "thief");
        of_thief.steal_bucket = true;
        let thief = world.start_with(of_thief).await;
        sleep(15 * SECOND).await;
        let (machine, s3) = (Machine::find("meta").expect("a machine"), world.s3.machine());
        let steps =
            ["running", "without S3", "with S3", "no owner object", "a twin", "its own object"];
        for (step, client) in steps.into_iter().zip(2..) {
            machine.set_unreachable(s3, step == "without S3");
            if step == "no owner object" {
                thief.kill();
                world.bucket.delete(".ebb/owner", None).await.expect("deleted");
            } else if step == "a twin" {
                let of_twin = String::from_utf8_lossy(&own_object);
                world
                    .put(".ebb/owner", of_twin.replace(r#""group":""#, r#""group":"0"#).as_bytes());
            } else if step == "its own object" {
                world.put(".ebb/owner", &own_object);
            }
            if step != "running" {
                meta.kill();
                meta = world.start_with(config.clone()).await;
                sleep(10 * SECOND).await;
            }
            let c = Client::open(meta.client.clone(), client).await;
            for dir in &dirs {
                match c.mkdir(*dir, "new").await {
                    Ok(_) if step == "its own object" => {}
                    Err(FsError::NotPermitted(_)) if step != "its own object" => {}
                    other => panic!("{step}: {dir:?}: {other:?}"),
                }
            }
        }
    });
}

#[test]
fn a_sole_voter_remembers_a_theft_that_it_finds_at_its_start() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let meta = world.start(7, "meta").await;
        meta.session().await.touch(ROOT, "unflushed").await;
        meta.kill();
        let mut config = world.config(8, "thief");
        config.steal_bucket = true;
        world.start_with(config).await.kill();
        let refused = world.refusal(world.config(7, "meta")).await;
        assert!(matches!(refused, MetaError::Owned { .. }), "{refused}");

        world.bucket.delete(".ebb/owner", None).await.expect("deleted");
        let meta = world.start(7, "meta").await;
        let c = Client::open(meta.client.clone(), 2).await;
        c.resolve("/unflushed").await.expect("it can be copied out");
        assert!(matches!(c.mkdir(ROOT, "late").await, Err(FsError::NotPermitted(_))));
        sleep(30 * SECOND).await;
        assert!(world.s3.get(".ebb/owner").is_none(), "the bucket was taken back");
    });
}
