//! Reads the blocks of a PEM file, and finds those that the operator meant to be read, but that are damaged.
//!
//! A PEM parser treats everything as a comment that is not a block at the start of a line. Bundles are usually made with
//! `cat`, an editor or a template, which leave byte-order marks, indentation and missing newlines. Such a file is read
//! as it was meant. Only a `#` before its first line disables a block.
//!
//! A damaged block among certificates and keys is skipped, because etcd starts with such a file, and skipping grants
//! nothing. It may get clients rejected, though, so whoever reads the file must warn about its [`damaged_blocks`]. A
//! file of revocation lists with a damaged block is unusable, because a skipped list would let revoked certificates in.

use std::hash::{DefaultHasher, Hash, Hasher};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_cert::der::Decode;
use x509_cert::der::asn1::AnyRef;

/// A part of a PEM file that cannot be read, such as a block that has been cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the PEM block at line {line} cannot be read; a block must be ASCII text that has a line -----BEGIN LABEL-----, \
     its data in base64, and a line -----END LABEL-----"
)]
pub struct DamagedBlock {
    /// The number of the line at which the damage was noticed or the block begins, starting at 1.
    pub line: usize,
    /// A hash of the block's text, by which a process recognizes it in a later version of the file.
    pub fingerprint: u64,
}

/// The type of the blocks that a reader wants. Labels are compared by their end, which also finds variants such as
/// `X509 CERTIFICATE` and `RSA PRIVATE KEY`.
type LabelSuffix = &'static str;

const CERTIFICATE: LabelSuffix = "CERTIFICATE";

/// Returns the certificates in `file`, which may be none. [`damaged_blocks`] returns what has been skipped.
pub fn certificates(file: &[u8]) -> Vec<CertificateDer<'static>> {
    read(file, CERTIFICATE).into_iter().flatten().map(CertificateDer::from).collect()
}

/// Returns the blocks that are skipped in a `file` of certificates or keys.
pub fn damaged_blocks(file: &[u8]) -> Vec<DamagedBlock> {
    read(file, CERTIFICATE).into_iter().filter_map(Result::err).collect()
}

/// Returns the revocation lists in `file`, which may be none, or its first damaged block.
pub(super) fn revocation_lists(file: &[u8]) -> Result<Vec<Vec<u8>>, DamagedBlock> {
    read(file, "CRL").into_iter().collect()
}

/// Returns the first private key in `file` that can be read, or else its first damaged block.
pub(super) fn private_key(file: &[u8]) -> Option<Result<Vec<u8>, DamagedBlock>> {
    read(file, "PRIVATE KEY").into_iter().min_by_key(Result::is_err)
}

/// Returns the contents of each block of the `wanted` type, and the damaged blocks that may be of that type.
fn read(file: &[u8], wanted: LabelSuffix) -> Vec<Result<Vec<u8>, DamagedBlock>> {
    let text = String::from_utf8_lossy(file).replace('\u{feff}', "");
    // This separates blocks that share a line. A carriage return ends a line, but does not count as one.
    let text = text.replace("----------BEGIN ", "-----\r-----BEGIN ");
    let numbered = (1..).zip(text.trim_end_matches(['\0', '\n']).split('\n'));
    let lines = numbered.flat_map(|(number, line)| line.split('\r').map(move |line| (number, line.trim())));
    let lines: Vec<Line<'_>> = lines.filter(|(_, line)| !line.is_empty()).collect();

    let is_boundary = |(_, line): &Line<'_>| line.contains("--BEGIN ") || line.contains("--END ");
    let parts =
        lines.chunk_by(|(_, before), (_, line)| !before.contains("--END ") && !line.contains("--BEGIN "));
    let mut blocks: Vec<_> = parts
        .filter(|part| part.iter().any(is_boundary))
        .filter_map(|part| read_block(part, wanted))
        .collect();
    // DER and UTF-16 always have some of these bytes. A file without any block is left to the caller, as it may be DER.
    let binary = lines.iter().find(|(_, line)| line.bytes().any(|byte| byte < b'\t'));
    if let Some(line) = binary
        && !blocks.is_empty()
        && blocks.iter().all(Result::is_ok)
    {
        blocks.push(Err(damaged(&[*line])));
    }
    blocks
}

/// The number of a line, and its text without the surrounding white space.
type Line<'a> = (usize, &'a str);

/// Reads `lines`, which start with a BEGIN line, or finish with an END line, or both. Returns `None` if they are a
/// comment, a disabled block, or a block of another type.
fn read_block(lines: &[Line<'_>], wanted: LabelSuffix) -> Option<Result<Vec<u8>, DamagedBlock>> {
    let (first, last) = (lines.first()?.1, lines.last()?.1);
    let (lines, boundary) = match first.split_once("--BEGIN ") {
        Some((_, rest)) => (lines, rest),
        // The other lines cannot be told from a comment.
        None => (&lines[lines.len() - 1..], last.split_once("--END ")?.1),
    };
    let label = boundary.split('-').next()?;
    if lines[0].1.starts_with('#') {
        return None;
    }
    match decode(lines, label) {
        // There is no password for an encrypted key.
        Some(_) if !label.ends_with(wanted) || label.starts_with("ENCRYPTED ") => None,
        // OpenSSL appends its own rules to a trusted certificate, which would not be applied.
        Some(contents) if label.starts_with("TRUSTED ") && AnyRef::from_der(&contents).is_err() => {
            Some(Err(damaged(lines)))
        }
        Some(contents) => Some(Ok(contents)),
        None => (label.ends_with(wanted) || first.starts_with("-----BEGIN ")).then(|| Err(damaged(lines))),
    }
}

/// Returns the contents of `lines` if they are one intact block with `label`.
fn decode(lines: &[Line<'_>], label: &str) -> Option<Vec<u8>> {
    let [(_, first), body @ .., (_, last)] = lines else { return None };
    if *first != format!("-----BEGIN {label}-----") || *last != format!("-----END {label}-----") {
        return None;
    }
    // Headers are ignored, as in Go, except for the one that makes the contents meaningless.
    let is_header = |line: &&str| line.contains(':') && !line.contains("ENCRYPTED");
    let base64: String = body.iter().map(|(_, line)| *line).skip_while(is_header).collect();
    // The library decodes only the labels that it knows, but it does not examine the contents.
    let block = format!("-----BEGIN {CERTIFICATE}-----\n{base64}\n-----END {CERTIFICATE}-----\n");
    CertificateDer::from_pem_slice(block.as_bytes()).ok().map(|contents| contents.to_vec())
}

fn damaged(lines: &[Line<'_>]) -> DamagedBlock {
    let mut hasher = DefaultHasher::new();
    lines.iter().for_each(|(_, line)| line.hash(&mut hasher));
    DamagedBlock { line: lines[0].0, fingerprint: hasher.finish() }
}

#[cfg(test)]
mod tests {
    use super::super::crl::Crl;
    use super::super::expiry::CertificateExpiry;
    use super::super::identity::{parse_key_pair, read_ca_bundle};
    use super::super::testing::{TestCa, protocol};
    use super::*;

    type Edit = fn(&str) -> String;

    fn prefix_lines(prefix: &str, block: &str) -> String {
        block.lines().flat_map(|line| [prefix, line, "\n"]).collect()
    }

    /// The changes of a block that keep its meaning.
    const HARMLESS: [Edit; 11] = [
        |block| format!("\u{feff}{block}"),
        |block| format!(" {block}"),
        |block| prefix_lines("    ", block),
        |block| prefix_lines("\t", block),
        |block| prefix_lines("\u{a0}", block),
        |block| block.replace('\n', " \r\n"),
        |block| block.trim_end().to_owned(),
        |block| format!("subject=CN=FRONT-END CERTIFICATE\n{block}\n# the end\n"),
        |block| block.replace('\n', "\r"),
        |block| block.replacen('\n', "\nComment: text\n\n", 1),
        |block| block.replace("BEGIN ", "BEGIN X509 ").replace("END ", "END X509 "),
    ];

    /// The changes after which a block cannot be read.
    const DAMAGING: [Edit; 11] = [
        |block| format!("text {block}"),
        |block| prefix_lines("> ", block),
        |block| block[1..].to_owned(),
        |block| block.split_once('\n').unwrap().1.to_owned(),
        |block| format!("{}\n", block.rsplit_once("\n-----END").unwrap().0),
        |block| format!("{}\n", &block[..15]),
        |block| format!("{}\n", &block[..150]),
        |block| format!("{}\n", &block[..block.len() - 3]),
        |block| block.replacen("\nM", "\n?", 1),
        |block| {
            block
                .replacen('\n', "\nBQAF\n", 1)
                .replace("BEGIN ", "BEGIN TRUSTED ")
                .replace("END ", "END TRUSTED ")
        },
        |block| block.chars().flat_map(|letter| [letter, '\0']).chain(['\n']).collect(),
    ];

    /// Returns the two files in which one of `blocks` has been edited.
    fn bundles([first, second]: &[String; 2], edit: Edit) -> [Vec<u8>; 2] {
        [edit(first) + second, first.clone() + &edit(second)].map(String::into_bytes)
    }

    #[test]
    fn revocation_file_applies_all_of_its_lists_or_is_unusable() {
        let authority = TestCa::new("ca");
        let revoked = ["one", "two"].map(|name| authority.issue(name, &["a"]));
        let lists = revoked.each_ref().map(|issued| authority.revoke(&[issued]));
        let blocks = lists.each_ref().map(|list| list.pem().unwrap());
        for file in HARMLESS.into_iter().flat_map(|edit| bundles(&blocks, edit)) {
            let list = Crl::read(&file).unwrap();
            assert!(revoked.iter().all(|issued| list.check([&issued.der()]).is_err()));
        }
        let (der, text) = (&lists[0].der()[..], blocks[1].as_bytes());
        let mixed = [[der, b"\n", text].concat(), [text, der].concat(), [der, der].concat()];
        for file in DAMAGING.into_iter().flat_map(|edit| bundles(&blocks, edit)).chain(mixed) {
            assert!(Crl::read(&file).is_err(), "{}", String::from_utf8_lossy(&file));
        }
    }

    #[test]
    fn ca_bundle_has_its_intact_certificates_and_names_the_others() {
        let blocks = ["one", "two"].map(|name| TestCa::new(name).pem());
        let count =
            |file: &[u8]| (read_ca_bundle(file).unwrap().subjects().len(), damaged_blocks(file).len());
        let disabling: [Edit; 2] = [|block| format!("#{block}"), |block| prefix_lines(" # ", block)];
        for (edits, expected) in [(&HARMLESS[..], (2, 0)), (&DAMAGING, (1, 1)), (&disabling, (1, 0))] {
            for file in edits.iter().flat_map(|edit| bundles(&blocks, *edit)) {
                assert_eq!(count(&file), expected, "{}", String::from_utf8_lossy(&file));
            }
        }
        assert_eq!(count((blocks.concat() + "\0").as_bytes()), (2, 0));
    }

    #[test]
    fn block_that_is_cut_off_anywhere_is_named_by_its_line() {
        let (intact, other) = (TestCa::new("one").pem(), TestCa::new("two").pem());
        for len in "-----BEGIN C".len()..other.trim_end().len() {
            let file = format!("{intact}{}\n{intact}", &other[..len]);
            let lines: Vec<usize> = damaged_blocks(file.as_bytes()).iter().map(|block| block.line).collect();
            assert_eq!((certificates(file.as_bytes()).len(), lines), (2, vec![intact.lines().count() + 1]));
        }
    }

    #[test]
    fn key_pair_has_the_intact_blocks_of_its_chain() {
        let authority = TestCa::new("ca");
        let leaf = authority.issue_expired("leaf");
        let blocks = [leaf.certificate.clone(), authority.pem()];
        for edit in HARMLESS {
            for file in bundles(&blocks, edit) {
                let pair = parse_key_pair(&file, edit(&leaf.key).as_bytes(), &protocol()).unwrap();
                assert_eq!(pair.cert.len(), 2);
                assert!(CertificateExpiry::of("file", &file, true).unwrap().is_leaf);
            }
        }
        for [without_leaf, without_ca] in DAMAGING.map(|edit| bundles(&blocks, edit)) {
            assert!(parse_key_pair(&without_leaf, leaf.key.as_bytes(), &protocol()).is_err());
            let file = [&without_ca, leaf.key.as_bytes()].concat();
            assert_eq!(parse_key_pair(&file, &file, &protocol()).unwrap().cert.len(), 1);
            assert_eq!(damaged_blocks(&file).len(), 1);
        }
    }
}
