//! Data nodes on real rings and devices, and a simulation of their cores (`simulation`). One
//! binary, as each takes half a minute to build.

mod common;
mod devices;
mod encryption;
mod flushing;
mod peers;
mod power_loss;
mod read_many;
mod refusals;
mod replicated;
mod serving;
mod sim;
mod simulation;

/// The program for tests that kill a node: they start this binary with only this test.
#[test]
fn child_node() {
    common::child_node();
}
