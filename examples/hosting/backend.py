"""The backend of a company that extracts text for its customers. See docs/guides/hosting.md.

BERTH_TOKEN is the token of an admin of the tenant `customers`.
"""

import argparse
import sys
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import berth

PARENT = "customers"
PLANS = {
    "small": {"cpu": 1, "memory": "1Gi"},
    "large": {"cpu": 2, "memory": "2Gi"},
}
EXTRACTOR = Path(__file__).with_name("extract.py").read_text()


def tenant_of(customer: str) -> str:
    # `customer` must be a unique ID from your own database, never a name that a user chooses. `apply_tenant`
    # also updates, so two sign-ups with the same value would share a tenant.
    return f"{PARENT}--{customer}"


def sign_up(client: berth.Client, customer: str, plan: str) -> None:
    client.apply_tenant(tenant_of(customer), parent=PARENT, limit=PLANS[plan])
    print(f"{customer} is on the {plan} plan")


def extract(client: berth.Client, customer: str, pages: str) -> None:
    job = berth.Job("extract", tenant=tenant_of(customer), data=pages)
    job.add(
        "text",
        # Without -I, Python would import modules from the customer's files.
        exec={"command": ["python3", "-I", "-c", EXTRACTOR, "${spec.dir}"]},
        resources={"cpu": "500m", "memory": "128Mi"},
    )
    run = client.start(job)

    for change in client.watch(run):
        print(f"{customer}: {change.status}", flush=True)
    for line in client.logs(run):
        print(line.text)

    # This raises an error if the run has failed.
    client.wait(run)


def invoice(client: berth.Client) -> None:
    today = datetime.now(UTC).date()
    rows = client.usage(PARENT, first_day=today - timedelta(days=29), last_day=today)

    # A released name can pass to another customer, but an ID cannot.
    core_seconds = defaultdict(Decimal)
    for row in rows:
        core_seconds[row.tenant, row.tenant_id] += row.allocated_seconds.get("cpu", 0)

    for (tenant, _), total in sorted(core_seconds.items()):
        print(f"{tenant}: {total} core-seconds")


def erase(client: berth.Client, customer: str) -> None:
    client.erase_tenant(tenant_of(customer), subtree=True)
    client.wait_for_erasure(tenant_of(customer), timeout=600)
    print(f"{customer} is erased")


def main() -> None:
    actions = {"sign-up": sign_up, "extract": extract, "invoice": invoice, "erase": erase}
    parser = argparse.ArgumentParser(description=__doc__)
    subparsers = parser.add_subparsers(dest="action", required=True)
    commands = {name: subparsers.add_parser(name) for name in actions}
    for name in ["sign-up", "extract", "erase"]:
        commands[name].add_argument("customer", help="the unique ID of the customer")
    commands["sign-up"].add_argument("plan", choices=PLANS)
    commands["extract"].add_argument("pages", help="a directory of HTML files")

    arguments = vars(parser.parse_args())
    action = actions[arguments.pop("action")]
    try:
        with berth.Client() as client:
            action(client, **arguments)
    except berth.Error as error:
        sys.exit(f"error: {error}")
    except TimeoutError:
        sys.exit("error: the erasure continues; `berth tenant erasures` shows what it waits for")


if __name__ == "__main__":
    main()
