"""The outbox's tables and statements. The TypeScript library has a copy of those for PostgreSQL."""

import re

from .._errors import ConfigurationError
from ._drivers import Dialect
from ._timers import KEY_PREFIX

DEFAULT_TABLE = "comb_outbox"
BATCH_BYTES = 1 << 20
# The start of the `error` of a rejected row that later rows need not wait for.
SET_ASIDE = "set aside"
_ROW = "id, token, queue, partition_key, transaction_id, payload, headers, trace_context, rejections, error"


def check_table(table: str) -> None:
    # PostgreSQL truncates names at 63 bytes, and the suffixes need 9.
    if not (isinstance(table, str) and re.fullmatch(r"(\w{1,63}\.)?\w{1,54}", table, re.ASCII)):
        raise ConfigurationError(f"table is {table!r}; use NAME or SCHEMA.NAME, with up to 54 letters, digits and '_'")


def _quoted(name: str) -> str:
    return ".".join(f'"{part}"' for part in name.split("."))


def _parameters(prefix: str, count: int) -> str:
    return ", ".join(f":{prefix}{index}" for index in range(count))


def _chosen(ids: list[int]) -> str:
    """The random tokens tell rows apart if ids repeat, as they do after a restore of the database."""
    return f"id IN ({', '.join(str(int(each)) for each in ids)}) AND token IN ({_parameters('token', len(ids))})"


class Statements:
    def __init__(self, dialect: Dialect, table: str) -> None:
        check_table(table)
        self._postgres = dialect == "postgresql"
        if "." in table and not self._postgres:
            raise ConfigurationError(f"table is {table!r}, but SQLite has no schemas; use a plain name")
        self._table, self._identity = _quoted(table), _quoted(f"{table}_identity")
        self._name = table.rpartition(".")[2]
        self._now = "statement_timestamp()" if self._postgres else "strftime('%Y-%m-%d %H:%M:%f', 'now')"
        self._row = f"{_ROW}, {self._age('created_at')}"
        # The relay's commits must be durable even if the server's default is an asynchronous commit.
        self._durably = (
            "(SELECT set_config('synchronous_commit', "
            "replace(current_setting('synchronous_commit'), 'off', 'on'), true)) IS NOT NULL"
            if self._postgres
            else "true"
        )

    def _age(self, time: str) -> str:
        if self._postgres:
            return f"coalesce(extract(epoch FROM {self._now} - {time}), 0)"
        return f"coalesce((julianday('now') - julianday({time})) * 86400, 0)"

    def _index(self, suffix: str, columns: str, condition: str) -> str:
        return f'CREATE INDEX IF NOT EXISTS "{self._name}_{suffix}" ON {self._table} ({columns}) WHERE {condition}'

    def schema(self) -> list[str]:
        if self._postgres:
            key, time = "bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY", "timestamptz"
            # Every row is deleted soon. Truncation would lock out the application's inserts.
            options = " WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000"
            options += ", vacuum_truncate = false)"
        else:
            key, time, options = "integer PRIMARY KEY AUTOINCREMENT", "text", ""
        columns = [
            f"id {key}",
            *(f"{name} text NOT NULL" for name in ("token", "queue", "partition_key", "transaction_id", "payload")),
            "headers text",
            "trace_context text",
            f"created_at {time} NOT NULL DEFAULT CURRENT_TIMESTAMP",
            "rejections integer NOT NULL DEFAULT 0",
            "error text",
            f"retry_at {time}",
        ]
        return [
            f"CREATE TABLE IF NOT EXISTS {self._table} ({', '.join(columns)}){options}",
            self._index("rejected", "queue, partition_key", "error IS NOT NULL"),
            # Only for speed. An existing table may lack it.
            self._index("cancels", "partition_key", "payload = ''"),
            f"CREATE TABLE IF NOT EXISTS {self._identity} (id integer PRIMARY KEY CHECK (id = 1), name text NOT NULL)",
        ]

    def create(self) -> list[str]:
        if not self._postgres:
            return self.schema()
        # IF NOT EXISTS alone fails when two processes start together, and its CREATE INDEX blocks inserts.
        return [
            f"DO $$ BEGIN IF to_regclass('{self._table}') IS NULL OR to_regclass('{self._identity}') IS NULL THEN "
            f"PERFORM pg_advisory_xact_lock(hashtext('comb_outbox')); {'; '.join(self.schema())}; END IF; END $$"
        ]

    def insert(self) -> str:
        """A delay counts from `created_at`, whose default is the start of the transaction or a whole second."""
        return (
            f"INSERT INTO {self._table} "
            "(token, queue, partition_key, transaction_id, payload, headers, trace_context, created_at) "
            f"VALUES (:token, :queue, :partition, :transaction_id, :payload, :headers, :trace_context, {self._now})"
        )

    def status(self) -> str:
        age = self._age("min(created_at)")
        return f"SELECT count(*), count(error), {age} FROM {self._table}"

    def identity(self) -> str:
        return f"SELECT name FROM {self._identity}"

    def hides_rows(self) -> str:
        if not self._postgres:
            return "SELECT false"
        # Behind a view, the policies for its owner can apply.
        is_filtered = f"row_security_active(oid) OR (relrowsecurity AND oid <> to_regclass('{self._table}'))"
        return f"SELECT bool_or({is_filtered}) FROM pg_class WHERE oid IN ({self._relations()})"

    def _relations(self) -> str:
        """The table and, if it is a view, the tables behind it."""
        return (
            f"WITH RECURSIVE used (id) AS (SELECT CAST(to_regclass('{self._table}') AS oid) UNION SELECT refobjid "
            "FROM used JOIN pg_rewrite AS rule ON ev_class = id JOIN pg_depend ON objid = rule.oid) SELECT id FROM used"
        )

    def hazards(self) -> str:
        """The ways in which a crash of the database can lose committed rows. The table may be partitioned, or a view."""
        if not self._postgres:
            return "SELECT '' WHERE false"
        return (
            "SELECT 'is on a server with fsync=off' WHERE current_setting('fsync') = 'off' "
            "UNION SELECT 'is unlogged' FROM pg_class WHERE relpersistence <> 'p' "
            f"AND oid IN (SELECT to_regclass('{self._identity}') "
            f"UNION SELECT relid FROM pg_partition_tree('{self._table}') UNION ({self._relations()}))"
        )

    def queues(self) -> str:
        return f"SELECT DISTINCT queue FROM {self._table}"

    def remaining(self, ids: list[int]) -> str:
        return f"SELECT id, rejections FROM {self._table} WHERE {_chosen(ids)}"

    def flush_by_lock(self, ids: list[int]) -> str:
        """Counts the rows, and makes them durable unless the count is 0.

        PostgreSQL shows an asynchronous commit before it is on disk. A later synchronous commit flushes the log up to
        its own position, but only if its transaction has written to the log, as a row lock does.
        """
        lock = f"EXISTS (SELECT 1 FROM {self._table} WHERE id = {int(ids[0])} FOR KEY SHARE)"
        return f"SELECT count(*) FROM {self._table} WHERE {_chosen(ids)} AND {self._durably} AND {lock}"

    def flush_by_message(self, ids: list[int]) -> str:
        """The same for a role that cannot lock rows. It is the second choice, because logical decoding shows it."""
        message = f"CASE count(*) WHEN {len(ids)} THEN pg_logical_emit_message(true, 'comb-outbox', '') IS NULL END"
        return f"SELECT count(*), {message} FROM {self._table} WHERE {_chosen(ids)} AND {self._durably}"

    def set_identity(self) -> str:
        return f"INSERT INTO {self._identity} SELECT 1, :name WHERE {self._durably} ON CONFLICT DO NOTHING"

    @staticmethod
    def _unpaused(queues: int) -> str:
        """Compares with `Row.pause_key`."""
        kind = f"CASE substr(partition_key, 1, {len(KEY_PREFIX)}) WHEN '{KEY_PREFIX}' THEN 'd' ELSE 'o' END"
        return f"{kind} || queue NOT IN ({_parameters('queue', queues)})" if queues else "true"

    def ready(self, limit: int, paused_queues: int) -> str:
        """The oldest rows that are neither rejected nor blocked, up to the one that reaches BATCH_BYTES."""
        size = "octet_length(payload)" if self._postgres else "length(payload)"
        blockers = f"FROM {self._table} WHERE error IS NOT NULL AND substr(error, 1, {len(SET_ASIDE)}) <> '{SET_ASIDE}'"
        if self._postgres:
            # PostgreSQL plans NOT EXISTS as a join, which can read and sort the whole backlog for each batch.
            same = "queue = candidate.queue AND partition_key = candidate.partition_key"
            unblocked = f"EXISTS (SELECT 1 {blockers} AND {same}) IS NOT TRUE"
            # Statistics from a time when most rows were rejected must not make it expect few candidates.
            unrejected = "coalesce(error IS NULL, true)"
        else:
            # With EXISTS, SQLite would read the rows that are set aside once for each candidate.
            place = "length(queue) || ' ' || queue || partition_key"
            unblocked = f"{place} NOT IN (SELECT {place} {blockers})"
            # The index spares it from reading through a large payload to reach `error`.
            unrejected = f"id NOT IN (SELECT id FROM {self._table} WHERE error IS NOT NULL)"
        # Only ids and sizes are sorted, because payloads can be large.
        ids = f"""
            SELECT id FROM (
                SELECT id, sum(size) OVER (ORDER BY id) - size AS bytes_before FROM (
                    SELECT id, {size} AS size FROM {self._table} AS candidate
                    WHERE {unrejected} AND {self._unpaused(paused_queues)} AND {unblocked}
                    ORDER BY id LIMIT {limit}
                ) AS oldest
            ) AS measured WHERE bytes_before < {BATCH_BYTES}"""
        chosen = f"= ANY (ARRAY({ids}))" if self._postgres else f"IN ({ids})"
        return f"SELECT {self._row} FROM {self._table} WHERE id {chosen} ORDER BY id"

    def due(self, paused_queues: int, marks: int = 0) -> str:
        """The rejected row whose retry is most overdue, unless its error is one of the given marks."""
        unmarked = f"AND error NOT IN ({_parameters('mark', marks)})" if marks else ""
        return (
            f"SELECT {self._row} FROM {self._table} WHERE id = ("
            f"SELECT id FROM {self._table} WHERE error IS NOT NULL AND {self._unpaused(paused_queues)} {unmarked} "
            f"AND (retry_at IS NULL OR retry_at <= {self._now}) ORDER BY retry_at, id LIMIT 1)"
        )

    def cancellations(self, keys: int) -> str:
        """The latest cancellation of each message whose `partition_key` is given."""
        return (
            f"SELECT max(id), queue, transaction_id, headers FROM {self._table} WHERE payload = '' "
            f"AND partition_key IN ({_parameters('key', keys)}) GROUP BY queue, transaction_id, headers"
        )

    def reject(self, ids: list[int], seconds: int) -> str:
        later = (
            f"{self._now} + interval '{seconds} seconds'"
            if self._postgres
            else self._now.replace("'now'", f"'now', '+{seconds} seconds'")
        )
        return (
            f"UPDATE {self._table} SET error = :error, rejections = rejections + 1, retry_at = {later} "
            f"WHERE {_chosen(ids)}"
        )

    def release(self, marks: int) -> str:
        return f"UPDATE {self._table} SET error = NULL, retry_at = NULL WHERE error IN ({_parameters('mark', marks)})"

    def delete(self, ids: list[int]) -> str:
        return f"DELETE FROM {self._table} WHERE {_chosen(ids)} AND {self._durably}"
