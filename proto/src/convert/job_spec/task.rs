//! Conversions of tasks.

use berth_types::job_spec::rules::Violation;
use berth_types::job_spec::{
    AllowFailure, Constraint, Container, ControlFlow, Count, FailureKind, Network, OnDisconnect,
    PlacementOptions, Predicate, Retry, RuntimeOptions, SecurityOptions, Spread, StopOptions, StopScope,
    StopSignal, TaskRole, TaskSpec, Trigger, VolumeMount,
};
use berth_types::time::Millis;

use super::{file, program, service};
use crate::convert::field::{convert_each, narrow, parse_keyword, required};
use crate::convert::{Error, ErrorKind};
use crate::v1;

pub(super) fn from_proto(task: v1::TaskSpec) -> Result<TaskSpec, Error> {
    let flow = flow_from_proto(&task)?;
    let program = required(task.program, "program")?;
    let container = match &program {
        v1::task_spec::Program::Container(container) => {
            program::container_from_proto(container).map_err(|error| error.in_field("container"))?
        }
        v1::task_spec::Program::Exec(_)
        | v1::task_spec::Program::Fake(_)
        | v1::task_spec::Program::Transfer(_)
        | v1::task_spec::Program::Wait(_)
        | v1::task_spec::Program::Sql(_)
        | v1::task_spec::Program::Python(_)
        | v1::task_spec::Program::Approval(_)
        | v1::task_spec::Program::Job(_)
        | v1::task_spec::Program::WaitForRun(_)
        | v1::task_spec::Program::DelayMs(_)
        | v1::task_spec::Program::GroupEntry(_)
        | v1::task_spec::Program::GroupExit(_)
        | v1::task_spec::Program::Remote(_) => Container::default(),
    };
    Ok(TaskSpec {
        name: task.name,
        after: convert_each(task.after, "after", |position| narrow(position, u16::MAX.into(), ""))?,
        trigger: parse_keyword(&task.trigger_rule, &Trigger::ALL, Trigger::as_str, "trigger_rule")?
            .unwrap_or_default(),
        flow,
        role: parse_keyword(&task.role, &TaskRole::ALL, TaskRole::as_str, "role")?.unwrap_or_default(),
        count: count_from_proto(required(task.count, "count")?)?,
        program: program::from_proto(program)?,
        resources: task.resources,
        memory_max: task.memory_max_bytes,
        env: program::settings_from_proto(task.env, "env")?,
        retry: match task.retry {
            None if task.service.is_some() => Retry::default(),
            retry => retry_from_proto(required(retry, "retry")?).map_err(|error| error.in_field("retry"))?,
        },
        service: task
            .service
            .map(service::task_from_proto)
            .transpose()
            .map_err(|error| error.in_field("service"))?,
        runtime: RuntimeOptions {
            timeout: task.timeout_ms.map(Millis),
            stop_grace: Millis(task.stop_grace_ms),
            network: parse_keyword(&task.network, &Network::ALL, Network::as_str, "network")?,
            stop: StopOptions {
                signal: parse_keyword(
                    &task.stop_signal,
                    &StopSignal::ALL,
                    StopSignal::as_str,
                    "stop_signal",
                )?,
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
        volumes: task.volumes.into_iter().map(volume_from_proto).collect(),
        container,
        files: file::from_proto(task.files)?,
        one_per_node: task.one_per_node,
        cpu_max: task.cpu_max_milli,
        disk_max: task.disk_max_bytes,
        processes: task.processes,
        security: security_from_proto(task.security.unwrap_or_default()),
        placement: PlacementOptions {
            gang: task.gang,
            gang_timeout: task.gang_timeout_ms.map(Millis),
            spread: task.spread.map(spread_from_proto).transpose()?,
            max_parallel: task.max_parallel,
            semaphores: task.semaphores,
        },
    })
}

fn flow_from_proto(task: &v1::TaskSpec) -> Result<ControlFlow, Error> {
    let condition = (!task.condition.is_empty()).then(|| Predicate::parse(&task.condition));
    let invalid =
        || Error::at("allow_failure", ErrorKind::Invalid("expected `true`, a number or a percentage"));
    let allow_failure = (!task.allow_failure.is_empty())
        .then(|| AllowFailure::parse(&task.allow_failure).ok_or_else(invalid));
    Ok(ControlFlow {
        setup: task.setup,
        fail_fast: task.fail_fast,
        is_postcondition: task.is_postcondition,
        condition: condition.transpose().map_err(|message| Violation {
            task: None,
            field: "condition".to_owned(),
            message,
        })?,
        outputs: convert_each(task.outputs.clone(), "outputs", |position| {
            narrow(position, u16::MAX.into(), "")
        })?,
        allow_failure: allow_failure.transpose()?,
        skip_exit_codes: task.skip_exit_codes.clone(),
        // `link_groups` derives these from the whole job.
        group: None,
        after_each: Vec::new(),
    })
}

/// Returns the keyword for a value, or an empty string for the default.
fn keyword<T: Default + PartialEq>(value: T, to_str: fn(T) -> &'static str) -> String {
    if value == T::default() { String::new() } else { to_str(value).to_owned() }
}

pub(super) fn to_proto(task: &TaskSpec) -> v1::TaskSpec {
    v1::TaskSpec {
        name: task.name.clone(),
        after: task.after.iter().copied().map(u32::from).collect(),
        trigger_rule: keyword(task.trigger, Trigger::as_str),
        condition: task.flow.condition.as_ref().map_or("", Predicate::text).to_owned(),
        outputs: task.flow.outputs.iter().copied().map(u32::from).collect(),
        setup: task.flow.setup,
        fail_fast: task.flow.fail_fast,
        is_postcondition: task.flow.is_postcondition,
        allow_failure: task.flow.allow_failure.map(|allowed| allowed.to_string()).unwrap_or_default(),
        skip_exit_codes: task.flow.skip_exit_codes.clone(),
        role: keyword(task.role, TaskRole::as_str),
        count: Some(match &task.count {
            Count::Single => v1::task_spec::Count::Single(v1::Single {}),
            Count::Fixed(count) => v1::task_spec::Count::Fixed(*count),
            Count::Param(name) => v1::task_spec::Count::CountParam(name.clone()),
            Count::Each(values) => v1::task_spec::Count::Each(v1::Values { values: values.clone() }),
            Count::LengthOf { task, key } => {
                v1::task_spec::Count::LengthOf(v1::LengthOf { task: u32::from(*task), key: key.clone() })
            }
        }),
        program: Some(program::to_proto(task)),
        resources: task.resources.clone(),
        memory_max_bytes: task.memory_max,
        env: program::settings_to_proto(&task.env),
        service: task.service.as_deref().map(service::task_to_proto),
        retry: (task.service.is_none() || task.retry != Retry::default()).then(|| v1::Retry {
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
        stop_signal: task.runtime.stop.signal.map_or("", StopSignal::as_str).to_owned(),
        stop_scope: keyword(task.runtime.stop.scope, StopScope::as_str),
        network: task.runtime.network.map(|network| network.as_str().to_owned()).unwrap_or_default(),
        on_disconnect: task.on_disconnect.map(disconnect_to_proto),
        constraints: task.constraints.iter().map(Constraint::to_string).collect(),
        volumes: task.volumes.iter().map(volume_to_proto).collect(),
        files: task.files.iter().map(file::to_proto).collect(),
        one_per_node: task.one_per_node,
        gang: task.placement.gang,
        gang_timeout_ms: task.placement.gang_timeout.map(|duration| duration.0),
        spread: task.placement.spread.clone().map(|Spread { over, shares }| v1::Spread { over, shares }),
        max_parallel: task.placement.max_parallel,
        semaphores: task.placement.semaphores.clone(),
        cpu_max_milli: task.cpu_max,
        disk_max_bytes: task.disk_max,
        processes: task.processes,
        security: (!task.security.is_default()).then(|| security_to_proto(&task.security)),
    }
}

fn spread_from_proto(spread: v1::Spread) -> Result<Spread, Error> {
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

fn volume_from_proto(volume: v1::VolumeUse) -> VolumeMount {
    let v1::VolumeUse { name, path, read_only, shared } = volume;
    VolumeMount { name, path, read_only, shared }
}

fn volume_to_proto(volume: &VolumeMount) -> v1::VolumeUse {
    let VolumeMount { name, path, read_only, shared } = volume.clone();
    v1::VolumeUse { name, path, read_only, shared }
}

fn constraints_from_proto(constraints: Vec<String>) -> Result<Vec<Constraint>, Error> {
    convert_each(constraints, "constraints", |constraint| {
        Constraint::parse(&constraint).map_err(|error| Error::at("", ErrorKind::Custom(error)))
    })
}

fn count_from_proto(count: v1::task_spec::Count) -> Result<Count, Error> {
    Ok(match count {
        v1::task_spec::Count::Single(v1::Single {}) => Count::Single,
        v1::task_spec::Count::Fixed(count) => Count::Fixed(count),
        v1::task_spec::Count::CountParam(name) => Count::Param(name),
        v1::task_spec::Count::Each(v1::Values { values }) => Count::Each(values),
        v1::task_spec::Count::LengthOf(v1::LengthOf { task, key }) => {
            Count::LengthOf { task: narrow(task, u16::MAX.into(), "length_of.task")?, key }
        }
    })
}

fn retry_from_proto(retry: v1::Retry) -> Result<Retry, Error> {
    Ok(Retry {
        max_attempts: retry.max_attempts,
        initial: Millis(retry.initial_ms),
        factor_milli: retry.factor_milli,
        max: Millis(retry.max_ms),
        jitter: Millis(retry.jitter_ms),
        on: causes_from_proto(retry.on, "on")?,
        not_on: causes_from_proto(retry.not_on, "not_on")?,
    })
}

fn causes_from_proto(causes: Vec<String>, field: &str) -> Result<Vec<FailureKind>, Error> {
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
        v1::on_disconnect::Policy::StopAfterMs(duration) => Ok(OnDisconnect::StopAfter(Millis(duration))),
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
