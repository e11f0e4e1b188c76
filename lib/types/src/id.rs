//! Handles and IDs. Within the state, records are keyed by dense handles, which are allocated in log order
//! and never reused. Externally, a run is identified by a 128-bit hash, so firing the same scheduled time
//! twice yields the same run ID.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::encoding::canonical::{Canonical, canonical};
use crate::encoding::stored::{self, Reader, Stored, Writer};

macro_rules! handle {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $int);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        canonical!($name(_));

        impl From<$name> for u64 {
            fn from(handle: $name) -> u64 {
                u64::from(handle.0)
            }
        }
    };
}

handle!(
    /// A tenant.
    TenantHandle(u32)
);
handle!(
    /// A job, across all its versions.
    JobHandle(u64)
);
handle!(
    /// An interned job spec, shared by all runs of that version.
    SpecHandle(u64)
);
handle!(
    /// A run within the state. Its external ID is a [`RunId`].
    RunHandle(u64)
);
handle!(
    /// A step: one named task of one run, with all its indexes.
    StepHandle(u64)
);
handle!(
    /// A task: one index of one step of one run. The indexes of a step have consecutive handles.
    TaskHandle(u64)
);
handle!(
    /// One execution of a task on one node. Never reused within a cluster.
    AttemptHandle(u64)
);
handle!(
    /// A node. A removed node gets a new handle if it rejoins.
    NodeHandle(u32)
);
handle!(
    /// An interned resource name such as `cpu` or `memory`.
    ResourceHandle(u32)
);
handle!(
    /// An interned task class, shared by all tasks with identical placement requirements.
    ClassHandle(u32)
);
handle!(
    /// A dataset: all time windows of a job that declares inputs or outputs.
    DatasetHandle(u32)
);
handle!(
    /// A notification in the outbox.
    NotificationHandle(u64)
);
handle!(
    /// A session, with which a service instance holds locks. It is the revision at which the session was created.
    SessionId(u64)
);

/// The identity of a tenant, which no other tenant of the cluster ever has. Files and caches outside the
/// state go by it, because a name can be released, and handles repeat if a backup is restored twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct TenantId(pub u64);

canonical!(TenantId(_));

impl TenantId {
    /// The identity of the tenant `default`.
    pub const DEFAULT: TenantId = TenantId(0);

    /// Returns the identity of a tenant that is created in this cluster epoch. Epochs are Unix times in seconds.
    pub fn new(cluster_epoch: u64, handle: TenantHandle) -> TenantId {
        TenantId((cluster_epoch << u32::BITS) | u64::from(handle))
    }

    /// Returns the tenant's handle. After a restore, another tenant may have it.
    pub fn handle(self) -> TenantHandle {
        TenantHandle(u32::try_from(self.0 & u64::from(u32::MAX)).expect("32 bits fit"))
    }
}

impl fmt::Display for TenantId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for TenantId {
    type Err = ParseTenantIdError;

    fn from_str(text: &str) -> Result<Self, ParseTenantIdError> {
        let id = u64::from_str_radix(text, 16).map(TenantId).map_err(|_| ParseTenantIdError)?;

        // Only one spelling is valid, although the parser also accepts a sign, upper case and fewer digits.
        if id.to_string() == text { Ok(id) } else { Err(ParseTenantIdError) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid tenant ID: expected 16 lowercase hexadecimal digits")]
pub struct ParseTenantIdError;

/// The position of an entry in the replicated log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct EntryId {
    /// Raft term under which the entry was proposed.
    pub term: u64,
    /// The log index, starting at 1.
    pub index: u64,
}

/// Identifies one registration of a node's agent. It is the log index of the registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct NodeEpoch(pub u64);

canonical!(NodeEpoch(_));

/// An idempotency key chosen by the caller. Like [`RunId`], it is packed to avoid 16-byte alignment.
#[repr(C, packed(8))]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RequestId(pub u128);

/// The external ID of a run: a hash of its tenant, its job, and either the idempotency key or the logical
/// date.
///
/// The type is packed because 16-byte alignment would grow every timer entry by half, and there is one entry
/// per task that is waiting for a retry.
#[repr(C, packed(8))]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunId(pub u128);

/// Identifies a cluster. It is assigned together with the initial membership.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

/// The hash of a token's secret: the first 16 bytes of its SHA-256.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct TokenHash(pub u128);

/// Identifies the journal of an agent's data directory; a wiped directory gets a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct JournalId(pub u128);

/// Crockford's Base32 in lowercase. It omits i, l, o and u so that IDs can be read aloud.
const BASE32: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
/// The number of Base32 digits in an ID: 26 digits of 5 bits are enough for 128 bits.
const BASE32_DIGITS: usize = 26;

macro_rules! base32_id {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&encode_base32(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), encode_base32(self.0))
            }
        }

        impl Canonical for $name {
            #[inline]
            fn digest(&self) -> u128 {
                self.0
            }
        }

        impl Stored for $name {
            #[inline]
            fn write(&self, to: &mut Writer) {
                let id = self.0;
                id.write(to);
            }

            #[inline]
            fn read(from: &mut Reader<'_>) -> Result<Self, stored::Error> {
                u128::read(from).map($name)
            }
        }

        impl stored::sampled::Sampled for $name {
            fn sample(from: &mut stored::sampled::Random) -> Self {
                $name(u128::sample(from))
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                match IdPrefix::from_str(text)? {
                    IdPrefix { digits: BASE32_DIGITS, low, .. } => Ok(Self(low)),
                    _ => Err(ParseIdError),
                }
            }
        }
    };
}

base32_id!(RunId);
base32_id!(ClusterId);
base32_id!(JournalId);
base32_id!(RequestId);
base32_id!(TokenHash);

impl TokenHash {
    /// Hashes a token secret. Secrets are long and random, so no salt or key stretching is needed.
    pub fn of(secret: &str) -> TokenHash {
        let hash = ring::digest::digest(&ring::digest::SHA256, secret.as_bytes());
        let (first, _) = hash.as_ref().split_at(16);
        TokenHash(u128::from_be_bytes(first.try_into().expect("16 bytes")))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID: expected up to 26 characters from 0-9 and a-z, excluding i, l, o and u")]
pub struct ParseIdError;

/// A prefix of a run ID, as typed by a user. It denotes a range of IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdPrefix {
    digits: usize,
    low: u128,
    high: u128,
}

impl IdPrefix {
    /// Returns the range of run IDs that start with this prefix.
    pub fn range(self) -> std::ops::RangeInclusive<RunId> {
        RunId(self.low)..=RunId(self.high)
    }
}

impl FromStr for IdPrefix {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        if text.is_empty() || text.len() > BASE32_DIGITS {
            return Err(ParseIdError);
        }

        let mut value = 0u128;
        for byte in text.bytes() {
            let digit = BASE32.iter().position(|&d| d == byte.to_ascii_lowercase()).ok_or(ParseIdError)?;
            // 26 digits hold 130 bits, so the first digit may use only 3 of its 5 bits.
            if value >> 123 != 0 {
                return Err(ParseIdError);
            }
            value = (value << 5) | digit as u128;
        }

        // The prefix supplies the high bits of an ID, and must not overflow when it is shifted there.
        let missing_bits = (BASE32_DIGITS - text.len()) * 5;
        if missing_bits >= 128
            || (value != 0 && value.leading_zeros() < u32::try_from(missing_bits).unwrap_or(u32::MAX))
        {
            return Err(ParseIdError);
        }

        // The remaining bits range from all zeros to all ones.
        let low = value << missing_bits;
        Ok(IdPrefix { digits: text.len(), low, high: low | ((1u128 << missing_bits) - 1) })
    }
}

fn encode_base32(mut value: u128) -> String {
    let mut digits = [0u8; BASE32_DIGITS];
    for slot in digits.iter_mut().rev() {
        *slot = BASE32[usize::try_from(value & 31).expect("5 bits fit")];
        value >>= 5;
    }
    digits.iter().map(|&digit| char::from(digit)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_through_text() {
        for value in [0, 1, 31, u128::from(u64::MAX), u128::MAX] {
            assert_eq!(RunId(value).to_string().parse(), Ok(RunId(value)));
        }
    }

    #[test]
    fn prefix_covers_exactly_the_matching_ids() {
        let id = RunId(0x1234_5678_9abc_def0_1234_5678_9abc_def0);
        let text = id.to_string();
        for length in 1..=text.len() {
            let prefix: IdPrefix = text[..length].parse().unwrap();
            assert!(prefix.range().contains(&id), "{length}");
            assert!(prefix.range().start().to_string().starts_with(&text[..length]));
            assert!(prefix.range().end().to_string().starts_with(&text[..length]));
        }
    }

    #[test]
    fn tenant_id_has_one_spelling() {
        let id = TenantId::new(2, TenantHandle(10));
        assert_eq!("000000020000000a".parse(), Ok(id));
        assert_eq!(id.handle(), TenantHandle(10));

        for text in ["", "20000000a", "000000020000000A", "+00000020000000a"] {
            assert_eq!(text.parse::<TenantId>(), Err(ParseTenantIdError), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_ids() {
        for text in ["", "u", "0!", "zzzzzzzzzzzzzzzzzzzzzzzzzz", "000000000000000000000000000"] {
            assert_eq!(text.parse::<RunId>(), Err(ParseIdError), "{text}");
        }
    }
}
