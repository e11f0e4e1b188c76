//! Implements `berth exec` and live resource usage for containers, using the Docker engine's exec and stats
//! APIs.

use std::fs;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_shim::cgroup::{LiveUsage, Usage, unreclaimable_memory};
use bollard::container::LogOutput;
use bollard::exec::{CreateExecOptions, ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ContainerStatsResponse;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use super::Shared;
use super::attempt::record::ContainerRecord;
use super::container::init;
use super::engine::{Engine, Error};
use crate::inspect::{AttemptRef, ExecChannels, ExecSpec, Frame, Inspector, Resize, Stream};

/// Maximum number of times to poll for the PID of a command that is still starting.
const MAX_POLLS: u32 = 40;
/// Interval between polls for the command's PID.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The exit code that a shell reports for a command that was killed.
const EXIT_CODE_KILLED: i32 = 128 + Signal::SIGKILL as i32;

#[derive(Debug)]
pub(super) struct DockerInspector(pub(super) Arc<Shared>);

impl Inspector for DockerInspector {
    fn exec(
        &self,
        attempt: AttemptRef<'_>,
        spec: ExecSpec,
        channels: ExecChannels,
    ) -> BoxFuture<'static, ()> {
        let engine = self.0.engine.clone();
        let record = ContainerRecord::load(attempt.dir);
        Box::pin(async move {
            let output = channels.output.clone();
            let last = match record {
                Err(error) => Frame::Failed(error.to_string()),
                Ok(None) => Frame::Failed("the task has no container yet".to_owned()),
                Ok(Some(record)) => match run_exec(&engine, &record.container, spec, channels).await {
                    Ok(code) => Frame::Exited(code),
                    Err(error) => Frame::Failed(error.to_string()),
                },
            };

            // The client may have disconnected.
            let _ = output.send(last).await;
        })
    }

    fn is_frozen(&self, attempt: AttemptRef<'_>) -> io::Result<bool> {
        self.0.is_frozen(attempt.dir)
    }

    fn usage(&self, attempt: AttemptRef<'_>) -> BoxFuture<'static, Option<LiveUsage>> {
        let engine = self.0.engine.clone();
        let record = ContainerRecord::load(attempt.dir);
        Box::pin(async move {
            let container = record.ok()??.container;
            match engine.stats(&container).await {
                Ok(stats) => Some(live_usage(&stats)),
                Err(error) => {
                    tracing::debug!(container, %error, "cannot read a container's resource usage");
                    None
                }
            }
        })
    }
}

/// Runs a command in the container, relays its input and output, and returns its exit code.
async fn run_exec(
    engine: &Engine,
    container: &str,
    spec: ExecSpec,
    mut channels: ExecChannels,
) -> Result<i32, Error> {
    let client = engine.client()?;
    let tty = spec.terminal.is_some();
    let env = spec.environment.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let entrypoint = engine.inspect(container).await?.config.and_then(|config| config.entrypoint);
    let options = CreateExecOptions {
        attach_stdin: Some(true),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(tty),
        env: Some(env),
        cmd: Some(init::in_work_dir(&entrypoint.unwrap_or_default(), spec.command)),
        ..Default::default()
    };

    let exec = engine.create_exec(container, options).await?;
    let start = StartExecOptions { detach: false, tty, output_capacity: None };
    let StartExecResults::Attached { mut output, mut input } = engine.start_exec(&exec, start).await? else {
        return Ok(0);
    };
    let _ = channels.output.send(Frame::Started).await;

    let resize = async |Resize { rows, columns }| {
        // Ignore errors, because the terminal is still usable at the wrong size.
        let _ = client.resize_exec(&exec, ResizeExecOptions { height: rows, width: columns }).await;
    };
    if let Some(size) = spec.terminal {
        resize(size).await;
    }

    let forward_input = async {
        while let Some(frame) = channels.input.recv().await {
            let written = match frame {
                Frame::Input(bytes) => input.write_all(&bytes).await,
                Frame::EndOfInput => input.shutdown().await,
                Frame::Resize(size) => {
                    resize(size).await;
                    Ok(())
                }
                _ => Ok(()),
            };
            if written.is_err() {
                break;
            }
        }

        // The end of the input does not end the session.
        std::future::pending::<()>().await;
    };

    let forward_output = async {
        while let Some(Ok(chunk)) = output.next().await {
            let (stream, message) = match chunk {
                LogOutput::StdErr { message } => (Stream::Stderr, message),
                LogOutput::StdOut { message } | LogOutput::Console { message } => (Stream::Stdout, message),
                LogOutput::StdIn { .. } => continue,
            };
            if channels.output.send(Frame::Output(stream, message.to_vec())).await.is_err() {
                return;
            }
        }

        // A command can close its output and keep running.
        while engine.inspect_exec(&exec).await.is_ok_and(|state| state.running == Some(true)) {
            sleep(POLL_INTERVAL).await;
        }
    };

    tokio::select! {
        () = forward_output => {}
        () = forward_input => {}
        () = channels.output.closed() => {}
    }

    finish_exec(engine, &exec).await
}

/// Returns the exit code of a command whose session has ended, and kills the command if it is still running.
async fn finish_exec(engine: &Engine, exec: &str) -> Result<i32, Error> {
    let mut state = engine.inspect_exec(exec).await?;
    for _ in 0..MAX_POLLS {
        // If the client disconnected while the command was starting, there is no PID to kill yet. Wait until
        // the command has one, or has exited.
        if state.exit_code.is_some() || state.pid.is_some_and(|pid| pid > 0) {
            break;
        }
        sleep(POLL_INTERVAL).await;
        state = engine.inspect_exec(exec).await?;
    }

    if state.running == Some(true)
        && let Some(pid) = state.pid.and_then(|pid| i32::try_from(pid).ok()).filter(|pid| *pid > 1)
        && is_in_container(pid, state.container_id.as_deref())
    {
        // Kill the process directly, because the Engine API cannot kill an exec process. Without root this
        // fails, and the command keeps running in the container.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
    }

    let exit_code = state.exit_code.and_then(|code| i32::try_from(code).ok());
    Ok(exit_code.unwrap_or(EXIT_CODE_KILLED))
}

/// Returns `true` if the local process `pid` belongs to `container`. PIDs from a remote engine, or from
/// outside the agent's own container, refer to different processes.
fn is_in_container(pid: i32, container: Option<&str>) -> bool {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    container.is_some_and(|container| groups.contains(container))
}

fn live_usage(stats: &ContainerStatsResponse) -> LiveUsage {
    let memory = stats.memory_stats.as_ref();
    let bytes = memory.and_then(|memory| memory.usage).unwrap_or(0);

    let cpu = stats.cpu_stats.as_ref();
    let cpu_ns = cpu.and_then(|cpu| cpu.cpu_usage.as_ref()?.total_usage).unwrap_or(0);
    let throttled_ns = cpu.and_then(|cpu| cpu.throttling_data.as_ref()?.throttled_time).unwrap_or(0);

    LiveUsage {
        usage: Usage {
            memory: bytes,
            memory_peak: memory.and_then(|memory| memory.max_usage).unwrap_or(0).max(bytes),
            cpu_us: cpu_ns / 1000,
            pids: stats.pids_stats.as_ref().and_then(|pids| pids.current).unwrap_or(0),
            oom_kills: 0,
        },
        unreclaimable_memory: unreclaimable_memory(|key| memory?.stats.as_ref()?.get(key).copied()),
        throttled_us: throttled_ns / 1000,
        io: None,
    }
}
