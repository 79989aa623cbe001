//! One key in S3: conditional PUT and DELETE, lost and delayed requests, nonces, lookups (I3, I6,
//! I7).
//!
//! A request that the leader gave up stays in the network and may still land, also after a crash of
//! the leader. As in S3, an etag depends on content and form. Every other generation has the same
//! content, so a condition that failed can become true again. A multipart upload is one step here.
//! Not here: copies, and files with several names.

use stateright::{Model, Property};

use crate::rules::{Rule, Rules};

const FOREIGN: u8 = 0;
const FOREIGN_ETAG: u8 = 99;

/// Like S3's MD5: equal content in the same form has an equal etag.
fn etag_of(generation: u8, form: Form) -> u8 {
    generation % 2 + if form == Form::Whole { 10 } else { 20 }
}

/// Whether an object is sent whole or in parts (R79).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Form {
    Whole,
    Parts,
}

/// One bounded configuration.
#[derive(Clone, Debug)]
pub struct Key {
    pub rules: Rules,
    /// The key has our object of generation 0 at the start.
    pub exists: bool,
    /// Number of generations to flush.
    pub generations: u8,
    /// Number of attempts, PUT and DELETE together.
    pub attempts: u8,
    pub unlinks: u8,
    pub foreign_puts: u8,
    pub leader_crashes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Object {
    etag: u8,
    nonce: u8,
    generation: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Condition {
    None,
    Absent,
    Etag(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Work {
    Put(u8, Form),
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Request {
    nonce: u8,
    work: Work,
    condition: Condition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Reply {
    nonce: u8,
    /// The new etag (0: deleted); `None`: the condition failed.
    result: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum AttemptStatus {
    Settled,
    InFlight,
    /// There was no reply. The request may have landed, or may still land.
    Ambiguous,
    /// The condition failed. The leader looks the object up before it decides.
    Refused,
    /// There was no reply, and the request can't land any more.
    Void,
}

/// A state of the model. The last fields are only for the properties.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyState {
    object: Option<Object>,
    net: Vec<Request>,
    replies: Vec<Reply>,
    expected: Condition,
    /// Nonces in the log: (nonce, work).
    logged: Vec<(u8, Work)>,
    /// The attempt in flight, in the leader's memory.
    attempt: Option<(u8, Work)>,
    /// Attempts that were given up without a reply, and may still land.
    dangling: Vec<(u8, Condition)>,
    /// The nonce of the object that `expected` names.
    holds: u8,
    status: AttemptStatus,
    /// The condition of the attempt in flight.
    sent_under: Condition,
    linked: bool,
    gone: bool,
    conflict: bool,
    want: u8,
    clean: u8,
    next_nonce: u8,
    generations: u8,
    unlinks: u8,
    foreign_puts: u8,
    leader_crashes: u8,
    foreign: bool,
    foreign_lost: bool,
    recreated: bool,
    adopted: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Dirty,
    Unlink,
    Recreate,
    Start,
    Retry,
    Execute(u8),
    ExecuteReplyLost(u8),
    Reply(u8),
    TimeOut,
    LookUp,
    ValidityPassed,
    LeaderCrash,
    ForeignPut,
}

impl Key {
    fn on(&self, rule: Rule) -> bool {
        self.rules.on(rule)
    }

    fn work(s: &KeyState) -> Option<Work> {
        if s.conflict {
            None
        } else if s.linked {
            (s.want > s.clean).then_some(Work::Put(s.want, Form::Whole))
        } else {
            (!s.gone).then_some(Work::Delete)
        }
    }

    fn send(&self, s: &mut KeyState, work: Work) -> Option<()> {
        if s.next_nonce > self.attempts {
            return None;
        }
        let nonce = s.next_nonce;
        s.next_nonce += 1;
        let guarded = match work {
            Work::Put(..) => self.on(Rule::PutCondition),
            Work::Delete => self.on(Rule::DeleteCondition),
        };
        let condition = if guarded { s.expected } else { Condition::None };
        if self.on(Rule::NonceLoggedFirst) {
            s.logged.push((nonce, work));
        }
        s.attempt = Some((nonce, work));
        s.sent_under = condition;
        s.status = AttemptStatus::InFlight;
        s.net.push(Request { nonce, work, condition });
        s.net.sort_unstable();
        Some(())
    }

    fn done(&self, s: &mut KeyState, work: Work) {
        match work {
            Work::Put(g, form) => {
                s.expected = Condition::Etag(etag_of(g, form));
                s.clean = s.clean.max(g);
                s.gone = false;
            }
            Work::Delete => {
                s.expected = Condition::Absent;
                s.gone = true;
                // If the name was made again, its data still has to be written.
            }
        }
    }

    fn execute(&self, s: &mut KeyState, i: usize, reply_lost: bool) {
        let r = s.net.remove(i);
        let holds = match r.condition {
            Condition::None => true,
            Condition::Absent => s.object.is_none(),
            Condition::Etag(e) => {
                s.object.is_some_and(|o| o.etag == e)
                    || (r.work == Work::Delete && s.object.is_none())
            }
        };
        let mut result = None;
        if holds {
            s.foreign_lost |= s.object.is_some_and(|o| o.nonce == FOREIGN);
            match r.work {
                Work::Put(generation, form) => {
                    let etag = etag_of(generation, form);
                    s.object = Some(Object { etag, nonce: r.nonce, generation });
                    result = Some(etag);
                }
                Work::Delete => {
                    s.object = None;
                    result = Some(0);
                }
            }
        }
        if !reply_lost && s.attempt.is_some_and(|a| a.0 == r.nonce) {
            s.replies.push(Reply { nonce: r.nonce, result });
        }
    }

    fn look_up(&self, s: &mut KeyState) -> Option<()> {
        if !matches!(
            s.status,
            AttemptStatus::Ambiguous | AttemptStatus::Refused | AttemptStatus::Void
        ) {
            return None;
        }
        let (nonce, work) = s.attempt?;
        let condition = s.sent_under;
        let over = s.status != AttemptStatus::Ambiguous || !self.on(Rule::WaitValidity);
        match s.object {
            Some(o) => match s.logged.iter().find(|l| l.0 == o.nonce).copied() {
                Some((found, made)) => {
                    let credit = if self.on(Rule::AdoptByAttempt) { made } else { work };
                    let differs = s.holds != found;
                    if differs {
                        s.adopted = true;
                        s.holds = found;
                        s.dangling.retain(|d| d.0 != found);
                        self.done(s, credit);
                    }
                    if !(found == nonce || over || differs) {
                        return None;
                    }
                    if found != nonce && s.status == AttemptStatus::Ambiguous {
                        s.dangling.push((nonce, condition));
                    }
                }
                None => s.conflict = true,
            },
            None if work == Work::Delete => {
                // One of our DELETEs or another writer's has landed. This one may still be in
                // flight.
                if s.status == AttemptStatus::Ambiguous {
                    s.dangling.push((nonce, condition));
                }
                self.done(s, Work::Delete);
            }
            None if over => {}
            None => return None,
        }
        s.attempt = None;
        s.status = AttemptStatus::Settled;
        Some(())
    }

    fn step(&self, s: &mut KeyState, action: Action) -> Option<()> {
        match action {
            Action::Dirty => {
                if !s.linked {
                    return None;
                }
                s.generations -= 1;
                s.want += 1;
            }
            Action::Unlink => {
                if !s.linked || s.conflict {
                    return None;
                }
                s.unlinks -= 1;
                s.linked = false;
                s.gone = false;
            }
            Action::Recreate => {
                if s.linked || s.generations == 0 {
                    return None;
                }
                s.generations -= 1;
                s.linked = true;
                s.recreated = true;
                s.want += 1;
            }
            Action::Start => {
                let mut work = Self::work(s)?;
                if s.status != AttemptStatus::Settled && self.on(Rule::OneMutation) {
                    return None;
                }
                let recurs = |work| {
                    let condition = match work {
                        Work::Put(g, form) => Condition::Etag(etag_of(g, form)),
                        Work::Delete => Condition::Absent,
                    };
                    self.on(Rule::ConditionMayRecur) && s.dangling.iter().any(|d| d.1 == condition)
                };
                if let (Work::Put(g, _), true) = (work, recurs(work)) {
                    // R79: the same content in another form has another etag.
                    work = Work::Put(g, Form::Parts);
                }
                if recurs(work) {
                    return None;
                }
                if work == Work::Delete && s.expected == Condition::Absent {
                    self.done(s, Work::Delete);
                } else {
                    self.send(s, work)?;
                }
            }
            Action::Retry => {
                // The same work under the same condition: at most one of the two attempts can land.
                let (nonce, work) = s.attempt?;
                if s.status != AttemptStatus::Ambiguous {
                    return None;
                }
                s.dangling.push((nonce, s.sent_under));
                self.send(s, work)?;
            }
            Action::Execute(i) => self.execute(s, usize::from(i), false),
            Action::ExecuteReplyLost(i) => self.execute(s, usize::from(i), true),
            Action::Reply(i) => {
                let r = s.replies.remove(usize::from(i));
                let (nonce, work) = s.attempt?;
                if r.nonce != nonce || s.status != AttemptStatus::InFlight {
                    return Some(());
                }
                match r.result {
                    Some(_) => {
                        s.logged.retain(|l| l.0 != nonce);
                        s.logged.push((nonce, work));
                        s.holds = nonce;
                        self.done(s, work);
                        s.attempt = None;
                        s.status = AttemptStatus::Settled;
                    }
                    None if self.on(Rule::LookUpBeforeForeign) => s.status = AttemptStatus::Refused,
                    None => {
                        s.conflict = true;
                        s.attempt = None;
                        s.status = AttemptStatus::Settled;
                    }
                }
            }
            Action::TimeOut => {
                let (_, work) = s.attempt?;
                if s.status != AttemptStatus::InFlight {
                    return None;
                }
                s.replies.clear();
                s.status = AttemptStatus::Ambiguous;
                if !self.on(Rule::LostReplyNotSuccess) {
                    self.done(s, work);
                    s.attempt = None;
                    s.status = AttemptStatus::Settled;
                }
            }
            Action::LookUp => self.look_up(s)?,
            Action::ValidityPassed => {
                let mut void: Vec<u8> = s.dangling.drain(..).map(|d| d.0).collect();
                if let (AttemptStatus::Ambiguous, Some((nonce, _))) = (s.status, s.attempt) {
                    void.push(nonce);
                    s.status = AttemptStatus::Void;
                }
                s.net.retain(|r| !void.contains(&r.nonce));
            }
            Action::LeaderCrash => {
                s.leader_crashes -= 1;
                s.replies.clear();
                if s.status != AttemptStatus::Settled {
                    s.status = AttemptStatus::Ambiguous;
                }
                if !self.on(Rule::NonceLoggedFirst) {
                    s.attempt = None;
                    s.status = AttemptStatus::Settled;
                }
            }
            Action::ForeignPut => {
                s.foreign_puts -= 1;
                s.foreign = true;
                s.object = Some(Object { etag: FOREIGN_ETAG, nonce: FOREIGN, generation: 99 });
            }
        }
        Some(())
    }
}

impl Model for Key {
    type State = KeyState;
    type Action = Action;

    fn init_states(&self) -> Vec<KeyState> {
        let own = Object { etag: etag_of(0, Form::Whole), nonce: 1, generation: 0 };
        vec![KeyState {
            object: self.exists.then_some(own),
            net: Vec::new(),
            replies: Vec::new(),
            expected: if self.exists { Condition::Etag(own.etag) } else { Condition::Absent },
            logged: if self.exists { vec![(1, Work::Put(0, Form::Whole))] } else { Vec::new() },
            attempt: None,
            dangling: Vec::new(),
            holds: u8::from(self.exists),
            status: AttemptStatus::Settled,
            sent_under: Condition::None,
            linked: true,
            gone: !self.exists,
            conflict: false,
            want: 0,
            clean: 0,
            next_nonce: 2,
            generations: self.generations,
            unlinks: self.unlinks,
            foreign_puts: self.foreign_puts,
            leader_crashes: self.leader_crashes,
            foreign: false,
            foreign_lost: false,
            recreated: false,
            adopted: false,
        }]
    }

    fn actions(&self, s: &KeyState, out: &mut Vec<Action>) {
        if s.generations > 0 {
            out.extend([Action::Dirty, Action::Recreate]);
        }
        if s.unlinks > 0 {
            out.push(Action::Unlink);
        }
        for i in 0..s.net.len() as u8 {
            out.extend([Action::Execute(i), Action::ExecuteReplyLost(i)]);
        }
        for i in 0..s.replies.len() as u8 {
            out.push(Action::Reply(i));
        }
        out.extend([
            Action::Start,
            Action::Retry,
            Action::TimeOut,
            Action::LookUp,
            Action::ValidityPassed,
        ]);
        if s.leader_crashes > 0 {
            out.push(Action::LeaderCrash);
        }
        if s.foreign_puts > 0 {
            out.push(Action::ForeignPut);
        }
    }

    fn next_state(&self, last: &KeyState, action: Action) -> Option<KeyState> {
        let mut s = last.clone();
        self.step(&mut s, action)?;
        (s != *last).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::<Self>::always("I3 clean is in S3", |_, s| {
                let settled = s.linked && s.want == s.clean && s.want > 0;
                !settled || s.foreign || s.object.is_some_and(|o| o.generation == s.want)
            }),
            Property::<Self>::always("I6 deleted stays deleted", |_, s| {
                s.linked || !s.gone || s.foreign || s.object.is_none()
            }),
            Property::<Self>::always("another writer's object is kept", |_, s| !s.foreign_lost),
            Property::<Self>::always("ours is never taken for foreign", |_, s| {
                !s.conflict || s.foreign
            }),
            Property::<Self>::sometimes("a lost reply is adopted", |_, s| s.adopted),
            Property::<Self>::sometimes("clean at the last generation", |m, s| {
                s.linked && s.clean == m.generations && s.status == AttemptStatus::Settled
            }),
        ];
        if self.foreign_puts > 0 {
            all.push(Property::<Self>::sometimes("a conflict is seen", |_, s| s.conflict));
        }
        if self.unlinks > 0 {
            all.push(Property::<Self>::sometimes("deleted, re-created and clean", |_, s| {
                s.recreated && s.linked && s.want == s.clean
            }));
        }
        all
    }
}
