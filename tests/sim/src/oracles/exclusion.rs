//! Mutual exclusion: of the times in which clients hold a lock, and of the bytes that they append.

use crate::os::Process;
use std::cell::RefCell;
use std::fmt::Debug;
use std::ops::Range;

/// Ranges that must not overlap, each with the client that has had it.
#[derive(Debug, Default)]
pub struct Exclusion<T>(RefCell<Vec<(Range<T>, &'static str)>>);

impl<T: Ord + Copy + Debug> Exclusion<T> {
    /// Records that the running process has had `range` for itself, within one session.
    pub fn check(&self, what: &str, range: Range<T>) -> Result<(), String> {
        let (mut all, own) = (self.0.borrow_mut(), Process::current().name());
        match all.iter().find(|(other, _)| other.start < range.end && range.start < other.end) {
            Some((other, client)) => {
                Err(format!("{what} overlap: {own} had {range:?}, and {client} had {other:?}"))
            }
            None => {
                all.push((range, own));
                Ok(())
            }
        }
    }
}
