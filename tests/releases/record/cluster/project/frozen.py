"""Jobs whose functions have read something that is frozen into their specs."""

# This imports the SDK of the release that is recorded.
# mypy: ignore-errors

import decimal
import os
from datetime import date

import berth


@berth.task
def show(value: object) -> None:
    print(value)


@berth.task
def rounded() -> None:
    print(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01")))


@berth.job(name="h1-frozen-date")
def frozen_date() -> None:
    show(date.today())


@berth.job(name="h2-frozen-key")
def frozen_key() -> None:
    show(os.environ["API_KEY"])


@berth.job(name="h3-global-setting")
def global_setting() -> None:
    decimal.getcontext().rounding = decimal.ROUND_HALF_UP
    rounded()
