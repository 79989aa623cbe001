//! Any unauthenticated peer can send requests to a gateway. `EBB_SEEDS` runs more seeds, `EBB_SEED`
//! one.

use ebb_dataplane_protocol::hostile::{Decoder, attack};
use ebb_gateway::hostile::{request, seeds, status_if_signed};

#[test]
fn mutated_requests_never_break_a_gateway() {
    // Else the mutations would all end at the signature.
    let statuses = Vec::from_iter(seeds().iter().map(|seed| status_if_signed(seed)));
    assert!(statuses.iter().all(|status| status.is_some_and(|s| s != 403)), "{statuses:?}");
    attack(&[Decoder { name: "gateway", seeds, run: request }], 2_000);
}
