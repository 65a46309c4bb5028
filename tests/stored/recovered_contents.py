"""The managers of a fixture whose cluster was recovered, which every release writes and reads in the same way."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

from tests import ROOT
from tests.patience import WAIT_S
from tests.stored.contents import NODES, Ports, add_sql_manager, read_seats

#: The folder that holds these fixtures.
RECOVERED: Final = Path(__file__).with_name("recovered")
BOOK_PLUGIN: Final = Path(__file__).with_name("book_plugin.py")
#: The external managers. No instance of the second has run since the last recovery.
EXTERNAL: Final = ("orders", "mail")
#: A further external manager, which only fixtures with this feature have. An instance has voted on its one transaction.
VOTED: Final = "voted"


def add_managers(directory: Path, features: Collection[str]) -> None:
    """Give each node in ``directory`` an SQL manager, a manager with its own file, and the external managers."""
    add_sql_manager(directory)
    for node_id in NODES:
        config = directory / f"node{node_id}.yaml"
        managers = [f'{{name: book, plugin: book, options: {{file: "{directory}/book{node_id}.json"}}}}']
        managers += [f"{{name: {name}, plugin: program, options: {{default_mode: broadcast}}}}" for name in EXTERNAL]
        managers += [f"{{name: {VOTED}, plugin: program}}"] * (VOTED in features)
        config.write_text(config.read_text().removesuffix("]\n") + f", {', '.join(managers)}]\n")


def install_book(directory: Path) -> None:
    """Add the plugin ``book`` to a directory that :func:`.install_plugin` has prepared."""
    shutil.copy(BOOK_PLUGIN, directory / "twisted" / "plugins")


def write_all(ports: Ports, word: str) -> None:
    """Commit ``word`` in every manager."""
    ports.call(1, f"/v1/kv/app/{word}", b"x", "PUT")
    ports.call(1, "/v1/tx", {"rm": "seats", "payload": f"{word} ann"})
    for name in "book", *EXTERNAL:
        ports.call(1, "/v1/tx", {"rm": name, "payload": word})


def read_book(file: Path) -> list[str]:
    return json.loads(file.read_text())[1]


def read_all(ports: Ports, node_id: int) -> dict[str, Any]:
    """Return the words in each manager of a node, sorted."""
    keys = [item["key"].removeprefix("app/") for item in ports.call(node_id, "/v1/kv?prefix=app/")["items"]]
    seats = [seat for seat, _ in read_seats(ports.directory, node_id)]
    return {"kv": keys, "seats": seats, "book": sorted(read_book(ports.directory / f"book{node_id}.json"))}


def run_instance(
    ports: Ports, name: str, last: str, file: str = "", code: Path | None = ROOT, python: object = sys.executable
) -> str:
    """Run an instance at node 1 until it has applied the payload ``last``. Return its error, or an empty string.

    :param file: the name of its file, if that is not the manager's.
    :param code: the tree of the version to run, or None for the one that ``python`` has.
    """
    words = python, "-P", BOOK_PLUGIN, name, ports.directory / f"{file or name}.json", ports.address(1, 1), last
    words += tuple(ports.directory.glob("certs/admin.pem"))
    environment = {**os.environ, "PYTHONPATH": str(code or "")}
    done = subprocess.run([*map(str, words)], env=environment, capture_output=True, text=True, timeout=WAIT_S)
    return done.stderr if done.returncode else ""
