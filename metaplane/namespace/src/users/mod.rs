//! Volumes, quotas, bills and jobs: which user a file belongs to, how much the user may store, and
//! what that costs.
//!
//! A new file gets the volume of its directory (`volume`). Before the file is created or grows,
//! `quota` checks the limits in that volume's account; saving the inode then updates the account's
//! sums. Each change of these bytes advances the account's meter, from which `bill` makes a line
//! for each hour.
//!
//! `job` begins and ends jobs. Each has a directory below `.ebb`, which is deleted when the job
//! ends.
//!
//! Tokens are checked before a request gets here, in `metaplane/src/server/token_check.rs`.

pub(crate) mod bill;
pub(crate) mod job;
pub(crate) mod quota;
pub(crate) mod volume;
