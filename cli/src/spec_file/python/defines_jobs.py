"""Prints whether importing the file in argv[1] may define a job, without executing any of it."""

import ast
import sys

CONSTRUCTORS = {"job", "Job"}


def constructor_names(tree):
    """Returns how the file can spell `berth.job` and `berth.Job`, given its imports."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                if alias.name.partition(".")[0] == "berth":
                    names.update(f"{alias.asname or 'berth'}.{name}" for name in CONSTRUCTORS)
        elif isinstance(node, ast.ImportFrom) and node.module == "berth":
            for alias in node.names:
                if alias.name == "*":
                    names.update(CONSTRUCTORS)
                elif alias.name in CONSTRUCTORS:
                    names.add(alias.asname or alias.name)
    return names


def defines_jobs(tree):
    """Searches the module's own code, and the functions that this code refers to."""
    constructors = constructor_names(tree)
    functions = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef):
            functions.setdefault(node.name, []).extend(node.body)
    pending = list(tree.body)
    while pending:
        node = pending.pop()
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            pending += node.decorator_list
        elif isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            pending += node.orelse
        elif isinstance(node, ast.AnnAssign):
            pending += [node.value] if node.value else []
        else:
            if isinstance(node, (ast.Name, ast.Attribute)):
                name = ast.unparse(node)
                if name in constructors:
                    return True
                pending += functions.pop(name.rpartition(".")[2], [])
            pending += ast.iter_child_nodes(node)
    return False


sys.tracebacklimit = 0
with open(sys.argv[1], "rb") as file:
    print(defines_jobs(ast.parse(file.read(), sys.argv[1])))
