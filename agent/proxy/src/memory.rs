//! Each tenant's share of the kernel memory that the proxy's sockets hold (`docs/design/placement.md#shares`).
//!
//! Data queues up in a socket whenever the other end of its connection does not read. Small fixed buffers
//! would bound that, but would also make every distant client slow. So `enforce` periodically measures the
//! queues instead, through proc_net(5).
//!
//! No tenant may hold more than remains free. With a capacity of 120 MiB, a lone tenant may hold 60 MiB, and
//! two equally busy ones 40 MiB each. Tenants such as `shop` and `shop--acme` form a *group* with one share.
//!
//! A tenant over its share has its connections reset, longest queue first. Sockets that the proxy has already
//! closed cannot be reset, but may still hold data. If those alone exceed the share, the tenant is
//! *suspended*: it gets no new connections until a later measurement finds it within its share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use berth_shares::Usage;
use filedescriptor::FileDescriptor;
use nix::libc::EBADF;
use rustix::fs::fstat;
use rustix::net::connect_unspec;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::limits::Limits;
use crate::local::LocalTasks;

/// The minimum time between two measurements.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The maximum. A tenant can make measurements slow, by keeping the host busy or by opening sockets.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Within those bounds, the pause is this many times as long as the last measurement took, which limits the CPU usage.
const PAUSE_FACTOR: u32 = 10;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Identifies a socket without keeping it open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SocketId {
    descriptor: RawFd,
    inode: u64,
}

impl SocketId {
    pub(crate) fn of(stream: &TcpStream) -> SocketId {
        SocketId { descriptor: stream.as_raw_fd(), inode: fstat(stream).map_or(0, |status| status.st_ino) }
    }

    /// Resets the connection and frees its queues, unless it has been closed. Its owner then gets an error.
    fn abort(self) -> io::Result<()> {
        // Another async task owns the descriptor and may close it at any time, so work on a duplicate.
        // pidfd_getfd(2) could make one too, but the default seccomp filter of containers denies it.
        let socket = match FileDescriptor::dup(&self.descriptor) {
            Ok(socket) => socket,
            Err(filedescriptor::Error::Dup { source, .. }) if source.raw_os_error() == Some(EBADF) => {
                return Ok(());
            }
            Err(error) => return Err(io::Error::other(error)),
        };

        // The descriptor may have been reused for another socket. If not, connecting to `AF_UNSPEC` makes the
        // kernel drop the connection; see connect(2).
        if fstat(&socket)?.st_ino == self.inode {
            connect_unspec(&socket)?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Memory {
    /// The bytes that the sockets of all tenants may hold.
    capacity: u64,
    /// The inode and the tenant of the latest socket that had each descriptor.
    owners: Mutex<HashMap<RawFd, (u64, String)>>,
}

/// What one socket holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Queue {
    bytes: u64,
    /// `None` if the proxy has closed the socket, and the kernel is still trying to deliver its data.
    socket: Option<SocketId>,
}

impl Memory {
    pub(crate) fn new(capacity: u64) -> Memory {
        Memory { capacity, owners: Mutex::default() }
    }

    /// Charges what a socket holds to a tenant, for as long as it is open.
    pub(crate) fn charge(&self, socket: SocketId, tenant: &str) {
        self.owners().insert(socket.descriptor, (socket.inode, tenant.to_owned()));
    }

    fn owners(&self) -> MutexGuard<'_, HashMap<RawFd, (u64, String)>> {
        self.owners.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps the tenants within their shares. Never returns.
pub(crate) async fn enforce(memory: Arc<Memory>, tasks: Arc<LocalTasks>, limits: Arc<Limits>) {
    let mut warned_at: Option<Instant> = None;
    loop {
        let started = Instant::now();
        let mut suspended = BTreeSet::new();

        // No tenant can be over its share while the whole host holds less than a lone tenant may.
        if host_tcp_bytes().is_none_or(|bytes| bytes > memory.capacity / 2) {
            let measured = Arc::clone(&memory);
            let tasks = Arc::clone(&tasks);
            let queues = spawn_blocking(move || measure(&measured, &tasks)).await.unwrap_or_default();
            let Excess { victims, suspended: still_over } = find_excess(queues, memory.capacity);
            suspended = still_over;

            let mut error = None;
            for (_, socket) in &victims {
                if let Err(cause) = socket.abort() {
                    error = Some(cause);
                }
            }

            if !victims.is_empty() && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                warned_at = Some(Instant::now());
                let tenants = BTreeSet::from_iter(victims.iter().map(|(tenant, _)| tenant));
                tracing::warn!(
                    ?tenants,
                    ?error,
                    "resetting connections that are not being read, because their tenant is over its share of the \
                     proxy's memory; raise `agent.reserved_memory` if it needs more"
                );
            }
        }

        limits.suspended.store(Arc::new(suspended));
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        sleep(pause).await;
    }
}

/// Returns the memory of all TCP sockets on the host. Unlike listing them, this takes only microseconds.
fn host_tcp_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/net/sockstat").ok()?;
    let tcp_line = text.lines().find(|line| line.starts_with("TCP:"))?;
    let pages: u64 = tcp_line.rsplit(' ').next()?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// Returns the queues of each tenant's sockets.
fn measure(memory: &Memory, tasks: &LocalTasks) -> BTreeMap<String, Vec<Queue>> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(read_socket_table);
    let owners = memory.owners().clone();
    let by_inode: HashMap<u64, (RawFd, String)> =
        owners.into_iter().map(|(descriptor, (inode, tenant))| (inode, (descriptor, tenant))).collect();

    let mut queues: BTreeMap<String, Vec<Queue>> = BTreeMap::new();
    let rows = tables.iter().flat_map(|table| table.lines()).filter_map(Row::parse);
    for Row { remote, bytes, inode } in rows.filter(|row| row.bytes > 0) {
        let (tenant, socket) = if inode == 0 {
            // The socket is closed, so only the task at its other end tells whose it is.
            let Some(task) = remote.and_then(|address| tasks.owner(address)) else { continue };
            (task.tenant.clone(), None)
        } else {
            let Some((descriptor, tenant)) = by_inode.get(&inode) else { continue };
            (tenant.clone(), Some(SocketId { descriptor: *descriptor, inode }))
        };

        let tenant_name = berth_shares::name_in(&tenant).to_owned();
        queues.entry(tenant_name).or_default().push(Queue { bytes, socket });
    }
    queues
}

/// Returns no rows if the table cannot be read, which is normal for `tcp6` on a host without IPv6.
fn read_socket_table(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| {
        tracing::debug!(path, %error, "cannot list the host's sockets");
        String::new()
    })
}

/// A line of `/proc/net/tcp` or `/proc/net/tcp6`.
struct Row {
    remote: Option<Ipv4Addr>,
    /// The length of the send queue and of the receive queue.
    bytes: u64,
    /// 0 if no process has the socket open.
    inode: u64,
}

impl Row {
    fn parse(line: &str) -> Option<Row> {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, _, remote, _, queues, _, _, _, _, inode, ..] = columns[..] else { return None };
        let (send, receive) = queues.split_once(':')?;

        // An IPv4 address has eight hexadecimal digits.
        let remote = remote.split_once(':').filter(|(address, _)| address.len() == 8);
        let remote = remote.and_then(|(address, _)| u32::from_str_radix(address, 16).ok());

        Some(Row {
            remote: remote.map(|bits| bits.to_ne_bytes().into()),
            bytes: u64::from_str_radix(send, 16).ok()? + u64::from_str_radix(receive, 16).ok()?,
            inode: inode.parse().ok()?,
        })
    }
}

#[derive(Debug, Default)]
struct Excess {
    /// The sockets to reset, each with its tenant.
    victims: Vec<(String, SocketId)>,
    /// The tenants that are over their share even after that.
    suspended: BTreeSet<String>,
}

/// Takes the longest queue from the largest member of the largest group of tenants, until no group holds more than
/// remains free.
fn find_excess(mut queues: BTreeMap<String, Vec<Queue>>, capacity: u64) -> Excess {
    // All sockets count toward the usage, but only open ones can be reset. Sort those with the longest queue
    // last.
    let mut usage = Usage::default();
    let mut open: BTreeMap<&str, &mut Vec<Queue>> = BTreeMap::new();
    let mut total = 0;
    for (tenant, queues) in &mut queues {
        let held: u64 = queues.iter().map(|queue| queue.bytes).sum();
        queues.retain(|queue| queue.socket.is_some());
        queues.sort_unstable();
        open.insert(tenant.as_str(), queues);
        usage.add(tenant, held);
        total += held;
    }

    let mut excess = Excess::default();
    let mut unused_shares: BTreeMap<&str, u64> = BTreeMap::new();
    while let Some((of_group, tenant)) = usage.largest()
        && of_group > capacity.saturating_sub(total)
    {
        let held = usage.own(tenant);
        let longest = open.get_mut(tenant).and_then(|queues| queues.pop());
        if let Some(Queue { bytes, socket: Some(socket) }) = longest {
            excess.victims.push((tenant.to_owned(), socket));

            // The reset also frees the connection's other socket, which holds at most as much. If it holds less, the
            // next measurement finds the rest.
            let freed = held.min(2 * bytes);
            usage.subtract(tenant, freed);
            total -= freed;
        } else {
            // The tenant has no open socket left to reset, so suspend it and remove it from the candidates.
            // Its memory stays allocated, but count at most half of the capacity per group in `total`.
            // Otherwise its excess would shrink the free memory further, and cost other tenants their
            // connections.
            let share = unused_shares.entry(berth_shares::holder(tenant)).or_insert(capacity / 2);
            total -= held.saturating_sub(*share);
            *share = share.saturating_sub(held);
            usage.subtract(tenant, held);
            excess.suspended.insert(tenant.to_owned());
        }
    }
    excess
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(sizes: &[u64]) -> Vec<Queue> {
        sizes
            .iter()
            .map(|&bytes| Queue { bytes, socket: Some(SocketId { descriptor: 0, inode: bytes }) })
            .collect()
    }

    #[test]
    fn tenant_that_holds_the_most_loses_its_longest_queues() {
        let queues =
            [("evil".to_owned(), open(&[10, 11, 12, 13, 14, 20, 15])), ("good".to_owned(), open(&[25]))];
        let excess = find_excess(queues.clone().into(), 100);
        let victims = excess.victims.iter().map(|(tenant, socket)| (tenant.as_str(), socket.inode));
        assert_eq!(Vec::from_iter(victims), [("evil", 20), ("evil", 15)]);
        assert!(excess.suspended.is_empty());
        assert!(find_excess(queues.into(), 215).victims.is_empty());
    }

    #[test]
    fn tenant_whose_closed_sockets_exceed_its_share_is_suspended() {
        let closed = vec![Queue { bytes: 500, socket: None }];
        let excess = find_excess([("evil".to_owned(), closed), ("good".to_owned(), open(&[25]))].into(), 100);
        assert!(excess.victims.is_empty());
        assert_eq!(Vec::from_iter(excess.suspended), ["evil"]);
    }

    #[test]
    fn children_count_together_and_the_largest_loses_first() {
        let queues =
            [("a--x", 20), ("a--y", 22), ("b", 25)].map(|(name, bytes)| (name.to_owned(), open(&[bytes])));
        let victims = find_excess(queues.into(), 100).victims;

        assert_eq!(Vec::from_iter(victims.iter().map(|(tenant, _)| tenant.as_str())), ["a--y"]);
    }
}
