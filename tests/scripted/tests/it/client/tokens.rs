//! Tokens: an honest client, and one that lies (R115 to R120).

use super::cluster::until;
use super::team::{TIMEOUT, Team, WRITE};
use bytes::Bytes;
use ebb_client::{ClientError, FileOwner, FileSystem, JobHints, OpenFlags};
use ebb_dataplane_protocol::auth::{CallerRole, ClusterKey};
use ebb_dataplane_protocol::token::{Caveat, Token};
use ebb_dataplane_protocol::{
    HandleId, Header, InodeId, Opcode, ProtocolVersion, ReplyStatus, codec,
};
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::lock::{self, LockMode};
use ebb_metaplane_protocol::object::DeleteTarget;
use ebb_metaplane_protocol::op::{
    AtomicFilePublishRequest, FileReplaceCondition, NewFileContentSource, OpenMode,
    WriteCommitRequest,
};
use ebb_metaplane_protocol::user_table::{AccessRight, UserTableChange};
use ebb_metaplane_protocol::xattr::SetXattrCondition;
use ebb_metaplane_protocol::*;
use ebb_rpc::{CallerIdentity, Connection};
use std::time::{Duration, Instant, SystemTime};

const ROOT: InodeId = InodeId::ROOT;

/// Each operation that changes the directory `dir` or its file `f`. `own` is the liar's directory.
fn changes(dir: InodeId, inode: InodeId, own: InodeId, handle: HandleId) -> Vec<Op> {
    let (f, g) = (|| b"f".to_vec(), || b"g".to_vec());
    let (parent, mode, uid, gid) = (dir, 0o777, 0, 0);
    let commit = WriteCommitRequest {
        inode,
        end_offsets_by_generation: Vec::new(),
        mtime: Some(UnixNanos(1)),
        attr_changes: SetAttr::default(),
    };
    let truncate = OpenMode { truncate: true, ..OpenMode::default() };
    vec![
        Op::Create { parent, name: f(), mode, uid, gid, exclusive: false, open: WRITE },
        Op::Mkdir { parent, name: g(), mode, uid, gid },
        Op::Mknod { parent, name: g(), kind: FileKind::Fifo, content: vec![], mode, uid, gid },
        Op::Unlink { parent, name: f(), caller_uid: None },
        Op::Rmdir { parent, name: f(), caller_uid: None },
        Op::MkdirWithoutMarker { parent, name: g(), mode, uid, gid },
        Op::Delete { parent, name: f(), what: DeleteTarget::File(None) },
        Op::Rename {
            parent,
            name: f(),
            new_parent: own,
            new_name: g(),
            flags: 0,
            caller_uid: None,
        },
        Op::Rename {
            parent: own,
            name: f(),
            new_parent: dir,
            new_name: f(),
            flags: 0,
            caller_uid: None,
        },
        Op::Link { inode, parent: own, name: g() },
        Op::CreateTmpfile { purpose: TmpfileTargetDirKind::Bucket, shard: 0, dir },
        publish(
            parent,
            NewFileContentSource::Reserved { handle, commit: commit.clone(), object: None },
        ),
        Op::Open { inode, open: WRITE },
        Op::Open { inode, open: truncate },
        Op::Regrant { handle, write: true, write_end: 0 },
        Op::Append { inode, handle: None },
        Op::Append { inode, handle: Some(handle) },
        Op::Commit(commit.clone()),
        Op::SetAttr { inode, set: SetAttr { size: Some(0), ..SetAttr::default() } },
        Op::SetXattr {
            inode,
            name: b"user.a".into(),
            value: Some(g()),
            how: SetXattrCondition::Any,
        },
        Op::Extend { inode, size: 9 },
        publish(parent, NewFileContentSource::InlineData(ebb_client::InlineData(b"new".to_vec()))),
    ]
}

fn publish(parent_dir: InodeId, content_source: NewFileContentSource) -> Op {
    let (replace_condition, name) = (FileReplaceCondition::Any, b"f".into());
    Op::Publish(AtomicFilePublishRequest {
        replace_condition,
        parent_dir,
        name,
        mode: 0o644,
        uid: 0,
        gid: 0,
        content_source,
    })
}

/// Makes the file `g`.
fn queued_file(dir: InodeId, inode: InodeId) -> batch::DelegatedChange {
    let (stat, inline_data) =
        (batch::DelegatedInodeAttrs::default(), Some(ebb_client::InlineData(vec![1])));
    let act = batch::DelegatedChangeKind::Make {
        name: b"g".into(),
        at: UnixNanos(1),
        kind: FileKind::File,
        stat,
        inline_data,
    };
    batch::DelegatedChange { dir, inode, kind: act }
}

fn reads(dir: InodeId, inode: InodeId) -> Vec<Query> {
    let by_inode = [Query::GetAttr, Query::ReadLink, Query::Parent, Query::CompareWithS3];
    let more = [
        Query::AnnounceClose,
        Query::Xattrs,
        Query::IsWriteThrough,
        Query::HiddenKeys,
        Query::IsOpenForWriting,
        Query::BytesOnNodes,
        Query::Version,
    ];
    let mut all: Vec<Query> = by_inode.iter().chain(&more).map(|query| query(inode)).collect();
    all.extend([
        Query::Fetch(inode, Default::default()),
        Query::Lookup { parent: dir, name: b"f".into(), prefetch: 0 },
        Query::FetchName { parent: dir, name: b"f".into() },
        Query::FetchPaths { dir, paths: vec![vec![b"f".into()]] },
        Query::ReadDir { inode: dir, after: Vec::new(), limit: 9 },
        Query::ReadNames { inode: dir, after: Vec::new(), limit: 9 },
        Query::Locked(
            inode,
            lock::RangeLockRequest {
                owner: 1,
                ..lock::new_append_lock_request(LockMode::Exclusive)
            },
        ),
    ]);
    all
}

async fn names(fs: &FileSystem, path: &str) -> Vec<String> {
    let dir = fs.resolve(path.as_bytes()).await.expect("there").inode;
    let all = fs.list(dir).await.expect("listed");
    all.into_iter().map(|entry| String::from_utf8(entry.name).expect("text")).collect()
}

fn errno<T>(result: Result<T, ClientError>) -> Option<i32> {
    result.err().map(|e| e.errno())
}

#[test]
fn a_user_sees_the_way_to_their_volumes_and_nothing_else() {
    for shards in [1, 3] {
        ebb_sim::test(move || async move {
            let team = Team::start(shards).await;
            let (bob, owner) = (team.fs("bob").await, FileOwner::default());
            assert_eq!(names(&bob, "/").await, ["shared", "users"]);
            assert_eq!(names(&bob, "/users").await, ["bob"]);
            let own = bob.resolve(b"/users/bob").await.expect("there").inode;
            let users = bob.parent(own).await.expect("synthetic").inode;
            assert_eq!(bob.parent(users).await.expect("synthetic").inode, ROOT);
            assert_eq!(bob.read_file(b"/shared/f").await.expect("shared"), &b"old"[..]);
            for i in 0..200 {
                let path = format!("/users/bob/{i}");
                bob.write_file(path.as_bytes(), b"new", 0o600, owner).await.expect("his own");
            }
            assert_eq!(
                team.operator.read_file(b"/users/bob/199").await.expect("there"),
                &b"new"[..]
            );
            assert_eq!(errno(bob.read_file(b"/users/ada/f").await), Some(libc::ENOENT));
            for path in ["/shared/f", "/users/new", "/new"] {
                let written = bob.write_file(path.as_bytes(), b"", 0o600, owner).await;
                assert_eq!(errno(written), Some(libc::EACCES), "{path}");
            }
            assert_eq!(errno(bob.mkdir(users, b"bob", 0o777, owner).await), Some(libc::EEXIST));
            // Jobs are volumes, too.
            let ada = team.fs("ada").await;
            let job =
                bob.cluster().begin_job("j", JobHints::default(), TIMEOUT).await.expect("begun");
            let file = format!("{}/f", job.dir_path());
            bob.write_file(file.as_bytes(), b"job", 0o666, owner).await.expect("his own");
            assert_eq!(names(&bob, "/.ebb/jobs").await, [job.dir_name()]);
            assert_eq!(names(&ada, "/.ebb/jobs").await, [""; 0]);
            assert_eq!(errno(ada.read_file(file.as_bytes()).await), Some(libc::ENOENT));
            assert_eq!(errno(ada.cluster().end_job(job.id).await), Some(libc::ENOENT));
            assert_eq!(
                errno(ada.cluster().take_over_job_hold(job.id, TIMEOUT).await),
                Some(libc::ENOENT)
            );
            bob.cluster().end_job(job.id).await.expect("his own");
        });
    }
}

#[test]
fn guessed_inodes_and_handles_reach_nothing_and_a_reader_changes_nothing() {
    for shards in [1, 3] {
        ebb_sim::test(move || async move {
            let team = Team::start(shards).await;
            let bob = team.liar(team.token("bob").await).await;
            let ada = team.liar(team.token("ada").await).await;
            let own = team.inode("users/bob").await;
            let (dir, file) = (team.inode("users/ada").await, team.inode("users/ada/f").await);
            let handle = ada.open(file, WRITE).await.handle;
            let future = InodeId(file.0 + 1_000);
            let users = team.inode("users").await;
            for (dir, file) in [(dir, file), (future, future), (ROOT, ROOT), (users, users)] {
                for op in changes(dir, file, own, handle) {
                    let reply = bob.op(op.clone()).await;
                    assert!(
                        matches!(reply, Err(FsError::Stale | FsError::CrossDevice)),
                        "{op:?}: {reply:?}"
                    );
                }
                let lock = Op::Lock {
                    inode: file,
                    file: 1,
                    lock: lock::RangeLockRequest {
                        owner: 1,
                        ..lock::new_append_lock_request(LockMode::Exclusive)
                    },
                    wait: false,
                };
                for op in [Op::Open { inode: file, open: OpenMode::default() }, lock] {
                    assert_eq!(bob.op(op).await, Err(FsError::Stale));
                }
                for query in reads(dir, file) {
                    assert_eq!(bob.query(query.clone()).await, Err(FsError::Stale), "{query:?}");
                }
                for call in [
                    AdminCall::Flush { inode: dir, wait: true },
                    AdminCall::Store { inode: file },
                    AdminCall::Evict { inode: dir },
                    AdminCall::Warm { inode: dir },
                ] {
                    assert_eq!(bob.admin(call).await, Err(FsError::Stale));
                }
            }
            assert_eq!(bob.query(Query::Parent(own)).await, Err(FsError::Stale));
            for path in ["users", "users/ada/f", "users/bob/../ada/f", ".ebb", "users/bob/f/x"] {
                let whole = vec![path.as_bytes().to_vec()];
                for path in [path.split('/').map(|name| name.as_bytes().to_vec()).collect(), whole]
                {
                    let reply = bob.query(Query::Resolve { path }).await;
                    assert!(
                        matches!(reply, Err(FsError::NotFound | FsError::NotDirectory)),
                        "{reply:?}"
                    );
                }
            }
            let (dir, file) = (team.inode("shared").await, team.inode("shared/f").await);
            let handle = bob.open(file, OpenMode::default()).await.handle;
            for op in changes(dir, file, own, handle) {
                let reply = bob.op(op.clone()).await;
                assert!(
                    matches!(reply, Err(FsError::Denied(_) | FsError::CrossDevice)),
                    "{op:?}: {reply:?}"
                );
            }
            for (dir, path) in [("users/ada", "users/ada/f"), ("shared", "shared/f")] {
                assert_eq!(names(&team.operator, dir).await, ["f"]);
                assert_eq!(
                    team.operator.read_file(path.as_bytes()).await.expect("there"),
                    &b"old"[..]
                );
            }
        });
    }
}

#[test]
fn a_batch_gets_and_changes_only_its_tokens_directories() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let (token, own) = (team.token("bob").await, team.inode("users/bob").await);
        let above = team.inode("users").await;
        for path in ["users/ada", "shared"] {
            let (bob, dir) = (team.liar(token.clone()).await, team.inode(path).await);
            let file = team.operator.lookup(dir, b"f").await.expect("there");
            let got = bob.delegated(&[dir, above, ROOT, own]).await;
            assert_eq!((&got.outcome.delegated_dirs[..], got.listings.len()), (&[own][..], 1));
            let new = InodeId(got.outcome.reserved_inodes.first().expect("a number"))
                .with_pg_pool_and_shard_bits(dir.pg_pool_and_shard_bits());
            let (inode, lineage) = (file.inode, file.object_lineage);
            let set = batch::DelegatedChangeKind::Set {
                lineage,
                stat: batch::DelegatedInodeAttrs::default(),
                inline_data: None,
            };
            let remove =
                batch::DelegatedChangeKind::Remove { name: b"f".into(), at: UnixNanos(1), lineage };
            // He names her directory, or her file as one in his directory.
            for (dir, made) in [(dir, new), (own, inode)] {
                let changes = [&set, &remove].map(|act| batch::DelegatedChange {
                    dir,
                    inode,
                    kind: act.clone(),
                });
                let changes = [&changes[..], &[queued_file(dir, made)]].concat();
                assert_eq!(
                    bob.batch(changes, Vec::new()).await.outcome.dirs_with_dropped_changes,
                    [dir]
                );
            }
            bob.batch(
                vec![batch::DelegatedChange::new_delegation_return(
                    batch::ALL_DELEGATED_DIRS_WILDCARD,
                )],
                Vec::new(),
            )
            .await;
            assert_eq!(names(&team.operator, path).await, ["f"]);
            assert_eq!(names(&team.operator, "users/bob").await, ["f"]);
            let now = team.operator.getattr(inode).await.expect("there");
            assert_eq!((now.mode, now.ctime, now.size), (file.mode, file.ctime, 3));
        }
    });
}

#[test]
fn a_late_batch_needs_the_token_of_its_session_and_its_present_rights() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let share =
            |right| UserTableChange::Share { path: "users/ada".into(), user: "bob".into(), right };
        team.change(share(Some(AccessRight::Write))).await;
        let (token, ada) = (team.token("bob").await, team.liar(team.token("ada").await).await);
        let old = team.liar(token.clone()).await;
        let (his, hers) = (team.inode("users/bob").await, team.inode("users/ada").await);
        let new =
            InodeId(old.delegated(&[his]).await.outcome.reserved_inodes.first().expect("a number"));
        old.delegated(&[hers]).await;
        team.change(share(None)).await;
        team.cluster.end_session(old.session).await;
        let bob = team.liar(token).await;
        let tries = [(&ada, his, u64::MAX), (&ada, hers, u64::MAX), (&bob, his, 1 << 40)];
        for (n, (liar, dir, batch_number)) in
            tries.into_iter().chain([(&bob, hers, 1 << 41)]).enumerate()
        {
            let changes = vec![queued_file(
                dir,
                InodeId(new.0 + n as u64).with_pg_pool_and_shard_bits(dir.pg_pool_and_shard_bits()),
            )];
            let late = batch::ChangeBatch {
                session: old.session,
                batch_number,
                changes,
                ..Default::default()
            };
            let Ok(OpReply::Batched(done)) = liar.op(Op::Batch(late)).await else {
                panic!("try {n}")
            };
            assert_eq!(done.outcome.dirs_with_dropped_changes.is_empty(), n == 2, "try {n}");
        }
        assert_eq!(names(&team.operator, "users/ada").await, ["f"]);
        assert_eq!(names(&team.operator, "users/bob").await, ["f", "g"]);
    });
}

#[test]
fn a_sequence_that_is_used_again_tells_nothing_of_another_directory() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let bob = team.liar(team.token("bob").await).await;
        let create = |parent| {
            let (name, mode, uid, gid) = (b"new".into(), 0o600, 0, 0);
            Op::Create { parent, name, mode, uid, gid, exclusive: true, open: WRITE }
        };
        let first = bob.op_as(bob.session, 7, create(team.inode("users/bob").await)).await;
        let Ok(OpReply::Opened(first)) = first else { panic!("{first:?}") };
        let again = bob.op_as(bob.session, 7, create(team.inode("users/ada").await)).await;
        assert!(matches!(&again, Ok(OpReply::Opened(o)) if o.attr == first.attr), "{again:?}");
        let job = Op::BeginJob { label: "j".into(), hints: JobHints::default(), hold_ms: 0 };
        let again = bob.op_as(bob.session, 7, job).await;
        assert!(matches!(&again, Ok(OpReply::Opened(o)) if o.attr == first.attr), "{again:?}");
    });
}

#[test]
fn only_operators_change_the_cluster_and_shared_settings() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let [ada, bob] =
            [team.liar(team.token("ada").await).await, team.liar(team.token("bob").await).await];
        let share = |path: &str, user: &str, right| {
            AdminCall::Change(UserTableChange::Share {
                path: path.into(),
                user: user.into(),
                right,
            })
        };
        let (name, is_admin) = ("bob".to_owned(), Some(true));
        let promote =
            UserTableChange::AddUser { name, is_admin, logins: Vec::new(), job_limits: None };
        for call in [
            AdminCall::Status,
            AdminCall::SetDesiredNodes { nodes: 0 },
            AdminCall::Shutdown { abandon: true },
            AdminCall::Dump(None),
            AdminCall::Users,
            AdminCall::Token("ada".into()),
            AdminCall::Change(promote.clone()),
            AdminCall::Change(UserTableChange::Limit {
                path: "users/bob".into(),
                bytes: None,
                names: None,
            }),
            share("shared", "bob", Some(AccessRight::Write)),
        ] {
            assert!(matches!(bob.admin(call.clone()).await, Err(FsError::Denied(_))), "{call:?}");
        }
        let claims = team.token("ada").await.claims().to_text();
        assert!(matches!(bob.query(Query::Rights(Some(claims))).await, Err(FsError::Denied(_))));
        let inode = team.inode("users/bob").await;
        for (name, value) in
            [("trusted.a", "1"), ("user.ebb.replicas", "5"), ("user.ebb.outside", "open")]
        {
            let set = Op::SetXattr {
                inode,
                name: name.into(),
                value: Some(value.into()),
                how: SetXattrCondition::Any,
            };
            assert!(matches!(bob.op(set).await, Err(FsError::Denied(_))), "{name}");
        }
        // An owner gives rights. Taking one would end the other's sessions.
        let narrowed = team
            .token("ada")
            .await
            .with_caveat(Caveat::Volumes(vec!["shared".into()]))
            .expect("valid");
        let shared =
            team.liar(narrowed).await.admin(share("shared", "bob", Some(AccessRight::Write))).await;
        assert!(matches!(shared, Err(FsError::Denied(_))), "the right would outlive the token");
        ada.admin(share("shared", "bob", Some(AccessRight::Write))).await.expect("her own");
        assert!(matches!(ada.admin(share("shared", "bob", None)).await, Err(FsError::Denied(_))));
        team.change(promote).await;
        bob.admin(AdminCall::Status).await.expect("an admin");
        let reader =
            team.liar(team.token("bob").await.with_caveat(Caveat::ReadOnly).expect("valid")).await;
        assert!(matches!(reader.admin(AdminCall::Status).await, Err(FsError::Denied(_))));
        reader.query(Query::GetAttr(ROOT)).await.expect("an admin reads all");
    });
}

fn in_seconds(seconds: u64) -> Caveat {
    Caveat::Until(SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs() + seconds)
}

#[test]
fn a_narrowed_token_gets_nothing_of_its_parents_session() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let token = team.token("ada").await;
        let parent = team.liar(token.clone()).await;
        let file = team.inode("shared/f").await;
        let OpenFileReply { handle, grant, .. } = parent.open(file, WRITE).await;
        for caveat in [Caveat::ReadOnly, Caveat::Volumes(vec!["shared".into()]), in_seconds(3_600)]
        {
            let child = team.liar(token.clone().with_caveat(caveat).expect("valid")).await;
            for session in [parent.session, team.operator.cluster().session_id()] {
                let released =
                    child.op_as(session, 99, Op::Release { handles: vec![handle] }).await;
                assert_eq!(released, Err(FsError::SessionExpired));
                let closed = child.call(Request::Session(SessionCall::Close(session))).await;
                assert_eq!(closed, Response::Session(Err(FsError::SessionExpired)));
                assert!(team.core(&CallerIdentity { session, ..child.identity(0) }).await.is_err());
            }
            // Not even with the parent's grant.
            let core = team.core(&child.identity(0)).await.expect("its own pass");
            let present = Header { inode: file, ..Header::request(Opcode::PresentGrant, 0) };
            let reply = core
                .call(
                    present,
                    codec::encode(&grant, ProtocolVersion::NEWEST).into(),
                    Bytes::new(),
                    TIMEOUT,
                )
                .await;
            assert_ne!(reply.expect("a reply").header.status, ReplyStatus::Ok);
        }
        parent.op(Op::Regrant { handle, write: true, write_end: 0 }).await.expect("still open");
        let inside = token.with_caveat(Caveat::Volumes(vec!["shared/f".into()])).expect("valid");
        assert_eq!(errno(team.connect(inside).await), Some(libc::EACCES));
    });
}

#[test]
fn a_machine_gets_no_session_of_another_machine() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let token = team.token("ada").await;
        let on = |id: &str| token.clone().with_caveat(Caveat::Id(id.into())).expect("valid");
        let (first, other) = (team.liar(on("machine:a")).await, team.liar(on("machine:b")).await);
        let closed = other.call(Request::Session(SessionCall::Close(first.session))).await;
        assert_eq!(closed, Response::Session(Err(FsError::SessionExpired)));

        // A late batch with a high number would make the first machine's own look like retries.
        let dir = team.inode("users/ada").await;
        let new = first.delegated(&[dir]).await.outcome.reserved_inodes.first().expect("a number");
        let new = InodeId(new).with_pg_pool_and_shard_bits(dir.pg_pool_and_shard_bits());
        team.cluster.end_session(first.session).await;
        let late = |batch_number, changes| {
            let session = first.session;
            Op::Batch(batch::ChangeBatch { session, batch_number, changes, ..Default::default() })
        };
        let _ = other.op(late(u64::MAX, Vec::new())).await;
        let again = team.liar(on("machine:a")).await;
        again.op(late(1 << 40, vec![queued_file(dir, new)])).await.expect("applied");
        assert_eq!(names(&team.operator, "users/ada").await, ["f", "g"]);
    });
}

#[test]
fn forged_tokens_and_tokens_at_the_wrong_port_are_refused() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let token = team.token("bob").await;
        let forged = Token::new(
            &ClusterKey::new([1; 32]),
            token.server_public_key(),
            "bob",
            token.claims().revocation_epoch,
        );
        let narrowed = token.clone().with_caveat(Caveat::ReadOnly).expect("valid").to_text();
        // The claims of the whole token, with the secret of the narrowed one.
        let secret = narrowed.rsplit_once('.').expect("parts").1;
        let widened = format!("{}.{secret}", token.to_text().rsplit_once('.').expect("parts").0);
        for token in [forged, Token::parse(&widened).expect("its form is right")] {
            assert_eq!(errno(team.connect(token).await), Some(libc::EACCES));
        }
        let bob = team.liar(token.clone()).await;
        let identity = CallerIdentity::new(token, CallerRole::Client);
        assert!(
            team.core(&CallerIdentity { session: bob.session, ..identity.clone() }).await.is_err()
        );
        let meta =
            async |identity| Connection::connect(&team.cluster.address, &identity, TIMEOUT).await;
        assert!(meta(bob.identity(0)).await.is_err());
        for role in [CallerRole::Meta, CallerRole::Data, CallerRole::Controller] {
            assert!(meta(CallerIdentity { role, ..identity.clone() }).await.is_err());
            assert!(team.core(&CallerIdentity { role, ..bob.identity(0) }).await.is_err());
        }
    });
}

#[test]
fn grants_end_with_a_revoke_and_with_the_loss_of_a_right() {
    ebb_sim::test(|| async {
        let team = Team::start(3).await;
        let token = team.token("bob").await;
        let ada = team.liar(team.token("ada").await).await;
        let others = team.core(&ada.identity(0)).await.expect("a connection");
        let honest = team.fs("bob").await;
        for revoke in [false, true] {
            let bob = team.liar(token.clone()).await;
            let core = team.core(&bob.identity(0)).await.expect("a connection");
            match revoke {
                true => team.change(UserTableChange::Revoke("bob".into())).await,
                false => team.share(None).await,
            }
            let began = Instant::now();
            until("the node closes the connection", || async { core.is_closed().then_some(()) })
                .await;
            assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
            assert!(team.core(&bob.identity(0)).await.is_err(), "the pass is dead, too");
            if !revoke {
                assert_eq!(honest.read_file(b"/users/bob/f").await.expect("his own"), &b"old"[..]);
                assert!(honest.read_file(b"/shared/f").await.is_err());
            }
        }
        assert!(!others.is_closed());
        assert_eq!(
            errno(honest.write_file(b"/users/bob/g", b"", 0, FileOwner::default()).await),
            Some(libc::EACCES)
        );
        let (name, logins) = ("bob".into(), Vec::new());
        team.change(UserTableChange::AddUser { name, is_admin: None, logins, job_limits: None })
            .await;
        assert_eq!(errno(team.connect(token).await), Some(libc::EACCES), "old tokens stay dead");
        team.fs("bob").await.read_file(b"/users/bob/f").await.expect("with a new token");
    });
}

#[test]
fn a_revoked_id_ends_its_tokens_and_their_grants_and_no_sibling() {
    ebb_sim::test(|| async {
        let team = Team::start(3).await;
        let root = team.token("ada").await;
        let with_id = |id: &str| root.clone().with_caveat(Caveat::Id(id.into())).expect("valid");
        let narrowed = with_id("leaked").with_caveat(Caveat::ReadOnly).expect("valid");
        let (thief, sibling) = (team.liar(with_id("leaked")).await, with_id("sibling"));
        let core = team.core(&thief.identity(0)).await.expect("a connection");
        let (fs, reader) = (team.connect(sibling).await, team.connect(narrowed.clone()).await);
        let (fs, reader) = (fs.expect("a session"), reader.expect("a session"));
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let file = fs.open(team.inode("users/ada/f").await, flags).await.expect("opened");
        let session = fs.cluster().session_id();
        let listed = async || {
            let cluster = team.operator.cluster();
            let reply = cluster.send_admin_call(AdminCall::Tokens(()), TIMEOUT).await;
            let Ok(AdminReply::Tokens(all)) = reply else { panic!("no list") };
            Vec::from_iter(all.iter().map(|t| (t.id.clone(), t.is_revoked, t.session_count)))
        };
        let row = |id: &str, is_revoked, count| (Some(id.to_owned()), is_revoked, count);
        assert_eq!(listed().await, [row("leaked", false, 2), row("sibling", false, 1)]);
        assert!(thief.admin(AdminCall::Tokens(())).await.is_err());
        let revoke_sibling = AdminCall::Change(UserTableChange::RevokeToken("sibling".into()));
        assert!(thief.admin(revoke_sibling).await.is_err());

        team.change(UserTableChange::RevokeToken("leaked".into())).await;
        let began = Instant::now();
        until("the node closes the connection", || async { core.is_closed().then_some(()) }).await;
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
        for path in ["/users/ada/f", "/shared/f"] {
            assert!(reader.read_file(path.as_bytes()).await.is_err(), "{path}");
        }
        assert_eq!(errno(team.connect(narrowed.clone()).await), Some(libc::EACCES));
        assert_eq!(listed().await, [row("leaked", true, 0), row("sibling", false, 1)]);
        fs.write(file.handle, 0, b"new").await.expect("written");
        fs.release(file.handle).await.expect("released");
        assert_eq!(fs.cluster().session_id(), session);

        team.change(UserTableChange::RestoreToken("leaked".into())).await;
        let reader = team.connect(narrowed).await.expect("a session");
        assert_eq!(reader.read_file(b"/users/ada/f").await.expect("read"), &b"new"[..]);
    });
}

#[test]
fn the_removal_of_a_tree_fails_if_the_token_loses_its_volume() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        team.share(Some(AccessRight::Write)).await;
        let (shared, owner) = (team.inode("shared").await, FileOwner::default());
        let top = team.operator.mkdir(shared, b"top", 0o777, owner).await.expect("made").inode;
        for name in (0..20).map(|n| n.to_string()) {
            team.operator.mkdir(top, name.as_bytes(), 0o777, owner).await.expect("made");
        }
        let bob = team.fs("bob").await;
        let mut removal = Box::pin(bob.remove_tree(shared, b"top"));
        while team.operator.list(top).await.expect("there").len() == 20 {
            assert!(futures::poll!(&mut removal).is_pending());
            tokio::task::yield_now().await;
        }
        team.share(None).await;
        removal.await.expect_err("the tree is still there");
    });
}
