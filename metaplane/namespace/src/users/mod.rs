//! Volumes, quotas, bills and jobs: which user a file belongs to, how much the user may store, and
//! what that costs.
//!
//! - `volume`: assigns each inode to a volume. A new file is in the volume of its directory.
//! - `quota`: checks the volume's limits before a file is created or grows. Saving the inode then
//!   updates the volume's usage.
//! - `bill`: sums up each volume's stored bytes over time, and makes one billing line per hour.
//! - `job`: begins and ends jobs. Each job has a temporary directory below `.ebb`, which is deleted
//!   when the job ends.
//!
//! Users' tokens are checked before a request gets here, in `metaplane/src/server/token_check.rs`.

pub(crate) mod bill;
pub(crate) mod job;
pub(crate) mod quota;
pub(crate) mod volume;
