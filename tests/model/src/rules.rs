//! The rules of docs/change/PROTOCOL.md that a checker run can switch off.
//!
//! Each model calls [`Rules::on`] at the place where a rule has its effect. A negative test
//! switches one rule off, and expects a counterexample.

/// One removable rule. The number in each line is the rule's number in docs/change/PROTOCOL.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Rule {
    /// R1: a grant is committed, and the inode is Dirty, before the client may use the grant.
    GrantBeforeWrite,
    /// R3: no grant of g+1 while g is being sealed.
    NoGrantWhileSealing,
    /// R4: a sealed primary refuses tags ≤ g.
    MinGenerationAtSeal,
    /// R5: a seal goes to every primary below alloc_limit, also to those without data.
    SealEveryPrimary,
    /// R6: parts are read from the pinned blocks, not from the newest ones.
    PinAtSeal,
    /// R7: a primary that took a tag refuses lower ones.
    MonotoneTags,
    /// R8: FlushCommit makes the inode Clean only if there is no grant above g.
    CleanIffNoGrantAbove,
    /// R8: a truncate also counts as a change above g.
    TruncateCountsAsAbove,
    /// R9: replies to a seal have high-water marks, and the size grows to them.
    SealHighWater,
    /// R10: minimum generations are journaled before the seal is answered.
    MinGenerationJournaled,
    /// R10: pins survive a restart.
    PinJournaled,
    /// R10: a write is journaled before it is acked.
    AckAfterJournal,
    /// R11: a truncate begins a new generation.
    TruncateBumpsGeneration,
    /// R11: a truncate lowers backing.limit.
    TruncateLowersLimit,
    /// R12: requests name their layout's version. A primary with an older layout applies the
    /// pending truncates first.
    LayoutNamed,
    /// R13: a primary that journaled a truncate refuses tags ≤ the truncate's generation.
    TruncateRaisesMinGeneration,
    /// R14: a truncate returns only when every primary has applied it.
    TruncateWaits,
    /// R15: CommitWrite is clipped by the pending truncates at or above its generation.
    CommitClippedByTruncates,
    /// R16: after a pending truncate has retired, a CommitWrite of its generations doesn't change
    /// the size.
    SizeFencedAtRetire,
    /// R17: a truncate during a flush also clips the object that this flush commits.
    TruncateClipsFlush,
    /// R18: an expired session has ended only when its generation is sealed.
    ExpirySeals,
    /// R19: a window of (session, sequence) recognises repeated writes.
    Window,
    /// R19: the window's entry is journaled with the write.
    WindowJournaled,
    /// R19: a reply from the window names the tag under which the write was applied.
    WindowTellsTag,
    /// R20: under a new session a client sends only those writes again that were refused.
    ResendOnlyRefused,
    /// R21: reads and writes need a live lease.
    LeaseOnServe,
    /// R22: requests have an epoch, and a primary refuses other epochs than its own.
    EpochEqual,
    /// R22: a client never sends under a map that is older than its grant's map.
    MapNotOlderThanGrant,
    /// R23: without the old primary's ack, a new epoch waits for lease + drift.
    EpochWaitsForLease,
    /// R24: a dirty group waits if its only member is out of reach.
    StrandedWaits,
    /// R25: the old primary freezes the group before its dirty data is flushed for a hand-over.
    FreezeBeforeDrain,
    /// R25: the freeze survives a restart.
    FreezeJournaled,
    /// R25: the epoch is committed only at dirty = pins = 0.
    DrainedBeforeEpoch,
    /// R26: a new primary refuses grants older than its since_map_version.
    SinceMapVersion,
    /// R27: the (session, sequence) window moves with its group.
    WindowMoves,
    /// R28: the nonce is logged before the request leaves.
    NonceLoggedFirst,
    /// R29: a PUT has the condition that fits the key's expected state.
    PutCondition,
    /// R29: a DELETE has such a condition, too.
    DeleteCondition,
    /// R30: each key has at most one mutation in flight.
    OneMutation,
    /// R31: after a lost reply the leader looks the object up, and doesn't assume success.
    LostReplyNotSuccess,
    /// R31: after a 412 the leader looks the object up before it calls it foreign.
    LookUpBeforeForeign,
    /// R31: an object that is found counts for the attempt with its nonce, not for the current one.
    AdoptByAttempt,
    /// R32: an attempt whose object isn't found may still land. The leader waits until it can't any
    /// more.
    WaitValidity,
    /// R33: nothing is done that makes the condition of an unanswered attempt true again.
    ConditionMayRecur,
    /// R41: a member applies a primary's mutations in the primary's order.
    OneOrder,
    /// R41: a newer stream of a primary ends the older one before the member takes anything from
    /// it.
    OneStream,
    /// R41: a member applies the stream without checking its own window or minimum generation.
    MemberTakesBlindly,
    /// R41: a member acks a mutation when it is durable there.
    MemberAcksDurable,
    /// R42: the primary replies to a mutation only when every in-sync member has acked it.
    AckWaitsInSync,
    /// R42: members that the primary asked to be made in-sync must have acked it, too.
    AckWaitsAsked,
    /// R47: the primary waits for a member from the end mark on, not only from its own request on.
    WaitFromEndMark,
    /// R42: a reply from the window waits until all of these members hold the chunk.
    WindowAnswerWaits,
    /// R42: a read waits until all of these members hold the chunk.
    ReadWaits,
    /// R42: with fewer in-sync members than min_in_sync, the primary acknowledges nothing.
    MinInSyncToAck,
    /// R43: the primary acks without a member only when it knows the epoch without that member.
    DropKnownFirst,
    /// R43: the last in-sync member that is in contact is never dropped.
    LastInSyncStays,
    /// R43, R47: a command names the epoch for which it was made, and is refused in any other.
    CommandNamesEpoch,
    /// R44: a syncing member never takes over.
    TakeoverInSync,
    /// R44: a takeover waits for the lease + drift of the old primary.
    TakeoverWaitsForLease,
    /// R45: a member refuses epochs that are older than the newest one it knows.
    FenceOldEpoch,
    /// R45: after a restart a member takes nothing before it has a map from the metadata plane.
    RestartedKnowsNone,
    /// R45: a member learns a newer epoch from a mutation of that epoch.
    EpochFromStream,
    /// R45: the restart of a primary with other members begins a new epoch.
    RestartIsNewEpoch,
    /// R46: the stream of a new primary, after a restart or after a break begins with an alignment.
    AlignEachStream,
    /// R46: writes to a chunk wait while the chunk is read and sent.
    ChunkHeld,
    /// R46: a chunk's window entries are sent with its bytes, in one record.
    WindowWithChunk,
    /// R46: the member's window entries are replaced, not merged.
    WindowReplaced,
    /// R46: at the end mark the member drops all chunks that were not named.
    EndMarkDrops,
    /// R47: the primary asks for in-sync only after the member has acked the end mark.
    AskAfterEndMark,
    /// R48: a member leaves only if at least min_in_sync in-sync members stay.
    ShrinkKeepsMin,
}

impl Rule {
    /// All rules that can be switched off.
    pub const ALL: [Rule; 70] = [
        Rule::GrantBeforeWrite,
        Rule::NoGrantWhileSealing,
        Rule::MinGenerationAtSeal,
        Rule::SealEveryPrimary,
        Rule::PinAtSeal,
        Rule::MonotoneTags,
        Rule::CleanIffNoGrantAbove,
        Rule::TruncateCountsAsAbove,
        Rule::SealHighWater,
        Rule::MinGenerationJournaled,
        Rule::PinJournaled,
        Rule::AckAfterJournal,
        Rule::TruncateBumpsGeneration,
        Rule::TruncateLowersLimit,
        Rule::LayoutNamed,
        Rule::TruncateRaisesMinGeneration,
        Rule::TruncateWaits,
        Rule::CommitClippedByTruncates,
        Rule::SizeFencedAtRetire,
        Rule::TruncateClipsFlush,
        Rule::ExpirySeals,
        Rule::Window,
        Rule::WindowJournaled,
        Rule::WindowTellsTag,
        Rule::ResendOnlyRefused,
        Rule::LeaseOnServe,
        Rule::EpochEqual,
        Rule::MapNotOlderThanGrant,
        Rule::EpochWaitsForLease,
        Rule::StrandedWaits,
        Rule::FreezeBeforeDrain,
        Rule::FreezeJournaled,
        Rule::DrainedBeforeEpoch,
        Rule::SinceMapVersion,
        Rule::WindowMoves,
        Rule::NonceLoggedFirst,
        Rule::PutCondition,
        Rule::DeleteCondition,
        Rule::OneMutation,
        Rule::LostReplyNotSuccess,
        Rule::LookUpBeforeForeign,
        Rule::AdoptByAttempt,
        Rule::WaitValidity,
        Rule::ConditionMayRecur,
        Rule::OneOrder,
        Rule::OneStream,
        Rule::MemberTakesBlindly,
        Rule::MemberAcksDurable,
        Rule::AckWaitsInSync,
        Rule::AckWaitsAsked,
        Rule::WaitFromEndMark,
        Rule::WindowAnswerWaits,
        Rule::ReadWaits,
        Rule::MinInSyncToAck,
        Rule::DropKnownFirst,
        Rule::LastInSyncStays,
        Rule::CommandNamesEpoch,
        Rule::TakeoverInSync,
        Rule::TakeoverWaitsForLease,
        Rule::FenceOldEpoch,
        Rule::RestartedKnowsNone,
        Rule::EpochFromStream,
        Rule::RestartIsNewEpoch,
        Rule::AlignEachStream,
        Rule::ChunkHeld,
        Rule::WindowWithChunk,
        Rule::WindowReplaced,
        Rule::EndMarkDrops,
        Rule::AskAfterEndMark,
        Rule::ShrinkKeepsMin,
    ];
}

/// The rules that are in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rules(u128);

impl Rules {
    /// All rules of the protocol.
    pub const ALL: Rules = Rules(u128::MAX);

    /// These rules without `removed`.
    #[must_use]
    pub fn without(self, removed: &[Rule]) -> Rules {
        Rules(removed.iter().fold(self.0, |bits, r| bits & !(1 << (*r as u8))))
    }

    /// Whether `rule` is in force.
    #[must_use]
    pub fn on(self, rule: Rule) -> bool {
        self.0 & (1 << (rule as u8)) != 0
    }
}
