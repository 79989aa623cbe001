//! The accessors with which a caller names the reply that it expects
//! ([`ebb_dataplane_protocol::reply`]). A variant needs one only if a caller requires that variant.
//!
//! A [`Response`] has three layers, and each can fail: the kind of the response, the server's
//! result, and the variant of the reply. So a caller that passes on all three errors writes
//! `response.into_admin()??.into_users()?`.

use crate::admin::{FlushReport, NodeAbandonReport, VoterStatus};
use crate::batch::BatchReply;
use crate::bill::{BillLine, BillLinesByHour};
use crate::buckets::BucketStatus;
use crate::check::{FsckProgress, StrayDirtyDataReport};
use crate::command::OpOutcome;
use crate::dump::DumpPage;
use crate::flush::{FlushPlan, StartedFlush};
use crate::history::ClusterLoadHistory;
use crate::lease::CacheLease;
use crate::lock::ConflictingLock;
use crate::query::{DirEntry, OpenHandleInfo, StatFs};
use crate::rights::{SessionTokenInfo, TokenRights};
use crate::shards::{ClusterWideState, EndedSessions, ShardReply, ShardStats};
use crate::user_table::{TokenStatus, User, VolumeStatus, VolumeUsageInShard};
use crate::warm::WarmProgress;
use crate::xattr::Xattrs;
use crate::*;
use ebb_dataplane_protocol::{
    ClusterMapUpdate, NodeId, PgId, SignedGrant, WrongReply, reply_accessors,
};

impl From<WrongReply> for FsError {
    fn from(e: WrongReply) -> Self {
        Self::Io(e.to_string())
    }
}

reply_accessors! { Response:
    into_op -> FsResult<OpReply> { Op(result) => result }
    into_query -> FsResult<QueryReply> { Query(result) => result }
    into_session -> FsResult<SessionReply> { Session(result) => result }
    into_admin -> FsResult<AdminReply> { Admin(result) => result }
    into_shard -> FsResult<ShardReply> { Shard(result) => result }
}

reply_accessors! { OpReply:
    into_attr -> Attr { Attr(attr) => attr }
    into_opened -> Box<OpenFileReply> { Opened(opened) => opened }
    into_job -> JobInfo { Job(job) => *job }
    into_batched -> BatchReply { Batched(reply) => *reply }
    into_staged -> Vec<Option<SignedGrant>> { Staged(grants) => grants }
}

reply_accessors! { QueryReply:
    into_attr -> Attr { Attr(attr) => attr }
    into_page -> (Vec<DirEntry>, bool) { Page { entries, end } => (entries, end) }
    into_link -> Vec<u8> { Link(target) => target }
    into_map -> ClusterMapUpdate { Map(update) => update }
    into_bucket_url -> String { BucketUrl(url) => url }
    into_statfs -> StatFs { StatFs(counts) => counts }
    into_locked -> Option<ConflictingLock> { Locked(lock) => lock }
    into_xattrs -> Xattrs { Xattrs(xattrs) => xattrs }
    into_jobs -> Vec<JobInfo> { Jobs(jobs) => jobs }
    into_rights -> TokenRights { Rights(rights) => rights }
    into_bytes_on_nodes -> (Attr, Option<u64>) { BytesOnNodes(attr, bytes) => (attr, bytes) }
    into_handles -> Vec<OpenHandleInfo> { Handles(page) => page }
}

reply_accessors! { SessionReply:
    into_opened -> (SessionId, u64, u8, (UserId, [u8; 32])) {
        Opened { session, ttl_ms, shards, data_node_credential } =>
            (session, ttl_ms, shards, data_node_credential)
    }
}

reply_accessors! { AdminReply:
    into_status -> ClusterStatus { Status(status) => *status }
    into_flushed -> FlushReport { Flushed(report) => report }
    into_abandoned -> NodeAbandonReport { Abandoned(report) => report }
    into_voters -> Vec<VoterStatus> { Voters(voters) => voters }
    into_check -> FsckProgress { Check(progress) => progress }
    into_warming -> Option<WarmProgress> { Warming(progress) => progress }
    into_totals -> totals::TotalsPage { Totals(page) => page }
    into_dump -> DumpPage { Dump(page) => page }
    into_stray_data -> StrayDirtyDataReport { StrayData(report) => report }
    into_users -> Vec<User> { Users(users) => users }
    into_volumes -> Vec<VolumeStatus> { Volumes(volumes) => volumes }
    into_buckets -> Vec<BucketStatus> { Buckets(buckets) => buckets }
    into_usage -> Vec<BillLine> { Usage(lines) => lines }
    into_token -> String { Token(text) => text }
    into_shards -> (u8, u64) { Shards { count, renames } => (count, renames) }
    into_history -> ClusterLoadHistory { History(history) => history }
    into_labels -> Vec<String> { Labels(labels) => labels }
    into_tokens -> Vec<TokenStatus> { Tokens(tokens) => tokens }
}

reply_accessors! { ShardReply:
    into_number -> u64 { Number(number) => number }
    into_first_shard_state -> ClusterWideState { FirstShardState(state) => *state }
    into_session -> Option<(u128, String, Option<SessionTokenInfo>)> { Session(found) => found }
    into_hours -> BillLinesByHour { Hours(hours) => hours }
    into_volume_usage -> Vec<VolumeUsageInShard> { VolumeUsage(usage) => usage }
    into_buckets -> Vec<BucketStatus> { Buckets(buckets) => buckets }
    into_sessions -> EndedSessions { Sessions(ended) => ended }
    into_voters -> Vec<VoterStatus> { Voters(voters) => voters }
    into_groups -> Vec<PgId> { Groups(groups) => groups }
    into_dirty -> Vec<(bool, bool)> { Dirty(answers) => answers }
    into_abandoned -> NodeAbandonReport { Abandoned(report) => report }
    into_counts -> ShardStats { Counts(stats) => stats }
    into_payload -> Vec<u8> { Payload(records, _) => records }
    into_decided -> bool { Decided(committed) => committed }
    into_root -> (Attr, Option<CacheLease>) { Root(attr, lease) => (attr, lease) }
    into_names -> (Vec<DirEntry>, bool) { Names { entries, end } => (entries, end) }
    into_old_keys -> Vec<(String, InodeId)> { OldKeys(keys) => keys }
}

reply_accessors! { CommandReply:
    into_op -> FsResult<OpOutcome> { Op(result) => result }
    into_session -> FsResult<SessionId> { Session(result) => result }
    into_node -> FsResult<NodeId> { Node(result) => result }
    into_tickets -> Vec<StartedFlush> { Tickets(tickets) => tickets }
    into_plans -> Vec<FlushPlan> { Plans(plans) => plans }
    into_decided -> bool { Decided(committed) => committed }
    into_committed -> (FsResult<OpOutcome>, bool) { Committed(result, done) => (result, done) }
}

impl CommandReply {
    /// Returns the reply of a command that the state machine has accepted.
    ///
    /// # Errors
    /// [`FsError::Invalid`] with the reason, if the reply is [`Self::Refused`].
    pub fn unless_refused(self) -> FsResult<Self> {
        match self {
            Self::Refused(why) => Err(FsError::Invalid(why)),
            reply => Ok(reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accessor_returns_the_payload_of_its_variant() {
        let response = Response::Admin(Ok(AdminReply::Shards { count: 3, renames: 7 }));
        assert_eq!(response.into_admin().unwrap().unwrap().into_shards(), Ok((3, 7)));
        assert_eq!(Response::Admin(Err(FsError::Busy)).into_admin(), Ok(Err(FsError::Busy)));
    }

    #[test]
    fn wrong_reply_names_both_variants_and_hides_the_payload() {
        let error = AdminReply::Token("secret".into()).into_users().unwrap_err();
        let text = "unexpected reply: expected AdminReply::Users, got Token";
        assert_eq!(FsError::from(error), FsError::Io(text.into()));
    }
}
