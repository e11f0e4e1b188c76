//! The usage samples in one server's memory. The number of series and the length of each are bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_proto::time;
use berth_proto::v1::{UsageHistory, UsageSample};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, TenantHandle};
use berth_types::time::{Millis, Timestamp};

use super::series::Series;

/// The shortest time between samples.
pub(super) const INTERVAL: Millis = Millis::from_secs(10);
pub(super) const RETENTION: Millis = Millis::from_secs(7 * 24 * 3600);
/// The step and the retention of each series of an [`Owner`]. Each has fewer than 256 points, or 12 KiB.
const TIERS: [(Millis, Millis); 3] = [
    (Millis::from_secs(20), Millis::from_secs(3600)),
    (Millis::from_secs(360), Millis::from_secs(24 * 3600)),
    (Millis::from_secs(3600), RETENTION),
];
/// Maximum number of owners with a history. Tenants take precedence, then older nodes, then older services.
const OWNERS_MAX: usize = 4_000;
/// Maximum number of attempts with a history. See [`Samples::make_room`].
const ATTEMPTS_MAX: usize = 10_000;
/// Maximum number of points per attempt, which take 6 KiB.
const ATTEMPT_POINTS_MAX: usize = 127;
/// An attempt that has missed this many samples is taken to have finished.
const MISSED_SAMPLES_MAX: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Tenant(TenantHandle),
    Node(NodeHandle),
    Service(JobHandle),
}

/// The samples taken at one time.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// Every node that exists, and the sampled tenants and services.
    pub(super) owners: BTreeMap<Owner, UsageSample>,
    /// The measured attempts, each with its top-level tenant.
    pub(super) attempts: Vec<(AttemptHandle, TenantHandle, UsageSample)>,
}

/// Shares the samples between the sampler and the API. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct UsageStore(Arc<Mutex<Samples>>);

impl UsageStore {
    /// Blocks while a round is recorded, so do not call this on the async runtime's threads.
    pub(super) fn lock(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
pub(super) struct Samples {
    /// The time of the latest round.
    time: Timestamp,
    interval: Millis,
    owners: BTreeMap<Owner, [Series; TIERS.len()]>,
    attempts: BTreeMap<AttemptHandle, AttemptSeries>,
    /// The attempts of each top-level tenant, least recently sampled first.
    by_tenant: BTreeMap<TenantHandle, BTreeSet<(Timestamp, AttemptHandle)>>,
}

#[derive(Debug)]
struct AttemptSeries {
    tenant: TenantHandle,
    sampled: Timestamp,
    series: Series,
}

impl Samples {
    pub(super) fn record(&mut self, time: Timestamp, interval: Millis, round: Round) {
        self.time = time;
        self.interval = interval;

        // An owner that is absent from this round loses its history.
        let mut previous = std::mem::take(&mut self.owners);
        for (owner, sample) in round.owners.into_iter().take(OWNERS_MAX) {
            let mut tiers =
                previous.remove(&owner).unwrap_or_else(|| TIERS.map(|(step, _)| Series::new(step)));
            for (series, (_, retention)) in tiers.iter_mut().zip(TIERS) {
                series.push(time, &sample);
                series.expire(time, retention);
            }
            self.owners.insert(owner, tiers);
        }

        let expired = self.attempts.iter().filter(|(_, kept)| time.0.abs_diff(kept.sampled.0) > RETENTION.0);
        for attempt in expired.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
            self.remove(attempt);
        }

        for (attempt, tenant, sample) in round.attempts {
            let existing = self.remove(attempt);
            if existing.is_none() && !self.make_room(tenant) {
                continue;
            }

            let mut series = existing.unwrap_or_else(|| Series::new(INTERVAL));
            series.push(time, &sample);
            series.downsample(ATTEMPT_POINTS_MAX);
            self.attempts.insert(attempt, AttemptSeries { tenant, sampled: time, series });
            self.by_tenant.entry(tenant).or_default().insert((time, attempt));
        }
    }

    /// Returns whether the tenant may add a series. In a full store, a tenant with less than an equal share
    /// evicts from the tenant that has the most. Any other tenant can only replace its own finished attempts.
    fn make_room(&mut self, tenant: TenantHandle) -> bool {
        if self.attempts.len() < ATTEMPTS_MAX {
            return true;
        }

        let share = ATTEMPTS_MAX / self.by_tenant.len();
        let victim = match self.by_tenant.get(&tenant).filter(|own| own.len() >= share) {
            Some(own) => own
                .first()
                .filter(|(sampled, _)| self.time.since(*sampled).0 > MISSED_SAMPLES_MAX * self.interval.0),
            None => self.by_tenant.values().max_by_key(|held| held.len()).and_then(BTreeSet::first),
        };

        let Some(&(_, attempt)) = victim else { return false };
        self.remove(attempt).is_some()
    }

    fn remove(&mut self, attempt: AttemptHandle) -> Option<Series> {
        let AttemptSeries { tenant, sampled, series } = self.attempts.remove(&attempt)?;
        let held = self.by_tenant.entry(tenant).or_default();
        held.remove(&(sampled, attempt));
        if held.is_empty() {
            self.by_tenant.remove(&tenant);
        }
        Some(series)
    }

    pub(super) fn of_attempt(&self, attempt: AttemptHandle) -> UsageHistory {
        self.history(self.attempts.get(&attempt).map(|kept| &kept.series), Millis(u64::MAX))
    }

    /// Returns the last `period` at the highest resolution that covers it.
    pub(super) fn of_owner(&self, owner: Owner, period: Millis) -> UsageHistory {
        let tier = TIERS.iter().position(|(_, retention)| *retention >= period);
        self.history(self.owners.get(&owner).zip(tier).map(|(tiers, tier)| &tiers[tier]), period)
    }

    fn history(&self, series: Option<&Series>, period: Millis) -> UsageHistory {
        let samples = series.into_iter().flat_map(Series::samples);
        UsageHistory {
            samples: samples
                .filter(|sample| self.time.since(Timestamp(time::timestamp_ms(sample.time))) <= period)
                .collect(),
            interval: Some(time::duration(series.map_or(INTERVAL, Series::step).max(self.interval).0)),
            current: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use berth_proto::v1::ResourceSample;

    use super::*;

    const NODE: Owner = Owner::Node(NodeHandle(1));

    fn round(tenant: TenantHandle, attempts: Range<u64>, measured: u64) -> Round {
        let cpu = Some(ResourceSample { measured: Some(measured), ..Default::default() });
        let sample = UsageSample { cpu, ..Default::default() };
        Round {
            owners: [(NODE, sample)].into(),
            attempts: attempts.map(|attempt| (AttemptHandle(attempt), tenant, sample)).collect(),
        }
    }

    #[test]
    fn long_series_are_bounded_keep_their_peak_and_expire() {
        let mut samples = Samples::default();
        for minute in 0..10 * 24 * 60 {
            let measured = if minute == 9_001 { 900 } else { 5 };
            samples.record(Timestamp(minute * 60_000), INTERVAL, round(TenantHandle(1), 0..1, measured));
        }
        for history in [samples.of_attempt(AttemptHandle(0)), samples.of_owner(NODE, RETENTION)] {
            assert!((60..170).contains(&history.samples.len()));
            assert_eq!(history.samples.iter().filter_map(|sample| sample.cpu?.measured).max(), Some(900));
            assert_eq!(history.samples[0].memory.unwrap().measured, None);
        }
        assert!(samples.owners[&NODE].iter().all(|series| series.samples().count() < 256));
        samples.record(samples.time + RETENTION + INTERVAL, INTERVAL, Round::default());
        assert!(samples.owners.is_empty() && samples.attempts.is_empty() && samples.by_tenant.is_empty());
    }

    #[test]
    fn moving_the_clock_back_drops_later_samples() {
        let mut samples = Samples::default();
        for time in [100_000, 900_000, 200_000] {
            samples.record(Timestamp(time), INTERVAL, round(TenantHandle(1), 0..1, 5));
        }
        let kept = samples.of_attempt(AttemptHandle(0)).samples;
        assert_eq!(
            kept.iter().map(|sample| time::timestamp_ms(sample.time)).collect::<Vec<_>>(),
            [100_000, 200_000]
        );
    }

    #[test]
    fn a_tenant_cannot_evict_or_lock_out_another() {
        let mut samples = Samples::default();
        let quiet = TenantHandle(1);
        let noisy = TenantHandle(2);
        let rounds = [(quiet, 0..5), (noisy, 100..12_000), (quiet, 5..10), (noisy, 20_000..32_000)];
        for (minute, (tenant, attempts)) in (0..).zip(rounds) {
            samples.record(Timestamp(minute * 60_000), INTERVAL, round(tenant, attempts, 5));
        }
        assert_eq!(samples.attempts.len(), ATTEMPTS_MAX);
        let has_samples = |attempt| !samples.of_attempt(AttemptHandle(attempt)).samples.is_empty();
        assert!((0..10).all(has_samples));
        assert_eq!([5_000, 20_000, 31_999].map(has_samples), [false, true, false]);
    }
}
