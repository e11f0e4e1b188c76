//! The idempotency key that makes a write safe to retry.

use std::fmt;
use std::str::FromStr;

use berth_types::id::RequestId;

/// Sixteen bytes that identify one request. A second request with the same key gets the answer of the first
/// one and changes nothing. So a key may be sent as often as needed, but must not be used for another
/// request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestKey([u8; 16]);

impl RequestKey {
    /// A new key: random bytes from the operating system.
    ///
    /// # Panics
    /// When the operating system has no random bytes. This only happens while the system starts.
    pub fn random() -> RequestKey {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("a running operating system gives random bytes");
        RequestKey(bytes)
    }

    /// A key of your choice. Use it in a program that stores the key, to repeat the request after a restart.
    pub const fn new(bytes: [u8; 16]) -> RequestKey {
        RequestKey(bytes)
    }

    pub const fn bytes(self) -> [u8; 16] {
        self.0
    }

    /// The form of the key in messages.
    pub(crate) fn wire<B: From<Vec<u8>>>(self) -> B {
        B::from(self.0.to_vec())
    }
}

impl fmt::Display for RequestKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        RequestId(u128::from_be_bytes(self.0)).fmt(f)
    }
}

/// The text is not a key. A key has 26 digits of base 32.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a key has 26 digits of base 32: 0 to 9 and a to z without i, l, o and u")]
pub struct NotAKey;

impl FromStr for RequestKey {
    type Err = NotAKey;

    /// Reads a key in the form that [`Display`](fmt::Display) writes.
    fn from_str(text: &str) -> Result<RequestKey, NotAKey> {
        let id: RequestId = text.parse().map_err(|_| NotAKey)?;
        Ok(RequestKey(id.0.to_be_bytes()))
    }
}

impl fmt::Debug for RequestKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RequestKey({self})")
    }
}
