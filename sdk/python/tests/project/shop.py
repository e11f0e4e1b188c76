from dataclasses import dataclass
from datetime import date


@dataclass(frozen=True)
class Order:
    day: date
    cents: int


def share(parts: int) -> float:
    return 1 / parts
