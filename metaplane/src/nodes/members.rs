//! Plans the next change to each placement group's members (PROTOCOL R43, R44, R47, R48). Pure:
//! gets the known state and returns at most one step per group. Each step makes a new epoch, and
//! the next round sees its result.
//!
//! Failures come first. If a primary is cut off, an in-sync member in contact succeeds it. A member
//! that is cut off, or that its primary can't reach, is removed. No member is removed while the
//! primary isn't in contact, since it may be the last one. Then come planned changes: the best
//! nodes for a group become its members, and the best of them its primary. New members are copied
//! to before old ones leave, so the number of copies never drops. Nothing has to be flushed.
//!
//! `group_moves` and `stand_in` move the groups with one wanted and one actual member.

use ebb_dataplane_protocol::replica::{Wish, Wishes};
use ebb_dataplane_protocol::{
    ClusterMap, CoreRef, MapVersion, NodeId, NodeInfo, NodeState, PgEntry, PgId,
};
use ebb_metaplane_protocol::placement::members_of;
use std::collections::{BTreeMap, BTreeSet};

/// Most members that are being copied to at once, in the whole cluster.
pub(crate) const COPIES_MAX: usize = 16;
/// Most groups whose primaries hand over at once.
pub(crate) const HAND_OVERS_MAX: usize = 4;

/// The state that a plan is based on.
#[derive(Debug)]
pub(crate) struct Known<'a> {
    pub(crate) map: &'a ClusterMap,
    /// Wanted members of a group whose pool has no number of its own.
    pub(crate) replicas: u8,
    /// Nodes with a heartbeat within the last lease.
    pub(crate) alive: &'a BTreeSet<NodeId>,
    /// Nodes whose leases have ended (R23).
    pub(crate) cut_off: &'a BTreeSet<NodeId>,
    /// The requests that primaries sent.
    pub(crate) wishes: &'a [(NodeId, Wishes)],
    /// Groups that are moving: only their failures are handled.
    pub(crate) busy: &'a BTreeSet<PgId>,
    /// Cores whose groups have complete copies, as of these maps. At other cores a freeze would
    /// wait for the copying, and writers for the freeze.
    pub(crate) whole: &'a BTreeMap<CoreRef, MapVersion>,
    /// Number of groups that are handing over.
    pub(crate) handing: usize,
    /// Only failures are handled.
    pub(crate) still: bool,
}

/// The next change to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The primary is cut off: this member becomes the primary.
    TakeOver(CoreRef),
    /// The primary freezes, hands over to this member, and stays a member.
    HandOver(CoreRef),
    /// Begin to copy to this core.
    Add(CoreRef),
    /// This member has a complete copy now.
    InSync(CoreRef),
    /// This member can't be reached.
    Lost(CoreRef),
    /// This member is no longer wanted.
    Surplus(CoreRef),
}

/// The next steps: failures first, then new members where most are missing, then the rest.
pub(crate) fn plan(known: &Known<'_>) -> Vec<(PgId, Step)> {
    let mut steps = Vec::new();
    let mut missing = Vec::new();
    let mut handing = known.handing;
    let eligible: Vec<&NodeInfo> = known
        .map
        .nodes
        .iter()
        .filter(|n| n.state == NodeState::Active && !known.cut_off.contains(&n.id))
        .collect();
    for (pg, entry) in known.map.groups() {
        let Some(primary) = entry.primary() else { continue };
        if known.replicas(pg) <= 1 && !entry.has_backups() {
            continue;
        }
        if let Some(step) = known.failed(pg, entry, primary) {
            steps.push((pg, step));
            continue;
        }
        let settled = !known.still && !known.busy.contains(&pg);
        if !settled || !known.alive.contains(&primary.node) {
            continue;
        }
        match known.wanted(pg, entry, primary, &eligible) {
            Some(Step::Add(who)) => missing.push((entry.members.len(), pg, who)),
            Some(Step::HandOver(to)) if handing < HAND_OVERS_MAX => {
                handing += 1;
                steps.push((pg, Step::HandOver(to)));
            }
            Some(Step::HandOver(_)) | None => {}
            Some(step) => steps.push((pg, step)),
        }
    }
    missing.sort_unstable();
    let copies: usize = known.map.pgs.iter().map(|e| e.syncing.len()).sum();
    let room = COPIES_MAX.saturating_sub(copies);
    steps.extend(missing.into_iter().take(room).map(|(_, pg, who)| (pg, Step::Add(who))));
    steps
}

impl Known<'_> {
    fn replicas(&self, pg: PgId) -> u8 {
        self.map.replicas(pg, self.replicas)
    }

    fn in_contact(&self, node: NodeId) -> bool {
        self.alive.contains(&node) && !self.cut_off.contains(&node)
    }

    /// The step for a failure, or for a request of the primary.
    fn failed(&self, pg: PgId, entry: &PgEntry, primary: CoreRef) -> Option<Step> {
        if self.cut_off.contains(&primary.node) {
            // R44: the first member in contact. Without one, the group waits or gets a stand-in.
            let heir = entry.members[1..].iter().find(|m| self.in_contact(m.node))?;
            return Some(Step::TakeOver(*heir));
        }
        if !self.in_contact(primary.node) {
            return None;
        }
        let gone = |m: &CoreRef| self.map.address(*m).is_none() || self.cut_off.contains(&m.node);
        if let Some(lost) = entry.members[1..].iter().chain(&entry.syncing).find(|m| gone(m)) {
            return Some(Step::Lost(*lost));
        }
        let (_, wishes) = self.wishes.iter().find(|(node, _)| *node == primary.node)?;
        let about = |w: &&Wish| w.pg == pg && w.epoch == entry.epoch && w.member != primary;
        let holds = |w: &&Wish| entry.holders().any(|m| m == w.member);
        if let Some(w) = wishes.unreachable.iter().find(|w| about(w) && holds(w)) {
            return Some(Step::Lost(w.member));
        }
        let synced = |w: &&Wish| about(w) && entry.syncing.contains(&w.member);
        wishes.in_sync.iter().find(synced).map(|w| Step::InSync(w.member))
    }

    /// A step towards the members that the group should have.
    fn wanted(
        &self,
        pg: PgId,
        entry: &PgEntry,
        primary: CoreRef,
        eligible: &[&NodeInfo],
    ) -> Option<Step> {
        let want = match self.replicas(pg) {
            0 | 1 => vec![primary],
            n => members_of(pg, eligible, usize::from(n)),
        };
        let first = *want.first()?;
        if let Some(late) = entry.syncing.iter().find(|m| !want.contains(m)) {
            return Some(Step::Surplus(*late));
        }
        if !entry.syncing.is_empty() {
            return None;
        }
        if let Some(new) = want.iter().find(|m| !entry.members.contains(m)) {
            // Another core of the same node is a member. It must leave first, if possible.
            if let Some(other) = entry.members[1..].iter().find(|m| m.node == new.node) {
                return Some(Step::Surplus(*other));
            }
            let free = new.node != primary.node && self.in_contact(new.node);
            return free.then_some(Step::Add(*new));
        }
        if first != primary {
            let whole = self.whole.get(&primary).is_some_and(|v| *v >= entry.since_map_version);
            return (whole && self.in_contact(first.node)).then_some(Step::HandOver(first));
        }
        let surplus = entry.members[1..].iter().rev().find(|m| !want.contains(m));
        let needed = usize::from(entry.min_in_sync.max(1));
        surplus.filter(|_| entry.members.len() > needed).map(|m| Step::Surplus(*m))
    }
}

#[cfg(test)]
#[path = "members_tests.rs"]
mod tests;
