//! Poison entries. A crash ends the whole process, so each server with the injected bug runs in a child process: this
//! test binary, running only [`server_process`].
//!
//! A poison entry is a log entry that crashes each server that applies it; here, the submission of
//! `POISON_JOB`. A server names the entry in its log after two consecutive crashes, and an operator then
//! skips it. `Evidence::Crashed` permits the skip only if this server has crashed at that index, and
//! `Evidence::Forced` waives that check.
//!
//! The number passed to `submit` and `wait_for_rejection` is an idempotency key. The poison entry has key 2.

use std::fs::{self, File};
use std::hint::black_box;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_daemon::{panics, telemetry};
use berth_proto::v1::ListJobsRequest;
use berth_proto::v1::jobs_client::JobsClient;
use berth_raft::machine::poison::Suspect;
use berth_scheduler::config::Config;
use berth_scheduler::recovery::skip_entry::{Error, Evidence, Plan};
use berth_state::injected_bugs::{POISON_JOB, inject_crash};
use berth_types::job_spec::JobSpec;
use nix::sys::signal::{Signal, raise};
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::requests::{submission, test_job};
use crate::servers::{DEADLINE, Running, free_addresses, member_config};

/// The environment variable that holds a child process's [`Member`].
const MEMBER: &str = "BERTH_TEST_MEMBER";

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Crash {
    Panic,
    Allocation,
    StackOverflow,
    /// The kernel's OOM killer sends SIGKILL.
    OutOfMemory,
}

impl Crash {
    fn function(self) -> fn() {
        // `black_box` keeps the compiler from optimizing the recursion and its stack frames away.
        fn recurse(depth: u64) -> u64 {
            if black_box(true) { recurse(depth + 1) + black_box([depth; 64])[0] } else { 0 }
        }
        match self {
            Crash::Panic => || panic!("injected bug"),
            Crash::Allocation => || drop(black_box(Vec::<u8>::with_capacity(1 << 60))),
            Crash::StackOverflow => || assert_ne!(recurse(0), 0),
            Crash::OutOfMemory => || raise(Signal::SIGKILL).unwrap(),
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Member {
    id: u64,
    data_dir: PathBuf,
    listen: SocketAddr,
    peers: Vec<SocketAddr>,
    /// `None` for a server that can apply the entry, as one with more memory might.
    crash: Option<Crash>,
}

/// Runs the server of a child process. Does nothing as an ordinary test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_process() {
    let Ok(member) = std::env::var(MEMBER) else { return };
    let Member { id, data_dir, listen, peers, crash } = serde_json::from_str(&member).unwrap();
    panics::abort_on_panic();
    telemetry::init(&telemetry::Config::default()).unwrap();
    crash.into_iter().for_each(|crash| inject_crash(crash.function()));
    let running = Running::start(Config { listen, ..member_config(data_dir, id, &peers) }).await;
    running.tasks.stopping().await;
}

/// A child process, which is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Process {
    fn has_ended(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }
}

impl Member {
    /// Returns the members of a cluster, one for each of `crashes`.
    fn cluster<const N: usize>(dir: &Path, crashes: [Option<Crash>; N]) -> [Member; N] {
        // The first `N` addresses are for peers, and the rest for clients.
        let addresses = free_addresses(2 * N);
        std::array::from_fn(|at| Member {
            id: at as u64 + 1,
            data_dir: dir.join(at.to_string()),
            listen: addresses[N + at],
            peers: addresses[..N].to_vec(),
            crash: crashes[at],
        })
    }

    fn start(&self) -> Process {
        let log =
            File::options().append(true).create(true).open(self.data_dir.with_extension("log")).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "poison::server_process", "--nocapture"]);
        command
            .env(MEMBER, serde_json::to_string(self).unwrap())
            .current_dir(self.data_dir.parent().unwrap());
        Process(command.stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }

    fn log(&self) -> String {
        fs::read_to_string(self.data_dir.with_extension("log")).unwrap()
    }

    /// Returns the entry that the server's log names as a poison entry.
    fn poison_entry(&self) -> Option<u64> {
        let log = self.log();
        let line = log.lines().find(|line| line.contains("it is a poison entry"))?;
        assert!(line.contains("(Submit from ") && line.contains("tenant default, job poison"), "{line}");
        line.split_once("`berth operator skip-entry ")?.1.split_once('`')?.0.parse().ok()
    }

    fn skip(&self, index: u64, evidence: Evidence) -> Result<(), Error> {
        Plan::new(&self.data_dir, index, evidence)?.execute()
    }

    async fn client(&self) -> Result<JobsClient<tonic::transport::Channel>, Status> {
        JobsClient::connect(format!("http://{}", self.listen))
            .await
            .map_err(|error| Status::from_error(error.into()))
    }

    async fn submit(&self, job: &str, key: u8) -> Result<(), Status> {
        let spec = JobSpec { name: job.to_owned(), ..test_job(&["a"]) };
        self.client().await?.submit(submission(&spec, true, key)).await.map(drop)
    }

    async fn jobs(&self) -> Result<Vec<String>, Status> {
        let reply = self.client().await?.list(ListJobsRequest::default()).await?.into_inner();
        Ok(reply.jobs.into_iter().map(|job| job.name).collect())
    }

    async fn wait_for_jobs(&self, expected: &[&str]) {
        wait("the jobs to be listed", async || self.jobs().await.is_ok_and(|jobs| jobs == expected)).await;
    }

    async fn wait_for_rejection(&self, key: u8) {
        let is_rejected = |status: Status| status.message().contains("an operator skipped it");
        wait("the rejection", async || self.submit(POISON_JOB, key).await.is_err_and(is_rejected)).await;
    }
}

async fn wait(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, polling).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

/// Submits a job and then the poison entry. Restarts the servers that crash, as a service manager does, until each
/// has named the entry. Returns its index, with all servers stopped.
async fn poison(members: &[Member]) -> u64 {
    let mut processes: Vec<Process> = members.iter().map(Member::start).collect();
    wait("the first job", async || members[0].submit("before", 1).await.is_ok()).await;

    // A new cluster takes a snapshot when its feature level rises, and that must not cover the poison entry.
    for member in members {
        member.wait_for_jobs(&["before"]).await;
    }

    let buggy = || members.iter().filter(|member| member.crash.is_some());
    wait("the servers to name the entry", async || {
        // The client retries, so the log may contain the command several times.
        let _ = members[0].submit(POISON_JOB, 2).await;
        for (member, process) in members.iter().zip(&mut processes) {
            if process.has_ended() {
                *process = member.start();
            }
        }
        buggy().all(|member| member.poison_entry().is_some())
    })
    .await;
    let index = members[0].poison_entry().unwrap();
    assert!(buggy().all(|member| member.poison_entry() == Some(index)));
    index
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_names_and_skips_the_entry_after_any_kind_of_crash() {
    let crashes = [Crash::Panic, Crash::Allocation, Crash::StackOverflow, Crash::OutOfMemory];
    let cases = crashes.map(async |crash| {
        let dir = tempfile::tempdir().unwrap();
        let [member] = Member::cluster(dir.path(), [Some(crash)]);
        let index = poison(std::slice::from_ref(&member)).await;

        // A wrong index is refused. Even a forced skip needs an entry that is in the log.
        assert!(matches!(member.skip(index + 1, Evidence::Crashed), Err(Error::NoCrash(_))), "{crash:?}");
        assert!(matches!(member.skip(index + 1_000_000, Evidence::Forced), Err(Error::BeyondLog(_))));
        member.skip(index, Evidence::Crashed).unwrap();
        let _process = member.start();
        member.wait_for_rejection(2).await;
        member.wait_for_jobs(&["before"]).await;
    });
    futures_util::future::join_all(cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_skip_the_entry_even_if_one_has_applied_it() {
    let dir = tempfile::tempdir().unwrap();
    let members = Member::cluster(dir.path(), [Some(Crash::Panic), Some(Crash::Panic), None]);
    let index = poison(&members).await;
    members[0].skip(index, Evidence::Crashed).unwrap();
    members[1].skip(index, Evidence::Crashed).unwrap();
    assert!(matches!(members[2].skip(index, Evidence::Crashed), Err(Error::NoCrash(_))));
    members[2].skip(index, Evidence::Forced).unwrap();

    // The second round starts from the snapshots that the skip has caused.
    for _ in 0..2 {
        let mut processes = members.each_ref().map(Member::start);
        // The client retries with its key, and the user tries again with a new one.
        members[0].wait_for_rejection(2).await;
        members[2].wait_for_rejection(3).await;
        wait("a new job", async || members[1].submit("later", 4).await.is_ok()).await;
        for member in &members {
            member.wait_for_jobs(&["before", "later"]).await;
        }
        assert!(!processes.iter_mut().any(Process::has_ended));
    }

    // An entry that a snapshot already includes can no longer be skipped.
    assert!(matches!(members[0].skip(1, Evidence::Forced), Err(Error::InSnapshot(1))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_does_not_skip_the_entry_stops_as_diverged() {
    let dir = tempfile::tempdir().unwrap();
    let members = Member::cluster(dir.path(), [Some(Crash::Panic), Some(Crash::Panic), None]);
    let index = poison(&members).await;

    // The third member applies the entry that the majority skips, so its state differs from theirs.
    members[..2].iter().for_each(|member| member.skip(index, Evidence::Crashed).unwrap());
    let mut processes = members.each_ref().map(Member::start);
    wait("the third member to stop", async || processes[2].has_ended()).await;
    assert!(members[2].data_dir.join("state-differs").exists(), "{}", members[2].log());
    members[0].wait_for_jobs(&["before"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_server_reports_no_poison_entry() {
    let dir = tempfile::tempdir().unwrap();
    let [member] = Member::cluster(dir.path(), [Some(Crash::Panic)]);

    // Each round ends with SIGKILL when `_process` is dropped. A kill may hit an entry by chance, but one
    // crash at an index is not enough for a diagnosis.
    for key in 1..=4 {
        let _process = member.start();
        wait("a submission", async || member.submit("job", key).await.is_ok()).await;
    }
    assert!(!member.log().contains("poison"), "{}", member.log());
    assert!(Suspect::read(&member.data_dir).unwrap().is_none_or(|suspect| suspect.crashes == 1));
}
