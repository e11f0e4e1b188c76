//! Encrypts the task's output on its way to the engine, which stores it on disk.
//!
//! The init replaces its own standard streams with pipes before it starts the task, so this also covers what a task
//! writes to `/proc/1/fd/1`. It keeps their write ends, so a read never meets the end of a pipe.

use core::mem::MaybeUninit;

use crate::cipher::{Key, LINE_PREFIX, apply_keystream};
use crate::{
    ALL_SIGNALS, AT_FDCWD, EXIT_NOT_EXECUTABLE, O_CLOEXEC, Text, append, fail, number, syscall, syscall5,
};

/// The most output in one line. The engine splits lines of more than 16 KiB.
const PIECE_BYTES: usize = 4096;
const LINE_BYTES: usize = LINE_PREFIX.len() + 2 * (size_of::<u64>() + PIECE_BYTES) + 1;
const F_DUPFD_CLOEXEC: usize = 1030;
const POLLIN: i16 = 1;

/// The `struct pollfd` of poll(2).
#[repr(C)]
struct Watch {
    descriptor: i32,
    wanted: i16,
    ready: i16,
}

#[derive(Clone, Copy)]
struct Stream {
    from_task: i32,
    to_engine: usize,
}

pub struct Relay {
    key: Key,
    streams: [Stream; 2],
    /// Readable while a signal is pending; see signalfd(2).
    signals: i32,
    lines: u64,
}

impl Relay {
    /// Redirects stdout and stderr. Exits on failure, before the task can print anything.
    pub fn start(key_file: Text) -> Relay {
        let mut key = MaybeUninit::<Key>::uninit();
        let set = ALL_SIGNALS;
        // SAFETY: the kernel validates the path, the buffers outlive the calls, and the key is used only if it was read whole.
        let (key, signals) = unsafe {
            let file = check(syscall(number::OPENAT, AT_FDCWD as usize, key_file as usize, O_CLOEXEC, 0));
            if syscall(number::READ, file, key.as_mut_ptr() as usize, size_of::<Key>(), 0) as usize
                != size_of::<Key>()
            {
                cannot_start();
            }
            let signals =
                syscall(number::SIGNALFD4, usize::MAX, &raw const set as usize, size_of::<u64>(), O_CLOEXEC);
            (key.assume_init(), check(signals) as i32)
        };
        Relay { key, streams: [redirect(1), redirect(2)], signals, lines: 0 }
    }

    pub fn copy_until_signal(&mut self) {
        while !self.copy(self.signals, core::ptr::null()).has_signal {}
    }

    /// Copies what the pipes still hold. No other process may be running.
    pub fn drain(&mut self) {
        let no_time = [0, 0];
        while self.copy(-1, &raw const no_time).has_output {}
    }

    /// Waits for output or a signal, and copies one piece of each stream that has some.
    fn copy(&mut self, signals: i32, timeout: *const [i64; 2]) -> Progress {
        let [stdout, stderr] = self.streams;
        let watch = |descriptor| Watch { descriptor, wanted: POLLIN, ready: 0 };
        let mut watches = [watch(stdout.from_task), watch(stderr.from_task), watch(signals)];
        // SAFETY: the array outlives the call, and its length is passed. The kernel validates the timeout.
        unsafe { syscall5(number::PPOLL, &raw mut watches as usize, watches.len(), timeout as usize, 0, 0) };

        let (has_stdout, has_stderr) = (watches[0].ready != 0, watches[1].ready != 0);
        if has_stdout {
            self.copy_piece(stdout);
        }
        if has_stderr {
            self.copy_piece(stderr);
        }
        Progress { has_output: has_stdout || has_stderr, has_signal: watches[2].ready != 0 }
    }

    fn copy_piece(&mut self, stream: Stream) {
        let mut piece = MaybeUninit::<[u8; PIECE_BYTES]>::uninit();
        let mut line = MaybeUninit::<[u8; LINE_BYTES]>::uninit();
        let (piece, line) = (piece.as_mut_ptr().cast::<u8>(), line.as_mut_ptr().cast::<u8>());
        // SAFETY: the kernel initializes the part of `piece` that is used, and `line` has room for its encoding.
        unsafe {
            let length @ 1.. =
                syscall(number::READ, stream.from_task as usize, piece as usize, PIECE_BYTES, 0)
            else {
                return;
            };
            let piece = core::slice::from_raw_parts_mut(piece, length as usize);
            apply_keystream(&self.key, self.lines, piece);

            let mut end = append(line, LINE_PREFIX.as_ptr(), LINE_PREFIX.len());
            end = append_hex(end, &self.lines.to_be_bytes());
            end = append_hex(end, piece);
            *end = b'\n';
            self.lines = self.lines.wrapping_add(1);

            let mut next = line;
            while next <= end {
                let rest = end as usize - next as usize + 1;
                let written @ 1.. = syscall(number::WRITE, stream.to_engine, next as usize, rest, 0) else {
                    return;
                };
                next = next.add(written as usize);
            }
        }
    }
}

struct Progress {
    has_output: bool,
    has_signal: bool,
}

/// Puts a pipe in the place of a standard stream.
fn redirect(descriptor: usize) -> Stream {
    let mut ends = [0_i32; 2];
    // SAFETY: the array outlives the call that fills it. The other arguments are integers.
    unsafe {
        let to_engine = check(syscall(number::FCNTL, descriptor, F_DUPFD_CLOEXEC, 3, 0));
        check(syscall(number::PIPE2, &raw mut ends as usize, O_CLOEXEC, 0, 0));
        check(syscall(number::DUP3, ends[1] as usize, descriptor, 0, 0));
        Stream { from_task: ends[0], to_engine }
    }
}

/// Returns the end of what it has written.
///
/// # Safety
/// `to` must be valid for twice the length of `bytes`.
unsafe fn append_hex(mut to: *mut u8, bytes: &[u8]) -> *mut u8 {
    let digit = |value: u8| if value < 10 { b'0' + value } else { b'a' - 10 + value };
    for byte in bytes {
        // SAFETY: guaranteed by the caller.
        unsafe {
            *to = digit(byte >> 4);
            *to.add(1) = digit(byte & 15);
            to = to.add(2);
        }
    }
    to
}

fn check(result: isize) -> usize {
    if result < 0 { cannot_start() } else { result as usize }
}

fn cannot_start() -> ! {
    fail("berth: cannot encrypt the output of a task with secrets\n", EXIT_NOT_EXECUTABLE)
}
