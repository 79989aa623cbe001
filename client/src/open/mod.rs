//! Open files and their bytes: buffers, grants, transfers and commits.

pub(crate) mod ahead;
pub(crate) mod append;
pub(crate) mod body;
pub(crate) mod buffer;
pub(crate) mod commit;
pub(crate) mod file;
pub(crate) mod grant;
pub(crate) mod inode;
pub(crate) mod lent;
pub(crate) mod owners;
pub(crate) mod readahead;
pub(crate) mod reader;
pub(crate) mod refresh;
pub(crate) mod shared;
pub(crate) mod status;
pub(crate) mod transfer;
pub(crate) mod writer;
