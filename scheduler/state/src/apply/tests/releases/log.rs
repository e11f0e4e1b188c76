//! Reads the recorded logs of a release.
//!
//! A file is one Zstandard frame with a sequence of records. Each is a tag, a little-endian `u32` length, and that many
//! bytes:
//!
//! | tag | payload |
//! | -- | -- |
//! | `N` | the name of the next log |
//! | `P` | the limits of a real server, as `name=value` words |
//! | `S` | a chunk of the snapshot with which the log begins |
//! | `L` | the limits for the following entries, if a test has changed them |
//! | `E`, `K` | an entry that was applied or skipped: its term and index as little-endian `u64`s, and its envelope |
//! | `H` | the state hash after the previous entry, as a little-endian `u128` |
//! | `F` | a chunk of the snapshot after the last entry; not every log has one |

use std::collections::BTreeMap;
use std::path::Path;

use berth_types::id::EntryId;
use berth_types::time::Millis;

use crate::store::Limits;

#[derive(Debug, Default)]
pub(super) struct Log {
    pub(super) name: String,
    pub(super) production_limits: Option<Limits>,
    pub(super) first_snapshot: Vec<Vec<u8>>,
    pub(super) entries: Vec<Entry>,
    pub(super) last_snapshot: Vec<Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: EntryId,
    pub(super) envelope: Vec<u8>,
    pub(super) is_skipped: bool,
    pub(super) limits: Limits,
    pub(super) hash_after: u128,
}

pub(super) fn read(path: &Path) -> Vec<Log> {
    let bytes = zstd::decode_all(&*std::fs::read(path).unwrap()).unwrap();
    let mut logs: Vec<Log> = Vec::new();
    let mut limits = Limits::PRODUCTION;

    let mut rest = &bytes[..];
    while let Some((&tag, after_tag)) = rest.split_first() {
        let (length, after_length) = after_tag.split_first_chunk().unwrap();
        let payload;
        (payload, rest) = after_length.split_at(u32::from_le_bytes(*length) as usize);

        if tag == b'N' {
            logs.push(Log { name: String::from_utf8(payload.to_vec()).unwrap(), ..Log::default() });
            limits = Limits::PRODUCTION;
            continue;
        }

        let log = logs.last_mut().unwrap();
        match tag {
            b'P' => log.production_limits = Some(parse_limits(payload)),
            b'S' => log.first_snapshot.push(payload.to_vec()),
            b'L' => limits = parse_limits(payload),
            b'E' | b'K' => log.entries.push(parse_entry(payload, tag == b'K', limits)),
            b'H' => {
                log.entries.last_mut().unwrap().hash_after = u128::from_le_bytes(payload.try_into().unwrap())
            }
            b'F' => log.last_snapshot.push(payload.to_vec()),
            _ => panic!("unknown tag {tag} in {}", path.display()),
        }
    }
    logs
}

fn parse_entry(payload: &[u8], is_skipped: bool, limits: Limits) -> Entry {
    let (term, rest) = payload.split_first_chunk().unwrap();
    let (index, envelope) = rest.split_first_chunk().unwrap();
    let id = EntryId { term: u64::from_le_bytes(*term), index: u64::from_le_bytes(*index) };
    Entry { id, envelope: envelope.to_vec(), is_skipped, limits, hash_after: 0 }
}

fn parse_limits(payload: &[u8]) -> Limits {
    let words = std::str::from_utf8(payload).unwrap().split(' ');
    let values: BTreeMap<&str, &str> = words.map(|word| word.split_once('=').unwrap()).collect();
    let number = |name: &str| values[name].parse::<u64>().unwrap();
    let count = |name: &str| usize::try_from(number(name)).unwrap();

    Limits {
        transitions: count("transitions"),
        queued_requests: count("queued_requests"),
        link_transitions: count("link_transitions"),
        array: u32::try_from(number("array")).unwrap(),
        summaries_per_job: count("summaries_per_job"),
        outcomes_per_job: count("outcomes_per_job"),
        outcomes_per_upstream_job: count("outcomes_per_upstream_job"),
        removed: count("removed"),
        notifications: count("notifications"),
        audit_bytes: number("audit_bytes"),
        trigger_events: number("trigger_events"),
        time_gap: Millis(number("time_gap")),
    }
}
