//! Polling with a timeout.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// For checks that start a process, and would otherwise take the CPU from the cluster.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// Calls `poll` until it returns a value. Errors are retried, and the last one is reported on timeout.
pub(crate) async fn until<T>(
    what: &str,
    timeout: Duration,
    mut poll: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let last = match poll().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => "not yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        if started.elapsed() > timeout {
            bail!("timed out after {} s waiting for {what}; last result: {last}", timeout.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`until`], for a condition that is expensive to check.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    until(what, TIMEOUT, async || {
        tokio::time::sleep(SLOW_POLL_INTERVAL).await;
        Ok(condition()?.then_some(()))
    })
    .await
}

/// Checks for some seconds that nothing violates `invariant`.
pub(crate) async fn observe(seconds: u64, mut invariant: impl FnMut() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    while started.elapsed().as_secs() < seconds {
        tokio::time::sleep(SLOW_POLL_INTERVAL).await;
        invariant()?;
    }
    Ok(())
}
