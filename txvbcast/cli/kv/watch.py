"""``vbcast kv watch``: stream changes to keys."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import STREAM_SILENCE_S, Api
from txvbcast.cli.connection.failover import RETRY_S
from txvbcast.cli.session import CommandSession, Number, node_command, text_argument
from txvbcast.runtime.text import printable

SEQ = Number("a log position (seq) as printed by a watch, or 0", least=0)


class KeyEvents:
    """An iterable over the events for keys that start with ``prefix``, streamed from one node.

    :ivar first: the seq at which to start or resume, or None to start with new events.
    :ivar has_begun: whether a node has sent anything, even if only its starting position.
    :ivar silence_s: the longest time for which the node may send nothing.
    :ivar is_exact: whether to watch only the key that equals ``prefix``.
    """

    def __init__(
        self, api: Api, prefix: str, first: int | None, silence_s: float = STREAM_SILENCE_S, is_exact: bool = False
    ) -> None:
        self.api = api
        self.prefix = prefix
        self.first = first
        self.has_begun = False
        self.silence_s = silence_s
        self.is_exact = is_exact

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Yield events until the node ends the stream. The changes of one log entry are yielded as one event, even if
        they arrive in several messages.

        :raises CommandError: if the node is unreachable, rejects or fails the watch, or stops sending keep-alives.
        """
        query = {"watch": 1, "key" if self.is_exact else "prefix": self.prefix, "from": self.first}
        begun: list[Any] = []
        for seen, event in self.api.messages("/v1/kv", query, self.silence_s):
            if event is not None:
                begun += event.get("changes", ())
                if event.pop("more", False):
                    continue
                if event.get("kind") == "change":
                    event["changes"] = begun
                yield event
                begun = []
            if seen is not None:
                self.first, self.has_begun = seen + 1, True


class _WatchCommand(click.Command):
    """A command that takes everything after ``--`` as its ``command``, and a ``--prefix`` whose value is optional."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        if at == len(args) - 1 and not ctx.resilient_parsing:
            ctx.fail("the command is missing after --")
        words = [
            "--prefix=" if word == "--prefix" and following.startswith("--") else word
            for word, following in zip(args[:at], [*args[1:], "--"], strict=False)
        ]
        rest = super().parse_args(ctx, words)
        ctx.params["command"] = args[at + 1 :]
        return rest

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- CMD...]"]


@click.command(cls=_WatchCommand)
@click.argument("key", required=False)
@click.option("--prefix", metavar="[PREFIX]", help="Watch the keys that start with PREFIX, or with KEY.")
@click.option("--from", "first", type=SEQ, metavar="SEQ", help="Start at this log position.")
@click.option("--stdin", "reads_stdin", is_flag=True, help="CMD reads the value from stdin, so run it for any value.")
@node_command
def watch(
    session: CommandSession,
    key: str | None,
    prefix: str | None,
    first: int | None,
    reads_stdin: bool,
    command: Sequence[str],
) -> None:
    """Print changes to KEY, or to all keys, until Ctrl-C.

    Each line starts with the seq of the log entry that changed the key, which is also the key's version. Without
    --from, only new changes are shown. With --from 0, the watch starts at the oldest retained change. With --json, each
    log entry is one line. If --node lists several nodes and the current one fails or has no quorum, the watch resumes
    on another. If no node has a quorum, it waits.

    CMD runs once for each change, with $VBCAST_WATCH_EVENT (put or delete), $VBCAST_WATCH_KEY and $VBCAST_WATCH_SEQ,
    and with the value both on stdin and in $VBCAST_WATCH_VALUE. That variable cannot hold a value that exceeds 127 KiB
    or contains NUL. The watch then ends with 126, or with --stdin, runs CMD without the variable. If changes were
    missed, CMD runs once with the event gap. If CMD fails, the watch ends with CMD's exit code. With --json, CMD's
    output goes to stderr.
    """
    if key is not None and prefix:
        raise click.UsageError("specify either KEY or --prefix PREFIX")
    is_exact = key is not None and prefix is None
    if is_exact and not key:
        raise click.UsageError("the key is empty")
    events = KeyEvents(session.api, text_argument(key or prefix or "", "key"), first, is_exact=is_exact)
    with suppress(KeyboardInterrupt):
        while True:
            events.has_begun = False
            try:
                session.nodes.call(partial(_print_events, session, events, command, reads_stdin))
            except CommandError as failed:
                if failed.kind != "no-quorum" and not (events.has_begun and session.nodes.has_others):
                    raise failed.with_detail(f"{failed.message}{_resume_hint(events)}") from failed
            time.sleep(RETRY_S)


def _print_events(
    session: CommandSession, events: KeyEvents, command: Sequence[str], reads_stdin: bool, api: Api
) -> NoReturn:
    """Print the events from one node, and run ``command`` for them, until its stream ends.

    :raises CommandError: always, when the stream ends or fails.
    """
    events.api = api
    for event in events:
        session.emit(event, "\n".join(_lines(event)))
        if command:
            from txvbcast.cli.kv.watch_command import run_for_event  # imported late: slow to load

            run_for_event(command, event, session.json, reads_stdin)
    raise CommandError("unreachable", f"{api.url} ended the watch: the node is shutting down")


def _resume_hint(events: KeyEvents) -> str:
    return "" if events.first is None else f"; resume with --from {events.first} on any node"


def _lines(event: dict[str, Any]) -> list[str]:
    """Format a watch event for display, one line per changed key."""
    if event.get("kind") == "gap":
        asked, oldest = event.get("asked"), event.get("oldest")
        if isinstance(asked, int) and isinstance(oldest, int) and asked > oldest:
            return [f"(seq {asked} is beyond the end of the log; the cluster may have been restored: list the keys)"]
        return [f"(entries from {asked} to before {oldest} have been compacted: list the keys)"]
    return [printable(f"{event.get('seq'):>8}  {_format_change(change)}") for change in event.get("changes", ())]


def _format_change(change: dict[str, Any]) -> str:
    key = change.get("key", f"(base64) {change.get('key_b64')}")
    if not change.get("version"):
        return f"deleted  {key}"
    return f"set      {key}  {change.get('value', '(bytes)')}"
