//! What a peer must observe through anything that forwards a port: Docker, a published port or the service proxy.
//!
//! Each check plays both sides. `entry` is where clients connect, and `server` is the socket that it leads to.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a check fails by panicking")]

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that data arrives intact in both directions, and that either side can close its half first.
pub fn check_tcp_streams(entry: SocketAddr, server: &TcpListener) {
    let sent: Vec<u8> = (0..=250).cycle().take(4 << 20).collect();
    for [first, second] in both_directions(entry, server) {
        for (mut sender, mut receiver) in [(&first, &second), (&second, &first)] {
            let mut received = Vec::new();
            thread::scope(|scope| {
                scope.spawn(|| {
                    sender.write_all(&sent).and_then(|()| sender.shutdown(Shutdown::Write)).unwrap()
                });
                receiver.read_to_end(&mut received).unwrap();
            });
            assert!(received == sent, "{} bytes through {entry}", received.len());
        }
    }
}

/// Checks that a transfer that either side aborts does not look complete to the other.
pub fn check_tcp_resets(entry: SocketAddr, server: &TcpListener) {
    for [mut sender, mut receiver] in both_directions(entry, server) {
        sender.write_all(b"half").unwrap();
        receiver.read_exact(&mut [0; 4]).unwrap();

        // With a linger time of zero, closing sends a reset.
        setsockopt(&sender, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 }).unwrap();
        drop(sender);
        assert_eq!(
            receiver.read(&mut [0]).map_err(|error| error.kind()),
            Err(ErrorKind::ConnectionReset),
            "{entry}"
        );
    }
}

/// Checks that a response arrives although the server resets the connection right after it.
pub fn check_tcp_response_before_reset(entry: SocketAddr, server: &TcpListener) {
    let [mut client, mut accepted] = connect(entry, server);
    client.write_all(b"unread").unwrap();
    accepted.peek(&mut [0]).unwrap();

    // Closing with unread data sends a reset.
    accepted.write_all(b"no").unwrap();
    drop(accepted);
    let mut response = Vec::new();
    let ending = client.read_to_end(&mut response).map_err(|error| error.kind());
    assert_eq!((response.as_slice(), ending), (b"no".as_slice(), Err(ErrorKind::ConnectionReset)), "{entry}");
}

/// Checks that each of `clients` new clients gets its own reply, from the address that it has sent to, and that
/// a client that stays active meanwhile keeps its address in the server's eyes.
pub fn check_udp(entry: SocketAddr, server: &UdpSocket, clients: u32) {
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let new_client = |number: u32| {
        // On the loopback interface, each client has its own address, because ports would repeat.
        let own: SocketAddr = match entry {
            SocketAddr::V4(entry) if entry.ip().is_loopback() => {
                (Ipv4Addr::from(0x7F01_0001 + number), 0).into()
            }
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let client = UdpSocket::bind(own).unwrap();
        client.connect(entry).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client
    };
    let exchange = |client: &UdpSocket, query: &[u8]| {
        let mut buffer = [0; 16 << 10];
        client.send(query).unwrap();
        let (length, peer) = server.recv_from(&mut buffer).unwrap();
        server.send_to(&buffer[..length], peer).unwrap();

        let length = client.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], query, "{entry}");
        peer
    };

    let regular = new_client(0);
    let peer = exchange(&regular, &[7; 9000]);
    for number in 1..=clients {
        exchange(&new_client(number), &number.to_le_bytes());
        if number % 1000 == 1 {
            assert_eq!(exchange(&regular, b"again"), peer);
        }
    }
}

/// Yields the ends of a connection as client and server, and then those of another as server and client.
fn both_directions(entry: SocketAddr, server: &TcpListener) -> impl Iterator<Item = [TcpStream; 2]> {
    (0..2).map(move |turn| {
        let mut ends = connect(entry, server);
        ends.rotate_left(turn);
        ends
    })
}

fn connect(entry: SocketAddr, server: &TcpListener) -> [TcpStream; 2] {
    let client = TcpStream::connect(entry).unwrap();
    setsockopt(server, sockopt::ReceiveTimeout, &nix::sys::time::TimeVal::new(60, 0)).unwrap();
    server.set_nonblocking(false).unwrap();

    let ends = [client, server.accept().unwrap().0];
    for end in &ends {
        end.set_read_timeout(Some(TIMEOUT)).unwrap();
        end.set_write_timeout(Some(TIMEOUT)).unwrap();
    }
    ends
}
