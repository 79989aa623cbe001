//! Shared code of the programs `ebb` and `ebb-bench`: how they find the cluster, print results, and
//! report errors.

pub mod exit;
pub mod find;
pub mod output;
pub mod target;
