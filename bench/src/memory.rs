//! `ebb bench memory`: resident memory of this machine's servers and mounts, from /proc.
//!
//! The limits are for the peak (`VmHWM`) plus reserved huge pages, which `VmHWM` doesn't include.
//! The caller names the processes and their configured arenas.

use crate::report::{Bar, Limit, columns};
use serde::Serialize;

/// A process to measure.
#[derive(Clone, Debug)]
pub struct Subject {
    /// The process's name.
    pub name: String,
    /// The process's id.
    pub pid: i32,
    /// The kind of process.
    pub kind: Kind,
}

/// Kind of a process, which decides its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A data node. Limit: the arenas of all its cores + 256 MiB.
    Data {
        /// Bytes of all arenas.
        arena_bytes: u64,
    },
    /// A mount. Limit: 512 MiB.
    Mount,
    /// Another process, without a limit.
    Other,
}

/// The figures of one process.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The process's name.
    pub name: String,
    /// The process's id.
    pub pid: i32,
    /// Resident memory now.
    pub resident_bytes: u64,
    /// The most resident memory since the start.
    pub peak_bytes: u64,
    /// Reserved huge pages, which are not in the other two figures.
    pub huge_bytes: u64,
    /// Arenas of a data node, by its configuration.
    pub arena_bytes: Option<u64>,
    /// The peak compared with the limit, in bytes.
    pub bar: Option<Bar>,
}

const MIB: u64 = 1 << 20;
const DATA_BESIDE_ARENA: u64 = 256 * MIB;
const MOUNT: u64 = 512 * MIB;

/// Measures the processes. One that has ended is left out.
pub fn run(subjects: &[Subject]) -> Vec<Row> {
    subjects.iter().filter_map(row).collect()
}

fn row(subject: &Subject) -> Option<Row> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", subject.pid)).ok()?;
    let resident_bytes = field(&status, "VmRSS")?;
    let peak_bytes = field(&status, "VmHWM")?.max(resident_bytes);
    let huge_bytes = field(&status, "HugetlbPages").unwrap_or(0);
    let (limit, arena_bytes) = match subject.kind {
        Kind::Data { arena_bytes } => (Some(arena_bytes + DATA_BESIDE_ARENA), Some(arena_bytes)),
        Kind::Mount => (Some(MOUNT), None),
        Kind::Other => (None, None),
    };
    let bar = limit.map(|l| Limit::at_most(l as f64).judge((peak_bytes + huge_bytes) as f64));
    let (name, pid) = (subject.name.clone(), subject.pid);
    Some(Row { name, pid, resident_bytes, peak_bytes, huge_bytes, arena_bytes, bar })
}

/// Reads a field of /proc/PID/status, in bytes.
pub(crate) fn field(status: &str, name: &str) -> Option<u64> {
    let rest = status.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(':'))?;
    let kib: u64 = rest.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// This process's resident memory.
pub(crate) fn own_resident_bytes() -> u64 {
    std::fs::read_to_string("/proc/self/status").ok().and_then(|s| field(&s, "VmRSS")).unwrap_or(0)
}

/// Estimated memory of a node with a full cache: the highest peak of a running node without its
/// arena, plus the index of a full cache. The running node's own index is counted, too.
#[derive(Clone, Debug, Serialize)]
pub struct WithIndex {
    /// How the cached data is arranged.
    pub shape: crate::index::Shape,
    /// Peak of a data node without its arena.
    pub node_bytes: u64,
    /// Index of the full cache.
    pub index_bytes: u64,
    /// The sum compared with 256 MiB.
    pub bar: Bar,
}

impl std::fmt::Display for WithIndex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mib = |bytes: u64| bytes as f64 / MIB as f64;
        write!(
            f,
            "a node with a cache full of {}: arena + {:.0} MiB ({:.0} as it runs here, {:.0} of index); ≤ 256 MiB: {}",
            self.shape,
            mib(self.node_bytes + self.index_bytes),
            mib(self.node_bytes),
            mib(self.index_bytes),
            if self.bar.met { "met" } else { "MISSED" }
        )
    }
}

/// Adds each index to the node with the highest peak.
pub fn with_index(processes: &[Row], index: &[crate::index::Row]) -> Vec<WithIndex> {
    let beside = |r: &Row| Some((r.peak_bytes + r.huge_bytes).saturating_sub(r.arena_bytes?));
    let Some(node_bytes) = processes.iter().filter_map(beside).max() else { return Vec::new() };
    index
        .iter()
        .map(|r| {
            let sum = node_bytes + r.resident_bytes;
            let bar = Limit::at_most(DATA_BESIDE_ARENA as f64).judge(sum as f64);
            WithIndex { shape: r.shape, node_bytes, index_bytes: r.resident_bytes, bar }
        })
        .collect()
}

/// The table of all processes.
pub fn table(rows: &[Row]) -> String {
    let mib = |bytes: u64| format!("{:.1}", bytes as f64 / MIB as f64);
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|r| {
            vec![
                format!("{} (pid {})", r.name, r.pid),
                mib(r.resident_bytes),
                mib(r.peak_bytes),
                mib(r.huge_bytes),
                r.arena_bytes.map_or("-".into(), mib),
                r.bar.as_ref().map_or(String::new(), |b| {
                    let verdict = if b.met { "met" } else { "MISSED" };
                    format!("peak ≤ {:.0} MiB: {verdict}", b.limit / MIB as f64)
                }),
            ]
        })
        .collect();
    columns(&["process", "RSS MiB", "peak MiB", "huge MiB", "arena MiB", "bar"], &cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_living_process_is_read_and_a_dead_one_left_out() {
        let me = Subject {
            name: "me".into(),
            pid: std::process::id() as i32,
            kind: Kind::Data { arena_bytes: 1 << 30 },
        };
        let nobody = Subject { name: "nobody".into(), pid: i32::MAX, kind: Kind::Mount };
        let rows = run(&[me, nobody]);
        assert_eq!(rows.len(), 1);
        assert!(rows[0].resident_bytes > 0 && rows[0].peak_bytes >= rows[0].resident_bytes);
        assert!(rows[0].bar.as_ref().is_some_and(|b| b.met));
    }
}
