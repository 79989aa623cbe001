//! The file that ends a directory's output arrives after those that were closed before it, and so
//! does a delete anywhere in the bucket.

use super::super::rig::{MINUTE, run};
use super::{
    METADATA, SHARD, STORE_TIME_MAX, disturb, expect_order, finish, plan, start, wait_until_stored,
    write_and_rename,
};
use ebb_bucket::Operation::Put;
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind::{Delay, Hold};
use tokio::time::sleep;

/// Too large to wait for other new files.
fn large() -> Vec<u8> {
    vec![3; (1 << 20) + 1]
}

#[test]
fn in_an_unpacked_tree_only_the_last_files_of_a_directory_wait() {
    run(async |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        disturb(rig, "run/100/0", Hold);
        for dir in 100..130 {
            client.mkdir(&format!("run/{dir}")).await;
            for file in 0..20 {
                client.write(&format!("run/{dir}/{file}"), METADATA).await;
            }
        }
        sleep(2 * STORE_TIME_MAX).await;
        assert!(rig.has("run/100/5", METADATA), "an inner file waits");
        assert!(!rig.has("run/100/19", METADATA), "the last file does not wait");
        finish(rig).await;
        for dir in 100..130 {
            let [first, inner, last] = [0, 17, 19].map(|file| format!("run/{dir}/{file}"));
            expect_order(rig, since, &[&first, &last]);
            expect_order(rig, since, &[&inner, &last]);
        }
    });
}

/// No simulated time passes between these calls.
#[test]
fn a_marker_follows_the_renames_of_its_own_batch() {
    run(async |rig| {
        start(rig, plan()).await;
        let (mount, since) = (rig.mount().await, now());
        for number in 0..20 {
            let [part, marker] = ["part", "_SUCCESS"].map(|name| format!("run/{number}/{name}"));
            mount.mkdir(&format!("run/{number}")).await;
            write_and_rename(&mount, &part, METADATA).await;
            mount.write(&marker, "").await;
            mount.sync().await;
            wait_until_stored(rig, MINUTE).await;
            expect_order(rig, since, &[&part, &marker]);
        }
    });
}

#[test]
fn the_last_file_of_a_directory_waits_for_each_kind_of_file_there_and_below() {
    for slow in ["large", "renamed", "tiny", "small"] {
        run(async move |rig| {
            let (client, since) = (start(rig, plan()).await, now());
            client.mkdir("run/below").await;
            disturb(rig, slow, Hold);
            client.write("run/below/large", large()).await;
            write_and_rename(&client, "run/below/renamed", large()).await;
            client.write("run/below/tiny", "1").await;
            client.write("run/small", METADATA).await;
            client.write("run/last.json", METADATA).await;
            sleep(2 * STORE_TIME_MAX).await;
            finish(rig).await;
            for earlier in ["run/below/large", "run/below/renamed", "run/below/tiny", "run/small"] {
                expect_order(rig, since, &[earlier, "run/last.json"]);
            }
        });
    }
}

#[test]
fn large_files_and_files_of_other_directories_do_not_wait() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        disturb(rig, "shard", Hold);
        for dir in ["run/a", "run/b"] {
            client.mkdir(dir).await;
        }
        client.write("run/a/shard-0", large()).await;
        client.write("run/a/shard-1", large()).await;
        client.write("run/b/small", METADATA).await;
        for number in 0..33 {
            client.write(&format!("run/sample-{number}"), METADATA).await;
        }
        sleep(STORE_TIME_MAX).await;
        assert_eq!(rig.seen(Put, "run/a/shard").len(), 2, "the shards aren't sent side by side");
        assert!(rig.has("run/b/small", METADATA) && rig.has("run/sample-32", METADATA));
        finish(rig).await;
    });
}

#[test]
fn the_last_file_stays_last_if_its_directory_is_renamed_into_place() {
    for is_stored_first in [false, true] {
        run(async move |rig| {
            let client = start(rig, plan()).await;
            client.mkdir("run/1.tmp").await;
            client.mkdir("run/1.tmp/state").await;
            client.write("run/1.tmp/state/shard", large()).await;
            client.write("run/1.tmp/_METADATA", METADATA).await;
            if is_stored_first {
                rig.flush().await;
            }
            let since = now();
            disturb(rig, "1/state/shard", Hold);
            client.rename("run/1.tmp", "run/1").await;
            sleep(2 * STORE_TIME_MAX).await;
            finish(rig).await;
            expect_order(rig, since, &["run/1/state/shard", "run/1/_METADATA"]);
        });
    }
}

#[test]
fn a_delete_waits_for_the_files_of_other_top_level_directories() {
    run(async |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        disturb(rig, "shard", Hold);
        client.mkdir("next").await;
        client.write("next/shard", SHARD).await;
        client.remove_tree("run").await;
        sleep(2 * STORE_TIME_MAX).await;
        finish(rig).await;
        expect_order(rig, since, &["next/shard", "-run/old"]);
    });
}

/// Each tiny file waits for all earlier directories, and the next file for the tiny one.
#[test]
fn a_tree_with_a_tiny_file_in_each_directory_is_not_uploaded_one_file_at_a_time() {
    run(async |rig| {
        start(rig, plan()).await;
        let mount = rig.mount().await;
        disturb(rig, "", Delay { ms: 25 });
        for dir in (0..200).map(|number| format!("run/{number}")) {
            mount.mkdir(&dir).await;
            mount.write(&format!("{dir}/__init__.py"), "").await;
            for name in ["a.py", "b.py", "c.py"] {
                mount.write(&format!("{dir}/{name}"), METADATA).await;
            }
        }
        mount.sync().await;
        let ended = now();
        wait_until_stored(rig, MINUTE).await;
        assert!(now() - ended < STORE_TIME_MAX, "the upload took {:?}", now() - ended);
    });
}
