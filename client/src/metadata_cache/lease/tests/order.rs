//! Checks that the queries and commands of a run are linearizable.

use super::{Asked, Sim};
use ebb_dataplane_protocol::hash::HashMap;

impl Sim {
    /// Whether one order of all queries and commands explains the versions that each of them read,
    /// and puts each after all that had returned before it was called. There is such an order if
    /// the graph has no cycle.
    pub(super) fn check(&self) -> Result<(), String> {
        // Only those that were carried out or answered.
        let all: Vec<&Asked> =
            self.asked.iter().filter(|a| a.applied || a.returned.is_some()).collect();
        let mut writers = HashMap::default();
        for (n, asked) in all.iter().enumerate() {
            writers.extend(asked.made.iter().map(|v| (*v, n)));
        }
        // The moments of calls and returns form a chain, behind all queries and commands.
        let moment = |at: u64| all.len() + at as usize;
        let mut after: Vec<Vec<usize>> = vec![vec![]; moment(self.clock + 2)];
        for at in 0..=self.clock {
            after[moment(at)].push(moment(at + 1));
        }
        for (n, asked) in all.iter().enumerate() {
            after[moment(asked.called)].push(n);
            if let Some(at) = asked.returned {
                after[n].push(moment(at));
            }
            for &(inode, version) in &asked.saw {
                if let Some(&writer) = writers.get(&(inode, version)) {
                    after[writer].push(n);
                }
                // A reader of a version comes before the next writer, unless it is the same.
                if let Some(&next) = writers.get(&(inode, version + 1)).filter(|w| **w != n) {
                    after[n].push(next);
                }
            }
            for &(inode, version) in &asked.made {
                if let Some(&next) = writers.get(&(inode, version + 1)) {
                    after[n].push(next);
                }
            }
        }
        let mut before = vec![0; after.len()];
        after.iter().flatten().for_each(|&n| before[n] += 1);
        let mut free: Vec<usize> = (0..after.len()).filter(|&n| before[n] == 0).collect();
        let mut ordered = 0;
        while let Some(n) = free.pop() {
            ordered += 1;
            for &next in &after[n] {
                before[next] -= 1;
                if before[next] == 0 {
                    free.push(next);
                }
            }
        }
        if ordered == after.len() {
            return Ok(());
        }
        let stuck = (0..all.len()).find(|&n| before[n] > 0);
        let told = stuck.map(|n| format!("saw {:?}, made {:?}", all[n].saw, all[n].made));
        Err(format!(
            "no order: {} are in a cycle, such as the one that {told:?}",
            after.len() - ordered
        ))
    }
}
