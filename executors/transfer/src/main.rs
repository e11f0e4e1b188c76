//! `berth-transfer DIR`: copies what the order in this directory says.

use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::{self, ExitCode};
use std::thread;
use std::time::Duration;

use berth_transfer::copy::{Plan, Summary};
use berth_transfer::error::{Error, Kind};
use berth_transfer::modes::{Outcome, run};
use berth_transfer::remote_job::{REMOTE, RemoteJob};
use berth_transfer::spec::TransferSpec;
use berth_transfer::store::Entry;
use berth_transfer::task::{progress, shutdown};
use berth_transfer::wait::{WAIT, Wait};
use serde_json::json;

/// Names the file in which a task leaves values for later tasks.
const OUTPUT: &str = "BERTH_OUTPUT";

/// Follows the directory when `berth cp` has made it. It is no variable, because tasks and their commands inherit those.
const TEMPORARY: &str = "--delete-order";
/// Why a repeated `rows: append` adds nothing.
const REPEATED: &str = "this run has added its rows before (berth_receipts)";
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long a copy for a person may take to stop.
const END_WITHIN: Duration = Duration::from_secs(3);

/// A directory that goes with this process.
struct Own<'a>(&'a Path);

impl Drop for Own<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.0);
    }
}

fn main() -> ExitCode {
    shutdown::listen();
    let Some(dir) = std::env::args_os().nth(1) else {
        say("usage: berth-transfer DIR, where DIR holds an order; `berth cp FROM TO` makes one");
        return ExitCode::from(64);
    };
    let dir = Path::new(&dir);
    // `berth cp` has made the directory for this process alone. Nothing is left if it is killed.
    let own = std::env::args_os().nth(2).filter(|flag| flag == TEMPORARY).map(|_| {
        shutdown::end_with_parent();
        let own = dir.to_owned();
        thread::spawn(move || {
            while !shutdown::is_asked() {
                thread::sleep(LOOK_EVERY);
            }
            // Nobody is there who would kill it if a service does not answer.
            thread::sleep(END_WITHIN);
            drop(Own(&own));
            process::exit(Kind::Stopped as i32)
        });
        Own(dir)
    });
    let ended = if dir.join(WAIT).exists() {
        wait(dir)
    } else if dir.join(REMOTE).exists() {
        follow(dir)
    } else {
        copy(dir)
    };
    let (code, last, hint) = match ended {
        Ok(last) => (ExitCode::SUCCESS, last, ""),
        Err(fault) => {
            let hint = match fault.kind {
                Kind::Away | Kind::TimedOut => own_loopback(dir, &fault.text),
                Kind::Absent | Kind::Access if fault.text.starts_with("cannot ") => unseen(),
                _ => None,
            };
            let hint = hint.unwrap_or_default();
            say(&format!("{}{hint}", fault.text));
            (ExitCode::from(fault.kind as u8), fault.text, hint)
        }
    };
    // A person has just read it.
    if own.is_none() {
        progress::last(&last, hint);
    }
    code
}

/// Waits for conditions. As for the others here, the answer is what a person wants to know of the end.
fn wait(dir: &Path) -> Result<String, Error> {
    let hint = |missing: &str| own_loopback(dir, missing).unwrap_or_default();
    let mut wait = Wait::read(dir)?;
    let missing = wait.run(dir, |missing| progress::note(&format!("{missing}{}", hint(missing))))?;
    if !wait.outputs().is_empty() {
        leave(wait.outputs());
    }
    Ok(match missing {
        Some(missing) => format!("goes on anyway: {missing}"),
        None => "all conditions hold".to_owned(),
    })
}

/// Looks after a job elsewhere.
fn follow(dir: &Path) -> Result<String, Error> {
    let (id, state) = RemoteJob::read(&dir.join(REMOTE))?.run()?;
    let ended = format!("the job {id} has ended: {state}");
    say(&ended);
    leave(&format!("id={id}\nstate={state}\n"));
    Ok(ended)
}

/// What to say to those whose service is at an address such as 127.0.0.1, if this is a task and `why` says that no answer came.
fn own_loopback(dir: &Path, why: &str) -> Option<&'static str> {
    let silences =
        ["cannot be reached", "does not answer", "does not accept connections", "Connection refused"];
    silences.iter().find(|silence| why.contains(**silence))?;
    std::env::var_os("BERTH_TASK")?;
    let files = fs::read_dir(dir).ok()?.flatten().filter_map(|file| fs::read_to_string(file.path()).ok());
    let is_loopback =
        |text: String| ["127.0.0.1", "localhost", "[::1]"].iter().any(|address| text.contains(address));
    let hint = " (a task usually has a loopback of its own; `network: host` is that of its node)";
    files.into_iter().any(is_loopback).then_some(hint)
}

/// What to say to those whose folder is on the node, and still is not there for a task.
fn unseen() -> Option<&'static str> {
    std::env::var_os("BERTH_TASK")?;
    Some(
        " (a task sees only what the policy of its node names: `host_paths` to read, `writable_paths` to write; `berth dev` shows the folder where it was started)",
    )
}

/// Copies, and says what was copied.
fn copy(dir: &Path) -> Result<String, Error> {
    let said = match run(&TransferSpec::read(dir)?)? {
        Outcome::Copied(summary) => {
            say(&complete(&summary));
            let Summary { files, bytes, copied, deleted, rows, bad, seal, .. } = &summary;
            let rows = rows.map(|rows| format!("rows={rows}\nbad={bad}\n")).unwrap_or_default();
            let seal = seal.as_ref().map(|seal| format!("seal={seal}\n")).unwrap_or_default();
            leave(&format!("files={files}\nbytes={bytes}\ncopied={copied}\ndeleted={deleted}\n{rows}{seal}"));
            return Ok(in_short(&summary));
        }
        Outcome::Planned(plan) => planned(&plan)?,
        Outcome::PlannedRows(rows) => format!("{rows} rows would be read"),
        Outcome::Listed(files) => {
            list(&files).map_err(|error| Error::of_disk("write the list", &error))?;
            return Ok(counted(files.len() as u64));
        }
        Outcome::VerifiedRows(rows, true) => format!("verified: {rows} rows"),
        Outcome::VerifiedRows(rows, false) => {
            format!("both sides have {rows} rows; their types differ, so the values were not compared")
        }
        Outcome::Verified(proof) => {
            leave(&format!("files={}\nbytes={}\n", proof.files, proof.bytes));
            format!("verified: {} with {} bytes", counted(proof.files), proof.bytes)
        }
    };
    say(&said);
    Ok(said)
}

/// Names what would be copied and deleted.
fn planned(plan: &Plan) -> Result<String, Error> {
    let Plan { files, missing, bytes, surplus, refusal, named, rate } = plan;
    named.iter().for_each(|line| say(line));
    let copied = format!("of {files} files {missing} with {bytes} bytes would be copied");
    if let Some(why) = refusal {
        let why = format!("{copied}, and then the copy would fail: {why}, so nothing would be deleted");
        return Err(Error::new(Kind::Conflict, why));
    }
    let said = format!("{copied}, and {surplus} deleted at the destination");
    Ok(match rate {
        Some(rate) => {
            let (seconds, rate) = (bytes / rate + 1, rate >> 20);
            format!("{said}\nthe source gives {rate} MiB in a second, so that takes {seconds} s at least")
        }
        None => said,
    })
}

/// A line of JSON for each file.
fn list(files: &[Entry]) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    for Entry { path, size, modified_ns, .. } in files {
        let modified_ms = (*modified_ns > 0).then_some(modified_ns / 1_000_000);
        writeln!(out, "{}", json!({ "path": path, "size": size, "modified_ms": modified_ms }))?;
    }
    out.flush()
}

/// All about a copy, for its log.
fn complete(summary: &Summary) -> String {
    let Summary { files, bytes, copied, rows, is_repeated, is_proved, .. } = summary;
    let said = match rows {
        _ if *is_repeated => format!("complete: {REPEATED}, so none came now"),
        Some(rows) => format!("complete: {rows} rows came now, from {bytes} bytes"),
        None => format!("complete: {} with {bytes} bytes, {copied} copied now", counted(*files)),
    };
    said + &exceptions(summary) + if *is_proved { ", and read back" } else { "" }
}

/// What a person wants to know of a copy without reading its log.
fn in_short(summary: &Summary) -> String {
    let Summary { files, copied, deleted, rows, is_repeated, .. } = *summary;
    let said = match rows {
        _ if is_repeated => REPEATED.to_owned(),
        Some(rows) => format!("{rows} rows"),
        None if files == 0 => "there was nothing to copy".to_owned(),
        None if copied == 0 && deleted == 0 => "nothing was new".to_owned(),
        None if copied < files => format!("{copied} of {files} files were new"),
        None => counted(files),
    };
    said + &exceptions(summary)
}

fn exceptions(summary: &Summary) -> String {
    let counts = [(summary.deleted, "deleted"), (summary.bad, "left out: see bad-rows.csv")];
    let counts = counts.into_iter().filter(|(count, _)| *count > 0);
    counts.map(|(count, what)| format!(", {count} {what}")).collect()
}

fn counted(files: u64) -> String {
    if files == 1 { "1 file".to_owned() } else { format!("{files} files") }
}

fn say(text: &str) {
    // Without an output there is nobody to tell.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Leaves values for later tasks: lines of `key=value`.
fn leave(values: &str) {
    let Some(path) = std::env::var_os(OUTPUT) else { return };
    let written = OpenOptions::new().create(true).append(true).open(path);
    if let Err(error) = written.and_then(|mut file| file.write_all(values.as_bytes())) {
        say(&format!("the outputs cannot be written: {error}"));
    }
}
