//! Tests of uploading task output to the servers.
//!
//! `segment(dir, stream, number, offset, data)` writes one log file, which begins at `offset` in its stream.
//! In `texts(dir, finished, accept)`, `finished` says whether the attempt has ended, and `accept` plays the
//! server by returning how many bytes of a part it has stored.

use std::path::Path;

use berth_proto::agent::{LogPart, PartReceipt};
use tempfile::tempdir;

use super::track::PARTIAL_LINE_TIMEOUT;
use super::*;
use crate::logs::tests::{append, located, segment};

/// A log shipper with a manually advanced clock.
#[derive(Default)]
struct Node {
    shipper: Shipper,
    now_ms: u64,
}

impl Node {
    /// Advances the clock and uploads everything that is due. Attempts are numbered from 0 and belong to
    /// different runs.
    fn ship(
        &mut self,
        dirs: &[&Path],
        finished: bool,
        accept: impl Fn(&LogPart) -> Option<u64>,
    ) -> Vec<LogPart> {
        self.now_ms += UPLOAD_INTERVAL.0;
        let now = BootTime(self.now_ms);
        let mut all = Vec::new();
        let attempt = |(n, dir): (u64, &&Path)| {
            (AttemptHandle(n), AttemptLocation { name: format!("{n}.t.0.1"), ..located(dir, finished) })
        };
        self.shipper.update((0..).zip(dirs).map(attempt).collect(), now);
        while self.shipper.has_due() {
            let shipped = self.shipper.next_batch(now);
            let parts =
                shipped.parts.iter().map(|part| PartReceipt { accepted_bytes: accept(part) }).collect();
            self.shipper.acknowledge(&shipped, &LogBatchReceipt { parts }, now);
            all.extend(shipped.parts);
        }
        all
    }

    /// Formats each part as `offset:text`, followed by a period if it is the last.
    fn texts(&mut self, dir: &Path, finished: bool, accept: impl Fn(&LogPart) -> Option<u64>) -> Vec<String> {
        let text = |part: &LogPart| {
            format!(
                "{}:{}{}",
                part.offset,
                String::from_utf8_lossy(&part.data),
                if part.last { "." } else { "" }
            )
        };
        self.ship(&[dir], finished, accept).iter().map(text).collect()
    }
}

fn accept_all(part: &LogPart) -> Option<u64> {
    Some(part.data.len() as u64)
}

#[test]
fn uploads_complete_lines_immediately_and_partial_lines_after_delay() {
    let dir = tempdir().unwrap();
    let mut node = Node::default();
    segment(dir.path(), "stdout", 0, 0, b"one\ntw");
    assert_eq!(node.texts(dir.path(), false, accept_all), ["0:one\n"]);
    assert!(node.texts(dir.path(), false, accept_all).is_empty());
    node.now_ms += PARTIAL_LINE_TIMEOUT.0;
    assert_eq!(node.texts(dir.path(), false, accept_all), ["4:tw"]);
    append(dir.path(), b"o");

    // The second part marks the end of the empty stderr.
    assert_eq!(node.texts(dir.path(), true, accept_all), ["6:o.", "0:."]);
    assert!(node.texts(dir.path(), true, accept_all).is_empty());
    assert!(node.shipper.waiting.is_empty());
}

#[test]
fn resends_unacknowledged_output_and_resumes_after_restart() {
    let dir = tempdir().unwrap();
    let mut node = Node::default();
    segment(dir.path(), "stdout", 0, 0, b"one\ntwo\n");
    assert_eq!(node.texts(dir.path(), false, |_| None), ["0:one\ntwo\n"]);
    assert_eq!(node.texts(dir.path(), false, |_| Some(4)), ["0:one\ntwo\n"]);

    // A new `Node` is a restarted agent, which resumes after the four accepted bytes.
    assert_eq!(Node::default().texts(dir.path(), true, accept_all), ["4:two\n.", "0:."]);
    assert!(Node::default().texts(dir.path(), true, accept_all).is_empty());
}

#[test]
fn gap_ends_part_even_if_server_accepts_only_a_prefix() {
    let dir = tempdir().unwrap();
    let mut node = Node::default();
    segment(dir.path(), "stdout", 1, 10, b"one\npass");
    segment(dir.path(), "stdout", 3, 50, b"two\n");
    assert_eq!(node.texts(dir.path(), false, |_| Some(4)), ["10:one\npass"]);
    assert_eq!(node.texts(dir.path(), false, accept_all), ["50:two\n"]);
}

#[test]
fn attempt_without_output_sends_nothing() {
    let dir = tempdir().unwrap();
    let mut node = Node::default();
    assert!(node.texts(dir.path(), true, accept_all).is_empty());
    assert!(node.shipper.waiting.is_empty());
}

#[test]
fn noisy_attempt_uploads_continuously_without_starving_others() {
    let quiet = tempdir().unwrap();
    let loud = tempdir().unwrap();
    segment(quiet.path(), "stdout", 0, 0, b"one\n");
    for stream in ["stdout", "stderr"] {
        segment(loud.path(), stream, 0, 0, &b"y\n".repeat(PART_BYTES_MAX));
    }
    let parts = Node::default().ship(&[quiet.path(), loud.path()], false, accept_all);

    // Each stream of the loud attempt (1) needs two parts. After one part per stream, it goes to the back of
    // the queue, behind the quiet attempt (0).
    assert_eq!(parts.iter().map(|part| part.attempt).collect::<Vec<_>>(), [1, 1, 0, 1, 1]);
}
