//! PID 1 of every container. It starts the task, reaps orphans and implements the stop contract
//! (`docs/design/jobs.md#stopping`), like the init of the `exec` sandbox. See pid_namespaces(7).
//!
//! ```text
//! init supervise SIGNAL all|main STOPPED_MARKER EXITED_MARKER WORK_DIR COMMAND...
//! init enter WORK_DIR COMMAND...
//! init own all|root MODEL DIR
//! ```
//!
//! `own` gives the files in `DIR`, or only those of root, to the owner of `MODEL`. An agent that is not root uses it to
//! take back what a container has left.
//!
//! The other two forms run `COMMAND` in `WORK_DIR`. The engine would enter that directory as root, whereas this program
//! has only the task's permissions (`docs/design/sandbox.md`). `enter` does nothing else, and serves `berth exec`.
//!
//! The engine stores a container's environment on disk, so variables with secrets are empty there. If
//! `BERTH_SECRET_ENV` names a file, both forms replace them with its NUL-terminated `NAME=VALUE` entries.
//!
//! If `BERTH_OUTPUT_KEY` names a file, `supervise` encrypts the task's output with that key, for the same reason.
//!
//! If `BERTH_SHARES_FILES` is set, new files are not world-readable, because other tenants can see some of them.
//!
//! If `BERTH_START_GATE` names a file, `supervise` starts the command once that file exists. Meanwhile, the agent
//! connects the container to its tenant's services.
//!
//! `supervise` exits with the task's exit code, or 128 plus the number of the signal that killed it. SIGTERM is
//! the request to stop: the init sends the signal numbered `SIGNAL` to all processes or to the main one, and
//! from then on exits only after the last process has. The markers record what an exit code cannot.
//! The init creates the first if the request came from outside the container, and the second when it exits.
//!
//! The program must run in any image, so it is statically linked and uses no C library. `build.rs` compiles it.

#![no_std]
#![no_main]
#![no_builtins]

use core::arch::{asm, global_asm};
use core::mem::MaybeUninit;

use relay::Relay;

mod cipher;
mod ownership;
mod relay;

/// System call numbers.
#[cfg(target_arch = "x86_64")]
mod number {
    pub const CHDIR: usize = 80;
    pub const CLONE: usize = 56;
    pub const CLOSE: usize = 3;
    pub const DUP3: usize = 292;
    pub const EXECVE: usize = 59;
    pub const EXIT_GROUP: usize = 231;
    pub const FCHOWNAT: usize = 260;
    pub const FCNTL: usize = 72;
    pub const GETDENTS64: usize = 217;
    pub const GETPID: usize = 39;
    pub const KILL: usize = 62;
    pub const MKDIRAT: usize = 258;
    pub const NANOSLEEP: usize = 35;
    pub const OPENAT: usize = 257;
    pub const PIPE2: usize = 293;
    pub const PPOLL: usize = 271;
    pub const READ: usize = 0;
    pub const RT_SIGPROCMASK: usize = 14;
    pub const RT_SIGTIMEDWAIT: usize = 128;
    pub const SETPGID: usize = 109;
    pub const SIGNALFD4: usize = 289;
    pub const STATX: usize = 332;
    pub const UMASK: usize = 95;
    pub const WAIT4: usize = 61;
    pub const WRITE: usize = 1;
}

/// System call numbers.
#[cfg(target_arch = "aarch64")]
mod number {
    pub const CHDIR: usize = 49;
    pub const CLONE: usize = 220;
    pub const CLOSE: usize = 57;
    pub const DUP3: usize = 24;
    pub const EXECVE: usize = 221;
    pub const EXIT_GROUP: usize = 94;
    pub const FCHOWNAT: usize = 54;
    pub const FCNTL: usize = 25;
    pub const GETDENTS64: usize = 61;
    pub const GETPID: usize = 172;
    pub const KILL: usize = 129;
    pub const MKDIRAT: usize = 34;
    pub const NANOSLEEP: usize = 101;
    pub const OPENAT: usize = 56;
    pub const PIPE2: usize = 59;
    pub const PPOLL: usize = 73;
    pub const READ: usize = 63;
    pub const RT_SIGPROCMASK: usize = 135;
    pub const RT_SIGTIMEDWAIT: usize = 137;
    pub const SETPGID: usize = 154;
    pub const SIGNALFD4: usize = 74;
    pub const STATX: usize = 291;
    pub const UMASK: usize = 166;
    pub const WAIT4: usize = 260;
    pub const WRITE: usize = 64;
}

const SIGKILL: isize = 9;
const SIGTERM: isize = 15;
const SIGCHLD: isize = 17;
const SIG_SETMASK: usize = 2;
const WNOHANG: usize = 1;
const STDERR: usize = 2;
/// System calls return errors as negative numbers.
const ENOENT: isize = -2;
const ENOEXEC: isize = -8;
const ECHILD: isize = -10;
const EACCES: isize = -13;
const ENOTDIR: isize = -20;
const AT_FDCWD: isize = -100;
const O_CLOEXEC: usize = 0o2_000_000;
const PATH_MAX: usize = 4096;
/// More than execve(2) accepts with the usual stack size.
const SECRET_ENV_MAX: usize = 2 << 20;
/// How often the start gate is checked, as a `timespec`, and how many times.
const GATE_INTERVAL: [i64; 2] = [0, 10_000_000];
const GATE_CHECKS: usize = 12_000;
/// The `si_code` of a signal that was sent with kill(2).
const SI_USER: i32 = 0;
/// As the PID argument of kill(2) and wait4(2), selects every process.
const EVERY_PROCESS: isize = -1;
const ALL_SIGNALS: u64 = u64::MAX;
/// The exit codes that a shell uses for a command that it cannot run.
const EXIT_NOT_EXECUTABLE: usize = 126;
const EXIT_NOT_FOUND: usize = 127;

/// A NUL-terminated string.
type Text = *const u8;

/// The `siginfo_t` of sigaction(2).
#[repr(C, align(8))]
struct SignalInfo {
    number: i32,
    errno: i32,
    code: i32,
    padding: i32,
    /// The sender's PID, or 0 if the sender is outside the container.
    sender: i32,
    rest: [i32; 27],
}

struct Signal {
    /// The signal's number, or an error.
    number: isize,
    is_from_outside: bool,
}

struct Supervision {
    task: isize,
    stop_signal: isize,
    stop_target: isize,
    stopped_marker: Text,
    exited_marker: Text,
}

// The kernel starts a program with the argument count, the arguments and the environment on its stack.
#[cfg(target_arch = "x86_64")]
global_asm!(".globl _start", "_start:", "mov rdi, rsp", "call {}", sym start);
#[cfg(target_arch = "aarch64")]
global_asm!(".globl _start", "_start:", "mov x0, sp", "bl {}", sym start);

/// # Safety
/// `stack` must be the initial stack pointer of a process whose arguments follow the usage above.
unsafe extern "C" fn start(stack: *mut usize) -> ! {
    // SAFETY: the stack holds the count, that many arguments, a null pointer and the environment. Without
    // `CLONE_VM`, clone(2) gives the child its own copy of the address space.
    unsafe {
        let arguments = stack.add(1).cast::<Text>();
        let environment = arguments.add(*stack + 1);

        // Berth writes the arguments, so the first letter of a keyword identifies it: `enter`, `own`, `root` or `main`.
        let subcommand = **arguments.add(1);
        if subcommand == b'e' {
            run(arguments.add(2), environment);
        }
        if subcommand == b'o' {
            ownership::take_back(**arguments.add(2) == b'r', *arguments.add(3), *arguments.add(4));
        }

        if syscall(number::GETPID, 0, 0, 0, 0) != 1 {
            // Anywhere else, signaling every process would reach processes that do not belong to the task.
            fail("berth: the container's init must be PID 1\n", EXIT_NOT_EXECUTABLE);
        }

        // Blocked signals stay pending until `supervise` waits for them.
        set_blocked_signals(ALL_SIGNALS);
        let key_file = variable(environment, "BERTH_OUTPUT_KEY=");
        let mut relay = if *key_file == 0 { None } else { Some(Relay::start(key_file)) };
        match syscall(number::CLONE, SIGCHLD as usize, 0, 0, 0) {
            0 => {
                set_blocked_signals(0);
                // Give the task its own process group, so that signaling that group does not signal the init.
                syscall(number::SETPGID, 0, 0, 0, 0);
                wait_for_gate(variable(environment, "BERTH_START_GATE="));
                run(arguments.add(6), environment)
            }
            task @ 1.. => supervise(
                &Supervision {
                    task,
                    stop_signal: parse_number(*arguments.add(2)),
                    stop_target: if **arguments.add(3) == b'm' { task } else { EVERY_PROCESS },
                    stopped_marker: *arguments.add(4),
                    exited_marker: *arguments.add(5),
                },
                &mut relay,
            ),
            _ => {
                print("berth: cannot create the task's process\n");
                finish(&mut relay, EXIT_NOT_EXECUTABLE)
            }
        }
    }
}

/// Forwards signals and reaps processes until the task has finished.
fn supervise(supervision: &Supervision, relay: &mut Option<Relay>) -> ! {
    let Supervision { task, stop_signal, stop_target, stopped_marker, exited_marker } = *supervision;
    let mut stopping = false;
    let mut exit_code = None;
    loop {
        if let Some(relay) = relay {
            relay.copy_until_signal();
        }
        let signal = wait_for_signal();
        match signal.number {
            SIGTERM if stopping => {}
            SIGTERM => {
                stopping = true;
                if signal.is_from_outside {
                    create_dir(stopped_marker);
                }
                kill(stop_target, stop_signal);
            }
            SIGCHLD => {
                // One SIGCHLD can stand for several exits. `reap` returns 0 once all remaining children are
                // running, and `ECHILD` once none remain.
                let has_children = loop {
                    match reap() {
                        (pid, code) if pid == task => exit_code = Some(code),
                        (1.., _) => {}
                        (result, _) => break result != ECHILD,
                    }
                };

                // After a request to stop, every process gets the grace period, not only the main one.
                if stopping && has_children {
                    continue;
                }
                if let Some(code) = exit_code {
                    create_dir(exited_marker);
                    finish(relay, code);
                }
            }
            number @ 1.. if exit_code.is_none() => kill(task, number),
            _ => {}
        }
    }
}

/// Delivers the last output, and exits. The remaining processes would die with the init anyway.
fn finish(relay: &mut Option<Relay>, code: usize) -> ! {
    if let Some(relay) = relay {
        kill(EVERY_PROCESS, SIGKILL);
        relay.drain();
    }
    exit(code)
}

/// Waits until `path` exists, unless it is empty. Exits if that takes too long, as after a crash of the agent.
///
/// # Safety
/// `path` must be a NUL-terminated string.
unsafe fn wait_for_gate(path: Text) {
    let interval = GATE_INTERVAL;
    let mut checks = 0;
    // SAFETY: guaranteed by the caller. The interval outlives the calls.
    unsafe {
        while *path != 0 {
            // The agent's umask may deny access to the file. Any other error leaves open whether it exists.
            let opened = syscall(number::OPENAT, AT_FDCWD as usize, path as usize, O_CLOEXEC, 0);
            if opened >= 0 || opened == EACCES {
                return;
            }

            checks += 1;
            if checks == GATE_CHECKS {
                fail("berth: the agent did not connect the container to its network\n", EXIT_NOT_EXECUTABLE);
            }
            syscall(number::NANOSLEEP, &raw const interval as usize, 0, 0, 0);
        }
    }
}

/// Enters a directory and runs a command there, searching `PATH` like execvp(3).
///
/// # Safety
/// `arguments` must hold the directory, at least one word of the command and a null pointer, all in writable
/// memory. `environment` must be writable and end with a null pointer.
unsafe fn run(arguments: *mut Text, environment: *mut Text) -> ! {
    let mut buffer = MaybeUninit::<[u8; PATH_MAX]>::uninit();
    let path = buffer.as_mut_ptr().cast::<u8>();
    let mut is_missing = true;
    // SAFETY: guaranteed by the caller. `path` is written only after checking that the text fits.
    unsafe {
        if *variable(environment, "BERTH_SHARES_FILES=") != 0 {
            syscall(number::UMASK, 0o027, 0, 0, 0);
        }
        enter((*arguments).cast_mut());
        load_secret_env(environment);

        let command = arguments.add(1);
        let program = *command;
        let program_length = length_before(*command, 0);
        let has_slash = length_before(program, b'/') < program_length;

        // The engine always sets `PATH`.
        let mut dirs = if has_slash { c"".as_ptr().cast() } else { variable(environment, "PATH=") };
        loop {
            let dir_length = length_before(dirs, b':');
            if dir_length + 1 + program_length < PATH_MAX && (has_slash || dir_length > 0) {
                let name = if has_slash {
                    path
                } else {
                    append(append(path, dirs, dir_length), c"/".as_ptr().cast(), 1)
                };
                append(name, program, program_length + 1);

                let error = syscall(number::EXECVE, path as usize, command as usize, environment as usize, 0);
                is_missing &= error == ENOENT || error == ENOTDIR;
                if error == ENOEXEC {
                    // The file is a script without a `#!` line, so run it with the shell. There is no
                    // allocator, so `DIR PROGRAM ARGS...` is rewritten in place to `/bin/sh PATH ARGS...`.
                    *arguments = c"/bin/sh".as_ptr().cast();
                    *command = path.cast_const();
                    syscall(number::EXECVE, *arguments as usize, arguments as usize, environment as usize, 0);
                    break;
                }
            }

            if *dirs.add(dir_length) == 0 {
                break;
            }
            dirs = dirs.add(dir_length + 1);
        }
    }

    if is_missing {
        fail("berth: cannot run the command: it or its interpreter does not exist\n", EXIT_NOT_FOUND)
    }
    fail("berth: cannot run the command: it is not executable\n", EXIT_NOT_EXECUTABLE)
}

/// Enters `dir`, and creates it first if necessary. Exits on failure.
///
/// # Safety
/// `dir` must be a writable, NUL-terminated string.
unsafe fn enter(dir: *mut u8) {
    // SAFETY: every access is within the string.
    unsafe {
        let length = length_before(dir, 0);
        if syscall(number::CHDIR, dir as usize, 0, 0, 0) == 0 {
            return;
        }

        // Create each ancestor, as `mkdir -p` does, by ending the string at one slash after another.
        let mut end = 1;
        while end < length {
            if *dir.add(end) == b'/' {
                *dir.add(end) = 0;
                create_dir(dir);
                *dir.add(end) = b'/';
            }
            end += 1;
        }
        create_dir(dir);

        let cause = match syscall(number::CHDIR, dir as usize, 0, 0, 0) {
            0 => return,
            EACCES => ": permission denied",
            ENOENT => ": it does not exist, and the task cannot create it",
            _ => ": not a directory",
        };
        print("berth: cannot enter the working directory ");
        syscall(number::WRITE, STDERR, dir as usize, length, 0);
        print(cause);
    }
    fail("; set `work_dir` to another directory\n", EXIT_NOT_EXECUTABLE)
}

/// Replaces the placeholders of the variables that contain secrets. Exits on failure.
///
/// # Safety
/// `environment` must be writable and end with a null pointer.
unsafe fn load_secret_env(environment: *mut Text) {
    // The last byte stays zero, and terminates an incomplete entry.
    static mut ENTRIES: [u8; SECRET_ENV_MAX + 1] = [0; SECRET_ENV_MAX + 1];
    let entries = (&raw mut ENTRIES).cast::<u8>();
    // SAFETY: the process has one thread, and the kernel writes at most `SECRET_ENV_MAX` bytes.
    unsafe {
        let path = variable(environment, "BERTH_SECRET_ENV=");
        if *path == 0 {
            return;
        }

        let file = syscall(number::OPENAT, AT_FDCWD as usize, path as usize, O_CLOEXEC, 0);
        // A read from a tmpfs returns the whole file.
        let length = syscall(number::READ, file as usize, entries as usize, SECRET_ENV_MAX, 0) as usize;
        // This also catches a failed open or read, whose negative result is huge as a `usize`.
        if length >= SECRET_ENV_MAX {
            fail("berth: cannot read the environment variables that contain secrets\n", EXIT_NOT_EXECUTABLE);
        }

        let mut entry = entries.cast_const();
        while entry < entries.add(length) {
            // Replace every variable that starts with this entry's `NAME=`.
            let prefix_length = length_before(entry, b'=') + 1;
            let mut slot = find(environment, entry, prefix_length);
            while !(*slot).is_null() {
                *slot = entry;
                slot = find(slot.add(1), entry, prefix_length);
            }
            entry = entry.add(length_before(entry, 0) + 1);
        }
    }
}

/// Returns the value of the variable that starts with `prefix`, or an empty string.
///
/// # Safety
/// `environment` must end with a null pointer.
unsafe fn variable(environment: *mut Text, prefix: &str) -> Text {
    // SAFETY: an entry that was found is at least as long as the prefix.
    unsafe {
        let entry = *find(environment, prefix.as_ptr(), prefix.len());
        if entry.is_null() { c"".as_ptr().cast() } else { entry.add(prefix.len()) }
    }
}

/// Returns the first slot of `environment` whose entry starts with `prefix`, or else its null pointer's slot.
///
/// # Safety
/// `environment` must end with a null pointer, and `prefix` must be valid for `length` bytes.
unsafe fn find(mut environment: *mut Text, prefix: Text, length: usize) -> *mut Text {
    // SAFETY: the comparison stops at the entry's terminator.
    unsafe {
        while !(*environment).is_null() {
            let entry = *environment;
            let mut matched = 0;
            while matched < length && *entry.add(matched) != 0 && *entry.add(matched) == *prefix.add(matched)
            {
                matched += 1;
            }
            if matched == length {
                break;
            }
            environment = environment.add(1);
        }
    }
    environment
}

/// Returns the number of bytes before the first `separator`, or before the terminator.
///
/// # Safety
/// `text` must be a NUL-terminated string.
unsafe fn length_before(text: Text, separator: u8) -> usize {
    let mut length = 0;
    // SAFETY: the loop stops at the terminator.
    while unsafe { *text.add(length) != 0 && *text.add(length) != separator } {
        length += 1;
    }
    length
}

/// Copies `length` bytes and returns the end of the copy.
///
/// # Safety
/// Both pointers must be valid for `length` bytes.
unsafe fn append(to: *mut u8, from: Text, length: usize) -> *mut u8 {
    let mut copied = 0;
    // SAFETY: guaranteed by the caller.
    unsafe {
        while copied < length {
            *to.add(copied) = *from.add(copied);
            copied += 1;
        }
        to.add(length)
    }
}

/// Creates a directory, ignoring errors. Unlike opening a file, this cannot block on a FIFO.
fn create_dir(path: Text) {
    // SAFETY: the kernel validates the pointer, and only reads from it.
    unsafe { syscall(number::MKDIRAT, AT_FDCWD as usize, path as usize, 0o777, 0) };
}

/// # Safety
/// `text` must be a NUL-terminated string of decimal digits.
unsafe fn parse_number(mut text: Text) -> isize {
    let mut value = 0;
    // SAFETY: the loop stops at the terminator.
    unsafe {
        while *text != 0 {
            value = value * 10 + isize::from(*text - b'0');
            text = text.add(1);
        }
    }
    value
}

fn set_blocked_signals(set: u64) {
    // SAFETY: the set outlives the call, and its size is passed.
    unsafe { syscall(number::RT_SIGPROCMASK, SIG_SETMASK, &raw const set as usize, 0, size_of::<u64>()) };
}

fn wait_for_signal() -> Signal {
    let set = ALL_SIGNALS;
    let mut info = MaybeUninit::<SignalInfo>::uninit();
    let info = info.as_mut_ptr();
    // SAFETY: the set and `info` outlive the call, which initializes `info` if it returns a signal.
    unsafe {
        let number =
            syscall(number::RT_SIGTIMEDWAIT, &raw const set as usize, info as usize, 0, size_of::<u64>());
        Signal { number, is_from_outside: number > 0 && (*info).code == SI_USER && (*info).sender == 0 }
    }
}

/// Reaps a child without blocking. Returns the result of wait4(2) and the child's exit code.
fn reap() -> (isize, usize) {
    let mut status = 0u32;
    // SAFETY: the status outlives the call.
    let pid = unsafe { syscall(number::WAIT4, EVERY_PROCESS as usize, &raw mut status as usize, WNOHANG, 0) };

    // These are the `WTERMSIG` and `WEXITSTATUS` macros of wait(2).
    let signal = status as usize & 0x7f;
    let code = (status as usize >> 8) & 0xff;
    (pid, if signal == 0 { code } else { 128 + signal })
}

fn kill(pid: isize, signal: isize) {
    // SAFETY: only integer arguments are passed.
    unsafe { syscall(number::KILL, pid as usize, signal as usize, 0, 0) };
}

fn print(message: &str) {
    // SAFETY: the message outlives the call, and its length is passed.
    unsafe { syscall(number::WRITE, STDERR, message.as_ptr() as usize, message.len(), 0) };
}

fn fail(message: &str, code: usize) -> ! {
    print(message);
    exit(code)
}

fn exit(code: usize) -> ! {
    loop {
        // SAFETY: only an integer argument is passed.
        unsafe { syscall(number::EXIT_GROUP, code, 0, 0, 0) };
    }
}

/// # Safety
/// The arguments must be valid for the system call.
unsafe fn syscall(number: usize, first: usize, second: usize, third: usize, fourth: usize) -> isize {
    // SAFETY: guaranteed by the caller.
    unsafe { syscall5(number, first, second, third, fourth, 0) }
}

/// # Safety
/// The arguments must be valid for the system call.
unsafe fn syscall5(
    number: usize,
    first: usize,
    second: usize,
    third: usize,
    fourth: usize,
    fifth: usize,
) -> isize {
    let result;
    // SAFETY: guaranteed by the caller. The registers follow the kernel's calling convention; see syscall(2).
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") first, in("rsi") second, in("rdx") third, in("r10") fourth, in("r8") fifth,
            out("rcx") _, out("r11") _,
        );
        #[cfg(target_arch = "aarch64")]
        asm!(
            "svc 0",
            in("x8") number,
            inlateout("x0") first => result,
            in("x1") second, in("x2") third, in("x3") fourth, in("x4") fifth,
        );
    }
    result
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(EXIT_NOT_EXECUTABLE)
}
