import logging

import berth
import pandas as pd

from currencies import to_euros


@berth.task
def extract() -> list[pd.DataFrame]:
    orders = pd.read_csv("orders.csv", parse_dates=["day"])
    return [part for _, part in orders.groupby("country")]


@berth.task
def clean(orders: pd.DataFrame, minimum: float) -> pd.DataFrame:
    logging.info("cleaning %d orders", len(orders))
    return orders.assign(euros=to_euros(orders)).query("euros >= @minimum")


@berth.task
def report(parts: list[pd.DataFrame]) -> pd.Series:
    orders = pd.concat(parts)
    revenue = orders.groupby(orders["day"].dt.to_period("M"))["euros"].sum()
    print(revenue.to_string())
    return revenue


@berth.job(defaults={"resources": {"memory": "512Mi"}})
def sales(minimum: float = 10):
    """Reports the revenue of each month."""
    report(clean.map(extract(), minimum=minimum))
