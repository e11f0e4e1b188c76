//! `berth schedule preview`

use berth_calendar::{Instant, Mistake, Plan};
use berth_types::job_spec::{Dst, Owner, Pattern, When};
use berth_types::time::Timestamp;
use clap::{Args, Subcommand, ValueEnum};
use jiff::tz::TimeZone;
use serde_json::json;

use crate::args::timestamp::Moment;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::{parts, usual_tenant};

#[derive(Debug, Subcommand)]
pub(crate) enum Schedule {
    /// Show the next instants of a schedule, without a server
    Preview(Preview),
}

#[derive(Debug, Args)]
pub(crate) struct Preview {
    #[command(flatten)]
    pattern: Expression,
    /// The form of the cron expression
    #[arg(long, value_enum, default_value_t, requires = "cron")]
    dialect: Dialect,
    /// The time zone in which the expression is meant, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// Show the instants after this one, such as 2026-01-31T02:00:00Z or 2026-01-31 [default: now]
    #[arg(long, value_name = "INSTANT")]
    after: Option<Moment>,
    /// How many instants to show
    #[arg(short = 'n', long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    count: u16,
    /// What happens when clocks are changed
    #[arg(long, value_enum, default_value_t)]
    dst: ClockRule,
    /// The job for which `H` is chosen, as NAME or TENANT/NAME
    #[arg(long, value_name = "JOB")]
    job: Option<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Expression {
    /// A cron expression, such as "0 2 * * *"
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// A repeating interval of ISO 8601, such as R/2026-01-31T02:00:00/P1M
    #[arg(long, value_name = "INTERVAL")]
    iso: Option<String>,
    /// A calendar expression of systemd, such as "Mon..Fri 09:00"
    #[arg(long, value_name = "EXPRESSION")]
    calendar: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum Dialect {
    /// Minutes first, and Sunday is 0 or 7
    #[default]
    Unix,
    /// Seconds first, and Sunday is 1
    Quartz,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum ClockRule {
    /// A fixed time of the day runs once on each day, also if clocks skip or repeat it
    #[default]
    Vixie,
    /// Each instant at which a clock on the wall matches
    Literal,
}

impl Schedule {
    pub(crate) fn run(self, session: &Session) -> Result<Exit, Failure> {
        let Schedule::Preview(preview) = self;
        let when = preview.when();
        let instants = preview.instants(&when)?;
        let warnings = preview.warnings(&when);
        let name = preview.timezone.as_deref().unwrap_or("UTC");
        let zone = berth_calendar::time_zone(name).map_err(|mistake| refused(vec![mistake]))?;
        session.output.data(
            || table(&instants, name, &zone),
            || {
                let fires: Vec<String> = instants.iter().map(|instant| instant.at.rfc3339()).collect();
                let mut json = json!({ "fires": fires });
                if !warnings.is_empty() {
                    json["warnings"] = warnings.clone().into();
                }
                json
            },
        )?;
        warnings.iter().for_each(|warning| session.output.warn(&berth_spec::escape(warning)));
        if instants.len() < preview.count.into() {
            session.output.say("no more instants follow");
        }
        Ok(Exit::Ok)
    }
}

impl Preview {
    fn when(&self) -> When {
        let Expression { cron, iso, calendar } = &self.pattern;
        let pattern = match (cron, iso, self.dialect) {
            (Some(text), _, Dialect::Unix) => Pattern::Cron(text.clone()),
            (Some(text), _, Dialect::Quartz) => Pattern::Quartz(text.clone()),
            (None, Some(text), _) => Pattern::Iso(text.clone()),
            (None, None, _) => Pattern::Calendar(calendar.clone().unwrap_or_default()),
        };
        let dst = match self.dst {
            ClockRule::Vixie => Dst::Vixie,
            ClockRule::Literal => Dst::Literal,
        };
        When { timezone: self.timezone.clone().unwrap_or_default(), dst, ..When::new(pattern) }
    }

    fn instants(&self, when: &When) -> Result<Vec<Instant>, Failure> {
        let (tenant, job) = parts(self.job.as_deref().unwrap_or_default(), usual_tenant());
        let plan = Plan::new(when, Owner { tenant, job }).map_err(refused)?;
        let after = self.after.map(|after| after.0);
        let first = plan.next_after(Timestamp(after.unwrap_or_else(units::now_ms)));
        let instants = std::iter::successors(first, |instant| plan.next_after(instant.at));
        Ok(instants.take(self.count.into()).collect())
    }

    fn warnings(&self, when: &When) -> Vec<String> {
        let found = berth_calendar::warnings(when).into_iter();
        let mut warnings: Vec<String> = found
            .map(|warning| [warning.message].into_iter().chain(warning.help).collect::<Vec<_>>().join("; "))
            .collect();
        if self.job.is_none() && berth_calendar::differs_by_owner(when) {
            warnings.push("`H` means other values for each job; name one with --job".to_owned());
        }
        warnings
    }
}

/// The refusal of a schedule.
pub(crate) fn refused(mistakes: Vec<Mistake>) -> Failure {
    let mut mistakes = mistakes.into_iter();
    let Some(first) = mistakes.next() else { return Failure::silent(Exit::InvalidSpec) };
    let failure = Failure::new(Exit::InvalidSpec, first.code, first.message);
    let failure = mistakes.fold(failure, |failure, other| failure.note(other.message));
    match first.help {
        Some(help) => failure.help(help),
        None => failure,
    }
}

/// The instants in their zone and in UTC, with what changes of the clocks mean for them.
fn table(instants: &[Instant], name: &str, zone: &TimeZone) -> String {
    let is_utc = *zone == TimeZone::UTC;
    let in_zone = format!("IN {name}");
    let mut table =
        if is_utc { Table::new([in_zone.as_str()]) } else { Table::new([in_zone.as_str(), "IN UTC", ""]) };
    for Instant { at, change } in instants {
        let local = units::in_zone(at.0, zone);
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
    use crate::args::{Cli, Command};

    fn preview(arguments: &[&str]) -> Preview {
        let arguments = ["berth", "schedule", "preview"].iter().chain(arguments);
        match Cli::parse_from(arguments).command {
            Command::Schedule(Schedule::Preview(preview)) => preview,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn known_schedules_have_the_known_instants_on_the_command_line() {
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
            let found = preview.instants(&preview.when());
            if vector["reject"] == true {
                assert_eq!(found.unwrap_err().exit(), Exit::InvalidSpec, "{arguments:?}");
                continue;
            }
            let found: Vec<Value> =
                found.unwrap().iter().map(|instant| instant.at.rfc3339().into()).collect();
            assert_eq!(found[..expected.len()], expected[..], "{arguments:?}");
            assert!(vector["complete"] != true || found.len() == expected.len(), "{arguments:?}");
        }
    }

    #[test]
    fn a_preview_marks_times_that_are_skipped_or_repeated() {
        let table_of = |cron: &str, after: &str| {
            let zone = "America/New_York";
            let preview = preview(&["--cron", cron, "--timezone", zone, "--after", after, "-n", "2"]);
            let instants = preview.instants(&preview.when()).unwrap();
            table(&instants, zone, &berth_calendar::time_zone(zone).unwrap())
        };
        insta::assert_snapshot!(table_of("30 2 * * *", "2025-03-09T00:00:00Z"), @r"
        IN America/New_York          IN UTC
        Sun 2025-03-09 03:00:00 EDT  2025-03-09T07:00:00Z  02:30 does not exist on this day: runs at 03:00
        Mon 2025-03-10 02:30:00 EDT  2025-03-10T06:30:00Z
        ");
        insta::assert_snapshot!(table_of("30 1 * * *", "2025-11-02T00:00:00Z"), @r"
        IN America/New_York          IN UTC
        Sun 2025-11-02 01:30:00 EDT  2025-11-02T05:30:00Z  01:30 comes twice on this day: runs at the first
        Mon 2025-11-03 01:30:00 EST  2025-11-03T06:30:00Z
        ");
        insta::assert_snapshot!(table_of("*/30 * * * *", "2025-11-02T05:00:00Z"), @r"
        IN America/New_York          IN UTC
        Sun 2025-11-02 01:30:00 EDT  2025-11-02T05:30:00Z  01:30 comes twice on this day: runs at the first
        Sun 2025-11-02 01:00:00 EST  2025-11-02T06:00:00Z  01:00 comes twice on this day: runs at the second, too
        ");
    }

    #[test]
    fn a_refusal_says_what_is_wrong_and_what_to_write() {
        let preview = preview(&["--cron", "0 0 * * FRI-MON"]);
        let failure = preview.instants(&preview.when()).unwrap_err();
        insta::assert_snapshot!(failure.render(false), @r"
        error[E301]: the range `FRI-MON` goes backwards
        help: write it as two ranges: `FRI-SAT,SUN-MON`
        ");
    }
}
