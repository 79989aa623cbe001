//! The cluster map: data nodes and placement groups.
//!
//! - `map` registers nodes and changes their states.
//! - `map_records` stores the map, and reads its changes.
//! - `zones` stores the zones that are assigned to nodes and voters.
//! - `members` has the steps by which a placement group migrates to a node: add a member, mark it
//!   as in sync, and make it the primary.
//! - `windows` keeps a group's deduplication windows, the records by which retried writes are
//!   recognised. This is needed while no data node hosts the group, as after a scale to zero.
//! - `pool` creates further placement groups for directories that ask for their own number of
//!   replicas.
//! - `notice` queues notifications to the primaries, until all of them have acknowledged.
//! - `held` says whether a lost node's groups may have data that S3 lacks. If so, the groups wait
//!   for the node to return.
//! - `abandon` lets an operator end that wait, by accepting the loss of the data.

pub(crate) mod abandon;
pub(crate) mod held;
pub(crate) mod map;
pub(crate) mod map_records;
pub(crate) mod members;
pub(crate) mod notice;
pub(crate) mod pool;
pub(crate) mod windows;
pub(crate) mod zones;
