//! Tests of the binary encoding and its compatibility between releases.
//!
//! A record is a bitmap of its non-default fields, followed by those fields. Numbers and bitmaps are varints
//! with 7 bits per byte. `write(value, level)` omits the fields whose `since` is above that feature level.

use proptest::collection::vec;
use proptest::prelude::*;

use super::sampled::{Random, Sampled};
use super::*;
use crate::command::reply::Reply;
use crate::command::{Command, Envelope, NodeReport, Placement};
use crate::encoding::canonical::canonical;
use crate::id::{NodeEpoch, NodeHandle, TaskHandle};

/// A record as defined in an earlier release.
#[derive(Debug, PartialEq)]
struct Before {
    name: String,
    size: u32,
    kind: Kind,
}

canonical!(Before { 1: name, 2: size, 3: kind });

/// The same record in a later release.
#[derive(Debug, PartialEq)]
struct After {
    name: String,
    parts: Vec<u64>,
    size: u32,
    kind: Kind,
    color: Color,
    inner: Inner,
}

canonical!(After { 1: name, 2: size, 3: kind, 4: parts, 5: color since 2, 6: inner since 3 });

#[derive(Debug, PartialEq, Clone, Copy)]
enum Kind {
    Round,
    Square,
}

canonical!(enum Kind { 1: Round, 2: Square });

#[derive(Debug, PartialEq)]
enum Color {
    Plain(Kind2),
    Mixed { red: u8, green: u8 },
}

canonical!(enum Color { 0: Plain(kind), 1: Mixed { 1: red, 2: green since 4 } });

#[derive(Debug, PartialEq)]
struct Kind2(u8);

canonical!(Kind2(_));

#[derive(Debug, PartialEq)]
struct Inner {
    id: u128,
    weight: Option<u64>,
}

canonical!(Inner { 1: id, 2: weight });

fn before() -> Before {
    Before { name: "quay".into(), size: 300, kind: Kind::Square }
}

fn after() -> After {
    let Before { name, size, kind } = before();
    After {
        name,
        size,
        kind,
        parts: vec![],
        color: Color::Plain(Kind2(0)),
        inner: Inner { id: 0, weight: None },
    }
}

#[test]
fn encoding_matches_documented_format() {
    // Fields 1 to 3 are present: a name of 4 bytes, 300 as a varint, and variant 2.
    let bytes = write(&before(), 1);
    assert_eq!(bytes, [0b111, 4, b'q', b'u', b'a', b'y', 0xac, 0x02, 2]);

    // Two items: `Some` (1) of variant 1, and `None` (0).
    assert_eq!(write(&vec![Some(Kind::Round), None], 1), [2, 1, 1, 0]);
    assert_eq!(write(&Inner { id: 0, weight: None }, 1), [0], "a default encodes as zero");
}

#[test]
fn later_release_decodes_earlier_encoding() {
    assert_eq!(read(&write(&before(), 1)), Ok(after()));
}

#[test]
fn rejects_unknown_fields_and_variants() {
    let later = After { color: Color::Mixed { red: 1, green: 0 }, ..after() };
    let error = read::<Before>(&write(&later, 2)).unwrap_err();
    assert_eq!(error, Error::Unknown { of: "Before", number: 5 });
    assert_eq!(read::<Kind>(&[3]), Err(Error::Unknown { of: "Kind", number: 3 }));
    // Decoding fails if a field is absent and its type has no default.
    assert_eq!(read::<Before>(&[0]), Err(Error::Unknown { of: "Kind", number: 0 }));
}

#[test]
fn rejects_retired_numbers_only_if_they_are_present() {
    #[derive(Debug, PartialEq)]
    struct Trimmed {
        name: String,
        kind: Kind,
    }
    canonical!(Trimmed { 1: name, 3: kind } retired [2, 4]);

    let without_size = write(&Before { size: 0, ..before() }, 1);
    assert_eq!(read(&without_size), Ok(Trimmed { name: "quay".into(), kind: Kind::Square }));
    assert_eq!(read::<Trimmed>(&write(&before(), 1)), Err(Error::Unknown { of: "Trimmed", number: 2 }));

    #[derive(Debug, PartialEq)]
    enum Shade {
        Mixed { red: u8 },
    }
    canonical!(enum Shade { 1: Mixed { 1: red } retired [2] } retired [0]);

    let shade = |color: Color| read::<Shade>(&write(&color, u32::MAX));
    assert_eq!(shade(Color::Mixed { red: 7, green: 0 }), Ok(Shade::Mixed { red: 7 }));
    assert_eq!(shade(Color::Mixed { red: 7, green: 8 }), Err(Error::Unknown { of: "Mixed", number: 2 }));
    assert_eq!(shade(Color::Plain(Kind2(0))), Err(Error::Unknown { of: "Shade", number: 0 }));
}

/// The state machine bases decisions on encoded sizes, so two releases must agree on them.
#[test]
fn unused_field_does_not_widen_bitmap() {
    #[derive(Debug, PartialEq)]
    struct Wide {
        first: u8,
        eighth: u8,
    }
    canonical!(Wide { 1: first, 8: eighth } retired [2, 3, 4, 5, 6, 7]);

    assert_eq!(write(&Wide { first: 0, eighth: 0 }, 1), [0]);
    assert_eq!(write(&Wide { first: 5, eighth: 0 }, 1), [0x01, 5]);
    assert_eq!(write(&Wide { first: 5, eighth: 6 }, 1), [0x81, 0x01, 5, 6]);
}

#[test]
fn omits_fields_above_feature_level() {
    assert_eq!(level_of(&after()), 0, "defaults require no feature level");
    let colored = || After { color: Color::Mixed { red: 7, green: 8 }, ..after() };
    assert_eq!(level_of(&colored()), 4);
    assert_eq!(read::<Before>(&write(&colored(), 1)), Ok(before()));
    assert_eq!(
        read(&write(&colored(), 2)),
        Ok(After { color: Color::Mixed { red: 7, green: 0 }, ..after() })
    );
    assert_eq!(read(&write(&colored(), 4)), Ok(colored()));
}

/// Nine bytes of a varint hold 63 bits, so a tenth byte of 1 completes `u64::MAX`, and 2 overflows.
#[test]
fn rejects_oversized_length_without_allocating() {
    let length = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    assert_eq!(read::<Vec<u64>>(&length), Err(Error::Truncated));
    assert_eq!(read::<String>(&length), Err(Error::Truncated));
    assert_eq!(read::<u64>(&length), Ok(u64::MAX));
    assert_eq!(
        read::<u64>(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02]),
        Err(Error::OutOfRange)
    );
}

/// With handles in the millions, a placement takes at most 11 bytes: 1 for the bitmap, 4 for the task, 2 for
/// the node and 4 for the epoch.
#[test]
fn full_placement_pass_fits_in_one_entry() {
    let place = |task: u32| Placement {
        task: TaskHandle(5_000_000 + u64::from(task)),
        node: NodeHandle(task % 200),
        epoch: NodeEpoch(4_000_000 + u64::from(task % 200)),
    };
    let bytes = write(&Command::Place((0..4096).map(place).collect()), 1);
    assert!(bytes.len() < 12 * 4096, "{} bytes", bytes.len());
}

proptest! {
    #[test]
    fn commands_and_replies_round_trip(seed in any::<u64>()) {
        let random = &mut Random(seed);
        let envelope = Envelope { feature_level: u32::MAX, ..Envelope::sample(random) };
        prop_assert_eq!(Envelope::decode(&envelope.encode()), Ok(envelope));
        let reply = Reply::sample(random);
        prop_assert_eq!(read(&write(&reply, u32::MAX)), Ok(reply));
    }

    #[test]
    fn arbitrary_input_never_panics(bytes in vec(any::<u8>(), 0..200)) {
        let _ = Envelope::decode(&bytes);
        let _ = read::<Command>(&bytes);
        let _ = read::<NodeReport>(&bytes);
        let _ = read::<Reply>(&bytes);
    }

    #[test]
    fn corrupt_input_never_panics(
        seed in any::<u64>(),
        place in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let envelope = Envelope { feature_level: u32::MAX, ..Envelope::sample(&mut Random(seed)) };
        let mut bytes = envelope.encode();
        let place = place.index(bytes.len());
        prop_assert!(Envelope::decode(&bytes[..place]).is_err(), "truncated input");
        bytes[place] = byte;
        let _ = Envelope::decode(&bytes);
    }
}
