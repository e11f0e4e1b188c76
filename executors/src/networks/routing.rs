//! The part of the tasks' isolation that needs no firewall rules, and so survives a reload of the host's firewall:
//! policy routing (ip-rule(8)) and isolated bridge ports (bridge(8)).

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use super::firewall::CLOUD_ENDPOINTS;
use super::{CONTAINER_BRIDGE, GATEWAY, RANGE_TEXT, ip, run_tool};

/// The priorities of the routing rules. They come right after the lookup of the host's own addresses.
const ALLOW: &str = "190";
const DENY: &str = "191";
/// The TCP ports on which the cloud's host endpoints are denied. They exclude DNS, and also the clients' ephemeral ports,
/// because the kernel's reverse path filter applies the same rules to replies.
pub(super) const ENDPOINT_PORTS: (u16, u16) = (54, 32_767);
const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

/// Returns the selectors of the traffic to the cloud's host endpoints. 6 is TCP, whose name needs `/etc/protocols`.
fn to_endpoints() -> impl Iterator<Item = String> {
    let (first, last) = ENDPOINT_PORTS;
    CLOUD_ENDPOINTS
        .iter()
        .map(move |(address, length)| format!("to {address}/{length} ipproto 6 dport {first}-{last}"))
}

/// Returns the `ip` commands that deny the cloud's host endpoints within the namespace of an `exec` task.
pub(super) fn task_rules() -> String {
    let denied = to_endpoints().map(|selector| format!("rule add priority {DENY} {selector} prohibit\n"));
    denied.chain([format!("rule add priority {ALLOW} to {GATEWAY} lookup main\n")]).collect()
}

/// Changes which of the cloud's host endpoints the task in a namespace can reach.
pub(super) fn change_endpoints(
    namespace: &str,
    old: &BTreeSet<Ipv4Addr>,
    new: &BTreeSet<Ipv4Addr>,
) -> Result<(), String> {
    let line = |action, address| format!("rule {action} priority {ALLOW} to {address} lookup main\n");
    let removed = old.difference(new).map(|address| line("del", address));
    let script: String = removed.chain(new.difference(old).map(|address| line("add", address))).collect();
    if script.is_empty() { Ok(()) } else { ip(&["-n", namespace], &script) }
}

/// Enables forwarding on the host, except from one task to another and from containers to the cloud's host endpoints that
/// are not `allowed`. Adds only what is missing.
pub(super) fn reconcile_host(allowed: &BTreeSet<Ipv4Addr>) -> Result<(), String> {
    let from_containers = to_endpoints().chain([format!("to {RANGE_TEXT}")]);
    let mut denied: Vec<String> =
        from_containers.map(|selector| format!("iif {CONTAINER_BRIDGE} {selector}")).collect();
    denied.push(format!("from {RANGE_TEXT} to {RANGE_TEXT}"));
    let is_complete = || {
        let rules = run_tool("ip", &["-4", "rule", "show"], "")?;
        let destinations = |priority| destinations(&rules, priority);
        let is_denied = |selector: &String| {
            destination(selector).is_some_and(|to| destinations(DENY).any(|found| found == to))
        };
        let is_allowed = |address: &Ipv4Addr| destinations(ALLOW).any(|found| found == address.to_string());
        let is_complete = denied.iter().all(is_denied) && destinations(DENY).count() >= denied.len();
        Ok::<_, String>(is_complete && allowed.iter().all(is_allowed))
    };
    if !is_complete()? {
        let allow =
            |address| format!("rule add priority {ALLOW} iif {CONTAINER_BRIDGE} to {address} lookup main\n");
        let deny = |selector| format!("rule add priority {DENY} {selector} prohibit\n");
        let script: String = allowed.iter().map(allow).chain(denied.iter().map(deny)).collect();
        // The kernel rejects the rules that it already has, which is an error only if others are still missing.
        let added = ip(&["-force"], &script);
        if !is_complete()? {
            return added.and(Err("the routing rules were removed again".to_owned()));
        }
    }
    isolate_bridge_ports();
    if fs::read_to_string(IP_FORWARD).is_ok_and(|text| text.trim() != "1") {
        fs::write(IP_FORWARD, "1").map_err(|error| format!("cannot write {IP_FORWARD}: {error}"))?;
    }
    Ok(())
}

/// Removes the rules that let containers reach endpoints that an earlier policy granted, and this one does not.
pub(super) fn revoke_endpoints(allowed: &BTreeSet<Ipv4Addr>) -> Result<(), String> {
    let rules = run_tool("ip", &["-4", "rule", "show"], "")?;
    let from_containers =
        Vec::from_iter(rules.lines().filter(|line| line.contains(CONTAINER_BRIDGE))).join("\n");
    let revoked =
        destinations(&from_containers, ALLOW).filter(|to| to.parse().is_ok_and(|to| !allowed.contains(&to)));
    let script: String = revoked
        .map(|to| format!("rule del priority {ALLOW} iif {CONTAINER_BRIDGE} to {to} lookup main\n"))
        .collect();
    if script.is_empty() { Ok(()) } else { ip(&[], &script) }
}

/// Returns the destinations of the rules with a priority in the output of `ip rule show`.
fn destinations<'a>(rules: &'a str, priority: &'a str) -> impl Iterator<Item = &'a str> {
    rules.lines().filter(move |line| line.split(':').next() == Some(priority)).filter_map(destination)
}

fn destination(rule: &str) -> Option<&str> {
    let to = rule.split_whitespace().skip_while(|word| *word != "to").nth(1)?;
    Some(to.strip_suffix("/32").unwrap_or(to))
}

/// Keeps the bridge from switching frames between containers. Failures are ignored, because a port disappears when its
/// container exits, and because an agent that is not root leaves this to the engine's firewall rules.
pub(crate) fn isolate_bridge_ports() {
    let ports = fs::read_dir(Path::new("/sys/class/net").join(CONTAINER_BRIDGE).join("brif"));
    for flag in ports.into_iter().flatten().flatten().map(|port| port.path().join("isolated")) {
        if fs::read_to_string(&flag).is_ok_and(|value| value.trim() == "0") {
            let _ = fs::write(flag, "1");
        }
    }
}
