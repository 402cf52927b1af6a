use super::*;
use eventstream_core::clock::Nanos;
use eventstream_core::frame::{FrameHeader, Priority};
use proptest::prelude::*;

fn frame(topic: &str, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    let header = FrameHeader { id: Some([7; 16]), ..FrameHeader::new(Priority::Low) };
    eventstream_core::frame::encode(&mut frame, &header, topic.as_bytes(), payload);
    frame
}

proptest! {
    #[test]
    fn record_round_trips(
        (payload, offset, epoch, salt) in (prop::collection::vec(any::<u8>(), 0..70), any::<u64>(), any::<u32>(), any::<u32>()),
        (time_ns, kind, reason, class) in (any::<u64>(), 0..4usize, any::<u8>(), 0..3usize),
        (arrival_ns, origin) in any::<(Option<u64>, Option<(u64, bool)>)>(),
        reference in any::<Option<(u32, u64)>>(),
        (consumer, rejection) in (prop::option::of("[a-z.]{1,64}"), prop::option::of("[a-zä ]{1,90}")),
        (bare, user) in (any::<bool>(), prop_oneof![Just(0), any::<u64>()].prop_map(UserTag)),
    ) {
        let frame = if bare { Vec::new() } else { frame("a/b", &payload) };
        let reference = reference.map(|(epoch, offset)| Reference { queue: LetterQueue::Shed, epoch, offset });
        let origin = origin.map(|(offset, is_of_group)| LetterOrigin { offset, is_of_group });
        let (class, kind) = (Class::ALL[class], Kind::ALL[kind]);
        let (consumer, rejection) = (consumer.as_deref(), rejection.as_deref());
        let record = Record {
            time_ns, class, kind, reason, arrival_ns, reference, origin, consumer, rejection, user, frame: &frame,
        };
        let mut bytes = vec![9; 3];
        encode(&mut bytes, &record, offset, epoch, salt);
        let bytes = &bytes[3..];
        prop_assert_eq!(bytes.len(), encoded_bytes(&record));
        let view = RecordView {
            offset, epoch, time_ns, class, kind, reason, arrival_ns, reference, origin, consumer, rejection, user,
            frame: &frame,
        };
        prop_assert_eq!(RecordView::decode(bytes, salt), Some(view));
        prop_assert_eq!(RecordView::decode(bytes, salt.wrapping_add(1)), None);
        prop_assert_eq!(view.event().topic(), if bare { "" } else { "a/b" });
        prop_assert_eq!(view.event().payload(), if bare { &[] } else { payload.as_slice() });
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200), salt in any::<u32>()) {
        let mut bytes = bytes;
        let _ = RecordView::decode(&bytes, salt);
        // Fix the length and checksum, so that the remaining fields are parsed too.
        bytes.resize(bytes.len().next_multiple_of(RECORD_ALIGN).max(RECORD_BYTES_MIN), 0);
        let length = (bytes.len() - PREFIX_BYTES) as u32;
        bytes[..4].copy_from_slice(&length.to_be_bytes());
        let sum = checksum(crc32c::crc32c(&bytes[RECORD_BYTES_MIN..]), bytes[8..].first_chunk().unwrap(), salt);
        bytes[4..8].copy_from_slice(&sum.to_be_bytes());
        let _ = RecordView::decode(&bytes, salt);
    }
}

#[test]
fn two_step_encoding_matches_direct_encoding() {
    for (payload, user) in [(&b""[..], 0), (b"p", 0), (b"1234567", 0), (&[3; 500], 0), (b"", 1), (b"p", u64::MAX)] {
        let user = UserTag(user);
        let frame = frame("a/b", payload);
        let (mut at_once, mut later) = (vec![7; 8], vec![7; 8]);
        encode(&mut at_once, &Record { user, ..Record::event(11, Class::Batch, &frame) }, 12, 13, 14);
        encode_unplaced(&mut later, Class::Batch, &frame[LENGTH_BYTES..], user, Nanos::MAX);
        assert!(unplaced_frame(&later[8..]).starts_with(&frame));
        assert_eq!(later.len(), 8 + unplaced_bytes(frame.len() - LENGTH_BYTES, user));
        checksum_body(&mut later[8..]);
        place(&mut later[8..], &Place { offset: 12, epoch: 13, time_ns: 11, salt: 14 });
        assert_eq!(at_once, later);
    }
}

#[test]
fn record_checksum_detects_bit_flips() {
    let frame = frame("t", b"payload");
    let mut bytes = Vec::new();
    encode(&mut bytes, &Record::event(1, Class::Batch, &frame), 2, 3, 4);
    for bit in 0..bytes.len() * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(RecordView::decode(&bytes, 4), None, "bit {bit}");
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    assert!(RecordView::decode(&bytes, 4).is_some());
}
