//! Tests of the limits on a listener's connections.
//!
//! At a limit, the oldest unauthenticated connection of the network that has the most is evicted.
//! `authenticate(owner)` exempts a connection, unless the listener or the optional owner has too many exempt
//! ones. `reserve(bytes)` accounts for memory, and returns whether the connection remains open.

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::time::timeout;

use super::*;
use crate::table::{CONNECTION_BYTES_MAX, LISTENER_BYTES_MAX};

const LIMITS: Limits = Limits { unauthenticated: 100, read_bytes: 8, authenticated: 5, per_owner: 3 };

fn admit(limiter: &Limiter, address: &str) -> Connection {
    limiter.admit(address.parse::<IpAddr>().unwrap().into())
}

fn count_open(connections: &[Connection]) -> usize {
    connections.iter().filter(|connection| !connection.0.outcome.is_closed()).count()
}

#[test]
fn flood_evicts_only_its_own_connections() {
    for address in [|n| format!("::ffff:10.0.0.{}", n % 8), |n| format!("2001:db8::{n}")] {
        let address: fn(u32) -> String = address;
        let limiter = Limiter::new("test", LIMITS);
        let others = ["10.0.0.1", "::ffff:10.9.9.9"].map(|address| admit(&limiter, address));
        others[0].authenticate(None);
        let flood: Vec<_> = (0..300).map(|n| admit(&limiter, &address(n))).collect();

        // The unauthenticated bystander keeps one of the 100 places. The flood gets 99, and loses 300 - 99.
        assert_eq!((count_open(&others), count_open(&flood), limiter.dropped()), (2, 99, 201));
    }
}

#[test]
fn evicts_oldest_connection_when_networks_tie() {
    let limiter = Limiter::new("test", LIMITS);

    // Each connection has a network of its own, and there are five too many.
    let held: Vec<_> = (0..105).map(|n| admit(&limiter, &format!("2001:db8:{n}::"))).collect();
    assert_eq!((count_open(&held[..5]), count_open(&held)), (0, 100));
    held[0].authenticate(None);
    assert!(!held[0].is_authenticated(), "an evicted connection stays closed");
}

#[test]
fn connections_above_the_authenticated_limits_stay_evictable() {
    let limiter = Limiter::new("test", LIMITS);
    let open = |owner, count| -> Vec<_> {
        let connections = (0..count).map(|_| admit(&limiter, "10.0.0.1"));
        connections
            .inspect(|new| new.authenticate(Some(owner)))
            .filter(Connection::is_authenticated)
            .collect()
    };

    // The first owner reaches its limit of 3, which leaves 2 of the listener's 5. Closing one frees a place.
    let mut loud = open("loud", 10);
    let quiet = open("quiet", 10);
    assert_eq!((loud.len(), quiet.len()), (3, 2));
    loud.pop();
    assert_eq!(open("loud", 10).len(), 1);
}

#[test]
fn bounds_reserved_memory_per_connection_and_listener() {
    let limiter = Limiter::new("test", LIMITS);
    let quiet = admit(&limiter, "10.0.0.1");
    let greedy = admit(&limiter, "10.0.0.2");
    assert!(greedy.reserve(CONNECTION_BYTES_MAX) && !greedy.reserve(1));
    let flood: Vec<_> = (0..90).map(|_| admit(&limiter, "10.0.0.2")).collect();
    for connection in &flood {
        connection.reserve(CONNECTION_BYTES_MAX);
    }
    assert_eq!(count_open(&flood), LISTENER_BYTES_MAX / CONNECTION_BYTES_MAX);
    assert!(quiet.reserve(CONNECTION_BYTES_MAX));
    quiet.authenticate(None);
    assert!(quiet.reserve(usize::MAX));
}

#[tokio::test]
async fn only_unauthenticated_connections_expire() {
    let limiter = Limiter::new("test", LIMITS);
    let deadline = Instant::now() + Duration::from_millis(50);
    let [silent, not_reading, handshaking, known] =
        [(); 4].map(|()| limiter.admit_until(Source::User(1), deadline));
    known.authenticate(None);

    // The peer neither writes nor reads, and the pipe holds one byte, so both directions block until the
    // deadline.
    let (one, _other) = duplex(1);
    let (reader, writer) = tokio::io::split(one);
    let mut reader = silent.guard(reader);
    let mut writer = not_reading.guard(writer);
    let (read, written) = tokio::join!(reader.read_u8(), writer.write_all(b"too long"));
    assert!(read.is_err() && written.is_err());
    assert_eq!(handshaking.run(std::future::pending::<()>()).await, None);
    assert_eq!(known.run(tokio::task::yield_now()).await, Some(()));
}

#[tokio::test]
async fn reading_pauses_at_the_budget_until_authentication() {
    let connection = admit(&Limiter::new("test", LIMITS), "10.0.0.1");
    let mut stream = connection.guard(tokio::io::repeat(1));

    // This uses up the budget of 8 bytes, so the next read blocks.
    stream.read_u64().await.unwrap();
    assert!(timeout(Duration::ZERO, stream.read_u8()).await.is_err());
    let (read, ()) = tokio::join!(stream.read_u128(), async { connection.authenticate(None) });
    read.unwrap();
}
