//! A voter's first start on a log of version 2, in each of its forms.

use super::super::disk::HostDisk;
use super::super::log::{LogOptions, decode_entry, encode_entry};
use super::super::{Entry, LeaderId, LogId};
use super::*;
use ebb_dataplane_protocol::{Generation, InodeId};
use ebb_metaplane_protocol::flush::WriteGenerationSealResult;
use ebb_metaplane_protocol::{Command, UnixNanos};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, RaftLogReader};
use std::sync::Arc;

/// The `voter.json` of the early form. Release 0.2.0 has the same until it has marked the file.
const UNMARKED: &str = r#"{"id":1,"store":"ab","joined":true,"cluster_version":2}"#;
const MARKED: &str = r#"{"id":1,"store":"ab","joined":true,"cluster_version":2,"log_version":2}"#;

fn log_entry(command: Command) -> LogEntry {
    LogEntry { leader_time: UnixNanos(1), commands: vec![command] }
}

/// An entry with a field that the early form lacks.
fn sealed() -> LogEntry {
    log_entry(Command::FlushSealed(vec![WriteGenerationSealResult {
        inode: InodeId(2),
        sealed_generation: Generation(1),
        has_dirty_data: true,
        written_end_offset: 1,
        request_nonce: 1,
        put_signature_expires_at_unix_s: None,
        order_checked_at: None,
    }]))
}

fn early() -> Vec<u8> {
    codec::encode_early(&sealed())
}

fn released() -> Vec<u8> {
    codec::encode(&sealed(), ProtocolVersion(2))
}

fn plain(version: u8) -> Vec<u8> {
    codec::encode(&log_entry(Command::Resize(1)), ProtocolVersion(version))
}

/// Like `plain(2)`, so many minutes later.
fn after_minutes(minutes: i64) -> Vec<u8> {
    let leader_time = UnixNanos(minutes * 60_000_000_000);
    codec::encode(&LogEntry { leader_time, ..log_entry(Command::Resize(1)) }, ProtocolVersion(2))
}

/// Opens the directory as a voter's start does.
fn open(dir: &Path, is_cluster_early: bool) -> (VoterIdentity, LogStore) {
    let disk: Arc<dyn Disk> = Arc::new(HostDisk);
    let options = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
    let mut own = VoterIdentity::load(&HostDisk, dir).expect("valid").expect("there");
    let log = LogStore::open(&disk, &dir.join("log"), options).expect("a log");
    settle_form(&mut own, &log, is_cluster_early, &HostDisk, dir).expect("settled");
    (own, log)
}

async fn append(log: &mut LogStore, encoded: Vec<u8>) {
    let index = log.last_log_id().map_or(0, |last| last.index + 1);
    let log_id = LogId::new(LeaderId { term: 1, node_id: 1 }, index);
    let payload = EntryPayload::Normal(Proposal::decode(encoded.into()).expect("valid"));
    log.append([Entry { log_id, payload }], IOFlushed::noop()).await.expect("appended");
    log.flush().await.expect("durable");
}

async fn stored(identity: &str, entries: Vec<Vec<u8>>) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("voter.json"), MARKED).expect("written");
    let (_, mut log) = open(dir.path(), false);
    for encoded in entries {
        append(&mut log, encoded).await;
    }
    log.close().await.expect("closed");
    std::fs::write(dir.path().join("voter.json"), identity).expect("written");
    dir
}

/// Whether each entry is early for a voter that gets it from this log.
async fn marks_at_a_follower(log: &mut LogStore) -> Vec<bool> {
    let is_early = |entry: &Entry| {
        let mut sent = Vec::new();
        encode_entry(entry, &mut sent);
        matches!(decode_entry(&sent).expect("valid").0.payload, EntryPayload::Normal(p) if p.is_early)
    };
    log.try_get_log_entries(..).await.expect("read").iter().map(is_early).collect()
}

#[tokio::test]
async fn only_a_log_that_release_2_cannot_have_written_counts_as_early() {
    for (identity, entries, marks) in [
        (UNMARKED, vec![plain(2), early()], vec![true, true]),
        (UNMARKED, vec![plain(1), plain(2), early()], vec![false, true, true]),
        (UNMARKED, vec![plain(1), plain(2), after_minutes(11)], vec![false, true, true]),
        (MARKED, vec![plain(2), after_minutes(11)], vec![false, false]),
        // Release 0.2.0 has stopped before its purge, or between that and the mark.
        (UNMARKED, vec![plain(1), after_minutes(60), after_minutes(61)], vec![false; 3]),
        (UNMARKED, vec![plain(2)], vec![false]),
        (UNMARKED, vec![plain(2), released()], vec![false, false]),
        (UNMARKED, vec![], vec![]),
    ] {
        let dir = stored(identity, entries).await;
        let (own, mut log) = open(dir.path(), false);
        assert_eq!(marks_at_a_follower(&mut log).await, marks, "{identity}");
        // An upgrade from release 0.2.0 must stay one that can be undone.
        let version = if marks.contains(&true) { 3 } else { 2 };
        assert_eq!(own.cluster_version, ProtocolVersion(version), "{identity} {marks:?}");
    }
}

#[tokio::test]
async fn the_form_of_a_log_outlives_later_entries_and_restarts() {
    for (first, later, marks) in [
        (vec![early()], vec![plain(2), plain(3)], vec![true, true, false]),
        (vec![plain(2)], vec![after_minutes(11)], vec![false, false]),
    ] {
        let dir = stored(UNMARKED, first).await;
        let (_, mut log) = open(dir.path(), false);
        for encoded in later {
            append(&mut log, encoded).await;
        }
        log.close().await.expect("closed");
        assert_eq!(marks_at_a_follower(&mut open(dir.path(), false).1).await, marks);
    }
}

#[tokio::test]
async fn only_a_log_without_a_proof_takes_the_form_of_its_cluster() {
    for (identity, entry, is_early) in
        [(UNMARKED, plain(2), true), (UNMARKED, released(), false), (MARKED, plain(2), false)]
    {
        let dir = stored(identity, vec![entry]).await;
        open(dir.path(), false).1.close().await.expect("closed");
        let (own, mut log) = open(dir.path(), true);
        assert_eq!(marks_at_a_follower(&mut log).await, [is_early], "{identity}");
        assert_eq!(VoterIdentity::load(&HostDisk, dir.path()).expect("valid"), Some(own));
    }
}
