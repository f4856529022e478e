//! Huffman coding of string literals (RFC 7541 §5.2 and appendix B).
//!
//! The code is canonical: symbols with the same code length have consecutive codes, in symbol order. The 257
//! code lengths therefore define the whole table of appendix B, and the other tables are derived from them at
//! compile time.
//!
//! The decoder looks up eight bits at a time, which resolves all letters and digits and the common
//! punctuation. For a longer code, it tries each length in turn.

/// Decodes `src` and appends the result to `out`. The result is at most 8/5 as long as `src`.
///
/// # Errors
///
/// Returns [`HuffmanError`] if `src` contains the end-of-string symbol, or if its padding is longer than
/// seven bits or is not all ones.
pub fn decode(src: &[u8], out: &mut Vec<u8>) -> Result<(), HuffmanError> {
    out.reserve(src.len() * 8 / 5 + 1);
    let mut window = 0u64; // Unread bits, left-aligned. Only the first `bits` bits are valid.
    let mut bits = 0u32;
    let mut rest = src;
    loop {
        if bits < LENGTH_MAX as u32 {
            refill(&mut window, &mut bits, &mut rest);
        }
        let short = SHORT_CODES[(window >> 56) as usize];
        let (symbol, length) =
            if short.length != 0 { (short.symbol, short.length) } else { long_code(window) };
        if u32::from(length) > bits {
            return if is_padding(window, bits) { Ok(()) } else { Err(HuffmanError) };
        }
        if symbol == EOS {
            return Err(HuffmanError);
        }
        out.push(symbol as u8);
        window <<= length;
        bits -= u32::from(length);
    }
}

/// Moves bytes from `rest` into `window` until it holds at least 56 bits or `rest` is empty.
fn refill(window: &mut u64, bits: &mut u32, rest: &mut &[u8]) {
    if let Some(next) = rest.first_chunk::<8>() {
        // A byte that fits only partly is not consumed. The next refill ORs the same bits in again, which is
        // harmless.
        *window |= u64::from_be_bytes(*next) >> *bits;
        let bytes = (63 - *bits) / 8;
        *rest = &rest[bytes as usize..];
        *bits += bytes * 8;
        return;
    }
    while *bits <= 56
        && let Some((&byte, after)) = rest.split_first()
    {
        *window |= u64::from(byte) << (56 - *bits);
        *bits += 8;
        *rest = after;
    }
}

/// Encodes `src` and appends the result to `out`, padding the last byte with ones.
pub fn encode(src: &[u8], out: &mut Vec<u8>) {
    let mut window = 0u64; // Bits not yet written, right-aligned.
    let mut bits = 0u32;
    for &byte in src {
        let length = u32::from(LENGTHS[byte as usize]);
        window = (window << length) | u64::from(code_of(byte));
        bits += length;
        while bits >= 8 {
            bits -= 8;
            out.push((window >> bits) as u8);
        }
        window &= (1 << bits) - 1;
    }
    if bits > 0 {
        out.push(((window << (8 - bits)) as u8) | (0xff >> bits));
    }
}

/// Returns the length in bytes that [`encode`] would produce for `src`.
pub fn encoded_len(src: &[u8]) -> usize {
    src.iter().map(|&b| LENGTHS[b as usize] as usize).sum::<usize>().div_ceil(8)
}

/// The error returned for an invalid Huffman-coded string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid Huffman string")]
pub struct HuffmanError;

/// Returns whether the leading `bits` bits of `window` are valid padding: fewer than eight bits, all ones.
fn is_padding(window: u64, bits: u32) -> bool {
    bits < 8 && (bits == 0 || window >> (64 - bits) == (1 << bits) - 1)
}

/// Decodes a code of nine or more bits at the start of `window`, and returns its symbol and length.
fn long_code(window: u64) -> (u16, u8) {
    let mut length = SHORT_BITS + 1;
    while length < LENGTH_MAX {
        let code = (window >> (64 - length)) as u32;
        let rank = code.wrapping_sub(CANONICAL_CODE.first[length]);
        if rank < CANONICAL_CODE.count[length] {
            return (CANONICAL_CODE.symbols[(CANONICAL_CODE.offset[length] + rank) as usize], length as u8);
        }
        length += 1;
    }
    // The four codes of maximum length fill the rest of the code space, so this must be one of them.
    let rank = ((window >> (64 - LENGTH_MAX)) as u32).wrapping_sub(CANONICAL_CODE.first[LENGTH_MAX]) & 3;
    (CANONICAL_CODE.symbols[(CANONICAL_CODE.offset[LENGTH_MAX] + rank) as usize], LENGTH_MAX as u8)
}

fn code_of(byte: u8) -> u32 {
    let length = LENGTHS[byte as usize] as usize;
    let offset = CANONICAL_CODE.offset[length] as usize;
    let of_length = &CANONICAL_CODE.symbols[offset..offset + CANONICAL_CODE.count[length] as usize];
    let rank =
        of_length.binary_search(&u16::from(byte)).expect("every symbol is listed under its own length");
    CANONICAL_CODE.first[length] + rank as u32
}

const EOS: u16 = 256;
const SYMBOL_COUNT: usize = 257;
const LENGTH_MAX: usize = 30;
const SHORT_BITS: usize = 8;

/// The canonical code, indexed by code length: the first code, the number of codes, and the offset of their
/// symbols in `symbols`.
struct CanonicalCode {
    first: [u32; LENGTH_MAX + 1],
    count: [u32; LENGTH_MAX + 1],
    offset: [u32; LENGTH_MAX + 1],
    symbols: [u16; SYMBOL_COUNT],
}

static CANONICAL_CODE: CanonicalCode = canonical_code();

const fn canonical_code() -> CanonicalCode {
    let mut canonical_code = CanonicalCode {
        first: [0; LENGTH_MAX + 1],
        count: [0; LENGTH_MAX + 1],
        offset: [0; LENGTH_MAX + 1],
        symbols: [0; SYMBOL_COUNT],
    };
    let (mut code, mut listed, mut length) = (0u32, 0u32, 1);
    while length <= LENGTH_MAX {
        code <<= 1;
        canonical_code.first[length] = code;
        canonical_code.offset[length] = listed;
        let mut symbol = 0;
        while symbol < SYMBOL_COUNT {
            if LENGTHS[symbol] as usize == length {
                canonical_code.symbols[listed as usize] = symbol as u16;
                listed += 1;
                code += 1;
            }
            symbol += 1;
        }
        canonical_code.count[length] = listed - canonical_code.offset[length];
        length += 1;
    }
    assert!(code == 1 << LENGTH_MAX, "the lengths do not fill the code space");
    canonical_code
}

/// The symbol whose code starts a given eight-bit sequence. `length` is 0 if the code is longer than eight
/// bits.
#[derive(Clone, Copy)]
struct ShortCode {
    symbol: u16,
    length: u8,
}

static SHORT_CODES: [ShortCode; 1 << SHORT_BITS] = short();

const fn short() -> [ShortCode; 1 << SHORT_BITS] {
    let canonical_code = canonical_code();
    let mut table = [ShortCode { symbol: 0, length: 0 }; 1 << SHORT_BITS];
    let mut length = 1;
    while length <= SHORT_BITS {
        let mut rank = 0;
        while rank < canonical_code.count[length] {
            let symbol = canonical_code.symbols[(canonical_code.offset[length] + rank) as usize];
            let start = ((canonical_code.first[length] + rank) as usize) << (SHORT_BITS - length);
            let mut at = start;
            while at < start + (1 << (SHORT_BITS - length)) {
                table[at] = ShortCode { symbol, length: length as u8 };
                at += 1;
            }
            rank += 1;
        }
        length += 1;
    }
    table
}

/// The code lengths in bits of the 256 byte values and the end-of-string symbol.
#[rustfmt::skip]
const LENGTHS: [u8; SYMBOL_COUNT] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5,
    6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
    30,
];

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        (0..text.len()).step_by(2).map(|i| u8::from_str_radix(&text[i..i + 2], 16).unwrap()).collect()
    }

    #[test]
    fn coding_matches_the_examples_of_rfc_7541_appendix_c() {
        let check = |coded: &str, plain: &str| {
            let mut out = Vec::new();
            decode(&hex(coded), &mut out).unwrap();
            assert_eq!(out, plain.as_bytes());
            out.clear();
            encode(plain.as_bytes(), &mut out);
            assert_eq!(out, hex(coded));
            assert_eq!(out.len(), encoded_len(plain.as_bytes()));
        };
        check("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com");
        check("a8eb10649cbf", "no-cache");
        check("25a849e95ba97d7f", "custom-key");
        check("25a849e95bb8e8b4bf", "custom-value");
        check("d07abe941054d444a8200595040b8166e082a62d1bff", "Mon, 21 Oct 2013 20:13:21 GMT");
        check("9bd9ab", "gzip");
        check(
            "94e7821dd7f2e6c7b335dfdfcd5b3960d5af27087f3672c1ab270fb5291f9587316065c003ed4ee5b1063d5007",
            "foo=ASDJKHQKBZXOQWEOPIUAXQWEOIU; max-age=3600; version=1",
        );
    }

    #[test]
    fn every_byte_round_trips() {
        let all: Vec<u8> = (0..=255).chain((0..=255).rev()).collect();
        let (mut coded, mut plain) = (Vec::new(), Vec::new());
        encode(&all, &mut coded);
        decode(&coded, &mut plain).unwrap();
        assert_eq!(plain, all);
    }

    #[test]
    fn invalid_padding_and_end_of_string_are_rejected() {
        for bad in ["ff", "1ffffffff0", "ffffffff", "ffffffffff", "18", "fffffffc"] {
            assert_eq!(decode(&hex(bad), &mut Vec::new()), Err(HuffmanError), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_strings_round_trip(bytes: Vec<u8>) {
            let (mut coded, mut plain) = (Vec::new(), Vec::new());
            encode(&bytes, &mut coded);
            decode(&coded, &mut plain).unwrap();
            assert_eq!(plain, bytes);
        }

        #[test]
        fn garbage_never_panics_and_stays_bounded(bytes: Vec<u8>) {
            let mut plain = Vec::new();
            let _ = decode(&bytes, &mut plain);
            assert!(plain.len() <= bytes.len() * 8 / 5);
        }
    }
}
