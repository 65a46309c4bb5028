"""A script that forks under a lock: inheriting_program.py blocking|asyncio|twisted python|libc ENDPOINT

With ``libc`` it forks as uWSGI does, without Python's handlers. It fails if the parent or the child sees a fault.
"""

import asyncio
import ctypes
import inspect
import os
import sys
import traceback
import warnings
from contextlib import AsyncExitStack

from tests.patience import WAIT_S
from txvbcast.client import ClientClosed, aio, blocking, connect
from txvbcast.errors import Aborted

KIND, FORK, ENDPOINT = sys.argv[1:]


async def result(call):
    return await call if inspect.isawaitable(call) else call


async def fails_with(error, method, *args):
    try:
        await result(method(*args))
    except error:
        return True
    return False


async def in_child(client, session, lock, acquired, lease, block):
    assert "forked child" in lock.lost
    assert await result(lock.when_lost()) == lock.lost == acquired.lost == lease.lost
    assert await result(acquired.release()) is False
    assert await fails_with(Aborted, lease.keep_alive)
    assert await fails_with(Aborted, lease.revoke)
    await block.aclose()
    if KIND == "asyncio":  # Python's handler also forgets the running loop
        assert await fails_with(RuntimeError if FORK == "python" else ClientClosed, client.put, "child", "")
        assert await fails_with(RuntimeError if FORK == "python" else ClientClosed, client.query, "register", b"")
    else:
        assert await result(client.put(f"child/{FORK}", "", if_version=0, timeout=WAIT_S))
        assert await result(acquired.acquire(blocking=False)) is False
        assert await result(client.query("register", b"child", timeout=WAIT_S)) == b"child"
    assert client.session != session


async def main(*_):
    connecting = {"blocking": blocking.connect, "asyncio": aio.connect, "twisted": connect}[KIND]
    client = await result(connecting(ENDPOINT, timeout=WAIT_S))
    session, lease = client.session, await result(client.lease(3600, WAIT_S))
    lock = client.lock("job", 3600, timeout=WAIT_S)
    acquired = client.lock("other", 3600, timeout=WAIT_S)
    assert await result(acquired.acquire())
    async with AsyncExitStack() as block:
        await result(block.enter_context(lock) if KIND == "blocking" else block.enter_async_context(lock))
        if not (os.fork() if FORK == "python" else ctypes.PyDLL(None).fork()):
            try:
                await in_child(client, session, lock, acquired, lease, block)
            except BaseException:  # noqa: BLE001 - the child must not return into the parent's code
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        assert os.wait()[1] == 0
        assert await result(client.get(lock.key, timeout=WAIT_S)) is not None
        await result(lease.keep_alive())
        assert await result(client.query("register", b"parent", timeout=WAIT_S)) == b"parent"
        assert (lock.lost, client.session) == ("", session)
    assert await result(client.get(lock.key, timeout=WAIT_S)) is None
    assert await result(acquired.release()) is True
    await result(client.close())


warnings.simplefilter("ignore", DeprecationWarning)  # the renewals' thread runs during the fork
sys.setswitchinterval(WAIT_S)  # a bare fork() copies another thread's request for the interpreter lock
if KIND == "twisted":
    from twisted.internet.task import react

    react(main)
elif KIND == "asyncio":
    asyncio.run(main())
else:
    next(main().__await__(), None)
