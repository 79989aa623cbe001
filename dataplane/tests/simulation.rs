//! Real cores and stores in a simulated world (`sim/`), from seeds (R41 to R48; I1, I4, I5, I7,
//! I10).
//!
//! Clients write and read, and the leader seals, uploads, commits or aborts, truncates and removes
//! files. Completions come in random order, and replies get lost. A crash keeps or loses each
//! unsynced block. Every read must return a write that may still be there, and every object the
//! generation that was sealed. No request may hang, and no buffer may leak.
//!
//! - **One core** gets requests for any bytes, also repeated ones, and ones with old grants. A
//!   former primary has some of the missing data, sometimes damaged.
//! - **Three nodes** replicate two groups. They are lost with their devices, cut off, or full.
//!   Links are slow, flap or are cut. Members are dropped, added and copied to. Primaries hand over
//!   or are replaced. At the end each live primary must be able to hand over.
//!
//! To trace one seed: `EBB_SIM_TRACE=1 EBB_SEED=7 cargo test -p ebb-dataplane --test it
//! simulation::NAME -- --nocapture`.

use crate::sim::{Setup, Tally, World};
use ebb_dataplane_protocol::ReplyStatus;
use ebb_dataplane_protocol::seeds::{is_long_form, seeds, seeds_by_form};
use std::hash::{DefaultHasher, Hasher};
use std::process::{Command, Stdio};

/// The steps of a replicated run.
const STEPS: usize = 3000;

fn one_core(seed: u64) -> World {
    World::new(seed, Setup::one_core())
}

fn replicated(seed: u64) -> World {
    World::new(seed, Setup::replicated())
}

/// Runs random steps in each world, and checks its end. Returns what has happened in all.
fn run_all(worlds: impl Iterator<Item = World>, steps: usize) -> Tally {
    let mut all = Tally::default();
    for mut w in worlds {
        w.run(steps);
        w.heal_and_check();
        println!("  {:?}", w.tally);
        assert!(w.tally.acked > 0, "no write was acked");
        all.add(&w.tally);
    }
    println!("in all: {all:?}");
    all
}

#[test]
fn acked_data_is_always_readable_and_flushed_exactly() {
    let all = run_all(seeds_by_form(15, 60).map(one_core), 500);
    assert!(!is_long_form() || all.has_all_events_of_one_core(), "some event never happened");
}

#[test]
fn a_starved_core_is_slow_but_never_stuck() {
    run_all(seeds_by_form(5, 20).map(|seed| World::new(seed, Setup::starved_core())), 300);
}

#[test]
fn a_job_leaves_room_for_other_files_and_its_data_survives_crashes() {
    for seed in seeds_by_form(1, 3) {
        let [job, others] = one_core(seed).fill_with_a_job_first();
        println!("a job wrote {job} bytes, then others {others}");
        assert!(job > 4 * others && others > job / 20);
    }
}

#[test]
fn a_write_into_a_block_of_a_damaged_object_fails_and_does_not_hang() {
    let statuses = (0..5).flat_map(|seed| one_core(seed).write_into_damaged_objects());
    let statuses = Vec::from_iter(statuses);
    assert!(statuses.contains(&ReplyStatus::Io), "{statuses:?}");
}

#[test]
fn a_core_that_has_a_truncate_reads_with_no_older_layout() {
    assert_eq!(one_core(0).read_beside_a_truncate(), ReplyStatus::StaleLayout);
}

#[test]
fn a_core_that_is_too_busy_for_clients_answers_servers() {
    let statuses = one_core(0).ping_behind_waiting_reads(9_000);
    assert_eq!(statuses, [ReplyStatus::Busy, ReplyStatus::Ok]);
}

#[test]
fn acked_writes_survive_the_loss_of_all_members_but_one() {
    let all = run_all(seeds_by_form(12, 300).map(replicated), STEPS);
    assert!(!is_long_form() || all.has_all_replicated_events(), "some event never happened");
}

/// A failure that its seed doesn't replay can't be fixed. The tables of a core have a fixed seed,
/// so their order is the same in each process. In seed 297 a map ends two streams of one primary at
/// once.
#[test]
fn seeds_replay_their_runs_in_another_process() {
    const SEEDS: &str = "EBB_SIM_HASHED_SEEDS";
    if let Some(seeds) = std::env::var(SEEDS).ok().and_then(|n| n.parse::<u64>().ok()) {
        for seed in 300 - seeds..300 {
            let mut w = replicated(seed);
            w.commands = Some(DefaultHasher::new());
            w.run(STEPS);
            println!("hash of {seed}: {:016x}", w.commands.map_or(0, |hasher| hasher.finish()));
        }
        return;
    }
    let program = std::env::current_exe().expect("this test's program");
    let count = if is_long_form() { 30 } else { 5 };
    let start = || {
        Command::new(&program)
            .args([
                "--exact",
                "simulation::seeds_replay_their_runs_in_another_process",
                "--nocapture",
            ])
            .env(SEEDS, count.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .expect("another process of this program")
    };
    let hashes = [start(), start()].map(|process| {
        let output = process.wait_with_output().expect("its output");
        let text = String::from_utf8(output.stdout).expect("text");
        text.lines().filter(|l| l.starts_with("hash of ")).map(str::to_owned).collect::<Vec<_>>()
    });
    assert_eq!(hashes[0].len(), count);
    assert_eq!(hashes[0], hashes[1]);
}

/// Found by seed 101 of an earlier version of the simulation.
#[test]
fn a_restarted_member_drops_nothing_before_it_has_a_map() {
    seeds(20).for_each(|seed| replicated(seed).a_late_order_meets_a_restarted_member());
}

/// The same with groups that take writes only with two in-sync members: then a full member must not
/// be dropped (R56). Seed 57 loses data if a core drops a group that it leads by an older map
/// (R45).
#[test]
fn acked_writes_survive_where_two_copies_are_required() {
    let worlds = seeds_by_form(6, 60).map(replicated).map(|mut w| {
        w.require_two();
        w
    });
    run_all(worlds, STEPS);
}

#[test]
fn a_group_taken_over_while_a_truncate_is_journaled_gets_the_truncate() {
    seeds(20)
        .for_each(|seed| replicated(seed).a_group_is_taken_over_while_a_truncate_is_journaled());
}

#[test]
fn a_member_that_is_ahead_of_its_primary_takes_over_during_the_backfill() {
    for (seed, is_truncate) in seeds_by_form(6, 40).flat_map(|s| [(s, true), (s, false)]) {
        replicated(seed).a_member_is_ahead_of_its_primary(is_truncate);
    }
}

#[test]
fn a_member_that_joins_while_a_first_write_is_journaled_gets_its_data() {
    seeds_by_form(20, 100)
        .for_each(|seed| replicated(seed).a_member_joins_while_a_first_write_is_journaled());
}

#[test]
fn a_write_that_outlasts_the_min_generation_of_its_file_is_not_journaled() {
    seeds(10)
        .for_each(|seed| replicated(seed).a_slow_write_outlasts_the_min_generation_of_its_file());
}

#[test]
fn a_backup_accepts_the_copy_of_a_primary_that_forgot_empty_scopes() {
    seeds(10)
        .for_each(|seed| replicated(seed).a_forgotten_file_is_sealed_while_its_group_is_copied());
}

#[test]
fn a_member_that_stays_full_is_dropped_and_its_primary_goes_on() {
    seeds_by_form(3, 30).for_each(|seed| replicated(seed).a_full_member_is_dropped());
}

#[test]
fn a_full_member_that_is_needed_stays_and_no_request_waits_for_ever() {
    let all = seeds_by_form(3, 30);
    let seeds = all.end - all.start;
    let mut full = 0;
    for seed in all {
        let mut w = replicated(seed);
        w.a_full_member_that_is_needed_stays();
        full += w.tally.full_for_long;
    }
    assert!(seeds < 30 || full > seeds / 2, "full in {full} of {seeds}");
}

/// Each of these seeds once found a defect. The corrected code passes them. The simulation has
/// changed since, so a seed may not produce the same interleaving any more.
#[test]
fn seeds_that_found_a_defect_still_pass() {
    let found = [
        // Half of an unacked write came with the merged block of another one, before the chunk was
        // copied.
        120, 307, 804,
        // A new primary merged blocks with older data, before the records of the last stream were
        // durable.
        349, 423,
        // A flush's result was applied to data left of a group that the core had left.
        1306, 1808,
        // A layout that was presented twice took the ticket from the first time, so everything that
        // waited for earlier mutations waited for ever.
        13, 15, 17, 20,
        // A layout that was known here, but not on all members, was reported as applied.
        50,
        // A control request waited for a ticket that became durable while a later step was parked
        // (1162, and probably the others).
        1162, 2055, 2603, 2696,
        // A removal right behind the first copied chunk of an inode found nothing at the member,
        // and the chunk stayed.
        59,
        // After a restart, a repeated removal was answered immediately, but a member had not got it
        // yet.
        835, 861,
        // A member had a seal that its new primary lacked. It lost a pin in the backfill, and took
        // over.
        22,
    ];
    run_all(found.into_iter().map(replicated), STEPS);
}
