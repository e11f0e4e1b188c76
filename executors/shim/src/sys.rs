//! System calls that have no safe wrapper elsewhere. All unsafe code of the crate is in this file.

use std::arch::asm;
use std::ffi::{CStr, CString};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

/// `libc` defines this constant with 32 bits, which are too few.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// The new namespaces in which a process starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Namespaces {
    None,
    /// It sees only the processes that it starts, and makes mounts of its own.
    Processes,
    /// It has its own shared memory, message queues and host name.
    Names,
    /// Both of these.
    Sandbox,
    /// The same for a parent that is not root. It also has users of its own, and every right among them.
    OwnSandbox,
    /// It has users of its own. Their numbers are given by its parent.
    Users,
}

/// The argument of `clone3`. `cgroup` is the directory of the cgroup v2 group in which the process starts.
fn clone_order(namespaces: Namespaces, cgroup: Option<BorrowedFd<'_>>) -> libc::clone_args {
    // SAFETY: all-zero is a valid value of this plain struct of integers.
    let mut order: libc::clone_args = unsafe { std::mem::zeroed() };
    order.exit_signal = u64::from(libc::SIGCHLD.unsigned_abs());
    let (processes, names) =
        (libc::CLONE_NEWPID | libc::CLONE_NEWNS, libc::CLONE_NEWIPC | libc::CLONE_NEWUTS);
    let flags = match namespaces {
        Namespaces::None => 0,
        Namespaces::Processes => processes,
        Namespaces::Names => names,
        Namespaces::Sandbox => processes | names,
        Namespaces::OwnSandbox => processes | names | libc::CLONE_NEWUSER,
        Namespaces::Users => libc::CLONE_NEWUSER,
    };
    order.flags |= u64::from(flags.unsigned_abs());
    if let Some(group) = cgroup {
        order.flags |= CLONE_INTO_CGROUP;
        order.cgroup = u64::from(group.as_raw_fd().unsigned_abs());
    }
    order
}

/// Starts a copy of this process that runs `child` and exits with its result. Returns the pid of the copy.
///
/// # Errors
/// The error of `clone3`: no right to make namespaces (`EPERM`), or a kernel or filter without the call
/// (`ENOSYS`).
pub(crate) fn clone_process(
    namespaces: Namespaces,
    cgroup: Option<BorrowedFd<'_>>,
    child: impl FnOnce() -> i32,
) -> io::Result<i32> {
    let order = clone_order(namespaces, cgroup);
    let pid = if order.flags == 0 {
        // SAFETY: the shim has one thread (it starts none, and is entered before any runtime), so the
        // child is a whole copy of the program: no lock in it is held by a thread that is not there.
        unsafe { i64::from(libc::fork()) }
    } else {
        // SAFETY: as for fork above: no CLONE_VM, so the child has its own copy of everything. The
        // struct is alive during the call and its true size is given.
        unsafe { libc::syscall(libc::SYS_clone3, &raw const order, size_of::<libc::clone_args>()) }
    };
    match pid {
        0 => {
            // A panic must not unwind into the parent's code, of which this process has a copy.
            let status = catch_unwind(AssertUnwindSafe(child)).unwrap_or(126);
            // SAFETY: ends this process without running anything of the parent's.
            unsafe { libc::_exit(status) }
        }
        pid if pid > 0 => Ok(i32::try_from(pid).expect("a pid")),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Starts a process that runs `child` in the memory of this one, which saves a copy of that memory. Returns its pid
/// when it has become another program or has ended. `child` must allocate nothing, and all signals must be blocked.
pub(crate) fn start_program<F: Fn() -> i32>(
    namespaces: Namespaces,
    cgroup: Option<BorrowedFd<'_>>,
    child: &F,
) -> Result<i32, Errno> {
    extern "C" fn begin<F: Fn() -> i32>(child: &F) -> ! {
        let status = child();
        // SAFETY: ends this process without running anything of the parent's.
        unsafe { libc::_exit(status) }
    }
    // 256 KiB, aligned as a stack must be. Pages that are not used cost nothing.
    let mut stack = Box::<[u128]>::new_uninit_slice(16 << 10);
    let mut order = clone_order(namespaces, cgroup);
    order.flags |= u64::from((libc::CLONE_VM | libc::CLONE_VFORK).unsigned_abs());
    (order.stack, order.stack_size) =
        (stack.as_mut_ptr().expose_provenance() as u64, size_of_val(&*stack) as u64);
    let begin: extern "C" fn(&F) -> ! = begin::<F>;
    let result: i64;
    // The C library has no `clone3`, and no other call starts a process in a control group. The child begins on an empty
    // stack, so it cannot return from a function such as `syscall`.
    // SAFETY: the only thread of this process stands still until the child has left its memory, so stack and closure
    // outlive their use, and nothing runs beside the child. The child never leaves this block, and a panic cannot unwind
    // out of `begin`. The struct is alive during the call and its true size is given.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!(
            "syscall", "test rax, rax", "jnz 2f", "mov rdi, rdx", "call r8", "2:",
            inlateout("rax") libc::SYS_clone3 => result,
            in("rdi") &raw const order, in("rsi") size_of_val(&order), in("rdx") ptr::from_ref(child), in("r8") begin,
            out("rcx") _, out("r11") _,
        );
        #[cfg(target_arch = "aarch64")]
        asm!(
            "svc 0", "cbnz x0, 2f", "mov x0, x2", "blr x3", "2:",
            in("x8") libc::SYS_clone3,
            inlateout("x0") &raw const order => result,
            in("x1") size_of_val(&order), in("x2") ptr::from_ref(child), in("x3") begin,
        );
    }
    // The child has turned huge pages on for its program while it shared the memory of this process.
    let _ = nix::sys::prctl::set_thp_disable(true);
    let result = i32::try_from(result).expect("it is a pid or the negative number of an error");
    if result < 0 { Err(Errno::from_raw(-result)) } else { Ok(result) }
}

/// What can be said of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MountAttributes(u64);

impl MountAttributes {
    pub(crate) const NONE: MountAttributes = MountAttributes(0);
    pub(crate) const READ_ONLY: MountAttributes = MountAttributes(1);
    /// Programs on it do not change the user.
    pub(crate) const NO_SETUID: MountAttributes = MountAttributes(2);
    pub(crate) const NO_DEVICES: MountAttributes = MountAttributes(4);
}

impl std::ops::BitOr for MountAttributes {
    type Output = MountAttributes;

    fn bitor(self, other: MountAttributes) -> MountAttributes {
        MountAttributes(self.0 | other.0)
    }
}

/// The argument of `mount_setattr`.
#[repr(C)]
struct MountChange {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// Changes the attributes of the mount at a path, and with `below` also of all mounts below it. Needs Linux 5.12.
pub(crate) fn change_mount(
    at: &CStr,
    set: MountAttributes,
    clear: MountAttributes,
    below: bool,
) -> Result<(), Errno> {
    let change = MountChange { set: set.0, clear: clear.0, propagation: 0, user_namespace: 0 };
    set_mount(libc::AT_FDCWD, at, if below { libc::AT_RECURSIVE } else { 0 }, &change)
}

fn set_mount(dir: RawFd, at: &CStr, flags: i32, change: &MountChange) -> Result<(), Errno> {
    // SAFETY: path and struct are alive during the call, and the struct's true size is given.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            dir,
            at.as_ptr(),
            flags,
            ptr::from_ref(change),
            size_of::<MountChange>(),
        )
    };
    Errno::result(result).map(drop)
}

/// Opens a directory as a mount of its own that is nowhere yet, with `below` also all that is mounted below it.
pub(crate) fn detached_mount(of: &CStr, below: bool) -> Result<OwnedFd, Errno> {
    const CLONE: i32 = 1;
    let flags = CLONE | libc::O_CLOEXEC | if below { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path is alive during the call, and the kernel has just given us the descriptor.
    unsafe { own(libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, of.as_ptr(), flags)) }
}

/// Mounts a file system of this kind nowhere, and opens its first directory.
pub(crate) fn new_detached_mount(kind: &CStr) -> Result<OwnedFd, Errno> {
    const CLOSE_ON_EXEC: libc::c_long = 1;
    const CREATE: libc::c_long = 6;
    let none = ptr::null::<libc::c_char>();
    // SAFETY: the name is alive during the call, and this command takes neither key nor value. The kernel has just given us
    // each of the two descriptors.
    unsafe {
        let context = own(libc::syscall(libc::SYS_fsopen, kind.as_ptr(), CLOSE_ON_EXEC))?;
        Errno::result(libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), CREATE, none, none, 0))?;
        own(libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOSE_ON_EXEC, 0))
    }
}

/// Takes the result of a system call that opens a descriptor.
///
/// # Safety
/// Nobody else may own that descriptor.
unsafe fn own(result: libc::c_long) -> Result<OwnedFd, Errno> {
    let fd = RawFd::try_from(Errno::result(result)?).map_err(|_| Errno::EBADF)?;
    // SAFETY: the caller has promised it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// True if the ipc namespace of this process has no shared memory, no message queue and no semaphore of System V.
pub(crate) fn has_no_system_v_objects() -> bool {
    const SHM_INFO: libc::c_long = 14;
    const MSG_INFO: libc::c_long = 12;
    const SEM_INFO: libc::c_long = 19;
    // Each answer is a struct that begins with integers. One of them is the number of objects.
    let questions =
        [(libc::SYS_shmctl, SHM_INFO, 0), (libc::SYS_msgctl, MSG_INFO, 0), (libc::SYS_semctl, SEM_INFO, 7)];
    questions.into_iter().all(|(call, command, count_at)| {
        let mut answer = [0i32; 32];
        // SAFETY: the kernel writes at most 48 bytes to the answer, which is alive during the call.
        let result = unsafe {
            match call {
                libc::SYS_semctl => libc::syscall(call, 0, 0, command, answer.as_mut_ptr()),
                _ => libc::syscall(call, 0, command, answer.as_mut_ptr()),
            }
        };
        result >= 0 && answer[count_at] == 0
    })
}

/// Sets the attributes of a detached mount. Its files then belong to the users of the namespace in `users`, if there is
/// one, as its map says.
pub(crate) fn change_detached(
    mount: BorrowedFd<'_>,
    set: MountAttributes,
    users: Option<BorrowedFd<'_>>,
    below: bool,
) -> Result<(), Errno> {
    const MAP_USERS: u64 = 0x10_0000;
    let map = if users.is_some() { MAP_USERS } else { 0 };
    let user_namespace = users.map_or(0, |users| u64::from(users.as_raw_fd().unsigned_abs()));
    // What is mounted below it later must not appear on the machine.
    let change = MountChange { set: set.0 | map, clear: 0, propagation: libc::MS_PRIVATE, user_namespace };
    let flags = libc::AT_EMPTY_PATH | if below { libc::AT_RECURSIVE } else { 0 };
    set_mount(mount.as_raw_fd(), c"", flags, &change)
}

/// Puts a detached mount at a path.
pub(crate) fn attach_mount(mount: BorrowedFd<'_>, at: &CStr) -> Result<(), Errno> {
    const EMPTY_PATH: i32 = 4;
    // SAFETY: both paths are alive during the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            at.as_ptr(),
            EMPTY_PATH,
        )
    };
    Errno::result(result).map(drop)
}

/// Gives up every capability but these for this process and all that follow, also for those of root. Keeps those that it
/// has now until the next exec.
pub(crate) fn drop_capabilities(kept: &[u8]) {
    const LAST_POSSIBLE: libc::c_ulong = 63;
    for capability in (0..=LAST_POSSIBLE).filter(|number| kept.iter().all(|kept| u64::from(*kept) != *number))
    {
        // SAFETY: takes integers, touches no memory.
        if unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) } != 0 {
            // The kernel knows no capability with this number.
            return;
        }
    }
}

/// Has exactly these capabilities from now on, also after an exec.
pub(crate) fn take_capabilities(numbers: &[u8]) -> Result<(), Errno> {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    #[repr(C)]
    #[derive(Clone, Copy)]
    struct Half {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
    let header = Header { version: 0x2008_0522, pid: 0 };
    let mut halves = [Half { effective: 0, permitted: 0, inheritable: 0 }; 2];
    for number in numbers.iter().filter(|number| **number < 64) {
        let (half, bit) = (&mut halves[usize::from(number / 32)], 1u32 << (number % 32));
        half.effective |= bit;
        half.permitted |= bit;
        half.inheritable |= bit;
    }
    // SAFETY: both structs are alive during the call, and have the sizes that this version says.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, &raw const header, halves.as_ptr()) })?;
    for number in numbers {
        let number = libc::c_ulong::from(*number);
        // SAFETY: takes integers, touches no memory.
        let raised = unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE, number, 0, 0) };
        Errno::result(raised)?;
    }
    Ok(())
}

/// Lets the processes of a new network reach each other at 127.0.0.1.
pub(crate) fn start_loopback() -> Result<(), Errno> {
    // SAFETY: all-zero is a valid value of this plain struct.
    let mut device: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in device.ifr_name.iter_mut().zip(b"lo") {
        *to = from.cast_signed();
    }
    device.ifr_ifru.ifru_flags = libc::c_short::try_from(libc::IFF_UP).expect("it is a small flag");
    // SAFETY: takes integers, touches no memory.
    let socket =
        Errno::result(unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) })?;
    // SAFETY: the struct is alive during the call, and this request reads it.
    let result = unsafe { libc::ioctl(socket, libc::SIOCSIFFLAGS, &raw const device) };
    let result = Errno::result(result).map(drop);
    // SAFETY: the descriptor was opened above, and nobody else owns it.
    unsafe { libc::close(socket) };
    result
}

/// Makes the terminal at the standard input that of this session, which has none.
pub(crate) fn take_terminal() {
    // SAFETY: takes integers, touches no memory.
    unsafe { libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) };
}

/// Tells a terminal its size.
pub(crate) fn set_terminal_size(terminal: BorrowedFd<'_>, size: libc::winsize) {
    // SAFETY: the struct is alive during the call, and this request reads it.
    unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
}

/// Leaves the keys of the session in which the agent was started.
pub(crate) fn leave_keys() {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: a null name is allowed and means a new ring without a name.
    unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, ptr::null::<libc::c_char>()) };
}

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ended {
    Exited(i32),
    Signalled(i32),
}

/// Reaps one child that has ended, and returns its pid and end; `None` when there is none. Unlike the wrapper
/// in nix, this does not lose a child that a real-time signal has killed.
pub(crate) fn reap() -> Option<(i32, Ended)> {
    let mut status = 0;
    // SAFETY: the pointer is to a live integer.
    let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) };
    let ended = if libc::WIFSIGNALED(status) {
        Ended::Signalled(libc::WTERMSIG(status))
    } else {
        Ended::Exited(libc::WEXITSTATUS(status))
    };
    (pid > 0).then_some((pid, ended))
}

/// Lets the kernel reap each child of this process that ends.
pub(crate) fn reap_at_once() {
    // SAFETY: SIG_IGN is no function of ours.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_IGN) };
}

/// Closes every descriptor from `first` on, except `keep`.
///
/// Only for the two moments at which no value owns a descriptor: the start of the shim, and a child that owns
/// only what it names.
pub(crate) fn close_others(first: u32, keep: Option<BorrowedFd<'_>>) {
    let close = |from: u32, to: u32| {
        if from <= to {
            // SAFETY: closing numbers cannot touch memory. No live owner of them uses them again: at
            // the start nothing is open yet, and a child never returns to the parent's code.
            unsafe { libc::syscall(libc::SYS_close_range, from, to, 0) };
        }
    };
    match keep.map(|fd| fd.as_raw_fd().unsigned_abs()) {
        Some(kept) if kept >= first => {
            if kept > first {
                close(first, kept - 1);
            }
            close(kept + 1, u32::MAX);
        }
        _ => close(first, u32::MAX),
    }
}

/// Returns true when [`close_others`] works here. Closes nothing, because no descriptor has this number.
pub(crate) fn can_close_others() -> bool {
    // SAFETY: closing numbers cannot touch memory, and nobody owns this one.
    unsafe { libc::syscall(libc::SYS_close_range, u32::MAX, u32::MAX, 0) == 0 }
}

/// Sends bytes with copies of descriptors over a socket.
pub(crate) fn send(socket: BorrowedFd<'_>, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    let messages = if numbers.is_empty() { &[][..] } else { &rights[..] };
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], messages, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Receives bytes and descriptors. There are 0 bytes when the other end is closed.
pub(crate) fn receive(socket: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = nix::cmsg_space!([RawFd; 3]);
    let mut parts = [IoSliceMut::new(bytes)];
    let got = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let mut descriptors = Vec::new();
    for message in got.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = message {
            // SAFETY: the kernel just gave us these descriptors, nobody else owns them.
            descriptors.extend(numbers.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    Ok((got.bytes, descriptors))
}

/// Opens a descriptor that stands for a process and becomes readable when the process ends.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: takes two integers, touches no memory. The kernel has just given us the descriptor.
    Ok(unsafe { own(libc::syscall(libc::SYS_pidfd_open, pid, 0)) }?)
}

/// Sends a signal to the process behind a pidfd. It cannot reach a later process with the same pid.
pub(crate) fn pidfd_signal(fd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    // SAFETY: a null siginfo is allowed and means "as kill(2) does".
    let result = unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, fd.as_raw_fd(), signal, ptr::null::<libc::siginfo_t>(), 0)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets every signal to its default. Ignored signals stay ignored after exec, and Rust programs ignore
/// SIGPIPE.
pub(crate) fn reset_signal_handlers() {
    for signal in 1..=64 {
        // SAFETY: SIG_DFL is no function of ours; for numbers that cannot be set the call fails.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Sets environment variables of this process, which must have only one thread.
pub(crate) fn set_variables(variables: &[(String, String)]) {
    for (name, value) in variables {
        // SAFETY: the caller has no other thread that could read the environment meanwhile.
        unsafe { std::env::set_var(name, value) };
    }
}

/// Arguments or environment in the form that `execve` takes, made before the clone.
#[derive(Debug)]
pub(crate) struct ExecStrings {
    pointers: Vec<*const libc::c_char>,
    /// Owns the texts that `pointers` point to; a `CString` does not move its text.
    _strings: Vec<CString>,
}

impl ExecStrings {
    pub(crate) fn new(strings: Vec<CString>) -> ExecStrings {
        let mut pointers: Vec<_> = strings.iter().map(|text| text.as_ptr()).collect();
        pointers.push(ptr::null());
        ExecStrings { pointers, _strings: strings }
    }
}

/// Becomes another program. Returns only when that failed, with the error. Allocates nothing.
pub(crate) fn exec(program: &CStr, arguments: &ExecStrings, environment: &ExecStrings) -> Errno {
    // SAFETY: both lists end with a null pointer and own the NUL-terminated texts they point at.
    unsafe { libc::execve(program.as_ptr(), arguments.pointers.as_ptr(), environment.pointers.as_ptr()) };
    Errno::last()
}
