/* Runs $TRAP_PROGRAM, and lets a test decide whether each of its file system calls fails.
 *
 * A seccomp filter, which all descendants inherit, suspends these calls and passes them to a monitor process
 * (seccomp_unotify(2)). For a call by one of Berth's own programs, the monitor writes "PROCESS CALL PATH\n" to the
 * socket $TRAP_SOCKET, and reads one byte: the errno to return, or 0 to continue. The calls of tasks always continue.
 * While the file $TRAP_CALL starts with the name of a call, the monitor saves time by asking about no other kind. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

constexpr int NONE = -1;

#ifndef SECCOMP_IOCTL_NOTIF_SET_FLAGS
#define SECCOMP_IOCTL_NOTIF_SET_FLAGS SECCOMP_IOW(4, __u64)
#define SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP 1UL
#endif

struct call {
    int number;
    const char *name;
    int fd_argument, path_argument, flags_argument;
};

static const struct call CALLS[] = {
#ifdef SYS_open /* Newer architectures have only the calls that take a directory. */
    {SYS_open, "open", NONE, 0, 1},
    {SYS_stat, "stat", NONE, 0, NONE},
    {SYS_lstat, "stat", NONE, 0, NONE},
    {SYS_access, "stat", NONE, 0, NONE},
    {SYS_chmod, "chmod", NONE, 0, NONE},
    {SYS_chown, "chown", NONE, 0, NONE},
    {SYS_symlink, "link", NONE, 1, NONE},
    {SYS_mkdir, "mkdir", NONE, 0, NONE},
    {SYS_readlink, "readlink", NONE, 0, NONE},
    {SYS_rename, "rename", NONE, 0, NONE},
    {SYS_rmdir, "remove", NONE, 0, NONE},
    {SYS_unlink, "remove", NONE, 0, NONE},
#endif
    {SYS_openat, "open", 0, 1, 2},
    {SYS_openat2, "open", 0, 1, NONE},
    {SYS_read, "read", 0, NONE, NONE},
    {SYS_pread64, "read", 0, NONE, NONE},
    {SYS_getdents64, "list", 0, NONE, NONE},
    {SYS_readlinkat, "readlink", 0, 1, NONE},
    {SYS_statx, "stat", 0, 1, NONE},
    {SYS_newfstatat, "stat", 0, 1, NONE},
    {SYS_fstat, "stat", 0, NONE, NONE},
    {SYS_faccessat, "stat", 0, 1, NONE},
    {SYS_faccessat2, "stat", 0, 1, NONE},
    {SYS_statfs, "statfs", NONE, 0, NONE},
    {SYS_write, "write", 0, NONE, NONE},
    {SYS_writev, "write", 0, NONE, NONE},
    {SYS_pwrite64, "write", 0, NONE, NONE},
    {SYS_copy_file_range, "write", 2, NONE, NONE},
    {SYS_ftruncate, "resize", 0, NONE, NONE},
    {SYS_fallocate, "resize", 0, NONE, NONE},
    {SYS_fsync, "sync", 0, NONE, NONE},
    {SYS_fdatasync, "sync", 0, NONE, NONE},
    {SYS_syncfs, "sync", 0, NONE, NONE},
    {SYS_mkdirat, "mkdir", 0, 1, NONE},
    {SYS_renameat, "rename", 0, 1, NONE},
    {SYS_renameat2, "rename", 0, 1, NONE},
    {SYS_unlinkat, "remove", 0, 1, NONE},
    {SYS_symlinkat, "link", 1, 2, NONE},
    {SYS_linkat, "link", 2, 3, NONE},
    {SYS_fchmod, "chmod", 0, NONE, NONE},
    {SYS_fchmodat, "chmod", 0, 1, NONE},
    {SYS_fchown, "chown", 0, NONE, NONE},
    {SYS_fchownat, "chown", 0, 1, NONE},
    {SYS_flock, "lock", 0, NONE, NONE},
    {SYS_mount, "mount", NONE, 1, NONE},
    {SYS_open_tree, "mount", 0, 1, NONE},
    {SYS_move_mount, "mount", 2, 3, NONE},
    {SYS_mount_setattr, "mount", 0, 1, NONE},
    {SYS_pivot_root, "mount", NONE, 0, NONE},
};
constexpr size_t CALL_COUNT = sizeof CALLS / sizeof CALLS[0];

[[noreturn]] static void die(const char *what) {
    perror(what);
    _exit(2);
}

/* Reads the symlink /proc/THREAD/NAME. The result is empty if there is none. */
static void read_proc_link(int thread, const char *name, char target[PATH_MAX]) {
    char link[64];
    snprintf(link, sizeof link, "/proc/%d/%s", thread, name);
    ssize_t length = readlink(link, target, PATH_MAX - 1);
    target[length < 0 ? 0 : length] = '\0';
}

static bool is_berth(int thread) {
    char program[PATH_MAX];
    read_proc_link(thread, "exe", program);
    const char *name = strrchr(program, '/');
    return name != nullptr && strstr(name, "berth") != nullptr;
}

/* Asks the test about a call, and returns the errno with which it must fail, or 0. */
static int ask(int test, int agent, const char *wanted, const struct seccomp_notif *request) {
    const struct call *call = CALLS;
    while (call->number != request->data.nr) call++;
    const __u64 *arguments = request->data.args;
    bool creates = call->flags_argument != NONE && (arguments[call->flags_argument] & O_CREAT);
    const char *kind = creates ? "create" : call->name;
    if (wanted[0] != '\0' && strcmp(wanted, kind) != 0) return 0;
    if (!is_berth(request->pid)) return 0;

    char name[PATH_MAX] = "";
    if (call->path_argument != NONE) {
        struct iovec local = {name, sizeof name - 1};
        struct iovec remote = {(void *)arguments[call->path_argument], sizeof name - 1};
        process_vm_readv(request->pid, &local, 1, &remote, 1, 0);
    }

    char base[PATH_MAX] = "";
    if (name[0] != '/') {
        int fd = call->fd_argument == NONE ? AT_FDCWD : (int)arguments[call->fd_argument];
        char link[32] = "cwd";
        if (fd != AT_FDCWD) snprintf(link, sizeof link, "fd/%d", fd);
        read_proc_link(request->pid, link, base);

        /* Sockets and pipes have no path, and the standard streams hold the agent's own log. */
        if (base[0] != '/' || fd == STDOUT_FILENO || fd == STDERR_FILENO) return 0;
    }

    char thread[64];
    snprintf(thread, sizeof thread, "/proc/%d/task/%d", agent, request->pid);
    const char *process = access(thread, F_OK) == 0 ? "agent" : "shim";
    const char *separator = base[0] != '\0' && name[0] != '\0' ? "/" : "";
    dprintf(test, "%s %s %s%s%s\n", process, kind, base, separator, name);

    unsigned char error = 0;
    return read(test, &error, 1) == 1 ? error : 0;
}

/* Answers calls until the agent and all of its descendants have exited. */
static void monitor(int listener, int agent) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof address.sun_path, "%s", getenv("TRAP_SOCKET"));
    int test = socket(AF_UNIX, SOCK_STREAM, 0);
    if (connect(test, (struct sockaddr *)&address, sizeof address) != 0) die("cannot connect to the test");
    signal(SIGPIPE, SIG_IGN);

    const char *wanted = mmap(nullptr, 1, PROT_READ, MAP_SHARED, open(getenv("TRAP_CALL"), O_RDONLY), 0);
    if (wanted == MAP_FAILED) die("cannot map $TRAP_CALL");

    /* Since Linux 6.6, this switches between a caller and the monitor without going through the run queue. */
    ioctl(listener, SECCOMP_IOCTL_NOTIF_SET_FLAGS, SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP);

    struct pollfd ready = {.fd = listener, .events = POLLIN};
    while (poll(&ready, 1, -1) > 0 && !(ready.revents & POLLHUP)) {
        struct seccomp_notif request = {};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request) != 0) continue;

        int error = ask(test, agent, wanted, &request);
        struct seccomp_notif_resp response = {.id = request.id, .error = -error};
        if (error == 0) response.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }
}

/* Installs the filter, and returns the descriptor on which the suspended calls arrive. */
static int install_filter() {
    /* A shell reads its standard input byte by byte, so those reads pass. */
    constexpr size_t PREFIX = 5;
    constexpr size_t LENGTH = PREFIX + CALL_COUNT + 2;
    struct sock_filter filter[LENGTH] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_read, 0, 2),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[0])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, STDIN_FILENO, CALL_COUNT + 1, 0),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
    };
    for (size_t i = 0; i < CALL_COUNT; i++) {
        filter[PREFIX + i] = (struct sock_filter)BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, CALLS[i].number, CALL_COUNT - i, 0);
    }
    filter[LENGTH - 2] = (struct sock_filter)BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW);
    filter[LENGTH - 1] = (struct sock_filter)BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF);

    /* Without the second flag, any signal would interrupt a suspended call, which real file system calls rarely do. */
    struct sock_fprog program = {.len = LENGTH, .filter = filter};
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (listener < 0) die("cannot install the filter, which needs Linux 5.19");
    return listener;
}

int main(int, char **arguments) {
    int agent = getpid();
    int pair[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, pair) != 0) die("cannot create sockets");

    /* The monitor starts before the filter exists, and is orphaned so that the agent has no unexpected child. */
    int listener = 0;
    if (fork() == 0) {
        if (fork() != 0) _exit(0);
        close(pair[0]);
        if (recv(pair[1], &listener, sizeof listener, 0) <= 0) _exit(0);
        listener = syscall(SYS_pidfd_getfd, syscall(SYS_pidfd_open, agent, 0), listener, 0);
        if (listener < 0) die("cannot take over the listener");
        close(pair[1]);

        monitor(listener, agent);
        _exit(0);
    }
    wait(nullptr);
    close(pair[1]);

    /* The monitor closes its socket once it has copied the listener, which `exec` then closes here. */
    listener = install_filter();
    send(pair[0], &listener, sizeof listener, 0);
    recv(pair[0], &listener, 1, 0);

    arguments[0] = getenv("TRAP_PROGRAM");
    execv(arguments[0], arguments);
    die("cannot run the program");
}
