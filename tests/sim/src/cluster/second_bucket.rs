//! A second bucket, on a store of its own, and the operator who adds and removes it (R241, R242).
//!
//! The operator repeats each call until it succeeds, so faults may hit each step. A removal that
//! takes too long is left to the leader, which must undo it.

use super::SimCluster;
use crate::os::{self, pick};
use crate::s3::S3Server;
use ebb_metaplane_protocol::admin::UNCONFIRMED_SHUTDOWN_TIMEOUT;
use ebb_metaplane_protocol::buckets::{BucketCall, BucketState, BucketStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::sleep;

/// The operator's pause before a call is repeated.
const CALL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// If an unfinished removal keeps the bucket from being added for this long, it is continued. It
/// may have gone too far to be undone.
const ADDITION_TIME_MAX: Duration = Duration::from_secs(15);
/// The longest pause between the end of a removal and the next addition.
const ABSENCE_MAX: Duration = Duration::from_secs(3);

/// The second bucket's store, and what the operator knows about the bucket.
pub struct SecondBucket {
    pub store: S3Server,
    /// The name of its top-level directory.
    pub directory: String,
    /// Whether the cluster must have the bucket after the faults.
    is_wanted: Cell<bool>,
    serving_since: Cell<Option<Duration>>,
    removal_began_at: Cell<Option<Duration>>,
    /// Why the operator's last call has not reached its goal.
    last_error: RefCell<String>,
}

impl SecondBucket {
    pub(super) fn new(store: S3Server, directory: String) -> Self {
        let (is_wanted, serving_since, removal_began_at, last_error) = Default::default();
        Self { store, directory, is_wanted, serving_since, removal_began_at, last_error }
    }

    /// Whether the bucket was added, and no removal has begun since.
    pub fn is_serving(&self) -> bool {
        self.serving_since.get().is_some()
    }

    /// Whether the cluster may have lacked the bucket at some moment since `time`.
    pub fn was_absent_since(&self, time: Duration) -> bool {
        self.serving_since.get().is_none_or(|since| since >= time)
    }

    /// Whether a removal has begun at `time`, or later.
    pub fn has_removal_begun_since(&self, time: Duration) -> bool {
        self.removal_began_at.get().is_some_and(|began| began >= time)
    }

    /// Fails if the operator is still trying to add the bucket.
    pub(super) fn check_operator_is_done(&self) -> Result<(), String> {
        let is_done = self.is_serving() || !self.is_wanted.get();
        if is_done { Ok(()) } else { Err(self.last_error.borrow().clone()) }
    }
}

impl SimCluster {
    /// Returns the second bucket, if the plan has one. It may not be added yet.
    pub fn second_bucket(&self) -> Option<&SecondBucket> {
        self.0.second_bucket.as_ref()
    }

    fn planned_second_bucket(&self) -> &SecondBucket {
        self.second_bucket().expect("a plan with a second bucket")
    }

    /// Does what `ebb bucket add` does. Repeats that until it succeeds, or `time_max` has passed.
    pub async fn add_second_bucket(&self, time_max: Duration) -> Result<(), String> {
        use BucketState::{Failing, Ready, Starting};
        let second = self.planned_second_bucket();
        let call = Self::addition_of(&second.directory, &second.store.bucket_config());
        let is_added = |all: &[BucketStatus]| {
            all.iter().any(|bucket| matches!(bucket.state, Ready | Starting | Failing))
        };
        self.repeat_bucket_call(call, time_max, is_added).await?;
        tracing::info!("the operator has added /{}", second.directory);
        os::count("buckets added", 1);
        second.serving_since.set(Some(os::now()));
        Ok(())
    }

    /// Returns the call that `ebb bucket add` makes.
    pub fn addition_of(directory: &str, config: &ebb_bucket::BucketConfig) -> BucketCall {
        // Google and Azure need that option at another endpoint. No simulated driver reads the
        // file.
        let credentials_name = (config.store != ebb_bucket::StoreKind::S3).then(|| "login".into());
        let config = ebb_bucket::BucketConfig { credentials_name, ..config.clone() };
        let config_json = serde_json::to_string(&config).expect("JSON");
        BucketCall::Add { directory: directory.to_owned(), config_json, steals: false }
    }

    /// Does what `ebb bucket remove` does, until the bucket is gone or `time_max` has passed.
    pub async fn remove_second_bucket(&self, time_max: Duration) -> Result<(), String> {
        let second = self.planned_second_bucket();
        if second.serving_since.take().is_some() {
            second.removal_began_at.set(Some(os::now()));
        }
        let directory = second.directory.clone();
        let call = BucketCall::Remove { directory, gives_up_changes: false };
        self.repeat_bucket_call(call, time_max, <[BucketStatus]>::is_empty).await?;
        tracing::info!("the operator has removed /{}", second.directory);
        os::count("buckets removed", 1);
        Ok(())
    }

    async fn repeat_bucket_call(
        &self,
        call: BucketCall,
        time_max: Duration,
        is_done: fn(&[BucketStatus]) -> bool,
    ) -> Result<(), String> {
        let (second, deadline) = (self.planned_second_bucket(), os::now() + time_max);
        let what = if matches!(call, BucketCall::Add { .. }) { "addition" } else { "removal" };
        loop {
            second.last_error.replace(format!("the {what} has no reply"));
            let why = match self.admin(AdminCall::Bucket(call.clone())).await {
                Ok(AdminReply::Buckets(all)) if is_done(&all) => return Ok(()),
                Ok(AdminReply::Buckets(all)) => {
                    let brief = all.into_iter().map(|b| (b.state, b.error, b.waits_for));
                    format!("{:?}", Vec::from_iter(brief))
                }
                other => format!("{other:?}"),
            };
            let why = format!("the {what} of /{} hasn't ended: {why}", second.directory);
            tracing::info!("{why}");
            second.last_error.replace(why.clone());
            if os::now() >= deadline {
                return Err(why);
            }
            sleep(CALL_RETRY_DELAY).await;
        }
    }

    /// Has the operator add the second bucket after `delay`. [`Self::heal`] waits for that.
    pub fn begin_adding_second_bucket(&self, delay: Duration) {
        self.planned_second_bucket().is_wanted.set(true);
        let cluster = self.clone();
        self.0.site.operator.spawn_detached(async move {
            sleep(delay).await;
            while cluster.add_second_bucket(ADDITION_TIME_MAX).await.is_err() {}
        });
    }

    /// Has the operator remove the second bucket, and add it again after up to `absence`.
    /// [`Self::heal`] waits for that.
    pub fn begin_removing_second_bucket(&self, absence: Duration) {
        let (second, cluster) = (self.planned_second_bucket(), self.clone());
        // The task runs later, and no second removal may begin before it does.
        second.serving_since.set(None);
        second.removal_began_at.set(Some(os::now()));
        self.0.site.operator.spawn_detached(async move {
            let mut is_removed = false;
            loop {
                if !is_removed {
                    let time_max = Duration::from_secs(pick(&[0, 30, 30]));
                    is_removed = cluster.remove_second_bucket(time_max).await.is_ok();
                    os::count("unfinished removals of buckets", (!is_removed).into());
                    let pause = match is_removed {
                        true => absence.min(ABSENCE_MAX),
                        false => UNCONFIRMED_SHUTDOWN_TIMEOUT,
                    };
                    sleep(pause).await;
                }
                if cluster.add_second_bucket(ADDITION_TIME_MAX).await.is_ok() {
                    return;
                }
            }
        });
    }
}
