//! Checks and dumps of states.

use super::*;

/// Findings of a check of a state.
pub fn check(kv: &MemKv) -> Vec<Finding> {
    let (mut check, mut findings) = (Check::new(), Vec::new());
    while check.step(Reader(kv), &mut |f| findings.push(f)).expect("readable") {}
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
pub fn dump(kv: &MemKv, page: usize) -> Vec<Record> {
    let r = Reader(kv);
    let mut walk = Walk::below(InodeId::ROOT);
    let mut records = vec![r.dump_root().expect("a root")];
    while !walk.is_done() {
        records.extend(r.dump_page(&mut walk, page).expect("readable"));
    }
    records
}

/// The state of a new cluster that has loaded a dump.
pub fn load(records: &[Record], page: usize) -> (MemKv, Vec<CommandReply>) {
    let (cluster, incarnation) = (ClusterId(8), Incarnation(2));
    let format = Command::Format {
        cluster,
        pg_count: 64,
        incarnation,
        lists_root_from_s3: true,
        access: Default::default(),
    };
    let pages = records.chunks(page).map(|p| Command::Load(LoadStep::Records, p.to_vec()));
    let steps = [format, Command::Load(LoadStep::Begin, Vec::new())].into_iter();
    let commands: Vec<Command> =
        steps.chain(pages).chain([Command::Load(LoadStep::End, Vec::new())]).collect();
    let (mut kv, mut replies) = (MemKv::default(), Vec::new());
    for command in commands {
        replies.extend(Machine::apply(
            &mut kv,
            &LogEntry { now: Time(1 << 50), commands: vec![command] },
        ));
    }
    (kv, replies)
}
