//! The protocol between the planes (docs/change/PROTOCOL.md) as small models, whose states are all
//! checked.
//!
//! The path of a check:
//!
//! 1. [`suite`] lists the configurations: the bounded sizes that are checked, and the rules whose
//!    removal each configuration must notice. [`rules`] names the rules that can be switched off.
//! 2. A configuration is an instance of one of four models. [`core`] has grants, seals, flushes,
//!    truncates and session fences of one inode; [`handover`] a group that moves to another
//!    primary; [`replica`] the replication of a group; [`key`] one S3 key.
//! 3. [`run`] visits every state of the model, and returns the counterexamples.
//!
//! Covers I1, I2, I3, I5, I6, I7, and I8 as far as it is about dirty data; the other invariants
//! don't depend on interleavings. The models check the protocol, not the code.

pub mod core;
pub mod handover;
pub mod key;
pub mod replica;
pub mod rules;
pub mod run;
pub mod suite;
