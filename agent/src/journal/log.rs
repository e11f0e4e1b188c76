//! The journal's append-only log. Each line is the CRC-32C of a change, a space, and the change as JSON.
//!
//! JSON escapes newlines, so a reader can resume after a damaged line, and a tenant's data never starts a line.

use std::collections::BTreeMap;

use berth_types::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::State;

/// One line of the log. `name` is the name of an attempt.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change {
    #[serde(rename = "Accepted")]
    Accepted {
        #[serde(rename = "name")]
        name: String,
        #[serde(rename = "boot_id")]
        boot_id: String,
        #[serde(rename = "assignment")]
        assignment: Payload,
    },
    #[serde(rename = "Progressed")]
    Progressed {
        #[serde(rename = "name")]
        name: String,
        #[serde(rename = "state")]
        state: State,
    },
    #[serde(rename = "Ended")]
    Ended {
        #[serde(rename = "name")]
        name: String,
        #[serde(rename = "result")]
        result: Payload,
    },
    #[serde(rename = "Forgotten")]
    Forgotten {
        #[serde(rename = "name")]
        name: String,
        #[serde(rename = "at")]
        at: Timestamp,
    },
    #[serde(rename = "Removed")]
    Removed {
        #[serde(rename = "name")]
        name: String,
    },
    #[serde(rename = "Acknowledged")]
    Acknowledged {
        #[serde(rename = "up_to")]
        up_to: u64,
    },
}

/// A protobuf message.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Payload {
    #[serde(rename = "Base64")]
    Base64(String),
    /// A large message is a file in the attempt's directory, where it counts towards its tenant's disk quota.
    #[serde(rename = "File")]
    File {
        #[serde(rename = "crc")]
        crc: u32,
    },
}

/// The result of replaying the log.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) reported: u64,
    pub(super) attempts: BTreeMap<String, LoggedAttempt>,
}

#[derive(Debug, Default)]
pub(super) struct LoggedAttempt {
    /// The boot ID and the assignment, unless their line is damaged.
    pub(super) accepted: Option<(String, Payload)>,
    pub(super) state: Option<State>,
    pub(super) result: Option<Payload>,
    pub(super) forgotten: Option<Timestamp>,
    pub(super) is_removed: bool,
}

impl Change {
    /// Appends this change as a line. The leading newline separates it from a torn predecessor.
    pub(super) fn encode_into(&self, lines: &mut Vec<u8>) {
        let body = serde_json::to_vec(self).expect("a change consists of strings and integers");
        lines.extend(format!("\n{:08x} ", crc32c::crc32c(&body)).bytes());
        lines.extend(body);
        lines.push(b'\n');
    }
}

impl Contents {
    /// Replays a log, skipping damaged lines. Fails if an intact line has an unknown format.
    pub(super) fn decode(lines: &[u8]) -> Result<Contents, serde_json::Error> {
        let mut contents = Contents::default();
        for body in lines.split(|byte| *byte == b'\n').filter_map(intact_body) {
            contents.apply(serde_json::from_str(body)?);
        }
        Ok(contents)
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Accepted { name, boot_id, assignment } => {
                // A removed attempt may have had the same name.
                let accepted = Some((boot_id, assignment));
                self.attempts.insert(name, LoggedAttempt { accepted, ..LoggedAttempt::default() });
            }
            Change::Progressed { name, state } => self.attempt(name).state = Some(state),
            Change::Ended { name, result } => self.attempt(name).result = Some(result),
            Change::Forgotten { name, at } => self.attempt(name).forgotten = Some(at),
            Change::Removed { name } => self.attempt(name).is_removed = true,
            Change::Acknowledged { up_to } => self.reported = up_to,
        }
    }

    fn attempt(&mut self, name: String) -> &mut LoggedAttempt {
        self.attempts.entry(name).or_default()
    }

    /// Returns the shortest log that has these attempts.
    pub(super) fn encode(self) -> Vec<u8> {
        let mut lines = Vec::new();
        Change::Acknowledged { up_to: self.reported }.encode_into(&mut lines);

        for (name, attempt) in self.attempts {
            if let Some((boot_id, assignment)) = attempt.accepted {
                Change::Accepted { name: name.clone(), boot_id, assignment }.encode_into(&mut lines);
            }
            if let Some(state) = attempt.state {
                Change::Progressed { name: name.clone(), state }.encode_into(&mut lines);
            }
            if let Some(result) = attempt.result {
                Change::Ended { name: name.clone(), result }.encode_into(&mut lines);
            }
            if let Some(at) = attempt.forgotten {
                Change::Forgotten { name, at }.encode_into(&mut lines);
            }
        }
        lines
    }
}

fn intact_body(line: &[u8]) -> Option<&str> {
    let (crc, body) = std::str::from_utf8(line).ok()?.split_once(' ')?;
    let is_intact = !body.is_empty() && u32::from_str_radix(crc, 16) == Ok(crc32c::crc32c(body.as_bytes()));
    is_intact.then_some(body)
}
