"""The load generator process: ``python -m txvbcast.bench.process``.

It reads a :class:`~txvbcast.bench.load.LoadSpec` from stdin as one JSON line, connects, and prints ``ready``. It
then reads a :class:`~txvbcast.bench.load.MeasurementWindow`, runs the load, and prints a
:class:`~txvbcast.bench.load.LoadResult`.
"""

import gc
import sys
from importlib import import_module

import click
import msgspec

from txvbcast.bench.load import LoadFailed, LoadResult, LoadSpec

#: The module that provides ``run_load`` for each protocol. It is imported on demand.
WAYS = {
    "client": "txvbcast.bench.load_native",
    "HTTP": "txvbcast.bench.load_http",
    "etcd": "txvbcast.bench.load_etcd",
    "nats": "txvbcast.bench.load_nats",
}


def main() -> int:
    """Run the load specified on stdin, and return the exit code."""
    spec = msgspec.json.decode(sys.stdin.buffer.readline(), type=LoadSpec)
    # A garbage collection takes tens of milliseconds, and would be mistaken for a gap between commits.
    gc.disable()
    try:
        result: LoadResult = import_module(WAYS[spec.way]).run_load(spec)
    except LoadFailed as failed:
        click.echo(str(failed), err=True)
        return 1
    click.echo(msgspec.json.encode(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
