//! Computes the CRC-32C of a granule on processors that have AVX2 and VPCLMULQDQ but no AVX-512,
//! such as AMD Zen 3. `crc-fast` uses only 128-bit vectors there, and takes twice as long.
//!
//! The vector unit folds the first half of the granule, while the `crc32` instruction processes the
//! second half in four independent streams. The five results are then shifted to the end of the
//! granule and added. See Gopal et al., "Fast CRC Computation for Generic Polynomials Using
//! PCLMULQDQ Instruction" (Intel, 2009).

use std::arch::x86_64::*;

/// The size of the pieces in which file data is checksummed.
const GRANULE: usize = 16 << 10;
/// The number of vector accumulators, and also of scalar streams.
const LANES: usize = 4;
/// The bytes that each lane consumes in one step.
const STEP: usize = 32;
const STEPS: usize = GRANULE / 2 / LANES / STEP;
const STREAM_BYTES: usize = STEPS * STEP;

/// Returns x^`n` modulo the Castagnoli polynomial, with the bits reversed as in a CRC.
const fn power(n: usize) -> i64 {
    let mut value = 1u32 << 31;
    let mut done = 0;
    while done < n {
        value = (value >> 1) ^ ((value & 1) * 0x82f6_3b78);
        done += 1;
    }
    value as i64
}

/// The factors that advance the low and high half of a 128-bit value by one step of all lanes.
const FOLD: [i64; 2] = [power(8 * LANES * STEP + 31), power(8 * LANES * STEP - 33)];
/// The factors that advance a CRC by four, three, two and one streams.
const SHIFTS: [i64; LANES] = [shift(4), shift(3), shift(2), shift(1)];

const fn shift(streams: usize) -> i64 {
    power(8 * streams * STREAM_BYTES - 33)
}

/// Returns the CRC-32C of `bytes`, or `None` unless it is a whole granule and this is the fastest
/// method on this processor.
pub(super) fn crc32c(bytes: &[u8]) -> Option<u32> {
    let granule = bytes.try_into().ok().filter(|_| is_supported() && !is_x86_feature_detected!("avx512vl"))?;
    // SAFETY: The processor has the features that the function needs.
    Some(unsafe { fold(granule) })
}

fn is_supported() -> bool {
    is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq")
}

#[target_feature(enable = "avx2,vpclmulqdq")]
fn fold(granule: &[u8; GRANULE]) -> u32 {
    let (vectors, scalars) = granule.as_chunks::<STEP>().0.split_at(LANES * STEPS);
    // SAFETY: The load reads exactly the array, and needs no alignment.
    let load = |bytes: &[u8; STEP]| unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) };
    let extend = |crc: u64, bytes: &[u8; STEP]| {
        bytes.as_chunks::<8>().0.iter().fold(crc, |crc, word| _mm_crc32_u64(crc, u64::from_le_bytes(*word)))
    };
    let factors = _mm256_set_epi64x(FOLD[1], FOLD[0], FOLD[1], FOLD[0]);
    let mut sums: [__m256i; LANES] = std::array::from_fn(|lane| load(&vectors[lane]));
    let mut streams: [u64; LANES] = std::array::from_fn(|lane| extend(0, &scalars[lane * STEPS]));
    // A CRC starts with all bits set.
    sums[0] = _mm256_xor_si256(sums[0], _mm256_set_epi64x(0, 0, 0, u32::MAX.into()));
    for step in 1..STEPS {
        for lane in 0..LANES {
            // The hardware does not predict five short streams well, so fetch the next granule now.
            // A prefetch of an invalid address has no effect.
            let next = granule.as_ptr().wrapping_add(GRANULE + (step * LANES + lane) * 2 * STEP);
            _mm_prefetch::<_MM_HINT_T0>(next.cast());
            let low = _mm256_clmulepi64_epi128::<0x00>(sums[lane], factors);
            let high = _mm256_clmulepi64_epi128::<0x11>(sums[lane], factors);
            sums[lane] = _mm256_xor_si256(_mm256_xor_si256(low, load(&vectors[step * LANES + lane])), high);
            streams[lane] = extend(streams[lane], &scalars[lane * STEPS + step]);
        }
    }
    // SAFETY: Both types have the same size, and every bit pattern is valid for them.
    let folded = unsafe { std::mem::transmute::<[__m256i; LANES], [[u8; STEP]; LANES]>(sums) };
    let parts = [folded.iter().fold(0, extend), streams[0], streams[1], streams[2]];
    let shifted = parts.into_iter().zip(SHIFTS).fold(0, |sum, (crc, factor)| {
        let product = _mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(crc as i64), _mm_cvtsi64_si128(factor));
        sum ^ _mm_cvtsi128_si64(product) as u64
    });
    !(_mm_crc32_u64(0, shifted) ^ streams[3]) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_affects_the_checksum_as_it_does_in_the_library() {
        if !is_supported() {
            return;
        }
        let mut granule = [0; GRANULE];
        for at in 0..GRANULE {
            granule[at] = (at * 31 % 255) as u8 + 1;
            let want = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &granule) as u32;
            // SAFETY: The processor has the features that the function needs.
            assert_eq!(unsafe { fold(&granule) }, want, "after byte {at}");
        }
    }
}
