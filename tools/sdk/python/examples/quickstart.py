"""Pushes one order, charges it and marks it as paid. It uses the daemon at COMB_URL, or the local one."""

from comb_worker import BlockingClient, Message, Worker

worker = Worker()
charges: dict[str, str] = {}  # stands in for a payment provider


@worker.effect("quickstart-orders", group="billing", timeout=10, grace=120, start="all")
def charge(order: dict[str, int], key: str) -> str:
    charges[key] = f"ch_{order['id']}"
    return charges[key]


@charge.lookup
def find(key: str) -> str | None:
    return charges.get(key)


@charge.confirmed
def mark_paid(message: Message, charge_id: str) -> None:
    print(f"order {message.data['id']} is paid with {charge_id}")
    worker.stop()


if __name__ == "__main__":
    BlockingClient().push("quickstart-orders", {"id": 4711, "total": 1999})
    worker.run_blocking()
