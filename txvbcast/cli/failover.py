"""Which node a command talks to: the first of those that it is given that answers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TypeVar

from txvbcast.cli.credentials import given_credentials
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import Api
from txvbcast.config.addresses import parse_address

#: How long a node may take to show that it is there, while others are left to ask.
ANSWER_S = 1.0

Answered = TypeVar("Answered")


class Failover:
    """Asks one node after the other, and stays with the one that has answered.

    Only for requests that may be made twice.
    """

    def __init__(self, nodes: Sequence[Api]) -> None:
        self._nodes = nodes
        self.api = nodes[0]  #: the one that is asked first

    @property
    def has_others(self) -> bool:
        """Whether there is more than one."""
        return len(self._nodes) > 1

    @property
    def all(self) -> Sequence[Api]:
        """Every one, beginning with the one that is asked first."""
        return self._in_turn()

    def turn_to(self, api: Api) -> None:
        """Have that node be asked first from now on, which may be a new one."""
        known = {each.url: each for each in self._nodes}
        self.api = known.setdefault(api.url, api)
        self._nodes = list(known.values())

    @contextmanager
    def keeping(self) -> Iterator[Failover]:
        """The same nodes, each over one connection for many requests; only one thread may use them."""
        with ExitStack() as stack:
            yield Failover([stack.enter_context(api.keeping()) for api in self._in_turn()])

    def _in_turn(self) -> Sequence[Api]:
        begin = self._nodes.index(self.api)
        return (*self._nodes[begin:], *self._nodes[:begin])

    def ask(self, request: Callable[[Api], Answered]) -> Answered:
        """What ``request`` gives for the first node that can say.

        :raises CommandError: the cluster says no, or no node can say.
        """
        for api in self._in_turn():
            try:
                answer = request(api)
            except CommandError as failed:
                if failed.code not in (ExitCode.UNREACHABLE, ExitCode.UNKNOWN):
                    raise
                reason = failed
            else:
                self.api = api
                return answer
        raise reason


def apis(given: str) -> list[Api]:
    """The nodes in ``given``, ``HOST:PORT`` or a URL each, with commas or blanks between them.

    Without http:// or https:// it is https if the user has named credentials.

    :raises ValueError: one is not of that form, or there is none.
    :raises CommandError: the credentials cannot be used.
    """
    addresses = given.replace(",", " ").split()
    if not addresses:
        raise ValueError(f"expected HOST:PORT, got {given!r}")
    credentials = given_credentials()
    scheme = "http" if credentials is None else "https"
    return [Api(address if "://" in address else _url(scheme, address), credentials) for address in addresses]


def _url(scheme: str, address: str) -> str:
    if ":" not in address:
        raise ValueError(f"expected HOST:PORT, got {address!r}")
    return f"{scheme}://{parse_address(address.rstrip('/'))}"


def first_that_answers(found: Iterable[Api]) -> Api:
    """The first node that answers a request; a single one is not asked before it has to do something.

    :raises CommandError: none does.
    """
    known = list(found)
    chosen = known[0] if len(known) == 1 else next((api for api in known if api.answers(ANSWER_S)), None)
    if chosen is None:
        raise CommandError("unreachable", f"none of these nodes answers: {', '.join(api.url for api in known)}")
    return chosen
