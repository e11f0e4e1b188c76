//! Serializes a job as canonical YAML, which parses back to the same job.

mod transfer;
mod data;
pub(crate) mod diff;
mod schedule;
mod service;
mod tasks;
mod tenancy;

use std::fmt::Write;

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Approval, CatchUp, ChildJob, Container, Control, Deadline, Events, FailureKind, FakeProgram, FileContent,
    JobKind, JobSpec, Metadata, Notify, OnDisconnect, Param, Permits, Port, ProgramSpec, Python, Retry,
    SecurityOptions, StopScope, StopSignal, TaskFile, TaskSpec, UpstreamJobs, UpstreamResult, VolumeMount,
};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Millis;

use crate::diagnostic::wording::{double_quote, escape};
use crate::shape::amount::MEMORY_UNITS;
use crate::shape::job::API_VERSION;

pub(crate) use data::data_fields;
pub(crate) use tasks::count_field;

pub use schedule::schedule_fields;

/// Returns the job as canonical YAML. Rarely used fields are omitted if they have their default value.
pub fn to_yaml(job: &JobSpec) -> String {
    let mut text = String::new();
    let kind = kind(job);
    let mut line = |indent: usize, words: &str| {
        let _ = writeln!(text, "{:indent$}{words}", "");
    };
    line(0, &format!("apiVersion: {API_VERSION}"));
    line(0, &format!("kind: {kind}"));
    line(0, &format!("name: {}", double_quote(&job.name)));
    line(0, &format!("tenant: {}", double_quote(&job.tenant)));
    job.for_each_tenant().into_iter().for_each(|children| line(0, &tenancy::to_yaml(children)));
    for (field, text) in metadata_fields(&job.metadata) {
        text.into_iter().for_each(|text| line(0, &format!("{field}: {text}")));
    }
    line(0, &format!("priority: {}", job.priority));
    if let Some(schedule) = &job.schedule {
        let mut fields = schedule_fields(schedule);
        // These jobs have a different default for `catch_up`, so write the value explicitly.
        if (job.data.is_some() || job.depends_on_past) && schedule.catch_up == CatchUp::default() {
            fields.push(("catch_up", schedule.catch_up.missed.as_str().to_owned()));
        }
        line(0, &format!("schedule: {}", schedule::flow_map(&fields)));
    }
    if let Some(concurrency) = schedule::concurrency(job) {
        line(0, &format!("concurrency: {concurrency}"));
    }
    if job.depends_on_past {
        line(0, "depends_on_past: true");
    }
    if let Some(after @ UpstreamJobs { join, on, allow_gaps, .. }) = &job.after {
        let jobs = list(after.entries().iter().map(|job| double_quote(job)));
        let on =
            if *on == UpstreamResult::default() { String::new() } else { format!(", on: {}", on.as_str()) };
        let gaps = if *allow_gaps { ", allow_gaps: true" } else { "" };
        line(0, &format!("after: {{ jobs: {jobs}, join: {}{on}{gaps} }}", join.as_str()));
    }
    if let Some(timeout) = job.timeout {
        line(0, &format!("timeout: {timeout}"));
    }
    if !job.semaphores.is_empty() {
        line(0, &format!("semaphores: {}", semaphores(&job.semaphores)));
    }
    if let Some(timeout) = job.queue_timeout {
        line(0, &format!("queue_timeout: {timeout}"));
    }
    if let Some(timeout) = job.cleanup_timeout {
        line(0, &format!("cleanup_timeout: {timeout}"));
    }
    for (field, text) in data_fields(job) {
        text.into_iter().for_each(|text| line(0, &format!("{field}: {text}")));
    }
    let params = || job.params.iter().filter(|param| job.events.is_none() || **param != Events::param());
    if params().next().is_some() {
        line(0, "params:");
    }
    for Param { name, kind, default, description, options } in params() {
        let default = default.as_ref().map(|value| format!(", default: {}", template(value)));
        let about =
            (!description.is_empty()).then(|| format!(", description: {}", double_quote(description)));
        let options = (!options.is_empty()).then(|| format!(", options: {}", literals(options)));
        let rest = options.unwrap_or_default() + &default.unwrap_or_default() + &about.unwrap_or_default();
        line(2, &format!("{}: {{ type: {}{rest} }}", double_quote(name), kind.as_str()));
    }
    if let Some(notify) = &job.notify {
        line(0, &format!("notify: {}", list(notify.iter().map(channel))));
    }
    if let Some(Deadline { after, cancel }) = &job.deadline {
        line(0, &format!("deadline: {{ after: {after}, cancel: {cancel} }}"));
    }
    if let Some(task) = job.instance_task() {
        for (field, value) in service::document_fields(job, task) {
            // Nested lines are indented for an entry of `tasks`.
            line(0, &task_field(task, field, value).replace("\n    ", "\n"));
        }
        return text;
    }
    tasks::write(job, &mut text);
    text
}

fn kind(job: &JobSpec) -> &'static str {
    match job.kind() {
        JobKind::Job => "Job",
        JobKind::Service => "Service",
    }
}

/// Returns the key of the list that holds a task.
fn list_of(task: &TaskSpec) -> &'static str {
    if task.service.is_some() { "services" } else { task.role.as_str() }
}

/// Formats one of the pairs of [`task_fields`].
fn task_field(task: &TaskSpec, field: &str, value: String) -> String {
    let value = if field == "files" { task.files.iter().map(readable_file).collect() } else { value };
    // Multi-line values, such as `env`, start on the next line.
    let space = if value.is_empty() || value.starts_with('\n') { "" } else { " " };
    format!("{field}:{space}{value}")
}

/// Returns (spec key, YAML value) pairs. A field that is not set has no value.
fn metadata_fields(
    Metadata { description, owner, labels }: &Metadata,
) -> [(&'static str, Option<String>); 3] {
    let text = |text: &str| (!text.is_empty()).then(|| double_quote(text));
    let pairs = labels.iter().map(|(key, value)| format!("{}: {}", double_quote(key), double_quote(value)));
    [
        ("description", text(description)),
        ("owner", text(owner)),
        ("labels", (!labels.is_empty()).then(|| map(pairs))),
    ]
}

/// Returns a task's fields as (spec key, YAML value) pairs, as written by [`to_yaml`]. `flow` holds those that relate it to
/// other tasks.
fn task_fields(task: &TaskSpec, flow: Vec<(&'static str, String)>) -> Vec<(&'static str, String)> {
    let stop = task.runtime.stop;
    let own = [
        (!task.placement.semaphores.is_empty())
            .then(|| ("semaphores", semaphores(&task.placement.semaphores))),
        Some(program(task)),
        task.executor().map(|_| ("resources", resources(task))),
        (!task.env.is_empty()).then(|| {
            let variables = task.env.iter();
            (
                "env",
                variables
                    .map(|(name, value)| format!("\n      {}: {}", double_quote(name), template(value)))
                    .collect(),
            )
        }),
        (task.retry != task.program.default_retry()).then(|| ("retry", retry(&task.retry))),
        task.runtime.timeout.map(|timeout| ("timeout", timeout.to_string())),
        task.executor().map(|_| ("stop_grace", task.runtime.stop_grace.to_string())),
        (stop.signal != StopSignal::default()).then(|| ("stop_signal", stop.signal.as_str().to_owned())),
        (stop.scope != StopScope::default()).then(|| ("stop_scope", stop.scope.as_str().to_owned())),
        task.runtime.network.map(|network| ("network", network.as_str().to_owned())),
        task.on_disconnect.map(|policy| {
            let text = match policy {
                OnDisconnect::KeepRunning => "keep_running".to_owned(),
                OnDisconnect::Replace => "replace".to_owned(),
                OnDisconnect::StopAfter(duration) => format!("{{ stop_after: {duration} }}"),
            };
            ("on_disconnect", text)
        }),
        (!task.constraints.is_empty()).then(|| {
            (
                "constraints",
                list(task.constraints.iter().map(|constraint| double_quote(&constraint.to_string()))),
            )
        }),
        (!task.volumes.is_empty()).then(|| ("volumes", list(task.volumes.iter().map(volume)))),
        (!task.files.is_empty()).then(|| ("files", task.files.iter().map(file).collect())),
        task.one_per_node.then(|| ("distinct", "node".to_owned())),
        task.placement.spread.as_ref().map(|spread| {
            let shares =
                map(spread.shares.iter().map(|(value, share)| format!("{}: {share}", double_quote(value))));
            ("spread", format!("{{ over: {}, shares: {shares} }}", double_quote(&spread.over)))
        }),
        task.placement.gang.map(|_| ("gang", "true".to_owned())),
        task.placement.gang.map(|timeout| ("gang_timeout", timeout.to_string())),
        (!task.security.is_default()).then(|| ("security", security(&task.security))),
    ];
    let of_service = task.service.as_deref().into_iter().flat_map(service::process_fields);
    flow.into_iter().chain(own.into_iter().flatten()).chain(of_service).collect()
}

/// Formats a file as a single line.
fn file(file: &TaskFile) -> String {
    let content = match &file.content {
        FileContent::Text(text) => format!("text: {}", template(text)),
        FileContent::Output { reference, directory: false } => format!("output: {}", template(reference)),
        FileContent::Output { reference, directory: true } => format!("outputs: {}", template(reference)),
        FileContent::Download { url, sha256, unpack } => {
            format!("url: {}, checksum: \"sha256:{sha256}\", unpack: {unpack}", template(url))
        }
    };
    format!("\n      {}: {{ {content}, executable: {} }}", double_quote(&file.path), file.executable)
}

/// Formats a multi-line file as a block scalar if that round-trips exactly, and as a single line otherwise.
fn readable_file(task_file: &TaskFile) -> String {
    let TaskFile { path, executable, content: FileContent::Text(text) } = task_file else {
        return file(task_file);
    };
    let text = text.to_string();
    let is_plain = text.split(['\n', '\t']).all(|part| escape(part) == part);
    if !is_plain || text.strip_suffix('\n') != Some(text.trim()) || !text.trim().contains('\n') {
        return file(task_file);
    }
    let indented = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("\n          {line}") };
    let lines: String = text.lines().map(indented).collect();
    format!("\n      {}:\n        executable: {executable}\n        text: |{lines}", double_quote(path))
}

fn security(security: &SecurityOptions) -> String {
    let SecurityOptions { user, capabilities, devices, disable_seccomp, privileged } = security;
    let parts = [
        user.map(|user| format!("user: {user}")),
        string_list("capabilities", capabilities),
        string_list("devices", devices),
        disable_seccomp.then(|| "disable_seccomp: true".to_owned()),
        privileged.then(|| "privileged: true".to_owned()),
    ];
    map(parts.into_iter().flatten())
}

fn semaphores(permits: &Permits) -> String {
    map(permits.iter().map(|(name, count)| format!("{}: {count}", double_quote(name))))
}

fn volume(volume: &VolumeMount) -> String {
    let VolumeMount { name, path, read_only, shared } = volume;
    let shared = if *shared { ", shared: true" } else { "" };
    format!(
        "{{ name: {}, path: {}, read_only: {read_only}{shared} }}",
        double_quote(name),
        double_quote(path)
    )
}

fn retry(retry: &Retry) -> String {
    let Retry { max_attempts, initial, factor_milli, max, jitter, on, not_on } = retry;
    let factor = milli(u64::from(*factor_milli));
    let jitter = if *jitter == Millis(0) { String::new() } else { format!(", jitter: {jitter}") };
    let mut text = format!(
        "max_attempts: {max_attempts}, backoff: {{ initial: {initial}, factor: {factor}, max: {max}{jitter} }}"
    );
    for (field, causes) in [("on", on), ("not_on", not_on)] {
        if !causes.is_empty() {
            let _ = write!(text, ", {field}: {}", list(causes.iter().map(FailureKind::to_string)));
        }
    }
    format!("{{ {text} }}")
}

fn channel(notify: &Notify) -> String {
    let name = double_quote(&notify.channel);
    if notify.on.is_empty() {
        return name;
    }
    let on = list(notify.on.iter().map(|trigger| trigger.as_str().to_owned()));
    format!("{{ channel: {name}, on: {on} }}")
}

fn container(container: &Container) -> Vec<String> {
    let Container { entrypoint, work_dir, tmpfs, shared_memory, writable, ports, pull_secret } = container;
    let port = |port: &Port| {
        let node = port.node.map(|node| format!("{node}:")).unwrap_or_default();
        let kind = if port.udp { "/udp" } else { "" };
        format!("{}: {}", double_quote(&port.name), double_quote(&format!("{node}{}{kind}", port.container)))
    };
    [
        pull_secret.as_ref().map(|name| format!("pull_secret: {}", double_quote(name))),
        string_list("entrypoint", entrypoint),
        work_dir.as_ref().map(|dir| format!("work_dir: {}", double_quote(dir))),
        string_list("tmpfs", tmpfs),
        shared_memory.map(|size| format!("shared_memory: {}", bytes(size))),
        writable.then(|| "writable: true".to_owned()),
        (!ports.is_empty()).then(|| format!("ports: {}", map(ports.iter().map(port)))),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn python_program(python: &Python, args: &[Template]) -> String {
    let Python { entry, requirements, dependencies, index } = python;
    let field = |name: &str, value: &str| format!("{name}: {}", double_quote(value));
    let index = index.as_ref().map(|index| {
        let username = index.username.as_ref().map(|name| field("username", name));
        let password =
            index.password_secret.as_ref().map(|name| field("password", &format!("${{secrets.{name}}}")));
        map([field("url", &index.url)].into_iter().chain(username).chain(password))
    });
    let (name, value) = entry.field();
    let fields = [
        Some(field(name, value)),
        (!args.is_empty()).then(|| format!("args: {}", list(args.iter().map(template)))),
        string_list("requirements", requirements),
        dependencies.as_ref().map(|path| field("dependencies", path)),
        index.map(|index| format!("index: {index}")),
    ];
    map(fields.into_iter().flatten())
}

fn program(task: &TaskSpec) -> (&'static str, String) {
    match &task.program {
        ProgramSpec::Exec { command, image } => {
            let image =
                image.as_ref().map(|name| format!("image: {}, ", double_quote(name))).unwrap_or_default();
            ("exec", format!("{{ {image}command: {} }}", list(command.iter().map(template))))
        }
        ProgramSpec::Docker { image, command } => {
            let mut fields = vec![format!("image: {}", template(image))];
            if !command.is_empty() {
                fields.push(format!("command: {}", list(command.iter().map(template))));
            }
            fields.extend(container(&task.container));
            ("docker", map(fields))
        }
        ProgramSpec::Fake(FakeProgram { runs_for, fail_first, exit_code, output }) => {
            let output = double_quote(output);
            let fields = format!("runs_for: {runs_for}, fail_first: {fail_first}, exit_code: {exit_code}");
            ("fake", format!("{{ {fields}, output: {output} }}"))
        }
        ProgramSpec::Python { python, args } => ("python", python_program(python, args)),
        ProgramSpec::Transfer(transfer) => ("transfer", transfer::transfer(transfer)),
        ProgramSpec::Remote(remote) => ("remote", transfer::remote(remote)),
        ProgramSpec::Sql(sql) => ("sql", transfer::sql(sql)),
        ProgramSpec::Wait(wait) => ("wait", transfer::wait(wait)),
        ProgramSpec::Control(Control::Approval(Approval { message, role, on_timeout })) => {
            let message = (!message.is_empty()).then(|| format!("message: {}", template(message)));
            (
                "approval",
                map(message
                    .into_iter()
                    .chain([format!("role: {role}, on_timeout: {}", on_timeout.as_str())])),
            )
        }
        ProgramSpec::Control(Control::Delay(delay)) => ("delay", delay.to_string()),
        ProgramSpec::Control(Control::Await(awaited)) => {
            let date = awaited.date.iter().map(|date| format!("date: {}", template(date)));
            ("wait_for_run", map([format!("job: {}", double_quote(&awaited.job))].into_iter().chain(date)))
        }
        // `tasks::write` continues with the members.
        ProgramSpec::Control(Control::Group(_)) => ("tasks", String::new()),
        ProgramSpec::Control(Control::Job(ChildJob { name, params, outputs_from, detached })) => {
            let values =
                params.iter().map(|(name, value)| format!("{}: {}", double_quote(name), template(value)));
            let mut fields = vec![format!("name: {}", double_quote(name))];
            fields.extend((!params.is_empty()).then(|| format!("params: {}", map(values))));
            fields.extend(outputs_from.as_ref().map(|task| format!("outputs_from: {}", double_quote(task))));
            fields.extend(detached.then(|| "wait: false".to_owned()));
            ("job", map(fields))
        }
    }
}

fn resources(task: &TaskSpec) -> String {
    let mut parts: Vec<String> = Vec::new();
    for (name, &amount) in &task.resources {
        let amount = match name.as_str() {
            MEMORY => bytes(amount),
            CPU if amount % 1000 != 0 => format!("{amount}m"),
            _ => milli(amount),
        };
        parts.push(format!("{}: {amount}", plain_or_quoted(name)));
    }
    parts.extend(task.memory_max.map(|max| format!("memory_max: {}", bytes(max))));
    parts.extend(task.cpu_max.map(|max| format!("cpu_max: {max}m")));
    parts.extend(task.disk_max.map(|max| format!("disk_max: {}", bytes(max))));
    parts.extend(task.processes.map(|limit| format!("processes: {limit}")));
    map(parts)
}

/// Formats a byte count in the largest binary unit that divides it exactly.
pub fn bytes(amount: u64) -> String {
    let (unit, size) = MEMORY_UNITS
        .iter()
        .filter(|(unit, _)| unit.ends_with('i'))
        .find(|(_, size)| amount != 0 && amount.is_multiple_of(*size))
        .copied()
        .unwrap_or(("B", 1));
    format!("{}{unit}", amount / size)
}

/// Formats thousandths as a decimal number.
pub fn milli(amount: u64) -> String {
    let text = format!("{}.{:03}", amount / 1000, amount % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// Formats fields as a flow mapping.
fn map(fields: impl IntoIterator<Item = String>) -> String {
    format!("{{ {} }}", Vec::from_iter(fields).join(", "))
}

fn template(template: &Template) -> String {
    double_quote(&template.to_string())
}

fn literals(values: &[String]) -> String {
    list(values.iter().map(|value| template(&Template::literal(value))))
}

fn plain_or_quoted(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_lowercase() || c == '_') {
        word.to_owned()
    } else {
        double_quote(word)
    }
}

/// Formats a field with a list of strings. Returns `None` if the list is empty.
fn string_list(field: &str, string_list: &[String]) -> Option<String> {
    (!string_list.is_empty())
        .then(|| format!("{field}: {}", list(string_list.iter().map(|text| double_quote(text)))))
}
