//! The validation rules that concern a single task of a job spec.
//!
//! `JobSpec::validate` calls `check` for each task, and stops at the first violation. Helpers such as
//! `ensure` and `in_range` take the name of the field to blame, as the user writes it. An empty name blames
//! the whole task. Rules that involve several tasks are in the sibling module `graph`, and those for services
//! in `service`.

use std::collections::BTreeSet;

use super::{
    Checked, at_most, check_permits, control, distinct, duration, ensure, flow, in_range, no_error, no_nul,
    program, valid_name, valid_task_name,
};
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{
    CAUSES_MAX, CONSTRAINT_BYTES_MAX, CONSTRAINTS_MAX, COUNT_MAX, Count, FILES_MAX, FailureKind, FileContent,
    GANG_MAX, OnDisconnect, Param, ParamKind, PlacementOptions, ProgramSpec, Remote, Retry, RuntimeOptions,
    SHARES_MAX, Spread, TEXT_BYTES_MAX, TaskFile, TaskSpec, VolumeMount, json, limits,
};
use crate::name::{NameKind, RESERVED_ENV_PREFIX, is_env_name, is_output_key, is_reserved_env_name};
use crate::resources::{CPU, MEMORY, RESOURCES_MAX};

/// The maximum length of an environment variable name, in bytes.
const ENV_NAME_MAX: usize = 256;
/// The maximum number of fields of `task.value` that a task uses. Each lookup parses the value.
const ITEM_FIELDS_MAX: usize = 64;
/// The minimum memory limit. No process can start with less, and a smaller number was probably meant as megabytes.
const MEMORY_BYTES_MIN: u64 = 1 << 20;

pub(super) fn check(task: &TaskSpec, params: &[Param]) -> Checked {
    // Has no `..`, so that a new field does not compile until someone has decided on its rules.
    let TaskSpec {
        name,
        // See `graph`.
        after: _,
        trigger: _,
        flow: _,
        role: _,
        count,
        program,
        resources: _,
        memory_max: _,
        cpu_max,
        disk_max,
        processes,
        env,
        retry,
        runtime,
        on_disconnect,
        constraints,
        volumes,
        container,
        files,
        one_per_node: _,
        security,
        placement,
        // See `service`.
        service: _,
    } = task;
    let RuntimeOptions { timeout, stop_grace, stop, .. } = runtime;

    valid_task_name("name", name)?;
    check_templates(task, params)?;
    check_count(count, params)?;
    check_splats(task)?;
    check_item_fields(task)?;

    flow::check(task, params)?;
    program::check(program, container)?;
    match task.control() {
        Some(workload) => control::check(task, workload, count.fixed_size())?,
        None => check_resources(task)?,
    }

    in_range("resources.cpu_max", *cpu_max, limits::CPU_MILLI)?;
    in_range("resources.disk_max", *disk_max, limits::BYTES)?;
    in_range("resources.processes", *processes, limits::PROCESSES)?;
    check_env(env)?;

    if let ProgramSpec::Wait(_) = program {
        check_wait_task(task)?;
    } else {
        check_retry(retry)?;
    }

    duration("timeout", *timeout, limits::TIMEOUT)?;
    duration("stop_grace", *stop_grace, limits::STOP_GRACE)?;
    if matches!(task.program, ProgramSpec::Remote(_)) {
        no_error("stop_grace", Remote::stop_grace_error(*stop_grace))?;
    }
    no_error("stop_signal", task.executor().and_then(|kind| stop.validation_error_for(kind)))?;
    let stop_after = on_disconnect.and_then(OnDisconnect::disconnect_timeout);
    duration("on_disconnect.stop_after", stop_after, limits::STOP_AFTER)?;

    at_most("constraints", constraints.len(), CONSTRAINTS_MAX)?;
    for constraint in constraints {
        let len = constraint.values.iter().chain([&constraint.attribute]).map(|text| text.len().max(1)).sum();
        at_most("constraints", len, CONSTRAINT_BYTES_MAX)?;
    }

    check_volumes(volumes)?;
    check_files(files)?;
    no_error("files", task.python().and_then(|python| python.files_error(files)))?;
    no_error("files", task.executor().and_then(|kind| TaskFile::list_error(files, kind)))?;

    in_range("security.user", security.user, limits::USER)?;
    no_error("security", task.executor().and_then(|kind| security.validation_error_for(kind)))?;
    check_placement(placement, count)?;
    no_error("env", task.secret_error())?;
    no_error("count", task.shard_error())
}

/// Returns true if each task of the array has a `task.value`.
pub(super) fn has_values(count: &Count, params: &[Param]) -> bool {
    match count {
        Count::Single | Count::Fixed(_) => false,
        Count::LengthOf { .. } | Count::Each(_) => true,
        Count::Param(name) => is_list(name, params),
    }
}

fn is_list(name: &str, params: &[Param]) -> bool {
    params.iter().any(|param| param.name == name && param.kind == ParamKind::List)
}

fn check_templates(task: &TaskSpec, params: &[Param]) -> Checked {
    let has_values = has_values(&task.count, params);
    for template in task.templates() {
        let too_long = format_args!("has an argument, variable or file of more than {TEXT_BYTES_MAX} bytes");
        ensure("", template.plain_len() <= TEXT_BYTES_MAX, too_long)?;
        no_nul("", template)?;

        for variable in template.variables() {
            let is_defined = match variable {
                Variable::Param(name) => params.iter().any(|param| param.name == *name),
                Variable::ParamItems(name) => is_list(name, params),
                Variable::TaskValue | Variable::TaskField(_) => has_values,
                Variable::InstanceIndex => task.service.is_some(),
                _ => true,
            };
            ensure("", is_defined, format_args!("uses the undefined variable `{variable}`"))?;
        }
    }
    Ok(())
}

/// Checks that a splat, a variable such as `${params.files[*]}` that expands to several values, is used only
/// where a list has a meaning.
fn check_splats(task: &TaskSpec) -> Checked {
    let splats = |template: &Template| template.variables().filter(|variable| variable.is_splat()).count();
    let arguments = match &task.program {
        ProgramSpec::Exec { command } => command.get(1..).unwrap_or_default(),
        ProgramSpec::Container { command, .. } => command,
        ProgramSpec::Python { args, .. } => args,
        _ => &[],
    };

    ensure(
        "",
        arguments.iter().all(|argument| splats(argument) <= 1),
        "can use `[*]` only once per argument",
    )?;

    // If the allowed places contain fewer splats than the whole task, one must be somewhere else.
    let files = task.files.iter().filter(|file| !matches!(file.content, FileContent::Download { .. }));
    let allowed =
        arguments.iter().chain(task.env.iter().map(|(_, value)| value)).chain(files.map(TaskFile::template));
    let are_allowed = allowed.map(splats).sum::<usize>() == task.templates().map(splats).sum::<usize>();
    ensure(
        "",
        are_allowed,
        "can use `[*]` only in the arguments of a command, in `env` and in the text of a file",
    )
}

/// Checks that the values listed in `for_each` have the fields that the task uses.
fn check_item_fields(task: &TaskSpec) -> Checked {
    let paths = task.templates().flat_map(Template::variables).filter_map(|variable| match variable {
        Variable::TaskField(path) => Some(path),
        _ => None,
    });
    let paths: BTreeSet<&String> = paths.collect();

    let lookups: usize = paths.iter().map(|path| path.split('.').count()).sum();
    ensure(
        "",
        lookups <= ITEM_FIELDS_MAX,
        format_args!("uses more than {ITEM_FIELDS_MAX} fields of `task.value`"),
    )?;

    let Count::Each(values) = &task.count else { return Ok(()) };
    paths.into_iter().try_for_each(|path| {
        let missing = values.iter().position(|value| json::field(value, path).is_none());
        no_error("for_each", missing.map(|index| format!("the value at index {index} has no field `{path}`")))
    })
}

fn check_count(count: &Count, params: &[Param]) -> Checked {
    in_range("count", count.fixed_size(), limits::ARRAY_SIZE)?;
    match count {
        Count::Single | Count::Fixed(_) => Ok(()),
        Count::Each(values) => {
            let are_valid = values.iter().all(|value| !value.is_empty() && !value.contains('\0'));
            ensure("for_each", are_valid, "values must not be empty or contain a NUL byte")
        }
        Count::LengthOf { key, .. } => ensure("for_each", is_output_key(key), "invalid output key"),
        Count::Param(name) => {
            let is_countable = |param: &&Param| matches!(param.kind, ParamKind::Integer | ParamKind::List);
            let param = params.iter().filter(is_countable).find(|param| param.name == *name);
            ensure(
                "count",
                param.is_some(),
                format_args!("`{name:.64}` is not a parameter of type `integer` or `list`"),
            )?;

            // The default of a list always has a valid size.
            let integer = param.filter(|param| param.kind == ParamKind::Integer && param.default.is_some());
            let is_valid = integer.is_none_or(|param| param.array_size(None).is_ok());
            ensure(
                "count",
                is_valid,
                format_args!("the default of `{name}` must be a number from 0 to {COUNT_MAX}"),
            )
        }
    }
}

fn check_resources(task: &TaskSpec) -> Checked {
    at_most("resources", task.resources.len(), RESOURCES_MAX)?;
    for (name, amount) in &task.resources {
        valid_name("resources", name, NameKind::Resource)?;
        let bounds = match name.as_str() {
            CPU => limits::CPU_MILLI,
            MEMORY => limits::BYTES,
            _ => limits::AMOUNT_MILLI,
        };
        in_range(format_args!("resources.{name}"), Some(*amount), bounds)?;
    }

    // Without these requests, a task would neither be limited nor count against its tenant's quota.
    for name in [CPU, MEMORY] {
        ensure(format_args!("resources.{name}"), task.resources.contains_key(name), "missing")?;
    }

    in_range("resources.memory_max", task.memory_max, limits::BYTES)?;
    let covers_request = task.memory_max.is_none_or(|max| Some(&max) >= task.resources.get(MEMORY));
    ensure("resources.memory_max", covers_request, "must not be less than `memory`")?;

    let (field, limit) = match task.memory_max {
        Some(limit) => ("resources.memory_max", limit),
        None => ("resources.memory", task.resources[MEMORY]),
    };
    ensure(
        field,
        limit >= MEMORY_BYTES_MIN,
        format_args!("must be at least {MEMORY_BYTES_MIN} bytes (1Mi), but is {limit} bytes"),
    )
}

fn check_env(env: &[(String, Template)]) -> Checked {
    for (name, _) in env {
        at_most("env", name.len(), ENV_NAME_MAX)?;
        ensure("env", is_env_name(name), format_args!("invalid environment variable name `{name}`"))?;
        let reserved = format_args!("cannot set `{name}`: the prefix {RESERVED_ENV_PREFIX} is reserved");
        ensure("env", !is_reserved_env_name(name), reserved)?;
    }
    distinct("env", env.iter().map(|(name, _)| name))
}

/// Rejects the fields that concern single attempts. A wait polls in a series of attempts, which it restarts itself.
fn check_wait_task(task: &TaskSpec) -> Checked {
    ensure(
        "retry",
        task.retry == task.program.default_retry(),
        "cannot be used with `wait`, which polls until `wait.timeout`",
    )?;
    ensure(
        "timeout",
        task.runtime.timeout.is_none(),
        "cannot be used with `wait`; set `wait.timeout`, as in `wait: { for: CONDITIONS, timeout: 1h }`",
    )?;
    ensure(
        "skip_exit_codes",
        task.flow.skip_exit_codes.is_empty(),
        "cannot be used with `wait`; set `wait.timeout` and `wait.on_timeout: skip`",
    )
}

fn check_retry(Retry { max_attempts, initial, factor_milli, max, jitter, on, not_on }: &Retry) -> Checked {
    in_range("retry.max_attempts", Some(*max_attempts), limits::ATTEMPTS)?;
    duration("retry.backoff.initial", *initial, limits::RETRY_DELAY)?;
    in_range("retry.backoff.factor", Some(*factor_milli), limits::RETRY_FACTOR_MILLI)?;
    duration("retry.backoff.max", *max, limits::RETRY_DELAY)?;
    duration("retry.backoff.jitter", *jitter, limits::JITTER)?;
    ensure("retry.backoff.initial", initial <= max, "must not be longer than `max`")?;

    for (field, causes) in [("retry.on", on), ("retry.not_on", not_on)] {
        at_most(field, causes.len(), CAUSES_MAX)?;
        for cause in causes {
            if let FailureKind::Exit(code) = cause {
                in_range(field, Some(code.cast_unsigned()), limits::RETRY_EXIT_CODE)?;
            }
        }
    }
    Ok(())
}

fn check_volumes(volumes: &[VolumeMount]) -> Checked {
    for VolumeMount { name, path, read_only, shared } in volumes {
        ensure("volumes", !(*read_only && *shared), "`shared` has no effect with `read_only`; remove it")?;
        let invalid = format!("invalid name `{name:.64}`: expected {}", NameKind::Object.rule());
        ensure("volumes", VolumeMount::is_valid_name(name), invalid)?;
        no_error("volumes", VolumeMount::path_error(path).map(|error| format!("a mount path {error}")))?;
    }
    no_error("volumes", VolumeMount::list_error(volumes))
}

fn check_files(files: &[TaskFile]) -> Checked {
    at_most("files", files.len(), FILES_MAX)?;
    for TaskFile { path: _, executable, content } in files {
        if let FileContent::Output { reference, directory, unpack } = content {
            let expected = "an output must be `tasks.NAME.outputs.KEY` or `task.value`";
            ensure("files", reference.output_reference().is_some(), expected)?;
            ensure("files", !(*directory && *executable), "a directory of `outputs` cannot be `executable`")?;
            ensure("files", !(*unpack && *executable), "an unpacked `output` cannot be `executable`")?;
            ensure("files", !(*unpack && *directory), "`unpack` needs one `output`, and not `outputs`")?;
        }
        if let FileContent::Download { url, sha256, unpack: _ } = content {
            ensure("files", !url.is_empty(), "a URL is empty")?;
            ensure("files", TaskFile::is_sha256(sha256), "a checksum must be 64 hexadecimal digits")?;
        }
    }
    Ok(())
}

fn check_placement(
    PlacementOptions { gang, gang_timeout, spread, max_parallel, semaphores }: &PlacementOptions,
    count: &Count,
) -> Checked {
    check_permits(semaphores)?;

    duration("gang_timeout", *gang_timeout, limits::TIMEOUT)?;
    ensure("gang_timeout", *gang || gang_timeout.is_none(), "it applies only to a gang")?;
    let fits_gang = !gang || count.fixed_size().is_none_or(|size| size <= u64::from(GANG_MAX));
    ensure("gang", fits_gang, format_args!("a gang can have at most {GANG_MAX} tasks"))?;

    in_range("max_parallel", *max_parallel, limits::ARRAY_SIZE)?;
    if max_parallel.is_some() {
        no_error("max_parallel", PlacementOptions::max_parallel_error(*count != Count::Single, *gang))?;
    }

    let Some(Spread { over, shares }) = spread else { return Ok(()) };
    ensure("spread.over", Spread::attribute(over).is_some(), "invalid attribute name")?;
    at_most("spread.shares", shares.len(), SHARES_MAX)?;
    for (value, share) in shares {
        at_most("spread.shares", value.len(), CONSTRAINT_BYTES_MAX)?;
        in_range("spread.shares", Some(*share), limits::SPREAD_SHARE)?;
    }
    Ok(())
}
