//! Log filters, and the debug log of the programs that have no configuration file: the CLI, `berth-transfer` and
//! `berth-connect`.

use std::str::FromStr;
use std::{env, io};

use tracing::Subscriber;
use tracing_subscriber::filter::{LevelFilter, Targets, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;

const FILTER_VARIABLE: &str = "BERTH_LOG_FILTER";

/// Parses a list of levels and `target=level` directives.
///
/// # Errors
/// Returns the reason why the filter is invalid.
pub fn parse_filter(text: &str) -> Result<Targets, String> {
    // A bare word that is not a level would be parsed as a target name and suppress all other output.
    let is_directive = |word: &str| word.contains('=') || word.contains("::");
    let is_level = |word: &str| !word.is_empty() && LevelFilter::from_str(word).is_ok();
    if let Some(word) = text.split(',').map(str::trim).find(|word| !is_directive(word) && !is_level(word)) {
        return Err(format!("\"{word}\" is not a level"));
    }

    Targets::from_str(text).map_err(|error| error.to_string())
}

/// Logs to stderr what `BERTH_LOG_FILTER` selects. Without that variable, nothing is logged.
///
/// # Errors
/// Returns a message if the filter is invalid, or the process already has a subscriber.
pub fn init_from_env() -> Result<(), String> {
    let text = env::var(FILTER_VARIABLE).unwrap_or_default();
    if text.is_empty() {
        return Ok(());
    }

    let filter = parse_filter(&text)
        .map_err(|reason| format!("cannot use {FILTER_VARIABLE}: {reason}; use a level such as debug"))?;
    tracing::subscriber::set_global_default(subscriber(filter)).map_err(|error| error.to_string())
}

fn subscriber(filter: Targets) -> impl Subscriber + Send + Sync + 'static {
    // Libraries log headers, statements and rows, so no filter can enable their events.
    let own_events = filter_fn(|metadata| metadata.target().starts_with("berth"));
    let builder = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_writer(io::stderr);
    builder.log_internal_errors(false).with_ansi(false).finish().with(filter).with(own_events)
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    use super::*;

    #[test]
    fn no_filter_enables_a_library() {
        let filter = parse_filter("debug,tiberius=trace").unwrap();
        tracing::subscriber::with_default(subscriber(filter), || {
            assert!(enabled!(target: "berth_connect", Level::DEBUG));
            assert!(!enabled!(target: "berth_connect", Level::TRACE));
            assert!(!enabled!(target: "tiberius", Level::ERROR));
        });
    }
}
