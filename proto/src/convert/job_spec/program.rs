//! Conversions of the executor-specific parts of a task.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    CONDITIONS_MAX, Condition, ConditionKind, Container, FakeProgram, OPTIONS_MAX, PORTS_MAX, Port,
    ProgramSpec, Remote, TaskSpec, Transfer, Wait,
};
use berth_types::model::OUTPUT_BYTES_MAX;
use berth_types::name::NameKind;

use super::{parse_duration, parse_template};
use crate::convert::field::{check_len, check_name, check_range, check_text, convert_each, narrow};
use crate::convert::{Error, ErrorKind};
use crate::v1;

pub(super) fn from_proto(program: v1::task_spec::Program) -> Result<ProgramSpec, Error> {
    match program {
        v1::task_spec::Program::Exec(exec) => {
            if exec.command.is_empty() {
                return Err(Error::at("exec.command", ErrorKind::Missing));
            }
            let command = convert_each(exec.command, "command", |text| parse_template(&text, ""))
                .map_err(|error| error.in_field("exec"))?;
            exec.image.iter().try_for_each(|image| check_name(image, NameKind::Object, "exec.image"))?;
            Ok(ProgramSpec::Exec { command, image: exec.image })
        }
        v1::task_spec::Program::Docker(docker) => {
            if docker.image.is_empty() {
                return Err(Error::at("docker.image", ErrorKind::Missing));
            }
            let image = parse_template(&docker.image, "docker.image")?;
            let command = convert_each(docker.command, "command", |text| parse_template(&text, ""))
                .map_err(|error| error.in_field("docker"))?;
            Ok(ProgramSpec::Docker { image, command })
        }
        v1::task_spec::Program::Fake(fake) => {
            check_text(&fake.output, OUTPUT_BYTES_MAX, "fake.output")?;
            Ok(ProgramSpec::Fake(FakeProgram {
                runs_for: parse_duration(fake.runs_for_ms, 0, "fake.runs_for_ms")?,
                fail_first: fake.fail_first,
                exit_code: fake.exit_code,
                output: fake.output,
            }))
        }
        v1::task_spec::Program::Transfer(transfer) => transfer_from_proto(transfer)
            .map(ProgramSpec::Transfer)
            .map_err(|error| error.in_field("transfer")),
        v1::task_spec::Program::Wait(wait) => {
            wait_from_proto(wait).map(ProgramSpec::Wait).map_err(|error| error.in_field("wait"))
        }
        v1::task_spec::Program::Remote(remote) => {
            let settings =
                settings_from_proto(remote.settings, "settings").map_err(|error| error.in_field("remote"))?;
            let remote = Remote { settings };
            match remote.validation_error() {
                Some(problem) => Err(Error::at("remote", ErrorKind::Custom(problem))),
                None => Ok(ProgramSpec::Remote(remote)),
            }
        }
    }
}

fn wait_from_proto(wait: v1::WaitProgram) -> Result<Wait, Error> {
    check_len(wait.conditions.len(), CONDITIONS_MAX, "conditions")?;
    if wait.conditions.is_empty() {
        return Err(Error::at("conditions", ErrorKind::Missing));
    }
    let conditions = convert_each(wait.conditions, "conditions", |condition| {
        let kind = ConditionKind::ALL
            .into_iter()
            .chain([ConditionKind::New])
            .find(|kind| kind.as_str() == condition.kind);
        let kind = kind.ok_or_else(|| Error::at("kind", ErrorKind::Invalid("unknown condition kind")))?;
        let subject = parse_template(&condition.subject, "subject")?;
        if let Some(problem) = kind.subject_error(&subject) {
            return Err(Error::at("subject", ErrorKind::Custom(problem)));
        }
        check_len(condition.settings.len(), CONDITIONS_MAX, "settings")?;
        let settings = condition.settings.into_iter().map(|setting| (setting.name, setting.value));
        Ok(Condition { kind, subject, settings: settings.collect() })
    })?;
    let timeout = wait.timeout_ms.map(|ms| parse_duration(ms, 1, "timeout_ms")).transpose()?;
    Ok(Wait {
        conditions,
        every: parse_duration(wait.every_ms, 1000, "every_ms")?,
        timeout,
        runs_anyway: wait.runs_anyway,
        skips: wait.skips,
    })
}

fn transfer_from_proto(transfer: v1::TransferProgram) -> Result<Transfer, Error> {
    let location = |text: &str, field: &str, validate: fn(&Template) -> Option<String>| {
        let location = parse_template(text, field)?;
        match validate(&location) {
            Some(problem) => Err(Error::at(field, ErrorKind::Custom(problem))),
            None => Ok(location),
        }
    };
    let transfer = Transfer {
        from: location(&transfer.from, "from", Transfer::location_error)?,
        to: location(&transfer.to, "to", Transfer::destination_error)?,
        options: settings_from_proto(transfer.options, "options")?,
    };
    transfer.check_options().map_err(|error| Error::at("options", ErrorKind::Custom(error.message)))?;
    Ok(transfer)
}

fn settings_from_proto(
    settings: Vec<v1::EnvTemplate>,
    field: &'static str,
) -> Result<Vec<(String, Template)>, Error> {
    check_len(settings.len(), OPTIONS_MAX, field)?;
    convert_each(settings, field, |setting| {
        let is_name_char = |c: char| c.is_ascii_lowercase() || c == '_';
        if setting.name.split('.').all(|part| !part.is_empty() && part.chars().all(is_name_char)) {
            Ok((setting.name, parse_template(&setting.value, "value")?))
        } else {
            Err(Error::at("name", ErrorKind::Invalid("invalid setting name")))
        }
    })
}

pub(super) fn settings_to_proto(settings: &[(String, Template)]) -> Vec<v1::EnvTemplate> {
    let setting =
        |(name, value): &(String, Template)| v1::EnvTemplate { name: name.clone(), value: value.to_string() };
    settings.iter().map(setting).collect()
}

pub(super) fn container_from_proto(docker: &v1::DockerProgram) -> Result<Container, Error> {
    for (count, field) in [
        (docker.entrypoint.len(), "entrypoint"),
        (docker.tmpfs.len(), "tmpfs"),
        (docker.ports.len(), "ports"),
    ] {
        check_len(count, PORTS_MAX, field)?;
    }
    let port = |number: u32, field: &str| {
        check_range(u64::from(number), 1, u64::from(u16::MAX), field)?;
        narrow(number, u32::from(u16::MAX), field)
    };
    Ok(Container {
        entrypoint: docker.entrypoint.clone(),
        work_dir: Some(docker.work_dir.clone()).filter(|dir| !dir.is_empty()),
        tmpfs: docker.tmpfs.clone(),
        shared_memory: docker.shared_memory_bytes,
        writable: docker.writable,
        ports: convert_each(docker.ports.clone(), "ports", |published| {
            check_name(&published.name, NameKind::Object, "name")?;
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

pub(super) fn to_proto(task: &TaskSpec) -> v1::task_spec::Program {
    let Container { entrypoint, work_dir, tmpfs, shared_memory, writable, ports } = &task.container;
    let to_strings = |command: &[Template]| command.iter().map(Template::to_string).collect();
    match &task.program {
        ProgramSpec::Exec { command, image } => v1::task_spec::Program::Exec(v1::ExecProgram {
            command: to_strings(command),
            image: image.clone(),
        }),
        ProgramSpec::Docker { image, command } => v1::task_spec::Program::Docker(v1::DockerProgram {
            image: image.to_string(),
            command: to_strings(command),
            entrypoint: entrypoint.clone(),
            work_dir: work_dir.clone().unwrap_or_default(),
            tmpfs: tmpfs.clone(),
            shared_memory_bytes: *shared_memory,
            writable: *writable,
            ports: ports.iter().map(port_to_proto).collect(),
        }),
        ProgramSpec::Fake(fake) => v1::task_spec::Program::Fake(v1::FakeProgram {
            runs_for_ms: fake.runs_for.0,
            fail_first: fake.fail_first,
            exit_code: fake.exit_code,
            output: fake.output.clone(),
        }),
        ProgramSpec::Transfer(Transfer { from, to, options }) => {
            v1::task_spec::Program::Transfer(v1::TransferProgram {
                from: from.to_string(),
                to: to.to_string(),
                options: settings_to_proto(options),
            })
        }
        ProgramSpec::Remote(remote) => v1::task_spec::Program::Remote(v1::RemoteProgram {
            settings: settings_to_proto(&remote.settings),
        }),
        ProgramSpec::Wait(wait) => {
            let setting =
                |(name, value): &(String, String)| v1::Setting { name: name.clone(), value: value.clone() };
            let condition = |condition: &Condition| v1::Condition {
                kind: condition.kind.as_str().to_owned(),
                subject: condition.subject.to_string(),
                settings: condition.settings.iter().map(setting).collect(),
            };
            v1::task_spec::Program::Wait(v1::WaitProgram {
                conditions: wait.conditions.iter().map(condition).collect(),
                every_ms: wait.every.0,
                timeout_ms: wait.timeout.map(|timeout| timeout.0),
                runs_anyway: wait.runs_anyway,
                skips: wait.skips,
            })
        }
    }
}
