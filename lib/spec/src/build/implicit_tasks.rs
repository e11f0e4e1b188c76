//! Generates the tasks that a spec implies: preconditions, postconditions, `on_failure` and `finally`.

use berth_types::job_spec::{Count, TaskSpec, Trigger, Wait};
use berth_types::name::NAME_MAX;
use berth_types::time::Millis;

use crate::fields::{JobFields, TaskFields};
use crate::reader::{At, Slot};
use crate::shape::job::TaskList;
use crate::shape::text::{Name, TriggerWord};

/// A task, and what must hold before it starts and after it has ended.
pub(crate) struct Conditional {
    pub(crate) task: TaskSpec,
    pub(crate) before: Option<Wait>,
    pub(crate) after: Option<Wait>,
}

/// The tasks in their order, with those that wait for their conditions. What comes after a task also comes after the conditions
/// that must hold then.
pub(crate) fn expand(tasks: Vec<Conditional>) -> Vec<TaskSpec> {
    let names: Vec<String> = tasks.iter().map(|one| one.task.name.clone()).collect();
    let mut all: Vec<TaskSpec> = Vec::with_capacity(tasks.len());
    // For each task of the text: its place, and that of the last task that stands for it.
    let mut places: Vec<(u16, u16)> = Vec::with_capacity(tasks.len());
    let place = |all: &[TaskSpec]| u16::try_from(all.len()).unwrap_or(u16::MAX);
    for Conditional { mut task, before, after } in tasks {
        task.after.iter_mut().for_each(|earlier| *earlier = places[usize::from(*earlier)].1);
        if let Count::LengthOf { task: earlier, .. } = &mut task.count {
            *earlier = places[usize::from(*earlier)].0;
        }
        if let Some(wait) = before {
            let earlier = std::mem::replace(&mut task.after, vec![place(&all)]);
            let trigger = std::mem::take(&mut task.trigger);
            all.push(looking(&task, &names, "ready", (earlier, trigger), wait));
        }
        let own = place(&all);
        let check =
            after.map(|wait| looking(&task, &names, "check", (vec![own], Trigger::default()), soon(wait)));
        all.push(task);
        places.push((own, if check.is_some() { place(&all) } else { own }));
        all.extend(check);
    }
    all
}

/// What must hold when a task has ended holds then, or never: without a limit there is one look, or as many as show that nothing changes.
fn soon(wait: Wait) -> Wait {
    let spans = wait.conditions.iter().flat_map(|condition| &condition.settings);
    let stable =
        spans.filter(|(name, _)| name == "stable_for").filter_map(|(_, ms)| ms.parse::<u64>().ok()).max();
    let looks = Millis(stable.map_or(1, |ms| ms + 2 * wait.every.0));
    Wait { timeout: wait.timeout.or(Some(looks)), ..wait }
}

/// A task that waits on behalf of another one, with a name that is free.
fn looking(
    of: &TaskSpec,
    names: &[String],
    purpose: &str,
    (after, trigger): (Vec<u16>, Trigger),
    wait: Wait,
) -> TaskSpec {
    let base = &of.name[..of.name.len().min(NAME_MAX - purpose.len() - 3)];
    let numbers = std::iter::once(String::new()).chain((2..).map(|number: u32| number.to_string()));
    let name = numbers.map(|number| format!("{base}-{purpose}{number}")).find(|name| !names.contains(name));
    TaskSpec { after, trigger, ..TaskSpec::waiting_for(of, name.expect("numbers do not end"), wait) }
}

/// Moves the tasks of `on_failure` and `finally` into `tasks`. Each comes after all tasks that stand before its own
/// list, unless it says something else.
pub(crate) fn gather(job: &mut JobFields) {
    let Slot::Good(tasks) = &mut job.tasks else { return };
    let lists = [(&mut job.on_failure, Trigger::AllDoneMinOneFailed), (&mut job.finally, Trigger::AllDone)];
    for (slot, trigger) in lists {
        let Slot::Good(list) = std::mem::replace(slot, Slot::Absent) else { continue };
        let TaskList { tasks: late, complete } = list.value;
        let before: Vec<At<Name>> =
            tasks.value.tasks.iter().filter_map(|task| task.value.name.good().cloned()).collect();
        tasks.value.complete &= complete;
        tasks.value.tasks.extend(late.into_iter().map(|task| after_all(task, &before, trigger)));
    }
}

fn after_all(mut task: At<TaskFields>, before: &[At<Name>], trigger: Trigger) -> At<TaskFields> {
    if let Slot::Absent = task.value.after {
        let names = before.iter().map(|name| At { span: task.span, ..name.clone() }).collect();
        task.value.after = Slot::Good(task.with(names));
        if let Slot::Absent = task.value.when {
            task.value.when = Slot::Good(task.with(TriggerWord(Some(trigger))));
        }
    }
    task
}
