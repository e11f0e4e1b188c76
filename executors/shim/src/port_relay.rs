//! Forwards a container's published ports from the host.
//!
//! One process per container relays the traffic. It has the task's user and cgroups, so the task pays for it and
//! it ends with the task. Unlike NAT rules, it reserves its ports, serves the host's loopback interface and other
//! tasks, and is unaffected by a restart of the agent or a reload of the firewall.
//!
//! The relay is a single poll(2) loop. Each accepted TCP connection is paired with a new one to the
//! container. Each UDP client gets a socket of its own to the container, which identifies the client that a
//! reply is for.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, connect, socket};

use crate::fault;
use crate::launch;
use crate::record::{LaunchSpec, PortForward};
use crate::sandbox;
use crate::sys::{self, Namespaces};

/// The number of TCP connections, and of UDP clients, that are served at once. Further connections wait, and
/// the datagrams of further clients are dropped.
const CLIENTS_MAX: usize = 4_096;
/// Holds any UDP datagram.
const BUFFER_BYTES: usize = 64 << 10;
/// How long a UDP client can be silent and still get replies.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_TIMEOUT_MS: u16 = 10_000;
const ACCEPT_ERROR_DELAY: Duration = Duration::from_millis(10);
const READY: &str = "ready";

/// Starts the relay if the task needs one, and returns once it listens.
pub(crate) fn forward(spec: &LaunchSpec) -> io::Result<()> {
    let Some(container) = spec.container() else { return Ok(()) };
    if container.ports.is_empty() {
        return Ok(());
    }
    let Some(address) = container.address else { return Ok(()) };
    let Some(user) = spec.sandbox.as_ref().and_then(|sandbox| sandbox.user) else { return Ok(()) };

    let cgroup = spec.cgroups.unified.as_deref().map(launch::open_dir).transpose()?;
    let (mut reader, mut writer) = io::pipe()?;
    sys::clone_process(Namespaces::None, cgroup.as_ref().map(AsFd::as_fd), move || {
        sys::close_others(0, Some(writer.as_fd()));
        let relay =
            Relay::bind(address, &container.ports).and_then(|relay| confine(spec, user).map(|()| relay));
        let message = match &relay {
            Ok(_) => READY.to_owned(),
            // The number tells the shim whose fault the failure is.
            Err(error) => format!("{} {error}", launch::errno(error) as i32),
        };

        // The write fails if the shim has died, and then nothing would stop the relay.
        let is_supervised = writer.write_all(message.as_bytes()).is_ok();
        drop(writer);
        match relay {
            Ok(relay) if is_supervised => relay.run(),
            _ => 1,
        }
    })?;

    let mut message = String::new();
    reader.read_to_string(&mut message)?;
    if message == READY {
        return Ok(());
    }

    // A relay that says nothing could not write to its pipe.
    let (number, text) = message.split_once(' ').unwrap_or_default();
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

#[derive(Default)]
struct Relay {
    /// The host's sockets, each with the container's address.
    tcp_ports: Vec<(TcpListener, SocketAddrV4)>,
    udp_ports: Vec<(UdpSocket, SocketAddrV4)>,
    connections: Vec<Connection>,
    /// The socket to the container and the time of its last use, by the index in `udp_ports` and the client.
    udp_clients: BTreeMap<(usize, SocketAddr), (UdpSocket, Instant)>,
}

/// A socket that is ready.
enum Ready {
    TcpPort(usize),
    UdpPort(usize),
    Connection(usize),
    UdpClient(usize, SocketAddr),
}

impl Relay {
    fn bind(address: Ipv4Addr, ports: &[PortForward]) -> io::Result<Relay> {
        let mut relay = Relay::default();
        for port in ports {
            let own = (Ipv4Addr::UNSPECIFIED, port.host);
            let target = SocketAddrV4::new(address, port.container);
            let explain = |error: io::Error| match error.kind() {
                io::ErrorKind::AddrInUse => io::Error::other(PortForward::conflict_message(port.host)),
                _ => error,
            };

            if port.udp {
                let socket = UdpSocket::bind(own).map_err(explain)?;
                socket.set_nonblocking(true)?;
                relay.udp_ports.push((socket, target));
            } else {
                let listener = TcpListener::bind(own).map_err(explain)?;
                listener.set_nonblocking(true)?;
                relay.tcp_ports.push((listener, target));
            }
        }
        Ok(relay)
    }

    fn run(mut self) -> ! {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            for ready in self.wait() {
                // An error concerns one client, which sees a closed connection or a lost datagram.
                let _ = match ready {
                    Ready::TcpPort(index) => self.accept(index),
                    Ready::UdpPort(index) => self.forward_datagram(index, &mut buffer),
                    Ready::UdpClient(index, client) => self.return_datagram(index, client, &mut buffer),
                    Ready::Connection(index) => self.connections[index].transfer(&mut buffer),
                };
            }

            self.connections.retain(|connection| connection.flows != [Flow::Ended; 2]);
            self.udp_clients.retain(|_, (_, last_use)| last_use.elapsed() < UDP_IDLE_TIMEOUT);
        }
    }

    fn wait(&self) -> Vec<Ready> {
        let mut watched = Vec::new();
        let mut watch = |socket, events, ready| watched.push((PollFd::new(socket, events), ready));

        if self.connections.len() < CLIENTS_MAX {
            for (index, (listener, _)) in self.tcp_ports.iter().enumerate() {
                watch(listener.as_fd(), PollFlags::POLLIN, Ready::TcpPort(index));
            }
        }
        for (index, (socket, _)) in self.udp_ports.iter().enumerate() {
            watch(socket.as_fd(), PollFlags::POLLIN, Ready::UdpPort(index));
        }
        for (&(index, client), (socket, _)) in &self.udp_clients {
            watch(socket.as_fd(), PollFlags::POLLIN, Ready::UdpClient(index, client));
        }
        for (index, Connection { ends, flows }) in self.connections.iter().enumerate() {
            for (from, flow) in flows.iter().enumerate() {
                match flow {
                    Flow::AwaitsData => {
                        watch(ends[from].as_fd(), PollFlags::POLLIN, Ready::Connection(index))
                    }
                    Flow::AwaitsRoom => {
                        watch(ends[1 - from].as_fd(), PollFlags::POLLOUT, Ready::Connection(index))
                    }
                    Flow::Ended => {}
                }
            }
        }

        let (mut sockets, names): (Vec<_>, Vec<_>) = watched.into_iter().unzip();
        let _ = poll(&mut sockets, POLL_TIMEOUT_MS);
        sockets
            .iter()
            .zip(names)
            .filter(|(socket, _)| socket.any() == Some(true))
            .map(|(_, name)| name)
            .collect()
    }

    fn accept(&mut self, index: usize) -> io::Result<()> {
        let (listener, target) = &self.tcp_ports[index];
        // Without a free descriptor, the listener stays ready, so the pause prevents a busy loop.
        let (client, _) = listener.accept().inspect_err(|_| std::thread::sleep(ACCEPT_ERROR_DELAY))?;
        client.set_nonblocking(true)?;

        let server = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_NONBLOCK, None)?;
        match connect(server.as_raw_fd(), &SockaddrIn::from(*target)) {
            Ok(()) | Err(nix::Error::EINPROGRESS) => {}
            Err(errno) => return Err(errno.into()),
        }

        let ends = [client, TcpStream::from(server)];
        for end in &ends {
            end.set_nodelay(true)?;
        }
        // The socket to the container becomes writable once it is connected.
        self.connections.push(Connection { ends, flows: [Flow::AwaitsRoom, Flow::AwaitsData] });
        Ok(())
    }

    fn forward_datagram(&mut self, index: usize, buffer: &mut [u8]) -> io::Result<()> {
        let (port, target) = &self.udp_ports[index];
        let (length, client) = port.recv_from(buffer)?;

        if !self.udp_clients.contains_key(&(index, client)) && self.udp_clients.len() < CLIENTS_MAX {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect(target)?;
            socket.set_nonblocking(true)?;
            self.udp_clients.insert((index, client), (socket, Instant::now()));
        }
        if let Some((socket, last_use)) = self.udp_clients.get_mut(&(index, client)) {
            *last_use = Instant::now();
            socket.send(&buffer[..length])?;
        }
        Ok(())
    }

    fn return_datagram(&self, index: usize, client: SocketAddr, buffer: &mut [u8]) -> io::Result<()> {
        let (to_container, _) = &self.udp_clients[&(index, client)];
        let length = to_container.recv(buffer)?;

        let (port, _) = &self.udp_ports[index];
        port.send_to(&buffer[..length], client).map(drop)
    }
}

struct Connection {
    /// The sockets to the client and to the container.
    ends: [TcpStream; 2],
    /// The state of the data that comes from each end.
    flows: [Flow; 2],
}

/// The state of one direction of a connection: waiting until its source is readable, waiting until its
/// destination is writable, or closed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    AwaitsData,
    AwaitsRoom,
    Ended,
}

impl Connection {
    fn transfer(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        for from in 0..2 {
            if self.flows[from] != Flow::Ended {
                let copied = copy_available(&self.ends[from], &self.ends[1 - from], buffer);
                self.flows[from] = copied.inspect_err(|_| self.flows = [Flow::Ended; 2])?;
            }
        }
        Ok(())
    }
}

/// Copies as much as `to` accepts at once. The rest stays in the kernel, so a connection needs no buffer.
fn copy_available(mut from: &TcpStream, mut to: &TcpStream, buffer: &mut [u8]) -> io::Result<Flow> {
    let available = match from.peek(buffer) {
        Ok(0) => return to.shutdown(Shutdown::Write).map(|()| Flow::Ended),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Flow::AwaitsData),
        peeked => peeked?,
    };
    let written = match to.write(&buffer[..available]) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Flow::AwaitsRoom),
        written => written?,
    };

    // So far, the bytes were only peeked at.
    from.read_exact(&mut buffer[..written])?;
    Ok(Flow::AwaitsData)
}
