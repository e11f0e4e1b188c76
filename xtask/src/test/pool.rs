//! Runs processes concurrently, each with a log file and a timeout.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::num::NonZero;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use rustix::process::{Pid, Signal, kill_process};

use super::report::format_duration;
use super::suites::{Sharing, Step};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// More jobs than this would exhaust the memory of a typical machine, since some start several Java servers.
const CONCURRENCY_MAX: usize = 6;

/// One process of a step.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) step: &'static Step,
    pub(super) name: String,
    pub(super) command: Command,
    /// The file that receives the process's stdout and stderr.
    pub(super) log: PathBuf,
    pub(super) timeout: Duration,
}

#[derive(Debug)]
pub(super) struct Finished {
    pub(super) job: Job,
    pub(super) duration: Duration,
    /// Why the job failed, or `None` if it exited with status 0.
    pub(super) failure: Option<String>,
}

struct Running {
    job: Job,
    child: io::Result<Child>,
    started: Instant,
}

/// Returns how many jobs run at once, and how many tests within each. That is one more than there are cores, because most
/// tests wait for other processes. libtest's variable `RUST_TEST_THREADS` overrides it.
pub(super) fn concurrency() -> usize {
    if let Some(threads) = env::var("RUST_TEST_THREADS").ok().and_then(|value| value.parse().ok()) {
        return NonZero::get(threads);
    }
    (thread::available_parallelism().map_or(1, NonZero::get) + 1).min(CONCURRENCY_MAX)
}

/// Starts the jobs in order, at most `slots` at once, and calls `on_finished` as each one ends. A job whose step is not
/// [`Sharing::Shared`] runs alone. While it waits, it calls `on_poll` with the processes of the running jobs.
pub(super) fn run(
    jobs: Vec<Job>,
    slots: usize,
    on_poll: impl Fn(&[Pid]),
    mut on_finished: impl FnMut(Finished),
) {
    let mut waiting = VecDeque::from(jobs);
    let mut running: Vec<Running> = Vec::new();

    // A job that must run alone takes all slots. No job overtakes the first in the queue, so it cannot
    // starve.
    let weight = |job: &Job| if job.step.sharing == Sharing::Shared { 1 } else { slots };
    while !(waiting.is_empty() && running.is_empty()) {
        let used: usize = running.iter().map(|running| weight(&running.job)).sum();
        if let Some(job) = waiting.pop_front_if(|job| used + weight(job) <= slots) {
            running.push(Running::start(job));
            continue;
        }

        thread::sleep(POLL_INTERVAL);
        on_poll(&Vec::from_iter(running.iter().flat_map(|one| &one.child).map(Pid::from_child)));
        for mut one in std::mem::take(&mut running) {
            match one.poll() {
                None => running.push(one),
                Some(result) => {
                    on_finished(Finished {
                        job: one.job,
                        duration: one.started.elapsed(),
                        failure: result.err(),
                    });
                }
            }
        }
    }
}

impl Running {
    fn start(mut job: Job) -> Running {
        if job.step.minutes > 1 && job.name == job.step.name {
            println!("started {:>7}  {} (about {} minutes)", "", job.name, job.step.minutes);
        }
        // The job stays in this process group, so that Ctrl-C reaches it.
        let child = File::create(&job.log)
            .and_then(|log| job.command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn());
        Running { job, child, started: Instant::now() }
    }

    /// Returns the job's result, or `None` while it is running. Kills it at its timeout.
    fn poll(&mut self) -> Option<Result<(), String>> {
        let child = match &mut self.child {
            Ok(child) => child,
            Err(error) => return Some(Err(format!("cannot start: {error}"))),
        };
        match child.try_wait() {
            Ok(Some(status)) if status.success() => Some(Ok(())),
            Ok(Some(status)) => Some(Err(status.to_string())),
            Ok(None) if self.started.elapsed() < self.job.timeout => None,
            Ok(None) => {
                // Waiting for the process could block all other jobs, if it is stuck in the kernel.
                kill_tree(Pid::from_child(child));
                Some(Err(format!("timed out after {}", format_duration(self.job.timeout))))
            }
            Err(error) => Some(Err(format!("cannot wait for the process: {error}"))),
        }
    }
}

/// Kills a process and its descendants. Each is stopped first, so that it starts no further ones.
pub(super) fn kill_tree(pid: Pid) {
    let _ = kill_process(pid, Signal::STOP);
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let status = fs::read_to_string(process.path().join("status")).unwrap_or_default();
        let field = |name| {
            let value = status.lines().find_map(|line| line.strip_prefix(name))?;
            Pid::from_raw(value.trim().parse().ok()?)
        };
        if field("PPid:") == Some(pid)
            && let Some(child) = field("Pid:")
        {
            kill_tree(child);
        }
    }
    let _ = kill_process(pid, Signal::KILL);
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::path::Path;

    use super::*;
    use crate::test::suites::standalone;

    const SHARED: Step = standalone("shared", 1, &[], || Ok(()));
    const EXCLUSIVE: Step = standalone("exclusive", 1, &[], || Ok(())).exclusive();

    fn job(dir: &Path, step: &'static Step, name: &str, script: &str) -> Job {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(dir);
        Job { step, name: name.to_owned(), command, log: dir.join(name), timeout: Duration::from_secs(60) }
    }

    fn failures(jobs: Vec<Job>) -> Vec<String> {
        let mut failures = Vec::new();
        run(jobs, 3, |_| {}, |finished| failures.extend(finished.failure));
        failures
    }

    #[test]
    fn shared_jobs_overlap_and_exclusive_ones_do_not() {
        let dir = tempfile::tempdir().unwrap();

        // `a` and `b` meet at a pipe, so they finish only if they overlap. `c` succeeds only after `a`, and
        // `d` reaches its exit code 7 only after `c`.
        let jobs = vec![
            job(dir.path(), &SHARED, "a", "mkfifo pipe; cat pipe; touch a.done"),
            job(dir.path(), &SHARED, "b", "until test -p pipe; do sleep 0.01; done; echo > pipe"),
            job(dir.path(), &EXCLUSIVE, "c", "test -e a.done && touch c.done"),
            job(dir.path(), &SHARED, "d", "test -e c.done && exit 7"),
        ];
        assert_eq!(failures(jobs), ["exit status: 7"]);
    }

    #[test]
    fn job_that_hangs_fails_at_its_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let hung = Job { timeout: Duration::ZERO, ..job(dir.path(), &SHARED, "hung", "sleep 600") };
        assert_eq!(failures(vec![hung]), ["timed out after 0m00s"]);
    }

    #[test]
    fn kills_descendants() {
        let script = "(sleep 600 & echo; wait) & wait";
        let mut child = Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = child.stdout.take().unwrap();

        // The newline shows that the grandchild has been started.
        output.read_exact(&mut [0]).unwrap();
        kill_tree(Pid::from_child(&child));
        child.wait().unwrap();
        // The pipe only closes when `sleep` has exited too.
        assert_eq!(output.read(&mut [0]).unwrap(), 0);
    }
}
