//! The volume whose quota and use statfs(2) shows.

use super::team::Team;
use ebb_client::{FileOwner, FileSystem, InodeId, JobHints};
use ebb_dataplane_protocol::token::Caveat;
use ebb_metaplane_protocol::user_table::UserTableChange;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// A little longer than a client caches its volume.
const CACHE_TIME: Duration = Duration::from_millis(10_100);

async fn set_quota(team: &Team, path: &str, bytes: u64) {
    let (path, bytes) = (path.into(), Some(bytes));
    team.change(UserTableChange::Limit { path, bytes, names: None }).await;
}

/// The quota and the use, in bytes.
async fn shown(fs: &FileSystem, inode: InodeId) -> Option<(u64, u64)> {
    let volume = fs.cluster().volume_for_statfs(inode).await?;
    Some((volume.limits.bytes, volume.bytes))
}

#[test]
fn statfs_follows_the_quota_of_a_tokens_only_volume_and_outlasts_a_silent_leader() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        let only_hers = Caveat::Volumes(vec!["users/ada".into()]);
        let token = team.token("ada").await.with_caveat(only_hers).expect("narrowed");
        let pod = team.connect(token).await.expect("a session");
        let dir = team.inode("users/ada").await;
        assert_eq!(shown(&pod, dir).await, None, "the volume has no quota");

        set_quota(&team, "users/ada", 1 << 30).await;
        assert_eq!(shown(&pod, dir).await, None, "the reply is cached");
        sleep(CACHE_TIME).await;
        assert_eq!(shown(&pod, dir).await, Some((1 << 30, 3)));

        pod.write_file(b"users/ada/g", b"new", 0o600, FileOwner::default()).await.expect("made");
        set_quota(&team, "users/ada", 1).await;
        sleep(CACHE_TIME).await;
        assert_eq!(shown(&pod, dir).await, Some((1, 6)));

        sleep(CACHE_TIME).await;
        team.cluster.server().pause();
        let began = Instant::now();
        let all = futures::future::join_all((0..8).map(|_| shown(&pod, dir))).await;
        assert_eq!(all, [Some((1, 6)); 8]);
        assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
        team.cluster.server().resume();
    });
}

#[test]
fn statfs_shows_no_volumes_quota_in_a_job_or_to_a_token_that_reaches_more() {
    ebb_sim::test(|| async {
        let team = Team::start(1).await;
        for path in ["users/ada", "users/bob"] {
            set_quota(&team, path, 1 << 30).await;
        }
        assert_eq!(shown(&team.fs("ada").await, InodeId::ROOT).await, None, "two volumes");

        team.share(None).await;
        let bob = team.fs("bob").await;
        let cluster = bob.cluster();
        let job = cluster.begin_job("sort", JobHints::default(), Duration::ZERO).await;
        assert_eq!(shown(&bob, job.expect("begun").dir).await, None);
        for inode in [InodeId::ROOT, team.inode("users/bob").await] {
            assert!(shown(&bob, inode).await.is_some(), "{inode:?} is in no job");
        }

        for path in ["users/ada", "shared"] {
            team.change(UserTableChange::RemoveVolume(path.into())).await;
        }
        let (name, is_admin, logins) = ("eve".into(), Some(true), Vec::new());
        team.change(UserTableChange::AddUser { name, is_admin, logins, job_limits: None }).await;
        assert_eq!(shown(&team.fs("eve").await, InodeId::ROOT).await, None, "an admin");
        assert_eq!(shown(&team.operator, InodeId::ROOT).await, None, "the key");
    });
}
