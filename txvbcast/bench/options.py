"""The options that several commands of ``vbcast bench`` have, and their values with commas between them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click

from txvbcast.api.native.session import OUTSTANDING_MAX
from txvbcast.bench.conditions import PAYLOAD_BYTES

Command = TypeVar("Command", bound=Callable[..., Any])

PAYLOAD_HELP = "The length of a value."


class CommaSeparated(click.ParamType):  # type: ignore[type-arg]
    """Values of one type, with commas between them."""

    def __init__(self, each: click.ParamType) -> None:  # type: ignore[type-arg]
        self.each = each
        self.name = each.name

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[Any, ...]:
        """The values that the text names."""
        return tuple(self.each.convert(part.strip(), param, ctx) for part in value.split(","))


def several_option(
    flag: str,
    name: str,
    each: click.ParamType,  # type: ignore[type-arg]
    metavar: str,
    default: Sequence[object] | None,
    help: str,
) -> Callable[[Command], Command]:
    """An option that takes :class:`CommaSeparated` values.

    :param metavar: of one value.
    """
    return click.option(
        flag,
        name,
        type=CommaSeparated(each),
        metavar=f"{metavar}[,{metavar}...]",
        default=None if default is None else ",".join(map(str, default)),
        show_default=True,
        help=help,
    )


def outstanding_option(default: Sequence[int]) -> Callable[[Command], Command]:
    """``--outstanding`` of the commands that measure one number after the other."""
    text = "Transactions that the clients have under way at any time, together."
    return several_option("--outstanding", "outstanding", click.IntRange(1, OUTSTANDING_MAX), "N", default, text)


def beside_option(what: str) -> Callable[[Command], Command]:
    """``--beside``: another version of the program."""
    return click.option(
        "--beside",
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        callback=_with_package,
        metavar="DIR",
        help=f"{what}: a checkout of it, or a wheel that was unpacked there.",
    )


def _with_package(context: click.Context, parameter: click.Parameter, beside: Path | None) -> Path | None:
    if beside is not None and not (beside / "txvbcast" / "__init__.py").is_file():
        raise click.BadParameter(f"{beside} holds no package txvbcast")
    return beside


def payload_option(default_bytes: int = PAYLOAD_BYTES, least_bytes: int = 0) -> Callable[[Command], Command]:
    """``--payload`` of the commands that measure one length."""
    return click.option(
        "--payload",
        "payload_bytes",
        type=click.IntRange(least_bytes),
        metavar="BYTES",
        default=default_bytes,
        show_default=True,
        help=PAYLOAD_HELP,
    )


def seconds_option(default_s: float) -> Callable[[Command], Command]:
    """``--seconds``."""
    return click.option(
        "--seconds",
        type=click.FloatRange(0.1, 3600),
        metavar="S",
        default=default_s,
        show_default=True,
        help="How long each point is measured.",
    )


clients_option = click.option(
    "--clients",
    type=click.IntRange(1, 64),
    metavar="N",
    default=1,
    show_default=True,
    help="Processes that share the load.",
)
