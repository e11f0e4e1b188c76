use std::path::Path;

use berth_proto::agent::{LogPart, PartReceipt};
use tempfile::tempdir;

use super::track::LINE_WAIT;
use super::*;
use crate::logs::tests::{append, located, segment};

/// A shipper with a clock.
#[derive(Default)]
struct Node {
    shipper: Shipper,
    now_ms: u64,
}

impl Node {
    /// Lets time pass, and ships all that is due. The attempts are numbered from 0, and each is of another run.
    fn ship(&mut self, dirs: &[&Path], over: bool, take: impl Fn(&LogPart) -> Option<u64>) -> Vec<LogPart> {
        self.now_ms += SHIP_EVERY.0;
        let (now, mut all) = (Boot(self.now_ms), Vec::new());
        let attempt = |(n, dir): (u64, &&Path)| {
            (AttemptHandle(n), Located { name: format!("{n}.t.0.1"), ..located(dir, over) })
        };
        self.shipper.learn((0..).zip(dirs).map(attempt).collect(), now);
        while self.shipper.has_due() {
            let shipped = self.shipper.gather(now);
            let parts = shipped.parts.iter().map(|part| PartReceipt { taken: take(part) }).collect();
            self.shipper.note(&shipped, &ShipmentReceipt { parts }, now);
            all.extend(shipped.parts);
        }
        all
    }

    /// Each part as `offset:text`, with a full stop if it is the last.
    fn texts(&mut self, dir: &Path, over: bool, take: impl Fn(&LogPart) -> Option<u64>) -> Vec<String> {
        let text = |part: &LogPart| {
            format!(
                "{}:{}{}",
                part.offset,
                String::from_utf8_lossy(&part.data),
                if part.last { "." } else { "" }
            )
        };
        self.ship(&[dir], over, take).iter().map(text).collect()
    }
}

fn all(part: &LogPart) -> Option<u64> {
    Some(part.data.len() as u64)
}

#[test]
fn whole_lines_leave_at_once_and_an_unfinished_one_after_a_while() {
    let (dir, mut node) = (tempdir().unwrap(), Node::default());
    segment(dir.path(), "stdout", 0, 0, b"one\ntw");
    assert_eq!(node.texts(dir.path(), false, all), ["0:one\n"]);
    assert!(node.texts(dir.path(), false, all).is_empty());
    node.now_ms += LINE_WAIT.0;
    assert_eq!(node.texts(dir.path(), false, all), ["4:tw"]);
    append(dir.path(), b"o");
    assert_eq!(node.texts(dir.path(), true, all), ["6:o.", "0:."]);
    assert!(node.texts(dir.path(), true, all).is_empty());
    assert!(node.shipper.resting.is_empty());
}

#[test]
fn what_the_server_has_not_taken_comes_again_and_the_next_agent_goes_on_there() {
    let (dir, mut node) = (tempdir().unwrap(), Node::default());
    segment(dir.path(), "stdout", 0, 0, b"one\ntwo\n");
    assert_eq!(node.texts(dir.path(), false, |_| None), ["0:one\ntwo\n"]);
    assert_eq!(node.texts(dir.path(), false, |_| Some(4)), ["0:one\ntwo\n"]);
    assert_eq!(Node::default().texts(dir.path(), true, all), ["4:two\n.", "0:."]);
    assert!(Node::default().texts(dir.path(), true, all).is_empty());
}

#[test]
fn a_gap_ends_a_part_even_if_the_server_holds_back_its_end() {
    let (dir, mut node) = (tempdir().unwrap(), Node::default());
    segment(dir.path(), "stdout", 1, 10, b"one\npass");
    segment(dir.path(), "stdout", 3, 50, b"two\n");
    assert_eq!(node.texts(dir.path(), false, |_| Some(4)), ["10:one\npass"]);
    assert_eq!(node.texts(dir.path(), false, all), ["50:two\n"]);
}

#[test]
fn an_attempt_without_output_sends_nothing() {
    let (dir, mut node) = (tempdir().unwrap(), Node::default());
    assert!(node.texts(dir.path(), true, all).is_empty());
    assert!(node.shipper.resting.is_empty());
}

#[test]
fn a_flood_leaves_without_pauses_and_lets_others_pass() {
    let (quiet, loud) = (tempdir().unwrap(), tempdir().unwrap());
    segment(quiet.path(), "stdout", 0, 0, b"one\n");
    for stream in ["stdout", "stderr"] {
        segment(loud.path(), stream, 0, 0, &b"y\n".repeat(PART_BYTES_MAX));
    }
    let parts = Node::default().ship(&[quiet.path(), loud.path()], false, all);
    assert_eq!(parts.iter().map(|part| part.attempt).collect::<Vec<_>>(), [1, 1, 0, 1, 1]);
}
