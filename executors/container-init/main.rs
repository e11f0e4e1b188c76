//! PID 1 of every container. It starts the task, reaps orphans and implements the stop contract
//! (`docs/adr/0062`), like the init of the `exec` sandbox. See pid_namespaces(7).
//!
//! ```text
//! init SIGNAL all|main PATH... -- ARGUMENT...
//! ```
//!
//! It runs the first `PATH` that exists, and exits with the task's exit code, or 128 plus the number of the
//! signal that killed it. SIGTERM is the request to stop: the init sends the signal numbered `SIGNAL` to all
//! processes or to the main one, and from then on exits only after the last process has.
//!
//! The program must run in any image, so it is statically linked and uses no C library. `build.rs` compiles it.

#![no_std]
#![no_main]
#![no_builtins]

use core::arch::{asm, global_asm};

/// System call numbers.
#[cfg(target_arch = "x86_64")]
mod number {
    pub const CLONE: usize = 56;
    pub const EXECVE: usize = 59;
    pub const EXIT_GROUP: usize = 231;
    pub const GETPID: usize = 39;
    pub const KILL: usize = 62;
    pub const RT_SIGPROCMASK: usize = 14;
    pub const RT_SIGTIMEDWAIT: usize = 128;
    pub const SETPGID: usize = 109;
    pub const UMASK: usize = 95;
    pub const WAIT4: usize = 61;
    pub const WRITE: usize = 1;
}

/// System call numbers.
#[cfg(target_arch = "aarch64")]
mod number {
    pub const CLONE: usize = 220;
    pub const EXECVE: usize = 221;
    pub const EXIT_GROUP: usize = 94;
    pub const GETPID: usize = 172;
    pub const KILL: usize = 129;
    pub const RT_SIGPROCMASK: usize = 135;
    pub const RT_SIGTIMEDWAIT: usize = 137;
    pub const SETPGID: usize = 154;
    pub const UMASK: usize = 166;
    pub const WAIT4: usize = 260;
    pub const WRITE: usize = 64;
}

const SIGTERM: isize = 15;
const SIGCHLD: isize = 17;
const SIG_SETMASK: usize = 2;
const WNOHANG: usize = 1;
const STDERR: usize = 2;
/// System calls return errors as negative numbers.
const ENOENT: isize = -2;
const ENOEXEC: isize = -8;
const ECHILD: isize = -10;
/// As the PID argument of kill(2) and wait4(2), selects every process.
const EVERY_PROCESS: isize = -1;
const ALL_SIGNALS: u64 = u64::MAX;
/// The exit codes that a shell uses for a command that it cannot run.
const EXIT_NOT_EXECUTABLE: usize = 126;
const EXIT_NOT_FOUND: usize = 127;

/// A NUL-terminated string.
type Text = *const u8;

// The kernel starts a program with the argument count, the arguments and the environment on its stack.
#[cfg(target_arch = "x86_64")]
global_asm!(".globl _start", "_start:", "mov rdi, rsp", "call {}", sym start);
#[cfg(target_arch = "aarch64")]
global_asm!(".globl _start", "_start:", "mov x0, sp", "bl {}", sym start);

/// # Safety
/// `stack` must be the initial stack pointer of a process whose arguments follow the usage above.
unsafe extern "C" fn start(stack: *mut usize) -> ! {
    // SAFETY: getpid(2) takes no arguments.
    if unsafe { syscall(number::GETPID, 0, 0, 0, 0) } != 1 {
        // Anywhere else, signaling every process would reach processes that do not belong to the task.
        fail("berth: the container's init must be PID 1\n", EXIT_NOT_EXECUTABLE);
    }
    set_blocked_signals(ALL_SIGNALS);
    // SAFETY: the stack holds the count, that many arguments, a null pointer and the environment. Without
    // `CLONE_VM`, clone(2) gives the child its own copy of the address space.
    unsafe {
        let arguments = stack.add(1).cast::<Text>();
        let (stop_signal, main_only) = (parse_number(*arguments.add(1)), **arguments.add(2) == b'm');
        match syscall(number::CLONE, SIGCHLD as usize, 0, 0, 0) {
            0 => exec(arguments.add(3), arguments.add(*stack + 1)),
            task @ 1.. => supervise(task, stop_signal, if main_only { task } else { EVERY_PROCESS }),
            _ => fail("berth: cannot create the task's process\n", EXIT_NOT_EXECUTABLE),
        }
    }
}

/// Forwards signals and reaps processes until the task has finished.
fn supervise(task: isize, stop_signal: isize, stop_target: isize) -> ! {
    let (mut stopping, mut exit_code) = (false, None);
    loop {
        match wait_for_signal() {
            SIGTERM if stopping => {}
            SIGTERM => {
                stopping = true;
                kill(stop_target, stop_signal);
            }
            SIGCHLD => {
                let has_children = loop {
                    match reap() {
                        (pid, code) if pid == task => exit_code = Some(code),
                        (1.., _) => {}
                        (result, _) => break result != ECHILD,
                    }
                };
                if let Some(code) = exit_code.filter(|_| !stopping || !has_children) {
                    exit(code);
                }
            }
            signal @ 1.. if exit_code.is_none() => kill(task, signal),
            _ => {}
        }
    }
}

/// Runs the first of `paths` that can be executed, like execvp(3).
///
/// # Safety
/// `paths` must be followed by `--`, at least one argument and a null pointer. `environment` must end with a
/// null pointer.
unsafe fn exec(mut paths: *mut Text, environment: *const Text) -> ! {
    set_blocked_signals(0);
    let mut is_missing = true;
    // SAFETY: guaranteed by the caller.
    unsafe {
        // Give the task its own process group, so that signaling that group does not signal the init.
        syscall(number::SETPGID, 0, 0, 0, 0);
        // Keep new files in shared host directories private to the tenant.
        syscall(number::UMASK, 0o027, 0, 0, 0);
        let mut separator = paths;
        while !(**separator == b'-' && *(*separator).add(1) == b'-' && *(*separator).add(2) == 0) {
            separator = separator.add(1);
        }
        let arguments = separator.add(1);
        while paths != separator {
            let error = syscall(number::EXECVE, *paths as usize, arguments as usize, environment as usize, 0);
            is_missing &= error == ENOENT;
            if error == ENOEXEC {
                // The file is a script without a `#!` line.
                (*separator, *arguments) = (c"/bin/sh".as_ptr().cast(), *paths);
                syscall(number::EXECVE, *separator as usize, separator as usize, environment as usize, 0);
                break;
            }
            paths = paths.add(1);
        }
    }
    if is_missing {
        fail("berth: cannot run the command: it or its interpreter does not exist\n", EXIT_NOT_FOUND)
    }
    fail("berth: cannot run the command: it is not executable\n", EXIT_NOT_EXECUTABLE)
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

/// Returns the number of the next signal, or an error.
fn wait_for_signal() -> isize {
    let set = ALL_SIGNALS;
    // SAFETY: the set outlives the call, and its size is passed.
    unsafe { syscall(number::RT_SIGTIMEDWAIT, &raw const set as usize, 0, 0, size_of::<u64>()) }
}

/// Reaps a child without blocking. Returns the result of wait4(2) and the child's exit code.
fn reap() -> (isize, usize) {
    let mut status = 0u32;
    // SAFETY: the status outlives the call.
    let pid = unsafe { syscall(number::WAIT4, EVERY_PROCESS as usize, &raw mut status as usize, WNOHANG, 0) };
    let (signal, code) = (status as usize & 0x7f, (status as usize >> 8) & 0xff);
    (pid, if signal == 0 { code } else { 128 + signal })
}

fn kill(pid: isize, signal: isize) {
    // SAFETY: only integer arguments are passed.
    unsafe { syscall(number::KILL, pid as usize, signal as usize, 0, 0) };
}

fn fail(message: &str, code: usize) -> ! {
    // SAFETY: the message outlives the call, and its length is passed.
    unsafe { syscall(number::WRITE, STDERR, message.as_ptr() as usize, message.len(), 0) };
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
    let result;
    // SAFETY: guaranteed by the caller. The registers follow the kernel's calling convention; see syscall(2).
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") first, in("rsi") second, in("rdx") third, in("r10") fourth,
            out("rcx") _, out("r11") _,
        );
        #[cfg(target_arch = "aarch64")]
        asm!(
            "svc 0",
            in("x8") number,
            inlateout("x0") first => result,
            in("x1") second, in("x2") third, in("x3") fourth,
        );
    }
    result
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(EXIT_NOT_EXECUTABLE)
}
