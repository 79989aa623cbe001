//! What the sessions of tokens can make a core remember of their writes (R122).

use crate::support::*;
use ebb_dataplane_protocol::*;
use ebb_store::*;

const NONE: BackingObjectLayout =
    BackingObjectLayout { content_id: ContentId(0), object_valid_bytes: 0 };

/// Overwrites one block. `below` is the session's first sequence without an answer.
fn write(r: &mut Rig, session: SessionId, sequence: u64, below: u64) -> Result<(), WriteError> {
    let (sequence, lowest_unanswered_sequence) = (Sequence(sequence), Sequence(below));
    let op = WriteOp {
        session,
        request_sequence: sequence,
        lowest_unanswered_sequence,
        ..r.op(0, 4096, 1, NONE)
    };
    r.write_op(&op, 1)?;
    r.settle();
    Ok(())
}

#[test]
fn sessions_that_confirm_no_answer_leave_the_index_to_others() {
    let mut r = Rig::new(64 << 20);
    for session in (1..=16).map(SessionId::new_token_authenticated) {
        let refusal = (1..).find_map(|sequence| write(&mut r, session, sequence, 0).err());
        assert!(matches!(refusal, Some(WriteError::WindowFull)), "{refusal:?}");
    }
    let StoreStats {
        encoded_index_bytes: index_bytes,
        encoded_index_bytes_max: index_bytes_max,
        ..
    } = r.store.stats();
    assert!(index_bytes < index_bytes_max / 8, "{index_bytes} of {index_bytes_max}");
    for sequence in 1..100 {
        write(&mut r, SessionId::new_token_authenticated(99), sequence, sequence)
            .expect("an honest session");
    }
}

#[test]
fn a_window_that_was_full_gives_its_memory_back() {
    let mut r = Rig::new(1 << 30);
    let session = SessionId::new_token_authenticated(1);
    write(&mut r, session, 1, 1).expect("written");
    let before = r.store.stats().memory_bytes;
    for sequence in 2..2_000 {
        write(&mut r, session, sequence, 1).expect("written");
    }
    let full = r.store.stats().memory_bytes - before;
    write(&mut r, session, 2_000, 2_000).expect("written");
    let kept = r.store.stats().memory_bytes.saturating_sub(before);
    assert!(kept < full / 10, "{kept} of {full} bytes");
}
