"""The transactional outbox: a message is published if, and only if, a database transaction commits.

    with connection.transaction():
        connection.execute("INSERT INTO orders VALUES (%s)", [order["id"]])
        outbox.add(connection, "orders", order)

    relay = outbox.Relay("postgresql:///shop")  # comb-worker run module:relay

The manual is docs/libraries/OUTBOX.md in Comb's repository.
"""

from ._application import Status, add, cancel, create_table, schema, status
from ._relay import Relay

__all__ = ["Relay", "Status", "add", "cancel", "create_table", "schema", "status"]
