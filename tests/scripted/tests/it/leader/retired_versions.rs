//! Servers act as a later release, which applies no log of version 1 any more
//! (docs/change/PROTOCOL-VERSIONS.md, V6). The voter's own simulation has crashes during the purge.

use super::common::*;
use super::voters::configs;
use ebb_dataplane_protocol::{InodeId, ProtocolVersion};
use ebb_metaplane::MetaConfig;
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_metaplane_protocol::upgrade::UpgradeCall;
use std::time::Duration;
use tokio::time::sleep;

const SHARDS: u8 = 2;
/// A voter needs three rounds of its compaction task, of a second each.
const PURGE_TIME: Duration = Duration::from_secs(10);

/// Returns the configurations of a cluster with two shards, which stays in its first `version`
/// until [`finish_upgrade`].
fn cluster(world: &World, servers: usize, voters: u8, version: u8) -> Vec<MetaConfig> {
    let mut configs = configs(world);
    configs.truncate(servers);
    for config in &mut configs {
        config.members = config.members.clone().into_iter().take(servers).collect();
        (config.shards, config.voters) = (SHARDS, voters);
        config.initial_cluster_version = Some(ProtocolVersion(version));
        config.initial_upgrade_hold = true;
    }
    configs
}

fn as_later_release(configs: &[MetaConfig]) -> Vec<MetaConfig> {
    let oldest_log_version = ProtocolVersion(2);
    configs.iter().map(|config| MetaConfig { oldest_log_version, ..config.clone() }).collect()
}

/// Returns a top-level name of each shard.
fn top_level_names() -> impl Iterator<Item = &'static str> {
    (0..SHARDS).map(|shard| {
        let is_of_shard = |name: &&str| shard_of_root_dir_entry(name.as_bytes(), SHARDS) == shard;
        ["a", "b", "c", "d", "e"].into_iter().find(is_of_shard).expect("they are spread")
    })
}

async fn make_dirs(configs: &[MetaConfig]) {
    let client = client_of_all(configs).await;
    for name in top_level_names() {
        client.mkdir(InodeId::ROOT, name).await.expect("made");
    }
}

async fn finish_upgrade(configs: &[MetaConfig]) {
    let client = client_of_all(configs).await;
    admin(&client, AdminCall::Upgrade(UpgradeCall::Finish)).await.expect("finished");
}

/// Lets the servers run for long enough to purge, and then kills them.
async fn kill_later(running: Vec<Meta>) {
    sleep(PURGE_TIME).await;
    running.iter().for_each(Meta::kill);
}

/// Returns the content of each shard's `voter.json`, on all servers.
fn identity_files(world: &World, configs: &[MetaConfig]) -> Vec<String> {
    let files = configs.iter().flat_map(|config| world.files_of(config));
    let identities = files.filter(|(path, _)| path.ends_with("voter.json"));
    identities.map(|(_, json)| String::from_utf8(json).expect("JSON")).collect()
}

fn snapshot_count(world: &World, configs: &[MetaConfig]) -> usize {
    let paths = configs.iter().flat_map(|config| world.files_of(config).into_keys());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "snapshot")).count()
}

async fn expect_refusal(world: &World, config: &MetaConfig) {
    let before = world.files_of(config);
    let said = world.refusal(config.clone()).await.to_string();
    assert!(said.contains("log has entries of protocol version 1"), "{said}");
    assert!(said.contains("Run release 0.2.0 first"), "{said}");
    assert!(world.files_of(config) == before, "the refused server has changed its files");
}

/// The later release starts on the servers' files, and has the directories of [`make_dirs`].
async fn expect_later_release_to_serve(world: &World, configs: &[MetaConfig]) {
    let _running = world.start_all(&as_later_release(configs)).await;
    let client = client_of_all(configs).await;
    for name in top_level_names() {
        let dir = client.lookup(InodeId::ROOT, name).await.expect("still there").inode;
        client.mkdir(dir, "later").await.expect("made");
    }
}

#[test]
fn a_log_that_is_too_old_is_refused_with_the_release_to_run_first_and_nothing_is_changed() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        // Each server votes in one shard. So the second one is refused for its second shard alone.
        let configs = cluster(&world, 2, 1, 1);
        let later = as_later_release(&configs);
        let running = world.start_all(&configs).await;
        make_dirs(&configs).await;
        kill_later(running).await;
        assert_eq!(snapshot_count(&world, &configs), 0, "before the raise");
        for json in identity_files(&world, &configs) {
            assert!(!json.contains("log_version"), "not the file of 0.1.0: {json}");
        }
        for config in &later {
            expect_refusal(&world, config).await;
        }

        // The raise alone isn't enough.
        let running = world.start_all(&configs).await;
        finish_upgrade(&configs).await;
        running.iter().for_each(Meta::kill);
        expect_refusal(&world, &later[0]).await;

        kill_later(world.start_all(&configs).await).await;
        assert_eq!(snapshot_count(&world, &configs), 2);
        expect_later_release_to_serve(&world, &configs).await;
    });
}

#[test]
fn the_shards_of_a_server_build_their_snapshots_one_after_the_other() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut configs = cluster(&world, 1, 1, 1);
        configs[0].shards = 4;
        let _running = world.start_all(&configs).await;
        finish_upgrade(&configs).await;
        // A simulated snapshot takes no time, but a shard keeps its turn until its next round.
        let mut counts = vec![0];
        for _ in 0..40 {
            sleep(Duration::from_millis(250)).await;
            counts.push(snapshot_count(&world, &configs));
        }
        counts.dedup();
        assert_eq!(counts, [0, 1, 2, 3, 4]);
    });
}

#[test]
fn a_cluster_that_is_born_in_a_version_has_nothing_to_purge() {
    for is_born_in_later_release in [false, true] {
        ebb_sim::test(move || async move {
            let world = World::new().await;
            let configs = cluster(&world, 3, 3, 2);
            let configs =
                if is_born_in_later_release { as_later_release(&configs) } else { configs };
            let running = world.start_all(&configs).await;
            make_dirs(&configs).await;
            kill_later(running).await;
            assert_eq!(snapshot_count(&world, &configs), 0);
            expect_later_release_to_serve(&world, &configs).await;
        });
    }
}

#[test]
fn the_old_log_of_a_shard_that_a_server_has_left_does_not_keep_it_from_starting() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut configs = cluster(&world, 3, 3, 1);
        let mut running = world.start_all(&configs).await;
        make_dirs(&configs).await;
        let MetaConfig { dir, listen, advertise, .. } = world.config(7, "meta3");
        let add = AdminCall::AddVoter { id: 4, address: listen.clone() };
        let fourth =
            MetaConfig { dir, listen, advertise, node_id: 4, join: true, ..configs[0].clone() };
        running.push(world.start_with(fourth.clone()).await);
        admin(&client_of_all(&configs).await, add).await.expect("a seat has moved");
        configs.push(fourth);
        finish_upgrade(&configs).await;
        kill_later(running).await;

        let files = identity_files(&world, &configs);
        let count = |text| files.iter().filter(|json| json.contains(text)).count();
        assert_eq!(count(r#""log_version":2"#), 6, "{files:?}");
        assert!(count(r#""cluster_version":1"#) > 0, "no server has left a shard: {files:?}");
        expect_later_release_to_serve(&world, &configs).await;
    });
}
