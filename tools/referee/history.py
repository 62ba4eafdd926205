"""Writes a history: requests drawn from a seed, over few names, so that things meet.

Where brokers may choose, the requests leave no choice: a pop of several partitions asks for all there is in all of
them. What a request needs of earlier answers it refers to, so a history stays one when requests are left out of it.
"""

import json
import random

from odd import NEVER_GIVEN, ODD
from steps import MARK, Delivered, Each, History, Lease, Moment, Pause, Raw, Request

# More than any history pushes, and more partitions than any of its queues has.
ALL = {"batch": 1000, "partitions": 64}

PAYLOADS = [
    '{"total": 19.99, "lines": [1, 2, {"deep": [null, true]}]}', '{"b":1,"a":2}', "0", "-1", "1.0", "0.10", "1e3",
    "123456789012345678901234567890", '{"big":9007199254740993}', '"text"', '""', "null", "true", "[]", "{}",
    '"ünï ☃ \\ud83d\\ude00"', '"\\u0041\\n\\t\\"\\\\\\/"', '{"data":{"payload":[]}}', '"%s"' % ("long" * 900),
]

COMPLETED = ["completed", "completed", "completed", "success", "acked", "ok", None]
SIGNALS = ["failed", "failed", "failed", "retry", "retry", "dlq", "nope", "COMPLETED", ""]


def write(seed):
    """The history of a seed."""
    return Author(random.Random(seed)).history()


class Author:
    """Draws requests, and remembers what it asked so that later ones can refer to it."""

    def __init__(self, dice):
        self.dice = dice
        self.steps = []
        # One with a dot has a namespace and a task.
        ending = dice.choice(["", "", "", ".work", ".work", " ö/%2F+:?#&"])
        self.queues = [f"{MARK}q{n}{ending}" for n in range(dice.choice([1, 1, 2]))]
        self.partitions = dice.choice([["Default"], ["Default"], ["eu", "us"], ["Default", "a b/ü", "%41+🐝" * 20]])
        self.groups = dice.choice([[None], [f"{MARK}g0"], [None, f"{MARK}g0"], [f"{MARK}g0", f"{MARK}g1"]])
        # What a delivery without acknowledgement does to a spent retry budget differs, so nothing spends it then.
        self.automatic = dice.random() < 0.3
        self.signals = [signal for signal in SIGNALS if signal in ("retry", "dlq") or not self.automatic]
        # Groups that want the newest message only. Nobody else is there, because a pop may not say so without a group.
        self.conflating = None not in self.groups and dice.random() < 0.25
        self.times = dice.random() < 0.06
        self.ids = {}
        self.pops = []
        # Groups are registered by a pop of the whole queue; see `pop`.
        self.registered = set()
        self.queues_made = list(self.queues)
        self.fresh = 0

    def history(self):
        for queue in self.queues:
            self.make(queue)
        actions = {
            self.push: 22, self.pop: 26, self.ack: 30, self.wear_out: 3, self.transaction: 8, self.extend: 3,
            self.look: 8, self.trace: 2, self.handle_letter: 4, self.seek: 2, self.forget: 1, self.configure: 1, self.delete: 1, self.odd: 2,
        }
        if self.times:
            actions.update({self.outlive: 10, self.bide: 10})
        length = self.dice.randint(8, 40)
        self.push()
        while len(self.steps) < length:
            self.dice.choices(list(actions), list(actions.values()))[0]()
        self.last_look()
        return History(tuple(self.queues_made), tuple(enumerate(self.steps)))

    def ask(self, route, method, *path, query=None, **more):
        """Adds a request and returns its number."""
        self.steps.append(Request(route, method, path, query or {}, **more))
        return len(self.steps) - 1

    def queue(self):
        return self.dice.choice(self.queues)

    def make(self, queue):
        """Queues exist and hold a message before they are popped: the first generation registers no group otherwise."""
        if self.dice.random() < 0.6:
            self.configure(queue, stays=True)
        items = [{"queue": queue, "payload": "first"}]
        self.ask("push", "POST", "api", "v1", "push", body={"items": items}, stays=True)

    def moment(self):
        """The beginning of all times, or one between two requests."""
        return self.dice.choice(["1970-01-01T00:00:00Z", Moment(self.dice.randrange(len(self.steps)))])

    # Messages

    def item(self):
        """A message to push: with an id of its own, with one that was there before, or without any."""
        queue = self.queue()
        partition = self.dice.choice(self.partitions)
        item = {"queue": queue, "payload": Raw(self.dice.choice(PAYLOADS))}
        if partition != "Default" or self.dice.random() < 0.3:
            item["partition"] = partition
        elif self.dice.random() < 0.1:
            item["partition"] = None
        known = self.ids.setdefault((queue, partition), [])
        luck = self.dice.random()
        if luck < 0.2 and known:
            item["transactionId"] = self.dice.choice(known)
        elif luck < 0.7:
            self.fresh += 1
            # Ids that look alike are different ids.
            item["transactionId"] = self.dice.choice([f"t{self.fresh}"] * 6 + ["T1", "t1 ", "é", "e\u0301", "t/1?#%31"])
            known.append(item["transactionId"])
        elif luck < 0.75:
            item["transactionId"] = None
        return item

    def push(self):
        items = [self.item() for _ in range(self.dice.choice([1, 1, 2, 3, 4, 6] * 5 + [15, 250]))]
        self.ask("push", "POST", "api", "v1", "push", body={"items": items})

    def pop(self, queue=None, group=False):
        """Asks for messages. A new group meets all partitions at once, because a pop of one partition registers it in
        one generation and not in the other."""
        queue = queue or self.queue()
        group = self.dice.choice(self.groups) if group is False else group
        query = {}
        pinned = self.dice.random() < 0.4 and (group is None or (queue, group) in self.registered)
        if pinned or len(self.partitions) == 1:
            if batch := self.dice.choice([1, 2, 3, 5, 200, None]):
                query["batch"] = batch
        else:
            query.update(ALL)
        if group:
            query["consumerGroup"] = group
            mode = self.dice.choice(["all", "all", "new", "from_beginning", " New-Only ", None])
            if mode:
                query["subscriptionMode"] = mode
            elif self.dice.random() < 0.3:
                query["subscriptionFrom"] = self.dice.choice(["now", self.moment()])
        if self.conflating and self.dice.random() < 0.95:
            query["conflation"] = "true"
        if self.automatic and self.dice.random() < 0.4:
            query["autoAck"] = "true"
        if self.dice.random() < 0.05:
            query.update(wait="true", timeout=150)
        edge_seconds = 0
        if self.times and self.dice.random() < 0.5:
            query["leaseSeconds"] = edge_seconds = 1
        if pinned:
            place = ["queue", queue, "partition", self.dice.choice(self.partitions)]
        elif "." in queue and (group is None or (queue, group) in self.registered) and self.dice.random() < 0.15:
            # Only one queue of the history has this namespace.
            place, query = [], {**query, "namespace": queue.split(".")[0], **ALL}
            if self.dice.random() < 0.3:
                query["task"] = self.dice.choice(["work", "play"])
        else:
            place = ["queue", queue]
            self.registered.add((queue, group))
        step = self.ask("pop", "GET", "api", "v1", "pop", *place, query=query, edge_seconds=edge_seconds)
        self.pops.append((step, queue, group))
        if edge_seconds and self.dice.random() < 0.6:
            self.steps.append(Pause(1.4))
        return step

    # Acknowledgements

    def recent_pop(self):
        """A pop to acknowledge, most often the last one."""
        if not self.pops or self.dice.random() < 0.3:
            self.pop()
        if self.dice.random() < 0.8:
            return self.pops[-1]
        return self.dice.choice(self.pops)

    def lease(self, step):
        """The lease id that an acknowledgement sends: the right one, none, or a wrong one."""
        luck = self.dice.random()
        if luck < 0.75:
            return {"leaseId": Lease(step)}
        if luck < 0.9:
            return {}
        wrong = [Lease(self.dice.choice(self.pops)[0]), NEVER_GIVEN, "", None, "no lease"]
        return {"leaseId": self.dice.choice(wrong)}

    def says(self, signal_chance):
        """Status and reason."""
        if self.dice.random() >= signal_chance:
            status = self.dice.choice(COMPLETED)
            return {} if status is None else {"status": status}
        says = {"status": self.dice.choice(self.signals)}
        if self.dice.random() < 0.5:
            says["error"] = self.dice.choice(["broke", "broke again", "", None])
        return says

    def one(self, step, lease, signal_chance=0.35):
        """An acknowledgement of one delivered message, or of one that never was."""
        pick = self.dice.choice([0, 0, 0, 1, 2, 3, -1, -1])
        address = {"transactionId": Delivered(step, pick, "transactionId")}
        if self.dice.random() < 0.05:
            address["transactionId"] = "never pushed"
        address["partitionId"] = Delivered(step, pick, "partitionId")
        return {**address, **lease, **self.says(signal_chance)}

    def ack(self):
        step, _, group = self.recent_pop()
        if self.dice.random() < 0.06:
            group = self.dice.choice([None, f"{MARK}g0", f"{MARK}g9"])
        whose = {"consumerGroup": group} if group or self.dice.random() < 0.3 else {}
        lease = self.lease(step)
        luck = self.dice.random()
        if luck < 0.35:
            self.ask("ack", "POST", "api", "v1", "ack", body={**whose, **self.one(step, lease)})
            return
        if luck < 0.65:
            acks = [Each(step, tuple({**lease, **self.says(0.15)}.items()))]
        else:
            count = self.dice.choice([1, 2, 2, 3, 4, 6])
            # One lease id for all: the first generation decides several in any order.
            acks = [self.one(step, lease) for _ in range(count)]
        self.ask("ack", "POST", "api", "v1", "ack", "batch", body={**whose, "acknowledgments": acks})

    def wear_out(self):
        """The same message fails until something happens to it."""
        queue, group = self.queue(), self.dice.choice(self.groups)
        for _ in range(self.dice.randint(2, 5)):
            step = self.pop(queue, group)
            ack = {
                "transactionId": Delivered(step, 0, "transactionId"), "partitionId": Delivered(step, 0, "partitionId"),
                "leaseId": Lease(step), "status": self.dice.choice(self.signals), "error": "worn out",
                "consumerGroup": group,
            }
            self.ask("ack", "POST", "api", "v1", "ack", body=ack)

    def outlive(self):
        """A consumer finishes what it was given before, after the lease of a later pop has ended."""
        queue, group = self.queue(), self.dice.choice(self.groups)
        whose = {"consumerGroup": group} if group else {}
        seen = self.pop(queue, group)
        for ack in ({"status": "retry", "leaseId": Lease(seen)}, {}):
            pick = 0 if ack else self.dice.choice([0, 1, 2])
            ids = {name: Delivered(seen, pick, name) for name in ("transactionId", "partitionId")}
            self.ask("ack", "POST", "api", "v1", "ack", body={**whose, **ids, **ack})
            if ack:
                query = {"batch": 1, "leaseSeconds": 1, **whose}
                place = ["queue", queue, "partition", self.dice.choice(self.partitions)]
                self.ask("pop", "GET", "api", "v1", "pop", *place, query=query, edge_seconds=1)
                self.steps.append(Pause(1.4))

    def bide(self):
        """An option that counts seconds, on a queue of its own: what one request starts is over after the pause."""
        queue = f"{MARK}slow{len(self.steps)}"
        self.queues_made.append(queue)
        options = self.dice.choice([{"delayedProcessing": 1}, {"windowBuffer": 1}, {"dedupWindowSeconds": 1}])
        self.ask("configure", "POST", "api", "v1", "configure", body={"queue": queue, "options": options}, stays=True)
        items = [{"queue": queue, "payload": 1, "transactionId": "once"}]
        push = ("push", "POST", "api", "v1", "push")
        pop = ("pop", "GET", "api", "v1", "pop", "queue", queue)
        self.ask(*push, body={"items": items}, edge_seconds=1)
        self.ask(*pop, query={"autoAck": "true"})
        self.ask(*push, body={"items": items})
        self.steps.append(Pause(1.4))
        self.ask(*pop, query={"autoAck": "true"})
        self.ask(*push, body={"items": items})
        self.ask(*pop)

    def transaction(self):
        """Pushes and acknowledgements as one."""
        step, _, group = self.recent_pop()
        operations, required = [], {}
        for _ in range(self.dice.choice([0, 1, 1, 2])):
            if self.dice.random() < 0.5:
                operations.append({"type": "push", "items": [self.item() for _ in range(self.dice.randint(1, 3))]})
            else:
                operations.append({"type": "push", **self.item()})
        lease = self.lease(step)
        whose = {"consumerGroup": group} if group else {}
        for _ in range(self.dice.choice([0, 1, 1, 1, 2])):
            operations.append({"type": "ack", **whose, **self.one(step, lease, 0.2)})
        if self.dice.random() < 0.1:
            required["requiredLeases"] = [Lease(step)]
        self.dice.shuffle(operations)
        self.ask("transaction", "POST", "api", "v1", "transaction", body={"operations": operations, **required})

    def extend(self):
        step, _, _ = self.recent_pop()
        body = self.dice.choice([None, {}, {"seconds": 30}, {"seconds": 600}, {"seconds": None}])
        self.ask("extend", "POST", "api", "v1", "lease", Lease(step), "extend", body=body)

    def trace(self):
        """A consumer says something about a message, and somebody reads it."""
        step, _, group = self.recent_pop()
        ids = [Delivered(step, 0, name) for name in ("partitionId", "transactionId")]
        names = self.dice.choice([None, f"{MARK}order", [f"{MARK}order", f"{MARK}é/1"]])
        body = {"partitionId": ids[0], "transactionId": ids[1], "data": {"step": 1}, "traceNames": names}
        if group:
            body.update(consumerGroup=group, eventType="check")
        self.ask("trace", "POST", "api", "v1", "traces", body=body)
        self.ask("traces", "GET", "api", "v1", "traces", *ids)
        self.ask("traces", "GET", "api", "v1", "traces", "by-name", f"{MARK}order")

    def handle_letter(self):
        """Somebody removes the dead letters of a message, or gives it back."""
        step, _, group = self.recent_pop()
        if self.dice.random() < 0.6:
            self.ask("ack", "POST", "api", "v1", "ack", body={
                "transactionId": Delivered(step, 0, "transactionId"), "partitionId": Delivered(step, 0, "partitionId"),
                "leaseId": Lease(step), "status": "dlq", "error": "by hand", "consumerGroup": group,
            })
        message = ["api", "v1", "messages", Delivered(step, 0, "partitionId"), Delivered(step, 0, "transactionId")]
        if self.dice.random() < 0.5:
            self.ask("retry message", "POST", *message, "retry")
        else:
            self.ask("delete message", "DELETE", *message)

    def odd(self):
        """A request at the edge of what is allowed, or beyond it."""
        text = json.dumps(self.dice.choice(ODD)).replace("~q0", self.queues[0])
        route, method, path, query, body = json.loads(text)
        self.ask(route, method, "api", "v1", *path.split("/"), query=query, body=body)

    # Queues and groups

    def configure(self, queue=None, stays=False):
        """All options anew: what is absent is reset by both generations then."""
        queue = queue or self.queue()
        options = {
            "leaseTime": self.dice.choice([60, 300]), "retryLimit": self.dice.choice([0, 1, 1, 2, 3]),
            "deadLetterQueue": self.dice.random() < 0.6, "dlqAfterMaxRetries": self.dice.random() < 0.6,
            "dedupWindowSeconds": self.dice.choice([0, 3600, 3600, -5]),
            "minPopWaitTime": self.dice.choice([0, 90000, -5]),
            "priority": 3, "maxSize": 10, "retryDelay": 0, "ttl": 7,
        }
        options = {name: value for name, value in options.items() if self.dice.random() < 0.5}
        if "." in queue:
            options["namespace"], options["task"] = queue.split(".")
        body = {"queue": queue, "options": options, "mode": "replace"}
        self.ask("configure", "POST", "api", "v1", "configure", body=body, stays=stays)

    def delete(self):
        queue = self.queue()
        self.ask("delete queue", "DELETE", "api", "v1", "resources", "queues", queue)
        self.registered = {known for known in self.registered if known[0] != queue}
        self.look_at_queue(queue, None)
        self.make(queue)

    def seek(self):
        queue, group = self.queue(), self.dice.choice(self.groups)
        if group and (queue, group) not in self.registered:
            self.pop(queue, group)
        place = ["api", "v1", "consumer-groups", group or "__QUEUE_MODE__", "queues", queue]
        if self.dice.random() < 0.4:
            place += ["partitions", self.dice.choice(self.partitions)]
        to = self.dice.choice([{"toEnd": True}, {"timestamp": self.moment()}, {"timestamp": self.moment()}, {"at": 5}])
        self.ask("seek", "POST", *place, "seek", body=to)

    def forget(self):
        group = self.dice.choice(self.groups)
        place = ["api", "v1", "consumer-groups", group or "__QUEUE_MODE__"]
        if self.dice.random() < 0.5:
            place += ["queues", self.queue()]
        self.ask("forget group", "DELETE", *place)
        self.registered = {known for known in self.registered if known[1] != group}

    def look(self):
        """A question that changes nothing."""
        queue, group = self.queue(), self.dice.choice(self.groups)
        looks = [self.look_at_queue, self.look_at_depth, self.look_at_dead_letters, self.look_at_group]
        self.dice.choice(looks)(queue, group)

    def look_at_queue(self, queue, _group):
        self.ask("queue", "GET", "api", "v1", "resources", "queues", queue)

    def look_at_depth(self, queue, group):
        query = {"group": group} if group else {}
        self.ask("depth", "GET", "api", "v1", "resources", "queues", queue, "depth", query=query)

    def look_at_dead_letters(self, queue, group):
        query = {"queue": queue, **({"consumerGroup": group} if group else {})}
        self.ask("dead letters", "GET", "api", "v1", "dlq", query=query)

    def look_at_group(self, _queue, group):
        self.ask("group", "GET", "api", "v1", "consumer-groups", group or "__QUEUE_MODE__")

    def last_look(self):
        """Whatever the history left behind becomes visible."""
        for queue in self.queues:
            self.look_at_dead_letters(queue, None)
            self.look_at_queue(queue, None)
            for group in self.groups:
                self.look_at_depth(queue, group)
        for group in self.groups:
            self.look_at_group(None, group)
