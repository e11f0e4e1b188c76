//! Serializes the fields of a task that do not depend on other tasks.
//!
//! The result is a tree that is either printed as YAML or compared in a diff, as `Purpose` says. The builder
//! methods `optional`, `non_empty` and `flag` omit a field that is `None`, empty or false. Structs are
//! destructured without `..`, so that a new field does not compile until it is written here.

use berth_types::job_spec::Message;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Approval, AwaitedRun, ChildJob, Container, Control, FakeProgram, FileContent, OnDisconnect, PackageIndex,
    PlacementOptions, Port, ProgramSpec, Python, Retry, SecurityOptions, Spread, StopOptions, StopScope,
    TaskFile, TaskSpec, VolumeMount,
};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Millis;

use super::node::{Map, Node, list, plain, quoted};
use super::{Purpose, milli, permits, service, size, transfer};
use crate::diagnostic::wording::{double_quote, escape};

/// Returns the fields of a task. `members` is empty unless the task is the entry of a group.
pub(super) fn fields(task: &TaskSpec, members: Vec<Map>, purpose: Purpose) -> Map {
    let TaskSpec {
        program,
        container,
        resources,
        memory_max,
        cpu_max,
        disk_max,
        processes,
        env,
        retry,
        runtime,
        on_disconnect,
        constraints,
        volumes,
        files,
        one_per_node,
        security,
        service,
        // `Tasks::fields` writes the fields that are ignored here.
        placement: PlacementOptions { gang, gang_timeout, spread, semaphores, max_parallel: _ },
        name: _,
        after: _,
        trigger: _,
        flow: _,
        role: _,
        count: _,
    } = task;

    let StopOptions { signal, scope } = runtime.stop;
    let runs_on_node = task.executor().is_some();
    let (executor, settings) = executor(program, container, members);
    let requests: Map = resources.iter().map(|(name, amount)| request(name, *amount)).collect();
    let resources = requests
        .optional("memory_max", memory_max.map(size))
        .optional("cpu_max", cpu_max.map(|max| plain(format_args!("{max}m"))))
        .optional("disk_max", disk_max.map(size))
        .optional("processes", processes.map(plain));

    Map::new()
        .non_empty("semaphores", permits(semaphores))
        .field(executor, settings)
        .optional("resources", runs_on_node.then_some(resources))
        .non_empty("env", Node::BlockMap(Map::named(env.iter().map(|(name, value)| (name, quoted(value))))))
        .optional("retry", (*retry != program.default_retry()).then(|| retry_policy(retry)))
        .optional("timeout", runtime.timeout.map(plain))
        .optional("stop_grace", runs_on_node.then(|| plain(runtime.stop_grace)))
        .optional("stop_signal", signal.map(|signal| plain(signal.as_str())))
        .optional("stop_scope", (scope != StopScope::default()).then(|| plain(scope.as_str())))
        .optional("network", runtime.network.map(|network| plain(network.as_str())))
        .optional("api", runtime.api.map(plain))
        .optional("on_disconnect", on_disconnect.map(disconnect_policy))
        .non_empty("constraints", list(constraints, quoted))
        .non_empty("volumes", list(volumes, volume))
        .non_empty("files", Node::BlockMap(Map::named(files.iter().map(|entry| file(entry, purpose)))))
        .optional("distinct", one_per_node.then(|| plain("node")))
        .optional("spread", spread.as_ref().map(spread_policy))
        .flag("gang", *gang)
        .optional("gang_timeout", gang_timeout.map(plain))
        .non_empty("security", privileges(security))
        .chain(service.as_deref().map(service::process_fields).unwrap_or_default())
}

fn executor(program: &ProgramSpec, container: &Container, members: Vec<Map>) -> (&'static str, Node) {
    let (key, fields) = match program {
        ProgramSpec::Exec { command } => ("exec", Map::new().field("command", list(command, quoted))),
        ProgramSpec::Container { image, command } => {
            ("container", container_fields(image, command, container))
        }
        ProgramSpec::Fake(program) => ("fake", fake(program)),
        ProgramSpec::Python { python: program, args } => ("python", python(program, args)),
        ProgramSpec::Transfer(transfer) => ("transfer", transfer::transfer(transfer)),
        ProgramSpec::Remote(remote) => ("remote", transfer::remote(remote)),
        ProgramSpec::Sql(sql) => ("sql", transfer::sql(sql)),
        ProgramSpec::Wait(wait) => ("wait", transfer::wait(wait)),
        ProgramSpec::Control(Control::Approval(request)) => ("approval", approval(request)),
        ProgramSpec::Control(Control::Await(AwaitedRun { job, date })) => {
            ("wait_for_run", Map::new().field("job", quoted(job)).optional("date", date.as_ref().map(quoted)))
        }
        ProgramSpec::Control(Control::Message(content)) => ("notify", message(content)),
        ProgramSpec::Control(Control::Job(child)) => ("job", child_job(child)),
        ProgramSpec::Control(Control::Delay(delay)) => return ("delay", plain(delay)),
        ProgramSpec::Control(Control::Group(_)) => return ("tasks", Node::BlockList(members)),
    };
    (key, fields.into())
}

fn container_fields(image: &Template, command: &[Template], container: &Container) -> Map {
    let Container { entrypoint, work_dir, tmpfs, shared_memory, ports, pull_secret } = container;
    let ports = ports.iter().map(|Port { name, container, node, udp }| {
        let node = node.map(|node| format!("{node}:")).unwrap_or_default();
        let protocol = if *udp { "/udp" } else { "" };
        (name, quoted(format_args!("{node}{container}{protocol}")))
    });

    Map::new()
        .field("image", quoted(image))
        .non_empty("command", list(command, quoted))
        .optional("pull_secret", pull_secret.as_ref().map(quoted))
        .optional("entrypoint", entrypoint.as_ref().map(|words| list(words, quoted)))
        .optional("work_dir", work_dir.as_ref().map(quoted))
        .non_empty("tmpfs", list(tmpfs, quoted))
        .optional("shared_memory", shared_memory.map(size))
        .non_empty("ports", Map::named(ports))
}

fn fake(FakeProgram { runs_for, fail_first, exit_code, output }: &FakeProgram) -> Map {
    Map::new()
        .field("runs_for", plain(runs_for))
        .field("fail_first", plain(fail_first))
        .field("exit_code", plain(exit_code))
        .field("output", quoted(output))
}

fn python(Python { entry, requirements, dependencies, index, preload }: &Python, args: &[Template]) -> Map {
    let index = index.as_ref().map(|PackageIndex { url, username, password_secret }| {
        let password = password_secret.as_ref().map(|name| quoted(format_args!("${{secrets.{name}}}")));
        Map::new()
            .field("url", quoted(url))
            .optional("username", username.as_ref().map(quoted))
            .optional("password", password)
    });

    let (key, value) = entry.field();
    Map::new()
        .field(key, quoted(value))
        .non_empty("args", list(args, quoted))
        .non_empty("requirements", list(requirements, quoted))
        .optional("dependencies", dependencies.as_ref().map(quoted))
        .optional("index", index)
        .non_empty("preload", list(preload, quoted))
}

fn approval(Approval { message, role, on_timeout }: &Approval) -> Map {
    Map::new()
        .non_empty("message", quoted(message))
        .field("role", plain(role))
        .field("on_timeout", plain(on_timeout.as_str()))
}

fn message(Message { channel, to, subject, text }: &Message) -> Map {
    Map::new()
        .field("channel", quoted(channel))
        .non_empty("to", list(to, quoted))
        .non_empty("subject", quoted(subject))
        .field("text", quoted(text))
}

fn child_job(ChildJob { name, params, outputs_from, detached }: &ChildJob) -> Map {
    Map::new()
        .field("name", quoted(name))
        .non_empty("params", Map::named(params.iter().map(|(name, value)| (name, quoted(value)))))
        .optional("outputs_from", outputs_from.as_ref().map(quoted))
        .optional("wait", detached.then(|| plain(false)))
}

fn request(resource: &str, amount: u64) -> (String, Node) {
    let amount = match resource {
        MEMORY => size(amount),
        CPU if !amount.is_multiple_of(1000) => plain(format_args!("{amount}m")),
        _ => plain(milli(amount)),
    };

    let is_plain = resource.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    let key = if is_plain { resource.to_owned() } else { double_quote(resource) };
    (key, amount)
}

fn retry_policy(Retry { max_attempts, initial, factor_milli, max, jitter, on, not_on }: &Retry) -> Map {
    let backoff = Map::new()
        .field("initial", plain(initial))
        .field("factor", plain(milli(u64::from(*factor_milli))))
        .field("max", plain(max))
        .optional("jitter", (*jitter != Millis(0)).then(|| plain(jitter)));

    Map::new()
        .field("max_attempts", plain(max_attempts))
        .field("backoff", backoff)
        .non_empty("on", list(on, plain))
        .non_empty("not_on", list(not_on, plain))
}

fn disconnect_policy(policy: OnDisconnect) -> Node {
    match policy {
        OnDisconnect::KeepRunning => plain("keep_running"),
        OnDisconnect::Replace => plain("replace"),
        OnDisconnect::StopAfter(duration) => Map::new().field("stop_after", plain(duration)).into(),
    }
}

fn volume(VolumeMount { name, path, read_only, shared }: &VolumeMount) -> Map {
    Map::new()
        .field("name", quoted(name))
        .field("path", quoted(path))
        .field("read_only", plain(read_only))
        .flag("shared", *shared)
}

fn file(TaskFile { path, executable, content }: &TaskFile, purpose: Purpose) -> (&String, Node) {
    let mode = Map::new().field("executable", plain(executable));
    let content = match content {
        FileContent::Text(text) => {
            let text = text.to_string();
            if purpose == Purpose::Document && fits_block(&text) {
                return (path, Node::BlockMap(mode.field("text", Node::BlockText(text))));
            }
            Map::new().field("text", quoted(text))
        }
        FileContent::Output { reference, directory, unpack } => Map::new()
            .field(if *directory { "outputs" } else { "output" }, quoted(reference))
            .flag("unpack", *unpack),
        FileContent::Download { url, sha256, unpack } => Map::new()
            .field("url", quoted(url))
            .field("checksum", quoted(format_args!("sha256:{sha256}")))
            .field("unpack", plain(unpack)),
    };
    (path, content.chain(mode).into())
}

/// Returns true if the text has several lines, and a block scalar preserves it exactly.
///
/// That requires printable text with no white space at either end, except for exactly one final newline.
fn fits_block(text: &str) -> bool {
    let is_printable = text.split(['\n', '\t']).all(|part| escape(part) == part);
    is_printable && text.strip_suffix('\n') == Some(text.trim()) && text.trim().contains('\n')
}

fn spread_policy(Spread { over, shares }: &Spread) -> Map {
    let shares = Map::named(shares.iter().map(|(value, share)| (value, plain(share))));
    Map::new().field("over", quoted(over)).field("shares", shares)
}

fn privileges(security: &SecurityOptions) -> Map {
    let SecurityOptions { user, capabilities, devices, disable_seccomp, privileged } = security;
    Map::new()
        .optional("user", user.map(plain))
        .non_empty("capabilities", list(capabilities, quoted))
        .non_empty("devices", list(devices, quoted))
        .flag("disable_seccomp", *disable_seccomp)
        .flag("privileged", *privileged)
}
