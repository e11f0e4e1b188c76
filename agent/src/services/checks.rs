//! Runs one health check.

use std::future::ready;

use berth_executors::inspect::{ExecChannels, ExecSpec, Frame};
use berth_shim::progress::Notified;
use berth_types::job_spec::HealthCheck;
use berth_types::time::Millis;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::instance::{Error, Instance};
use crate::clock::{BootTime, Now};

/// A command fails once it has written this much, because the agent's work of discarding it is charged to no tenant.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Returns the check's outcome, or `None` if it is inconclusive. `since` is when this agent began checking.
pub(super) async fn run(instance: &Instance, since: BootTime) -> Option<Result<(), Error>> {
    let limit = instance.service.health.timeout;
    match &instance.service.health.check {
        HealthCheck::Running => Some(Ok(())),
        HealthCheck::Tcp { port } => Some(within(limit, instance.connect(port)).await.map(drop)),
        HealthCheck::Http { port, path, host, status } => {
            Some(within(limit, http(instance, port, path, host.as_deref(), *status)).await)
        }
        HealthCheck::Command(words) => command(instance, words.clone(), limit).await,
        HealthCheck::Notify { watchdog } => {
            let now = Now::read().boot;
            match instance.with_files(|_, attempt| Notified::load(attempt.dir)).await? {
                Ok(notified) => notify(notified, *watchdog, since, now),
                Err(error) => Some(Err(Error::Unexpected(error.to_string()))),
            }
        }
    }
}

/// Fails `work` if it takes longer than `limit`.
pub(super) async fn within<T>(
    limit: Millis,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout(limit.into(), work).await.unwrap_or(Err(Error::Timeout(limit)))
}

async fn http(
    instance: &Instance,
    port: &str,
    path: &str,
    host: Option<&str>,
    expected: Option<u16>,
) -> Result<(), Error> {
    let status = instance.get(port, path, host, |response| ready(Ok(response.status()))).await?;
    match expected {
        Some(expected) if status.as_u16() == expected => Ok(()),
        Some(expected) => {
            Err(Error::Unexpected(format!("GET {path} returned {status} instead of {expected}")))
        }
        None if status.is_success() || status.is_redirection() => Ok(()),
        None => Err(Error::Unexpected(format!("GET {path} returned {status}"))),
    }
}

async fn command(instance: &Instance, command: Vec<String>, limit: Millis) -> Option<Result<(), Error>> {
    let spec = ExecSpec { command, environment: Vec::new(), terminal: None };
    let (to_process, input) = mpsc::channel(1);
    let (output, frames) = mpsc::channel(1);
    to_process.try_send(Frame::EndOfInput).ok()?;

    let channels = ExecChannels { input, output };
    let process = instance.with_files(|inspector, attempt| inspector.exec(attempt, spec, channels)).await?;

    // A timeout drops `frames`, which kills the command. Waiting for that keeps commands from piling up.
    let ((), outcome) = tokio::join!(process, within(limit, wait_for_exit(frames)));
    Some(outcome)
}

async fn wait_for_exit(mut frames: mpsc::Receiver<Frame>) -> Result<(), Error> {
    let mut written = 0;
    while written <= OUTPUT_BYTES_MAX {
        match frames.recv().await {
            Some(Frame::Exited(0)) => return Ok(()),
            Some(Frame::Exited(code)) => {
                return Err(Error::Unexpected(format!("the command exited with code {code}")));
            }
            Some(Frame::Failed(cause)) => {
                return Err(Error::Unexpected(format!("cannot run the command: {cause}")));
            }
            Some(Frame::Output(_, bytes)) => written += bytes.len(),
            Some(_) => {}
            None => return Err(Error::Unexpected("the command ended without an exit code".to_owned())),
        }
    }
    Err(Error::Unexpected("the command wrote more than 1 MiB; redirect its output to /dev/null".to_owned()))
}

/// Judges the sd_notify(3) messages of an instance. Returns `None` if this agent has not listened for long enough.
fn notify(
    notified: Notified,
    watchdog: Option<Millis>,
    since: BootTime,
    now: BootTime,
) -> Option<Result<(), Error>> {
    if !notified.ready {
        return Some(Err(Error::Unexpected("waiting for READY=1".to_owned())));
    }

    let Some(watchdog) = watchdog else { return Some(Ok(())) };
    let is_overdue = |last: BootTime| now > last + watchdog + Millis(Notified::LAG_MS);
    if !is_overdue(BootTime(notified.alive_boot_ms)) {
        return Some(Ok(()));
    }

    // A container's messages are lost while no agent is running.
    if !is_overdue(since) {
        return None;
    }
    Some(Err(Error::Unexpected(format!("no WATCHDOG=1 for {watchdog}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_restart_neither_trips_nor_resets_the_watchdog() {
        let notified = Notified { ready: true, alive_boot_ms: 10_000 };
        let passes = |since, now| {
            notify(notified, Some(Millis(5_000)), BootTime(since), BootTime(now))
                .map(|outcome| outcome.is_ok())
        };
        assert_eq!([passes(0, 16_000), passes(0, 16_001)], [Some(true), Some(false)]);
        assert_eq!([passes(60_000, 66_000), passes(60_000, 66_001)], [None, Some(false)]);
    }
}
