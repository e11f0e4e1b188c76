//! Reserves loopback ports that stay free while a server is down, even if other test processes are running.
//!
//! A process reserves a block of ports by listening on its first one, until it exits. The Python and JavaScript tests follow
//! the same convention.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// These ports are below the kernel's ephemeral range, so no outgoing connection takes one.
const PORTS: Range<u16> = 10_000..30_000;
const BLOCK_SIZE: u16 = 100;

/// The ports that this process has reserved.
struct Reservations {
    /// One listener for each block.
    sockets: Vec<TcpListener>,
    unused: Range<u16>,
}

impl Reservations {
    const fn new() -> Reservations {
        Reservations { sockets: Vec::new(), unused: 0..0 }
    }

    fn next_port(&mut self) -> u16 {
        loop {
            if let Some(port) =
                self.unused.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
            {
                return port;
            }
            self.reserve_block();
        }
    }

    fn reserve_block(&mut self) {
        for first in PORTS.step_by(BLOCK_SIZE.into()) {
            if let Ok(socket) = TcpListener::bind((Ipv4Addr::LOCALHOST, first)) {
                self.sockets.push(socket);
                self.unused = first + 1..first + BLOCK_SIZE;
                return;
            }
        }
        panic!("cannot reserve a port: tests have used all of {PORTS:?}");
    }
}

/// Returns a free TCP port on loopback. No other call returns it while this process runs, in this process or another.
///
/// # Panics
/// If all 20,000 ports are in use.
pub fn free_port() -> u16 {
    static RESERVATIONS: Mutex<Reservations> = Mutex::new(Reservations::new());
    RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner).next_port()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn independent_reservations_never_share_a_port() {
        let mut one = Reservations::new();
        let mut other = Reservations::new();

        // 250 ports take each reservation through at least three blocks.
        let ports: BTreeSet<u16> = (0..250).flat_map(|_| [one.next_port(), other.next_port()]).collect();
        assert_eq!(ports.len(), 500);
    }
}
