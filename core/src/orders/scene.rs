//! Finds the values of variables for one attempt, and puts its order together.

use super::{
    DayIn, Error, FileSource, Labels, Launch, LaunchFile, Limits, ORDER_BYTES_MAX, PIDS_MAX, Program,
    SECRET_MARK, TEXT_BYTES_MAX, Volume,
};
use crate::job_spec::{Count, FileContent, ProgramSpec, TaskFile, TaskSpec};
use crate::model::{Attempt, Node, Run, Step, Task, UserIds};
use crate::resources::{CPU, MEMORY};
use crate::state::State;
use crate::template::{Element, Template, Variable};

/// The records from which the variables of one attempt get their values.
pub(super) struct Scene<'a> {
    pub(super) state: &'a State,
    pub(super) attempt: &'a Attempt,
    pub(super) task: &'a Task,
    pub(super) step: &'a Step,
    pub(super) spec: &'a TaskSpec,
    pub(super) run: &'a Run,
    pub(super) node: &'a Node,
    pub(super) tenant: &'a str,
    pub(super) job: &'a str,
    day_in: DayIn,
    /// The bytes so far of all texts that contain outputs.
    bytes: usize,
}

impl<'a> Scene<'a> {
    pub(super) fn of(state: &'a State, attempt: &'a Attempt, day_in: DayIn) -> Scene<'a> {
        let task = state.task(attempt.task);
        let step = state.step(task.step);
        let run = state.run(step.run);
        let job = state.job(run.job);
        Scene {
            state,
            attempt,
            task,
            step,
            spec: state.task_spec(step),
            run,
            node: state.node(attempt.node),
            tenant: &state.tenant(job.tenant).name,
            job: &job.name,
            day_in,
            bytes: 0,
        }
    }

    pub(super) fn name(&self) -> String {
        let run = self.run.id.to_string();
        format!("{}.{}.{}.{}", &run[..10], self.spec.name, self.task.index, self.attempt.number)
    }

    pub(super) fn launch(&mut self) -> Result<Launch, Error> {
        let spec = self.spec;
        Ok(Launch {
            program: self.program()?,
            env: self.env()?,
            limits: Limits {
                cpu_milli: spec.resources.get(CPU).copied(),
                memory_max: spec.memory_max.or_else(|| spec.resources.get(MEMORY).copied()),
                pids: PIDS_MAX,
                cpu_max: spec.cpu_max,
                disk_max: spec.disk_max,
            },
            run_dir: spec.uses_run_dir().then(|| self.run_dir()),
            needs_run_dir: self.run.repeats.as_ref().is_some_and(|repeats| repeats.needs_dir),
            handling: spec.handling,
            leash: self.state.on_disconnect(self.attempt).leash(),
            labels: Labels {
                tenant: self.tenant.to_owned(),
                job: self.job.to_owned(),
                run: self.run.id,
                task: spec.name.clone(),
                index: self.task.index,
                number: self.attempt.number,
            },
            user: self.run.user,
            tenant_user: Some(UserIds::of_tenant(self.state.job(self.run.job).tenant)),
            volumes: self.volumes(),
            container: spec.container.clone(),
            upload: self.upload()?,
            files: self.files()?,
            rights: spec.rights.clone(),
            resources: self.named_resources(),
        })
    }

    fn upload(&self) -> Result<Option<String>, Error> {
        let upload = self.state.spec(self.run.spec).upload.clone();
        let there = |name: &String| self.state.tables().uploads.get(name).is_some();
        if upload.as_ref().is_none_or(there) { Ok(upload) } else { Err(Error::NoFolder) }
    }

    fn named_resources(&self) -> Vec<(String, u64)> {
        let named = self.spec.resources.iter().filter(|(name, _)| !matches!(name.as_str(), CPU | MEMORY));
        named.map(|(name, amount)| (name.clone(), *amount)).collect()
    }

    fn files(&mut self) -> Result<Vec<LaunchFile>, Error> {
        let files = &self.spec.files;
        let file = |file: &TaskFile| {
            let source = match &file.content {
                FileContent::Text(text) => FileSource::Text(self.render(text)?),
                FileContent::Download { url, sha256, unpack } => {
                    FileSource::Download { url: self.render(url)?, sha256: sha256.clone(), unpack: *unpack }
                }
            };
            Ok(LaunchFile { path: file.path.clone(), executable: file.executable, source })
        };
        let mut files = files.iter().map(file).collect::<Result<Vec<_>, _>>()?;
        match &self.spec.program {
            ProgramSpec::Transfer(transfer) => files.extend(self.transfer_files(transfer)?),
            ProgramSpec::Wait(wait) => files.extend(self.wait_files(wait)?),
            ProgramSpec::Remote(remote) => files.extend(self.remote_files(remote)?),
            ProgramSpec::Exec { .. } | ProgramSpec::Docker { .. } | ProgramSpec::Fake(_) => {}
        }
        Ok(files)
    }

    fn volumes(&self) -> Vec<Volume> {
        let tenant = self.state.job(self.run.job).tenant;
        let dir = |name: &str| Some(self.state.volume(tenant, name)?.dir_name(self.tenant, name));
        let used = self.spec.volumes.iter();
        used.filter_map(|used| {
            Some(Volume { dir: dir(&used.name)?, path: used.path.clone(), read_only: used.read_only })
        })
        .collect()
    }

    fn run_dir(&self) -> String {
        format!("{}/{}", self.node.facts.run_dirs.trim_end_matches('/'), self.run.dir_name())
    }

    fn program(&mut self) -> Result<Program, Error> {
        match &self.spec.program {
            ProgramSpec::Exec { command, image } => {
                Ok(Program::Exec { command: self.render_all(command)?, image: image.clone() })
            }
            ProgramSpec::Docker { image, command } => {
                Ok(Program::Docker { image: self.render(image)?, command: self.render_all(command)? })
            }
            ProgramSpec::Fake(fake) => Ok(Program::Fake {
                runs_for: fake.runs_for,
                exit_code: if self.attempt.number <= fake.fail_first { 1 } else { fake.exit_code },
                output: fake.output.clone(),
            }),
            ProgramSpec::Transfer(_) | ProgramSpec::Wait(_) | ProgramSpec::Remote(_) => Ok(Program::Transfer),
        }
    }

    fn env(&mut self) -> Result<Vec<(String, String)>, Error> {
        let mut env: Vec<(String, String)> = [
            ("BERTH_TENANT", self.tenant.to_owned()),
            ("BERTH_JOB", self.job.to_owned()),
            ("BERTH_RUN_ID", self.run.id.to_string()),
            ("BERTH_NOMINAL", self.run.nominal.rfc3339()),
            ("BERTH_TASK", self.spec.name.clone()),
            ("BERTH_TASK_INDEX", self.task.index.to_string()),
            ("BERTH_TASK_COUNT", self.step.size.to_string()),
            ("BERTH_ATTEMPT", self.attempt.number.to_string()),
            ("BERTH_NODE", self.node.name.clone()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into();
        if let Some(before) = self.run.follows.and_then(|run| self.state.tables().runs.get(run)) {
            env.push(("BERTH_AFTER_RUN".to_owned(), before.id.to_string()));
        }
        if self.spec.uses_run_dir() {
            env.push(("BERTH_RUN_DIR".to_owned(), self.run_dir()));
        }
        for param in &self.state.spec(self.run.spec).params {
            let name = format!("BERTH_PARAM_{}", param.name.to_uppercase().replace('-', "_"));
            env.push((name, self.param(&param.name)?));
        }
        let standard = env.len();
        for (name, template) in &self.spec.env {
            // Programs rely on the standard variables, so a spec cannot replace them.
            if !env[..standard].iter().any(|(known, _)| known == name) {
                env.push((name.clone(), self.render(template)?));
            }
        }
        Ok(env)
    }

    fn render_all(&mut self, templates: &[Template]) -> Result<Vec<String>, Error> {
        templates.iter().map(|template| self.render(template)).collect()
    }

    pub(super) fn render(&mut self, template: &Template) -> Result<String, Error> {
        let text = template.render(|variable| self.value(variable))?;
        let has_outputs = |variable| matches!(variable, &Variable::Output { .. } | &Variable::TaskValue);
        if !template.variables().any(has_outputs) {
            return Ok(text);
        }
        self.bytes += text.len();
        if text.len() > TEXT_BYTES_MAX {
            return Err(Error::TextTooLong);
        }
        if self.bytes > ORDER_BYTES_MAX {
            return Err(Error::TooLong);
        }
        Ok(text)
    }

    fn value(&self, variable: &Variable) -> Result<String, Error> {
        Ok(match variable {
            Variable::Tenant => self.tenant.to_owned(),
            Variable::JobName => self.job.to_owned(),
            Variable::RunId => self.run.id.to_string(),
            Variable::RunDir => self.run_dir(),
            Variable::RunNominal => self.run.nominal.rfc3339(),
            Variable::RunDate => {
                let schedule = self.state.spec(self.run.spec).schedule.as_ref();
                (self.day_in)(schedule.map_or("", |schedule| &schedule.when.timezone), self.run.nominal)
            }
            Variable::TaskName => self.spec.name.clone(),
            Variable::TaskIndex => self.task.index.to_string(),
            Variable::TaskCount => self.step.size.to_string(),
            Variable::TaskValue => self.own_value()?,
            Variable::Attempt => self.attempt.number.to_string(),
            Variable::NodeName => self.node.name.clone(),
            Variable::Param(name) => self.param(name)?,
            Variable::Secret(name) => format!("{SECRET_MARK}{name}{SECRET_MARK}"),
            Variable::Output { task, key, element } => self.output(task, key, *element)?,
        })
    }

    /// Which of the values of `count` is for this task.
    fn own_value(&self) -> Result<String, Error> {
        let missing = || Error::NoTaskValue { task: self.spec.name.clone() };
        match &self.spec.count {
            Count::Each(values) => {
                let value = usize::try_from(self.task.index).ok().and_then(|index| values.get(index));
                value.cloned().ok_or_else(missing)
            }
            Count::LengthOf { task, key } => {
                let source = &self.state.spec(self.run.spec).tasks[usize::from(*task)].name;
                self.output(source, key, Element::OwnIndex)
            }
            Count::Single | Count::Fixed(_) => Err(missing()),
        }
    }

    /// The value that the run was given for a parameter, or the default.
    fn param(&self, name: &str) -> Result<String, Error> {
        if let Some(value) = self.run.params.as_ref().and_then(|params| params.get(name)) {
            return Ok(value.clone());
        }
        let params = &self.state.spec(self.run.spec).params;
        let default = params.iter().find(|param| param.name == name).and_then(|param| param.default.as_ref());
        let missing = || Error::NoParam { name: name.to_owned() };
        default.ok_or_else(missing)?.render(|variable| match variable {
            // A default cannot name another parameter, so this ends.
            Variable::Param(_) | Variable::Secret(_) | Variable::Output { .. } => Err(missing()),
            plain => self.value(plain),
        })
    }

    /// The values that an earlier task of the run has left, over all its indexes in order.
    fn output(&self, task: &str, key: &str, element: Element) -> Result<String, Error> {
        let missing = || Error::NoOutput { task: task.to_owned(), key: key.to_owned() };
        let (place, _) = self.state.spec(self.run.spec).task(task).ok_or_else(missing)?;
        let source = self.state.step(self.run.step(place));
        let mut values = self.state.outputs_of(source).flat_map(|outputs| outputs.values(key));
        let at = match element {
            Element::All => {
                // An empty array has no task that could leave an output.
                let Some(first) = values.next() else {
                    return if source.size == 0 { Ok(String::new()) } else { Err(missing()) };
                };
                let mut text = first.clone();
                for value in values {
                    text.push(' ');
                    text.push_str(value);
                    // A run may have megabytes of outputs. Copy no more than can be used.
                    if text.len() > TEXT_BYTES_MAX {
                        return Err(Error::TextTooLong);
                    }
                }
                return Ok(text);
            }
            Element::At(at) => at,
            Element::OwnIndex => self.task.index,
        };
        let skipped = usize::try_from(at).unwrap_or(usize::MAX);
        if let Some(value) = values.nth(skipped) {
            return Ok(value.clone());
        }
        match self.state.outputs_of(source).map(|outputs| outputs.values(key).len()).sum() {
            0 => Err(missing()),
            values => Err(Error::NoValue { task: task.to_owned(), key: key.to_owned(), place: at, values }),
        }
    }
}
