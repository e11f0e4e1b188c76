//! The users. Their client follows the rounds of the SDK. When it gives up, they ask again with the same key.

mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_client::round::{GivenUp, Options as Ways, Passed, Round};
use berth_scheduler::raft_log::Request;
use berth_state::State;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{
    Command, DrainRequest, MarkTask, Origin, RetryRun, Submit, TenantInTree, TenantSpec,
};
use berth_types::id::{RequestId, RunId};
use berth_types::job_spec::{Pattern, When};
use berth_types::model::RunState;
use berth_types::resources::CPU;
use berth_types::time::Millis;

use crate::agent::AGENTS;
use crate::client::workload::{CPU_MAX, TENANTS};
use crate::options::Options;
use crate::runtime::events::Event;
use crate::runtime::network::Site;
use crate::runtime::random::Random;
use crate::server::SERVERS;
use crate::simulation::{EPOCH, Simulation};

/// After this time without an answer, the client asks another server.
const PATIENCE_MS: u64 = 1_500;
/// After this time the client gives up, and the user asks again.
const DEADLINE_MS: u64 = 15_000;

/// The answer of a server.
#[derive(Debug)]
pub(crate) enum Answer {
    /// Applied at this log index.
    Applied(u64, Box<Reply>),
    /// Nothing was done. The number is that of the leader, if it is known.
    NotLeader(Option<u64>),
    /// Nothing was done. The client may ask again after this many milliseconds.
    Busy(u64),
    /// The request may have been applied.
    Unknown,
}

impl Answer {
    pub(crate) fn word(&self) -> u64 {
        match self {
            Answer::Applied(index, _) => 1 + (index << 8),
            Answer::NotLeader(hint) => 2 + (hint.unwrap_or(0) << 8),
            Answer::Busy(_) => 3,
            Answer::Unknown => 4,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Asked {
    key: RequestId,
    command: Command,
    tries: u32,
    round: Round<u64>,
    deadline: u64,
    /// The log index at which the request was applied, and the answer.
    pub(crate) answer: Option<(u64, Reply)>,
}

#[derive(Debug)]
pub(crate) struct Client {
    random: Random,
    ask_every: u64,
    schedules_per_mille: u64,
    asked: Vec<Asked>,
    open: usize,
    prefers: u64,
    runs: Vec<RunId>,
    /// The schedules that were applied last, by tenant and job.
    schedules: BTreeMap<(String, String), When>,
}

impl Client {
    pub(crate) fn new(options: &Options) -> Client {
        Client {
            random: Random::new(options.seed, "workload"),
            ask_every: options.ask_every,
            schedules_per_mille: options.schedules_per_mille,
            asked: Vec::new(),
            open: 0,
            prefers: 1,
            runs: Vec::new(),
            schedules: BTreeMap::new(),
        }
    }

    /// A request as it goes to a server. Every try is the same.
    pub(crate) fn request(&self, request: usize) -> Request {
        let asked = &self.asked[request];
        Request {
            key: Some(asked.key),
            actor: "user ann".to_owned(),
            origin: Origin::Client,
            command: asked.command.clone(),
            from: "10.0.0.1".to_owned(),
        }
    }

    /// True when every request has its answer.
    pub(crate) fn is_satisfied(&self) -> bool {
        self.open == 0
    }

    /// How many requests have no answer.
    pub(crate) fn unanswered(&self) -> usize {
        self.open
    }

    /// The requests that have an answer.
    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = (RequestId, &Command, u64, &Reply)> {
        self.asked.iter().filter_map(|asked| {
            let (index, reply) = asked.answer.as_ref()?;
            Some((asked.key, &asked.command, *index, reply))
        })
    }

    fn add(&mut self, command: Command, now: u64) -> usize {
        let key = match &command {
            Command::Submit(Submit { start: Some(key), .. }) => *key,
            _ => RequestId(self.random.next_u128()),
        };
        let round = Round::new(self.prefers, true);
        self.asked.push(Asked { key, command, tries: 0, round, deadline: now + DEADLINE_MS, answer: None });
        self.open += 1;
        self.asked.len() - 1
    }

    /// Returns the user's next command, and how long to wait before it is sent.
    fn thinks(&mut self, now: u64) -> (Command, u64) {
        let tenant = self.random.pick(&TENANTS);
        if self.random.chance(self.schedules_per_mille) {
            return self.schedules(tenant, now);
        }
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
            55..=69 => {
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
            70..=76 if !self.runs.is_empty() => Command::CancelRun { run: self.recent_run(6) },
            77..=79 if !self.runs.is_empty() => {
                let run = self.recent_run(20);
                let from = self.random.pick(&[None, None, Some(workload::FIRST_TASK)]);
                let from = from.into_iter().map(str::to_owned).collect();
                let downstream = self.random.chance(500);
                Command::RetryRun(RetryRun { run, from, current: false, downstream, repair: None })
            }
            80 if !self.runs.is_empty() => {
                let (run, task) = (self.recent_run(20), workload::FIRST_TASK.to_owned());
                let succeeded = self.random.chance(500);
                Command::MarkTask(MarkTask { run, task, succeeded, note: String::new() })
            }
            70..=82 => {
                Command::StopJob { tenant: tenant.to_owned(), job: workload::job_name(&mut self.random) }
            }
            83..=87 => {
                let stop_after = self.random.pick(&[None, Some(Millis(0)), Some(Millis(1_000))]);
                Command::DrainNode { node, drain: Some(DrainRequest { stop_after }) }
            }
            88..=94 => Command::DrainNode { node, drain: None },
            95 => Command::RemoveNode { node, dead: false },
            96 => Command::AdmitNode { node },
            97 => {
                Command::Hold { span: self.random.pick(&[None, Some(Millis(4_000)), Some(Millis(15_000))]) }
            }
            _ => limit(tenant, CPU_MAX + self.random.below(8_000)),
        };
        (command, 0)
    }

    /// Returns one of the last runs. The later ones may still be active.
    fn recent_run(&mut self, of: u64) -> RunId {
        let behind = self.random.below(of).min(self.runs.len() as u64 - 1);
        self.runs[self.runs.len() - 1 - usize::try_from(behind).expect("less than a length")]
    }

    /// Applies a schedule, often just before the one that it replaces fires; or stops one.
    fn schedules(&mut self, tenant: &str, now: u64) -> (Command, u64) {
        let spec = workload::scheduled(&mut self.random, tenant);
        let key = (tenant.to_owned(), spec.name.clone());
        if self.random.chance(100) {
            self.schedules.remove(&key);
            return (Command::StopJob { tenant: key.0, job: key.1 }, 0);
        }
        let Some(schedule) = &spec.schedule else { unreachable!("it was made with a schedule") };
        let before = self.schedules.insert(key, schedule.when.clone());
        let wait = match before.as_ref().map(|when| &when.patterns[..]) {
            Some([Pattern::Every(Millis(period))]) => {
                let early = self.random.between(1, 60);
                (period - (EPOCH + now) % period).saturating_sub(early)
            }
            _ => 0,
        };
        let (tenant, job) = (tenant.to_owned(), spec.name.clone());
        (Command::Submit(Submit { tenant, job, spec: Some(spec), start: None, ..Submit::default() }), wait)
    }
}

fn limit(tenant: &str, cpu: u64) -> Command {
    let limit = [(CPU.to_owned(), cpu)].into();
    Command::ApplyTenant(TenantSpec { name: tenant.to_owned(), weight: 1, limit, notify: Vec::new() })
}

/// Two tenants have a guarantee, and the third one only borrows.
fn guarantees() -> Command {
    let tenants = TENANTS[1..].iter().map(|name| {
        let mut tenant = TenantInTree::new(name);
        tenant.terms.guarantee.insert(CPU.to_owned(), CPU_MAX);
        tenant.spec.limit.insert(CPU.to_owned(), 6_000);
        tenant
    });
    Command::ApplyTenants { tenants: tenants.collect(), force: true }
}

impl Simulation {
    /// Makes the tenants, with the first requests.
    pub(crate) fn client_begins(&mut self) {
        for (at, tenant) in (0u64..).zip(&TENANTS[1..]) {
            self.client_asks(limit(tenant, 6_000), 200 * (at + 1));
        }
        let seconds = u32::try_from(self.client.random.between(5, 9)).expect("a few");
        self.client_asks(Command::SetStopAfter { seconds }, 100);
        // Only some clusters have guarantees.
        if seconds % 2 == 1 {
            self.client_asks(guarantees(), 3_000);
        }
        self.events.plan(3_000, Event::ClientThinks);
    }

    pub(crate) fn on_client_thinks(&mut self) {
        if self.quiet {
            return;
        }
        let (command, wait) = self.client.thinks(self.now);
        self.client_asks(command, wait);
        let gap = self.client.random.gap(self.client.ask_every);
        self.events.plan(self.now + gap, Event::ClientThinks);
    }

    /// When the faults are mended, the users raise every limit, admit and open every node, and end every
    /// announced outage.
    pub(crate) fn client_ends(&mut self) {
        for tenant in TENANTS {
            self.client_asks(limit(tenant, 100_000), 0);
        }
        for node in 0..AGENTS {
            let node = format!("node-{node}");
            self.client_asks(Command::AdmitNode { node: node.clone() }, 0);
            self.client_asks(Command::DrainNode { node, drain: None }, 0);
        }
        self.client_asks(Command::Hold { span: None }, 0);
    }

    /// When the faults are mended, an operator removes the machines that are gone. Their directory was lost
    /// with their power, so that another machine has their name.
    pub(crate) fn client_names_the_dead(&mut self) {
        let replaced: BTreeSet<String> = {
            let history = self.history.lock();
            history.latest().index().replaced.iter().map(|(name, _)| name.clone()).collect()
        };
        for node in replaced.into_iter().filter(|_| self.client.is_satisfied()).collect::<Vec<_>>() {
            self.client_asks(Command::RemoveNode { node, dead: true }, 0);
        }
    }

    /// Stops every schedule that there is.
    pub(crate) fn client_stops_schedules(&mut self) {
        let jobs = |state: &State| {
            let with_cursor = state.tables().jobs.iter().filter(|(_, job)| job.cursor.is_some());
            let named = with_cursor.map(|(_, job)| (state.tenant(job.tenant).name.clone(), job.name.clone()));
            named.collect::<Vec<_>>()
        };
        let jobs = jobs(self.history.lock().latest());
        for (tenant, job) in jobs {
            self.client_asks(Command::StopJob { tenant, job }, 0);
        }
    }

    pub(crate) fn client_asks(&mut self, command: Command, wait: u64) {
        self.counts.requests += 1;
        let request = self.client.add(command, self.now + wait);
        let server = self.client.prefers;
        self.events.plan(self.now + wait, Event::ClientSends { request, try_number: 1, server });
    }

    pub(crate) fn on_client_sends(&mut self, request: usize, try_number: u32, server: u64) {
        let asked = &mut self.client.asked[request];
        if asked.answer.is_some() || asked.tries >= try_number {
            return;
        }
        asked.tries = try_number;
        self.counts.repeated_requests += u64::from(try_number > 1);
        if !self.network.is_cut(Site::Client, Site::Server(server)) && !self.network.loses() {
            let at = self.now + self.network.delay();
            self.events.plan(at, Event::Asked { request, try_number, server });
        }
        self.events.plan(self.now + PATIENCE_MS, Event::ClientWaited { request, try_number });
    }

    pub(crate) fn on_client_waited(&mut self, request: usize, try_number: u32) {
        let asked = &self.client.asked[request];
        if asked.answer.is_none() && asked.tries == try_number {
            self.ask_elsewhere(request, Passed { no_leader: false, maybe_applied: true }, None);
        }
    }

    fn ask_elsewhere(&mut self, request: usize, why: Passed, leader: Option<u64>) {
        let chance = u8::try_from(self.client.random.below(256)).expect("a byte");
        let remaining = self.time_left(request);
        let round = &mut self.client.asked[request].round;
        let ways = Ways {
            leader,
            following: round.server() % SERVERS + 1,
            servers: usize::from(u8::try_from(SERVERS).expect("a few")),
        };
        let pause = round.elsewhere(why, ways, remaining, chance);
        self.ask_again(request, pause);
    }

    fn time_left(&self, request: usize) -> Duration {
        Duration::from_millis(self.client.asked[request].deadline.saturating_sub(self.now))
    }

    /// Asks again after the pause of the round. When the round gives up, the user begins a new one.
    fn ask_again(&mut self, request: usize, pause: Result<Duration, GivenUp>) {
        let (now, prefers) = (self.now, self.client.prefers);
        let asked = &mut self.client.asked[request];
        let pause = pause.unwrap_or_else(|_| {
            asked.round = Round::new(prefers, true);
            asked.deadline = now + DEADLINE_MS;
            Duration::from_millis(100)
        });
        let (try_number, server) = (asked.tries + 1, *asked.round.server());
        let wait = u64::try_from(pause.as_millis()).expect("less than the deadline");
        self.events.plan(now + wait, Event::ClientSends { request, try_number, server });
    }

    pub(crate) fn on_answered(&mut self, request: usize, try_number: u32, server: u64, answer: Answer) {
        let late = self.client.asked[request].tries != try_number;
        let leaderless = |maybe_applied| Passed { no_leader: true, maybe_applied };
        match answer {
            Answer::Applied(_, reply) if is_fleeting(&reply) => {
                if !late {
                    self.ask_elsewhere(request, leaderless(false), None);
                }
            }
            Answer::Applied(index, reply) => {
                self.client.prefers = server;
                self.acknowledged(request, index, *reply);
            }
            Answer::NotLeader(_) | Answer::Busy(_) | Answer::Unknown if late => {}
            Answer::NotLeader(hint) => self.ask_elsewhere(request, leaderless(false), hint),
            Answer::Busy(wait) => {
                let left = self.time_left(request);
                let pause = self.client.asked[request].round.later(Duration::from_millis(wait), left);
                self.ask_again(request, pause);
            }
            Answer::Unknown => self.ask_elsewhere(request, leaderless(true), None),
        }
    }

    fn acknowledged(&mut self, request: usize, index: u64, reply: Reply) {
        let asked = &mut self.client.asked[request];
        if let Some((_, first)) = &asked.answer {
            // A refusal is not remembered, so the same request may succeed later.
            let refused = |reply: &Reply| matches!(reply, Reply::Refused(_));
            if *first != reply && !refused(first) && !refused(&reply) {
                let what = format!("one key, two answers: {first:?} and {reply:?} to {:?}", asked.command);
                self.fail(what);
            }
            return;
        }
        asked.answer = Some((index, reply.clone()));
        self.client.open -= 1;
        let command = asked.command.clone();
        if let Reply::Submitted { run: Some(run), .. } = reply {
            self.client.runs.push(run);
        }
        let wrong = acknowledged_and_absent(self.history.lock().latest(), &command, &reply);
        if let Some(what) = wrong {
            self.fail(what);
        }
    }
}

/// Returns true for refusals that say nothing about the request.
fn is_fleeting(reply: &Reply) -> bool {
    matches!(reply, Reply::Refused(Refusal::StaleTerm | Refusal::StaleClusterEpoch))
}

/// Returns what is missing in the state although it was acknowledged.
pub(crate) fn acknowledged_and_absent(state: &State, command: &Command, reply: &Reply) -> Option<String> {
    if let Reply::Submitted { job, run, .. } = reply {
        let has_job = state.tables().jobs.get(*job).is_some();
        let has_run = run.is_none_or(|run| {
            state.run_with_id(run).is_some() || state.tables().summaries.get(&run).is_some()
        });
        return (!has_job || !has_run).then(|| format!("acknowledged and lost: {command:?} as {reply:?}"));
    }
    if let (Command::CancelRun { run }, Reply::Done) = (command, reply) {
        // A later request may have begun the run again.
        let active = state
            .run_with_id(*run)
            .map(|run| state.run(run))
            .is_some_and(|run| run.state == RunState::Active && run.retries.is_none());
        return active.then(|| format!("the cancelled run {run} is active"));
    }
    None
}
