//! Converts one task of a job spec between its protobuf form and the internal `TaskSpec`.
//!
//! `from_proto` handles input from clients. It fills in defaults and rejects values that the internal types
//! cannot represent, naming the field at fault. The rules for a valid spec are checked later, on the whole
//! job. Tasks refer to each other by their positions in the job's task list.

use berth_types::job_spec::{
    AllowFailure, Constraint, Container, ControlFlow, Count, DEFAULT_REQUESTS, FailureKind, Network,
    OnDisconnect, PlacementOptions, Predicate, ProgramSpec, Retry, RuntimeOptions, SecurityOptions, Spread,
    StopOptions, StopScope, StopSignal, TaskRole, TaskSpec, Trigger, VolumeMount, Wait, delay_bounds,
};
use berth_types::model::Role;
use berth_types::resources::MEMORY;

use super::{file, program, service};
use crate::convert::field::{convert_each, narrow, required};
use crate::convert::time::{duration_to_proto, optional_duration, parse_duration};
use crate::convert::{Error, ErrorKind, ProtoEnum};
use crate::v1;

pub(super) fn from_proto(task: v1::TaskSpec) -> Result<TaskSpec, Error> {
    let flow = flow_from_proto(&task)?;
    let program = required(task.program, "program")?;

    // Protobuf nests the container options in the program, whereas `TaskSpec` has a separate field for them.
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
        | v1::task_spec::Program::Notify(_)
        | v1::task_spec::Program::Job(_)
        | v1::task_spec::Program::WaitForRun(_)
        | v1::task_spec::Program::Delay(_)
        | v1::task_spec::Program::GroupEntry(_)
        | v1::task_spec::Program::GroupExit(_)
        | v1::task_spec::Program::Remote(_) => Container::default(),
    };

    let program = program::from_proto(program)?;
    let retry = match task.retry {
        Some(retry) => retry_from_proto(retry).map_err(|error| error.in_field("retry"))?,
        None if task.service.is_some() => Retry::default(),
        None => program.default_retry(),
    };

    Ok(TaskSpec {
        name: task.name,
        after: convert_each(task.after, "after", |position| narrow(position, u16::MAX.into(), ""))?,
        trigger: Trigger::from_optional(task.trigger_rule, "trigger_rule")?.unwrap_or_default(),
        flow,
        role: TaskRole::from_optional(task.role, "role")?.unwrap_or_default(),
        count: task.count.map(count_from_proto).transpose()?.unwrap_or(Count::Single),
        program,
        resources: task.resources,
        memory_max: task.memory_max_bytes,
        env: program::settings_from_proto(task.env, "env")?,
        retry,
        service: task
            .service
            .map(service::task_from_proto)
            .transpose()
            .map_err(|error| error.in_field("service"))?,
        runtime: RuntimeOptions {
            timeout: optional_duration(task.timeout, "timeout")?,
            stop_grace: optional_duration(task.stop_grace, "stop_grace")?
                .unwrap_or(RuntimeOptions::STOP_GRACE),
            network: Network::from_optional(task.network, "network")?,
            api: Role::from_optional(task.api, "api")?,
            stop: StopOptions {
                signal: StopSignal::from_optional(task.stop_signal, "stop_signal")?,
                scope: StopScope::from_optional(task.stop_scope, "stop_scope")?.unwrap_or_default(),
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
            gang_timeout: optional_duration(task.gang_timeout, "gang_timeout")?,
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
        condition: condition
            .transpose()
            .map_err(|message| Error::at("condition", ErrorKind::Custom(message)))?,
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

/// Adds the requests for CPU and memory that a task omits, if it runs on a node.
pub(super) fn add_default_requests(task: &mut TaskSpec) {
    if task.control().is_some() {
        return;
    }

    // These tasks mostly wait for another system, so they get smaller defaults unless they set any resources.
    let only_polls =
        matches!(task.program, ProgramSpec::Wait(_) | ProgramSpec::Remote(_) | ProgramSpec::Sql(_));
    let has_limits = task.memory_max.is_some()
        || task.cpu_max.is_some()
        || task.disk_max.is_some()
        || task.processes.is_some();
    if only_polls && task.resources.is_empty() && !has_limits {
        task.resources = Wait::default_resources();
        return;
    }

    for (name, default) in DEFAULT_REQUESTS {
        // The default memory request must not exceed the task's own limit.
        let amount = match task.memory_max {
            Some(limit) if name == MEMORY => default.min(limit),
            _ => default,
        };
        task.resources.entry(name.to_owned()).or_insert(amount);
    }
}

pub(super) fn to_proto(task: &TaskSpec) -> v1::TaskSpec {
    v1::TaskSpec {
        name: task.name.clone(),
        after: task.after.iter().copied().map(u32::from).collect(),
        trigger_rule: task.trigger.to_proto(),
        condition: task.flow.condition.as_ref().map_or("", Predicate::text).to_owned(),
        outputs: task.flow.outputs.iter().copied().map(u32::from).collect(),
        setup: task.flow.setup,
        fail_fast: task.flow.fail_fast,
        is_postcondition: task.flow.is_postcondition,
        allow_failure: task.flow.allow_failure.map(|allowed| allowed.to_string()).unwrap_or_default(),
        skip_exit_codes: task.flow.skip_exit_codes.clone(),
        role: task.role.to_proto(),
        count: Some(count_to_proto(&task.count)),
        program: Some(program::to_proto(task)),
        resources: task.resources.clone(),
        memory_max_bytes: task.memory_max,
        env: program::settings_to_proto(&task.env),
        service: task.service.as_deref().map(service::task_to_proto),
        retry: (task.service.is_none() || task.retry != Retry::default())
            .then(|| retry_to_proto(&task.retry)),
        timeout: task.runtime.timeout.map(duration_to_proto),
        stop_grace: Some(duration_to_proto(task.runtime.stop_grace)),
        stop_signal: task.runtime.stop.signal.map_or(0, StopSignal::to_proto),
        stop_scope: task.runtime.stop.scope.to_proto(),
        api: task.runtime.api.map_or(0, ProtoEnum::to_proto),
        network: task.runtime.network.map_or(0, Network::to_proto),
        on_disconnect: task.on_disconnect.map(disconnect_to_proto),
        constraints: task.constraints.iter().map(Constraint::to_string).collect(),
        volumes: task.volumes.iter().map(volume_to_proto).collect(),
        files: task.files.iter().map(file::to_proto).collect(),
        one_per_node: task.one_per_node,
        gang: task.placement.gang,
        gang_timeout: task.placement.gang_timeout.map(duration_to_proto),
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
        v1::task_spec::Count::PerNode(v1::PerNode {}) => Count::PerNode,
        v1::task_spec::Count::CountParam(name) => Count::Param(name),
        v1::task_spec::Count::Each(v1::Values { values }) => Count::Each(values),
        v1::task_spec::Count::LengthOf(v1::LengthOf { task, key }) => {
            Count::LengthOf { task: narrow(task, u16::MAX.into(), "length_of.task")?, key }
        }
    })
}

fn count_to_proto(count: &Count) -> v1::task_spec::Count {
    match count {
        Count::Single => v1::task_spec::Count::Single(v1::Single {}),
        Count::Fixed(count) => v1::task_spec::Count::Fixed(*count),
        Count::PerNode => v1::task_spec::Count::PerNode(v1::PerNode {}),
        Count::Param(name) => v1::task_spec::Count::CountParam(name.clone()),
        Count::Each(values) => v1::task_spec::Count::Each(v1::Values { values: values.clone() }),
        Count::LengthOf { task, key } => {
            v1::task_spec::Count::LengthOf(v1::LengthOf { task: u32::from(*task), key: key.clone() })
        }
    }
}

fn retry_to_proto(retry: &Retry) -> v1::Retry {
    v1::Retry {
        max_attempts: Some(retry.max_attempts),
        initial: Some(duration_to_proto(retry.initial)),
        factor_milli: Some(retry.factor_milli),
        max: Some(duration_to_proto(retry.max)),
        jitter: Some(duration_to_proto(retry.jitter)),
        on: retry.on.iter().map(FailureKind::to_string).collect(),
        not_on: retry.not_on.iter().map(FailureKind::to_string).collect(),
    }
}

fn retry_from_proto(retry: v1::Retry) -> Result<Retry, Error> {
    let default = Retry::default();
    let initial = optional_duration(retry.initial, "initial")?;
    let max = optional_duration(retry.max, "max")?;
    let (initial, max) = delay_bounds(initial, max, default.initial, default.max);

    Ok(Retry {
        max_attempts: retry.max_attempts.unwrap_or(default.max_attempts),
        initial,
        factor_milli: retry.factor_milli.unwrap_or(default.factor_milli),
        max,
        jitter: optional_duration(retry.jitter, "jitter")?.unwrap_or_default(),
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
        v1::on_disconnect::Policy::StopAfter(duration) => {
            parse_duration(duration, "stop_after").map(OnDisconnect::StopAfter)
        }
    }
}

fn disconnect_to_proto(policy: OnDisconnect) -> v1::OnDisconnect {
    let policy = match policy {
        OnDisconnect::Replace => v1::on_disconnect::Policy::Replace(v1::Replace {}),
        OnDisconnect::StopAfter(duration) => {
            v1::on_disconnect::Policy::StopAfter(duration_to_proto(duration))
        }
        OnDisconnect::KeepRunning => v1::on_disconnect::Policy::KeepRunning(v1::KeepRunning {}),
    };
    v1::OnDisconnect { policy: Some(policy) }
}
