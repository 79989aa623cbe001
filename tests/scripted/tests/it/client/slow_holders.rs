//! Calls that promise that the bucket has everything, while a client keeps its lease but is slow to
//! return a delegation (R164, R229).

use super::team::{Liar, TIMEOUT, Team};
use ebb_client::{FileOwner, InodeId};
use ebb_metaplane_protocol::batch::{ALL_DELEGATED_DIRS_WILDCARD, DelegatedChange};
use ebb_metaplane_protocol::lease::RecallWatchRequest;
use ebb_metaplane_protocol::xattr::{DURABILITY_XATTR, SetXattrCondition};
use ebb_metaplane_protocol::{
    AdminCall, AdminReply, FsError, Op, Request, Response, SessionCall, SessionReply,
};
use futures::future::{FutureExt, join_all};
use futures::stream::StreamExt;
use std::time::Duration;
use tokio::time::timeout;

/// Longer than the leader holds an ordinary request for a delegation.
const SLOW_RETURN: Duration = Duration::from_secs(3);
/// The size of the reply cache of a session with a token.
const CACHED_REPLIES_MAX: u64 = 4_096;

/// Makes the directories `shared/NAME/held`. Returns the inodes of `NAME` and `held`.
async fn make_dirs(team: &Team, name: &str) -> (InodeId, InodeId) {
    let (fs, owner) = (&team.operator, FileOwner::default());
    let top = fs.mkdir(team.inode("shared").await, name.as_bytes(), 0o777, owner).await;
    let top = top.expect("made").inode;
    (top, fs.mkdir(top, b"held", 0o777, owner).await.expect("made").inode)
}

/// A session of Ada that has the delegation of `dir`, and a lease that a task keeps extending.
async fn holder_of(team: &Team, dir: InodeId) -> Liar {
    let holder = team.liar(team.token("ada").await).await;
    let (meta, session) = (holder.meta.clone(), holder.session);
    let (has_lease, first_reply) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let (mut request, mut has_lease) = (RecallWatchRequest::default(), Some(has_lease));
        loop {
            request.watch_call_number += 1;
            let call = Request::Session(SessionCall::Watch(session, request.clone()));
            let Ok(Response::Session(Ok(SessionReply::Watch(reply)))) =
                meta.call(&call, TIMEOUT).await
            else {
                return;
            };
            request.cache_epoch = reply.cache_epoch;
            request.completed_recall_number = reply.last_recall_number;
            if let Some(has_lease) = has_lease.take() {
                let _ = has_lease.send(());
            }
            // The leader repeats its recall in each reply, without a delay.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    first_reply.await.expect("a lease");
    assert_eq!(holder.batch(Vec::new(), vec![dir]).await.outcome.delegated_dirs, [dir]);
    holder
}

fn set_write_through(inode: InodeId) -> Op {
    let (name, value) = (DURABILITY_XATTR.into(), Some(b"through".to_vec()));
    Op::SetXattr { inode, name, value, how: SetXattrCondition::Any }
}

/// A `Liar` never confirms a reply, so each request takes a place in its reply cache.
async fn fill_reply_cache(liar: &Liar, places: u64) {
    let request = |_| liar.op(Op::Release { handles: Vec::new() });
    futures::stream::iter(0..places).map(request).buffer_unordered(64).count().await;
}

#[test]
fn flushes_and_write_through_changes_wait_for_a_slow_holder() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let caller = team.liar(team.token("ada").await).await;
        let ((top, held), (through, _)) =
            (make_dirs(&team, "top").await, make_dirs(&team, "to").await);
        make_dirs(&team, "from").await;
        caller.op(set_write_through(through)).await.expect("set");
        let (parent, holder) = (team.inode("shared").await, holder_of(&team, held).await);
        let (name, new_name) = (b"from".to_vec(), b"moved".to_vec());
        let rename =
            Op::Rename { parent, name, new_parent: through, new_name, flags: 0, caller_uid: None };
        let flush = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
        let operator = team.operator.cluster();
        let is_clean =
            |reply| matches!(reply, Ok(AdminReply::Flushed(r)) if r.dirty_inode_count == 0);
        let mut calls = [
            ("set", caller.op(set_write_through(top)).map(|reply| reply.is_ok()).boxed_local()),
            ("rename", caller.op(rename).map(|reply| reply.is_ok()).boxed_local()),
            ("flush", operator.send_admin_call(flush, TIMEOUT).map(is_clean).boxed_local()),
        ];
        let early = join_all(calls.iter_mut().map(|(_, call)| timeout(SLOW_RETURN, call))).await;
        assert!(early.iter().all(Result::is_err), "set, rename and flush: {early:?}");
        let all_back = DelegatedChange::new_delegation_return(ALL_DELEGATED_DIRS_WILDCARD);
        holder.batch(vec![all_back], Vec::new()).await;
        for (name, call) in calls {
            assert!(call.await, "{name} failed");
        }
    });
}

#[test]
fn a_write_through_change_never_waits_for_a_batch_that_it_blocks() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let ((top, held), (_, theirs)) =
            (make_dirs(&team, "top").await, make_dirs(&team, "b").await);
        let (caller, other) = (holder_of(&team, held).await, holder_of(&team, theirs).await);
        // This comes before the first recall, after which a holder has only 30 s. Each has sent a
        // batch, and the caller's change takes the last place in its cache.
        tokio::join!(
            fill_reply_cache(&caller, CACHED_REPLIES_MAX - 2),
            fill_reply_cache(&other, CACHED_REPLIES_MAX - 1)
        );
        let sequence = 2 * CACHED_REPLIES_MAX;
        let set =
            || timeout(TIMEOUT / 2, caller.op_as(caller.session, sequence, set_write_through(top)));
        let reply = set().await;
        assert!(matches!(reply, Ok(Err(FsError::Io(_)))), "neither can return anything: {reply:?}");
        team.cluster.end_session(other.session).await;
        set().await.expect("the caller's own delegation doesn't hold it up").expect("set");
    });
}

#[test]
fn a_flush_outlasts_a_session_that_keeps_a_recalled_delegation() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let holder = holder_of(&team, make_dirs(&team, "top").await.1).await;
        let flush = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
        let reply = team.operator.cluster().send_admin_call(flush, 3 * TIMEOUT).await;
        assert!(
            matches!(&reply, Ok(AdminReply::Flushed(r)) if r.dirty_inode_count == 0),
            "{reply:?}"
        );
        let renewed = holder.call(Request::Session(SessionCall::renewal(holder.session))).await;
        assert!(renewed.error().is_some(), "the flush has waited until the session was ended");
    });
}
