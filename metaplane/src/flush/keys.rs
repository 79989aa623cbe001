//! Work on S3 keys: deletes that are due, and requests whose outcome is in doubt (PROTOCOL §8).
//!
//! A DELETE is conditional on the object's etag, if the server supports that. A request in doubt is
//! looked up by its nonce, and given up if its object isn't there. Until its signature expires, the
//! state machine makes a late arrival harmless (R33), and requests one more look afterwards (R32).
//! A request without a condition that fences it is given up only after it expired.

use super::Flusher;
use super::store::{Look, is_fenced};
use crate::base::{Stop, count, fs_error};
use crate::bucket::attributes;
use ebb_dataplane_protocol::control::PutCondition;
use ebb_metaplane_protocol::flush::{AttemptResult, KeyWork, KeyWorkKind};
use ebb_metaplane_protocol::{Command, CommandReply, FsResult};
use ebb_namespace::FlushStage;
use ebb_s3::{ErrorKind, Etag};
use ebb_voter::random;
use futures::StreamExt;
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// Keys of one page, and of one command.
const PAGE: usize = 200;
/// Most calls in flight.
const CONCURRENCY: usize = 32;
/// Most keys remembered as failing or in doubt.
const REMEMBERED_MAX: usize = 100_000;

/// The loop's memory between two rounds.
#[derive(Default)]
struct Memory {
    /// Deletes that failed, with the time of the next attempt.
    later: HashMap<String, Instant>,
    /// Requests in doubt, and since when.
    doubts: HashMap<u128, Instant>,
}

impl Flusher {
    /// A new leader's first step: marks the S3 requests of the last leader as doubtful, and aborts
    /// the seals that it began.
    pub(crate) async fn recover(&self) -> FsResult<()> {
        // If a lead continues in its term, its last commands may still be in flight (R93). This
        // one changes nothing, and is applied after them.
        self.submit(Command::FlushAbort(Vec::new())).await?;
        let mut after: Option<String> = None;
        loop {
            let from = after.clone();
            let work = self
                .voter
                .step(|_, r| r.key_work(from.as_deref(), PAGE, true, ebb_voter::raft::clock::now()))
                .await
                .map_err(fs_error)??;
            let Some(last) = work.last() else { break };
            after = Some(last.key.clone());
            for w in work {
                let KeyWorkKind::Resolve { nonces, .. } = w.kind else { continue };
                for nonce in nonces {
                    self.doubt(nonce).await?;
                }
            }
        }
        let mut after = None;
        loop {
            let flushes = self.voter.step(|_, r| r.flushes_in_progress(PAGE, after)).await;
            let flushes = flushes.map_err(fs_error)??;
            let Some(last) = flushes.last() else { return Ok(()) };
            after = Some((last.since, last.inode));
            let sealing = flushes.iter().filter(|d| matches!(d.stage, FlushStage::Sealing(_)));
            let inodes: Vec<_> = sealing.map(|d| d.inode).collect();
            if !inodes.is_empty() {
                self.submit(Command::FlushAbort(inodes)).await?;
            }
        }
    }

    /// Records that the reply to a change in S3 was lost: it may still be applied later.
    pub(crate) async fn doubt(&self, nonce: u128) -> FsResult<()> {
        let valid_ms = self.config.timings.request_valid_ms;
        self.submit(Command::KeyDoubt { nonce, valid_ms }).await.map(drop)
    }

    /// The leader's loop.
    pub(crate) async fn run_keys(&self, stop: Stop) {
        let tick = self.config.timings.tick();
        let mut memory = Memory::default();
        while !stop.wait(&self.wakes.keys, tick).await {
            if !self.objects.owns_bucket() {
                continue;
            }
            if let Err(e) = self.work_keys(&stop, &mut memory).await {
                tracing::debug!(error = %e, "working on S3 keys failed; retrying");
            }
        }
    }

    async fn work_keys(&self, stop: &Stop, memory: &mut Memory) -> FsResult<()> {
        let mut after: Option<String> = None;
        let now = Instant::now();
        memory.later.retain(|_, at| *at > now);
        if memory.doubts.len() > REMEMBERED_MAX {
            memory.doubts.clear();
        }
        while !stop.is_set() {
            let from = after.clone();
            let work = self
                .voter
                .peek(|_, r| {
                    r.key_work(from.as_deref(), PAGE, false, ebb_voter::raft::clock::now())
                })
                .map_err(fs_error)??;
            let Some(last) = work.last() else { return Ok(()) };
            after = Some(last.key.clone());
            let work: Vec<KeyWork> =
                work.into_iter().filter(|w| !memory.later.contains_key(&w.key)).collect();
            self.delete_keys(&work, memory).await?;
            self.look_again(&work).await?;
            self.resolve_keys(work, memory).await?;
        }
        Ok(())
    }

    async fn delete_keys(&self, work: &[KeyWork], memory: &mut Memory) -> FsResult<()> {
        let due: Vec<(String, u128)> = work
            .iter()
            .filter(|w| w.kind == KeyWorkKind::Delete)
            .map(|w| (w.key.clone(), random()))
            .collect();
        if due.is_empty() {
            return Ok(());
        }
        let nonces: HashMap<String, u128> = due.iter().cloned().collect();
        let reply = self.submit_internal(Command::KeyBegin(due)).await?;
        let CommandReply::Keys(begun) = reply else { return Ok(()) };
        let begun: HashSet<String> = begun.into_iter().collect();
        let begun = work.iter().filter(|w| begun.contains(&w.key));
        let begun = begun.filter_map(|w| Some((w.clone(), *nonces.get(&w.key)?)));
        let mut deletes = futures::stream::iter(begun.collect::<Vec<_>>())
            .map(|(w, nonce)| self.delete_begun(w, nonce))
            .buffer_unordered(CONCURRENCY);
        while let Some(ended) = deletes.next().await {
            if let Some(failed) = ended? {
                let pause = self.config.timings.tick() * 2;
                memory.later.insert(failed, Instant::now() + pause);
            }
        }
        // Flushes that waited for these keys can continue.
        self.wakes.flush.notify_one();
        Ok(())
    }

    /// Sends a delete that the state machine has recorded, and commits its outcome. Outcomes that
    /// arrive together share a log entry. Returns the key if the delete must be repeated.
    async fn delete_begun(&self, w: KeyWork, nonce: u128) -> FsResult<Option<String>> {
        let (result, lost) = self.delete_key(&w).await;
        if lost {
            self.doubt(nonce).await?;
        }
        let mut failed = None;
        match &result {
            AttemptResult::Deleted => {
                count(&self.counts.keys_deleted);
                self.forget_sums(&w.key, &w.condition).await;
            }
            AttemptResult::Failed(why) => {
                tracing::debug!(key = w.key, error = why, "a delete failed");
                failed = Some(w.key.clone());
            }
            _ => {}
        }
        let key = w.key;
        self.voter.submit(Command::KeyDone { key, nonce, result }).await.map_err(fs_error)?;
        Ok(failed)
    }

    /// The last looks (R32) at keys whose lost requests have expired.
    async fn look_again(&self, work: &[KeyWork]) -> FsResult<()> {
        let due: Vec<(String, u128)> = work
            .iter()
            .filter(|w| w.kind == KeyWorkKind::Look)
            .map(|w| (w.key.clone(), random()))
            .collect();
        if due.is_empty() {
            return Ok(());
        }
        let nonces: HashMap<String, u128> = due.iter().cloned().collect();
        let reply = self.submit_internal(Command::LookBegin(due)).await?;
        let CommandReply::Keys(begun) = reply else { return Ok(()) };
        let mut looks = futures::stream::iter(begun)
            .map(|key| async move {
                let result = match self.objects.head(&key).await {
                    Ok(Some(info)) => match self.left_over(&key, &info) {
                        Ok(found) => found.map_or(AttemptResult::Deleted, AttemptResult::LeftOver),
                        Err(e) => AttemptResult::Failed(e.to_string()),
                    },
                    Ok(None) => AttemptResult::Deleted,
                    Err(e) => AttemptResult::Failed(e.to_string()),
                };
                (key, result)
            })
            .buffer_unordered(CONCURRENCY);
        while let Some((key, result)) = looks.next().await {
            let Some(&nonce) = nonces.get(&key) else { continue };
            self.submit(Command::KeyDone { key, nonce, result }).await?;
            self.wakes.flush.notify_one();
        }
        Ok(())
    }

    /// Sends a delete. Returns its outcome, and whether its reply was lost.
    async fn delete_key(&self, w: &KeyWork) -> (AttemptResult, bool) {
        let expected = match &w.condition {
            PutCondition::IfMatch(etag) => Some(Etag::new(etag)),
            _ => None,
        };
        let honoured = self.objects.conditions().delete_if_match;
        if !honoured || expected.is_none() {
            // Without the condition: a check first. Another program may write in between.
            match self.look_delete(&w.key, expected.as_ref()).await {
                Ok(AttemptResult::Failed(_)) => {}
                Ok(settled) => return (settled, false),
                Err(e) => return (AttemptResult::Failed(e.to_string()), false),
            }
        }
        let condition = expected.as_ref().filter(|_| honoured);
        match self.objects.health.note(self.objects.bucket.delete(&w.key, condition).await) {
            Ok(()) => (AttemptResult::Deleted, false),
            Err(e) => match e.kind {
                ErrorKind::Ambiguous if !honoured => (AttemptResult::Ambiguous, true),
                ErrorKind::PreconditionFailed | ErrorKind::Conflict | ErrorKind::Ambiguous => {
                    let looked = self.look_delete(&w.key, expected.as_ref()).await;
                    let lost = e.kind == ErrorKind::Ambiguous;
                    (looked.unwrap_or(AttemptResult::Ambiguous), lost)
                }
                _ => (AttemptResult::Failed(e.to_string()), false),
            },
        }
    }

    /// Looks up the outcome of a delete. `Failed`: the object is still there, unchanged.
    async fn look_delete(&self, key: &str, expected: Option<&Etag>) -> FsResult<AttemptResult> {
        let found = self.objects.head(key).await.map_err(|e| crate::bucket::fs_error(&e))?;
        let Some(info) = found else { return Ok(AttemptResult::Deleted) };
        if expected.is_none_or(|e| *e == info.etag) {
            return Ok(AttemptResult::Failed("the object is still there".into()));
        }
        if let Some(found) = self.left_over(key, &info)? {
            return Ok(AttemptResult::LeftOver(found));
        }
        Ok(AttemptResult::Foreign(attributes::foreign(&self.objects.bucket, key, &info).await?))
    }

    async fn resolve_keys(&self, work: Vec<KeyWork>, memory: &mut Memory) -> FsResult<()> {
        let doubts: Vec<KeyWork> =
            work.into_iter().filter(|w| matches!(w.kind, KeyWorkKind::Resolve { .. })).collect();
        let mut looks = futures::stream::iter(doubts)
            .map(|w| async move {
                let result = self.resolve(&w).await;
                (w, result)
            })
            .buffer_unordered(CONCURRENCY);
        while let Some((w, result)) = looks.next().await {
            let KeyWorkKind::Resolve { nonces, .. } = &w.kind else { continue };
            let Some(&nonce) = nonces.last() else { continue };
            let result = match result {
                Ok(result) => result,
                Err(e) => {
                    tracing::debug!(key = w.key, error = %e, "looking up a request in doubt failed");
                    continue;
                }
            };
            let since = *memory.doubts.entry(nonce).or_insert_with(Instant::now);
            let fenced = is_fenced(&self.objects.conditions(), &w);
            let landed = matches!(result, AttemptResult::Stored { .. });
            if !fenced && !landed && since.elapsed() < self.request_valid() {
                // Without a fence, the request takes effect whenever it arrives.
                continue;
            }
            let result = if result == AttemptResult::Ambiguous {
                // The key has no object of this request, which may still be in flight.
                let wait = Duration::from_millis(self.config.timings.resolve_after_ms);
                if since.elapsed() < wait {
                    continue;
                }
                AttemptResult::Failed("it never arrived".into())
            } else {
                result
            };
            memory.doubts.remove(&nonce);
            let key = w.key.clone();
            self.voter.submit(Command::KeyDone { key, nonce, result }).await.map_err(fs_error)?;
            self.wakes.flush.notify_one();
        }
        Ok(())
    }

    fn request_valid(&self) -> Duration {
        Duration::from_millis(self.config.timings.request_valid_ms)
    }

    async fn resolve(&self, w: &KeyWork) -> FsResult<AttemptResult> {
        let KeyWorkKind::Resolve { nonces, inode, length, .. } = &w.kind else {
            return Ok(AttemptResult::Ambiguous);
        };
        if inode.is_none() {
            let expected = match &w.condition {
                PutCondition::IfMatch(etag) => Some(Etag::new(etag)),
                _ => None,
            };
            return self.look_delete(&w.key, expected.as_ref()).await;
        }
        let look =
            Look { key: &w.key, nonces, length: *length, condition: &w.condition, definite: false };
        self.look(&look).await
    }
}
