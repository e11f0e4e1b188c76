"""A job that returns each sample, passes the results on, and uses a secret and the run's date."""

# This imports the SDK of the release that is recorded.
# mypy: ignore-errors

from datetime import date

from samples import SAMPLES

import berth


@berth.task
def names() -> list[str]:
    return list(SAMPLES)


@berth.task(serializer="pickle")
def sample(name: str) -> object:
    return SAMPLES[name]


@berth.task(secrets=["api-key"])
def compare(values: list[object], day: date = berth.RUN_DATE) -> str:
    assert repr(values) == repr(list(SAMPLES.values())), values
    assert berth.secret("api-key") == "s3cret-of-the-shop"
    return f"{len(values)} values on {day}"


@berth.job
def results() -> None:
    compare(sample.map(names()))
