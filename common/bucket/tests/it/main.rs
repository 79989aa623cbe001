//! The bucket's client with replies and metadata that other programs control.

mod bounds;
mod empty_pages;
mod given_up;
mod hostile_bytes;
