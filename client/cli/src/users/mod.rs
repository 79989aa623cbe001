//! Users, volumes and tokens.

pub(crate) mod env;
pub(crate) mod limit;
pub(crate) mod page_link;
pub(crate) mod token;
pub(crate) mod usage;
pub(crate) mod user;
pub(crate) mod volume;
