//! The iptables rules for traffic from and to tasks.

use std::net::ToSocketAddrs;
use std::thread;
use std::time::Duration;

use super::{OF_CONTAINERS, OF_PROGRAMS, lock, run_tool};

/// The names of all interfaces of the machine that lead to tasks begin with this.
const INTERFACE: &str = "berth";
const RANGE_TEXT: &str = "198.18.0.0/15";
/// The chain with the rules for what comes from tasks.
const CHAIN: &str = "BERTH-TASKS";
/// Addresses that a machine has only for itself and its cloud.
const MACHINE_ONLY: &str = "169.254.0.0/16";
/// The usual ports of Berth's servers and agents. Tasks reach them on no machine.
const USUAL_PORTS: &str = "7070:7073";
/// How often the name of a server is looked up, and the pause between.
const NAME_TRIES: u32 = 1_000;
const NAME_PAUSE: Duration = Duration::from_secs(10);

/// Adds the rules that all agents of a machine share, unless they are there.
pub(super) fn set_rules() -> Result<(), String> {
    let (from_tasks, from_programs) = (format!("{INTERFACE}+"), format!("{OF_PROGRAMS}+"));
    // This fails if the chain is there. An agent may have been cut off before it had all rules.
    let _ = iptables(&["-N", CHAIN]);
    for rule in [
        &["-m", "conntrack", "--ctstate", "ESTABLISHED,RELATED", "-j", "RETURN"][..],
        // In some clouds, the name server has such an address.
        &["-d", MACHINE_ONLY, "-p", "udp", "--dport", "53", "-j", "RETURN"],
        &["-d", MACHINE_ONLY, "-p", "tcp", "--dport", "53", "-j", "RETURN"],
        &["-d", MACHINE_ONLY, "-j", "REJECT"],
        &["-o", &from_tasks, "-j", "REJECT"],
        &["-p", "tcp", "--dport", USUAL_PORTS, "-j", "REJECT"],
    ] {
        let rule = [&[CHAIN], rule].concat();
        if iptables(&[&["-C"], &rule[..]].concat()).is_err() {
            iptables(&[&["-A"], &rule[..]].concat())?;
        }
    }
    // Other machines may send packets to a task only if it has begun the conversation.
    let to_programs = ["FORWARD", "-o", &from_programs, "-m", "conntrack"];
    let answers = ["--ctstate", "ESTABLISHED,RELATED"];
    ensure(&[&to_programs[..], &answers, &["-j", "ACCEPT"]].concat())?;
    ensure(&[&to_programs[..], &["!"], &answers, &["-j", "REJECT"]].concat())?;
    // Each is put before those that are there, so the last one comes first.
    ensure(&["FORWARD", "-i", &from_programs, "-j", "ACCEPT"])?;
    ensure(&["FORWARD", "-i", &from_tasks, "-j", CHAIN])?;
    ensure(&["INPUT", "-i", &from_tasks, "-j", CHAIN])?;
    ensure(&["POSTROUTING", "-t", "nat", "-s", RANGE_TEXT, "!", "-o", &from_tasks, "-j", "MASQUERADE"])
}

/// Sets the rules for containers. The engine puts its own rules before those of others, except for the chain that it
/// leaves to administrators.
pub(crate) fn guard_containers() -> Result<(), String> {
    let _alone = lock()?;
    set_rules()?;
    // An engine that does not make this chain sets no rules at all.
    match iptables(&["-n", "-L", "DOCKER-USER"]) {
        Ok(()) => ensure(&["DOCKER-USER", "-i", OF_CONTAINERS, "-j", CHAIN]),
        Err(_) => Ok(()),
    }
}

/// Keeps tasks from servers and agents of Berth. A name that cannot be found is tried again.
pub(super) fn guard_all(mut addresses: Vec<String>, comment: &str) {
    for _ in 0..NAME_TRIES {
        addresses.retain(|address| !guard(address, comment));
        if addresses.is_empty() {
            return;
        }
        thread::sleep(NAME_PAUSE);
    }
    tracing::warn!(?addresses, "tasks may reach these addresses, because their names cannot be found");
}

/// Keeps tasks from an address. The comment says for whom. False if its name cannot be found.
fn guard(address: &str, comment: &str) -> bool {
    let Ok(found) = address.to_socket_addrs() else { return false };
    for address in found.filter(|address| address.is_ipv4() && address.port() > 0) {
        let (ip, port) = (address.ip().to_string(), address.port().to_string());
        // What listens on the loopback may listen on all addresses of the machine.
        let to = match address.ip().is_loopback() || address.ip().is_unspecified() {
            true => ["-m", "addrtype", "--dst-type", "LOCAL"].to_vec(),
            false => ["-d", &ip].to_vec(),
        };
        let rule = [
            &[CHAIN, "-p", "tcp", "--dport", &port][..],
            &to,
            &["-m", "comment", "--comment", comment, "-j", "REJECT"],
        ]
        .concat();
        if let Err(error) = ensure(&rule) {
            tracing::warn!(%address, error, "tasks may reach this address");
        }
    }
    true
}

/// Removes the rules that have the prefix of an agent as their comment.
pub(super) fn remove(prefix: &str) {
    let rules = run_tool("iptables", &["-w", "-S", CHAIN], "").unwrap_or_default();
    for rule in rules.lines().filter(|rule| rule.contains(prefix)) {
        let words: Vec<&str> = rule.split_whitespace().skip(1).map(|word| word.trim_matches('"')).collect();
        let _ = iptables(&[&["-D"], &words[..]].concat());
    }
}

/// Puts a rule, which begins with its chain, before all others of the chain, unless it is there.
fn ensure(rule: &[&str]) -> Result<(), String> {
    if iptables(&[&["-C"], rule].concat()).is_ok() { Ok(()) } else { iptables(&[&["-I"], rule].concat()) }
}

fn iptables(arguments: &[&str]) -> Result<(), String> {
    run_tool("iptables", &[&["-w"], arguments].concat(), "").map(drop)
}
