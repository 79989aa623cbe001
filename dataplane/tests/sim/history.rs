//! Which values the reads of a cell may return: each write takes effect once, between its first
//! request and its end.
//!
//! A value is *known* when it was acked or a read returned it: it has taken effect. It is *gone*
//! when a value is known that took effect later. Then no read may return it again: that would mean
//! that a repeated write was applied twice (I7).

use std::collections::BTreeMap;

#[derive(Clone, Debug)]
struct Value {
    asked: u64,
    known: Option<u64>,
    gone: Option<u64>,
}

/// Times are numbers of events; each event has another one.
#[derive(Clone, Debug)]
pub struct History {
    /// Value 0 stands for the bytes before the first write, and after a reset.
    values: BTreeMap<u64, Value>,
    resets: u64,
}

impl Default for History {
    fn default() -> Self {
        let first = Value { asked: 0, known: Some(0), gone: None };
        Self { values: BTreeMap::from([(0, first)]), resets: 0 }
    }
}

impl History {
    /// A write of a new value starts; returns the value.
    pub fn asked(&mut self, now: u64) -> u64 {
        let value = self.values.keys().next_back().map_or(1, |last| last + 1);
        self.values.insert(value, Value { asked: now, known: None, gone: None });
        value
    }

    pub fn resets(&self) -> u64 {
        self.resets
    }

    /// The values that a read may return now.
    pub fn possible_values(&self) -> Vec<u64> {
        self.values.iter().filter(|(_, v)| v.gone.is_none()).map(|(value, _)| *value).collect()
    }

    /// The cell has value 0 from now on: it is truncated, or moves. No write may be pending.
    pub fn reset(&mut self, now: u64) {
        self.resets += 1;
        self.values.values_mut().for_each(|v| v.gone = v.gone.or(Some(now)));
        self.values.insert(0, Value { asked: now, known: Some(now), gone: None });
    }

    /// A write of the value was acked, or a read returned it.
    pub fn known(&mut self, value: u64, now: u64) {
        let Some(v) = self.values.get_mut(&value) else { return };
        v.known.get_or_insert(now);
        let asked = v.asked;
        self.later_than(asked, value, now);
    }

    /// A read that started at `asked` returns the value now.
    pub fn shown(&mut self, value: u64, asked: u64, now: u64) -> Result<(), &'static str> {
        match self.values.get(&value) {
            None => return Err("it was never written"),
            Some(v) if v.gone.is_some_and(|gone| gone < asked) => return Err("it was overwritten"),
            Some(_) => {}
        }
        self.known(value, now);
        // Marks values that were known before the read started as gone.
        self.later_than(asked, value, now);
        Ok(())
    }

    /// The cell now has another value than those known before `then`.
    fn later_than(&mut self, then: u64, value: u64, now: u64) {
        for (_, v) in self.values.iter_mut().filter(|(other, _)| **other != value) {
            if v.known.is_some_and(|known| known < then) {
                v.gone.get_or_insert(now);
            }
        }
    }
}
