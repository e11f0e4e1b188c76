//! Repairs: their plans, their progress and their reports.

use berth_client::api::{RepairView, RepairedJob};
use berth_spec::escape;
use berth_types::name::counted;

use super::lineage::{hidden, named};
use crate::output::table::Table;
use crate::output::units;

pub(crate) fn list(repairs: &[RepairView], now_ms: u64) -> String {
    let mut table = Table::new(["REPAIR", "JOB", "WINDOW", "STATE", "MADE", "BEGAN", "BY"]).right([0, 4]);
    for repair in repairs {
        table.row([
            repair.id.to_string(),
            format!("{}/{}", repair.tenant, repair.job),
            repair.window.clone(),
            repair.state.clone(),
            format!("{}/{}", repair.rebuilt, repair.windows),
            units::relative(now_ms, repair.created_ms),
            repair.by.clone(),
        ]);
    }
    table.render()
}

/// One line, and what the repair waits for.
pub(crate) fn progress(repair: &RepairView) -> String {
    let RepairView { id, state, rebuilt, .. } = repair;
    let notes = notes(repair);
    format!("repair {id} is {state}: {rebuilt} of {} made\n{notes}", counted(repair.windows, "window"))
        .trim_end()
        .to_owned()
}

pub(crate) fn show(repair: &RepairView) -> String {
    let RepairView { id, tenant, job, window, state, rebuilt, .. } = repair;
    let all = counted(repair.windows, "window");
    let head = match (state.as_str(), repair.ended_ms) {
        ("planned", _) => {
            format!("a repair of {tenant}/{job} {window} would make {all}, {} at a time", repair.max_parallel)
        }
        (_, Some(end)) => {
            let took = units::span(end.saturating_sub(repair.created_ms));
            format!("repair {id} of {tenant}/{job} {window}: {state} after {took}, {rebuilt} of {all} made")
        }
        (_, None) => format!("repair {id} of {tenant}/{job} {window}: {state}, {rebuilt} of {all} made"),
    };
    let mut table =
        Table::new(["JOB", "WINDOWS", "COUNT", "STATE", "A RUN TAKES", "CORE TIME"]).right([2, 4, 5]);
    let known = |ms| if ms == 0 { "-".to_owned() } else { units::span(ms) };
    for job in &repair.jobs {
        let (name, count) = (format!("{}/{}", job.tenant, job.job), job.windows.to_string());
        table.row([
            name,
            named(&job.spans),
            count,
            counts(repair, job),
            known(job.run_takes_ms),
            known(job.core_ms),
        ]);
    }
    let mut text =
        format!("{}\n\n{}{}{}", escape(&head), table.render(), notes(repair), hidden(repair.hidden));
    if state == "planned" && repair.hidden > 0 {
        text.push_str("those would be marked stale, and their tenants told\n");
    }
    if repair.takes_ms > 0 {
        let what = if state == "planned" { "it takes" } else { "the rest takes" };
        text.push_str(&format!(
            "\nif there is room, {what} about {}, as past runs show\n",
            units::span(repair.takes_ms)
        ));
    }
    match state.as_str() {
        "running" | "waiting" => text + &format!("follow it: berth repair show {id} --wait\n"),
        _ => text,
    }
}

fn counts(repair: &RepairView, job: &RepairedJob) -> String {
    let rest = job.windows - job.rebuilt - job.running - job.failed - job.left_stale;
    let of_rest = if repair.ended_ms.is_some() { "not made" } else { "to make" };
    let counts = [
        (job.rebuilt, "made"),
        (job.running, "running"),
        (job.failed, "failed"),
        (rest, of_rest),
        (job.left_stale, "left stale"),
    ];
    let counts =
        counts.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
    counts.collect::<Vec<_>>().join(", ")
}

fn notes(repair: &RepairView) -> String {
    let noted = repair.jobs.iter().filter(|job| !job.note.is_empty());
    noted.map(|job| escape(&format!("{}/{}: {}", job.tenant, job.job, job.note)) + "\n").collect()
}
