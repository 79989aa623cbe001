//! Checks and dumps of states.

use super::*;

/// Findings of a check of a state.
pub fn check(kv: &MemKv) -> Vec<FsckFinding> {
    let (mut check, mut findings) = (NamespaceChecker::new(), Vec::new());
    while check.check_next_page(StateReader(kv), &mut |f| findings.push(f)).expect("readable") {}
    findings
}

impl World {
    /// Checks that the tables agree. If not, one of the last `since` commands is the cause.
    pub fn check_tables(&self, since: usize) {
        let findings = check(&self.kv);
        let last = &self.log[self.log.len().saturating_sub(since)..];
        assert!(findings.is_empty(), "after {last:?}: {findings:#?}");
    }
}

/// The dump of a state, in pages of `page` records.
pub fn dump(kv: &MemKv, page: usize) -> Vec<DumpRecord> {
    let r = StateReader(kv);
    let mut walk = SubtreeWalkCursor::at_start_of_dir(InodeId::ROOT);
    let mut records = vec![r.root_dump_record().expect("a root")];
    while !walk.is_done() {
        records.extend(r.next_dump_records(&mut walk, page).expect("readable"));
    }
    records
}

/// The state of a new cluster that has loaded a dump.
pub fn load(records: &[DumpRecord], page: usize) -> (MemKv, Vec<CommandReply>) {
    let (cluster, incarnation) = (ClusterId(8), Incarnation(2));
    let format = Command::Format {
        cluster,
        pg_count: 64,
        incarnation,
        lists_root_from_s3: true,
        access: Default::default(),
        root_xattrs: Vec::new(),
    };
    let pages = records.chunks(page).map(|p| Command::Load(DumpLoadStep::Records, p.to_vec()));
    let steps = [format, Command::Load(DumpLoadStep::Begin, Vec::new())].into_iter();
    let commands: Vec<Command> =
        steps.chain(pages).chain([Command::Load(DumpLoadStep::End, Vec::new())]).collect();
    let (mut kv, mut replies) = (MemKv::default(), Vec::new());
    for command in commands {
        replies.extend(NamespaceStateMachine::apply_log_entry(
            &mut kv,
            &LogEntry { leader_time: UnixNanos(1 << 50), commands: vec![command] },
        ));
    }
    (kv, replies)
}
