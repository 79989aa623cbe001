//! Renames and links keep the order, and never wait for each other in a circle.

use super::super::client::Client;
use super::super::rig::run;
use super::{
    METADATA, SHARD, STORE_TIME_MAX, disturb, expect_order, finish, plan, start, wait_until_stored,
};
use crate::common::SECOND;
use ebb_metaplane_protocol::op::RENAME_EXCHANGE;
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
