"""Imports dbt and fills its caches in a preloader, which takes far longer than building a small model.

Nothing here depends on a project. If this import fails, each task starts a new interpreter instead.
"""

import inspect
import multiprocessing
import pkgutil
from contextlib import suppress
from importlib import import_module

_MODULES = ("dbt.cli.main", "dbt.task.build", "dbt.task.list", "berth._dbt.runner")


def _warm_up() -> None:
    # dbt uses this context only for locks between threads. Its own would start a process to track them.
    vars(import_module("dbt.mp_context"))["_MP_CONTEXT"] = multiprocessing.get_context("fork")
    for name in _MODULES:
        import_module(name)

    contracts = import_module("dbt.contracts.project")
    validated = [contracts.Project, contracts.ProjectFlags, contracts.Configuration, contracts.PackageConfig]
    validated.append(contracts.ProfileConfig)
    for package in pkgutil.iter_modules(import_module("dbt.include").__path__):
        # Not every package of macros belongs to an adapter.
        with suppress(ImportError, AttributeError):
            validated.append(import_module(f"dbt.adapters.{package.name}").Plugin.credentials)
    for contract in validated:
        contract.json_schema()

    # mashumaro compiles a class's converters on their first call, even if that call fails.
    nodes = import_module("dbt.contracts.graph.nodes")
    resources = import_module("dbt.artifacts.resources")
    converted = [nodes.ModelNode, nodes.SeedNode, nodes.GenericTestNode]
    converted += [resources.ModelConfig, resources.SeedConfig, resources.TestConfig]
    for contract in [*validated, *converted]:
        with suppress(Exception):
            contract.to_dict(object.__new__(contract))
    for contract in validated:
        with suppress(Exception):
            contract.from_dict({})

    # Adapters inspect the stack, and the first such call resolves the path of every module.
    inspect.stack()


_warm_up()
