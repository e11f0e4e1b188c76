//! Logging setup. Each process has one `tracing` subscriber, which writes to stderr because stdout is
//! reserved for data.

use std::io::{self, IsTerminal as _};

use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The `[log]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// A level (`error`, `warn`, `info`, `debug`, `trace`) or a list of `target=level` directives.
    pub filter: String,
    /// `text` (human-readable) or `json`.
    pub format: Format,
}

impl Default for Config {
    fn default() -> Self {
        Self { filter: "info".to_owned(), format: Format::Text }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// One line per event, colored if stderr is a terminal.
    Text,
    /// One JSON object per event.
    Json,
}

/// An error initializing logging.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The filter is neither a level nor a list of directives.
    #[error(
        "invalid log.filter \"{filter}\" ({reason}); use a level such as info or debug, or \
         directives such as info,berth_scheduler=debug"
    )]
    Filter { filter: String, reason: String },
    /// This process already has a subscriber.
    #[error("logging is already initialized")]
    AlreadyStarted,
}

/// Validates the filter without initializing logging.
///
/// # Errors
/// Returns [`Error::Filter`] if the filter is invalid.
pub fn check(config: &Config) -> Result<(), Error> {
    filter(config).map(|_| ())
}

/// Installs the global subscriber.
///
/// # Errors
/// Returns [`Error::Filter`] if the filter is invalid, and [`Error::AlreadyStarted`] if called twice.
pub fn init(config: &Config) -> Result<(), Error> {
    let filter = filter(config)?;
    let builder = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_writer(io::stderr);
    // Reporting a failed write would panic, and the proxy can outlive the reader of its agent's stderr.
    let builder = builder.log_internal_errors(false);
    let started = match config.format {
        Format::Text => builder.with_ansi(io::stderr().is_terminal()).finish().with(filter).try_init(),
        Format::Json => {
            // Log all enclosing spans as well as the current one, because the ID fields are spread across
            // several spans.
            builder.json().with_current_span(true).with_span_list(true).finish().with(filter).try_init()
        }
    };
    started.map_err(|_| Error::AlreadyStarted)
}

fn filter(config: &Config) -> Result<Targets, Error> {
    berth_logging::parse_filter(&config.filter)
        .map_err(|reason| Error::Filter { filter: config.filter.clone(), reason })
}

#[cfg(test)]
mod tests {
    use super::{Config, check};

    #[test]
    fn accepts_only_levels_and_directives() {
        for good in ["info", "warn,berth_scheduler=debug", "off", "info,berth_agent::session=trace"] {
            check(&Config { filter: good.to_owned(), ..Config::default() }).unwrap();
        }
        for bad in ["verbose", "info,loud", "berth=louder", ""] {
            let error = check(&Config { filter: bad.to_owned(), ..Config::default() }).unwrap_err();
            assert!(error.to_string().contains("use a level"), "{error}");
        }
    }
}
