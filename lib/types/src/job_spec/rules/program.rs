//! Rules for the executor-specific parts of a task.

use std::fmt::Display;

use berth_transfer_spec::definition::{self, Kind};

use super::{Checked, Violation, at_most, distinct, duration, ensure, in_range, no_error, valid_name};
use crate::job_spec::limits::{self, Bounds};
use crate::job_spec::{
    CONDITIONS_MAX, Condition, ConditionKind, Container, FakeProgram, OPTIONS_MAX, OptionValue, PORTS_MAX,
    Port, ProgramSpec, Remote, Transfer, VolumeMount, Wait,
};
use crate::model::OUTPUT_BYTES_MAX;
use crate::name::{NameKind, is_secret_name};

/// The settings of a condition.
const CONDITION_SETTINGS: [(&str, Bounds); 5] = [
    ("min_count", limits::MIN_COUNT),
    ("min_size", limits::BYTES),
    ("newer_than", limits::TIMEOUT),
    ("stable_for", limits::POLL),
    ("status", limits::HTTP_STATUS),
];

pub(super) fn check(program: &ProgramSpec, container: &Container) -> Checked {
    match program {
        ProgramSpec::Exec { command } => ensure("exec.command", !command.is_empty(), "must not be empty"),
        ProgramSpec::Container { image, command: _ } => {
            ensure("container.image", !image.is_empty(), "must not be empty")?;
            check_container(container)
        }
        ProgramSpec::Fake(FakeProgram { runs_for, fail_first, exit_code, output }) => {
            duration("fake.runs_for", *runs_for, limits::FAKE_DURATION)?;
            in_range("fake.fail_first", Some(*fail_first), limits::FAKE_FAILURES)?;
            in_range("fake.exit_code", Some(exit_code.cast_unsigned()), limits::FAKE_EXIT_CODE)?;
            at_most("fake.output", output.len(), OUTPUT_BYTES_MAX)
        }
        ProgramSpec::Transfer(transfer) => check_transfer(transfer),
        ProgramSpec::Wait(wait) => check_wait(wait),
        ProgramSpec::Remote(remote) => check_remote(remote),
        ProgramSpec::Sql(sql) => no_error("sql", sql.validation_error()),
        ProgramSpec::Python { python, args: _ } => no_error("python", python.validation_error()),
        // See `control`.
        ProgramSpec::Control(_) => Ok(()),
    }
}

fn check_container(container: &Container) -> Checked {
    let Container { entrypoint, work_dir, tmpfs, shared_memory, ports, pull_secret } = container;

    let entrypoint = entrypoint.as_deref().unwrap_or_default();
    let has_program = entrypoint.first().is_none_or(|program| !program.is_empty());
    ensure("container.entrypoint", has_program, "must not start with an empty string")?;
    at_most("container.entrypoint", entrypoint.len(), PORTS_MAX)?;
    ensure(
        "container.entrypoint",
        entrypoint.iter().all(|text| !text.contains('\0')),
        "contains a NUL byte",
    )?;

    no_error("container.work_dir", work_dir.as_deref().and_then(Container::work_dir_error))?;
    at_most("container.tmpfs", tmpfs.len(), PORTS_MAX)?;
    tmpfs.iter().try_for_each(|path| no_error("container.tmpfs", VolumeMount::path_error(path)))?;
    in_range("container.shared_memory", *shared_memory, limits::BYTES)?;
    ensure(
        "container.pull_secret",
        pull_secret.as_deref().is_none_or(is_secret_name),
        "is not a secret name",
    )?;

    at_most("container.ports", ports.len(), PORTS_MAX)?;
    for Port { name, container, node, udp: _ } in ports {
        valid_name("container.ports", name, NameKind::Object)?;
        in_range("container.ports", Some(*container), limits::PORT)?;
        in_range("container.ports", *node, limits::PORT)?;
    }
    distinct("container.ports", ports.iter().map(|port| &port.name))
}

fn check_transfer(transfer: &Transfer) -> Checked {
    no_error("transfer.from", Transfer::location_error(&transfer.from))?;
    no_error("transfer.to", Transfer::destination_error(&transfer.to))?;
    at_most("transfer", transfer.options.leaf_count(), OPTIONS_MAX)?;

    let options =
        definition::resolve(&transfer.options).map_err(|error| Violation::new("transfer", error))?;
    for (option, value) in options {
        let bounds = match option.kind {
            Kind::Integer { min, max } => Bounds::number(min, max),
            Kind::Size => limits::BYTES,
            Kind::Duration => limits::TIMEOUT,
            Kind::Bool
            | Kind::Choice(_)
            | Kind::Text
            | Kind::Template
            | Kind::List
            | Kind::Patterns
            | Kind::Map
            | Kind::Lookups => continue,
        };
        number(format_args!("transfer.{}", option.path()), value, bounds)?;
    }

    no_error("transfer.rows.lookup", transfer.lookups().find_map(Transfer::location_error))?;
    no_error("transfer", transfer.check_options().err().map(|error| error.message))
}

fn check_wait(Wait { conditions, every, timeout, runs_anyway, skips }: &Wait) -> Checked {
    ensure("wait", !conditions.is_empty(), "has no conditions")?;
    at_most("wait", conditions.len(), CONDITIONS_MAX)?;
    conditions.iter().try_for_each(check_condition)?;
    duration("wait.every", *every, limits::POLL)?;
    duration("wait.timeout", *timeout, limits::TIMEOUT)?;
    ensure("wait.on_timeout", !(*runs_anyway && *skips), "cannot be both `run` and `skip`")
}

fn check_condition(Condition { kind, subject, settings }: &Condition) -> Checked {
    ensure("wait", !kind.finds_events(), "cannot wait for new files or messages; use `events` instead")?;
    no_error("wait", kind.subject_error(subject).map(|error| format!("`{}` {error}", kind.as_str())))?;

    for (name, value) in settings.iter() {
        let applies = if *kind == ConditionKind::Http { name == "status" } else { name != "status" };
        let bounds = match bounds_of(name, &CONDITION_SETTINGS) {
            Some(bounds) if applies => bounds,
            _ => {
                return Err(Violation::new(
                    "wait",
                    format!("`{name}` does not apply to `{}`", kind.as_str()),
                ));
            }
        };
        number(format_args!("wait.{name}"), value, bounds)?;
    }
    distinct("wait", settings.iter().map(|(name, _)| name))
}

fn check_remote(remote: &Remote) -> Checked {
    distinct("remote", remote.settings.iter().map(|(name, _)| name))?;
    no_error("remote", remote.validation_error())?;
    remote.settings.iter().try_for_each(|(name, value)| check_remote_setting(name, value))
}

fn check_remote_setting(name: &str, value: &OptionValue) -> Checked {
    let field = format!("remote.{name}");
    let is_text = |value: &OptionValue| value.as_text().is_some_and(|text| !text.is_empty());
    match name {
        "every" => number(field, value, limits::POLL),
        "idempotent" => ensure(field, matches!(value, OptionValue::Bool(_)), "must be a boolean"),
        "headers" | "state" | "succeeded" | "failed" => {
            let items = value.as_list().unwrap_or_default();
            let is_valid = !items.is_empty() && items.iter().all(is_text);
            ensure(field, is_valid, "must be a list of one or more non-empty strings")
        }
        _ => ensure(field, is_text(value), "must be a non-empty string"),
    }
}

fn bounds_of(name: &str, table: &[(&str, Bounds)]) -> Option<Bounds> {
    table.iter().find(|(known, _)| *known == name).map(|(_, bounds)| *bounds)
}

fn number(field: impl Display, value: &OptionValue, bounds: Bounds) -> Checked {
    match value.as_number() {
        Some(number) => in_range(field, Some(number), bounds),
        None => Err(Violation::new(field, "must be a whole number")),
    }
}
