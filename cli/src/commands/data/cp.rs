//! `berth cp`: transfers without a server, using the same `berth-transfer` binary as the nodes.
//!
//! The CLI plays the part of a node. It describes the transfer in a temporary *spec directory*, and starts
//! the program on it. Like any task, the program sends progress as datagrams to the socket in `BERTH_SOCK`,
//! and writes its results as `name=value` lines to the file in `BERTH_OUTPUT`.

use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

use berth_client::api;
use berth_shim::progress::{Tracker, Update};
use berth_transfer_spec::document::{Mode, Transfer};
use berth_transfer_spec::tree;
use clap::{ArgGroup, Args};
use serde_json::Value;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::progress::live_display::Bar;
use crate::session::Session;
use crate::transfer_program::{create_spec_dir, map_exit_status, resolve_location, transfer_command};

use flags::Settings;

mod flags;

/// Redraw interval of the progress bar.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum size of a progress message from the transfer, in bytes.
const MESSAGE_MAX: usize = 8 << 10;

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("masking").arg("mask").requires("mask_key_file"),
    after_help = "To resume an interrupted transfer, run the same command again. Configure access to a store \
     with `berth connection set lake --local`, or give an Azure SAS URL in quotes."
)]
pub(crate) struct Cp {
    /// Source path or URI (e.g. az://CONNECTION/CONTAINER/PATH); a trailing slash copies a directory
    /// recursively
    from: String,
    /// Destination path or URI
    to: String,
    /// Shows what would be copied and deleted, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Compares the contents of both sides without copying
    #[arg(long, conflicts_with = "dry_run")]
    verify: bool,
    #[command(flatten)]
    settings: Settings,
    /// File with the key of an encrypted backup, from `berth transfer keygen`
    #[arg(long, value_name = "FILE", help_heading = "Backups")]
    key_file: Option<PathBuf>,
    /// File with the key for --mask
    #[arg(long, value_name = "FILE", requires = "mask")]
    mask_key_file: Option<PathBuf>,
}

impl Cp {
    fn transfer(&self) -> Result<Transfer, Failure> {
        let mut options = self.settings.to_tree().map_err(|error| Failure::usage(error.message))?;
        if let Some(path) = &self.mask_key_file {
            let name = tree::Value::Text(path.to_string_lossy().into_owned());
            options.merge("rows", tree::Value::entry("mask_key", name));
        }

        let mut transfer =
            Transfer { options, ..Transfer::new(&resolve_location(&self.from), &resolve_location(&self.to)) };
        if self.dry_run {
            transfer.attempt.mode = Mode::Plan;
        } else if self.verify {
            transfer.attempt.mode = Mode::Verify;
        }
        Ok(transfer)
    }

    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let dir = create_spec_dir(self.transfer()?, &[&self.from, &self.to], self.key_file.as_deref())?;
        if let Some(path) = &self.mask_key_file {
            let unreadable = |error| Failure::usage(format!("cannot read {}: {error}", path.display()));
            let target = fs::canonicalize(path).map_err(unreadable)?;
            std::os::unix::fs::symlink(target, dir.path().join("mask_key"))?;
        }

        // The transfer deletes its spec directory when it exits, so the outputs are read through a file that
        // is already open.
        let outputs_path = dir.path().join("outputs");
        let outputs = File::create_new(&outputs_path)?;

        let address = dir.path().join("sock");
        let socket = UnixDatagram::bind(&address)?;
        socket.set_read_timeout(Some(REDRAW_INTERVAL))?;

        let mut command = transfer_command(&dir)?;
        let mut child = command.env("BERTH_SOCK", &address).env("BERTH_OUTPUT", outputs_path).spawn()?;

        let mut tracker = Tracker::default();
        let mut buffer = [0; MESSAGE_MAX];
        let bar = if session.output.is_json() { None } else { Bar::new() };
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }

            // The read times out regularly, so the child's exit is noticed even if it reports nothing.
            let Ok(length) = socket.recv(&mut buffer) else { continue };
            if let Ok(text) = std::str::from_utf8(&buffer[..length])
                && let Ok(updates) = Update::parse(text)
            {
                for update in updates {
                    tracker.apply(update);
                }
            }
            if let Some(bar) = &bar {
                bar.draw(&progress(&tracker));
            }
        };

        let exit = map_exit_status(status)?;
        let outputs = io::read_to_string(outputs)?;
        session.output.data(String::new, || outputs_to_json(&outputs))?;
        Ok(exit)
    }
}

/// Converts the `name=value` lines of a transfer's outputs to a JSON object, with counts as numbers.
fn outputs_to_json(outputs: &str) -> Value {
    let mut fields = serde_json::Map::new();
    for (name, text) in outputs.lines().filter_map(|line| line.split_once('=')) {
        // A data version is an opaque string, even if it happens to consist of digits.
        let value = match text.parse::<u64>() {
            Ok(count) if name != "data_version" => Value::from(count),
            Ok(_) | Err(_) => Value::from(text),
        };
        fields.insert(name.to_owned(), value);
    }
    Value::Object(fields)
}

fn progress(tracker: &Tracker) -> api::Progress {
    let now = tracker.current();
    api::Progress {
        done: now.done,
        total: now.total,
        unit: now.unit.clone(),
        note: now.note.clone(),
        per_1000_s: now.per_1000_s,
        ..api::Progress::default()
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;
    use serde_json::json;

    use super::*;

    fn transfer(flags: &str) -> Option<Transfer> {
        let arguments = ["cp", "a/", "az://lake/x/"].into_iter().chain(flags.split_whitespace());
        let matches = Cp::augment_args(clap::Command::new("cp")).try_get_matches_from(arguments).ok()?;
        Cp::from_arg_matches(&matches).ok()?.transfer().ok()
    }

    #[test]
    fn flags_become_options() {
        for (flags, options) in [
            ("", json!({})),
            ("--include *.gz --exact", json!({ "include": ["*.gz"], "exact": true })),
            ("--max-rate 1Mi", json!({ "max_rate": 1_048_576 })),
            (
                "--no-overwrite --older-than 2s",
                json!({ "files": { "overwrite": "never", "older_than": 2000 } }),
            ),
            ("--restore", json!({ "backup": { "restore": "latest" } })),
            ("--restore=2026-01-31 --dry-run", json!({ "backup": { "restore": "2026-01-31" } })),
            ("--extract html", json!({ "files": { "extract": "html" } })),
            (
                "--merge --extract a=html --extract b=html",
                json!({ "rows": { "mode": "merge", "extract": { "a": "html", "b": "html" } } }),
            ),
            (
                "--csv-header false --csv-columns a,b",
                json!({ "csv": { "header": false, "columns": ["a", "b"] } }),
            ),
            ("--mask a --mask-key-file key", json!({ "rows": { "mask": ["a"], "mask_key": "key" } })),
        ] {
            assert_eq!(json!(transfer(flags).unwrap().options), options, "{flags}");
        }

        for (flags, mode) in [("", Mode::Copy), ("--dry-run", Mode::Plan), ("--verify", Mode::Verify)] {
            assert_eq!(transfer(flags).unwrap().attempt.mode, mode);
        }
    }

    #[test]
    fn rejects_invalid_flags() {
        for flags in [
            "--merge --append",
            "--mirror 101",
            "--new-columns drop",
            "--mask a",
            "--rename a",
            "--add a=1 --add a=2",
        ] {
            assert!(transfer(flags).is_none(), "{flags}");
        }
    }
}
