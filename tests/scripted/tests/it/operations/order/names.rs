//! Renames and links keep the order, and never wait for each other in a circle.

use super::super::client::Client;
use super::super::rig::run;
use super::{
    METADATA, SHARD, STORE_TIME_MAX, disturb, expect_order, finish, plan, start, wait_until_stored,
};
use crate::common::SECOND;
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::op::RENAME_EXCHANGE;
use ebb_metaplane_protocol::user_table::UserTableChange::{CreateVolume, RemoveVolume};
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind::Hold;
use tokio::time::sleep;

async fn link(client: &Client, path: &str, dir: &str, name: &str) {
    let (file, dir) = (client.stat(path).await.inode, client.stat(dir).await.inode);
    Box::pin(client.fs.link(file, dir, name.as_bytes())).await.expect("linked");
}

#[test]
fn a_renamed_directory_stays_whole_until_its_copy_is() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("run/tmp").await;
        client.write("run/tmp/fast", SHARD).await;
        client.write("run/tmp/slow", SHARD).await;
        rig.flush().await;
        let since = now();
        disturb(rig, "run/new/slow", Hold);
        // The walks of other renames come first. So the files learn late of their new keys.
        client.mkdir("run/0").await;
        for number in 0..40 {
            client.rename(&format!("run/{number}"), &format!("run/{}", number + 1)).await;
        }
        client.rename("run/tmp", "run/new").await;
        client.write("run/_SUCCESS", "").await;
        assert!(rig.counter("moves_pending").await > 1, "the script has missed its case");
        rig.cluster().servers()[0].pause();
        sleep(2 * SECOND).await;
        rig.cluster().servers()[0].resume();
        sleep(2 * STORE_TIME_MAX).await;
        finish(rig).await;
        for later in ["-run/tmp/fast", "run/_SUCCESS"] {
            expect_order(rig, since, &["run/new/fast", "run/new/slow", later]);
        }
    });
}

/// The old `flag` has the higher rank, but must leave its key before the new one can be stored.
#[test]
fn a_file_is_stored_at_the_key_of_a_renamed_file_that_waits_for_it() {
    run(async |rig| {
        start(rig, plan()).await;
        let mount = rig.mount().await;
        mount.write("run/flag", "tiny").await;
        mount.sync().await;
        rig.flush().await;
        mount.rename("run/flag", "run/former").await;
        mount.write("run/flag", METADATA).await;
        mount.sync().await;
        wait_until_stored(rig, 2 * STORE_TIME_MAX).await;
        assert!(rig.has("run/former", "tiny") && rig.has("run/flag", METADATA));
        finish(rig).await;
    });
}

#[test]
fn a_directory_that_makes_way_for_a_new_one_is_copied_before_it_is_overwritten() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("run/last").await;
        client.write("run/last/shard", SHARD).await;
        rig.flush().await;
        let since = now();
        client.mkdir("run/next").await;
        client.write("run/next/shard", METADATA).await;
        client.rename("run/last", "run/former").await;
        client.rename("run/next", "run/last").await;
        finish(rig).await;
        expect_order(rig, since, &["run/former/shard", "run/last/shard"]);
        assert!(rig.requests(".ebb/tmp/").is_empty(), "the old shard had no name for a while");
    });
}

#[test]
fn changes_keep_their_order_if_their_directory_becomes_a_volume_or_stops_being_one() {
    run(async |rig| {
        let (client, path) = (start(rig, plan()).await, String::from("run/ada"));
        client.mkdir(&path).await;
        let create = CreateVolume { path: path.clone(), owner: None, limits: Default::default() };
        for (step, change) in [create, RemoveVolume(path)].into_iter().enumerate() {
            let (shard, marker) = (format!("run/ada/shard-{step}"), format!("run/ada/done-{step}"));
            let since = now();
            disturb(rig, "shard", Hold);
            client.write(&shard, SHARD).await;
            rig.admin(AdminCall::Change(change)).await;
            client.write(&marker, "").await;
            sleep(STORE_TIME_MAX).await;
            finish(rig).await;
            expect_order(rig, since, &[&shard, &marker]);
        }
    });
}

#[test]
fn a_stored_file_has_a_name_in_the_bucket_while_a_new_log_takes_its_key() {
    for rotated in ["run/old.1", "other/old"] {
        run(async move |rig| {
            let mut plan = plan();
            plan.timings.flush_after_max_ms = 10_000;
            let client = start(rig, plan).await;
            client.mkdir("other").await;
            disturb(rig, "shard", Hold);
            client.write(&format!("{rotated}-shard"), SHARD).await;
            client.rename("run/old", rotated).await;
            let log = client.create("run/old").await;
            client.write_at(log, 0, &METADATA).await;
            client.fsync(log).await;
            sleep(3 * STORE_TIME_MAX).await;
            assert!(rig.has("run/old", SHARD) || rig.has(rotated, SHARD), "{:?}", rig.keys(""));
            client.close(log).await;
            finish(rig).await;
            assert!(rig.has("run/old", METADATA) && rig.has(rotated, SHARD));
        });
    }
}

#[test]
fn a_stored_file_has_a_name_in_the_bucket_while_one_from_elsewhere_takes_its_key() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("other").await;
        client.write("other/new", METADATA).await;
        rig.flush().await;
        disturb(rig, "shard", Hold);
        client.write("run/shard", SHARD).await;
        client.rename("run/old", "run/former").await;
        client.rename("other/new", "run/old").await;
        sleep(2 * STORE_TIME_MAX).await;
        assert!(rig.has("run/old", SHARD) || rig.has("run/former", SHARD), "{:?}", rig.keys(""));
        finish(rig).await;
        assert!(rig.has("run/old", METADATA) && rig.has("run/former", SHARD));
    });
}

#[test]
fn a_checkpoint_stays_if_the_next_is_removed_unstored_before_its_volume_is_made() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("run/ada").await;
        client.write("run/ada/1", SHARD).await;
        rig.flush().await;
        disturb(rig, "shard", Hold);
        for (new, old) in [("shard-2", "1"), ("shard-3", "shard-2")] {
            client.write(&format!("run/ada/{new}"), SHARD).await;
            client.unlink(&format!("run/ada/{old}")).await;
            sleep(3 * SECOND).await;
        }
        let (path, limits) = ("run/ada".into(), Default::default());
        rig.admin(AdminCall::Change(CreateVolume { path, owner: None, limits })).await;
        sleep(STORE_TIME_MAX).await;
        assert!(rig.has("run/ada/1", SHARD), "the last whole checkpoint is gone");
        finish(rig).await;
    });
}

#[test]
fn files_of_different_ranks_swap_their_names() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.write("run/flag", "tiny").await;
        rig.flush().await;
        let dir = client.stat("run").await.inode;
        let swap = client.fs.rename(dir, b"flag", dir, b"old", RENAME_EXCHANGE);
        Box::pin(swap).await.expect("swapped");
        wait_until_stored(rig, 2 * STORE_TIME_MAX).await;
        assert!(rig.has("run/old", "tiny") && rig.has("run/flag", SHARD));
        finish(rig).await;
    });
}

/// Each tiny file has a further name in the other one's directory.
#[test]
fn links_between_two_directories_do_not_wait_for_each_other() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("other").await;
        for dir in ["run", "other"] {
            client.write(&format!("{dir}/flag"), dir).await;
        }
        link(&client, "run/flag", "other", "link").await;
        link(&client, "other/flag", "run", "link").await;
        client.unlink("run/old").await;
        wait_until_stored(rig, 3 * STORE_TIME_MAX).await;
        assert!(rig.has("other/link", "run") && rig.has("run/link", "other"));
        finish(rig).await;
    });
}

#[test]
fn a_file_that_is_linked_into_place_waits_for_new_files_and_a_delete_for_it() {
    run(async |rig| {
        let client = start(rig, plan()).await;
        client.mkdir("other").await;
        client.write("other/metadata", METADATA).await;
        rig.flush().await;
        let since = now();
        disturb(rig, "shard", Hold);
        client.write("run/shard", SHARD).await;
        link(&client, "other/metadata", "run", "link").await;
        client.unlink("run/old").await;
        sleep(STORE_TIME_MAX).await;
        disturb(rig, "link", Hold);
        sleep(STORE_TIME_MAX).await;
        finish(rig).await;
        expect_order(rig, since, &["run/shard", "run/link", "-run/old"]);
    });
}
