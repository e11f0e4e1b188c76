//! Periodically reports progress to the task's progress socket, for display by the CLI.

use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use berth_transfer_spec::RemoteJobState;
use berth_transfer_spec::secrets::redact;
use serde_json::json;

/// Environment variable with the path of the progress socket.
const SOCKET_VAR: &str = "BERTH_SOCK";
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum length of the final status message in characters, excluding the hint that is appended to it.
const MAX_STATUS_CHARS: usize = 200;

/// Sends a datagram to the progress socket. Delivery is best effort.
fn send(line: &str) {
    if let (Some(path), Ok(socket)) = (std::env::var_os(SOCKET_VAR), UnixDatagram::unbound()) {
        let _ = socket.send_to(line.as_bytes(), path);
    }
}

/// Reports the bytes transferred, and the total if known.
pub fn bytes(done: u64, total: Option<u64>) {
    send(&json!({ "done": done, "total": total, "unit": "bytes" }).to_string());
}

/// Reports the number of documents indexed.
pub(crate) fn documents(done: u64) {
    send(&json!({ "done": done, "unit": "documents" }).to_string());
}

/// Reports a percentage and a status message.
pub(crate) fn percent(done: Option<u64>, text: &str) {
    send(&json!({ "done": done, "total": done.map(|_| 100), "note": redact(text) }).to_string());
}

/// Reports a status message.
pub fn note(text: &str) {
    send(&json!({ "note": redact(text) }).to_string());
}

/// Reports the state of the task's remote job and a status message. Later messages leave the state as it is.
pub(crate) fn remote_job(state: RemoteJobState, text: &str) {
    send(&json!({ "remote_job": state.as_str(), "note": redact(text) }).to_string());
}

/// Reports a status message that also belongs in the log.
#[expect(clippy::print_stderr, reason = "stderr is the task's log")]
pub(crate) fn warn(text: &str) {
    eprintln!("{}", redact(text));
    note(text);
}

/// Reports the final status as one short line followed by a hint. It is stored with the task's result.
pub fn final_status(text: &str, hint: &str) {
    // A URL that is cut short would no longer show where its password ends.
    note(&(one_line(&redact(text)) + hint));
}

/// Returns the first line of `text`, joined with the second if it ends with a colon.
fn one_line(text: &str) -> String {
    let mut lines = text.lines().map(str::trim);
    let first = lines.next().unwrap_or_default();
    let line = match lines.next() {
        Some(second) if first.ends_with(':') => format!("{first} {second}"),
        _ => first.to_owned(),
    };

    match line.char_indices().nth(MAX_STATUS_CHARS) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}

/// Progress counters. They only increase, and the done counts never exceed the totals.
#[derive(Debug, Default)]
pub struct Counts {
    /// Total size of the source files listed so far.
    pub bytes: AtomicU64,
    pub files: AtomicU64,
    /// Bytes that have reached the destination, including those from earlier attempts.
    pub done_bytes: AtomicU64,
    pub done_files: AtomicU64,
    /// Files that were already present before this attempt.
    pub skipped_files: AtomicU64,
    /// Set once the source listing is complete.
    pub is_listed: AtomicBool,
    pub is_finished: AtomicBool,
}

impl Counts {
    fn line(&self) -> String {
        let files = self.files.load(Relaxed);
        let done = self.done_files.load(Relaxed);
        let is_listed = self.is_listed.load(Relaxed);
        let of = if is_listed { format!(" of {files}") } else { String::new() };
        let skipped = match self.skipped_files.load(Relaxed) {
            0 => String::new(),
            skipped => format!(", {skipped} already present"),
        };
        json!({
            "done": self.done_bytes.load(Relaxed),
            "total": is_listed.then(|| self.bytes.load(Relaxed)),
            "unit": "bytes",
            "note": format!("{done}{of} files{skipped}"),
        })
        .to_string()
    }

    /// Reports progress periodically until the transfer finishes, then once more.
    pub fn report(&self) {
        loop {
            let is_finished = self.is_finished.load(Relaxed);
            send(&self.line());
            if is_finished {
                return;
            }
            thread::park_timeout(REPORT_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortens_final_status_to_one_line() {
        assert_eq!(one_line("2 files differ:\n  a: gone\n  b: gone"), "2 files differ: a: gone");
        assert_eq!(one_line("no such column\nLINE 1: ..."), "no such column");
        assert_eq!(one_line(&"\u{fc}".repeat(300)).chars().count(), MAX_STATUS_CHARS + 3);
        assert_eq!(one_line(""), "");
    }
}
