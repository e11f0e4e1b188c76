//! System calls that have no safe wrapper elsewhere. All of the crate's unsafe code is in this file.

use std::ffi::{CStr, CString};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;

use nix::errno::Errno;
use nix::sys::signal::Signal;
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg, sendmsg,
    socketpair,
};
use serde::{Deserialize, Serialize};

/// The clone3(2) flag that starts a process in a given cgroup. Defined here because `libc` declares it as a
/// 32-bit integer, which overflows.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// The namespaces to create for a new process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Namespaces {
    None,
    PidAndMount,
    /// PID, mount, IPC and UTS namespaces.
    Sandbox,
    /// The `Sandbox` namespaces plus a user namespace, in which the child of a non-root process has the
    /// capabilities to set up the sandbox.
    RootlessSandbox,
}

/// Builds the argument of clone3(2). `cgroup` is the directory of the v2 cgroup in which the process starts.
fn clone_args(namespaces: Namespaces, cgroup: Option<BorrowedFd<'_>>) -> libc::clone_args {
    // SAFETY: all zeros is a valid value for this struct of integers.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.exit_signal = u64::from(libc::SIGCHLD.unsigned_abs());

    let pid_and_mount = libc::CLONE_NEWPID | libc::CLONE_NEWNS;
    let ipc_and_uts = libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
    let flags = match namespaces {
        Namespaces::None => 0,
        Namespaces::PidAndMount => pid_and_mount,
        Namespaces::Sandbox => pid_and_mount | ipc_and_uts,
        Namespaces::RootlessSandbox => pid_and_mount | ipc_and_uts | libc::CLONE_NEWUSER,
    };
    args.flags |= u64::from(flags.unsigned_abs());

    if let Some(cgroup_fd) = cgroup {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = u64::from(cgroup_fd.as_raw_fd().unsigned_abs());
    }
    args
}

/// Forks a process that runs `child` and exits with its return value. Returns the child's PID.
///
/// # Errors
/// Returns `EPERM` without the privilege to create the namespaces, or `ENOSYS` if the kernel or a seccomp
/// filter does not provide clone3(2).
pub(crate) fn clone_process(
    namespaces: Namespaces,
    cgroup: Option<BorrowedFd<'_>>,
    child: impl FnOnce() -> i32,
) -> io::Result<i32> {
    let args = clone_args(namespaces, cgroup);
    let pid = if args.flags == 0 {
        // SAFETY: the shim is single-threaded (it spawns no threads, and is entered before any runtime
        // starts), so the child cannot inherit a lock held by another thread.
        unsafe { i64::from(libc::fork()) }
    } else {
        // SAFETY: as for `fork` above; without `CLONE_VM`, the child gets its own copy of the address space.
        // `args` outlives the call, and its exact size is passed.
        unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<libc::clone_args>()) }
    };

    match pid {
        0 => {
            // A panic must not unwind into the child's copy of the parent's stack frames.
            let status = catch_unwind(AssertUnwindSafe(child)).unwrap_or(126);
            // SAFETY: `_exit` terminates without running the parent's destructors or exit handlers.
            unsafe { libc::_exit(status) }
        }
        pid if pid > 0 => Ok(i32::try_from(pid).expect("a PID fits in i32")),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Starts a process that runs `child` in this process's address space, like vfork(2), to avoid copying the
/// address space. Returns the PID once the child has called exec or exited. `child` must not allocate, and
/// all signals must be blocked.
pub(crate) fn vfork<F: Fn() -> i32>(child: &F) -> Result<i32, Errno> {
    extern "C" fn entry<F: Fn() -> i32>(child: *mut libc::c_void) -> i32 {
        // SAFETY: this is the reference that was passed to `clone`.
        unsafe { (*child.cast::<F>())() }
    }

    // A 64 KiB stack with 16-byte alignment. Untouched pages cost nothing.
    let mut stack = Box::<[u128]>::new_uninit_slice(4 << 10);
    let top = stack.as_mut_ptr_range().end;
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;

    // SAFETY: this process's only thread is suspended until the child execs or exits, so the stack and the closure
    // outlive their use, and nothing runs concurrently with the child. A panic cannot unwind out of `entry`.
    let pid = Errno::result(unsafe {
        libc::clone(entry::<F>, top.cast(), flags, ptr::from_ref(child).cast_mut().cast())
    });

    // Disable transparent huge pages again, because the child enabled them while it shared our address space.
    let _ = nix::sys::prctl::set_thp_disable(true);
    pid
}

/// `MOUNT_ATTR_*` flags; see mount_setattr(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MountAttributes(u64);

impl MountAttributes {
    pub(crate) const NONE: MountAttributes = MountAttributes(0);
    pub(crate) const READ_ONLY: MountAttributes = MountAttributes(1);
    pub(crate) const NO_SETUID: MountAttributes = MountAttributes(2);
    pub(crate) const NO_DEVICES: MountAttributes = MountAttributes(4);
}

impl std::ops::BitOr for MountAttributes {
    type Output = MountAttributes;

    fn bitor(self, other: MountAttributes) -> MountAttributes {
        MountAttributes(self.0 | other.0)
    }
}

/// The kernel's `struct mount_attr`; see mount_setattr(2).
#[repr(C)]
struct MountAttr {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// Changes the attributes of the mount at a path, optionally including its submounts. Requires Linux 5.12.
pub(crate) fn change_mount(
    at: &CStr,
    set: MountAttributes,
    clear: MountAttributes,
    recursive: bool,
) -> Result<(), Errno> {
    let attr = MountAttr { set: set.0, clear: clear.0, propagation: 0, user_namespace: 0 };
    mount_setattr(libc::AT_FDCWD, at, if recursive { libc::AT_RECURSIVE } else { 0 }, &attr)
}

fn mount_setattr(dir: RawFd, at: &CStr, flags: i32, attr: &MountAttr) -> Result<(), Errno> {
    // SAFETY: the path and the struct outlive the call, and the struct's exact size is passed.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            dir,
            at.as_ptr(),
            flags,
            ptr::from_ref(attr),
            size_of::<MountAttr>(),
        )
    };
    Errno::result(result).map(drop)
}

/// Clones a path into a detached bind mount, optionally including its submounts.
pub(crate) fn open_tree(path: &CStr, recursive: bool) -> Result<OwnedFd, Errno> {
    const CLONE: i32 = 1;
    let flags = CLONE | libc::O_CLOEXEC | if recursive { libc::AT_RECURSIVE } else { 0 };
    // SAFETY: the path outlives the call, and the returned descriptor is new and has no other owner.
    unsafe { owned_fd(libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags)) }
}

/// Creates a detached mount of a new file system of this type, and returns its root directory.
pub(crate) fn fsmount(kind: &CStr) -> Result<OwnedFd, Errno> {
    const CLOSE_ON_EXEC: libc::c_long = 1;
    const CREATE: libc::c_long = 6;

    let none = ptr::null::<libc::c_char>();
    // SAFETY: the name outlives the call, and `FSCONFIG_CMD_CREATE` takes no key or value. Both returned
    // descriptors are new and have no other owner.
    unsafe {
        let context = owned_fd(libc::syscall(libc::SYS_fsopen, kind.as_ptr(), CLOSE_ON_EXEC))?;
        Errno::result(libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), CREATE, none, none, 0))?;
        owned_fd(libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), CLOSE_ON_EXEC, 0))
    }
}

/// Takes ownership of the file descriptor that a system call returned.
///
/// # Safety
/// The descriptor must have no other owner.
unsafe fn owned_fd(result: libc::c_long) -> Result<OwnedFd, Errno> {
    let fd = RawFd::try_from(Errno::result(result)?).map_err(|_| Errno::EBADF)?;
    // SAFETY: guaranteed by the caller.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns true if this process's IPC namespace has no System V shared memory, message queues or semaphores.
pub(crate) fn has_no_system_v_objects() -> bool {
    const SHM_INFO: libc::c_long = 14;
    const MSG_INFO: libc::c_long = 12;
    const SEM_INFO: libc::c_long = 19;

    // Each command fills a struct that starts with `int` fields, one of which is the object count.
    let queries =
        [(libc::SYS_shmctl, SHM_INFO, 0), (libc::SYS_msgctl, MSG_INFO, 0), (libc::SYS_semctl, SEM_INFO, 7)];
    queries.into_iter().all(|(call, command, count_at)| {
        let mut info = [0i32; 32];
        // SAFETY: the kernel writes at most 48 bytes to `info`, which outlives the call.
        let result = unsafe {
            match call {
                libc::SYS_semctl => libc::syscall(call, 0, 0, command, info.as_mut_ptr()),
                _ => libc::syscall(call, 0, command, info.as_mut_ptr()),
            }
        };
        result >= 0 && info[count_at] == 0
    })
}

/// Sets the attributes of a detached mount. If `user_ns` is given, the mount is ID-mapped with that
/// namespace's maps.
pub(crate) fn change_detached(
    mount: BorrowedFd<'_>,
    set: MountAttributes,
    user_ns: Option<BorrowedFd<'_>>,
    recursive: bool,
) -> Result<(), Errno> {
    const MOUNT_ATTR_IDMAP: u64 = 0x10_0000;
    let map = if user_ns.is_some() { MOUNT_ATTR_IDMAP } else { 0 };
    let user_namespace = user_ns.map_or(0, |user_ns| u64::from(user_ns.as_raw_fd().unsigned_abs()));

    // Make the mount private, so that later submounts do not propagate to the host.
    let attr = MountAttr { set: set.0 | map, clear: 0, propagation: libc::MS_PRIVATE, user_namespace };
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    mount_setattr(mount.as_raw_fd(), c"", flags, &attr)
}

/// Attaches a detached mount at a path relative to `dir`, or on `dir` itself if the path is empty.
pub(crate) fn attach_mount(mount: BorrowedFd<'_>, dir: BorrowedFd<'_>, at: &CStr) -> Result<(), Errno> {
    // SAFETY: both paths outlive the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            mount.as_raw_fd(),
            c"".as_ptr(),
            dir.as_raw_fd(),
            at.as_ptr(),
            libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH,
        )
    };
    Errno::result(result).map(drop)
}

/// Drops all capabilities except `kept` from the bounding set, which limits this process and its descendants
/// even as root. Current capabilities remain effective until the next exec.
pub(crate) fn drop_capabilities(kept: &[u8]) {
    const LAST_POSSIBLE: libc::c_ulong = 63;

    for capability in 0..=LAST_POSSIBLE {
        if kept.iter().any(|number| u64::from(*number) == capability) {
            continue;
        }

        // SAFETY: only integer arguments are passed.
        if unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) } != 0 {
            // The call failed because this number is higher than the kernel's last capability.
            return;
        }
    }
}

/// Sets exactly these capabilities, including the ambient set so that they survive exec. See capabilities(7).
pub(crate) fn set_capabilities(numbers: &[u8]) -> Result<(), Errno> {
    capset(numbers, true)?;

    for number in numbers {
        let number = libc::c_ulong::from(*number);
        // SAFETY: only integer arguments are passed.
        let raised = unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_RAISE, number, 0, 0) };
        Errno::result(raised)?;
    }
    Ok(())
}

/// Keeps only these capabilities, without passing them on to other programs.
pub(crate) fn retain_capabilities(numbers: &[u8]) -> Result<(), Errno> {
    capset(numbers, false)
}

fn capset(numbers: &[u8], is_inheritable: bool) -> Result<(), Errno> {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }

    #[repr(C)]
    #[derive(Clone, Copy)]
    struct CapData {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }

    const CAPABILITY_VERSION_3: u32 = 0x2008_0522;
    let header = Header { version: CAPABILITY_VERSION_3, pid: 0 };

    // The kernel takes each set of 64 capabilities as two 32-bit words.
    let mut data = [CapData { effective: 0, permitted: 0, inheritable: 0 }; 2];
    for number in numbers.iter().filter(|number| **number < 64) {
        let word = &mut data[usize::from(number / 32)];
        let bit = 1u32 << (number % 32);
        word.effective |= bit;
        word.permitted |= bit;
        if is_inheritable {
            word.inheritable |= bit;
        }
    }

    // SAFETY: both structs outlive the call and have the sizes that `_LINUX_CAPABILITY_VERSION_3` requires.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, &raw const header, data.as_ptr()) }).map(drop)
}

/// Installs a seccomp filter without setting `no_new_privs`, which requires `CAP_SYS_ADMIN`. See seccomp(2).
pub(crate) fn install_filter(program: seccompiler::BpfProgramRef<'_>) -> Result<(), Errno> {
    let len = program.len().try_into().map_err(|_| Errno::EINVAL)?;
    let filter = libc::sock_fprog { len, filter: program.as_ptr().cast_mut().cast() };
    // SAFETY: both `sock_filter` types have the kernel's layout, and the kernel only copies the program.
    let result =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const filter) };
    Errno::result(result).map(drop)
}

/// Sets the hostname of this UTS namespace.
pub(crate) fn set_hostname(name: &str) -> Result<(), Errno> {
    // SAFETY: the name outlives the call, and its length is passed.
    Errno::result(unsafe { libc::sethostname(name.as_ptr().cast(), name.len()) }).map(drop)
}

/// Brings up the loopback interface in a new network namespace.
pub(crate) fn bring_up_loopback() -> Result<(), Errno> {
    // SAFETY: all zeros is a valid value for this C struct.
    let mut device: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in device.ifr_name.iter_mut().zip(b"lo") {
        *to = from.cast_signed();
    }
    device.ifr_ifru.ifru_flags = libc::c_short::try_from(libc::IFF_UP).expect("IFF_UP fits in c_short");

    // SAFETY: only integer arguments are passed.
    let socket =
        Errno::result(unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) })?;
    // SAFETY: the struct outlives the call, and this ioctl only reads it.
    let result = unsafe { libc::ioctl(socket, libc::SIOCSIFFLAGS, &raw const device) };
    let result = Errno::result(result).map(drop);

    // SAFETY: the descriptor was opened above and has no other owner.
    unsafe { libc::close(socket) };
    result
}

/// Makes stdin the controlling terminal of this session, which must not have one.
pub(crate) fn set_controlling_terminal() {
    // SAFETY: only integer arguments are passed.
    unsafe { libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) };
}

/// Unlocks the other end of a pseudoterminal, and opens it without looking up its path. See ioctl_tty(2).
pub(crate) fn open_terminal_peer(master: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let unlocked: libc::c_int = 0;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the integer outlives the first call, which only reads it. The second takes only integers, and the
    // descriptor that it returns is new and has no other owner.
    unsafe {
        Errno::result(libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked))?;
        let peer = Errno::result(libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags))?;
        Ok(OwnedFd::from_raw_fd(peer))
    }
}

pub(crate) fn set_terminal_size(terminal: BorrowedFd<'_>, size: libc::winsize) {
    // SAFETY: the struct outlives the call, and this ioctl only reads it.
    unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
}

/// Returns the number of bytes that were written to a TCP socket and that its peer has not acknowledged. See
/// `SIOCOUTQ` in tcp(7).
pub(crate) fn unacknowledged_bytes(socket: BorrowedFd<'_>) -> libc::c_int {
    let mut bytes = 0;
    // SAFETY: the integer outlives the call, and this ioctl writes nothing else.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes
}

/// Replaces the session keyring inherited from the agent with a new one. See keyrings(7).
pub(crate) fn join_new_keyring() {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: a null name is valid and creates an anonymous keyring.
    unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, ptr::null::<libc::c_char>()) };
}

/// How a process has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exit {
    pub(crate) status: ExitStatus,
    /// The largest resident size of the process and of those that it has reaped, in bytes.
    pub(crate) resident_peak: u64,
    /// The CPU time of the same processes together.
    pub(crate) cpu_ms: u64,
}

impl Exit {
    pub(crate) fn signaled(signal: Signal) -> Exit {
        Exit { status: ExitStatus::Signaled(signal as i32), resident_peak: 0, cpu_ms: 0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ExitStatus {
    Exited(i32),
    Signaled(i32),
}

/// Reaps one exited child and returns its PID and status, or `None` if there is none. Unlike the wrapper in
/// nix, this does not lose a child that was killed by a real-time signal.
pub(crate) fn reap() -> Option<(i32, Exit)> {
    let mut status = 0;
    // SAFETY: all zeros is a valid value for this struct of integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers refer to live values.
    let pid = unsafe { libc::wait4(-1, &raw mut status, libc::WNOHANG | libc::__WALL, &raw mut usage) };
    if pid <= 0 {
        return None;
    }

    let status = if libc::WIFSIGNALED(status) {
        ExitStatus::Signaled(libc::WTERMSIG(status))
    } else {
        ExitStatus::Exited(libc::WEXITSTATUS(status))
    };
    let ms = |time: libc::timeval| time.tv_sec.unsigned_abs() * 1000 + time.tv_usec.unsigned_abs() / 1000;
    let cpu_ms = ms(usage.ru_utime) + ms(usage.ru_stime);
    let resident_peak = usage.ru_maxrss.unsigned_abs() * 1024;
    Some((pid, Exit { status, resident_peak, cpu_ms }))
}

/// Returns the I/O class and priority of a process, or -1. See ioprio_get(2).
pub(crate) fn io_priority(pid: i32) -> i64 {
    const WHO_PROCESS: libc::c_long = 1;
    // SAFETY: only integer arguments are passed.
    unsafe { libc::syscall(libc::SYS_ioprio_get, WHO_PROCESS, pid) }
}

/// Closes all file descriptors from `first` up, except `keep`. See close_range(2).
///
/// Call this only when no Rust value that is still in use owns one of those descriptors: at shim startup, or
/// in a child process that uses only `keep`.
pub(crate) fn close_others(first: u32, keep: Option<BorrowedFd<'_>>) {
    let close = |from: u32, to: u32| {
        if from <= to {
            // SAFETY: no memory is accessed, and no owner uses these descriptors again: at startup nothing is
            // open yet, and a child never returns to the parent's code.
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

/// Returns true if [`close_others`] is supported. The probe uses a descriptor number that cannot be open.
pub(crate) fn can_close_others() -> bool {
    // SAFETY: no memory is accessed, and this descriptor cannot be open.
    unsafe { libc::syscall(libc::SYS_close_range, u32::MAX, u32::MAX, 0) == 0 }
}

/// Creates two connected sockets that keep the boundaries of messages.
pub(crate) fn message_sockets() -> Result<(OwnedFd, OwnedFd), Errno> {
    socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
}

/// Sends bytes and file descriptors (`SCM_RIGHTS`) over a Unix socket.
pub(crate) fn send(socket: BorrowedFd<'_>, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    let messages = if numbers.is_empty() { &[][..] } else { &rights[..] };
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], messages, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Receives bytes and file descriptors. A length of 0 means that the peer has closed the socket.
pub(crate) fn receive(socket: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = nix::cmsg_space!([RawFd; 3]);
    let mut parts = [IoSliceMut::new(bytes)];
    let received =
        recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;

    let mut descriptors = Vec::new();
    for message in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = message {
            // SAFETY: these descriptors were just received and have no other owner.
            descriptors.extend(numbers.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    Ok((received.bytes, descriptors))
}

/// Opens a pidfd, which becomes readable when the process exits. See pidfd_open(2).
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: only integer arguments are passed, and the returned descriptor is new and has no other owner.
    Ok(unsafe { owned_fd(libc::syscall(libc::SYS_pidfd_open, pid, 0)) }?)
}

/// Sends a signal through a pidfd, which is safe against PID reuse. See pidfd_send_signal(2).
pub(crate) fn pidfd_signal(fd: BorrowedFd<'_>, signal: i32) -> io::Result<()> {
    // SAFETY: a null `siginfo` is valid and behaves like kill(2).
    let result = unsafe {
        libc::syscall(libc::SYS_pidfd_send_signal, fd.as_raw_fd(), signal, ptr::null::<libc::siginfo_t>(), 0)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Resets all signal dispositions to their defaults. Ignored signals stay ignored across exec, and Rust
/// programs ignore SIGPIPE.
pub(crate) fn reset_signal_handlers() {
    for signal in 1..=64 {
        // SAFETY: `SIG_DFL` installs no handler, and the call fails harmlessly for signals that cannot be
        // changed.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// A null-terminated `argv` or `envp` array for execve(2), built before the clone.
#[derive(Debug)]
pub(crate) struct ExecStrings {
    pointers: Vec<*const libc::c_char>,
    /// Owns the strings that `pointers` refers to. Moving a `CString` does not move its heap buffer.
    _strings: Vec<CString>,
}

impl ExecStrings {
    pub(crate) fn new(strings: Vec<CString>) -> ExecStrings {
        let mut pointers: Vec<_> = strings.iter().map(|text| text.as_ptr()).collect();
        pointers.push(ptr::null());
        ExecStrings { pointers, _strings: strings }
    }
}

/// Calls execve(2) without allocating. Returns only on failure.
pub(crate) fn exec(program: &CStr, arguments: &ExecStrings, environment: &ExecStrings) -> Errno {
    // SAFETY: both arrays are null-terminated and own the NUL-terminated strings that they point to.
    unsafe { libc::execve(program.as_ptr(), arguments.pointers.as_ptr(), environment.pointers.as_ptr()) };
    Errno::last()
}
