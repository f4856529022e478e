//! Computes the CRC-32C of a concatenation from the CRCs of its parts, as `crc32_combine` does in zlib.
//!
//! The hash of the store and the frames between members use this, so that they read their data only once.

/// The CRC-32C polynomial, with the coefficient of x^0 in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// `SHIFTS[i][n]` is x^(8 · n · 256^i) modulo the polynomial. A CRC that is multiplied by it moves past n · 256^i
/// bytes.
static SHIFTS: [[u32; 256]; 4] = {
    let mut shifts = [[1 << 31; 256]; 4];
    let (mut step, mut i) = (1 << (31 - 8), 0);
    while i < shifts.len() {
        let mut n = 1;
        while n < 256 {
            shifts[i][n] = multiply(shifts[i][n - 1], step);
            n += 1;
        }
        step = multiply(shifts[i][255], step);
        i += 1;
    }
    shifts
};

/// Multiplies two polynomials modulo [`POLYNOMIAL`].
const fn multiply(a: u32, mut b: u32) -> u32 {
    let (mut product, mut bit) = (0, 32);
    while bit > 0 {
        bit -= 1;
        product ^= b & (a >> bit & 1).wrapping_neg();
        b = b >> 1 ^ POLYNOMIAL & (b & 1).wrapping_neg();
    }
    product
}

/// Returns the CRC-32C of two pieces of data together, given that of each and the length of the second in bytes.
///
/// `crc32c::crc32c_combine` gives the same result, but builds its tables anew in every call.
pub fn combine(first: u32, second: u32, second_len: u32) -> u32 {
    let digits = second_len.to_le_bytes().into_iter().zip(&SHIFTS);
    let shifts = digits.filter(|(digit, _)| *digit != 0).map(|(digit, shifts)| shifts[usize::from(digit)]);
    shifts.fold(first, multiply) ^ second
}
