//! The lifecycle of a shim: reads the launch spec, starts and supervises the task, and writes the exit record.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, symlink};
use std::path::Path;
use std::thread;
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SignalFd;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{dup2_stdout, setsid};

use crate::cache::Lease;
use crate::launch::secrets::SecretDir;
use crate::launch::{self, Task, WORK_DIR, files, run_dir};
use crate::preload::Preloader;
use crate::process::Process;
use crate::progress::socket::{self, PROGRESS_SOCKET, ProgressSocket};
use crate::project::Project;
use crate::record::preallocated::PreallocatedRecord;
use crate::record::{
    BuildSpec, EXIT_FILE, ExitRecord, LaunchSpec, Outcome, RUN_FILE, Record, RunRecord, format, fsync,
};
use crate::sandbox::rootfs::{TASK_DIR, TMP_DIR};
use crate::sandbox::shared::{MountSources, SharedMounts};
use crate::sandbox::warm::WarmSandbox;
use crate::supervisor::control::Server;
use crate::supervisor::{self, Supervisor, TaskResult, fork_server};
use crate::venv::{BUILDER_DIR, Build};
use crate::{WRITABLE_LAYER_DIR, clock, sys};

/// The shim's own log file in the attempt directory.
const SHIM_LOG_FILE: &str = "shim.log";
/// Delay before retrying a failed write of the exit record.
const RECORD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the shim defers creating the control socket, writing `run.rec` and sending `Running` to the agent
/// for a task in a warm sandbox. If the task exits within this time, those steps are skipped.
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
    leave_agent_cgroups(&spec);
    let mut shim = Shim {
        process: Process::current()?,
        sigchld: supervisor::sigchld_fd()?,
        channel,
        reusable: channel.is_some(),
        warm: None,
        preloader: None,
    };
    loop {
        shim.serve(spec)?;
        let Some(channel) = channel.filter(|_| shim.reusable && shim.warm.is_some()) else { return Ok(()) };
        let Some(next) = fork_server::next_attempt(channel) else { return Ok(()) };
        std::env::set_current_dir(next)?;
        spec = read_launch_spec()?;
    }
}

/// The state that a shim keeps across attempts.
struct Shim<'a> {
    process: Process,
    sigchld: SignalFd,
    channel: Option<BorrowedFd<'a>>,
    reusable: bool,
    warm: Option<WarmSandbox>,
    /// The preloader in `warm`.
    preloader: Option<Preloader>,
}

/// Work that precedes the task, as a process with the task's limits and logs. An attempt has at most one.
enum Preparation {
    Environment(Build),
    Bytecode(Build),
    /// A new preloader imports its modules.
    Imports,
}

impl Shim<'_> {
    /// Runs the attempt in the current directory and records its result.
    fn serve(&mut self, mut spec: LaunchSpec) -> io::Result<()> {
        let dir = std::env::current_dir()?;
        let inherits_dirs = self.warm.as_mut().is_some_and(|warm| warm.hand_over_dirs(&spec));
        if !inherits_dirs {
            create_task_dirs(Path::new("."), &spec)?;
        }
        let (_bytecode_lease, compilation) = lease_bytecode(&mut spec).unzip();
        // Prepare the files and secrets before creating the run record, whose existence suggests that the
        // task has started.
        let prepared = prepare_files(&spec).and_then(|()| substitute_secrets(&mut spec));
        // The lease lasts until the task has finished.
        let mut lease = None;
        let build = prepared.and_then(|()| {
            let Some(venv) = &spec.venv else { return Ok(None) };
            Lease::acquire(&venv.entry)
                .and_then(|acquired| lease.insert(acquired).pending_build())
                .map_err(launch::Error::VenvCache)
        });
        let build = build.map(|build| {
            build.map(Preparation::Environment).or(compilation.flatten().map(Preparation::Bytecode))
        });
        self.reusable &= matches!(build, Ok(None));
        if !inherits_dirs {
            self.select_sandbox(&spec, &dir);
        }
        if let Some(warm) = &self.warm {
            warm.set_home(&spec)?;
        }
        let mut resources = Resources::new(&spec, self.warm.as_ref())?;
        match build.and_then(|build| self.start(&spec, &dir, build, &mut resources.control)) {
            Ok((task, preparation)) => {
                self.reusable &= self.supervise(&spec, &dir, task, preparation, resources)?
            }
            Err(error) => {
                self.reusable = false;
                let record = ExitRecord::not_started(error.to_string(), error.failure_source());
                publish_exit_record(resources.exit, &record, &spec)?;
                notify_agent(&format!("failed {error}"));
            }
        }
        if spec.container().is_some() {
            // Whatever remains is removed with the attempt's directory.
            let _ = fs::remove_dir_all(WRITABLE_LAYER_DIR);
        }
        self.warm.iter_mut().for_each(WarmSandbox::reset_ipc);
        Ok(())
    }

    /// Keeps, replaces or drops the warm sandbox, and with it the preloader.
    fn select_sandbox(&mut self, spec: &LaunchSpec, dir: &Path) {
        let has_room =
            self.preloader.as_ref().is_none_or(|preloader| preloader.is_alive() && preloader.fits(spec));
        self.warm.take_if(|warm| !(self.reusable && has_room && warm.can_run(spec)));
        if self.warm.is_none() {
            self.preloader = None;
            self.warm = self.reusable.then(|| WarmSandbox::create(spec, dir)).flatten();
        }
    }

    /// Starts the attempt's first process: that of the returned preparation, or else the task.
    fn start(
        &mut self,
        spec: &LaunchSpec,
        dir: &Path,
        build: Option<Preparation>,
        control: &mut Server,
    ) -> Result<(Task, Option<Preparation>), launch::Error> {
        if let (Some(Preparation::Environment(pending)), Some(venv)) = (&build, &spec.venv) {
            return Ok((start_builder(venv, spec, dir, pending, control)?, build));
        }
        if let (Some(Preparation::Bytecode(pending)), Some(bytecode)) = (&build, &spec.bytecode) {
            // The compiler only reads the upload.
            let spec = LaunchSpec { project: None, ..spec.clone() };
            if let Ok(compiler) = start_builder(bytecode, &spec, dir, pending, control) {
                return Ok((compiler, build));
            }
        }
        match (&mut self.preloader, self.warm.as_ref().zip(spec.preload.as_ref())) {
            (Some(preloader), _) => Ok((preloader.fork(spec, dir)?, None)),
            (None, Some((warm, preload))) => {
                let (preloader, imports) = Preloader::start(preload, spec, dir, warm, control)?;
                self.preloader = Some(preloader);
                Ok((imports, Some(Preparation::Imports)))
            }
            (None, None) => Ok((self.launch(spec, dir, control)?, None)),
        }
    }

    /// Starts the task, and keeps its new mounts if the next one may share them.
    fn launch(&mut self, spec: &LaunchSpec, dir: &Path, control: &mut Server) -> Result<Task, launch::Error> {
        let Some(warm) = self.warm.as_mut().filter(|warm| warm.shared.is_none()) else {
            return launch::launch(spec, dir, self.warm.as_ref(), None, control);
        };
        let sources = MountSources::inspect(spec);
        let task = launch::launch(spec, dir, Some(warm), None, control)?;
        warm.shared = sources.and_then(|sources| SharedMounts::capture(task.child, dir, sources));
        Ok(task)
    }

    /// Supervises a started task and records its result. Returns true if the task has no processes left, no new ones can
    /// appear, and its preloader, if any, can fork another task.
    fn supervise(
        &mut self,
        spec: &LaunchSpec,
        dir: &Path,
        task: Task,
        preparation: Option<Preparation>,
        resources: Resources,
    ) -> io::Result<bool> {
        let Resources { control, progress, mut run, exit } = resources;
        let started_ms = clock::wall_ms();
        let started_boot_ms = clock::boot_ms();
        notify_agent(&format!("started {started_ms}"));
        let child = task.child.as_raw();
        let mut supervisor = Supervisor::new(spec, task, control, progress, &self.sigchld);
        if (spec.preload.is_some() || spec.share_sandbox) && self.warm.is_none() && preparation.is_none() {
            let field = if spec.share_sandbox { "share_sandbox" } else { "preload" };
            let reason = spec
                .warm_sandbox_obstacle()
                .unwrap_or("the sandbox cannot be reused; check for host paths under /tmp or /var/tmp");
            supervisor.log(&format!("warning: `{field}` has no effect, because {reason}"));
        }
        if self.warm.is_none() || preparation.is_some() || !supervisor.exits_within(FAST_PATH_WINDOW) {
            if let Err(error) = supervisor.periodic_check() {
                // Until the socket is bound, the agent can stop the task only by killing its cgroup.
                log_line(&format!("cannot bind the control socket; will retry: {error}"));
            }
            // The child has not been reaped, so its PID is still valid.
            let written = Process::from_pid(child).and_then(|task| {
                let shim = self.process;
                let boot_id = spec.boot_id.clone();
                let cgroups = spec.cgroups.clone();
                // No fsync is needed. While the shim is alive, its lock proves that the task started. After a
                // host crash, the agent relies on the boot ID in its journal instead.
                run.write_all(
                    &RunRecord { shim, task, boot_id, cgroups, started_ms, started_boot_ms }.encode(),
                )
            });
            if let Err(error) = written {
                // Not fatal: a restarted agent can still tell from the shim's lock that the task is running,
                // and will see its result.
                log_line(&format!("cannot write {RUN_FILE}: {error}"));
            }
            self.channel.into_iter().for_each(fork_server::notify_running);
        }
        let result = match preparation {
            Some(preparation) => {
                prepare_and_run(&mut supervisor, spec, dir, preparation, self.preloader.as_mut())
            }
            None => supervisor.run(),
        };
        let mut record = exit_record(spec, result, started_ms, started_boot_ms);
        record.memory_peak += self.preloader.as_ref().map_or(0, Preloader::memory);
        if let Some(warm) = &mut self.warm {
            warm.shared =
                warm.shared.take().filter(|_| !record.has_survivors).and_then(|shared| shared.release(dir));
        }
        write_exit_record(exit, &record, spec)?;
        if record.has_survivors {
            log_line("some of the task's processes survived SIGKILL");
            supervisor.kill_survivors();
            return Ok(false);
        }
        let had_no_session = !supervisor.had_exec_session();
        let Some(preloader) = &mut self.preloader else { return Ok(had_no_session) };
        let is_intact = supervisor.has_parked_preloader()
            && matches!(record.outcome, Outcome::Exited(_) | Outcome::Signaled(_))
            && !record.stopped
            && !record.oom
            && self.warm.as_ref().is_some_and(WarmSandbox::has_empty_ipc);
        // The supervisor may have a thread, and the shim must be single-threaded when it forks.
        drop(supervisor);
        Ok(had_no_session && is_intact && preloader.release(spec))
    }
}

/// Protects the project's bytecode from eviction, or else removes it from the spec. Also returns its build if it is missing
/// and no other task is compiling it.
fn lease_bytecode(spec: &mut LaunchSpec) -> Option<(Lease, Option<Build>)> {
    let sandbox = spec.sandbox.as_mut()?;
    let dir = sandbox.bytecode.take()?;
    let lease = Lease::acquire(&spec.bytecode.as_ref()?.entry).ok()?;
    let build = lease.pending_build().ok()?;
    sandbox.bytecode = build.is_none().then_some(dir);
    Some((lease, build.filter(|build| build.lock.try_lock().is_ok())))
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
    create_dir(&own_dir)
        .and_then(|()| create_task_dirs(&own_dir, spec))
        .and_then(|()| project.map_or(Ok(()), |project| project.copy(owner)))
        .and_then(|()| symlink(dir.join(PROGRESS_SOCKET), own_dir.join(PROGRESS_SOCKET)))
        .map_err(launch::Error::Files)?;
    launch::launch(&builder, &own_dir, None, Some(&build.lock), control)
}

/// Supervises a preparation, publishes its result, and then runs the task. The preparation's exit code never becomes
/// the task's, where it could count as a success or a skip.
fn prepare_and_run(
    supervisor: &mut Supervisor<'_>,
    spec: &LaunchSpec,
    dir: &Path,
    preparation: Preparation,
    preloader: Option<&mut Preloader>,
) -> TaskResult {
    let prepared = supervisor.run_preparation();
    let Outcome::Exited(code) = prepared.outcome else { return prepared };
    if prepared.stopped || prepared.has_survivors || spec.cgroups.oom_kills() > 0 {
        return TaskResult { outcome: Outcome::Signaled(libc::SIGKILL), ..prepared };
    }
    let published = match preparation {
        Preparation::Environment(build) if code == 0 => {
            build.publish().map_err(|error| format!("cannot add it to the cache: {error}"))
        }
        Preparation::Environment(build) => Err(build.into_failure()),
        // A task needs no bytecode, and the next one tries again.
        Preparation::Bytecode(build) if code == 0 => build.publish().or(Ok(())),
        Preparation::Bytecode(build) => {
            drop(build);
            Ok(())
        }
        Preparation::Imports => Ok(()),
    };
    let started = published.map_err(launch::Error::VenvBuild).and_then(|()| match preloader {
        Some(preloader) if code == 0 && supervisor.has_parked_preloader() => preloader.fork(spec, dir),
        Some(preloader) => Err(preloader.failure()),
        None => launch::launch(spec, dir, None, None, supervisor.control()),
    });
    match started {
        Ok(task) => {
            if let Err(error) = update_run_record(task.child.as_raw()) {
                log_line(&format!("cannot update {RUN_FILE}: {error}"));
            }
            supervisor.continue_with(task);
            supervisor.run()
        }
        Err(error) => {
            let outcome = Outcome::NotStarted { cause: error.to_string(), source: error.failure_source() };
            TaskResult { outcome, ..prepared }
        }
    }
}

/// Replaces the builder with the task in the run record.
fn update_run_record(pid: i32) -> io::Result<()> {
    let record = RunRecord::decode(&fs::read(RUN_FILE)?).map_err(io::Error::other)?;
    RunRecord { task: Process::from_pid(pid)?, ..record }.write_atomically(Path::new(RUN_FILE))
}

/// Creates the run's shared directory and fills the working directory.
fn prepare_files(spec: &LaunchSpec) -> Result<(), launch::Error> {
    let users = spec.sandbox.as_ref().and_then(|sandbox| sandbox.owner.zip(sandbox.user));
    if let Some(dir) = &spec.run_dir {
        run_dir::create(dir, spec.needs_run_dir, users.map(|(owner, _)| owner))?;
        if users.is_some_and(|(owner, user)| owner != user) {
            run_dir::make_group_writable(dir)?;
        }
    }
    let user = users.map(|(_, user)| (user, user));
    files::write_inline(Path::new(WORK_DIR), &spec.files, user, spec.secrets.as_ref())
        .and_then(|()| spec.project_in(Path::new(".")).map_or(Ok(()), |project| project.copy(user)))
        .map_err(launch::Error::Files)?;

    if spec.container().is_some_and(|container| container.user.user == 0) {
        files::open_to_all_users(Path::new("."), spec.run_dir.as_deref(), spec.secrets.as_ref())
            .map_err(launch::Error::Files)?;
    }
    Ok(())
}

/// Substitutes secrets into the task's environment, in this process's memory only.
pub(crate) fn substitute_secrets(spec: &mut LaunchSpec) -> Result<(), launch::Error> {
    let values = spec.secrets.as_ref().map(SecretDir::values).transpose();
    let values = values.map_err(launch::Error::Secrets)?.unwrap_or_default();
    for (key, parts) in spec.secret_environment.drain(..) {
        spec.environment.push((key, values.substitute(&parts).map_err(launch::Error::Secrets)?));
    }
    Ok(())
}

/// The resources that a supervisor needs. They are created before the task starts, because from then on a
/// fatal error in the shim would also kill the task.
struct Resources {
    control: Server,
    progress: ProgressSocket,
    exit: PreallocatedRecord,
    /// The run record file. It is created last, because a restarted agent infers from its existence that the
    /// task may have started.
    run: fs::File,
}

impl Resources {
    fn new(spec: &LaunchSpec, warm: Option<&WarmSandbox>) -> io::Result<Resources> {
        let secrets = spec.secrets.as_ref().and_then(|secrets| secrets.values().ok()).unwrap_or_default();
        let here = Path::new(".");
        let socket = warm.map_or_else(|| socket::bind(here), WarmSandbox::progress_socket)?;
        let mut control = Server::default();
        if warm.is_none() {
            control.listen()?;
        }
        Ok(Resources {
            control,
            progress: ProgressSocket::new(socket, here, secrets),
            exit: PreallocatedRecord::new(Path::new(EXIT_FILE).with_extension("tmp"))?,
            run: format::create(Path::new(RUN_FILE))?,
        })
    }
}

/// Makes the task's output and then its exit record durable. With `share_sandbox`, neither is synced, and the agent
/// ignores both after a reboot.
fn publish_exit_record(exit: PreallocatedRecord, record: &ExitRecord, spec: &LaunchSpec) -> io::Result<()> {
    let path = Path::new(EXIT_FILE);
    if spec.share_sandbox {
        return exit.publish(record, path).map(drop);
    }
    fsync::sync_output(Path::new("."));
    fsync::sync_new(&exit.publish(record, path)?, path)
}

/// Writes the exit record, retrying until the disk has space. While the shim holds its lock, the agent does
/// not consider the task lost. Gives up if the directory was deleted, since nothing would read the record.
fn write_exit_record(exit: PreallocatedRecord, record: &ExitRecord, spec: &LaunchSpec) -> io::Result<()> {
    let path = Path::new(EXIT_FILE);
    let mut result = publish_exit_record(exit, record, spec);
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

fn exit_record(spec: &LaunchSpec, result: TaskResult, started_ms: u64, started_boot_ms: u64) -> ExitRecord {
    let cgroups = &spec.cgroups;
    let (memory_peak, cpu_ms) = if cgroups.is_empty() {
        usage_of_children()
    } else {
        (cgroups.memory_peak(), cgroups.cpu_us().saturating_sub(spec.earlier_cpu_us) / 1000)
    };
    ExitRecord {
        outcome: result.outcome,
        oom: cgroups.oom_kills() > 0,
        started_ms: Some(started_ms),
        finished_ms: clock::wall_ms(),
        ran_ms: clock::boot_ms().saturating_sub(started_boot_ms),
        memory_peak,
        cpu_ms,
        log_lost: result.log_lost,
        has_survivors: result.has_survivors,
        stopped: result.stopped,
        log_ends: result.log_ends,
    }
}

/// Returns the peak memory in bytes and the CPU time in milliseconds of all reaped children.
fn usage_of_children() -> (u64, u64) {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_CHILDREN) else { return (0, 0) };
    let ms = |time: nix::sys::time::TimeVal| {
        u64::try_from(time.tv_sec()).unwrap_or(0) * 1000 + u64::try_from(time.tv_usec()).unwrap_or(0) / 1000
    };
    (u64::try_from(usage.max_rss()).unwrap_or(0) * 1024, ms(usage.user_time()) + ms(usage.system_time()))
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
/// cgroup. Failures are ignored.
fn leave_agent_cgroups(spec: &LaunchSpec) {
    for cgroup in &spec.shim_cgroups {
        // With cgroup v1, write to the `tasks` file. It moves only the writing thread, and so does not block
        // all forks on the host.
        let tasks = cgroup.join("tasks");
        let file = if tasks.exists() { tasks } else { cgroup.join("cgroup.procs") };
        let _ = fs::write(file, "0");
    }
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
fn notify_agent(channel: &str) {
    let channel = format!("{}\n", channel.replace('\n', " "));
    let _ = nix::unistd::write(io::stdout().as_fd(), channel.as_bytes());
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
