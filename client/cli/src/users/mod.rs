//! Commands for users, their volumes, their credentials and their bill (docs/run/USERS.md).
//!
//! A new user is set up in these steps:
//!
//! 1. `ebb user add` (`user.rs`) asks the metadata leader to add the user to the user table.
//! 2. `ebb volume create` (`volume.rs`) gives the user a directory, with a quota that `limit.rs`
//!    parses.
//! 3. `ebb token create` (`token.rs`) gets the user's token from the leader. The command itself
//!    then adds restrictions to the token, such as an expiry time. Or the user gets a token from a
//!    gateway, with `ebb login` (`env.rs`).
//!
//! With that token, `ebb env` (`env.rs`) prints the variables for S3 tools, and `ebb page`
//! (`page_link.rs`) prints a link to the web page. `ebb usage` (`usage.rs`) shows the user's bill.

pub(crate) mod env;
pub(crate) mod limit;
pub(crate) mod page_link;
pub(crate) mod token;
pub(crate) mod usage;
pub(crate) mod user;
pub(crate) mod volume;
