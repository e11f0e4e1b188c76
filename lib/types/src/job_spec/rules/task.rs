//! The validation rules that concern a single task of a job spec.
//!
//! `check` collects the first violation of each independent set of rules. Helpers such as
//! `ensure` and `in_range` take the name of the field to blame, as the user writes it. An empty name blames
//! the whole task. Rules that involve several tasks are in the sibling module `graph`, and those for services
//! in `service`.

use std::collections::BTreeSet;

use super::spelling::nearest;
use super::{
    Checked, Violation, Violations, at_most, check_permits, control, distinct, duration, ensure, flow,
    in_range, no_error, no_nul, program, valid_name, valid_task_name,
};
use crate::code::Code;
use crate::job_spec::Network;
use crate::job_spec::template::Element;
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{
    CAUSES_MAX, CONSTRAINT_BYTES_MAX, CONSTRAINTS_MAX, COUNT_MAX, Constraint, Count, FILES_MAX, FailureKind,
    FileContent, GANG_MAX, OnDisconnect, Param, ParamKind, PlacementOptions, ProgramSpec, Remote, Retry,
    RuntimeOptions, SHARES_MAX, Spread, StopOptions, TEXT_BYTES_MAX, TaskFile, TaskSpec, VolumeMount, json,
    limits,
};
use crate::name::{
    NameKind, RESERVED_ENV_PREFIX, is_env_name, is_output_key, is_reserved_env_name, with_separators,
};
use crate::resources::{CPU, MEMORY, RESOURCES_MAX};

/// The maximum length of an environment variable name, in bytes.
const ENV_NAME_MAX: usize = 256;
/// The maximum number of fields of `task.value` that a task uses. Each lookup parses the value.
const ITEM_FIELDS_MAX: usize = 64;
/// The minimum memory limit. No process can start with less, and a smaller number was probably meant as megabytes.
const MEMORY_BYTES_MIN: u64 = 1 << 20;
/// The maximum number of parameters that a help line lists.
const LISTED_PARAMS_MAX: usize = 10;

pub(super) fn check(task: &TaskSpec, params: &[Param], found: &mut Violations) {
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
    let RuntimeOptions { timeout, stop_grace, .. } = runtime;

    found.add(valid_task_name("name", name));

    // The count decides which variables are defined.
    if found.add(check_count(count, params)) {
        if found.add(check_texts(task)) {
            check_variables(task, params, found);
            found.add(check_splats(task));
            found.add(check_item_fields(task));
        }
        found.add(flow::check(task, params));
    }

    let mut is_program_valid = found.add(program::check(program, container));
    if let Some(workload) = task.control() {
        is_program_valid &= found.add(control::check(task, workload, count.fixed_size()));
    } else {
        found.add(check_resources(task));
    }

    found.add(in_range("resources.cpu_max", *cpu_max, limits::CPU_MILLI));
    found.add(in_range("resources.disk_max", *disk_max, limits::BYTES));
    found.add(in_range("resources.processes", *processes, limits::PROCESSES));
    found.add(check_env(env));

    if let ProgramSpec::Wait(_) = program {
        found.add(check_wait_task(task));
    } else {
        found.add(check_retry(retry));
    }

    found.add(duration("timeout", *timeout, limits::TIMEOUT));
    found.add(duration("stop_grace", *stop_grace, limits::STOP_GRACE).and_then(|()| check_stopping(task)));
    let stop_after = on_disconnect.and_then(OnDisconnect::disconnect_timeout);
    found.add(duration("on_disconnect.stop_after", stop_after, limits::STOP_AFTER));

    found.add(check_constraints(constraints));
    found.add(check_volumes(volumes));
    if found.add(check_files(files)) && is_program_valid {
        found.add(no_error("files", task.python().and_then(|python| python.files_error(files))));
        found.add(no_error("files", task.executor().and_then(|kind| TaskFile::list_error(files, kind))));
    }

    found.add(in_range("security.user", security.user, limits::USER).and_then(|()| {
        no_error("security", task.executor().and_then(|kind| security.validation_error_for(kind)))
    }));
    found.add(check_placement(placement, count));
    found.add(check_per_node(task));
    found.add(check_api_access(task));

    if is_program_valid {
        found.add(no_error("", task.secret_error().map(|why| format!("would expose a secret: {why}"))));
        found.add(no_error("count", task.shard_error()));
    }
}

/// Rejects what contradicts one task on each node.
fn check_per_node(task: &TaskSpec) -> Checked {
    if task.count != Count::PerNode {
        return Ok(());
    }

    let is_indexed =
        |variable: &Variable| matches!(variable, Variable::Output { element: Element::OwnIndex, .. });
    let reads_by_index = task.templates().flat_map(Template::variables).any(is_indexed);
    let conflicts = [
        ("a task that runs on no node, or a group", task.control().is_some()),
        ("`service`; use `kind: Service` with `replicas: per_node`", task.service.is_some()),
        ("`gang`", task.placement.gang),
        ("`[index]`, because another task can have other nodes; do both steps in one task", reads_by_index),
        ("`spread`", task.placement.spread.is_some()),
        ("`volumes`, which are on one node", !task.volumes.is_empty()),
        ("`${run.dir}`, which is on one node", task.uses_run_dir()),
    ];
    let conflict = conflicts.into_iter().find(|(_, is_set)| *is_set);
    no_error("count", conflict.map(|(what, _)| format!("`per_node` cannot be used with {what}")))
}

fn check_api_access(task: &TaskSpec) -> Checked {
    let Some(role) = task.runtime.api else { return Ok(()) };
    ensure("api", RuntimeOptions::API_ROLES.contains(&role), "must be `viewer` or `submitter`")?;

    let runs_program = matches!(
        task.program,
        ProgramSpec::Exec { .. } | ProgramSpec::Container { .. } | ProgramSpec::Python { .. }
    );
    ensure("api", runs_program, "can be used only with `exec`, `container` and `python`")?;
    ensure("api", task.runtime.network != Some(Network::None), "cannot be used with `network: none`")
}

fn check_stopping(task: &TaskSpec) -> Checked {
    let RuntimeOptions { stop_grace, stop, .. } = &task.runtime;
    if matches!(task.program, ProgramSpec::Remote(_)) {
        no_error("stop_grace", Remote::stop_grace_error(*stop_grace))?;
    }

    let field = if stop.signal == StopOptions::default().signal { "stop_scope" } else { "stop_signal" };
    no_error(field, task.executor().and_then(|kind| stop.validation_error_for(kind)))
}

fn check_constraints(constraints: &[Constraint]) -> Checked {
    at_most("constraints", constraints.len(), CONSTRAINTS_MAX)?;
    for constraint in constraints {
        let len = constraint.values.iter().chain([&constraint.attribute]).map(|text| text.len().max(1)).sum();
        at_most("constraints", len, CONSTRAINT_BYTES_MAX)?;
    }
    Ok(())
}

/// Returns true if each task of the array has a `task.value`.
pub(super) fn has_values(count: &Count, params: &[Param]) -> bool {
    match count {
        Count::Single | Count::Fixed(_) | Count::PerNode => false,
        Count::LengthOf { .. } | Count::Each(_) => true,
        Count::Param(name) => is_list(name, params),
    }
}

fn is_list(name: &str, params: &[Param]) -> bool {
    params.iter().any(|param| param.name == name && param.kind == ParamKind::List)
}

fn check_texts(task: &TaskSpec) -> Checked {
    for template in task.templates() {
        let too_long = format_args!("has an argument, variable or file of more than {TEXT_BYTES_MAX} bytes");
        ensure("", template.plain_len() <= TEXT_BYTES_MAX, too_long)?;
        no_nul("", template)?;
    }
    Ok(())
}

/// Reports each variable that the task uses but does not have. `graph` checks the outputs of other tasks.
fn check_variables(task: &TaskSpec, params: &[Param], found: &mut Violations) {
    let has_values = has_values(&task.count, params);
    for variable in task.templates().flat_map(Template::variables) {
        if found.is_full() {
            return;
        }

        let help = match variable {
            Variable::Param(name) | Variable::ParamItems(name)
                if params.iter().all(|param| param.name != *name) =>
            {
                unknown_param_help(name, params)
            }
            Variable::ParamItems(name) if !is_list(name, params) => {
                format!("remove `[*]`, or set `type: list` on `{name}`")
            }
            Variable::TaskValue | Variable::TaskField(_) if !has_values => {
                "set `for_each` to a list of values, such as [de, fr]".to_owned()
            }
            Variable::InstanceIndex if task.service.is_none() => {
                "only a service has instances; use `task.index`".to_owned()
            }
            _ => continue,
        };
        let violation = Violation::new("", format_args!("undefined variable `{variable}`"));
        found.add(Err(violation.at_variable(variable).with_help(help)));
    }
}

fn unknown_param_help(name: &str, params: &[Param]) -> String {
    let names = params.iter().map(|param| param.name.as_str());
    if let Some(similar) = nearest(name, names.clone()) {
        return format!("did you mean `{similar}`?");
    }

    let define = format!("define it: `params: {{ {name}: {{ type: text }} }}`");
    if params.is_empty() || params.len() > LISTED_PARAMS_MAX {
        return define;
    }
    format!("use one of `{}`, or {define}", Vec::from_iter(names).join("`, `"))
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
    let message = task.message().map(|message| &message.text);
    let texts = files.map(TaskFile::template).chain(message);
    let allowed = arguments.iter().chain(task.env.iter().map(|(_, value)| value)).chain(texts);
    let are_allowed = allowed.map(splats).sum::<usize>() == task.templates().map(splats).sum::<usize>();
    ensure(
        "",
        are_allowed,
        "can use `[*]` only in the arguments of a command, in `env` and in the text of a file or a message",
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
        Count::Single | Count::Fixed(_) | Count::PerNode => Ok(()),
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
    let request = task.resources[MEMORY];
    if let Some(limit) = task.memory_max.filter(|limit| *limit < request) {
        let message = format!(
            "{} bytes is less than `memory` ({} bytes), so the task would be killed before it could use its request",
            with_separators(limit),
            with_separators(request)
        );
        let violation = Violation::new("resources.memory_max", message).with_code(Code::MemoryMax);
        return Err(violation.with_help("increase or remove `memory_max`"));
    }

    let (field, limit) = match task.memory_max {
        Some(limit) => ("resources.memory_max", limit),
        None => ("resources.memory", request),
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
    if initial > max {
        let violation =
            Violation::new("retry.backoff.initial", format_args!("{initial} is longer than `max` ({max})"));
        return Err(violation.with_help(format_args!("set `max: {initial}` or longer")));
    }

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
    if gang_timeout.is_some() && !gang {
        return Err(Violation::new("gang_timeout", "applies only to a gang").with_help("add `gang: true`"));
    }
    if let Some(size) = count.fixed_size().filter(|size| *gang && *size > u64::from(GANG_MAX)) {
        let message = format!("a gang can have at most {GANG_MAX} tasks, but the array has {size}");
        return Err(Violation::new("gang", message).with_help("use fewer tasks with more resources each"));
    }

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
