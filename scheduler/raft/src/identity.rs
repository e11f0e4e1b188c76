//! The permanent identity of a member: cluster, member id, and incarnation of its data directory.

use std::fmt;

use prost::Message as _;
use prost::bytes::Bytes;

use crate::membership::{Member, MemberId};
use crate::peer;

/// Identifies a cluster for ever.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u128);

/// The 26 digits in Crockford's base 32 that people use for a cluster.
impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
        (0..26).rev().try_for_each(|place| {
            let digit = usize::try_from((self.0 >> (5 * place)) & 31).expect("5 bits fit");
            write!(f, "{}", char::from(DIGITS[digit]))
        })
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

/// The identity of a member. It is written once, when a data directory is first used, and never changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    /// The member's id in its cluster; never given out again.
    pub member: MemberId,
    /// A random number drawn with the directory. A member that comes back with another one has forgotten its
    /// votes, and must not act under this id.
    pub incarnation: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not the identity of a member")]
pub struct NotAnIdentity;

impl Identity {
    /// The form in which the identity is sent and stored.
    pub fn to_proto(&self, address: &str) -> peer::Identity {
        peer::Identity {
            cluster_id: Bytes::copy_from_slice(&self.cluster.0.to_be_bytes()),
            member_id: self.member,
            incarnation: self.incarnation,
            address: address.to_owned(),
            // These belong to a process, not to the member.
            start: 0,
            written: 0,
            statement: String::new(),
        }
    }

    /// Reads the result of [`Identity::to_proto`].
    pub fn from_proto(proto: &peer::Identity) -> Result<Self, NotAnIdentity> {
        let cluster: [u8; 16] = proto.cluster_id.as_ref().try_into().map_err(|_| NotAnIdentity)?;
        if proto.member_id == 0 {
            return Err(NotAnIdentity);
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

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, NotAnIdentity> {
        Self::from_proto(&peer::Identity::decode(bytes).map_err(|_| NotAnIdentity)?)
    }
}

/// The id of the cluster that starts with this name and these first members. Each first member computes the
/// same id, so none of them has to be the first.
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
