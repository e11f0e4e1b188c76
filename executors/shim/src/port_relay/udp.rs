//! Relays UDP datagrams. Each client gets a socket of its own to the container, which tells whom a reply is for.
//!
//! A client accepts a reply only from the address that it has sent to, and a node has several. The relay
//! therefore learns that address from each datagram, and replies from it. See `IP_PKTINFO` in ip(7), and RFC 3542.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg};

/// The number of clients that can get replies at once. A further one replaces the one that was idle the longest.
const CLIENTS_MAX: usize = 4_096;
/// How long a client is remembered after the last datagram in either direction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The way from a client to the relay.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Route {
    /// The index of the relay's port.
    pub(super) port: usize,
    client: SockaddrStorage,
    /// The node's address that the client has sent to.
    local: IpAddr,
}

struct Client {
    route: Route,
    to_container: UdpSocket,
    last_use: Instant,
}

/// The recent clients of all ports, each with the ID that its events carry.
#[derive(Default)]
pub(super) struct Clients {
    by_id: HashMap<u64, Client>,
    by_route: HashMap<Route, u64>,
    by_last_use: BTreeSet<(Instant, u64)>,
}

impl Clients {
    /// Returns the socket to the container for a client. A new client gets `new_id`.
    pub(super) fn find_or_add(
        &mut self,
        route: Route,
        target: SocketAddrV4,
        epoll: &Epoll,
        new_id: u64,
    ) -> io::Result<&UdpSocket> {
        let id = self.by_route.get(&route).copied().unwrap_or(new_id);
        if id == new_id {
            if self.by_id.len() >= CLIENTS_MAX {
                self.remove_oldest();
            }

            // The limit on descriptors may be lower than that on clients.
            let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
            let to_container = bind().or_else(|_| {
                self.remove_oldest();
                bind()
            })?;
            to_container.connect(target)?;
            to_container.set_nonblocking(true)?;
            epoll.add(&to_container, EpollEvent::new(EpollFlags::EPOLLIN, id))?;

            self.by_route.insert(route, id);
            self.by_id.insert(id, Client { route, to_container, last_use: Instant::now() });
        }

        let (_, to_container) = self.find(id).expect("the client was found or added above");
        Ok(to_container)
    }

    /// Returns a client's route and its socket to the container, and marks it as active.
    pub(super) fn find(&mut self, id: u64) -> Option<(Route, &UdpSocket)> {
        let client = self.by_id.get_mut(&id)?;
        self.by_last_use.remove(&(client.last_use, id));
        client.last_use = Instant::now();
        self.by_last_use.insert((client.last_use, id));
        Some((client.route, &client.to_container))
    }

    pub(super) fn remove_idle(&mut self) {
        while self.by_last_use.first().is_some_and(|(last_use, _)| last_use.elapsed() >= IDLE_TIMEOUT) {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        let Some((_, id)) = self.by_last_use.pop_first() else { return };
        if let Some(client) = self.by_id.remove(&id) {
            self.by_route.remove(&client.route);
        }
    }
}

/// Receives a datagram on the socket of the port with the index `port`. Returns its length and its route.
pub(super) fn receive(socket: &UdpSocket, port: usize, buffer: &mut [u8]) -> io::Result<(usize, Route)> {
    let mut space = nix::cmsg_space!(libc::in6_pktinfo);
    let mut parts = [IoSliceMut::new(buffer)];
    let received =
        recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::empty())?;

    let local = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(info.ipi_spec_dst.s_addr.to_ne_bytes().into()),
        ControlMessageOwned::Ipv6PacketInfo(info) => {
            // The kernel chooses the source of a reply to a multicast.
            let address = Ipv6Addr::from(info.ipi6_addr.s6_addr);
            Some(IpAddr::V6(if address.is_multicast() { Ipv6Addr::UNSPECIFIED } else { address }))
        }
        _ => None,
    });
    let (client, local) = received.address.zip(local).ok_or(io::ErrorKind::InvalidData)?;
    Ok((received.bytes, Route { port, client, local }))
}

pub(super) fn reply(socket: &UdpSocket, route: &Route, bytes: &[u8]) -> io::Result<()> {
    let (ipv4, ipv6);
    let source = match route.local {
        IpAddr::V4(address) => {
            let address = libc::in_addr { s_addr: u32::from_ne_bytes(address.octets()) };
            ipv4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: address };
            ControlMessage::Ipv4PacketInfo(&ipv4)
        }
        IpAddr::V6(address) => {
            ipv6 = libc::in6_pktinfo {
                ipi6_addr: libc::in6_addr { s6_addr: address.octets() },
                ipi6_ifindex: 0,
            };
            ControlMessage::Ipv6PacketInfo(&ipv6)
        }
    };
    sendmsg(socket.as_raw_fd(), &[IoSlice::new(bytes)], &[source], MsgFlags::empty(), Some(&route.client))?;
    Ok(())
}
