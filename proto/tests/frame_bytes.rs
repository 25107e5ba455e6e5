//! Runs the checks from the frame fuzz target as property tests. Each input consists of either
//! random bytes or slightly mutated valid frames. The mutated frames get past the decoder's first
//! checks.

#[path = "../fuzz/fuzz_targets/body.rs"]
mod body;

use efc_common::checksum::crc32c;
use efc_proto::data;
use efc_proto::frame::{HEADER_BYTES, Message, encode_head};
use proptest::prelude::*;

fn frames() -> impl Strategy<Value = Vec<u8>> {
    let one =
        (any::<u64>(), proptest::collection::vec(any::<u32>(), 0..8), proptest::collection::vec(any::<u8>(), 0..64));
    proptest::collection::vec(one, 1..4).prop_map(|list| {
        let mut out = Vec::new();
        for (n, sums, bulk) in list {
            let message: Message = match n % 3 {
                0 => data::Data { offset: n, sums, last: true, ..Default::default() }.into(),
                1 => data::Read { locator: bulk.clone().into(), size: n, ..Default::default() }.into(),
                _ => data::ReadMany {
                    items: vec![data::Read { offset: n, ..Default::default() }; 3],
                    ..Default::default()
                }
                .into(),
            };
            out.extend_from_slice(&encode_head(n, 7, &message, bulk.len()).expect("encode"));
            out.extend_from_slice(&bulk);
        }
        out
    })
}

/// Recomputes the first frame's checksum, so that the decoder goes on to parse the mutated bytes.
fn fix_checksum(bytes: &mut [u8]) {
    let Some(length) = bytes.get(20..24).map(|b| u32::from_le_bytes([b[0], b[1], b[2], b[3]]) as usize) else { return };
    if let Some(meta) = bytes.get(HEADER_BYTES..HEADER_BYTES.saturating_add(length)) {
        let sum = crc32c(meta) ^ crc32c(&bytes[..28]).rotate_left(1);
        bytes[28..32].copy_from_slice(&sum.to_le_bytes());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn decoder_handles_random_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        body::any_bytes(&bytes);
    }

    #[test]
    fn decoder_handles_mutated_frames(
        mut bytes in frames(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        mended: bool,
    ) {
        for (at, value) in changes {
            let i = at.index(bytes.len());
            bytes[i] = value;
        }
        if mended {
            fix_checksum(&mut bytes);
        }
        body::any_bytes(&bytes);
    }
}
