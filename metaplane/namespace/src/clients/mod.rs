//! The state that clients hold in the metadata plane, with one module for each kind:
//!
//! - `session`: client sessions. Each operation passes through here first, so that a retry gets the
//!   remembered reply instead of being applied twice (I7).
//! - `session_list`: tells data nodes and other metadata shards which sessions have ended.
//! - `handle`: open files.
//! - `grant`: signed permissions to read or write a file on the data nodes. Issuing a write grant
//!   marks the file as dirty (I2).
//! - `open_lease`: files that are open for reading without a handle. Such a file must be kept after
//!   its last name is removed.
//! - `lock`: advisory locks.
//! - `delegation`: a client's right to change a directory locally.
//! - `batch`: applies the changes that a client has made in its delegated directories.
//! - `staging`: new files whose bytes are on the data nodes before their batch arrives.
//! - `late`: decides which queued changes still apply if the client's session has ended
//!   meanwhile.
//!
//! When a session ends, everything that it holds is released.

pub(crate) mod batch;
pub(crate) mod delegation;
pub(crate) mod grant;
pub(crate) mod handle;
pub(crate) mod late;
pub(crate) mod lock;
pub(crate) mod open_lease;
pub(crate) mod session;
pub(crate) mod session_list;
pub(crate) mod staging;
