//! Limits how much of this server one caller's requests can occupy at a time.
//!
//! A *slot* is one unit of a limited resource, such as a request in progress or 1 KiB of buffer. Each tenant
//! has a `Pool` with one semaphore per kind of slot. An `Account` lists the pools from which a caller's
//! request must take its slots: that of its token's tenant, and those of all ancestors.
//!
//! Each level has three quarters of the slots of the level above. A top-level tenant may have 1,024 requests
//! in progress, including those of its children, and each child 768. Creating children therefore gains a
//! tenant nothing, and one busy child leaves 256 for the rest of the tree.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use berth_proto::codec::Charge;
use berth_proto::convert::status::{detail, to_status};
use berth_proto::time;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_state::State;
use berth_types::id::TenantHandle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::auth::{Caller, Role};

const RETRY_AFTER_MS: u64 = 200;
/// The number of threads for all tenants together, on top of one per core.
const EXTRA_THREADS: usize = 16;
/// The number of threads for operators, on top of one per core.
const EXTRA_OPERATOR_THREADS: usize = 2;

/// Something that a request holds for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Slot {
    /// A request or watch in progress.
    Request,
    /// A stream of logs, files or `exec` output from a node. For a node itself, a session or log stream.
    NodeStream,
    /// A write in progress, and so a place in the queues for forwarding and for proposals.
    Write,
    /// 1 KiB of a request that is being received or handled.
    RequestKib,
    /// 1 KiB of the lists and maps of a decoded request, which can be hundreds of times larger than on the wire.
    DecodedKib,
    /// 1 KiB of a response that the client has not read yet.
    ResponseKib,
    Thread,
}

impl Slot {
    const ALL: [Slot; 7] = [
        Slot::Request,
        Slot::NodeStream,
        Slot::Write,
        Slot::RequestKib,
        Slot::DecodedKib,
        Slot::ResponseKib,
        Slot::Thread,
    ];

    /// Returns the number of these slots that a top-level tenant has.
    fn share(self) -> usize {
        match self {
            Slot::Request => 1_024,
            Slot::NodeStream => 128,
            Slot::Write => 64,
            Slot::RequestKib => 8 << 10,
            Slot::DecodedKib => 64 << 10,
            Slot::ResponseKib => 32 << 10,
            Slot::Thread => 2,
        }
    }

    /// Returns the number of these slots that a node or a join token has.
    fn machine_share(self) -> usize {
        match self {
            // An agent needs two. Those of its broken connections stay open until the keepalive fails.
            Slot::NodeStream => 16,
            Slot::RequestKib | Slot::ResponseKib => 64 << 10,
            Slot::Request | Slot::Write | Slot::DecodedKib | Slot::Thread => self.share(),
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Slot::Request | Slot::Write | Slot::Thread => "requests and watches in progress",
            Slot::NodeStream => "open log, file and exec streams",
            Slot::RequestKib | Slot::DecodedKib => "large requests in progress",
            Slot::ResponseKib => "large responses that it has not read",
        }
    }
}

/// The slots of one tenant, or of the callers without one.
#[derive(Debug)]
struct Pool {
    sizes: [usize; Slot::ALL.len()],
    slots: [Arc<Semaphore>; Slot::ALL.len()],
    /// Meters CPU usage. Each poll of a request moves this time forward by the poll's duration, so it runs
    /// ahead of the clock when the pool uses more than one core. Requests are delayed while it is too far
    /// ahead.
    paid_until: Mutex<Instant>,
}

impl Pool {
    fn new(size: impl Fn(Slot) -> usize) -> Arc<Pool> {
        let sizes = Slot::ALL.map(size);
        let slots = sizes.map(|size| Arc::new(Semaphore::new(size)));
        Arc::new(Pool { sizes, slots, paid_until: Mutex::new(Instant::now()) })
    }

    /// Creates the pool of a tenant that has `depth` ancestors.
    fn at_depth(depth: usize) -> Arc<Pool> {
        Pool::new(|slot| (0..depth).fold(slot.share(), |size, _| size * 3 / 4).max(1))
    }

    /// Returns whether any of its slots is taken.
    fn is_used(&self) -> bool {
        self.slots.iter().zip(self.sizes).any(|(slots, size)| slots.available_permits() < size)
    }
}

/// The pools of all callers.
#[derive(Debug)]
pub(super) struct Accounts {
    /// By tenant and number of ancestors. Entries are never removed, like the tenants' records.
    tenants: Mutex<BTreeMap<(TenantHandle, usize), Arc<Pool>>>,
    /// For nodes and join tokens, by subject. Idle entries are removed as the map grows.
    machines: Mutex<BTreeMap<String, Arc<Pool>>>,
    /// For the cluster-wide tokens that are not operators'.
    cluster_wide: Arc<Pool>,
    /// For requests without credentials on authenticated connections.
    anonymous: Arc<Pool>,
    operators: Arc<Pool>,
    /// The threads of all callers except operators. Each tenant has few waiters here, so they take turns.
    threads: Arc<Semaphore>,
}

impl Accounts {
    pub(super) fn new() -> Accounts {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let operators =
            |slot| if slot == Slot::Thread { cores + EXTRA_OPERATOR_THREADS } else { Semaphore::MAX_PERMITS };
        Accounts {
            tenants: Mutex::default(),
            machines: Mutex::default(),
            cluster_wide: Pool::at_depth(0),
            anonymous: Pool::at_depth(0),
            operators: Pool::new(operators),
            threads: Arc::new(Semaphore::new(cores + EXTRA_THREADS)),
        }
    }

    pub(super) fn anonymous(&self) -> Account {
        Account { pools: [Arc::clone(&self.anonymous)].into(), threads: Some(Arc::clone(&self.threads)) }
    }

    pub(super) fn of(&self, state: &State, caller: &Caller) -> Account {
        if caller.role == Role::Operator {
            return Account { pools: [Arc::clone(&self.operators)].into(), threads: None };
        }

        let threads = Some(Arc::clone(&self.threads));
        if matches!(caller.role, Role::Node | Role::Server) {
            return Account { pools: [self.of_machine(&caller.subject)].into(), threads };
        }
        let Some(tenant) = caller.scope.top().and_then(|name| state.tenant_named(name)) else {
            return Account { pools: [Arc::clone(&self.cluster_wide)].into(), threads };
        };

        let quotas = &state.index().quotas;
        let depths = (0..quotas.path(tenant).count()).rev();
        let mut tenants = self.tenants.lock().unwrap_or_else(PoisonError::into_inner);
        let pools = quotas.path(tenant).zip(depths).map(|((tenant, _), depth)| {
            Arc::clone(tenants.entry((tenant, depth)).or_insert_with(|| Pool::at_depth(depth)))
        });
        Account { pools: pools.collect(), threads }
    }

    fn of_machine(&self, subject: &str) -> Arc<Pool> {
        let mut machines = self.machines.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pool) = machines.get(subject) {
            return Arc::clone(pool);
        }

        // Remove idle pools only when the map's size is a power of two, to spread the cost of the scan. A
        // permit can outlive its `Account`, so a pool is idle only if it has neither references nor taken
        // slots.
        if machines.len().is_power_of_two() {
            machines.retain(|_, pool| Arc::strong_count(pool) > 1 || pool.is_used());
        }

        let pool = Pool::new(Slot::machine_share);
        machines.insert(subject.to_owned(), Arc::clone(&pool));
        pool
    }
}

/// The pools that one caller draws on. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Account {
    /// From the caller's tenant up to its top-level tenant.
    pools: Arc<[Arc<Pool>]>,
    /// `None` for operators, who never wait for tenants and have no CPU budget.
    pub(super) threads: Option<Arc<Semaphore>>,
}

/// Slots that are returned on drop.
#[derive(Debug)]
pub(super) struct Permit {
    _slots: Vec<OwnedSemaphorePermit>,
}

impl Account {
    /// Takes `count` slots, or all of a pool that has fewer.
    ///
    /// # Errors
    /// Fails with a retry delay if they are in use.
    pub(super) fn take(&self, slot: Slot, count: usize) -> Result<Permit, Status> {
        let mut slots = Vec::new();
        for pool in self.pools.iter() {
            let count = u32::try_from(count.min(pool.sizes[slot as usize])).unwrap_or(u32::MAX);
            let semaphore = Arc::clone(&pool.slots[slot as usize]);
            slots.push(semaphore.try_acquire_many_owned(count).map_err(|_| overloaded(slot))?);
        }
        Ok(Permit { _slots: slots })
    }

    /// Returns the callback to which the gRPC codec reports a decoded request's size in bytes. The callback
    /// takes slots for that size, and holds them until it is dropped.
    pub(super) fn decoding_charge(&self) -> Charge {
        let account = self.clone();
        let permits = RefCell::new(Vec::new());
        Box::new(move |bytes| {
            permits.borrow_mut().push(account.take(Slot::DecodedKib, bytes >> 10)?);
            Ok(())
        })
    }

    /// Waits for one slot. The order is first come, first served.
    pub(super) async fn wait_for(&self, slot: Slot) -> Permit {
        let mut slots = Vec::new();
        for pool in self.pools.iter() {
            // The semaphores are never closed.
            slots.extend(Arc::clone(&pool.slots[slot as usize]).acquire_owned().await);
        }
        Permit { _slots: slots }
    }

    /// Locks the CPU meter of the caller's top-level tenant, which all of its descendants share.
    pub(super) fn paid_until(&self) -> std::sync::MutexGuard<'_, Instant> {
        let top = self.pools.last().expect("an account has a pool");
        top.paid_until.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the error for a caller that has used up its slots of one kind.
fn overloaded(slot: Slot) -> Status {
    let message =
        format!("cannot serve the request: its tenant or node has too many {}; retry later", slot.describe());
    let retry_after = Some(time::duration(RETRY_AFTER_MS));
    to_status(&ErrorDetail { retry_after, ..detail(ErrorCode::Overloaded, message) })
}

#[cfg(test)]
pub(super) mod tests {
    use berth_state::forecast::simulate;
    use berth_types::command::{Command, TenantInTree};
    use berth_types::time::Timestamp;

    use super::*;
    use crate::auth::Scope;

    /// Returns the accounts of `evil`, its children `a` and `b`, `good`, and an operator.
    pub(in crate::api::shares) fn accounts() -> [Account; 5] {
        let child = |name| TenantInTree { parent: "evil".into(), ..TenantInTree::new(name) };
        let tenants = vec![TenantInTree::new("evil"), child("a"), child("b"), TenantInTree::new("good")];
        let mut state = State::new();
        let accounts = Accounts::new();
        simulate(&mut state, Command::replace_tenants(tenants, false), Timestamp(1));
        ["evil", "a", "b", "good", ""].map(|name| {
            let caller = match name {
                "" => Caller::new("root".into(), Scope::Everything, Role::Operator),
                name => Caller::new("ann".into(), Scope::Tenant(name.into()), Role::Admin),
            };
            accounts.of(&state, &caller)
        })
    }

    #[test]
    fn tenant_and_its_children_cannot_take_the_slots_of_others() {
        for slot in Slot::ALL {
            let [evil, a, b, good, operator] = accounts();
            let take_all =
                |account: &Account| std::iter::from_fn(|| account.take(slot, 1).ok()).collect::<Vec<_>>();
            let taken = [&a, &b, &evil].map(take_all);
            let share = slot.share();
            let child_share = share * 3 / 4;
            assert_eq!(taken.each_ref().map(Vec::len), [child_share, share - child_share, 0], "{slot:?}");
            assert!(good.take(slot, share).is_ok() && operator.take(slot, share).is_ok(), "{slot:?}");
            drop(taken);
            assert!(evil.take(slot, share).is_ok(), "{slot:?}");
        }
    }

    #[test]
    fn each_node_has_its_own_slots() {
        let state = State::new();
        let accounts = Accounts::new();
        let open = |node: &str| {
            let caller = Caller::new(node.into(), Scope::Everything, Role::Node);
            accounts.of(&state, &caller).take(Slot::NodeStream, 1).ok()
        };
        let held: Vec<_> = std::iter::from_fn(|| open("evil")).take(1_000).collect();
        assert_eq!(held.len(), Slot::NodeStream.machine_share());
        assert!((0..100).all(|number| open(&format!("n{number}")).is_some()));
        assert!(open("evil").is_none());
        assert!(accounts.machines.lock().unwrap().len() <= 2);
    }
}
