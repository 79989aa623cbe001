//! Checks that no decision of the product depends on the text of a message.
//!
//! The check knows a message by the usual names of its variable, so it finds only the usual forms.

use super::{Source, code_only, lines, none, sources};

/// How the code names a message.
const MESSAGES: [&str; 6] = ["why", "message", "reason", "warning", "description", "to_string()"];
/// The methods that search a text.
const SEARCHES: [&str; 5] =
    [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix(", ".strip_suffix("];
/// The files that turn a text into a type.
const PARSERS: [&str; 7] = [
    // Texts that released programs send.
    "common/metaplane-protocol/src/retry.rs",
    "common/metaplane-protocol/src/warning.rs",
    "common/rpc/src/handshake.rs",
    // Texts of others: the stores and their SDK, s3s, and fusermount3.
    "common/bucket/src/driver/google.rs",
    "common/bucket/src/transport/classify.rs",
    "client/gateway/src/receive.rs",
    "client/cli/src/mount/commands.rs",
];

/// Whether a line of [`code_only`] searches a message, or compares it with a fixed text.
fn reads_message(line: &str) -> bool {
    let is_fixed_text = |operand: &str| {
        let is_in_path = |c: char| c.is_alphanumeric() || "_:".contains(c);
        let path = operand.split(|c| !is_in_path(c)).next().unwrap_or_default();
        let name = path.rsplit(':').next().unwrap_or_default();
        let is_constant = !name.is_empty() && !name.contains(char::is_lowercase);
        // A literal has become blanks.
        is_constant || operand.starts_with(' ')
    };
    let is_read = |rest: &str| {
        let operand = rest.strip_prefix(" == ").or(rest.strip_prefix(" != "));
        operand.is_some_and(is_fixed_text) || SEARCHES.iter().any(|call| rest.starts_with(call))
    };
    MESSAGES.iter().any(|name| line.split(name).skip(1).any(is_read))
}

fn is_product(source: &Source) -> bool {
    let path = &source.path;
    let is_test = path.contains("tests/") || path.ends_with("tests.rs");
    source.is_rust() && !is_test && !path.starts_with("bench/")
}

#[test]
fn no_decision_depends_on_the_text_of_a_message() {
    let mut offenders = Vec::new();
    for source in sources().iter().filter(|s| is_product(s) && !PARSERS.contains(&&*s.path)) {
        let product = source.text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        offenders.extend(lines(&source.path, &code_only(product), reads_message));
    }
    none("decide by a variant, such as RetryReason, FailureCause or WarningKind", &offenders);
}

#[test]
fn a_comparison_of_texts_is_told_from_one_of_variants() {
    let reads = |line: &str| reads_message(&code_only(line));
    assert!(reads(r#"if why == "locked" {"#));
    assert!(reads("if why != texts::LOCKED {"));
    assert!(reads("f.error_message.ends_with(SUFFIX)"));
    assert!(reads(r#"e.to_string().contains("busy")"#));
    assert!(!reads("if reason == RetryReason::Locked {"));
    assert!(!reads("if why != last_reason {"));
}
