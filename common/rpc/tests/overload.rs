//! The clock of a process that can't keep up (R101). A process has one such clock, so this test has
//! a program of its own.

use ebb_rpc::awake;
use std::time::Duration;
use tokio::task::JoinSet;

/// No step of the runtime takes a second, so only the sum of several shows the overload.
#[tokio::test]
async fn the_clock_is_slow_while_the_runtime_is_overloaded() {
    awake::spawn_clock_tick_task();
    tokio::task::yield_now().await;
    let (begun, mut crowd) = (awake::Instant::now(), JoinSet::new());
    for _ in 0..10 {
        crowd.spawn(async {
            for _ in 0..20 {
                std::thread::sleep(Duration::from_millis(20));
                tokio::task::yield_now().await;
            }
        });
    }
    crowd.join_all().await;
    assert!(begun.elapsed() <= Duration::from_millis(1_500), "{:?} of 4 s", begun.elapsed());
    // An overload without end doesn't stop it for ever.
    let mut endless = JoinSet::new();
    endless.spawn(async {
        loop {
            std::thread::sleep(Duration::from_millis(150));
            tokio::task::yield_now().await;
        }
    });
    let deadline =
        awake::timeout_excluding_stalls(Duration::from_millis(1_500), std::future::pending::<()>());
    tokio::time::timeout(Duration::from_secs(60), deadline).await.expect("it runs").ok();
}
