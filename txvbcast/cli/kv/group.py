"""The command group of ``vbcast kv``, which knows what other key-value stores call its commands."""

from typing import Final

import click

#: By spelling alone, click would suggest ``get`` for ``set``, and nothing for most others.
_MEANT: Final = {"set": "put", "write": "put", "read": "get", "rm": "delete", "remove": "delete"}


class KvGroup(click.Group):
    """A command group that suggests a command for its synonyms."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in _MEANT and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean {_MEANT[args[0]]!r}?")
        return super().resolve_command(ctx, args)
