"""Submits and follows jobs of Berth, and helps the programs that run as its tasks.

    with berth.Client() as client:
        run = client.run(berth.Spec.read("job.yaml"), {"day": "2026-01-31"})

Tasks need only `progress`, `output` and `params`. All other names are loaded at their first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from ._inside import output as output
from ._inside import params as params
from ._inside import progress as progress

if TYPE_CHECKING:
    from ._outside import *  # noqa: F403
else:

    def __getattr__(name):
        if name.startswith("_") or name not in __dir__():
            raise AttributeError(f"module 'berth' has no attribute {name!r}")
        return getattr(import_module("berth._outside"), name)

    def __dir__():
        return ["output", "params", "progress", *import_module("berth._outside").__all__]
