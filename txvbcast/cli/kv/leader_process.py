"""Run a command as the work of the client library's leader, for ``vbcast kv lead``."""

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.kv.locked_command import LockedCommand
from txvbcast.client.absence_monitor import AbsenceMonitor
from txvbcast.client.async_kv import Lease
from txvbcast.client.leadership import Contender
from txvbcast.client.lock_steps import HeldLock
from txvbcast.errors import SubmissionError


class LeaderProcess(LockedCommand):
    """One run of ``vbcast kv lead``."""

    def run(self, name: str, ttl_s: int, runs_on: str | None) -> int:
        """Contend until the command ends by itself or a terminating signal arrives, and return the exit code.

        :raises CommandError: if the cluster rejects this client.
        :raises click.BadParameter: if ``runs_on`` is not a member.
        """
        monitor = AbsenceMonitor(self._requests, self)
        self._contender = Contender(self._requests, self, monitor, name, self._lead, ttl_s, runs_on)
        error = self._serve(self._contender.run(), self._contender.stop).exception()
        if self._code is not None:
            return self._code
        if error is not None and isinstance(error.__cause__, CommandError):
            raise error.__cause__
        if isinstance(error, ValueError) and not isinstance(error, SubmissionError):
            raise click.BadParameter(str(error).removeprefix("runs_on: "), param_hint="--runs-on")
        assert error is not None
        raise error

    async def _lead(self, held: HeldLock, lease: Lease) -> None:
        await self._work(held, lease)
        if self._code is not None:
            self._loop.call_soon(self._contender.stop)  # even if the lock was lost or handed over meanwhile
