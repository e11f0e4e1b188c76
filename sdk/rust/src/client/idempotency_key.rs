//! The idempotency key that makes a write safe to retry.

use std::fmt;
use std::str::FromStr;

/// A 16-byte idempotency key. Repeating a request with the same key returns the original response and has no
/// further effect. A key must not be reused for a different request.
///
/// The client cannot know whether a key that you supply was sent before. Until a leader has answered, such a
/// request therefore fails with [`crate::Error::OutcomeUnknown`], never with an error that means "not applied".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdempotencyKey([u8; 16]);

impl IdempotencyKey {
    /// Generates a key from the operating system's random number generator.
    ///
    /// # Panics
    /// If the generator is unavailable, which only happens during early boot.
    pub fn random() -> IdempotencyKey {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the OS random number generator failed");
        IdempotencyKey(bytes)
    }

    /// Creates a key from the given bytes. Use a stored or deterministic key to retry a request safely after
    /// a restart.
    pub const fn new(bytes: [u8; 16]) -> IdempotencyKey {
        IdempotencyKey(bytes)
    }

    pub const fn bytes(self) -> [u8; 16] {
        self.0
    }

    /// Returns the key's wire encoding.
    pub(crate) fn wire<B: From<Vec<u8>>>(self) -> B {
        B::from(self.0.to_vec())
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// An error parsing an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid idempotency key: expected 32 hex digits or a UUID")]
pub struct ParseKeyError;

impl FromStr for IdempotencyKey {
    type Err = ParseKeyError;

    /// Parses 32 hex digits. Hyphens and case are ignored, so a UUID is a valid key.
    fn from_str(text: &str) -> Result<IdempotencyKey, ParseKeyError> {
        let digits = text.replace('-', "");
        if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(ParseKeyError);
        }

        let number = u128::from_str_radix(&digits, 16).map_err(|_| ParseKeyError)?;
        Ok(IdempotencyKey(number.to_be_bytes()))
    }
}

impl fmt::Debug for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IdempotencyKey({self})")
    }
}

/// The key of one write, and who chose it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteKey {
    pub(crate) key: IdempotencyKey,
    /// The application supplied the key, so an earlier call may have sent it.
    pub(crate) may_be_repeated: bool,
}

impl WriteKey {
    /// Uses the application's key, or else a new one.
    pub(crate) fn or_random(supplied: impl Into<Option<IdempotencyKey>>) -> WriteKey {
        let supplied = supplied.into();
        WriteKey { key: supplied.unwrap_or_else(IdempotencyKey::random), may_be_repeated: supplied.is_some() }
    }

    pub(crate) fn wire<B: From<Vec<u8>>>(self) -> B {
        self.key.wire()
    }
}

/// Wraps a key that the SDK has just generated.
impl From<IdempotencyKey> for WriteKey {
    fn from(key: IdempotencyKey) -> WriteKey {
        WriteKey { key, may_be_repeated: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_32_hex_digits_or_a_uuid() {
        let key: IdempotencyKey = "00112233-4455-6677-8899-AABBCCDDEEFF".parse().unwrap();
        assert_eq!(key.to_string(), "00112233445566778899aabbccddeeff");
        assert_eq!(key.to_string().parse(), Ok(key));

        for text in ["", "ff", "+0112233445566778899aabbccddeeff", "000112233445566778899aabbccddeeff"] {
            assert_eq!(text.parse::<IdempotencyKey>(), Err(ParseKeyError), "{text}");
        }
    }
}
