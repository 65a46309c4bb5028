"""Tests of how ``vbcast hook freeze`` waits for the node's disk, and how ``thaw`` ends the absence."""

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


class FreezeTests(CliCase):
    async def freeze(self, pending_polls: int, *words: str, is_linked: bool = True) -> tuple[int, list[str]]:
        """Freeze a node whose disk lacks the entry at first. Return the remaining such polls and the warnings."""
        warnings: list[str] = []
        self.patch(freeze_hook, "_warn", warnings.append)
        self.patch(freeze_hook, "RESPONSE_S", WAIT_S)
        status, remaining = self.node.status, [pending_polls]

        def pending_status() -> dict[str, Any]:
            found = status()
            if not self.node.absences.records or not remaining[0]:
                return found
            remaining[0] -= 1
            members = [{**each, "linked": is_linked} for each in found["members"]]
            return {**found, "members": members, "vm_snapshot_pending": True}

        self.patch(self.node, "status", pending_status)
        await self.text("hook", "freeze", *words)
        return remaining[0], warnings

    async def test_hook_waits_until_the_entry_is_stored(self) -> None:
        self.assertEqual(await self.freeze(3), (0, []))

    async def test_wait_ends_within_the_limit(self) -> None:
        remaining, warnings = await self.freeze(1000, "--limit", "1s")
        self.assertGreater(remaining, 0)
        self.assertTrue(warnings)

    async def test_hook_warns_at_once_without_a_quorum(self) -> None:
        remaining, (warning,) = await self.freeze(3, is_linked=False)
        self.assertEqual(remaining, 2)
        self.assertIn("has not stored the announcement; run 'vbcast new-disk' if you restore", warning)
