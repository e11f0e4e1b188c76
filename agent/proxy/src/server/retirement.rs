//! A replaced proxy finishes its connections. It still receives routes and drains, so that those connections escape
//! neither a drain, nor a revocation, nor a change of leader. If it can no longer receive them, it exits.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::HOUSEKEEPING_INTERVAL;
use crate::control::{self, Request};
use crate::frame;
use crate::shared::Proxy;

/// How long HTTP clients have to receive `Connection: close` before their idle connections are closed.
const GRACE: Duration = Duration::from_secs(2);

/// Returns when the proxy should exit. The successor serves the control socket once `successor` is closed.
pub(super) async fn run(proxy: &Proxy, successor: std::os::unix::net::UnixStream) -> io::Result<()> {
    proxy.replaced.cancel();
    proxy.connections.close();
    let _ = timeout(GRACE, proxy.connections.wait()).await;

    proxy.retired.cancel();
    proxy.tasks.release_addresses();
    if proxy.connections.is_empty() {
        return Ok(());
    }

    let (listener, dir) = listen(&proxy.config.dir)?;
    drop(successor);
    tracing::info!(connections = proxy.connections.len(), "replaced; exiting after the last connection");

    while dir.join(control::SOCKET).try_exists()? {
        tokio::select! {
            accepted = listener.accept() => {
                // The client decides what a failure means. It may simply have been restarted.
                let _ = timeout(control::TIMEOUT, answer(proxy, accepted?.0)).await;
            }
            () = sleep(HOUSEKEEPING_INTERVAL) => {}
            () = proxy.connections.wait() => break,
            () = proxy.stopped.cancelled() => break,
        }
    }

    // If this fails, the next client that gets no answer removes the directory.
    let _ = fs::remove_dir_all(dir);
    Ok(())
}

/// Creates a directory with a control socket. Clients see it only once it accepts connections.
fn listen(root: &Path) -> io::Result<(UnixListener, PathBuf)> {
    let staged = root.join("retiring");
    let parent = root.join(control::REPLACED);
    fs::create_dir_all(&staged)?;
    fs::create_dir_all(&parent)?;

    berth_durable::remove_file(&staged.join(control::SOCKET))?;
    let listener = control::with_socket_path(&staged, UnixListener::bind)?;

    // Several replaced proxies can run at once, so each names its directory after the current time.
    let now_nanos = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let dir = parent.join(now_nanos.to_string());
    fs::rename(staged, &dir)?;
    Ok((listener, dir))
}

async fn answer(proxy: &Proxy, mut stream: UnixStream) -> io::Result<()> {
    match frame::read(&mut stream, control::MESSAGE_BYTES_MAX).await? {
        Request::Counters => frame::write(&mut stream, &proxy.routes.load_full().counters()).await,
        Request::SetTable(table) => frame::write(&mut stream, &proxy.set_table(table)).await,
        Request::Drain(attempt) => frame::write(&mut stream, &proxy.tasks.drain(attempt)).await,
        Request::Stop => frame::write(&mut stream, &proxy.stopped.cancel()).await,
        // The other requests concern new connections.
        _ => Err(io::ErrorKind::Unsupported.into()),
    }
}
