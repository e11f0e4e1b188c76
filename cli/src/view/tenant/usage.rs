//! The usage report, as a table and as CSV.

use std::collections::{BTreeMap, BTreeSet};

use berth_client::api::{TenantUsage, TenantUsageReply};
use berth_client::time;
use berth_types::resources::{CPU, MEMORY};

use crate::output::table::Table;
use crate::output::units;

const SECONDS_PER_HOUR: f64 = 3600.0;
const GIB: f64 = 1024.0 * 1024.0 * 1024.0;

pub(crate) fn table(usage: &TenantUsageReply) -> String {
    let resources = resources(&usage.rows);
    let mut header = vec!["TENANT".to_owned(), "DAY".to_owned()];
    header.extend(resources.iter().map(|resource| match *resource {
        CPU => "CORE-HOURS".to_owned(),
        MEMORY => "GiB-HOURS".to_owned(),
        other => format!("{}-HOURS", other.to_uppercase()),
    }));
    header.extend(["OWED", "LONGEST", "PREEMPTED"].map(String::from));
    let mut table = Table::new(header.iter().map(String::as_str)).right(2..header.len());

    // The rows of a tenant that has moved name its parent.
    let mut parents: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for row in &usage.rows {
        parents.entry(&row.tenant_id).or_default().insert(&row.parent);
    }

    let duration = |ms| if ms == 0 { "-".to_owned() } else { units::duration(ms) };
    for row in &usage.rows {
        let mut name = if row.deleted { format!("{} (deleted)", row.tenant) } else { row.tenant.clone() };
        if parents[row.tenant_id.as_str()].len() > 1 && !row.parent.is_empty() {
            name += &format!(" (in {})", row.parent);
        }

        let mut cells = vec![name, row.day.clone()];
        cells.extend(resources.iter().map(|resource| hours(std::slice::from_ref(row), resource)));
        cells.push(duration(time::duration_ms(row.owed)));
        cells.push(duration(time::duration_ms(row.longest_owed)));
        cells.push(row.preempted.to_string());
        table.row(cells);
    }

    let mut total = vec!["TOTAL".to_owned(), String::new()];
    total.extend(resources.iter().map(|resource| hours(&usage.rows, resource)));
    total.resize(header.len(), String::new());
    table.row(total);

    format!(
        "{}\n{} to {} (UTC); OWED is the time that tasks waited while their tenant was within its guarantee\n",
        table.render(),
        usage.first_day,
        usage.last_day
    )
}

/// Renders the exact amounts as CSV. No field needs quoting, because names cannot contain commas, quotes or line breaks.
pub(crate) fn csv(rows: &[TenantUsage]) -> String {
    let resources = resources(rows);
    let mut header = vec!["tenant,tenant_id,parent,deleted,day".to_owned()];
    header.extend(resources.iter().map(|resource| match *resource {
        CPU => "cpu_core_seconds".to_owned(),
        MEMORY => "memory_byte_seconds".to_owned(),
        other => format!("{other}_unit_seconds"),
    }));

    let mut lines = vec![header.join(",")];
    for row in rows {
        let TenantUsage { tenant, tenant_id, parent, deleted, day, .. } = row;
        let amounts: Vec<&str> = resources.iter().map(|resource| seconds(row, resource)).collect();
        lines.push(format!("{tenant},{tenant_id},{parent},{deleted},{day},{}", amounts.join(",")));
    }
    lines.join("\n") + "\n"
}

/// Returns CPU, memory, and then the other resources that any row has.
fn resources(rows: &[TenantUsage]) -> Vec<&str> {
    let named = rows.iter().flat_map(|row| row.allocated_seconds.keys()).map(String::as_str);
    let others: BTreeSet<&str> = named.filter(|name| *name != CPU && *name != MEMORY).collect();
    [CPU, MEMORY].into_iter().chain(others).collect()
}

fn seconds<'a>(row: &'a TenantUsage, resource: &str) -> &'a str {
    row.allocated_seconds.get(resource).map_or("0", String::as_str)
}

/// Formats the sum of some rows in core-hours, GiB-hours or unit-hours.
fn hours(rows: &[TenantUsage], resource: &str) -> String {
    let unit = if resource == MEMORY { GIB } else { 1.0 };
    let amounts = rows.iter().map(|row| seconds(row, resource).parse::<f64>().unwrap_or(f64::NAN));
    let hours = amounts.sum::<f64>() / unit / SECONDS_PER_HOUR;

    if hours == 0.0 {
        "-".to_owned()
    } else if hours < 0.001 {
        "<0.001".to_owned()
    } else {
        format!("{hours:.3}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_is_exact_and_the_table_is_in_hours() {
        let row = |resource: &str, amount: &str| TenantUsage {
            tenant: "acme".into(),
            tenant_id: "a1".into(),
            day: "2027-01-31".into(),
            allocated_seconds: [(resource.to_owned(), amount.to_owned())].into(),
            ..TenantUsage::default()
        };
        let rows = vec![row("cpu", "5400"), row("gpu", "0.000001")];
        assert_eq!(
            csv(&rows),
            "tenant,tenant_id,parent,deleted,day,cpu_core_seconds,memory_byte_seconds,gpu_unit_seconds\n\
             acme,a1,,false,2027-01-31,5400,0,0\n\
             acme,a1,,false,2027-01-31,0,0,0.000001\n"
        );

        let text = table(&TenantUsageReply { rows, ..TenantUsageReply::default() });
        let total = text.lines().find(|line| line.starts_with("TOTAL")).unwrap();
        assert_eq!(Vec::from_iter(total.split_whitespace()), ["TOTAL", "1.500", "-", "<0.001"]);
    }
}
