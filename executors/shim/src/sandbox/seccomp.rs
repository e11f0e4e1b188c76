//! Seccomp filter for tasks: a deny list, compiled to BPF by `seccompiler`. See seccomp(2) and `docs/design/sandbox.md`.
//!
//! The list contains system calls that attackers need and ordinary programs do not: calls that reconfigure
//! the host, inspect other processes, create namespaces or expose a large kernel attack surface. All others
//! are allowed.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use nix::errno::Errno;
use seccompiler::{
    BackendError, BpfProgram, BpfProgramRef, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule, TargetArch, sock_filter,
};

/// The only architecture that the filter allows. A system call through any other ABI kills the process,
/// because that ABI uses different system call numbers.
#[cfg(target_arch = "x86_64")]
const NATIVE_ARCH: TargetArch = TargetArch::x86_64;
#[cfg(target_arch = "aarch64")]
const NATIVE_ARCH: TargetArch = TargetArch::aarch64;
/// `__X32_SYSCALL_BIT`. The x32 ABI reports the x86-64 architecture, and its system call numbers start here.
#[cfg(target_arch = "x86_64")]
const X32: i64 = 0x4000_0000;

/// The flags of `clone` that create namespaces.
const NAMESPACE_FLAGS: [i32; 7] = [
    libc::CLONE_NEWCGROUP,
    libc::CLONE_NEWIPC,
    libc::CLONE_NEWNET,
    libc::CLONE_NEWNS,
    libc::CLONE_NEWPID,
    libc::CLONE_NEWUSER,
    libc::CLONE_NEWUTS,
];
/// With this argument, `personality` only returns the current value.
const PERSONALITY_QUERY: u64 = 0xFFFF_FFFF;
/// The system call number of `open_tree_attr`. It was added in Linux 6.15 and has the same number on all
/// architectures.
const OPEN_TREE_ATTR: i64 = 467;

/// The system calls that the filter rejects with `EPERM`.
const DENIED: &[i64] = &[
    // Mounts and namespaces.
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_pivot_root,
    libc::SYS_chroot,
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_fsopen,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fspick,
    libc::SYS_move_mount,
    libc::SYS_open_tree,
    OPEN_TREE_ATTR,
    libc::SYS_mount_setattr,
    // Inspection of other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_kcmp,
    libc::SYS_pidfd_getfd,
    libc::SYS_process_madvise,
    // Calls that expose a large kernel attack surface and that few programs need.
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    // Kernel keyrings.
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    // Host-wide operations.
    libc::SYS_kexec_load,
    libc::SYS_kexec_file_load,
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
    libc::SYS_reboot,
    libc::SYS_swapon,
    libc::SYS_swapoff,
    libc::SYS_acct,
    libc::SYS_quotactl,
    libc::SYS_quotactl_fd,
    libc::SYS_open_by_handle_at,
    libc::SYS_settimeofday,
    libc::SYS_clock_settime,
    libc::SYS_clock_adjtime,
    libc::SYS_adjtimex,
    libc::SYS_syslog,
    libc::SYS_lookup_dcookie,
    libc::SYS_nfsservctl,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_iopl,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_ioperm,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_uselib,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_ustat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_sysfs,
    #[cfg(target_arch = "x86_64")]
    libc::SYS__sysctl,
];

/// The system calls in [`DENIED`] that Docker allows, and that ordinary images use. With a container's
/// capabilities, they affect only its own processes.
const ALLOWED_IN_CONTAINERS: &[i64] = &[
    libc::SYS_chroot,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_adjtimex,
    libc::SYS_clock_adjtime,
];

/// The offset of `nr` in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;

const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
const JUMP: u32 = libc::BPF_JMP | libc::BPF_JA;
const JUMP_IF_GE: u32 = libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K;

/// Number of rules in each range of system call numbers. Short ranges make tasks start faster: `seccompiler`
/// tests rules one by one, and the kernel runs a new filter once for every system call number to fill its
/// cache.
const RULES_PER_RANGE: usize = 6;

/// The policy for a range of system call numbers.
enum Range {
    /// A system call in this range is denied if a rule matches it, and allowed otherwise.
    Rules,
    Always(SeccompAction),
}

/// Returns the compiled filter. The first call allocates memory, so it must happen before the task's process
/// is cloned.
pub(crate) fn program() -> BpfProgramRef<'static> {
    static PROGRAM: LazyLock<BpfProgram> =
        LazyLock::new(|| compile(&[]).expect("the rules are constant and valid"));
    &PROGRAM
}

/// Returns the compiled filter for containers.
pub(crate) fn container_program() -> BpfProgramRef<'static> {
    static PROGRAM: LazyLock<BpfProgram> =
        LazyLock::new(|| compile(ALLOWED_IN_CONTAINERS).expect("the rules are constant and valid"));
    &PROGRAM
}

/// Installs a filter for this thread and its future children.
///
/// Runs between clone and exec: allocates nothing.
pub(crate) fn install(program: BpfProgramRef<'_>) -> Result<(), Errno> {
    seccompiler::apply_filter(program).map_err(|error| match error {
        seccompiler::Error::Prctl(error) | seccompiler::Error::Seccomp(error) => {
            error.raw_os_error().map_or(Errno::EINVAL, Errno::from_raw)
        }
        _ => Errno::EINVAL,
    })
}

/// Compiles one filter for each range of system call numbers, and joins them. Each filter checks the architecture.
///
/// A single filter is not enough, because `seccompiler` has one action for all rules and does not check for
/// x32.
fn compile(allowed: &[i64]) -> Result<BpfProgram, BackendError> {
    let mut rules = rules()?;
    rules.retain(|call, _| !allowed.contains(call));

    let mut ranges = BTreeMap::from([(0, Range::Rules)]);
    ranges.extend(rules.keys().step_by(RULES_PER_RANGE).map(|first| (*first, Range::Rules)));

    // Make `clone3` fail with `ENOSYS`, because a filter cannot read its flags. The C library then falls back
    // to `clone`.
    ranges.insert(libc::SYS_clone3, Range::Always(fail_with(libc::ENOSYS)));
    ranges.insert(libc::SYS_clone3 + 1, Range::Rules);
    #[cfg(target_arch = "x86_64")]
    ranges.insert(X32, Range::Always(SeccompAction::KillProcess));

    // The highest range comes first, because `split_off` takes all rules from its start on.
    let mut filters = Vec::new();
    for (first, range) in ranges.into_iter().rev() {
        let (rules, otherwise) = match range {
            Range::Rules => (rules.split_off(&first), SeccompAction::Allow),
            Range::Always(action) => (BTreeMap::new(), action),
        };
        let filter = SeccompFilter::new(rules, otherwise, fail_with(libc::EPERM), NATIVE_ARCH)?;
        filters.push((first, BpfProgram::try_from(filter)?));
    }
    filters.reverse();

    let load_number = instruction(LOAD, 0, NUMBER_OFFSET);
    Ok([vec![load_number], dispatch(&filters)].concat())
}

/// The system calls that fail with `EPERM`: always if they have no rules, otherwise if any rule matches.
fn rules() -> Result<BTreeMap<i64, Vec<SeccompRule>>, BackendError> {
    // Compare only the lower 32 bits. The kernel ignores the upper half of these arguments, so a 64-bit
    // comparison could be bypassed.
    let first_argument = |operator, value| {
        SeccompRule::new(vec![SeccompCondition::new(0, SeccompCmpArgLen::Dword, operator, value)?])
    };
    let namespace_flags = NAMESPACE_FLAGS
        .iter()
        .map(|flag| u64::from(flag.unsigned_abs()))
        .map(|flag| first_argument(SeccompCmpOp::MaskedEq(flag), flag));

    let mut rules: BTreeMap<_, _> = DENIED.iter().map(|call| (*call, Vec::new())).collect();
    rules.insert(libc::SYS_clone, namespace_flags.collect::<Result<_, _>>()?);
    rules.insert(libc::SYS_personality, vec![first_argument(SeccompCmpOp::Ne, PERSONALITY_QUERY)?]);

    // Deny vsock sockets, which can reach the hypervisor and bypass the firewall.
    let vsock = first_argument(SeccompCmpOp::Eq, libc::AF_VSOCK.unsigned_abs().into())?;
    rules.insert(libc::SYS_socket, vec![vsock]);
    Ok(rules)
}

/// Emits a binary search for the filter whose range contains the loaded system call number. Each filter is
/// paired with the start of its range.
fn dispatch(filters: &[(i64, BpfProgram)]) -> BpfProgram {
    if let [(_, only)] = filters {
        return only.clone();
    }

    let (low, high) = filters.split_at(filters.len() / 2);
    let boundary = u32::try_from(high[0].0).expect("system call numbers have 32 bits");
    let low = dispatch(low);

    // A conditional jump spans at most 255 instructions, so it only steps over an unconditional one.
    let skip_low = instruction(JUMP, 0, u32::try_from(low.len()).expect("a filter is short"));
    [vec![instruction(JUMP_IF_GE, 1, boundary), skip_low], low, dispatch(high)].concat()
}

fn fail_with(errno: i32) -> SeccompAction {
    SeccompAction::Errno(errno.unsigned_abs())
}

fn instruction(code: u32, skip_if_false: u8, k: u32) -> sock_filter {
    sock_filter { code: u16::try_from(code).expect("opcodes have 16 bits"), jt: 0, jf: skip_if_false, k }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUDIT_ARCH_X86_64: u32 = 0xC000_003E;
    const AUDIT_ARCH_AARCH64: u32 = 0xC000_00B7;
    const AUDIT_ARCH_I386: u32 = 0x4000_0003;
    const AUDIT_ARCH_ARM: u32 = 0x4000_0028;
    const NATIVE: u32 = if cfg!(target_arch = "x86_64") { AUDIT_ARCH_X86_64 } else { AUDIT_ARCH_AARCH64 };

    const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
    const KILL: u32 = libc::SECCOMP_RET_KILL_PROCESS;
    const EPERM: u32 = libc::SECCOMP_RET_ERRNO | libc::EPERM.unsigned_abs();
    const ENOSYS: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();

    /// Runs the BPF filter on a system call, as the kernel would, and returns the resulting action.
    fn evaluate(arch: u32, call: i64, argument: u64) -> u32 {
        const AND: u32 = libc::BPF_ALU | libc::BPF_AND | libc::BPF_K;
        const EQUALS: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
        const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
        let program = program();
        let mut at = 0;
        let mut value = 0;
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            let jump = |holds| usize::from(if holds { jt } else { jf });
            at += 1;
            match (u32::from(code), k) {
                (LOAD, 0) => value = u32::try_from(call).unwrap(),
                (LOAD, 4) => value = arch,
                (LOAD, 16) => value = u32::try_from(argument & 0xFFFF_FFFF).unwrap(),
                (LOAD, 20) => value = u32::try_from(argument >> 32).unwrap(),
                (AND, _) => value &= k,
                (JUMP, _) => at += usize::try_from(k).unwrap(),
                (EQUALS, _) => at += jump(value == k),
                (JUMP_IF_GE, _) => at += jump(value >= k),
                (RETURN, _) => return k,
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn denies_exactly_the_listed_calls() {
        for (argument, also) in [(0, libc::SYS_personality), (PERSONALITY_QUERY, libc::SYS_clone)] {
            for call in 0..1024 {
                let expected = match call {
                    libc::SYS_clone3 => ENOSYS,
                    _ if call == also || DENIED.contains(&call) => EPERM,
                    _ => ALLOW,
                };
                assert_eq!(evaluate(NATIVE, call, argument), expected, "{call}");
            }
        }
    }

    #[test]
    fn other_abis_are_killed() {
        for call in 0..1024 {
            for arch in [AUDIT_ARCH_X86_64, AUDIT_ARCH_AARCH64, AUDIT_ARCH_I386, AUDIT_ARCH_ARM] {
                assert!(arch == NATIVE || evaluate(arch, call, 0) == KILL, "{arch:#x} {call}");
            }
            #[cfg(target_arch = "x86_64")]
            assert_eq!(evaluate(NATIVE, 0x4000_0000 + call, 0), KILL, "x32 {call}");
        }
    }

    #[test]
    fn argument_rules_ignore_the_upper_half() {
        for upper in [0, 1 << 32] {
            let verdict = |call, argument: u32| evaluate(NATIVE, call, upper | u64::from(argument));
            assert_eq!(verdict(libc::SYS_socket, libc::AF_VSOCK.unsigned_abs()), EPERM);
            assert_eq!(verdict(libc::SYS_socket, libc::AF_INET.unsigned_abs()), ALLOW);
            assert_eq!(verdict(libc::SYS_personality, libc::ADDR_NO_RANDOMIZE.unsigned_abs()), EPERM);
            assert_eq!(verdict(libc::SYS_personality, u32::MAX), ALLOW);
            for flag in (0..32).map(|bit| 1 << bit) {
                // All `CLONE_NEW*` flags that `clone` accepts, from <linux/sched.h>.
                let expected = if flag & 0x7E02_0000 == 0 { ALLOW } else { EPERM };
                assert_eq!(
                    verdict(libc::SYS_clone, flag | libc::SIGCHLD.unsigned_abs()),
                    expected,
                    "{flag:#x}"
                );
            }
        }
    }
}
