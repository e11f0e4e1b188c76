//! Simulated hosts: one network namespace each, connected by a bridge in a further namespace.
//!
//! Host N has the address 10.99.0.N. Clients run in the bridge's namespace, at [`CLIENT`].

use std::ffi::OsStr;
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Result;
use berth_test_support::Capability;
use nix::sched::{CloneFlags, setns};

use crate::cli::command_line::check_output;
use crate::harness::{exit, programs};

pub(crate) const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 254);
pub(crate) const BRIDGE: &str = "lan";
/// Servers run on the hosts before this one, and agents on the rest.
pub(crate) const FIRST_AGENT: u32 = 7;
const HOSTS: u32 = 10;

pub(crate) fn address(host: u32) -> String {
    format!("10.99.0.{host}")
}

pub(crate) struct Network {
    /// Unique among the networks of all test processes.
    pub(crate) name: String,
    /// Replaces `/etc/hosts` for the commands that are created from now on.
    pub(crate) hosts_file: Option<PathBuf>,
}

impl Network {
    /// Creates the hosts, or returns `None` if the test must be skipped.
    pub(crate) fn new() -> Result<Option<Network>> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("berth-test-{}-net{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        if !Capability::Networks.require() {
            return Ok(None);
        }

        ip(&format!("netns add {name}"))?;
        let network = Network { name: name.clone(), hosts_file: None };
        // Without an address of its own, a bridge takes that of a port, and changes it in a partition.
        ip(&format!("-n {name} link add {BRIDGE} address 02:00:00:00:00:01 up type bridge"))?;
        ip(&format!("-n {name} addr add {CLIENT}/24 dev {BRIDGE}"))?;
        for host in 1..=HOSTS {
            let own = format!("{name}-{host}");
            ip(&format!("netns add {own}"))?;
            ip(&format!(
                "-n {name} link add port{host} master {BRIDGE} up type veth peer name eth0 netns {own}"
            ))?;
            ip(&format!("-n {own} addr add {}/24 dev eth0", address(host)))?;
            ip(&format!("-n {own} link set eth0 up"))?;
            ip(&format!("-n {own} link set lo up"))?;
        }
        Ok(Some(network))
    }

    /// A `berth` command that runs as a client.
    pub(crate) fn command(&self) -> Command {
        self.command_in(&self.name, programs::program("berth"))
    }

    /// A command that runs on a host.
    pub(crate) fn command_on(&self, host: u32, program: impl AsRef<OsStr>) -> Command {
        self.command_in(&format!("{}-{host}", self.name), program)
    }

    /// Unlike `ip netns exec`, `nsenter` keeps the mount namespace, so a restarted agent finds its mounts.
    fn command_in(&self, namespace: &str, program: impl AsRef<OsStr>) -> Command {
        let mut command = programs::command_at("nsenter".as_ref());
        command.arg(format!("--net=/run/netns/{namespace}"));
        if let Some(file) = &self.hosts_file {
            command
                .args(["unshare", "--mount", "sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$@""#])
                .arg(file);
        }

        command.arg(program).stdin(Stdio::null()).stdout(Stdio::null());
        command
    }

    /// Makes this thread a client, along with the threads and processes that it starts from now on.
    pub(crate) fn enter(&self) -> Result<()> {
        Ok(setns(File::open(format!("/run/netns/{}", self.name))?, CloneFlags::CLONE_NEWNET)?)
    }

    /// Silently drops all packets to and from a host.
    pub(crate) fn partition(&self, host: u32) -> Result<()> {
        ip(&format!("-n {} link set port{host} nomaster", self.name))
    }

    pub(crate) fn heal(&self, host: u32) -> Result<()> {
        ip(&format!("-n {} link set port{host} master {BRIDGE}", self.name))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in 1..=HOSTS {
            let _ = ip(&format!("netns del {}-{host}", self.name));
        }
        let _ = ip(&format!("netns del {}", self.name));
    }
}

fn ip(arguments: &str) -> Result<()> {
    check_output(&Command::new("ip").args(arguments.split(' ')).output()?, exit::OK, &[])
}
