//! Tasks that a spec names apart from `tasks`, because they run when all others are over: `on_failure` and `finally`.

use berth_types::job_spec::Trigger;

use crate::fields::{JobFields, TaskFields};
use crate::reader::{At, Slot};
use crate::shape::task_list::TaskList;
use crate::shape::text::Name;
use crate::shape::word::TriggerWord;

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
