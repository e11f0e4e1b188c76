//! Rejects different names that a task would receive as the same environment variable, which loses one of the values.
//!
//! A variable's name has `_` for both `-` and `.`, so `dry-run` and `dry_run` collide. These rules apply only to new
//! specs, because stored jobs may break them.

use std::collections::BTreeMap;

use super::{Checked, Violation, Violations};
use crate::job_spec::JobSpec;

pub(super) fn check(job: &JobSpec, found: &mut Violations) {
    found.add(distinct_variables("params", "BERTH_PARAM_", job.params.iter().map(|param| &param.name)));

    found.for_each_task(&job.tasks, |_, task, found| {
        let ports = task.container.ports.iter().map(|port| &port.name);
        found.add(distinct_variables("container.ports", "BERTH_PORT_", ports));

        // Any resource may stand for devices on some node, whose indexes the task then gets in a variable.
        found.add(distinct_variables("resources", "BERTH_", task.resources.keys()));
    });
}

fn distinct_variables<'a>(field: &str, prefix: &str, names: impl Iterator<Item = &'a String>) -> Checked {
    let mut seen = BTreeMap::new();
    for name in names {
        let suffix = name.to_ascii_uppercase().replace(['-', '.'], "_");
        if let Some(first) = seen.insert(suffix.clone(), name) {
            let message =
                format!("`{first}` and `{name}` both become the environment variable {prefix}{suffix}");
            return Err(Violation::new(field, message).with_help("rename one of them"));
        }
    }
    Ok(())
}
