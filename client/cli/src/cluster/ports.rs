//! Chooses the ports of a local cluster's servers.

use ebb_cli::exit::CliError;
use ebb_controller::ClusterConfig;
use std::net::SocketAddr;

/// The range in which free ports for servers are searched. It is below the ephemeral ports (Linux:
/// from 32768, IANA: from 49152), because the kernel could give an ephemeral port to another
/// program before the server listens, or while the cluster is down.
const SERVER_PORT_RANGE: std::ops::Range<u16> = 20_000..32_000;

/// Maximum number of ports that are probed for each free port that is needed.
const PROBES_PER_PORT_MAX: usize = 1_000;

/// Finds `n` ports on `host` on which no process listens. Ports are chosen in advance, because
/// metadata servers must know each other's ports before they start.
pub(crate) fn find_free_ports(host: &str, n: usize) -> Result<Vec<u16>, CliError> {
    let failed = |e: std::io::Error| CliError::usage(format!("--address {host}: {e}"));
    let mut random = [0; 2];
    getrandom::fill(&mut random).map_err(|e| CliError::usage(format!("random numbers: {e}")))?;
    let first = usize::from(u16::from_le_bytes(random));
    // All listeners stay open until the end, so that the ports differ.
    let mut listeners: Vec<std::net::TcpListener> = Vec::new();
    let mut tries = (0..PROBES_PER_PORT_MAX * n).map(|i| {
        let port = SERVER_PORT_RANGE.start + ((first + i) % SERVER_PORT_RANGE.len()) as u16;
        std::net::TcpListener::bind((host, port))
    });
    while listeners.len() < n {
        match tries.next() {
            Some(Ok(listener)) => listeners.push(listener),
            Some(Err(e)) if e.kind() == std::io::ErrorKind::AddrInUse => {}
            Some(Err(e)) => return Err(failed(e)),
            None => return Err(CliError::usage(format!("--address {host}: no port is free"))),
        }
    }
    listeners.iter().map(|l| Ok(l.local_addr().map_err(failed)?.port())).collect()
}

/// Chooses the port on which the controller will serve metrics. If the settings name a port, fails
/// unless that port is free. Otherwise keeps the port of the last start, or finds a new port if
/// another program has taken the old one.
pub(crate) fn choose_metrics_port(
    config: &mut ClusterConfig,
    voter_ports: &[u16],
) -> Result<(), CliError> {
    let Some(address) = config.metrics_address() else { return Ok(()) };
    let is_configured = config.tuning.metrics.parse::<SocketAddr>().is_ok();
    match std::net::TcpListener::bind(address) {
        Err(e) if is_configured || e.kind() != std::io::ErrorKind::AddrInUse => {
            return Err(CliError::usage(format!(
                "metrics = {:?}: {e}: give an address of this machine, and a free port or none",
                config.tuning.metrics
            )));
        }
        Ok(_) if address.port() != 0 => {}
        _ => {
            // The ports already assigned to the cluster's servers look free, because these servers
            // don't listen yet. Exclude those ports.
            let taken =
                [voter_ports, &[config.s3_port, config.gateway_port, config.page_port]].concat();
            let free = find_free_ports(&address.ip().to_string(), taken.len() + 1)?;
            config.metrics_port = free.into_iter().find(|p| !taken.contains(p)).unwrap_or(0);
        }
    }
    Ok(())
}

/// The URL of the whole cluster's metrics.
pub(crate) fn metrics_url(config: &ClusterConfig) -> Option<String> {
    let address = config.metrics_address().filter(|address| address.port() != 0)?;
    Some(format!("http://{address}/metrics"))
}
