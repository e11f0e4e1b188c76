//! `berth exec` and live usage for containers, through the engine's exec and stats APIs.

use std::fs;
use std::time::Duration;

use berth_shim::cgroup::{LiveUsage, Usage};
use bollard::container::LogOutput;
use bollard::exec::{CreateExecOptions, ResizeExecOptions, StartExecOptions, StartExecResults};
use bollard::models::ContainerStatsResponse;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use super::attempt::record::ContainerRecord;
use super::engine::{Engine, Error};
use crate::inspect::{ExecSpec, Frame, Inspector, Place, Size, Stream, Talk};

/// How often the engine is asked for the process of a program that begins, and how long after each other.
const LOOKS_MAX: u32 = 40;
const LOOK_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct DockerInspector(pub(super) Engine);

impl Inspector for DockerInspector {
    fn exec(&self, place: Place<'_>, order: ExecSpec, talk: Talk) -> BoxFuture<'static, ()> {
        let (engine, trace) = (self.0.clone(), ContainerRecord::find(place.dir).flatten());
        Box::pin(async move {
            let output = talk.output.clone();
            let last = match trace {
                None => Frame::Failed("the task has no container yet".to_owned()),
                Some(trace) => match receive(&engine, &trace.container, order, talk).await {
                    Ok(code) => Frame::Ended(code),
                    Err(error) => Frame::Failed(error.to_string()),
                },
            };
            let _ = output.send(last).await;
        })
    }

    fn usage(&self, place: Place<'_>) -> BoxFuture<'static, Option<LiveUsage>> {
        let (engine, trace) = (self.0.clone(), ContainerRecord::find(place.dir).flatten());
        Box::pin(async move { engine.stats(&trace?.container).await.ok().map(|stats| used(&stats)) })
    }
}

async fn receive(engine: &Engine, container: &str, order: ExecSpec, mut talk: Talk) -> Result<i32, Error> {
    let (client, tty) = (engine.client()?, order.terminal.is_some());
    let env = order.environment.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let wanted = CreateExecOptions {
        attach_stdin: Some(true),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(tty),
        env: Some(env),
        cmd: Some(order.command),
        ..Default::default()
    };
    let exec = engine.create_exec(container, wanted).await?;
    let start = StartExecOptions { detach: false, tty, output_capacity: None };
    let StartExecResults::Attached { mut output, mut input } = engine.start_exec(&exec, start).await? else {
        return Ok(0);
    };
    let _ = talk.output.send(Frame::Begun).await;
    let resize = async |Size { rows, columns }| {
        // A terminal of the wrong size is better than none.
        let _ = client.resize_exec(&exec, ResizeExecOptions { height: rows, width: columns }).await;
    };
    if let Some(size) = order.terminal {
        resize(size).await;
    }
    let typing = async {
        while let Some(frame) = talk.input.recv().await {
            let taken = match frame {
                Frame::Input(bytes) => input.write_all(&bytes).await,
                Frame::EndOfInput => input.shutdown().await,
                Frame::Size(size) => {
                    resize(size).await;
                    Ok(())
                }
                _ => Ok(()),
            };
            if taken.is_err() {
                break;
            }
        }
        std::future::pending::<()>().await;
    };
    let telling = async {
        while let Some(Ok(piece)) = output.next().await {
            let (stream, message) = match piece {
                LogOutput::StdErr { message } => (Stream::Stderr, message),
                LogOutput::StdOut { message } | LogOutput::Console { message } => (Stream::Stdout, message),
                LogOutput::StdIn { .. } => continue,
            };
            if talk.output.send(Frame::Output(stream, message.to_vec())).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        () = telling => {}
        () = typing => {}
        () = talk.output.closed() => {}
    }
    let mut state = engine.inspect_exec(&exec).await?;
    for _ in 0..LOOKS_MAX {
        // A visitor may leave while the program begins.
        if state.exit_code.is_some() || state.pid.is_some_and(|pid| pid > 0) {
            break;
        }
        sleep(LOOK_EVERY).await;
        state = engine.inspect_exec(&exec).await?;
    }
    if state.running == Some(true)
        && let Some(pid) = state.pid.and_then(|pid| i32::try_from(pid).ok()).filter(|pid| *pid > 1)
        && is_in(pid, state.container_id.as_deref())
    {
        // The engine has no call for this. Without root it is not allowed, and the program goes on in the container.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
    }
    Ok(state.exit_code.and_then(|code| i32::try_from(code).ok()).unwrap_or(0))
}

/// True if a process of this machine is in a container. An engine on another machine, or outside of the agent's own container,
/// names others.
fn is_in(pid: i32, container: Option<&str>) -> bool {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    container.is_some_and(|container| groups.contains(container))
}

fn used(stats: &ContainerStatsResponse) -> LiveUsage {
    let memory = stats.memory_stats.as_ref();
    let bytes = memory.and_then(|memory| memory.usage).unwrap_or(0);
    let cpu = stats.cpu_stats.as_ref();
    let total = cpu.and_then(|cpu| cpu.cpu_usage.as_ref()?.total_usage).unwrap_or(0);
    let throttled = cpu.and_then(|cpu| cpu.throttling_data.as_ref()?.throttled_time).unwrap_or(0);
    LiveUsage {
        usage: Usage {
            memory: bytes,
            memory_peak: memory.and_then(|memory| memory.max_usage).unwrap_or(0).max(bytes),
            cpu_us: total / 1000,
            pids: stats.pids_stats.as_ref().and_then(|pids| pids.current).unwrap_or(0),
            oom_kills: 0,
        },
        throttled_us: throttled / 1000,
        io: None,
    }
}
