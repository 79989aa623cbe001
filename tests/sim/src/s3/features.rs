//! What kind of store a bucket has. The features stay the same during a run.

use super::faults::one_of;
use crate::os::rng;
use ebb_bucket::{S3Capabilities, StoreKind};
use rand::RngExt;
use std::time::Duration;

/// The properties of an S3 server. The default is AWS S3.
#[derive(Clone, Debug)]
pub struct S3Features {
    /// The protocol that the server speaks. Set it with [`Self::with_store`].
    pub store: StoreKind,
    /// What a probe of the server should find. The server ignores each condition that is `false`
    /// here. `bare_markers` isn't simulated, and of the missing permissions only `abort_denied`.
    pub capabilities: S3Capabilities,
    /// Whether objects are encrypted with KMS. Then etags are random, and no MD5s.
    pub encrypts_with_kms: bool,
    /// Whether a listing with a delimiter shows the key `k` as the prefix `k/`, if the cluster
    /// deletes `k` meanwhile. MinIO does so, because it keeps each object in a folder.
    pub lists_deleted_keys_as_prefixes: bool,
    /// Maximum number of entries in one page of a listing.
    pub page_entries_max: usize,
    /// The share of a listing's pages that are empty, and say that more follow. AWS sends such
    /// pages after many deletes in a bucket with versions.
    pub empty_page_share: f64,
    /// The mean time that S3 works on a request.
    pub latency: Duration,
    /// A mutation of an object takes effect within this time after it was sent, or never. The
    /// cluster must be configured to wait at least as long for an unanswered request (R32).
    pub request_lifetime: Duration,
}

impl Default for S3Features {
    fn default() -> Self {
        Self {
            store: StoreKind::S3,
            capabilities: S3Capabilities::FULL_SUPPORT,
            encrypts_with_kms: false,
            lists_deleted_keys_as_prefixes: false,
            page_entries_max: 1000,
            empty_page_share: 0.0,
            latency: Duration::from_millis(20),
            request_lifetime: Duration::from_secs(15 * 60),
        }
    }
}

impl S3Features {
    /// Draws a server. Most obey all conditions.
    pub fn draw() -> Self {
        let all = S3Capabilities::FULL_SUPPORT;
        let maybe = || rng().random_bool(0.5);
        let like_minio = S3Capabilities {
            delete_if_match: false,
            delete_many_if_match: false,
            copy_if_absent: false,
            copy_if_match: false,
            ..all
        };
        let capabilities = match rng().random_range(0..10) {
            0..6 => all,
            6 => like_minio,
            7 | 8 => {
                let part_copy = maybe();
                S3Capabilities {
                    delete_many_if_match: maybe(),
                    part_copy,
                    part_copy_if_match: part_copy && maybe(),
                    part_crc32c: maybe(),
                    ..all
                }
            }
            _ => {
                let (put, complete) = (maybe(), maybe());
                S3Capabilities {
                    put_if_absent: put,
                    put_if_match: put,
                    complete_if_absent: complete,
                    complete_if_match: complete,
                    get_if_match: maybe(),
                    ..like_minio
                }
            }
        };
        let encrypts_with_kms = rng().random_bool(0.1);
        // Then no abort keeps a lost Complete from taking effect (R97).
        let abort_denied = encrypts_with_kms && maybe();
        Self {
            capabilities: S3Capabilities { abort_denied, ..capabilities },
            encrypts_with_kms,
            lists_deleted_keys_as_prefixes: !capabilities.delete_if_match,
            page_entries_max: one_of(&[3, 20, 1000, 1000]),
            empty_page_share: if rng().random_ratio(1, 8) { 0.3 } else { 0.0 },
            latency: Duration::from_millis(one_of(&[1, 20, 20, 100])),
            ..Self::default()
        }
    }

    /// Returns a store of this kind, with the same pages and times. Only S3 servers differ in what
    /// they can do.
    #[must_use]
    pub fn with_store(self, store: StoreKind) -> Self {
        let common = S3Capabilities {
            delete_many_if_match: false,
            short_lived_requests: false,
            ..S3Capabilities::FULL_SUPPORT
        };
        let capabilities = match store {
            StoreKind::S3 => return self,
            StoreKind::Google => {
                S3Capabilities { part_copy: false, part_copy_if_match: false, ..common }
            }
            StoreKind::Azure => S3Capabilities { part_crc32c: false, ..common },
        };
        Self {
            store,
            capabilities,
            encrypts_with_kms: false,
            lists_deleted_keys_as_prefixes: false,
            ..self
        }
    }

    /// Whether the server obeys all conditions that protect another writer's object. If not,
    /// Ebbtide may overwrite or delete such an object (docs/use/OTHER-TOOLS.md).
    pub fn obeys_all_conditions(&self) -> bool {
        self.capabilities.unsupported_precondition_names().is_empty()
    }
}
