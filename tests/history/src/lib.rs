//! Histories of concurrent clients: whether one order of their operations explains all answers.
//!
//! - [`search`]: the checker, for any specification. It is Wing & Gong's search (JPDC 1993) with
//!   Lowe's memory of configurations (CCPE 2017).
//! - [`tree`]: the specification of a small directory tree, as the metadata plane promises it.
//! - [`history`]: calls and answers with their times, as lines of JSON. Each tree is checked alone:
//!   a history is linearizable if and only if each tree's part is (P-compositionality, by Lowe and
//!   Porcupine).
//! - [`explain`]: what to print of a history without an order.
//!
//! Sans-IO: no clock, no randomness, no files. A search that takes too long returns "gave up",
//! which doesn't count as a pass.

pub mod explain;
pub mod history;
pub mod search;
pub mod tree;
