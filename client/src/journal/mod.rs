//! What a successor needs if this process dies (docs/PROTOCOL.md, R131 to R133).

pub(crate) mod batches;
pub(crate) mod call;
pub(crate) mod file;
pub(crate) mod saved;
pub(crate) mod sequence;
