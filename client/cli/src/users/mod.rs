//! Users, volumes and tokens.

pub(crate) mod args;
pub(crate) mod env;
pub(crate) mod page_link;
pub(crate) mod usage;
pub(crate) mod user;
