import pandas as pd

PER_EURO = {"EUR": 1, "PLN": 4, "SEK": 10}


def to_euros(orders: pd.DataFrame) -> pd.Series:
    return orders["amount"] / orders["currency"].map(PER_EURO)
