//! No bytes may break a decoder of this crate (I10, I12). `EBB_SEEDS` sets the number of seeds,
//! `EBB_SEED` runs one.

use ebb_dataplane_protocol::hostile::{DECODERS, attack};
use ebb_dataplane_protocol::released::{check_samples, transcode};
use ebb_dataplane_protocol::{ClusterMap, FileAccessGrant, SignedGrant, auth, control, replica};

#[test]
fn mutated_frames_grants_and_handshakes_never_break_their_decoders() {
    attack(&DECODERS, 20_000);
}

#[test]
fn messages_have_the_bytes_that_each_release_has_written() {
    let transcoders = [
        transcode::<control::ControlRequest>,
        transcode::<control::ControlReply>,
        transcode::<ClusterMap>,
        transcode::<replica::ReplicationMessage>,
        transcode::<FileAccessGrant>,
        transcode::<SignedGrant>,
        transcode::<auth::HelloRequest>,
        transcode::<auth::HelloReply>,
    ];
    check_samples("dataplane-messages.txt", &DECODERS, &transcoders);
}
