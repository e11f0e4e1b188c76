//! Client addresses of requests that the web gateway relays. The audit log records the browser's address, not the gateway's.

use std::net::IpAddr;

use berth_proto::bearer::RELAYED_HEADER;
use http::HeaderMap;

use super::{Peer, Way, Who};

/// The address from which a request comes, and its way.
pub(super) fn source(headers: &HeaderMap, peer: &Peer) -> (String, Way) {
    let claim = headers.get(RELAYED_HEADER).filter(|_| may_relay(peer));
    match claim.and_then(|address| address.to_str().ok()?.parse::<IpAddr>().ok()) {
        Some(address) => (address.to_string(), Way::Private),
        None => (peer.address(), peer.way()),
    }
}

/// Removes an address that the peer may not claim. The leader would believe it from this server.
pub(super) fn drop_false_claim(headers: &mut HeaderMap, peer: &Peer) {
    if !may_relay(peer) {
        headers.remove(RELAYED_HEADER);
    }
}

fn may_relay(peer: &Peer) -> bool {
    match peer {
        Peer::Local { user } => *user == nix::unistd::geteuid().as_raw(),
        Peer::Remote(newcomer) => matches!(newcomer.who, Some(Who::Server(_))),
    }
}

#[cfg(test)]
mod tests {
    use berth_tls::Newcomer;

    use super::*;

    #[test]
    fn only_servers_may_say_for_whom_they_ask() {
        let mut headers = HeaderMap::new();
        headers.insert(RELAYED_HEADER, "10.9.9.9".parse().unwrap());
        let own = nix::unistd::geteuid().as_raw();
        let remote =
            |who| Peer::Remote(Newcomer { address: "10.0.0.1:7".parse().ok(), who, encrypted: true });
        for (peer, recorded) in [
            (Peer::Local { user: own }, "10.9.9.9"),
            (remote(Some(Who::Server(2))), "10.9.9.9"),
            (Peer::Local { user: own + 1 }, "local"),
            (remote(Some(Who::Node("n1".to_owned()))), "10.0.0.1"),
            (remote(None), "10.0.0.1"),
        ] {
            assert_eq!(source(&headers, &peer).0, recorded, "{peer:?}");
        }
        drop_false_claim(&mut headers, &Peer::Local { user: own + 1 });
        assert!(headers.is_empty());
    }
}
