//! The checks of `ebb doctor` for the list in docs/run/PRODUCTION.md. The warnings of the status
//! and the checks of the bucket cover further points of that list.

use super::advice::MORE_VOTERS_ADVICE;
use super::{DoctorCheckTargets, Findings};
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::admin::{VoterRole, VoterStatus};
use ebb_metaplane_protocol::warning::WarningKind;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// Warns of the points that a cluster misses, if it serves other machines and writes its bucket.
pub(super) fn check_production_list(
    status: &ClusterStatus,
    voters: &[VoterStatus],
    targets: &DoctorCheckTargets,
    findings: &mut Findings,
) {
    if status.read_only || voters.iter().all(|voter| is_loopback(&voter.address)) {
        return;
    }
    findings.add_ok("production", "docs/run/PRODUCTION.md has more points than these checks");
    let mut warn = |found: &str, advice: &str| findings.add_warning("production", found, advice);
    let endpoint = targets.bucket.as_ref().and_then(|bucket| bucket.endpoint.as_deref());
    if endpoint.is_some_and(|url| url.starts_with("http://")) {
        warn("the traffic to the bucket isn't encrypted", "use your own bucket, over https");
    }
    if status.replicas < 2 {
        let advice = "raise `ebb up --replicas`, `replicas` in meta.toml, or Helm's data.copies";
        warn("data that the bucket lacks has one copy", advice);
    }
    let voting = voters.iter().filter(|voter| voter.role != VoterRole::Learner);
    let hosts = BTreeSet::from_iter(voting.filter_map(|v| Some(v.address.rsplit_once(':')?.0)));
    let is_reported = status.parsed_warnings().any(|w| w.kind == WarningKind::SingleVoter);
    if hosts.len() < 3 && !is_reported {
        warn("the metadata servers are on fewer than three machines", MORE_VOTERS_ADVICE);
    }
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}
