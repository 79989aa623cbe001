//! Hands the leadership to another voter while this one can't use the first bucket: because it
//! still probes S3, or because it is cut off from it (PROTOCOL R267).

use crate::base::{ShardContext, StopSignal, retry_later_error};
use crate::bucket::open::OpenBucket;
use crate::nodes::bucket_reach::{CUT_OFF_TIME_BEFORE_MOVE, MOVE_INTERVAL_MIN};
use ebb_bucket::BucketPinger;
use ebb_dataplane_protocol::stats::BucketReach;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::shards::ShardCall;
use ebb_metaplane_protocol::{FsError, FsResult, Request, Response};
use ebb_rpc::Mutex;
use ebb_rpc::awake::Instant;
use ebb_rpc::{CallerIdentity, Connection};
use ebb_voter::membership::can_take_over_leadership;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two checks whether the leader can use the first bucket.
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const VOTER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a call to another voter, which may wait for its own ping of the bucket.
const VOTER_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Moves one metadata shard's leadership to another voter, but not too often.
pub(crate) struct Handover {
    context: Arc<ShardContext>,
    first_bucket: Arc<OpenBucket>,
    bucket_pinger: Arc<BucketPinger>,
    /// With this identity a call goes to this shard of another server.
    rpc_identity: CallerIdentity,
    /// The Raft term whose leader has last handed over for lack of S3, and when.
    last_handover: Mutex<Option<(u64, Instant)>>,
}

impl Handover {
    pub(crate) fn new(
        context: &Arc<ShardContext>,
        first_bucket: &Arc<OpenBucket>,
        bucket_pinger: &Arc<BucketPinger>,
        rpc_identity: CallerIdentity,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            first_bucket: Arc::clone(first_bucket),
            bucket_pinger: Arc::clone(bucket_pinger),
            rpc_identity,
            last_handover: Mutex::default(),
        }
    }

    /// The leader's loop that looks for a better leader.
    pub(crate) async fn run_leadership_handover(&self, stop: StopSignal) {
        while !stop.is_stopped_after_sleep(HANDOVER_CHECK_INTERVAL).await {
            if self.first_bucket.capabilities.get().is_none() {
                self.hand_over_to_ready_voter().await;
            } else if self.bucket_pinger.cut_off_for() >= CUT_OFF_TIME_BEFORE_MOVE {
                stop.0.run_until_cancelled(self.hand_over_to_voter_that_reaches_bucket()).await;
            }
        }
    }

    fn followers(&self) -> impl Iterator<Item = VoterStatus> + use<> {
        self.context.voter.voters().into_iter().filter(|voter| voter.role == VoterRole::Follower)
    }

    /// Hands over to a voter that has probed S3, and isn't known to be cut off from it.
    async fn hand_over_to_ready_voter(&self) {
        for voter in self.followers().filter(can_take_over_leadership) {
            if self.context.voter.transfer_leadership_if_ready(voter.id).await.is_ok() {
                break;
            }
        }
    }

    async fn hand_over_to_voter_that_reaches_bucket(&self) {
        let Some(term) = self.context.voter.leading_term() else { return };
        if self.has_leadership_moved_lately(Some(term)) {
            return;
        }
        let replies = self.call_followers(ShardCall::OfferLeadership(term)).await;
        // This server may have restarted since the last move, so the others have a say.
        if replies.iter().any(|(_, reply)| matches!(reply, Err(FsError::Again { .. }))) {
            return;
        }
        let has_accepted = |id| replies.iter().any(|(from, reply)| *from == id && reply.is_ok());
        let find_successor = || {
            self.followers().find(|voter| has_accepted(voter.id) && can_take_over_leadership(voter))
        };
        // S3 may have been away for all, and have returned since this server's last ping.
        if find_successor().is_none() || self.bucket_pinger.ping().await != BucketReach::CutOff {
            return;
        }
        self.record_handover(term);
        self.call_followers(ShardCall::AnnounceHandover(term)).await;
        if let Some(successor) = find_successor() {
            tracing::warn!(to = successor.id, "this server is cut off from S3, and hands over");
            self.context.voter.transfer_leadership_to(successor.id).await;
        }
    }

    /// Sends a call to each other voter of this shard. Returns the replies that have come.
    async fn call_followers(&self, call: ShardCall) -> Vec<(u64, FsResult<()>)> {
        let (request, identity) = (&Request::Shard(call), &self.rpc_identity);
        let calls = self.followers().map(|voter| async move {
            let connection = Connection::connect(&voter.address, identity, VOTER_CONNECT_TIMEOUT);
            let connection = connection.await.ok()?;
            match connection.call_metadata_server(request, VOTER_CALL_TIMEOUT).await.ok()? {
                Response::Shard(reply) => Some((voter.id, reply.map(drop))),
                _ => None,
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Answers [`ShardCall::OfferLeadership`].
    pub(crate) async fn answer_leadership_offer(&self, term: u64) -> FsResult<()> {
        if self.has_leadership_moved_lately(Some(term)) {
            return Err(retry_later_error("the leadership has moved in the last ten minutes"));
        }
        let has_probed = self.first_bucket.capabilities.get().is_some();
        if !has_probed || self.bucket_pinger.ping().await != BucketReach::Served {
            return Err(FsError::S3Unavailable("this voter can't use the bucket either".into()));
        }
        Ok(())
    }

    /// Hands over so that the servers lead equally many shards. Fails with `Invalid` if
    /// `next_leader` isn't ready, or if it is too early for another move.
    pub(crate) async fn hand_over_for_balance(&self, next_leader: u64) -> FsResult<()> {
        if self.has_leadership_moved_lately(None) {
            return Err(FsError::Invalid("the leadership has moved lately".into()));
        }
        self.context.voter.transfer_leadership_if_ready(next_leader).await
    }

    /// Hands over because this server stops. Soon after a move, the usual successor may be the
    /// voter that is cut off, which then couldn't pass the leadership on.
    pub(crate) async fn hand_over_before_stop(&self) {
        if self.has_leadership_moved_lately(None) {
            self.hand_over_to_ready_voter().await;
        }
        self.context.voter.transfer_leadership().await;
    }

    /// Tells the other voters whether this server could use the first bucket as a leader.
    pub(crate) fn update_readiness_to_lead(&self) {
        self.context.voter.set_ready_to_lead(
            self.first_bucket.capabilities.get().is_some()
                && self.bucket_pinger.reach() != BucketReach::CutOff,
        );
    }

    pub(crate) fn record_handover(&self, term: u64) {
        *self.last_handover.lock() = Some((term, Instant::now()));
    }

    /// Whether it is too early for another handover. One that began in `present_term` has failed,
    /// and may be repeated.
    fn has_leadership_moved_lately(&self, present_term: Option<u64>) -> bool {
        let last = *self.last_handover.lock();
        last.is_some_and(|(term, at)| {
            Some(term) != present_term && at.elapsed() < MOVE_INTERVAL_MIN
        })
    }
}
