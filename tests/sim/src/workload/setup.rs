//! Makes the directories, users and files that the clients expect. No fault is at work yet.

use super::client::{Client, is_not_found};
use super::plan::{Activity, name_of};
use super::{conflicts, files, outside, sharing};
use crate::os;
use ebb_client::Result;
use ebb_dataplane_protocol::token::Token;
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTableChange};
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Returns each user's token.
pub(super) async fn run(client: &Rc<Client>) -> Result<BTreeMap<&'static str, Token>> {
    let (shared, tops, plan) = (&client.shared, &client.shared.tops, &client.shared.plan);
    if plan.has(Activity::Cold) {
        outside::put_cold_objects(shared);
    }
    if let Some(surge) = plan.surge() {
        surge.put_objects(shared);
    }
    if shared.cluster.s3().keys().iter().any(|key| key.starts_with(outside::COLD)) {
        while client.fs.resolve(outside::COLD.as_bytes()).await.is_err_and(|e| is_not_found(&e)) {
            os::sleep(Duration::from_millis(500)).await;
        }
    }
    let mut dirs = vec![tops.first.clone(), tops.last.clone(), tops.common.clone()];
    if plan.has(Activity::Names) {
        dirs.extend([&tops.first, &tops.last, &tops.common].map(|top| format!("{top}/names")));
    }
    dirs.extend(plan.has(Activity::Conflicts).then(|| conflicts::prefix(&tops.common)));
    dirs.extend(plan.has(Activity::Checkpoints).then(|| tops.checkpoints.clone()));
    dirs.extend(plan.has_user("bob").then(|| tops.hoard.clone()));
    for (index, other) in plan.clients.iter().enumerate() {
        dirs.extend(shared.tops_of(other).iter().map(|top| format!("{top}/{}", name_of(index))));
    }
    // A bucket may be added on a directory that is empty, or missing.
    let second = shared.cluster.second_bucket().filter(|_| os::pick(&[false, true]));
    dirs.extend(second.map(|second| second.directory.clone()));
    for dir in dirs {
        client.mkdir(&dir).await?;
    }
    if plan.has(Activity::Locks) {
        files::put(client, &sharing::locked_path(shared), 0).await?;
    }
    if plan.has(Activity::Appends) {
        files::put(client, &sharing::log_path(shared), 0).await?;
    }
    client.fs.sync_queued_changes().await?;
    let mut tokens = BTreeMap::new();
    for (user, volume) in [("ada", &tops.common), ("bob", &tops.hoard)] {
        if plan.has_user(user) {
            tokens.insert(user, add_user(client, user, volume).await?);
        }
    }
    Ok(tokens)
}

async fn add_user(client: &Client, user: &str, volume: &str) -> Result<Token> {
    let (cluster, name) = (&client.shared.cluster, user.to_owned());
    let add =
        UserTableChange::AddUser { name, is_admin: None, logins: Vec::new(), job_limits: None };
    let (path, owner, limits) = (volume.to_owned(), Some(user.to_owned()), QuotaLimits::default());
    for change in [add, UserTableChange::CreateVolume { path, owner, limits }] {
        cluster.admin(AdminCall::Change(change)).await?;
    }
    match cluster.admin(AdminCall::Token(user.to_owned())).await? {
        AdminReply::Token(text) => Ok(Token::parse(&text).expect("a token")),
        other => panic!("no token, but {other:?}"),
    }
}
