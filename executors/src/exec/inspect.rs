//! Implements `berth exec` and live resource usage for tasks of the exec executor. Commands are run by a
//! helper process that enters the task's namespaces.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use berth_shim::cgroup::LiveUsage;
use berth_shim::exec::{EXEC_FLAG, HEADER_LEN};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::OwnedReadHalf;
use tokio::process::Command;
use tokio::time::timeout;

use super::Host;
use crate::executor::Kind;
use crate::inspect::{AttemptRef, ExecChannels, ExecSpec, Frame, Inspector};

/// Time allowed for the helper process to terminate the command.
const HELPER_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct ExecInspector(pub(super) Arc<Host>);

impl Inspector for ExecInspector {
    fn exec(
        &self,
        attempt: AttemptRef<'_>,
        spec: ExecSpec,
        channels: ExecChannels,
    ) -> BoxFuture<'static, ()> {
        let program = self.0.config.shim_program.clone();
        let dir = attempt.dir.to_owned();
        // The servers deny this too, but they know only what the name of a connection means now.
        let secrets = self.0.config.secrets.get(Kind::Exec, attempt.name);
        let may_enter = secrets.is_ok_and(|values| !values.has_inherited());
        Box::pin(async move {
            let output = channels.output.clone();
            if !may_enter {
                let _ = output.send(Frame::Failed("the task may hold a shared connection".to_owned())).await;
                return;
            }
            if let Err(error) = run_exec(program, &dir, spec, channels).await {
                // This fails only if the client has gone.
                let _ = output.send(Frame::Failed(format!("exec session failed: {error}"))).await;
            }
        })
    }

    fn usage(&self, attempt: AttemptRef<'_>) -> BoxFuture<'static, Option<LiveUsage>> {
        // This is safe to do synchronously, because reading cgroup files involves no disk I/O.
        let usage = self.0.cgroups().zip(self.0.slots.held_by(attempt.name)).map(|(cgroups, slot)| {
            let mut live = cgroups.groups(&slot.name).live_usage();
            live.usage.cpu_us = live.usage.cpu_us.saturating_sub(slot.earlier_cpu_us);
            live
        });
        Box::pin(std::future::ready(usage))
    }

    fn is_frozen(&self, attempt: AttemptRef<'_>) -> io::Result<bool> {
        self.0.groups_of(attempt.name).map_or(Ok(false), |groups| groups.is_frozen())
    }
}

/// Starts the helper process, and relays frames between it and the client until either side ends.
async fn run_exec(
    program: PathBuf,
    dir: &Path,
    spec: ExecSpec,
    mut channels: ExecChannels,
) -> io::Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut process = Command::new(program)
        .args([berth_shim::SHIM, EXEC_FLAG])
        .arg(dir)
        .env_clear()
        .stdin(OwnedFd::from(theirs))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;

    let (mut reader, mut writer) = tokio::net::UnixStream::from_std(ours)?.into_split();
    writer.write_all(&Frame::Spec(spec).encode()).await?;

    let forward_input = async {
        while let Some(frame) = channels.input.recv().await {
            if writer.write_all(&frame.encode()).await.is_err() {
                break;
            }
        }
        // End of input does not end the session; the command decides how to handle it.
        std::future::pending::<()>().await;
    };
    let forward_output = async {
        while let Some(frame) = read_frame(&mut reader).await? {
            if channels.output.send(frame).await.is_err() {
                break;
            }
        }
        Ok(())
    };

    let result = tokio::select! {
        result = forward_output => result,
        () = forward_input => Ok(()),
        () = channels.output.closed() => Ok(()),
    };

    // When the connection closes, the helper kills the command and its descendants, then exits.
    drop((reader, writer));
    let _ = timeout(HELPER_EXIT_TIMEOUT, process.wait()).await;
    result
}

/// Reads the next frame, or `None` at end of stream.
async fn read_frame(from: &mut OwnedReadHalf) -> io::Result<Option<Frame>> {
    let mut head = [0; HEADER_LEN];
    match from.read_exact(&mut head).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    };

    let mut body = vec![0; Frame::length(head)?];
    from.read_exact(&mut body).await?;
    Frame::decode(head, body).map(Some)
}
