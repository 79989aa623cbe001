//! Reports a test that this machine can't run. Rust's test harness would count it as passed.

#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test's own report")]

use std::io::Write;

/// Adds the running test to the file that `EBB_NOT_RUN` names. `scripts/test` sets that variable,
/// and lists those tests in its closing line. The caller then returns from the test.
///
/// # Panics
/// The variable isn't set, so nothing would report the test.
pub fn not_run(why: impl std::fmt::Display) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    let Some(path) = std::env::var_os("EBB_NOT_RUN") else {
        panic!("{test} has not run: {why}. `scripts/test` lists such tests, and goes on");
    };
    let file = std::fs::OpenOptions::new().append(true).create(true).open(path);
    let line = format!("{test} ({why})\n");
    file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the list of EBB_NOT_RUN");
}
