"""Digests of dbt's nodes (models, seeds, tests and so on), by which a retry notices that one was edited.

A digest covers the node's code, its YAML properties, its settings in `dbt_project.yml`, and the macros and
variables that those use, transitively. It hashes source text, because rendered values can contain the time of
the parse.

dbt's own list of a node's macros is incomplete: it has only those that parsing calls, and misses those under
`{% if execute %}`. Every word inside Jinja delimiters is therefore treated as a possible name of a macro or
variable. That may include too much, which at worst makes an unchanged node look edited.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

from .inputs import digest, file_digest, packages, strings

_JINJA = re.compile(r"""\{[{%]((?:"[^"]*"|'[^']*'|.)*?)(?:[%}]\}|\Z)""", re.DOTALL)
_COMPUTED_VAR = re.compile(r"""\bvar\s*\((?!\s*["'][\w:.-]+["']\s*[,)])""")
_ANY_VAR = "*"
"""This stands for the name in a call such as `var(prefix ~ "_rate")`."""
_TEST_KEYS = ("tests", "data_tests")


class Checksums:
    def __init__(self, config: Any, manifest: Any) -> None:
        self._config = config
        self._manifest = manifest
        self._projects = {project.project_name: project for project in [config, *packages(config)]}
        operations = (node for node in manifest.nodes.values() if node.resource_type == "operation")
        self._run_hooks = {node.unique_id: node.raw_code for node in operations}

        self._macros: dict[str, list[Any]] = defaultdict(list)
        for macro in manifest.macros.values():
            self._macros[macro.name].append(macro)
            # `adapter.dispatch("name")` calls `default__name` or `ADAPTER__name`.
            if "__" in macro.name:
                self._macros[macro.name.partition("__")[2]].append(macro)

        self._vars: dict[str, dict[str, object]] = defaultdict(dict)
        for owner, project in self._projects.items():
            for key, value in project.vars.to_dict().items():
                # A mapping under a package's name holds variables for that package.
                is_scope = key in self._projects and isinstance(value, dict)
                for name, item in (value if is_scope else {key: value}).items():
                    self._vars[name][f"var.{owner}.{key}.{name}"] = item

    def of(self, node: Any) -> str:
        """Covers a node, and the ephemeral models that dbt inlines into it."""
        digests: dict[str, str] = {}
        pending = [node]
        while pending:
            current = pending.pop()
            if current.unique_id not in digests:
                digests[current.unique_id] = self._own(current)
                pending += filter(is_ephemeral, self._parents(current))
        return digest(digests)

    def _parents(self, node: Any) -> list[Any]:
        tables = (self._manifest.nodes, self._manifest.sources)
        return [table[key] for key in sorted(node.depends_on_nodes) for table in tables if key in table]

    def _own(self, node: Any) -> str:
        """Returns the digest of one node, without the code of its parents."""
        source = [self._code(node), self._properties(node), list(self._project_settings(node))]
        names = {name for text in strings([source, self._run_hooks]) for name in _names(text)}
        names.update(key.rpartition(".")[2] for key in node.depends_on.macros)

        # dbt composes the names of these macros from the node's configuration.
        for adapter in ("default", self._config.credentials.type):
            names.add(f"materialization_{node.config.get('materialized')}_{adapter}")
        names.add(f"get_incremental_{node.config.get('incremental_strategy') or 'default'}_sql")
        names.add(f"snapshot_{node.config.get('strategy')}_strategy")

        relations = [getattr(one, "relation_name", None) for one in [node, *self._parents(node)]]
        return digest([repr(source), self._run_hooks, self._config.dispatch, relations, self._used(names)])

    def _code(self, node: Any) -> object:
        if node.resource_type == "seed":
            return file_digest(Path(node.root_path, node.original_file_path))
        if node.resource_type == "unit_test":
            return [[given.rows for given in node.given], node.expect.rows, node.overrides]
        if test := getattr(node, "test_metadata", None):
            return [test.name, test.kwargs, sorted(node.unrendered_config.items())]
        return node.raw_code

    def _properties(self, node: Any) -> object:
        """Returns the node's entry in a YAML file. Its tests are nodes of their own."""
        file = self._manifest.files.get(getattr(node, "patch_path", None) or node.file_id)
        entries = getattr(file, "dict_from_yaml", {}).get(f"{node.resource_type}s") or []
        ignored = _TEST_KEYS if node.config.get("persist_docs") else (*_TEST_KEYS, "description")
        return _without([entry for entry in entries if entry.get("name") == node.name], ignored)

    def _project_settings(self, node: Any) -> Iterator[object]:
        """Yields the settings that `dbt_project.yml` has on the path to the node."""
        sections = _TEST_KEYS if node.resource_type == "test" else [f"{node.resource_type}s"]
        known = node.config.to_dict()
        for project in (self._projects.get(node.package_name, self._config), self._config):
            for section in sections:
                level = project.unrendered.project_dict.get(section)
                # Descend along the node's qualified name. The final `None` visits the node's own level.
                for part in [*node.fqn, None]:
                    if not isinstance(level, dict):
                        break
                    for key, value in level.items():
                        # Any other mapping configures a directory or a node.
                        if str(key).startswith("+") or key in known or not isinstance(value, dict):
                            yield key, value
                    level = level.get(part)

    def _used(self, names: set[str]) -> dict[str, str]:
        """Returns the macros and variables of the project and its packages that these names lead to."""
        used: dict[str, str] = {}
        seen: set[str] = set()
        while names:
            seen |= names
            texts: list[str] = []
            for name in names:
                for key, value in self._vars.get(name, {}).items():
                    used[key] = repr(value)
                    texts += strings(value)
                # dbt's own macros matter only because they can call those of the project.
                for macro in self._macros.get(name, []):
                    texts.append(macro.macro_sql)
                    if macro.package_name in self._projects:
                        used[macro.unique_id] = macro.macro_sql

            every_var = set(self._vars) if _ANY_VAR in names else set()
            names = every_var.union(*map(_names, texts)) - seen
        return used


def is_ephemeral(node: Any) -> bool:
    return bool(node.resource_type == "model" and node.config.materialized == "ephemeral")


@cache
def _names(text: str) -> frozenset[str]:
    """Returns the identifiers and the quoted names in a template's Jinja."""
    code = " ".join(_JINJA.findall(text))
    names = [*re.findall(r"\w+", code), *re.findall(r"[\w:.-]+", code)]
    return frozenset([*names, _ANY_VAR] if _COMPUTED_VAR.search(code) else names)


def _without(entries: list[Any], keys: tuple[str, ...]) -> list[object]:
    """Removes keys from nodes, columns or versions, and drops the entries that have only a name left."""
    remaining: list[object] = []
    for entry in entries:
        kept = {key: value for key, value in entry.items() if key not in keys}
        for key in ("columns", "versions"):
            if nested := _without(kept.pop(key, None) or [], keys):
                kept[key] = nested
        if kept.keys() - {"name"}:
            remaining.append(kept)
    return remaining
