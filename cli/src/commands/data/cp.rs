//! `berth cp`: copies without a server, by the program that also copies on nodes.

use std::os::unix::net::UnixDatagram;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use berth_client::api;
use berth_shim::progress::{Said, Tracker};
use berth_tls::write_private_file;
use berth_types::assignment::line;
use clap::Args;
use serde_json::Value;
use tempfile::TempDir;

use crate::commands::cluster::operator::memory;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::live_display::Bar;
use crate::session::Session;
use crate::transfer_program;

/// How often the bar is drawn.
const DRAW_EVERY: Duration = Duration::from_millis(200);
const MESSAGE_MAX: usize = 8 << 10;

#[derive(Debug, Args)]
#[command(
    after_help = "A copy that was cut off goes on where it stopped: start it again. `berth connection set lake --local` says how a \
                  store is reached."
)]
pub(crate) struct Cp {
    /// A path, or az://CONNECTION/CONTAINER/PATH; a slash at the end means a folder with all that is in it
    from: String,
    to: String,
    /// Only files that match; repeat it for several patterns
    #[arg(long, value_name = "PATTERN")]
    include: Vec<String>,
    /// No files that match
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Leave files alone that are there already
    #[arg(long)]
    no_overwrite: bool,
    /// Also delete what only the destination has, if that is at most this share of its files
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    mirror: Option<u8>,
    /// Copy what is in the archive FROM
    #[arg(long, conflicts_with = "pack")]
    unpack: bool,
    /// Make the archive TO of a folder; its name says its form: .zip, .tar, .tar.gz or .tar.zst
    #[arg(long)]
    pack: bool,
    /// The field that has the id of a document, for search indexes
    #[arg(long, value_name = "FIELD")]
    id: Option<String>,
    /// Add rows to those of a table, and do not replace them
    #[arg(long, conflicts_with = "merge")]
    append: bool,
    /// Replace only rows of a table that have the same primary key
    #[arg(long)]
    merge: bool,
    /// Take the rows that this query finds, in place of a table
    #[arg(long, value_name = "SQL")]
    query: Option<String>,
    /// Leave out so many rows that do not fit; they are in bad-rows.csv then
    #[arg(long, value_name = "N")]
    bad_rows: Option<u64>,
    /// Make a new folder below TO for each copy, and keep so many
    #[arg(long, value_name = "N")]
    generations: Option<u64>,
    /// Restore such a backup: the latest one, or that of a time such as 2026-01-31
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "latest")]
    restore: Option<String>,
    /// Copy at most so much in a second, such as 10Mi
    #[arg(long, value_name = "BYTES", value_parser = memory)]
    max_rate: Option<u64>,
    /// Only say what would be copied and deleted
    #[arg(long, alias = "dry-run")]
    plan: bool,
    /// Do not compare both sides afterwards
    #[arg(long)]
    no_verify: bool,
    /// Read both sides afterwards and compare their contents
    #[arg(long, conflicts_with = "no_verify")]
    read_back: bool,
    /// Copy nothing: read both sides and compare their contents
    #[arg(long, conflicts_with = "plan")]
    verify: bool,
}

impl Cp {
    fn order(&self) -> String {
        let word = |is_wanted: bool, word: &str| is_wanted.then(|| word.to_owned());
        let number = |number: Option<u64>| number.map(|number| number.to_string());
        let settings = [
            ("overwrite", word(self.no_overwrite, "never")),
            ("verify", word(self.no_verify, "none").or(word(self.read_back, "read_back"))),
            ("archive", word(self.unpack, "unpack").or(word(self.pack, "pack"))),
            ("rows", word(self.append, "append").or(word(self.merge, "merge"))),
            ("only", word(self.plan, "plan").or(word(self.verify, "verify"))),
            ("id", self.id.clone()),
            ("query", self.query.clone()),
            ("restore", self.restore.clone()),
            ("bad_rows", number(self.bad_rows)),
            ("generations", number(self.generations)),
            ("max_rate", number(self.max_rate)),
            ("mirror", number(self.mirror.map(u64::from))),
        ];
        let mut order = line("from", &self.from) + &line("to", &self.to);
        order.extend(self.include.iter().map(|pattern| line("include", pattern)));
        order.extend(self.exclude.iter().map(|pattern| line("exclude", pattern)));
        order.extend(settings.into_iter().filter_map(|(name, value)| Some(line(name, &value?))));
        order
    }

    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let dir = order_dir(&self.order(), &[&self.from, &self.to])?;
        let address = dir.path().join("sock");
        let socket = UnixDatagram::bind(&address)?;
        socket.set_read_timeout(Some(DRAW_EVERY))?;
        let mut copying = with_order(&dir)?.env("BERTH_SOCK", &address).spawn()?;
        let (mut tracker, mut buffer) = (Tracker::default(), [0; MESSAGE_MAX]);
        let bar = if session.output.is_json() { None } else { Bar::new() };
        let ended = loop {
            if let Some(ended) = copying.try_wait()? {
                break ended;
            }
            let Ok(length) = socket.recv(&mut buffer) else { continue };
            let said = std::str::from_utf8(&buffer[..length]).ok().and_then(|text| Said::parse(text).ok());
            said.into_iter().flatten().for_each(|said| tracker.take(said));
            if let Some(bar) = &bar {
                bar.draw(&progress(&tracker));
            }
        };
        said(ended)
    }
}

/// What the end of the program means for this one. It has said why itself.
fn said(ended: ExitStatus) -> Result<Exit, Failure> {
    match ended.code() {
        Some(0) => Ok(Exit::Ok),
        code => Err(Failure::silent(match code {
            Some(64) => Exit::Usage,
            Some(66) => Exit::NotFound,
            Some(69) => Exit::Unavailable,
            Some(73) => Exit::QuotaOrConflict,
            Some(75) => Exit::Interrupted,
            Some(77) => Exit::Auth,
            _ => Exit::Other,
        })),
    }
}

/// A directory with an order that only this user can read, and with the connections that these places name.
fn order_dir(order: &str, places: &[&str]) -> Result<TempDir, Failure> {
    let dir = tempfile::Builder::new().prefix("berth-cp-").tempdir()?;
    write_private_file(&dir.path().join("order"), order.as_bytes())?;
    transfer_program::lend(places, dir.path())?;
    Ok(dir)
}

/// The program with such an order, as one that a person has started.
fn with_order(dir: &TempDir) -> Result<Command, Failure> {
    let mut program = Command::new(transfer_program::needed()?);
    program.arg(dir.path()).arg("--delete-order").env_remove("BERTH_OUTPUT");
    // In a task, several copies would be taken for the same one.
    program.env_remove("BERTH_RUN_ID");
    Ok(program)
}

/// The files of a place, a line of JSON for each.
pub(crate) fn list(place: &str) -> Result<Vec<Value>, Failure> {
    let order = line("from", place) + &line("to", "") + &line("only", "list");
    let dir = order_dir(&order, &[place])?;
    let told = with_order(&dir)?.env_remove("BERTH_SOCK").stderr(Stdio::inherit()).output()?;
    said(told.status)?;
    let lines = serde_json::Deserializer::from_slice(&told.stdout).into_iter::<Value>();
    lines
        .collect::<Result<_, _>>()
        .map_err(|error| Failure::other(format!("berth-transfer gives a list that is none: {error}")))
}

fn progress(tracker: &Tracker) -> api::Progress {
    let now = tracker.now();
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
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn an_order_says_only_what_is_not_usual() {
        let arguments = [
            "cp",
            "a\\b/",
            "az://lake/x/",
            "--include",
            "*.gz",
            "--no-overwrite",
            "--max-rate",
            "1Mi",
            "--restore",
        ];
        let cp = Cp::augment_args(clap::Command::new("cp")).get_matches_from(arguments);
        let cp = Cp::from_arg_matches(&cp).unwrap();
        assert_eq!(
            cp.order(),
            "from a\\\\b/\nto az://lake/x/\ninclude *.gz\noverwrite never\nrestore latest\nmax_rate 1048576\n"
        );
    }
}
