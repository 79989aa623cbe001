//! The queue of changes in delegated directories (docs/change/PROTOCOL-CLIENTS.md, R143).
//!
//! `delegations/` decides a change, and adds it to a batch. `journal.rs` copies it to the mount's
//! journal.

pub mod delegations;
pub(crate) mod journal;
