//! What a metadata server knows of faults of the network (PROTOCOL R267, R268).

use super::packet_loss::PacketLossWindow;
use ebb_rpc::awake::Instant;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of clients' machines whose reports are kept.
const REPORTING_CLIENTS_MAX: usize = 64;
/// Maximum number of servers' addresses that are kept for one client's machine.
const ADDRESSES_PER_CLIENT_MAX: usize = 16;
/// Maximum length of such an address: a host name and a port.
const ADDRESS_BYTES_MAX: usize = 260;
/// A client's reports of a server count when they span this time, which is longer than a failover.
const FAILING_TIME_MIN: Duration = Duration::from_secs(5);
/// They are forgotten this long after the last one.
const FAILED_CONNECT_TTL: Duration = Duration::from_secs(30);

/// The first and the last report of one client about one server.
#[derive(Clone, Copy, Debug)]
struct ReportTimes {
    first: Instant,
    last: Instant,
}

/// The servers to which clients have failed to connect, by the clients' IP addresses.
#[derive(Debug, Default)]
pub(crate) struct FailedConnects(BTreeMap<IpAddr, BTreeMap<String, ReportTimes>>);

impl FailedConnects {
    /// Records a report, unless there is no room for it.
    pub(crate) fn record(&mut self, client: IpAddr, server: String, now: Instant) {
        self.forget_old_reports(now);
        let is_full = self.0.len() >= REPORTING_CLIENTS_MAX && !self.0.contains_key(&client);
        if is_full || server.len() > ADDRESS_BYTES_MAX {
            return;
        }
        let servers = self.0.entry(client).or_default();
        if servers.len() < ADDRESSES_PER_CLIENT_MAX || servers.contains_key(&server) {
            servers.entry(server).or_insert(ReportTimes { first: now, last: now }).last = now;
        }
    }

    fn forget_old_reports(&mut self, now: Instant) {
        self.0.retain(|_, servers| {
            servers.retain(|_, times| now < times.last + FAILED_CONNECT_TTL);
            !servers.is_empty()
        });
    }

    /// Removes all reports, and returns each one's client and server.
    pub(crate) fn take_all(&mut self) -> Vec<(String, String)> {
        let by_client = std::mem::take(&mut self.0).into_iter();
        let pairs = by_client.flat_map(|(client, servers)| {
            servers.into_keys().map(move |server| (client.to_string(), server))
        });
        pairs.collect()
    }

    /// Returns each client with the servers to which it keeps failing to connect, perhaps none.
    pub(crate) fn lasting(&mut self, now: Instant) -> Vec<(IpAddr, Vec<String>)> {
        self.forget_old_reports(now);
        let of_client = |servers: &BTreeMap<String, ReportTimes>| {
            let lasting = servers.iter().filter(|(_, at)| at.last >= at.first + FAILING_TIME_MIN);
            lasting.map(|(server, _)| server.clone()).collect()
        };
        self.0.iter().map(|(client, servers)| (*client, of_client(servers))).collect()
    }
}

/// The faults that one process knows of.
#[derive(Debug, Default)]
pub(crate) struct NetworkFaults {
    pub(crate) failed_connects: FailedConnects,
    /// When each other metadata server has last said that it is cut off from the first bucket.
    pub(crate) cut_off_at_by_server_id: BTreeMap<u64, Instant>,
    pub(crate) packet_loss: PacketLossWindow,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_reports_is_bounded_and_displaces_no_other_client() {
        let (mut table, start) = (FailedConnects::default(), Instant::now());
        let client = |number: u8| IpAddr::from([10, 0, 0, number]);
        for now in [start, start + FAILING_TIME_MIN] {
            assert!(table.lasting(now).iter().all(|(_, servers)| servers.is_empty()));
            (0..1_000).for_each(|port| table.record(client(0), format!("host:{port}"), now));
            table.record(client(1), "x".repeat(1_000), now);
            (1..=255).for_each(|number| table.record(client(number), "node:1".into(), now));
        }
        let lasting = table.lasting(start + FAILING_TIME_MIN);
        assert_eq!(lasting.len(), REPORTING_CLIENTS_MAX);
        assert_eq!(lasting[0].1.len(), ADDRESSES_PER_CLIENT_MAX);
        assert_eq!(lasting[1].1, ["node:1"]);
        assert!(table.lasting(start + FAILING_TIME_MIN + FAILED_CONNECT_TTL).is_empty());
    }
}
