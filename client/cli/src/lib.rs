//! Shared code of the programs `ebb` and `ebb-bench`: how they find the cluster, run, print
//! results, and report errors.

mod base;

pub use base::{admin, child, clock, exit, find, log, output, runtime, signals, target};
