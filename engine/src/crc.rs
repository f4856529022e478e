//! Computes the CRC-32C of a concatenation from the CRCs of its parts, as `crc32_combine` does in zlib.
//!
//! The hash of the store and the frames between members use this, so that they read their data only once.

/// The CRC-32C polynomial, with the coefficient of x^0 in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The width of the digits into which a length is divided. Most rows are shorter than 2 KiB, and have only one.
const DIGIT_BITS: usize = 11;

/// `SHIFTS[i][n]` is x^(8 · n · 2048^i) modulo the polynomial. A CRC that is multiplied by it moves past n · 2048^i
/// bytes.
static SHIFTS: [[u32; 1 << DIGIT_BITS]; 3] = {
    let mut shifts = [[1 << 31; 1 << DIGIT_BITS]; 3];
    let (mut step, mut i) = (1 << (31 - 8), 0);
    while i < shifts.len() {
        let mut n = 1;
        while n < 1 << DIGIT_BITS {
            shifts[i][n] = multiply(shifts[i][n - 1], step);
            n += 1;
        }
        step = multiply(shifts[i][n - 1], step);
        i += 1;
    }
    shifts
};

/// `REMAINDERS[i][n]` is x^32 times the polynomial whose byte `i` is `n`, modulo [`POLYNOMIAL`].
static REMAINDERS: [[u32; 256]; 4] = {
    let (mut remainders, mut at) = ([[0; 256]; 4], 0);
    while at < 4 * 256 {
        let (i, n) = (at / 256, at % 256);
        let (mut remainder, mut degree) = ((n as u32) << (8 * i), 0);
        while degree < 32 {
            remainder = remainder >> 1 ^ POLYNOMIAL & (remainder & 1).wrapping_neg();
            degree += 1;
        }
        remainders[i][n] = remainder;
        at += 1;
    }
    remainders
};

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
const fn multiply(a: u32, b: u32) -> u32 {
    // The shift puts x^0 into the highest bit again. The low half then holds the terms from x^32 on.
    let product = multiply_without_carries(a, b) << 1;
    let excess = (product as u32).to_le_bytes();
    (product >> 32) as u32
        ^ REMAINDERS[0][excess[0] as usize]
        ^ REMAINDERS[1][excess[1] as usize]
        ^ REMAINDERS[2][excess[2] as usize]
        ^ REMAINDERS[3][excess[3] as usize]
}

/// Multiplies two polynomials over GF(2) with ordinary multiplications, which needs no unsafe code.
///
/// Each factor is split into four numbers that keep only every fourth bit. In the product of two such numbers, at most
/// eight bits add up in one position. Their carries therefore stay within the three unused bits above it, and are
/// masked off.
const fn multiply_without_carries(a: u32, b: u32) -> u64 {
    const EVERY_FOURTH: u64 = 0x1111_1111_1111_1111;
    let (mut product, mut position) = (0, 0);
    while position < 4 {
        let (mut sum, mut i) = (0, 0);
        while i < 4 {
            let j = (4 + position - i) % 4;
            sum ^= (a as u64 & EVERY_FOURTH << i) * (b as u64 & EVERY_FOURTH << j);
            i += 1;
        }
        product |= sum & EVERY_FOURTH << position;
        position += 1;
    }
    product
}

/// Returns the CRC-32C of two pieces of data together, given that of each and the length of the second in bytes.
///
/// `crc32c::crc32c_combine` gives the same result, but builds its tables anew in every call.
pub fn combine(first: u32, second: u32, second_len: u32) -> u32 {
    let digits = [0, 1, 2].map(|i| (second_len as usize >> (i * DIGIT_BITS)) % (1 << DIGIT_BITS));
    let shifts =
        digits.into_iter().zip(&SHIFTS).filter(|(digit, _)| *digit != 0).map(|(digit, shifts)| shifts[digit]);
    shifts.fold(first, multiply) ^ second
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A CRC with all bits set causes the most carries.
        #[test]
        fn combine_agrees_with_the_library(
            first in prop_oneof![any::<u32>(), Just(u32::MAX)],
            second: u32,
            len in prop_oneof![1..70_000u32, 1..=u32::MAX],
        ) {
            prop_assert_eq!(combine(first, second, len), crc32c::crc32c_combine(first, second, len as usize));
        }
    }

    #[test]
    fn carries_never_reach_another_coefficient() {
        // Over GF(2), squaring doubles every exponent.
        assert_eq!(multiply_without_carries(u32::MAX, u32::MAX), 0x5555_5555_5555_5555);
    }
}
