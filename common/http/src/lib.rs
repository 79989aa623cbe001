//! The HTTP listener that all of Ebbtide's HTTP servers use, and the metrics that each server
//! offers.
//!
//! A request arrives at the listener in [`port`], which limits connections, does TLS, and calls its
//! server's [`port::RequestHandler`]. The servers are the gateway, the embedded S3 server, the web
//! page and [`metrics`].
//!
//! The two S3 servers share three more steps. [`access`] refuses a request whose signature doesn't
//! cover its headers, [`conditions`] checks `If-Match` and the like against the object, and [`url`]
//! encodes the keys of a listing.
//!
//! This crate doesn't depend on the AWS SDK, because the mount and the CSI driver use this crate.

pub mod access;
pub mod conditions;
pub mod metrics;
pub mod port;
pub mod url;
