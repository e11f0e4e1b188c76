//! Tests of the modules that the state machine's unit tests compile too, and would otherwise run a second time.

mod health;

use berth_types::job_spec::JobSpec;

/// Parses a job from the YAML fields that follow its name.
fn parse_job(name: &str, fields: &str) -> JobSpec {
    let text = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\n{fields}\n");
    berth_spec::parse(text.as_bytes(), name).unwrap_or_else(|report| panic!("{}", report.render(false))).job
}
