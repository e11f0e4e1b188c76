//! Client addresses of requests that the web gateway or a follower relays. The audit log records the client's address.

use std::net::IpAddr;

use berth_proto::bearer::RELAYED_HEADER;
use http::HeaderMap;

use super::{ConnectionSecurity, Identity, Peer};

/// Where a request came from. The auth middleware adds this to every request.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    /// The client's address, `local` for the Unix socket, or empty if unknown.
    pub(crate) from: String,
    pub(crate) security: ConnectionSecurity,
}

pub(super) fn source(headers: &HeaderMap, peer: &Peer) -> Source {
    if let Some(claim) = headers.get(RELAYED_HEADER)
        && may_relay(peer)
        && let Ok(text) = claim.to_str()
        && let Ok(address) = text.parse::<IpAddr>()
    {
        return Source { from: address.to_string(), security: ConnectionSecurity::Private };
    }

    Source { from: peer.address(), security: peer.security() }
}

/// Removes the relay header if the peer is not allowed to set it. Otherwise, the leader would trust the
/// header when this server proxies the request.
pub(super) fn strip_untrusted_header(headers: &mut HeaderMap, peer: &Peer) {
    if !may_relay(peer) {
        headers.remove(RELAYED_HEADER);
    }
}

pub(super) fn may_relay(peer: &Peer) -> bool {
    match peer {
        Peer::Local { user } => *user == nix::unistd::geteuid().as_raw(),
        Peer::Remote(remote) => matches!(remote.identity(), Some(Identity::Server(_))),
    }
}

#[cfg(test)]
mod tests {
    use berth_tls::{Certificate, Fingerprint, PeerInfo};

    use super::*;

    #[test]
    fn only_servers_may_relay_client_addresses() {
        let mut headers = HeaderMap::new();
        headers.insert(RELAYED_HEADER, "10.9.9.9".parse().unwrap());
        let own = nix::unistd::geteuid().as_raw();
        let remote_peer = |who: Option<Identity>| {
            let issuer = Fingerprint(0);
            let expires = std::time::SystemTime::UNIX_EPOCH;
            let certificate =
                who.map(|identity| Certificate { identity, issuer, expires, claims: Vec::new() });
            Peer::Remote(PeerInfo { address: "10.0.0.1:7".parse().ok(), certificate, encrypted: true })
        };
        for (peer, recorded) in [
            (Peer::Local { user: own }, "10.9.9.9"),
            (remote_peer(Some(Identity::Server(2))), "10.9.9.9"),
            (Peer::Local { user: own + 1 }, "local"),
            (remote_peer(Some(Identity::Node("n1".to_owned()))), "10.0.0.1"),
            (remote_peer(None), "10.0.0.1"),
        ] {
            assert_eq!(source(&headers, &peer).from, recorded, "{peer:?}");
        }
        strip_untrusted_header(&mut headers, &Peer::Local { user: own + 1 });
        assert!(headers.is_empty());
    }
}
