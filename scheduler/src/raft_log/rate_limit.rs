//! Rate limits for writes and for the sessions and keys of services, so that one tenant cannot monopolize the log.
//!
//! The leader checks a write before proposing it. The write is charged to several *meters* (token buckets),
//! for the number of writes and for their size, and is admitted only if all have room. Its *payer* is the
//! tenant that it is charged to. A write of `shop--acme` also uses the meter of its parent `shop`, so
//! creating child tenants gains nothing. A tenant's *groups* are the tenant itself and the ancestors that it
//! is named after in this way.
//!
//! Services have a key-value store (KV) with sessions and locks, whose calls have separate meters.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use berth_state::State;
use berth_types::command::{Command, Submit};
use berth_types::encoding::stored;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::model::{AuditEventKind, SpecRecord};

pub use crate::shared_rate::RateLimit;
use crate::shared_rate::{SharedRate, user_under};

/// The limit on the size of a top-level tenant's commands in KiB, as estimated once they are decoded. Every member
/// spends time on a command in proportion to it.
const KIB_LIMIT: RateLimit = RateLimit { per_second: 32 << 10, burst: 128 << 10 };

/// A call to a service's sessions or keys counts once more for each of this many bytes.
const KV_UNIT_BYTES: u64 = 16 << 10;
/// A top-level tenant may make as many calls as this many services.
const KV_SERVICES_PER_TENANT: u32 = 25;
const KV_BURST_SECONDS: u32 = 5;
/// The number of new meters between two searches for idle ones.
const PRUNE_INTERVAL: usize = 1_024;

/// A kind of call to a service's sessions or keys. Each kind has a separate limit, so that a flood of reads
/// or writes cannot block a session's renewal and make the service lose its locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KvCall {
    Write,
    Read,
    Renewal,
}

impl KvCall {
    /// Returns the limit for this many services together.
    fn limit(self, services: u32) -> RateLimit {
        let per_service = match self {
            KvCall::Write => 20,
            KvCall::Read | KvCall::Renewal => 200,
        };
        RateLimit { per_second: per_service * services, burst: per_service * services * KV_BURST_SECONDS }
    }
}

impl Default for RateLimit {
    /// Returns the default limit, which is high enough to allow a large share of a small cluster's
    /// throughput.
    fn default() -> RateLimit {
        RateLimit { per_second: 2_000, burst: 4_000 }
    }
}

/// What a limit counts. The tenant is `None` for the commands that belong to no tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Meter {
    Writes(Option<TenantHandle>),
    Kibibytes(Option<TenantHandle>),
    /// Separate from the other writes, so that a stolen token cannot keep itself from being revoked.
    Revocations(Option<TenantHandle>),
    ServiceKv(JobHandle, KvCall),
    TenantKv(TenantHandle, KvCall),
}

/// What one write adds to one meter.
#[derive(Debug)]
struct Charge {
    meter: Meter,
    limit: RateLimit,
    /// The tenant that writes, and its ancestors below the meter's tenant. The meter uses this path to divide
    /// its rate fairly among descendants.
    user: Vec<TenantHandle>,
    units: u32,
}

/// Counts each write against all of its limits.
#[derive(Debug)]
pub struct RateLimiter {
    /// The limit for tenants that have none of their own.
    default: RateLimit,
    /// The origin of the meters' times.
    created: Instant,
    meters: Mutex<BTreeMap<Meter, SharedRate>>,
}

impl RateLimiter {
    pub fn new(limit: RateLimit) -> RateLimiter {
        RateLimiter { default: limit, created: Instant::now(), meters: Mutex::default() }
    }

    /// Counts a write against its tenant's groups, its top-level tenant, and each ancestor that has a limit of its own.
    ///
    /// # Errors
    /// Returns the retry delay if a limit is exceeded. The write is then not counted.
    pub fn admit(
        &self,
        state: &State,
        payer: Option<TenantHandle>,
        command: &Command,
        now: Instant,
    ) -> Result<(), Duration> {
        // Audit records of rejected requests are exempt, or an attacker could avoid them by exhausting its
        // tenant's limit first. The servers already bound their rate.
        if matches!(command, Command::RecordAudit(event) if event.kind == AuditEventKind::Rejection) {
            return Ok(());
        }

        let kib = (size_of_command(command) >> 10) + tenants_visited(state, command);
        let kib = u32::try_from(kib).unwrap_or(u32::MAX).min(KIB_LIMIT.burst);

        let quotas = &state.index().quotas;
        let top = payer.map(|tenant| quotas.top(tenant));
        let user = |owner: Option<TenantHandle>| {
            owner.zip(payer).map(|(owner, payer)| user_under(state, owner, payer)).unwrap_or_default()
        };

        if matches!(command, Command::RevokeToken { .. }) {
            let meter = Meter::Revocations(top);
            let revocation = Charge { meter, limit: self.default, user: user(top), units: kib.max(1) };
            return self.count([revocation], now);
        }

        let ancestors = payer.into_iter().flat_map(|tenant| quotas.path(tenant).skip(1));
        let owners = std::iter::once(payer).chain(ancestors.map(|(tenant, _)| Some(tenant)));
        let is_group = |owner: Option<TenantHandle>| {
            owner.zip(payer).is_some_and(|(owner, payer)| {
                berth_shares::is_member(&state.tenant(payer).name, &state.tenant(owner).name)
            })
        };
        let writes = owners.filter_map(|owner| {
            let own = owner.and_then(|owner| state.tenant(owner).policy.submissions_per_second);
            let limit = match own {
                Some(per_second) => RateLimit { per_second, burst: per_second },
                None if owner == top || is_group(owner) => self.default,
                None => return None,
            };
            Some(Charge { meter: Meter::Writes(owner), limit, user: user(owner), units: 1 })
        });

        let size = Charge { meter: Meter::Kibibytes(top), limit: KIB_LIMIT, user: user(top), units: kib };
        self.count(writes.chain([size]), now)
    }

    /// Like [`RateLimiter::admit`], for a call to the sessions or keys of a service of `user`, whose top-level
    /// tenant is `top`.
    pub(crate) fn admit_kv(
        &self,
        top: TenantHandle,
        user: Vec<TenantHandle>,
        job: JobHandle,
        call: KvCall,
        bytes: u64,
        now: Instant,
    ) -> Result<(), Duration> {
        let units = u32::try_from(1 + bytes / KV_UNIT_BYTES).unwrap_or(u32::MAX);
        let service =
            Charge { meter: Meter::ServiceKv(job, call), limit: call.limit(1), user: Vec::new(), units };
        let tenant = Charge {
            meter: Meter::TenantKv(top, call),
            limit: call.limit(KV_SERVICES_PER_TENANT),
            user,
            units,
        };

        self.count([service, tenant], now)
    }

    /// Applies all of the charges, or none of them if one exceeds its limit.
    fn count(&self, charges: impl IntoIterator<Item = Charge>, now: Instant) -> Result<(), Duration> {
        let now = now.saturating_duration_since(self.created);
        let charges = Vec::from_iter(charges);
        let mut meters = self.meters.lock().unwrap_or_else(PoisonError::into_inner);
        let before = meters.len();

        let mut delay = Duration::ZERO;
        for &Charge { meter, limit, ref user, units } in &charges {
            delay = delay.max(meters.entry(meter).or_default().delay(limit, user, units.into(), now));
        }
        if delay.is_zero() {
            for Charge { meter, limit, user, units } in charges {
                meters.entry(meter).or_default().charge(limit, &user, units.into(), now);
            }
        }

        // Services come and go, so forget the idle meters as the map grows.
        if meters.len() / PRUNE_INTERVAL > before / PRUNE_INTERVAL {
            meters.retain(|_, rate| !rate.is_idle(now));
        }

        if delay.is_zero() { Ok(()) } else { Err(delay) }
    }
}

/// Returns the extra cost, in KiB, of a tenant admin's command that rebuilds the quota tree. Such a command
/// is small, but makes every server visit all tenants, so it is charged 1 KiB for each.
fn tenants_visited(state: &State, command: &Command) -> u64 {
    let rebuilds = match command {
        Command::ApplyTenants { tenants, admin: Some(_), .. } => tenants.iter().any(|(update, mask)| {
            state.rebuilds_quota_tree(&state.tenant_in_tree(&update.spec.name).with_update(update, mask))
        }),
        _ => matches!(command, Command::DeleteTenant { admin: Some(_), .. }),
    };
    if rebuilds { state.tables().tenants().len() as u64 } else { 0 }
}

/// Estimates the memory of a decoded command in bytes.
fn size_of_command(command: &Command) -> u64 {
    match command {
        Command::Submit(Submit { spec: Some(spec), params, .. }) => {
            SpecRecord::memory_of(spec) + stored::footprint(params)
        }
        // A digest is small, but applying it changes a record, so each is charged as 1 KiB.
        Command::ReserveBlobs { blobs, .. } => (blobs.len() as u64) << 10,
        Command::CommitBlobs(commit) => (commit.digests.len() as u64) << 10,
        _ => stored::footprint(command),
    }
}

#[cfg(test)]
mod tests {
    use berth_state::forecast::simulate;
    use berth_types::command::TenantInTree;
    use berth_types::model::AuditEvent;
    use berth_types::time::Timestamp;

    use super::*;

    const ONE: TenantHandle = TenantHandle(1);
    const OTHER: TenantHandle = TenantHandle(2);

    fn write(tenant: TenantHandle, limiter: &RateLimiter) -> Charge {
        Charge { meter: Meter::Writes(Some(tenant)), limit: limiter.default, user: Vec::new(), units: 1 }
    }

    #[test]
    fn child_tenants_do_not_multiply_the_default_limit() {
        let child = |name| TenantInTree { parent: "top".into(), ..TenantInTree::new(name) };
        let tenants = vec![TenantInTree::new("top"), child("a"), child("b"), TenantInTree::new("good")];
        let mut state = State::new();
        simulate(&mut state, Command::replace_tenants(tenants, false), Timestamp(1));

        let limiter = RateLimiter::new(RateLimit { per_second: 10, burst: 3 });
        let now = Instant::now();
        let admits = |name| limiter.admit(&state, state.tenant_named(name), &Command::Advance, now).is_ok();
        assert_eq!(["a", "a", "a", "b", "top", "good"].map(admits), [true, true, false, true, false, true]);
    }

    #[test]
    fn services_of_one_child_leave_lock_writes_for_its_sibling() {
        let limiter = RateLimiter::new(RateLimit::default());
        let now = Instant::now();
        let write = |tenant, job| {
            limiter.admit_kv(TenantHandle(9), vec![tenant], JobHandle(job), KvCall::Write, 0, now).is_ok()
        };

        let flood: usize = (0..100).map(|job| (0..).take_while(|_| write(ONE, job)).count()).sum();
        assert!(flood > 1_800, "{flood}");
        assert!((0..100).all(|_| write(OTHER, 100)));
    }

    #[test]
    fn large_writes_count_by_their_size() {
        let state = State::new();
        let limiter = RateLimiter::new(RateLimit::default());
        let now = Instant::now();
        let large = Command::ReleaseTenantName { name: "x".repeat(1 << 20) };
        let admits = |_: &u32| limiter.admit(&state, Some(TenantHandle(0)), &large, now).is_ok();

        let burst_mib = 128;
        assert_eq!((0..1_000).take_while(admits).count(), burst_mib);
    }

    #[test]
    fn kv_calls_are_limited_by_service_tenant_and_size() {
        let limiter = RateLimiter::new(RateLimit::default());
        let now = Instant::now();
        let burst = |tenant, job, call, bytes| {
            (0..)
                .take_while(|_| {
                    limiter.admit_kv(tenant, Vec::new(), JobHandle(job), call, bytes, now).is_ok()
                })
                .count()
        };

        let service_writes: usize = 100;
        let tenant_writes: usize = 2_500;
        assert_eq!(burst(ONE, 0, KvCall::Write, 0), service_writes);
        let of_other_services: usize = (1..50).map(|job| burst(ONE, job, KvCall::Write, 0)).sum();
        assert_eq!(of_other_services, tenant_writes - service_writes);

        let service_renewals = 1_000;
        assert_eq!(burst(ONE, 0, KvCall::Renewal, 0), service_renewals);

        let units_per_large_write: usize = 17;
        assert_eq!(burst(OTHER, 50, KvCall::Write, 256 << 10), service_writes / units_per_large_write);
    }

    #[test]
    fn limits_each_tenant_independently() {
        let limiter = RateLimiter::new(RateLimit { per_second: 10, burst: 3 });
        let now = Instant::now();
        for _ in 0..3 {
            assert_eq!(limiter.count([write(ONE, &limiter)], now), Ok(()));
        }

        assert_eq!(limiter.count([write(ONE, &limiter)], now), Err(Duration::from_millis(100)));
        assert_eq!(
            limiter.count([write(ONE, &limiter)], now + Duration::from_millis(40)),
            Err(Duration::from_millis(60))
        );
        assert_eq!(limiter.count([write(OTHER, &limiter)], now), Ok(()));

        let later = now + Duration::from_millis(100);
        assert_eq!(limiter.count([write(ONE, &limiter)], later), Ok(()));
        assert!(limiter.count([write(ONE, &limiter)], later).is_err());
    }

    #[test]
    fn idle_time_restores_at_most_the_burst() {
        let limiter = RateLimiter::new(RateLimit { per_second: 10, burst: 3 });
        let now = Instant::now();
        assert_eq!(limiter.count([write(ONE, &limiter)], now), Ok(()));

        let later = now + Duration::from_secs(3600);
        let accepted = [later; 4].map(|time| limiter.count([write(ONE, &limiter)], time).is_ok());
        assert_eq!(accepted, [true, true, true, false]);
    }

    #[test]
    fn flood_blocks_neither_revocations_nor_records_of_rejections() {
        let state = State::new();
        let now = Instant::now();
        let limiter = RateLimiter::new(RateLimit { per_second: 1, burst: 1 });
        let admits = |command: &Command| limiter.admit(&state, Some(TenantHandle(0)), command, now).is_ok();
        let record = |kind| Command::RecordAudit(AuditEvent { kind, ..AuditEvent::default() });
        let work = record(AuditEventKind::Work);
        let rejection = record(AuditEventKind::Rejection);
        let revoke = Command::RevokeToken { tenant: "a".into(), name: "a".into(), keep_created: false };

        assert_eq!(
            [&work, &work, &rejection, &revoke, &revoke].map(admits),
            [true, false, true, true, false]
        );
    }
}
