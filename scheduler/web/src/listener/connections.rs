//! Connection limits and eviction.
//!
//! A connection is unauthenticated (a "stranger") until one of its requests succeeds with a session or token. At the
//! limit, a new connection evicts the oldest unauthenticated one of the network that has the most. So unauthenticated
//! clients cannot lock others out by holding connections, even behind one proxy.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use tokio_util::sync::CancellationToken;

/// The most open connections, and the most of one network. If none of them is a stranger's, a new one is refused.
const CONNECTIONS_MAX: usize = 2_048;
const OF_NETWORK_MAX: usize = 512;

/// An open connection. It counts until it is dropped.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) from: IpAddr,
    /// Cancelled when the connection must end.
    pub(crate) closed: CancellationToken,
    is_known: AtomicBool,
}

impl Connection {
    /// Notes that its caller is no stranger.
    pub(crate) fn keep(&self) {
        self.is_known.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// By network, the oldest first, each with the number of its arrival.
    open: HashMap<IpAddr, Vec<(u64, Weak<Connection>)>>,
    arrivals: u64,
}

impl Connections {
    pub(crate) fn admit(&mut self, from: IpAddr, closed: CancellationToken) -> Option<Arc<Connection>> {
        self.open.retain(|_, open| {
            open.retain(|(_, connection)| connection.strong_count() > 0);
            !open.is_empty()
        });
        let from = from.to_canonical();
        let network = network_of(from);
        if self.open.get(&network).is_some_and(|open| open.len() >= OF_NETWORK_MAX) {
            self.close_stranger(network)?;
        } else if self.open.values().map(Vec::len).sum::<usize>() >= CONNECTIONS_MAX {
            self.close_stranger(self.with_most_strangers()?)?;
        }
        let connection = Arc::new(Connection { from, closed, is_known: AtomicBool::new(false) });
        self.arrivals += 1;
        self.open.entry(network).or_default().push((self.arrivals, Arc::downgrade(&connection)));
        Some(connection)
    }

    /// Of several such networks, it is the one with the oldest stranger.
    fn with_most_strangers(&self) -> Option<IpAddr> {
        let ranked = self.open.iter().filter_map(|(network, open)| {
            let mut strangers = open.iter().filter(|(_, connection)| is_stranger(connection));
            let age = self.arrivals - strangers.next()?.0;
            Some((strangers.count(), age, *network))
        });
        ranked.max().map(|(.., network)| network)
    }

    /// Returns `None` if the network has no stranger.
    fn close_stranger(&mut self, network: IpAddr) -> Option<()> {
        let open = self.open.get_mut(&network)?;
        let (_, oldest) = open.remove(open.iter().position(|(_, connection)| is_stranger(connection))?);
        if let Some(oldest) = oldest.upgrade() {
            oldest.closed.cancel();
        }
        Some(())
    }
}

fn is_stranger(connection: &Weak<Connection>) -> bool {
    connection.upgrade().is_none_or(|connection| !connection.is_known())
}

/// With IPv6, one machine can use every address of its /64.
fn network_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(all: &mut Connections, from: &str) -> Option<Arc<Connection>> {
        all.admit(from.parse().unwrap(), CancellationToken::new())
    }

    fn still_open(held: &[Arc<Connection>]) -> usize {
        held.iter().filter(|connection| !connection.closed.is_cancelled()).count()
    }

    #[test]
    fn known_callers_of_one_network_cannot_take_all_connections() {
        let all = &mut Connections::default();
        let admitted = (0..1_000).filter_map(|n| admit(all, &format!("2001:db8::{n}")));
        let mut held: Vec<_> = admitted.inspect(|connection| connection.keep()).collect();
        assert_eq!((held.len(), still_open(&held)), (OF_NETWORK_MAX, OF_NETWORK_MAX));
        assert!(admit(all, "2001:db8:0:1::").is_some());
        held.pop();
        assert!(admit(all, "2001:db8::1").is_some());
    }

    #[test]
    fn a_flood_closes_its_own_connections() {
        let all = &mut Connections::default();
        let others = ["::ffff:10.0.0.1", "::ffff:10.9.9.9"].map(|from| admit(all, from).unwrap());
        others[0].keep();
        let flood: Vec<_> =
            (0..3_000).map(|n| admit(all, &format!("::ffff:10.0.0.{}", n % 8)).unwrap()).collect();
        assert_eq!((still_open(&others), still_open(&flood)), (2, CONNECTIONS_MAX - 2));
    }

    #[test]
    fn among_as_many_networks_as_connections_the_oldest_stranger_goes() {
        let all = &mut Connections::default();
        let held: Vec<_> =
            (0..CONNECTIONS_MAX + 5).map(|n| admit(all, &format!("2001:db8:{n}::")).unwrap()).collect();
        assert_eq!((still_open(&held[..5]), still_open(&held)), (0, CONNECTIONS_MAX));
    }
}
