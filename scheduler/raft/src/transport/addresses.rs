//! Where to dial each peer (`docs/design/replication.md#addresses`).
//!
//! An address is only a candidate until a handshake at it succeeds, and candidates are tried only while the
//! preferred address fails. A stale or wrong one can therefore never break a working connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::membership::{MemberId, Membership};
use crate::peer;

/// Everything that this member knows about its peers' addresses.
#[derive(Debug)]
pub(super) struct AddressBook {
    own: MemberId,
    peers: BTreeMap<MemberId, Addresses>,
    /// See [`crate::node::Config::listed`].
    listed: Vec<String>,
}

/// The possible addresses of one peer, in order of preference.
#[derive(Debug, Default)]
struct Addresses {
    /// Where the last handshake succeeded.
    verified: Option<String>,
    /// From the peer's last incoming handshake.
    announced: Vec<String>,
    logged: Option<String>,
    configured: Option<String>,
}

impl AddressBook {
    pub(super) fn new(own: MemberId, configured: &[(MemberId, String)], listed: &[String]) -> Self {
        let others = configured.iter().filter(|(id, _)| *id != own);
        let peers = others.map(|(id, address)| {
            (*id, Addresses { configured: Some(address.clone()), ..Addresses::default() })
        });
        Self { own, peers: peers.collect(), listed: listed.to_vec() }
    }

    pub(super) fn set_members(&mut self, membership: &Membership) {
        self.peers.retain(|id, _| !membership.was_removed(*id));
        for member in membership.members().filter(|member| member.id != self.own) {
            let addresses = self.peers.entry(member.id).or_default();
            addresses.logged = Some(member.address.clone());

            // A peer takes the address at which it is dialed for its own, so stop dialing it at an unlisted one.
            if self.listed.contains(&member.address) {
                addresses.verified.take_if(|verified| !self.listed.contains(verified));
            }
        }
    }

    /// Records the addresses in the handshake of an admitted peer that connected from `source`.
    pub(super) fn record_announcement(&mut self, identity: &peer::Identity, source: Option<IpAddr>) {
        let Some(addresses) = self.peers.get_mut(&identity.member_id) else { return };
        let routable = |text: &str| match text.parse::<SocketAddr>() {
            Ok(address) if address.ip().is_unspecified() => {
                source.map(|ip| SocketAddr::new(ip.to_canonical(), address.port()).to_string())
            }
            Ok(_) | Err(_) => Some(text.to_owned()),
        };
        addresses.announced =
            [&identity.address, &identity.listen].into_iter().filter_map(|text| routable(text)).collect();
    }

    pub(super) fn record_verified(&mut self, peer: MemberId, address: &str) {
        if let Some(addresses) = self.peers.get_mut(&peer) {
            addresses.verified = Some(address.to_owned());
        }
    }

    /// The address to dial for each peer.
    pub(super) fn preferred(&self) -> BTreeMap<MemberId, String> {
        let peers = self.peers.iter().filter_map(|(id, addresses)| {
            let Addresses { verified, logged, configured, .. } = addresses;
            Some((*id, verified.as_ref().or(logged.as_ref()).or(configured.as_ref())?.clone()))
        });
        peers.collect()
    }

    /// The addresses to try for a peer that does not respond at `failed`.
    pub(super) fn alternatives(&self, peer: MemberId, failed: &str) -> Vec<String> {
        let Some(Addresses { announced, logged, configured, .. }) = self.peers.get(&peer) else {
            return Vec::new();
        };

        // A listed name outlives the IP address behind it, so a peer that has one is never looked for elsewhere.
        let has_listed_name =
            logged.as_ref().or(configured.as_ref()).is_some_and(|name| self.listed.contains(name));
        let mut candidates: Vec<&String> = self.listed.iter().collect();
        if !has_listed_name {
            candidates.extend(announced.iter().chain(logged).chain(configured));
        }

        let mut seen = BTreeSet::from([failed]);
        candidates.into_iter().filter(|address| seen.insert(address.as_str())).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unverified_address_is_only_an_alternative() {
        let mut book = AddressBook::new(1, &[(1, "own:1".into()), (2, "configured:1".into())], &[]);
        book.set_members(&Membership::initial([(1, "own:1".into()), (2, "logged:1".into())]));
        let identity = peer::Identity {
            member_id: 2,
            address: "logged:1".into(),
            listen: "0.0.0.0:7071".into(),
            ..peer::Identity::default()
        };
        book.record_announcement(&identity, Some([10, 0, 0, 9].into()));
        assert_eq!(book.preferred(), [(2, "logged:1".to_owned())].into());
        assert_eq!(book.alternatives(2, "logged:1"), ["10.0.0.9:7071", "configured:1"]);
        book.record_verified(2, "10.0.0.9:7071");
        assert_eq!(book.preferred(), [(2, "10.0.0.9:7071".to_owned())].into());
    }

    #[test]
    fn listed_name_is_never_replaced_by_an_ip_address() {
        let mut book = AddressBook::new(1, &[], &["a:1".into(), "b:1".into(), "c:1".into()]);
        book.set_members(&Membership::initial([(1, "a:1".into()), (2, "old:1".into())]));
        let identity =
            peer::Identity { member_id: 2, address: "10.0.0.9:1".into(), ..peer::Identity::default() };
        book.record_announcement(&identity, None);
        assert_eq!(book.alternatives(2, "old:1")[..4], ["a:1", "b:1", "c:1", "10.0.0.9:1"]);
        book.record_verified(2, "10.0.0.9:1");

        book.set_members(&Membership::initial([(1, "a:1".into()), (2, "b:1".into())]));
        assert_eq!(book.preferred(), [(2, "b:1".to_owned())].into());
        assert_eq!(book.alternatives(2, "b:1"), ["a:1", "c:1"]);
    }
}
