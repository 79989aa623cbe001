//! Metrics that several kinds of processes have: of the process itself, and of an HTTP port.

use super::metric_set::MetricSet;
use crate::port::ReplyCounters;
use nix::time::{ClockId, clock_gettime};
use std::time::{Duration, SystemTime};

/// The resident memory of this process in bytes: the current value, and the peak.
pub fn current_and_peak_rss_bytes() -> (u64, u64) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |name: &str| {
        let rest = status.lines().find_map(|line| line.strip_prefix(name));
        let kib = rest.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        kib.unwrap_or(0) << 10
    };
    (bytes("VmRSS:"), bytes("VmHWM:"))
}

/// The processor time that all threads of this process have used.
pub fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map(Duration::from).unwrap_or_default()
}

pub(crate) fn write_process_metrics(metrics: &mut MetricSet, role: &str, started: SystemTime) {
    let labels = [("role", role), ("version", env!("CARGO_PKG_VERSION"))];
    metrics
        .gauge("ebb_build_info", "The role and the version of the process.")
        .add_series(&labels, true);
    metrics
        .counter("process_cpu_seconds", "Processor time of the process.")
        .set_value(process_cpu_time().as_secs_f64());
    metrics
        .gauge("process_resident_memory_bytes", "Memory of the process.")
        .set_value(current_and_peak_rss_bytes().0);
    metrics
        .gauge("process_start_time_seconds", "When the process started, in Unix time.")
        .set_value(started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs());
}

/// Writes the reply counts and latency of an HTTP server that serves S3 clients, such as the
/// gateway.
pub fn write_http_reply_metrics(metrics: &mut MetricSet, replies: &ReplyCounters) {
    metrics
        .counter("ebb_http_replies", "Replies to S3 clients, by the class of their status.")
        .set_by_label("code", replies.counts_by_status_class());
    metrics
        .counter("ebb_http_wait_seconds", "Time until the head of a reply, summed over replies.")
        .set_value(replies.total_latency().as_secs_f64());
}

/// Writes the counters of a client's local cache, each with the value of its label `result`.
pub fn write_local_cache_metrics(
    metrics: &mut MetricSet,
    reads: &[(&str, u64)],
    bytes: &[(&str, u64)],
) {
    metrics
        .counter("ebb_local_cache_reads", "Reads of a client that has a local cache.")
        .set_by_label("result", reads.iter().copied());
    metrics
        .counter("ebb_local_cache_bytes", "Bytes read from that cache, or offered to it.")
        .set_by_label("result", bytes.iter().copied());
}

/// Returns the memory that this process may use, in bytes: the machine's memory, or the limit of
/// the process's cgroup if that is lower. Several default limits are derived from it.
pub fn usable_memory_bytes() -> u64 {
    let machine = nix::sys::sysinfo::sysinfo().map_or(1 << 30, |machine| machine.ram_total());
    cgroup_memory_limit_bytes().map_or(machine, |limit| limit.min(machine))
}

/// Returns the lowest memory limit among this process's cgroups and their ancestors, in bytes.
pub fn cgroup_memory_limit_bytes() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let limits = groups.lines().filter_map(|line| {
        let (root, file, group) = match line.split_once(':')?.1.split_once(":/")? {
            ("", group) => ("/sys/fs/cgroup", "memory.max", group),
            ("memory", group) => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => return None,
        };
        let read = |dir: &std::path::Path| std::fs::read_to_string(dir.join(file)).ok();
        let own = std::path::Path::new(root).join(group);
        own.ancestors().filter_map(|group| read(group)?.trim().parse().ok()).min()
    });
    limits.min()
}
