//! The lifecycle of a shim: reads the launch spec, starts and supervises the task, and writes the exit record.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;
use std::thread;
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::SignalFd;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{dup2_stdout, setsid};

use crate::launch::secrets::names_some;
use crate::launch::{self, Task, WORK_DIR, files, run_dir};
use crate::process::Process;
use crate::progress::socket::{self, ProgressSocket};
use crate::record::preallocated::PreallocatedRecord;
use crate::record::{EXIT_FILE, ExitRecord, LaunchSpec, RUN_FILE, Record, RunRecord, format, fsync};
use crate::sandbox::rootfs::{OWN_DIR, TMP_DIR};
use crate::sandbox::warm::WarmSandbox;
use crate::supervisor::control::Server;
use crate::supervisor::{self, Seen, Supervisor, fork_server};
use crate::{clock, sys};

/// The file in the attempt's directory in which a shim reports problems.
const NOTES_FILE: &str = "shim.log";
/// How long a shim waits before it tries again to write a record that the disk did not take.
const RECORD_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// For so long a task on a base is young. It gets no control socket and leaves `run.rec` empty, and the agent is not told
/// that it runs. A task that ends in this time needs none of that.
const YOUNG_FOR: Duration = Duration::from_millis(50);
/// An order larger than this is refused.
const ORDER_MAX: usize = 16 << 20;

/// Runs the shim of the attempt in this directory to its end. With a `line` to the agent it may then take further
/// attempts. Returns false if the shim itself failed.
pub(crate) fn be_shim(dir: &Path, line: Option<BorrowedFd<'_>>) -> bool {
    // The agent's own may keep the task's user out of what is made here.
    umask(Mode::from_bits_truncate(0o022));
    let lived = live(dir, line);
    if let Err(error) = &lived {
        complain(&format!("failed {error}"));
    }
    lived.is_ok()
}

fn live(dir: &Path, line: Option<BorrowedFd<'_>>) -> io::Result<()> {
    std::env::set_current_dir(dir)?;
    std::panic::set_hook(Box::new(|panic| complain(&panic.to_string())));
    let mut order = read_order()?;
    // The shim leaves the agent's session, so that the end of the session's terminal does not end the task.
    // The call fails only for the leader of a session, which need not leave.
    let _ = setsid();
    // Orphans of the task become children of the shim, so that it can kill and reap them.
    let _ = prctl::set_child_subreaper(true);
    SigSet::all().thread_block()?;
    sys::reset_signal_handlers();
    leave_agent_group(&order);
    let mut shim = Shim {
        this: Process::this()?,
        news: supervisor::news_of_children()?,
        line,
        may_stay: line.is_some(),
        base: None,
    };
    loop {
        shim.serve(order)?;
        let Some(line) = line.filter(|_| shim.may_stay && shim.base.is_some()) else { return Ok(()) };
        let Some(next) = fork_server::next_attempt(line) else { return Ok(()) };
        std::env::set_current_dir(next)?;
        order = read_order()?;
    }
}

/// What a shim keeps from one attempt to the next.
struct Shim<'a> {
    this: Process,
    news: SignalFd,
    line: Option<BorrowedFd<'a>>,
    may_stay: bool,
    base: Option<WarmSandbox>,
}

impl Shim<'_> {
    /// Runs the attempt in the current directory, and records its end.
    fn serve(&mut self, mut order: LaunchSpec) -> io::Result<()> {
        let (dir, user) = (std::env::current_dir()?, order.sandbox.as_ref().and_then(|sandbox| sandbox.user));
        for dir in [OWN_DIR, WORK_DIR, TMP_DIR] {
            make_dir(dir)?;
            run_dir::give(Path::new(dir), user)?;
        }
        // This must come before anything that would look like a start.
        let place = make_place(&order).and_then(|()| fill_in_secrets(&mut order));
        if self.may_stay {
            self.base = WarmSandbox::for_task(self.base.take(), &order, &dir);
        }
        let mut means = Means::new(&order, self.base.as_ref())?;
        match place.and_then(|()| launch::launch(&order, &dir, self.base.as_ref(), &mut means.control)) {
            Ok(task) => self.may_stay &= self.supervise(&order, task, means)?,
            Err(error) => {
                self.may_stay = false;
                let record = ExitRecord::not_started(error.to_string(), error.fault());
                means.exit.publish(&record, Path::new(EXIT_FILE))?;
                tell_agent(&format!("failed {error}"));
            }
        }
        self.base.iter_mut().for_each(WarmSandbox::tidy);
        Ok(())
    }

    /// Returns true if nothing of the task is left or can come.
    fn supervise(&self, order: &LaunchSpec, task: Task, means: Means) -> io::Result<bool> {
        let Means { control, progress, mut run, exit } = means;
        let (started_ms, started_boot_ms) = (clock::wall_ms(), clock::boot_ms());
        tell_agent(&format!("started {started_ms}"));
        let child = task.child.as_raw();
        let mut supervisor = Supervisor::new(order, task, (control, progress), &self.news);
        if self.base.is_none() || !supervisor.ends_within(YOUNG_FOR) {
            if let Err(error) = supervisor.look() {
                // Until it does, the agent can stop the task only by killing its group.
                note(&format!("cannot listen for requests, and will try again: {error}"));
            }
            // Nothing has waited for the child yet, so its process exists, dead or alive.
            let noted = Process::of(child).and_then(|task| {
                let (shim, boot_id, groups) = (self.this, order.boot_id.clone(), order.groups.clone());
                // The record need not be durable. While this process lives, its lock proves the start; after a crash of the
                // machine, the boot id in the agent's journal does.
                run.write_all(
                    &RunRecord { shim, task, boot_id, groups, started_ms, started_boot_ms }.encode(),
                )
            });
            if let Err(error) = noted {
                // A restarted agent sees from the lock that the task runs, and learns of its end.
                note(&format!("cannot write {RUN_FILE}: {error}"));
            }
            self.line.into_iter().for_each(fork_server::say_running);
        }
        let record = exit_record(order, supervisor.run(), started_ms, started_boot_ms);
        fsync::sync_output(Path::new("."));
        record_end(exit, &record)?;
        if record.leftover {
            note("something of the task cannot be killed");
            supervisor.outlast();
            return Ok(false);
        }
        Ok(!supervisor.was_visited())
    }
}

/// Makes what the task finds when it begins: the directory of its run, and its files.
fn make_place(order: &LaunchSpec) -> Result<(), launch::Error> {
    let users = order.sandbox.as_ref().and_then(|sandbox| sandbox.owner.zip(sandbox.user));
    if let Some(dir) = &order.run_dir {
        run_dir::make(dir, order.needs_run_dir, users.map(|(owner, _)| owner))?;
        if users.is_some_and(|(owner, user)| owner != user) {
            run_dir::open_to_group(dir)?;
        }
    }
    let user = users.map(|(_, user)| (user, user));
    files::place(Path::new(WORK_DIR), &order.files, user, order.secrets.as_ref())
        .map_err(launch::Error::Files)
}

/// Puts the secrets into the environment of the task, which only this process knows.
pub(crate) fn fill_in_secrets(order: &mut LaunchSpec) -> Result<(), launch::Error> {
    let Some(secrets) = &order.secrets else { return Ok(()) };
    let values = secrets.values().map_err(launch::Error::Secrets)?;
    for (_, value) in order.environment.iter_mut().filter(|(_, value)| names_some(value)) {
        *value = values.fill(value);
    }
    Ok(())
}

/// Everything that a supervisor needs besides its task. It is made before the task starts: from then on no
/// failure may end this process, because the task would end with it.
struct Means {
    control: Server,
    progress: ProgressSocket,
    exit: PreallocatedRecord,
    /// Made last: from its file a new agent concludes that the task may have begun.
    run: fs::File,
}

impl Means {
    fn new(order: &LaunchSpec, base: Option<&WarmSandbox>) -> io::Result<Means> {
        let secrets = order.secrets.as_ref().and_then(|secrets| secrets.values().ok()).unwrap_or_default();
        let here = Path::new(".");
        let socket = base.map_or_else(|| socket::bind(here), WarmSandbox::progress_socket)?;
        let mut control = Server::default();
        if base.is_none() {
            control.listen()?;
        }
        Ok(Means {
            control,
            progress: ProgressSocket::new(socket, here, secrets),
            exit: PreallocatedRecord::new(Path::new(EXIT_FILE).with_extension("tmp"))?,
            run: format::create(Path::new(RUN_FILE))?,
        })
    }
}

/// Records the end, and tries again until the disk has space. While this process holds its lock, no agent
/// takes the task for lost. Gives up when the directory itself is gone, because then nothing reads the
/// record.
fn record_end(exit: PreallocatedRecord, record: &ExitRecord) -> io::Result<()> {
    let path = Path::new(EXIT_FILE);
    let mut result = exit.publish(record, path);
    if let Err(error) = &result {
        note(&format!("cannot write {EXIT_FILE}, and tries on: {error}"));
    }
    while result.is_err() {
        result = record.write_atomically(path);
        match &result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(_) => thread::sleep(RECORD_AGAIN_AFTER),
            Ok(()) => {}
        }
    }
    result
}

fn exit_record(order: &LaunchSpec, seen: Seen, started_ms: u64, started_boot_ms: u64) -> ExitRecord {
    let groups = &order.groups;
    let (memory_peak, cpu_ms) =
        if groups.is_empty() { usage_of_children() } else { (groups.memory_peak(), groups.cpu_us() / 1000) };
    ExitRecord {
        outcome: seen.outcome,
        oom: groups.oom_kills() > 0,
        started_ms: Some(started_ms),
        finished_ms: clock::wall_ms(),
        ran_ms: clock::boot_ms().saturating_sub(started_boot_ms),
        memory_peak,
        cpu_ms,
        log_lost: seen.log_lost,
        leftover: seen.leftover,
        stopped: seen.stopped,
        log_ends: seen.log_ends,
    }
}

/// Peak memory in bytes and processor time in milliseconds, of all children that were waited for.
fn usage_of_children() -> (u64, u64) {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_CHILDREN) else { return (0, 0) };
    let ms = |time: nix::sys::time::TimeVal| {
        u64::try_from(time.tv_sec()).unwrap_or(0) * 1000 + u64::try_from(time.tv_usec()).unwrap_or(0) / 1000
    };
    (u64::try_from(usage.max_rss()).unwrap_or(0) * 1024, ms(usage.user_time()) + ms(usage.system_time()))
}

/// Reads the order from standard input. The file stays open, because its lock shows that the shim lives.
fn read_order() -> io::Result<LaunchSpec> {
    let file = fs::File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    if length > ORDER_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the order is too large"));
    }
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0)?;
    LaunchSpec::decode(&bytes).map_err(io::Error::other)
}

/// Moves this process out of the agent's control groups, so that a service manager that ends the
/// agent's group does not end the tasks. Where that is refused the task runs all the same.
fn leave_agent_group(order: &LaunchSpec) {
    for group in &order.shim_groups {
        // v1 groups have the file `tasks`. It moves only the writer, and does not halt all forks on the
        // machine.
        let tasks = group.join("tasks");
        let file = if tasks.exists() { tasks } else { group.join("cgroup.procs") };
        let _ = fs::write(file, "0");
    }
}

fn make_dir(name: &str) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o755).create(name) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Writes the one line for the agent, and closes the pipe. If the agent is gone, the next one reads the
/// records.
fn tell_agent(line: &str) {
    let line = format!("{}\n", line.replace('\n', " "));
    let _ = nix::unistd::write(io::stdout().as_fd(), line.as_bytes());
    // The standard error leads nowhere.
    let _ = dup2_stdout(io::stderr());
}

/// Reports why this shim ends without a record, to the agent and in the attempt's directory.
fn complain(text: &str) {
    note(text);
    tell_agent(text);
}

/// Adds a line to the notes in the attempt's directory.
fn note(text: &str) {
    if let Ok(mut file) = OpenOptions::new().create(true).append(true).open(NOTES_FILE) {
        let _ = writeln!(file, "{text}");
    }
}
