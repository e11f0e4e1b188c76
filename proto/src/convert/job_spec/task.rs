use std::collections::BTreeSet;

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    CAUSES_MAX, CONSTRAINT_BYTES_MAX, CONSTRAINTS_MAX, COUNT_MAX, Cause, Constraint, Container, Count,
    Handling, Network, OnDisconnect, Placing, Retry, Rights, SHARES_MAX, Spread, TASKS_MAX, TaskFile,
    TaskSpec, Trigger, VOLUMES_MAX, VolumeUse,
};
use berth_types::name::Named;
use berth_types::resources::MEMORY;
use berth_types::time::Millis;

use super::{file, program, span_of, template};
use crate::convert::facts::resources_from_proto;
use crate::convert::field::{each, length, name, narrow, required, text, within, worded};
use crate::convert::{Error, Fault};
use crate::v1;

/// The longest name of an environment variable, in bytes.
const ENV_NAME_MAX: usize = 256;

pub(super) fn from_proto(task: v1::TaskSpec, place: u16) -> Result<TaskSpec, Error> {
    name(&task.name, Named::Ours, "name")?;
    let after = each(task.after, "after", |before| earlier(before, place, ""))?;
    let mut seen = BTreeSet::new();
    if let Some(at) = after.iter().position(|before| !seen.insert(*before)) {
        return Err(Error::whole(Fault::Twice(after[at].to_string())).element(at).inside("after"));
    }
    let resources = resources_from_proto(task.resources, "resources")?;
    let program = required(task.program, "program")?;
    let container = match &program {
        v1::task_spec::Program::Docker(docker) => {
            program::container_from_proto(docker).map_err(|error| error.inside("docker"))?
        }
        v1::task_spec::Program::Exec(_)
        | v1::task_spec::Program::Fake(_)
        | v1::task_spec::Program::Transfer(_)
        | v1::task_spec::Program::Wait(_)
        | v1::task_spec::Program::Remote(_) => Container::default(),
    };
    if let Some(max) = task.memory_max_bytes {
        within(max, resources.get(MEMORY).copied().unwrap_or(1), u64::MAX, "memory_max_bytes")?;
    }
    let task = TaskSpec {
        name: task.name,
        after,
        trigger: worded(&task.when, &Trigger::ALL, Trigger::word, "when")?.unwrap_or_default(),
        count: count_from_proto(required(task.count, "count")?, place)?,
        program: program::from_proto(program)?,
        resources,
        memory_max: task.memory_max_bytes,
        env: env_from_proto(task.env)?,
        retry: retry_from_proto(required(task.retry, "retry")?).map_err(|error| error.inside("retry"))?,
        handling: Handling {
            timeout: task.timeout_ms.map(|span| span_of(span, 1, "timeout_ms")).transpose()?,
            stop_grace: span_of(task.stop_grace_ms, 0, "stop_grace_ms")?,
            network: worded(&task.network, &Network::ALL, Network::word, "network")?,
        },
        on_disconnect: task
            .on_disconnect
            .map(disconnect_from_proto)
            .transpose()
            .map_err(|error| error.inside("on_disconnect"))?,
        constraints: constraints_from_proto(task.constraints)?,
        volumes: volumes_from_proto(task.volumes)?,
        container,
        files: file::from_proto(task.files)?,
        one_per_node: task.one_per_node,
        cpu_max: task.cpu_max_milli,
        disk_max: task.disk_max_bytes,
        rights: rights_from_proto(task.rights.unwrap_or_default()),
        placing: Placing {
            gang: task.gang_timeout_ms.map(|span| span_of(span, 1, "gang_timeout_ms")).transpose()?,
            spread: task.spread.map(spread_from_proto).transpose()?,
        },
    };
    let kind = task.executor();
    let mistakes = [
        ("files", TaskFile::list_mistake(&task.files, kind)),
        ("rights", task.rights.mistake_of(kind)),
        ("env", task.secret_mistake().map(str::to_owned)),
    ];
    match mistakes.into_iter().find_map(|(field, mistake)| Some((field, mistake?))) {
        Some((field, mistake)) => Err(Error::at(field, Fault::Mistake(mistake))),
        None => Ok(task),
    }
}

pub(super) fn to_proto(task: &TaskSpec) -> v1::TaskSpec {
    v1::TaskSpec {
        name: task.name.clone(),
        after: task.after.iter().copied().map(u32::from).collect(),
        when: match task.trigger == Trigger::default() {
            true => String::new(),
            false => task.trigger.word().to_owned(),
        },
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
            on: task.retry.on.iter().map(Cause::to_string).collect(),
            not_on: task.retry.not_on.iter().map(Cause::to_string).collect(),
        }),
        timeout_ms: task.handling.timeout.map(|Millis(span)| span),
        stop_grace_ms: task.handling.stop_grace.0,
        network: task.handling.network.map(|network| network.word().to_owned()).unwrap_or_default(),
        on_disconnect: task.on_disconnect.map(disconnect_to_proto),
        constraints: task.constraints.iter().map(Constraint::to_string).collect(),
        volumes: task.volumes.iter().map(volume_to_proto).collect(),
        files: task.files.iter().map(file::to_proto).collect(),
        one_per_node: task.one_per_node,
        gang_timeout_ms: task.placing.gang.map(|span| span.0),
        spread: task.placing.spread.clone().map(|Spread { over, shares }| v1::Spread { over, shares }),
        cpu_max_milli: task.cpu_max,
        disk_max_bytes: task.disk_max,
        rights: (!task.rights.is_usual()).then(|| rights_to_proto(&task.rights)),
    }
}

fn spread_from_proto(spread: v1::Spread) -> Result<Spread, Error> {
    length(spread.shares.len(), SHARES_MAX, "spread.shares")?;
    for (value, share) in &spread.shares {
        text(value, CONSTRAINT_BYTES_MAX, "spread.shares")?;
        within((*share).into(), 1, u32::MAX.into(), "spread.shares")?;
    }
    let wrong = || Error::at("spread.over", Fault::Wrong("is no name of an attribute"));
    Ok(Spread { over: Spread::attribute(&spread.over).ok_or_else(wrong)?, shares: spread.shares })
}

fn rights_from_proto(rights: v1::Rights) -> Rights {
    let v1::Rights { user, capabilities, devices, all_system_calls, privileged } = rights;
    Rights { user, capabilities, devices, all_system_calls, privileged }
}

fn rights_to_proto(rights: &Rights) -> v1::Rights {
    let Rights { user, capabilities, devices, all_system_calls, privileged } = rights.clone();
    v1::Rights { user, capabilities, devices, all_system_calls, privileged }
}

fn volumes_from_proto(volumes: Vec<v1::VolumeUse>) -> Result<Vec<VolumeUse>, Error> {
    length(volumes.len(), VOLUMES_MAX, "volumes")?;
    let volumes = each(volumes, "volumes", |volume| {
        name(&volume.name, Named::Ours, "name")?;
        match VolumeUse::path_mistake(&volume.path) {
            Some(mistake) => Err(Error::at("path", Fault::Wrong(mistake))),
            None => Ok(VolumeUse { name: volume.name, path: volume.path, read_only: volume.read_only }),
        }
    })?;
    match VolumeUse::list_mistake(&volumes) {
        Some(mistake) => Err(Error::at("volumes", Fault::Mistake(mistake))),
        None => Ok(volumes),
    }
}

fn volume_to_proto(volume: &VolumeUse) -> v1::VolumeUse {
    let VolumeUse { name, path, read_only } = volume.clone();
    v1::VolumeUse { name, path, read_only }
}

fn constraints_from_proto(constraints: Vec<String>) -> Result<Vec<Constraint>, Error> {
    length(constraints.len(), CONSTRAINTS_MAX, "constraints")?;
    each(constraints, "constraints", |constraint| {
        text(&constraint, CONSTRAINT_BYTES_MAX, "")?;
        Constraint::parse(&constraint).map_err(|mistake| Error::at("", Fault::Mistake(mistake)))
    })
}

/// Checks that `before` is the position of a task before `place`.
fn earlier(before: u32, place: u16, field: &str) -> Result<u16, Error> {
    let before: u16 = narrow(before, u32::try_from(TASKS_MAX).unwrap_or(u32::MAX), field)?;
    if before < place {
        Ok(before)
    } else {
        Err(Error::at(field, Fault::Wrong("is not a place before this task's")))
    }
}

fn count_from_proto(count: v1::task_spec::Count, place: u16) -> Result<Count, Error> {
    Ok(match count {
        v1::task_spec::Count::Single(v1::Single {}) => Count::Single,
        v1::task_spec::Count::Fixed(count) => {
            within(u64::from(count), 1, u64::from(COUNT_MAX), "fixed")?;
            Count::Fixed(count)
        }
        v1::task_spec::Count::Each(v1::Values { values }) => {
            if values.is_empty() || values.iter().any(|value| value.is_empty() || value.contains('\0')) {
                return Err(Error::at(
                    "each.values",
                    Fault::Wrong("must be texts, at least one, and none empty"),
                ));
            }
            Count::Each(values)
        }
        v1::task_spec::Count::LengthOf(of) => {
            let task = earlier(of.task, place, "length_of.task")?;
            let word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
            if of.key.is_empty() || !of.key.chars().all(word) {
                return Err(Error::at("length_of.key", Fault::Wrong("is not the key of an output")));
            }
            Count::LengthOf { task, key: of.key }
        }
    })
}

fn env_from_proto(env: Vec<v1::EnvTemplate>) -> Result<Vec<(String, Template)>, Error> {
    let pairs = each(env, "env", |variable| {
        text(&variable.name, ENV_NAME_MAX, "name")?;
        if variable.name.is_empty() || variable.name.contains(['=', '\0']) {
            return Err(Error::at("name", Fault::Wrong("is not the name of an environment variable")));
        }
        let value = template(&variable.value, "value")?;
        Ok((variable.name, value))
    })?;
    let mut seen = BTreeSet::new();
    match pairs.iter().enumerate().find(|(_, (name, _))| !seen.insert(name)) {
        Some((at, (name, _))) => Err(Error::at("name", Fault::Twice(name.clone())).element(at).inside("env")),
        None => Ok(pairs),
    }
}

fn retry_from_proto(retry: v1::Retry) -> Result<Retry, Error> {
    within(u64::from(retry.max_attempts), 1, u64::from(u32::MAX), "max_attempts")?;
    within(u64::from(retry.factor_milli), 1000, u64::from(u32::MAX), "factor_milli")?;
    Ok(Retry {
        max_attempts: retry.max_attempts,
        initial: span_of(retry.initial_ms, 0, "initial_ms")?,
        factor_milli: retry.factor_milli,
        max: span_of(retry.max_ms, 0, "max_ms")?,
        jitter: span_of(retry.jitter_ms, 0, "jitter_ms")?,
        on: causes_from_proto(retry.on, "on")?,
        not_on: causes_from_proto(retry.not_on, "not_on")?,
    })
}

fn causes_from_proto(causes: Vec<String>, field: &str) -> Result<Vec<Cause>, Error> {
    length(causes.len(), CAUSES_MAX, field)?;
    each(causes, field, |text| {
        let word = || Cause::WORDS.into_iter().find(|cause| cause.word() == text);
        let cause = text.parse().map(Cause::Exit).ok().or_else(word);
        cause.ok_or_else(|| Error::whole(Fault::Wrong("is neither an exit code nor a known end")))
    })
}

fn disconnect_from_proto(policy: v1::OnDisconnect) -> Result<OnDisconnect, Error> {
    match required(policy.policy, "policy")? {
        v1::on_disconnect::Policy::Replace(v1::Replace {}) => Ok(OnDisconnect::Replace),
        v1::on_disconnect::Policy::KeepRunning(v1::KeepRunning {}) => Ok(OnDisconnect::KeepRunning),
        v1::on_disconnect::Policy::StopAfterMs(span) => {
            span_of(span, 0, "stop_after_ms").map(OnDisconnect::StopAfter)
        }
    }
}

fn disconnect_to_proto(policy: OnDisconnect) -> v1::OnDisconnect {
    let policy = match policy {
        OnDisconnect::Replace => v1::on_disconnect::Policy::Replace(v1::Replace {}),
        OnDisconnect::StopAfter(Millis(span)) => v1::on_disconnect::Policy::StopAfterMs(span),
        OnDisconnect::KeepRunning => v1::on_disconnect::Policy::KeepRunning(v1::KeepRunning {}),
    };
    v1::OnDisconnect { policy: Some(policy) }
}
