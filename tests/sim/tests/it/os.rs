//! The simulated operating system behaves like a real one, as far as the product can tell.

use ebb_rpc::host::{self, Stream};
use ebb_sim::os::{self, Link, Machine, Process, RunOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

fn run<T: Send + 'static, F: Future<Output = T> + 'static>(seed: u64, main: fn() -> F) -> T {
    os::run(RunOptions::new(seed), main).result.unwrap_or_else(|why| panic!("{why}"))
}

/// Starts a process on `machine` that sends back what it gets on port 7.
async fn start_echo_server(machine: Machine) -> Process {
    let process = machine.start_process("echo");
    let serving = process.spawn(async {
        let port = host::current().bind("0.0.0.0:7").await.expect("a free port");
        tokio::spawn(async move {
            while let Ok(stream) = port.accept().await {
                let (mut from, mut to) = tokio::io::split(stream);
                tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            }
        });
    });
    serving.await;
    process
}

async fn connect() -> Stream {
    host::current().connect("server:7").await.expect("a connection")
}

/// Returns how long `length` bytes need to the server and back.
async fn echo(stream: &mut Stream, length: usize) -> std::io::Result<Duration> {
    let (began, sent) = (Instant::now(), Vec::from_iter((0..length).map(|i| (i % 251) as u8)));
    let (mut received, (mut from, mut to)) = (vec![0; length], tokio::io::split(stream));
    tokio::try_join!(to.write_all(&sent), from.read_exact(&mut received))?;
    assert!(sent == received);
    Ok(began.elapsed())
}

#[test]
fn the_seed_decides_all_randomness() {
    let draw = || async {
        (getrandom::u64().expect("bytes"), RandomState::new().hash_one(0), rand::random::<u64>())
    };
    let (first, again, other) = (run(1, draw), run(1, draw), run(2, draw));
    assert_eq!(first, again);
    assert!(first.0 != other.0 && first.1 != other.1 && first.2 != other.2);
}

#[test]
fn all_clocks_follow_the_simulated_time() {
    run(0, || async {
        let (monotonic, wall) = (Instant::now(), SystemTime::now());
        Machine::current().set_wall_clock_error_ms(5_000);
        sleep(3_600 * SECOND).await;
        assert_eq!(monotonic.elapsed().as_secs(), 3_600);
        assert_eq!(wall.elapsed().expect("later").as_secs(), 3_605);
    });
}

#[test]
fn a_panic_in_any_process_fails_the_run() {
    let outcome = os::run(RunOptions::new(0), || async {
        Machine::new("server").start_process("faulty").spawn(async { panic!("on purpose") }).await;
    });
    let failure = outcome.result.expect_err("a failure");
    assert!(failure.contains("in faulty") && failure.contains("on purpose"), "{failure}");
}

#[test]
fn a_pause_counts_as_a_stall_only_in_the_paused_process() {
    run(0, || async {
        let server = start_echo_server(Machine::new("server")).await;
        let mut stream = connect().await;
        server.pause();
        assert!(timeout(10 * SECOND, stream.read_u8()).await.is_err());
        server.resume();
        let stalled = server.spawn(async { ebb_rpc::awake::total_stall_time() }).await;
        assert_eq!(stalled.map(|time| time.as_secs()), Some(9));
        assert_eq!(ebb_rpc::awake::total_stall_time(), Duration::ZERO);
    });
}

#[test]
fn connections_share_a_slow_link() {
    run(0, || async {
        let server = Machine::new("server");
        server.set_link(Link { bytes_per_s: 1_000_000, ..Link::default() });
        start_echo_server(server).await;
        let (mut large, mut small) = (connect().await, connect().await);
        let (large, small) = tokio::join!(echo(&mut large, 5_000_000), async {
            sleep(SECOND).await;
            echo(&mut small, 100).await
        });
        assert_eq!(large.expect("an echo").as_secs(), 5);
        assert!(small.expect("an echo") < Duration::from_millis(10));
    });
}

#[test]
fn a_partition_in_one_direction_delays_bytes_and_loses_none() {
    run(0, || async {
        let (own, server) = (Machine::current(), Machine::new("server"));
        start_echo_server(server).await;
        let mut stream = connect().await;
        server.set_unreachable(own, true);
        assert!(timeout(SECOND, host::current().connect("server:7")).await.is_err());
        let (took, ()) = tokio::join!(echo(&mut stream, 3_000_000), async {
            sleep(10 * SECOND).await;
            server.set_unreachable(own, false);
        });
        assert!((10..=20).contains(&took.expect("an echo").as_secs()));
    });
}

#[test]
fn a_killed_process_closes_its_connections_and_its_ports() {
    run(0, || async {
        let server = start_echo_server(Machine::new("server")).await;
        let mut stream = connect().await;
        server.kill();
        assert_eq!(stream.read(&mut [0]).await.ok(), Some(0));
        let refused = host::current().connect("server:7").await.err().map(|e| e.kind());
        assert_eq!(refused, Some(ErrorKind::ConnectionRefused));
    });
}

#[test]
fn a_machine_without_power_is_silent_and_resets_connections_afterwards() {
    run(0, || async {
        let server = Machine::new("server");
        start_echo_server(server).await;
        let mut stream = connect().await;
        server.cut_power();
        assert!(timeout(10 * SECOND, echo(&mut stream, 1)).await.is_err());
        start_echo_server(server).await;
        assert_eq!(stream.read_u8().await.map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
    });
}
