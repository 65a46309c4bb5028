"""A program that forks with a client in its hands: forking_program.py blocking|twisted|daemon ENDPOINT...

Prints one line for each process: its name, and which of the keys that it has put are there with its values.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
from typing import Any

from txvbcast.client import blocking, connect

KEYS = 40


def told(name: str, session: str, node_id: int, oks: list[bool]) -> None:
    """One line, in one piece."""
    os.write(1, f"{name} {session} {node_id} {sum(oks)}\n".encode())


def put_all(client: Any, name: str) -> None:
    """What every process does."""
    oks = [client.put(f"{name}/{k}", name).ok for k in range(KEYS)]
    told(name, client.session, client.node_id, oks)


def with_blocking(endpoints: list[str]) -> None:
    """A pool of processes, while a thread of the parent goes on, another one listens, and a call is under way."""
    client = blocking.connect(*endpoints)
    parent = threading.Thread(target=put_all, args=(client, "parent"))
    events = client.events()
    listening = threading.Thread(target=events.wait)
    listening.start()
    parent.start()
    children = [
        multiprocessing.get_context("fork").Process(target=put_all, args=(client, f"child{k}")) for k in range(3)
    ]
    for child in children:
        child.start()
    for child in children:
        child.join()
    parent.join()
    put_all(client, "afterwards")
    client.close()
    listening.join()


async def with_twisted(reactor: Any, *endpoints: str) -> None:
    """Both processes go on in the reactor's loop."""
    client = await connect(*endpoints)
    await client.put("before", b"")
    in_progress = client.submit_many("kv", [b""] * 100)
    name = "parent" if os.fork() else "child"
    oks = [(await client.put(f"{name}/{k}", name)).ok for k in range(KEYS)]
    told(name, client.session, client.node_id, oks)
    if name == "child":
        os._exit(0)
    assert (await in_progress).committed == 100
    os.wait()
    put = await client.put("afterwards", b"")
    told("afterwards", client.session, client.node_id, [put.ok])
    await client.close()


def as_daemon(reactor: Any, *endpoints: str) -> Any:
    """It connects first and goes into the background then, before the loop runs."""
    connecting = connect(*endpoints)
    if os.fork():
        os.wait()
        os._exit(0)

    async def go_on() -> None:
        client = await connecting
        told("daemon", client.session, client.node_id, [(await client.put("daemon", b"")).ok])
        await client.close()

    return go_on()


if __name__ == "__main__":
    kind, *addresses = sys.argv[1:]
    if kind == "blocking":
        with_blocking(addresses)
    else:
        from twisted.internet.task import react

        react(with_twisted if kind == "twisted" else as_daemon, addresses)
