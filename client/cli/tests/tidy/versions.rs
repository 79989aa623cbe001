//! Checks that each test of a protocol version has a name (docs/change/PROTOCOL-VERSIONS.md, V6).

use super::{code_only, lines, none, sources};

/// The file with the names, and the one with the limits.
const HOMES: [&str; 2] =
    ["common/dataplane-protocol/src/changes.rs", "common/dataplane-protocol/src/version.rs"];

fn compares_with_a_number(line: &str) -> bool {
    line.match_indices("ProtocolVersion(").any(|(at, name)| {
        let rest = &line[at + name.len()..];
        let Some(after) = rest.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(')')
        else {
            return false;
        };
        let is_operator = |word: Option<&str>| {
            word.is_some_and(|word| ["<", "<=", ">", ">=", "==", "!="].contains(&word))
        };
        is_operator(line[..at].split_whitespace().last())
            || is_operator(after.split_whitespace().next())
    })
}

#[test]
fn no_version_is_compared_with_a_number() {
    assert!(compares_with_a_number(concat!("if v >= Protocol", "Version(3) {")));
    assert!(compares_with_a_number(concat!("Protocol", "Version(3) < v")));
    assert!(!compares_with_a_number("|v| -> u8 { encode(v, ProtocolVersion(3)) }"));
    let mut offenders = Vec::new();
    for s in sources().iter().filter(|s| s.is_rust() && !HOMES.contains(&s.path.as_str())) {
        offenders.extend(lines(&s.path, &code_only(&s.text), compares_with_a_number));
    }
    none("a test of the version names a `ProtocolChange`", &offenders);
}
