//! Keeps the output of a container with secrets unreadable in the engine's own log, which is on disk and not masked.
//!
//! The container's init encrypts it (`container-init/relay.rs`), with a key that is stored with the secrets in memory.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use berth_shim::record::SecretDir;

#[path = "../../container-init/cipher.rs"]
mod cipher;

/// The key's file among those that the container sees. Only the container's user can enter their directory.
const KEY_FILE: &str = "output-key";
/// Exists in the directory of an attempt whose output is encrypted. Unlike the key, it survives a reboot.
const MARKER: &str = "encrypted-output";

/// Creates the key for the container of the attempt in `dir`. Returns the variable that tells the init.
pub(super) fn prepare(dir: &Path, secrets: &SecretDir) -> io::Result<String> {
    let mut key = cipher::Key::default();
    File::open("/dev/urandom")?.read_exact(&mut key)?;

    let file = secrets.files().join(KEY_FILE);
    fs::write(&file, key)?;
    fs::set_permissions(&file, Permissions::from_mode(0o444))?;
    berth_durable::write_private_file(&dir.join(MARKER), &[])?;
    Ok(format!("BERTH_OUTPUT_KEY={}", file.display()))
}

/// How to read the lines of a container's log.
#[derive(Clone, Copy, Default)]
pub(super) enum Decryption {
    #[default]
    NotEncrypted,
    Key(cipher::Key),
    /// The host has restarted.
    KeyLost,
}

impl std::fmt::Debug for Decryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Decryption")
    }
}

impl Decryption {
    pub(super) fn of(dir: &Path, secrets: Option<&SecretDir>) -> io::Result<Decryption> {
        if !berth_durable::exists(dir.join(MARKER))? {
            return Ok(Decryption::NotEncrypted);
        }
        let Some(secrets) = secrets else { return Ok(Decryption::KeyLost) };

        let bytes = berth_durable::if_exists(fs::read(secrets.files().join(KEY_FILE)))?;
        Ok(bytes.and_then(|bytes| bytes.try_into().ok()).map_or(Decryption::KeyLost, Decryption::Key))
    }

    /// Returns the output in a line, or `None` if the line is not encrypted, like an error of the runtime.
    pub(super) fn decrypt(&self, line: &[u8]) -> Option<Vec<u8>> {
        let Decryption::Key(key) = self else { return None };

        let (pairs, _newline) = line.strip_prefix(cipher::LINE_PREFIX)?.as_chunks::<2>();
        let byte = |pair: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
        let mut bytes: Vec<u8> = pairs.iter().map(byte).collect::<Option<_>>()?;

        let (number, piece) = bytes.split_first_chunk_mut()?;
        cipher::apply_keystream(key, u64::from_be_bytes(*number), piece);
        Some(piece.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keystream_is_that_of_chacha20() {
        // RFC 8439, appendix A.1: the test vectors 1 and 2 are consecutive blocks, and 5 has a nonce.
        let mut blocks = [0; 68];
        cipher::apply_keystream(&[0; 32], 0, &mut blocks);
        assert_eq!(blocks[..4], [0x76, 0xb8, 0xe0, 0xad]);
        assert_eq!(blocks[60..], [0xb2, 0xee, 0x65, 0x86, 0x9f, 0x07, 0xe7, 0xbe]);

        let mut start = [0; 4];
        cipher::apply_keystream(&[0; 32], 2 << 56, &mut start);
        assert_eq!(start, [0xc2, 0xc6, 0x4d, 0x37]);
    }
}
