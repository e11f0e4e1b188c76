"""Computes the expected values of dates.rs with zoneinfo, dateutil and NumPy: python3 dates.py > dates.txt"""

from datetime import UTC, datetime, time, timedelta
from zoneinfo import ZoneInfo

import numpy as np
from dateutil.relativedelta import MO, relativedelta

MIDNIGHT = relativedelta(hour=0, minute=0, second=0)
OPERATIONS = {
    "-1d": lambda t: t - relativedelta(days=1),
    "+1w": lambda t: t + relativedelta(weeks=1),
    "-24h": lambda t: t.astimezone(UTC) - timedelta(hours=24),
    "-1M": lambda t: t - relativedelta(months=1),
    "+1y": lambda t: t + relativedelta(years=1),
    "/h": lambda t: t.replace(minute=0, second=0),
    "/d": lambda t: t + MIDNIGHT,
    "/w": lambda t: t + relativedelta(weekday=MO(-1)) + MIDNIGHT,
    "/M-1d": lambda t: t.replace(day=1) + MIDNIGHT - relativedelta(days=1),
    "/Q": lambda t: t.replace(month=(t.month - 1) // 3 * 3 + 1, day=1) + MIDNIGHT,
}
for name, start in [
    ("Europe/Berlin", "2025-03-31T00:30:00Z"),  # the day after a gap, and the end of a month
    ("America/New_York", "2025-11-02T06:30:00Z"),  # the second occurrence of a repeated hour
    ("America/Sao_Paulo", "2018-11-04T15:00:00Z"),  # a day without midnight
    ("Asia/Kathmandu", "2024-02-28T20:00:00Z"),  # a leap day, but not yet in UTC
]:
    zone = ZoneInfo(name)
    for text, operation in OPERATIONS.items():
        # The detour through UTC turns a local time that does not exist into a real one.
        result = operation(datetime.fromisoformat(start).astimezone(zone)).astimezone(UTC).astimezone(zone)
        print("date", name, start, f"run.date{text}:%FT%T%z,%G-%V", result.strftime("%FT%T%z,%G-%V"))

HOLIDAYS = ["2027-01-01", "2027-03-26", "2027-03-29", "2027-03-31", "2027-04-01"]
DAYS = np.arange("2026-12-01", "2027-06-01", dtype="datetime64[D]")
for name, weekdays in [("Europe/Berlin", "Mon Tue Wed Thu Fri"), ("Pacific/Auckland", "Sun Mon Tue Wed Thu")]:
    calendar = np.busdaycalendar(weekdays, HOLIDAYS)
    months = np.unique(DAYS.astype("datetime64[M]"))
    # The times of the cron expressions `30 2 1,28 * *` and `0 18 26,27 * *`.
    some = [(day, time(2, 30)) for day in DAYS if day.item().day in (1, 28)]
    some += [(day, time(18)) for day in DAYS if day.item().day in (26, 27)]
    cases = {
        rule: [(np.busday_offset(day, 0, roll, busdaycal=calendar), at) for day, at in some]
        for rule, roll in [("skip", "nat"), ("next", "following"), ("previous", "preceding")]
    }
    # The first and fourth business day of each month, and the last one of the month before.
    selected = np.busday_offset(months, [[0], [3], [-1]], "following", busdaycal=calendar)
    cases["of_month"] = [(day, time(6)) for day in selected.flat]
    for rule, fires in cases.items():
        times = {datetime.combine(day.item(), at, ZoneInfo(name)) for day, at in fires if not np.isnat(day)}
        texts = sorted(at.astimezone(UTC).strftime("%FT%RZ") for at in times)
        # Drop both ends, where times from outside DAYS could be missing.
        print("schedule", name, weekdays.replace(" ", ","), ",".join(HOLIDAYS), rule, ",".join(texts[3:-3]))
