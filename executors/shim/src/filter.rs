//! The system calls that a task cannot make.
//!
//! The list names what programs do not need and attackers do: calls that change the machine, look into other
//! processes, make new namespaces, or reach much code of the kernel. Everything else is allowed.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use libc::sock_filter;

/// The machine's own way to make system calls. Other ways would have other numbers.
#[cfg(target_arch = "x86_64")]
const OWN_ARCH: u32 = 0xC000_003E;
#[cfg(target_arch = "aarch64")]
const OWN_ARCH: u32 = 0xC000_00B7;
/// Numbers from here on are those of x32, a third way on x86.
#[cfg(target_arch = "x86_64")]
const X32: u32 = 0x4000_0000;

/// Flags of `clone` that make namespaces.
const NAMESPACES: i32 = libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWUTS;
/// `personality` with this value only asks.
const ASK: u32 = 0xFFFF_FFFF;
/// A call of Linux 6.15, with the same number on all architectures.
const OPEN_TREE_ATTR: i64 = 467;

/// The calls that fail with `EPERM`.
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
    // Other processes.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_kcmp,
    libc::SYS_pidfd_getfd,
    libc::SYS_process_madvise,
    // Much code of the kernel for few programs.
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    // Keys.
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    // The machine as a whole.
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

/// Where the kernel's description of a call has its parts.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;

const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
const EQUALS: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
const AT_LEAST: u32 = libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K;
const HAS_ANY: u32 = libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K;
const RETURN: u32 = libc::BPF_RET | libc::BPF_K;

/// What the filter does with a call. The order is that of the last parts of the filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    ByCloneFlags,
    ByPersonality,
    BySocketFamily,
    Allow,
    Deny,
    Absent,
    Kill,
}

impl Verdict {
    /// How many steps lie between the end of the search and those of this verdict. A look at an argument takes two.
    fn place(self) -> usize {
        self as usize + (self as usize).min(Verdict::Allow as usize)
    }
}

/// The filter, in the form that the kernel takes.
pub(crate) fn program() -> &'static [sock_filter] {
    static PROGRAM: LazyLock<Vec<sock_filter>> = LazyLock::new(make);
    &PROGRAM
}

fn make() -> Vec<sock_filter> {
    let search = search(&ranges(), 0);
    let mut program = vec![
        step(LOAD, 0, 0, ARCH),
        step(EQUALS, 0, over(1 + search.len() + Verdict::Kill.place()), OWN_ARCH),
        step(LOAD, 0, 0, NUMBER),
    ];
    program.extend(search);
    for (verdict, test, value, if_so, if_not) in [
        (Verdict::ByCloneFlags, HAS_ANY, NAMESPACES.unsigned_abs(), Verdict::Deny, Verdict::Allow),
        (Verdict::ByPersonality, EQUALS, ASK, Verdict::Allow, Verdict::Deny),
        // Such a socket leads to the host of a virtual machine, past all rules of the network.
        (Verdict::BySocketFamily, EQUALS, libc::AF_VSOCK.unsigned_abs(), Verdict::Deny, Verdict::Allow),
    ] {
        let to = |other: Verdict| over(other.place() - verdict.place() - 2);
        program.extend([step(LOAD, 0, 0, FIRST_ARGUMENT), step(test, to(if_so), to(if_not), value)]);
    }
    let error = |number: i32| libc::SECCOMP_RET_ERRNO | number.unsigned_abs();
    let answers =
        [libc::SECCOMP_RET_ALLOW, error(libc::EPERM), error(libc::ENOSYS), libc::SECCOMP_RET_KILL_PROCESS];
    program.extend(answers.map(|answer| step(RETURN, 0, 0, answer)));
    program
}

/// Divides all numbers into ranges with one verdict, each named by its first number.
fn ranges() -> Vec<(u32, Verdict)> {
    let special = [
        // A filter cannot read the flags of `clone3`. Without it, programs use `clone`.
        (libc::SYS_clone3, Verdict::Absent),
        (libc::SYS_clone, Verdict::ByCloneFlags),
        (libc::SYS_personality, Verdict::ByPersonality),
        (libc::SYS_socket, Verdict::BySocketFamily),
    ];
    let mut starts = BTreeMap::from([(0, Verdict::Allow)]);
    for (call, verdict) in DENIED.iter().map(|call| (*call, Verdict::Deny)).chain(special) {
        starts.insert(number(call), verdict);
        starts.entry(number(call) + 1).or_insert(Verdict::Allow);
    }
    #[cfg(target_arch = "x86_64")]
    starts.insert(X32, Verdict::Kill);
    let mut ranges = Vec::from_iter(starts);
    ranges.dedup_by_key(|(_, verdict)| *verdict);
    ranges
}

/// A binary search that jumps to the verdict of a range. It has one step less than there are ranges, and `later` more
/// steps of the search follow it. At the start of each task the kernel runs the filter for every call that there is. So
/// the search halves the calls, and not the ranges.
fn search(ranges: &[(u32, Verdict)], later: usize) -> Vec<sock_filter> {
    let [(first, _), .., (last, _)] = ranges else { return Vec::new() };
    let middle = first.midpoint(*last.min(&number(OPEN_TREE_ATTR)));
    let nearest = (1..ranges.len()).min_by_key(|at| ranges[*at].0.abs_diff(middle)).unwrap_or(1);
    let (low, high) = ranges.split_at(nearest);
    let to = |ranges: &[(u32, Verdict)], before: usize| match ranges {
        [(_, verdict)] => over(low.len() - 1 + high.len() - 1 + later + verdict.place()),
        _ => over(before),
    };
    let first = step(AT_LEAST, to(high, low.len() - 1), to(low, 0), high[0].0);
    [vec![first], search(low, high.len() - 1 + later), search(high, later)].concat()
}

fn over(steps: usize) -> u8 {
    u8::try_from(steps).expect("the filter is short enough for one jump")
}

fn step(code: u32, jt: u8, jf: u8, k: u32) -> sock_filter {
    sock_filter { code: u16::try_from(code).expect("operations are small numbers"), jt, jf, k }
}

fn number(call: i64) -> u32 {
    u32::try_from(call).expect("numbers of calls are small")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the filter as the kernel does.
    fn answer(arch: u32, call: i64, argument: u32) -> u32 {
        let (program, mut at, mut value) = (program(), 0, 0);
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            let jump = |holds| usize::from(if holds { jt } else { jf });
            at += 1;
            match (u32::from(code), k) {
                (LOAD, NUMBER) => value = number(call),
                (LOAD, ARCH) => value = arch,
                (LOAD, FIRST_ARGUMENT) => value = argument,
                (EQUALS, _) => at += jump(value == k),
                (AT_LEAST, _) => at += jump(value >= k),
                (HAS_ANY, _) => at += jump(value & k != 0),
                (RETURN, _) => return k,
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn exactly_the_listed_calls_are_denied() {
        for (argument, also) in [(0, libc::SYS_personality), (ASK, libc::SYS_clone)] {
            for call in 0..1024 {
                let is_denied = DENIED.contains(&call) || [also, libc::SYS_clone3].contains(&call);
                assert_eq!(answer(OWN_ARCH, call, argument) != libc::SECCOMP_RET_ALLOW, is_denied, "{call}");
                assert_eq!(answer(3, call, argument), libc::SECCOMP_RET_KILL_PROCESS);
            }
        }
    }

    #[test]
    fn each_kind_of_call_gets_its_own_answer() {
        let error = |number: i32| libc::SECCOMP_RET_ERRNO | number.unsigned_abs();
        assert_eq!(answer(OWN_ARCH, libc::SYS_clone3, 0), error(libc::ENOSYS));
        assert_eq!(answer(OWN_ARCH, libc::SYS_mount, 0), error(libc::EPERM));
        assert_eq!(answer(OWN_ARCH, libc::SYS_socket, libc::AF_VSOCK.unsigned_abs()), error(libc::EPERM));
        #[cfg(target_arch = "x86_64")]
        assert_eq!(answer(OWN_ARCH, i64::from(X32) + 1, 0), libc::SECCOMP_RET_KILL_PROCESS);
    }
}
