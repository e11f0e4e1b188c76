"""The decorators. Their types are in `_decorators.pyi`, because tasks start faster without `typing`."""

from . import _context

_AIRFLOW_METHODS = {"expand": "map(values)", "partial": "map(values, name=value)", "override": "options(...)"}


class _Decorated:
    def __init__(self, function, name, fields):
        self.__wrapped__, self._name, self._fields = function, name, fields
        for attribute in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(self, attribute, getattr(function, attribute))

    def __call__(self, /, *args, **kwargs):
        graph = _context.recorder()
        return graph.call(self, args, kwargs) if graph else self.__wrapped__(*args, **kwargs)

    def __getattr__(self, attribute):
        remedy = f"; use `.{_AIRFLOW_METHODS[attribute]}`" if attribute in _AIRFLOW_METHODS else ""
        raise AttributeError(f"{type(self).__name__} has no attribute `{attribute}`{remedy}")

    def map(self, values, /, **kwargs):
        """Makes one call per value. The value goes to the first parameter that `kwargs` does not set."""
        from ._authoring.graph import with_item

        if graph := _context.recorder():
            return graph.map(self, values, kwargs)
        calls = (with_item(self.__wrapped__, value, kwargs) for value in values)
        return [self(*positional, **named) for positional, named in calls]

    def options(self, name=None, **fields):
        """Returns a copy with a different name or different fields."""
        return type(self)(self.__wrapped__, name or self._name, {**self._fields, **fields})


class TaskFunction(_Decorated):
    """A task function. In a job, a call adds a task and returns a placeholder. Elsewhere, it just runs."""


class BranchFunction(TaskFunction):
    pass


class GroupFunction(_Decorated):
    """A function that calls task functions. In a job, a call adds them as a group."""


class _UnrecordedJob:
    """Stands for a job on a node, where only a task that uses the job needs its graph."""

    def __init__(self, name, record):
        self.name, self._record = name, record

    def __call__(self, **params):
        return _context.call_job(self, params)

    def __getattr__(self, attribute):
        if attribute.startswith("_"):
            raise AttributeError(attribute)
        return getattr(self._record(), attribute)


def _define_job(function, name, fields):
    def record():
        from ._authoring.job import FunctionJob

        return FunctionJob(function, name, fields)

    name = name or default_name(function)
    return _UnrecordedJob(name, record) if _context.call and _context.call.get("job") != name else record()


def default_name(function):
    return function.__name__.lower().strip("_<>")


def _decorate(wrap, name, fields):
    return wrap(name, None, fields) if callable(name) else lambda function: wrap(function, name, fields)


def task(name=None, **fields):
    """Turns a function into a task. Takes task fields, `requirements`, `secrets` and `serializer`."""
    return _decorate(TaskFunction, name, fields)


def branch(name=None, **fields):
    """Like `task`, for a function that returns the names of the directly downstream tasks to run."""
    return _decorate(BranchFunction, name, fields)


def group(name=None, **fields):
    """Turns a function that calls tasks into a group. With `map`, each item moves through it on its own."""
    return _decorate(GroupFunction, name, fields)


def job(name=None, **fields):
    """Builds a job from the tasks that a function calls. Its arguments become the job's parameters."""
    return _decorate(_define_job, name, fields)
