//! Files whose bytes go to the data nodes before their batch (PROTOCOL R252 and R253).

use crate::common::*;
use ebb_dataplane_protocol::{InodeId, Lineage, SessionId};
use ebb_metaplane_protocol::batch::{
    BatchOutcome, ChangeBatch, DelegatedChange, DelegatedChangeKind, DelegatedInodeAttrs,
    DelegatedRename,
};
use ebb_metaplane_protocol::command::{Command, OpOutcome};
use ebb_metaplane_protocol::staging::STAGED_FILE_BYTES_MAX;
use ebb_metaplane_protocol::{FsError, Op, UnixNanos};

const BYTES: &[u8] = b"staged bytes";

fn commit(dir: InodeId, inode: InodeId) -> DelegatedChange {
    let stat = DelegatedInodeAttrs { mode: 0o640, ..Default::default() };
    let kind = DelegatedChangeKind::Commit { lineage: Lineage(1), stat, size: BYTES.len() as u32 };
    DelegatedChange { dir, inode, kind }
}

/// A client whose `manifest` is in the log, and still empty. Its next batch makes `tmp`, closes it,
/// renames it to `data`, and closes the manifest.
struct Writer {
    w: World,
    session: SessionId,
    dir: InodeId,
    manifest: InodeId,
    data: InodeId,
    batch: ChangeBatch,
}

impl Writer {
    fn new() -> Self {
        let mut w = World::new();
        let session = w.session();
        let dir = w.mkdir(session, InodeId::ROOT, "d").expect("made");
        assert!(w.delegate(session, dir));
        let manifest = w.make(session, dir, "manifest", None).expect("made");
        let number = w.batch(session, vec![], &[]).reserved_inodes.first().expect("left");
        let make = making(number, dir, "tmp", None);
        let (data, name, new_name, at) = (make.inode, "tmp".into(), "data".into(), UnixNanos(2));
        let rename = DelegatedRename { name, new_dir: dir, new_name, at, replaced: None };
        let rename = DelegatedChange { kind: DelegatedChangeKind::Rename(rename), ..make.clone() };
        let changes = vec![make, commit(dir, data), rename, commit(dir, manifest)];
        let batch = ChangeBatch { session, ..batch(1_000, changes, &[]) };
        Self { w, session, dir, manifest, data, batch }
    }

    /// Stages and writes the files. Returns how many have got a grant.
    fn write(&mut self) -> usize {
        let written = self.w.stage_and_write(self.session, &self.batch, |_| BYTES.to_vec());
        self.batch.staged_writes = written.expect("staged");
        self.batch.staged_writes.len()
    }

    fn send(&mut self) -> BatchOutcome {
        match self.w.op(self.session, Op::Batch(self.batch.clone())) {
            Ok(OpOutcome::Applied(outcome)) => outcome,
            other => panic!("{other:?}"),
        }
    }

    fn end_session(&mut self) {
        self.w.done(Command::EndSessions(vec![self.session]));
        self.session = self.w.session();
    }

    /// Flushes everything, and returns the files in the bucket with their bytes.
    fn stored(&mut self) -> Vec<(String, Vec<u8>)> {
        self.end_session();
        self.w.settle_all();
        let files = self.w.bucket.objects.iter().filter(|(key, _)| !key.ends_with('/'));
        files.map(|(key, object)| (key.clone(), object.body.clone())).collect()
    }
}

#[test]
fn a_manifest_is_not_whole_if_its_client_dies_before_the_batch() {
    let mut it = Writer::new();
    assert_eq!(it.write(), 2);
    it.w.begin_flush(vec![it.manifest], false);
    assert!(it.w.begun.is_empty(), "a flush would store the bytes under the name");
    assert_eq!(it.stored(), [("d/manifest".into(), vec![])]);
    assert_eq!(it.w.read().attr_and_is_incomplete(it.data), Err(FsError::Stale));
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Nothing,
    SessionEnds,
    GroupMoves,
    /// A server that has died gets new grants, which it never uses.
    StagedAgain,
}

#[test]
fn both_files_arrive_after_any_events_between_the_steps() {
    use Event::*;
    let all = [Nothing, SessionEnds, GroupMoves, StagedAgain];
    for events in (0..64).map(|n| [n % 4, n / 4 % 4, n / 16].map(|at| all[at])) {
        println!("{events:?}");
        let mut it = Writer::new();
        let happen = |it: &mut Writer, event| match event {
            Nothing => {}
            SessionEnds => it.end_session(),
            GroupMoves => {
                let staged = Vec::from_iter(it.batch.staged_writes.iter().map(|write| write.inode));
                it.w.done(Command::DiscardStaged(staged.clone()));
                it.w.deliver_all();
                it.w.begin_flush(staged, true);
                while let Some(ticket) = it.w.begun.pop() {
                    let plan = it.w.seal(&ticket);
                    it.w.take_plan(ticket.inode, plan);
                }
            }
            StagedAgain => _ = it.w.op(it.session, Op::Stage(it.batch.stage_request())),
        };
        happen(&mut it, events[0]);
        let outcome = [events[1], events[2], Nothing].into_iter().find_map(|event| {
            assert_eq!(it.w.names(it.dir), ["manifest"]);
            assert_eq!((it.write(), it.w.attr(it.manifest).size), (2, 0));
            happen(&mut it, event);
            Some(it.send()).filter(|outcome| !outcome.must_stage_again)
        });
        assert_eq!(outcome.expect("applied").dirs_with_dropped_changes, []);
        assert_eq!(it.w.read().handle_count(it.session), Ok(Some(0)));
        let inodes = ["data", "manifest"].map(|n| it.w.lookup(it.dir, n).expect("there").inode);
        assert!(events.contains(&SessionEnds) || inodes == [it.data, it.manifest]);
        assert_eq!(it.stored(), ["d/data", "d/manifest"].map(|key| (key.into(), BYTES.into())));
    }
}

#[test]
fn a_batch_that_was_applied_gets_no_grants() {
    for is_late in [false, true] {
        let mut it = Writer::new();
        it.write();
        it.send();
        it.w.truncate(it.session, it.data, 0).expect("truncated");
        if is_late {
            it.end_session();
        }
        assert_eq!(it.write(), 0, "the old bytes would replace newer ones");
        assert_eq!(it.send().dirs_with_dropped_changes, []);
    }
}

#[test]
fn late_bytes_replace_no_file_that_another_client_has_written() {
    let mut it = Writer::new();
    it.write();
    it.end_session();
    it.write();
    let other = it.w.session();
    let mut file = it.w.open(other, it.manifest, WRITE).expect("opened");
    assert_eq!(it.send().dirs_with_dropped_changes, []);
    it.w.write(&mut file, 0, b"theirs").expect("written");
    it.w.close(file).expect("closed");
    let conflict = format!("d/manifest.conflict-{:x}", it.manifest.0);
    let all = [("d/data", BYTES), ("d/manifest", b"theirs"), (&conflict, BYTES)];
    assert_eq!(it.stored(), all.map(|(key, bytes)| (key.into(), bytes.into())));
}

#[test]
fn a_file_without_acknowledged_bytes_gets_no_name() {
    let mut it = Writer::new();
    it.write();
    it.batch.staged_writes.clear();
    assert_eq!(it.send().dirs_with_dropped_changes, [it.dir]);
    assert_eq!(it.stored(), [("d/manifest".into(), vec![])]);
}

#[test]
fn a_session_stages_only_its_own_numbers_and_each_once() {
    let mut it = Writer::new();
    let (w, session) = (&mut it.w, it.session);
    let thief = w.session();
    let own = w.mkdir(thief, InodeId::ROOT, "own").expect("made");
    assert!(w.delegate(thief, own));
    let number = w.batch(thief, vec![], &[]).reserved_inodes.first().expect("left");
    let full = w.make(thief, own, "full", Some(b"x")).expect("made");
    let id = |number, dir| making(number, dir, "", None).inode;
    let changes = vec![
        commit(own, id(it.data.with_pg_pool_and_shard_bits(0).0, own)),
        commit(own, it.manifest),
        commit(own, full),
        commit(own, own),
        commit(it.dir, id(number + 1, it.dir)),
        commit(own, id(number + 1_000_000, own)),
        commit(own, id(number + 2, own)),
        commit(own, id(number + 2, own)),
    ];
    let stolen = ChangeBatch { session: thief, ..batch(1_000, changes, &[]) };
    let written = w.stage_and_write(thief, &stolen, |_| BYTES.to_vec()).expect("answered");
    assert_eq!(Vec::from_iter(written.iter().map(|write| write.inode)), [id(number + 2, own)]);
    let link = Op::Link { inode: written[0].inode, parent: own, name: "free".into() };
    assert_eq!(w.op(thief, link), Err(FsError::NotFound), "it would pass the quota");
    assert!(!w.queue(thief, making(number + 2, own, "twice", Some(b"x"))));

    let mut request = it.batch.stage_request();
    request.files[0].size = STAGED_FILE_BYTES_MAX as u32 + 1;
    assert!(matches!(w.op(session, Op::Stage(request)), Err(FsError::Invalid(_))));
}
