//! Answers the few requests that a server takes while it doesn't lead: the offer of the leadership
//! (PROTOCOL R267), and a client's report of a server that it can't reach (R268).

use crate::service::MetadataShardService;
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::codec;
use ebb_metaplane_protocol::shards::{ShardCall, ShardReply};
use ebb_metaplane_protocol::{Request, Response, SessionCall, SessionReply};
use ebb_rpc::Frame;
use ebb_rpc::server::Peer;

/// A larger request can't be one that a follower answers, and isn't decoded for that.
const FOLLOWER_REQUEST_BYTES_MAX: usize = 1_024;

/// Returns the request in `frame`, if this server doesn't lead and answers it nevertheless.
pub(super) fn request_for_follower(
    service: &MetadataShardService,
    peer: &Peer,
    frame: &Frame,
) -> Option<Request> {
    if frame.body.len() > FOLLOWER_REQUEST_BYTES_MAX
        || service.voter.serving_term_or_leader_hint().is_ok()
    {
        return None;
    }
    codec::decode::<Request>(&frame.body).ok().filter(|request| match request {
        Request::Session(SessionCall::ReportUnreachable(_)) => {
            // The token may have been revoked since the handshake.
            let token = peer.token_claims_and_hash.as_deref();
            token.is_none_or(|(claims, id)| {
                service.users.tokens.authenticate_token(claims, *id, None).is_ok()
            })
        }
        Request::Shard(ShardCall::OfferLeadership(_) | ShardCall::AnnounceHandover(_)) => {
            peer.hello.caller_role == CallerRole::Meta
        }
        _ => false,
    })
}

impl MetadataShardService {
    /// Answers a request that [`request_for_follower`] has returned.
    pub(super) async fn answer_as_follower(&self, peer: &Peer, request: Request) -> Response {
        match request {
            Request::Shard(ShardCall::OfferLeadership(term)) => Response::Shard(
                self.cluster
                    .handover
                    .answer_leadership_offer(term)
                    .await
                    .map(|()| ShardReply::Done),
            ),
            Request::Shard(ShardCall::AnnounceHandover(term)) => {
                self.cluster.handover.record_handover(term);
                Response::Shard(Ok(ShardReply::Done))
            }
            Request::Session(SessionCall::ReportUnreachable(server)) => {
                self.cluster.network.record_failed_connect(peer.address.ip(), server);
                Response::Session(Ok(SessionReply::Done))
            }
            other => {
                let refusal = ebb_metaplane_protocol::FsError::NotLeader(None);
                super::token_check::error_response(&other, refusal)
            }
        }
    }
}
