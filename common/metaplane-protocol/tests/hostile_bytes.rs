//! No bytes break a decoder of the metadata plane (I12). `EBB_SEEDS` sets how many seeds run,
//! `EBB_SEED` runs one.

use ebb_dataplane_protocol::hostile::attack;
use ebb_metaplane_protocol::hostile::DECODERS;

#[test]
fn mutated_requests_answers_and_log_entries_never_break_their_decoders() {
    attack(&DECODERS, 20_000);
}
