//! Starts and controls the three Raft members of the `log` benchmark.
//!
//! Each member is this binary, run as `log-member`. It reads requests from stdin and answers on stdout, one
//! line of JSON each.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::Proposer;
use super::member::{Member, Request, Response};

/// Time allowed for electing a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// A Raft group of three member processes.
pub(super) struct Group {
    members: Vec<Process>,
}

pub(super) struct Measurement {
    pub(super) rate: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    /// Number of fsyncs on the leader.
    pub(super) syncs: u64,
    /// Number of log entries that the leader's fsyncs persisted.
    pub(super) entries: u64,
}

struct Process {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Group {
    pub(super) fn start(directory: &Path) -> Result<Group> {
        // Keep all listeners open until every port is known, so that no port is assigned twice.
        let listeners: Vec<TcpListener> =
            (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
        let addresses: Vec<String> =
            listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect::<Result<_>>()?;
        drop(listeners);
        let mut group = Group { members: Vec::new() };
        for id in 1..=3 {
            let directory = directory.join(format!("member-{id}"));
            group.members.push(Process::start(&Member { id, directory, addresses: addresses.clone() })?);
        }
        group.leader()?;
        Ok(group)
    }

    /// Keeps `in_flight` proposals outstanding for `duration`, sent by the leader or a follower.
    pub(super) fn measure(
        &mut self,
        from: Proposer,
        in_flight: usize,
        duration: Duration,
    ) -> Result<Measurement> {
        let leader = self.leader()?;
        let proposer = match from {
            Proposer::Leader => leader,
            Proposer::Follower => (leader + 1) % self.members.len(),
        };
        let before = self.syncs(leader)?;
        let millis = u64::try_from(duration.as_millis())?;
        let request = Request::Propose { forward: from == Proposer::Follower, in_flight, millis };
        let Response::Proposed { done, seconds, p50_ms, p99_ms } = self.members[proposer].call(request)?
        else {
            bail!("unexpected response");
        };
        ensure!(done > 0, "nothing was committed");
        let after = self.syncs(leader)?;
        let rate = done as f64 / seconds;
        Ok(Measurement { rate, p50_ms, p99_ms, syncs: after.0 - before.0, entries: after.1 - before.1 })
    }

    pub(super) fn stop(mut self) -> Result<()> {
        for member in &mut self.members {
            member.send(Request::Stop)?;
        }
        for member in &mut self.members {
            ensure!(member.child.wait()?.success(), "a member failed");
        }
        Ok(())
    }

    /// Waits for a leader, and returns its index in `members`.
    fn leader(&mut self) -> Result<usize> {
        let started = Instant::now();
        while started.elapsed() < ELECTION_TIMEOUT {
            for (at, member) in self.members.iter_mut().enumerate() {
                if matches!(member.call(Request::IsLeader)?, Response::IsLeader(true)) {
                    return Ok(at);
                }
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        bail!("no leader was elected within {} s", ELECTION_TIMEOUT.as_secs())
    }

    /// Returns a member's totals of fsyncs and of log entries written.
    fn syncs(&mut self, member: usize) -> Result<(u64, u64)> {
        match self.members[member].call(Request::Syncs)? {
            Response::Syncs { syncs, entries } => Ok((syncs, entries)),
            Response::IsLeader(_) | Response::Proposed { .. } => bail!("unexpected response"),
        }
    }
}

impl Process {
    fn start(member: &Member) -> Result<Process> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["log-member", &serde_json::to_string(member)?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdin = child.stdin.take().context("the member has no stdin")?;
        let stdout = BufReader::new(child.stdout.take().context("the member has no stdout")?);
        Ok(Process { child, stdin, stdout })
    }

    fn send(&mut self, request: Request) -> Result<()> {
        writeln!(self.stdin, "{}", serde_json::to_string(&request)?)?;
        Ok(self.stdin.flush()?)
    }

    fn call(&mut self, call: Request) -> Result<Response> {
        self.send(call)?;
        let mut line = String::new();
        ensure!(self.stdout.read_line(&mut line)? > 0, "a member exited unexpectedly");
        Ok(serde_json::from_str(&line)?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The kill only matters if the benchmark failed. Otherwise, the member has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
