//! Decides which data nodes give up their primary roles, because they are cut off from the first
//! bucket (PROTOCOL R267). Only primaries upload and fetch. Such a node stays a backup, so no data
//! is copied. No I/O; the state is only in the leader's memory.

use ebb_dataplane_protocol::stats::BucketReach;
use ebb_dataplane_protocol::{CoreRef, NodeId, PgEntry};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Work moves away from a server that has been cut off from the first bucket for this long. When
/// S3 returns after an outage, each server notices that sooner.
pub(crate) const CUT_OFF_TIME_BEFORE_MOVE: Duration = Duration::from_secs(15);
/// The minimum time between two such moves of groups, or of one shard's leadership.
pub(crate) const MOVE_INTERVAL_MIN: Duration = Duration::from_secs(600);

/// What the choice of primaries must know about the nodes' ways to the first bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodesByBucketReach {
    served: BTreeSet<NodeId>,
    pub(crate) cut_off: BTreeSet<NodeId>,
    /// The nodes from which the primary roles were moved. They may reach the bucket again by now.
    avoided: BTreeSet<NodeId>,
}

impl NodesByBucketReach {
    /// Whether `node` must hand its groups over.
    pub(crate) fn must_hand_over(&self, node: NodeId) -> bool {
        self.avoided.contains(&node) && self.cut_off.contains(&node)
    }

    /// Returns the members `target` of a group, in an order whose first one should be the primary.
    pub(crate) fn with_usable_primary(&self, entry: &PgEntry, target: &[CoreRef]) -> Vec<CoreRef> {
        let mut target = target.to_vec();
        let (Some(primary), Some(&first)) = (entry.primary(), target.first()) else {
            return target;
        };
        let can_take_over = |member: &CoreRef| {
            self.must_hand_over(primary.node)
                && entry.members.contains(member)
                && self.served.contains(&member.node)
        };
        let is_first_unusable =
            self.cut_off.contains(&first.node) || self.avoided.contains(&first.node);
        let stays = |member: &CoreRef| is_first_unusable && *member == primary;
        let successor = target.iter().position(can_take_over);
        if let Some(index) = successor.or_else(|| target.iter().position(stays)) {
            target.swap(0, index);
        }
        target
    }
}

/// Follows the nodes' reports over time.
#[derive(Debug, Default)]
pub(crate) struct BucketReachTracker {
    pub(crate) nodes: NodesByBucketReach,
    /// Since when each node has been cut off while a backup of its groups reached the bucket.
    cut_off_since: BTreeMap<NodeId, Instant>,
    last_move_at: Option<Instant>,
    /// Whether all nodes must ping the bucket, because groups may have to move.
    pub(crate) needs_pings: bool,
}

impl BucketReachTracker {
    /// Takes in the `reports` of the nodes that send heartbeats. Returns the nodes that are to hand
    /// their groups over from now on.
    pub(crate) fn update(
        &mut self,
        reports: &BTreeMap<NodeId, BucketReach>,
        is_in_cluster: impl Fn(NodeId) -> bool,
        groups: &[PgEntry],
        now: Instant,
    ) -> Vec<NodeId> {
        let with = |reach| reports.iter().filter(move |(_, r)| **r == reach).map(|(node, _)| *node);
        let nodes = &mut self.nodes;
        nodes.served = with(BucketReach::Served).collect();
        nodes.cut_off = with(BucketReach::CutOff).collect();
        nodes.avoided.retain(|node| is_in_cluster(*node));
        self.needs_pings = !nodes.cut_off.is_empty()
            || nodes.avoided.iter().any(|node| reports.contains_key(node));

        let since = |node: &NodeId| (*node, self.cut_off_since.get(node).copied().unwrap_or(now));
        let can_hand_over = |node: &&NodeId| {
            let own = groups.iter().filter(|g| g.primary().is_some_and(|p| p.node == **node));
            own.flat_map(|g| &g.members).any(|member| nodes.served.contains(&member.node))
        };
        let movable = nodes.cut_off.difference(&nodes.avoided).filter(can_hand_over);
        self.cut_off_since = movable.map(since).collect();
        let is_overdue =
            self.cut_off_since.values().any(|at| now >= *at + CUT_OFF_TIME_BEFORE_MOVE);
        // A return waits for a node that may have to leave, so that it doesn't use up the move.
        let can_return = self.cut_off_since.is_empty() && !nodes.avoided.is_disjoint(&nodes.served);
        let may_move = self.last_move_at.is_none_or(|at| now >= at + MOVE_INTERVAL_MIN);
        if !may_move || !(is_overdue || can_return) {
            return Vec::new();
        }
        self.last_move_at = Some(now);
        let leaving = Vec::from_iter(std::mem::take(&mut self.cut_off_since).into_keys());
        nodes.avoided.retain(|node| !nodes.served.contains(node));
        nodes.avoided.extend(&leaving);
        leaving
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use BucketReach::{CutOff, Served, Unknown};
    use ebb_dataplane_protocol::CoreId;

    fn cores(nodes: &[u32]) -> Vec<CoreRef> {
        nodes.iter().map(|node| CoreRef { node: NodeId(*node), core: CoreId(0) }).collect()
    }

    /// Gives the tracker the same reports of the nodes 1 to 3 for each of these seconds. Each node
    /// is the primary of one group.
    fn feed(
        tracker: &mut BucketReachTracker,
        start: Instant,
        seconds: std::ops::Range<u64>,
        reports: [BucketReach; 3],
    ) {
        let reports = (1..).map(NodeId).zip(reports).collect();
        let groups = [group(&[1, 2, 3]), group(&[2, 3, 1]), group(&[3, 1, 2])];
        for second in seconds {
            tracker.update(&reports, |_| true, &groups, start + Duration::from_secs(second));
        }
    }

    fn group(members: &[u32]) -> PgEntry {
        PgEntry { members: cores(members), ..PgEntry::default() }
    }

    fn primary(tracker: &BucketReachTracker, members: &[u32], target: &[u32]) -> u32 {
        tracker.nodes.with_usable_primary(&group(members), &cores(target))[0].node.0
    }

    #[test]
    fn a_group_goes_only_to_an_in_sync_backup_that_reaches_the_bucket() {
        let (mut tracker, start) = (BucketReachTracker::default(), Instant::now());
        feed(&mut tracker, start, 0..10, [CutOff, Unknown, Served]);
        assert_eq!(primary(&tracker, &[1, 2, 3], &[1, 2, 3]), 1, "it is too early");
        assert_eq!(primary(&tracker, &[3, 1], &[1, 3]), 3, "balancing waits");
        feed(&mut tracker, start, 10..20, [CutOff, Unknown, Served]);
        assert_eq!(primary(&tracker, &[1, 2, 3], &[1, 2, 3]), 3);
        assert_eq!(primary(&tracker, &[1, 2], &[1, 2]), 1);
        assert_eq!(primary(&tracker, &[1], &[1, 3]), 1, "node 3 has no copy yet");
    }

    #[test]
    fn a_node_that_can_hand_no_group_over_does_not_use_up_the_move() {
        // Node 1 is a spare, only a backup, or a primary without a backup.
        for members in [&[2, 3][..], &[2, 1], &[1]] {
            let (mut tracker, start) = (BucketReachTracker::default(), Instant::now());
            let reports = (1..).map(NodeId).zip([CutOff, Served, Served]).collect();
            for now in [start, start + Duration::from_secs(20)] {
                tracker.update(&reports, |_| true, &[group(members)], now);
            }
            feed(&mut tracker, start, 21..40, [Unknown, CutOff, Served]);
            assert_eq!(primary(&tracker, &[2, 3], &[2, 3]), 3, "{members:?}");
        }
    }

    #[test]
    fn the_end_of_an_outage_moves_no_group() {
        let (mut tracker, start) = (BucketReachTracker::default(), Instant::now());
        feed(&mut tracker, start, 0..100, [CutOff; 3]);
        feed(&mut tracker, start, 100..112, [CutOff, Served, Served]);
        assert_eq!(primary(&tracker, &[1, 2], &[1, 2]), 1);
        feed(&mut tracker, start, 112..113, [Served; 3]);
        assert!(!tracker.needs_pings && tracker.last_move_at.is_none());
    }

    #[test]
    fn groups_move_at_most_once_in_ten_minutes_also_back() {
        let (mut tracker, start) = (BucketReachTracker::default(), Instant::now());
        feed(&mut tracker, start, 0..20, [CutOff, Served, Served]);
        feed(&mut tracker, start, 20..615, [Served, CutOff, Served]);
        assert_eq!(primary(&tracker, &[2, 3], &[2, 3]), 2);
        assert_eq!(primary(&tracker, &[3, 1], &[1, 3]), 3);
        feed(&mut tracker, start, 615..616, [Served, CutOff, Served]);
        assert_eq!(primary(&tracker, &[2, 3], &[2, 3]), 3);
        assert_eq!(primary(&tracker, &[3, 1], &[1, 3]), 1);
        feed(&mut tracker, start, 616..1_215, [Served; 3]);
        assert_eq!(primary(&tracker, &[3, 2], &[2, 3]), 3);
        feed(&mut tracker, start, 1_215..1_217, [Served; 3]);
        assert_eq!((primary(&tracker, &[3, 2], &[2, 3]), tracker.needs_pings), (2, false));
    }
}
