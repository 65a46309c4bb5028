"""A program that leads ``job``, and appends the time of each job and its token to a file.

Its arguments are ``twisted`` or ``asyncio``, an endpoint, the file, and optionally ``runs_on``.
"""

import asyncio
import sys
import time
from functools import partial

from twisted.internet.task import deferLater, react

from txvbcast.client import aio, connect

TTL_S = 6
JOB_INTERVAL_S = 0.02


async def main(connect, sleep, endpoint, path, runs_on=None):
    async def work(lock):
        while True:
            with open(path, "a") as jobs:
                jobs.write(f"{time.monotonic()} {lock.token}\n")
            await sleep(JOB_INTERVAL_S)

    client = await connect(endpoint, timeout=60)
    await client.lead("job", work, TTL_S, runs_on)


if __name__ == "__main__":
    if sys.argv[1] == "asyncio":
        asyncio.run(main(aio.connect, asyncio.sleep, *sys.argv[2:]))
    else:
        react(lambda reactor: main(connect, partial(deferLater, reactor), *sys.argv[2:]))
