//! Plans the next change to each placement group's members (PROTOCOL R43, R44, R47, R48). Pure:
//! gets the known state and returns at most one step per group. Each step makes a new epoch, and
//! the next round sees its result.
//!
//! Failures come first. If a primary is cut off, an in-sync member in contact takes over. A member
//! that is cut off, or that its primary can't reach, is removed. No member is removed while the
//! primary isn't in contact, since that member may have the last copy. Then come planned changes:
//! the best nodes for a group become its members, and the best of them its primary. New members get
//! their copy before old ones leave, so the number of copies never drops. Nothing has to be
//! flushed.
//!
//! A group with one copy moves in the same steps; if it is clean, its copy is empty. Only where no
//! copy can be made is the primary replaced: see [`Step::Replace`].

use ebb_dataplane_protocol::replica::{MembershipRequest, MembershipRequests};
use ebb_dataplane_protocol::{
    ClusterMap, CoreRef, MapVersion, NodeId, NodeInfo, NodeState, PgEntry, PgId,
};
use ebb_metaplane_protocol::placement::{members_of, spread};
use std::collections::{BTreeMap, BTreeSet};

/// Most members that are being copied to at once, in the whole cluster.
pub(crate) const COPIES_MAX: usize = 16;
/// Most groups that may be frozen at once.
pub(crate) const FROZEN_MAX: usize = 16;

/// The members that groups should have, the primary first.
pub(crate) type Targets = BTreeMap<PgId, Vec<CoreRef>>;

/// The state that a plan is based on.
#[derive(Debug)]
pub(crate) struct PlanInput<'a> {
    pub(crate) map: &'a ClusterMap,
    /// Wanted members of a group whose pool has no number of its own.
    pub(crate) replicas: u8,
    /// Nodes with a heartbeat within the last lease.
    pub(crate) alive: &'a BTreeSet<NodeId>,
    /// Nodes whose leases have ended (R23).
    pub(crate) cut_off: &'a BTreeSet<NodeId>,
    /// The membership changes that primaries have requested.
    pub(crate) membership_requests: &'a [(NodeId, MembershipRequests)],
    /// Groups that must wait for a node that is cut off, because it may have the only copy of some
    /// data (R24).
    pub(crate) waiting: &'a BTreeSet<PgId>,
    /// Targets that an operator has asked for.
    pub(crate) manual_targets: &'a Targets,
    /// Groups whose last step is under way, or has just failed: only their failures are handled.
    pub(crate) busy: &'a BTreeSet<PgId>,
    /// The primaries whose groups have complete copies at all members, each with the map version of
    /// that report. At any other primary, a freeze would wait for the copying, and writers for the
    /// freeze.
    pub(crate) fully_replicated: &'a BTreeMap<CoreRef, MapVersion>,
    /// Number of groups whose step is under way.
    pub(crate) running: usize,
    /// The wanted number of nodes is above zero. Otherwise groups leave their nodes and get no new
    /// ones.
    pub(crate) wants_nodes: bool,
    /// The cluster is shutting down: only failures are handled.
    pub(crate) is_shutting_down: bool,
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
    /// This core, or no core, replaces all members without getting a copy. This happens if the
    /// group has no members, if they are all cut off, or if the new core is on the primary's node.
    /// The group's data must be in S3 by then.
    Replace(Option<CoreRef>),
    /// Unfreezes the group, after a step has failed or the leader that began it has stopped.
    Stay,
}

/// The next steps: failures first, then new members where most are missing, then the rest.
pub(crate) fn plan(known: &PlanInput<'_>, targets: &Targets) -> Vec<(PgId, Step)> {
    let (mut steps, mut missing) = (Vec::new(), Vec::new());
    let mut running = known.running;
    for (pg, entry) in known.map.groups() {
        let failure =
            entry.primary().and_then(|primary| known.step_for_failure(pg, entry, primary));
        if let Some(step) = failure {
            steps.push((pg, step));
            continue;
        }
        if known.busy.contains(&pg) && !known.is_lost(entry) {
            continue;
        }
        match targets.get(&pg).and_then(|want| known.step_towards_target(pg, entry, want)) {
            // A lost group has no member to freeze, so `FROZEN_MAX` doesn't apply.
            Some(step) if known.is_lost(entry) => steps.push((pg, step)),
            Some(step @ (Step::HandOver(_) | Step::Replace(_))) if running < FROZEN_MAX => {
                running += 1;
                steps.push((pg, step));
            }
            _ if entry.moving && !known.busy.contains(&pg) => steps.push((pg, Step::Stay)),
            Some(Step::Add(who)) => missing.push((entry.members.len(), pg, who)),
            Some(Step::HandOver(_) | Step::Replace(_)) | None => {}
            Some(step) => steps.push((pg, step)),
        }
    }
    missing.sort_unstable();
    let copies: usize = known.map.pgs.iter().map(|e| e.syncing.len()).sum();
    let copies_free = COPIES_MAX.saturating_sub(copies);
    steps.extend(missing.into_iter().take(copies_free).map(|(_, pg, who)| (pg, Step::Add(who))));
    steps
}

impl PlanInput<'_> {
    fn replicas(&self, pg: PgId) -> u8 {
        self.map.replicas(pg, self.replicas)
    }

    fn in_contact(&self, node: NodeId) -> bool {
        self.alive.contains(&node) && !self.cut_off.contains(&node)
    }

    /// Whether all members are cut off, or there is none.
    fn is_lost(&self, entry: &PgEntry) -> bool {
        entry.members.iter().all(|m| self.cut_off.contains(&m.node))
    }

    /// The groups that should have other members than they have.
    pub(crate) fn targets(&self) -> Targets {
        let is_eligible =
            |n: &&NodeInfo| n.state == NodeState::Active && !self.cut_off.contains(&n.id);
        let eligible = Vec::from_iter(self.map.nodes.iter().filter(is_eligible));
        let spread = spread(self.map, &eligible);
        let target = |pg: PgId, entry: &PgEntry| {
            if let Some(manual_targets) = self.manual_targets.get(&pg) {
                return Some(manual_targets.clone());
            }
            if self.is_shutting_down || self.waiting.contains(&pg) {
                return None;
            }
            let want = match self.replicas(pg) {
                0 | 1 => Vec::from_iter(spread.get(&pg).copied()),
                n => members_of(pg, &eligible, usize::from(n)),
            };
            // A silent node keeps its groups if there is no other node: its process will be
            // restarted.
            let leaves = self.map.node(entry.primary().map_or(NodeId(0), |p| p.node));
            let leaves = leaves.is_some_and(|n| n.state.drains()) && !self.is_lost(entry);
            if want.is_empty() { leaves } else { self.wants_nodes }.then_some(want)
        };
        let differs = |(pg, entry): (PgId, &PgEntry)| {
            let want = target(pg, entry)?;
            let has = |m: &CoreRef| entry.members.contains(m);
            let is_there = entry.primary() == want.first().copied() && want.iter().all(has);
            (!is_there || entry.holders().count() > want.len()).then_some((pg, want))
        };
        self.map.groups().filter_map(differs).collect()
    }

    /// The step for a failure, or for a request of the primary.
    fn step_for_failure(&self, pg: PgId, entry: &PgEntry, primary: CoreRef) -> Option<Step> {
        if self.cut_off.contains(&primary.node) {
            // R44: the first member in contact. Without one, the group waits or gets a replacement.
            let next_primary = entry.members[1..].iter().find(|m| self.in_contact(m.node))?;
            return Some(Step::TakeOver(*next_primary));
        }
        if !self.in_contact(primary.node) {
            return None;
        }
        let gone = |m: &CoreRef| self.map.address(*m).is_none() || self.cut_off.contains(&m.node);
        if let Some(lost) = entry.members[1..].iter().chain(&entry.syncing).find(|m| gone(m)) {
            return Some(Step::Lost(*lost));
        }
        let (_, membership_requests) =
            self.membership_requests.iter().find(|(node, _)| *node == primary.node)?;
        let about =
            |w: &&MembershipRequest| w.pg == pg && w.epoch == entry.epoch && w.member != primary;
        let holds = |w: &&MembershipRequest| entry.holders().any(|m| m == w.member);
        if let Some(w) = membership_requests.unreachable.iter().find(|w| about(w) && holds(w)) {
            return Some(Step::Lost(w.member));
        }
        let synced = |w: &&MembershipRequest| about(w) && entry.syncing.contains(&w.member);
        membership_requests.in_sync.iter().find(synced).map(|w| Step::InSync(w.member))
    }

    /// A step towards the members that the group should have.
    fn step_towards_target(&self, pg: PgId, entry: &PgEntry, want: &[CoreRef]) -> Option<Step> {
        let Some(&first) = want.first() else { return Some(Step::Replace(None)) };
        let replace = self.in_contact(first.node).then_some(Step::Replace(Some(first)));
        let Some(primary) = entry.primary().filter(|_| !self.is_lost(entry)) else {
            return replace;
        };
        if !self.in_contact(primary.node) {
            return None;
        }
        if want.len() == 1
            && self.replicas(pg) <= 1
            && first != primary
            && first.node == primary.node
        {
            return replace;
        }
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
            // With one copy wanted, the backup has just got this group's copy. So the hand-over
            // needn't wait for the primary's other groups.
            let fully_replicated =
                self.fully_replicated.get(&primary).is_some_and(|v| *v >= entry.since_map_version)
                    || self.replicas(pg) <= 1;
            return (fully_replicated && self.in_contact(first.node))
                .then_some(Step::HandOver(first));
        }
        let surplus = entry.members[1..].iter().rev().find(|m| !want.contains(m));
        let needed = usize::from(entry.min_in_sync.max(1));
        surplus.filter(|_| entry.members.len() > needed).map(|m| Step::Surplus(*m))
    }
}

#[cfg(test)]
#[path = "members_tests.rs"]
mod tests;
