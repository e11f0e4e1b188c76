//! The lifecycle of a shim: reads the launch spec, starts and supervises the task, and writes the exit record.
//!
//! A shim is the process that supervises an attempt, which is one execution of a task. It can outlive the
//! agent, so it keeps the attempt's state in files, from which a restarted agent recovers it:
//!
//! 1. The shim holds a lock on the launch spec, its stdin, for as long as it is responsible for the attempt.
//! 2. It prepares the task's files, and creates an empty `run.rec`. From then on, the task may have started.
//! 3. It starts the task, or first a builder if the task's Python environment is not cached, and records the
//!    processes in `run.rec`.
//! 4. When the task has ended, it syncs the task's files, and then durably writes the result to `exit.rec`.
//!
//! If the task has left its sandbox clean, the shim keeps the sandbox, and waits for another attempt.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, symlink};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use berth_mask::Matcher;
use nix::sys::prctl;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::SigSet;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{dup2_stdout, setsid};

use crate::cache::Lease;
use crate::control::Server;
use crate::durable_dirs::DurableDirs;
use crate::launch::{self, files, run_dir, substitute_secrets};
use crate::layout::{PROGRESS_SOCKET, SECRETS_IN_SANDBOX, TASK_DIR, TMP_DIR, WORK_DIR};
use crate::log::masking;
use crate::process::Process;
use crate::progress::socket::{self, ProgressSocket};
use crate::project::{Project, SpareCopy};
use crate::record::preallocated::PreallocatedRecord;
use crate::record::{
    BuildSpec, EXIT_FILE, ExitRecord, LaunchSpec, Outcome, RUN_FILE, Record, RunRecord, format, fsync,
};
use crate::supervisor::shutdown::Signals;
use crate::supervisor::slot::{IdleSandbox, MemoryMeter, Origin};
use crate::supervisor::start::{self, Task};
use crate::supervisor::{Supervisor, TaskResult, foreign_files, fork_server};
use crate::venv::{BUILDER_DIR, Build};
use crate::{WRITABLE_LAYER_DIR, clock, fault, sys};

/// The shim's own log file in the attempt directory.
const SHIM_LOG_FILE: &str = "shim.log";
/// Delay before retrying a failed write of the exit record.
const RECORD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the shim defers creating the control socket, writing `run.rec` and sending `Running` to the agent
/// for a task in a reused sandbox. If the task exits within this time, those steps are skipped.
const FAST_PATH_WINDOW: Duration = Duration::from_millis(50);
/// Maximum size of a launch spec in bytes.
const LAUNCH_SPEC_MAX: usize = 16 << 20;

/// Runs the attempt in `dir` to completion, and then any further attempts that arrive on `channel`. Returns
/// false if the shim itself failed.
pub(crate) fn run_shim(dir: &Path, channel: Option<BorrowedFd<'_>>) -> bool {
    // The agent's umask might deny the task's user access to files created here.
    umask(Mode::from_bits_truncate(0o022));

    let result = run_attempts(dir, channel);
    if let Err(error) = &result {
        report_fatal(&format!("failed {error}"));
    }
    result.is_ok()
}

fn run_attempts(dir: &Path, channel: Option<BorrowedFd<'_>>) -> io::Result<()> {
    std::env::set_current_dir(dir)?;
    std::panic::set_hook(Box::new(|panic| report_fatal(&panic.to_string())));
    let mut spec = read_launch_spec()?;

    // Leave the agent's session, so that a terminal hangup does not kill the task. This fails only if the
    // shim already leads its own session.
    let _ = setsid();
    // Become a subreaper, so that the shim can kill and reap the task's orphans.
    let _ = prctl::set_child_subreaper(true);
    SigSet::all().thread_block()?;
    sys::reset_signal_handlers();
    leave_agent_cgroups(&spec)?;

    let mut shim =
        Shim { process: Process::current()?, signals: Signals::open()?, channel, idle: None, spare: None };
    loop {
        shim.serve(spec)?;
        if shim.idle.is_none() {
            return Ok(());
        }

        let Some(channel) = channel else { return Ok(()) };
        let Some(next) = fork_server::next_attempt(channel) else { return Ok(()) };
        std::env::set_current_dir(next)?;
        spec = read_launch_spec()?;
    }
}

/// The state that a shim keeps across attempts.
struct Shim<'a> {
    process: Process,
    signals: Signals,
    channel: Option<BorrowedFd<'a>>,
    /// The previous task's sandbox, if it can be reused. Without one, the shim exits after the attempt.
    idle: Option<IdleSandbox>,
    /// The uploaded files that the previous task has left unchanged, which need not be copied again.
    spare: Option<SpareCopy>,
}

impl Shim<'_> {
    /// Runs the attempt in the current directory and records its result.
    fn serve(&mut self, mut spec: LaunchSpec) -> io::Result<()> {
        let dir = std::env::current_dir()?;
        create_task_dirs(Path::new("."), &spec)?;

        // Prepare the files and secrets before creating the run record, whose existence suggests that the
        // task has started. `lease` holds the task's entry in the cache of Python environments until this
        // function returns, and `build` is `Ok(Some(_))` if that entry has yet to be built.
        let mut lease = None;
        let prepared = prepare_files(&spec, self.spare.take()).and_then(|()| substitute_secrets(&mut spec));
        let build = prepared.and_then(|()| {
            let Some(venv) = &spec.venv else { return Ok(None) };
            let acquired = Lease::acquire(&venv.entry).map_err(launch::Error::VenvCache)?;
            lease.insert(acquired).pending_build().map_err(launch::Error::VenvCache)
        });

        // The previous task's sandbox is reused only if it suits this task and nothing has to be built first.
        let is_ready_to_start = matches!(build, Ok(None));
        let mut idle = self.idle.take();
        if let Some(sandbox) = &idle
            && !(is_ready_to_start && sandbox.prepare_for(&spec, &dir))
        {
            idle = None;
        }
        let (init, origin) = idle.map(|idle| (idle.init, idle.origin)).unzip();
        let mut resources = Resources::new(&spec, origin)?;

        let started = build.and_then(|build| {
            resources.durable_dirs = open_durable_dirs(&spec).map_err(launch::Error::Volume)?;
            let task = match (init, build.as_ref().zip(spec.venv.as_ref())) {
                (Some(init), _) => init.start(&spec, &dir),
                (None, Some((build, venv))) => {
                    start_builder(venv, &spec, &dir, build, &mut resources.control)
                }
                (None, None) => start::launch(&spec, &dir, None, &mut resources.control),
            };
            Ok((task?, build))
        });
        match started {
            Ok((task, build)) => self.supervise(&spec, &dir, task, build, resources)?,
            Err(error) => {
                let mut record = ExitRecord::not_started(error.to_string(), error.failure_source());
                if self.signals.wait_for_shutdown(false) {
                    record.outcome = Outcome::Disconnected;
                }
                write_exit_record(resources.exit, &record)?;
                notify_agent(&format!("failed {error}"));
            }
        }

        if spec.container().is_some() {
            // Whatever remains is removed with the attempt's directory.
            let _ = fs::remove_dir_all(WRITABLE_LAYER_DIR);
        }
        Ok(())
    }

    /// Supervises a started task, or the `build` that precedes it, and records its result.
    fn supervise(
        &mut self,
        spec: &LaunchSpec,
        dir: &Path,
        task: Task,
        build: Option<Build>,
        resources: Resources,
    ) -> io::Result<()> {
        let Resources { mut origin, is_reused, meter, control, progress, matcher, durable_dirs, run, exit } =
            resources;
        let start = Start { wall_ms: clock::wall_ms(), boot_ms: clock::boot_ms() };
        notify_agent(&format!("started {}", start.wall_ms));

        let child = task.child.as_raw();
        let mut supervisor = Supervisor::new(spec, task, control, progress, &matcher, &self.signals);
        if let Some(warning) = &spec.warning {
            supervisor.log(&format!("warning: {warning}"));
        }
        for warning in foreign_files::check_volumes(spec) {
            supervisor.log(&warning);
        }

        if !is_reused || !supervisor.exits_within(FAST_PATH_WINDOW) {
            if let Err(error) = supervisor.periodic_check() {
                // Until the socket is bound, the agent can stop the task only by killing its cgroup.
                log_line(&format!("cannot bind the control socket; will retry: {error}"));
            }
            let record = self.run_record(spec, start);
            write_run_record(&mut supervisor, PendingRecord { record, child, empty_file: Some(run) });
            if let Some(channel) = self.channel {
                fork_server::notify_running(channel);
            }
        }

        let result = match build {
            Some(build) => {
                build_and_run(&mut supervisor, spec, dir, build, &mut origin, self.run_record(spec, start))
            }
            None => supervisor.run(),
        };

        let mut record = exit_record(spec, result, start, meter);
        // A host that shuts down sends SIGTERM to every process, and the task may then exit with 0 halfway
        // through its work. Record it as lost instead of trusting its exit code.
        if !record.stopped && self.signals.wait_for_shutdown(supervisor.was_init_signaled()) {
            record.outcome = Outcome::Disconnected;
        }
        masking::screen_outputs(dir, fault::retry(|| masking::for_outputs(spec, &matcher)), &mut record);
        durable_dirs.sync_before(&mut record, Path::new("."));
        write_exit_record(exit, &record)?;

        if record.has_survivors {
            log_line("some of the task's processes survived SIGKILL");
            supervisor.kill_survivors();
        }

        let (init, spare) = supervisor.finish();
        if !origin.has_expired() {
            self.idle = init.map(|init| IdleSandbox { init, origin });
        }
        self.spare = spare;
        Ok(())
    }

    /// Returns the run record, in which the shim stands in for the task.
    fn run_record(&self, spec: &LaunchSpec, start: Start) -> RunRecord {
        RunRecord {
            shim: self.process,
            task: self.process,
            boot_id: spec.boot_id.clone(),
            cgroups: spec.cgroups.clone(),
            started_ms: start.wall_ms,
            started_boot_ms: start.boot_ms,
        }
    }
}

/// A run record that has yet to be written.
#[derive(Debug)]
pub(super) struct PendingRecord {
    record: RunRecord,
    /// The task's process, which must not have been reaped.
    child: i32,
    /// The file to fill, or `None` to replace an earlier record.
    empty_file: Option<fs::File>,
}

impl PendingRecord {
    /// No fsync is needed: while the shim is alive, its lock proves that the task has started, and after a host
    /// crash, the agent relies on the boot ID in its journal.
    pub(super) fn write(&self) -> io::Result<()> {
        let record = RunRecord { task: Process::from_pid(self.child)?, ..self.record.clone() };
        match &self.empty_file {
            Some(file) => file.write_all_at(&record.encode(), 0),
            None => record.write_atomically(Path::new(RUN_FILE)),
        }
    }
}

fn write_run_record(supervisor: &mut Supervisor<'_>, record: PendingRecord) {
    if let Err(error) = supervisor.write_record(record) {
        log_line(&format!("cannot write {RUN_FILE}; will retry: {error}"));
    }
}

/// When a task started.
#[derive(Clone, Copy)]
struct Start {
    wall_ms: u64,
    boot_ms: u64,
}

/// Starts the builder of a cache entry, in a directory of its own.
fn start_builder(
    entry: &BuildSpec,
    spec: &LaunchSpec,
    dir: &Path,
    build: &Build,
    control: &mut Server,
) -> Result<Task, launch::Error> {
    let mut builder = entry.builder(spec);
    substitute_secrets(&mut builder)?;
    // The task's secret files are not mounted.
    builder.secrets = None;

    let own_dir = dir.join(BUILDER_DIR);
    let owner = spec.sandbox.as_ref().and_then(|sandbox| sandbox.user).map(|user| (user, user));
    let project = spec.project.as_ref().map(|source| Project::for_builder(source, &own_dir));

    create_dir(&own_dir).map_err(launch::Error::Files)?;
    create_task_dirs(&own_dir, spec).map_err(launch::Error::Files)?;
    if let Some(project) = project {
        project.copy(owner).map_err(launch::Error::Files)?;
    }
    symlink(dir.join(PROGRESS_SOCKET), own_dir.join(PROGRESS_SOCKET)).map_err(launch::Error::Files)?;

    start::launch(&builder, &own_dir, Some(&build.lock), control)
}

/// Supervises a build, publishes its result, and then runs the task. The builder's exit code never becomes the task's, where
/// it could count as a success or a skip.
fn build_and_run(
    supervisor: &mut Supervisor<'_>,
    spec: &LaunchSpec,
    dir: &Path,
    build: Build,
    origin: &mut Origin,
    run: RunRecord,
) -> TaskResult {
    let prepared = supervisor.run_preparation();
    let Outcome::Exited(code) = prepared.outcome else { return prepared };
    if prepared.stopped || prepared.has_survivors || matches!(oom_kills(spec), Ok(1..)) {
        return TaskResult { outcome: Outcome::Signaled(libc::SIGKILL), ..prepared };
    }

    let published = if code == 0 {
        build.publish().map_err(launch::Error::VenvPublish)
    } else {
        Err(launch::Error::VenvBuild(build.into_failure()))
    };
    origin.refresh(spec);

    let started = published.and_then(|()| start::launch(spec, dir, None, supervisor.control()));
    match started {
        Ok(task) => {
            let child = task.child.as_raw();
            supervisor.continue_with(task);
            write_run_record(supervisor, PendingRecord { record: run, child, empty_file: None });
            supervisor.run()
        }
        Err(error) => {
            let outcome = Outcome::NotStarted { cause: error.to_string(), source: error.failure_source() };
            TaskResult { outcome, ..prepared }
        }
    }
}

/// Creates the run's shared directory and fills the working directory.
fn prepare_files(spec: &LaunchSpec, spare: Option<SpareCopy>) -> Result<(), launch::Error> {
    let users = spec.sandbox.as_ref().and_then(|sandbox| sandbox.owner.zip(sandbox.user));
    if let Some(dir) = &spec.run_dir {
        run_dir::create(dir, spec.needs_run_dir, users.map(|(owner, _)| owner))?;
        if users.is_some_and(|(owner, user)| owner != user) {
            run_dir::make_group_writable(dir)?;
        }
    }

    let mut project = spec.project_in(Path::new("."));
    if let Some((spare, project)) = spare.zip(project.as_mut()) {
        spare.hand_over(project);
        run_dir::chown_to(Path::new(WORK_DIR), users.map(|(_, user)| user)).map_err(launch::Error::Files)?;
    }

    let user = users.map(|(_, user)| (user, user));
    let secrets_mount = spec.has_fixed_paths().then_some(Path::new(SECRETS_IN_SANDBOX));
    files::write_inline(Path::new(WORK_DIR), &spec.files, user, spec.secrets.as_ref(), secrets_mount)
        .map_err(launch::Error::Files)?;
    if let Some(project) = project {
        project.copy(user).map_err(launch::Error::Files)?;
    }

    if spec.container().is_some_and(|container| container.user.user == 0) {
        files::open_to_all_users(Path::new("."), spec.run_dir.as_deref(), spec.secrets.as_ref())
            .map_err(launch::Error::Files)?;
    }
    Ok(())
}

fn open_durable_dirs(spec: &LaunchSpec) -> io::Result<DurableDirs> {
    let volumes = spec.sandbox.iter().flat_map(|sandbox| &sandbox.volumes).filter(|volume| !volume.read_only);
    DurableDirs::open(spec.run_dir.as_deref(), volumes.map(|volume| volume.source.as_path()))
}

/// The resources that a supervisor needs. They are created before the task starts, because from then on a
/// fatal error in the shim would also kill the task.
struct Resources {
    /// How and when the sandbox was built, which decides whether a later task may reuse it.
    origin: Origin,
    /// True if an earlier task has used the sandbox.
    is_reused: bool,
    /// `None` for the first task in its cgroups.
    meter: Option<MemoryMeter>,
    control: Server,
    progress: ProgressSocket,
    /// Recognizes the secrets with which the task starts.
    matcher: Arc<Matcher>,
    /// Empty until the task is about to start.
    durable_dirs: DurableDirs,
    exit: PreallocatedRecord,
    /// The run record file. It is created last, because a restarted agent infers from its existence that the
    /// task may have started.
    run: fs::File,
}

impl Resources {
    fn new(spec: &LaunchSpec, reused: Option<Origin>) -> io::Result<Resources> {
        // A task whose secrets are gone does not start, but needs these resources to record that.
        let secrets =
            spec.secrets.as_ref().map(|secrets| fault::if_available(secrets.values())).transpose()?;
        let matcher = Arc::new(secrets.flatten().unwrap_or_default().matcher());
        let here = Path::new(".");
        let is_reused = reused.is_some();
        let mut control = Server::default();
        let origin = match reused {
            Some(origin) => origin,
            None => {
                control.listen()?;
                Origin::new(spec, socket::bind(here)?)
            }
        };

        // A set of cgroups is named after its first attempt. For later attempts, the kernel's memory peak
        // includes their predecessors, so they need a meter.
        let reuses_cgroups = spec.slot != spec.name && !spec.cgroups.is_empty();
        Ok(Resources {
            progress: ProgressSocket::new(origin.progress.try_clone()?, here, Arc::clone(&matcher)),
            matcher,
            origin,
            is_reused,
            meter: reuses_cgroups.then(|| MemoryMeter::start(&spec.cgroups)),
            control,
            durable_dirs: DurableDirs::default(),
            exit: PreallocatedRecord::new(Path::new(EXIT_FILE).with_extension("tmp"))?,
            run: format::create(Path::new(RUN_FILE))?,
        })
    }
}

/// Writes the exit record, retrying until the disk has space. While the shim holds its lock, the agent does
/// not consider the task lost. Gives up if the directory was deleted, since nothing would read the record.
fn write_exit_record(exit: PreallocatedRecord, record: &ExitRecord) -> io::Result<()> {
    let path = Path::new(EXIT_FILE);
    let mut result = exit.publish(record, path).and_then(|file| fsync::sync_new(&file, path));
    if let Err(error) = &result {
        log_line(&format!("cannot write {EXIT_FILE}; will retry: {error}"));
    }

    while result.is_err() {
        result = record.write_atomically(path);
        match &result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(_) => thread::sleep(RECORD_RETRY_DELAY),
            Ok(()) => {}
        }
    }
    result
}

fn exit_record(
    spec: &LaunchSpec,
    result: TaskResult,
    start: Start,
    meter: Option<MemoryMeter>,
) -> ExitRecord {
    let cgroups = &spec.cgroups;
    let (memory_peak, cpu_ms) = if cgroups.is_empty() {
        result.exit.map_or_else(usage_of_children, |exit| (exit.resident_peak, exit.cpu_ms))
    } else {
        let resident_peak = result.exit.map_or(0, |exit| exit.resident_peak);
        let peak = meter.map_or_else(|| cgroups.memory_peak(), |meter| meter.finish(resident_peak));
        (peak, cgroups.cpu_us().saturating_sub(spec.earlier_cpu_us) / 1000)
    };

    // A pipeline can exit with 0 although a part of it was killed, so an exit code alone proves nothing.
    let oom_kills = oom_kills(spec);
    let outcome = match (result.outcome, &oom_kills) {
        (Outcome::Exited(_) | Outcome::Signaled(_), Err(error)) => {
            Outcome::Failed { cause: format!("cannot check whether the task ran out of memory: {error}") }
        }
        (outcome, _) => outcome,
    };

    ExitRecord {
        outcome,
        oom: matches!(oom_kills, Ok(1..)),
        started_ms: Some(start.wall_ms),
        finished_ms: clock::wall_ms(),
        ran_ms: clock::boot_ms().saturating_sub(start.boot_ms),
        memory_peak,
        cpu_ms,
        log_lost: result.log_lost,
        has_survivors: result.has_survivors,
        stopped: result.stopped,
        log_ends: result.log_ends,
    }
}

fn oom_kills(spec: &LaunchSpec) -> io::Result<u64> {
    fault::retry(|| spec.cgroups.oom_kills())
}

/// Returns the peak memory in bytes and the CPU time in milliseconds of all reaped children.
fn usage_of_children() -> (u64, u64) {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_CHILDREN) else { return (0, 0) };
    let ms = |time: nix::sys::time::TimeVal| {
        u64::try_from(time.tv_sec()).unwrap_or(0) * 1000 + u64::try_from(time.tv_usec()).unwrap_or(0) / 1000
    };

    let peak_bytes = u64::try_from(usage.max_rss()).unwrap_or(0) * 1024;
    let cpu_ms = ms(usage.user_time()) + ms(usage.system_time());
    (peak_bytes, cpu_ms)
}

/// Reads the launch spec from stdin, which stays open because its lock shows that the shim is alive.
fn read_launch_spec() -> io::Result<LaunchSpec> {
    let file = fs::File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    if length > LAUNCH_SPEC_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the launch spec is too large"));
    }

    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0)?;
    LaunchSpec::decode(&bytes).map_err(io::Error::other)
}

/// Moves the shim out of the agent's cgroups, so that tasks survive when a service manager kills the agent's
/// cgroup. The host may deny that.
fn leave_agent_cgroups(spec: &LaunchSpec) -> io::Result<()> {
    for cgroup in &spec.shim_cgroups {
        // With cgroup v1, write to the `tasks` file. It moves only the writing thread, and so does not block
        // all forks on the host.
        let tasks = cgroup.join("tasks");
        let file = if fault::if_available(tasks.metadata())?.is_some() {
            tasks
        } else {
            cgroup.join("cgroup.procs")
        };
        // The ID 0 stands for the writer.
        fault::if_available(fs::write(file, "0"))?;
    }
    Ok(())
}

/// Creates the directories that the task's user owns in the attempt directory `dir`.
fn create_task_dirs(dir: &Path, spec: &LaunchSpec) -> io::Result<()> {
    let user = spec.sandbox.as_ref().and_then(|sandbox| sandbox.user);
    for path in [TASK_DIR, WORK_DIR, TMP_DIR].map(|name| dir.join(name)) {
        create_dir(&path)?;
        run_dir::chown_to(&path, user)?;
    }
    Ok(())
}

fn create_dir(path: &Path) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o755).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Writes the status line to the agent and closes the pipe. If the agent has exited, the next agent process
/// reads the record files instead.
fn notify_agent(status: &str) {
    let line = format!("{}\n", status.replace('\n', " "));
    let _ = fault::retry_briefly(|| nix::unistd::write(io::stdout().as_fd(), line.as_bytes()));

    // Close the pipe by replacing stdout with stderr, which is `/dev/null`.
    let _ = dup2_stdout(io::stderr());
}

/// Reports why the shim is exiting without writing an exit record. The message goes to the agent and to the
/// shim's log.
fn report_fatal(text: &str) {
    log_line(text);
    notify_agent(text);
}

/// Appends a line to the shim's log.
fn log_line(text: &str) {
    if let Ok(mut file) = OpenOptions::new().create(true).append(true).open(SHIM_LOG_FILE) {
        let _ = writeln!(file, "{text}");
    }
}
