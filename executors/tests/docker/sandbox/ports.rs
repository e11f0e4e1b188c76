//! Runs the checks of `berth_test_support::forwarding` through the ports that the sandbox and Docker publish.
//!
//! The container only sleeps, and the test listens in its network.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::Receiver;
use std::thread;

use berth_executors::executor::{Event, Executor, Launch};
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_test_support::forwarding;
use berth_types::job_spec::Port;
use nix::sched::{CloneFlags, setns};

use super::{Host, wait_for};
use crate::fixture::{DockerFixture, TIMEOUT};

/// More than the relay remembers.
const MANY_UDP_CLIENTS: u32 = 4_200;

/// Port 80 of a container for both protocols, and the host's ports that lead there.
struct Published {
    tcp: TcpListener,
    udp: UdpSocket,
    tcp_port: u16,
    udp_port: u16,
}

impl Published {
    /// Waits for the container to start, and listens in the network of the process that `find_pid` returns.
    fn listen(events: &Receiver<Event>, find_pid: impl FnOnce() -> i64) -> Published {
        let Event::Started { ports, .. } = events.recv_timeout(TIMEOUT).unwrap() else { panic!("no start") };
        let network = File::open(format!("/proc/{}/ns/net", find_pid())).unwrap();

        // `setns` moves its caller, so it gets a thread of its own.
        let bind = move || {
            setns(network, CloneFlags::CLONE_NEWNET).unwrap();
            (TcpListener::bind("0.0.0.0:80").unwrap(), UdpSocket::bind("0.0.0.0:80").unwrap())
        };
        let (tcp, udp) = thread::spawn(bind).join().unwrap();
        Published { tcp, udp, tcp_port: ports[0].port, udp_port: ports[1].port }
    }
}

fn with_ports(mut launch: Launch) -> Launch {
    let port = |name: &str, udp| Port { name: name.to_owned(), container: 80, node: None, udp };
    launch.params.container.ports = vec![port("tcp", false), port("udp", true)];
    launch
}

/// Returns the host's loopback addresses for the protocols that it has.
fn loopback_addresses() -> Vec<IpAddr> {
    let all = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    all.into_iter().filter(|address| UdpSocket::bind((*address, 0)).is_ok()).collect()
}

#[test]
fn sandbox_forwards_tcp_and_udp_on_every_address() {
    let Some(host) = Host::new() else { return };
    let launch = with_ports(host.script("base", "sleep 600"));
    let mut agent = host.start();
    agent.executor.start(launch.clone());
    let Published { tcp, udp, tcp_port, udp_port } = Published::listen(&agent.events, || {
        let record = || RunRecord::read(&launch.dir.join(RUN_FILE)).ok().flatten();
        wait_for("the run record", || record().is_some());
        record().unwrap().task.pid.into()
    });

    // The kernel would not choose the last address as the source of a reply.
    for address in loopback_addresses().into_iter().chain([Ipv4Addr::new(127, 0, 0, 2).into()]) {
        let entry = SocketAddr::new(address, tcp_port);
        forwarding::check_tcp_streams(entry, &tcp);
        forwarding::check_tcp_resets(entry, &tcp);
        forwarding::check_tcp_response_before_reset(entry, &tcp);
        forwarding::check_udp(SocketAddr::new(address, udp_port), &udp, 10);
    }
    forwarding::check_udp((Ipv4Addr::LOCALHOST, udp_port).into(), &udp, MANY_UDP_CLIENTS);

    // Neither a port on which nothing listens nor the end of the task looks like a complete response.
    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, tcp_port));
    let ending = |mut client: TcpStream| client.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    let interrupted = connect().unwrap();
    let (mut server, _) = tcp.accept().unwrap();
    server.write_all(b"half").unwrap();
    drop(tcp);
    let refused = connect().map_err(|error| error.kind()).and_then(ending);
    assert_eq!(refused, Err(ErrorKind::ConnectionReset));

    agent.kill(&launch);
    assert_eq!(ending(interrupted), Err(ErrorKind::ConnectionReset));
}

#[test]
fn reply_that_precedes_the_end_of_the_task_arrives_whole() {
    const REPLY_BYTES: usize = 8 << 20;

    let Some(host) = Host::new() else { return };
    let launch =
        with_ports(host.script("base", &format!("exec nc -l -p 80 -e head -c {REPLY_BYTES} /dev/zero")));
    let mut agent = host.start();
    agent.executor.start(launch);
    let Event::Started { ports, .. } = agent.events.recv_timeout(TIMEOUT).unwrap() else {
        panic!("no start")
    };

    // A connection is reset without any data until the server listens.
    let mut reply = Vec::new();
    let mut ending = Ok(0);
    wait_for("the reply", || {
        let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, ports[0].port)).unwrap();
        ending = client.read_to_end(&mut reply).map_err(|error| error.kind());
        !reply.is_empty()
    });
    assert_eq!(ending, Ok(REPLY_BYTES));
}

/// Docker forwards connections from other hosts with NAT rules, so that the peers talk to each other directly. Its
/// own relay serves the loopback interface, and turns a reset into a normal close.
#[test]
fn docker_passes_the_same_checks() {
    let Some(fixture) = DockerFixture::new() else { return };
    let launch = with_ports(fixture.script("sleep 600"));
    let mut agent = fixture.start();
    agent.executor.start(launch.clone());
    let inspect = || {
        let name = fixture.container(&launch);
        fixture.engine(async |docker| docker.inspect_container(&name, None).await.unwrap())
    };
    let Published { tcp, udp, tcp_port, udp_port } =
        Published::listen(&agent.events, || inspect().state.unwrap().pid.unwrap());

    for address in loopback_addresses() {
        forwarding::check_tcp_streams(SocketAddr::new(address, tcp_port), &tcp);
        forwarding::check_udp(SocketAddr::new(address, udp_port), &udp, 10);
    }

    let networks = inspect().network_settings.unwrap().networks.unwrap();
    let address = networks.into_values().next().unwrap().ip_address.unwrap();
    let direct = SocketAddr::new(address.parse().unwrap(), 80);
    forwarding::check_tcp_resets(direct, &tcp);
    forwarding::check_tcp_response_before_reset(direct, &tcp);
}
