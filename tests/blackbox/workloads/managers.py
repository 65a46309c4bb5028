"""Transactions for an embedded and an external resource manager, some of them in entries that are applied in slices."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import Lab, endpoint
from tests.blackbox.ledger import DUMP, SOLD_TO, VETO, Ledger, LedgerFactory, Record, parse_records
from tests.blackbox.ports import CALL_S, eventually
from tests.blackbox.workloads.base import Step, Workload
from tests.blackbox.workloads.order import check_order
from txvbcast import Committed
from txvbcast.admin_client.http_client import Api
from txvbcast.client import aio
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown, Overloaded
from txvbcast.kv.executor import STEP_KEYS
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import DeleteRangeOp, encode_command

_MANAGERS: Final = ("embedded", "external")
_SETTLED: Final = ("settled as not applied", "settled as applied")
#: Payloads are padded, so that the nodes and the external instances take snapshots.
_PAYLOAD_BYTES: Final = 8192
#: The number of keys in a sliced delete, the number that is written at a time, and the pause between two deletes.
_BULK_KEYS: Final = 2 * STEP_KEYS + 500
_BATCH: Final = 500
_BULK_PAUSE_S: Final = 10.0


def embedded_records(api: Api) -> list[Record]:
    """Return the records of a node's embedded ledger."""
    response = api.send("POST", "/v1/tx", body={"rm": "embedded", "payload": DUMP}, wait_s=CALL_S)
    return parse_records(response.field("result", str))


def use_database(lab: Lab) -> None:
    """Give the embedded ledgers of nodes 2 and 3 the interface of a manager with a database. Node 3 streams."""
    for node, kind in ((lab[2], "whole"), (lab[3], "streaming")):
        managers, options = node.settings()["resource_managers"], {"options": {"database": kind}}
        node.configure(resource_managers=[each | options if each["name"] == "embedded" else each for each in managers])


class Managers(Workload):
    """Clients of two ledgers, in all commit modes, and an external instance for each node."""

    settings = {
        "resource_managers": [
            {"name": "kv", "plugin": "kv"},
            {"name": "embedded", "plugin": LedgerFactory.plugin},
            {"name": "external", "plugin": "program", "options": {"keep": "1MiB"}},
        ]
    }
    required = (*_MANAGERS, "embedded vetoes", "external vetoes", "sliced entries", "contested seats", *_SETTLED)
    pause_s = 0.25

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._committed: dict[str, dict[str, Committed]] = {rm: {} for rm in _MANAGERS}
        self._aborted: set[str] = set()
        self._rivals = ThreadPoolExecutor(2)  # each thread keeps its own connections
        self._instances: dict[str, Ledger] = {}

    def start(self) -> None:
        for k in self.lab.nodes:
            self._serve(f"the external instance of node {k}", k)
        super().start()

    def _serve(self, name: str, home: int) -> None:
        ledger = self._instances[name] = Ledger("external")

        def serve() -> None:
            try:
                eventually(self.lab, f"{name} connects", partial(self.ports.native, home)).serve(ledger)
            except Exception as error:  # noqa: BLE001 - the session reports it
                self.complaints.append(f"{name} stopped: {error!r}")

        threading.Thread(target=serve, daemon=True).start()

    def steps(self) -> Iterable[Step]:
        return [*(partial(self._submit_any, rm) for rm in _MANAGERS), self._slice, self._contest_seat, self._settle]

    def _submit_any(self, rm: str) -> None:
        mode = self.rng.choice(("broadcast", "2pc", "3pc"))
        self._submit(rm, mode, VETO if mode != "broadcast" and self.rng.random() < 0.3 else "tx")

    def _submit(self, rm: str, mode: str = "broadcast", tag: str = "tx") -> str:
        name, client = f"{tag}{next(self.numbers)}", self.ports.native(self.any_node())
        if tag == VETO:
            self._aborted.add(name)
        try:
            self._committed[rm][name] = client.submit(rm, name.ljust(_PAYLOAD_BYTES).encode(), mode)
            self.done[rm] += 1
        except (Aborted, NoQuorum, Overloaded) as error:
            self._aborted.add(name)
            if tag != VETO or VETO not in str(error):
                raise
            self.done[f"{rm} vetoes"] += 1
        return name

    def _contest_seat(self) -> None:
        rm, seat = self.rng.choice(_MANAGERS), next(self.numbers)
        names = [f"seat{seat}{SOLD_TO}{buyer}" for buyer in ("ann", "bob")]
        list(self._rivals.map(partial(self._buy, rm), names))
        if self._aborted.intersection(names) and self._committed[rm].keys() & names:
            self.done["contested seats"] += 1

    def _buy(self, rm: str, name: str) -> None:
        """Resubmit a purchase until it is definite. The first attempt is so short that its outcome is often unknown."""
        for timeout_s in (0.02, 2.0, 2.0):
            client = self.ports.native(self.any_node())
            try:
                self._committed[rm][name] = client.submit(rm, name.encode(), "2pc", timeout=timeout_s, request_id=name)
            except OutcomeUnknown, NoQuorum, Overloaded:
                continue
            except Aborted as error:
                if error.reason != "sold":  # an attempt that waits in a socket may still commit
                    continue
                self._aborted.add(name)
            return

    def _settle(self) -> None:
        """Settle a request on one node while its attempt is sent to another. The ledgers must agree with the answer."""
        rm, mode = self.rng.choice(_MANAGERS), self.rng.choice(("broadcast", "2pc", "3pc"))
        name, lead_s = f"settled{next(self.numbers)}", self.rng.choice((-0.2, 0.0, 0.0, 0.2))

        def submit() -> None:
            time.sleep(max(0.0, -lead_s))
            self._committed[rm][name] = self.ports.native(self.any_node()).submit(rm, name.encode(), mode, 2.0, name)

        attempt = self._rivals.submit(submit)
        time.sleep(max(0.0, lead_s))
        try:
            settlement = self.ports.native(self.any_node()).settle(name)
        finally:
            failure = attempt.exception()
        if not settlement.applied:
            self._aborted.add(name)
        if settlement.committed and self._committed[rm].setdefault(name, settlement.committed).seq != (
            settlement.committed.seq
        ):
            raise Violation(f"{name} was settled as {settlement}, but had committed as {self._committed[rm][name]}")
        if settlement.applied and isinstance(failure, Aborted | NoQuorum | Overloaded):
            raise Violation(f"{name} was settled as applied, but its only attempt had failed: {failure!r}")
        self.done[_SETTLED[settlement.applied]] += 1

    def _slice(self) -> None:
        began_s = time.monotonic()
        asyncio.run(self._submit_around_large_delete())
        self.stopping.wait(_BULK_PAUSE_S + min(30.0, 5 * (time.monotonic() - began_s)))

    async def _submit_around_large_delete(self) -> None:
        """Submit to both ledgers before and after a large delete, in one message, so that they share a log entry."""
        where, written = str(endpoint(self.any_node(), "native")), 0
        async with await aio.connect(where, tls=self.lab.credentials) as client:
            for first in range(0, _BULK_KEYS, _BATCH):
                puts = [put_payload(f"bulk/{number}", b"x") for number in range(first, first + _BATCH)]
                written += (await client.submit_many("kv", puts)).committed
            names = [(rm, f"sliced{next(self.numbers)}".encode()) for rm in 2 * _MANAGERS]
            calls = [*names[:2], ("kv", encode_command(DeleteRangeOp(b"bulk/", b"bulk0"))), *names[2:]]
            # An entry has one mode, and the external ledger's default vote would get an entry of its own.
            sent = (client.submit(rm, payload, "2pc") for rm, payload in calls)
            outcomes = await asyncio.gather(*sent, return_exceptions=True)
        for (rm, payload), outcome in zip(calls, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                raise outcome
            if rm != "kv":
                self._committed[rm][payload.decode()] = outcome
        if written > STEP_KEYS and len({outcome.seq for outcome in outcomes}) == 1:
            self.done["sliced entries"] += 1

    def check(self) -> Iterator[str]:
        self._serve("a new external instance", self.any_node())
        last = eventually(self.lab, "the last transaction commits", partial(self._submit, "external"))
        eventually(
            self.lab,
            "every external instance has the last transaction",
            lambda: all(any(name == last for _, name, _ in each.records) for each in self._instances.values()),
        )
        external = {name: ledger.records for name, ledger in self._instances.items()}
        embedded = {
            f"the ledger in node {k}": eventually(self.lab, f"node {k} commits", partial(embedded_records, node.api))
            for k, node in self.lab.nodes.items()
        }
        yield from check_ledgers(external, self._committed["external"], self._aborted)
        yield from check_ledgers(embedded, self._committed["embedded"], self._aborted)


def check_ledgers(
    ledgers: Mapping[str, Sequence[Record]], committed: Mapping[str, Committed], aborted: Collection[str]
) -> Iterator[str]:
    """Compare the instances of a ledger with each other and with the clients' results.

    An embedded ledger's result covers all earlier transactions, so it also checks instances that have since crashed.
    """
    yield from check_order({who: [name for _, name, _ in each] for who, each in ledgers.items()}, committed, aborted)
    for who, records in ledgers.items():
        sales = Counter(name.partition(SOLD_TO)[0] for _, name, _ in records if SOLD_TO in name)
        yield from (f"{who} has sold {seat} {count} times" for seat, count in sales.items() if count > 1)
        for seq, name, checksum in records:
            told = committed.get(name)
            if told is not None and (told.seq != seq or told.result not in (b"", b"%d" % checksum)):
                yield f"{who} has {name} at seq {seq} with the checksum {checksum}, but the client got {told}"
                break
