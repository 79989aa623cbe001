//! Values as people type them, with one parser for each kind. Options, mount options, settings
//! files and Python all use these, so they accept the same forms.
//!
//! `units.rs` parses sizes and durations. `files.rs` expands `~`, and reads small files such as
//! keys. [`setting`] applies the parsers to the fields of a settings file.
//!
//! Values that another system defines, such as Kubernetes' quantities, are not parsed here.

mod files;
pub mod setting;
mod units;

pub use files::{expand_home, read_small_file, read_small_file_bytes};
pub use units::{parse_bytes, parse_duration, parse_period_s, parse_seconds};
