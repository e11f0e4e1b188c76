//! Reports progress periodically to the task's socket. The CLI displays it.

use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use serde_json::json;

/// Names the socket at which the task is heard.
const SOCKET: &str = "BERTH_SOCK";
const EVERY: Duration = Duration::from_millis(500);
/// The longest last line without its hint, in characters.
const LAST_MAX: usize = 200;

/// Sends a message to the socket of the task. Whoever does not hear it misses nothing else.
fn say(line: &str) {
    if let (Some(path), Ok(socket)) = (std::env::var_os(SOCKET), UnixDatagram::unbound()) {
        let _ = socket.send_to(line.as_bytes(), path);
    }
}

/// Says how many bytes are done, and of how many if that is known.
pub fn bytes(done: u64, total: Option<u64>) {
    say(&json!({ "done": done, "total": total, "unit": "bytes" }).to_string());
}

/// Says how many documents are written.
pub(crate) fn documents(done: u64) {
    say(&json!({ "done": done, "unit": "documents" }).to_string());
}

/// Says how many percent are done, and in words what goes on.
pub(crate) fn percent(done: Option<u64>, text: &str) {
    say(&json!({ "done": done, "total": done.map(|_| 100), "note": text }).to_string());
}

/// Says in words what a task does.
pub fn note(text: &str) {
    say(&json!({ "note": text }).to_string());
}

/// Says how a task has ended, in one short line with a hint behind it. It is kept with the end of the task.
pub fn last(text: &str, hint: &str) {
    note(&(in_a_line(text) + hint));
}

/// The first line of a text, with what it announces by a colon.
fn in_a_line(text: &str) -> String {
    let mut lines = text.lines().map(str::trim);
    let first = lines.next().unwrap_or_default();
    let rest = lines.next().filter(|_| first.ends_with(':')).map(|line| format!(" {line}"));
    let line = first.to_owned() + &rest.unwrap_or_default();
    match line.char_indices().nth(LAST_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}

/// What is counted. It only rises, and `done` never passes the total.
#[derive(Debug, Default)]
pub struct Counts {
    /// Bytes and files of the source, as far as they are known.
    pub bytes: AtomicU64,
    pub files: AtomicU64,
    /// Those that are at the destination, also from earlier attempts.
    pub done_bytes: AtomicU64,
    pub done_files: AtomicU64,
    /// Those that were there before this attempt.
    pub kept_files: AtomicU64,
    /// True when the source was listed to its end.
    pub is_listed: AtomicBool,
    pub is_over: AtomicBool,
}

impl Counts {
    fn line(&self) -> String {
        let (files, done) = (self.files.load(Relaxed), self.done_files.load(Relaxed));
        let is_listed = self.is_listed.load(Relaxed);
        let of = if is_listed { format!(" of {files}") } else { String::new() };
        let kept = match self.kept_files.load(Relaxed) {
            0 => String::new(),
            kept => format!(", {kept} of them were there"),
        };
        json!({
            "done": self.done_bytes.load(Relaxed),
            "total": is_listed.then(|| self.bytes.load(Relaxed)),
            "unit": "bytes",
            "note": format!("{done}{of} files{kept}"),
        })
        .to_string()
    }

    /// Tells it until the copy is over, and then once more.
    pub fn tell(&self) {
        loop {
            let is_over = self.is_over.load(Relaxed);
            say(&self.line());
            if is_over {
                return;
            }
            thread::park_timeout(EVERY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_last_line_names_what_it_is_about() {
        assert_eq!(in_a_line("2 files differ:\n  a: gone\n  b: gone"), "2 files differ: a: gone");
        assert_eq!(in_a_line("no such column\nLINE 1: ..."), "no such column");
        assert_eq!(in_a_line(&"\u{fc}".repeat(300)).chars().count(), LAST_MAX + 3);
        assert_eq!(in_a_line(""), "");
    }
}
