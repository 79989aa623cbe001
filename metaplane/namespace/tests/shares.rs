//! What one user's sessions can add to the state, all together: inline data (R151) and names
//! (R152).

use crate::common::{READ, World, batch, is_again, making};
use ebb_dataplane_protocol::*;
use ebb_metaplane_protocol::batch::{
    ALL_DELEGATED_DIRS_WILDCARD, CHANGES_PER_BATCH_MAX, ChangeBatch,
};
use ebb_metaplane_protocol::command::{Command, CommandReply, OpOutcome};
use ebb_metaplane_protocol::job::TmpfileTargetDirKind;
use ebb_metaplane_protocol::op::{FileReplaceCondition, Op};
use ebb_metaplane_protocol::rights::SessionTokenInfo;
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTableChange};
use ebb_metaplane_protocol::{FsError, FsResult};

const ROOT: InodeId = InodeId::ROOT;
const ADA: UserId = UserId(1);
const BOB: UserId = UserId(2);
static LARGE: [u8; InlineData::BYTES_MAX] = [1; InlineData::BYTES_MAX];
/// The weight of such a file's inline data.
const WEIGHT: usize = InlineData::BYTES_MAX - (2 << 10);

/// Ada has the volumes `ada` and `more`, and Bob has `bob`. Each volume, and each user's jobs, may
/// have this many names.
fn team(names: u64) -> World {
    let (mut w, limits) = (World::new(), QuotaLimits { names, ..QuotaLimits::default() });
    w.check_every = 5_000;
    let s = w.session();
    for name in ["ada", "bob"] {
        let (name, logins, job_limits) = (name.into(), Vec::new(), Some(limits));
        w.change(&UserTableChange::AddUser { name, is_admin: None, logins, job_limits })
            .expect("added");
    }
    for (path, owner) in [("ada", "ada"), ("more", "ada"), ("bob", "bob")] {
        w.mkdir(s, ROOT, path).expect("made");
        let (path, owner) = (path.into(), Some(owner.into()));
        w.change(&UserTableChange::CreateVolume { path, owner, limits }).expect("made");
    }
    w
}

impl World {
    fn session_of(&mut self, user: UserId) -> SessionId {
        let (client, version) =
            (1_000 + self.nonce(), self.read().user_table_version().expect("read"));
        let holder = Some(SessionTokenInfo {
            user,
            token_identity_hash: user.0.into(),
            expires_at_unix_s: u64::MAX,
            id: None,
            user_table_version: version,
        });
        match self.apply(Command::OpenSession {
            client,
            label: String::new(),
            holder,
            sessions_max: u64::MAX,
        }) {
            CommandReply::Session(Ok(session)) => session,
            other => panic!("{other:?}"),
        }
    }

    fn top(&self, volume: &str) -> InodeId {
        self.lookup(ROOT, volume).expect("there").inode
    }

    fn new_job(&mut self, s: SessionId) -> InodeId {
        crate::jobs::begin(self, s, "job", 600_000).expect("begun").dir
    }

    fn new_dir(&mut self, s: SessionId, parent: InodeId) -> FsResult<InodeId> {
        let name = self.nonce().to_string();
        self.mkdir(s, parent, &name)
    }

    fn put_large(&mut self, s: SessionId, dir: InodeId) -> FsResult<()> {
        let name = self.nonce().to_string();
        self.put(s, dir, &name, &LARGE, FileReplaceCondition::Nothing)
            .map(|_| self.expected.clear())
    }

    /// Puts inline files until one is refused. Returns their weight in MiB.
    fn fill_with_inline_files(&mut self, s: SessionId, dir: InodeId) -> usize {
        ((0..10_000).take_while(|_| self.put_large(s, dir).is_ok()).count() * WEIGHT) >> 20
    }

    /// Makes a file for each inode number of the session, in one batch. Returns how many.
    fn use_numbers(&mut self, s: SessionId, dir: InodeId) -> u64 {
        let numbers =
            self.batch(s, Vec::new(), &[]).reserved_inodes.0.into_iter().flat_map(|(a, b)| a..b);
        let file = |number: u64| making(number, dir, &number.to_string(), Some(b""));
        let changes = Vec::from_iter(numbers.take(CHANGES_PER_BATCH_MAX).map(file));
        let made = changes.len() as u64;
        assert_eq!(self.batch(s, changes, &[]).dirs_with_dropped_changes, []);
        made
    }
}

#[test]
fn one_users_volumes_and_jobs_get_three_quarters_of_the_inline_data() {
    let mut w = team(u64::MAX);
    let (ada, bob) = (w.session_of(ADA), w.session_of(BOB));
    let (hers, his) = (w.new_job(ada), w.new_job(bob));
    assert_eq!(w.fill_with_inline_files(ada, hers), 95, "of the half that jobs have");
    assert_eq!(w.fill_with_inline_files(ada, w.top("ada")), 96);
    assert_eq!(w.fill_with_inline_files(ada, w.top("more")), 0);
    for dir in [his, w.top("bob")] {
        assert!(w.delegate(bob, dir));
        w.put_large(bob, dir).expect("there is room for others");
    }
}

#[test]
fn the_queues_of_many_sessions_count_in_their_users_share_of_inline_data() {
    let mut w = team(u64::MAX);
    let (ada, bob, mut holders) = (w.session_of(ADA), w.session_of(BOB), Vec::new());
    let (hers, his) = (w.new_job(ada), w.new_job(bob));
    for _ in 0..300 {
        let (s, dir) = (w.session_of(ADA), w.new_dir(ada, hers).expect("made"));
        holders.extend(w.delegate(s, dir).then_some((s, dir)));
    }
    assert!(holders.len() > 100, "{} sessions have a delegation", holders.len());
    w.fill_with_inline_files(ada, hers);
    // They ignore their recalls.
    for (s, dir) in holders {
        (0..20).for_each(|n| _ = w.make(s, dir, &n.to_string(), Some(&LARGE)));
    }
    assert!(w.fill_with_inline_files(bob, his) >= 30);
}

#[test]
fn a_late_batch_needs_no_space_in_a_full_table_of_inline_data() {
    let mut w = team(u64::MAX);
    let (old, new, operator) = (w.session_of(BOB), w.session_of(BOB), w.session());
    let dirs = [w.top("bob"), w.new_job(new)];
    let first = w.batch(old, Vec::new(), &dirs).reserved_inodes.first().expect("numbers");
    w.done(Command::EndSessions(vec![old]));
    let job = w.new_job(operator);
    assert_eq!([job, ROOT].map(|dir| w.fill_with_inline_files(operator, dir)), [127, 127]);
    // The last bytes.
    for length in (0..LARGE.len().ilog2()).rev().map(|bits| (2 << 10) + (1 << bits)) {
        let _ = w.put(
            operator,
            ROOT,
            &format!("rest{length}"),
            &LARGE[..length],
            FileReplaceCondition::Nothing,
        );
    }
    for (n, dir) in (0..).zip(dirs) {
        let changes = vec![making(first + n, dir, "late", Some(&LARGE))];
        let late = ChangeBatch { session: old, ..batch(1 << 40 | n, changes, &[]) };
        let reply = w.op(new, Op::Batch(late));
        assert!(
            matches!(&reply, Ok(OpOutcome::Applied(a)) if a.dirs_with_dropped_changes.is_empty()),
            "{reply:?}"
        );
    }
}

#[test]
fn the_queues_of_many_sessions_make_no_name_beyond_a_quota() {
    const QUOTA: u64 = 6_000;
    for is_in_jobs in [false, true] {
        let (mut w, mut names, mut holders) = (team(QUOTA), u64::from(!is_in_jobs), Vec::new());
        for _ in 0..24 {
            let s = w.session_of(ADA);
            let dir =
                if is_in_jobs { w.new_job(s) } else { w.new_dir(s, w.top("ada")).expect("made") };
            assert!(w.delegate(s, dir));
            holders.push((s, dir));
            names += 1;
        }
        // Each sends its whole queue, although the first batch brings a recall.
        for (s, dir) in holders.repeat(3) {
            names += w.use_numbers(s, dir);
        }
        assert!(names <= QUOTA, "{names} names");
        let (s, dir) = holders[0];
        while w.new_dir(s, dir).is_ok() {
            names += 1;
        }
        // Half of them use their last numbers. The others return theirs, or end.
        for (n, (s, dir)) in holders.iter().copied().enumerate().skip(1) {
            match n % 4 {
                0 => w.give_back(s, ALL_DELEGATED_DIRS_WILDCARD),
                1 => w.done(Command::EndSessions(vec![s])),
                _ => names += w.use_numbers(s, dir),
            }
        }
        holders.iter().step_by(4).for_each(|(s, _)| w.give_back(*s, ALL_DELEGATED_DIRS_WILDCARD));
        while w.new_dir(s, dir).is_ok() {
            names += 1;
        }
        for (s, _) in holders.iter().skip(1) {
            w.done(Command::EndSessions(vec![*s]));
        }
        while w.new_dir(s, dir).is_ok() {
            names += 1;
        }
        assert_eq!((names, w.new_dir(s, dir)), (QUOTA, Err(FsError::QuotaExceeded)));
    }
}

#[test]
fn requests_and_late_batches_wait_for_names_that_are_reserved() {
    let mut w = team(u64::MAX);
    let ([old, holder, s], top) = ([(); 3].map(|()| w.session_of(ADA)), w.top("ada"));
    let [late_dir, dir] = [(); 2].map(|()| w.new_dir(s, top).expect("made"));
    let number = w.batch(old, Vec::new(), &[late_dir]).reserved_inodes.first().expect("numbers");
    w.done(Command::EndSessions(vec![old]));
    assert!(w.delegate(holder, dir));
    w.change(&UserTableChange::Limit { path: "ada".into(), bytes: None, names: Some(5) })
        .expect("set");
    let changes = vec![making(number, late_dir, "late", None)];
    let late = Op::Batch(ChangeBatch { session: old, ..batch(1 << 40, changes, &[]) });
    assert!(is_again(&w.new_dir(s, top)) && is_again(&w.op(s, late.clone())));
    w.give_back(holder, ALL_DELEGATED_DIRS_WILDCARD);
    w.op(s, late).expect("applied");
    w.new_dir(s, top).expect("the last name");
    assert_eq!(w.new_dir(s, top), Err(FsError::QuotaExceeded));
}

#[test]
fn a_quota_of_names_limits_the_files_without_a_name() {
    let mut w = team(100);
    let (ada, bob, dir) = (w.session_of(ADA), w.session_of(BOB), w.top("ada"));
    let inode = w.put(ada, dir, "f", b"", FileReplaceCondition::Nothing).expect("made").inode;
    w.open(ada, inode, READ).expect("opened");
    let reserve = |dir| Op::CreateTmpfile { purpose: TmpfileTargetDirKind::Bucket, shard: 0, dir };
    assert_eq!((0..20_000).take_while(|_| w.op(ada, reserve(dir)).is_ok()).count(), 16_384);
    assert!(
        is_again(&w.put(ada, dir, "f", b"", FileReplaceCondition::Any)),
        "the old file would stay"
    );
    w.op(bob, reserve(w.top("bob"))).expect("another volume has room");
}

#[test]
fn a_search_for_labels_finds_a_users_mount_behind_a_thousand_sessions() {
    let mut w = team(100);
    for _ in 0..1_000 {
        w.session();
    }
    let holder = Some(SessionTokenInfo {
        user: ADA,
        token_identity_hash: ADA.0.into(),
        expires_at_unix_s: u64::MAX,
        id: None,
        user_table_version: w.read().user_table_version().expect("read"),
    });
    for (client, label, holder) in [(1, "mount on /ada", holder), (2, "mount on /key", None)] {
        let open =
            Command::OpenSession { client, label: label.into(), holder, sessions_max: 2_000 };
        let reply = w.apply(open);
        assert!(matches!(reply, CommandReply::Session(Ok(_))), "{reply:?}");
    }
    let found = |is_cluster_key_required| {
        w.read().session_labels("mount on ", is_cluster_key_required).expect("read")
    };
    assert_eq!(found(false), ["mount on /key", "mount on /ada"]);
    assert_eq!(found(true), ["mount on /key"]);
}
