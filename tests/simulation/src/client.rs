//! Simulated users. Their client uses the SDK's retry logic. When it gives up, the user resubmits with the
//! same idempotency key.
//!
//! While faults are injected, `on_next_request` generates random commands. Each is retried until a server
//! acknowledges it. Requests are never removed: events identify one by its position in `Client::pending`, and
//! the final checks verify that no acknowledged write was lost. An `attempt` of a request is one
//! transmission, numbered from 1, by which late responses and timeouts are recognized.

mod erasure;
pub(crate) mod pipelines;
pub(crate) mod services;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_client::retry::{Candidates as RetryOptions, Failure, GiveUp, RetryState};
use berth_scheduler::raft_log::Request;
use berth_state::State;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{
    Command, DrainRequest, MarkTask, Origin, RetryRun, Submit, TenantInTree, UpdateMask,
};
use berth_types::fixtures::image_report;
use berth_types::id::{RequestId, RunId};
use berth_types::job_spec::{Pattern, Recurrence};
use berth_types::model::RunState;
use berth_types::resources::CPU;
use berth_types::time::Millis;

use crate::agent::AGENTS;
use crate::client::services::Phase;
use crate::client::workload::{CPU_MAX, SEMAPHORES, TENANTS};
use crate::options::Options;
use crate::runtime::events::Event;
use crate::runtime::network::Endpoint;
use crate::runtime::random::Random;
use crate::simulation::{EPOCH, Simulation};

/// The client fails over to another server after this long without a response.
const REQUEST_TIMEOUT_MS: u64 = 1_500;
/// The client gives up after this long, and the user resubmits.
const DEADLINE_MS: u64 = 15_000;

/// A sentinel reply for a request that a restore may have undone. It cannot be confused with a real reply,
/// because the client retries this rejection instead of recording it.
const ABANDONED: Reply = Reply::Rejected(Rejection::StaleClusterEpoch);

/// A server's response.
#[derive(Debug)]
pub(crate) enum Response {
    /// Applied at this log index.
    Applied(u64, Box<Reply>),
    /// Not applied. Includes the leader's ID, if known.
    NotLeader(Option<u64>),
    /// Not applied. The client may retry after this many milliseconds.
    Busy(u64),
    /// The request may have been applied.
    Unknown,
}

impl Response {
    pub(crate) fn trace_code(&self) -> u64 {
        match self {
            Response::Applied(index, _) => 1 + (index << 8),
            Response::NotLeader(hint) => 2 + (hint.unwrap_or(0) << 8),
            Response::Busy(_) => 3,
            Response::Unknown => 4,
        }
    }
}

#[derive(Debug)]
pub(crate) struct PendingRequest {
    key: RequestId,
    command: Command,
    attempts: u32,
    retry: RetryState<u64>,
    deadline: u64,
    /// The log index at which the request was applied, and its reply.
    pub(crate) response: Option<(u64, Reply)>,
}

#[derive(Debug)]
pub(crate) struct Client {
    random: Random,
    request_every: u64,
    schedules_per_mille: u64,
    pub(crate) services: Phase,
    /// Every request so far, including the acknowledged ones.
    pending: Vec<PendingRequest>,
    unacknowledged: usize,
    /// The server that last applied a request. New requests go there first.
    preferred: u64,
    runs: Vec<RunId>,
    /// The most recently applied schedules, by tenant and job.
    schedules: BTreeMap<(String, String), Recurrence>,
    /// The latest request of the operator who erases tenants.
    erasure_request: Option<usize>,
}

impl Client {
    pub(crate) fn new(options: &Options) -> Client {
        Client {
            random: Random::new(options.seed, "workload"),
            request_every: options.request_every,
            schedules_per_mille: options.schedules_per_mille,
            services: if options.services { Phase::Changing } else { Phase::Absent },
            pending: Vec::new(),
            unacknowledged: 0,
            preferred: 1,
            runs: Vec::new(),
            schedules: BTreeMap::new(),
            erasure_request: None,
        }
    }

    /// Builds the request to send to a server. It is identical on every attempt.
    pub(crate) fn request(&self, request: usize) -> Request {
        let pending = &self.pending[request];
        Request {
            key: Some(pending.key),
            actor: "user ann".to_owned(),
            origin: Origin::Client,
            command: pending.command.clone(),
            from: "10.0.0.1".to_owned(),
        }
    }

    /// Returns true if every request has been acknowledged.
    pub(crate) fn is_idle(&self) -> bool {
        self.unacknowledged == 0
    }

    /// Returns the number of unacknowledged requests.
    pub(crate) fn pending_count(&self) -> usize {
        self.unacknowledged
    }

    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = (RequestId, &Command, u64, &Reply)> {
        self.pending.iter().filter_map(|pending| {
            let (index, reply) = pending.response.as_ref()?;
            Some((pending.key, &pending.command, *index, reply))
        })
    }

    /// Returns the number of requests so far, which is also the number of the next one.
    pub(crate) fn request_count(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn reply(&self, request: usize) -> Option<&Reply> {
        self.pending[request].response.as_ref().map(|(_, reply)| reply)
    }

    /// Gives up on all requests that are not known to be in a backup that ends at this log index.
    pub(crate) fn abandon_requests_after(&mut self, index: u64) {
        for pending in &mut self.pending {
            if pending.response.as_ref().is_none_or(|(applied, _)| *applied > index) {
                pending.response = Some((index, ABANDONED));
            }
        }
        self.unacknowledged = 0;
    }

    pub(crate) fn is_abandoned(&self, request: usize) -> bool {
        self.reply(request) == Some(&ABANDONED)
    }

    fn add(&mut self, command: Command, now: u64) -> usize {
        let key = match &command {
            Command::Submit(Submit { start: Some(key), .. }) => *key,
            _ => RequestId(self.random.next_u128()),
        };

        let retry = RetryState::new(self.preferred, true);
        self.pending.push(PendingRequest {
            key,
            command,
            attempts: 0,
            retry,
            deadline: now + DEADLINE_MS,
            response: None,
        });
        self.unacknowledged += 1;
        self.pending.len() - 1
    }

    /// Returns the user's next command, and how long to wait before it is sent.
    fn next_command(&mut self, now: u64) -> (Command, u64) {
        let tenant = self.random.pick(&TENANTS);
        if self.random.chance(self.schedules_per_mille) {
            return self.next_schedule_command(tenant, now);
        }
        if self.services == Phase::Changing && self.random.chance(500) {
            return (services::next_command(&mut self.random), 0);
        }

        // The width of each range is the percentage of commands of that kind.
        let node = format!("node-{}", self.random.below(AGENTS as u64));
        let command = match self.random.below(100) {
            0..=54 => {
                let name = workload::job_name(&mut self.random);
                let spec = workload::job(&mut self.random, tenant, &name);
                let start = Some(RequestId(self.random.next_u128()));
                Command::Submit(Submit {
                    tenant: tenant.to_owned(),
                    job: name,
                    spec: Some(spec),
                    start,
                    ..Submit::default()
                })
            }
            55..=56 => self.apply_child(tenant),
            57..=59 => semaphore(tenant, self.random.pick(&SEMAPHORES), self.random.pick(&[1, 2, 4])),
            60..=69 => {
                let job = workload::job_name(&mut self.random);
                let start = Some(RequestId(self.random.next_u128()));
                Command::Submit(Submit {
                    tenant: tenant.to_owned(),
                    job,
                    spec: None,
                    start,
                    ..Submit::default()
                })
            }
            70..=76 if !self.runs.is_empty() => {
                Command::CancelRun { run: self.recent_run(6), skip_finally: false }
            }
            77..=79 if !self.runs.is_empty() => {
                let run = self.recent_run(20);
                let from = self.random.pick(&[None, None, Some(workload::FIRST_TASK)]);
                let from = from.into_iter().map(str::to_owned).collect();
                let downstream = self.random.chance(500);
                Command::RetryRun(RetryRun { run, from, current: false, downstream, repair: None })
            }
            80 if !self.runs.is_empty() => {
                let run = self.recent_run(20);
                let task = workload::FIRST_TASK.to_owned();
                let succeeded = self.random.chance(500);
                Command::MarkTask(MarkTask { run, task, succeeded, note: String::new(), outputs: Vec::new() })
            }
            70..=82 => {
                Command::StopJob { tenant: tenant.to_owned(), job: workload::job_name(&mut self.random) }
            }
            83..=87 => {
                let stop_after = self.random.pick(&[None, Some(Millis(0)), Some(Millis(1_000))]);
                Command::DrainNode { node, drain: Some(DrainRequest { stop_after, force: false }) }
            }
            88..=94 => Command::DrainNode { node, drain: None },
            95 => Command::RemoveNode { node, dead: false },
            96 => Command::AdmitNode { node },
            97 => Command::SetMaintenance {
                duration: self.random.pick(&[None, Some(Millis(4_000)), Some(Millis(15_000))]),
            },
            _ => limit(tenant, CPU_MAX + self.random.below(8_000)),
        };
        (command, 0)
    }

    fn apply_child(&mut self, tenant: &str) -> Command {
        let spec = workload::child(&mut self.random, tenant);
        Command::Submit(Submit {
            tenant: tenant.to_owned(),
            job: spec.name.clone(),
            spec: Some(spec),
            ..Submit::default()
        })
    }

    /// Picks one of the most recent runs, some of which may still be active.
    fn recent_run(&mut self, window: u64) -> RunId {
        let behind = self.random.below(window).min(self.runs.len() as u64 - 1);
        self.runs[self.runs.len() - 1 - usize::try_from(behind).expect("the index is in bounds")]
    }

    /// Returns a command that creates, replaces or stops a schedule. It is often timed just before the old
    /// schedule would fire.
    fn next_schedule_command(&mut self, tenant: &str, now: u64) -> (Command, u64) {
        let spec = workload::scheduled(&mut self.random, tenant);
        let key = (tenant.to_owned(), spec.name.clone());
        if self.random.chance(100) {
            self.schedules.remove(&key);
            return (Command::StopJob { tenant: key.0, job: key.1 }, 0);
        }

        let Some(schedule) = &spec.schedule else { unreachable!("the spec has a schedule") };
        let before = self.schedules.insert(key, schedule.when.clone());
        let wait = match before.as_ref().map(|when| &when.patterns[..]) {
            Some([Pattern::Every(Millis(period))]) => {
                let early = self.random.between(1, 60);
                let until_next_fire = period - (EPOCH + now) % period;
                until_next_fire.saturating_sub(early)
            }
            _ => 0,
        };

        let tenant = tenant.to_owned();
        let job = spec.name.clone();
        (Command::Submit(Submit { tenant, job, spec: Some(spec), start: None, ..Submit::default() }), wait)
    }
}

fn limit(tenant: &str, cpu: u64) -> Command {
    let mut update = TenantInTree::new(tenant);
    update.spec.limit.insert(CPU.to_owned(), cpu);
    Command::ApplyTenants {
        tenants: vec![(update, UpdateMask::of(&["limit.cpu"]))],
        force: false,
        admin: None,
    }
}

fn semaphore(tenant: &str, name: &str, permits: u32) -> Command {
    Command::SetSemaphore {
        tenant: tenant.to_owned(),
        name: name.to_owned(),
        permits: Some(permits),
        description: None,
    }
}

/// Returns a command that gives two tenants a guarantee. The third tenant only uses spare capacity.
fn guarantees() -> Command {
    let tenants = TENANTS[1..].iter().map(|name| {
        let mut tenant = TenantInTree::new(name);
        tenant.policy.guarantee.insert(CPU.to_owned(), 2 * CPU_MAX);
        tenant.spec.limit.insert(CPU.to_owned(), 6_000);
        tenant
    });
    Command::replace_tenants(tenants.collect(), true)
}

impl Simulation {
    /// Sends the initial requests, which create the tenants, their semaphores and their child jobs.
    pub(crate) fn start_client(&mut self) {
        if self.options.has_pipelines() {
            return self.events.schedule(0, Event::NextRequest);
        }

        for (at, tenant) in (0u64..).zip(&TENANTS[1..]) {
            self.submit_request(limit(tenant, 6_000), 200 * (at + 1));
        }
        for tenant in TENANTS {
            for name in SEMAPHORES {
                self.submit_request(semaphore(tenant, name, 2), 2_500);
            }
            let child = self.client.apply_child(tenant);
            self.submit_request(child, 3_000);
        }

        let seconds = u32::try_from(self.client.random.between(5, 9)).expect("the value is small");
        self.submit_request(Command::SetStopAfter { seconds }, 100);
        // Only work within a guarantee preempts, so four in five clusters have some.
        if seconds != 6 {
            self.submit_request(guarantees(), 3_000);
        }

        if self.options.services {
            self.apply_working_services(2_500);
        }
        self.events.schedule(3_000, Event::NextRequest);
    }

    pub(crate) fn on_next_request(&mut self) {
        if self.quiet {
            return;
        }
        if self.options.has_pipelines() {
            self.operate_pipelines();
            return self.events.schedule(self.now + pipelines::TURN_MS, Event::NextRequest);
        }

        let (command, wait) = self.client.next_command(self.now);
        self.submit_request(command, wait);
        self.report_image();
        self.replace_tenant();

        let gap = self.client.random.gap(self.client.request_every);
        self.events.schedule(self.now + gap, Event::NextRequest);
    }

    /// Reports an ever-changing digest for the newest live attempt. Simulated agents have no stager, so the client stands in
    /// for it. The state's invariants check that each run and each release keeps one digest.
    fn report_image(&mut self) {
        let Some(attempt) = self.history.lock().latest().index().live_attempts().max() else { return };
        let [content, ..] = self.now.to_le_bytes();
        self.submit_request(Command::PinImage(image_report(attempt, content)), 0);
    }

    /// After the faults are healed, raises every limit, admits and undrains every node, and ends any
    /// maintenance window.
    pub(crate) fn finish_client(&mut self) {
        for tenant in TENANTS {
            self.submit_request(limit(tenant, 100_000), 0);
            for name in SEMAPHORES {
                self.submit_request(semaphore(tenant, name, 16), 0);
            }
        }

        for node in 0..AGENTS {
            let node = format!("node-{node}");
            self.submit_request(Command::AdmitNode { node: node.clone() }, 0);
            self.submit_request(Command::DrainNode { node, drain: None }, 0);
        }
        self.submit_request(Command::SetMaintenance { duration: None }, 0);
    }

    /// After the faults are healed, declares replaced hosts dead. Such a host lost its data directory in a
    /// power failure, so it rejoined as a new node under the same name.
    pub(crate) fn remove_dead_hosts(&mut self) {
        if !self.client.is_idle() {
            return;
        }

        let replaced: BTreeSet<String> = {
            let history = self.history.lock();
            history.latest().index().replaced().iter().map(|(name, _)| name.clone()).collect()
        };
        for node in replaced {
            self.submit_request(Command::RemoveNode { node, dead: true }, 0);
        }
    }

    /// Admits the nodes that are missing. A removal that the faults have delayed can arrive after `finish_client`.
    pub(crate) fn readmit_nodes(&mut self) {
        if !self.client.is_idle() {
            return;
        }

        for number in 0..AGENTS {
            let node = format!("node-{number}");
            if self.history.lock().latest().node_named(&node).is_none() {
                self.submit_request(Command::AdmitNode { node }, 0);
            }
        }
    }

    /// Stops all schedules.
    pub(crate) fn stop_schedules(&mut self) {
        let jobs = |state: &State| {
            let with_cursor = state.tables().jobs().iter().filter(|(_, job)| job.cursor.is_some());
            let named = with_cursor.map(|(_, job)| (state.tenant(job.tenant).name.clone(), job.name.clone()));
            named.collect::<Vec<_>>()
        };
        let jobs = jobs(self.history.lock().latest());
        for (tenant, job) in jobs {
            self.submit_request(Command::StopJob { tenant, job }, 0);
        }
    }

    pub(crate) fn submit_request(&mut self, command: Command, wait: u64) {
        self.counts.requests += 1;
        let request = self.client.add(command, self.now + wait);
        let server = self.client.preferred;
        self.events.schedule(self.now + wait, Event::SendRequest { request, attempt: 1, server });
    }

    pub(crate) fn on_send_request(&mut self, request: usize, attempt: u32, server: u64) {
        let pending = &mut self.client.pending[request];
        if pending.response.is_some() || pending.attempts >= attempt {
            return;
        }

        pending.attempts = attempt;
        self.counts.repeated_requests += u64::from(attempt > 1);

        if !self.network.is_partitioned(Endpoint::Client, Endpoint::Server(server))
            && !self.network.drops_message()
        {
            let at = self.now + self.network.delay();
            self.events.schedule(at, Event::Request { request, attempt, server });
        }
        self.events.schedule(self.now + REQUEST_TIMEOUT_MS, Event::RequestTimeout { request, attempt });
    }

    pub(crate) fn on_request_timeout(&mut self, request: usize, attempt: u32) {
        let pending = &self.client.pending[request];
        if pending.response.is_none() && pending.attempts == attempt {
            self.fail_over(request, Failure { no_leader: false, maybe_applied: true }, None);
        }
    }

    fn fail_over(&mut self, request: usize, failure: Failure, leader: Option<u64>) {
        let chance = u8::try_from(self.client.random.below(256)).expect("the value is below 256");
        let remaining = self.time_left(request);
        let retry = &mut self.client.pending[request].retry;
        let options = RetryOptions {
            leader,
            next: retry.server() % self.options.servers() + 1,
            servers: usize::from(u8::try_from(self.options.servers()).expect("there are few servers")),
        };

        let pause = retry.fail_over(failure, options, remaining, chance);
        self.retry_request(request, pause);
    }

    fn time_left(&self, request: usize) -> Duration {
        Duration::from_millis(self.client.pending[request].deadline.saturating_sub(self.now))
    }

    /// Retries after the backoff. If the retries are exhausted, the user starts over.
    fn retry_request(&mut self, request: usize, pause: Result<Duration, GiveUp>) {
        let now = self.now;
        let preferred = self.client.preferred;
        let pending = &mut self.client.pending[request];
        let pause = pause.unwrap_or_else(|_| {
            pending.retry = RetryState::new(preferred, true);
            pending.deadline = now + DEADLINE_MS;
            Duration::from_millis(100)
        });

        let attempt = pending.attempts + 1;
        let server = *pending.retry.server();
        let wait = u64::try_from(pause.as_millis()).expect("less than the deadline");
        self.events.schedule(now + wait, Event::SendRequest { request, attempt, server });
    }

    pub(crate) fn on_response(&mut self, request: usize, attempt: u32, server: u64, response: Response) {
        // A failure of an earlier attempt needs no retry, because the client has already sent one.
        let late = self.client.pending[request].attempts != attempt;
        let leaderless = |maybe_applied| Failure { no_leader: true, maybe_applied };

        match response {
            Response::Applied(_, reply) if is_transient(&reply) => {
                if !late {
                    self.fail_over(request, leaderless(false), None);
                }
            }
            Response::Applied(index, reply) => {
                self.client.preferred = server;
                self.on_acknowledged(request, index, *reply);
            }
            Response::NotLeader(_) | Response::Busy(_) | Response::Unknown if late => {}
            Response::NotLeader(hint) => self.fail_over(request, leaderless(false), hint),
            Response::Busy(wait) => {
                let left = self.time_left(request);
                let pause =
                    self.client.pending[request].retry.on_overloaded(Duration::from_millis(wait), left);
                self.retry_request(request, pause);
            }
            Response::Unknown => self.fail_over(request, leaderless(true), None),
        }
    }

    /// Records a reply, and checks it against earlier replies and against the state.
    fn on_acknowledged(&mut self, request: usize, index: u64, reply: Reply) {
        let pending = &mut self.client.pending[request];
        let is_erased = self.history.lock().erased.requests.contains(&pending.key);
        if let Some((_, first)) = &pending.response {
            // Rejections are not cached by idempotency key, so a retry of a rejected request may get a
            // different reply.
            let rejected = |reply: &Reply| matches!(reply, Reply::Rejected(_));
            if *first != reply && !rejected(first) && !rejected(&reply) && !is_erased {
                let message = format!(
                    "one idempotency key got two replies: {first:?} and {reply:?} to {:?}",
                    pending.command
                );
                self.fail(message);
            }
            return;
        }

        pending.response = Some((index, reply.clone()));
        self.client.unacknowledged -= 1;
        let command = pending.command.clone();
        if let Reply::Submitted { run: Some(run), .. } = reply {
            self.client.runs.push(run);
        }

        if is_erased {
            return;
        }
        let wrong = find_lost_write(self.history.lock().latest(), &command, &reply);
        if let Some(message) = wrong {
            self.fail(message);
        }
    }
}

/// Returns true for transient rejections that are unrelated to the request itself.
fn is_transient(reply: &Reply) -> bool {
    matches!(reply, Reply::Rejected(Rejection::StaleTerm | Rejection::StaleClusterEpoch))
}

/// Returns a description of the problem if an acknowledged write is missing from the state.
pub(crate) fn find_lost_write(state: &State, command: &Command, reply: &Reply) -> Option<String> {
    if let Reply::Submitted { job, run, .. } = reply {
        let has_job = state.tables().jobs().get(*job).is_some();
        let has_run = run.is_none_or(|run| {
            state.run_with_id(run).is_some() || state.tables().summaries().get(&run).is_some()
        });
        if has_job && has_run {
            return None;
        }
        return Some(format!("acknowledged write was lost: {command:?} as {reply:?}"));
    }

    if let (Command::CancelRun { run, .. }, Reply::Done) = (command, reply) {
        // A later request may have retried the run.
        let cancelled = state.run(state.run_with_id(*run)?);
        if cancelled.state == RunState::Active && cancelled.retries.is_none() {
            return Some(format!("cancelled run {run} is still active"));
        }
    }
    None
}
