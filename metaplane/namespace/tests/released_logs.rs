//! The logs of each version give the same replies and the same state as in its release
//! (docs/change/PROTOCOL-VERSIONS.md, V6, V8). Otherwise voters of two releases would diverge,
//! and so would a voter that replays a stored log.
//!
//! `scripts/freeze` makes `tests/released/N/logs.bin`. It runs this crate's other tests, which
//! record their log entries ([`crate::common::record`]). Of those logs it keeps a few that together
//! have each command and operation, with each kind of reply that any test has seen. It keeps
//! only what runs in version N.

use ebb_dataplane_protocol::released::released_files;
use ebb_dataplane_protocol::{ProtocolVersion, codec, crc32c, crc32c_append};
use ebb_metaplane_protocol::{Command, CommandReply, LogEntry};
use ebb_namespace::{MemKv, NamespaceStateMachine, StateReader};
use std::collections::BTreeSet;

/// The name of the test that made a log, and the log's encoded entries. Each entry has a digest of
/// its replies and of the whole state after it.
type Log = (String, Vec<(Vec<u8>, u32)>);

/// Applies an encoded entry, in the early form of version 2 if `is_early`. Returns its digest, and
/// the [`kind_of`] each of its commands.
fn apply(kv: &mut MemKv, encoded: &[u8], is_early: bool) -> (u32, Vec<String>) {
    let entry: LogEntry = codec::decode(encoded).expect("a released entry");
    let replies = match is_early {
        true => NamespaceStateMachine::apply_early_log_entry(kv, &entry),
        false => NamespaceStateMachine::apply_log_entry(kv, &entry),
    };
    let digest = crc32c(&match StateReader(kv).cluster_version() {
        ProtocolVersion::WITH_EARLY_FORM if is_early => codec::encode_early(&replies),
        version => codec::encode(&replies, version),
    });
    let parts = kv.0.iter().flat_map(|(key, value)| [key, value]);
    let add = |digest, part: &Vec<u8>| crc32c_append(digest ^ part.len() as u32, part);
    let kinds = entry.commands.iter().zip(&replies).map(|(command, reply)| kind_of(command, reply));
    (parts.fold(digest, add), kinds.collect())
}

/// Returns the names of the variants in a value's debug text, without those of ids and options.
fn variants_in(value: &impl std::fmt::Debug) -> Vec<String> {
    let text = format!("{value:?}");
    let outside_of_strings = text.split('"').step_by(2);
    let words = outside_of_strings.flat_map(|part| part.split(|c: char| !c.is_alphanumeric()));
    let is_variant = |word: &&str| {
        word.starts_with(char::is_uppercase)
            && !word.ends_with("Id")
            && !["Some", "None"].contains(word)
    };
    let mut seen = BTreeSet::new();
    words.filter(is_variant).filter(|word| seen.insert(*word)).map(str::to_owned).collect()
}

/// Describes a command and its reply by their variants, such as "Client Unlink … Err NotFound".
fn kind_of(command: &Command, reply: &CommandReply) -> String {
    let mut names = variants_in(command);
    names.extend(variants_in(reply).into_iter().take(3));
    format!(" {} ", names.join(" "))
}

/// Whether the entry's effect may depend on the cluster version. It doesn't for the two commands
/// with which a new cluster gets its version.
fn depends_on_cluster_version(entry: &LogEntry) -> bool {
    let sets_version = |command: &Command| {
        matches!(command, Command::RaiseClusterVersion(_) | Command::HoldUpgrade(_))
    };
    !entry.commands.iter().all(sets_version)
}

/// Whether `entry` needs a branch of `apply` for an earlier version than this program's own. The
/// tests format a state before they raise its version, so that step doesn't count.
fn needs_earlier_version(kv: &MemKv, entry: &LogEntry) -> bool {
    let state = StateReader(kv);
    state.cluster_version() < ProtocolVersion::NEWEST
        && state.is_formatted() == Ok(true)
        && depends_on_cluster_version(entry)
}

/// Chooses logs from the directory that `EBB_RECORD_LOGS` names. Takes the log with the most new
/// kinds of commands for its size, and so on, until none has a new kind.
fn choose_logs() -> Vec<Log> {
    let dir = std::env::var("EBB_RECORD_LOGS").expect("run scripts/freeze");
    let mut files = Vec::from_iter(std::fs::read_dir(dir).expect("recorded").flatten());
    files.sort_by_key(std::fs::DirEntry::file_name);
    let replay = |file: std::fs::DirEntry| {
        let (mut kv, text) =
            (MemKv::default(), std::fs::read_to_string(file.path()).expect("read"));
        let entry = |line| {
            let entry: LogEntry =
                codec::decode(&hex::decode(line).expect("digits")).expect("valid");
            if needs_earlier_version(&kv, &entry) {
                return None;
            }
            let version = codec::try_encode(&entry, StateReader(&kv).cluster_version());
            let encoded =
                version.unwrap_or_else(|_| codec::encode(&entry, ProtocolVersion::NEWEST));
            let (digest, kinds) = apply(&mut kv, &encoded, false);
            Some(((encoded, digest), kinds))
        };
        let entries = Vec::from_iter(text.lines().map_while(entry));
        (file.file_name().to_string_lossy().into_owned(), entries)
    };
    let recorded = Vec::from_iter(files.into_iter().map(replay));
    let (mut covered, mut chosen) = (BTreeSet::new(), Vec::new());
    loop {
        // The best start of any log: its new kinds per byte, the log, and its number of entries.
        let mut best = (0.0, 0, 0);
        for (at, (_, entries)) in recorded.iter().enumerate() {
            let (mut new, mut bytes) = (BTreeSet::new(), 0);
            for (count, ((encoded, _), kinds)) in (1..).zip(entries) {
                new.extend(kinds.iter().filter(|kind| !covered.contains(*kind)));
                bytes += encoded.len();
                let gain = new.len() as f64 / bytes as f64;
                best = if gain > best.0 { (gain, at, count) } else { best };
            }
        }
        let (gain, at, count) = best;
        if gain == 0.0 {
            return chosen;
        }
        let (name, entries) = (&recorded[at].0, &recorded[at].1[..count]);
        covered.extend(entries.iter().flat_map(|(_, kinds)| kinds));
        chosen.retain(|(shorter, _): &Log| shorter != name);
        chosen.push((name.clone(), entries.iter().map(|(entry, _)| entry.clone()).collect()));
    }
}

/// Replays the logs of a released file, and returns the kinds of their commands.
///
/// # Errors
/// Describes the first entry whose replies or state differ from those in the release.
fn replay(file: &[u8], is_early: bool) -> Result<String, String> {
    let mut kinds = String::new();
    for (name, entries) in codec::decode::<Vec<Log>>(file).expect("a released file") {
        let mut kv = MemKv::default();
        for (index, (encoded, released)) in entries.into_iter().enumerate() {
            let (digest, kind) = apply(&mut kv, &encoded, is_early);
            if digest != released {
                return Err(format!("did something else at entry {index} of {name}: {kind:?}"));
            }
            kinds.extend(kind);
        }
    }
    Ok(kinds)
}

#[test]
fn the_logs_of_the_early_form_replay_only_with_its_own_rules() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/2-early/logs.bin");
    let file = std::fs::read(path).expect("a released file");
    assert_eq!(replay(&file, true).map(|kinds| kinds.contains(" AssignZone ")), Ok(true));
    assert!(replay(&file, false).is_err(), "the forms have the same rules");
}

#[test]
fn the_logs_of_each_release_replay_to_the_same_replies_and_state() {
    let layouts = released_files_of_layouts();
    let freeze = || codec::encode(&choose_logs(), ProtocolVersion::FIRST);
    let released = released_files("logs.bin", freeze).into_iter().zip(layouts);
    for ((version, file), layouts) in released {
        let kinds = replay(&file, false).unwrap_or_else(|difference| {
            panic!("version {version} {difference}. Put the change behind a `ProtocolChange`")
        });
        let enums = ["Command", "ShardCommand", "BucketCommand", "Op"];
        let variants = enums.iter().flat_map(|name| {
            let start = format!("common/metaplane-protocol {name}: ");
            let line = layouts.lines().find_map(|line| line.strip_prefix(&start)).expect("listed");
            line.split(" | ").filter_map(|variant| variant.split('(').next())
        });
        let missing = Vec::from_iter(variants.filter(|name| !kinds.contains(&format!(" {name} "))));
        assert!(missing.is_empty(), "no log of version {version} has {missing:?}: add a test");
    }
}

/// The content of each released `layouts.txt`, oldest first. The tidy test writes that file.
fn released_files_of_layouts() -> Vec<String> {
    let path = |v| format!("{}/../../tests/released/{v}/layouts.txt", env!("CARGO_MANIFEST_DIR"));
    (1..).map_while(|version| std::fs::read_to_string(path(version)).ok()).collect()
}
