//! Changes to job templates reach any number of tenants within the budget.

use berth_types::command::Command;

use super::Metered;
use crate::runs::tests::templates::{children_of, delete, template};
use crate::testing::submit;

const MANY: usize = 600;

fn instances_with_priority(metered: &Metered, priority: u8) -> usize {
    let state = &metered.cluster.state;
    let jobs = state.tables.jobs().iter().filter(|(_, job)| job.template.is_some() && !job.deleted);
    jobs.filter(|(_, job)| state.spec(job.spec).priority == priority).count()
}

#[test]
fn template_reaches_many_tenants() {
    let mut metered = Metered::new();
    metered.prepare(children_of("default", (0..MANY).map(|number| format!("t{number}"))));

    metered.execute(submit(template("report", "priority: 1"), None));
    metered.execute(Command::Advance);
    assert!((1..MANY).contains(&instances_with_priority(&metered, 1)));

    // Change the template while the first version has reached only some of the tenants.
    metered.execute(submit(template("report", "priority: 2"), None));
    metered.settle();
    assert_eq!(instances_with_priority(&metered, 2), MANY);

    metered.execute(delete("default", "report"));
    assert!(metered.settle() > 1);
    assert!(metered.cluster.state.tables.jobs().iter().next().is_none());
}

#[test]
fn new_tenant_gets_many_templates() {
    let mut metered = Metered::new();
    for number in 0..MANY {
        metered.register(template(&format!("j{number}"), "priority: 1"));
    }
    metered.execute(children_of("default", ["acme"]));
    assert!(metered.settle() > 1);
    assert_eq!(instances_with_priority(&metered, 1), MANY);
}
