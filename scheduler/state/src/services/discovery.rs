//! Service discovery: host names, their virtual IP addresses, and the live attempts behind them (`docs/design/services.md`).
//!
//! This module allocates the addresses, rejects specs whose names or ports are taken, and derives the routes
//! by which nodes forward traffic. An address is a 16-bit host number, and the range has two halves.
//!
//! The lower half belongs to a tenant's long-running services. It is allocated in blocks of 16, which need
//! not be adjacent. A service `web` that owns the blocks 5 and 9 has these addresses (`docs/design/services.md`):
//!
//! ```text
//!   name       web   web-leader   web-replicas   web-0 ... web-12   web-13
//!   position   0     1            2              3     ... 15       16
//!   host       80    81           82             83    ... 95       144
//! ```
//!
//! The upper half serves the runs of jobs that bring their own `services`. Only the tasks of such a run see
//! its names, so every run reuses the whole half, and nothing is stored. Each step (an entry of the spec's
//! tasks) takes one address for its name, followed by one for each of its indexes.

mod ports;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::assignment::{Discovery, InstanceName, VirtualIp};
use berth_types::command::reply::Rejection;
use berth_types::encoding::hash;
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunId, SpecHandle, TenantHandle};
use berth_types::job_spec::{Count, JobSpec, Leader, Permission, REPLICAS_MAX, ServicePort, TaskSpec};
use berth_types::model::{AttemptState, Leadership, Node, NodeState, Run, Step};

use super::{has_same_task, leader_spec, tables, task_of_instance};
use crate::store::SharedResource;
use crate::{State, store};

pub use self::ports::RoutedPort;

/// The number of addresses in each half of the range.
const HALF: u16 = 1 << 15;
const BLOCK_SIZE: u16 = 16;
/// Block 0 contains [`VirtualIp::PROXY`], and is never allocated.
const BLOCKS: u16 = HALF / BLOCK_SIZE;
/// Positions among a service's addresses. They do not depend on its spec, so that no update moves an address.
const LEADER: u32 = 1;
const REPLICAS: u32 = 2;
const FIRST_INSTANCE: u32 = 3;

/// A service, or a step of a run with services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route<'a> {
    pub tenant: TenantHandle,
    /// Set if only the tasks of this run see the names.
    pub run: Option<RunId>,
    pub name: &'a str,
    /// `None` for a step that is not a service.
    pub virtual_ip: Option<VirtualIp>,
    pub ports: Vec<RoutedPort>,
    /// The address of each index, whether or not it is running.
    pub instance_ips: Vec<VirtualIp>,
    pub targets: Vec<Target>,
    pub leader: Option<LeaderRoute>,
}

/// The names that follow a service's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderRoute {
    pub leadership: Leadership,
    /// Identifies the process of the attempt that holds the lock.
    pub holder_restarts: u32,
    pub leader_ip: VirtualIp,
    pub replicas_ip: VirtualIp,
}

/// A live attempt behind a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub attempt: AttemptHandle,
    pub node: NodeHandle,
    /// Set if the name of this index leads to the attempt. An instance keeps it until it is stopped or lost.
    pub index: Option<u32>,
    pub ready: bool,
    /// Whether the attempt has started, is not ready, and is not being stopped. Its node refuses traffic until its
    /// process has passed a check, which the servers may be unable to announce.
    pub fallback: bool,
}

impl State {
    /// Returns the routes of all services, and of the runs with services that have a live attempt.
    pub fn routes(&self) -> impl Iterator<Item = Route<'_>> {
        let services = self.tables.address_blocks().iter();
        let services =
            services.filter_map(|((tenant, name), blocks)| service_route(self, *tenant, name, blocks));

        let runs = self.index.runs_with_services().iter().map(|run| self.run(*run));
        let runs = runs.filter(|run| run.step_handles().any(|step| self.step(step).live > 0));
        services.chain(runs.flat_map(|run| run_routes(self, run)))
    }

    /// Returns the nodes that accept a tenant, including lost ones, which may return.
    pub fn nodes_admitting(&self, tenant: TenantHandle) -> impl Iterator<Item = &Node> {
        let nodes = self.index.nodes().values().map(|node| self.node(*node));
        nodes.filter(move |node| self.may_run_on(tenant, node))
    }

    /// Returns the nodes that listen on a port if a service of this tenant publishes it.
    pub fn nodes_publishing(&self, tenant: TenantHandle, port: u16) -> impl Iterator<Item = &Node> {
        let grant = Permission::port(Permission::PUBLISH_PORTS, port).constraint(&self.tenant(tenant).name);
        self.nodes_admitting(tenant).filter(move |node| grant.matches(&node.name, &node.facts.attributes))
    }
}

fn service_route<'a>(
    state: &'a State,
    tenant: TenantHandle,
    name: &'a str,
    blocks: &[u16],
) -> Option<Route<'a>> {
    let job = state.job_named(tenant, name)?;
    let mut count = state.service(job)?.replicas;
    let mut attempts = Vec::new();
    for (index, run, _) in state.instances_of(job) {
        count = count.max(index + 1);
        let step = state.step(state.run(run).first_step);
        attempts.extend(indexed_attempts(state, step).map(|(_, attempt)| (index, attempt)));
    }

    let instance_ips = (0..count).map_while(|index| block_address(blocks, FIRST_INSTANCE + index)).collect();
    let targets = route_targets(state, attempts);
    let ports = ports::merge(state, &Vec::from_iter(declared_specs(state, job)), &targets);
    Some(Route {
        tenant,
        run: None,
        name,
        virtual_ip: block_address(blocks, 0),
        ports,
        instance_ips,
        targets,
        leader: leader_route(state, job, blocks),
    })
}

fn leader_route(state: &State, job: JobHandle, blocks: &[u16]) -> Option<LeaderRoute> {
    leader_spec(state, job)?;
    let leadership = state.service(job)?.leadership;
    Some(LeaderRoute {
        leadership,
        holder_restarts: leadership.holder.map_or(0, |attempt| state.exits(attempt)),
        leader_ip: block_address(blocks, LEADER)?,
        replicas_ip: block_address(blocks, REPLICAS)?,
    })
}

fn run_routes<'a>(state: &'a State, run: &'a Run) -> impl Iterator<Item = Route<'a>> {
    let steps = run.step_handles().map(|step| state.step(step));
    steps.zip(run_layout(state.spec(run.spec))).map(move |(step, (task, first))| {
        let count = fixed_count(task).unwrap_or(step.size).min(REPLICAS_MAX);
        Route {
            tenant: state.job(run.job).tenant,
            run: Some(run.id),
            name: &task.name,
            virtual_ip: task.service.as_ref().and(run_address(first)),
            ports: ports_of(task).iter().map(RoutedPort::from).collect(),
            instance_ips: (1..=count).map_while(|position| run_address(first + position)).collect(),
            targets: route_targets(state, indexed_attempts(state, step).collect()),
            leader: None,
        }
    })
}

/// Returns the live attempts of a step, with their task indexes.
fn indexed_attempts<'a>(state: &'a State, step: &'a Step) -> impl Iterator<Item = (u32, AttemptHandle)> + 'a {
    let tasks = state.index.open_tasks_of(step).filter_map(|task| state.tables.tasks().get(task));
    tasks
        .filter_map(|task| Some((task.index, task.latest_attempt()?)))
        .filter(|(_, attempt)| state.attempt(*attempt).is_live())
        .take(step.live as usize)
}

/// Converts live attempts, each paired with its index, to targets. Leaves out the attempts on nodes that have
/// been replaced or declared dead.
fn route_targets(state: &State, mut attempts: Vec<(u32, AttemptHandle)>) -> Vec<Target> {
    let node = |attempt| state.node(state.attempt(attempt).node);
    let is_stopping = |attempt| matches!(state.attempt(attempt).state, AttemptState::Stopping(_));
    attempts.retain(|(_, attempt)| node(*attempt).owns_name());

    // An index can have two attempts during a replacement, but a name such as `web-0` leads to only one: the
    // first in this order. Prefer an attempt that is on a ready node and is not stopping.
    attempts.sort_by_cached_key(|&(index, attempt)| {
        (index, node(attempt).state != NodeState::Ready, is_stopping(attempt), attempt)
    });

    let mut previous = None;
    let target = |(index, attempt): (u32, AttemptHandle)| {
        let ready = state.is_ready(attempt);
        let health = state.tables.health().get(&attempt);
        let has_started =
            health.is_some_and(|health| health.was_ready || state.attempt(attempt).started.is_some());
        let is_first_of_index = previous != Some(index);
        previous = Some(index);

        Target {
            attempt,
            node: state.attempt(attempt).node,
            index: is_first_of_index.then_some(index),
            ready,
            fallback: has_started && !ready && !is_stopping(attempt),
        }
    };
    attempts.into_iter().map(target).collect()
}

/// Returns every spec whose ports and names a service occupies.
///
/// During an update, these are the current spec, the last one that was fully rolled out (the stable one), and
/// any other that an instance still runs. An instance's spec is left out if a listed spec has the same task.
/// Specs with a ready instance come first, and the stable spec wins a tie.
fn declared_specs(state: &State, job: JobHandle) -> impl Iterator<Item = &JobSpec> {
    let mut running = BTreeMap::new();
    for (_, run, _) in state.instances_of(job) {
        let run = state.run(run);
        let is_ready = task_of_instance(state, run).is_some_and(|task| state.is_ready(task.latest));
        *running.entry(run.spec).or_default() |= is_ready;
    }

    let stable = state.service(job).and_then(|service| service.stable).map(|stable| stable.spec);
    let declared = std::iter::once(state.job(job).spec).chain(stable).map(|spec| (spec, false));
    let mut versions: Vec<(SpecHandle, bool)> = declared.collect();
    for (spec, is_ready) in running {
        let same_release = versions
            .iter_mut()
            .find(|(other, _)| *other == spec || has_same_task(state.spec(*other), state.spec(spec)));
        match same_release {
            Some((_, is_serving)) => *is_serving |= is_ready,
            None => versions.push((spec, is_ready)),
        }
    }

    versions.sort_by_key(|(spec, is_serving)| (!is_serving, Some(*spec) != stable));
    versions.into_iter().map(|(spec, _)| &**state.spec(spec))
}

/// Returns the part that a task has in service discovery, or `None` if it sees no services.
pub(crate) fn discovery(state: &State, step: &Step, index: u32) -> Option<Discovery> {
    let run = state.run(step.run);
    let job = state.job(run.job);
    if state.index.runs_with_services().contains(&step.run) {
        let (task, first) = run_layout(state.spec(run.spec)).nth(usize::from(step.position))?;
        let address = if index < REPLICAS_MAX { run_address(first + 1 + index) } else { None };
        return Some(Discovery { run_scoped: true, name: instance_name(&task.name, index, address) });
    }

    // A tenant without addresses has no services to discover.
    address_blocks_of(state, job.tenant).next()?;

    let name = run.cause.instance_index().and_then(|index| {
        let blocks = state.tables.address_blocks().get(&(job.tenant, job.name.clone()))?;
        instance_name(&job.name, index, block_address(blocks, FIRST_INSTANCE + index))
    });
    Some(Discovery { run_scoped: false, name })
}

fn address_blocks_of(state: &State, tenant: TenantHandle) -> impl Iterator<Item = (&str, &[u16])> {
    let all = state.tables.address_blocks().range((tenant, String::new())..);
    all.take_while(move |((owner, _), _)| *owner == tenant)
        .map(|((_, name), blocks)| (name.as_str(), blocks.as_slice()))
}

/// Rejects a spec whose names or published ports are taken, or whose names would get no addresses.
pub(crate) fn check_names(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    if spec.has_run_services() && names_of_run(spec) > u64::from(HALF) {
        return Err(Rejection::Invalid(format!(
            "cannot name the tasks of `{}`: a job with `services` has {HALF} addresses, and each array takes \
                 up to {REPLICAS_MAX}; move some arrays to another job",
            spec.name
        )));
    }

    let Some(service) = &spec.service else { return Ok(()) };
    let name = spec.name.as_str();
    check_instance_names(state, tenant, name)?;
    check_leader_names(state, tenant, spec)?;
    check_published_ports(state, tenant, spec)?;
    extended_blocks(state, tenant, name, service.replicas.max()).map(drop)
}

/// Rejects a clash between one service's name and the name of another's instance, such as `web-1` beside `web`.
fn check_instance_names(state: &State, tenant: TenantHandle, name: &str) -> Result<(), Rejection> {
    // Only two kinds of service can clash with `web-1`: the shorter `web`, and longer ones such as `web-1-0`.
    // A colon follows `9` in ASCII, so the range `-0` to `-:` covers every suffix that begins with a digit.
    let services = state.tables.address_blocks();
    let shorter =
        name.rsplit_once('-').and_then(|(base, _)| services.get_key_value(&(tenant, base.to_owned())));
    let longer = services.range((tenant, format!("{name}-0"))..(tenant, format!("{name}-:")));
    let mut others = shorter.into_iter().chain(longer).map(|((_, other), _)| other.as_str());
    if let Some(other) = others.find(|other| is_instance_of(name, other) || is_instance_of(other, name)) {
        return Err(Rejection::Invalid(format!(
            "cannot create service `{name}` beside service `{other}`: `{}` is also the name of an instance; \
                 choose another name",
            name.max(other)
        )));
    }

    Ok(())
}

/// Rejects a change of `leader.lock` while an instance holds the old key. Another instance could lock the new
/// key at once, and the service would have two leaders.
pub(crate) fn check_leader_lock(
    state: &State,
    tenant: TenantHandle,
    spec: &JobSpec,
) -> Result<(), Rejection> {
    let name = &spec.name;
    if let Some(new) = spec.leader()
        && let Some(job) = state.job_named(tenant, name)
        && let Some(current) = leader_spec(state, job)
        && current.lock != new.lock
        && state.kv_entry(job, &current.lock).is_some_and(|entry| entry.session.is_some())
    {
        return Err(Rejection::Invalid(format!(
            "cannot change `leader.lock` of `{name}` while an instance holds `{}`; run \
                 `berth service stop {name}` first",
            current.lock
        )));
    }
    Ok(())
}

/// Rejects a clash between one service's name and the `-leader` or `-replicas` name of another.
fn check_leader_names(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let service_named =
        |name: &str| state.job_named(tenant, name).filter(|job| state.service(*job).is_some());
    let name = &spec.name;
    if spec.leader().is_some()
        && let Some(taken) = Leader::host_names(name).iter().find(|host| service_named(host).is_some())
    {
        return Err(Rejection::Invalid(format!(
            "cannot give `{name}` a leader: service `{taken}` has a name that it needs; rename one of them"
        )));
    }

    if let Some((base, _)) = name.rsplit_once('-')
        && Leader::host_names(base).contains(name)
        && let Some(job) = service_named(base)
        && declared_specs(state, job).any(|other| other.leader().is_some())
    {
        return Err(Rejection::Invalid(format!(
            "cannot create service `{name}`: that is also a name of service `{base}`; choose another name"
        )));
    }
    Ok(())
}

/// Rejects a spec that publishes a port which another service already publishes.
///
/// Within a tenant, any such service conflicts. A service of another tenant conflicts only if some node
/// permits both tenants to publish the port. Otherwise a tenant could block ports that it cannot even use
/// (`docs/design/sandbox.md#grants`).
fn check_published_ports(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let own = state.job_named(tenant, &spec.name);
    let mut wanted: BTreeSet<u16> = spec.published_ports().map(|(_, port)| port).collect();

    // Check only the ports that this update adds. A node that joined later may have put two existing services
    // in conflict, and both must remain updatable.
    for (_, port) in own.iter().flat_map(|job| state.spec(state.job(*job).spec).published_ports()) {
        wanted.remove(&port);
    }
    if wanted.is_empty() {
        return Ok(());
    }

    let mut owners: BTreeMap<(u16, TenantHandle), &str> = BTreeMap::new();
    for (handle, _) in state.tables.services().iter().filter(|(job, _)| Some(**job) != own) {
        let job = state.job(*handle);
        for (_, port) in declared_specs(state, *handle).flat_map(JobSpec::published_ports) {
            if wanted.contains(&port) {
                owners.insert((port, job.tenant), &job.name);
            }
        }
    }

    for ((port, other), service) in owners {
        let permission = Permission::port(Permission::PUBLISH_PORTS, port);
        let serves_other = |node: &Node| {
            state.may_run_on(other, node) && node.facts.grants(&permission, &state.tenant(other).name)
        };
        let owner = if other == tenant {
            format!("service `{service}`")
        } else if state.nodes_publishing(tenant, port).any(serves_other) {
            "another tenant that is granted it too".to_owned()
        } else {
            continue;
        };
        return Err(Rejection::Invalid(format!(
            "cannot publish port {port}: {owner} already publishes it; choose another port"
        )));
    }
    Ok(())
}

/// Gives a service the addresses for this many instances. It keeps them until it is deleted.
pub(super) fn reserve_addresses(state: &mut State, job: JobHandle, replicas: u32) -> Result<(), Rejection> {
    let tenant = state.job(job).tenant;
    let name = state.job(job).name.clone();
    let blocks = extended_blocks(state, tenant, &name, replicas)?;
    tables::address_blocks::insert(state, (tenant, name), blocks);
    Ok(())
}

pub(super) fn release_addresses(state: &mut State, job: JobHandle) {
    let key = (state.job(job).tenant, state.job(job).name.clone());
    tables::address_blocks::remove(state, &key);
}

/// Returns a service's blocks, followed by the free ones that it needs for this many instances. The search
/// starts at a hash of the name, so that a service that is created again usually gets the same addresses.
fn extended_blocks(
    state: &State,
    tenant: TenantHandle,
    name: &str,
    replicas: u32,
) -> Result<Vec<u16>, Rejection> {
    let mut blocks =
        state.tables.address_blocks().get(&(tenant, name.to_owned())).cloned().unwrap_or_default();
    let needed = (FIRST_INSTANCE as usize + replicas as usize).div_ceil(usize::from(BLOCK_SIZE));
    let missing = needed.saturating_sub(blocks.len());
    if missing > 0 {
        let is_free = |block: &u16| !state.index.taken_blocks().contains(&(tenant, *block));
        let start = u16::try_from(hash::checksum(name).below(BLOCKS.into())).unwrap_or_default().max(1);
        blocks.extend((start..BLOCKS).chain(1..start).filter(is_free).take(missing));
    }

    if blocks.len() < needed {
        return Err(Rejection::Invalid(format!(
            "cannot allocate virtual IP addresses for `{name}`: the tenant has {HALF}, and its services keep one \
                 for each instance that they may have; delete a service, or use another tenant"
        )));
    }
    store::check_share(state, tenant, SharedResource::Names, missing as u64 * u64::from(BLOCK_SIZE))?;
    Ok(blocks)
}

/// Returns what a service with these blocks holds of [`SharedResource::Names`].
pub(super) fn names_in(blocks: &[u16]) -> u64 {
    blocks.len() as u64 * u64::from(BLOCK_SIZE)
}

/// Returns what an unfinished run of a spec with services holds of [`SharedResource::Names`].
pub(crate) fn names_of_run(spec: &JobSpec) -> u64 {
    spec.tasks.iter().map(|task| u64::from(address_count(task))).sum()
}

fn ports_of(task: &TaskSpec) -> &[ServicePort] {
    task.service.as_ref().map_or(&[], |service| &service.ports)
}

fn is_instance_of(name: &str, service: &str) -> bool {
    let index = name.strip_prefix(service).and_then(|rest| rest.strip_prefix('-')?.parse::<u32>().ok());
    index.is_some_and(|index| name == InstanceName::format(service, index))
}

fn instance_name(name: &str, index: u32, address: Option<VirtualIp>) -> Option<InstanceName> {
    Some(InstanceName { hostname: InstanceName::format(name, index), virtual_ip: address? })
}

fn block_address(blocks: &[u16], position: u32) -> Option<VirtualIp> {
    let position = u16::try_from(position).ok()?;
    let block = blocks.get(usize::from(position / BLOCK_SIZE))?;
    Some(VirtualIp { host: block * BLOCK_SIZE + position % BLOCK_SIZE })
}

fn run_address(position: u32) -> Option<VirtualIp> {
    let offset = u16::try_from(position).ok()?;
    let host = HALF.checked_add(offset)?;
    Some(VirtualIp { host })
}

/// Returns each step of a run with services, with the position of its first address.
fn run_layout(spec: &JobSpec) -> impl Iterator<Item = (&TaskSpec, u32)> {
    spec.tasks.iter().scan(0, |next, task| {
        let first = *next;
        *next += address_count(task);
        Some((task, first))
    })
}

/// Returns how many addresses a step takes: one for its name, and one per index. An array whose size is known
/// only at run time reserves the maximum.
fn address_count(task: &TaskSpec) -> u32 {
    1 + fixed_count(task).unwrap_or(REPLICAS_MAX).min(REPLICAS_MAX)
}

fn fixed_count(task: &TaskSpec) -> Option<u32> {
    match &task.count {
        Count::Single => Some(1),
        Count::Fixed(count) => Some(*count),
        Count::Each(values) => u32::try_from(values.len()).ok(),
        Count::LengthOf { .. } | Count::Param(_) | Count::PerNode => None,
    }
}
