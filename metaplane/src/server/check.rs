//! `ebb fsck` of the namespace, on the leader. A check reads a snapshot of the state while other
//! work continues, and the caller fetches the findings as they appear.
//!
//! Bounded (I9): one check at a time. Past a limit, findings that wait to be fetched are only
//! counted. A check ends when no client asks for it any more. Repairs are ordinary commands.

use crate::base::fs_error;
use crate::service::Service;
use crate::service::check::{FsckRun, FsckState};
use ebb_dataplane_protocol::control::{Control, ControlReply};
use ebb_dataplane_protocol::{CoreRef, PgId};
use ebb_metaplane_protocol::check::{
    CheckProgress, FINDINGS_PER_CALL_MAX, StrayDataReport, StrayDirtyData,
};
use ebb_metaplane_protocol::{FsError, FsResult};
use ebb_rpc::awake::Instant;
use futures::StreamExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// How long a reply waits for the end of the check.
const FSCK_PROGRESS_WAIT: Duration = Duration::from_secs(1);
/// Cores asked at once, and the timeout of one reply.
const CONCURRENT_CORE_CALLS_MAX: usize = 64;
const CORE_TIMEOUT: Duration = Duration::from_secs(5);

impl Service {
    /// Begins a consistency check (`ebb fsck`) if `check` is `None`. Returns the progress and the
    /// new findings of the check.
    pub(super) async fn run_fsck(&self, check: Option<u64>) -> FsResult<CheckProgress> {
        let running = match check {
            None => self.begin_check().await?,
            Some(number) => {
                let running = self.current_fsck.current().clone().filter(|r| r.number == number);
                running.ok_or_else(|| {
                    FsError::Invalid(
                        "this check ended (new leader, or a timeout): start again".into(),
                    )
                })?
            }
        };
        let progressed = running.finished.notified();
        tokio::pin!(progressed);
        progressed.as_mut().enable();
        if !running.state().progress.done {
            // Waits for the full time unless the check ends, so that the client polls about once a
            // second.
            drop(tokio::time::timeout(FSCK_PROGRESS_WAIT, progressed).await);
        }
        let mut state = running.state();
        state.last_polled_at = Instant::now();
        if let Some(why) = &state.error_text {
            return Err(FsError::Io(format!("the check failed: {why}")));
        }
        let rest = state.progress.findings.len().min(FINDINGS_PER_CALL_MAX);
        let rest = state.progress.findings.split_off(rest);
        let findings = std::mem::replace(&mut state.progress.findings, rest);
        let done = state.progress.done && state.progress.findings.is_empty();
        Ok(CheckProgress { findings, done, ..state.progress.clone_without_findings() })
    }

    async fn begin_check(&self) -> FsResult<Arc<FsckRun>> {
        // The snapshot includes everything that was acknowledged before this call.
        let inodes =
            self.voter.read(|_, r| r.counts().map(|c| c.inodes)).await.map_err(fs_error)??;
        let frozen_state = self.voter.frozen_state().await.map_err(fs_error)?;
        let mut current = self.current_fsck.current();
        if current.as_ref().is_some_and(|r| !r.is_over()) {
            return Err(FsError::Again {
                retry_after_ms: 1_000,
                why: "another check is running".into(),
            });
        }
        let number = current.as_ref().map_or(1, |r| r.number + 1);
        // Estimates the total for the progress display at three records per inode: the inode, its
        // name, and the record of which inode owns its S3 object.
        let progress = CheckProgress { check: number, records: inodes * 3, ..Default::default() };
        let state =
            Mutex::new(FsckState { progress, last_polled_at: Instant::now(), error_text: None });
        let running = Arc::new(FsckRun { number, state, finished: Notify::new() });
        *current = Some(Arc::clone(&running));
        let works = Arc::clone(&running);
        tokio::task::spawn_blocking(move || works.check_snapshot(&frozen_state));
        Ok(running)
    }

    /// Finds *strays*: inodes that have dirty data on a data node, although the namespace expects
    /// none in that placement group (I2).
    pub(super) async fn find_stray_dirty_inodes(&self) -> FsResult<StrayDataReport> {
        let map = self.voter.read(|_, r| r.map()).await.map_err(fs_error)??;
        let mut held: Vec<(CoreRef, PgId)> = Vec::new();
        for (pg, entry) in map.groups() {
            held.extend(entry.members.iter().map(|m| (*m, pg)));
        }
        let map = &map;
        let ask = |(core, pg): (CoreRef, PgId)| async move {
            (core, pg, self.nodes.cores.call(map, core, &Control::PgStatus(pg), CORE_TIMEOUT).await)
        };
        let answers = futures::stream::iter(held.into_iter().map(ask));
        let mut answers = answers.buffer_unordered(CONCURRENT_CORE_CALLS_MAX);
        let mut found = StrayDataReport::default();
        while let Some((core, pg, answer)) = answers.next().await {
            let holding = match answer {
                Ok(ControlReply::Pg(holding)) => holding,
                Ok(other) => {
                    found.silent.push(format!("core {}.{}: {other:?}", core.node, core.core));
                    continue;
                }
                Err(e) => {
                    found.silent.push(e.to_string());
                    continue;
                }
            };
            found.compared += holding.dirty_inodes.len() as u64;
            // The state is read after the core's reply. A grant is committed before any write under
            // it, so a file that was just written isn't taken for a stray (I2).
            let strays = self.voter.peek(|_, r| -> FsResult<Vec<StrayDirtyData>> {
                let mut strays = Vec::new();
                for inode in holding.dirty_inodes {
                    if !r.may_hold(pg, inode)? {
                        let known = r.attr(inode).is_ok();
                        strays.push(StrayDirtyData { core, pg, inode, known });
                    }
                }
                Ok(strays)
            });
            let strays = strays.map_err(fs_error)??;
            let files: Vec<_> = strays.iter().map(|s| (s.pg, s.inode)).collect();
            let elsewhere = self.query_dirty_in_other_shards(&files).await?;
            for (stray, (dirty, known)) in strays.into_iter().zip(elsewhere) {
                found.strays.extend(
                    (!dirty).then_some(StrayDirtyData { known: stray.known || known, ..stray }),
                );
            }
        }
        found.strays.sort();
        found.strays.truncate(FINDINGS_PER_CALL_MAX);
        found.silent.sort();
        found.silent.dedup();
        Ok(found)
    }
}
