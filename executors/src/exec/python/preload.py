"""The preloader: imports modules once, and then forks the tasks of its slot, one after another.

The arguments are the directory of the tasks' script, and the modules. `shim/src/init/preloader.rs`
describes the protocol on stdin.
"""

# A slot is a sandbox that consecutive tasks of a run reuse, and "the init" is the process that starts tasks
# in it. Forking saves each task the time of its imports. `main` has three phases:
#
# 1. Import the modules, and check that they leave nothing that forks would lack or wrongly share, such as
#    threads, sockets or open files.
# 2. Wait in `serve` for requests from the init, and fork once for each.
# 3. In the fork, take over the task's streams, directory and variables, and run its script or module.
import _signal
import _socket
import atexit
import gc
import os
import sys

DESCRIPTOR_BYTES = 4
# The init reads at most `MESSAGE_BYTES_MAX` (960) bytes of a message.
MESSAGE_CHARACTERS_MAX = 900
PR_SET_DUMPABLE = 4
# The SDK preloads these without being asked, so a problem with them must not fail a task.
DEFAULT_PACKAGES = ("berth", "numpy", "pandas", "pyarrow")
PROJECT_DIRECTORIES = ("/berth/files/", "/berth/task/")
RUNTIME_DIRECTORY = "/berth/files/.berth/"
# The classes of random number generators, by module.
GENERATORS = {"random": ["Random"], "numpy.random": ["Generator", "RandomState"]}
# Each fork seeds these global generators again. Those of the standard library do so by themselves.
RESEEDED = {"random._inst", "numpy.random.mtrand._rand"}


class UnsafeToFork(Exception):
    pass


def warn(message):
    print(f"berth: warning: {message}", file=sys.stderr)


def descriptors():
    """Returns what the descriptors other than the standard streams refer to."""
    paths = (f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd") if int(number) > 2)
    return {os.readlink(path) for path in paths if os.path.lexists(path)}


def has_threads():
    return "threading" in sys.modules and sys.modules["threading"].active_count() > 1


def native_threads():
    """Counts the threads that a fork lacks. OpenBLAS stops its own at a fork, and jemalloc needs none."""
    # Start at -1 to leave out the main thread.
    count = -1
    for thread in os.listdir("/proc/self/task"):
        try:
            with open(f"/proc/self/task/{thread}/comm") as name:
                count += not name.read().startswith("jemalloc")
        except OSError:
            pass
    return count


def has_children():
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def project_modules():
    for name, module in list(sys.modules.items()):
        file = str(vars(module).get("__file__")) if type(module) is type(sys) else ""
        if file.startswith(PROJECT_DIRECTORIES) and not file.startswith(RUNTIME_DIRECTORY):
            yield name


# Imports a module, and raises `UnsafeToFork` if tasks cannot share the result. `looked_up` collects the
# environment variables that imports read: a module would keep the first task's values for all later ones.
def import_checked(name, looked_up):
    before, temporary = descriptors(), set(os.listdir("/tmp"))
    __import__(name)
    opened = sorted(descriptors() - before)

    if own := list(project_modules()):
        cause = "is" if name in own else f"imports `{own[0]}`, which is"
        raise UnsafeToFork(f"{cause} part of the project, and only installed packages can be preloaded")
    if has_threads():
        raise UnsafeToFork("starts a thread when it is imported")
    if has_children():
        raise UnsafeToFork("starts a process when it is imported")
    if any(target.startswith("socket:") for target in opened):
        raise UnsafeToFork("opens a socket when it is imported")
    if files := [target for target in opened if target.startswith("/") and not target.startswith("/dev/")]:
        raise UnsafeToFork(f"keeps {files[0]} open")
    if own := [key for key in looked_up if key.startswith("BERTH_") and not key.startswith("BERTH_PARAM_")]:
        raise UnsafeToFork(f"reads {own[0]} when it is imported")

    if created := set(os.listdir("/tmp")) - temporary:
        warn(f"`{name}` has created /tmp/{min(created)}, which later tasks do not see; do not preload it")


# Yields the names of the global variables that hold a random number generator, whose state every fork
# inherits.
def shared_generators():
    modules = dict(sys.modules)
    classes = (getattr(modules.get(module), kind, None) for module in GENERATORS for kind in GENERATORS[module])
    kinds = {id(kind) for kind in classes if kind is not None}

    for name, module in modules.items():
        variables = vars(module) if type(module) is type(sys) else {}
        yield from (f"{name}.{key}" for key, value in variables.items() if id(type(value)) in kinds)


def import_all(modules):
    """Returns the message for the init."""
    # The message is "ready", "declined" (tasks start their own interpreter) or "failed TEXT" (the task
    # fails).
    looked_up, environ = [], type(os.environ)
    lookup = environ.__getitem__

    def recording_lookup(self, key):
        looked_up.append(os.fsdecode(key))
        return lookup(self, key)

    environ.__getitem__ = recording_lookup
    for name in modules:
        try:
            import_checked(name, looked_up)
        except BaseException as error:
            if name.partition(".")[0] in DEFAULT_PACKAGES:
                return "declined"
            if isinstance(error, UnsafeToFork):
                return f"failed `{name}` {error}; remove it from `preload`"
            sys.excepthook(*sys.exc_info())
            number = f"errno={error.errno} " if isinstance(error, OSError) and type(error.errno) is int else ""
            return f"failed {number}importing `{name}` raised {type(error).__name__}: {error}"
    environ.__getitem__ = lookup

    if any(name.partition(".")[0] not in DEFAULT_PACKAGES for name in modules):
        for generator in sorted(set(shared_generators()) - RESEEDED):
            warn(f"`{generator}` is preloaded, so it gives every task the same random numbers unless it is seeded")
    return "ready"


def load_libc():
    """Returns `None` if the interpreter was built without `ctypes`."""
    try:
        import ctypes

        return ctypes.PyDLL(None)
    except Exception:
        return None


def serve(channel):
    """Forks a task for each request. Returns only in a fork, with the descriptors of the request."""
    # Block all signals, and suspend any SIGCHLD handler of a module. Each fork restores both for its task.
    mask = _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
    on_child = _signal.signal(_signal.SIGCHLD, _signal.SIG_DFL)
    channel.send(b"ready")

    while True:
        # A request has one control message, with the three descriptors that `become_task` takes.
        _byte, control_messages, _flags, _sender = channel.recvmsg(1, _socket.CMSG_SPACE(3 * DESCRIPTOR_BYTES))
        [(_level, _type, data)] = control_messages
        received = memoryview(data).cast("i").tolist()
        if (task := os.fork()) == 0:
            channel.send(b"forked %d" % os.getpid())
            _signal.signal(_signal.SIGCHLD, on_child or _signal.SIG_DFL)
            _signal.pthread_sigmask(_signal.SIG_SETMASK, mask)
            return received

        if native_threads():
            os.write(received[1], b"berth: warning: a preloaded module has native threads, which this task lacks; ")
            os.write(received[1], b"if it hangs, remove that module from `preload`\n")
        for descriptor in received:
            os.close(descriptor)

        _, status, usage = os.wait4(task, 0)
        cpu_ms = 1000 * (usage.ru_utime + usage.ru_stime)
        channel.send(b"exited %d %d %d" % (os.waitstatus_to_exitcode(status), 1024 * usage.ru_maxrss, cpu_ms))


def become_task(stdout, stderr, request):
    """Gives the fork what a new process would have. Returns the interpreter's arguments after `-u`."""
    os.setsid()
    for descriptor, standard in ((stdout, 1), (stderr, 2)):
        os.dup2(descriptor, standard)
        os.close(descriptor)

    # The request holds NUL-terminated strings: the directory, the number of arguments, the arguments, and
    # then the variables.
    with open(request, "rb") as file:
        directory, length, *strings = map(os.fsdecode, file.read().split(b"\0")[:-1])
    # The preloader already has the other variables, and its modules may have changed them.
    os.environ.update(entry.split("=", 1) for entry in strings[int(length) :] if entry.startswith("BERTH_"))
    os.chdir(directory)

    # Forget the cached directory listings outside the Python installation, which may predate this task's
    # files.
    for path in list(sys.path_importer_cache):
        if not path.startswith((sys.prefix, sys.base_prefix)):
            del sys.path_importer_cache[path]
    for module in ("numpy.random", "torch"):
        if module in sys.modules:
            sys.modules[module].seed()
    return strings[2 : int(length)]


def run(arguments):
    """Runs a script or a module as `__main__`."""
    module = sys.modules["__main__"] = type(sys)("__main__")
    module.__builtins__ = sys.modules["builtins"]
    if "__mp_main__" in sys.modules:
        # `multiprocessing` finds the classes of its workers' results under this name.
        sys.modules["__mp_main__"] = module
    if arguments[0] == "-m":
        import runpy

        sys.argv[:] = ["-m", *arguments[2:]]
        # This is what the interpreter calls. The public function would run the module in a temporary namespace.
        runpy._run_module_as_main(arguments[1])
        return
    sys.argv[:] = arguments
    module.__file__ = os.path.abspath(arguments[0])
    if (directory := os.path.dirname(module.__file__)) not in sys.path:
        sys.path.insert(0, directory)
    with open(module.__file__, "rb") as file:
        code = compile(file.read(), module.__file__, "exec")
    exec(code, vars(module))


def objects_with_finalizers():
    """Returns the objects that would run code when they are destroyed, except for the frozen ones."""
    objects = gc.get_objects()
    kinds = {id(type(value)): type(value) for value in objects}
    finalized = {key for key, kind in kinds.items() if hasattr(kind, "__del__")}
    candidates = (value for value in objects if id(type(value)) in finalized)
    return [value for value in candidates if type(value).__module__ != "_io" or not is_closed(value)]


def may_need_finalization(modules):
    """Returns whether a preloaded object might hold a task's data until it is destroyed."""
    if all(name.partition(".")[0] in DEFAULT_PACKAGES for name in modules):
        return False
    # The only open files are the standard streams.
    harmless = ("_io", "_socket", "builtins", *DEFAULT_PACKAGES)
    return any(type(value).__module__.partition(".")[0] not in harmless for value in objects_with_finalizers())


def is_closed(file):
    try:
        return file.closed
    except ValueError:
        # The file has been detached from its buffer.
        return True


def exit_early(libc, preloaded_modules, preloaded_descriptors):
    """Exits with 0 without destroying the preloaded objects, which can take longer than the task.

    Returns instead if the task has left anything that the interpreter's own exit might still write.
    """
    if "threading" in sys.modules:
        sys.modules["threading"]._shutdown()
    atexit._run_exitfuncs()

    has_own_streams = sys.stdout is not sys.__stdout__ or sys.stderr is not sys.__stderr__
    try:
        if has_own_streams or has_threads() or descriptors() - preloaded_descriptors or objects_with_finalizers():
            return

        # Types of extension modules can have destructors without a `__del__`. Drop the task's modules and
        # collect their objects, so that those destructors run.
        for name in ["__main__", *(sys.modules.keys() - preloaded_modules)]:
            sys.modules.pop(name, None)
        gc.collect()
        sys.stdout.flush()
        sys.stderr.flush()
    except Exception:
        return
    libc.exit(0)


def main():
    channel = _socket.socket(fileno=os.dup(0))
    with open(os.devnull, "r+b") as null:
        os.dup2(null.fileno(), 0)
    script_directory, *modules = sys.argv[1:]
    del sys.argv[1:]
    # With `-c`, an empty entry stands where a script would have its own directory.
    sys.path[:] = [path or script_directory for path in sys.path]

    gc.disable()
    libc = load_libc()
    message = import_all(modules) if libc else "declined"
    if message != "ready":
        channel.send(message[:MESSAGE_CHARACTERS_MAX].encode(errors="replace"))
        # The init must read the message before it sees this process exit.
        channel.recv(1)
        os._exit(1)
    needs_finalization = may_need_finalization(modules)
    # Hide the existing objects from the garbage collector. It writes to the objects that it visits, so each
    # fork would otherwise copy all of their pages.
    gc.freeze()
    gc.enable()

    # Let go of the first task's streams and directory, and keep all tasks out of this process's memory.
    libc.fflush(None)
    os.dup2(0, 1)
    os.dup2(0, 2)
    os.chdir("/")
    preloaded = set(sys.modules), descriptors()
    libc.prctl(PR_SET_DUMPABLE, 0, 0, 0, 0)

    request = serve(channel)
    channel.close()
    libc.prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)
    try:
        run(become_task(*request))
        if not needs_finalization:
            exit_early(libc, *preloaded)
    finally:
        # The interpreter would not finalize a file that a frozen object refers to.
        gc.unfreeze()


main()
