//! The store, and the records that all other folders read and change.
//!
//! A command runs in a `CommandContext`, and a query in a `Reader`; `tables` has both, and the key of each
//! table. The other folders add their methods to these two types.
//!
//! A command that changes a file loads its record (`inode`), which has its flush phase
//! (`dirtiness`). The read goes through `entry_cache`, which keeps decoded records while one log
//! entry is applied, to the ordered store (`kv`). Saving the inode also updates the dirty queue and
//! the `counters`.
//!
//! `inode_parts` and `client_records` have the records that several folders need, and `reply` the
//! common replies.

pub(crate) mod client_records;
pub(crate) mod counters;
pub(crate) mod dirtiness;
pub(crate) mod entry_cache;
pub(crate) mod inode;
pub(crate) mod inode_parts;
pub mod kv;
pub(crate) mod reply;
pub(crate) mod tables;
