"""Requests whose request line or headers exceed the limits."""

from tests.api.grpc.http1_case import Http1Case, parse_responses, request
from tests.api.listeners.http_listener import ListenerCase
from tests.security.certified import program
from txvbcast.api.listeners.http_channel import LINGER_S


class RealConnectionTests(ListenerCase):
    async def test_client_that_is_still_sending_receives_431_with_and_without_tls(self) -> None:
        port = self.listen(self.listeners(is_open=True).for_http(self.site))
        for tls in (None, program(self.there)):
            for size in (20_000, 2_000_000):
                status, body, _ = await self.ask(port, tls, Cookie="x" * size)
                self.assertEqual(status, 431)
                self.assertIn("exceed 16384 bytes", body)
        await self.until(lambda: not self.site.limiter.connected)


class GatewayTests(Http1Case):
    def test_each_limit_has_its_status_and_later_input_is_ignored(self) -> None:
        for status, data in (
            (414, request("/" + "x" * 20_000)),
            (414, b"GET /" + b"x" * 20_000),
            (431, request("/version", cookie="x" * 20_000)),
            (431, request("/version", one="x" * 9000, two="x" * 9000)),
            (431, request("/version", **{f"x{number}": "" for number in range(499)})),
        ):
            self.side.connect()
            [response] = parse_responses(self.side.feed(data))
            self.assertEqual(response[0], status)
            self.assertEqual(self.side.feed(request("/version", verb="GET")), b"")
            self.side.clock.advance(LINGER_S)
            self.assertTrue(self.side.transport.disconnecting)
            self.assertEqual(self.side.drain(), b"")

    def test_limits_apply_to_each_request_of_a_connection(self) -> None:
        fields = {f"x{number}": "x" * 20 for number in range(498)}
        self.assertEqual(self.fetch("/nowhere", **fields)[0], 404)
        self.assertEqual(self.fetch("/nowhere", **fields)[0], 404)

    def test_content_length_with_thousands_of_digits_is_a_bad_request(self) -> None:
        response = self.side.feed(b"POST / HTTP/1.1\r\nContent-Length: %b\r\n\r\n" % (b"9" * 5000))
        self.assertTrue(response.startswith(b"HTTP/1.1 400 "), response)
