//! Finds packet loss between this machine and those of other servers, from the share of TCP
//! segments that the kernel has sent again (PROTOCOL R268). No I/O.
//!
//! A slow process or a slow link causes no retransmissions. A lost acknowledgement does, so loss in
//! either direction shows.

use ebb_rpc::tcp_counters::TcpCounters;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

/// The number of samples that count.
const SAMPLES_MAX: usize = 15;
/// A host is judged only if it was sent this many segments.
const SENT_SEGMENTS_MIN: u64 = 10;
/// Packets count as lost if this many segments were sent again, and this share of all.
const RETRANSMITTED_SEGMENTS_MIN: u64 = 5;
const RETRANSMITTED_PERCENT_MIN: u64 = 5;

#[derive(Clone, Copy, Debug, Default)]
struct SegmentCounts {
    sent: u64,
    retransmitted: u64,
}

/// The latest samples of the connections to other servers' hosts.
#[derive(Debug, Default)]
pub(crate) struct PacketLossWindow {
    /// The counters of the last sample, by connection. `None` before the first sample.
    last_counters: Option<BTreeMap<u64, TcpCounters>>,
    /// What was sent to each host between two samples.
    samples: VecDeque<BTreeMap<String, SegmentCounts>>,
}

impl PacketLossWindow {
    /// Adds a sample. Only the connections to the addresses in `hosts` count.
    pub(crate) fn add_sample(&mut self, all: Vec<TcpCounters>, hosts: &BTreeMap<IpAddr, String>) {
        let mut sample = BTreeMap::<String, SegmentCounts>::new();
        let mut counters = BTreeMap::new();
        for now in all {
            let Some(host) = hosts.get(&now.peer) else { continue };
            counters.insert(now.connection, now);
            let Some(last_counters) = &self.last_counters else { continue };
            let new =
                TcpCounters { sent_segments: 0, retransmitted_segments: 0, acked_bytes: 0, ..now };
            let before = last_counters.get(&now.connection).unwrap_or(&new);
            // A peer that acknowledges nothing is away, which has its own warning.
            if now.acked_bytes > before.acked_bytes {
                let counts = sample.entry(host.clone()).or_default();
                counts.sent += u64::from(now.sent_segments.wrapping_sub(before.sent_segments));
                let again = now.retransmitted_segments.wrapping_sub(before.retransmitted_segments);
                counts.retransmitted += u64::from(again);
            }
        }
        self.last_counters = Some(counters);
        self.samples.push_front(sample);
        self.samples.truncate(SAMPLES_MAX);
    }

    /// Returns each host that can be judged. If packets to it are lost, it comes with the
    /// percentage of segments that were sent again.
    pub(crate) fn loss_percent_by_host(&self) -> BTreeMap<String, Option<u64>> {
        let mut sums = BTreeMap::<&str, SegmentCounts>::new();
        for (host, counts) in self.samples.iter().flatten() {
            let sum = sums.entry(host).or_default();
            sum.sent += counts.sent;
            sum.retransmitted += counts.retransmitted;
        }
        sums.retain(|_, sum| sum.sent >= SENT_SEGMENTS_MIN);
        let judge = |(host, sum): (&str, SegmentCounts)| {
            let percent = sum.retransmitted * 100 / sum.sent;
            let is_lossy = sum.retransmitted >= RETRANSMITTED_SEGMENTS_MIN
                && percent >= RETRANSMITTED_PERCENT_MIN;
            (host.to_owned(), is_lossy.then_some(percent))
        };
        sums.into_iter().map(judge).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_answers_and_loses_packets_is_named_and_not_for_ever() {
        let ip = |number: u8| IpAddr::from([10, 0, 0, number]);
        let hosts = [(1, "sound"), (2, "lossy"), (3, "away")].map(|(n, host)| (ip(n), host.into()));
        let (hosts, mut window) = (BTreeMap::from(hosts), PacketLossWindow::default());
        let counters =
            |number: u8, sent_segments, retransmitted_segments, acked: u32| TcpCounters {
                connection: number.into(),
                peer: ip(number),
                sent_segments,
                retransmitted_segments,
                acked_bytes: acked.into(),
            };
        for n in 1..=30_u32 {
            let sample = vec![
                counters(1, 100 * n, n, n),
                counters(2, 10 * n, 2 * n.min(10), n),
                counters(3, 10 * n, 10 * n, 1),
                counters(4, 10 * n, 5 * n, n),
            ];
            window.add_sample(sample, &hosts);
            let expected =
                |percent| BTreeMap::from([("lossy".into(), percent), ("sound".into(), None)]);
            match n {
                10 => assert_eq!(window.loss_percent_by_host(), expected(Some(20))),
                30 => assert_eq!(window.loss_percent_by_host(), expected(None)),
                _ => {}
            }
        }
    }
}
