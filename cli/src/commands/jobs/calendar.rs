//! `berth calendar set | list | show | delete`

use std::path::{Path, PathBuf};

use berth_client::api::{CalendarView, Weekday};
use berth_client::{Client, Error};
use berth_types::encoding::canonical::Digested;
use berth_types::job_spec::Recurrence;
use berth_types::name::pluralize;
use berth_types::time::business::BusinessCalendar;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::args::mask;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::session::Session;
use crate::session::contexts::{default_tenant, split_qualified};

#[derive(Debug, Subcommand)]
pub(crate) enum Calendar {
    /// Create or replace a calendar, and reschedule the jobs that use it
    Set(Set),
    /// List calendars
    List {
        /// Only list this tenant's calendars
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Print a calendar's holidays, in the format of `set --file`
    Show(CalendarArg),
    /// Delete a calendar that no job uses
    Delete(CalendarArg),
}

#[derive(Debug, Args)]
pub(crate) struct CalendarArg {
    /// Calendar (NAME or TENANT/NAME)
    #[arg(value_name = "CALENDAR")]
    name: String,
    /// Tenant of an unqualified calendar name
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    #[command(flatten)]
    calendar: CalendarArg,
    /// Working days of the week [default: unchanged, or mon,tue,wed,thu,fri for a new calendar]
    #[arg(long, value_name = "DAYS", value_delimiter = ',', value_parser = parse_weekday)]
    weekdays: Vec<Weekday>,
    /// All holidays, such as 2027-01-01 (repeatable or comma-separated) [default: unchanged]
    #[arg(long, value_name = "DATES", value_delimiter = ',')]
    holidays: Option<Vec<String>>,
    /// Read all holidays from this file, one per line; # starts a comment
    #[arg(long, value_name = "FILE", conflicts_with = "holidays")]
    file: Option<PathBuf>,
}

impl Calendar {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Calendar::Set(set) => Box::pin(set.run(session, &client)).await,
            Calendar::List { tenant } => {
                let calendars = client.calendars(tenant.as_deref()).collect().await?;
                session
                    .output
                    .data(|| table(&calendars), || json!({ "calendars": json::render_all(&calendars) }))
            }
            Calendar::Show(CalendarArg { name, tenant }) => {
                let (tenant, name) = split_qualified(&name, &tenant);
                let calendar = client.calendar(tenant, name).await?;

                let heading = format!("# weekdays: {}", weekday_names(&calendar).join(","));
                let lines = [&heading].into_iter().chain(&calendar.holidays);
                session
                    .output
                    .data(|| lines.map(|line| format!("{line}\n")).collect(), || json::render(&calendar))
            }
            Calendar::Delete(CalendarArg { name, tenant }) => {
                let (tenant, name) = split_qualified(&name, &tenant);
                client.delete_calendar(tenant, name).await?;
                let text = format!("{tenant}/{name}: deleted\n");
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

impl Set {
    async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let (tenant, name) = split_qualified(&self.calendar.name, &self.calendar.tenant);
        let holidays = match &self.file {
            Some(file) => Some(read_holidays(file)?),
            None => self.holidays,
        };
        let old = match client.calendar(tenant, name).await {
            Err(Error::NotFound { .. }) => CalendarView::default(),
            found => found?,
        };

        let paths = mask::paths([("weekdays", !self.weekdays.is_empty()), ("holidays", holidays.is_some())]);
        let update = CalendarView {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            weekdays: self.weekdays.into_iter().map(i32::from).collect(),
            holidays: holidays.unwrap_or_default(),
        };
        client.set_calendar(update, &paths).await?;

        let new = client.calendar(tenant, name).await?;
        let removed: Vec<String> =
            old.holidays.into_iter().filter(|day| !new.holidays.contains(day)).collect();
        if !removed.is_empty() {
            session
                .output
                .warn(&format!("no longer holidays, also for catch-up and backfills: {}", removed.join(",")));
        }
        let text = format!(
            "{tenant}/{name}: {}, {}\n",
            weekday_names(&new).join(","),
            pluralize(new.holidays.len(), "holiday")
        );
        session.output.data(|| text, || json::render(&new))
    }
}

/// Fetches the calendar that a recurrence names, if any.
pub(crate) async fn fetch(
    session: &Session,
    tenant: &str,
    when: &Recurrence,
) -> Result<Option<Digested<BusinessCalendar>>, Failure> {
    let Some(name) = when.calendar() else { return Ok(None) };
    let view = session.client()?.calendar(tenant, name).await?;
    let calendar = BusinessCalendar::parse(&weekday_names(&view), &view.holidays);
    Ok(Some(calendar.map_err(|_| Error::Malformed { what: "the calendar" })?.into()))
}

fn read_holidays(file: &Path) -> Result<Vec<String>, Failure> {
    let text = berth_text::read_file(file)
        .map_err(|error| Failure::other(format!("cannot read {}: {error}", file.display())))?;

    let dates = text.lines().filter_map(|line| line.split('#').next()).map(str::trim);
    Ok(dates.filter(|date| !date.is_empty()).map(str::to_owned).collect())
}

fn table(calendars: &[CalendarView]) -> String {
    let mut table = Table::new(["CALENDAR", "WEEKDAYS", "HOLIDAYS", "LAST HOLIDAY"]).right([2]);
    for calendar in calendars {
        let CalendarView { tenant, name, holidays, .. } = calendar;
        let weekdays = weekday_names(calendar);
        let last = holidays.last().map_or("-", String::as_str).to_owned();
        table.row([format!("{tenant}/{name}"), weekdays.join(","), holidays.len().to_string(), last]);
    }
    table.render()
}

fn parse_weekday(text: &str) -> Result<Weekday, &'static str> {
    text.parse().map_err(|_| "expected mon, tue, wed, thu, fri, sat or sun")
}

fn weekday_names(calendar: &CalendarView) -> Vec<String> {
    calendar.weekdays().map(|day| day.to_string()).collect()
}
