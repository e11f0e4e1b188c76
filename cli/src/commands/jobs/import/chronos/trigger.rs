//! Converts what starts a Chronos job: its schedule or its parents.
//!
//! A job of Chronos, the scheduler for Mesos, has either an ISO 8601 repeating interval (`R5/START/PT1H`
//! means five times, hourly) or `parents` after which it runs. These become `schedule` and `after` in a Berth
//! spec. The accessors (`text`, `flag`, `translate`) remove the fields that they read, so that the importer
//! can report the rest. Differences in behavior go to `unsupported`, as notes or as items that the user must
//! resolve.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::commands::jobs::import::draft::Unsupported;
use crate::commands::jobs::import::fields::{boolean, flag, remove_nulls, scalar, text, translate};
use crate::commands::jobs::import::job_name::sanitize;

/// The three-letter time zone IDs of Java, as `java.time.ZoneId.SHORT_IDS` defines them.
#[rustfmt::skip]
const JAVA_ZONES: [(&str, &str); 28] = [
    ("ACT", "Australia/Darwin"), ("AET", "Australia/Sydney"), ("AGT", "America/Argentina/Buenos_Aires"),
    ("ART", "Africa/Cairo"), ("AST", "America/Anchorage"), ("BET", "America/Sao_Paulo"), ("BST", "Asia/Dhaka"),
    ("CAT", "Africa/Harare"), ("CNT", "America/St_Johns"), ("CST", "America/Chicago"), ("CTT", "Asia/Shanghai"),
    ("EAT", "Africa/Addis_Ababa"), ("ECT", "Europe/Paris"), ("EST", "America/Panama"), ("HST", "Pacific/Honolulu"),
    ("IET", "America/Indiana/Indianapolis"), ("IST", "Asia/Kolkata"), ("JST", "Asia/Tokyo"), ("MIT", "Pacific/Apia"),
    ("MST", "America/Phoenix"), ("NET", "Asia/Yerevan"), ("NST", "Pacific/Auckland"), ("PLT", "Asia/Karachi"),
    ("PNT", "America/Phoenix"), ("PRT", "America/Puerto_Rico"), ("PST", "America/Los_Angeles"),
    ("SST", "Pacific/Guadalcanal"), ("VST", "Asia/Ho_Chi_Minh"),
];

const ON_DEMAND: &str = "Chronos runs such a job at most once; start it with `berth job run`";
const SOFT_PARENT: &str = "its failures count as successes, which a join of several jobs cannot express; \
    set `allow_failure` on its task";
const UNKNOWN_PARENTS: &str =
    "some are not in this file; if all descend from one scheduled job, set `after.join: same_run`";

/// The jobs of one import, by the names that their specs get.
#[derive(Debug)]
pub(super) struct Graph<'a> {
    jobs: BTreeMap<String, &'a Value>,
    prefix: &'a str,
}

impl<'a> Graph<'a> {
    pub(super) fn new(jobs: &'a [Value], prefix: &'a str) -> Graph<'a> {
        // If several jobs map to the same name, the first one wins.
        let named = jobs.iter().rev().filter_map(|job| Some((sanitize(&scalar(&job["name"])?), job)));
        Graph { jobs: named.collect(), prefix }
    }

    fn get(&self, name: &str) -> Option<&'a Value> {
        self.jobs.get(&sanitize(name)).copied()
    }

    /// Counts the jobs without parents among `names` and their ancestors. Returns `None` if one is unknown.
    fn count_roots(&self, names: &[String]) -> Option<usize> {
        let mut pending = names.to_vec();
        let mut seen = BTreeSet::new();
        let mut roots = 0;
        while let Some(name) = pending.pop() {
            let job = self.get(&name)?;
            if !seen.insert(name) {
                continue;
            }
            match job["parents"].as_array() {
                Some(parents) if !parents.is_empty() => pending.extend(parents.iter().filter_map(scalar)),
                _ => roots += 1,
            }
        }
        Some(roots)
    }

    /// Returns the value of `after` for a job with these parents.
    fn after(&self, parents: &[String], unsupported: &mut Vec<Unsupported>) -> Result<Value, String> {
        let jobs: BTreeSet<String> =
            parents.iter().map(|parent| format!("{}{}", self.prefix, sanitize(parent))).collect();

        for parent in parents {
            let Some(job) = self.get(parent) else { continue };
            if let Some(other) = scalar(&job["name"]).filter(|other| other != parent) {
                return Err(format!(
                    "its parent `{parent}` maps to the same name as `{other}`; rename one of them"
                ));
            }

            // With `softError`, a parent triggers its children even if it fails. `on: ended` does the same,
            // but would apply to all parents, so it is used only if there is just one.
            if boolean(&job["softError"]) != Some(true) {
                continue;
            }
            if parents.len() == 1 {
                return Ok(json!({ "jobs": jobs, "on": "ended" }));
            }
            unsupported.push(Unsupported::new(format!("the parent {parent}"), SOFT_PARENT));
        }

        // Choose how to match up the parents' runs. If all parents descend from one job, the runs of one
        // cycle have the same logical date, and `same_run` joins them by that. Otherwise only `latest` works.
        // As in Chronos, one failure then makes it pair runs of different cycles from there on.
        let roots = self.count_roots(parents);
        if roots.is_none() && parents.len() > 1 {
            unsupported.push(Unsupported::note("ancestors", UNKNOWN_PARENTS));
        }
        let join = if roots == Some(1) { "same_run" } else { "latest" };
        Ok(json!({ "jobs": jobs, "join": join }))
    }
}

/// Returns the spec's `concurrency`, and its `schedule` or `after`.
pub(super) fn convert(
    job: &mut Value,
    graph: &Graph<'_>,
    unsupported: &mut Vec<Unsupported>,
) -> Result<Value, String> {
    let parents = translate(job, "parents", scalar);
    let (field, mut trigger) = if parents.is_empty() {
        ("schedule", schedule(job, unsupported).unwrap_or_default())
    } else {
        ("after", graph.after(&parents, unsupported)?)
    };

    if flag(job, "/disabled") == Some(true) && !trigger.is_null() {
        remove_nulls(&mut trigger);
        let reason = format!("the job is disabled, so its spec omits `{field}: {trigger}`");
        unsupported.push(Unsupported::note("disabled", reason));
        trigger = Value::Null;
    }

    let is_concurrent = flag(job, "/concurrent") == Some(true);
    let concurrency = if is_concurrent {
        json!("unlimited")
    } else if parents.is_empty() {
        // A scheduled job has a limit of one run by default.
        Value::Null
    } else {
        json!(1)
    };

    let mut fields = json!({ "concurrency": concurrency });
    fields[field] = trigger;
    Ok(fields)
}

/// Returns the value of `schedule`, or `None` if the job does not recur.
fn schedule(job: &mut Value, unsupported: &mut Vec<Unsupported>) -> Option<Value> {
    let Some(iso) = text(job, "/schedule") else {
        let is_absent = job["schedule"].is_null();
        unsupported.push(if is_absent {
            Unsupported::note("no schedule", ON_DEMAND)
        } else {
            Unsupported::new("schedule", "expected an ISO 8601 repeating interval")
        });
        return None;
    };

    // Pass a malformed interval through unchanged, so that the spec parser reports what is wrong with it.
    let parts: Vec<&str> = iso.split('/').collect();
    let [repeats, start, period] = parts[..] else { return Some(json!({ "iso": iso })) };
    let count = repeats.strip_prefix('R').and_then(|digits| digits.parse::<u32>().ok());
    if count == Some(0) || (count == Some(1) && start.is_empty()) {
        unsupported.push(Unsupported::note(format!("schedule {iso}"), ON_DEMAND));
        return None;
    }

    let mut schedule = json!({ "iso": iso, "catch_up": "latest" });
    let zone = text(job, "/scheduleTimeZone");
    if start.is_empty() {
        // Chronos starts such a schedule when it is submitted, in UTC whatever its time zone. Use the current
        // time instead. The number of repetitions moves to `count`, because those in the interval would
        // already elapse between this import and the time at which the user applies the job.
        let reason =
            "it has no start, so its times count from the import; for a run at once, use `berth job run`";
        unsupported.push(Unsupported::note(format!("schedule {iso}"), reason));

        let repeats = if count.is_some() { "R" } else { repeats };
        let now = Timestamp::now().strftime("%FT%TZ").to_string();
        schedule["iso"] = json!(format!("{repeats}/{now}/{period}"));
        schedule["count"] = json!(count);
    } else if let Some(zone) = zone {
        // In Chronos, the time zone overrides the start time's UTC offset.
        let (day, time) = start.split_once('T').unwrap_or((start, "00:00:00"));
        let time = time.split(['Z', '+', '-']).next().unwrap_or_default();
        let offset = java_offset(&zone);
        if offset.is_none() {
            schedule["timezone"] = json!(java_zone(&zone, unsupported));
        }
        schedule["iso"] = json!(format!("{repeats}/{day}T{time}{}/{period}", offset.unwrap_or_default()));
    }
    Some(schedule)
}

/// Converts a custom ID of `java.util.TimeZone`, such as `GMT+8` or `GMT-0330`, to an ISO 8601 offset.
fn java_offset(id: &str) -> Option<String> {
    let (sign, digits) = id.strip_prefix("GMT")?.split_at_checked(1)?;
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() > 2 => digits.split_at_checked(digits.len() - 2)?,
        None => (digits, "0"),
    };

    let hours: u8 = hours.parse().ok()?;
    let minutes: u8 = minutes.parse().ok()?;
    let is_valid = ["+", "-"].contains(&sign) && hours < 24 && minutes < 60;
    is_valid.then(|| format!("{sign}{hours:02}:{minutes:02}"))
}

/// Returns the IANA name of the zone that Java means by `id`. Java's IDs are case-sensitive, and an unknown one is UTC.
fn java_zone<'a>(id: &'a str, unsupported: &mut Vec<Unsupported>) -> &'a str {
    let zone = berth_calendar::time_zone(id).ok();
    let name = match JAVA_ZONES.iter().find(|(short, _)| *short == id) {
        Some((_, name)) => *name,
        None if zone.as_ref().and_then(TimeZone::iana_name) == Some(id) => return id,
        None => "UTC",
    };

    let reason = format!("Java reads it as {name}; check that this was meant");
    unsupported.push(Unsupported::note(format!("scheduleTimeZone {id}"), reason));
    name
}
