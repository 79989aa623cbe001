//! The recalls of leases that a rename between metadata shards causes.

use super::*;

/// A store that notes which cached data is recalled.
struct Recalls(MemKv, Vec<InodeId>);

impl KvRead for Recalls {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.0.get(key)
    }
    fn scan(&self, from: &[u8], to: &[u8], most: usize, back: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.0.scan(from, to, most, back)
    }
}

impl Kv for Recalls {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.put(key, value);
    }
    fn delete(&mut self, key: &[u8]) {
        self.0.delete(key);
    }
    fn recall_from_client_caches(&mut self, inode: InodeId) {
        self.1.push(inode);
    }
}

/// R69: clients must forget a name, and all below it, before another shard gets it.
#[test]
fn leases_are_recalled_before_a_tree_goes_to_another_shard() {
    let mut w = World::new(1);
    let own = shard_of_root_dir_entry(b"a", SHARDS);
    let mut at = InodeId::ROOT;
    let mut all = Vec::new();
    for name in ["a", "x", "y", "z"] {
        let name = name.as_bytes().to_vec();
        let made = w.op(own, Op::Mkdir { parent: at, name, mode: 0o755, uid: 1, gid: 1 });
        let Ok(OpOutcome::Attr(attr)) = made else { panic!("{made:?}") };
        at = attr.inode;
        all.push(at);
    }
    let mut kv = Recalls(w.shards[usize::from(own)].clone(), Vec::new());
    let p = PrepareCrossShardRename {
        transaction_id: 7,
        destination_shard: (own + 1) % SHARDS,
        source_dir: all[0],
        source_name: b"x".to_vec(),
    };
    let commands = vec![Command::Shard(ShardCommand::Prepare(p))];
    let replies = NamespaceStateMachine::apply_log_entry(
        &mut kv,
        &LogEntry { leader_time: UnixNanos(w.now + 1), commands },
    );
    assert_eq!(replies, [CommandReply::Op(Ok(OpOutcome::Done))]);
    kv.1.sort_unstable();
    assert_eq!(kv.1, all, "the old directory, and all that moves");
}
