//! Makes a server reachable at the address that it had in a recording, which stored digests cover.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread;

use anyhow::Result;
use nix::sys::socket;

use crate::support::wait_for;

/// Forwards connections until it is dropped.
pub(super) struct Forwarder {
    listener: TcpListener,
    traffic: Arc<AtomicU64>,
}

impl Forwarder {
    /// Waits until no other run of the tests uses `address`.
    pub(super) fn start(address: SocketAddr, server_port: u16) -> Result<Forwarder> {
        let listener = wait_for(&format!("{address} to be free"), || TcpListener::bind(address).ok())?;
        let forwarder = Forwarder { listener: listener.try_clone()?, traffic: Arc::default() };

        let traffic = Arc::clone(&forwarder.traffic);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                // After a failure, the client finds its connection closed.
                let _ = forward(client, server_port, &traffic);
            }
        });
        Ok(forwarder)
    }

    /// Returns the number of bytes that have passed in both directions since the last call.
    pub(super) fn take_traffic(&self) -> u64 {
        self.traffic.swap(0, SeqCst)
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        // This makes `accept` fail, which ends the thread.
        let _ = socket::shutdown(self.listener.as_raw_fd(), socket::Shutdown::Both);
    }
}

fn forward(client: TcpStream, server_port: u16, traffic: &Arc<AtomicU64>) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server_port))?;
    for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
        to.set_nodelay(true)?;
        let traffic = Arc::clone(traffic);
        thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                traffic.fetch_add(length as u64, SeqCst);
                if to.write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Write);
        });
    }
    Ok(())
}
