use std::collections::BTreeMap;

use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{Count, TaskSpec};

use crate::convert::{Error, Fault};

/// Checks that a task uses only outputs of tasks that it comes after, directly or through others. Other tasks
/// may not have written their outputs yet when it starts.
pub(super) fn check_outputs(tasks: &[TaskSpec]) -> Result<(), Error> {
    let places: BTreeMap<&str, usize> =
        tasks.iter().enumerate().map(|(place, task)| (task.name.as_str(), place)).collect();
    let mut ancestors: Vec<TaskSet> = Vec::with_capacity(tasks.len());
    for (place, task) in tasks.iter().enumerate() {
        let mut own = TaskSet::new(tasks.len());
        for before in task.after.iter().copied().map(usize::from) {
            own.add(before);
            own.add_all(&ancestors[before]);
        }
        check_task(task, &own, &places).map_err(|error| error.element(place).inside("tasks"))?;
        ancestors.push(own);
    }
    Ok(())
}

/// Returns the names of the tasks whose outputs are used in the templates of a task.
fn outputs_of(task: &TaskSpec) -> impl Iterator<Item = &str> {
    task.templates().flat_map(|template| template.variables()).filter_map(|variable| match variable {
        Variable::Output { task, .. } => Some(task.as_str()),
        Variable::Tenant
        | Variable::JobName
        | Variable::RunId
        | Variable::RunDir
        | Variable::RunNominal
        | Variable::RunDate
        | Variable::WindowStart
        | Variable::WindowEnd
        | Variable::Window(_)
        | Variable::TaskName
        | Variable::TaskIndex
        | Variable::TaskCount
        | Variable::TaskValue
        | Variable::Attempt
        | Variable::NodeName
        | Variable::Param(_)
        | Variable::Secret(_) => None,
    })
}

fn check_task(task: &TaskSpec, ancestors: &TaskSet, places: &BTreeMap<&str, usize>) -> Result<(), Error> {
    if let Count::LengthOf { task: of, .. } = &task.count
        && !ancestors.has(usize::from(*of))
    {
        return Err(Error::at("length_of.task", Fault::Wrong("is not a task that this one comes after")));
    }
    let has_values = matches!(task.count, Count::LengthOf { .. } | Count::Each(_));
    if !has_values && task.templates().flat_map(Template::variables).any(|used| *used == Variable::TaskValue)
    {
        let fault = Fault::Wrong("uses `task.value`, and its `count` names no values");
        return Err(Error::whole(fault));
    }
    let known = |name: &str| places.get(name).is_some_and(|place| ancestors.has(*place));
    if outputs_of(task).all(known) {
        return Ok(());
    }
    Err(Error::whole(Fault::Wrong("uses an output of a task that it does not come after")))
}

/// A set of tasks, with one bit for each position.
struct TaskSet(Vec<u64>);

impl TaskSet {
    fn new(size: usize) -> TaskSet {
        TaskSet(vec![0; size.div_ceil(64)])
    }

    fn add(&mut self, place: usize) {
        self.0[place / 64] |= 1 << (place % 64);
    }

    fn add_all(&mut self, other: &TaskSet) {
        for (word, more) in self.0.iter_mut().zip(&other.0) {
            *word |= more;
        }
    }

    fn has(&self, place: usize) -> bool {
        self.0[place / 64] & (1 << (place % 64)) != 0
    }
}
