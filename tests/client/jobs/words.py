from pathlib import Path

import berth


@berth.task
def read() -> None:
    print(Path(__file__).with_name("words.txt").read_text())


@berth.job
def words():
    read()
