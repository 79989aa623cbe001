//! What clients hold: sessions, handles, grants, locks and delegations.
//!
//! Each operation first passes `session`, which answers a retry with the remembered reply (I7). An
//! open adds a `handle`, and gets a `grant` for the data nodes; a write grant makes the file dirty
//! (I2). A file that is open under a lease has no handle, and `open_lease` keeps it after its last
//! name is removed. `lock` has the advisory locks.
//!
//! A client with a `delegation` changes a directory by itself, and sends the changes as a `batch`.
//! If its session has ended by then, `late` decides which of them still apply.
//!
//! The end of a session (`session`) releases all of these.

pub(crate) mod batch;
pub(crate) mod delegation;
pub(crate) mod grant;
pub(crate) mod handle;
pub(crate) mod late;
pub(crate) mod lock;
pub(crate) mod open_lease;
pub(crate) mod session;
