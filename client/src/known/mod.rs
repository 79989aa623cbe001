//! What the client knows under leases, and may answer without a request.

pub(crate) mod contents;
pub(crate) mod leased;
