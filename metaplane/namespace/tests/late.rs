//! Batches that arrive after the end of their session (PROTOCOL R143).

use crate::common::*;
use ebb_dataplane_protocol::{InlineData, InodeId, Lineage, SessionId};
use ebb_metaplane_protocol::attr::SetAttr;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, ChangeBatch, DelegatedChange, DelegatedChangeKind,
    DelegatedInodeAttrs, DelegatedRename,
};
use ebb_metaplane_protocol::command::{Command, OpOutcome};
use ebb_metaplane_protocol::lock::{LockMode, RangeLockRequest};
use ebb_metaplane_protocol::op::WriteCommitRequest;
use ebb_metaplane_protocol::xattr::SetXattrCondition;
use ebb_metaplane_protocol::{FileKind, FsResult, Op, UnixNanos};

/// A client that has made `open` and `closed` in its directory, and whose session has then ended.
struct Paused {
    w: World,
    old: SessionId,
    new: SessionId,
    other: SessionId,
    dir: InodeId,
    open: InodeId,
    closed: InodeId,
    /// Its next inode number, and the time of its queued changes.
    number: u64,
    at: UnixNanos,
}

/// What another client does with a file. Except with `KeepOpen`, it closes the file afterwards.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Use {
    Read,
    KeepOpen,
    OpenToWrite,
    Lock,
    Write,
    WriteWithSlowClock,
    Truncate,
    SetXattr,
    Link,
    RenameAndBack,
}

const USES: [Use; 10] = {
    use Use::*;
    [
        Read,
        KeepOpen,
        OpenToWrite,
        Lock,
        Write,
        WriteWithSlowClock,
        Truncate,
        SetXattr,
        Link,
        RenameAndBack,
    ]
};
/// The paused client's clock is right, or an hour ahead.
const AHEAD_NS: [i64; 2] = [0, 3_600_000_000_000];

impl Paused {
    fn new() -> Self {
        let mut w = World::new();
        let [old, new, other] = [(); 3].map(|()| w.session());
        let dir = w.mkdir(old, InodeId::ROOT, "d").expect("made");
        assert!(w.delegate(old, dir));
        let open = w.make(old, dir, "open", None).expect("made");
        let closed = w.make(old, dir, "closed", Some(b"closed")).expect("made");
        let (number, at) =
            (w.batch(old, vec![], &[]).reserved_inodes.first().expect("left"), UnixNanos(w.now));
        w.done(Command::EndSessions(vec![old]));
        Self { w, old, new, other, dir, open, closed, number, at }
    }

    /// Sends its batch number `n`. `false`: changes were dropped.
    fn send(&mut self, n: u64, changes: &[DelegatedChange]) -> FsResult<bool> {
        let batch = ChangeBatch { session: self.old, ..batch(1_000 + n, changes.to_vec(), &[]) };
        let outcome = self.w.op(self.new, Op::Batch(batch))?;
        Ok(
            matches!(outcome, OpOutcome::Applied(applied) if applied.dirs_with_dropped_changes.is_empty()),
        )
    }

    fn set(&self, inode: InodeId, mode: u32, inline_data: Option<&[u8]>) -> DelegatedChange {
        let stat = DelegatedInodeAttrs { mode, ctime: self.at, ..DelegatedInodeAttrs::default() };
        let kind = DelegatedChangeKind::Set {
            lineage: Lineage(1),
            stat,
            inline_data: inline_data.map(|b| InlineData(b.to_vec())),
        };
        DelegatedChange { dir: self.dir, inode, kind }
    }

    fn remove(&self, inode: InodeId, name: &str) -> DelegatedChange {
        let kind =
            DelegatedChangeKind::Remove { name: name.into(), at: self.at, lineage: Lineage(1) };
        DelegatedChange { dir: self.dir, inode, kind }
    }

    /// Renames `closed`. The client has seen the file `replaced` at the new name.
    fn rename(&self, new_name: &str, replaced: Option<InodeId>) -> DelegatedChange {
        let rename = DelegatedRename {
            name: "closed".into(),
            new_dir: self.dir,
            new_name: new_name.into(),
            at: self.at,
            replaced: replaced.map(|inode| (inode, Lineage(1))),
        };
        let kind = DelegatedChangeKind::Rename(rename);
        DelegatedChange { dir: self.dir, inode: self.closed, kind }
    }

    /// Another client uses a file of the directory.
    fn use_file(&mut self, name: &str, how: Use) {
        let (w, other, dir) = (&mut self.w, self.other, self.dir);
        let inode = w.lookup(dir, name).expect("there").inode;
        let writes = matches!(how, Use::OpenToWrite | Use::Write | Use::WriteWithSlowClock);
        let mut file = w.open(other, inode, if writes { WRITE } else { READ }).expect("opened");
        let done = match how {
            Use::KeepOpen => return,
            Use::Read | Use::OpenToWrite => Ok(()),
            Use::Write => w.write(&mut file, 0, b"theirs, longer"),
            Use::WriteWithSlowClock => {
                let (end_offsets_by_generation, mtime, attr_changes) =
                    (Vec::new(), Some(UnixNanos(1)), SetAttr::default());
                w.op(
                    other,
                    Op::Commit(WriteCommitRequest {
                        inode,
                        end_offsets_by_generation,
                        mtime,
                        attr_changes,
                    }),
                )
                .map(drop)
            }
            Use::Lock => {
                let lock = RangeLockRequest {
                    owner: 1,
                    first_byte: 0,
                    last_byte: 9,
                    mode: LockMode::Shared,
                    pid: 1,
                };
                w.op(other, Op::Lock { inode, file: 1, lock, wait: false }).map(drop)
            }
            Use::Truncate => w.truncate(other, inode, 1),
            Use::SetXattr => {
                let (name, value, how) = (b"user.a".into(), Some(vec![1]), SetXattrCondition::Any);
                w.op(other, Op::SetXattr { inode, name, value, how }).map(drop)
            }
            Use::Link => w.link(other, inode, InodeId::ROOT, "link").map(drop),
            Use::RenameAndBack => {
                [(name, "away"), ("away", name)].into_iter().try_for_each(|(from, to)| {
                    let (name, new_name) = (from.into(), to.into());
                    let rename = Op::Rename {
                        parent: dir,
                        name,
                        new_parent: dir,
                        new_name,
                        flags: 0,
                        caller_uid: None,
                    };
                    w.op(other, rename).map(drop)
                })
            }
        };
        done.expect("used");
        w.close(file).expect("closed");
    }

    /// The contents of the files in the bucket, by their names.
    fn stored(&mut self) -> Vec<String> {
        self.w.settle_all();
        let content = |name| self.w.bucket.objects[&format!("d/{name}")].body.clone();
        self.w.names(self.dir).into_iter().map(content).flat_map(String::from_utf8).collect()
    }
}

#[test]
fn a_late_batch_is_applied_once_with_its_inode_numbers_and_waits_for_a_new_holder() {
    let mut it = Paused::new();
    let made = [making(it.number, it.dir, "new", Some(b"new"))];
    assert!(it.w.delegate(it.other, it.dir));
    assert!(is_again(&it.send(1, &made)));
    it.w.give_back(it.other, ALL_DELEGATED_DIRS_WILDCARD);
    assert_eq!(it.send(1, &made), Ok(true));
    assert_eq!(it.w.lookup(it.dir, "new").expect("there").inode, made[0].inode);
    it.w.unlink(it.other, it.dir, "new").expect("removed");
    assert_eq!(it.send(1, &made), Ok(true));
    assert_eq!(it.send(2, &made), Ok(false), "the number is used");
    assert_eq!(it.w.names(it.dir), ["closed", "open"]);
}

#[test]
fn a_late_batch_undoes_no_change_of_another_client() {
    let mut it = Paused::new();
    let (dir, inode) = (it.dir, it.closed);
    let set = SetAttr { mode: Some(0o400), ..SetAttr::default() };
    it.w.op(it.other, Op::SetAttr { inode, set }).expect("a chmod");
    let again = making(it.number, dir, "closed", Some(b"again"));
    let changes = [it.set(inode, 0o666, None), it.remove(inode, "closed"), again];
    assert_eq!(it.send(1, &changes), Ok(true));
    assert_eq!(it.w.attr(inode).mode, 0o400);
    assert_eq!(it.stored(), ["closed", "again", ""]);
}

/// Runs a check for each use of the file `name`, and each clock. Names all for which it fails.
fn check_each_use(name: &str, holds: impl Fn(Paused, Use) -> bool) {
    let cases = USES.into_iter().flat_map(|how| AHEAD_NS.map(|ahead_ns| (how, ahead_ns)));
    let failed = Vec::from_iter(cases.filter(|&(how, ahead_ns)| {
        let mut it = Paused::new();
        it.at.0 += ahead_ns;
        it.use_file(name, how);
        !holds(it, how)
    }));
    assert_eq!(failed, []);
}

#[test]
fn a_late_unlink_spares_a_file_that_another_client_has_used_with_any_clock() {
    check_each_use("closed", |mut it, how| {
        assert_eq!(it.send(1, &[it.remove(it.closed, "closed")]), Ok(true));
        it.w.lookup(it.dir, "closed").is_ok() == (how != Use::Read)
    });
}

#[test]
fn a_late_chmod_is_skipped_only_after_a_change_with_any_clock() {
    check_each_use("closed", |mut it, how| {
        assert_eq!(it.send(1, &[it.set(it.closed, 0o123, None)]), Ok(true));
        let is_unchanged = matches!(how, Use::Read | Use::KeepOpen | Use::OpenToWrite | Use::Lock);
        (it.w.attr(it.closed).mode == 0o123) == is_unchanged
    });
}

#[test]
fn late_inline_data_replaces_no_file_that_another_client_has_changed_or_locked() {
    check_each_use("open", |mut it, how| {
        assert_eq!(it.send(1, &[it.set(it.open, 0o600, Some(b"ours"))]), Ok(true));
        let stays = it.w.lookup(it.dir, "open").expect("there").inode == it.open;
        let is_ours = |name: &String| it.w.lookup(it.dir, name).expect("there").size == 4;
        it.w.names(it.dir).iter().any(is_ours) && stays != matches!(how, Use::Read | Use::KeepOpen)
    });
}

#[test]
fn a_late_rmdir_spares_a_directory_in_which_another_client_has_made_a_name() {
    for (is_used, ahead_ns) in [(false, 0), (true, 0), (true, AHEAD_NS[1])] {
        let mut it = Paused::new();
        let mut mkdir = making(it.number, it.dir, "sub", None);
        if let DelegatedChangeKind::Make { kind, .. } = &mut mkdir.kind {
            *kind = FileKind::Directory;
        }
        let sub = mkdir.inode;
        assert_eq!(it.send(1, &[mkdir]), Ok(true));
        if is_used {
            it.w.put_file(it.other, sub, "removed", b"");
            it.w.unlink(it.other, sub, "removed").expect("removed");
        }
        it.at.0 += ahead_ns;
        assert_eq!(it.send(2, &[it.remove(sub, "sub")]), Ok(true));
        assert_eq!(it.w.lookup(it.dir, "sub").is_ok(), is_used, "{ahead_ns} ns ahead");
    }
}

#[test]
fn late_batches_of_two_sessions_count_in_the_order_of_their_delegations() {
    for order in [[0, 1], [1, 0]] {
        let mut it = Paused::new();
        assert!(it.w.delegate(it.other, it.dir));
        it.w.done(Command::EndSessions(vec![it.other]));
        let chmods = [(it.old, 0o111), (it.other, 0o222)];
        for (session, mode) in order.map(|n| chmods[n]) {
            it.old = session;
            assert_eq!(it.send(1, &[it.set(it.closed, mode, None)]), Ok(true));
        }
        assert_eq!(it.w.attr(it.closed).mode, 0o222, "{order:?}");
    }
}

#[test]
fn late_inline_data_is_stored_although_its_empty_file_was_flushed_or_written() {
    for event in ["nothing", "a flush", "a delegation", "a write"] {
        let mut it = Paused::new();
        let mut right = vec!["closed", "ours"];
        match event {
            "a flush" => it.w.settle_all(),
            "a delegation" => {
                assert!(it.w.delegate(it.other, it.dir));
                assert_eq!(it.stored(), ["closed", ""], "the flush waits for no inline data");
                it.w.give_back(it.other, ALL_DELEGATED_DIRS_WILDCARD);
            }
            "a write" => {
                let mut file = it.w.open(it.other, it.open, WRITE).expect("opened");
                it.w.write(&mut file, 0, b"theirs").expect("written");
                it.w.close(file).expect("closed");
                right.insert(1, "theirs");
            }
            _ => {}
        }
        let ctime = it.w.attr(it.dir).ctime;
        assert_eq!(it.send(1, &[it.set(it.open, 0o600, Some(b"ours"))]), Ok(true), "{event}");
        assert_eq!(it.send(2, &[it.set(it.open, 0o444, None)]), Ok(true), "{event}");
        assert_eq!(it.w.attr(it.dir).ctime, ctime, "a late chmod of it must not be skipped");
        assert_eq!(it.stored(), right, "{event}");
        let name = it.w.names(it.dir).pop().expect("a name");
        assert_eq!(it.w.lookup(it.dir, &name).expect("there").mode, 0o444, "{event}");
    }
}

#[test]
fn a_late_batch_gets_nothing_beyond_a_quota_and_nothing_after_that() {
    let mut it = Paused::new();
    it.w.volume("d", 10, 100).expect("made");
    it.w.stamp_all();
    assert_eq!(it.send(1, &[making(it.number, it.dir, "new", Some(&[1; 99]))]), Ok(false));
    assert_eq!(it.send(2, &[making(it.number + 1, it.dir, "_SUCCESS", None)]), Ok(false));
    assert_eq!(it.w.names(it.dir), ["closed", "open"]);
}

#[test]
fn no_change_follows_inline_data_that_is_lost() {
    let mut it = Paused::new();
    let (parent, name, new_name) = (it.dir, b"open".to_vec(), b"moved".to_vec());
    let rename = Op::Rename {
        parent,
        name,
        new_parent: InodeId::ROOT,
        new_name,
        flags: 0,
        caller_uid: None,
    };
    it.w.op(it.other, rename).expect("moved");
    let changes = [it.set(it.open, 0, Some(b"x")), making(it.number, it.dir, "_SUCCESS", None)];
    assert_eq!(it.send(1, &changes), Ok(false));
    assert_eq!(it.w.names(it.dir), ["closed"]);
}

#[test]
fn a_repeated_late_batch_reports_its_removed_directory_again() {
    let mut it = Paused::new();
    it.w.unlink(it.other, it.dir, "open").expect("removed");
    assert_eq!(it.send(1, &[it.set(it.open, 0, Some(b"x"))]), Ok(true), "the unlink is later");
    it.w.unlink(it.other, it.dir, "closed").expect("removed");
    it.w.op(it.other, Op::Rmdir { parent: InodeId::ROOT, name: b"d".into(), caller_uid: None })
        .expect("removed");
    let made = [making(it.number, it.dir, "new", None)];
    assert_eq!([it.send(2, &made), it.send(2, &made)], [Ok(false), Ok(false)]);
}

#[test]
fn the_late_close_of_an_empty_file_keeps_the_inode_that_others_have_open() {
    let mut it = Paused::new();
    it.w.open(it.other, it.open, Default::default()).expect("opened");
    assert_eq!(it.send(1, &[it.set(it.open, 0o600, Some(b""))]), Ok(true));
    let found = it.w.lookup(it.dir, "open").expect("there");
    assert_eq!((found.inode, found.mode), (it.open, 0o600));
}

#[test]
fn files_that_a_late_batch_may_name_are_not_evicted() {
    for has_new_holder in [false, true] {
        let mut it = Paused::new();
        if has_new_holder {
            assert!(it.w.delegate(it.other, it.dir));
            it.w.give_back(it.other, it.dir);
        }
        let newer = it.w.put_file(it.other, it.dir, "newer", b"newer");
        it.w.settle_all();
        assert_eq!(it.w.evict_all(), [newer]);
        let changes = [it.set(it.open, 0o600, Some(b"ours")), it.remove(it.closed, "closed")];
        assert_eq!(it.send(1, &changes), Ok(true));
        it.w.list_all_below(it.dir);
        assert_eq!(it.stored(), ["newer", "ours"]);
    }
}

#[test]
fn a_replacement_file_is_not_evicted_between_two_late_batches() {
    for has_new_holder in [false, true] {
        let mut it = Paused::new();
        it.w.settle_all();
        assert_eq!(it.send(1, &[it.set(it.open, 0o600, Some(b"ours"))]), Ok(true));
        assert_ne!(it.w.lookup(it.dir, "open").expect("there").inode, it.open, "it is replaced");
        if has_new_holder {
            assert!(it.w.delegate(it.other, it.dir));
            it.w.give_back(it.other, it.dir);
        }
        let newer = it.w.put_file(it.other, it.dir, "newer", b"newer");
        it.w.settle_all();
        assert_eq!(it.w.evict_all(), [newer]);
        assert_eq!(it.send(2, &[it.set(it.open, 0o444, None)]), Ok(true));
        assert_eq!(it.w.lookup(it.dir, "open").expect("there").mode, 0o444);
    }
}

#[test]
fn a_late_create_waits_for_a_listing_and_spares_an_evicted_file_of_its_name() {
    let mut it = Paused::new();
    it.w.put_file(it.other, it.dir, "same", b"theirs");
    it.w.settle_all();
    assert_eq!(it.w.evict_all().len(), 1);
    let made = [making(it.number, it.dir, "same", Some(b"ours"))];
    assert!(is_again(&it.send(1, &made)));
    it.w.list_all_below(it.dir);
    assert_eq!(it.send(1, &made), Ok(true));
    assert_eq!(it.stored(), ["closed", "", "theirs", "ours"]);
}

#[test]
fn a_late_rename_neither_moves_nor_replaces_a_file_that_another_client_has_used() {
    for (how, used) in USES.into_iter().flat_map(|how| [(how, "closed"), (how, "open")]) {
        let mut p = Paused::new();
        p.use_file(used, how);
        assert_eq!(p.send(0, &[p.rename("open", Some(p.open))]), Ok(true));
        let conflict = format!("open.conflict-{:x}", p.closed.0);
        let name = match (how, used) {
            (Use::Read | Use::KeepOpen, _) => "open",
            (_, "closed") => "closed",
            _ => &conflict,
        };
        assert_eq!(p.w.lookup(p.dir, name).map(|a| a.inode), Ok(p.closed), "{how:?} {used}");
    }
}

#[test]
fn a_late_rename_to_a_name_that_was_free_keeps_both_files() {
    let mut p = Paused::new();
    let theirs = p.w.put_file(p.other, p.dir, "new", b"theirs");
    assert_eq!(p.send(0, &[p.rename("new", None)]), Ok(true));
    assert_eq!(p.w.names(p.dir), ["new", &format!("new.conflict-{:x}", p.closed.0), "open"]);
    assert_eq!(p.w.lookup(p.dir, "new").map(|attr| attr.inode), Ok(theirs));
}

#[test]
fn nothing_follows_a_late_rename_out_of_a_directory_that_is_gone() {
    let mut p = Paused::new();
    let gone = p.w.mkdir(p.other, p.dir, "tmp").expect("made");
    p.w.op(p.other, Op::Rmdir { parent: p.dir, name: "tmp".into(), caller_uid: None })
        .expect("removed");
    let make = making(p.number, gone, "closed", Some(b"next version"));
    let rename = DelegatedChange { dir: gone, inode: make.inode, ..p.rename("next", None) };
    assert_eq!(p.send(0, &[make, rename, p.remove(p.closed, "closed")]), Ok(false));
    assert_eq!(p.w.names(p.dir), ["closed", "open"]);
}
