//! No bytes break a decoder of the metadata plane (I12). `EBB_SEEDS` sets how many seeds run,
//! `EBB_SEED` runs one.

use ebb_dataplane_protocol::hostile::attack;
use ebb_dataplane_protocol::released::{check_samples, transcode};
use ebb_metaplane_protocol::hostile::DECODERS;
use ebb_metaplane_protocol::{CommandReply, LogEntry, Request, Response};

#[test]
fn mutated_requests_answers_and_log_entries_never_break_their_decoders() {
    attack(&DECODERS, 20_000);
}

#[test]
fn messages_have_the_bytes_that_each_release_has_written() {
    let transcoders = [
        transcode::<Request>,
        transcode::<Response>,
        transcode::<LogEntry>,
        transcode::<CommandReply>,
    ];
    check_samples("metaplane-messages.txt", &DECODERS, &transcoders);
}
