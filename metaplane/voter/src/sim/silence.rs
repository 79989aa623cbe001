//! A leader gets no replies for a second, and stays the leader (PROTOCOL R93).

use super::runtime::Seeded;
use super::world::World;
use ebb_metaplane_protocol::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

/// Returns whether the leadership has outlived the silence.
async fn play(seed: u64) -> bool {
    let world = World::new(seed, None);
    world.faults_ended.store(true, Ordering::SeqCst);
    for (id, node) in world.nodes().iter_mut() {
        // The others are slow to elect a new leader.
        node.pace = world.pace(if *id == 1 { 100 } else { 1_000 });
    }
    let ids: Vec<u64> = world.nodes().keys().copied().collect();
    ids.iter().for_each(|id| world.start(*id));
    sleep(Duration::from_secs(30)).await;
    let Some(leader) = world.leader().filter(|l| l.id == 1 && ids.len() > 1) else { return false };
    let (term, before) = (leader.leads(), leader.sequence());
    world.check_voters(false);
    world.net.faults().cut.extend(ids.iter().map(|id| (*id, 1)));
    sleep(Duration::from_millis(1_000)).await;
    let heal = async {
        sleep(Duration::from_millis(100)).await;
        world.net.faults().cut.clear();
    };
    let (reply, ()) = tokio::join!(leader.voter.submit(Command::FlushAbort(Vec::new())), heal);
    if leader.leads() != term {
        return false;
    }
    assert!(reply.is_ok(), "seed {seed}: {reply:?}");
    assert_eq!(leader.sequence(), before + 1, "seed {seed}: it is applied once");
    true
}

#[test]
fn a_command_fails_only_together_with_its_leadership() {
    let outlives = |seed: &u64| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(Seeded::scope(*seed, play(*seed)))
    };
    assert!((0..12).filter(outlives).count() >= 3);
}
