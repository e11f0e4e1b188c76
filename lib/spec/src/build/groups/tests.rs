//! Tests of task groups and control flow in job specs.
//!
//! An entry with `tasks` is a group, whose members are named `GROUP.TASK`. A name is looked up in the
//! enclosing group first and then further out, and never means the task itself.

use berth_types::job_spec::{Count, JobSpec};

/// Parses a list of tasks in which `F` stands for an executor, and checks that printing the job does not change it.
fn parse(tasks: &str) -> Result<JobSpec, String> {
    let params = "{ full: { default: false, type: bool }, n: { default: 1, type: integer }, names: { default: [a], type: list } }";
    let text = format!("apiVersion: berth/v1\nkind: Job\nname: j\nparams: {params}\ntasks:\n{tasks}");
    let parse = |text: &str| {
        crate::parse(text.as_bytes(), "j").map(|parsed| parsed.job).map_err(|report| report.render(false))
    };
    let job = parse(&text.replace('F', "fake: {}"))?;
    let printed = crate::to_yaml(&job);
    assert_eq!(parse(&printed).as_ref(), Ok(&job), "{printed}");
    Ok(job)
}

fn dependencies_of<'a>(job: &'a JobSpec, task: &str) -> Vec<&'a str> {
    job.task(task).unwrap().1.dependencies().map(|at| job.tasks[usize::from(at)].name.as_str()).collect()
}

#[test]
fn name_means_the_nearest_task() {
    let job = parse(
        "
- { name: load, F }
- { name: list, F }
- name: eu
  after: [list]
  for_each: ${tasks.list.outputs.k}
  tasks: [{ name: list, after: [load], F }, { name: check, after: [list], env: { K: '${tasks.list.outputs.k}' }, F }]
- { name: us, tasks: [{ name: check, after: [load, eu.check], F }, { name: load, F }] }
- { name: z, after: [eu, us], trigger_rule: all_done, if: tasks.us.load.failed || tasks.eu.failed, F }",
    )
    .unwrap();
    assert_eq!(dependencies_of(&job, "eu.list"), ["load"]);
    let same_name = parse("- { name: a, F }\n- { name: g, tasks: [{ name: a, after: [a], F }] }");
    assert_eq!(dependencies_of(&same_name.unwrap(), "g.a"), ["a"]);
    assert_eq!(dependencies_of(&job, "eu.check"), ["eu.list"]);
    assert_eq!(dependencies_of(&job, "us.check"), ["us.load", "eu.check"]);

    // The group's `for_each` refers to the top-level `list`, which has the index 1, and not to `eu.list`.
    assert_eq!(job.task("eu.check").unwrap().1.count, Count::LengthOf { task: 1, key: "k".into() });
}

#[test]
fn printed_job_has_its_groups_and_conditions_in_the_same_order() {
    let job = parse(
        r#"
- { name: early, after: [g.a], postconditions: /out, F }
- name: g
  tasks:
  - { name: a, preconditions: /in, postconditions: /out, exec: { command: [x] }, files: { s: "a\n\n  b\n" } }
  - { name: inner, count: 2, fail_fast: true, max_parallel: 1, allow_failure: 1, tasks: [{ name: c, after: [early], F }] }
  - { name: b, after: [a], outputs: '/out/${window:%Y%m%d}', F }
inputs: /in/${window:%Y%m%d}
finally: [{ name: h, tasks: [{ name: a, F }, { name: b, after: [a], F }] }]"#,
    );
    let printed = crate::to_yaml(&job.unwrap());
    assert!(printed.contains("postconditions:") && !printed.contains("-check"), "{printed}");
}

#[test]
fn limited_groups_cannot_wait_for_parts_of_each_other() {
    let group = |name: &str, after: &str| {
        format!(
            "- {{ name: {name}, count: 2, max_parallel: 1, tasks: [{{ name: a, F }}, {{ name: b, after: [{after}], F }}] }}\n"
        )
    };
    assert!(
        parse(&(group("g", "h.a") + &group("h", "g.a"))).unwrap_err().contains("wait for the whole group")
    );
    parse(&(group("g", "a") + &group("h", "g"))).unwrap();
}

/// An `if` is rejected if it can never be true when the task's `trigger_rule` lets it run. Each of these can.
#[test]
fn condition_that_its_rule_allows_is_accepted() {
    for fields in [
        "after: [a], if: tasks.a.succeeded",
        "after: [a], if: tasks.a.failed || params.full",
        "after: [a], if: has(tasks.a.outputs.k) || tasks.a.failed",
        "after: [a], trigger_rule: none_failed, if: tasks.a.skipped",
        "after: [a, t], trigger_rule: one_success, if: tasks.a.failed",
        "after: [t], if: tasks.t.failed",
        "after: [t], trigger_rule: all_done, if: tasks.a.rejected",
    ] {
        let tasks = "- { name: a, F }\n- { name: t, after: [a], allow_failure: true, F }";
        parse(&format!("{tasks}\n- {{ name: b, {fields}, F }}")).unwrap();
    }
}

#[test]
fn rejects_invalid_control_flow() {
    for (fields, expected) in [
        ("if: '${params.full}', F", "written without `${...}`"),
        ("if: all_done, F", "use `trigger_rule: all_done`"),
        ("after: [a], when: all_done, F", "did you mean `trigger_rule`?"),
        ("if: params.ful, F", "no parameter `ful`"),
        ("if: tasks.a.failed, F", "not upstream"),
        ("after: [a], if: tasks.a.failed, F", "set `trigger_rule: all_done` on `b`"),
        ("after: [g], if: '!tasks.g.succeeded && params.full', F", "can never be true"),
        ("after: [a], tasks: [{ name: c, if: tasks.a.skipped, F }]", "set `trigger_rule: all_done` on `b`"),
        ("after: [a], if: tasks.a.outputs.n > 0, F", "(string, int)"),
        ("if: tasks.a-b.failed, F", "tasks['a-b']"),
        ("if: task.index == 0, F", "requires `count`"),
        ("allow_failure: 2, F", "requires `count`"),
        ("fail_fast: true, F", "requires `count`"),
        ("count: 2, fail_fast: true, allow_failure: true, F", "has no effect"),
        ("count: 2, allow_failure: 101%, F", "between 0 and 100"),
        ("count: [x], F", "use `for_each`"),
        ("count: '${params.names}', F", "use `for_each`"),
        ("after: [a], count: '${tasks.a.outputs.k}', F", "use `for_each`"),
        ("for_each: 2, F", "use `count`"),
        ("for_each: '${params.n}', F", "use `count`"),
        ("for_each: [x], count: 1, F", "cannot be used with `count`"),
        ("after_each: [a], F", "in a group with `for_each`"),
        ("failure_group: g, F", "set `allow_failure` on it"),
        ("display_group: g, F", "put the tasks in a group"),
        ("is_postcondition: true, F", "set `postconditions`"),
        ("after: [x], F", "did you mean `g.x`?"),
        ("after: [g], env: { X: '${tasks.x.outputs.k}' }, F", "did you mean `g.x`?"),
        ("after: [g], env: { X: '${tasks.g.outputs.k}' }, F", "use `tasks.g.NAME`"),
        ("env: { X: '${run.failed_tasks}' }, F", "only in `on_failure` and `finally`"),
        ("count: 2, tasks: [{ name: c, gang: true, F }]", "one by one"),
        ("count: 2, tasks: [{ name: c, preconditions: /in, F }]", "separate `wait` task"),
        ("count: 2, tasks: [{ name: c, allow_failure: 1, F }]", "set it on that group"),
        ("count: 2, tasks: [{ name: c, count: 2, F }]", "indexes of its own"),
        ("max_parallel: 2, tasks: [{ name: c, F }]", "add `count`"),
        ("timeout: 1m, tasks: [{ name: c, F }]", "a group cannot have `timeout`"),
        ("tasks: [{ name: c, F }, { name: c, F }]", "duplicate task name `b.c`"),
        ("tasks: [{ name: c, after: [b], F }]", "b.c -> b -> b.c"),
        // The error points to `b`, which follows five lines of header and two tasks in the file `j`.
        ("tasks: [{ name: c, if: params.nope, F }]", "j:8:"),
        (
            "count: 2, max_parallel: 1, tasks: [{ name: c, F }, { name: d, after: [z], F }] }\n- { name: z, after: [b.c], F",
            "keeps from starting",
        ),
    ] {
        let tasks = "- { name: a, count: 2, F }\n- { name: g, tasks: [{ name: x, F }] }";
        let error = parse(&format!("{tasks}\n- {{ name: b, {fields} }}")).unwrap_err();
        assert!(error.contains(expected), "{fields}: {error}");
    }
}
