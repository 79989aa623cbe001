//! The library that the programs `ebb` and `ebb-bench` share. Its code is in the folder `base`.

mod base;

pub use base::{admin, child, clock, exit, find, log, output, runtime, signals, target};
