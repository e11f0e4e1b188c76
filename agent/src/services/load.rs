//! Reports the load of instances and the proxy's traffic to the leader, which scales and wakes services.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_proto::agent::{InstanceLoad, LoadReport, ServiceTraffic};
use berth_proxy::ServiceCounters;
use tokio::time::{Instant, sleep};

use super::Monitors;
use crate::supervisor::handle::Request;

/// How often the proxy is asked for waiting connections, which are reported at once.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The instances share this many metrics equally, which keeps a report below the size limit of a message.
const METRICS_MAX: usize = 20_000;

/// The number of connections and requests so far, by tenant and service.
type Totals = BTreeMap<(String, String), u64>;

pub(super) async fn report(monitors: Monitors) {
    let mut totals = Totals::new();
    let mut next_report = Instant::now();
    let mut was_empty = true;

    loop {
        sleep(POLL_INTERVAL).await;
        let mut services = monitors.counters().await.map(|counters| counters.services);
        if let Some(services) = &mut services {
            services.retain(|service| service.run.is_none());
        }
        if Instant::now() < next_report && services.iter().flatten().all(|service| service.waiting == 0) {
            continue;
        }

        next_report = Instant::now() + REPORT_INTERVAL;
        let report = LoadReport { instances: instances(&monitors), traffic: traffic(services, &mut totals) };

        // One empty report tells the leader that the traffic has ended.
        let is_empty = report == LoadReport::default();
        let is_still_empty = was_empty && is_empty;
        was_empty = is_empty;
        if is_still_empty {
            continue;
        }

        if monitors.handle.requests.send(Request::Load(report)).await.is_err() {
            return;
        }
    }
}

fn instances(monitors: &Monitors) -> Vec<InstanceLoad> {
    let running = monitors.running.borrow().clone();
    let loads = running.iter().map(|(attempt, monitor)| {
        let sample = monitor.sample.borrow();
        let metrics = sample.metrics.iter().take(METRICS_MAX / running.len()).cloned().collect();
        InstanceLoad { attempt: attempt.0, cpu_milli: sample.cpu_milli, metrics }
    });
    loads.collect()
}

/// Returns the traffic since the previous report, without idle services, and updates `totals`. `services` is
/// `None` if the proxy is not running or did not answer.
fn traffic(services: Option<Vec<ServiceCounters>>, totals: &mut Totals) -> Vec<ServiceTraffic> {
    // The totals must outlast a failed read, or the next report would count all earlier traffic as new.
    let Some(services) = services else { return Vec::new() };

    let previous = std::mem::take(totals);
    let traffic = services.into_iter().map(|counters| {
        let ServiceCounters { tenant, name: service, active, waiting, .. } = counters;
        let key = (tenant.clone(), service.clone());
        let total = counters.connections_total + counters.requests_total;

        // The totals start over in a new proxy process.
        let previous_total = previous.get(&key).copied().unwrap_or(0);
        let started = total.checked_sub(previous_total).unwrap_or(total);
        totals.insert(key, total);

        ServiceTraffic {
            tenant: berth_shares::name_in(&tenant).to_owned(),
            service,
            active,
            waiting,
            started,
        }
    });
    traffic.filter(|traffic| traffic.active > 0 || traffic.started > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_read_does_not_count_earlier_traffic_again() {
        let counters =
            |requests_total| vec![ServiceCounters { requests_total, ..ServiceCounters::default() }];
        let mut totals = Totals::new();

        assert_eq!(traffic(Some(counters(1000)), &mut totals)[0].started, 1000);
        assert!(traffic(None, &mut totals).is_empty());
        assert_eq!(traffic(Some(counters(1003)), &mut totals)[0].started, 3);

        // A new proxy process counts from zero.
        assert!(traffic(None, &mut totals).is_empty());
        assert_eq!(traffic(Some(counters(2)), &mut totals)[0].started, 2);
    }
}
