"""Compiles the modules of an upload for the node's cache, in a sandbox. It runs none of them.

The arguments are the upload and the directory to create. That gets a `__pycache__` (PEP 3147) for each
directory with modules. Python checks these files by the hash of their source (PEP 552), so a task can still
change its copy of a module.
"""

import os
import py_compile
import sys
import time
from importlib.util import cache_from_source

# The compiler uses a task's time and memory. Tasks compile what it leaves out when they import it.
SECONDS_MAX = 1
SOURCE_BYTES_MAX = 64 << 10


def main(upload, output):
    # Each run has its own user, and all of the tenant's runs read the result.
    os.umask(0o022)
    os.mkdir(output)
    deadline = time.monotonic() + SECONDS_MAX
    for directory, subdirectories, names in os.walk(upload):
        # This puts Berth's runtime, in `.berth`, first.
        subdirectories.sort()
        for source in (os.path.join(directory, name) for name in names if name.endswith(".py")):
            target = output + cache_from_source(source)[len(upload) :]
            os.makedirs(os.path.dirname(target), exist_ok=True)
            if time.monotonic() < deadline and os.path.getsize(source) <= SOURCE_BYTES_MAX:
                mode = py_compile.PycInvalidationMode.CHECKED_HASH
                py_compile.compile(source, target, invalidation_mode=mode, quiet=2)


main(*sys.argv[1:])
