//! The exceptions for large trees of small files leave the order of a checkpoint alone, and keep
//! the chains of waits in such a tree short.

use super::super::client::Client;
use super::super::rig::{MINUTE, Rig, run};
use super::{
    METADATA, SHARD, STORE_TIME_MAX, disturb, expect_order, finish, plan, start, wait_until_stored,
    write_and_rename,
};
use ebb_sim::os::now;
use ebb_sim::s3::FaultKind::{Delay, Hold};
use std::time::Duration;
use tokio::time::sleep;

const TRAINER_STATE: &str = "run/1/trainer_state.json";
const COMMIT_SUCCESS: &str = "run/1/commit_success.txt";

fn large() -> Vec<u8> {
    vec![3; (1 << 20) + 1]
}

/// Checks that `last` waits while S3 holds the upload of `held`.
async fn expect_wait(rig: &Rig, since: Duration, held: &str, last: &str) {
    sleep(2 * STORE_TIME_MAX).await;
    finish(rig).await;
    expect_order(rig, since, &[held, last]);
}

/// Writes as Hugging Face's `Trainer` does. Its ranks have no barrier before the first one writes
/// `trainer_state.json`, so two of them are later.
async fn save_like_trainer(client: &Client) {
    client.mkdir("run/1").await;
    client.mkdir("run/1/global_step1").await;
    client.write("run/1/global_step1/model_states.pt", SHARD).await;
    client.write("run/1/optimizer.pt", large()).await;
    for name in ["scheduler.pt", "rng_state_0.pth", "trainer_state.json"] {
        client.write(&format!("run/1/{name}"), METADATA).await;
    }
    for rank in [1, 2] {
        client.write(&format!("run/1/rng_state_{rank}.pth"), METADATA).await;
    }
}

/// Writes as Orbax does, up to the marker. TensorStore renames each of its files into place.
async fn save_like_orbax(client: &Client, step: &str, chunk: &[u8]) {
    client.mkdir(step).await;
    for number in 0..20 {
        client.mkdir(&format!("{step}/{number}")).await;
        write_and_rename(client, &format!("{step}/{number}/chunk"), chunk).await;
    }
}

fn save_beside_an_untar(held: &'static str) {
    run(async move |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        disturb(rig, held, Hold);
        save_like_trainer(&client).await;
        client.mkdir("run/data").await;
        for number in 0..100 {
            client.write(&format!("run/data/{number}"), METADATA).await;
        }
        expect_wait(rig, since, held, TRAINER_STATE).await;
    });
}

#[test]
fn beside_an_untar_a_marker_with_followers_waits_for_a_large_shard() {
    save_beside_an_untar("run/1/optimizer.pt");
}

#[test]
fn beside_an_untar_a_marker_with_followers_waits_for_a_small_shard_below() {
    save_beside_an_untar("run/1/global_step1/model_states.pt");
}

#[test]
fn many_large_shards_are_no_unpacked_tree() {
    run(async |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        disturb(rig, "run/1/scheduler.pt", Hold);
        client.mkdir("run/1").await;
        for name in ["scheduler.pt", "trainer_state.json", "rng_state_1.pth", "rng_state_2.pth"] {
            client.write(&format!("run/1/{name}"), METADATA).await;
        }
        client.mkdir("run/2").await;
        for number in 0..64 {
            client.write(&format!("run/2/shard-{number}"), large()).await;
        }
        expect_wait(rig, since, "run/1/scheduler.pt", TRAINER_STATE).await;
    });
}

/// The next step is unstored, too, as with a slow S3.
#[test]
fn a_marker_waits_for_renamed_shards_in_many_directories() {
    run(async |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        disturb(rig, "run/1/7/chunk", Hold);
        save_like_orbax(&client, "run/1.tmp", &METADATA).await;
        client.write("run/1.tmp/commit_success.txt", METADATA).await;
        client.rename("run/1.tmp", "run/1").await;
        save_like_orbax(&client, "run/2.tmp", &METADATA).await;
        expect_wait(rig, since, "run/1/7/chunk", COMMIT_SUCCESS).await;
    });
}

#[test]
fn a_marker_waits_for_tiny_shards_in_many_directories_of_its_own() {
    run(async |rig| {
        let (client, since) = (start(rig, plan()).await, now());
        disturb(rig, "run/1/7/chunk", Hold);
        save_like_orbax(&client, "run/1", b"a compressed scalar").await;
        client.write(COMMIT_SUCCESS, METADATA).await;
        expect_wait(rig, since, "run/1/7/chunk", COMMIT_SUCCESS).await;
    });
}

/// Writes 85 directories on four levels. Each has files before, between and after its
/// subdirectories, and each third one has an empty file.
async fn unpack(mount: &Client, dir: &str, levels_below: usize, dirs: &mut usize) {
    mount.mkdir(dir).await;
    *dirs += 1;
    if dirs.is_multiple_of(3) {
        mount.write(&format!("{dir}/__init__.py"), "").await;
    }
    for number in 0..20 {
        mount.write(&format!("{dir}/{number}.py"), METADATA).await;
        if levels_below > 0 && number % 5 == 2 {
            Box::pin(unpack(mount, &format!("{dir}/{number}"), levels_below - 1, dirs)).await;
        }
    }
}

#[test]
fn a_nested_tree_is_not_uploaded_in_long_chains() {
    run(async |rig| {
        start(rig, plan()).await;
        let mount = rig.mount().await;
        disturb(rig, "", Delay { ms: 25 });
        unpack(&mount, "run/tree", 3, &mut 0).await;
        mount.sync().await;
        let ended = now();
        wait_until_stored(rig, MINUTE).await;
        println!("a nested tree is in the bucket after {:.1?}", now() - ended);
        assert!(now() - ended < STORE_TIME_MAX, "the upload took {:?}", now() - ended);
    });
}
