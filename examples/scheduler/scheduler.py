"""A scheduler that runs each configured job once per interval, in one program at a time."""

from contextlib import suppress
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from txvbcast import NoQuorum, OutcomeUnknown, Overloaded
from txvbcast.client import Client, HistoryCompacted, Lock, steps

INTERVAL_S = 1.0
TEMPORARY = (NoQuorum, OutcomeUnknown, Overloaded)


class Scheduler:
    """Each key ``jobs/NAME`` is a job. A run writes the job's value and this program's name to ``runs/NAME``."""

    def __init__(self, clock: Any, name: str) -> None:
        self.clock = clock
        self.name = name

    async def work(self, client: Client, lock: Lock) -> None:
        """Run the jobs until ``lead`` cancels this coroutine."""
        jobs: dict[str, bytes] = {}
        following = Deferred.fromCoroutine(self.follow(client, jobs))
        try:
            while not following.called:
                await deferLater(self.clock, INTERVAL_S - self.clock.seconds() % INTERVAL_S)
                for key, value in list(jobs.items()):
                    with suppress(*TEMPORARY):  # the job is due again soon
                        await self.run(client, lock, key.removeprefix("jobs/"), value)
        finally:
            following.cancel()
            with suppress(CancelledError):
                await following  # raises its error, if it has failed

    async def run(self, client: Client, lock: Lock, job: str, value: bytes) -> None:
        """Record a run. The condition fences out a leader that does not know yet that it was replaced."""
        still_leads = [steps.when(lock.key, create_revision=lock.token), steps.when(lock.key, lease=lock.lease)]
        await client.txn(still_leads, [steps.put(f"runs/{job}", value + b" by " + self.name.encode())], check=True)

    async def follow(self, client: Client, jobs: dict[str, bytes]) -> None:
        """Keep ``jobs`` equal to the configuration."""
        while True:
            with suppress(HistoryCompacted, *TEMPORARY):
                listed = await client.items("jobs/")
                jobs.clear()
                jobs.update((item.key, item.value) for item in listed)
                async for entry in client.watch("jobs/", since=listed.applied + 1):
                    for key in entry.keys:
                        if key.version:
                            jobs[key.key] = key.value
                        else:
                            jobs.pop(key.key, None)
            await deferLater(self.clock, INTERVAL_S)
