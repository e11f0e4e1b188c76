"""`python -m berth._export FILE OUT` imports FILE for the CLI, and writes the jobs that it defines to OUT.

OUT is `{"root": directory to upload, "extra_files": {path: text}, "jobs": [spec, ...]}`.
"""

from __future__ import annotations

import json
import os
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from . import _context, _project
from ._errors import GraphError
from ._runtime.failure import print_traceback


def export(file: Path) -> dict[str, Any]:
    root = _project.find_root(file)
    name = _project.name_of_file(file, root)
    os.chdir(root)
    sys.path[:0] = map(str, _project.search_path(file, root))
    _context.defined_jobs = []
    found = find_spec(name)
    if not found or found.origin != str(file):
        raise GraphError(f"cannot import {file}: another module is named `{name}`; rename the file")
    __import__(name)
    jobs = [job for job in _context.defined_jobs if job._module is vars(sys.modules[name])]
    roots = {job.upload for job in jobs if job.upload} or {root}
    if len(roots) > 1:
        raise GraphError("the jobs of one file must upload the same directory; move one to another file")
    return {
        "root": str(roots.pop()),
        "extra_files": {path: text for job in jobs for path, text in job.extra_files.items()},
        "jobs": [json.loads(job.text) for job in jobs],
    }


def main() -> int:
    file, out = (Path(argument).absolute() for argument in sys.argv[1:])
    del sys.argv[1:]
    sys.dont_write_bytecode = True
    directory = os.getcwd()
    try:
        out.write_text(json.dumps(export(file.parent.resolve() / file.name)), "utf-8")
    except (Exception, SystemExit) as error:
        print_traceback(error, directory)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
