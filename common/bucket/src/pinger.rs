//! Finds out whether this process reaches the first bucket at all (R267).
//!
//! A request may lack its answer because it is large, or waits behind others. So the pinger has a
//! client of its own, and sends a HEAD. It does that only if requests stay unanswered, or if it is
//! asked to. A process without trouble sends no ping.

use crate::{Bucket, BucketConfig, S3Error};
use ebb_dataplane_protocol::stats::BucketReach;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// No object has this key.
const PING_KEY: &str = ".ebb/ping";
/// Pings begin when the process' other requests have had no answer for this long.
const UNANSWERED_TIME_BEFORE_PING: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(8);
/// The minimum time between the beginnings of two pings of [`BucketPinger::run`].
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// How long a ping that the store has served counts.
const SERVED_PING_AGE_MAX: Duration = Duration::from_secs(15);
/// Pause between two checks whether a ping is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct PingState {
    is_requested: bool,
    /// The last ping's result, and when that ping began.
    last: Option<(BucketReach, Instant)>,
    /// When the first of the unanswered pings in a row began.
    cut_off_since: Option<Instant>,
}

/// Watches the requests of a bucket's client, and pings the store when they stay unanswered.
#[derive(Debug)]
pub struct BucketPinger {
    watched: Bucket,
    own_client: Bucket,
    state: Mutex<PingState>,
}

impl BucketPinger {
    /// `watched` is the client of the first bucket.
    pub fn new(watched: &Bucket) -> Self {
        let mut config = BucketConfig { read_attempts: 1, ..watched.config().clone() };
        config.timeouts.throttled_ms = 0;
        let own_client = watched.open_other(watched.id(), config);
        Self { watched: watched.clone(), own_client, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, PingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result of the last ping, unless that is outdated.
    pub fn reach(&self) -> BucketReach {
        let Some((reach, began)) = self.state().last else { return BucketReach::Unknown };
        let is_outdated = match reach {
            BucketReach::CutOff => self.watched.breaker().has_answered_within(began.elapsed()),
            _ => began.elapsed() > SERVED_PING_AGE_MAX,
        };
        if is_outdated { BucketReach::Unknown } else { reach }
    }

    /// For how long no ping has had an answer.
    pub fn cut_off_for(&self) -> Duration {
        self.state().cut_off_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Makes [`Self::run`] send a ping soon.
    pub fn request_ping(&self) {
        self.state().is_requested = true;
    }

    /// Sends one ping now.
    pub async fn ping(&self) -> BucketReach {
        let (began, progress) = (Instant::now(), self.watched.upload_progress_count());
        let reply = tokio::time::timeout(PING_TIMEOUT, self.own_client.head(PING_KEY)).await;
        let breaker = self.watched.breaker();
        let is_answered =
            reply.as_ref().is_ok_and(|r| !r.as_ref().is_err_and(S3Error::is_unanswered));
        if is_answered {
            breaker.record_reach();
        }
        // A link that is full of this process' own transfers may delay the ping.
        let is_link_in_use = self.watched.upload_progress_count() != progress
            || breaker.has_answered_within(began.elapsed());
        let reach = match reply {
            Ok(Ok(_)) => BucketReach::Served,
            Ok(Err(error)) if error.is_not_found() => BucketReach::Served,
            _ if is_answered || is_link_in_use => BucketReach::Unknown,
            _ => BucketReach::CutOff,
        };
        let mut state = self.state();
        // A ping that began later may have ended first.
        if state.last.is_none_or(|(_, last_began)| last_began <= began) {
            let since = state.cut_off_since.unwrap_or(began);
            state.cut_off_since = (reach == BucketReach::CutOff).then_some(since);
            state.last = Some((reach, began));
        }
        reach
    }

    /// Sends the pings that are due. Never returns.
    pub async fn run(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.take_due_ping() {
                self.ping().await;
            }
        }
    }

    fn take_due_ping(&self) -> bool {
        let is_silent = self.watched.breaker().unanswered_for() >= UNANSWERED_TIME_BEFORE_PING;
        let mut state = self.state();
        if state.last.is_some_and(|(_, began)| began.elapsed() < PING_INTERVAL) {
            return false;
        }
        std::mem::take(&mut state.is_requested) || is_silent || state.cut_off_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_process_whose_login_fails_is_cut_off() {
        let dir = std::env::temp_dir().join(format!("ebb-pinger-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("made");
        let azure = "AZURE_TENANT_ID=t\nAZURE_CLIENT_ID=c\nAZURE_CLIENT_SECRET=s\n\
                     AZURE_AUTHORITY_HOST=http://127.0.0.1:1\n";
        let mut found = Vec::new();
        for (url, file) in [("az://account/b", azure), ("gs://b", "{}"), ("s3://b", "[default]")] {
            std::fs::write(dir.join("login"), file).expect("written");
            let config = BucketConfig {
                credentials_name: Some("login".into()),
                credentials_dir: Some(dir.clone()),
                region: url.starts_with("s3").then(|| "us-east-1".into()),
                read_attempts: 1,
                ..BucketConfig::from_url(url).expect("a URL").with_endpoint("http://127.0.0.1:1")
            };
            let bucket = Bucket::connect(config).await;
            let kind = bucket.head(PING_KEY).await.map(drop).map_err(|error| error.kind);
            let is_ping_due = !bucket.breaker().unanswered_for().is_zero();
            found.push((kind, is_ping_due, BucketPinger::new(&bucket).ping().await));
        }
        std::fs::remove_dir_all(dir).expect("removed");
        assert_eq!(found, [(Err(crate::ErrorKind::Credentials), true, BucketReach::CutOff); 3]);
    }
}
