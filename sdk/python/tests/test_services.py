import json
import pickle

import pytest

import berth
from berth.v1.services_pb2 import ROLLOUT_STATE_REVERTED


def worker(script: str, min_healthy: str = "0s", canary: int = 0) -> berth.Spec:
    fields = {
        "exec": {"command": ["sh", "-c", script]},
        "resources": {"cpu": "10m", "memory": "32Mi"},
        "update": {"min_healthy": min_healthy, "canary": canary},
        "restart": {"initial": "100ms"},
    }
    return berth.Spec(json.dumps({"apiVersion": "berth/v1", "kind": "Service", "name": "worker", **fields}))


@pytest.mark.filterwarnings("ignore:.*borrowed capacity")
def test_manages_a_service(client: berth.Client) -> None:
    def wait(change: berth.Applied | str) -> berth.Service:
        return client.wait_for_service(change, timeout=60)

    first = client.apply(worker("exec sleep 600"))
    client.scale_service("worker", 2)
    before = wait(first)
    assert (before.status, before.ready) == ("healthy", 2)
    assert list(client.services()) == [before]
    assert "worker" not in [run.job for run in client.runs()]

    client.restart_service("worker", 1)
    pairs = zip(before.instances, wait("worker").instances, strict=True)
    assert [old.run == new.run for old, new in pairs] == [True, False]

    with pytest.raises(berth.UpdateFailed, match="exit code 3") as raised:
        wait(client.apply(worker("exit 3", min_healthy="1m")))
    assert pickle.loads(pickle.dumps(raised.value)).service.view.update.state == ROLLOUT_STATE_REVERTED
    with pytest.raises(berth.Conflict, match="superseded"):
        wait(first)

    assert wait(client.apply(worker("exec sleep 601", canary=1))).status == "canary"
    assert wait(client.promote_service("worker")).view.updated == 2
    assert client.rollback_service("worker") == berth.Applied("acme/worker", 5, True)
    client.delete_service("worker", timeout=60)
    with pytest.raises(berth.NotFound):
        client.service("worker")
