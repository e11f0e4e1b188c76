//! `berth config show`

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Show every server and agent setting with its value and source
    Show {
        /// Configuration file
        #[arg(long, env = "BERTH_CONFIG", value_name = "FILE", value_parser = crate::config::path_parser())]
        config: Option<PathBuf>,
    },
}

impl Config {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let Config::Show { config } = self;
        let loaded = crate::config::load(config.as_deref(), Vec::new())?;
        for warning in &loaded.warnings {
            session.output.warn(&warning.to_string());
        }

        session.output.data(
            || loaded.show(),
            || {
                let settings: Vec<Value> = loaded
                    .settings()
                    .map(|(key, value, origin)| json!({ "key": key, "value": value, "origin": origin.to_string() }))
                    .collect();
                json!({ "settings": settings })
            },
        )
    }
}
