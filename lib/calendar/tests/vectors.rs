//! Test vectors for schedules. The expected fire times are those on which several other implementations
//! agree. Where they disagree, Berth's own rules apply.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use berth_calendar::CompiledSchedule;
use berth_types::job_spec::{Dst, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::Timestamp;
use serde_json::Value;

const OWNER: ScheduleOwner<'_> = ScheduleOwner { tenant: "acme", job: "nightly", calendar: None };

#[test]
fn fire_times_match_test_vectors() {
    let vectors: Vec<Value> = serde_json::from_str(include_str!("vectors.json")).unwrap();
    let failures: Vec<String> = vectors.iter().filter_map(|vector| check(vector).err()).collect();
    assert!(failures.is_empty(), "{} of {} fail:\n{}", failures.len(), vectors.len(), failures.join("\n"));
}

fn check(vector: &Value) -> Result<(), String> {
    let text = |key: &str| vector[key].as_str().unwrap_or_default().to_owned();
    let pattern = match &*text("kind") {
        "cron" => Pattern::Cron(text("expr")),
        "iso8601" => Pattern::Iso(text("expr")),
        other => panic!("{other}"),
    };
    let dst = if text("dst") == "literal" { Dst::Literal } else { Dst::Vixie };
    let when = Recurrence { timezone: text("tz"), dst, ..Recurrence::new(pattern) };

    let expected: Vec<String> =
        vector["expect"].as_array().unwrap().iter().map(|at| at.as_str().unwrap().to_owned()).collect();
    let rejected = vector["reject"] == true;
    let complete = vector["complete"] == true;

    let found = CompiledSchedule::new(&when, OWNER).map(|plan| {
        let after: jiff::Timestamp = text("after").parse().unwrap();
        let mut after = Timestamp(after.as_millisecond().try_into().unwrap());
        let next = || {
            after = plan.next_after(after)?.at;
            Some(after.rfc3339())
        };

        // A `complete` vector lists all times of its schedule. Ask for one more, which must not exist.
        let count = expected.len() + usize::from(complete);
        std::iter::from_fn(next).take(count).collect::<Vec<String>>()
    });
    let passed = if rejected { found.is_err() } else { found == Ok(expected.clone()) };
    if passed { Ok(()) } else { Err(format!("{}: {expected:?}, not {found:?}", text("id"))) }
}
