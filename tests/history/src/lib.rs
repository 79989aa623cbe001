//! A linearizability checker: decides whether one order of concurrent clients' operations explains
//! all their answers.
//!
//! The path of a check:
//!
//! 1. [`history`] parses the calls and answers, with their times, from lines of JSON. It splits
//!    them by tree: a history is linearizable if and only if each tree's part is
//!    (P-compositionality, by Lowe and Porcupine).
//! 2. [`search`] tries the possible orders of one tree's operations. It is Wing & Gong's search
//!    (JPDC 1993) with Lowe's cache of configurations (CCPE 2017), and works for any specification.
//! 3. [`tree`] is the specification: it says whether an answer is right in a state of the tree.
//! 4. If there is no order, [`explain`] prints where the search got stuck.
//!
//! These are sans-IO: no clock, no randomness, no files. A search that takes too long returns "gave
//! up", which doesn't count as a pass. [`client`] is for programs that record a history.

pub mod client;
pub mod explain;
pub mod history;
pub mod search;
pub mod tree;
