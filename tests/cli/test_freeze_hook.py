"""Tests of how ``vbcast hook thaw`` ends the absence of a freeze."""

from __future__ import annotations

from typing import Any

from tests.cli.cli_case import CliCase
from tests.patience import WAIT_S
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.absences import freeze_hook


class ThawTests(CliCase):
    async def thaw(self, failures: int) -> tuple[int, list[str]]:
        """Freeze, and thaw while the first requests fail. Return the number of requests and the warnings."""
        warnings: list[str] = []
        self.patch(freeze_hook, "_warn", warnings.append)
        self.patch(freeze_hook, "RESPONSE_S", WAIT_S)
        await self.text("hook", "freeze")
        send, sent = Api.send, []

        def unreliable(api: Api, *words: Any, **options: Any) -> ApiResponse:
            sent.append(words)
            if len(sent) <= failures:
                raise CommandError("unreachable", "the connection was reset")
            return send(api, *words, **options)

        self.patch(Api, "send", unreliable)
        await self.text("hook", "thaw")
        return len(sent), warnings

    def outcomes(self) -> list[str | None]:
        return [each["outcome"] for each in self.node.absences.records]

    async def test_one_request_ends_the_absence(self) -> None:
        self.assertEqual((await self.thaw(0), self.outcomes()), ((1, []), ["done"]))

    async def test_failed_request_is_repeated(self) -> None:
        self.assertEqual((await self.thaw(1), self.outcomes()), ((2, []), ["done"]))

    async def test_second_failure_is_only_a_warning(self) -> None:
        self.assertEqual((await self.thaw(2), self.outcomes()), ((2, ["the connection was reset"]), [None]))
