//! What the state machine knows about the bucket's keys.
//!
//! From the bucket: `ingest` applies a listing or a HEAD, and makes inodes for new objects.
//! `unmappable` notes keys that no path can show. If another program has put an object at the key
//! of a dirty file, `conflict` gives the local file another name. If it has replaced an object that
//! a partly dirty file still needs, `lost_base` sets that file aside.
//!
//! To the bucket: `key_state` logs each request before it is sent, at most one for each key. A
//! request that was given up without a reply stays in `dangling` while it may still take effect.
//! `uploads` lists the open multipart uploads.

pub(crate) mod conflict;
pub(crate) mod dangling;
pub(crate) mod ingest;
pub(crate) mod key_state;
pub(crate) mod lost_base;
pub(crate) mod unmappable;
pub(crate) mod uploads;
