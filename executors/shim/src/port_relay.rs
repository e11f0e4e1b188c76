//! Forwards a container's published ports from the host.
//!
//! One process per container relays the traffic. It has the task's user and cgroups, so the task pays for it and
//! it ends with the task. Unlike NAT rules, it reserves its ports, serves the host's loopback interface and other
//! tasks, and is unaffected by a restart of the agent or a reload of the firewall.
//!
//! The relay is a single epoll(7) loop, so the cost of a packet does not depend on the number of clients. `tcp` pairs
//! each accepted connection with a new one to the container, and `udp` remembers the clients of datagrams.

mod tcp;
mod udp;

use std::collections::{BTreeSet, HashMap};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket, sockopt,
};

use crate::fault;
use crate::launch;
use crate::record::{LaunchSpec, PortForward};
use crate::sandbox;
use crate::sys::{self, Namespaces};
use tcp::{Connection, State};

/// Holds any UDP datagram.
const BUFFER_BYTES: usize = 64 << 10;
const EVENTS_MAX: usize = 256;
/// The intervals for forgetting idle UDP clients, and for looking after connections that are about to be reset.
const IDLE_INTERVAL_MS: u16 = 10_000;
const RESET_INTERVAL_MS: u16 = 5;
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(10);
/// How long the end of a task waits for its last replies to be passed on.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const READY: &str = "ready";
/// The ID in the event by which the relay learns that the task has ended.
const SHIM_ID: u64 = u64::MAX;

/// The shim's connection to a running relay.
#[derive(Debug)]
pub(crate) struct RelayHandle(UnixStream);

impl RelayHandle {
    /// Waits briefly until the relay has passed on what the finished task had sent. Killing it would reset those clients.
    pub(crate) fn drain(mut self) {
        // After a failure or the timeout, the remaining clients see a reset.
        if self
            .0
            .set_read_timeout(Some(DRAIN_TIMEOUT))
            .and_then(|()| self.0.shutdown(Shutdown::Write))
            .is_ok()
        {
            let _ = self.0.read_to_end(&mut Vec::new());
        }
    }
}

/// Starts the relay if the task needs one, and returns once it listens.
pub(crate) fn forward(spec: &LaunchSpec) -> io::Result<Option<RelayHandle>> {
    let Some(container) = spec.container() else { return Ok(None) };
    if container.ports.is_empty() {
        return Ok(None);
    }
    let Some(address) = container.address else { return Ok(None) };
    let Some(user) = spec.sandbox.as_ref().and_then(|sandbox| sandbox.user) else { return Ok(None) };

    let cgroup = spec.cgroups.unified.as_deref().map(launch::open_dir).transpose()?;
    let (to_relay, mut to_shim) = UnixStream::pair()?;
    sys::clone_process(Namespaces::None, cgroup.as_ref().map(AsFd::as_fd), move || {
        sys::close_others(0, Some(to_shim.as_fd()));
        let relay = Relay::bind(address, &container.ports, &to_shim);
        let relay = relay.and_then(|relay| confine(spec, user).map(|()| relay));
        let message = match &relay {
            Ok(_) => format!("{READY}\n"),
            // The number tells the shim whose fault the failure is.
            Err(error) => format!("{} {error}\n", launch::errno(error) as i32),
        };

        // The write fails if the shim has died, and then nothing would stop the relay.
        let is_supervised = to_shim.write_all(message.as_bytes()).is_ok();
        match relay {
            Ok(relay) if is_supervised => relay.run(),
            _ => 1,
        }
    })?;

    let mut message = String::new();
    BufReader::new(&to_relay).read_line(&mut message)?;
    if message.trim_end() == READY {
        return Ok(Some(RelayHandle(to_relay)));
    }

    // A relay that says nothing could not write to its socket.
    let (number, text) = message.trim_end().split_once(' ').unwrap_or_default();
    let cause = io::Error::from_raw_os_error(number.parse().unwrap_or(libc::EIO));
    Err(if fault::is_node_error(&cause) { cause } else { io::Error::other(text) })
}

fn confine(spec: &LaunchSpec, user: u32) -> io::Result<()> {
    for mut tasks_file in launch::open_v1_tasks_files(spec)? {
        tasks_file.write_all(b"0")?;
    }
    launch::reset_inherited_limits(None)?;
    sandbox::confine_helper(Some(user))?;
    Ok(set_pdeathsig(Signal::SIGKILL)?)
}

struct Relay {
    /// The events of a port carry its index, and those of a connection or a UDP client a higher ID.
    epoll: Epoll,
    /// The host's sockets, each with the container's address.
    ports: Vec<(Port, SocketAddrV4)>,
    last_id: u64,
    connections: HashMap<u64, Connection>,
    /// The connections that have more to copy, and those that are about to be reset.
    busy: BTreeSet<u64>,
    resetting: BTreeSet<u64>,
    udp_clients: udp::Clients,
}

enum Port {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl Relay {
    fn bind(address: Ipv4Addr, forwards: &[PortForward], shim: &UnixStream) -> io::Result<Relay> {
        let epoll = Epoll::new(EpollCreateFlags::empty())?;
        epoll.add(shim, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLONESHOT, SHIM_ID))?;

        let mut ports = Vec::new();
        for forward in forwards {
            for any in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
                let socket = match open_port(any, forward) {
                    Ok(socket) => socket,
                    // The host has no IPv6.
                    Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) if any.is_ipv6() => continue,
                    Err(Errno::EADDRINUSE) => {
                        return Err(io::Error::other(PortForward::conflict_message(forward.host)));
                    }
                    Err(errno) => return Err(errno.into()),
                };

                epoll.add(&socket, EpollEvent::new(EpollFlags::EPOLLIN, ports.len() as u64))?;
                let port = if forward.udp { Port::Udp(socket.into()) } else { Port::Tcp(socket.into()) };
                ports.push((port, SocketAddrV4::new(address, forward.container)));
            }
        }

        Ok(Relay {
            epoll,
            last_id: ports.len() as u64,
            ports,
            connections: HashMap::new(),
            busy: BTreeSet::new(),
            resetting: BTreeSet::new(),
            udp_clients: udp::Clients::default(),
        })
    }

    /// Returns the exit code, once the task has ended and all that it had sent has been passed on.
    fn run(mut self) -> i32 {
        let mut has_task_ended = false;
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut events = [EpollEvent::empty(); EVENTS_MAX];
        loop {
            let idle_ms = if self.resetting.is_empty() { IDLE_INTERVAL_MS } else { RESET_INTERVAL_MS };
            let timeout_ms = if self.busy.is_empty() { idle_ms } else { 0 };
            let count = self.epoll.wait(&mut events, timeout_ms).unwrap_or(0);

            for event in &events[..count] {
                // An error concerns one client, which sees a reset or a lost datagram.
                let _ = self.handle(event, &mut buffer);
            }
            self.transfer(&mut buffer);
            self.udp_clients.remove_idle();

            has_task_ended |= events[..count].iter().any(|event| event.data() == SHIM_ID);
            if has_task_ended && !self.connections.values().any(Connection::is_replying) {
                return 0;
            }
        }
    }

    fn handle(&mut self, event: &EpollEvent, buffer: &mut [u8]) -> io::Result<()> {
        let id = event.data();
        if let Some(connection) = self.connections.get_mut(&id) {
            if event.events().contains(EpollFlags::EPOLLERR) {
                connection.check_errors();
            }
            self.busy.insert(id);
            return Ok(());
        }

        if let Some((route, to_container)) = self.udp_clients.find(id)
            && let (Port::Udp(socket), _) = &self.ports[route.port]
        {
            let length = to_container.recv(buffer)?;
            return udp::reply(socket, &route, &buffer[..length]);
        }
        self.serve_port(usize::try_from(id).unwrap_or(usize::MAX), buffer)
    }

    /// Accepts a connection or forwards a datagram. An `index` that is no port's belongs to a client that is gone.
    fn serve_port(&mut self, index: usize, buffer: &mut [u8]) -> io::Result<()> {
        let Some((port, target)) = self.ports.get(index) else { return Ok(()) };
        self.last_id += 1;

        match port {
            Port::Tcp(listener) => {
                // Without a free descriptor, the listener stays ready, so the pause prevents a busy loop.
                let (client, _) =
                    listener.accept().inspect_err(|_| std::thread::sleep(ACCEPT_ERROR_DELAY))?;
                let connection = Connection::open(client, *target, &self.epoll, self.last_id)?;
                self.connections.insert(self.last_id, connection);
            }
            Port::Udp(socket) => {
                let (length, route) = udp::receive(socket, index, buffer)?;
                let to_container = self.udp_clients.find_or_add(route, *target, &self.epoll, self.last_id)?;
                to_container.send(&buffer[..length])?;
            }
        }
        Ok(())
    }

    /// Gives each connection that has work one turn.
    fn transfer(&mut self, buffer: &mut [u8]) {
        self.busy.append(&mut self.resetting);
        for id in std::mem::take(&mut self.busy) {
            match self.connections.get_mut(&id).map(|connection| connection.transfer(buffer)) {
                Some(State::Ready) => _ = self.busy.insert(id),
                Some(State::Resetting) => _ = self.resetting.insert(id),
                Some(State::Closed) => _ = self.connections.remove(&id),
                Some(State::Blocked) | None => {}
            }
        }
    }
}

/// Listens on all addresses of the family of `any`.
fn open_port(any: IpAddr, forward: &PortForward) -> Result<OwnedFd, Errno> {
    let family = if any.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
    let kind = if forward.udp { SockType::Datagram } else { SockType::Stream };
    let socket = socket(family, kind, SockFlag::SOCK_NONBLOCK, None)?;

    if any.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    }
    match any {
        _ if !forward.udp => setsockopt(&socket, sockopt::ReuseAddr, &true)?,
        IpAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
        IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }

    bind(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(any, forward.host)))?;
    if !forward.udp {
        listen(&socket, Backlog::MAXALLOWABLE)?;
    }
    Ok(socket)
}
