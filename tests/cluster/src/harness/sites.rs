//! A cluster at two sites, each with three servers and one agent.
//!
//! Connections to a server of the other site are redirected through a delaying proxy. A server's member ID is the
//! number of its host. Clients reach both sites directly, even during a partition.
//!
//! Each host is a network namespace. The servers in the east start as Raft voters, and those in the west as
//! *standbys*, which replicate the log without voting.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Output;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::daemon::Daemon;
use crate::harness::delay_proxy::{DelayProxy, Route};
use crate::harness::exit;
use crate::harness::hosts::Hosts;
use crate::harness::network::{CLIENT, FIRST_AGENT, address};
use crate::harness::waiting::eventually;

/// The latency between the sites, in each direction.
const LATENCY: Duration = Duration::from_millis(100);
/// A server's ports for clients and for peers.
const PORTS: [u16; 2] = [7070, 7071];
const FIRST_PROXY_PORT: u16 = 20_000;

/// The site that is active at first.
pub(crate) const EAST: Site = Site { servers: [1, 2, 3], agent: "east", agent_host: FIRST_AGENT };
pub(crate) const WEST: Site = Site { servers: [4, 5, 6], agent: "west", agent_host: FIRST_AGENT + 1 };

#[derive(Clone, Copy)]
pub(crate) struct Site {
    pub(crate) servers: [u32; 3],
    pub(crate) agent: &'static str,
    agent_host: u32,
}

impl Site {
    fn hosts(self) -> impl Iterator<Item = u32> {
        self.servers.into_iter().chain([self.agent_host])
    }

    /// The proxy's routes to this site.
    fn routes(self) -> impl Iterator<Item = Route> {
        self.servers.into_iter().flat_map(|host| {
            let ip = address(host).parse().expect("a host has an IP address");

            // Each server gets two proxy ports. For host 4, 20008 leads to 7070, and 20009 to 7071.
            let first = FIRST_PROXY_PORT + 2 * u16::try_from(host).expect("there are few hosts");
            (first..).zip(PORTS).map(move |(listen, port)| Route {
                listen: (CLIENT, listen).into(),
                target: SocketAddr::new(ip, port),
            })
        })
    }
}

pub(crate) struct Sites {
    /// By host.
    pub(crate) servers: BTreeMap<u32, Daemon>,
    pub(crate) agents: Vec<Daemon>,
    _proxy: DelayProxy,
    pub(crate) hosts: Hosts,
}

/// Runs a test once all servers and agents have joined. Tasks may write to `work` in the hosts' directory.
pub(crate) fn with_sites(test: impl AsyncFnOnce(&mut Sites) -> Result<()>) {
    with_cluster(0, async |cluster| {
        let Some(hosts) = Hosts::new(cluster.path())? else { return Ok(()) };
        cluster.directory("work")?;
        let mut sites = Sites::connect(hosts)?;
        let result = match sites.start().await {
            Ok(()) => test(&mut sites).await,
            Err(error) => Err(error),
        };
        result.inspect_err(|_| sites.servers.values().chain(&sites.agents).for_each(Daemon::print_log_tail))
    });
}

impl Sites {
    /// Starts the proxy, and adds the NAT rules that send each site's connections to the other through it.
    fn connect(hosts: Hosts) -> Result<Sites> {
        // Entering a network namespace affects the calling thread, so a temporary thread does it.
        let start = || -> Result<DelayProxy> {
            hosts.network.enter()?;
            Ok(DelayProxy::start(EAST.routes().chain(WEST.routes()), LATENCY)?)
        };
        let proxy = thread::scope(|scope| scope.spawn(start).join()).expect("cannot start the proxy")?;
        let sites = Sites { servers: BTreeMap::new(), agents: Vec::new(), _proxy: proxy, hosts };
        for (site, other) in [(EAST, WEST), (WEST, EAST)] {
            for Route { listen, target } in other.routes() {
                let ip = target.ip();
                let port = target.port();
                sites.iptables(
                    site,
                    &format!("-t nat -A OUTPUT -p tcp -d {ip} --dport {port} -j DNAT --to {listen}"),
                )?;
            }
        }
        Ok(sites)
    }

    async fn start(&mut self) -> Result<()> {
        self.start_server(1, None)?;
        self.hosts.wait_for_voters(1, &[1]).await?;
        // The agents join first, so they have to learn of all other servers.
        let token = self.hosts.join_token(1, "agent")?;
        for site in [EAST, WEST] {
            self.agents.push(self.hosts.agent(site.agent, Some(&token))?);
        }
        let token = self.hosts.join_token(1, "server")?;
        for host in EAST.servers.into_iter().chain(WEST.servers).skip(1) {
            self.start_server(host, Some(&token))?;
            eventually("a new member", || Ok(self.roles(1)?.len() == self.servers.len())).await?;
        }
        self.hosts.wait_for_voters(1, &[1, 2, 3]).await?;
        eventually("the standbys", || Ok(self.roles(1)?[3..] == ["standby"; 3])).await?;
        self.hosts.wait_for_nodes(1, &[EAST.agent, WEST.agent]).await
    }

    /// Starts or restarts a server. Those in the west always get `--standby`.
    pub(crate) fn start_server(&mut self, host: u32, join: Option<&str>) -> Result<()> {
        self.servers.remove(&host);
        let flags: &[&str] = if WEST.servers.contains(&host) { &["--standby"] } else { &[] };
        self.servers.insert(host, self.hosts.server_with_flags(host, join, flags)?);
        Ok(())
    }

    /// Runs a command line through a server's Unix socket.
    pub(crate) fn berth(&self, host: u32, line: &str) -> Result<Output> {
        self.hosts.run_local(host, &Vec::from_iter(line.split(' ')))
    }

    /// Runs a command line that must succeed, and returns its JSON output.
    pub(crate) fn json(&self, host: u32, line: &str) -> Result<Value> {
        let output = self.berth(host, &format!("{line} -o json"))?;
        check_output(&output, exit::OK, &[]).with_context(|| format!("berth {line}"))?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// The roles of all members, ordered by ID.
    pub(crate) fn roles(&self, host: u32) -> Result<Vec<String>> {
        let output = self.json(host, "operator members")?;
        let members = output["members"].as_array().context("members")?;
        Ok(members.iter().filter_map(|member| Some(member["role"].as_str()?.to_owned())).collect())
    }

    /// Silently drops all packets between the sites.
    pub(crate) fn partition(&self) -> Result<()> {
        self.change_filter("-I")
    }

    pub(crate) fn heal(&self) -> Result<()> {
        self.change_filter("-D")
    }

    /// Inserts (`-I`) or deletes (`-D`) the rules that drop traffic between the sites, both direct and
    /// through the proxy, which listens on the address `CLIENT`.
    fn change_filter(&self, operation: &str) -> Result<()> {
        let ports = format!("{FIRST_PROXY_PORT}:{}", FIRST_PROXY_PORT + 99);
        for (site, other) in [(EAST, WEST), (WEST, EAST)] {
            let others = Vec::from_iter(other.hosts().map(address)).join(",");
            self.iptables(site, &format!("{operation} OUTPUT -p tcp -d {CLIENT} --dport {ports} -j DROP"))?;
            self.iptables(site, &format!("{operation} INPUT -p tcp -s {CLIENT} --sport {ports} -j DROP"))?;
            self.iptables(site, &format!("{operation} INPUT -s {others} -j DROP"))?;
        }
        Ok(())
    }

    fn iptables(&self, site: Site, arguments: &str) -> Result<()> {
        site.hosts().try_for_each(|host| {
            let mut command = self.hosts.network.command_on(host, "iptables");
            check_output(&command.arg("--wait").args(arguments.split(' ')).output()?, exit::OK, &[])
        })
    }
}
