//! Compresses the contents of a backup with zstd, and encrypts them with age.
//!
//! Encoded data is one Zstandard frame (RFC 8878), which may be wrapped in an age file (<https://c2sp.org/age>). The
//! programs `age` and `zstd` can therefore decode it. Both directions work on streams, in a few MiB of memory.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, iter};

use age::{DecryptError, Decryptor, Encryptor, IdentityFile};

/// The default level of the `zstd` program. It has a window of 2 MiB.
const COMPRESSION_LEVEL: i32 = 3;

/// The base-2 logarithm of the largest window that a frame may make the decoder allocate.
const WINDOW_LOG_MAX: u32 = 23;

/// The size of each read and write.
pub(crate) const BUFFER_BYTES: usize = 128 << 10;

/// The reason why a key for encryption or decryption cannot be used. No message quotes a key, which may be private.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// A file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    /// A file of recipients has only comments or nothing.
    #[error("{0} names no recipient. Put one public key on each line, as `age-keygen -y` prints it")]
    NoRecipient(PathBuf),
    /// A recipient is malformed. The string says where it was given.
    #[error(
        "{0} is not a public key of age. Give the key that `age-keygen -y` prints, which begins with age1"
    )]
    InvalidRecipient(String),
    /// A classic key would undo the protection of a post-quantum key.
    #[error(
        "the recipients cannot be combined. Give only post-quantum keys (age1pq1...), or only classic ones"
    )]
    MixedRecipients,
    /// A file of identities is empty or malformed.
    #[error(
        "{0} is not an identity file of age. Give a file with private keys as `age-keygen` writes it, without a \
         passphrase"
    )]
    InvalidIdentity(PathBuf),
}

/// The public keys to which a backup is encrypted. If there are none, it is only compressed.
#[derive(Clone, Default)]
pub struct Recipients(Vec<Arc<dyn age::Recipient + Send + Sync>>);

impl Recipients {
    /// Parses `keys`, and the lines of `files` that are neither empty nor comments.
    ///
    /// # Errors
    ///
    /// Fails if a key is malformed, if a file cannot be read or has no key, or if age cannot combine the keys.
    pub fn load(keys: &[String], files: &[PathBuf]) -> Result<Recipients, KeyError> {
        let mut recipients = Recipients::default();
        for (number, key) in iter::zip(1.., keys) {
            recipients.add(key, format!("--recipient number {number}"))?;
        }
        for path in files {
            let text = fs::read_to_string(path).map_err(|error| KeyError::Read(path.clone(), error))?;
            let (lines, count) = (iter::zip(1.., text.lines().map(str::trim)), recipients.0.len());
            for (number, key) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
                recipients.add(key, format!("line {number} of {}", path.display()))?;
            }
            if recipients.0.len() == count {
                return Err(KeyError::NoRecipient(path.clone()));
            }
        }
        if !recipients.is_empty() {
            recipients.encryptor().map_err(|_| KeyError::MixedRecipients)?;
        }
        Ok(recipients)
    }

    #[expect(deprecated, reason = "`age-keygen` makes X25519 keys by default")]
    fn add(&mut self, key: &str, origin: String) -> Result<(), KeyError> {
        match (key.parse::<age::x25519::Recipient>(), key.parse::<age::pq::Recipient>()) {
            (Ok(classic), _) => self.0.push(Arc::new(classic)),
            (_, Ok(post_quantum)) => self.0.push(Arc::new(post_quantum)),
            _ => return Err(KeyError::InvalidRecipient(origin)),
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn encryptor(&self) -> io::Result<Encryptor> {
        Encryptor::with_recipients(self.0.iter().map(|key| &**key as _)).map_err(io::Error::other)
    }

    /// Encodes `input`, which must have exactly `len` bytes.
    pub(crate) fn encode(&self, input: &mut dyn BufRead, len: u64, output: &mut dyn Write) -> io::Result<()> {
        let mut compressed = zstd::stream::read::Encoder::with_buffer(input, COMPRESSION_LEVEL)?;
        compressed.set_pledged_src_size(Some(len))?;
        compressed.include_checksum(true)?;
        let mut compressed = BufReader::with_capacity(BUFFER_BYTES, compressed);
        if self.is_empty() {
            return io::copy(&mut compressed, output).map(drop);
        }
        let mut encrypted = self.encryptor()?.wrap_output(output)?;
        io::copy(&mut compressed, &mut encrypted)?;
        encrypted.finish().map(drop)
    }
}

impl fmt::Debug for Recipients {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} recipients", self.0.len())
    }
}

/// The reason why data cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    /// Damage to the header of an age file looks the same, so the caller must have verified a checksum.
    #[error("no identity matches")]
    NoIdentity,
    #[error("its contents cannot be decoded")]
    Malformed,
    /// A system call on the input or the output has failed.
    #[error(transparent)]
    System(io::Error),
}

impl From<io::Error> for DecodeError {
    fn from(error: io::Error) -> DecodeError {
        if error.raw_os_error().is_some() { DecodeError::System(error) } else { DecodeError::Malformed }
    }
}

impl From<DecryptError> for DecodeError {
    fn from(error: DecryptError) -> DecodeError {
        match error {
            DecryptError::NoMatchingKeys => DecodeError::NoIdentity,
            DecryptError::Io(error) => error.into(),
            _ => DecodeError::Malformed,
        }
    }
}

/// The private keys with which a backup is decrypted.
#[derive(Clone, Default)]
pub struct Identities(Vec<Arc<dyn age::Identity + Send + Sync>>);

impl Identities {
    /// Reads files in the format of `age-keygen`. Each is read once, so it may be a pipe.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read, is malformed or has no key.
    pub fn load(files: &[PathBuf]) -> Result<Identities, KeyError> {
        let mut identities = Vec::new();
        for path in files {
            let file = File::open(path).map_err(|error| KeyError::Read(path.clone(), error))?;
            let keys = IdentityFile::from_buffer(BufReader::new(file)).ok();
            let keys = keys.and_then(|file| file.into_identities().ok()).filter(|keys| !keys.is_empty());
            identities
                .extend(keys.ok_or(KeyError::InvalidIdentity(path.clone()))?.into_iter().map(Arc::from));
        }
        Ok(Identities(identities))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decodes all of `input`. It is malformed if it is truncated, or if it expands to more than `bytes_max` bytes.
    pub(crate) fn decode(
        &self,
        input: &mut dyn BufRead,
        is_encrypted: bool,
        bytes_max: u64,
        output: &mut dyn Write,
    ) -> Result<(), DecodeError> {
        let compressed: Box<dyn Read> = if is_encrypted {
            Box::new(Decryptor::new_buffered(input)?.decrypt(self.0.iter().map(|key| &**key as _))?)
        } else {
            Box::new(input)
        };
        let mut decoder = zstd::Decoder::new(compressed)?;
        decoder.window_log_max(WINDOW_LOG_MAX)?;
        let len = io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, decoder.take(bytes_max + 1)), output)?;
        if len <= bytes_max { Ok(()) } else { Err(DecodeError::Malformed) }
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} identities", self.0.len())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    /// Returns the key pair `first` or `second` of the fixtures.
    pub(crate) fn keys(name: &str) -> (Recipients, Identities) {
        let file = |extension| [PathBuf::from(format!("fixtures/{name}.{extension}"))];
        (Recipients::load(&[], &file("recipient")).unwrap(), Identities::load(&file("identity")).unwrap())
    }

    fn encode(recipients: &Recipients, plain: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        recipients.encode(&mut &plain[..], plain.len() as u64, &mut encoded).unwrap();
        encoded
    }

    #[test]
    fn truncated_or_extended_data_is_malformed() {
        let plain: Vec<u8> = (0..2100u32).flat_map(|number| Sha256::digest(number.to_le_bytes())).collect();
        for (recipients, identities) in [Default::default(), keys("first")] {
            let decode = |mut bytes: &[u8]| {
                let mut output = Vec::new();
                identities.decode(&mut bytes, !recipients.is_empty(), 1 << 20, &mut output).map(|()| output)
            };
            let encoded = encode(&recipients, &plain);
            assert!(decode(&encoded).unwrap() == plain);
            // age encrypts chunks of 64 KiB, each with a tag of 16 bytes.
            let last_chunk = encode(&Recipients::default(), &plain).len() - (64 << 10) + 16;
            for len in [1, 60, 1000, encoded.len() - last_chunk, encoded.len() - 1] {
                assert!(matches!(decode(&encoded[..len]), Err(DecodeError::Malformed)), "{len}");
            }
            assert!(matches!(decode(&[&encoded[..], b"x"].concat()), Err(DecodeError::Malformed)));
        }
    }

    #[test]
    fn output_and_window_are_limited() {
        let (encoded, mut output) = (encode(&Recipients::default(), &vec![0; 1 << 20]), Vec::new());
        assert!(encoded.len() < 1000);
        assert!(Identities::default().decode(&mut &encoded[..], false, 999, &mut output).is_err());
        assert_eq!(output.len(), 1000);

        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(WINDOW_LOG_MAX + 1).and_then(|()| encoder.write_all(b"x")).unwrap();
        let encoded = encoder.finish().unwrap();
        assert!(Identities::default().decode(&mut &encoded[..], false, 999, &mut output).is_err());
    }

    #[test]
    fn post_quantum_key_works_but_not_together_with_a_classic_one() {
        let identity = age::pq::Identity::generate();
        let public = [identity.to_public().to_string()];
        let (encoded, mut output) = (encode(&Recipients::load(&public, &[]).unwrap(), b"x"), Vec::new());
        Identities(vec![Arc::new(identity)]).decode(&mut &encoded[..], true, 1, &mut output).unwrap();
        assert_eq!(output, b"x");
        let mixed = Recipients::load(&public, &["fixtures/first.recipient".into()]);
        assert!(matches!(mixed, Err(KeyError::MixedRecipients)));
    }

    #[test]
    fn empty_or_swapped_key_files_are_rejected_without_showing_a_key() {
        let error = Recipients::load(&[], &["fixtures/first.identity".into()]).unwrap_err().to_string();
        assert!(error.starts_with("line 2 of") && !error.contains("AGE-SECRET"), "{error}");
        assert!(matches!(Recipients::load(&[], &["/dev/null".into()]), Err(KeyError::NoRecipient(_))));
        assert!(matches!(Recipients::load(&[String::new()], &[]), Err(KeyError::InvalidRecipient(_))));
        for file in ["/dev/null", "fixtures/first.recipient"] {
            assert!(matches!(Identities::load(&[file.into()]), Err(KeyError::InvalidIdentity(_))), "{file}");
        }
    }
}
