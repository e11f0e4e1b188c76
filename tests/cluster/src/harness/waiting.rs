//! Waits for conditions.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// The time between two checks.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Checks until there is an answer. An error counts as no answer; the last one is reported when the time is
/// over.
pub(crate) async fn until<T>(
    what: &str,
    within: Duration,
    mut look: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let began = Instant::now();
    loop {
        let last = match look().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => "not yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        if began.elapsed() > within {
            bail!("waited {} s for this: {what}; the last look: {last}", within.as_secs());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
