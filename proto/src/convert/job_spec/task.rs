use std::collections::BTreeSet;

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    CAUSES_MAX, CONSTRAINT_BYTES_MAX, CONSTRAINTS_MAX, COUNT_MAX, Constraint, Container, Count, FailureKind,
    Network, OnDisconnect, PlacementOptions, Retry, RuntimeOptions, SHARES_MAX, SecurityOptions, Spread,
    StopOptions, StopScope, StopSignal, TASKS_MAX, TaskFile, TaskRole, TaskSpec, Trigger, VOLUMES_MAX,
    VolumeMount,
};
use berth_types::name::NameKind;
use berth_types::resources::MEMORY;
use berth_types::time::Millis;

use super::{file, parse_duration, parse_template, program};
use crate::convert::facts::resources_from_proto;
use crate::convert::field::{
    check_len, check_name, check_range, check_text, convert_each, narrow, parse_keyword, required,
};
use crate::convert::{Error, ErrorKind};
use crate::v1;

/// Maximum length of an environment variable name, in bytes.
const ENV_NAME_MAX: usize = 256;

pub(super) fn from_proto(task: v1::TaskSpec, index: u16) -> Result<TaskSpec, Error> {
    check_name(&task.name, NameKind::Object, "name")?;
    let after = convert_each(task.after, "after", |dependency| check_precedes(dependency, index, ""))?;
    let mut seen = BTreeSet::new();
    if let Some(at) = after.iter().position(|dependency| !seen.insert(*dependency)) {
        return Err(Error::new(ErrorKind::Duplicate(after[at].to_string())).at_index(at).in_field("after"));
    }
    let resources = resources_from_proto(task.resources, "resources")?;
    let program = required(task.program, "program")?;
    let container = match &program {
        v1::task_spec::Program::Docker(docker) => {
            program::container_from_proto(docker).map_err(|error| error.in_field("docker"))?
        }
        v1::task_spec::Program::Exec(_)
        | v1::task_spec::Program::Fake(_)
        | v1::task_spec::Program::Transfer(_)
        | v1::task_spec::Program::Wait(_)
        | v1::task_spec::Program::Remote(_) => Container::default(),
    };
    if let Some(max) = task.memory_max_bytes {
        check_range(max, resources.get(MEMORY).copied().unwrap_or(1), u64::MAX, "memory_max_bytes")?;
    }
    let task = TaskSpec {
        name: task.name,
        after,
        trigger: parse_keyword(&task.when, &Trigger::ALL, Trigger::as_str, "when")?.unwrap_or_default(),
        role: parse_keyword(&task.role, &TaskRole::ALL, TaskRole::as_str, "role")?.unwrap_or_default(),
        count: count_from_proto(required(task.count, "count")?, index)?,
        program: program::from_proto(program)?,
        resources,
        memory_max: task.memory_max_bytes,
        env: env_from_proto(task.env)?,
        retry: retry_from_proto(required(task.retry, "retry")?).map_err(|error| error.in_field("retry"))?,
        runtime: RuntimeOptions {
            timeout: task.timeout_ms.map(|duration| parse_duration(duration, 1, "timeout_ms")).transpose()?,
            stop_grace: parse_duration(task.stop_grace_ms, 0, "stop_grace_ms")?,
            network: parse_keyword(&task.network, &Network::ALL, Network::as_str, "network")?,
            stop: StopOptions {
                signal: parse_keyword(
                    &task.stop_signal,
                    &StopSignal::ALL,
                    StopSignal::as_str,
                    "stop_signal",
                )?
                .unwrap_or_default(),
                scope: parse_keyword(&task.stop_scope, &StopScope::ALL, StopScope::as_str, "stop_scope")?
                    .unwrap_or_default(),
            },
        },
        on_disconnect: task
            .on_disconnect
            .map(disconnect_from_proto)
            .transpose()
            .map_err(|error| error.in_field("on_disconnect"))?,
        constraints: constraints_from_proto(task.constraints)?,
        volumes: volumes_from_proto(task.volumes)?,
        container,
        files: file::from_proto(task.files)?,
        one_per_node: task.one_per_node,
        cpu_max: task.cpu_max_milli,
        disk_max: task.disk_max_bytes,
        security: security_from_proto(task.security.unwrap_or_default()),
        placement: PlacementOptions {
            gang: task
                .gang_timeout_ms
                .map(|duration| parse_duration(duration, 1, "gang_timeout_ms"))
                .transpose()?,
            spread: task.spread.map(spread_from_proto).transpose()?,
            max_parallel: task.max_parallel,
        },
    };
    if let Some(limit) = task.placement.max_parallel {
        check_range(limit.into(), 1, COUNT_MAX.into(), "max_parallel")?;
        let (is_array, is_gang) = (task.count != Count::Single, task.placement.gang.is_some());
        if let Some(error) = PlacementOptions::max_parallel_error(is_array, is_gang) {
            return Err(Error::at("max_parallel", ErrorKind::Invalid(error)));
        }
    }
    let kind = task.executor();
    let errors = [
        ("files", TaskFile::list_error(&task.files, kind)),
        ("security", task.security.validation_error_for(kind)),
        ("stop_signal", task.runtime.stop.validation_error_for(kind)),
        ("env", task.secret_error().map(str::to_owned)),
        ("count", task.shard_error().map(str::to_owned)),
    ];
    match errors.into_iter().find_map(|(field, error)| Some((field, error?))) {
        Some((field, error)) => Err(Error::at(field, ErrorKind::Custom(error))),
        None => Ok(task),
    }
}

/// Checks that the tasks are sorted by role, and that a handler waits for another task.
pub(super) fn check_role(task: &TaskSpec, previous: Option<&TaskSpec>) -> Result<(), Error> {
    if previous.is_some_and(|previous| previous.role > task.role) {
        Err(Error::at("role", ErrorKind::Invalid("must follow the order `tasks`, `on_failure`, `finally`")))
    } else if task.role != TaskRole::Main && task.after.is_empty() {
        Err(Error::at("after", ErrorKind::Invalid("must not be empty for an `on_failure` or `finally` task")))
    } else {
        Ok(())
    }
}

/// Returns the keyword for a value, or an empty string for the default.
fn keyword<T: Default + PartialEq>(value: T, to_str: fn(T) -> &'static str) -> String {
    if value == T::default() { String::new() } else { to_str(value).to_owned() }
}

pub(super) fn to_proto(task: &TaskSpec) -> v1::TaskSpec {
    v1::TaskSpec {
        name: task.name.clone(),
        after: task.after.iter().copied().map(u32::from).collect(),
        when: keyword(task.trigger, Trigger::as_str),
        role: keyword(task.role, TaskRole::as_str),
        count: Some(match &task.count {
            Count::Single => v1::task_spec::Count::Single(v1::Single {}),
            Count::Fixed(count) => v1::task_spec::Count::Fixed(*count),
            Count::Each(values) => v1::task_spec::Count::Each(v1::Values { values: values.clone() }),
            Count::LengthOf { task, key } => {
                v1::task_spec::Count::LengthOf(v1::LengthOf { task: u32::from(*task), key: key.clone() })
            }
        }),
        program: Some(program::to_proto(task)),
        resources: task.resources.clone(),
        memory_max_bytes: task.memory_max,
        env: program::settings_to_proto(&task.env),
        retry: Some(v1::Retry {
            max_attempts: task.retry.max_attempts,
            initial_ms: task.retry.initial.0,
            factor_milli: task.retry.factor_milli,
            max_ms: task.retry.max.0,
            jitter_ms: task.retry.jitter.0,
            on: task.retry.on.iter().map(FailureKind::to_string).collect(),
            not_on: task.retry.not_on.iter().map(FailureKind::to_string).collect(),
        }),
        timeout_ms: task.runtime.timeout.map(|Millis(duration)| duration),
        stop_grace_ms: task.runtime.stop_grace.0,
        stop_signal: keyword(task.runtime.stop.signal, StopSignal::as_str),
        stop_scope: keyword(task.runtime.stop.scope, StopScope::as_str),
        network: task.runtime.network.map(|network| network.as_str().to_owned()).unwrap_or_default(),
        on_disconnect: task.on_disconnect.map(disconnect_to_proto),
        constraints: task.constraints.iter().map(Constraint::to_string).collect(),
        volumes: task.volumes.iter().map(volume_to_proto).collect(),
        files: task.files.iter().map(file::to_proto).collect(),
        one_per_node: task.one_per_node,
        gang_timeout_ms: task.placement.gang.map(|duration| duration.0),
        spread: task.placement.spread.clone().map(|Spread { over, shares }| v1::Spread { over, shares }),
        max_parallel: task.placement.max_parallel,
        cpu_max_milli: task.cpu_max,
        disk_max_bytes: task.disk_max,
        security: (!task.security.is_default()).then(|| security_to_proto(&task.security)),
    }
}

fn spread_from_proto(spread: v1::Spread) -> Result<Spread, Error> {
    check_len(spread.shares.len(), SHARES_MAX, "spread.shares")?;
    for (value, share) in &spread.shares {
        check_text(value, CONSTRAINT_BYTES_MAX, "spread.shares")?;
        check_range((*share).into(), 1, u32::MAX.into(), "spread.shares")?;
    }
    let invalid = || Error::at("spread.over", ErrorKind::Invalid("invalid attribute name"));
    Ok(Spread { over: Spread::attribute(&spread.over).ok_or_else(invalid)?, shares: spread.shares })
}

fn security_from_proto(security: v1::SecurityOptions) -> SecurityOptions {
    let v1::SecurityOptions { user, capabilities, devices, disable_seccomp, privileged } = security;
    SecurityOptions { user, capabilities, devices, disable_seccomp, privileged }
}

fn security_to_proto(security: &SecurityOptions) -> v1::SecurityOptions {
    let SecurityOptions { user, capabilities, devices, disable_seccomp, privileged } = security.clone();
    v1::SecurityOptions { user, capabilities, devices, disable_seccomp, privileged }
}

fn volumes_from_proto(volumes: Vec<v1::VolumeUse>) -> Result<Vec<VolumeMount>, Error> {
    check_len(volumes.len(), VOLUMES_MAX, "volumes")?;
    let volumes = convert_each(volumes, "volumes", |volume| {
        check_name(&volume.name, NameKind::Object, "name")?;
        match VolumeMount::path_error(&volume.path) {
            Some(error) => Err(Error::at("path", ErrorKind::Invalid(error))),
            None => Ok(VolumeMount { name: volume.name, path: volume.path, read_only: volume.read_only }),
        }
    })?;
    match VolumeMount::list_error(&volumes) {
        Some(error) => Err(Error::at("volumes", ErrorKind::Custom(error))),
        None => Ok(volumes),
    }
}

fn volume_to_proto(volume: &VolumeMount) -> v1::VolumeUse {
    let VolumeMount { name, path, read_only } = volume.clone();
    v1::VolumeUse { name, path, read_only }
}

fn constraints_from_proto(constraints: Vec<String>) -> Result<Vec<Constraint>, Error> {
    check_len(constraints.len(), CONSTRAINTS_MAX, "constraints")?;
    convert_each(constraints, "constraints", |constraint| {
        check_text(&constraint, CONSTRAINT_BYTES_MAX, "")?;
        Constraint::parse(&constraint).map_err(|error| Error::at("", ErrorKind::Custom(error)))
    })
}

/// Checks that `dependency` is the index of a task that precedes the task at `index`.
fn check_precedes(dependency: u32, index: u16, field: &str) -> Result<u16, Error> {
    let dependency: u16 = narrow(dependency, u32::try_from(TASKS_MAX).unwrap_or(u32::MAX), field)?;
    if dependency < index {
        Ok(dependency)
    } else {
        Err(Error::at(field, ErrorKind::Invalid("must refer to an earlier task")))
    }
}

fn count_from_proto(count: v1::task_spec::Count, index: u16) -> Result<Count, Error> {
    Ok(match count {
        v1::task_spec::Count::Single(v1::Single {}) => Count::Single,
        v1::task_spec::Count::Fixed(count) => {
            check_range(u64::from(count), 1, u64::from(COUNT_MAX), "fixed")?;
            Count::Fixed(count)
        }
        v1::task_spec::Count::Each(v1::Values { values }) => {
            if values.is_empty() || values.iter().any(|value| value.is_empty() || value.contains('\0')) {
                return Err(Error::at(
                    "each.values",
                    ErrorKind::Invalid("must contain at least one value, and values must not be empty"),
                ));
            }
            Count::Each(values)
        }
        v1::task_spec::Count::LengthOf(of) => {
            let task = check_precedes(of.task, index, "length_of.task")?;
            let is_key_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
            if of.key.is_empty() || !of.key.chars().all(is_key_char) {
                return Err(Error::at("length_of.key", ErrorKind::Invalid("invalid output key")));
            }
            Count::LengthOf { task, key: of.key }
        }
    })
}

fn env_from_proto(env: Vec<v1::EnvTemplate>) -> Result<Vec<(String, Template)>, Error> {
    let pairs = convert_each(env, "env", |variable| {
        check_text(&variable.name, ENV_NAME_MAX, "name")?;
        if variable.name.is_empty() || variable.name.contains(['=', '\0']) {
            return Err(Error::at("name", ErrorKind::Invalid("invalid environment variable name")));
        }
        let value = parse_template(&variable.value, "value")?;
        Ok((variable.name, value))
    })?;
    let mut seen = BTreeSet::new();
    match pairs.iter().enumerate().find(|(_, (name, _))| !seen.insert(name)) {
        Some((at, (name, _))) => {
            Err(Error::at("name", ErrorKind::Duplicate(name.clone())).at_index(at).in_field("env"))
        }
        None => Ok(pairs),
    }
}

fn retry_from_proto(retry: v1::Retry) -> Result<Retry, Error> {
    check_range(u64::from(retry.max_attempts), 1, u64::from(u32::MAX), "max_attempts")?;
    check_range(u64::from(retry.factor_milli), 1000, u64::from(u32::MAX), "factor_milli")?;
    Ok(Retry {
        max_attempts: retry.max_attempts,
        initial: parse_duration(retry.initial_ms, 0, "initial_ms")?,
        factor_milli: retry.factor_milli,
        max: parse_duration(retry.max_ms, 0, "max_ms")?,
        jitter: parse_duration(retry.jitter_ms, 0, "jitter_ms")?,
        on: causes_from_proto(retry.on, "on")?,
        not_on: causes_from_proto(retry.not_on, "not_on")?,
    })
}

fn causes_from_proto(causes: Vec<String>, field: &str) -> Result<Vec<FailureKind>, Error> {
    check_len(causes.len(), CAUSES_MAX, field)?;
    convert_each(causes, field, |text| {
        let by_name = || FailureKind::NAMED.into_iter().find(|cause| cause.as_str() == text);
        let cause = text.parse().map(FailureKind::Exit).ok().or_else(by_name);
        cause.ok_or_else(|| Error::new(ErrorKind::Invalid("must be an exit code or a known failure reason")))
    })
}

fn disconnect_from_proto(policy: v1::OnDisconnect) -> Result<OnDisconnect, Error> {
    match required(policy.policy, "policy")? {
        v1::on_disconnect::Policy::Replace(v1::Replace {}) => Ok(OnDisconnect::Replace),
        v1::on_disconnect::Policy::KeepRunning(v1::KeepRunning {}) => Ok(OnDisconnect::KeepRunning),
        v1::on_disconnect::Policy::StopAfterMs(duration) => {
            parse_duration(duration, 0, "stop_after_ms").map(OnDisconnect::StopAfter)
        }
    }
}

fn disconnect_to_proto(policy: OnDisconnect) -> v1::OnDisconnect {
    let policy = match policy {
        OnDisconnect::Replace => v1::on_disconnect::Policy::Replace(v1::Replace {}),
        OnDisconnect::StopAfter(Millis(duration)) => v1::on_disconnect::Policy::StopAfterMs(duration),
        OnDisconnect::KeepRunning => v1::on_disconnect::Policy::KeepRunning(v1::KeepRunning {}),
    };
    v1::OnDisconnect { policy: Some(policy) }
}
