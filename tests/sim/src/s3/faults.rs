//! What goes wrong at S3 for a while, and what that means for one request.

use super::request::Request;
use crate::os::rng;
use ebb_bucket::{Operation, SMALL_PUT_BYTES_MAX, StoreKind};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::time::Duration;

/// The requests that the faults apply to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FaultScope {
    #[default]
    All,
    Reads,
    Mutations,
    /// PUTs of more than 1 MiB, and the parts of S3's multipart uploads. On Azure even the copy of
    /// a small object has a part.
    LargeUploads,
    Only(Operation),
}

impl FaultScope {
    fn contains(self, request: &Request) -> bool {
        let operation = request.operation;
        match self {
            Self::All => true,
            Self::Reads => !operation.is_mutation(),
            Self::Mutations => operation.is_mutation(),
            Self::LargeUploads => {
                let is_part =
                    matches!(operation, Operation::UploadPart | Operation::UploadPartCopy);
                is_part && request.store == StoreKind::S3
                    || request.body_bytes as u64 > SMALL_PUT_BYTES_MAX
            }
            Self::Only(only) => operation == only,
        }
    }
}

/// The faults of S3. The default is none. A share is between 0 and 1, of the requests in `scope`.
#[derive(Clone, Default, PartialEq)]
pub struct S3Faults {
    /// S3 refuses all connections, and resets those of the requests in progress.
    pub is_away: bool,
    pub scope: FaultScope,
    /// The requests that take between half of `delay_max` and all of it.
    pub slow_share: f64,
    /// The requests that get 503 SlowDown, and have no effect.
    pub throttled_share: f64,
    /// The requests that get InternalError. Half of them have taken effect.
    pub error_share: f64,
    /// The requests that take effect, but whose connection is reset or stays silent.
    pub lost_reply_share: f64,
    /// The mutations whose caller gets no reply or an error, and that take effect up to
    /// `delay_max` afterwards.
    pub late_share: f64,
    pub delay_max: Duration,
    /// The replies whose body breaks off or stalls.
    pub cut_body_share: f64,
    /// The pages of listings that are empty, and say that more pages follow. `scope` is ignored.
    pub empty_page_share: f64,
    /// The pages of listings that have fewer entries than they could. `scope` is ignored.
    pub short_page_share: f64,
}

impl S3Faults {
    /// Draws one fault, or a few that act together.
    pub fn draw() -> Self {
        use {FaultScope::*, Operation::*};
        let operation =
            one_of(&[Get, Head, List, Put, Copy, Delete, DeleteMany, CompleteMultipart]);
        let mut faults = Self {
            scope: one_of(&[All, All, All, Reads, Mutations, Mutations, Only(operation)]),
            delay_max: Duration::from_millis(one_of(&[300, 3_000, 3_000, 20_000, 90_000])),
            ..Self::default()
        };
        for _ in 0..one_of(&[1, 1, 2, 3]) {
            let share = one_of(&[0.05, 0.3, 0.3, 1.0]);
            match rng().random_range(0..12) {
                0 => faults.is_away = true,
                1 => faults.slow_share = share,
                2 => {
                    (faults.scope, faults.slow_share) = (LargeUploads, 1.0);
                    faults.delay_max = Duration::from_secs(one_of(&[20, 50]));
                }
                3 => faults.throttled_share = share,
                4 => faults.error_share = share,
                5 | 6 => faults.lost_reply_share = share,
                7 | 8 => faults.late_share = share,
                9 => faults.cut_body_share = share,
                _ => {
                    faults.empty_page_share = one_of(&[0.2, 0.6]);
                    faults.short_page_share = one_of(&[0.0, 0.5]);
                }
            }
        }
        faults
    }

    /// Draws what goes wrong with `request`.
    pub(super) fn draw_for(&self, request: &Request) -> Option<Fault> {
        if !self.scope.contains(request) {
            return None;
        }
        let delay = |share_min: f64| self.delay_max.mul_f64(rng().random_range(share_min..1.0));
        Some(if happens(self.throttled_share) {
            Fault::Throttled
        } else if happens(self.error_share) {
            if happens(0.5) { Fault::Error } else { Fault::ErrorAfterEffect }
        } else if request.operation.is_mutation() && happens(self.late_share) {
            Fault::Late(delay(0.0))
        } else if happens(self.lost_reply_share) {
            Fault::LostReply
        } else if happens(self.cut_body_share) {
            Fault::CutBody
        } else if happens(self.slow_share) {
            if happens(0.5) { Fault::SlowEffect(delay(0.5)) } else { Fault::SlowReply(delay(0.5)) }
        } else {
            return None;
        })
    }
}

/// Names only the faults that are on.
impl std::fmt::Debug for S3Faults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shares = [
            ("away", f64::from(self.is_away)),
            ("slow", self.slow_share),
            ("throttled", self.throttled_share),
            ("errors", self.error_share),
            ("lost replies", self.lost_reply_share),
            ("late effects", self.late_share),
            ("cut bodies", self.cut_body_share),
            ("empty pages", self.empty_page_share),
            ("short pages", self.short_page_share),
        ];
        for (name, share) in shares.into_iter().filter(|(_, share)| *share > 0.0) {
            write!(f, "{name} {:.0}%, ", share * 100.0)?;
        }
        write!(f, "scope {:?}, delays up to {:?}", self.scope, self.delay_max)
    }
}

/// What goes wrong with one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Throttled,
    Error,
    ErrorAfterEffect,
    /// The caller learns nothing, and the request takes effect after this time.
    Late(Duration),
    LostReply,
    CutBody,
    SlowEffect(Duration),
    SlowReply(Duration),
}

impl Fault {
    /// Returns the name under which the run counts the fault.
    pub(super) fn counter(self) -> &'static str {
        match self {
            Self::Throttled | Self::Error | Self::ErrorAfterEffect => "S3 errors",
            Self::Late(_) => "S3 late effects",
            Self::LostReply => "S3 lost replies",
            Self::CutBody => "S3 cut bodies",
            Self::SlowEffect(_) | Self::SlowReply(_) => "S3 slow requests",
        }
    }
}

/// Returns `true` with the probability `share`.
pub(super) fn happens(share: f64) -> bool {
    share > 0.0 && rng().random_bool(share)
}

/// Draws one of `values`.
pub(super) fn one_of<T: Copy>(values: &[T]) -> T {
    *values.choose(&mut rng()).expect("a value")
}
