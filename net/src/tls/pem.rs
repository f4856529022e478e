//! Reads the blocks of a PEM file, and never skips one that the operator meant to be read.
//!
//! A PEM parser treats everything as a comment that is not a block at the start of a line. Bundles are usually made with
//! `cat`, an editor or a template, which leave byte-order marks, indentation and missing newlines. Such a file is read
//! as it was meant. If a block is still not recognized, the file is unusable, because a skipped revocation list would let
//! revoked certificates in, and a skipped CA would reject its clients. Only a `#` before its first line disables a block.

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

/// The reason why a PEM file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// A block is malformed.
    #[error(transparent)]
    Malformed(#[from] pem::Error),
    /// The file has further blocks, which should have this label.
    #[error(
        "only some of its blocks can be read; each must begin with the line -----BEGIN {0}----- and end with the line \
         -----END {0}-----"
    )]
    SkippedBlock(&'static str),
    /// The file has blocks, and also data that is not text.
    #[error("it mixes PEM with binary data, such as DER or UTF-16; convert all of its parts to PEM in ASCII")]
    Binary,
}

/// Returns the certificates in `file`, which may be none.
///
/// # Errors
///
/// Returns [`PemError`] if a block is malformed, or if only some of the certificates can be read.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    read_all(file, "CERTIFICATE")
}

/// Works like [`certificates`] for revocation lists.
pub(super) fn revocation_lists(file: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, PemError> {
    read_all(file, "X509 CRL")
}

/// Returns the first private key in `file`.
pub(super) fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, pem::Error> {
    PrivateKeyDer::from_pem_slice(normalize(file).as_bytes())
}

fn read_all<T: PemObject>(file: &[u8], label: &'static str) -> Result<Vec<T>, PemError> {
    let text = normalize(file);
    let blocks: Vec<T> = T::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>()?;
    if blocks.is_empty() {
        return Ok(blocks);
    }
    // DER and UTF-16 always have some of these bytes. A program in C may have ended the file with a zero.
    if text.trim_end_matches(['\0', '\n']).bytes().any(|byte| byte < b'\t') {
        return Err(PemError::Binary);
    }
    // The last word of the label also finds its variants, such as `TRUSTED CERTIFICATE`.
    let kind = label.rsplit(' ').next().unwrap_or(label);
    let count = |text: &str, boundary: &str| {
        let labels = text.split(boundary).skip(1).filter_map(|rest| rest.split(['-', '\n']).next());
        labels.filter(|label| label.ends_with(kind)).count()
    };
    let comments = text.lines().filter(|line| line.starts_with('#'));
    let disabled: usize = comments.map(|line| count(line, "--BEGIN ")).sum();
    if count(&text, "--BEGIN ").max(count(&text, "--END ")) > blocks.len() + disabled {
        return Err(PemError::SkippedBlock(label));
    }
    Ok(blocks)
}

/// Removes byte-order marks and the white space around lines, and separates blocks that share a line.
fn normalize(file: &[u8]) -> String {
    let text = String::from_utf8_lossy(file).replace('\u{feff}', "");
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    text.split(['\n', '\r']).flat_map(|line| [line.trim(), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::super::crl::Crl;
    use super::super::expiry::CertificateExpiry;
    use super::super::identity::{parse_key_pair, read_ca_bundle};
    use super::super::testing::{TestCa, protocol};

    type Edit = fn(&str) -> String;

    fn prefix_lines(prefix: &str, block: &str) -> String {
        block.lines().flat_map(|line| [prefix, line, "\n"]).collect()
    }

    /// The changes of a block that keep its meaning.
    const HARMLESS: [Edit; 8] = [
        |block| format!("\u{feff}{block}"),
        |block| format!(" {block}"),
        |block| prefix_lines("    ", block),
        |block| prefix_lines("\t", block),
        |block| prefix_lines("\u{a0}", block),
        |block| block.replace('\n', " \r\n"),
        |block| block.trim_end().to_owned(),
        |block| format!("subject=CN=FRONT-END CERTIFICATE\n{block}\n# the end\n"),
    ];

    /// The changes after which a block cannot be read.
    const DAMAGING: [Edit; 7] = [
        |block| format!("text {block}"),
        |block| prefix_lines("> ", block),
        |block| block[1..].to_owned(),
        |block| block.split_once('\n').unwrap().1.to_owned(),
        |block| format!("{}\n", block.rsplit_once("\n-----END").unwrap().0),
        |block| block.replace("BEGIN ", "BEGIN TRUSTED ").replace("END ", "END TRUSTED "),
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
    fn ca_bundle_has_all_of_its_certificates_or_is_unusable() {
        let blocks = ["one", "two"].map(|name| TestCa::new(name).pem());
        let count = |file: &[u8]| read_ca_bundle(file).ok().map(|store| store.subjects().len());
        let disabling: [Edit; 2] = [|block| format!("#{block}"), |block| prefix_lines(" # ", block)];
        for (edits, expected) in [(&HARMLESS[..], Some(2)), (&DAMAGING, None), (&disabling, Some(1))] {
            for file in edits.iter().flat_map(|edit| bundles(&blocks, *edit)) {
                assert_eq!(count(&file), expected, "{}", String::from_utf8_lossy(&file));
            }
        }
        assert_eq!(count((blocks.concat() + "\0").as_bytes()), Some(2));
    }

    #[test]
    fn key_pair_has_its_whole_chain_or_is_unusable() {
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
        for file in DAMAGING.into_iter().flat_map(|edit| bundles(&blocks, edit)) {
            assert!(parse_key_pair(&file, leaf.key.as_bytes(), &protocol()).is_err());
        }
    }
}
