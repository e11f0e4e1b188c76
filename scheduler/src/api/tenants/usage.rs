//! The usage report: one row per tenant, UTC day and parent (`docs/design/placement.md#usage`).
//!
//! Usage is allocation multiplied by time: 2 CPUs for an hour are 7,200 CPU-seconds. Deleted tenants are
//! included, and a name may have been reused, so rows are ordered by tenant name, then tenant ID, then day.
//! Usage is shown to the ancestors that its tenant had at the time.

use std::ops::Range;

use berth_proto::v1::ErrorCode;
use berth_proto::{time, v1};
use berth_state::State;
use berth_state::metering::{UsagePart, UsageReport, day_of, first_retained_day, start_of_day};
use berth_types::id::{TenantHandle, TenantId};
use berth_types::model::USAGE_RETENTION_DAYS;
use berth_types::resources::MEMORY;
use berth_types::time::{DayOrTime, Timestamp};
use tonic::Status;

use crate::api::{error_status, invalid, pagination};

const DAYS_DEFAULT: u64 = 7;

/// The first row of a page.
#[derive(Default)]
struct Cursor<'a> {
    /// The day on which the first page was read. It keeps the range the same if midnight passes between pages.
    today: u64,
    tenant: (&'a str, TenantId),
    /// The day, and the position among its rows, of which a move makes several.
    row: (u64, usize),
}

impl<'a> Cursor<'a> {
    fn parse(token: &'a str) -> Option<Cursor<'a>> {
        let mut parts = token.split('/');
        Some(Cursor {
            today: parts.next()?.parse().ok()?,
            tenant: (parts.next()?, parts.next()?.parse().ok()?),
            row: (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?),
        })
    }

    fn token(&self) -> String {
        let (name, id) = self.tenant;
        let (day, position) = self.row;
        format!("{}/{name}/{id}/{day}/{position}", self.today)
    }
}

/// Returns one page. `caller` is the caller's own tenant, or `None` for a cluster-wide caller.
pub(super) fn report(
    state: &State,
    caller: Option<TenantHandle>,
    request: &v1::TenantUsageRequest,
    now: Timestamp,
) -> Result<v1::TenantUsageReply, Status> {
    let cursor = match request.page_token.as_str() {
        "" => Cursor { today: day_of(now), ..Cursor::default() },
        token => Cursor::parse(token).ok_or_else(pagination::invalid_token)?,
    };
    let today = cursor.today.min(day_of(now));
    let days = requested_days(request, first_retained_day(now), today)?;

    let top =
        if request.tenant.is_empty() { caller } else { Some(find_latest(state, caller, &request.tenant)?) };
    let report = UsageReport::new(state, days.clone(), now);
    let former = top.into_iter().flat_map(|top| report.former_descendants(top));
    let keyed = tenants_within(state, top).into_iter().chain(former).map(|handle| {
        let tenant = state.tenant(handle);
        ((tenant.name.as_str(), tenant.id), handle)
    });
    let mut tenants: Vec<_> = keyed.filter(|(key, _)| *key >= cursor.tenant).collect();
    tenants.sort_unstable();
    tenants.dedup();

    let rows = tenants.into_iter().flat_map(|(tenant, handle)| {
        let rows = rows_of(&report, handle, [caller, top]).into_iter();
        rows.map(move |(position, part)| (Cursor { today, tenant, row: (part.day, position) }, handle, part))
    });
    let (rows, next_page_token) = pagination::paginate(
        rows.skip_while(|(at, ..)| at.tenant == cursor.tenant && at.row < cursor.row),
        pagination::size(request.page_size),
        |(_, handle, part)| render_row(state, *handle, part),
        |(at, ..)| at.token(),
    );

    Ok(v1::TenantUsageReply {
        rows,
        next_page_token,
        first_day: format_day(days.start),
        last_day: format_day(days.end - 1),
    })
}

/// Returns the usage that a tenant had while it was within each of `tops`, by day and parent, with the position in its day.
fn rows_of(
    report: &UsageReport,
    tenant: TenantHandle,
    tops: [Option<TenantHandle>; 2],
) -> Vec<(usize, UsagePart)> {
    let is_visible =
        |part: &UsagePart| tops.iter().flatten().all(|top| *top == tenant || part.ancestors.contains(top));

    let mut rows: Vec<(usize, UsagePart)> = Vec::new();
    for part in report.parts_of(tenant).into_iter().filter(is_visible) {
        let of_day = rows.partition_point(|(_, row)| row.day < part.day);
        match rows[of_day..].iter_mut().find(|(_, row)| row.ancestors.first() == part.ancestors.first()) {
            Some((_, row)) => row.usage.add(&part.usage),
            None => rows.push((rows.len() - of_day, part)),
        }
    }
    rows
}

/// Returns the subtree of `top`, or all tenants if it is `None`, including the deleted ones.
fn tenants_within(state: &State, top: Option<TenantHandle>) -> Vec<TenantHandle> {
    match top {
        Some(top) => {
            state.index().quotas.subtree(top).flat_map(|tenant| state.deleted_subtree(tenant)).collect()
        }
        None => state.tables().tenants().iter().map(|(handle, _)| *handle).collect(),
    }
}

/// Finds the latest tenant with this name among those that the caller can see, whether or not it is deleted.
fn find_latest(state: &State, caller: Option<TenantHandle>, name: &str) -> Result<TenantHandle, Status> {
    if let Some(holder) = state.name_holder(name)
        && state.index().quotas.is_within(holder, caller)
    {
        return Ok(holder);
    }

    let mut tenants = state.tables().tenants().iter();
    let found = tenants
        .rfind(|(handle, tenant)| tenant.name == name && state.index().quotas.is_within(**handle, caller));

    match (found, caller) {
        (Some((handle, _)), _) => Ok(*handle),
        (None, None) => Err(error_status(ErrorCode::UnknownTenant, format!("tenant `{name}` not found"))),
        (None, Some(_)) => Err(error_status(
            ErrorCode::Denied,
            format!("tenant `{name}` does not exist or is not visible to you"),
        )),
    }
}

/// Converts the request's inclusive days to a half-open range of day numbers. The default is the week that
/// ends today. Fails if the request reaches back before `oldest`, the first day whose usage is retained.
fn requested_days(request: &v1::TenantUsageRequest, oldest: u64, today: u64) -> Result<Range<u64>, Status> {
    let last = parse_day("last_day", &request.last_day)?.unwrap_or(today).min(today);
    let default = (last + 1).saturating_sub(DAYS_DEFAULT).max(oldest);
    let first = parse_day("first_day", &request.first_day)?.unwrap_or(default);

    if first.min(last) < oldest {
        let message = format!(
            "cannot report usage for {}: it is kept for {USAGE_RETENTION_DAYS} days; start at {} or later",
            format_day(first.min(last)),
            format_day(oldest)
        );
        return Err(error_status(ErrorCode::Invalid, message));
    }
    if first > last {
        return Err(invalid("first_day", "must not be after the last day, or after today in UTC"));
    }
    Ok(first..last + 1)
}

fn parse_day(field: &str, text: &str) -> Result<Option<u64>, Status> {
    if text.is_empty() {
        return Ok(None);
    }

    match DayOrTime::parse(text) {
        Some(DayOrTime::Day(start)) => Ok(Some(day_of(start))),
        Some(DayOrTime::Time(_)) | None => Err(invalid(field, "must be a day such as 2027-01-31")),
    }
}

fn format_day(day: u64) -> String {
    start_of_day(day).rfc3339().trim_end_matches("T00:00:00Z").to_owned()
}

fn render_row(state: &State, handle: TenantHandle, part: &UsagePart) -> v1::TenantUsage {
    let usage = &part.usage;
    let tenant = state.tenant(handle);
    let allocated = usage.allocated.iter().map(|(resource, sum)| {
        let name = state.resource_name(*resource);
        (name.to_owned(), decimal_seconds(name, *sum))
    });

    v1::TenantUsage {
        tenant: tenant.name.clone(),
        tenant_id: tenant.id.to_string(),
        parent: part.ancestors.first().map(|parent| state.tenant(*parent).name.clone()).unwrap_or_default(),
        deleted: tenant.is_deleted(),
        day: format_day(part.day),
        allocated_seconds: allocated.collect(),
        owed: Some(time::duration(usage.guarantees.owed_s * 1000)),
        longest_owed: Some(time::duration(usage.guarantees.longest_owed_s * 1000)),
        preempted: usage.guarantees.preempted,
    }
}

/// Converts resource-milliseconds to whole units times seconds. All resources but memory are counted in thousandths.
///
/// For example, 500 millicores for 3,000 ms give a `sum` of 1,500,000, which is formatted as `1.5`.
fn decimal_seconds(resource: &str, sum: u128) -> String {
    let text = if resource == MEMORY {
        format!("{}.{:03}", sum / 1_000, sum % 1_000)
    } else {
        format!("{}.{:06}", sum / 1_000_000, sum % 1_000_000)
    };
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::command::reply::Reply;
    use berth_types::command::{Command, DeleteScope, TenantInTree};
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::job_spec::JobSpec;
    use berth_types::reason::EndReason;
    use berth_types::time::Millis;
    use tonic::Code;

    use super::*;

    /// Creates a child of `default`, which uses one core from 1.5 seconds before a day until 10 seconds into it.
    fn add_customer(cluster: &mut Cluster, day: u64) -> TenantHandle {
        cluster.now = start_of_day(day) - Millis(1_500);
        let tenant = TenantInTree { parent: "default".into(), ..TenantInTree::new("acme") };
        assert_eq!(cluster.execute(Command::replace_tenants(vec![tenant], false)), Reply::Done);

        let node = cluster.node("n");
        let run = cluster.run(JobSpec { tenant: "acme".into(), ..test_job("j", vec![test_task("a", &[])]) });
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        cluster.sleep(Millis(11_500));
        cluster.end(attempt, EndReason::Succeeded);
        cluster.state.tenant_named("acme").unwrap()
    }

    /// Reads a report in pages of one row.
    fn read(cluster: &Cluster, caller: Option<TenantHandle>, tenant: &str) -> Result<Vec<String>, Code> {
        let mut request =
            v1::TenantUsageRequest { tenant: tenant.into(), page_size: 1, ..Default::default() };
        let mut rows = Vec::new();
        loop {
            let page = report(&cluster.state, caller, &request, cluster.now).map_err(|error| error.code())?;
            for row in &page.rows {
                rows.push(format!("{} {} {}", row.day, row.allocated_seconds["cpu"], row.deleted));
            }
            if page.next_page_token.is_empty() {
                return Ok(rows);
            }
            request.page_token = page.next_page_token;
        }
    }

    #[test]
    fn g1_usage_of_an_erased_tenant_stays_with_its_ancestors() {
        let mut cluster = Cluster::new();
        let parent = cluster.state.tenant_named("default");
        let old = ["1970-01-01 1.5 true", "1970-01-02 10 true"];
        let new = ["1970-01-02 1.5 false", "1970-01-03 10 false"];

        add_customer(&mut cluster, 1);
        let erase =
            Command::DeleteTenant { name: "acme".into(), scope: DeleteScope::Tenant, id: None, admin: None };
        assert_eq!(cluster.execute(erase), Reply::Done);
        cluster.advance_all();
        assert_eq!(read(&cluster, parent, "acme").unwrap(), old);

        assert_eq!(cluster.execute(Command::ReleaseTenantName { name: "acme".into() }), Reply::Done);
        let successor = Some(add_customer(&mut cluster, 2));
        assert_eq!(read(&cluster, successor, "").unwrap(), new);
        assert_eq!(read(&cluster, successor, "default"), Err(Code::PermissionDenied));
        for caller in [None, parent] {
            assert_eq!(read(&cluster, caller, "acme").unwrap(), new);
            assert_eq!(read(&cluster, caller, "").unwrap(), [old, new].concat());
        }
    }

    #[test]
    fn usage_stays_with_the_ancestors_of_its_time() {
        let mut cluster = Cluster::new();
        let place = |cluster: &mut Cluster, name: &str, parent: &str| {
            let tenant = TenantInTree { parent: parent.into(), ..TenantInTree::new(name) };
            assert_eq!(cluster.execute(Command::replace_tenants(vec![tenant], false)), Reply::Done);
        };
        cluster.now = start_of_day(1) - Millis(2_000);
        for (name, parent) in [("old", ""), ("new", ""), ("team", "old"), ("acme", "team")] {
            place(&mut cluster, name, parent);
        }

        // One attempt runs across midnight, a move of its tenant's parent, and a move back.
        let node = cluster.node("n");
        let run = cluster.run(JobSpec { tenant: "acme".into(), ..test_job("j", vec![test_task("a", &[])]) });
        let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
        let placed = cluster.state.attempt(attempt).placed;
        for (seconds, parent) in [(12, "new"), (112, "old")] {
            cluster.now = placed + Millis::from_secs(seconds);
            place(&mut cluster, "team", parent);
        }
        cluster.now = placed + Millis::from_secs(1_112);
        cluster.end(attempt, EndReason::Succeeded);
        place(&mut cluster, "acme", "new");

        let seconds = |caller: &str, tenant: &str| -> Vec<f64> {
            let rows = read(&cluster, cluster.state.tenant_named(caller), tenant).unwrap();
            rows.iter().map(|row| row.split(' ').nth(1).unwrap().parse::<f64>().unwrap().round()).collect()
        };
        assert_eq!(seconds("old", ""), [2.0, 1_010.0]);
        assert_eq!(seconds("", "old"), [2.0, 1_010.0]);
        assert_eq!(seconds("new", ""), [100.0]);
        assert_eq!(seconds("new", "acme"), [100.0]);
        assert_eq!(seconds("team", ""), [2.0, 1_110.0]);
        assert_eq!(seconds("acme", ""), [2.0, 1_110.0]);
    }

    #[test]
    fn a5_range_is_inclusive_and_must_be_retained() {
        for (first, last, expected) in [
            ("", "", Some(24..31)),
            ("1970-01-11", "1970-01-11", Some(10..11)),
            ("1970-01-21", "1971-01-01", Some(20..31)),
            ("1970-01-10", "", None),
            ("", "1970-01-10", None),
            ("1970-01-13", "1970-01-12", None),
            ("1970-02-01", "", None),
            ("1970-01-12T06:00:00Z", "", None),
        ] {
            let request = v1::TenantUsageRequest {
                first_day: first.into(),
                last_day: last.into(),
                ..Default::default()
            };
            assert_eq!(requested_days(&request, 10, 30).ok(), expected, "{first} {last}");
        }
    }

    #[test]
    fn a5_amounts_are_exact_and_in_whole_units() {
        assert_eq!(decimal_seconds("cpu", 10 * 3_600_000), "36");
        assert_eq!(decimal_seconds("gpu", 1), "0.000001");
        assert_eq!(decimal_seconds(MEMORY, 1 << 70), "1180591620717411303.424");
    }
}
