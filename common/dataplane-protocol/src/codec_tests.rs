//! One message in three releases. Each later release adds fields and variants at several depths.

use super::*;
use proptest::prelude::*;
use proptest::strategy::Strategy;

const V1: ProtocolVersion = ProtocolVersion(1);
const V2: ProtocolVersion = ProtocolVersion(2);
const V3: ProtocolVersion = ProtocolVersion(3);

/// The types as release 1 has them.
mod old {
    use rkyv::{Archive, Deserialize, Serialize};

    /// Without padding, so rkyv may copy a vector of them as a whole.
    #[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
    pub(super) struct Plain(pub(super) u32);

    #[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
    pub(super) enum State {
        Up,
        Down,
    }

    #[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
    pub(super) enum Call {
        Stop,
        Put { name: String, sizes: Vec<Plain> },
    }

    #[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
    pub(super) struct Message {
        pub(super) state: State,
        pub(super) calls: Vec<(u8, Option<Box<Call>>)>,
        pub(super) id: u128,
    }
}

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
struct Plain(u32, #[rkyv(with = Since<2>)] u32);

#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
enum State {
    #[default]
    Up,
    Down,
    Paused(#[rkyv(with = Needs<2>)] ()),
}

#[derive(Clone, Debug, Default, PartialEq, Archive, Serialize, Deserialize)]
struct Zone {
    name: String,
    state: State,
    #[rkyv(with = Since<3>)]
    rack: u16,
}

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
enum Call {
    Stop,
    Put {
        #[rkyv(with = Since<3>)]
        weight: u128,
        name: String,
        #[rkyv(with = Since<2>)]
        zone: Zone,
        sizes: Vec<Plain>,
    },
    Move(#[rkyv(with = Needs<2>)] [u128; 9], #[rkyv(with = Needs<2>)] Vec<Plain>),
}

#[derive(Clone, Debug, PartialEq, Archive, Serialize, Deserialize)]
struct Message {
    state: State,
    calls: Vec<(u8, Option<Box<Call>>)>,
    #[rkyv(with = SinceEarly2)]
    note: String,
    id: u128,
}

impl Message {
    /// The message without its later fields. `None`: it has a later variant.
    fn in_release_1(&self) -> Option<old::Message> {
        let call = |call: &Call| match call {
            Call::Stop => Some(old::Call::Stop),
            Call::Put { name, sizes, .. } => {
                let sizes = sizes.iter().map(|size| old::Plain(size.0)).collect();
                Some(old::Call::Put { name: name.clone(), sizes })
            }
            Call::Move(..) => None,
        };
        let calls = self.calls.iter().map(|(n, c)| match c {
            Some(c) => Some((*n, Some(Box::new(call(c)?)))),
            None => Some((*n, None)),
        });
        let state = match self.state {
            State::Up => old::State::Up,
            State::Down => old::State::Down,
            State::Paused(()) => return None,
        };
        Some(old::Message { state, calls: calls.collect::<Option<_>>()?, id: self.id })
    }

    /// The message with defaults in the fields that came after `version`.
    fn with_fields_of(mut self, version: ProtocolVersion) -> Self {
        for call in self.calls.iter_mut().filter_map(|(_, call)| call.as_deref_mut()) {
            let Call::Put { weight, zone, sizes, .. } = call else { continue };
            if version < V3 {
                (*weight, zone.rack) = (0, 0);
            }
            if version < V2 {
                *zone = Zone::default();
                sizes.iter_mut().for_each(|size| size.1 = 0);
            }
        }
        Self { note: if version < V2 { String::new() } else { self.note }, ..self }
    }
}

fn any_message() -> impl Strategy<Value = Message> {
    let state =
        || prop_oneof![9 => Just(State::Up), 9 => Just(State::Down), 1 => Just(State::Paused(()))];
    let sizes = || prop::collection::vec(any::<(u32, u32)>().prop_map(|(a, b)| Plain(a, b)), 0..4);
    let zone = (".{0,12}", state(), any::<u16>());
    let zone = zone.prop_map(|(name, state, rack)| Zone { name, state, rack });
    let put = (any::<u128>(), ".{0,20}", zone, sizes());
    let call = prop_oneof![
        3 => Just(Call::Stop),
        9 => put.prop_map(|(weight, name, zone, sizes)| Call::Put { weight, name, zone, sizes }),
        1 => (any::<[u128; 9]>(), sizes()).prop_map(|(wide, sizes)| Call::Move(wide, sizes)),
    ];
    let calls =
        prop::collection::vec((any::<u8>(), prop::option::of(call.prop_map(Box::new))), 0..5);
    let parts = (state(), calls, ".{0,20}", any::<u128>());
    parts.prop_map(|(state, calls, note, id)| Message { state, calls, note, id })
}

proptest! {
    #[test]
    fn in_version_1_a_later_release_writes_the_bytes_of_release_1(message in any_message()) {
        match (try_encode(&message, V1), message.in_release_1()) {
            (Ok(bytes), Some(old)) => {
                prop_assert_eq!(&bytes, &encode(&old, V1));
                let read: Message = decode_as_program(&bytes, V3).expect("valid");
                prop_assert_eq!(read, message.with_fields_of(V1));
            }
            (Err(refusal), None) => {
                prop_assert_eq!(refusal, VersionTooLow { needed: V2, in_use: V1 });
            }
            other => prop_assert!(false, "{other:?}"),
        }
    }

    #[test]
    fn a_value_keeps_exactly_the_fields_of_its_version(message in any_message(), shift in 0..16usize) {
        for version in [V2, V3] {
            let unaligned = [vec![0; shift], encode(&message, version)].concat();
            let read: Message = decode_as_program(&unaligned[shift..], V3).expect("valid");
            prop_assert_eq!(read, message.clone().with_fields_of(version));
        }
    }

    #[test]
    fn a_value_of_the_early_form_keeps_only_the_early_fields(message in any_message()) {
        let released = encode(&message, V2);
        let early = encode_early(&message);
        let mut expected = Message { note: message.note.clone(), ..message.with_fields_of(V1) };
        for call in expected.calls.iter_mut().filter_map(|(_, call)| call.as_deref_mut()) {
            if let Call::Move(_, sizes) = call {
                sizes.iter_mut().for_each(|size| size.1 = 0);
            }
        }
        prop_assert_eq!(decode::<Message>(&early).ok(), Some(expected));
        let forms = match early == released {
            true => [Forms::Both; 2],
            false => [Forms::OnlyEarly, Forms::OnlyReleased],
        };
        prop_assert_eq!([&early, &released].map(|bytes| forms_of::<Message>(bytes)), forms);
    }

    #[test]
    fn release_1_can_skip_later_fields_but_no_later_variant(message in any_message()) {
        let read = decode_as_program::<old::Message>(&encode(&message, V3), V1);
        prop_assert_eq!(read.ok(), message.in_release_1());
    }

    #[test]
    fn a_damaged_tail_is_refused_or_decodes_to_a_valid_value(
        message in any_message(),
        from_end in 1..200usize,
        byte in any::<u8>(),
    ) {
        let mut bytes = encode(&message, V3);
        let at = bytes.len().saturating_sub(from_end);
        bytes[at] = byte;
        for bytes in [&bytes[..], &bytes[..at]] {
            if let Ok(read) = decode_as_program::<Message>(bytes, V3) {
                prop_assert_eq!(decode_as_program(&encode(&read, V3), V3).ok(), Some(read));
            }
        }
    }
}

#[test]
fn a_newer_version_is_refused_as_such_and_not_as_damage() {
    let newer = ProtocolVersion(ProtocolVersion::NEWEST.0 + 1);
    let refused = decode::<u32>(&encode(&7u32, newer));
    assert!(matches!(refused, Err(DecodeError::Newer(UnsupportedVersion(v))) if v == newer));
    assert_eq!(decode_known_fields::<u32>(&encode(&7u32, newer)).ok(), Some(7));
    assert!(matches!(decode::<u32>(&[]), Err(DecodeError::Malformed { .. })));
}
