//! Code that all commands use.

pub mod admin;
pub mod child;
pub mod clock;
pub mod exit;
pub mod find;
pub mod log;
pub mod output;
pub mod runtime;
pub mod signals;
pub mod target;
