//! The identity of a generation, and the rules that select generations for a restore and for deletion.

use std::collections::HashSet;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

use super::manifest::Trailer;
use crate::error::{Error, Kind};
use crate::store::Entry;

/// Number of generations that an error message offers as alternatives.
const MAX_SUGGESTED: usize = 10;
/// The format of the time in a name. Not every store allows colons.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%SZ";

/// A generation in a backup location.
#[derive(Debug, Clone, Default)]
pub struct Generation {
    /// The time and a random suffix, as in `2026-01-31T03-00-00Z-5f0c2a91d3e7`.
    pub name: String,
    pub trailer: Trailer,
    /// True if the manifest has no valid trailer. Only the time is then known, from the name.
    pub(super) is_damaged: bool,
    /// The manifest, as the store lists it.
    pub(super) file: Entry,
}

/// Returns the name of a new generation. `id` is unique to the attempt, so manifests are never overwritten.
pub(super) fn name(time: Timestamp, id: &str) -> String {
    format!("{}-{id}", time.strftime(TIME_FORMAT))
}

/// Returns the time in the name of a generation, or `None` if `name` is something else.
pub(super) fn time_of(name: &str) -> Option<Timestamp> {
    let (time, id) = name.rsplit_once('-')?;
    let time = DateTime::strptime(TIME_FORMAT, time).ok()?;
    TimeZone::UTC.to_timestamp(time).ok().filter(|_| id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Sorts generations from the oldest to the newest.
pub(super) fn sort(generations: &mut [Generation]) {
    generations.sort_by_key(|generation| (generation.trailer.time_ms, generation.trailer.started_ns));
}

/// The value of the `restore` option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Selector {
    Latest,
    Name(String),
    /// The newest generation that is older than this time.
    Before(Timestamp),
}

impl Selector {
    pub(super) fn parse(text: &str) -> Result<Selector, Error> {
        if text == "latest" {
            return Ok(Selector::Latest);
        }
        if time_of(text).is_some() {
            return Ok(Selector::Name(text.to_owned()));
        }
        end_of(text).map(Selector::Before).ok_or_else(|| {
            let remedy =
                "use latest, the name of a generation, or a time such as 2026-01-31 or 2026-01-31T18:00";
            Error::invalid(format!("cannot restore `{text}`: it is not a valid time; {remedy}"))
        })
    }

    /// Returns `true` if the selector allows a generation, whatever its state.
    pub(super) fn matches(&self, generation: &Generation) -> bool {
        match self {
            Selector::Latest => true,
            Selector::Name(name) => generation.name == *name,
            Selector::Before(end) => generation.trailer.time_ms < end.as_millisecond(),
        }
    }

    /// Selects the newest matching generation of a sorted list, and an incomplete one only if there is no
    /// other. A damaged one counts as complete, so that a restore fails instead of returning older data.
    pub(super) fn select<'a>(
        &self,
        generations: &'a [Generation],
        location: &str,
    ) -> Result<&'a Generation, Error> {
        let matching = generations.iter().filter(|generation| self.matches(generation));
        matching.max_by_key(|generation| generation.trailer.complete || generation.is_damaged).ok_or_else(
            || {
                let newest: Vec<&str> =
                    generations.iter().rev().take(MAX_SUGGESTED).map(|it| &*it.name).collect();
                let reason = if newest.is_empty() {
                    "it has no generations; check the location".to_owned()
                } else {
                    format!("no generation matches; the newest are {}", newest.join(", "))
                };
                Error::new(Kind::NotFound, format!("cannot read a backup from {location}: {reason}"))
            },
        )
    }
}

/// Returns the end of the period that a time denotes, from a year down to a second. The default offset is UTC.
fn end_of(text: &str) -> Option<Timestamp> {
    const YEAR_START: &str = "0000-01-01T00:00:00";
    if let Ok(time) = text.parse::<Timestamp>() {
        return time.checked_add(1.millisecond()).ok();
    }
    let period = match text.len() {
        4 => 1.year(),
        7 => 1.month(),
        10 => 1.day(),
        13 => 1.hour(),
        16 => 1.minute(),
        19 => 1.second(),
        _ => return None,
    };
    let start: DateTime = format!("{text}{}", &YEAR_START[text.len()..]).parse().ok()?;
    TimeZone::UTC.to_timestamp(start.checked_add(period).ok()?).ok()
}

/// Returns the generations of a sorted list that retention deletes.
///
/// The newest `retain` complete generations stay. Incomplete ones are counted separately, so they never
/// displace a complete one. Of several attempts of one run, only the best stays. `own`, the name of the
/// generation that was just written, always stays: a backup that succeeds has stored something.
pub(super) fn expired<'a>(generations: &'a [Generation], retain: u64, own: &str) -> Vec<&'a Generation> {
    let newest_first = |complete| generations.iter().rev().filter(move |it| it.trailer.complete == complete);
    let (mut runs, mut expired) = (HashSet::new(), Vec::new());
    // Once enough complete generations exist, nothing older than the last of them is of use.
    let mut horizon_ms = i64::MIN;
    for complete in [true, false] {
        let mut kept = 0;
        for generation in newest_first(complete) {
            let Trailer { run, time_ms, .. } = &generation.trailer;
            if runs.insert(run) && kept < retain && *time_ms >= horizon_ms {
                kept += 1;
                if kept == retain {
                    horizon_ms = *time_ms;
                }
            } else if generation.name != own {
                expired.push(generation);
            }
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies retention to generations written as letters, from the oldest to the newest. Each letter is a
    /// run, in lowercase if the attempt is incomplete. Returns the generations that stay.
    fn retained(history: &str, retain: u64, own: usize) -> String {
        let generation = |(time_ms, run): (i64, char)| Generation {
            name: time_ms.to_string(),
            trailer: Trailer {
                time_ms,
                run: run.to_ascii_lowercase().to_string(),
                complete: run.is_ascii_uppercase(),
                ..Trailer::default()
            },
            ..Generation::default()
        };
        let generations: Vec<Generation> = (0..).zip(history.chars()).map(generation).collect();
        let expired = expired(&generations, retain, &own.to_string());
        let stays = |index: &usize| expired.iter().all(|generation| generation.name != index.to_string());
        history.char_indices().filter(|(index, _)| stays(index)).map(|(_, run)| run).collect()
    }

    #[test]
    fn time_selects_until_end_of_its_period() {
        for (text, end) in [
            ("2026", "2027-01-01T00:00:00Z"),
            ("2026-02", "2026-03-01T00:00:00Z"),
            ("2026-01-31", "2026-02-01T00:00:00Z"),
            ("2026-01-31T18:00", "2026-01-31T18:01:00Z"),
            ("2026-01-31T18:00:00+01:00", "2026-01-31T17:00:00.001Z"),
        ] {
            assert_eq!(Selector::parse(text), Ok(Selector::Before(end.parse().unwrap())), "{text}");
        }
        for text in ["", "last", "2026-02-30", "31.01.2026", "20\u{e9}"] {
            assert!(Selector::parse(text).is_err(), "{text}");
        }
        let name = name(Timestamp::UNIX_EPOCH, "5f0c2a91d3e7");
        assert_eq!(Selector::parse(&name), Ok(Selector::Name(name)));
    }

    #[test]
    fn keeps_newest_generations_and_own() {
        assert_eq!(retained("ABCD", 2, 3), "CD");
        assert_eq!(retained("ABCD", 2, 0), "ACD");
    }

    #[test]
    fn incomplete_generations_displace_no_complete_one() {
        assert_eq!(retained("Abcd", 1, 3), "Ad");
        assert_eq!(retained("aBcD", 2, 3), "BcD");
        assert_eq!(retained("AbC", 1, 2), "C");
    }

    #[test]
    fn attempts_of_one_run_count_once() {
        assert_eq!(retained("ABB", 2, 2), "AB");
        assert_eq!(retained("AbB", 3, 2), "AB");
        assert_eq!(retained("Abb", 3, 2), "Ab");
        assert_eq!(retained("ABb", 3, 2), "ABb");
    }
}
