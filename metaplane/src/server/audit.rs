//! The audit trail. For clients that authenticate with a user's token, it records each session,
//! open, change and refused request. Once the cluster has users, it also records the calls with
//! which an operator changes something, except routine calls such as the controller's (PROTOCOL
//! R125). The program `ebb` writes the events to files.

use crate::base::ShardContext;
use crate::bucket::open::{has_secret, parse_bucket_config};
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::batch::{
    CHANGES_PER_BATCH_MAX, ChangeBatch, DelegatedChange, DelegatedChangeKind,
};
use ebb_metaplane_protocol::buckets::BucketCall;
use ebb_metaplane_protocol::rights::RequiredRight;
use ebb_metaplane_protocol::touches::NameInDir;
use ebb_metaplane_protocol::{
    AdminCall, FileKind, FsError, Op, OpReply, Query, QueryReply, Request, Response, SessionCall,
};
use ebb_rpc::server::Peer;
use ebb_rpc::{ADMIN_AUDIT_LOG_TARGET, AUDIT_LOG_TARGET};

/// One entry of the audit trail: what a request does (such as "rename"), and to which paths. The
/// paths are looked up before the request is executed, because the request may change them.
#[derive(Default)]
pub(super) struct AuditEvent {
    action: &'static str,
    path: Option<String>,
    /// The request's target inode, for requests that are logged only if refused. The inode is
    /// turned into `path` only after a refusal, which saves the lookup otherwise.
    inode: Option<InodeId>,
    /// Further text for the audit line: the new path of a rename or link, the label of a session or
    /// job, or the arguments of an admin call.
    detail: Option<String>,
    /// The changes of a batch request, as directory, action and path. Each change gets its own line
    /// in the audit trail.
    dir_action_path_per_change: Vec<AuditedChange>,
    /// The request is logged only if it is refused.
    is_logged_only_if_refused: bool,
    is_admin: bool,
    /// The request is a retry: the state machine remembers its reply, and doesn't execute it again.
    is_retried_request: bool,
}

/// One change of a batch, as its audit line shows it.
struct AuditedChange {
    dir: InodeId,
    action: &'static str,
    path: String,
    /// The path after a rename.
    new_path: Option<String>,
}

fn audit_action_and_refusal_only(op: &Op) -> (&'static str, bool) {
    let name = match op {
        Op::Create { .. } | Op::Publish(_) => "create",
        Op::Batch(_) | Op::Stage(_) => return ("batch", true),
        Op::Open { open, .. } if open.write || open.truncate => "open-write",
        Op::Append { .. } => "open-write",
        Op::Open { .. } => "open",
        Op::Commit(_) | Op::Extend { .. } => "write",
        Op::SetAttr { .. } => "setattr",
        Op::SetXattr { .. } => "setxattr",
        Op::Mkdir { .. } | Op::MkdirWithoutMarker { .. } => "mkdir",
        Op::Mknod { kind: FileKind::Symlink, .. } => "symlink",
        Op::Mknod { .. } => "mknod",
        Op::Link { .. } => "link",
        Op::Unlink { .. } | Op::Delete { .. } => "unlink",
        Op::Rmdir { .. } => "rmdir",
        Op::Rename { .. } => "rename",
        Op::BeginJob { .. } => "job-begin",
        Op::EndJob { .. } => "job-end",
        Op::HoldJob { .. } => return ("job-hold", true),
        Op::Cancel { .. } => return ("cancel", true),
        Op::Lock { .. } | Op::ReleaseLocks { .. } => return ("lock", true),
        Op::Regrant { .. } | Op::CreateTmpfile { .. } => return ("grant", true),
        Op::Release { .. } => return ("close", true),
    };
    (name, false)
}

/// Whether an admin call is routine, and so left out of the audit trail: it only reads, or is a
/// step of the controller's own work.
fn is_routine_admin_call(call: &AdminCall) -> bool {
    use AdminCall::*;
    matches!(call, Status | Voters | Shards | Users | Volumes | Usage { .. } | Store { .. })
        || matches!(
            call,
            Resize { .. } | SetWarnings(_) | SetNodeState { .. } | MovePg { .. } | Labels { .. }
        )
        || matches!(call, Check(Some(_)) | Dump(Some(_)) | StrayData | StoreLost { .. } | History)
        || matches!(call, PollStatus(..) | UnsyncedPgs(_) | Bucket(BucketCall::List) | Tokens(()))
        || matches!(call, SuspendFlushDelay(()))
}

/// Whether an error counts as a refusal for the audit trail. Refusals are the errors that a caller
/// gets for lack of access rights, or for exceeding a quota. Some missing rights show as other
/// errors, such as `Stale`, so those count too.
fn is_access_or_quota_refusal(error: &FsError) -> bool {
    use FsError::*;
    matches!(error, Denied(_) | Stale | NotPermitted(_) | QuotaExceeded | CrossDevice | NoJob(_))
}

/// Writes the audit lines of one peer's request.
pub(super) struct RequestAudit<'a> {
    context: &'a ShardContext,
    peer: &'a Peer,
}

impl<'a> RequestAudit<'a> {
    pub(super) fn new(context: &'a ShardContext, peer: &'a Peer) -> Self {
        Self { context, peer }
    }

    fn path_of_entry(&self, place: NameInDir<'_>) -> String {
        format!("{}/{}", self.context.path_text(place.dir), String::from_utf8_lossy(place.name))
    }

    /// Builds the audit event of a request. Returns `None` if the request is never audited,
    /// whatever the reply is.
    pub(super) fn audit_event_of(
        &self,
        is_operator: bool,
        request: &Request,
    ) -> Option<AuditEvent> {
        let event = |action, is_quiet| AuditEvent {
            action,
            is_logged_only_if_refused: is_quiet,
            ..AuditEvent::default()
        };
        let is_token = self.peer.token_claims_and_hash.is_some();
        Some(match request {
            Request::Admin(call) => {
                let has_users = || self.context.user_table().is_ok_and(|table| table.version > 0);
                let is_quiet = is_routine_admin_call(call);
                if !is_token
                    && (is_quiet
                        || !matches!(call, AdminCall::Change(_) | AdminCall::Bucket(_))
                            && !has_users())
                {
                    return None;
                }
                let detail = match call {
                    AdminCall::Load(step, _) => format!("Load({step:?})"),
                    AdminCall::Repair(repairs) => format!("Repair({} repairs)", repairs.len()),
                    // Such a call is refused, but is recorded all the same (R244).
                    AdminCall::Bucket(BucketCall::Add { directory, config_json, .. })
                        if parse_bucket_config(config_json).ok().is_none_or(|c| has_secret(&c)) =>
                    {
                        format!("Bucket(Add {{ directory: {directory:?}, .. }})")
                    }
                    call => format!("{call:?}"),
                };
                let path = call.inode().map(|inode| self.context.path_text(inode));
                AuditEvent {
                    path,
                    detail: Some(detail),
                    is_admin: is_operator,
                    ..event("admin", is_quiet)
                }
            }
            _ if !is_token => return None,
            Request::Mutate { session, sequence, op, .. } => {
                let is_retried_request = matches!(
                    self.context.voter.read_local_state(|r| r.cached_reply(*session, *sequence)),
                    Ok(Ok(Some(_)))
                );
                let event =
                    |action, is_quiet| AuditEvent { is_retried_request, ..event(action, is_quiet) };
                let ((action, is_quiet), touches) =
                    (audit_action_and_refusal_only(op), op.effects());
                let mut paths = touches.affected_names().map(|place| self.path_of_entry(place));
                match op {
                    Op::BeginJob { label, .. } => {
                        AuditEvent { detail: Some(label.clone()), ..event(action, false) }
                    }
                    Op::EndJob { job } => {
                        AuditEvent { detail: Some(job.to_string()), ..event(action, false) }
                    }
                    Op::Regrant { handle, write: true, .. }
                        if let Ok(Ok(Some(file))) = self.context.voter.read_local_state(|r| {
                            r.file_of_read_only_handle(*session, *handle)
                        }) =>
                    {
                        AuditEvent {
                            path: Some(self.context.path_text(file)),
                            ..event("open-write", false)
                        }
                    }
                    Op::Batch(batch) => AuditEvent {
                        dir_action_path_per_change: self.audit_lines_of_batch(batch),
                        ..event(action, true)
                    },
                    _ if is_quiet => {
                        AuditEvent { inode: touches.target_inode, ..event(action, true) }
                    }
                    Op::Link { inode, .. } => AuditEvent {
                        path: Some(self.context.path_text(*inode)),
                        detail: paths.next(),
                        ..event(action, false)
                    },
                    _ => {
                        let path = paths
                            .next()
                            .or_else(|| touches.target_inode.map(|i| self.context.path_text(i)));
                        AuditEvent { path, detail: paths.next(), ..event(action, false) }
                    }
                }
            }
            Request::Query { query: Query::Fetch(inode, _), .. } => {
                AuditEvent { path: Some(self.context.path_text(*inode)), ..event("open", false) }
            }
            Request::Query { query: Query::FetchName { parent, name }, .. } => {
                let path = self.path_of_entry(NameInDir { dir: *parent, name });
                AuditEvent { path: Some(path), ..event("open", false) }
            }
            Request::Query { query: Query::FetchPaths { dir, .. }, .. } => {
                AuditEvent { inode: Some(*dir), ..event("open", true) }
            }
            Request::Query { query, .. } => match query.required_rights() {
                Some(RequiredRight::Inode(inode, _)) => {
                    AuditEvent { inode: Some(inode), ..event("read", true) }
                }
                _ => event("read", true),
            },
            Request::Session(SessionCall::Open { label, .. }) => {
                AuditEvent { detail: Some(label.clone()), ..event("session", false) }
            }
            Request::Session(_) | Request::Node(_) | Request::Shard(_) => event("call", true),
        })
    }

    /// Writes one audit line per file, for the kinds of request that concern many files:
    /// - A batch of changes that a client has queued gets a line for each change.
    /// - An open gets a line for each extra file that the reply prefetches. The client can later
    ///   open these files without another request, so they must be logged now.
    /// - An open of many paths gets a line for each file that it has opened.
    pub(super) fn write_per_file_audit_lines(&self, event: &AuditEvent, response: &Response) {
        if let Response::Op(Ok(OpReply::Batched(done))) = response
            && !done.outcome.must_stage_again
        {
            for AuditedChange { dir, action, path, new_path } in &event.dir_action_path_per_change {
                let result = match done.outcome.dirs_with_dropped_changes.contains(dir) {
                    true => "not all changes in the directory were allowed",
                    false if event.is_retried_request => "repeated",
                    false => "ok",
                };
                let (path, more) = (Some(path.clone()), Vec::new());
                write_audit_line(
                    self.peer,
                    &AuditEvent {
                        action,
                        path,
                        detail: new_path.clone(),
                        dir_action_path_per_change: more,
                        ..*event
                    },
                    result,
                );
            }
        }
        let (files, detail): (Vec<_>, _) = match response {
            Response::Query(Ok(QueryReply::Fetched(Some(fetched)))) => {
                (fetched.prefetched_files.iter().collect(), Some("ahead"))
            }
            Response::Query(Ok(QueryReply::FetchedPaths(Some(fetched)))) => {
                (fetched.files.iter().flatten().collect(), None)
            }
            _ => return,
        };
        for file in files {
            let (path, detail) =
                (Some(self.context.path_text(file.attr.inode)), detail.map(String::from));
            write_audit_line(
                self.peer,
                &AuditEvent { path, detail, dir_action_path_per_change: Vec::new(), ..*event },
                "ok",
            );
        }
    }

    fn audit_lines_of_batch(&self, batch: &ChangeBatch) -> Vec<AuditedChange> {
        // Maps inodes to their path and whether they are directories. It includes the inodes that
        // this batch creates, which the state machine doesn't have yet.
        let mut known = std::collections::HashMap::new();
        let mut lines = Vec::new();
        for change @ DelegatedChange { dir, inode, kind: act } in
            batch.changes.iter().take(CHANGES_PER_BATCH_MAX)
        {
            let mut find = |inode: InodeId| -> (String, bool) {
                let is_dir = |r: ebb_namespace::StateReader<'_>| {
                    r.attr_and_is_incomplete(inode)
                        .is_ok_and(|(attr, _)| attr.kind == FileKind::Directory)
                };
                let read = || {
                    (
                        self.context.path_text(inode),
                        self.context.voter.read_local_state(is_dir).unwrap_or(false),
                    )
                };
                known.entry(inode).or_insert_with(read).clone()
            };
            let action = match act {
                DelegatedChangeKind::Make { kind: FileKind::Directory, .. } => "mkdir",
                DelegatedChangeKind::Make { kind: FileKind::Symlink, .. } => "symlink",
                DelegatedChangeKind::Make { .. } => "create",
                DelegatedChangeKind::Set { inline_data: Some(_), .. }
                | DelegatedChangeKind::Commit { .. } => "write",
                DelegatedChangeKind::Rename(_) => "rename",
                DelegatedChangeKind::Set { .. } => "setattr",
                DelegatedChangeKind::Remove { .. } if find(*inode).1 => "rmdir",
                DelegatedChangeKind::Remove { .. } => "unlink",
                DelegatedChangeKind::Return { .. } => continue,
            };
            // Limit the length of a path for the audit line. It may end in a file name from the
            // client's request, which isn't validated yet and may be of any length.
            let join = |dir: String, name: &[u8]| {
                let mut path = format!("{dir}/{}", String::from_utf8_lossy(name));
                let bytes_max = ebb_namespace::limits::S3_KEY_BYTES_MAX + 1;
                path.truncate(path.floor_char_boundary(bytes_max));
                path
            };
            let new_path = change.as_rename().map(|to| join(find(to.new_dir).0, &to.new_name));
            // A rename finds its file by the inode, whichever old name the client gives.
            let path = match change.entry_name().filter(|_| new_path.is_none()) {
                Some(name) => join(find(*dir).0, name),
                None => find(*inode).0,
            };
            if let Some(new_path) = new_path.as_ref().filter(|_| !find(*inode).1) {
                known.insert(*inode, (new_path.clone(), false));
            }
            if let DelegatedChangeKind::Make { kind, .. } = act
                // `known` caches each inode's path, for the audit lines of later changes in this
                // batch. Cache the path that the client gave only if the inode really is new.
                // Otherwise a client could have its changes of an existing inode logged under a
                // false path.
                && let voter = &self.context.voter
                && let found = voter.read_local_state(|r| r.attr_and_is_incomplete(*inode))
                && !matches!(found, Ok(Ok((attr, _))) if attr.nlink > 0)
            {
                known.entry(*inode).or_insert((path.clone(), *kind == FileKind::Directory));
            }
            lines.push(AuditedChange { dir: *dir, action, path, new_path });
        }
        lines
    }

    /// Writes an event and the request's result to the audit trail. Skips errors after which the
    /// client retries. An event with `is_logged_only_if_refused` is written only if `error` is a
    /// refusal.
    pub(super) fn write_audit_event(&self, mut event: AuditEvent, error: Option<&FsError>) {
        let will_be_retried = matches!(
            error,
            Some(FsError::Again { .. } | FsError::NotLeader(_) | FsError::Elsewhere { .. })
        );
        if will_be_retried
            || event.is_logged_only_if_refused && !error.is_some_and(is_access_or_quota_refusal)
        {
            return;
        }
        event.path = event.path.or_else(|| event.inode.map(|inode| self.context.path_text(inode)));
        let done = if event.is_retried_request { "repeated" } else { "ok" };
        let result = error.map_or(done.to_owned(), FsError::to_string);
        write_audit_line(self.peer, &event, &result);
    }
}

/// Writes an audit line for a request whose token was revoked or has expired.
pub(super) fn report_invalid_token(peer: &Peer, why: &str) {
    write_audit_line(peer, &AuditEvent { action: "call", ..AuditEvent::default() }, why);
}

fn write_audit_line(peer: &Peer, event: &AuditEvent, result: &str) {
    let user = peer.token_claims_and_hash.as_ref().map_or("(key)", |token| token.0.user.as_str());
    let (action, path, detail) = (event.action, event.path.as_deref(), event.detail.as_deref());
    let from = &peer.address;
    if event.is_admin {
        tracing::info!(target: ADMIN_AUDIT_LOG_TARGET, user, action, path, detail, result, %from);
    } else {
        tracing::info!(target: AUDIT_LOG_TARGET, user, action, path, detail, result, %from);
    }
}
