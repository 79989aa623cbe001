//! The factor by which a client's buffers and windows follow the cluster's cores (R279).

use super::client::Client;
use super::rig::{MIB, Rig, only_if, plan, random_bytes, run};
use crate::common::SECOND;
use ebb_bucket::Operation::Get;
use ebb_client::{BufferScaleLimit, ClientConfig, Cluster, FileSystem};
use ebb_dataplane_protocol::control::CoreStats;
use ebb_sim::cluster::{ClusterPlan, Edit};
use ebb_sim::os::Machine;
use ebb_sim::s3::{ArrivedRequest, FaultKind};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

/// Starts four nodes of two cores, which allow the scale 4.
async fn start_eight_cores(rig: &Rig) {
    // A core counts a read when it has a buffer for it, and a whole window may be at one core.
    let edit_node_config =
        Edit::new(|node: &mut ebb_dataplane::NodeConfig| node.arena_bytes = 288 << 20);
    rig.start(ClusterPlan { nodes: 4, cores: 2, pg_count: 64, edit_node_config, ..plan() }).await;
}

/// The settings of a mount with the option `memory`.
fn config(memory_bytes: u64) -> ClientConfig {
    ClientConfig {
        buffer_scale_limit: BufferScaleLimit::of_memory_option(memory_bytes).expect("enough"),
        all_buffers_bytes: Some(144 * MIB),
        readahead_window_bytes: 16 << 20,
        registers_for_shutdown_cleanup: false,
        ..ClientConfig::default()
    }
}

async fn connect(rig: &Rig, config: ClientConfig) -> Client {
    let cluster = rig.cluster();
    let session = Cluster::connect(cluster.meta_addresses(), cluster.key(), "mount", config);
    Client { fs: FileSystem::new(&Box::pin(session).await.expect("a session")) }
}

fn hold_replies(rig: &Rig, is_held: bool) {
    for node in rig.cluster().nodes() {
        node.machine().set_unreachable(Machine::current(), is_held);
    }
}

/// Waits for the nodes' next heartbeats, and returns the sum of a counter of their cores.
async fn sum_at_cores(rig: &Rig, counter: fn(&CoreStats) -> u64) -> usize {
    sleep(2 * SECOND).await;
    rig.status().await.nodes.iter().flat_map(|node| &node.cores).map(counter).sum::<u64>() as usize
}

/// Writes while the nodes hold their replies. Returns how many writes have reached them, and how
/// many MiB the client has taken. All bytes must arrive afterwards.
async fn writes_in_flight_and_buffered(rig: &Rig, m: &Client, mib: usize) -> (usize, usize) {
    let (file, data) = (m.create("file").await, random_bytes(mib * MIB));
    // These writes open the connections, and fetch the map.
    for at in (0..mib * MIB).step_by(MIB) {
        m.write_at(file, at, &data[at..at + 100_000]).await;
    }
    m.fsync(file).await;
    let before = sum_at_cores(rig, |core| core.writes).await;
    hold_replies(rig, true);
    let count = async {
        let in_flight = sum_at_cores(rig, |core| core.writes).await - before;
        let buffered = m.fs.write_and_read_buffer_bytes().0 / MIB;
        hold_replies(rig, false);
        (in_flight, buffered)
    };
    let ((), counts) = tokio::join!(m.write_at(file, 0, &data), count);
    m.close(file).await;
    m.expect("file", &data).await;
    counts
}

#[test]
fn eight_cores_get_64_writes_at_once_and_two_get_16() {
    run(async |rig| {
        start_eight_cores(rig).await;
        let m = connect(rig, config(4 << 30)).await;
        assert_eq!(writes_in_flight_and_buffered(rig, &m, 80).await, (64, 80));
        assert_eq!((m.fs.stats().buffer_scale, m.fs.stats().buffer_scale_limit), (4, 16));
        m.unlink("file").await;
        rig.scale(1).await;
        assert_eq!(writes_in_flight_and_buffered(rig, &m, 80).await, (16, 64));
        assert_eq!(m.fs.stats().buffer_scale, 1);
    });
}

#[test]
fn a_client_with_little_memory_sends_16_writes_to_eight_cores() {
    run(async |rig| {
        start_eight_cores(rig).await;
        let m = connect(rig, config(256 << 20)).await;
        assert_eq!(writes_in_flight_and_buffered(rig, &m, 20).await, (16, 20));
    });
}

#[test]
fn short_segments_keep_the_unscaled_write_buffer() {
    run(async |rig| {
        start_eight_cores(rig).await;
        let m = connect(rig, ClientConfig { write_buffer_bytes: MIB, ..config(4 << 30) }).await;
        let file = m.create("file").await;
        m.write_at(file, 0, &[1; 200_000]).await;
        m.fsync(file).await;
        hold_replies(rig, true);
        let scatter = async {
            for n in 0..20_000 {
                m.write_at(file, n * 512, &[2; 256]).await;
            }
        };
        assert!(timeout(SECOND, scatter).await.is_err(), "the writer has never waited");
        // Up to 1,024 segments of a file are not on their way yet.
        let buffered = m.fs.write_and_read_buffer_bytes().0;
        assert!((MIB..=MIB + 1_025 * 256).contains(&buffered), "{buffered} bytes");
        hold_replies(rig, false);
        m.close(file).await;
    });
}

/// Reads "file" quickly, and goes on while the nodes hold their replies. Returns how many reads of
/// 1 MiB have then reached the nodes.
async fn reads_in_flight(rig: &Rig, m: &Client, data: &[u8]) -> usize {
    let before = sum_at_cores(rig, |core| core.read_bytes).await;
    let (file, received_before) = (m.open("file").await, m.fs.stats().node_reads.bytes);
    let read = async |mib: std::ops::Range<usize>| {
        for at in mib.map(|n| n * MIB) {
            assert!(m.read_at(file, at, MIB).await == data[at..at + MIB], "at {at}");
        }
    };
    read(0..72).await;
    // The window's blocks arrive, and the reader takes them all, and waits for the next one.
    sleep(SECOND / 5).await;
    hold_replies(rig, true);
    let received = (m.fs.stats().node_reads.bytes - received_before) as usize;
    read(72..received / MIB).await;
    let asked = sum_at_cores(rig, |core| core.read_bytes).await - before;
    hold_replies(rig, false);
    m.close(file).await;
    (asked - received) / MIB
}

#[test]
fn eight_cores_get_64_reads_of_a_fast_reader_at_once_and_two_get_16() {
    run(async |rig| {
        let data = random_bytes(208 * MIB);
        start_eight_cores(rig).await;
        let m = connect(rig, config(4 << 30)).await;
        m.write("file", &data).await;
        assert_eq!(reads_in_flight(rig, &m, &data).await, 64);
        m.unlink("file").await;
        rig.scale(1).await;
        m.write("file", &data[..112 * MIB]).await;
        assert_eq!(reads_in_flight(rig, &m, &data).await, 16);
    });
}

#[test]
fn a_fast_cold_reader_has_24_gets_at_once_with_or_without_memory() {
    run(async |rig| {
        // Pages that stay zero take no memory.
        let data = vec![0; 512 * MIB].into();
        let is_beyond_reader = |get: &ArrivedRequest| {
            let range = get.headers.get("range").and_then(|range| range.strip_prefix("bytes="));
            let start = range.and_then(|range| range.split_once('-')?.0.parse::<usize>().ok());
            start.is_some_and(|start| start >= 256 * MIB)
        };
        ["d/large", "d/small"].iter().for_each(|key| rig.put_in_parts(key, &data));
        start_eight_cores(rig).await;
        rig.choose_faults(move |r| {
            only_if(r.operation == Get && is_beyond_reader(r), FaultKind::Delay { ms: 5_000 })
        });
        let count_gets = async |(key, memory_bytes)| {
            let m = connect(rig, config(memory_bytes)).await;
            let file = m.open(key).await;
            for mib in 0..256 {
                m.read_at(file, mib * MIB, MIB).await;
            }
            sleep(SECOND / 5).await;
            rig.seen(Get, key).iter().filter(|get| is_beyond_reader(get)).count()
        };
        let counts = join_all([("d/large", 4 << 30), ("d/small", 256 << 20)].map(count_gets));
        let counts = counts.await;
        assert!(counts.iter().all(|count| *count >= 24), "{counts:?}");
    });
}

/// It takes 20 MiB a second, so a window of 64 MiB would expire.
#[test]
fn a_slow_reader_fetches_each_byte_once() {
    run(async |rig| {
        let data = random_bytes(96 * MIB);
        start_eight_cores(rig).await;
        let m = connect(rig, config(4 << 30)).await;
        m.write("file", &data).await;
        let file = m.open("file").await;
        for (n, piece) in data.chunks(MIB).enumerate() {
            assert!(m.read_at(file, n * MIB, MIB).await == piece);
            sleep(SECOND / 20).await;
        }
        assert_eq!(m.fs.stats().node_reads.bytes, data.len() as u64);
    });
}
