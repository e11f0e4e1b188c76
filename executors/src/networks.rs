//! Networks of tasks. Each task has its own, from which it reaches other machines.
//!
//! ```text
//!   task: lo, eth0 198.18.0.7 ── berth-t7: 169.254.1.1, the machine ── its own address ──> other machines
//! ```
//! A network is made once and then used by one task after the other, because making one takes longer than starting a
//! task. It outlives its agent. The programs `ip` and `iptables` do the work, so that the rules are where
//! administrators look for them.
//!
//! From its network a task reaches neither the loopback of the machine nor other tasks, the addresses of 169.254.0.0/16,
//! at which clouds give secrets to machines, or the servers and agents of Berth. The network of containers has a name
//! for which the same rules hold.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use berth_shim::DEFAULT_PATH;
use berth_shim::process::Pidfd;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;

pub(crate) use firewall::guard_containers;
use firewall::{guard_all, set_rules};

mod firewall;

/// Where the kernel's networks have names.
const DIR: &str = "/run/netns";
/// Only one agent of a machine makes networks at a time.
const LOCK: &str = "/run/berth-networks.lock";
/// The names of the interfaces that lead to `exec` tasks begin with this.
const OF_PROGRAMS: &str = "berth-t";
/// The interface of the network of containers.
pub(crate) const OF_CONTAINERS: &str = "berth-docker";
/// The machine, as tasks see it.
const GATEWAY: &str = "169.254.1.1";
/// The addresses of tasks. They are reserved for tests of devices, so no other machine has them.
const RANGE: (Ipv4Addr, u32) = (Ipv4Addr::new(198, 18, 0, 0), 1 << 17);
/// How many networks are made at once, at least and at most.
const AT_ONCE: (usize, usize) = (4, 32);

/// The networks of an agent.
#[derive(Debug)]
pub(crate) struct Networks {
    /// Begins the names of this agent's networks.
    prefix: String,
    /// Held by the launcher that makes networks for all. Only launchers wait for it.
    making: Mutex<()>,
    state: Mutex<State>,
    /// The last answer of [`name_servers`], and when it was given.
    name_servers: Mutex<(Instant, Option<PathBuf>)>,
}

#[derive(Debug, Default)]
struct State {
    /// The first was given back first. The kernel counts some sockets for a moment after they are closed.
    free: VecDeque<Network>,
    /// The networks in use, by the names of their attempts.
    used: HashMap<String, Network>,
    /// Networks that an earlier process of the agent has left. Tasks may use them.
    left: Vec<String>,
}

#[derive(Debug)]
struct Network {
    name: String,
    /// The last user whose task had it; `None` if it is new.
    user: Option<u32>,
}

impl Network {
    fn path(&self) -> PathBuf {
        Path::new(DIR).join(&self.name)
    }

    /// True if a task of this user may have it. A task can give its sockets to another of its tenant, and with one of
    /// them that other would reach the loopback of the next task here.
    fn fits(&self, user: u32) -> bool {
        match self.user {
            Some(last) if last != user => has_no_sockets(self.path()),
            _ => self.path().exists(),
        }
    }
}

impl Networks {
    /// Prepares the machine for networks. `owner` tells apart the agents of a machine. Tasks do not reach `guarded`, which
    /// are addresses such as `server.example:7070`.
    ///
    /// # Errors
    /// A text for people that says what the machine lacks.
    pub(crate) fn new(owner: &str, guarded: Vec<String>) -> Result<Networks, String> {
        let forward = Path::new("/proc/sys/net/ipv4/ip_forward");
        if fs::read_to_string(forward).is_ok_and(|text| text.trim() != "1") {
            fs::write(forward, "1")
                .map_err(|error| format!("cannot write {}: {error}", forward.display()))?;
        }
        let alone = lock()?;
        set_rules()?;
        drop(alone);
        let prefix = prefix(owner);
        let comment = prefix.clone();
        thread::spawn(move || guard_all(guarded, &comment));
        let left = names().filter(|name| name.starts_with(&prefix)).collect();
        let state = State { left, ..State::default() };
        let name_servers = Mutex::new((Instant::now(), name_servers()));
        Ok(Networks { prefix, making: Mutex::default(), state: Mutex::new(state), name_servers })
    }

    /// As [`name_servers`], but up to a second old.
    pub(crate) fn name_servers(&self) -> Option<PathBuf> {
        let mut last = self.name_servers.lock().unwrap_or_else(PoisonError::into_inner);
        if last.0.elapsed() >= Duration::from_secs(1) {
            *last = (Instant::now(), name_servers());
        }
        last.1.clone()
    }

    /// Takes a network for an attempt of a run with this user. Returns its file.
    ///
    /// # Errors
    /// There is none free, and no further one can be made.
    pub(crate) fn take(&self, attempt: &str, user: u32) -> Result<PathBuf, String> {
        let mut network = match self.take_free(user) {
            Some(network) => network,
            None => self.make(user)?,
        };
        let path = network.path();
        network.user = Some(user);
        self.state().used.insert(attempt.to_owned(), network);
        Ok(path)
    }

    fn take_free(&self, user: u32) -> Option<Network> {
        loop {
            let network = self.state().free.pop_front()?;
            if network.fits(user) {
                return Some(network);
            }
            delete(&[network.name]);
        }
    }

    fn make(&self, user: u32) -> Result<Network, String> {
        let _alone = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        // Another launcher may have made some in the meantime.
        if let Some(network) = self.take_free(user) {
            return Ok(network);
        }
        let count = self.state().used.len().clamp(AT_ONCE.0, AT_ONCE.1);
        let names = make(&self.prefix, count)?;
        let mut made = names.into_iter().map(|name| Network { name, user: None });
        let first = made.next().ok_or("no network could be made")?;
        self.state().free.extend(made);
        Ok(first)
    }

    /// Takes the network of an attempt back. Nothing of the attempt may run any more.
    pub(crate) fn give_back(&self, attempt: &str) {
        let mut state = self.state();
        let network = state.used.remove(attempt);
        state.free.extend(network);
    }

    /// Notes which attempts of an earlier process of the agent have which network, and for which user. All others are
    /// deleted, because that process may have been cut off while it made them.
    pub(crate) fn recover(&self, used: HashMap<String, (PathBuf, u32)>) {
        let mut state = self.state();
        for (attempt, (path, user)) in used {
            // After a restart of the machine there are no networks, although there are attempts that had some.
            let name = path.file_name().and_then(|name| name.to_str()).filter(|_| path.exists());
            if let Some(name) = name {
                state.used.insert(attempt, Network { name: name.to_owned(), user: Some(user) });
            }
        }
        let taken: BTreeSet<&String> = state.used.values().map(|network| &network.name).collect();
        let unused: Vec<String> = state.left.iter().filter(|name| !taken.contains(name)).cloned().collect();
        state.left.clear();
        drop(state);
        thread::spawn(move || delete(&unused));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes all networks of an agent that is gone.
pub fn remove(owner: &str) {
    let prefix = prefix(owner);
    delete(&names().filter(|name| name.starts_with(&prefix)).collect::<Vec<String>>());
    firewall::remove(&prefix);
}

/// The file with the name servers that tasks reach, if it is not the machine's own. That one may name a server on the
/// loopback of the machine.
fn name_servers() -> Option<PathBuf> {
    const OF_MACHINE: &str = "/etc/resolv.conf";
    const BEHIND_IT: &str = "/run/systemd/resolve/resolv.conf";
    let text = fs::read_to_string(OF_MACHINE).ok()?;
    let local = text
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver"))
        .any(|address| address.trim().parse::<IpAddr>().is_ok_and(|address| address.is_loopback()));
    Some(PathBuf::from(BEHIND_IT)).filter(|path| local && path.exists())
}

fn prefix(owner: &str) -> String {
    format!("berth.{}.", owner.replace(['/', '.'], "-"))
}

fn names() -> impl Iterator<Item = String> {
    let entries = fs::read_dir(DIR).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn delete(names: &[String]) {
    let lines: String = names.iter().map(|name| format!("netns del {name}\n")).collect();
    if !lines.is_empty()
        && let Err(error) = ip(&["-force"], &lines)
    {
        tracing::warn!(error, "networks of tasks stay");
    }
}

/// True if no process has a socket of this network.
fn has_no_sockets(network: PathBuf) -> bool {
    let count = move || {
        setns(File::open(network)?, CloneFlags::CLONE_NEWNET)?;
        fs::read_to_string("/proc/thread-self/net/sockstat")
    };
    // The thread that looks stays in that network until it ends.
    let counted = thread::Builder::new().spawn(count).map(thread::JoinHandle::join);
    matches!(counted, Ok(Ok(Ok(text))) if text.lines().next() == Some("sockets: used 0"))
}

/// Makes this many networks. Each has a number that no other network of the machine has.
fn make(prefix: &str, count: usize) -> Result<Vec<String>, String> {
    let _alone = lock()?;
    let taken: BTreeSet<u32> = names().filter_map(|name| name.rsplit('.').next()?.parse().ok()).collect();
    let free = |number: &u32| {
        !taken.contains(number) && !Path::new(&format!("/sys/class/net/{OF_PROGRAMS}{number}")).exists()
    };
    let numbers: Vec<u32> = (1..RANGE.1 - 1).filter(free).take(count).collect();
    let names: Vec<String> = numbers.iter().map(|number| format!("{prefix}{number}")).collect();
    let made = set_up(&numbers, &names);
    if made.is_err() {
        delete(&names);
    }
    made.map(|()| names)
}

fn set_up(numbers: &[u32], names: &[String]) -> Result<(), String> {
    let mut outside = String::new();
    for (number, name) in numbers.iter().zip(names) {
        let interface = format!("{OF_PROGRAMS}{number}");
        outside.push_str(&format!(
            "netns add {name}\n\
             link add {interface} type veth peer name eth0 netns {name}\n\
             link set {interface} addrgenmode none\n\
             addr add {GATEWAY}/32 dev {interface}\n\
             link set {interface} up\n\
             route add {}/32 dev {interface}\n",
            address(*number)
        ));
    }
    ip(&[], &outside)?;
    for (number, name) in numbers.iter().zip(names) {
        let inside = format!(
            "link set lo up\n\
             link set eth0 addrgenmode none\n\
             addr add {}/32 dev eth0\n\
             link set eth0 up\n\
             route add {GATEWAY} dev eth0 scope link\n\
             route add default via {GATEWAY} dev eth0\n",
            address(*number)
        );
        ip(&["-n", name], &inside)?;
    }
    Ok(())
}

/// Waits until no other agent changes the networks of the machine. That holds until the result is dropped.
fn lock() -> Result<File, String> {
    let lock = OpenOptions::new().create(true).truncate(false).write(true).open(LOCK);
    let lock: File = lock.map_err(|error| format!("cannot open {LOCK}: {error}"))?;
    lock.lock().map_err(|error| format!("cannot lock {LOCK}: {error}"))?;
    Ok(lock)
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(RANGE.0.to_bits() + number)
}

fn ip(arguments: &[&str], lines: &str) -> Result<(), String> {
    run_tool("ip", &[arguments, &["-batch", "-"]].concat(), lines).map(drop)
}

/// How long `ip` or `iptables` may take.
const TOOL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a program with this input, and returns its output. The error is a text for people.
fn run_tool(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", DEFAULT_PATH).stdout(Stdio::piped()).stderr(Stdio::piped());
    let missing = |error| format!("`{program}` cannot be run ({error}); install iproute2 and iptables");
    let mut child = command.stdin(Stdio::piped()).spawn().map_err(missing)?;
    let handle = i32::try_from(child.id()).map_err(io::Error::other).and_then(Pidfd::of_child);
    let (ended, end) = mpsc::sync_channel(1);
    let input = input.to_owned();
    thread::spawn(move || {
        // A program that does not read its input says why.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        let _ = ended.send(child.wait_with_output());
    });
    let Ok(done) = end.recv_timeout(TOOL_TIMEOUT) else {
        let _ = handle.map(|program| program.signal(Signal::SIGKILL as i32));
        return Err(format!("`{program}` does not end"));
    };
    let done = done.map_err(missing)?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    Err(format!("`{program}` fails: {}", String::from_utf8_lossy(&done.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use nix::unistd::Uid;

    use super::*;

    fn listen_in(network: PathBuf) -> TcpListener {
        let listen = move || {
            setns(File::open(network).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            TcpListener::bind("127.0.0.1:0").unwrap()
        };
        thread::spawn(listen).join().unwrap()
    }

    #[test]
    fn a_network_goes_to_another_run_only_if_nobody_has_a_socket_of_it() {
        if !Uid::effective().is_root() {
            return;
        }
        let owner = format!("test-networks-{}", std::process::id());
        let networks = Networks::new(&owner, Vec::new()).unwrap();
        let path = networks.take("a.1", 70_001).unwrap();
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        let used = Network { name, user: Some(70_001) };
        let socket = listen_in(path);
        assert!(used.fits(70_001), "it is the same run");
        assert!(!used.fits(70_002));
        drop(socket);
        let deadline = Instant::now() + Duration::from_secs(30);
        while !used.fits(70_002) {
            assert!(Instant::now() < deadline, "nothing is left in it");
            thread::sleep(Duration::from_millis(10));
        }

        let restarted = Networks::new(&owner, Vec::new()).unwrap();
        let gone = Path::new(DIR).join(format!("{}999999", prefix(&owner)));
        restarted.recover([("old.1".to_owned(), (gone, 70_001))].into());
        restarted.give_back("old.1");
        assert!(restarted.take("d.1", 70_001).unwrap().exists(), "it does not come back after a restart");
        remove(&owner);
    }
}
