//! Formats a UUID as its canonical text. Delivering a message formats up to four UUIDs, so this uses SIMD.

use wide::u8x16;

pub const BYTES: usize = uuid::fmt::Hyphenated::LENGTH;

#[inline]
pub fn write(id: u128, text: &mut [u8; BYTES]) {
    let nibbles = |number: u128| u8x16::new(number.to_be_bytes()) & u8x16::splat(0xf);
    let (high, low) = (nibbles(id >> 4), nibbles(id));
    let digits = |values: u8x16| {
        let is_letter = values.max(u8x16::splat(10)).cmp_eq(values);
        (values + u8x16::splat(b'0') + (is_letter & u8x16::splat(b'a' - b'9' - 1))).to_array()
    };
    let (first, second) = (digits(u8x16::unpack_low(high, low)), digits(u8x16::unpack_high(high, low)));
    copy::<8>(text, &first);
    copy::<4>(&mut text[9..], &first[8..]);
    copy::<4>(&mut text[14..], &first[12..]);
    copy::<4>(&mut text[19..], &second);
    copy::<12>(&mut text[24..], &second[4..]);
    (text[8], text[13], text[18], text[23]) = (b'-', b'-', b'-', b'-');
}

/// Copies the first `N` bytes. `copy_from_slice` is not inline, and so would call `memcpy`.
#[inline]
fn copy<const N: usize>(to: &mut [u8], from: &[u8]) {
    if let (Some(to), Some(from)) = (to.first_chunk_mut::<N>(), from.first_chunk()) {
        *to = *from;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_at_every_position_is_written_as_the_uuid_crate_does() {
        for (byte, position) in (0..=255_u128).flat_map(|byte| (0..16).map(move |position| (byte, position)))
        {
            let (id, mut text) =
                (0x0123_4567_89ab_cdef_fedc_ba98_7654_3210 ^ byte << (8 * position), [0; BYTES]);
            write(id, &mut text);
            assert_eq!(text, uuid::Uuid::from_u128(id).to_string().as_bytes());
        }
    }
}
