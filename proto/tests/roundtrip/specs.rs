//! Tests of the conversion and validation of job specs that arrive as protobuf. `time::duration` takes
//! milliseconds.

use berth_proto::convert::status::from_invalid;
use berth_proto::convert::{Error, ErrorKind, job_spec};
use berth_proto::{time, v1};
use berth_types::code::Code;
use berth_types::encoding::stored;
use berth_types::fixtures;
use berth_types::job_spec::{JobSpec, Overlap, SPEC_BYTES_MAX};
use berth_types::time::Millis;
use proptest::prelude::*;

use crate::strategies;

proptest! {
    #[test]
    fn spec_round_trips(spec in strategies::spec()) {
        prop_assert_eq!(job_spec::from_proto(job_spec::to_proto(&spec)), Ok(spec));
    }
}

fn task(name: &str, after: Vec<u32>) -> v1::TaskSpec {
    v1::TaskSpec {
        name: name.to_owned(),
        after,
        count: Some(v1::task_spec::Count::Single(v1::Single {})),
        program: Some(v1::task_spec::Program::Exec(v1::ExecProgram {
            command: vec!["/bin/true".to_owned()],
        })),
        retry: Some(v1::Retry { max_attempts: Some(1), factor_milli: Some(1000), ..v1::Retry::default() }),
        on_disconnect: Some(v1::OnDisconnect {
            policy: Some(v1::on_disconnect::Policy::Replace(v1::Replace {})),
        }),
        ..v1::TaskSpec::default()
    }
}

fn spec() -> v1::JobSpec {
    v1::JobSpec {
        kind: v1::JobKind::Job.into(),
        tenant: "acme".to_owned(),
        name: "words".to_owned(),
        tasks: vec![task("split", vec![]), task("count", vec![0]), task("merge", vec![1])],
        ..v1::JobSpec::default()
    }
}

/// Applies `change` to a valid chain of three tasks, and validates it as the server does.
fn checked(change: impl FnOnce(&mut v1::JobSpec)) -> Result<JobSpec, Error> {
    let mut spec = spec();
    change(&mut spec);
    job_spec::from_client(spec)
}

fn error_path(change: impl FnOnce(&mut v1::JobSpec)) -> String {
    checked(change).expect_err("the spec should be rejected").path
}

#[test]
fn errors_include_field_path() {
    assert!(checked(|_| {}).is_ok());
    assert_eq!(error_path(|spec| spec.tenant = "../acme".to_owned()), "tenant");
    assert_eq!(error_path(|spec| spec.priority = Some(101)), "priority");
    assert_eq!(error_path(|spec| spec.kind = 99), "kind");
    assert_eq!(error_path(|spec| spec.tasks.clear()), "tasks");
    assert_eq!(error_path(|spec| spec.tasks[2].name = "split".to_owned()), "tasks[2].name");
    assert_eq!(
        error_path(|spec| spec.tasks[1].retry.as_mut().unwrap().factor_milli = Some(1)),
        "tasks[1].retry.backoff.factor"
    );
    assert_eq!(error_path(|spec| spec.tasks[1].timeout = Some(time::duration(u64::MAX))), "tasks[1].timeout");

    let too_frequent = |spec: &mut v1::JobSpec| {
        let mut schedule = job_spec::schedule_to_proto(&fixtures::every(Millis(1000), Overlap::Skip));
        let when = schedule.when.as_mut().unwrap();
        when.patterns[0].pattern = Some(v1::pattern::Pattern::Every(time::duration(10)));
        spec.schedule = Some(schedule);
    };
    assert_eq!(error_path(too_frequent), "schedule.every");
}

/// Returns a spec with the given encoded size.
fn spec_with_size(bytes: usize) -> v1::JobSpec {
    let with = |last: usize| {
        let mut command = vec!["x".repeat(60_000); bytes / 60_000];
        command.push("x".repeat(last));
        let mut spec = spec();
        spec.tasks[0].program = Some(v1::task_spec::Program::Exec(v1::ExecProgram { command }));
        spec
    };

    // Measure a slightly smaller spec, and lengthen its last argument by the missing bytes.
    let small = checked(|spec| *spec = with(1_000)).expect("the spec should be within the size limit");
    with(1_000 + bytes - stored::write(&small, 1).len())
}

#[test]
fn spec_size_is_limited_to_one_log_entry() {
    let largest = checked(|spec| *spec = spec_with_size(SPEC_BYTES_MAX)).unwrap();
    assert_eq!(stored::write(&largest, 1).len(), SPEC_BYTES_MAX);
    let error = checked(|spec| *spec = spec_with_size(SPEC_BYTES_MAX + 1)).unwrap_err();
    assert_eq!(error.kind, ErrorKind::SpecTooLarge { len: SPEC_BYTES_MAX + 1 });
    let detail = from_invalid(&error.in_field("spec"));
    assert_eq!(detail.code, Code::TooLarge.as_str());
    assert_eq!(detail.violations[0].code, Code::TooLarge.as_str());
    assert!(detail.message.contains("786433 bytes") && !detail.violations[0].help.is_empty(), "{detail:?}");
}

/// `stop_after` is one millisecond below its minimum of 5 s, and `stop_grace` one above its maximum of an
/// hour. To the kernel, the user ID `u32::MAX` means "keep the current user".
#[test]
fn rejects_what_the_parser_rejects() {
    let path_in_task = |change: &dyn Fn(&mut v1::TaskSpec)| error_path(|spec| change(&mut spec.tasks[0]));
    let env = |name: &str| vec![v1::EnvTemplate { name: name.to_owned(), value: String::new() }];
    let stop_after = Some(v1::on_disconnect::Policy::StopAfter(time::duration(4_999)));
    let container =
        v1::ContainerProgram { image: "a".into(), work_dir: "/proc/1".into(), ..Default::default() };
    let keep_user = v1::SecurityOptions { user: Some(u32::MAX), ..Default::default() };

    assert!(checked(|spec| spec.tasks[0].stop_grace = Some(time::duration(3_600_000))).is_ok());
    let paths = [
        path_in_task(&|task| task.stop_grace = Some(time::duration(3_600_001))),
        path_in_task(&|task| task.on_disconnect = Some(v1::OnDisconnect { policy: stop_after })),
        path_in_task(&|task| task.env = env("BERTH_RUN_DIR")),
        path_in_task(&|task| task.env = env("A\nB")),
        path_in_task(&|task| task.resources = [("memory".to_owned(), 0)].into()),
        path_in_task(&|task| task.retry.as_mut().unwrap().max_attempts = Some(u32::MAX)),
        path_in_task(&|task| task.program = Some(v1::task_spec::Program::Container(container.clone()))),
        path_in_task(&|task| task.security = Some(keep_user.clone())),
    ];
    let fields = "stop_grace on_disconnect.stop_after env env resources.memory retry.max_attempts \
                  container.work_dir security.user";
    assert_eq!(paths.join(" ").replace("tasks[0].", ""), fields);

    assert_eq!(error_path(|spec| spec.kind = v1::JobKind::Service.into()), "kind");

    let kind = v1::ParamKind::Integer.into();
    let default_value = Some("x".to_owned());
    let invalid = v1::Param { name: "p".into(), kind, default_value, ..Default::default() };
    assert_eq!(error_path(|spec| spec.params = vec![invalid]), "params.p.default");
}

#[test]
fn task_without_requests_gets_the_defaults() {
    let resources = checked(|_| {}).unwrap().tasks.remove(0).resources;
    assert_eq!(resources, [("cpu".to_owned(), 100), ("memory".to_owned(), 256 << 20)].into());
}

#[test]
fn memory_limit_is_at_least_one_mebibyte() {
    let rejected_path = |request: u64, limit: Option<u64>| {
        let result = checked(|spec| {
            spec.tasks[0].resources.insert("memory".to_owned(), request);
            spec.tasks[0].memory_max_bytes = limit;
        });
        result.err().map(|error| error.path)
    };

    assert_eq!(rejected_path((1 << 20) - 1, None).unwrap(), "tasks[0].resources.memory");
    assert_eq!(rejected_path(512, Some(512)).unwrap(), "tasks[0].resources.memory_max");
    assert_eq!(rejected_path(1 << 20, None), None);
    assert_eq!(rejected_path(512, Some(1 << 20)), None);
}

#[test]
fn only_unset_fields_get_defaults() {
    let unset = checked(|spec| spec.kind = 0).unwrap();
    assert_eq!(unset.priority, 50);
    assert_ne!(unset.tasks[0].runtime.stop_grace, Millis(0));

    let zero = checked(|spec| {
        spec.priority = Some(0);
        spec.tasks[0].stop_grace = Some(time::duration(0));
    });
    let zero = zero.unwrap();
    assert_eq!((zero.priority, zero.tasks[0].runtime.stop_grace), (0, Millis(0)));

    assert_eq!(error_path(|spec| spec.tasks[0].trigger_rule = 99), "tasks[0].trigger_rule");
}

#[test]
fn names_are_validated_by_kind() {
    assert_eq!(error_path(|spec| spec.tenant = "Acme".to_owned()), "tenant");
    assert_eq!(error_path(|spec| spec.name = "a.b".to_owned()), "name");
    assert_eq!(error_path(|spec| spec.tasks[0].name = "Split".to_owned()), "tasks[0].name");
    let dotted = checked(|spec| spec.tasks[0].resources = [("gpu.a100".to_owned(), 1)].into());
    assert!(dotted.is_ok());
}

#[test]
fn dependencies_must_be_earlier_and_unique() {
    assert_eq!(error_path(|spec| spec.tasks[1].after = vec![1]), "tasks[1].after");
    assert_eq!(error_path(|spec| spec.tasks[1].after = vec![2]), "tasks[1].after");
    assert_eq!(error_path(|spec| spec.tasks[1].after = vec![70_000]), "tasks[1].after[0]");
    assert_eq!(error_path(|spec| spec.tasks[2].after = vec![0, 0]), "tasks[2].after");
}

#[test]
fn length_of_must_refer_to_dependency() {
    let length_of =
        |task| Some(v1::task_spec::Count::LengthOf(v1::LengthOf { task, key: "parts".to_owned() }));
    assert!(checked(|spec| spec.tasks[2].count = length_of(0)).is_ok(), "a transitive dependency is allowed");
    assert_eq!(error_path(|spec| spec.tasks[1].count = length_of(2)), "tasks[1].for_each");
    let independent = |spec: &mut v1::JobSpec| {
        spec.tasks[2].after = vec![];
        spec.tasks[2].count = length_of(0);
    };
    assert_eq!(error_path(independent), "tasks[2].for_each");
}

#[test]
fn templates_may_use_only_upstream_outputs() {
    let uses = |text: &str| v1::EnvTemplate { name: "PARTS".to_owned(), value: text.to_owned() };
    assert!(checked(|spec| spec.tasks[2].env = vec![uses("${tasks.split.outputs.parts}")]).is_ok());
    assert_eq!(error_path(|spec| spec.tasks[0].env = vec![uses("${tasks.merge.outputs.parts}")]), "tasks[0]");
    let error = checked(|spec| spec.tasks[0].env = vec![uses("${run.idd}")]).unwrap_err();
    assert_eq!(error.path, "tasks[0].env[0].value");
    assert!(matches!(error.kind, ErrorKind::Template(_)), "{error}");
}

#[test]
fn max_parallel_requires_array_that_is_not_gang() {
    let single = v1::task_spec::Count::Single(v1::Single {});
    let array = v1::task_spec::Count::Fixed(3);

    // A task that is not an array, a gang, and a limit of zero.
    for (count, gang, limit) in [(single, false, 2), (array.clone(), true, 2), (array, false, 0)] {
        let path = error_path(|spec| {
            let task = &mut spec.tasks[0];
            (task.count, task.gang, task.max_parallel) = (Some(count), gang, Some(limit));
        });
        assert_eq!(path, "tasks[0].max_parallel");
    }
}
