//! The keys that are derived from the user's key, one per purpose, with HKDF-SHA-256 (RFC 5869).
//!
//! Whether a backup is encrypted depends only on its spec, and never on anything in the store.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, Read as _, Write};

use berth_transfer_spec::document::ENCRYPTION_KEY_FILE;
use ring::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use ring::hmac::{self, HMAC_SHA256};

use super::chunker::Gear;
use super::envelope;
use super::pieces::Digest;
use crate::error::Error;
use crate::spec::TransferSpec;

/// Number of bytes that are read of a key file, which may be any file by mistake.
const MAX_KEY_FILE_LEN: u64 = 1024;

pub(super) struct Keys {
    /// `None` if the backup is not encrypted.
    secrets: Option<Secrets>,
    gear: Gear,
    bundles: hmac::Key,
}

struct Secrets {
    id: String,
    encryption: [u8; 32],
    names: hmac::Key,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl Keys {
    /// Reads the key of a spec, if it names one.
    pub(super) fn load(spec: &TransferSpec) -> Result<Keys, Error> {
        if spec.options.encryption_key.is_none() {
            return Ok(Keys::derive(None));
        }

        let mut text = Vec::new();
        File::open(spec.dir.join(ENCRYPTION_KEY_FILE))
            .and_then(|file| file.take(MAX_KEY_FILE_LEN).read_to_end(&mut text))
            .map_err(|error| Error::invalid(format!("cannot read the backup's key: {error}")))?;

        // Only the hexadecimal codec of this type is used. Its error would quote a part of the key.
        let text = berth_text::decode_lossy(&text);
        let text = text.trim_ascii();
        let Ok(key) = blake3::Hash::from_hex(text) else {
            let cause = if text.is_empty() { "it is empty" } else { "it is not 64 hexadecimal digits" };
            let remedy = "create one with `berth transfer keygen FILE`";
            return Err(Error::invalid(format!("cannot use the backup's key: {cause}; {remedy}")));
        };
        Ok(Keys::derive(Some(key.as_bytes())))
    }

    pub(super) fn derive(key: Option<&[u8; 32]>) -> Keys {
        let root = Salt::new(HKDF_SHA256, &[]).extract(key.unwrap_or(&[0; 32]));
        let mac_key = |purpose| hmac::Key::new(HMAC_SHA256, &expand::<32>(&root, purpose));
        let secrets = key.map(|_| Secrets {
            id: format!("{:016x}", u64::from_be_bytes(expand(&root, "id"))),
            encryption: expand(&root, "encryption"),
            names: mac_key("names"),
        });
        Keys { secrets, gear: Gear::new(&expand(&root, "pieces")), bundles: mac_key("bundles") }
    }

    /// Returns the public identifier of the key, or `None` if there is no key.
    pub(super) fn id(&self) -> Option<&str> {
        self.secrets.as_ref().map(|secrets| secrets.id.as_str())
    }

    /// Returns the name of the object with this content.
    pub(super) fn digest(&self, content: &[u8]) -> Digest {
        let Some(secrets) = &self.secrets else { return Digest::of(content) };
        Digest::from_bytes(hmac::sign(&secrets.names, content).as_ref())
    }

    pub(super) fn gear(&self) -> &Gear {
        &self.gear
    }

    /// Returns a pseudorandom number for a path, which decides whether its file ends a bundle.
    pub(super) fn draw(&self, path: &[u8]) -> u64 {
        let tag = hmac::sign(&self.bundles, path);
        u64::from_le_bytes(*tag.as_ref().first_chunk().expect("a tag has 32 bytes"))
    }

    /// Writes `input` as it is stored at `path` in the backup location.
    pub(super) fn seal(&self, path: &str, mut input: impl BufRead, mut output: impl Write) -> io::Result<()> {
        match &self.secrets {
            Some(secrets) => envelope::seal(&secrets.encryption, path.as_bytes(), input, output),
            None => io::copy(&mut input, &mut output).map(drop),
        }
    }

    /// Returns the length of what [`Keys::seal`] writes for an input of `length` bytes.
    pub(super) fn sealed_len(&self, length: usize) -> usize {
        if self.secrets.is_some() { envelope::sealed_len(length) } else { length }
    }

    /// Reverses [`Keys::seal`]. After an error, `output` must be discarded.
    pub(super) fn open(
        &self,
        path: &str,
        mut input: impl BufRead,
        mut output: impl Write,
    ) -> Result<(), envelope::Error> {
        match &self.secrets {
            Some(secrets) => envelope::open(&secrets.encryption, path.as_bytes(), input, output),
            None => Ok(io::copy(&mut input, &mut output).map(drop)?),
        }
    }
}

fn expand<const LENGTH: usize>(root: &Prk, purpose: &str) -> [u8; LENGTH] {
    struct Length(usize);

    impl KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }

    let mut bytes = [0; LENGTH];
    root.expand(&[b"berth-backup 2 ", purpose.as_bytes()], Length(LENGTH))
        .and_then(|material| material.fill(&mut bytes))
        .expect("HKDF can produce 8,160 bytes");
    bytes
}
