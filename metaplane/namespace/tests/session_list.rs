//! Data nodes and other metadata shards get only the changes of the sessions (R118, R172).

use crate::common::*;
use ebb_dataplane_protocol::SessionId;
use ebb_dataplane_protocol::auth::{LiveTokenSessions, SessionListVersion};
use ebb_metaplane_protocol::command::{Command, CommandReply};
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::user_table::UserTableChange;
use ebb_namespace::limits::RECENT_SESSION_ENDS_MAX;

/// Returns a state with one user, and a token of that user.
fn world_with_user() -> (World, SessionTokenInfo) {
    let mut w = World::new();
    w.check_every = usize::MAX;
    let name = "ann".into();
    let add =
        UserTableChange::AddUser { name, is_admin: None, logins: Vec::new(), job_limits: None };
    w.change(&add).expect("added");
    let table = w.read().user_table().expect("readable");
    let token = SessionTokenInfo {
        user: table.users[0].id,
        token_identity_hash: 1,
        expires_at_unix_s: u64::MAX,
        id: None,
        user_table_version: table.version,
    };
    (w, token)
}

fn open(w: &mut World, token: &SessionTokenInfo) -> SessionId {
    let (client, label, holder) = (w.nonce(), String::new(), Some(token.clone()));
    match w.apply(Command::OpenSession { client, label, holder, sessions_max: u64::MAX }) {
        CommandReply::Session(Ok(session)) => session,
        other => panic!("{other:?}"),
    }
}

#[derive(Default)]
struct DataNode {
    list: LiveTokenSessions,
    version: Option<SessionListVersion>,
}

impl DataNode {
    /// Returns how many session ids the reply has.
    fn heartbeat(&mut self, w: &World) -> usize {
        let table = w.read().user_table().expect("readable");
        let update = w.read().session_list_update(self.version, &table).expect("readable");
        let Some(update) = update else { return 0 };
        let count = update.added.len() + update.ended.as_ref().map_or(0, Vec::len);
        self.version = Some(update.version);
        if let Some(list) = self.list.updated(update) {
            self.list = list;
        }
        count
    }
}

#[test]
fn a_data_node_gets_only_the_sessions_that_have_ended_or_begun() {
    let (mut w, token) = world_with_user();
    let mut live: Vec<_> = (0..500).map(|_| open(&mut w, &token)).collect();
    let mut node = DataNode::default();
    assert_eq!((node.heartbeat(&w), node.heartbeat(&w)), (500, 0));
    for _ in 0..10 {
        // The end of a session without a token must not hide the token session that began before.
        live.push(open(&mut w, &token));
        let without_token = w.session();
        w.done(Command::EndSessions(vec![without_token]));
        assert_eq!(node.heartbeat(&w), 0);
        assert!(live.iter().all(|id| !node.list.has_ended(*id)));

        let ended = [open(&mut w, &token), live.remove(7)];
        w.done(Command::EndSessions(ended.to_vec()));
        assert_eq!(node.heartbeat(&w), 3);
        assert_eq!(node.list.live_session_ids, live);
        assert!(ended.iter().all(|id| node.list.has_ended(*id)));
    }
    w.change(&UserTableChange::Revoke("ann".into())).expect("revoked");
    node.heartbeat(&w);
    assert!(live.iter().all(|id| node.list.has_ended(*id)), "before the sessions have ended");
}

#[test]
fn a_peer_that_is_too_far_behind_starts_again_with_all_sessions() {
    let (mut w, token) = world_with_user();
    let [first, second, third] = [(); 3].map(|()| open(&mut w, &token));
    let mut node = DataNode::default();
    node.heartbeat(&w);
    let known = node.version.expect("it has a list");
    let for_shard =
        |w: &World| w.read().ended_sessions_for_shard(&[first, second], known).expect("readable");
    let mut ended = vec![first];
    ended.extend((1..RECENT_SESSION_ENDS_MAX).map(|_| w.session()));
    w.done(Command::EndSessions(ended.clone()));
    let reply = for_shard(&w);
    assert_eq!((reply.among_asked, reply.since_version), (vec![first], Some(ended)));

    w.done(Command::EndSessions(vec![second]));
    assert_eq!(for_shard(&w).since_version, None);
    assert_eq!(node.heartbeat(&w), 1);
    assert_eq!(node.list.live_session_ids, [third]);
}
