//! Searches for an order of the operations that explains all answers. Each operation takes effect
//! at one moment between its call and its return, and a sequential object gives the same answers.
//!
//! The search is depth first over *configurations*. A configuration is the set of operations in the
//! order so far, and the object's state after them. An operation can be next if it was called
//! before any other remaining operation returned. Three things make the search fast:
//!
//! - It never enters a configuration twice (Lowe). It remembers a 128-bit hash of each. A collision
//!   would cause a false alarm, once in 10^26 searches of a million configurations.
//! - An operation that never changes anything (a read, a refusal) joins the order as soon as its
//!   answer is right, and the search never takes it back: later operations don't notice it. This
//!   isn't done for an operation that changes nothing only in this state, because it may have to
//!   come later, where it does.
//! - It tries operations that returned early first, and those without an answer last.
//!
//! An operation without an answer may take effect at any time after its call, or never.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

/// A sequential object.
pub trait Specification {
    /// The object's state between two operations.
    type State: Clone + Eq + Hash;
    /// A call.
    type Operation;
    /// The answer to a call.
    type Answer;

    /// The state before all operations.
    fn initial(&self) -> Self::State;

    /// The state after operation `number`, if it gives this answer in `state`. Without an answer:
    /// the state after its effect there.
    fn step(
        &self,
        state: &Self::State,
        number: usize,
        operation: &Self::Operation,
        answer: Option<&Self::Answer>,
    ) -> Step<Self::State>;

    /// Whether an operation that gives this answer changes nothing in any state.
    fn is_read(&self, operation: &Self::Operation, answer: &Self::Answer) -> bool;
}

/// The effect of an operation on a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<S> {
    /// The operation can't give this answer in this state.
    Impossible,
    /// The operation changes nothing.
    Same,
    /// The operation changes the state to this one.
    To(S),
}

/// An operation with its times, in any unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timed<O, A> {
    /// Time of the call. The operation takes effect later.
    pub called: u64,
    /// The call.
    pub operation: O,
    /// Time of the return, and the answer; `None`: there was no answer.
    pub returned: Option<(u64, A)>,
}

/// The limit of a search.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// Configurations to enter. Each takes 16 bytes of memory.
    pub configurations_max: usize,
}

impl Default for Limit {
    fn default() -> Self {
        Self { configurations_max: 4_000_000 }
    }
}

/// The result of a search.
#[derive(Clone, Debug)]
pub enum Verdict<S> {
    /// There is an order. Operations without an answer that are not in it had no effect.
    Linearizable {
        /// The operations' numbers, in this order.
        order: Vec<usize>,
        /// Configurations entered.
        configurations: usize,
    },
    /// There is no order.
    Not(Stuck<S>),
    /// The search reached its limit. The result is unknown.
    GaveUp {
        /// Configurations entered.
        configurations: usize,
    },
}

/// The longest order that was found.
#[derive(Clone, Debug)]
pub struct Stuck<S> {
    /// The operations' numbers, in this order.
    pub order: Vec<usize>,
    /// The state after these operations.
    pub state: S,
    /// The operations that could be next, but can't give their answers. The first one had to be
    /// next.
    pub next: Vec<usize>,
    /// Configurations entered.
    pub configurations: usize,
}

/// The operations that are not in the order yet, sorted by their calls. It is a doubly linked list,
/// into which removed operations are put back in reverse order (dancing links).
struct Remaining {
    after: Vec<usize>,
    before: Vec<usize>,
}

impl Remaining {
    /// A list of `n` operations. Index `n` is the anchor.
    fn new(n: usize) -> Self {
        let after = (0..=n).map(|i| if i == n { 0 } else { i + 1 }).collect();
        let before = (0..=n).map(|i| if i == 0 { n } else { i - 1 }).collect();
        Self { after, before }
    }
    fn anchor(&self) -> usize {
        self.after.len() - 1
    }
    fn take(&mut self, i: usize) {
        let (before, after) = (self.before[i], self.after[i]);
        self.after[before] = after;
        self.before[after] = before;
    }
    fn put_back(&mut self, i: usize) {
        let (before, after) = (self.before[i], self.after[i]);
        self.after[before] = i;
        self.before[after] = i;
    }
}

/// A point of the search at which several operations can be next.
struct Choice<S> {
    state: S,
    /// Length of the order at this point.
    depth: usize,
    /// Operations that can be next and change the state. The best one is last.
    candidates: Vec<usize>,
}

/// An operation of a specification, with its times.
type Of<P> = Timed<<P as Specification>::Operation, <P as Specification>::Answer>;

struct Search<'a, P: Specification> {
    spec: &'a P,
    /// Sorted by their calls, with their numbers.
    operations: Vec<(usize, &'a Of<P>)>,
    remaining: Remaining,
    /// Positions in `operations`.
    order: Vec<usize>,
    /// Operations with an answer that are not in the order.
    answered_remaining: usize,
    /// XOR of the hashes of all operations in the order.
    sum: u128,
    seen: HashSet<u128>,
    stuck: Option<(usize, Stuck<P::State>)>,
}

/// Searches for an order of `operations`.
pub fn search<P: Specification>(spec: &P, operations: &[Of<P>], limit: Limit) -> Verdict<P::State> {
    let mut by_call: Vec<_> = operations.iter().enumerate().collect();
    by_call.sort_by_key(|(_, o)| o.called);
    let mut search = Search {
        spec,
        remaining: Remaining::new(by_call.len()),
        answered_remaining: by_call.iter().filter(|(_, o)| o.returned.is_some()).count(),
        order: Vec::with_capacity(by_call.len()),
        operations: by_call,
        sum: 0,
        seen: HashSet::new(),
        stuck: None,
    };
    search.run(limit)
}

impl<P: Specification> Search<'_, P> {
    fn run(&mut self, limit: Limit) -> Verdict<P::State> {
        let mut configurations = 0;
        let mut choices: Vec<Choice<P::State>> = Vec::new();
        let mut entered = Some(self.spec.initial());
        loop {
            if let Some(state) = entered.take() {
                let depth = self.order.len();
                let candidates = self.settle(&state);
                if self.answered_remaining == 0 {
                    let order = self.order.iter().map(|i| self.operations[*i].0).collect();
                    return Verdict::Linearizable { order, configurations };
                }
                if candidates.is_empty() {
                    self.note_stuck(&state);
                }
                choices.push(Choice { state, depth, candidates });
            }
            let Some(choice) = choices.last_mut() else { break };
            let Some(next) = choice.candidates.pop() else {
                // Undo everything from this point on, and the step that led to it.
                let depth = choice.depth.saturating_sub(1);
                choices.pop();
                while self.order.len() > depth {
                    self.untake();
                }
                continue;
            };
            let state = match self.step(&choice.state, next) {
                Step::Impossible => continue,
                Step::Same => choice.state.clone(),
                Step::To(state) => state,
            };
            if !self
                .seen
                .insert((self.sum ^ operation_hash(next)).wrapping_add(fingerprint(&state)))
            {
                continue;
            }
            if configurations == limit.configurations_max {
                return Verdict::GaveUp { configurations };
            }
            configurations += 1;
            self.take(next);
            entered = Some(state);
        }
        match self.stuck.take() {
            Some((_, stuck)) => Verdict::Not(Stuck { configurations, ..stuck }),
            // Not reached: every failed search has noted where it was stuck.
            None => Verdict::GaveUp { configurations },
        }
    }

    fn step(&self, state: &P::State, i: usize) -> Step<P::State> {
        let (number, o) = self.operations[i];
        self.spec.step(state, number, &o.operation, o.returned.as_ref().map(|r| &r.1))
    }

    fn take(&mut self, i: usize) {
        self.remaining.take(i);
        self.order.push(i);
        self.sum ^= operation_hash(i);
        self.answered_remaining -= usize::from(self.operations[i].1.returned.is_some());
    }

    fn untake(&mut self) {
        let Some(i) = self.order.pop() else { return };
        self.remaining.put_back(i);
        self.sum ^= operation_hash(i);
        self.answered_remaining += usize::from(self.operations[i].1.returned.is_some());
    }

    /// Takes all reads whose answers are right. Returns the operations that can be next, the best
    /// one last.
    fn settle(&mut self, state: &P::State) -> Vec<usize> {
        loop {
            let (mut candidates, mut took) = (Vec::new(), false);
            let mut bound = u64::MAX;
            let mut i = self.remaining.after[self.remaining.anchor()];
            while i != self.remaining.anchor() {
                let o = self.operations[i].1;
                if o.called > bound {
                    break;
                }
                let step = self.step(state, i);
                match &o.returned {
                    Some((_, answer))
                        if step == Step::Same && self.spec.is_read(&o.operation, answer) =>
                    {
                        self.take(i);
                        took = true;
                    }
                    Some((until, _)) => {
                        bound = bound.min(*until);
                        if step != Step::Impossible {
                            candidates.push(i);
                        }
                    }
                    // An operation without an answer and without an effect needs no place in the
                    // order.
                    None if matches!(step, Step::To(_)) => candidates.push(i),
                    None => {}
                }
                // `after` of a taken operation still points to the next one.
                i = self.remaining.after[i];
            }
            if !took {
                let until = |i: &usize| self.operations[*i].1.returned.as_ref().map(|r| r.0);
                // Operations without an answer come first, so they are tried last.
                candidates.sort_by_key(|i| (until(i).is_some(), std::cmp::Reverse(until(i)), *i));
                return candidates;
            }
        }
    }

    /// Notes the longest order: the one that leaves the fewest answers unexplained.
    fn note_stuck(&mut self, state: &P::State) {
        if self.stuck.as_ref().is_some_and(|(remaining, _)| *remaining <= self.answered_remaining) {
            return;
        }
        let mut next = Vec::new();
        let mut bound = u64::MAX;
        let mut i = self.remaining.after[self.remaining.anchor()];
        while i != self.remaining.anchor() && self.operations[i].1.called <= bound {
            let until = self.operations[i].1.returned.as_ref().map_or(u64::MAX, |r| r.0);
            bound = bound.min(until);
            next.push((until, i));
            i = self.remaining.after[i];
        }
        next.sort_unstable();
        let number = |i: usize| self.operations[i].0;
        let stuck = Stuck {
            order: self.order.iter().map(|i| number(*i)).collect(),
            state: state.clone(),
            next: next.into_iter().map(|(_, i)| number(i)).collect(),
            configurations: 0,
        };
        self.stuck = Some((self.answered_remaining, stuck));
    }
}

/// 64 bits that look random (the last step of splitmix64).
fn mix(z: u64) -> u64 {
    let z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

fn wide(high: u64, low: u64) -> u128 {
    u128::from(high) << 64 | u128::from(low)
}

/// The hash of an operation, for `Search::sum`.
fn operation_hash(i: usize) -> u128 {
    const GAMMA: u64 = 0x9E37_79B9_7F4A_7C15;
    let i = i as u64 * 2 + 1;
    wide(mix(i.wrapping_mul(GAMMA)), mix((i + 1).wrapping_mul(GAMMA)))
}

fn fingerprint(state: &impl Hash) -> u128 {
    let half = |seed: u64| {
        let mut h = DefaultHasher::new();
        (seed, state).hash(&mut h);
        h.finish()
    };
    wide(half(1), half(2))
}
