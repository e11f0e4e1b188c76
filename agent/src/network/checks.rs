//! Checks the node's network setup periodically, and repairs it (`docs/adr/0133`). The checks use no tenant's input, so a
//! failure that persists makes the node unhealthy.
//!
//! Tasks reach services through firewall rules and a kernel route that lead to the node's proxy, and other
//! programs on the host may remove those. Each check restores the firewall rules, asks the proxy for its
//! status, and uses a *probe* to connect to it the way a task would. The agent reports the resulting
//! `Findings` to the servers, as the node's health and attributes.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_executors::networks::services::{Probe, remove_probe, route_virtual_ips};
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
    /// The values of the node attributes for these lists, which are absent if the lists are empty.
    pub(super) unreachable_nodes: Option<String>,
    pub(super) occupied_ports: Option<String>,
    pub(super) saturated_ports: Option<String>,
}

struct Checker {
    network: Arc<ServiceNetwork>,
    /// Exists while the proxy is needed.
    probe: Option<Probe>,
    failures: u32,
}

pub(super) async fn run(network: Arc<ServiceNetwork>) {
    let mut checker = Checker { network, probe: None, failures: 0 };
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
        let firewall = self.network.config.firewall.reconcile().map_err(Error::Firewall);
        let proxy = self.check_proxy();

        let status = proxy.as_ref().ok().and_then(Option::as_ref);
        let unreachable_nodes = list(status.iter().flat_map(|status| &status.unreachable_peers));
        let occupied_ports = list(status.iter().flat_map(|status| status.unavailable_ports.keys()));
        let saturated_ports = list(status.iter().flat_map(|status| &status.saturated_ports));

        let error = firewall.and(proxy).err().map(|error| error.to_string());
        self.failures = if error.is_some() { self.failures.saturating_add(1) } else { 0 };
        if (1..=FAILURES_MAX).contains(&self.failures) {
            tracing::warn!(error, "the check of the node's network has failed");
        }

        let problem = if self.failures >= FAILURES_MAX { error } else { None };
        lock(&self.network.state).findings =
            Findings { problem, unreachable_nodes, occupied_ports, saturated_ports };
        self
    }

    /// Returns the proxy's status, or `None` if no proxy is needed.
    fn check_proxy(&mut self) -> Result<Option<Status>, Error> {
        let state = lock(&self.network.state);
        let is_needed = state.needed_at.is_some();
        let start_error = state.start_error.clone();
        drop(state);

        if !is_needed {
            if self.probe.take().is_some() {
                remove_probe(&self.network.config.cgroup_root);
            }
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
        let probe = match &self.probe {
            Some(probe) => probe,
            None => self.probe.insert(Probe::create(&self.network.config.cgroup_root)?),
        };
        probe.connect().map_err(Error::Blocked)
    }
}

fn list(items: impl Iterator<Item = impl ToString>) -> Option<String> {
    let items: Vec<String> = items.take(LISTED_MAX).map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| items.join(","))
}
