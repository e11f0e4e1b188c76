//! `berth schedule preview`

use berth_calendar::{ClockChange, CompiledSchedule, ScheduleDiagnostic};
use berth_types::encoding::canonical::Digested;
use berth_types::job_spec::{Dst, Pattern, Recurrence, ScheduleOwner};
use berth_types::time::Timestamp;
use berth_types::time::business::{BusinessCalendar, BusinessDays, Roll};
use clap::{Args, Subcommand, ValueEnum};
use jiff::tz::TimeZone;
use serde_json::json;

use crate::args::timestamp::TimestampArg;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};

#[derive(Debug, Subcommand)]
pub(crate) enum Schedule {
    /// Show the next times that a schedule fires (only --business-calendar requires a server)
    Preview(Preview),
}

#[derive(Debug, Args)]
pub(crate) struct Preview {
    #[command(flatten)]
    pattern: Expression,
    /// Cron dialect
    #[arg(long, value_enum, default_value_t, requires = "cron")]
    dialect: Dialect,
    /// Time zone of the expression (e.g. Europe/Berlin) [default: UTC]
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// Show times after this one (e.g. 2026-01-31T02:00:00Z or 2026-01-31) [default: now]
    #[arg(long, value_name = "TIME")]
    after: Option<TimestampArg>,
    /// Number of times to show
    #[arg(short = 'n', long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    count: u16,
    /// How to handle daylight saving time transitions
    #[arg(long, value_enum, default_value_t)]
    dst: DstRule,
    /// Job whose name determines the values of `H` (hashed) cron fields (NAME or TENANT/NAME)
    #[arg(long, value_name = "JOB")]
    job: Option<String>,
    /// Fire only on the business days of this calendar
    #[arg(long, value_name = "NAME")]
    business_calendar: Option<String>,
    /// Fire only on these business days of each month; -1 is the last
    #[arg(long, value_name = "N", value_delimiter = ',', allow_hyphen_values = true)]
    of_month: Vec<i32>,
    /// What happens to a time that is not on a business day: skip, next or previous
    #[arg(long, value_parser = parse_roll)]
    roll: Option<Roll>,
    /// Tenant of the calendar and of an unqualified job name
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

fn parse_roll(text: &str) -> Result<Roll, &'static str> {
    Roll::ALL.into_iter().find(|roll| roll.as_str() == text).ok_or("expected skip, next or previous")
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Expression {
    /// Cron expression (e.g. "0 2 * * *")
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// ISO 8601 repeating interval (e.g. R/2026-01-31T02:00:00/P1M)
    #[arg(long, value_name = "INTERVAL")]
    iso: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum Dialect {
    /// The first field is minutes; Sunday is 0 or 7
    #[default]
    Unix,
    /// The first field is seconds; Sunday is 1
    Quartz,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum DstRule {
    /// Fire a fixed time of day once per day, even if a daylight saving transition skips or repeats it
    #[default]
    Vixie,
    /// Fire whenever the wall clock matches
    Literal,
}

/// One time at which the schedule fires. `change` is the daylight saving transition that affects it, if any.
#[derive(Debug)]
struct Fire {
    at: Timestamp,
    change: Option<ClockChange>,
    /// When the run starts, if `--roll` has moved it from `at` to a business day.
    moved_to: Option<Timestamp>,
}

impl Schedule {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let Schedule::Preview(preview) = self;
        let when = preview.when();
        if let Some(error) = when.business_days.as_ref().and_then(|rule| rule.validation_error()) {
            return Err(Failure::usage(error));
        }

        let calendar = super::calendar::fetch(session, &preview.tenant, &when).await?;
        let fire_times = preview.fire_times(&when, calendar.as_ref())?;
        let warnings = preview.warnings(&when);

        let name = preview.timezone.as_deref().unwrap_or("UTC");
        let zone =
            berth_calendar::time_zone(name).map_err(|diagnostic| invalid_schedule(vec![diagnostic]))?;
        let json = || {
            let fires: Vec<String> = fire_times.iter().map(|fire_time| fire_time.at.rfc3339()).collect();
            let mut json = json!({ "fires": fires });
            if when.moves_times() {
                let starts = fire_times.iter().map(|fire| fire.moved_to.unwrap_or(fire.at).rfc3339());
                json["starts"] = starts.collect();
            }
            if !warnings.is_empty() {
                json["warnings"] = warnings.clone().into();
            }
            json
        };
        session.output.data(|| table(&fire_times, name, &zone), json)?;

        for warning in &warnings {
            session.output.warn(&berth_spec::escape(warning));
        }
        if fire_times.len() < preview.count.into() {
            session.output.info("the schedule will not fire again");
        }
        Ok(Exit::Ok)
    }
}

impl Preview {
    fn when(&self) -> Recurrence {
        let Expression { cron, iso } = &self.pattern;
        let pattern = match (cron, self.dialect) {
            (Some(text), Dialect::Unix) => Pattern::Cron(text.clone()),
            (Some(text), Dialect::Quartz) => Pattern::Quartz(text.clone()),
            (None, _) => Pattern::Iso(iso.clone().unwrap_or_default()),
        };
        let dst = match self.dst {
            DstRule::Vixie => Dst::Vixie,
            DstRule::Literal => Dst::Literal,
        };

        let rule = BusinessDays {
            calendar: self.business_calendar.clone(),
            of_month: self.of_month.clone(),
            roll: self.roll.unwrap_or_default(),
        };
        let has_rule = self.roll.is_some() || rule != BusinessDays::default();
        let business_days = has_rule.then(|| rule.into());

        Recurrence {
            timezone: self.timezone.clone().unwrap_or_default(),
            dst,
            business_days,
            ..Recurrence::new(pattern)
        }
    }

    fn fire_times(
        &self,
        when: &Recurrence,
        calendar: Option<&Digested<BusinessCalendar>>,
    ) -> Result<Vec<Fire>, Failure> {
        let (tenant, job) = split_qualified(self.job.as_deref().unwrap_or_default(), &self.tenant);
        let plan =
            CompiledSchedule::new(when, ScheduleOwner { tenant, job, calendar }).map_err(invalid_schedule)?;

        let after = self.after.map(|after| after.0);
        let first = plan.next_after(Timestamp(after.unwrap_or_else(units::now_ms)));
        let fire_times = std::iter::successors(first, |fire_time| plan.next_after(fire_time.at));
        let fires =
            fire_times.map(|time| Fire { at: time.at, change: time.change, moved_to: plan.moved(time) });
        Ok(fires.take(self.count.into()).collect())
    }

    fn warnings(&self, when: &Recurrence) -> Vec<String> {
        let mut warnings = Vec::new();
        for warning in berth_calendar::warnings(when) {
            match warning.help {
                Some(help) => warnings.push(format!("{}; {help}", warning.message)),
                None => warnings.push(warning.message),
            }
        }

        if self.job.is_none() && berth_calendar::depends_on_owner(when) {
            warnings.push("`H` resolves to different values for each job; specify one with --job".to_owned());
        }
        warnings
    }
}

/// Converts schedule diagnostics to a failure.
pub(crate) fn invalid_schedule(diagnostics: Vec<ScheduleDiagnostic>) -> Failure {
    let mut diagnostics = diagnostics.into_iter();
    let Some(first) = diagnostics.next() else { return Failure::silent(Exit::InvalidSpec) };

    let mut failure = Failure::new(Exit::InvalidSpec, first.code, first.message);
    for other in diagnostics {
        failure = failure.note(other.message);
    }
    match first.help {
        Some(help) => failure.help(help),
        None => failure,
    }
}

/// Renders the fire times in their time zone and in UTC, noting DST transitions.
fn table(fire_times: &[Fire], name: &str, zone: &TimeZone) -> String {
    let is_utc = *zone == TimeZone::UTC;
    let in_zone = format!("IN {name}");
    let mut table =
        if is_utc { Table::new([in_zone.as_str()]) } else { Table::new([in_zone.as_str(), "IN UTC", ""]) };

    for Fire { at, change, moved_to } in fire_times {
        let moved = moved_to.map(|start| format!(", starts {}", units::in_zone(start.0, zone)));
        let local = units::in_zone(at.0, zone) + &moved.unwrap_or_default();
        let change = change.map(|change| change.to_string()).unwrap_or_default();
        if is_utc { table.row([local]) } else { table.row([local, at.rfc3339(), change]) }
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::Value;

    use super::*;
    use crate::commands::cli::{Cli, Command};

    fn preview(arguments: &[&str]) -> Preview {
        let arguments = ["berth", "schedule", "preview"].iter().chain(arguments);
        match Cli::parse_from(arguments).command {
            Command::Schedule(Schedule::Preview(preview)) => preview,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn preview_matches_test_vectors() {
        let vectors = include_str!("../../../../lib/calendar/tests/vectors.json");
        for vector in serde_json::from_str::<Vec<Value>>(vectors).unwrap() {
            let text = |key: &str| vector[key].as_str().unwrap();
            let expected = vector["expect"].as_array().unwrap();
            let kind = if vector["kind"] == "iso8601" { "--iso" } else { &format!("--{}", text("kind")) };
            let count = (expected.len() + 1).to_string();
            let mut arguments =
                vec![kind, text("expr"), "--timezone", text("tz"), "--after", text("after"), "-n", &count];
            if vector.get("dst").is_some() {
                arguments.extend(["--dst", text("dst")]);
            }

            let preview = preview(&arguments);
            let found = preview.fire_times(&preview.when(), None);
            if vector["reject"] == true {
                assert_eq!(found.unwrap_err().exit(), Exit::InvalidSpec, "{arguments:?}");
                continue;
            }

            let found: Vec<Value> =
                found.unwrap().iter().map(|fire_time| fire_time.at.rfc3339().into()).collect();
            assert_eq!(found[..expected.len()], expected[..], "{arguments:?}");
            assert!(vector["complete"] != true || found.len() == expected.len(), "{arguments:?}");
        }
    }

    #[test]
    fn preview_marks_skipped_and_repeated_times() {
        let table_of = |cron: &str, after: &str| {
            let zone = "America/New_York";
            let preview = preview(&["--cron", cron, "--timezone", zone, "--after", after, "-n", "2"]);
            let fire_times = preview.fire_times(&preview.when(), None).unwrap();
            table(&fire_times, zone, &berth_calendar::time_zone(zone).unwrap())
        };
        insta::assert_snapshot!(table_of("30 2 * * *", "2025-03-09T00:00:00Z"), @r"
        IN America/New_York          IN UTC
        Sun 2025-03-09 03:00:00 EDT  2025-03-09T07:00:00Z  02:30 does not exist on this day: runs at 03:00
        Mon 2025-03-10 02:30:00 EDT  2025-03-10T06:30:00Z
        ");
        insta::assert_snapshot!(table_of("30 1 * * *", "2025-11-02T00:00:00Z"), @r"
        IN America/New_York          IN UTC
        Sun 2025-11-02 01:30:00 EDT  2025-11-02T05:30:00Z  01:30 occurs twice on this day: runs at the first occurrence
        Mon 2025-11-03 01:30:00 EST  2025-11-03T06:30:00Z
        ");
        insta::assert_snapshot!(table_of("*/30 * * * *", "2025-11-02T05:00:00Z"), @r"
        IN America/New_York          IN UTC
        Sun 2025-11-02 01:30:00 EDT  2025-11-02T05:30:00Z  01:30 occurs twice on this day: runs at the first occurrence
        Sun 2025-11-02 01:00:00 EST  2025-11-02T06:00:00Z  01:00 occurs twice on this day: also runs at the second occurrence
        ");
    }

    #[test]
    fn invalid_schedule_shows_error_and_help() {
        let preview = preview(&["--cron", "0 0 * * FRI-MON"]);
        let failure = preview.fire_times(&preview.when(), None).unwrap_err();
        insta::assert_snapshot!(failure.render(false), @r"
        error[E741]: the range `FRI-MON` is reversed
        help: split it into two ranges: `FRI-SAT,SUN-MON`
        ");
    }
}
