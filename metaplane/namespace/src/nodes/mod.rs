//! Data nodes and placement groups: the cluster map.
//!
//! A node registers in `map`. A group moves to it in steps, each a command of `members`: add a
//! member, mark it in sync, make it the primary. If a group has no member in between, `windows`
//! keeps its session windows for the next one. `pool` makes the groups of directories with another
//! number of copies. `notice` keeps what primaries must be told, until all have acknowledged it.
//!
//! When a node is lost, `held` says whether its groups may have data that S3 lacks. If so, the
//! groups wait for the node, or an operator gives its files up (`abandon`).

pub(crate) mod abandon;
pub(crate) mod held;
pub(crate) mod map;
pub(crate) mod members;
pub(crate) mod notice;
pub(crate) mod pool;
pub(crate) mod windows;
