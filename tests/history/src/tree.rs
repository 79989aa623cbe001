//! The specification of a small directory tree: the effect and the answer of each operation.
//!
//! The model checks what docs/use/SEMANTICS.md, docs/change/PROTOCOL.md and `Query` promise, and
//! nothing more:
//!
//! - An operation on names takes effect at one moment, completely, and once, even if it was sent
//!   several times. Every client sees a file as soon as its create has returned, even if it is
//!   closed later (R49).
//! - Lookups, attributes and one page of a directory are linearizable reads.
//! - Inode numbers are never reused. An unlinked file may live on, because a client has it open.
//!   Its size isn't checked.
//! - If a call can be refused for several reasons, any of them is right. Size and links of
//!   directories and all times aren't checked.
//!
//! An operation without an answer may have made a file whose inode number is unknown. Until a
//! client sees that number, the file has the operation's number.

use crate::history::{Answer, Failure, Kind, Name, Operation, Seen};
use crate::search::{Specification, Step};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// An inode: by its number, or by the operation that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Inode {
    /// The inode number.
    Known(u64),
    /// Number of the operation that made the inode. No client has seen its inode number yet.
    MadeBy(usize),
}

/// Attributes of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    /// The inode's kind.
    pub kind: Kind,
    /// Bytes of a file.
    pub size: u64,
}

/// All names and inodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TreeState {
    /// The inodes that have a name, and the roots.
    pub nodes: BTreeMap<Inode, Node>,
    /// By directory and name.
    pub entries: BTreeMap<(Inode, Name), Inode>,
    /// Inode numbers that clients have seen of inodes that were made by an operation without an
    /// answer.
    pub told: BTreeSet<u64>,
}

/// One tree: its roots, which are never removed, and the operation that made each inode.
#[derive(Clone, Debug, Default)]
pub struct Tree {
    roots: Vec<u64>,
    makers: HashMap<u64, usize>,
}

/// The effect of an operation.
enum Effect {
    /// The operation is refused, for one of these reasons.
    Refused(Vec<Failure>),
    /// The operation changes nothing and returns this inode; `None`: the inode has no name any
    /// more.
    Shows(Option<Inode>),
    /// The operation lists this directory.
    Lists(Inode),
    /// The operation makes a new inode of this kind, under this name.
    Makes(Kind, (Inode, Name)),
    /// The operation leads to this state, and returns this inode.
    Becomes(TreeState, Option<Inode>),
}

impl TreeState {
    fn node(&self, i: Inode) -> Option<Node> {
        self.nodes.get(&i).copied()
    }

    fn is_dir(&self, i: Inode) -> bool {
        self.node(i).is_some_and(|n| n.kind == Kind::Directory)
    }

    fn entry(&self, dir: Inode, name: Name) -> Option<Inode> {
        self.entries.get(&(dir, name)).copied()
    }

    fn listed(&self, dir: Inode) -> impl Iterator<Item = (Name, Inode)> {
        let all = self.entries.range((dir, Name(0))..=(dir, Name(u16::MAX)));
        all.map(|((_, name), inode)| (*name, *inode))
    }

    fn is_empty(&self, dir: Inode) -> bool {
        self.listed(dir).next().is_none()
    }

    fn parent(&self, of: Inode) -> Option<Inode> {
        self.entries.iter().find(|(_, i)| **i == of).map(|((dir, _), _)| *dir)
    }

    /// Whether `dir` is `of`, or is below it.
    fn is_within(&self, dir: Inode, of: Inode) -> bool {
        let mut at = Some(dir);
        while let Some(here) = at {
            if here == of {
                return true;
            }
            at = self.parent(here);
        }
        false
    }

    /// The reasons why `dir` can't be used as a directory; empty: it can.
    fn not_a_directory(&self, dir: Inode) -> Vec<Failure> {
        match self.node(dir) {
            None => vec![Failure::Stale, Failure::NotFound],
            Some(Node { kind: Kind::Directory, .. }) => Vec::new(),
            Some(_) => vec![Failure::NotDirectory],
        }
    }

    fn remove(&mut self, place: (Inode, Name)) {
        if let Some(gone) = self.entries.remove(&place).filter(|gone| self.links(*gone) == 0) {
            self.nodes.remove(&gone);
        }
    }

    fn links(&self, of: Inode) -> usize {
        self.entries.values().filter(|i| **i == of).count()
    }

    /// The same state, with the inode number of a file that had none.
    fn with_number(&self, made_by: Inode, number: u64) -> Self {
        let known = |i: Inode| if i == made_by { Inode::Known(number) } else { i };
        let mut told = self.told.clone();
        told.insert(number);
        Self {
            nodes: self.nodes.iter().map(|(i, n)| (known(*i), *n)).collect(),
            entries: self.entries.iter().map(|((d, n), i)| ((known(*d), *n), known(*i))).collect(),
            told,
        }
    }

    fn effect(&self, operation: &Operation) -> Effect {
        let known = Inode::Known;
        match *operation {
            Operation::Create { parent, name, exclusive } => {
                let dir = known(parent);
                let mut why = self.not_a_directory(dir);
                let there = self.entry(dir, name);
                match there {
                    Some(_) if exclusive => why.push(Failure::Exists),
                    Some(i) if self.is_dir(i) => why.push(Failure::IsDirectory),
                    _ => {}
                }
                match there {
                    _ if !why.is_empty() => Effect::Refused(why),
                    Some(i) => Effect::Shows(Some(i)),
                    None => Effect::Makes(Kind::File, (dir, name)),
                }
            }
            Operation::Mkdir { parent, name } => {
                let dir = known(parent);
                let mut why = self.not_a_directory(dir);
                if self.entry(dir, name).is_some() {
                    why.push(Failure::Exists);
                }
                match why.is_empty() {
                    true => Effect::Makes(Kind::Directory, (dir, name)),
                    false => Effect::Refused(why),
                }
            }
            Operation::Link { inode, parent, name } => self.link(known(inode), known(parent), name),
            Operation::Unlink { parent, name } => self.removal(known(parent), name, Kind::File),
            Operation::Rmdir { parent, name } => self.removal(known(parent), name, Kind::Directory),
            Operation::Rename { parent, name, new_parent, new_name, flags } => {
                self.rename((known(parent), name), (known(new_parent), new_name), flags)
            }
            Operation::Truncate { inode, size } => self.resize(known(inode), |_| size),
            Operation::Write { inode, end } => self.resize(known(inode), |size| size.max(end)),
            Operation::Lookup { parent, name } => {
                let dir = known(parent);
                let mut why = self.not_a_directory(dir);
                let there = self.entry(dir, name);
                if there.is_none() {
                    why.push(Failure::NotFound);
                }
                match why.is_empty() {
                    true => Effect::Shows(there),
                    false => Effect::Refused(why),
                }
            }
            Operation::Stat { inode } => {
                Effect::Shows(self.node(known(inode)).map(|_| known(inode)))
            }
            Operation::List { inode } => match self.not_a_directory(known(inode)) {
                why if why.is_empty() => Effect::Lists(known(inode)),
                why => Effect::Refused(why),
            },
        }
    }

    fn resize(&self, inode: Inode, size: impl Fn(u64) -> u64) -> Effect {
        match self.node(inode) {
            None => Effect::Shows(None),
            Some(n) if n.kind == Kind::Directory => Effect::Refused(vec![Failure::IsDirectory]),
            Some(n) => {
                let node = Node { size: size(n.size), ..n };
                if node == n {
                    return Effect::Shows(Some(inode));
                }
                let mut after = self.clone();
                after.nodes.insert(inode, node);
                Effect::Becomes(after, Some(inode))
            }
        }
    }

    fn link(&self, file: Inode, dir: Inode, name: Name) -> Effect {
        let mut why = self.not_a_directory(dir);
        if self.node(file).is_none() {
            why.extend([Failure::Stale, Failure::NotFound]);
        }
        if self.entry(dir, name).is_some() {
            why.push(Failure::Exists);
        }
        if !why.is_empty() {
            return Effect::Refused(why);
        }
        let mut after = self.clone();
        after.entries.insert((dir, name), file);
        Effect::Becomes(after, None)
    }

    fn removal(&self, dir: Inode, name: Name, kind: Kind) -> Effect {
        let mut why = self.not_a_directory(dir);
        match self.entry(dir, name) {
            None => why.push(Failure::NotFound),
            Some(i) if self.is_dir(i) && kind == Kind::File => why.push(Failure::IsDirectory),
            Some(i) if !self.is_dir(i) && kind == Kind::Directory => {
                why.push(Failure::NotDirectory)
            }
            Some(i) if !self.is_empty(i) => why.push(Failure::NotEmpty),
            Some(_) => {}
        }
        if !why.is_empty() {
            return Effect::Refused(why);
        }
        let mut after = self.clone();
        after.remove((dir, name));
        Effect::Becomes(after, None)
    }

    fn rename(&self, from: (Inode, Name), to: (Inode, Name), flags: u32) -> Effect {
        let (no_replace, exchange) = (flags & NOREPLACE != 0, flags & EXCHANGE != 0);
        let mut why = self.not_a_directory(from.0);
        why.extend(self.not_a_directory(to.0));
        let source = self.entry(from.0, from.1);
        let target = self.entry(to.0, to.1);
        if source.is_none() || (target.is_none() && exchange) {
            why.push(Failure::NotFound);
        }
        if target.is_some() && no_replace {
            why.push(Failure::Exists);
        }
        if let Some(s) = source {
            if self.is_dir(s) && self.is_within(to.0, s) {
                why.push(Failure::Invalid);
            }
            if let Some(t) = target.filter(|t| *t != s) {
                let within = self.is_dir(t) && self.is_within(from.0, t);
                match (exchange, self.is_dir(s), self.is_dir(t)) {
                    (true, ..) if within => why.push(Failure::Invalid),
                    (true, ..) => {}
                    (false, true, false) => why.push(Failure::NotDirectory),
                    (false, false, true) => {
                        why.push(Failure::IsDirectory);
                        if within {
                            why.push(Failure::NotEmpty);
                        }
                    }
                    (false, ..) if !self.is_empty(t) => why.push(Failure::NotEmpty),
                    (false, ..) => {}
                }
            }
        }
        let Some(source) = source.filter(|_| why.is_empty()) else { return Effect::Refused(why) };
        let mut after = self.clone();
        match target {
            Some(t) if t == source => {}
            Some(t) if exchange => {
                after.entries.insert(from, t);
                after.entries.insert(to, source);
            }
            _ => {
                after.remove(to);
                after.entries.remove(&from);
                after.entries.insert(to, source);
            }
        }
        Effect::Becomes(after, None)
    }
}

/// A rename must not replace anything.
pub const NOREPLACE: u32 = 1;
/// A rename exchanges two names.
pub const EXCHANGE: u32 = 2;

/// Whether the attributes in an answer are right. Doesn't compare the inode number.
fn is_described(node: Node, links: usize, seen: &Seen) -> bool {
    let of_file =
        node.kind == Kind::Directory || (seen.size == node.size && seen.links as usize == links);
    node.kind == seen.kind && of_file
}

impl Tree {
    /// The tree below `roots`. `answers` are the operations of the history that have an answer.
    pub fn new<'a>(
        roots: &[u64],
        answers: impl IntoIterator<Item = (usize, &'a Operation, &'a Answer)>,
    ) -> Self {
        let mut makers = HashMap::new();
        for (number, operation, answer) in answers {
            let made = match (operation, answer) {
                (_, Answer::Opened { seen, created: true }) => Some(seen.inode),
                (Operation::Mkdir { .. }, Answer::Seen(seen)) => Some(seen.inode),
                _ => None,
            };
            if let Some(made) = made {
                // If two operations made the same inode number, the second one is an error.
                makers.entry(made).or_insert(number);
            }
        }
        Self { roots: roots.to_vec(), makers }
    }

    /// Compares `inode` with an answer. The answer may tell the inode number of an inode that had
    /// none.
    fn shown(&self, state: &TreeState, inode: Inode, seen: &Seen) -> Step<TreeState> {
        if !state.node(inode).is_some_and(|n| is_described(n, state.links(inode), seen)) {
            return Step::Impossible;
        }
        match inode {
            Inode::Known(number) if number == seen.inode => Step::Same,
            Inode::Known(_) => Step::Impossible,
            Inode::MadeBy(_) if !self.is_free(state, seen.inode) => Step::Impossible,
            Inode::MadeBy(_) => Step::To(state.with_number(inode, seen.inode)),
        }
    }

    /// Whether an inode without a number can have this one.
    fn is_free(&self, state: &TreeState, number: u64) -> bool {
        let known = self.makers.contains_key(&number) || self.roots.contains(&number);
        !known && !state.told.contains(&number)
    }

    fn listed(&self, state: &TreeState, dir: Inode, names: &[(Name, Seen)]) -> Step<TreeState> {
        if !state.listed(dir).map(|(name, _)| name).eq(names.iter().map(|(name, _)| *name)) {
            return Step::Impossible;
        }
        let mut after: Option<TreeState> = None;
        for (name, seen) in names {
            let now = after.as_ref().unwrap_or(state);
            // The listed directory has a number, so `with_number` doesn't change its name.
            let Some(inode) = now.entry(dir, *name) else { return Step::Impossible };
            match self.shown(now, inode, seen) {
                Step::Impossible => return Step::Impossible,
                Step::Same => {}
                Step::To(next) => after = Some(next),
            }
        }
        after.map_or(Step::Same, Step::To)
    }
}

/// Whether an answer is right for an unlinked file, which may or may not live on.
fn is_of_unlinked(operation: &Operation, answer: &Answer) -> bool {
    match answer {
        Answer::Failed(why) => matches!(why, Failure::Stale | Failure::NotFound),
        Answer::Seen(seen) => seen.links == 0,
        Answer::Done => matches!(operation, Operation::Write { .. }),
        _ => false,
    }
}

impl Specification for Tree {
    type State = TreeState;
    type Operation = Operation;
    type Answer = Answer;

    fn initial(&self) -> TreeState {
        let root = |r: &u64| (Inode::Known(*r), Node { kind: Kind::Directory, size: 0 });
        TreeState { nodes: self.roots.iter().map(root).collect(), ..TreeState::default() }
    }

    fn is_read(&self, operation: &Operation, answer: &Answer) -> bool {
        let reads = matches!(
            operation,
            Operation::Lookup { .. } | Operation::Stat { .. } | Operation::List { .. }
        );
        reads || matches!(answer, Answer::Failed(_) | Answer::Opened { created: false, .. })
    }

    fn step(
        &self,
        state: &TreeState,
        number: usize,
        operation: &Operation,
        answer: Option<&Answer>,
    ) -> Step<TreeState> {
        let put = |kind: Kind, place: (Inode, Name), inode: Inode| {
            let mut after = state.clone();
            after.nodes.insert(inode, Node { kind, size: 0 });
            after.entries.insert(place, inode);
            Step::To(after)
        };
        let made = |seen: &Seen, kind: Kind, place| {
            let fresh = self.makers.get(&seen.inode) == Some(&number);
            let fresh = fresh && !state.nodes.contains_key(&Inode::Known(seen.inode));
            match fresh && is_described(Node { kind, size: 0 }, 1, seen) {
                true => put(kind, place, Inode::Known(seen.inode)),
                false => Step::Impossible,
            }
        };
        match (state.effect(operation), answer) {
            // Without an answer, any effect is possible.
            (Effect::Makes(kind, place), None) => put(kind, place, Inode::MadeBy(number)),
            (Effect::Becomes(after, _), None) if after != *state => Step::To(after),
            (_, None) => Step::Same,
            (Effect::Refused(why), Some(Answer::Failed(told))) if why.contains(told) => Step::Same,
            (Effect::Shows(None), Some(a)) if is_of_unlinked(operation, a) => Step::Same,
            (Effect::Shows(Some(i)), Some(Answer::Seen(seen))) => self.shown(state, i, seen),
            (Effect::Shows(Some(i)), Some(Answer::Opened { seen, created: false })) => {
                self.shown(state, i, seen)
            }
            (Effect::Shows(Some(_)), Some(Answer::Done)) => match operation {
                Operation::Write { .. } => Step::Same,
                _ => Step::Impossible,
            },
            (Effect::Lists(dir), Some(Answer::Names(names))) => self.listed(state, dir, names),
            (Effect::Makes(kind, place), Some(Answer::Opened { seen, created: true })) => {
                made(seen, kind, place)
            }
            (Effect::Makes(kind @ Kind::Directory, place), Some(Answer::Seen(seen))) => {
                made(seen, kind, place)
            }
            (Effect::Becomes(after, Some(i)), Some(Answer::Seen(seen))) => {
                match self.shown(&after, i, seen) {
                    Step::Same => Step::To(after),
                    other => other,
                }
            }
            (Effect::Becomes(after, _), Some(Answer::Done)) => match operation {
                Operation::Truncate { .. } => Step::Impossible,
                // A rename of a name to itself changes nothing.
                _ if after == *state => Step::Same,
                _ => Step::To(after),
            },
            _ => Step::Impossible,
        }
    }
}

impl Tree {
    /// Carries out an operation. Returns its answer and the new state. `fresh` is the number of an
    /// inode that the operation makes.
    pub fn carry_out(state: &TreeState, operation: &Operation, fresh: u64) -> (Answer, TreeState) {
        let seen = |state: &TreeState, inode: Inode| {
            let (Inode::Known(number), Some(node)) = (inode, state.node(inode)) else {
                return Seen { inode: 0, kind: Kind::File, size: 0, links: 0 };
            };
            Seen {
                inode: number,
                kind: node.kind,
                size: node.size,
                links: state.links(inode).max(1) as u32,
            }
        };
        let opens = matches!(operation, Operation::Create { .. });
        let is_write = matches!(operation, Operation::Write { .. });
        match state.effect(operation) {
            Effect::Refused(why) => {
                let first = why.first().copied().unwrap_or(Failure::Invalid);
                (Answer::Failed(first), state.clone())
            }
            Effect::Shows(None) => (Answer::Failed(Failure::Stale), state.clone()),
            Effect::Shows(Some(_)) if is_write => (Answer::Done, state.clone()),
            Effect::Shows(Some(i)) if opens => {
                (Answer::Opened { seen: seen(state, i), created: false }, state.clone())
            }
            Effect::Shows(Some(i)) => (Answer::Seen(seen(state, i)), state.clone()),
            Effect::Lists(dir) => {
                let names = state.listed(dir).map(|(name, i)| (name, seen(state, i))).collect();
                (Answer::Names(names), state.clone())
            }
            Effect::Makes(kind, place) => {
                let mut after = state.clone();
                let inode = Inode::Known(fresh);
                after.nodes.insert(inode, Node { kind, size: 0 });
                after.entries.insert(place, inode);
                let seen = seen(&after, inode);
                match opens {
                    true => (Answer::Opened { seen, created: true }, after),
                    false => (Answer::Seen(seen), after),
                }
            }
            Effect::Becomes(after, Some(i)) if !is_write => (Answer::Seen(seen(&after, i)), after),
            Effect::Becomes(after, _) => (Answer::Done, after),
        }
    }
}
