//! Chooses the ports of a local cluster's servers.

use ebb_cli::exit::CliError;
use ebb_controller::ClusterConfig;
use std::net::SocketAddr;

/// The range in which free ports are searched. It is below the ports that systems assign to
/// outgoing connections and to port 0 (Linux: from 32768, IANA: from 49152). Another program could
/// be assigned such a port before the server listens, or while the cluster is down.
const SERVER_PORTS: std::ops::Range<u16> = 20_000..32_000;

/// How many ports are tried for each port that is needed.
const PORT_TRIES: usize = 1_000;

/// Ports on which no process listens. Voters must know each other's ports before they start.
pub(crate) fn free_ports(host: &str, n: usize) -> Result<Vec<u16>, CliError> {
    let failed = |e: std::io::Error| CliError::usage(format!("--address {host}: {e}"));
    let mut random = [0; 2];
    getrandom::fill(&mut random).map_err(|e| CliError::usage(format!("random numbers: {e}")))?;
    let first = usize::from(u16::from_le_bytes(random));
    // All listeners stay open until the end, so that the ports differ.
    let mut listeners: Vec<std::net::TcpListener> = Vec::new();
    let mut tries = (0..PORT_TRIES * n).map(|i| {
        let port = SERVER_PORTS.start + ((first + i) % SERVER_PORTS.len()) as u16;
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

/// Makes sure that a controller that starts now has a port for metrics. A port in the settings must
/// be free. Without one, the port of the last start is kept, unless another program has taken it.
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
            // The cluster's servers don't listen yet, so their ports look free.
            let taken =
                [voter_ports, &[config.s3_port, config.gateway_port, config.page_port]].concat();
            let free = free_ports(&address.ip().to_string(), taken.len() + 1)?;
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
