//! A member's permanent identity: cluster ID, member ID and the incarnation of its data directory.

use std::fmt;

use prost::Message as _;
use prost::bytes::Bytes;

use crate::membership::{Member, MemberId};
use crate::peer;

/// A cluster's permanent ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u128);

/// Formats the ID as 26 digits of Crockford's Base32.
impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

        for position in (0..26).rev() {
            let digit = usize::try_from((self.0 >> (5 * position)) & 31).expect("5 bits fit");
            write!(f, "{}", char::from(DIGITS[digit]))?;
        }
        Ok(())
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

/// A member's identity. Written once when the data directory is initialized, and never changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    /// Unique within the cluster and never reused.
    pub member: MemberId,
    /// A random number generated when the data directory is initialized. A member that returns with a
    /// different incarnation has lost its persisted Raft state, including its vote, and must not reuse its
    /// member ID.
    pub incarnation: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid server identity")]
pub struct InvalidIdentityError;

impl Identity {
    /// Converts to the wire and storage format.
    pub fn to_proto(&self, address: &str) -> peer::Identity {
        peer::Identity {
            cluster_id: Bytes::copy_from_slice(&self.cluster.0.to_be_bytes()),
            member_id: self.member,
            incarnation: self.incarnation,
            address: address.to_owned(),
            // These fields are per process, and are set by the transport.
            listen: String::new(),
            start: 0,
            written: 0,
            signed_epoch: String::new(),
        }
    }

    /// The inverse of [`Identity::to_proto`].
    pub fn from_proto(proto: &peer::Identity) -> Result<Self, InvalidIdentityError> {
        let cluster: [u8; 16] = proto.cluster_id.as_ref().try_into().map_err(|_| InvalidIdentityError)?;
        if proto.member_id == 0 {
            return Err(InvalidIdentityError);
        }

        Ok(Self {
            cluster: ClusterId(u128::from_be_bytes(cluster)),
            member: proto.member_id,
            incarnation: proto.incarnation,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.to_proto("").encode_to_vec()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, InvalidIdentityError> {
        let proto = peer::Identity::decode(bytes).map_err(|_| InvalidIdentityError)?;
        Self::from_proto(&proto)
    }
}

/// Derives a cluster ID from a name and the first members.
pub fn cluster_id(name: &str, members: &[Member]) -> ClusterId {
    let mut hasher = blake3::Hasher::new_derive_key("berth cluster id v1");
    hasher.update(name.as_bytes());

    let mut sorted: Vec<_> = members.iter().map(|member| (member.id, member.address.as_str())).collect();
    sorted.sort_unstable();
    for (id, address) in sorted {
        hasher.update(&[0]);
        hasher.update(&id.to_be_bytes());
        hasher.update(address.as_bytes());
    }

    let mut bytes = [0; 16];
    hasher.finalize_xof().fill(&mut bytes);
    ClusterId(u128::from_be_bytes(bytes))
}
