//! Records the log entries of tests for `scripts/freeze` (`released_logs.rs`).

use ebb_dataplane_protocol::{ProtocolVersion, codec};
use ebb_metaplane_protocol::{Command, LogEntry};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write;

/// A test's recording of a shard ends after this many bytes of entries.
const RECORDED_BYTES_MAX: usize = 48 << 10;

thread_local! {
    /// For each shard: the recorded bytes, and how often it was formatted.
    static PROGRESS: RefCell<BTreeMap<u8, (usize, u32)>> = RefCell::default();
}

/// Appends an entry to the running test's log of `shard`, if `EBB_RECORD_LOGS` names a directory.
/// Only the test's first cluster is recorded.
pub fn record(shard: u8, entry: &LogEntry) {
    let Some(dir) = std::env::var_os("EBB_RECORD_LOGS") else { return };
    let encoded = codec::encode(entry, ProtocolVersion::NEWEST);
    let is_wanted = PROGRESS.with_borrow_mut(|all| {
        let (bytes, formats) = all.entry(shard).or_default();
        *bytes = bytes.saturating_add(encoded.len());
        *formats += u32::from(matches!(entry.commands[..], [Command::Format { .. }]));
        *bytes <= RECORDED_BYTES_MAX && *formats <= 1
    });
    if let (true, Some(test)) = (is_wanted, std::thread::current().name()) {
        let path = std::path::Path::new(&dir).join(format!("{test}.{shard}"));
        let mut file =
            std::fs::File::options().create(true).append(true).open(path).expect("opened");
        writeln!(file, "{}", hex::encode(encoded)).expect("written");
    }
}
