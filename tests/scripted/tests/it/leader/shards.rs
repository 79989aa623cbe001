//! Renames between metadata shards, with a leader killed at each step: that of the target shard,
//! which coordinates, or that of the source shard.

use super::common::*;
use super::voters::configs;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::admin::VoterRole;
use ebb_metaplane_protocol::shards::shard_of_root_dir_entry;
use ebb_metaplane_protocol::*;
use std::time::{Duration, Instant};

const ROOT: InodeId = InodeId::ROOT;
const SHARDS: u8 = 2;
/// The pause before each step.
const REST: Duration = Duration::from_millis(80);
/// The step that would be next when the leader is killed.
const STEPS: [&str; 5] = ["prepare", "commit", "finish", "forget", "nothing"];

/// The index of the configuration whose voter leads a shard.
async fn leads(c: &Client, shard: u8) -> Option<usize> {
    let request = Request::Admin(AdminCall::Voters);
    let reply = c.meta.client_for_shard(shard).call(&request, TIMEOUT).await.expect("an answer");
    let Response::Admin(Ok(AdminReply::Voters(voters))) = reply else { return None };
    let leader = voters.iter().find(|v| v.role == VoterRole::Leader)?;
    Some(usize::try_from(leader.id).expect("small") - 1)
}

/// Waits until the shards have different leaders.
async fn leaders(c: &Client) -> [usize; 2] {
    let end = Instant::now() + TIMEOUT * 2;
    loop {
        if let (Some(a), Some(b)) = (leads(c, 0).await, leads(c, 1).await)
            && a != b
        {
            return [a, b];
        }
        assert!(Instant::now() < end, "one voter leads both shards");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn target(c: &Client, dir: InodeId, name: &str) -> Option<String> {
    let end = Instant::now() + TIMEOUT;
    loop {
        let lookup = async {
            let inode = c.lookup(dir, name).await?.inode;
            c.query(Query::ReadLink(inode)).await
        };
        match lookup.await {
            Ok(QueryReply::Link(target)) => return Some(String::from_utf8(target).expect("UTF-8")),
            Err(FsError::NotFound) => return None,
            // No server can tell yet.
            Err(FsError::Again { .. }) if Instant::now() < end => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            other => panic!("{name}: {other:?}"),
        }
    }
}

/// A name in the root that belongs to the shard.
fn top(shard: u8) -> &'static str {
    let mut names = ["a", "b", "c", "d", "e"].into_iter();
    names.find(|n| shard_of_root_dir_entry(n.as_bytes(), SHARDS) == shard).expect("they are spread")
}

/// PROTOCOL R65. The pause stands for records on a slow link.
#[test]
fn a_rename_whose_records_take_long_is_not_given_up() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut config = world.config(7, "meta");
        config.shards = SHARDS;
        config.timings.rename_rest_ms = 3_000;
        let meta = world.start_with(config).await;
        let c = meta.session().await;
        let a = c.mkdir(ROOT, top(0)).await.expect("made").inode;
        let b = c.mkdir(ROOT, top(1)).await.expect("made").inode;
        c.symlink(a, "f", "moved").await.expect("made");
        let (name, new_name) = (b"f".to_vec(), b"f".to_vec());
        let rename = c.request(Op::Rename {
            parent: a,
            name,
            new_parent: b,
            new_name,
            flags: 0,
            caller_uid: None,
        });
        let reply = c.meta.call(&rename, TIMEOUT).await.expect("an answer");
        assert_eq!(reply.error(), None);
        assert_eq!(target(&c, b, "f").await.as_deref(), Some("moved"));
        meta.stop().await;
    });
}

/// PROTOCOL R70 with real leaders: attempts of one rename run at the same time, while another file
/// gets the name that it leaves.
#[test]
fn a_rename_between_shards_that_is_asked_for_again_happens_once() {
    ebb_sim::test(|| async {
        let world = World::new().await;
        let mut config = world.config(7, "meta");
        config.shards = SHARDS;
        config.timings.rename_rest_ms = REST.as_millis() as u64 / 4;
        let meta = world.start_with(config).await;
        let c = meta.session().await;
        let a = c.mkdir(ROOT, top(0)).await.expect("made").inode;
        let b = c.mkdir(ROOT, top(1)).await.expect("made").inode;
        let rename = |name: &str| {
            let name = name.as_bytes().to_vec();
            let new_name = name.clone();
            c.request(Op::Rename {
                parent: a,
                name,
                new_parent: b,
                new_name,
                flags: 0,
                caller_uid: None,
            })
        };
        for round in 0..4 {
            let name = format!("f{round}");
            let request = rename(&name);
            // An attempt that finds no file is refused for good, whatever gets that name later.
            let missed = rename("later");
            let refused = c.meta.call(&missed, TIMEOUT).await.expect("an answer");
            assert_eq!(refused, Response::Op(Err(FsError::NotFound)));
            c.symlink(a, "later", "stays").await.expect("made");
            c.symlink(a, &name, "moved").await.expect("made");

            let tries = (0..6u32).map(|n| {
                let (meta, request) = (c.meta.clone(), request.clone());
                tokio::spawn(async move {
                    tokio::time::sleep(REST / 8 * n).await;
                    loop {
                        match meta.call(&request, TIMEOUT).await.expect("an answer") {
                            Response::Op(Err(FsError::Again { .. })) => {}
                            answer => return answer,
                        }
                    }
                })
            });
            let tries: Vec<_> = tries.collect();
            let end = Instant::now() + TIMEOUT;
            while let Err(e) = c.symlink(a, &name, "new").await {
                assert!(matches!(e, FsError::Exists | FsError::Again { .. }), "{e}");
                assert!(Instant::now() < end, "the name is free at some time");
            }
            for one in tries {
                assert_eq!(one.await.expect("no panic"), Response::Op(Ok(OpReply::Done)));
            }
            assert_eq!(c.meta.call(&missed, TIMEOUT).await.expect("an answer"), refused);
            assert_eq!(target(&c, a, "later").await.as_deref(), Some("stays"));
            assert_eq!(target(&c, a, &name).await.as_deref(), Some("new"), "round {round}");
            assert_eq!(target(&c, b, &name).await.as_deref(), Some("moved"), "round {round}");
            c.op(Op::Unlink { parent: a, name: b"later".to_vec(), caller_uid: None })
                .await
                .expect("removed");
        }
    });
}

mod long {
    use super::*;

    #[test]
    fn a_rename_between_shards_is_atomic_under_a_kill_at_any_step() {
        ebb_sim::test(|| async {
            let world = World::new().await;
            let mut configs = configs(&world);
            for config in &mut configs {
                config.shards = SHARDS;
                config.timings.rename_rest_ms = REST.as_millis() as u64;
            }
            let mut running = world.start_all(&configs).await;
            let c = client_of_all(&configs).await;
            let (from, to) = (top(0), top(1));
            let a = c.mkdir(ROOT, from).await.expect("made").inode;
            let b = c.mkdir(ROOT, to).await.expect("made").inode;
            for (n, step) in STEPS.into_iter().enumerate() {
                for coordinates in [true, false] {
                    let name = format!("f{n}{coordinates}");
                    c.symlink(a, &name, "moved").await.expect("made");
                    c.symlink(b, &name, "replaced").await.expect("made");
                    let [participant, coordinator] = leaders(&c).await;
                    let victim = if coordinates { coordinator } else { participant };
                    let who = if coordinates { "coordinator" } else { "participant" };

                    let other = client_of_all(&configs).await;
                    let renaming = {
                        let name = name.clone();
                        tokio::spawn(async move {
                            let (name, new_name) = (name.clone().into_bytes(), name.into_bytes());
                            let op = Op::Rename {
                                parent: a,
                                name,
                                new_parent: b,
                                new_name,
                                flags: 0,
                                caller_uid: None,
                            };
                            let request = other.request(op);
                            loop {
                                match other.meta.call(&request, TIMEOUT).await.expect("an answer") {
                                    Response::Op(Err(FsError::Again { .. })) => {
                                        tokio::time::sleep(Duration::from_millis(5)).await;
                                    }
                                    Response::Op(reply) => return reply,
                                    reply => panic!("{reply:?}"),
                                }
                            }
                        })
                    };
                    tokio::time::sleep(REST * n as u32 + REST / 2).await;
                    running[victim].kill();
                    let answer = renaming.await.expect("no panic");
                    let shown = (target(&c, a, &name).await, target(&c, b, &name).await);
                    println!("{who} killed before {step}: {answer:?}, {shown:?}");
                    assert!(answer.is_ok(), "{who} killed before {step}: {answer:?}");
                    assert_eq!(
                        shown,
                        (None, Some("moved".to_owned())),
                        "{who} killed before {step}"
                    );
                    running[victim] = world.start_with(configs[victim].clone()).await;
                }
            }
            c.settle().await;
            let keys = world.keys();
            assert!(keys.iter().all(|k| !k.starts_with(&format!("{from}/f"))), "{keys:?}");
            assert_eq!(
                keys.iter().filter(|k| k.starts_with(&format!("{to}/f"))).count(),
                STEPS.len() * 2
            );
        });
    }
}
