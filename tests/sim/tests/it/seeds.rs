//! The general scenario: its seeds are clean, and replay their runs.

use ebb_bucket::StoreKind;
use ebb_dataplane_protocol::seeds::seeds_by_form;
use ebb_sim::scenario::Scenario;
use ebb_sim::search::{Search, Totals};
use std::ops::Range;

fn search(scenario: Scenario, seeds: Range<u64>) -> Search {
    Search::new(env!("CARGO_BIN_EXE_ebb-sim"), scenario, seeds)
}

fn expect_clean(search: &Search) -> Totals {
    let totals = search.run(|_, _| ());
    let failures = totals.failures.iter().map(|report| search.describe_failure(report, 40));
    assert!(totals.failures.is_empty(), "{}", String::from_iter(failures));
    totals
}

#[test]
fn seeds_of_a_whole_cluster_are_clean() {
    let totals = expect_clean(&search(Scenario::default(), seeds_by_form(3, 100)));
    assert!(totals.count("operations") > 0, "{totals:?}");
}

#[test]
fn a_seed_without_nodes_replays_in_another_process() {
    let scenario = Scenario { no_nodes: true, ..Scenario::default() };
    expect_clean(&Search { runs_twice: true, ..search(scenario, seeds_by_form(2, 100)) });
}

#[test]
fn a_seed_with_two_buckets_on_google_and_azure_replays_in_another_process() {
    let stores = vec![StoreKind::Google, StoreKind::Azure];
    let scenario = Scenario { second_bucket: true, stores, ..Scenario::default() };
    let search = Search { runs_twice: true, ..search(scenario, seeds_by_form(1, 20)) };
    let totals = expect_clean(&search);
    assert!(totals.count("buckets added") >= totals.seeds, "{totals:?}");
}

#[test]
fn a_seed_of_a_whole_cluster_replays_in_another_process() {
    expect_clean(&Search { runs_twice: true, ..search(Scenario::default(), seeds_by_form(1, 20)) });
}
