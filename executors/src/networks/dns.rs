//! Name resolution for tasks on a host whose name server listens on the loopback interface (`docs/design/sandbox.md`).
//!
//! A task in its own network namespace has its own loopback interface, so it cannot reach such a server. It
//! can reach the host only at the *gateway* address.
//!
//! The task's resolv.conf(5) therefore names the gateway, and the firewall redirects the gateway's port 53 to
//! a relay in the agent. The relay copies messages over UDP and TCP (RFC 1035, section 4.2) without parsing
//! them. One UDP query or one TCP connection is called an *exchange*.

use std::collections::HashMap;
use std::fs::{self, Permissions};
use std::net::{self, IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use berth_shim::fault;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Firewall, GATEWAY, RANGE};

const HOST_CONF: &str = "/etc/resolv.conf";
/// The address of systemd-resolved, and the file in which it lists the servers that it queries.
const RESOLVED_STUB: IpAddr = IpAddr::V4(net::Ipv4Addr::new(127, 0, 0, 53));
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// How long the host's configuration is cached.
const CONF_VALIDITY: Duration = Duration::from_secs(1);
const PORT: u16 = 53;
/// The largest datagram that resolvers ask for (RFC 6891, section 6.2.5).
const DATAGRAM_BYTES_MAX: usize = 4096;
/// The lifetime of a query over UDP, and of a connection.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of exchanges in progress that a task can always have. Resolvers ask for IPv4 and IPv6 addresses at once.
const EXCHANGES_RESERVED: usize = 2;
/// Beyond its reserve, a task's queries are dropped while the relay has this many exchanges. Resolvers repeat them.
const EXCHANGES_SHARED: usize = 256;
/// The pause after a failure to accept a connection, such as for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Follows the host's resolver configuration, and starts the relay once tasks need it.
#[derive(Debug)]
pub(super) struct NameServers {
    relay_conf: PathBuf,
    relay: Option<Relay>,
    /// The last result of [`NameServers::resolv_conf`], and its time.
    cached: Option<(Option<PathBuf>, Instant)>,
}

impl NameServers {
    pub(super) fn new(prefix: &str) -> NameServers {
        NameServers { relay_conf: relay_conf(prefix), relay: None, cached: None }
    }

    /// Returns a replacement for the host's `resolv.conf`, if tasks cannot use that.
    pub(super) fn resolv_conf(&mut self, firewall: &Firewall) -> io::Result<Option<PathBuf>> {
        if let Some((path, at)) = &self.cached
            && at.elapsed() < CONF_VALIDITY
        {
            return Ok(path.clone());
        }

        let configured = self.configure(firewall).inspect_err(|error| {
            tracing::warn!(%error, "cannot relay the DNS queries of tasks to the host's name server");
        });
        let path = fault::if_available(configured)?.flatten();
        self.cached = Some((path.clone(), Instant::now()));
        Ok(path)
    }

    fn configure(&mut self, firewall: &Firewall) -> io::Result<Option<PathBuf>> {
        let host_conf = match fs::read_to_string(HOST_CONF) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let Some(server) = host_conf.lines().find_map(local_server) else { return Ok(None) };

        // systemd-resolved lists its upstream servers in a second file. Prefer that file to the relay if
        // tasks can reach all of those servers, because names then resolve even while the agent is down.
        let is_reachable = |conf: String| conf.lines().all(|line| local_server(line).is_none());
        if server == RESOLVED_STUB
            && fault::if_visible(fs::read_to_string(RESOLVED_CONF))?.is_some_and(is_reachable)
        {
            return Ok(Some(RESOLVED_CONF.into()));
        }

        let relay = match &mut self.relay {
            Some(relay) => relay,
            vacant => vacant.insert(Relay::start(server)?),
        };
        relay.server.send_replace(server);
        firewall.redirect_dns(relay.ports).map_err(io::Error::other)?;

        // Running tasks have the file mounted, so it is changed in place.
        let task_conf = replace_local_servers(&host_conf);
        if fs::read_to_string(&self.relay_conf).unwrap_or_default() != task_conf {
            fs::write(&self.relay_conf, task_conf)?;
            fs::set_permissions(&self.relay_conf, Permissions::from_mode(0o644))?;
        }
        Ok(Some(self.relay_conf.clone()))
    }
}

/// Returns the path of the `resolv.conf` that names the relay of the agent with this prefix.
pub(super) fn relay_conf(prefix: &str) -> PathBuf {
    format!("/run/{prefix}resolv.conf").into()
}

/// Returns the server that a line of `resolv.conf` names, if only the host itself can reach it.
fn local_server(line: &str) -> Option<IpAddr> {
    let address: IpAddr = line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()?;
    (address.is_loopback() || address.is_unspecified()).then_some(address)
}

fn replace_local_servers(conf: &str) -> String {
    let replace = |line| match local_server(line) {
        Some(_) => format!("nameserver {GATEWAY}\n"),
        None => format!("{line}\n"),
    };
    conf.lines().map(replace).collect()
}

/// The ports on which a relay listens. Port 53 may belong to the name server, or be wanted by another agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RelayPorts {
    pub(super) udp: u16,
    pub(super) tcp: u16,
}

/// A thread that relays queries until this handle is dropped.
#[derive(Debug)]
struct Relay {
    ports: RelayPorts,
    server: watch::Sender<IpAddr>,
}

impl Relay {
    fn start(server: IpAddr) -> io::Result<Relay> {
        let udp = net::UdpSocket::bind((GATEWAY, 0))?;
        let tcp = net::TcpListener::bind((GATEWAY, 0))?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        let ports = RelayPorts { udp: udp.local_addr()?.port(), tcp: tcp.local_addr()?.port() };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let _entered = handle.enter();
        let (server, updates) = watch::channel(server);
        let relay = serve(Arc::new(UdpSocket::from_std(udp)?), TcpListener::from_std(tcp)?, updates);
        thread::Builder::new().name("dns-relay".to_owned()).spawn(move || runtime.block_on(relay))?;
        Ok(Relay { ports, server })
    }
}

async fn serve(udp: Arc<UdpSocket>, tcp: TcpListener, mut server: watch::Receiver<IpAddr>) {
    let mut exchanges = Exchanges::default();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let address = SocketAddr::new(*server.borrow(), PORT);
        tokio::select! {
            received = udp.recv_from(&mut buffer) => if let Ok((length, client)) = received {
                let query = buffer[..length].to_vec();
                exchanges.start(client.ip(), relay_datagram(Arc::clone(&udp), query, client, address));
            },
            accepted = tcp.accept() => match accepted {
                Ok((stream, client)) => exchanges.start(client.ip(), relay_stream(stream, address)),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
            changed = server.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

/// The queries and connections in progress.
#[derive(Default)]
struct Exchanges {
    /// Each exchange returns the address of its client.
    running: JoinSet<IpAddr>,
    counts: HashMap<IpAddr, usize>,
}

impl Exchanges {
    /// Starts an exchange, unless its client is not a task or has too many.
    fn start(&mut self, client: IpAddr, exchange: impl Future<Output = io::Result<()>> + Send + 'static) {
        if !matches!(client, IpAddr::V4(address) if RANGE.contains(&address)) {
            return;
        }

        while let Some(Ok(finished)) = self.running.try_join_next() {
            self.counts.entry(finished).and_modify(|count| *count -= 1);
        }
        let count = self.counts.entry(client).or_default();
        if *count >= EXCHANGES_RESERVED && self.running.len() >= EXCHANGES_SHARED {
            return;
        }

        *count += 1;
        self.running.spawn(async move {
            // The client's resolver handles a missing reply.
            let _ = timeout(EXCHANGE_TIMEOUT, exchange).await;
            client
        });
    }
}

async fn relay_datagram(
    listener: Arc<UdpSocket>,
    query: Vec<u8>,
    client: SocketAddr,
    server: SocketAddr,
) -> io::Result<()> {
    let socket = UdpSocket::bind((server.ip(), 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;

    let mut reply = vec![0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut reply).await?;
    listener.send_to(&reply[..length], client).await.map(drop)
}

async fn relay_stream(mut client: TcpStream, server: SocketAddr) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::networks::address;

    #[tokio::test]
    async fn flood_from_one_task_leaves_room_for_the_others() {
        let mut exchanges = Exchanges::default();
        for client in [address(1), address(2), net::Ipv4Addr::new(192, 0, 2, 1)] {
            for _ in 0..2 * EXCHANGES_SHARED {
                exchanges.start(client.into(), pending());
            }
        }

        let expected = [(address(1).into(), EXCHANGES_SHARED), (address(2).into(), EXCHANGES_RESERVED)];
        assert_eq!(exchanges.counts, HashMap::from(expected));
    }
}
