//! What was observed, and its checks. Violations: two states after the same commands, or an order
//! of operations or a read that contradicts what was known before it began.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Seen {
    leaders: BTreeSet<(u64, u64)>,
    /// By the number of applied commands: a hash of the state, and the voter that had it first.
    states: BTreeMap<u64, (u64, u64)>,
    /// The latest log time of all acknowledged changes.
    time: i64,
    /// The most commands that any voter was known to have applied.
    sequence: u64,
    /// For each client, the last entry that it has begun to make, and the last one made.
    entries: BTreeMap<u64, (u64, u64)>,
}

/// What was known when an operation began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    time: i64,
    sequence: u64,
    entries: u64,
}

impl Seen {
    /// Records a leader. Returns whether it is new. (A term may have several leaders in turn:
    /// openraft orders them by their ids.)
    pub(super) fn leads(&mut self, term: u64, id: u64) -> bool {
        self.leaders.insert((term, id))
    }

    pub(super) fn state(&mut self, sequence: u64, digest: u64, id: u64) -> Result<(), String> {
        let (first, by) = *self.states.entry(sequence).or_insert((digest, id));
        if first == digest {
            return Ok(());
        }
        Err(format!("voters {by} and {id} differ after {sequence} commands"))
    }

    /// Records that a voter has applied this many commands: they are committed.
    pub(super) fn applied(&mut self, sequence: u64) {
        self.sequence = self.sequence.max(sequence);
    }

    /// What is known when an operation begins. `of` is the client whose entries it concerns.
    pub(super) fn begin(&self, of: u64) -> Known {
        let entries = self.entries.get(&of).map_or(0, |e| e.1);
        Known { time: self.time, sequence: self.sequence, entries }
    }

    pub(super) fn begins_entry(&mut self, client: u64, number: u64) {
        self.entries.entry(client).or_default().0 = number;
    }

    pub(super) fn made_entry(&mut self, client: u64, number: u64) {
        self.entries.entry(client).or_default().1 = number;
    }

    /// The number of entries that a client has made.
    pub(super) fn made_by(&self, client: u64) -> u64 {
        self.entries.get(&client).map_or(0, |e| e.1)
    }

    /// Checks the log time of a change: not before any change that was known when this one began.
    pub(super) fn made(&mut self, known: Known, time: i64) -> Result<(), String> {
        if time < known.time {
            return Err(format!("made at {time} in the log, after {} was known", known.time));
        }
        self.time = self.time.max(time);
        Ok(())
    }

    /// Checks a read, which saw the state after `sequence` commands and a client's last entry.
    pub(super) fn read(
        &mut self,
        known: Known,
        of: u64,
        sequence: u64,
        entries: u64,
    ) -> Result<(), String> {
        if sequence < known.sequence {
            let known = known.sequence;
            return Err(format!("a read saw {sequence} commands when {known} were known"));
        }
        self.applied(sequence);
        let begun = self.entries.get(&of).map_or(0, |e| e.0);
        if entries < known.entries || entries > begun {
            return Err(format!(
                "a read saw {entries} entries of client {of}: {} were made, {begun} begun",
                known.entries
            ));
        }
        Ok(())
    }
}
