//! Remote jobs: starts a job in another system, polls its status, and cancels it when the task is stopped.
//!
//! A request can succeed even if its response is lost, and an earlier attempt may already have started the
//! job. So all attempts share a unique key, and the job is submitted only if the service does not know that
//! key. This module makes those decisions for every kind of service; an `Api` only sends requests.
//!
//! Each attempt reports a [`RemoteJobState`], from which the servers derive the job's life cycle
//! (`scheduler/state/src/runs/remote_job.rs`).

mod cause;
mod client;
mod generic;
mod livy;
mod settings;
mod yarn;

use std::io::{self, Write as _};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use berth_transfer_spec::RemoteJobState;
use berth_transfer_spec::document::Remote;

use self::generic::Generic;
use self::livy::Livy;
use self::settings::{Service, Settings};
use self::yarn::Yarn;
use crate::error::{Error, Kind};
use crate::task::{progress, shutdown};

/// Maximum time that a service may be unavailable before the attempt fails. The next attempt resumes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of lookups, one poll interval apart, that must all miss before a job counts as absent. A service
/// may still be processing a request whose response was lost, and its listing may lag.
const LOOKUPS: u32 = 5;
/// Maximum time between SIGTERM and SIGKILL when a task is stopped without a grace period. The job is
/// cancelled only after this delay.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// Number of times that [`retry_briefly`] tries a request. The default grace period allows for them.
const BRIEF_TRIES: u32 = 5;
/// Interval between those tries, and between the polls of a job that is being cancelled.
const BRIEF_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time to wait for a job's log.
const LOG_TIMEOUT: Duration = Duration::from_secs(60);
/// The same once the task is stopping, when the cancellation needs the rest of the grace period.
const STOPPING_LOG_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which the log repeats a state that does not change, which may be a final one that the spec has missed.
const REMINDER_INTERVAL: Duration = Duration::from_secs(600);

/// The requests of one kind of service, for the job with one key. A failure that may be temporary has the
/// kind [`Kind::Unavailable`], and the caller retries it.
trait Api {
    /// Returns the ID of the job that has the key, or `None` if there certainly is none.
    fn find(&self) -> Result<Option<String>, Error>;

    /// Submits the job, and returns its ID if the response contains it.
    fn submit(&self) -> Result<Option<String>, Error>;

    /// Returns the job's status, or `None` if the ID is unknown or now belongs to another job.
    fn status(&self, id: &str) -> Result<Option<Status>, Error>;

    /// Asks the service to stop the job.
    fn cancel(&self, id: &str) -> Result<(), Error>;

    /// Fetches the job's log, if the service has a request for it.
    fn log(&self, _timeout: Duration) -> Result<Option<String>, Error> {
        Ok(None)
    }

    /// Fetches the last lines of the job's log, if the service also offers them in another way.
    fn log_tail(&self) -> Result<Option<String>, Error> {
        Ok(None)
    }

    /// Returns `false` if the only way to learn the job's ID is to repeat an idempotent submission.
    fn can_find(&self) -> bool {
        true
    }
}

/// A job's status as reported by the service.
#[derive(Debug)]
struct Status {
    phase: Phase,
    /// The service's own name for the state.
    state: String,
    percent: Option<f64>,
    /// The service's explanation of a failure, whose first line is the summary, or what a running job is waiting for. May be empty.
    detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    Succeeded,
    Failed,
}

/// A job that has succeeded.
#[derive(Debug)]
pub struct Finished {
    pub id: String,
    /// The service's own name for the final state.
    pub state: String,
}

/// A job in another system.
pub struct RemoteJob {
    api: Box<dyn Api>,
    key: String,
    /// An earlier attempt saw the job, or may have submitted it before its node was lost.
    is_submitted: bool,
    /// An earlier attempt had the same key, and its submission may still be in flight.
    is_inherited: bool,
    /// An earlier attempt asked the service to cancel the job, but did not see it stop.
    is_cancelling: bool,
    /// The task has been stopped, and this attempt only cancels the job.
    cancels: bool,
    poll_interval: Duration,
}

impl std::fmt::Debug for RemoteJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The requests may contain secrets.
        f.debug_struct("RemoteJob").field("key", &self.key).finish_non_exhaustive()
    }
}

impl RemoteJob {
    /// Prepares a job whose secrets are in `dir`.
    pub fn new(remote: Remote, dir: &Path) -> Result<RemoteJob, Error> {
        let settings = Settings::new(remote, dir)?;
        let api: Box<dyn Api> = match settings.options.kind {
            Service::Http => Box::new(Generic::new(&settings)?),
            Service::Livy => Box::new(Livy::new(&settings)?),
            Service::Yarn => Box::new(Yarn::new(&settings)?),
        };
        Ok(RemoteJob {
            api,
            key: settings.key().to_owned(),
            is_submitted: settings.attempt.submitted,
            is_inherited: settings.attempt.inherited,
            is_cancelling: settings.attempt.cancelling,
            cancels: settings.attempt.cancels,
            poll_interval: settings.poll_interval(),
        })
    }

    /// Submits the job, or reattaches to the job of an earlier attempt, and waits for it.
    ///
    /// # Errors
    /// Returns [`Kind::Failed`] if the job failed, [`Kind::Conflict`] if the service has forgotten it, and
    /// [`Kind::Stopped`] if shutdown was requested.
    pub fn run(&self) -> Result<Finished, Error> {
        if self.cancels {
            return self.cancel_earlier_job();
        }

        if self.is_cancelling {
            if let Some(id) = self.find_earlier_job()? {
                return self.follow_cancellation(&id);
            }
            // The cancellation has deleted the job, so its key is free again.
            write_to_log("an earlier attempt has cancelled the job; submitting it again");
        }

        let id = self.find_or_submit()?;
        progress::remote_job(RemoteJobState::Submitted, &format!("job {id} was submitted"));
        write_to_log(&format!("job {id} has the key {}", self.key));

        self.wait_or_cancel(&id)
    }

    /// Returns the ID of an earlier attempt's job. A service without lookups tells it for a repeated submission.
    fn find_earlier_job(&self) -> Result<Option<String>, Error> {
        if self.api.can_find() { self.find_patiently() } else { self.submit().map(Some) }
    }

    /// Cancels the job that an earlier attempt may have left running.
    fn cancel_earlier_job(&self) -> Result<Finished, Error> {
        write_to_log(&format!("the task was stopped; cancelling the job with the key {}", self.key));

        // Without a lookup, only a submission would tell the ID, and that could start a job that never existed.
        if !self.api.can_find() && !self.is_submitted && !self.is_cancelling {
            let message = format!(
                "cannot tell whether the job with the key {} was submitted, because the task has no `find`",
                self.key
            );
            return Err(Error::new(Kind::Unavailable, message));
        }

        match self.find_earlier_job()? {
            Some(id) => self.cancel(&id),
            None if self.is_submitted => Err(forgotten(&self.key)),
            None => Err(report_cancelled(&self.key)),
        }
    }

    /// Waits for the job, and cancels it if shutdown is requested.
    fn wait_or_cancel(&self, id: &str) -> Result<Finished, Error> {
        match self.wait(id) {
            Err(error) if error.kind == Kind::Stopped => self.cancel(id),
            result => result,
        }
    }

    /// Reattaches to a job that an earlier attempt has asked the service to cancel. Unless it succeeds after all,
    /// it counts as cancelled, and the next attempt gets a new key.
    fn follow_cancellation(&self, id: &str) -> Result<Finished, Error> {
        progress::remote_job(RemoteJobState::Cancelling, &format!("job {id} was asked to stop"));
        write_to_log(&format!("job {id} has the key {}", self.key));

        match self.wait_or_cancel(id) {
            Err(error) if matches!(error.kind, Kind::Failed | Kind::Conflict) => {
                write_to_log(&error.to_string());
                Err(report_cancelled(id))
            }
            result => result,
        }
    }

    /// Returns the ID of an earlier attempt's job, or submits the job if there is none.
    fn find_or_submit(&self) -> Result<String, Error> {
        // An earlier attempt has probably submitted the job. If the service no longer knows it, fail: it may
        // have run already, and submitting it again would run it twice.
        if self.is_submitted && self.api.can_find() {
            return self.find_patiently()?.ok_or_else(|| forgotten(&self.key));
        }

        let may_be_in_flight = self.is_inherited && self.api.can_find();
        let found = if may_be_in_flight { self.find_patiently()? } else { self.find()? };
        match found {
            Some(id) => Ok(id),
            None => self.submit(),
        }
    }

    /// Repeats a request while the service is unavailable. `context` starts every message.
    fn retry<T>(&self, context: &str, request: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        let started = Instant::now();
        loop {
            let error = match request() {
                Ok(value) => return Ok(value),
                Err(error) => Error::new(error.kind, format!("{context}: {error}")),
            };
            if error.kind != Kind::Unavailable || started.elapsed() > RETRY_TIMEOUT {
                return Err(error);
            }

            progress::note(&format!("{error}; retrying"));
            shutdown::sleep(self.poll_interval)?;
        }
    }

    /// Repeats a lookup until it finds something, at most [`LOOKUPS`] times.
    fn look_up<T>(&self, lookup: impl Fn() -> Result<Option<T>, Error>) -> Result<Option<T>, Error> {
        for _ in 1..LOOKUPS {
            if let Some(found) = lookup()? {
                return Ok(Some(found));
            }

            // On shutdown, look once more, so that a job that has just started is cancelled.
            if let Err(stopped) = shutdown::sleep(self.poll_interval) {
                let found = lookup()?.ok_or(stopped)?;
                return Ok(Some(found));
            }
        }
        lookup()
    }

    fn find(&self) -> Result<Option<String>, Error> {
        self.retry("cannot look up the job", || self.api.find())
    }

    /// Looks for the job several times, in case the service has accepted it but does not list it yet.
    fn find_patiently(&self) -> Result<Option<String>, Error> {
        self.look_up(|| self.find())
    }

    /// Submits the job. It is submitted again only if the request failed and the job did not appear.
    fn submit(&self) -> Result<String, Error> {
        let started = Instant::now();
        loop {
            shutdown::check()?;
            let error = match self.api.submit() {
                Ok(Some(id)) => return Ok(id),
                Ok(None) => return self.find_accepted(),
                Err(error) => Error::new(error.kind, format!("cannot submit the job: {error}")),
            };
            if error.kind != Kind::Unavailable {
                // The service may have rejected the request as a duplicate of one that was delayed.
                let found = self.find().inspect_err(|failure| {
                    tracing::debug!(kind = ?failure.kind, "cannot look for an earlier submission of the job");
                });
                return found.ok().flatten().ok_or(error);
            }

            progress::note(&format!("{error}; checking whether it was started"));
            if !self.api.can_find() {
                shutdown::sleep(self.poll_interval)?;
            } else if let Some(id) = self.find_patiently()? {
                return Ok(id);
            }

            if started.elapsed() > RETRY_TIMEOUT {
                return Err(error);
            }
        }
    }

    /// Returns the ID of a job that the service accepted without naming it.
    fn find_accepted(&self) -> Result<String, Error> {
        let job = format!("job {} was accepted", self.key);
        progress::remote_job(RemoteJobState::Submitted, &job);

        let found =
            self.find_patiently().map_err(|error| Error::new(error.kind, format!("{job}: {error}")))?;
        found.ok_or_else(|| {
            let remedy = "check `id` and `find`, and look for the job in the service";
            Error::new(Kind::Conflict, format!("{job}, but the service does not tell its ID; {remedy}"))
        })
    }

    /// Polls the job until it finishes.
    fn wait(&self, id: &str) -> Result<Finished, Error> {
        let context = format!("job {id}: cannot get its status");
        let mut logged_state = String::new();
        let mut logged_at = Instant::now();
        loop {
            let status = self.look_up(|| self.retry(&context, || self.api.status(id)))?;
            let status = status.ok_or_else(|| forgotten(id))?;
            if status.phase != Phase::Running {
                return self.finish(id, status);
            }

            let summary = format!("job {id}: {}", status.summary());
            progress::percent(status.whole_percent(), &summary);
            if status.state != logged_state || logged_at.elapsed() >= REMINDER_INTERVAL {
                write_to_log(&summary);
                logged_state = status.state;
                logged_at = Instant::now();
            }
            shutdown::sleep(self.poll_interval)?;
        }
    }

    /// Copies what the service says about a finished job to the task's log, and returns the job's result.
    fn finish(&self, id: &str, status: Status) -> Result<Finished, Error> {
        let Status { phase, state, detail, .. } = status;
        let log = self.copy_log(id);
        if phase == Phase::Succeeded {
            return Ok(Finished { id: id.to_owned(), state });
        }

        write_to_log(detail.trim());
        let cause = cause::in_log(&log).unwrap_or_else(|| cause::in_explanation(&detail));
        let separator = if cause.is_empty() { "" } else { ": " };
        let cause = client::excerpt(cause);
        Err(Error::new(Kind::Failed, format!("job {id} finished: {state}{separator}{cause}")))
    }

    /// Copies the job's log to the task's, and returns it. The job's result does not depend on this.
    fn copy_log(&self, id: &str) -> String {
        let or_report = |result: Result<Option<String>, Error>| {
            result.unwrap_or_else(|error| {
                write_to_log(&format!("cannot fetch the log of job {id}: {error}"));
                None
            })
        };

        let is_stopping = shutdown::check().is_err();
        let log = if is_stopping {
            or_report(self.api.log(STOPPING_LOG_TIMEOUT))
        } else {
            or_report(retry_briefly(|| self.api.log(LOG_TIMEOUT))).or_else(|| or_report(self.api.log_tail()))
        };
        log.inspect(|log| write_to_log(log)).unwrap_or_default()
    }

    /// Cancels the job and waits until it has stopped, unless it has finished by itself.
    fn cancel(&self, id: &str) -> Result<Finished, Error> {
        // A node that is disconnected from the servers kills its tasks without a grace period. Pause so that
        // such a kill comes before the cancellation: in that case, the job should keep running so that
        // another node can reattach to it.
        thread::sleep(KILL_DELAY);

        // This is the task's last status if it is killed before the service has answered.
        progress::warn(&format!("cancelling job {id}, which may still be running"));
        let left_running = |error: Error| {
            let message = format!("job {id} may still be running: cannot cancel it: {error}");
            Error::new(Kind::Stopped, message + "; stop it in the service")
        };

        // Check the status first. The job may have finished, or the service may have reused its ID for
        // someone else's job, which must not be cancelled.
        let status = retry_briefly(|| self.api.status(id)).map_err(left_running)?;
        let status = status.ok_or_else(|| forgotten(id))?;
        if status.phase != Phase::Running {
            return self.finish(id, status);
        }

        // Livy deletes the log with the batch.
        self.copy_log(id);

        // The request may take effect even if this task is killed before the answer arrives.
        let cancelling = format!("cancelling job {id}, which may still be running");
        progress::remote_job(RemoteJobState::Cancelling, &cancelling);
        if let Err(error) = retry_briefly(|| self.api.cancel(id)) {
            if error.kind != Kind::Unavailable {
                progress::remote_job(RemoteJobState::Submitted, &format!("job {id} was not cancelled"));
            }
            return Err(left_running(error));
        }

        // The loop needs no timeout, because the task is killed when its grace period expires.
        loop {
            match self.api.status(id) {
                Ok(Some(Status { phase: Phase::Succeeded, state, .. })) => {
                    return Ok(Finished { id: id.to_owned(), state });
                }
                Ok(None | Some(Status { phase: Phase::Failed, .. })) => {
                    return Err(report_cancelled(id));
                }
                Err(error) if error.kind != Kind::Unavailable => return Err(left_running(error)),
                Ok(Some(_)) | Err(_) => thread::sleep(BRIEF_INTERVAL),
            }
        }
    }
}

impl Status {
    /// Describes a running job in one line.
    fn summary(&self) -> String {
        let Status { state, detail, .. } = self;
        client::excerpt(&if detail.is_empty() { state.clone() } else { format!("{state}: {detail}") })
    }

    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is clamped to 0..=100"
    )]
    fn whole_percent(&self) -> Option<u64> {
        self.percent.map(|percent| percent.clamp(0.0, 100.0) as u64)
    }
}

/// Repeats a request a few times while the service is unavailable, although shutdown has been requested.
fn retry_briefly<T>(request: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
    for _ in 1..BRIEF_TRIES {
        match request() {
            Err(error) if error.kind == Kind::Unavailable => thread::sleep(BRIEF_INTERVAL),
            result => return result,
        }
    }
    request()
}

/// Writes text that comes from the service to the task's log.
fn write_to_log(text: &str) {
    if text.is_empty() {
        return;
    }

    // A marker line of the job must not pass for a progress report of this task.
    let text = text.replace("::berth ", ": :berth ");
    // There is nowhere to report a failure to write to stderr.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Reports that the job has stopped on request, and returns the error that ends the attempt.
fn report_cancelled(id: &str) -> Error {
    let message = format!("cancelled job {id}");
    progress::remote_job(RemoteJobState::Cancelled, &message);
    Error::new(Kind::Stopped, message)
}

fn forgotten(job: &str) -> Error {
    Error::new(
        Kind::Conflict,
        format!(
            "job {job} is unknown to the service, which may have restarted or discarded it; check whether \
             it ran, then use `berth run retry` to submit it again"
        ),
    )
}
