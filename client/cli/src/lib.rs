//! Shared code of the programs `ebb` and `ebb-bench`: how they find the cluster, run, print
//! results, and report errors.

pub mod exit;
pub mod find;
pub mod output;
pub mod runtime;
pub mod signals;
pub mod target;
