"""Results that need a package, as each release in tests/releases has stored them, still decode.

The cluster tests in `upgrade::releases` cover the other types.
"""

import importlib
from pathlib import Path

import pytest

from berth._values import archive

RELEASES = Path(__file__).resolve().parents[3] / "tests/releases"


def test_released_frames_decode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(RELEASES / "record/cluster/project")
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    expected = importlib.import_module("frames").FRAMES

    files = sorted(RELEASES.glob("*/cluster/frames/*.zip"))
    assert files
    for file in files:
        value = archive.read(str(file))
        assert type(value) is type(expected[file.stem]), file
        assert repr(value) == repr(expected[file.stem]), file
