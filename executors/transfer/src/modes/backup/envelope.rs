//! Tink's AES-GCM-HKDF streaming AEAD, with the parameters `AES256_GCM_HKDF_1MB`
//! (<https://developers.google.com/tink/streaming-aead/aes_gcm_hkdf_streaming>).
//!
//! Each file has a key of its own, derived from a random salt and the associated data, so no two files share a key
//! and a nonce. A segment's nonce has its position and says whether it is the last, which reveals reordering and
//! truncation. This is the STREAM construction (Hoang, Reyhanitabar, Rogaway and Vizár, CRYPTO 2015).

use std::io::{self, BufRead, Read as _, Write};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

const SALT_LEN: usize = 32;
const NONCE_PREFIX_LEN: usize = 7;
/// The header is its own length, the salt and the nonce prefix.
const HEADER_LEN: u8 = 40;
/// Length of a segment with its tag. The header counts toward the first.
const SEGMENT_LEN: usize = 1 << 20;

type Header = [u8; HEADER_LEN as usize];

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("it fails authentication")]
    NotAuthentic,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Encrypts all of `input`.
pub(super) fn seal(
    key: &[u8; 32],
    associated_data: &[u8],
    input: impl BufRead,
    output: impl Write,
) -> io::Result<()> {
    let mut header: Header = [HEADER_LEN; _];
    SystemRandom::new()
        .fill(&mut header[1..])
        .map_err(|_| io::Error::other("no random numbers are available"))?;
    seal_with_header(key, header, associated_data, input, output)
}

/// `header` must never be used twice.
fn seal_with_header(
    key: &[u8; 32],
    header: Header,
    associated_data: &[u8],
    mut input: impl BufRead,
    mut output: impl Write,
) -> io::Result<()> {
    output.write_all(&header)?;

    let key = file_key(key, &header, associated_data);
    let mut segment = Vec::new();
    for number in 0..=u32::MAX {
        let is_last = read_segment(&mut input, segment_len(number) - MAX_TAG_LEN, &mut segment)?;
        let tag = key
            .seal_in_place_separate_tag(nonce(&header, number, is_last), Aad::empty(), &mut segment)
            .expect("a segment is within the limits of AES-GCM");
        output.write_all(&segment)?;
        output.write_all(tag.as_ref())?;

        if is_last {
            return Ok(());
        }
    }
    Err(io::ErrorKind::FileTooLarge.into())
}

/// Returns the length of what [`seal`] writes for an input of `length` bytes.
pub(super) fn sealed_len(length: usize) -> usize {
    let with_header = usize::from(HEADER_LEN) + length;
    with_header + with_header.div_ceil(SEGMENT_LEN - MAX_TAG_LEN) * MAX_TAG_LEN
}

/// Decrypts all of `input`. After an error, `output` may have a part of the plaintext, and must be discarded.
pub(super) fn open(
    key: &[u8; 32],
    associated_data: &[u8],
    mut input: impl BufRead,
    mut output: impl Write,
) -> Result<(), Error> {
    let mut segment = Vec::new();
    read_segment(&mut input, HEADER_LEN.into(), &mut segment)?;
    let header = Header::try_from(segment.as_slice()).map_err(|_| Error::NotAuthentic)?;
    if header[0] != HEADER_LEN {
        return Err(Error::NotAuthentic);
    }

    let key = file_key(key, &header, associated_data);
    for number in 0..=u32::MAX {
        let is_last = read_segment(&mut input, segment_len(number), &mut segment)?;
        let plaintext = key
            .open_in_place(nonce(&header, number, is_last), Aad::empty(), &mut segment)
            .map_err(|_| Error::NotAuthentic)?;
        output.write_all(plaintext)?;

        if is_last {
            return Ok(());
        }
    }
    Err(Error::NotAuthentic)
}

fn segment_len(number: u32) -> usize {
    if number == 0 { SEGMENT_LEN - usize::from(HEADER_LEN) } else { SEGMENT_LEN }
}

/// Replaces `segment` with up to `length` bytes of `input`. Returns `true` if nothing follows them.
fn read_segment(input: &mut impl BufRead, length: usize, segment: &mut Vec<u8>) -> io::Result<bool> {
    segment.clear();
    segment.reserve_exact(length);
    input.take(length as u64).read_to_end(segment)?;
    Ok(input.fill_buf()?.is_empty())
}

fn file_key(key: &[u8; 32], header: &Header, associated_data: &[u8]) -> LessSafeKey {
    let secret = Salt::new(HKDF_SHA256, &header[1..=SALT_LEN]).extract(key);
    let info = [associated_data];
    let material = secret.expand(&info, &AES_256_GCM).expect("HKDF can produce one key");
    LessSafeKey::new(UnboundKey::from(material))
}

fn nonce(header: &Header, number: u32, is_last: bool) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..NONCE_PREFIX_LEN].copy_from_slice(&header[1 + SALT_LEN..]);
    nonce[NONCE_PREFIX_LEN..NONCE_LEN - 1].copy_from_slice(&number.to_be_bytes());
    nonce[NONCE_LEN - 1] = is_last.into();
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;

    use super::*;
    use crate::modes::backup::pieces::Digest;

    const KEY: [u8; 32] = [7; 32];
    /// The plaintext that fits in the first segment.
    const FIRST: usize = SEGMENT_LEN - HEADER_LEN as usize - MAX_TAG_LEN;

    fn sealed(plaintext: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        seal(&KEY, b"path", plaintext, &mut sealed).unwrap();
        sealed
    }

    fn opened(key: &[u8; 32], associated_data: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let mut plaintext = Vec::new();
        open(key, associated_data, sealed, &mut plaintext).ok().map(|()| plaintext)
    }

    #[test]
    fn round_trips_around_the_ends_of_segments() {
        let second = FIRST + SEGMENT_LEN - MAX_TAG_LEN;
        for length in [0, 1, FIRST - 1, FIRST, FIRST + 1, second, second + 1] {
            let plaintext = vec![1; length];
            let sealed = sealed(&plaintext);
            assert_eq!(sealed.len(), sealed_len(length), "{length}");
            assert!(opened(&KEY, b"path", &sealed) == Some(plaintext), "{length}");
        }
        assert_ne!(sealed(b"same")[1..=SALT_LEN], sealed(b"same")[1..=SALT_LEN]);
    }

    /// The Python package `tink` 1.16.1 has encrypted bytes of the value 1 with `KEY`, the template
    /// `AES256_GCM_HKDF_1MB` and the associated data `path`. Each vector has the length of the plaintext, the header
    /// that Tink chose, and the SHA-256 of its whole ciphertext.
    #[test]
    fn agrees_with_tink() {
        for (length, header, sha256) in [
            (
                0,
                "KKYQ75ucn+IV+VQ5wFhJOGgT5bgKZbuO9M3jH/oKPL8+O/H1YyIVag==",
                "c5968ea2fa1467ce6e2efc15b7b69abc2b9829dc9c1bf72776b5e018a13b180b",
            ),
            (
                FIRST,
                "KHpNuwMlLQ3Fk1OE2EL+AyYwRi9k0lOqRuR5dZczVyT/dlmkrj0FqQ==",
                "faebc5459b9d01b7f170bf0a395e0f03c9c3faa557751ab85609933093de6a1f",
            ),
            (
                2_500_000,
                "KFKVUQRz68NyCi4HDyo28+rYv3KeE5cDjPz5oQFJ9DnDIRhGgR1qfw==",
                "db8fcae2edaf8b08a65dfc4fd7aa1e2b2e73c4b60c25c64ea09aa76932f9a30c",
            ),
        ] {
            let header = BASE64.decode(header).unwrap().try_into().unwrap();
            let plaintext = vec![1; length];
            let mut sealed = Vec::new();
            seal_with_header(&KEY, header, b"path", plaintext.as_slice(), &mut sealed).unwrap();

            assert_eq!(Digest::of(&sealed).to_string(), sha256, "{length}");
            assert!(opened(&KEY, b"path", &sealed) == Some(plaintext), "{length}");
        }
    }

    #[test]
    fn refuses_every_rearrangement() {
        let plaintext = vec![1; 3 * SEGMENT_LEN];
        let other = sealed(&plaintext);
        let sealed = sealed(&plaintext);
        assert!(opened(&[8; 32], b"path", &sealed).is_none());
        assert!(opened(&KEY, b"other", &sealed).is_none());

        let mut segments: Vec<&[u8]> = sealed.chunks(SEGMENT_LEN).collect();
        segments.push(&other[SEGMENT_LEN..2 * SEGMENT_LEN]);
        let orders: [&[usize]; 7] =
            [&[], &[0], &[0, 1, 2], &[0, 2, 1, 3], &[0, 1, 3], &[0, 1, 2, 3, 3], &[0, 4, 2, 3]];
        for order in orders {
            let forged = order.iter().map(|index| segments[*index]).collect::<Vec<_>>().concat();
            assert!(opened(&KEY, b"path", &forged).is_none(), "{order:?}");
        }
    }

    #[test]
    fn refuses_every_changed_byte_and_truncation() {
        let sealed = sealed(b"text");
        for index in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[index] ^= 1;
            assert!(opened(&KEY, b"path", &changed).is_none(), "{index}");
            assert!(opened(&KEY, b"path", &sealed[..index]).is_none(), "{index}");
        }
    }
}
