//! Conversions of the executor-specific parts of a task.

use berth_types::job_spec::AwaitedRun;
use berth_types::job_spec::Message;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Approval, ApprovalTimeout, Boundary, ChildJob, Condition, ConditionKind, Container, Control, FakeProgram,
    Inspection, PackageIndex, Port, ProgramSpec, Python, PythonEntry, Remote, Sql, TaskSpec, Transfer, Wait,
};
use berth_types::model::Role;

use super::{option_tree, parse_template};
use crate::convert::field::{convert_each, narrow};
use crate::convert::time::{duration_to_proto, optional_duration, parse_duration};
use crate::convert::{Error, ErrorKind, ProtoEnum};
use crate::v1;
use crate::v1::python_program::Entry;
use crate::v1::task_spec::Program;
use crate::v1::transfer_program::Only;

pub(super) fn from_proto(program: Program) -> Result<ProgramSpec, Error> {
    Ok(match program {
        Program::Exec(exec) => ProgramSpec::Exec { command: parse_templates(exec.command, "exec.command")? },
        Program::Container(container) => ProgramSpec::Container {
            image: parse_template(&container.image, "container.image")?,
            command: parse_templates(container.command, "container.command")?,
        },
        Program::Python(python) => python_from_proto(python)?,
        Program::Fake(fake) => ProgramSpec::Fake(FakeProgram {
            runs_for: optional_duration(fake.runs_for, "fake.runs_for")?.unwrap_or_default(),
            fail_first: fake.fail_first,
            exit_code: fake.exit_code,
            output: fake.output,
        }),
        Program::Transfer(transfer) => ProgramSpec::Transfer(transfer_from_proto(transfer)?),
        Program::Wait(wait) => ProgramSpec::Wait(wait_from_proto(wait)?),
        Program::Sql(sql) => ProgramSpec::Sql(Sql {
            connection: sql.connection,
            statements: parse_templates(sql.statements, "sql.statements")?,
            transaction: !sql.autocommit,
        }),
        Program::Approval(approval) => ProgramSpec::Control(Control::Approval(Approval {
            message: parse_template(&approval.message, "approval.message")?,
            role: Role::from_optional(approval.role, "approval.role")?.unwrap_or(Role::Submitter),
            on_timeout: ApprovalTimeout::from_optional(approval.on_timeout, "approval.on_timeout")?
                .unwrap_or_default(),
        })),
        Program::Notify(message) => ProgramSpec::Control(Control::Message(Message {
            channel: message.channel,
            to: parse_templates(message.to, "notify.to")?,
            subject: parse_template(&message.subject, "notify.subject")?,
            text: parse_template(&message.text, "notify.text")?,
        })),
        Program::Job(job) => ProgramSpec::Control(Control::Job(ChildJob {
            name: job.name,
            params: settings_from_proto(job.params, "job.params")?,
            outputs_from: job.outputs_from,
            detached: job.detached,
        })),
        Program::GroupEntry(v1::GroupBoundary {}) => ProgramSpec::Control(Control::Group(Boundary::Entry)),
        Program::GroupExit(v1::GroupBoundary {}) => ProgramSpec::Control(Control::Group(Boundary::Exit)),
        Program::WaitForRun(awaited) => ProgramSpec::Control(Control::Await(AwaitedRun {
            job: awaited.job,
            date: awaited.date.map(|date| parse_template(&date, "wait_for_run.date")).transpose()?,
        })),
        Program::Delay(delay) => ProgramSpec::Control(Control::Delay(parse_duration(delay, "delay")?)),
        Program::Remote(remote) => ProgramSpec::Remote(Remote {
            settings: option_tree::from_proto(remote.settings, "remote.settings")?,
        }),
    })
}

pub(in crate::convert) fn parse_templates(texts: Vec<String>, field: &str) -> Result<Vec<Template>, Error> {
    convert_each(texts, field, |text| parse_template(&text, ""))
}

fn python_from_proto(python: v1::PythonProgram) -> Result<ProgramSpec, Error> {
    Ok(ProgramSpec::Python {
        python: Python {
            entry: entry_from_proto(python.entry)?,
            requirements: python.requirements,
            preload: python.preload,
            dependencies: python.dependencies,
            index: python.index.map(|index| PackageIndex {
                url: index.url,
                username: index.username,
                password_secret: index.password_secret,
            }),
        },
        args: parse_templates(python.args, "python.args")?,
    })
}

fn transfer_from_proto(transfer: v1::TransferProgram) -> Result<Transfer, Error> {
    Ok(Transfer {
        from: parse_template(&transfer.from, "transfer.from")?,
        to: parse_template(&transfer.to, "transfer.to")?,
        options: option_tree::from_proto(transfer.options, "transfer.options")?,
        only: transfer.only.map(|only| match only {
            Only::Plan(v1::TransferPlan {}) => Inspection::Plan,
            Only::Verify(v1::TransferVerification { data_version }) => Inspection::Verify { data_version },
        }),
    })
}

fn wait_from_proto(wait: v1::WaitProgram) -> Result<Wait, Error> {
    Ok(Wait {
        conditions: convert_each(wait.conditions, "wait.conditions", condition_from_proto)?,
        every: optional_duration(wait.every, "wait.every")?.unwrap_or(Wait::until(Vec::new()).every),
        timeout: optional_duration(wait.timeout, "wait.timeout")?,
        runs_anyway: wait.runs_anyway,
        skips: wait.skips,
    })
}

fn entry_from_proto(entry: Option<Entry>) -> Result<PythonEntry, Error> {
    match entry {
        Some(Entry::Script(path)) => Ok(PythonEntry::Script(path)),
        Some(Entry::Module(name)) => Ok(PythonEntry::Module(name)),
        Some(Entry::Code(text)) => Ok(PythonEntry::Code(text)),
        None => Err(Error::at("python.entry", ErrorKind::Missing)),
    }
}

fn condition_from_proto(condition: v1::Condition) -> Result<Condition, Error> {
    Ok(Condition {
        kind: ConditionKind::from_proto(condition.kind, "kind")?,
        subject: parse_template(&condition.subject, "subject")?,
        settings: option_tree::from_proto(condition.settings, "settings")?,
    })
}

pub(super) fn settings_from_proto(
    settings: Vec<v1::EnvTemplate>,
    field: &str,
) -> Result<Vec<(String, Template)>, Error> {
    convert_each(settings, field, |setting| Ok((setting.name, parse_template(&setting.value, "value")?)))
}

pub(super) fn settings_to_proto(settings: &[(String, Template)]) -> Vec<v1::EnvTemplate> {
    let setting =
        |(name, value): &(String, Template)| v1::EnvTemplate { name: name.clone(), value: value.to_string() };
    settings.iter().map(setting).collect()
}

pub(super) fn container_from_proto(container: &v1::ContainerProgram) -> Result<Container, Error> {
    let port = |number: u32, field: &str| narrow(number, u16::MAX.into(), field);
    Ok(Container {
        pull_secret: container.pull_secret.clone(),
        entrypoint: match container.entrypoint.as_slice() {
            [] => None,
            words => Some(Container::normalize_entrypoint(words.to_vec())),
        },
        work_dir: Some(container.work_dir.clone()).filter(|dir| !dir.is_empty()),
        tmpfs: container.tmpfs.clone(),
        shared_memory: container.shared_memory_bytes,
        ports: convert_each(container.ports.clone(), "ports", |published| {
            Ok(Port {
                name: published.name,
                container: port(published.container, "container")?,
                node: published.node.map(|node| port(node, "node")).transpose()?,
                udp: published.udp,
            })
        })?,
    })
}

fn port_to_proto(port: &Port) -> v1::Port {
    let Port { name, container, node, udp } = port.clone();
    v1::Port { name, container: container.into(), node: node.map(u32::from), udp }
}

pub(super) fn to_proto(task: &TaskSpec) -> Program {
    match &task.program {
        ProgramSpec::Exec { command } => Program::Exec(v1::ExecProgram { command: to_strings(command) }),
        ProgramSpec::Container { image, command } => {
            Program::Container(container_to_proto(image, command, &task.container))
        }
        ProgramSpec::Python { python, args } => Program::Python(python_to_proto(python, args)),
        ProgramSpec::Fake(fake) => Program::Fake(v1::FakeProgram {
            runs_for: Some(duration_to_proto(fake.runs_for)),
            fail_first: fake.fail_first,
            exit_code: fake.exit_code,
            output: fake.output.clone(),
        }),
        ProgramSpec::Transfer(Transfer { from, to, options, only }) => {
            Program::Transfer(v1::TransferProgram {
                from: from.to_string(),
                to: to.to_string(),
                options: option_tree::to_proto(options),
                only: only.clone().map(|only| match only {
                    Inspection::Plan => Only::Plan(v1::TransferPlan {}),
                    Inspection::Verify { data_version } => {
                        Only::Verify(v1::TransferVerification { data_version })
                    }
                }),
            })
        }
        ProgramSpec::Remote(remote) => {
            Program::Remote(v1::RemoteProgram { settings: option_tree::to_proto(&remote.settings) })
        }
        ProgramSpec::Sql(sql) => Program::Sql(v1::SqlProgram {
            connection: sql.connection.clone(),
            statements: to_strings(&sql.statements),
            autocommit: !sql.transaction,
        }),
        ProgramSpec::Control(control) => control_to_proto(control),
        ProgramSpec::Wait(wait) => {
            let condition = |condition: &Condition| v1::Condition {
                kind: condition.kind.to_proto(),
                subject: condition.subject.to_string(),
                settings: option_tree::to_proto(&condition.settings),
            };
            Program::Wait(v1::WaitProgram {
                conditions: wait.conditions.iter().map(condition).collect(),
                every: Some(duration_to_proto(wait.every)),
                timeout: wait.timeout.map(duration_to_proto),
                runs_anyway: wait.runs_anyway,
                skips: wait.skips,
            })
        }
    }
}

fn container_to_proto(image: &Template, command: &[Template], container: &Container) -> v1::ContainerProgram {
    let Container { entrypoint, work_dir, tmpfs, shared_memory, ports, pull_secret } = container;
    v1::ContainerProgram {
        image: image.to_string(),
        command: to_strings(command),
        // An empty list means "unset" in protobuf, so one empty word stands for a cleared entrypoint.
        entrypoint: match entrypoint.as_deref() {
            None => Vec::new(),
            Some([]) => vec![String::new()],
            Some(words) => words.to_vec(),
        },
        work_dir: work_dir.clone().unwrap_or_default(),
        tmpfs: tmpfs.clone(),
        shared_memory_bytes: *shared_memory,
        ports: ports.iter().map(port_to_proto).collect(),
        pull_secret: pull_secret.clone(),
    }
}

fn python_to_proto(python: &Python, args: &[Template]) -> v1::PythonProgram {
    v1::PythonProgram {
        entry: Some(match python.entry.clone() {
            PythonEntry::Script(path) => Entry::Script(path),
            PythonEntry::Module(name) => Entry::Module(name),
            PythonEntry::Code(text) => Entry::Code(text),
        }),
        args: to_strings(args),
        requirements: python.requirements.clone(),
        preload: python.preload.clone(),
        dependencies: python.dependencies.clone(),
        index: python.index.clone().map(|index| v1::PackageIndex {
            url: index.url,
            username: index.username,
            password_secret: index.password_secret,
        }),
    }
}

fn control_to_proto(control: &Control) -> Program {
    match control {
        Control::Approval(approval) => Program::Approval(v1::ApprovalProgram {
            message: approval.message.to_string(),
            role: approval.role.to_proto(),
            on_timeout: approval.on_timeout.to_proto(),
        }),
        Control::Message(message) => Program::Notify(v1::NotifyProgram {
            channel: message.channel.clone(),
            to: message.to.iter().map(ToString::to_string).collect(),
            subject: message.subject.to_string(),
            text: message.text.to_string(),
        }),
        Control::Job(job) => Program::Job(v1::JobProgram {
            name: job.name.clone(),
            params: settings_to_proto(&job.params),
            outputs_from: job.outputs_from.clone(),
            detached: job.detached,
        }),
        Control::Group(Boundary::Entry) => Program::GroupEntry(v1::GroupBoundary {}),
        Control::Group(Boundary::Exit) => Program::GroupExit(v1::GroupBoundary {}),
        Control::Await(awaited) => Program::WaitForRun(v1::AwaitProgram {
            job: awaited.job.clone(),
            date: awaited.date.as_ref().map(ToString::to_string),
        }),
        Control::Delay(delay) => Program::Delay(duration_to_proto(*delay)),
    }
}

fn to_strings(templates: &[Template]) -> Vec<String> {
    templates.iter().map(Template::to_string).collect()
}
