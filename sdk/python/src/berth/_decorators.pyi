from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, Literal, ParamSpec, Self, TypeVar, Unpack, overload

from ._fields import GroupFields, JobFields, SharedFields, Table
from ._spec import Job, StrPath

P = ParamSpec("P")
R = TypeVar("R")

class FunctionFields(SharedFields, total=False):
    requirements: Sequence[str]
    preload: Sequence[str]
    secrets: Sequence[str]
    variables: Sequence[str]
    serializer: Literal["pickle"]

class FunctionJobFields(JobFields, total=False):
    requirements: Sequence[str]
    preload: Sequence[str]
    python: Table

class _Decorated(Generic[P, R]):
    __wrapped__: Callable[P, R]
    _name: str | None
    _fields: dict[str, Any]
    _sites: dict[str, tuple[str, int]]
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...
    def map(self, values: Iterable[Any], /, **kwargs: Any) -> list[R]: ...

class TaskFunction(_Decorated[P, R]):
    def per_node(self, *args: P.args, **kwargs: P.kwargs) -> list[R]: ...
    def options(self, name: str | None = None, **fields: Unpack[FunctionFields]) -> Self: ...

class BranchFunction(TaskFunction[P, R]): ...

class GroupFunction(_Decorated[P, R]):
    def options(self, name: str | None = None, **fields: Unpack[GroupFields]) -> Self: ...

def default_name(function: Callable[..., object]) -> str: ...
@overload
def task(name: Callable[P, R]) -> TaskFunction[P, R]: ...
@overload
def task(
    name: str | None = None, **fields: Unpack[FunctionFields]
) -> Callable[[Callable[P, R]], TaskFunction[P, R]]: ...

branch = task

@overload
def group(name: Callable[P, R]) -> GroupFunction[P, R]: ...
@overload
def group(
    name: str | None = None, **fields: Unpack[GroupFields]
) -> Callable[[Callable[P, R]], GroupFunction[P, R]]: ...
@overload
def job(name: Callable[..., object]) -> Job: ...
@overload
def job(
    name: str | None = None, *, upload: StrPath | None = None, **fields: Unpack[FunctionJobFields]
) -> Callable[[Callable[..., object]], Job]: ...
