"""Differences that are known and meant.

Each names its row in the table of DIFFERENCES.md, which tells users the same.
Patterns are regular expressions over the whole route, place and value; a value is JSON or the word absent.
"""

import json
import math
import re
from dataclasses import dataclass
from typing import Callable

DOCUMENT = "tools/referee/DIFFERENCES.md"


def undocumented(root):
    """Rows that are named here and not in the document."""
    page = (root / DOCUMENT).read_text(encoding="utf-8")
    return sorted({known.row for known in EXPLAINED if f"| {known.row} |" not in page})


@dataclass(frozen=True)
class Explained:
    """Matches differences of one kind."""

    row: str
    route: str
    place: str
    comb: str = ".*"
    first: str = ".*"
    # What has to be true of the objects in which the two values stand.
    holds: Callable = lambda comb, first: True
    # The brokers' states differ from here on, so the rest of the history says nothing.
    parts: bool = False

    def matches(self, difference):
        pairs = [
            (self.route, difference.route), (self.place, difference.place),
            (self.comb, difference.comb), (self.first, difference.first),
        ]
        return all(re.fullmatch(pattern, text, re.DOTALL) for pattern, text in pairs) and self.holds(*difference.around)


def same_value(comb, first):
    """Two spellings of one payload."""
    return loose(json.loads(comb["data"])) == loose(json.loads(first["data"]))


def loose(value):
    """A value without the order of its keys, its numbers as precise as a double."""
    if isinstance(value, dict):
        return {name: loose(item) for name, item in value.items()}
    if isinstance(value, list):
        return [loose(item) for item in value]
    if isinstance(value, str) and value.startswith("number "):
        return float(value.removeprefix("number "))
    return float(value) if type(value) is int else value


def both_refuse(comb, first):
    return comb.get("success") == first.get("success") and "error" in comb and "error" in first


def both_duplicates(comb, first):
    return comb["status"] == first["status"] == "duplicate"


def fewer_cursors(comb, first):
    """The cursors that Comb has are where the others are, and where it has none nothing is leased."""
    ours, theirs = (
        {(row["partition"], row["offsetLag"], row["leaseActive"]) for row in group["partitions"]} for group in (comb, first)
    )
    return ours <= theirs and not any(leased for _, _, leased in theirs - ours)


def only_of_no_partition(comb, first):
    """What only Comb finds by name was said about partitions that are not there."""
    return len(first["traces"]) == sum(row["partition_name"] is not None for row in comb["traces"])


def unread_is_counted(comb, first):
    """What is leased is unread too, and all groups count."""
    return comb["pending"] + comb["processing"] >= first["pending"] and comb["total"] == first["total"]


def says(text):
    """Comb refuses the whole request with these words."""
    return lambda comb, _: text in (comb.get("error") or "")


def commits_late(comb, first):
    """Only Comb took the item into account, and it changed something."""
    return comb["success"] and not comb["noop"] and not first["success"]


def same_counter(comb, first):
    """The first generation rounds a fraction to a double."""
    return math.isclose(loose(comb["value"]), loose(first["value"]), rel_tol=1e-15)


def not_a_number(comb, first):
    return all(result.get("kvReason", result.get("reason")) == "type" for result in (comb, first))


def same_keys(comb, first):
    """Only the first generation repeats a key that was requested twice."""
    def unique(items):
        return [item for index, item in enumerate(items) if item not in items[:index]]

    return all(unique(first[name]) == comb[name] for name in ("rows", "missing") if len(first[name]) != len(comb[name]))


def malformed(comb, first):
    return re.search("invalid type|getMany needs keys", comb.get("detail", "")) and "results" in first


ITEM = r"\[\d+\]\."
NEVER_POPPED = '"unresolvable: this consumer group never popped.*'
TRANSACTION = "success|results|reason|error|transactionId|status"

EXPLAINED = [
    # Answers that say more
    Explained("fields", ".*", r"code", first="absent"),
    Explained("fields", "ack.*", r".*\.code", comb='"no_cursor"', first="absent"),
    Explained("fields", "pop", "reason", comb='"invalid_start"', first="absent"),
    Explained("fields", "push", ITEM + "offset", first="absent"),
    Explained("fields", "pop", rf"messages{ITEM}(offset|deliveryAttempt)", first="absent"),
    Explained("fields", "transaction", rf"results{ITEM}(offset|noop)", first="absent"),
    Explained("fields", "dead letters", rf"messages{ITEM}(offset|messageId|payloadAvailable)", first="absent"),
    Explained("fields", "ack.*|transaction", r".*\.warning", comb='"unknown status .*', first="absent"),
    Explained("fields", "push|transaction", rf"(results)?{ITEM}payloadDiffers", first="absent"),
    Explained("fields", "groups?", r".*(registered|pause\w+|limits|waitingWorkers|lastPopAt)", first="absent"),
    Explained(
        "fields", "group",
        r".*(reason|stuck|(head|failed)Offset|attempts|failures|expiredLeases|lastError|lastFailedAt|nextRetryAt"
        r"|leaseExpiresAt|leaseHolder|operationId)",
        first="absent",
    ),
    Explained("fields", "queue", "options|effectiveOptions", first="absent"),
    Explained("fields", "configure", r"warnings|options\.(namespace|task|retentionSink.*)", first="absent"),
    Explained("fields", "seek", "consumerGroup|partitionName|queueName|updated", first="absent", holds=both_refuse),
    Explained("fields", "traces?", r"(traces.*\.)?(pagination|total|message_payload|\w+_name|\w+_id)", first="absent"),
    Explained("fields", "traces?", r".*worker_id", comb="null"),
    Explained("texts", ".*", "error|message|reason", comb='".+"', first='".+"', holds=both_refuse),
    Explained("texts", "delete (queue|message)", "message"),
    Explained("texts", "pop", "", comb='.*"success": false.*', first='"Failed to deserialize query string.*'),
    Explained("texts", "ack", ITEM + "error", '"invalid or expired lease.*', '"invalid or expired lease"'),
    Explained("texts", "ack", ITEM + "error", '"(unresolvable|no partition).*', '"(unresolvable|consumer not found).*'),
    Explained("texts", "ack", ITEM + "error", '"already committed.*', '"already committed.*'),
    Explained("texts", "ack", ITEM + "error", NEVER_POPPED, '"invalid or expired lease"'),
    Explained("texts", "ack", ITEM + "error", '".+"', '"db error"'),
    # Requests that are refused
    Explained("strictness", "transaction", TRANSACTION, holds=says("the transaction is empty")),
    Explained("strictness", "transaction", TRANSACTION, holds=says("queue is required")),
    Explained("strictness", "transaction", TRANSACTION, holds=says("it must be push or ack")),
    Explained("strictness", "transaction", TRANSACTION, holds=says("payload is required"), parts=True),
    Explained("strictness", "extend", ".*", holds=says("seconds is")),
    Explained("strictness", "seek", ".*", holds=says("timestamp"), parts=True),
    Explained("strictness", ".*", "status", comb="400", first="20.|404"),
    Explained("strictness", "pop", "", comb='.*"success": false.*', first="null|.*must be.*"),
    # Acknowledgements
    Explained("`leaseReleased`", "ack", ITEM + "leaseReleased"),
    Explained("`dlq` of an item", "ack|transaction", rf"(results)?{ITEM}dlq", comb="false", first="true"),
    Explained(
        "repeated acks", "ack", ITEM + "(noop|success|error)",
        holds=lambda comb, first: comb["noop"] and first["error"] == "invalid or expired lease",
    ),
    Explained(
        "one id twice in a call", "ack", ITEM + "(noop|success|error)",
        holds=lambda comb, first: comb["noop"] and (first["error"] or "").startswith("already committed"),
    ),
    Explained(
        "ended leases", "ack", ITEM + "(success|error)", "true|null", 'false|"unresolvable.*',
        holds=commits_late, parts=True,
    ),
    Explained("ended leases", "group", ".*workerId", comb="null", holds=lambda _, first: not first["leaseActive"]),
    Explained("dead letters without a lease", "ack", ITEM + "(success|error)", 'false|"no lease.*', "true|null"),
    Explained("reasons", "dead letters", rf"messages{ITEM}errorMessage"),
    # Transactions
    Explained("`requiredLeases`", "transaction", TRANSACTION, holds=says("required lease"), parts=True),
    Explained("late signals in a transaction", "transaction", TRANSACTION, holds=says("already committed"), parts=True),
    Explained("payloads", "pop|dead letters", rf"messages{ITEM}data", holds=same_value),
    # What came later
    Explained("conflation", "pop", "conflation|conflationConflict", comb="true", first="absent"),
    Explained("messages given back", "retry message", r"\w+|replayedAs\.(offset|transaction_id)", first="absent|\"<.*", parts=True),
    # Key-value state and timers
    Explained("texts", "kv|timers", "detail", holds=both_refuse),
    Explained("malformed key operations", "kv", "status", "400", "500"),
    Explained("malformed key operations", "kv", "error|reason|detail|results", holds=malformed),
    Explained("counters", "kv|transaction", r"(.*\.)?value", '"number .*|-?[0-9]+', '"number .*', holds=same_counter),
    Explained("counters", "kv|transaction", r"(.*\.)?value", first="0", holds=not_a_number),
    Explained("repeated keys", "kv", rf"results{ITEM}(rows|missing)", holds=lambda comb, first: "missing" in comb and same_keys(comb, first)),
    Explained(
        "several failures", "transaction", "failedIndex|kvReason|ok|value|version", comb="absent",
        holds=lambda comb, _: comb.get("reason") in ("duplicate", "rejected_ack"),
    ),
    Explained("timers", "timers", "payload", holds=lambda comb, first: comb["payload"] == first["payload"].replace("\\n", "")),
    # Queues, groups and numbers
    Explained("duplicates", "push", ITEM + "message_id", holds=both_duplicates),
    Explained("cursors", "group", r"~[^.]*(\.work)?", comb=r'.*"partitions": \[\].*', first="absent"),
    Explained("cursors", "group", r"~.*\.partitions", holds=fewer_cursors),
    Explained("cursors", "forget group", "deletedPartitions"),
    Explained("cursors", "ack", ITEM + "(success|error|noop)", f"false|{NEVER_POPPED}", parts=True),
    Explained("numbers", "queue", r".*\.(pending|processing|completed)", holds=unread_is_counted),
    Explained("numbers", "depth", r".*(pending|ready|processing|effectivePending|partitionsPending)"),
    Explained("numbers", "queue", r".*oldestMessage|retainedBytes|segments\.segments"),
    Explained("numbers", "dead letters", "total"),
    Explained("numbers", "group", r".*(totalConsumed|timeLagSeconds)"),
    Explained("what is not there", "delete queue", "deleted", "true", "false", lambda comb, _: not comb["existed"]),
    Explained("what is not there", "seek", "targetTimestamp"),
    Explained("what is not there", "traces", "traces|total", holds=only_of_no_partition),
]
