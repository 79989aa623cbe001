//! Every metadata shard but the first follows the first one. It gets the cluster map, the roster,
//! the bucket's ownership, the pressure on the data nodes, and the ended sessions.
//!
//! An old map does no harm: nodes refuse grants whose map is older than their group's primary
//! (PROTOCOL R26), and a leader's requests that name an older map.

use crate::base::{Stop, fs_error};
use crate::service::Service;
use ebb_dataplane_protocol::{MapVersion, SessionId};
use ebb_metaplane_protocol::command::ShardCommand;
use ebb_metaplane_protocol::roster::Roster;
use ebb_metaplane_protocol::shards::{Followed, ShardCall, ShardReply, unexpected};
use ebb_metaplane_protocol::{Command, FsError, FsResult};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The first shard replies after this time if nothing changes.
const HOLD: Duration = Duration::from_millis(500);
/// How often the first shard checks for a newer map.
const LOOK: Duration = Duration::from_millis(5);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(100);
/// After this time without a reply, another cluster may own the bucket.
const OWNED_MAX: Duration = Duration::from_secs(15);
/// How often to ask for ended sessions.
const SESSIONS_EVERY: Duration = Duration::from_secs(1);

impl Service {
    /// The first shard's reply to a shard that follows it.
    pub(super) async fn followed(&self, have: MapVersion, roster: u64) -> FsResult<Followed> {
        let until = Instant::now() + HOLD;
        let is_newer = |r: ebb_namespace::Reader<'_>| -> FsResult<bool> {
            Ok(r.map_version()? > have || r.roster_version()? > roster)
        };
        while Instant::now() < until && !self.voter.peek(|_, r| is_newer(r)).map_err(fs_error)?? {
            tokio::time::sleep(LOOK).await;
        }
        let look = self.voter.read(|_, r| -> FsResult<_> { Ok((r.map()?, r.counts()?)) });
        let (map, counts) = look.await.map_err(fs_error)??;
        let present = self.roster()?;
        Ok(Followed {
            roster: (present.version > roster).then(|| Arc::unwrap_or_clone(present)),
            incarnation: map.incarnation,
            map: (map.version > have).then_some(map),
            owns_bucket: self.objects.owns_bucket(),
            pressed: self.nodes.liveness.pressed(),
            is_memory_short: self.flusher.is_memory_short(),
            nodes: (counts.desired_nodes, counts.wake_nodes),
        })
    }

    async fn ask_followed(&self, have: MapVersion) -> FsResult<Followed> {
        let roster = self.voter.peek(|_, r| r.roster_version()).map_err(fs_error)??;
        match self.ask_shard(0, ShardCall::Follow(have, roster)).await? {
            ShardReply::Followed(followed) => Ok(*followed),
            other => unexpected(&other),
        }
    }

    async fn copy_roster(&self, roster: Option<Roster>) -> FsResult<()> {
        if let Some(roster) = roster.map(Box::new) {
            self.submit_internal(Command::SetRoster { roster, after: None }).await?;
            self.wakes.roster.notify_one();
        }
        Ok(())
    }

    /// Formats the state of a new shard with the first shard's settings.
    pub(crate) async fn format_shard(&self) -> FsResult<()> {
        let Followed { map, roster, incarnation, nodes, .. } =
            self.ask_followed(MapVersion(0)).await?;
        let Some(map) = map else { return Err(ebb_namespace::again("no map in metadata shard 0")) };
        // Detects a second group that servers with a different list of founders founded.
        self.ask_shard(0, ShardCall::Found(self.shard.own, self.voter.group())).await?;
        self.submit_internal(Command::Shard(ShardCommand::Be(self.shard))).await?;
        self.copy_roster(roster).await?;
        let format = Command::Format {
            cluster: self.cluster,
            pg_count: map.pg_count().per_pool(),
            incarnation,
            backed: true,
            access: self.objects.access(),
        };
        self.submit_internal(format).await?;
        let follow = ShardCommand::Follow { map: Some(map), nodes };
        self.submit_internal(Command::Shard(follow)).await.map(drop)
    }

    /// The leader's loop.
    pub(crate) async fn run_follow(self: &Arc<Self>, stop: Stop) {
        let mut heard = Instant::now();
        while !stop.is_set() {
            match self.follow_once().await {
                Ok(()) => {
                    heard = Instant::now();
                    continue;
                }
                Err(e) => tracing::debug!(error = %e, "the first metadata shard doesn't reply"),
            }
            if heard.elapsed() > OWNED_MAX {
                self.objects.owned_in.store(0, Ordering::Release);
            }
            if stop.sleep(PAUSE).await {
                return;
            }
        }
    }

    /// Follows the first shard once.
    async fn follow_once(&self) -> FsResult<()> {
        let look = self.voter.peek(|_, r| -> FsResult<_> {
            let counts = r.counts()?;
            Ok((r.map_version()?, r.map()?.incarnation, (counts.desired_nodes, counts.wake_nodes)))
        });
        let (version, incarnation, known) = look.map_err(fs_error)??;
        let asked = Instant::now();
        let Followed { map, roster, nodes, pressed, is_memory_short, owns_bucket, .. } = match self
            .ask_followed(version)
            .await?
        {
            followed if followed.incarnation == incarnation => followed,
            other => {
                // This shard's state belongs to another incarnation of the cluster.
                self.objects.owned_in.store(0, Ordering::Release);
                return Err(FsError::Io(format!(
                    "this shard's state is of incarnation {incarnation}, but the cluster has incarnation {}",
                    other.incarnation
                )));
            }
        };
        self.copy_roster(roster).await?;
        self.access.followed(asked);
        if map.is_some() || nodes != known {
            self.submit_internal(Command::Shard(ShardCommand::Follow { map, nodes })).await?;
            // Wakes the work that may have waited for another primary.
            self.wakes.notices.notify_one();
            self.wakes.flush.notify_one();
        }
        self.nodes.liveness.report(pressed, is_memory_short);
        if pressed {
            self.wakes.flush.notify_one();
        }
        let term = self.voter.leading_term().filter(|_| owns_bucket).unwrap_or(0);
        if self.objects.owned_in.swap(term, Ordering::AcqRel) != term {
            self.wakes.stirred.notify_one();
            self.wakes.flush.notify_one();
        }
        Ok(())
    }

    /// Returns when this shard knows this map or a newer one.
    pub(super) async fn know_map(&self, wanted: MapVersion) -> FsResult<()> {
        let until = Instant::now() + HOLD * 4;
        while self.voter.peek(|_, r| r.map_version()).map_err(fs_error)?? < wanted {
            if Instant::now() > until {
                return Err(ebb_namespace::again("a metadata shard's map is old"));
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    /// The leader's loop that ends sessions here after they ended in the first shard.
    pub(crate) async fn run_guests(self: &Arc<Self>, stop: Stop) {
        while !stop.sleep(SESSIONS_EVERY).await {
            if let Err(e) = self.end_guests().await {
                tracing::debug!(error = %e, "asking for ended sessions failed");
            }
        }
    }

    async fn end_guests(&self) -> FsResult<()> {
        let known = self.voter.peek(|_, r| r.sessions()).map_err(fs_error)??;
        let known: Vec<SessionId> = known.into_iter().map(|s| s.0).collect();
        if known.is_empty() {
            return Ok(());
        }
        match self.ask_shard(0, ShardCall::Ended(known)).await? {
            ShardReply::Sessions(ended) if ended.is_empty() => Ok(()),
            ShardReply::Sessions(ended) => self.end_sessions(ended).await,
            other => unexpected(&other),
        }
    }
}
