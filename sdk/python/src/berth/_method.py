"""The types of the generated stubs in `berth.v1.stubs`."""

from dataclasses import dataclass
from typing import Generic, TypeVar

from google.protobuf.message import Message

Request = TypeVar("Request", bound=Message)
Reply = TypeVar("Reply", bound=Message)


@dataclass(frozen=True)
class Method(Generic[Request, Reply]):
    name: str
    """Such as `Jobs/Submit`."""
    request: type[Request]
    reply: type[Reply]


class UnaryMethod(Method[Request, Reply]):
    """A method with one response."""


class StreamingMethod(Method[Request, Reply]):
    """A method with a stream of responses."""
