//! The session with the metadata plane, the cluster map, and the connections to the data nodes.

pub(crate) mod above;
pub(crate) mod change;
pub(crate) mod cluster;
pub(crate) mod job;
pub(crate) mod map;
pub(crate) mod pool;
pub(crate) mod queue;
pub(crate) mod sender;
pub(crate) mod session;
pub(crate) mod watch;
