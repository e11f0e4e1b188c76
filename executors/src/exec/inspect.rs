//! `berth exec` and live usage for `exec` tasks. A helper process enters the task's namespaces.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use berth_shim::cgroup::LiveUsage;
use berth_shim::exec::{HEAD, VISIT};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::OwnedReadHalf;
use tokio::process::Command;
use tokio::time::timeout;

use super::Machine;
use crate::inspect::{ExecSpec, Frame, Inspector, Place, Talk};

/// How long the process of a visit may take to end its program.
const LEAVING: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct ExecInspector(pub(super) Arc<Machine>);

impl Inspector for ExecInspector {
    fn exec(&self, place: Place<'_>, order: ExecSpec, talk: Talk) -> BoxFuture<'static, ()> {
        let (program, dir) = (self.0.config.shim_program.clone(), place.dir.to_owned());
        Box::pin(async move {
            let output = talk.output.clone();
            if let Err(error) = receive(program, &dir, order, talk).await {
                let _ = output.send(Frame::Failed(format!("the visit broke off: {error}"))).await;
            }
        })
    }

    fn usage(&self, place: Place<'_>) -> BoxFuture<'static, Option<LiveUsage>> {
        // These files are in the memory of the kernel.
        let usage = self.0.cgroups().map(|cgroups| cgroups.groups(place.name).live_usage());
        Box::pin(std::future::ready(usage))
    }
}

async fn receive(program: PathBuf, dir: &Path, order: ExecSpec, mut talk: Talk) -> io::Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut process = Command::new(program)
        .args([berth_shim::SHIM, VISIT])
        .arg(dir)
        .env_clear()
        .stdin(OwnedFd::from(theirs))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let (mut reader, mut writer) = tokio::net::UnixStream::from_std(ours)?.into_split();
    writer.write_all(&Frame::Order(order).encode()).await?;
    let typing = async {
        while let Some(frame) = talk.input.recv().await {
            if writer.write_all(&frame.encode()).await.is_err() {
                break;
            }
        }
        // What the program does about the end of its input is its own matter.
        std::future::pending::<()>().await;
    };
    let telling = async {
        while let Some(frame) = next(&mut reader).await? {
            if talk.output.send(frame).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let told = tokio::select! {
        told = telling => told,
        () = typing => Ok(()),
        () = talk.output.closed() => Ok(()),
    };
    // Without the connection, the process ends its program and all that this has started, and then itself.
    drop((reader, writer));
    let _ = timeout(LEAVING, process.wait()).await;
    told
}

/// Reads the next frame; `None` at the end.
async fn next(from: &mut OwnedReadHalf) -> io::Result<Option<Frame>> {
    let mut head = [0; HEAD];
    match from.read_exact(&mut head).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    };
    let mut body = vec![0; Frame::length(head)?];
    from.read_exact(&mut body).await?;
    Frame::decode(head, body).map(Some)
}
