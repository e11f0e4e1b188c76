"""Submits a job and watches its run, with only grpcio, grpcio-status and generated stubs.

Usage: BERTH_TOKEN=... python stock_client.py HOST:7070 ca.pem job.yaml
"""

import os
import sys
import time
import uuid
from pathlib import Path

import grpc
from berth.v1 import errors_pb2, jobs_pb2, jobs_pb2_grpc, runs_pb2, runs_pb2_grpc
from grpc_status import rpc_status


def main(address, ca_file, spec_file):
    tls = grpc.ssl_channel_credentials(Path(ca_file).read_bytes())
    token = grpc.access_token_call_credentials(os.environ["BERTH_TOKEN"])
    channel = grpc.secure_channel(address, grpc.composite_channel_credentials(tls, token))
    jobs = jobs_pb2_grpc.JobsStub(channel)

    parsed = jobs.Parse(jobs_pb2.ParseRequest(text=Path(spec_file).read_text()))
    if not parsed.HasField("spec"):
        sys.exit(parsed.report)
    started = jobs.Submit(jobs_pb2.SubmitRequest(spec=parsed.spec, start=True, idempotency_key=uuid.uuid4().bytes))
    print("started", started.run, flush=True)

    run = watch(runs_pb2_grpc.RunsStub(channel), started.run)
    if run.status != runs_pb2.RUN_STATUS_SUCCEEDED:
        sys.exit(f"the run did not succeed: {run.reason}")
    print("succeeded")


def watch(runs, run_id):
    """Returns the run once it has ended."""
    request = runs_pb2.WatchRunsRequest(run=run_id, until_ended=True)
    while True:
        try:
            *_, last = runs.Watch(request, wait_for_ready=True)
            return last.snapshot.run if last.HasField("snapshot") else last.event.run_view
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            time.sleep(1)


try:
    main(*sys.argv[1:])
except grpc.RpcError as error:
    status = rpc_status.from_call(error)
    detail = errors_pb2.ErrorDetail()
    if status is None or not status.details[0].Unpack(detail):
        raise
    sys.exit(str(detail))
