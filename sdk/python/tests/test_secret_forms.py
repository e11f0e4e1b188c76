"""The runtime recognizes the common forms of a secret in a function's result."""

import json
import shlex
import subprocess
from urllib.parse import quote, urlencode

from berth._runtime.secrets import forms_of


def test_covers_what_python_prints() -> None:
    for secret in ["back\\slash", "it's\\", "ä'b\"c\td"]:
        for printed in [repr(secret), repr(secret.encode()), json.dumps(secret), shlex.quote(secret)]:
            assert any(form in printed for form in forms_of(secret)), printed


def test_covers_urls_nested_json_and_what_bash_prints() -> None:
    for secret in ["wJalr/K7MDENG+bPxRfi=", "correct horse@1", "Sup3r$ecret!x", 'a\\b"c(d),e']:
        script = ["bash", "-c", 'declare -p SECRET; printf %q "$SECRET"']
        by_bash = subprocess.check_output(script, env={"SECRET": secret}, text=True).splitlines()
        nested = [json.dumps(json.dumps(secret)), repr(json.dumps(secret))]
        for printed in [quote(secret), urlencode({"p": secret}), *nested, *by_bash]:
            assert any(form in printed for form in forms_of(secret)), printed


def test_only_secret_fields_count() -> None:
    forms = forms_of(json.dumps({"project_id": "acme", "token_uri": "host", "private_key": "abcd\nefgh\n"}))
    assert forms & {"acme", "host", "abcd", "efgh"} == {"abcd", "efgh"}
