//! Decoders of the metadata plane for tests with damaged input (`ebb_dataplane_protocol::hostile`):
//! requests, replies, and the Raft log. No server uses this module.

use crate::check::Repair;
use crate::dump::{DumpLoadStep, DumpRecord, DumpedS3Object};
use crate::lease::{CacheLease, CacheUpdate, RecallWatchReply, RecallWatchRequest};
use crate::lock::{LockMode, RangeLockRequest};
use crate::*;
use ebb_dataplane_protocol::hostile::{Decoder, archive};
use ebb_dataplane_protocol::{CoreId, CoreRef, NodeId, PgId};
use ebb_dataplane_protocol::{Generation, HandleId, InodeId, ProtocolVersion, codec};

/// Requests on a metadata port.
pub fn request(bytes: &[u8]) {
    archive::<Request>(bytes);
}
/// Replies, which clients and nodes decode.
pub fn response(bytes: &[u8]) {
    archive::<Response>(bytes);
}
/// Entries of the Raft log, and the replies of the state machine.
pub fn log_entry(bytes: &[u8]) {
    archive::<LogEntry>(bytes);
    archive::<CommandReply>(bytes);
}

fn create() -> Op {
    Op::Create {
        parent: InodeId(1),
        name: b"name".to_vec(),
        mode: 0o644,
        uid: 1,
        gid: 2,
        exclusive: true,
        open: op::OpenMode { write: true, ..Default::default() },
    }
}

fn publish(replace_condition: op::FileReplaceCondition) -> Op {
    Op::Publish(op::AtomicFilePublishRequest {
        replace_condition,
        parent_dir: InodeId(1),
        name: b"name".to_vec(),
        mode: 0o644,
        uid: 1,
        gid: 2,
        content_source: op::NewFileContentSource::Reserved {
            handle: HandleId(3),
            object: None,
            commit: op::WriteCommitRequest {
                inode: InodeId(2),
                end_offsets_by_generation: vec![(Generation(1), 4096)],
                mtime: Some(UnixNanos(5)),
                attr_changes: attr::SetAttr::default(),
            },
        },
    })
}

fn batch() -> batch::ChangeBatch {
    let (name, inline_data) =
        (b"name".to_vec(), ebb_dataplane_protocol::InlineData(b"bytes".to_vec()));
    let (kind, stat) = (attr::FileKind::File, batch::DelegatedInodeAttrs::default());
    let act = batch::DelegatedChangeKind::Make {
        name,
        at: UnixNanos(5),
        kind,
        stat,
        inline_data: Some(inline_data),
    };
    let made = batch::DelegatedChange { dir: InodeId(2), inode: InodeId(7), kind: act };
    let commit = batch::DelegatedChangeKind::Commit { lineage: Default::default(), stat, size: 9 };
    let rename = batch::DelegatedChangeKind::Rename(batch::DelegatedRename {
        name: b"name".to_vec(),
        new_dir: InodeId(3),
        new_name: b"other".to_vec(),
        at: UnixNanos(6),
        replaced: Some((InodeId(8), Default::default())),
    });
    let changes = vec![
        made.clone(),
        batch::DelegatedChange { kind: commit, ..made },
        batch::DelegatedChange { kind: rename, ..made },
        batch::DelegatedChange {
            kind: batch::DelegatedChangeKind::Return { kernel_cached_inodes: vec![InodeId(3)] },
            ..batch::DelegatedChange::new_delegation_return(InodeId(2))
        },
    ];
    let delegation_request = batch::DelegationRequest {
        dirs: vec![InodeId(3)],
        includes_subdirs: true,
        total_dir_entries_max: 9,
    };
    batch::ChangeBatch { batch_number: 8, changes, delegation_request, ..Default::default() }
}

fn commit() -> Op {
    Op::Commit(op::WriteCommitRequest {
        inode: InodeId(2),
        end_offsets_by_generation: vec![(Generation(1), 4096), (Generation(2), 9)],
        mtime: Some(UnixNanos(5)),
        attr_changes: attr::SetAttr::default(),
    })
}

fn set_xattr() -> Op {
    let (name, value) = (b"user.a".to_vec(), Some(b"value".to_vec()));
    Op::SetXattr { inode: InodeId(2), name, value, how: xattr::SetXattrCondition::Create }
}

fn record() -> DumpRecord {
    let object = DumpedS3Object { key: "a/b".into(), etag: "e".into(), length: 5, valid: 4 };
    DumpRecord {
        path: "a/b".into(),
        kind: FileKind::File,
        mode: 0o644,
        uid: 1,
        gid: 2,
        size: 4,
        atime: UnixNanos(1),
        mtime: UnixNanos(2),
        ctime: UnixNanos(3),
        target: Vec::new(),
        object: Some(object),
        unseen: false,
        dirty: true,
        unstored: false,
        lost: false,
        foreign: false,
        listed: false,
        xattrs: "user.a=b".into(),
    }
}

fn requests() -> Vec<Vec<u8>> {
    let mutate = |op| Request::Mutate {
        session: SessionId(1),
        sequence: Sequence(2),
        lowest_unanswered_sequence: Sequence(2),
        op,
        dropped_from_cache: vec![(InodeId(3), 9)],
        recall_exempt: vec![(InodeId(4), 8)],
    };
    let open = SessionCall::Open { client: 7, label: "host".into() };
    let query = Request::Query { session: SessionId(1), query: Query::GetAttr(InodeId(2)) };
    [
        mutate(create()),
        mutate(commit()),
        mutate(publish(op::FileReplaceCondition::Version(InodeId(4), UnixNanos(5)))),
        mutate(Op::Batch(batch())),
        mutate(Op::Stage(batch().stage_request())),
        mutate(Op::CreateTmpfile {
            purpose: crate::job::TmpfileTargetDirKind::Job,
            shard: 1,
            dir: InodeId(2),
        }),
        mutate(Op::Lock {
            inode: InodeId(2),
            file: 7,
            lock: RangeLockRequest {
                owner: 3,
                first_byte: 4,
                last_byte: 5,
                mode: LockMode::Exclusive,
                pid: 6,
            },
            wait: true,
        }),
        mutate(Op::ReleaseLocks { inode: InodeId(2), file: 7 }),
        mutate(set_xattr()),
        mutate(Op::BeginJob { label: "sort".into(), hints: JobHints::default(), hold_ms: 1 }),
        query,
        Request::Query { session: SessionId(1), query: Query::IsOpenForWriting(InodeId(2)) },
        Request::Query { session: SessionId(1), query: Query::HiddenKeys(InodeId(2)) },
        Request::Query { session: SessionId(1), query: Query::BucketUrl(()) },
        mutate(publish(op::FileReplaceCondition::WithoutWriter(InodeId(4), Some(UnixNanos(5))))),
        Request::Session(open),
        Request::Session(SessionCall::Watch(
            SessionId(1),
            RecallWatchRequest {
                cache_epoch: 1,
                watch_call_number: 2,
                completed_recall_number: 3,
                kernel_cache_grace_ms: 7,
                returned_open_leases: vec![(InodeId(4), 5)],
                open_leases_granted_in_epoch: 6,
                is_idle: true,
                local_cache_hits: 8,
                load: Default::default(),
            },
        )),
        Request::Admin(AdminCall::Repair(vec![
            Repair::Name(InodeId(2), b"n".to_vec()),
            Repair::Key("a/b".into()),
            Repair::Record(b"Habc".to_vec()),
        ])),
        Request::Admin(AdminCall::Load(DumpLoadStep::Records, vec![record()])),
        Request::Admin(AdminCall::Dump(Some((1, vec![7; 9])))),
        Request::Admin(AdminCall::AssignZone(crate::zones::ZoneAssignment {
            server: crate::upgrade::ServerId::Meta(2),
            zone: "eu-central-1a".into(),
        })),
        Request::Admin(AdminCall::DropStuckData { inode: InodeId(2), yes: true }),
        Request::Admin(AdminCall::Change(user_table::UserTableChange::Keep("a/b".into()))),
        Request::Admin(AdminCall::Change(user_table::UserTableChange::StopKeeping("a".into()))),
        Request::Session(SessionCall::ReportUnreachable("host:1".into())),
        Request::Shard(crate::shards::ShardCall::OfferLeadership(3)),
        Request::Shard(crate::shards::ShardCall::AnnounceHandover(3)),
        Request::Shard(crate::shards::ShardCall::ReportNetworkFaults(
            crate::shards::NetworkFaultReport {
                server_id: 2,
                is_cut_off_from_bucket: true,
                failed_connects: vec![("10.0.0.1".into(), "host:1".into())],
            },
        )),
        Request::Shard(crate::shards::ShardCall::OldKeys("a/b".into())),
        mutate(Op::Stage(crate::staging::StageRequest {
            silent_nodes: vec![NodeId(3)],
            ..batch().stage_request()
        })),
        Request::Node(NodeCall::Heartbeat {
            node: NodeId(3),
            boot: 4,
            map_version: Default::default(),
            stats: Vec::new(),
            dirty_groups: Vec::new(),
            membership_requests: Default::default(),
            s3_error: None,
            s3_requests: Default::default(),
            failing_buckets: Vec::new(),
            upload_progress_count: 0,
            wall_clock: attr::UnixNanos(5),
            sessions: None,
            bucket_reach: Default::default(),
            cached_pgs: vec![node::CachedPg { core: CoreId(1), pg: PgId(7), kib: 4096 }],
        }),
        mutate(Op::Open {
            inode: InodeId(2),
            open: op::OpenMode { write: true, defers_write_grant: true, ..Default::default() },
        }),
        mutate(Op::Open {
            inode: InodeId(2),
            open: op::OpenMode { write: true, is_reclaim: true, ..Default::default() },
        }),
        Request::Admin(AdminCall::Tokens(())),
        Request::Session(SessionCall::Watch(
            SessionId(1),
            RecallWatchRequest {
                load: crate::history::ClientLoad { read_bytes_per_s: 9, ..Default::default() },
                ..Default::default()
            },
        )),
        Request::Admin(AdminCall::SuspendFlushDelay(())),
        Request::Admin(AdminCall::SendDeletes(InodeId(2))),
        Request::Admin(AdminCall::Totals(Default::default())),
        Request::Admin(AdminCall::WarmAs { inode: InodeId(2), user: Default::default() }),
        Request::Admin(AdminCall::WarmProgressAs { inode: InodeId(2), user: Default::default() }),
        Request::Shard(crate::shards::ShardCall::SuspendFlushDelay(())),
        Request::Admin(AdminCall::Change(user_table::UserTableChange::RevokeToken("a".into()))),
        Request::Admin(AdminCall::Change(user_table::UserTableChange::RestoreToken("a".into()))),
        Request::Node(NodeCall::FirstReads {
            node: NodeId(1),
            room_bytes_per_core: 1 << 30,
            reads: vec![node::FirstRead {
                inode: InodeId(2),
                bytes: 9,
                is_start: true,
                was_prefetched: true,
            }],
        }),
    ]
    .iter()
    .map(|value| codec::encode(value, ProtocolVersion::NEWEST))
    .collect()
}

fn responses() -> Vec<Vec<u8>> {
    let opened = SessionReply::Opened {
        session: SessionId(1),
        ttl_ms: 9,
        shards: 2,
        data_node_credential: (Default::default(), [1; 32]),
    };
    let recalled_inodes = vec![InodeId(4), InodeId(5)];
    let recalled_open_leases = vec![(InodeId(8), 9)];
    let recalled_delegations = vec![InodeId(6)];
    let watch_reply = RecallWatchReply {
        cache_epoch: 1,
        cache_lease_ms: 1_000,
        recalled_inodes,
        last_recall_number: 7,
        recalled_open_leases,
        recalled_delegations,
    };
    let link = QueryReply::Link(b"target".to_vec());
    let xattrs = QueryReply::Xattrs(vec![(b"user.a".to_vec(), b"value".to_vec())]);
    [
        Response::Session(Ok(opened)),
        Response::Session(Ok(SessionReply::Watch(watch_reply))),
        Response::Query(Ok(link)),
        Response::Query(Ok(xattrs)),
        Response::Query(Ok(QueryReply::IsOpenForWriting(true))),
        Response::Query(Ok(QueryReply::BucketUrl("s3://data/team".into()))),
        Response::Query(Ok(QueryReply::HiddenKeys(admin::HiddenKeys {
            count: 1,
            example: Some("a//".into()),
        }))),
        Response::Admin(Ok(AdminReply::Flushed(admin::FlushReport {
            dirs_with_suspended_versioning: vec!["data".into()],
            ..Default::default()
        }))),
        Response::Op(Err(FsError::NotFound)),
        Response::Leased(
            OpReply::Done,
            Box::new(CacheUpdate {
                lease: CacheLease { cache_epoch: 1, lease_number: 2 },
                attrs: Vec::new(),
                new_entry_attr: None,
            }),
        ),
        Response::Shard(Ok(crate::shards::ShardReply::OldKeys(vec![("a/c".into(), InodeId(2))]))),
        Response::Node(Ok(NodeReply::Lease {
            lease_ms: 3_000,
            map: None,
            must_stop: false,
            sessions: None,
            must_ping_bucket: false,
            peer_read_sources: vec![(PgId(7), vec![CoreRef { node: NodeId(3), core: CoreId(1) }])],
        })),
    ]
    .iter()
    .map(|value| codec::encode(value, ProtocolVersion::NEWEST))
    .collect()
}

fn log_entries() -> Vec<Vec<u8>> {
    let client = |op| Command::Client {
        session: SessionId(1),
        sequence: Sequence(2),
        lowest_unanswered_sequence: Sequence(2),
        op,
        absent_names: Default::default(),
    };
    let commands = vec![
        client(create()),
        client(commit()),
        client(set_xattr()),
        Command::KeyBegin(vec![("a/b".into(), 9), ("c".into(), 8)]),
        Command::EndSessions(vec![SessionId(4)]),
    ];
    let reply = CommandReply::Keys(vec!["a".into()]);
    let lost = LogEntry { leader_time: UnixNanos(1), commands: vec![Command::SetBucketLost(true)] };
    let seal = crate::flush::WriteGenerationSealResult {
        inode: InodeId(2),
        sealed_generation: Generation(3),
        has_dirty_data: true,
        written_end_offset: 4,
        request_nonce: 5,
        put_signature_expires_at_unix_s: None,
        order_checked_at: Some(6),
    };
    let sealed =
        LogEntry { leader_time: UnixNanos(1), commands: vec![Command::FlushSealed(vec![seal])] };
    let kept_paths = vec![keep::KeptPath { path: "a".into(), requested_at: 3 }];
    let user_table = Box::new(user_table::UserTable { kept_paths, ..Default::default() });
    let (owner, user, used) = Default::default();
    let line = bill::BillLine { owner, user, path: "/a".into(), used, kept: 9 };
    let keep =
        vec![Command::SetUserTable { user_table, after: None }, Command::BillKeptData(vec![line])];
    let keep = LogEntry { leader_time: UnixNanos(1), commands: keep };
    let removals = vec![Command::EndRemovals(vec![InodeId(2)])];
    let removals = LogEntry { leader_time: UnixNanos(1), commands: removals };
    vec![
        codec::encode(&LogEntry { leader_time: UnixNanos(1), commands }, ProtocolVersion::NEWEST),
        codec::encode(&keep, ProtocolVersion::NEWEST),
        codec::encode(&removals, ProtocolVersion::NEWEST),
        codec::encode(&reply, ProtocolVersion::NEWEST),
        codec::encode(&lost, ProtocolVersion::NEWEST),
        codec::encode(&sealed, ProtocolVersion::NEWEST),
    ]
}

/// This crate's decoders.
pub const DECODERS: [Decoder; 3] = [
    Decoder { name: "request", seeds: requests, run: request },
    Decoder { name: "response", seeds: responses, run: response },
    Decoder { name: "log_entry", seeds: log_entries, run: log_entry },
];
