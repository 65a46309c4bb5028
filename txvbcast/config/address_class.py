"""The address class. It is apart from the parser, which most commands use without importing attrs."""

import attrs


@attrs.frozen
class Address:
    """A host (name, IPv4 or IPv6, without brackets) and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"
