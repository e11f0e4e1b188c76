//! Builds the launch spec for one attempt.
//!
//! An attempt is one execution of a task. Its launch spec is all that a node needs to start it: the command,
//! environment, files and limits, with variables such as `${run.dir}` substituted. The spec is not stored.
//! The state machine builds it at placement to detect errors, and the leader builds it again to send it. All
//! rendering is charged to a `Budget`, because a small template can expand to any size.
//!
//! Two kinds of values are left open. Secrets stay as references, which the node fills in. Values from large
//! output lists are in the blob store, which the state machine cannot read. They get placeholders, and
//! `needs_inputs` tells the agent to request the complete spec from a server.
//!
//! Control tasks, such as approvals, run on the servers and have no attempt, but use the same templates.

pub(super) mod render;
mod upstream;
pub(in crate::runs) mod values;

use std::cell::RefCell;
use std::collections::BTreeSet;

use berth_substitution::{Origin, Segment, Syntax};
use berth_types::assignment::{API_TOKEN_SECRET, Part};
use berth_types::assignment::{FileSource, Labels, Launch, LaunchFile, Limits, Program, TenantKey, Volume};
use berth_types::command::ControlInput;
use berth_types::encoding::stored;
use berth_types::job_spec::template::{Variable, unescape_variables};
use berth_types::job_spec::{
    Approval, Control, FileContent, HealthCheck, PROCESSES_DEFAULT, ProgramSpec, PythonEntry, TaskFile,
    TaskRole, TaskSpec, Values, upload,
};
use berth_types::job_spec::{CONNECTION_PREFIX, Message};
use berth_types::model::{Attempt, AttemptState, Node, Run, RunOrigin, Step, TargetWindow, Task, UserIds};
use berth_types::reason::EndReason;
use berth_types::resources::{CPU, MEMORY};

use super::budget::Budget;
use super::{DateFormatter, Error, TEXT_BYTES_MAX, level1, syntax};
use crate::runs::affinity::volume_names;
use crate::runs::images::pinned_digest;
use crate::runs::outputs::{LoadedValues, PageLine};
use crate::runs::run::stop::outcome_of;
use crate::{State, hooks};

/// The work of looking up one variable, in the units of [`Budget::add_work`].
const PIECE_WORK: usize = 16;
/// The memory of an argument apart from its text.
const ARGUMENT_BYTES: usize = 24;
/// The number of characters of a run's ID in the name of an attempt.
const RUN_ID_PREFIX_LEN: usize = 10;

/// The variable from which the CLI and the SDKs take their token.
const TOKEN_ENV: &str = "BERTH_TOKEN";

type EnvValue = fn(&LaunchContext<'_>) -> Result<String, Error>;

/// The environment variables that every attempt has.
const IDENTITY_ENV: [(&str, EnvValue); 9] = [
    ("BERTH_TENANT", |context| Ok(context.tenant.to_owned())),
    ("BERTH_JOB", |context| Ok(context.job.to_owned())),
    ("BERTH_RUN_ID", |context| Ok(context.run.id.to_string())),
    ("BERTH_LOGICAL_DATE", |context| Ok(context.run.logical_date.rfc3339())),
    ("BERTH_TASK", |context| Ok(context.spec.name.clone())),
    ("BERTH_TASK_INDEX", |context| Ok(context.index.to_string())),
    ("BERTH_TASK_COUNT", |context| Ok(context.step.size.to_string())),
    ("BERTH_ATTEMPT", |context| Ok(context.number.to_string())),
    ("BERTH_NODE", |context| context.node_name()),
];
/// An upper bound on the encoded size of [`IDENTITY_ENV`], whose values are names and numbers.
const IDENTITY_ENV_BYTES: usize = 640;

/// Why a launch spec is built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// To be sent to a node, or to be shown.
    Launch,
    /// For `apply`, to see whether its values exist and fit.
    Check,
}

/// The records that supply an attempt's template variables.
pub(super) struct LaunchContext<'a> {
    pub(super) state: &'a State,
    pub(super) purpose: Purpose,
    /// `None` for a control task.
    pub(super) attempt: Option<&'a Attempt>,
    /// The attempt number.
    pub(super) number: u32,
    /// The task's index in its array.
    pub(super) index: u32,
    pub(super) step: &'a Step,
    pub(super) spec: &'a TaskSpec,
    pub(super) run: &'a Run,
    pub(super) tenant: &'a str,
    pub(super) job: &'a str,
    format_date: DateFormatter,
    pub(super) budget: Budget,
    /// The values from large lists, once a server has loaded them.
    pub(super) loaded: Option<&'a LoadedValues>,
    /// The values from large lists that were replaced with placeholders.
    pub(super) deferred: RefCell<BTreeSet<PageLine>>,
}

impl<'a> LaunchContext<'a> {
    pub(super) fn new(
        state: &'a State,
        attempt: &'a Attempt,
        format_date: DateFormatter,
    ) -> LaunchContext<'a> {
        LaunchContext::of_task(state, state.task(attempt.task), attempt, format_date)
    }

    pub(super) fn of_task(
        state: &'a State,
        task: &'a Task,
        attempt: &'a Attempt,
        format_date: DateFormatter,
    ) -> LaunchContext<'a> {
        let context = LaunchContext::without_node(
            state,
            state.step(task.step),
            task.index,
            attempt.number,
            format_date,
        );
        LaunchContext { attempt: Some(attempt), ..context }
    }

    /// Creates the context for attempt `number` of a task that is not placed.
    pub(super) fn without_node(
        state: &'a State,
        step: &'a Step,
        index: u32,
        number: u32,
        format_date: DateFormatter,
    ) -> LaunchContext<'a> {
        let run = state.run(step.run);
        let job = state.job(run.job);
        LaunchContext {
            state,
            purpose: Purpose::Launch,
            attempt: None,
            number,
            index,
            step,
            spec: state.task_spec(step),
            run,
            tenant: &state.tenant(job.tenant).name,
            job: &job.name,
            format_date,
            budget: Budget::new(state.task_spec(step), step),
            loaded: None,
            deferred: RefCell::default(),
        }
    }

    pub(super) fn attempt(&self) -> Result<&Attempt, Error> {
        self.attempt.ok_or(Error::NoNode)
    }

    /// Returns `None` if the attempt has finished and its node was removed.
    fn node(&self) -> Result<Option<&Node>, Error> {
        Ok(self.state.tables().nodes().get(self.attempt()?.node).map(AsRef::as_ref))
    }

    /// Renders the templates of a control task.
    pub(super) fn control_input(&self) -> Result<ControlInput, Error> {
        self.charge_in_advance()?;
        let within =
            |what, bytes, max| if bytes <= max { Ok(()) } else { Err(Error::InputTooLong { what, max }) };

        match self.spec.control().ok_or(Error::NoNode)? {
            Control::Approval(approval) => {
                let message = self.render(&approval.message, Syntax::Verbatim)?;
                within("message", message.len(), Approval::MESSAGE_BYTES_MAX)?;
                Ok(ControlInput::Message(message))
            }
            // The leader turns the text into a date.
            Control::Await(awaited) => {
                let date =
                    awaited.date.as_ref().map(|date| self.render(date, Syntax::Verbatim)).transpose()?;
                Ok(date.map_or(ControlInput::Date(self.run.logical_date), ControlInput::Message))
            }
            Control::Delay(_) => Ok(ControlInput::Delay),
            Control::Message(message) => {
                let to = message.to.iter().map(|address| self.render(address, Syntax::Verbatim));
                let to: Vec<String> = to.collect::<Result<_, _>>()?;
                within("to", to.iter().map(String::len).sum(), Message::RECIPIENTS_BYTES_MAX)?;
                let subject = self.render(&message.subject, Syntax::Verbatim)?;
                within("subject", subject.len(), Message::SUBJECT_BYTES_MAX)?;
                let text = self.render(&message.text, Syntax::Verbatim)?;
                within("text", text.len(), Message::TEXT_BYTES_MAX)?;
                Ok(ControlInput::Notification { to, subject, text })
            }
            Control::Group(_) => Err(Error::NoNode),
            Control::Job(job) => {
                let child = self.state.job_named(self.state.job(self.run.job).tenant, &job.name);
                let child = child.map(|child| self.state.spec(self.state.job(child).spec));
                let params = job.params.iter().map(|(name, value)| {
                    let syntax = syntax::of_param(child.and_then(|child| child.param(name)), value);
                    Ok((name.clone(), self.render(value, syntax)?))
                });
                let params: Values = params.collect::<Result<_, Error>>()?;
                within("params", params.values().map(String::len).sum(), TEXT_BYTES_MAX)?;
                Ok(ControlInput::Params(params))
            }
        }
    }

    pub(super) fn name(&self) -> String {
        let run = self.run.id.to_string();
        format!("{}.{}.{}.{}", &run[..RUN_ID_PREFIX_LEN], self.spec.name, self.index, self.number)
    }

    pub(super) fn launch(&self) -> Result<Launch, Error> {
        let unexpanded = self.spec.unexpanded_variable().map(Error::Unexpanded);
        self.default_if_running(unexpanded.map_or(Ok(()), Err))?;

        let mut launch = self.launch_without_identity()?;
        launch.container.entrypoint = self.entrypoint();
        launch.has_references = self.state.has_secret_references(self.run);
        launch.unescaped_command = self.default_if_running(self.unescaped_command())?;

        let mut env = Vec::with_capacity(IDENTITY_ENV.len() + launch.env.len());
        for (name, value) in IDENTITY_ENV {
            env.push((name.to_owned(), value(self)?));
        }
        env.extend(self.provenance_env());
        env.append(&mut launch.env);

        if let Program::Container { image, .. } = &launch.program {
            launch.image_digest =
                pinned_digest(self.state, self.step.run, image).map(|digest| digest.to_string());
        }
        Ok(Launch { env, ..launch })
    }

    pub(super) fn entrypoint(&self) -> Option<Vec<String>> {
        Some(self.spec.container.entrypoint.as_ref()?.iter().map(|word| unescape_variables(word)).collect())
    }

    /// Returns what the node needs to escape a container's command for the entrypoint of its image.
    fn unescaped_command(&self) -> Result<Vec<Vec<Segment>>, Error> {
        let ProgramSpec::Container { command, .. } = &self.spec.program else { return Ok(Vec::new()) };
        if self.spec.container.entrypoint.is_some() || !command.iter().any(|argument| self.escapes(argument))
        {
            return Ok(Vec::new());
        }

        // The rendered command has been charged, and this one is about as large.
        let budget = Budget::new(self.spec, self.step);
        let arguments =
            LaunchContext { budget, deferred: RefCell::default(), ..*self }.command_segments(command)?;
        let may_need_escapes = |segment: &Segment| {
            let Segment::Value(value) = segment else { return false };
            value.origin != Origin::Berth || value.text().contains(' ')
        };
        Ok(if arguments.iter().flatten().any(may_need_escapes) { arguments } else { Vec::new() })
    }

    /// Builds the parts of the launch spec that `apply` checks.
    pub(super) fn launch_without_identity(&self) -> Result<Launch, Error> {
        let spec = self.spec;
        self.charge_in_advance()?;

        let mut launch = Launch {
            program: self.program()?,
            env: Vec::new(),
            secret_env: Vec::new(),
            limits: Limits {
                cpu_milli: spec.resources.get(CPU).copied(),
                memory_max: spec.memory_max.or_else(|| spec.resources.get(MEMORY).copied()),
                pids: spec.processes.unwrap_or(PROCESSES_DEFAULT),
                cpu_max: spec.cpu_max,
                disk_max: spec.disk_max,
            },
            run_dir: spec.uses_run_dir().then(|| self.run_dir()).transpose()?,
            needs_run_dir: self.run.retries.as_ref().is_some_and(|retries| retries.needs_dir),
            runtime: spec.runtime,
            disconnect_timeout: self.state.on_disconnect(self.attempt()?).disconnect_timeout(),
            freeze_limit: self.state.freeze_limit(self.attempt()?),
            labels: self.labels(),
            user: self.run.user,
            tenant_user: Some(UserIds::of_tenant(self.state.job(self.run.job).tenant)),
            volumes: self.volumes(),
            container: spec.container.clone(),
            upload: self.upload(),
            files: self.files()?,
            security: spec.security.clone(),
            resources: self.named_resources(),
            discovery: hooks::discovery(self.state, self.step, self.index),
            origin: Some(self.origin()),
            image_digest: None,
            needs_inputs: false,
            unescaped_command: Vec::new(),
            has_references: false,
            service: self.spec.service.clone(),
        };

        self.add_env(&mut launch)?;
        launch.needs_inputs = !self.deferred.borrow().is_empty()
            || launch.files.iter().any(|file| matches!(file.source, FileSource::Output { .. }));

        self.budget.reach_bytes(stored::encoded_len(&launch) + IDENTITY_ENV_BYTES)?;
        Ok(launch)
    }

    /// Charges for walking the templates, and for the values of any size that are copied without rendering.
    fn charge_in_advance(&self) -> Result<(), Error> {
        let pieces: usize = self.spec.templates().map(|template| template.pieces().len()).sum();
        self.budget.add_work(pieces * PIECE_WORK)?;

        let params = self.run.params.iter().flat_map(|params| params.values());
        let copied =
            params.chain(self.spec.container.entrypoint.iter().flatten()).chain(&self.spec.security.devices);
        self.budget.add_bytes(copied.map(String::len).sum())
    }

    fn labels(&self) -> Labels {
        Labels {
            tenant: self.tenant.to_owned(),
            tenant_id: self.state.tenant(self.state.job(self.run.job).tenant).id,
            job: self.job.to_owned(),
            run: self.run.id,
            task: self.spec.name.clone(),
            index: self.index,
            number: self.number,
        }
    }

    /// Describes the run in enough detail to recreate it from the node's records after a restore from a
    /// backup.
    fn origin(&self) -> RunOrigin {
        let Run { cause, logical_date, version, no_downstream, .. } = *self.run;
        let params = self.run.params.as_deref().cloned().unwrap_or_default();
        let upstream_run =
            self.run.upstream.and_then(|run| self.state.tables().runs().get(run)).map(|run| run.id);
        RunOrigin {
            cause,
            logical_date,
            version,
            params,
            no_downstream,
            upstream: upstream_run,
            step_size: self.step.size,
            retries: self.run.times_retried(),
            timezone: self.run.timezone.clone(),
            ad_hoc: self.run.ad_hoc,
        }
    }

    /// Replaces a missing value with a default if the attempt is already running. In that case, the
    /// assignment only tells the agent to keep the process running, so the value is unused. Values can be
    /// missing after a restore from a backup, which may lose the outputs that the attempt was started with.
    fn default_if_running<T: Default>(&self, value: Result<T, Error>) -> Result<T, Error> {
        if self.attempt.is_some_and(|attempt| attempt.state == AttemptState::Running) {
            Ok(value.unwrap_or_default())
        } else {
            value
        }
    }

    fn named_resources(&self) -> Vec<(String, u64)> {
        let named = self.spec.resources.iter().filter(|(name, _)| !matches!(name.as_str(), CPU | MEMORY));
        named.map(|(name, amount)| (name.clone(), *amount)).collect()
    }

    fn files(&self) -> Result<Vec<LaunchFile>, Error> {
        let syntaxes = if self.purpose == Purpose::Launch { syntax::of_files(self.spec) } else { Vec::new() };
        let mut files = Vec::new();
        for (position, file) in self.spec.files.iter().enumerate() {
            files.push(self.file(file, syntaxes.get(position).copied().unwrap_or(Syntax::Verbatim))?);
        }

        // Built-in tasks receive their options as files.
        match &self.spec.program {
            ProgramSpec::Transfer(transfer) => files.extend(self.transfer_files(transfer)?),
            ProgramSpec::Wait(wait) => files.extend(self.wait_files(wait)?),
            ProgramSpec::Remote(remote) => files.extend(self.remote_files(remote)?),
            ProgramSpec::Sql(sql) => files.extend(self.sql_files(sql)?),
            ProgramSpec::Exec { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Python { .. }
            | ProgramSpec::Fake(_)
            | ProgramSpec::Control(_) => {}
        }
        Ok(files)
    }

    fn file(&self, file: &TaskFile, syntax: Syntax) -> Result<LaunchFile, Error> {
        let source = match &file.content {
            FileContent::Text(text) => self.render_file(text, syntax, level1::Syntax::Plain)?,
            FileContent::Output { directory, unpack, .. } => {
                return self.output_file(file, *directory, *unpack);
            }
            FileContent::Download { url, sha256, unpack } => FileSource::Download {
                url: self.render(url, Syntax::Url)?,
                sha256: sha256.clone(),
                unpack: *unpack,
            },
        };

        Ok(LaunchFile { path: file.path.clone(), executable: file.executable, source })
    }

    fn volumes(&self) -> Vec<Volume> {
        let tenant = self.state.job(self.run.job).tenant;
        let used = self.spec.volumes.iter().zip(volume_names(self.state, self.step));
        used.filter_map(|(used, name)| {
            let volume = self.state.volume(tenant, &name)?;
            Some(Volume {
                dir: volume.dir_name(self.state.tenant(tenant), &name),
                path: used.path.clone(),
                read_only: used.read_only,
                exists: volume.exists,
            })
        })
        .collect()
    }

    fn node_name(&self) -> Result<String, Error> {
        Ok(self.node()?.map_or("${node.name}", |node| &node.name).to_owned())
    }

    fn run_dir(&self) -> Result<String, Error> {
        let Some(node) = self.node()? else { return Ok("${run.dir}".to_owned()) };
        let tenant = self.state.tenant(self.state.job(self.run.job).tenant);
        Ok(format!("{}/{}", node.facts.run_dirs.trim_end_matches('/'), self.run.dir_name(tenant)))
    }

    /// Returns the node's name for the spec's upload. That of a job template belongs to the template's tenant.
    fn upload(&self) -> Option<String> {
        let spec = self.state.spec(self.run.spec);
        let (_, digest) = upload::parse_name(spec.upload.as_deref()?)?;
        let owner = spec.template_tenant().unwrap_or(self.state.job(self.run.job).tenant);
        Some(upload::name(&TenantKey::of(self.state.tenant(owner)).to_string(), digest))
    }

    pub(super) fn program(&self) -> Result<Program, Error> {
        match &self.spec.program {
            ProgramSpec::Exec { command } => {
                Ok(Program::Exec { command: self.render_command(&[], command)? })
            }
            ProgramSpec::Container { image, command } => {
                let image = self.render(image, Syntax::Image)?;
                let command = self.render_command(&self.entrypoint().unwrap_or_default(), command)?;
                Ok(Program::Container { image, command })
            }
            ProgramSpec::Python { python, args } => {
                let requirements: usize = python.requirements.iter().map(String::len).sum();
                self.budget.add_bytes(python.entry.field().1.len() + requirements)?;

                let mut python = python.clone();
                if let PythonEntry::Code(code) = &mut python.entry
                    && self.purpose == Purpose::Launch
                {
                    *code = unescape_variables(code);
                }
                Ok(Program::Python { python, args: self.render_arguments(args)? })
            }
            ProgramSpec::Fake(fake) => Ok(Program::Fake {
                runs_for: fake.runs_for,
                exit_code: if self.number <= fake.fail_first { 1 } else { fake.exit_code },
                output: fake.output.clone(),
            }),
            ProgramSpec::Transfer(_)
            | ProgramSpec::Wait(_)
            | ProgramSpec::Remote(_)
            | ProgramSpec::Sql(_) => Ok(Program::Transfer),
            ProgramSpec::Control(_) => Err(Error::NoNode),
        }
    }

    /// Adds all environment variables but those in [`IDENTITY_ENV`].
    fn add_env(&self, launch: &mut Launch) -> Result<(), Error> {
        let mut env = self.standard_env()?;

        let standard = env.len();
        if self.spec.runtime.api.is_some() {
            launch.secret_env.push((TOKEN_ENV.to_owned(), vec![Part::Secret(API_TOKEN_SECRET.to_owned())]));
        }

        // The environment can make a program load other code or use a proxy, and so reveal a credential.
        let is_closed = !self.spec.env.is_empty() && self.has_inherited();
        for (name, template) in self.spec.env.iter().filter(|_| !is_closed) {
            // Tasks rely on Berth's standard environment variables, so a spec cannot override them.
            if IDENTITY_ENV.iter().any(|(known, _)| *known == name.as_str())
                || env[..standard].iter().any(|(known, _)| known == name)
                || (self.spec.runtime.api.is_some() && name == TOKEN_ENV)
            {
                continue;
            }

            if template.has_secret() {
                launch.secret_env.push((
                    name.clone(),
                    self.render_parts(template, Syntax::Verbatim, level1::Syntax::Plain)?,
                ));
            } else {
                env.push((name.clone(), self.render(template, Syntax::Verbatim)?));
            }
        }

        launch.env = env;
        Ok(())
    }

    fn has_inherited(&self) -> bool {
        self.spec.own_connections().into_iter().any(|name| self.is_inherited(name))
    }

    /// Returns true if a connection belongs to an ancestor of the task's tenant.
    pub(super) fn is_inherited(&self, connection: &str) -> bool {
        let tenant = self.state.job(self.run.job).tenant;
        let found = self.state.secret_for(tenant, &format!("{CONNECTION_PREFIX}{connection}"));
        found.is_some_and(|(owner, _)| owner != tenant)
    }

    /// Returns the environment variables that Berth sets only for some kinds of runs and tasks.
    fn standard_env(&self) -> Result<Vec<(String, String)>, Error> {
        let mut env: Vec<(String, String)> = Vec::new();
        if let Some(before) = self.run.upstream.and_then(|run| self.state.tables().runs().get(run)) {
            env.push(("BERTH_AFTER_RUN".to_owned(), before.id.to_string()));
        }
        if let Some(service) = &self.spec.service
            && let HealthCheck::Notify { watchdog: Some(period) } = service.health.check
        {
            env.push(("WATCHDOG_USEC".to_owned(), period.0.saturating_mul(1000).to_string()));
        }
        if self.spec.role != TaskRole::Main {
            env.push(("BERTH_RUN_OUTCOME".to_owned(), self.outcome().to_owned()));
        }

        if let Some(&TargetWindow { window, revision, .. }) = self.run.target.as_deref() {
            let reads = self.state.revision(window.dataset, revision).reads.iter();
            let read: Vec<String> = reads.flat_map(|read| self.state.uris_read(window, read)).collect();
            self.budget.add_bytes(read.iter().map(String::len).sum())?;
            env.push(("BERTH_WINDOW_START".to_owned(), self.value(&Variable::WindowStart)?));
            env.push(("BERTH_WINDOW_END".to_owned(), self.value(&Variable::WindowEnd)?));
            env.push(("BERTH_READS".to_owned(), read.join("\n")));
            let written = Vec::from_iter(self.state.uris_written(window, revision));
            env.push(("BERTH_WRITES".to_owned(), written.join("\n")));
        }

        if self.spec.uses_run_dir() {
            env.push(("BERTH_RUN_DIR".to_owned(), self.run_dir()?));
        }
        for param in &self.state.spec(self.run.spec).params {
            let value = self.default_if_running(self.or_defer(self.param(&param.name), String::new))?;
            self.budget.add_bytes(value.len())?;
            env.push((param.env_name(), value));
        }

        Ok(env)
    }

    /// Returns the run's result so far, for a cleanup task. A spec has the lists `tasks`, `on_failure` and
    /// `finally`, and only the lists before this task's own are considered.
    fn outcome(&self) -> &'static str {
        let is_earlier = |step: &_| self.state.task_spec(self.state.step(*step)).role < self.spec.role;
        let earlier_steps = self.run.step_handles().filter(is_earlier);

        let reason = outcome_of(self.state, self.run, earlier_steps, self.state.time());
        match reason {
            EndReason::Succeeded | EndReason::Cancelled(_) | EndReason::TimedOut => reason.as_str(),
            _ => "failed",
        }
    }
}
