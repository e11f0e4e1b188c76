//! Checks the node's network setup periodically, and repairs it. The checks use no tenant's input, so a
//! failure that persists makes the node unhealthy.
//!
//! Tasks reach services through firewall rules and a kernel route that lead to the node's proxy, and other
//! programs on the host may remove those. Each check restores the firewall rules, asks the proxy for its
//! status, and uses a *probe* to connect to it the way a task would. The agent reports the resulting
//! `Findings` to the servers, as the node's health and attributes.
//!
//! The probe also finds out whether the operator's own firewall keeps tasks from other hosts. That may be intended, so it
//! is only reported, and the node stays healthy.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_executors::networks::services::route_virtual_ips;
use berth_executors::networks::{self, Probe};
use berth_proxy::Status;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::error::Error;
use super::{ServiceNetwork, lock};

/// The minimum time between two checks.
const PAUSE_MIN: Duration = Duration::from_secs(3);
/// After a successful check, the pause is this many times the check's duration, within the bounds. This
/// limits the CPU usage on hosts with very many firewall rules.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The node is unhealthy after this many failed checks in a row. One may fail while the proxy is restarting.
const FAILURES_MAX: u32 = 2;
/// The maximum number of items in a node attribute.
const LISTED_MAX: usize = 16;

/// The result of the latest check.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) problem: Option<String>,
    /// What the host's firewall blocks, and the remedy.
    pub(super) firewall: Option<String>,
    /// The values of the node attributes for these lists, which are absent if the lists are empty.
    pub(super) unreachable_nodes: Option<String>,
    pub(super) occupied_ports: Option<String>,
    pub(super) saturated_ports: Option<String>,
}

struct Checker {
    network: Arc<ServiceNetwork>,
    /// Exists once tasks can have networks of their own.
    probe: Option<Probe>,
    failures: u32,
    /// The number of checks in a row in which the host's firewall blocked the probe, or no probe could be created.
    firewall_failures: u32,
}

pub(super) async fn run(network: Arc<ServiceNetwork>) {
    let mut checker = Checker { network, probe: None, failures: 0, firewall_failures: 0 };
    let mut pause = PAUSE_MIN;
    loop {
        sleep(pause).await;
        let started = Instant::now();
        let Ok(returned) = spawn_blocking(move || checker.check()).await else { return };
        checker = returned;

        let took = if checker.failures == 0 { started.elapsed() } else { Duration::ZERO };
        pause = (took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

impl Checker {
    fn check(mut self) -> Checker {
        let rules = self.network.config.firewall.reconcile().map_err(Error::Firewall);
        let proxy = self.check_proxy();
        // Without Berth's own rules, a failed probe would say nothing about the operator's.
        let firewall = if rules.is_ok() { self.check_host_firewall() } else { None };

        let status = proxy.as_ref().ok().and_then(Option::as_ref);
        let unreachable_nodes = list(status.iter().flat_map(|status| &status.unreachable_peers));
        let occupied_ports = list(status.iter().flat_map(|status| status.unavailable_ports.keys()));
        let saturated_ports = list(status.iter().flat_map(|status| &status.saturated_ports));

        let error = rules.and(proxy).err().map(|error| error.to_string());
        self.failures = if error.is_some() { self.failures.saturating_add(1) } else { 0 };
        if (1..=FAILURES_MAX).contains(&self.failures) {
            tracing::warn!(error, "the check of the node's network has failed");
        }

        let problem = if self.failures >= FAILURES_MAX { error } else { None };
        lock(&self.network.state).findings =
            Findings { problem, firewall, unreachable_nodes, occupied_ports, saturated_ports };
        self
    }

    /// Returns the proxy's status, or `None` if no proxy is needed.
    fn check_proxy(&mut self) -> Result<Option<Status>, Error> {
        let state = lock(&self.network.state);
        let is_needed = state.needed_at.is_some();
        let start_error = state.start_error.clone();
        drop(state);

        if !is_needed {
            return Ok(None);
        }
        if let Some(error) = start_error {
            return Err(error.into());
        }

        let status = self.network.client.status().map_err(|error| {
            if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
                tracing::error!("the service proxy does not answer; restarting it");
                lock(&self.network.proxy).kill();
            }
            Error::Unreachable(error)
        })?;

        let redirects_tasks = status.redirect_address.is_some() && self.network.config.firewall.is_required();
        if redirects_tasks && self.try_path().is_err() {
            // Another program may have removed a part of the path, so rebuild all of it.
            self.probe = None;
            route_virtual_ips()?;
            self.network.config.firewall.reinstall()?;
            self.try_path()?;
        }
        Ok(Some(status))
    }

    /// Connects to the proxy as a task does.
    fn try_path(&mut self) -> Result<(), Error> {
        self.probe()?.connect_to_proxy().map_err(Error::Blocked)
    }

    /// Returns what the host's firewall keeps tasks from reaching, once that has persisted.
    fn check_host_firewall(&mut self) -> Option<String> {
        let firewall = Arc::clone(&self.network.config.firewall);
        if !firewall.is_required() {
            return None;
        }

        let obstacle = self.probe().and_then(|probe| probe.find_obstacle(&firewall)).transpose();
        let Some(obstacle) = obstacle else {
            self.firewall_failures = 0;
            return None;
        };

        self.firewall_failures = self.firewall_failures.saturating_add(1);
        if self.firewall_failures == FAILURES_MAX {
            match &obstacle {
                Ok(blocked) => tracing::warn!("{blocked}"),
                Err(error) => tracing::warn!(%error, "cannot check whether the host's firewall admits tasks"),
            }
        }

        let blocked = obstacle.ok()?;
        (self.firewall_failures >= FAILURES_MAX).then(|| blocked.to_string())
    }

    fn probe(&mut self) -> Result<&Probe, networks::Error> {
        let probe = match self.probe.take().filter(Probe::is_intact) {
            Some(probe) => probe,
            None => Probe::create(&self.network.config.cgroup_root)?,
        };
        Ok(self.probe.insert(probe))
    }
}

fn list(items: impl Iterator<Item = impl ToString>) -> Option<String> {
    let items: Vec<String> = items.take(LISTED_MAX).map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| items.join(","))
}
