//! Renders a service, and decides for all clients whether a change to it has succeeded.
//!
//! A *service* is a job that keeps a desired number of long-running *instances*, each of which is a run. A
//! *rollout* replaces them gradually with a new version, and is paused or reverted if it fails. "Leader" here
//! means the instance that holds the service's leader lock, not the Raft leader.
//!
//! Two verdicts are derived. The *status* describes the service's present health. The *outcome* tells a
//! client that polls after a change whether to keep waiting; `awaited_version` is the version that this
//! client applied.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use berth_calendar::ScheduleCache;
use berth_planner::{explain, replicas};
use berth_proto::convert::{ProtoEnum, reason};
use berth_proto::time;
use berth_proto::v1::{self, ServiceOutcome};
use berth_state::State;
use berth_state::services::{CRASH_LOOP, Hold, InstanceStatus, Phase, ServiceStatus};
use berth_types::assignment::Discovery;
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{HealthCheck, JobSpec, ProgramSpec, Replicas, ScaleTarget, TaskSpec};
use berth_types::model::{Leadership, NodeState, ReplaceCause, RolloutState, RunState, Service};
use berth_types::name::pluralize;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::image::{describe_restrictions, digest_and_runtime, has_failed_restricted, image};
use super::run::instance_name;
use super::task::node_name;
use crate::raft_log::admission;

/// Maximum number of finished instances returned with a service.
const HISTORY_MAX: usize = 20;
/// Maximum length of an instance's messages, in bytes. With it, the largest service fits in one response.
const MESSAGE_BYTES_MAX: usize = 400;
/// Maximum number of warnings about nodes, which can all have the same problem.
const NETWORK_WARNINGS_MAX: usize = 8;

/// A service in one view of the state.
#[derive(Debug)]
pub(in crate::api) struct ServiceSnapshot<'a> {
    pub(in crate::api) job: JobHandle,
    state: &'a State,
    record: &'a Service,
    spec: &'a JobSpec,
    task: &'a TaskSpec,
    status: ServiceStatus,
}

impl<'a> ServiceSnapshot<'a> {
    /// Returns `None` if the job is not a service.
    pub(in crate::api) fn of(state: &'a State, job: JobHandle) -> Option<ServiceSnapshot<'a>> {
        let record = state.service(job)?;
        let spec: &JobSpec = state.spec(state.job(job).spec);

        Some(ServiceSnapshot {
            job,
            state,
            record,
            spec,
            task: spec.instance_task()?,
            status: state.service_status(job)?,
        })
    }

    /// Renders the service without its instances and warnings.
    pub(in crate::api) fn summary(&self, awaited_version: Option<u64>) -> v1::ServiceView {
        let job = self.state.job(self.job);
        let rollout = &self.record.rollout;

        let (outcome, failure) = self.outcome(awaited_version);
        v1::ServiceView {
            tenant: self.state.tenant(job.tenant).name.clone(),
            name: job.name.clone(),
            description: self.spec.metadata.description.clone(),
            owner: self.spec.metadata.owner.clone(),
            labels: self.spec.metadata.labels.clone(),
            version: job.version,
            status: self.overall_status().into(),
            settled: self.status.settled,
            desired: self.status.desired,
            ready: self.status.ready,
            updated: self.status.updated,
            scaling: self.spec.service.iter().map(|service| describe_scaling(&service.replicas)).collect(),
            health_check: self
                .task
                .service
                .iter()
                .map(|service| describe_check(&service.health.check))
                .collect(),
            ports: self.ports(),
            leader: self.leader(),
            update: Some(v1::ServiceUpdateView {
                state: rollout.state.to_proto(),
                version: rollout.version,
                started_at: Some(time::timestamp(rollout.started.0)),
                stable_version: self.record.stable.map(|stable| stable.version),
                failure: self.update_failure(),
            }),
            outcome: outcome.into(),
            failure,
            ..Default::default()
        }
    }

    fn ports(&self) -> Vec<v1::ServicePortView> {
        let leader = self.spec.leader();
        let ports =
            self.task.service.iter().flat_map(|service| &service.ports).map(|port| v1::ServicePortView {
                name: port.name.clone(),
                port: port.port.into(),
                protocol: port.protocol.to_proto(),
                publish: port.publish.map(u32::from),
                publish_leader: leader
                    .and_then(|leader| leader.publish.get(&port.name).copied())
                    .map(u32::from),
                publish_replicas: leader
                    .and_then(|leader| leader.publish_replicas.get(&port.name).copied())
                    .map(u32::from),
            });

        ports.collect()
    }

    pub(in crate::api) fn details(&self, awaited_version: Option<u64>) -> v1::ServiceView {
        let state = self.state;
        let runs = (self.job, Timestamp(0), RunHandle(0))..=(self.job, Timestamp::MAX, RunHandle(u64::MAX));
        let finished = state
            .index()
            .runs_of_job()
            .range(runs)
            .rev()
            .filter_map(|(_, _, run)| finished_instance(state, *run));

        let mut history: Vec<_> = finished.collect();
        history.sort_by_key(|instance| Reverse(time::timestamp_ms(instance.since)));
        history.truncate(HISTORY_MAX);

        v1::ServiceView {
            instances: self
                .status
                .instances
                .iter()
                .map(|status| unfinished_instance(state, status))
                .collect(),
            history,
            images: self.images(),
            warnings: self.warnings(),
            ..self.summary(awaited_version)
        }
    }

    /// Renders the images of the current version, with the runtimes of the instances that use them.
    fn images(&self) -> Vec<v1::ImageView> {
        let mut pins = self.state.service_images(self.job).cloned().unwrap_or_default();
        for instance in &self.status.instances {
            let Some(used) = self.state.tables().run_images().get(&instance.run) else { continue };
            for (name, own) in used.iter() {
                if let Some(pin) = pins.get_mut(name).filter(|pin| pin.digest == own.digest) {
                    pin.runtimes.extend(&own.runtimes);
                }
            }
        }

        pins.iter().map(|(name, pin)| image(name, pin)).collect()
    }

    /// Describes the container runtime's security restrictions, if an instance that is not ready has failed
    /// in a way that they can cause.
    fn restrictions(&self) -> Option<String> {
        let unready = self.status.instances.iter().filter(|instance| !instance.is_ready());
        let mut attempts = unready.flat_map(|instance| self.state.instance_attempts(instance.run));
        let has_failed = attempts.any(|(attempt, _)| has_failed_restricted(self.state, attempt));

        has_failed.then(|| format!("a failed instance {}", describe_restrictions(&self.task.security)))
    }

    fn leader(&self) -> Option<v1::ServiceLeaderView> {
        let lock = self.spec.leader()?.lock.clone();
        let Leadership { since, elections, .. } = self.record.leadership;

        let holder = self.status.instances.iter().find(|instance| instance.leader);
        let instance = holder
            .map(|holder| instance_name(&self.state.job(self.job).name, self.state.run(holder.run).cause));
        let since = (elections > 0).then(|| time::timestamp(since.0));

        Some(v1::ServiceLeaderView { lock, instance: instance.unwrap_or_default(), since, elections })
    }

    /// Returns the leader's lock if instances are ready, but none holds it.
    fn vacant_lock(&self) -> Option<&str> {
        let is_vacant = self.status.ready > 0 && self.record.leadership.holder.is_none();
        if !is_vacant {
            return None;
        }

        self.spec.leader().map(|leader| leader.lock.as_str())
    }

    /// Returns the instance that holds the leader's lock, if it is not ready.
    fn unready_leader(&self) -> Option<&InstanceStatus> {
        self.status.instances.iter().find(|instance| instance.leader && instance.phase != Phase::Ready)
    }

    pub(in crate::api) fn is_unhealthy(&self) -> bool {
        matches!(
            self.overall_status(),
            v1::ServiceStatus::Failing | v1::ServiceStatus::Degraded | v1::ServiceStatus::Paused
        )
    }

    /// Returns whether the service lacks ready instances or a ready leader.
    fn is_degraded(&self) -> bool {
        if self.status.ready < self.status.desired || self.vacant_lock().is_some() {
            return true;
        }

        self.status.desired > 0 && self.unready_leader().is_some()
    }

    /// Returns whether an update has failed, and the previous version does not become ready either.
    fn has_revert_stalled(&self) -> bool {
        if self.record.rollout.state != RolloutState::Reverting || !self.is_degraded() {
            return false;
        }

        // An instance that stays unready is replaced, and its successor has yet to stall.
        let start_timeout = self.task.service.as_ref().map(|service| service.health.start_timeout);
        let restored =
            || self.status.instances.iter().filter(|instance| !instance.outdated && !instance.is_draining());
        let reverted_at = self.state.job(self.job).updated;
        let is_late = start_timeout.is_some_and(|timeout| self.state.time() > reverted_at + timeout);
        restored().any(|instance| instance.stalled) || (is_late && !restored().any(InstanceStatus::is_ready))
    }

    fn overall_status(&self) -> v1::ServiceStatus {
        if !self.state.job(self.job).enabled {
            return if self.status.instances.is_empty() {
                v1::ServiceStatus::Stopped
            } else {
                v1::ServiceStatus::Stopping
            };
        }

        match self.record.rollout.state {
            RolloutState::Paused => v1::ServiceStatus::Paused,
            _ if self.crash_loop().is_some() => v1::ServiceStatus::Failing,
            // The update waits until the service has an instance.
            RolloutState::Rolling if self.status.settled => v1::ServiceStatus::Idle,
            RolloutState::Rolling => v1::ServiceStatus::Updating,
            RolloutState::Reverting if self.has_revert_stalled() => v1::ServiceStatus::Degraded,
            RolloutState::Reverting => v1::ServiceStatus::Reverting,
            _ if self.is_degraded() => v1::ServiceStatus::Degraded,
            RolloutState::Canary => v1::ServiceStatus::Canary,
            RolloutState::Done | RolloutState::Reverted if self.status.desired == 0 => {
                v1::ServiceStatus::Idle
            }
            RolloutState::Done | RolloutState::Reverted => v1::ServiceStatus::Healthy,
        }
    }

    /// Returns the values of `outcome` and `failure`. An update that fails is pending until it has been reverted.
    fn outcome(&self, awaited_version: Option<u64>) -> (ServiceOutcome, Option<v1::ServiceFailureView>) {
        let job = self.state.job(self.job);
        let rollout = &self.record.rollout;

        // Wait for old instances to shut down, except those on lost nodes, which may not finish for a long
        // time.
        let is_connected = |node| self.state.node(node).state == NodeState::Ready;
        let is_draining = self
            .status
            .instances
            .iter()
            .any(|instance| instance.is_draining() && instance.node.is_some_and(is_connected));

        // Do not wait for `absent` instances, whose nodes are out of service, as long as one instance is
        // ready.
        let is_available = self.status.ready + self.status.absent >= self.status.desired
            && (self.status.ready > 0 || self.status.desired == 0);

        // A client that waits for one version gets the outcome of that update, if it has one.
        match (awaited_version, rollout.state) {
            (Some(version), _) if version > job.version => return (ServiceOutcome::Pending, None),
            (Some(version), _) if version < rollout.version || !job.enabled => {
                return (ServiceOutcome::Superseded, None);
            }
            (Some(_), RolloutState::Paused) => return (ServiceOutcome::Failed, self.update_failure()),
            (Some(version), RolloutState::Reverting | RolloutState::Reverted)
                if version == rollout.version =>
            {
                // Report the failure once the previous version is back. If that is unhealthy too, it may
                // never happen.
                let is_reverted = rollout.state == RolloutState::Reverted && !is_draining;
                let has_finished = is_reverted || self.crash_loop().is_some() || self.has_revert_stalled();
                return if has_finished {
                    (ServiceOutcome::Failed, self.update_failure())
                } else {
                    (ServiceOutcome::Pending, None)
                };
            }
            // Unrelated replacements, such as recycling, may keep the service from ever settling.
            (Some(_), RolloutState::Done | RolloutState::Canary) if is_available && !is_draining => {
                return (ServiceOutcome::Succeeded, None);
            }
            _ => {}
        }

        match self.crash_loop() {
            Some(failure) => (ServiceOutcome::Failed, Some(failure)),
            None if self.status.at_rest => (ServiceOutcome::Succeeded, None),
            None => (ServiceOutcome::Pending, None),
        }
    }

    fn update_failure(&self) -> Option<v1::ServiceFailureView> {
        let failure = self.record.rollout.failure.as_ref()?;
        let last = self.state.run_with_id(failure.run).and_then(|run| last_failure(self.state, run));
        Some(v1::ServiceFailureView {
            reason: failure.reason.clone(),
            run: failure.run.to_string(),
            attempt: last.and_then(|last| last.attempt),
        })
    }

    /// Describes an instance that keeps crashing and that is not about to be replaced.
    fn crash_loop(&self) -> Option<v1::ServiceFailureView> {
        let instance = self.status.instances.iter().find(|instance| {
            instance.crashes >= CRASH_LOOP
                && instance.due.is_none()
                && !matches!(instance.phase, Phase::Ready | Phase::Draining)
        })?;

        let last = last_failure(self.state, instance.run)?;
        let name = &self.state.job(self.job).name;
        let reason = format!(
            "{name}-{} has crashed {} times in a row: {}",
            instance.index, instance.crashes, last.reason
        );
        Some(v1::ServiceFailureView { reason, ..last })
    }

    /// Describes the problems that nodes report with the paths to the service's instances.
    fn network_warnings(&self) -> Vec<String> {
        let tenant = self.state.job(self.job).tenant;
        let hosts: BTreeSet<_> = self.status.instances.iter().filter_map(|instance| instance.node).collect();
        let hosts = hosts.into_iter().filter_map(|node| self.state.tables().nodes().get(node));

        let mut warnings = Vec::new();
        let mut connected = BTreeSet::new();
        for node in hosts.filter(|node| node.state == NodeState::Ready) {
            connected.insert(node.name.as_str());
            let problem = node.unhealthy.as_ref().map(|unhealthy| shorten(unhealthy.text.clone()));
            warnings.extend(problem.map(|problem| format!("node {} is unhealthy: {problem}", node.name)));
        }

        for node in self.state.nodes_admitting(tenant).filter(|node| node.state == NodeState::Ready) {
            let listed = |attribute| Discovery::listed(&node.facts.attributes, attribute);
            let peers: Vec<&str> =
                listed(Discovery::UNREACHABLE_ATTRIBUTE).filter(|peer| connected.contains(peer)).collect();
            if !peers.is_empty() {
                warnings.push(format!(
                    "node {} cannot reach the instances on {}; ask an operator to run `berth operator doctor`",
                    node.name,
                    peers.join(", ")
                ));
            }

            let is_own = |port: &&str| self.spec.published_ports().any(|(_, own)| port.parse() == Ok(own));
            let saturated = listed(Discovery::SATURATED_ATTRIBUTE).filter(is_own);
            warnings.extend(saturated.map(|port| {
                format!(
                    "node {} is refusing connections to port {port} that exceed a limit; ask an operator to run `berth operator doctor`",
                    node.name
                )
            }));

            let occupied = listed(Discovery::OCCUPIED_ATTRIBUTE).filter(is_own);
            warnings.extend(occupied.map(|port| {
                format!(
                    "node {} cannot listen on port {port}; ask an operator to run `berth operator doctor`",
                    node.name
                )
            }));
        }

        warnings.truncate(NETWORK_WARNINGS_MAX);
        warnings
    }

    /// Warns if the loss of one node would take down all instances. `restart` is the command that restarts them.
    fn shared_node_warning(&self, restart: &str) -> Option<String> {
        let node = node_name(self.state, self.state.needlessly_shared_node(self.job, &self.status)?);
        let remedy = if self.task.volumes.is_empty() {
            format!("{restart} spreads them")
        } else {
            "their volumes keep them there".to_owned()
        };
        Some(format!("all instances run on node {node}, although another node has room; {remedy}"))
    }

    /// Warns of secrets that were deleted, or that changed after instances had read them.
    fn secret_warnings(&self, restart: &str) -> Vec<String> {
        let tenant = self.state.job(self.job).tenant;
        let live = self.status.instances.iter().filter_map(|instance| instance.attempt);
        let placed: Vec<Timestamp> = live.map(|attempt| self.state.attempt(attempt).placed).collect();

        let mut warnings = Vec::new();
        for name in self.task.secrets().collect::<BTreeSet<_>>() {
            let Some((_, secret)) = self.state.secret_for(tenant, &name) else {
                warnings.push(format!("secret `{name}` was deleted, so no instance can start; set it again"));
                continue;
            };

            let stale = placed.iter().filter(|placed| **placed < secret.changed).count();
            if stale > 0 {
                let instances = pluralize(stale, "instance");
                warnings.push(format!(
                    "secret `{name}` changed after {instances} had started; {restart} picks up the new value"
                ));
            }
        }

        warnings
    }

    /// Warns of variables that were deleted, or that changed after instances had been created.
    fn variable_warnings(&self, restart: &str) -> Vec<String> {
        let job = self.state.job(self.job);
        let Some(references) = self.state.references(job.spec) else { return Vec::new() };

        let mut warnings = Vec::new();
        for name in &references.variables {
            let Some((_, variable)) = self.state.variable_for(job.tenant, name) else {
                warnings.push(format!(
                    "variable `{name}` was deleted, so no new instance can start; set it again"
                ));
                continue;
            };

            let values =
                self.status.instances.iter().filter_map(|instance| self.state.run_values(instance.run));
            let fixed = values.filter_map(|values| values.variables.get(name));
            let stale = fixed.filter(|value| **value != variable.value).count();
            if stale > 0 {
                let instances = pluralize(stale, "instance");
                warnings.push(format!(
                    "variable `{name}` changed after {instances} had started; {restart} picks up the new value"
                ));
            }
        }

        warnings
    }

    fn warnings(&self) -> Vec<String> {
        let state = self.state;
        let job = self.state.job(self.job);
        let restart = format!("`berth service restart {}/{}`", state.tenant(job.tenant).name, job.name);

        let mut warnings = Vec::from_iter(admission::services::borrowing(
            state,
            job.tenant,
            &job.name,
            self.task,
            self.status.desired,
        ));
        if self.has_revert_stalled() {
            let cause = "the failed update is being reverted, but the previous version is not ready either";
            warnings.push(format!("{cause}; fix what both depend on, or apply a working version"));
        }
        warnings.extend(admission::services::closed_ports(state, job.tenant, self.spec));
        let nodes =
            self.status.instances.iter().filter_map(|instance| state.tables().nodes().get(instance.node?));
        warnings.extend(admission::services::unmeasured_memory(self.task, nodes.map(|node| &**node)));

        warnings.extend(replicas::rejected_schedules(state, &mut ScheduleCache::default(), self.job));
        warnings.extend(self.network_warnings());
        warnings.extend(self.shared_node_warning(&restart));
        warnings.extend(self.status.blocked.clone());

        warnings.extend(self.unready_leader_warning());
        warnings.extend(self.vacant_lock_warning());

        warnings.extend(self.secret_warnings(&restart));
        warnings.extend(self.variable_warnings(&restart));

        if let ProgramSpec::Container { image, .. } = &self.task.program
            && !image.to_string().contains('@')
        {
            warnings.push(format!(
                "pushing a new image as `{image}` does not update the service; {restart} resolves the tag again"
            ));
        }
        warnings.extend(self.restrictions());
        self.warn_of_lost_volumes(&mut warnings);

        warnings
    }

    fn unready_leader_warning(&self) -> Option<String> {
        let leader = self.unready_leader()?;
        let name = &self.state.job(self.job).name;
        let phase = leader.phase.as_str();

        Some(format!("the leader {name}-{} is {phase}, so writes may fail or block", leader.index))
    }

    fn vacant_lock_warning(&self) -> Option<String> {
        let lock = self.vacant_lock()?;
        if self.state.are_locks_suspended(self.job, self.state.time()) {
            return Some(format!(
                "no instance can acquire `{lock}` until the sessions from before the restore have expired"
            ));
        }

        Some(format!(
            "no instance holds the lock `{lock}`, so connections to the leader wait; if this lasts, check the \
             logs, and that `leader.lock` is the key that the application acquires"
        ))
    }

    /// Adds a warning for each lost node whose volumes keep instances from starting elsewhere.
    fn warn_of_lost_volumes(&self, warnings: &mut Vec<String>) {
        let lost = self
            .status
            .instances
            .iter()
            .filter(|instance| instance.phase == Phase::Lost && self.task.writes_volume());
        for node in lost.filter_map(|instance| instance.node).collect::<BTreeSet<_>>() {
            let node = node_name(self.state, node);
            warnings.push(format!(
                "instances wait for the lost node {node}, which has their volumes; after `berth node remove --dead \
                 {node}`, they start elsewhere with empty volumes"
            ));
        }
    }
}

/// Renders what finished and unfinished instances have in common.
fn instance(state: &State, handle: RunHandle) -> v1::ServiceInstanceView {
    let run = state.run(handle);
    let attempts = || state.instance_attempts(handle).map(|(_, attempt)| attempt);
    let latest = state.instance_attempts(handle).next().map(|(attempt, _)| attempt);
    let (image_digest, runtime) = digest_and_runtime(state, latest);

    v1::ServiceInstanceView {
        image_digest,
        runtime,
        name: instance_name(&state.job(run.job).name, run.cause),
        index: run.cause.instance_index().unwrap_or_default(),
        run: run.id.to_string(),
        version: run.version,
        created_at: Some(time::timestamp(run.created.0)),
        node: attempts().next().map(|latest| node_name(state, latest.node)).unwrap_or_default(),
        attempt: attempts().find(|attempt| attempt.started.is_some()).map(|attempt| attempt.number),
        restarts: attempts().next().map_or(0, |latest| state.restarts(latest.task)),
        last_failure: last_failure(state, handle),
        ..Default::default()
    }
}

fn unfinished_instance(state: &State, status: &InstanceStatus) -> v1::ServiceInstanceView {
    let view = instance(state, status.run);
    let run = state.run(status.run);

    let message = match status.phase {
        Phase::Waiting => {
            let wait = run.step_handles().next().and_then(|step| explain::step_wait_reason(state, step));
            wait.map(|wait| reason::wait_to_proto(&wait).text)
        }
        Phase::Starting | Phase::Unready => {
            let health = status.attempt.and_then(|attempt| state.tables().health().get(&attempt));
            let message = health.map(|health| &health.status.message).filter(|message| !message.is_empty());
            message.map(|message| format!("health check: {message}"))
        }
        Phase::Backoff => view.last_failure.as_ref().map(|failure| failure.reason.clone()),
        Phase::Lost => Some(describe_loss(state, status)),
        Phase::Ready => describe_hold(state, status),
        Phase::Draining => None,
    };

    let replaced = match &run.state {
        RunState::Cancelling { by, .. } => by.clone(),
        _ => status.due.map(|cause| cause.to_string()).unwrap_or_default(),
    };

    v1::ServiceInstanceView {
        state: instance_state(status.phase).into(),
        since: Some(time::timestamp(status.since.0)),
        outdated: status.outdated,
        leader: status.leader,
        message: shorten(message.unwrap_or_default()),
        replaced,
        ..view
    }
}

/// Explains an instance whose node is disconnected. While the node is being given time to return, also names
/// the command that replaces the instance at once.
fn describe_loss(state: &State, status: &InstanceStatus) -> String {
    match status.node {
        Some(node) if status.is_in_grace_period() => format!(
            "its node is disconnected, and is given some time to return; to replace it now, run `berth node drain {}`",
            node_name(state, node)
        ),
        Some(_) | None => "its node is disconnected".to_owned(),
    }
}

/// Explains why an instance that should be replaced keeps running, and how to force its replacement. Returns
/// `None` if nothing holds it up, or if it only waits for its turn in the rollout.
fn describe_hold(state: &State, status: &InstanceStatus) -> Option<String> {
    let (reason, remedy) = match status.hold? {
        Hold::Turn => return None,
        Hold::Stalled(index) => (
            format!("the new instance with index {index} is not coming up"),
            "raise `update.max_parallel` or, if it has no room, apply `update.overlap: false`".to_owned(),
        ),
        Hold::Unavailable(count) => (
            format!("the service is short of {}", pluralize(count, "healthy instance")),
            format!("apply `update.max_parallel: {}`", count + 1),
        ),
        Hold::LastReady => (
            "it is the last ready instance, and its successor has no room".to_owned(),
            "apply `update.overlap: false`".to_owned(),
        ),
    };

    let cause = status.due?;
    let remedy = match cause {
        ReplaceCause::Drain => {
            format!("run `berth node drain {} --deadline 1s`", node_name(state, status.node?))
        }
        _ => remedy,
    };

    Some(format!("its replacement ({cause}) waits because {reason}; to stop it anyway, {remedy}"))
}

fn finished_instance(state: &State, run: RunHandle) -> Option<v1::ServiceInstanceView> {
    let RunState::Ended { reason, at } = &state.run(run).state else { return None };
    let replaced =
        if let EndReason::Cancelled(cause) = reason { cause.to_string() } else { reason.to_string() };
    Some(v1::ServiceInstanceView {
        state: v1::ServiceInstanceState::Ended.into(),
        since: Some(time::timestamp(at.0)),
        replaced,
        ..instance(state, run)
    })
}

fn last_failure(state: &State, run: RunHandle) -> Option<v1::ServiceFailureView> {
    let (attempt, reason) = state.last_instance_failure(run)?;
    let description = if reason.is_success() {
        "exited with code 0".to_owned()
    } else if *reason == EndReason::Fenced {
        format!("{reason}: killed because it was the leader and its session was not renewed in time")
    } else {
        shorten(reason.to_string())
    };

    Some(v1::ServiceFailureView {
        reason: description,
        run: state.run(run).id.to_string(),
        attempt: Some(state.attempt(attempt).number),
    })
}

fn shorten(text: String) -> String {
    if text.len() <= MESSAGE_BYTES_MAX {
        text
    } else {
        format!("{}...", &text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)])
    }
}

fn describe_scaling(replicas: &Replicas) -> String {
    let scaling = match replicas {
        Replicas::Fixed(_) => return String::new(),
        Replicas::PerNode => return "one per node".to_owned(),
        Replicas::Auto(scaling) => scaling,
    };

    let target = match &scaling.target {
        None => String::new(),
        Some(ScaleTarget::Cpu(percent)) => format!(", at {percent}% CPU"),
        Some(ScaleTarget::Connections(count)) => format!(", at {} each", pluralize(*count, "connection")),
        Some(ScaleTarget::Metric { name, value_milli }) => {
            format!(", at {name} {} each", *value_milli as f64 / 1000.0)
        }
    };

    let schedule = if scaling.schedule.is_empty() { "" } else { ", with a schedule" };
    format!("{} to {}{target}{schedule}", scaling.min, scaling.max)
}

fn describe_check(check: &HealthCheck) -> String {
    match check {
        HealthCheck::Running => "the process is running".to_owned(),
        HealthCheck::Tcp { port } => format!("TCP on port {port}"),
        HealthCheck::Http { port, path, .. } => format!("GET {path} on port {port}"),
        HealthCheck::Command(command) => shorten(command.join(" ")),
        HealthCheck::Notify { watchdog: None } => "sd_notify".to_owned(),
        HealthCheck::Notify { watchdog: Some(_) } => "sd_notify with a watchdog".to_owned(),
    }
}

fn instance_state(phase: Phase) -> v1::ServiceInstanceState {
    match phase {
        Phase::Waiting => v1::ServiceInstanceState::Waiting,
        Phase::Starting => v1::ServiceInstanceState::Starting,
        Phase::Ready => v1::ServiceInstanceState::Ready,
        Phase::Unready => v1::ServiceInstanceState::Unready,
        Phase::Backoff => v1::ServiceInstanceState::Backoff,
        Phase::Lost => v1::ServiceInstanceState::Lost,
        Phase::Draining => v1::ServiceInstanceState::Draining,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_state::testing::{Cluster, submit};
    use berth_types::command::{AttemptUpdate, Command, HealthReport};
    use berth_types::fixtures;
    use berth_types::id::NodeHandle;
    use berth_types::model::HealthStatus;
    use berth_types::time::Millis;

    use super::*;

    const WEB: JobHandle = JobHandle(0);

    fn web(label: &str) -> JobSpec {
        let mut spec = fixtures::service("web", 1);
        if let ProgramSpec::Fake(program) = &mut spec.tasks[0].program {
            program.output = label.to_owned();
        }
        Arc::make_mut(spec.service.as_mut().unwrap()).update.auto_revert = true;
        spec
    }

    /// Acts as the leader and the node for ten seconds, in which all instances are ready, or none is.
    fn step(cluster: &mut Cluster, node: NodeHandle, ready: bool) {
        for instance in cluster.state.service_status(WEB).unwrap().instances {
            match instance.attempt {
                Some(attempt) if cluster.state.index().stopping().contains(&attempt) => {
                    cluster.end(attempt, EndReason::FailedSignal(15));
                }
                Some(attempt) => {
                    cluster.report(attempt, AttemptUpdate::Started { at: cluster.now, ports: Vec::new() });
                    let attempts = vec![(attempt, HealthStatus { ready, ..HealthStatus::default() })];
                    let epoch = cluster.state.node(node).epoch;
                    cluster.execute(Command::RecordHealth(HealthReport { node, epoch, attempts }));
                }
                None => drop(cluster.place(cluster.task(instance.run, 0, 0), node)),
            }
        }
        cluster.sleep(Millis::from_secs(10));
        cluster.advance();
        cluster.advance_all();
    }

    #[test]
    fn revert_to_a_version_that_is_not_ready_either_is_unhealthy() {
        let mut cluster = Cluster::new();
        let node = cluster.node("n");
        cluster.execute(submit(web("good"), None));
        (0..10).for_each(|_| step(&mut cluster, node, true));

        cluster.execute(submit(web("bad"), None));
        (0..100).for_each(|_| step(&mut cluster, node, false));
        for _ in 0..50 {
            step(&mut cluster, node, false);
            let service = ServiceSnapshot::of(&cluster.state, WEB).unwrap();
            assert_eq!(service.record.rollout.state, RolloutState::Reverting);
            assert!(service.is_unhealthy());
            assert_eq!(service.outcome(Some(2)).0, ServiceOutcome::Failed);
            assert!(service.warnings().iter().any(|warning| warning.contains("not ready either")));
        }

        (0..50).for_each(|_| step(&mut cluster, node, true));
        assert_eq!(
            ServiceSnapshot::of(&cluster.state, WEB).unwrap().overall_status(),
            v1::ServiceStatus::Healthy
        );
    }
}
