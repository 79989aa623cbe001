//! The names of one directory that a walk has passed.

/// A position among the names of a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Position {
    /// Just before this name.
    Before(Vec<u8>),
    End,
}

impl Position {
    pub(super) const START: Self = Self::Before(Vec::new());

    /// Returns the position between `name` and each later name.
    pub(super) fn after(name: &[u8]) -> Self {
        Self::Before([name, &[0]].concat())
    }
}

/// Sorted ranges of names that don't overlap. The walk goes on at the end of one of them.
#[derive(Debug, Default)]
pub(super) struct VisitedNames(Vec<(Position, Position)>);

impl VisitedNames {
    pub(super) fn contains(&self, name: &[u8]) -> bool {
        let at = Position::Before(name.to_vec());
        self.0.iter().any(|(start, end)| (start..end).contains(&&at))
    }

    /// Returns the first position from `from` on that is not visited.
    pub(super) fn skip_from(&self, from: Position) -> Position {
        let around = self.0.iter().find(|(start, end)| (start..end).contains(&&from));
        around.map_or(from, |(_, end)| end.clone())
    }

    /// Returns the range that goes on from `latest`, and the name from which it does. Begins a new
    /// range there, unless there are `ranges_max` already. With `wraps`, goes from the last name
    /// back to the first. `None`: no name is left.
    pub(super) fn cursor(
        &mut self,
        latest: &Position,
        wraps: bool,
        ranges_max: usize,
    ) -> Option<(usize, Vec<u8>)> {
        let later = self.0.partition_point(|(start, _)| start <= latest);
        let is_inside = later > 0 && *latest <= self.0[later - 1].1;
        let mut range = later.saturating_sub(1);
        if !is_inside && self.0.len() < ranges_max {
            self.0.insert(later, (latest.clone(), latest.clone()));
            range = later;
        }
        if self.0[range].1 == Position::End && wraps {
            if self.0[0].0 != Position::START {
                self.0.insert(0, (Position::START, Position::START));
            }
            range = 0;
        }
        match &self.0[range].1 {
            Position::Before(name) => Some((range, name.clone())),
            Position::End => None,
        }
    }

    /// Extends a range up to `to`. Returns `false` if it has met the next range, and now ends where
    /// that one did.
    pub(super) fn extend(&mut self, range: usize, to: Position) -> bool {
        let meets = self.0.get(range + 1).is_some_and(|(start, _)| *start <= to);
        self.0[range].1 = if meets { self.0.remove(range + 1).1 } else { to };
        !meets
    }
}
