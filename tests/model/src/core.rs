//! Grants, seals, flushes, truncates and session fences of one inode with two chunks, each with a
//! primary of its own (I1, I2, I3, I5, I7).
//!
//! A step that the network can delay, repeat or reorder is an action of its own, so the checker
//! tries all orders. A write is only an id. Journaled data is simply part of the state, and a
//! node's restart loses only what isn't journaled because a rule is switched off. There is no
//! action for a client's crash: no client has to act, so runs in which it never acts again are
//! checked anyway. Not here: placement groups ([`crate::handover`]) and ambiguous S3 calls
//! ([`crate::key`]).

use stateright::{Model, Property};

use crate::rules::Rules;

mod step;

/// The id of a write; 0 is a hole.
pub type WriteId = u8;
/// The content of the object at the start.
const BASE: [WriteId; 2] = [30, 31];
const TWICE: u8 = 1;
const AFTER_FENCE: u8 = 2;
const TORN: u8 = 4;

/// One bounded configuration of the model.
#[derive(Clone, Debug)]
pub struct Core {
    pub rules: Rules,
    /// The chunk of each write of each client, in the client's order.
    pub script: [&'static [u8]; 2],
    pub flushes: u8,
    pub aborts: u8,
    /// Length after each truncate, in order.
    pub truncates: &'static [u8],
    pub expiries: u8,
    pub node_restarts: u8,
    pub leader_crashes: u8,
    /// Repeated writes and lost replies, together.
    pub dups: u8,
}

/// State of the inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    Clean,
    Dirty,
    /// `fence`: the seal ends an expired session, and there is no upload.
    Sealing {
        g: u8,
        fence: bool,
    },
    Flushing {
        g: u8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PendingTruncate {
    generation: u8,
    at: u8,
    version: u8,
    acked: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    min_generation: u8,
    layout_version: u8,
    /// (tag, write), lowest tag first. A read returns the last one.
    dirty: Vec<(u8, WriteId)>,
    /// The pinned generation and its write (0: no dirty data).
    pin: Option<(u8, WriteId)>,
    /// A bit for each applied (session, sequence), and the tag under which it was applied.
    window: Vec<(u32, u8)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Pending {
    Idle,
    Waiting,
    Refused,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Client {
    session: u8,
    /// (generation, layout version).
    grant: Option<(u8, u8)>,
    next: u8,
    pending: Pending,
    /// (generation, end) of the client's acked writes that are not in a CommitWrite yet.
    ends: Vec<(u8, u8)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Write {
    client: u8,
    index: u8,
    session: u8,
    tag: u8,
    layout_version: u8,
}

impl Write {
    fn id(self) -> WriteId {
        1 + self.client * 4 + self.index
    }
    fn sequence_bit(self) -> u32 {
        1 << (self.client * 8 + self.index * 2 + self.session)
    }
}

/// A state of the model. The fields after "Observer" are only for the properties.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InodeState {
    phase: Phase,
    /// The generation of the next grant.
    generation: u8,
    /// The highest generation that was granted or truncated.
    top: u8,
    /// Every primary refuses this tag and lower ones.
    sealed_gen: u8,
    granted: [u8; 2],
    size: u8,
    version: u8,
    pending_truncates: Vec<PendingTruncate>,
    limit: u8,
    clean_gen: u8,
    size_min_generation: u8,
    flush_len: u8,
    flush_clip: u8,
    expired: u8,
    /// The leader's memory, lost in a crash: primaries that are sealed, parts that were read.
    sealed: u8,
    parts: [Option<WriteId>; 2],
    put: bool,
    object: [WriteId; 2],
    object_len: u8,
    nodes: [Node; 2],
    clients: [Client; 2],
    net: Vec<Write>,
    flushes: u8,
    aborts: u8,
    truncates: u8,
    expiries: u8,
    node_restarts: u8,
    leader_crashes: u8,
    dups: u8,
    // Observer: the content of a correct file system.
    expect: [WriteId; 2],
    expect_size: u8,
    snapshot: [WriteId; 2],
    /// A committed truncate whose call hasn't returned yet.
    open_truncate: Option<(u8, u8, u8)>,
    applied: u32,
    fenced: u8,
    wrong: u8,
    acked: u8,
    merged_abort: bool,
}

/// One step of a node, a client, the leader or the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Grant(u8),
    Send(u8),
    Deliver(u8),
    DeliverAndKeep(u8),
    DeliverReplyLost(u8),
    CommitWrite(u8),
    FlushBegin,
    Seal(u8),
    SealDone,
    Abort,
    ReadPart(u8),
    Put,
    FlushCommit,
    Release(u8),
    Truncate,
    TruncateAck(u8),
    Expire(u8),
    FenceBegin,
    Reopen(u8),
    NodeRestart(u8),
    LeaderCrash,
}

impl Model for Core {
    type State = InodeState;
    type Action = Action;

    fn init_states(&self) -> Vec<InodeState> {
        let client =
            Client { session: 0, grant: None, next: 0, pending: Pending::Idle, ends: Vec::new() };
        let node = Node { min_generation: 1, ..Node::default() };
        vec![InodeState {
            phase: Phase::Clean,
            generation: 1,
            top: 0,
            sealed_gen: 0,
            granted: [0; 2],
            size: 2,
            version: 0,
            pending_truncates: Vec::new(),
            limit: 2,
            clean_gen: 0,
            size_min_generation: 0,
            flush_len: 0,
            flush_clip: u8::MAX,
            expired: 0,
            sealed: 0,
            parts: [None; 2],
            put: false,
            object: BASE,
            object_len: 2,
            nodes: [node.clone(), node],
            clients: [client.clone(), client],
            net: Vec::new(),
            flushes: self.flushes,
            aborts: self.aborts,
            truncates: self.truncates.len() as u8,
            expiries: self.expiries,
            node_restarts: self.node_restarts,
            leader_crashes: self.leader_crashes,
            dups: self.dups,
            expect: BASE,
            expect_size: 2,
            snapshot: [0; 2],
            open_truncate: None,
            applied: 0,
            fenced: 0,
            wrong: 0,
            acked: 0,
            merged_abort: false,
        }]
    }

    fn actions(&self, s: &InodeState, out: &mut Vec<Action>) {
        for c in 0..2u8 {
            out.push(Action::Grant(c));
            out.push(Action::Send(c));
            if !s.clients[usize::from(c)].ends.is_empty() {
                out.push(Action::CommitWrite(c));
            }
            if s.expiries > 0 {
                out.push(Action::Expire(c));
            }
            if s.expired & (1 << c) != 0 {
                out.push(Action::Reopen(c));
            }
        }
        for i in 0..s.net.len() as u8 {
            out.push(Action::Deliver(i));
            if s.dups > 0 {
                out.extend([Action::DeliverAndKeep(i), Action::DeliverReplyLost(i)]);
            }
        }
        if s.flushes > 0 && s.phase == Phase::Dirty {
            out.push(Action::FlushBegin);
        }
        if s.aborts > 0 {
            out.push(Action::Abort);
        }
        for n in 0..2u8 {
            out.extend([Action::Seal(n), Action::ReadPart(n), Action::Release(n)]);
            if !s.pending_truncates.is_empty() {
                out.push(Action::TruncateAck(n));
            }
            if s.node_restarts > 0 {
                out.push(Action::NodeRestart(n));
            }
        }
        out.extend([Action::SealDone, Action::Put, Action::FlushCommit, Action::FenceBegin]);
        if s.truncates > 0 {
            out.push(Action::Truncate);
        }
        if s.leader_crashes > 0 {
            out.push(Action::LeaderCrash);
        }
    }

    fn next_state(&self, last: &InodeState, action: Action) -> Option<InodeState> {
        let mut s = last.clone();
        self.step(&mut s, action)?;
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::<Self>::always("I1 acked is readable", |m, s| {
                (0..2).all(|n| m.readable(s, n) == s.expect[n])
            }),
            Property::<Self>::always("I2 dirty before data", |_, s| {
                s.phase != Phase::Clean
                    || s.nodes.iter().all(|n| n.dirty.iter().all(|d| d.0 <= s.clean_gen))
            }),
            Property::<Self>::always("I3 clean is in S3", |_, s| {
                let len = usize::from(s.expect_size);
                s.phase != Phase::Clean
                    || (s.object[..len] == s.expect[..len]
                        && s.object_len == s.expect_size
                        && s.limit == s.expect_size
                        && s.size == s.expect_size)
            }),
            Property::<Self>::always("I3 object is one generation", |_, s| s.wrong & TORN == 0),
            Property::<Self>::always("I5 a fenced session writes nothing", |_, s| {
                s.wrong & AFTER_FENCE == 0
            }),
            Property::<Self>::always("I7 exactly once", |_, s| s.wrong & TWICE == 0),
            Property::<Self>::always("a close never regrows", |_, s| s.size <= s.expect_size),
            Property::<Self>::sometimes("all writes acked, then clean", |m, s| {
                s.phase == Phase::Clean
                    && usize::from(s.acked) == m.script[0].len() + m.script[1].len()
            }),
            Property::<Self>::sometimes(
                "written while flushing",
                |_, s| matches!(s.phase, Phase::Flushing { g } if s.nodes.iter().any(|n| n.dirty.iter().any(|d| d.0 > g))),
            ),
            Property::<Self>::sometimes("a late tag is refused", |_, s| {
                s.clients.iter().any(|c| c.pending == Pending::Refused)
            }),
        ];
        if self.aborts > 0 && self.flushes > 1 {
            all.push(Property::<Self>::sometimes("abort merges, then clean", |_, s| {
                s.merged_abort && s.phase == Phase::Clean
            }));
        }
        if !self.truncates.is_empty() {
            all.push(Property::<Self>::sometimes("truncate retired, then clean", |_, s| {
                s.size_min_generation > 0 && s.phase == Phase::Clean
            }));
        }
        if !self.truncates.is_empty() && self.script[0] != self.script[1] {
            all.push(Property::<Self>::sometimes(
                "written past a truncate, old layout behind",
                |_, s| {
                    s.pending_truncates.iter().any(|c| {
                        s.nodes.iter().any(|n| {
                            n.layout_version < c.version
                                && n.dirty.iter().any(|d| d.0 <= c.generation)
                        }) && s.nodes.iter().any(|n| n.dirty.iter().any(|d| d.0 > c.generation))
                    })
                },
            ));
        }
        if self.expiries > 0 {
            all.push(Property::<Self>::sometimes("a reopened session writes", |_, s| {
                s.clients.iter().any(|c| c.session == 1 && c.next > 0 && !c.ends.is_empty())
                    && s.fenced != 0
            }));
        }
        all
    }
}
