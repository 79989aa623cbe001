//! The audit trail: one event for each session, open, change and refusal of a token, and for each
//! call with which an operator changes something (R125). The program `ebb` writes them to files.

use crate::service::Service;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::Queued;
use ebb_metaplane_protocol::rights::Need;
use ebb_metaplane_protocol::touches::Place;
use ebb_metaplane_protocol::{
    AdminCall, FsError, Op, Query, QueryReply, Request, Response, SessionCall,
};
use ebb_rpc::server::Peer;
use ebb_rpc::{AUDIT, AUDIT_ADMIN};

/// What a request is about. It is found before the request changes any path.
pub(super) struct Event {
    action: &'static str,
    path: Option<String>,
    /// Its path is found only if the request is refused.
    inode: Option<InodeId>,
    /// A second path, or the arguments of a call.
    detail: Option<String>,
    /// The paths of further files, each of which gets a line of its own.
    more: Vec<String>,
    /// Only a refusal is worth a line.
    is_quiet: bool,
    is_admin: bool,
    /// The log has a reply for its sequence, so it does nothing.
    is_repeated: bool,
}

fn name_of(op: &Op) -> (&'static str, bool) {
    let name = match op {
        Op::Create { .. } | Op::Publish(_) | Op::Put { .. } => "create",
        Op::Batch(batch) => return ("create", batch.files.is_empty()),
        Op::Open { open, .. } if open.write || open.truncate => "open-write",
        Op::Append { .. } => "open-write",
        Op::Open { .. } => "open",
        Op::Commit(_) | Op::Release { commit: Some(_), .. } | Op::Extend { .. } => "write",
        Op::SetAttr { .. } => "setattr",
        Op::SetXattr { .. } => "setxattr",
        Op::Mkdir { .. } | Op::Imply { .. } => "mkdir",
        Op::Symlink { .. } => "symlink",
        Op::Mknod { .. } => "mknod",
        Op::Link { .. } => "link",
        Op::Unlink { .. } | Op::Delete { .. } => "unlink",
        Op::Rmdir { .. } => "rmdir",
        Op::Rename { .. } => "rename",
        Op::BeginJob { .. } => "job-begin",
        Op::EndJob { .. } => "job-end",
        Op::HoldJob { .. } => return ("job-hold", true),
        Op::Cancel { .. } => return ("cancel", true),
        Op::Lock { .. } => return ("lock", true),
        Op::Regrant { .. } | Op::Reserve { .. } => return ("grant", true),
        Op::Release { .. } | Op::ReleaseMany { .. } | Op::ReturnNames { .. } => {
            return ("close", true);
        }
    };
    (name, false)
}

/// Whether a call only reads, or is a step of the controller's own work.
fn is_routine(call: &AdminCall) -> bool {
    use AdminCall::*;
    matches!(call, Status | Voters | Shards | Users | Volumes | Usage { .. } | Store { .. })
        || matches!(call, Resize { .. } | Warn(_) | SetNodeState { .. } | MovePg { .. })
        || matches!(call, Check(Some(_)) | Dump(Some(_)) | Strays | StoreLost { .. } | History)
}

/// Whether an error says that the token may not do this.
fn is_refusal(error: &FsError) -> bool {
    use FsError::*;
    matches!(error, Denied(_) | Stale | NotPermitted(_) | QuotaExceeded | CrossDevice | NoJob(_))
}

impl Service {
    fn place_text(&self, place: Place<'_>) -> String {
        format!("{}/{}", self.path_text(place.dir), String::from_utf8_lossy(place.name))
    }

    /// The event of a request; `None`: it has none, whatever the reply is.
    pub(super) fn event_of(
        &self,
        peer: &Peer,
        is_operator: bool,
        request: &Request,
    ) -> Option<Event> {
        let event = |action, is_quiet| Event {
            action,
            path: None,
            inode: None,
            detail: None,
            more: Vec::new(),
            is_quiet,
            is_admin: false,
            is_repeated: false,
        };
        let is_token = peer.token.is_some();
        Some(match request {
            Request::Admin(call) => {
                let has_users = || self.roster().is_ok_and(|roster| roster.version > 0);
                let is_quiet = is_routine(call);
                if !is_token && (is_quiet || !matches!(call, AdminCall::Change(_)) && !has_users())
                {
                    return None;
                }
                let detail = match call {
                    AdminCall::Load(step, _) => format!("Load({step:?})"),
                    AdminCall::Repair(repairs) => format!("Repair({} repairs)", repairs.len()),
                    call => format!("{call:?}"),
                };
                let path = call.inode().map(|inode| self.path_text(inode));
                Event {
                    path,
                    detail: Some(detail),
                    is_admin: is_operator,
                    ..event("admin", is_quiet)
                }
            }
            _ if !is_token => return None,
            Request::Mutate { session, sequence, op, .. } => {
                let is_repeated = matches!(
                    self.voter.peek(|_, r| r.remembered(*session, *sequence)),
                    Ok(Ok(Some(_)))
                );
                let event = |action, is_quiet| Event { is_repeated, ..event(action, is_quiet) };
                let ((action, is_quiet), touches) = (name_of(op), op.touches());
                let mut paths = touches.names().map(|place| self.place_text(place));
                match op {
                    Op::BeginJob { label, .. } => {
                        Event { detail: Some(label.clone()), ..event(action, false) }
                    }
                    Op::EndJob { job } => {
                        Event { detail: Some(job.to_string()), ..event(action, false) }
                    }
                    Op::Regrant { handle, write: true, .. }
                        if let Ok(Ok(Some(file))) =
                            self.voter.peek(|_, r| r.read_by(*session, *handle)) =>
                    {
                        Event { path: Some(self.path_text(file)), ..event("open-write", false) }
                    }
                    _ if is_quiet => Event { inode: touches.inode, ..event(action, true) },
                    Op::Batch(batch) => {
                        let more = batch.files.iter().skip(1).map(|Queued { file, .. }| {
                            self.place_text(Place { dir: file.parent, name: &file.name })
                        });
                        Event { path: paths.next(), more: more.collect(), ..event(action, false) }
                    }
                    Op::Link { inode, .. } => Event {
                        path: Some(self.path_text(*inode)),
                        detail: paths.next(),
                        ..event(action, false)
                    },
                    _ => {
                        let path =
                            paths.next().or_else(|| touches.inode.map(|i| self.path_text(i)));
                        Event { path, detail: paths.next(), ..event(action, false) }
                    }
                }
            }
            Request::Query { query: Query::Fetch(inode, _), .. } => {
                Event { path: Some(self.path_text(*inode)), ..event("open", false) }
            }
            Request::Query { query: Query::FetchName { parent, name }, .. } => {
                let path = self.place_text(Place { dir: *parent, name });
                Event { path: Some(path), ..event("open", false) }
            }
            Request::Query { query, .. } => match query.needs() {
                Some(Need::Inode(inode, _)) => Event { inode: Some(inode), ..event("read", true) },
                _ => event("read", true),
            },
            Request::Session(SessionCall::Open { label, .. }) => {
                Event { detail: Some(label.clone()), ..event("session", false) }
            }
            Request::Session(_) | Request::Node(_) | Request::Shard(_) => event("call", true),
        })
    }

    /// Reports the files that a token has got with another one. It may open them without a request.
    pub(super) fn audit_ahead(&self, peer: &Peer, event: &Event, response: &Response) {
        let Response::Query(Ok(QueryReply::Fetched(Some(fetched)))) = response else { return };
        for file in &fetched.ahead {
            let (path, detail) = (Some(self.path_text(file.attr.inode)), Some("ahead".into()));
            report(peer, &Event { path, detail, more: Vec::new(), ..*event }, "ok");
        }
    }

    /// Reports an event with its result.
    pub(super) fn audit(&self, peer: &Peer, mut event: Event, error: Option<&FsError>) {
        let comes_again = matches!(
            error,
            Some(FsError::Again { .. } | FsError::NotLeader(_) | FsError::Elsewhere { .. })
        );
        if comes_again || event.is_quiet && !error.is_some_and(is_refusal) {
            return;
        }
        event.path = event.path.or_else(|| event.inode.map(|inode| self.path_text(inode)));
        let done = if event.is_repeated { "repeated" } else { "ok" };
        let result = error.map_or(done.to_owned(), FsError::to_string);
        report(peer, &event, &result);
        for path in std::mem::take(&mut event.more) {
            event.path = Some(path);
            report(peer, &event, &result);
        }
    }
}

/// Reports a request of a token that was revoked, or has ended.
pub(super) fn dead_token(peer: &Peer, why: &str) {
    let event = Event {
        action: "call",
        path: None,
        inode: None,
        detail: None,
        more: Vec::new(),
        is_quiet: false,
        is_admin: false,
        is_repeated: false,
    };
    report(peer, &event, why);
}

fn report(peer: &Peer, event: &Event, result: &str) {
    let user = peer.token.as_ref().map_or("(key)", |token| token.0.user.as_str());
    let (action, path, detail) = (event.action, event.path.as_deref(), event.detail.as_deref());
    match event.is_admin {
        true => {
            tracing::info!(target: AUDIT_ADMIN, user, action, path, detail, result, from = %peer.address)
        }
        false => {
            tracing::info!(target: AUDIT, user, action, path, detail, result, from = %peer.address)
        }
    }
}
