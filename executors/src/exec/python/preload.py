"""The preloader: imports modules once, and then forks one task after another, inside a warm sandbox.

The arguments are the directory of the tasks' script, and the modules. `berth_shim::preload` describes the
protocol on stdin.
"""

import _signal
import _socket
import atexit
import gc
import os
import sys

DESCRIPTOR_BYTES = 4
# The classes of random number generators, by module.
GENERATORS = {"random": ["Random"], "numpy.random": ["Generator", "RandomState"]}
# Each fork seeds these global generators again. Those of the standard library do so by themselves.
RESEEDED = {"random._inst", "numpy.random.mtrand._rand"}


class UnsafeToFork(Exception):
    pass


def warn(message):
    print(f"berth: warning: {message}", file=sys.stderr)


def descriptors():
    paths = (f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd"))
    return {os.readlink(path) for path in paths if os.path.lexists(path)}


def native_threads():
    """Counts the threads that a fork lacks. OpenBLAS stops its own at a fork, and jemalloc needs none."""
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


def import_checked(name):
    before, temporary = descriptors(), set(os.listdir("/tmp"))
    __import__(name)
    opened = sorted(descriptors() - before)
    if "threading" in sys.modules and sys.modules["threading"].active_count() > 1:
        raise UnsafeToFork("starts a thread")
    if has_children():
        raise UnsafeToFork("starts a process")
    if any(target.startswith("socket:") for target in opened):
        raise UnsafeToFork("opens a socket")
    if files := [target for target in opened if target.startswith("/") and not target.startswith("/dev/")]:
        warn(f"`{name}` keeps {files[0]} open, and all tasks share its position; do not preload it")
    # Hidden entries are caches, because /tmp is also the home directory.
    if created := [entry for entry in set(os.listdir("/tmp")) - temporary if not entry.startswith(".")]:
        warn(f"`{name}` has created /tmp/{min(created)}, which tasks do not see; do not preload it")


def shared_generators():
    modules = dict(sys.modules)
    kinds = {id(getattr(modules.get(module), kind, warn)) for module in GENERATORS for kind in GENERATORS[module]}
    for name, module in modules.items():
        variables = vars(module) if type(module) is type(sys) else {}
        yield from (f"{name}.{key}" for key, value in variables.items() if id(type(value)) in kinds)


def has_project_modules():
    files = (str(vars(module).get("__file__")) for module in sys.modules.values() if type(module) is type(sys))
    return any(file.startswith("/berth/files/") and "/.berth/" not in file for file in files)


def import_all(modules, channel):
    """Returns the unset environment variables that the modules looked up, each with its module.

    The key `None` stands for a module that has listed all variables.
    """
    missing, environ = {}, type(os.environ)
    lookup, listing = environ.__getitem__, environ.__iter__

    def recording_listing(self):
        missing.setdefault(None, name)
        return listing(self)

    def recording_lookup(self, key):
        try:
            return lookup(self, key)
        except KeyError:
            missing.setdefault(os.fsdecode(key), name)
            raise

    environ.__getitem__, environ.__iter__ = recording_lookup, recording_listing
    try:
        for name in modules:
            import_checked(name)
    except UnsafeToFork as error:
        message = f"`{name}` {error} when it is imported, so it is unsafe to fork; remove it from `preload`"
    except BaseException as error:
        sys.excepthook(*sys.exc_info())
        message = f"importing `{name}` raised {type(error).__name__}: {error}"
    else:
        environ.__getitem__, environ.__iter__ = lookup, listing
        for generator in sorted(set(shared_generators()) - RESEEDED):
            warn(f"`{generator}` is preloaded, so it gives every task the same random numbers unless it is seeded")
        return missing
    close_output()
    report(channel, 1, message)
    os._exit(1)


def close_output():
    # Stdin is /dev/null.
    os.dup2(0, 1)
    os.dup2(0, 2)


def report(channel, code, message=""):
    status = (b"e" if code >= 0 else b"s") + abs(code).to_bytes(4, "little")
    channel.sendall(status + message[:900].encode(errors="replace"))


def serve(channel):
    """Forks a task for each request. Returns only in a fork, with the descriptors of the request."""
    # The modules' own handlers are for the tasks.
    handlers = {n: _signal.signal(n, _signal.SIG_DFL) for n in (_signal.SIGTERM, _signal.SIGCHLD)}
    code = 0
    while True:
        report(channel, code)
        (stop_signal, main_only), [(_, _, data)], *_ = channel.recvmsg(2, _socket.CMSG_SPACE(3 * DESCRIPTOR_BYTES))
        received = memoryview(data).cast("i").tolist()
        _signal.pthread_sigmask(_signal.SIG_BLOCK, [_signal.SIGTERM])
        if (task := os.fork()) == 0:
            for number, handler in handlers.items():
                _signal.signal(number, handler or _signal.SIG_DFL)
            _signal.pthread_sigmask(_signal.SIG_UNBLOCK, [_signal.SIGTERM])
            return received
        if native_threads():
            os.write(received[1], b"berth: warning: a preloaded module has native threads, which this task lacks; ")
            os.write(received[1], b"if it hangs, remove that module from `preload`\n")
        for descriptor in received:
            os.close(descriptor)
        # PID -1 selects all other processes in the sandbox.
        code = wait(task, stop_signal, task if main_only else -1)


def wait(task, stop_signal, recipients):
    """Acts as the task's init: SIGTERM is the request to stop it."""

    def stop(*_):
        _signal.signal(_signal.SIGTERM, _signal.SIG_IGN)
        try:
            os.kill(recipients, stop_signal)
        except ProcessLookupError:
            pass

    _signal.signal(_signal.SIGTERM, stop)
    _signal.pthread_sigmask(_signal.SIG_UNBLOCK, [_signal.SIGTERM])
    status = os.waitpid(task, 0)[1]
    _signal.pthread_sigmask(_signal.SIG_BLOCK, [_signal.SIGTERM])
    return os.waitstatus_to_exitcode(status)


def become_task(stdout, stderr, request, missing):
    """Gives the fork what a new process would have. Returns the interpreter's arguments after `-u`."""
    os.setsid()
    for descriptor, standard in ((stdout, 1), (stderr, 2)):
        os.dup2(descriptor, standard)
        os.close(descriptor)
    with open(request, "rb") as file:
        directory, length, *strings = map(os.fsdecode, file.read().split(b"\0")[:-1])
    variables = dict(entry.split("=", 1) for entry in strings[int(length) :])
    for name in sorted(variables.keys() & missing.keys()):
        sys.exit(
            f"berth: `{missing[name]}` reads {name} when it is imported, but preloaded modules get neither "
            "secrets nor BERTH_ variables; remove it from `preload`"
        )
    secrets = [name for name in variables if name not in os.environ and not name.startswith("BERTH_")]
    if secrets and None in missing:
        warn(f"`{missing[None]}` listed the environment when it was preloaded, and did not see {min(secrets)}")
    os.environ.update(variables)
    os.chdir(directory)
    sys.path_importer_cache.clear()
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


def main():
    channel = _socket.socket(fileno=os.dup(0))
    with open(os.devnull, "r+b") as null:
        os.dup2(null.fileno(), 0)
    script_directory, *modules = sys.argv[1:]
    del sys.argv[1:]
    sys.path[:] = [path or script_directory for path in sys.path]
    missing = import_all(modules, channel)
    close_output()
    # Otherwise, the garbage collector of each task would copy every page with an object.
    gc.freeze()
    if has_project_modules():
        # Frozen modules are not finalized, and the project's may rely on that to flush a file.
        atexit.register(gc.unfreeze)
    request = serve(channel)
    channel.close()
    run(become_task(*request, missing))


main()
