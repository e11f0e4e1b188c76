"""The runtime recognizes the same forms of a secret as the servers and the shim."""

import json
import shlex
from pathlib import Path

from berth._runtime.secrets import forms_of

EXAMPLES = Path(__file__).parents[3] / "lib/types/src/secret_forms.json"


def test_matches_the_shared_examples() -> None:
    for secret, forms in json.loads(EXAMPLES.read_text()).items():
        assert forms_of(secret) == set(forms)


def test_covers_what_python_prints() -> None:
    for secret in ["back\\slash", "it's\\", "ä'b\"c\td"]:
        for printed in [repr(secret), repr(secret.encode()), json.dumps(secret), shlex.quote(secret)]:
            assert any(form in printed for form in forms_of(secret)), printed


def test_only_secret_fields_count() -> None:
    forms = forms_of(json.dumps({"project_id": "acme", "token_uri": "host", "private_key": "abcd\nefgh\n"}))
    assert forms & {"acme", "host", "abcd", "efgh"} == {"abcd", "efgh"}
