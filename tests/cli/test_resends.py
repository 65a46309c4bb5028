"""A command's write is not applied twice when it fails over."""

import os
from unittest import mock

from twisted.trial import unittest

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import GRACE_S, Api, ApiResponse
from txvbcast.cli.connection import resends
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.connection.resends import RESTARTS_MAX, SEQ_WAIT_S_MAX, Resender, write_once
from txvbcast.cli.session import CommandSession
from txvbcast.cli.submit import send_write

LOST = CommandError("outcome-unknown", "lost")
REFUSED = CommandError("outcome-unknown", "forgotten", {"code": "session-forgotten", "applied": 90})


class ResenderTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.resender, self.sinces = Resender(7), list[int]()

    def write(self, *failures: CommandError) -> None:
        """Write through two mock nodes, which commit at seq 99 after these failures."""
        remaining = list(failures)

        def send(api: Api, since: int) -> ApiResponse:
            self.sinces.append(since)
            if remaining:
                raise remaining.pop(0)
            return ApiResponse(api.url, {}, b'{"seq": 99}', True)

        self.resender.write(Failover([Api("http://one.invalid"), Api("http://two.invalid")]), send)

    def test_refused_resend_stays_unknown(self) -> None:
        self.assertRaises(CommandError, self.write, LOST, REFUSED)
        self.assertEqual(self.sinces, [7, 7])

    def test_refused_first_attempt_starts_over_and_the_next_write_uses_its_seq(self) -> None:
        self.write(REFUSED, LOST)
        self.write()
        self.assertEqual(self.sinces, [7, 90, 90, 99])

    def test_restarts_are_limited(self) -> None:
        self.assertRaises(CommandError, self.write, *[REFUSED] * 2 * (1 + RESTARTS_MAX))


class WriteOnceTests(unittest.SynchronousTestCase):
    def write(self, *failures: CommandError, status: bytes = b'{"applied": 7}') -> None:
        """Write through a mock node, which commits after these failures."""
        api, remaining, self.sinces = Api("http://127.0.0.1"), list(failures), []
        self.patch(Api, "get", lambda *_, **__: ApiResponse(api.url, {}, status, False))

        def send(since: int) -> ApiResponse:
            self.sinces.append(since)
            if remaining:
                raise remaining.pop(0)
            return ApiResponse(api.url, {}, b"{}", True)

        write_once(api, send, 5.0)

    def test_lost_attempt_is_not_repeated_and_its_error_has_the_seq_for_settling(self) -> None:
        failed = self.assertRaises(CommandError, self.write, LOST)
        self.assertEqual((self.sinces, failed.document["since"], failed.code), ([7], 7, LOST.code))

    def test_write_without_a_status_starts_at_0_and_takes_the_seq_of_its_refusal(self) -> None:
        self.write(REFUSED, status=b"{}")
        self.assertEqual(self.sinces, [0, 90])

    def test_write_keeps_its_since_and_fails_without_effect_if_the_node_knows_no_later_seq(self) -> None:
        self.patch(resends, "RETRY_S", 0)
        failed = self.assertRaises(CommandError, self.write, *[REFUSED] * (1 + RESTARTS_MAX))
        self.assertEqual((self.sinces, failed.code), ([7, 90, 90, 90], ExitCode.UNREACHABLE))


class AdvisedRetryTests(unittest.SynchronousTestCase):
    status = b'{"applied": 7}'

    def write(self, *failures: CommandError, request_id: str | None = None, since: int | None = None) -> CommandError:
        """Fail a command's write with these failures, on a node that has :attr:`status`."""
        api, remaining, self.sent = Api("http://127.0.0.1"), list(failures), []
        self.patch(Api, "get", lambda *_, **__: ApiResponse(api.url, {}, self.status, False))

        def send(api: Api, used_id: str, seq: int) -> ApiResponse:
            self.sent.append((used_id, seq))
            raise remaining.pop(0)

        return self.assertRaises(CommandError, send_write, CommandSession(api, False), send, 5.0, request_id, since)

    def test_generated_id_carries_its_since_into_a_retry_that_never_starts_over(self) -> None:
        failed = self.write(REFUSED, LOST)
        request_id = failed.document["request_id"]
        self.assertEqual(self.sent[1], (request_id, 90))
        self.assertIn(f"retry with --request-id {request_id}, which takes effect only once, or", failed.message)
        self.assertEqual(self.write(REFUSED, request_id=request_id).message, "forgotten")
        self.assertEqual(self.sent, [(request_id, 90)])

    def test_own_id_made_of_a_hash_and_a_version_is_a_first_attempt(self) -> None:
        self.write(REFUSED, LOST, request_id="0123456789abcdef" * 2 + "@3")
        self.assertEqual([since for _, since in self.sent], [7, 90])

    def test_write_without_a_status_is_retried_with_the_since_of_the_nodes_error(self) -> None:
        self.status = b"{}"
        failed = self.write(CommandError("outcome-unknown", "timed out", {"since": 50}))
        self.assertIn("only once if you add --since 50,", failed.message)

    def test_own_id_is_retried_with_the_since_of_its_first_attempt(self) -> None:
        self.assertIn("only once if you add --since 7,", self.write(LOST, request_id="order#1").message)
        timed_out = CommandError("outcome-unknown", "timed out", {"since": 50})
        self.assertIn("vbcast settle --since 3 ", self.write(timed_out, request_id="order#1", since=3).message)
        self.write(REFUSED, request_id="order#1", since=3)
        self.assertEqual(self.sent, [("order#1", 3)])


class PasswordTests(unittest.SynchronousTestCase):
    """A node hashes a password again if the command abandons the request that has begun the hash."""

    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ, VBCAST_USER="ann"))
        self.api, self.send = mock.create_autospec(Api, instance=True), mock.Mock()

    def test_node_that_responds_gets_the_whole_timeout_to_check_the_password(self) -> None:
        self.api.get.return_value = ApiResponse("", {}, b'{"applied": 7}', False)
        write_once(self.api, self.send, 5.0)
        self.api.get.assert_called_once_with("/v1/status", wait_s=5.0 - GRACE_S)
        self.send.assert_called_once_with(7)

    def test_silent_node_gets_the_password_only_with_the_write(self) -> None:
        self.api.readiness.side_effect = CommandError("unreachable", "frozen")
        write_once(self.api, self.send, 5.0)
        self.api.readiness.assert_called_once_with(SEQ_WAIT_S_MAX)
        self.api.get.assert_not_called()
        self.send.assert_called_once_with(0)
