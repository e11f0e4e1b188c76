//! Services for this crate's tests.

use berth_state::State;
use berth_state::testing::submit;
use berth_types::command::{Command, HealthReport};
use berth_types::job_spec::JobSpec;
use berth_types::model::HealthStatus;

/// Returns the command that applies the service `web`, with one core per instance and these YAML fields.
pub(crate) fn web(tenant: &str, fields: &str) -> Command {
    let head = "apiVersion: berth/v1\nkind: Service\nname: web\nfake: {}";
    let text = format!("{head}\n{fields}\n");
    let parsed =
        berth_spec::parse(text.as_bytes(), "web").unwrap_or_else(|report| panic!("{}", report.render(false)));
    let mut spec = JobSpec { tenant: tenant.into(), ..parsed.job };
    spec.tasks[0].resources = [("cpu".into(), 1_000)].into();
    submit(spec, None)
}

/// Returns the commands that make all live instances ready.
pub(crate) fn health_reports(state: &State) -> Vec<Command> {
    let unready = state.tables().health().iter().filter(|(_, health)| !health.status.ready);
    let reports = unready.map(|(&attempt, _)| {
        let node = state.attempt(attempt).node;
        let status = HealthStatus { ready: true, ..HealthStatus::default() };
        Command::RecordHealth(HealthReport {
            node,
            epoch: state.node(node).epoch,
            attempts: vec![(attempt, status)],
        })
    });
    reports.collect()
}
