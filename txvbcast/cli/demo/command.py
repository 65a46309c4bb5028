"""The ``vbcast demo`` command: options, cluster setup and teardown."""

import json
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import attrs
import click
from rich.console import Console

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.demo.show import Demo
from txvbcast.cli.output.tables import console
from txvbcast.cli.session import NODE_VARIABLE
from txvbcast.deploy.local_cluster import ENDS, LocalCluster, LocalNode, signals_as_interrupt
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import exists

#: An absence needs at least two nodes, and a large cluster only makes the demo slower.
NODES_MIN, NODES_MAX = 2, 9
#: Time that nodes get to shut down before they are killed.
END_S = 10.0
_ONE_MACHINE = """
master:
  leave_when_starved: false  # all nodes share one machine, so no other has more CPU time
"""
_PAIR = """
quorum:
  planned_floor: 1  # one node commits alone during an announced absence of the other
"""


@click.command()
@click.option("--keep", is_flag=True, help="Leave the cluster running, and print how to use and stop it.")
@click.option(
    "--nodes",
    metavar="N",
    type=click.IntRange(NODES_MIN, NODES_MAX),
    default=3,
    help=f"Number of nodes, {NODES_MIN} to {NODES_MAX}. Default: 3. With 2, the demo sets quorum.planned_floor: 1, and "
    "any unannounced absence blocks writes.",
)
@click.option(
    "--directory",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep the nodes' files in DIR. Default: a temporary directory, removed on success.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON on stdout, and all else on stderr.")
@click.pass_context
def demo(context: click.Context, keep: bool, nodes: int, directory: Path | None, as_json: bool) -> int:
    """Run a local cluster under load through announced and unannounced absences.

    \b
    Starts real nodes on 127.0.0.1, with clients writing to each, and then
      (a) freezes the master for 10 s, announced;
      (b) freezes the master for 10 s, unannounced;
      (c) freezes a follower for 4 s, announced;
      (d) kills the master and restarts it;
      (e) runs an action on all hosts, once vetoed and once during a freeze;
      (f) compares all logs, all keys and the clients' results.

    In (a) and (b), a client holds a lock with a TTL of 6 s, and is frozen with the master. A table shows the longest
    gap between commits in each absence, and whether the lock was kept.

    Takes about a minute on an idle machine. Exits with 0 if no write failed during the announced absences and no
    data was lost. Otherwise it prints the failed check and exits with 1. A postponed handback or a lost lock is
    reported, but is no failure. Ctrl-C stops the demo and all its nodes.
    """
    _, root_json = context.find_object(tuple) or (None, False)
    as_json = as_json or root_json
    out = console(on_stderr=as_json)
    with signals_as_interrupt():
        try:
            report = _run(DemoContext(nodes, directory, keep, out))
        except KeyboardInterrupt:
            out.print("Interrupted; all nodes have been stopped.")
            raise
    if as_json:
        click.echo(json.dumps(report))
    return ExitCode.DONE if report["ok"] else ExitCode.REFUSED


@attrs.frozen
class DemoContext:
    """The options of a demo run, and the console that it prints to."""

    nodes: int
    directory: Path | None
    keep: bool
    console: Console


def _run(run: DemoContext) -> dict[str, Any]:
    """Create the cluster, run the demo and clean up. Return the JSON report.

    :raises click.UsageError: if the directory cannot be used.
    """
    with ExitStack() as files:
        directory = run.directory
        if directory is None:
            directory = Path(tempfile.mkdtemp(prefix="vbcast-demo-"))
            files.callback(shutil.rmtree, directory)
        cluster = _cluster(directory.absolute(), run.nodes)
        runner = Demo(cluster, run.console)
        with ExitStack() as processes:
            processes.callback(end_nodes, cluster.nodes.values(), END_S)
            runner.run()
            if run.keep:
                processes.pop_all()
        if not run.keep:
            runner.compare_stopped()
        runner.print_result()
        report = runner.report()
        if run.keep or not runner.ok:
            files.pop_all()
    if run.keep:
        run.console.print(usage_hints(cluster), soft_wrap=True)
        return {**report, "cluster": _running(cluster)}
    if exists(directory):
        run.console.print(f"The nodes' files and logs are in {cluster.directory}", soft_wrap=True)
    return report


def _cluster(directory: Path, nodes: int) -> LocalCluster:
    try:
        cluster = LocalCluster(directory, nodes, tls=True)
    except ConfigError as error:
        raise click.UsageError(f"--directory: {error}") from error
    for node in cluster.nodes.values():
        node.detached = True  # Ctrl-C must reach only this process; with --keep the nodes outlive the terminal
        with node.config.open("a") as config:
            config.write(_ONE_MACHINE + (_PAIR if nodes == 2 else ""))
    return cluster


def end_nodes(nodes: Iterable[LocalNode], timeout_s: float) -> None:
    """Terminate all running nodes, including frozen ones. Kill those that do not exit within ``timeout_s``.

    Signals are ignored meanwhile, so that a second Ctrl-C leaves no node running.
    """
    before = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, *ENDS)}
    try:
        for node in nodes:
            node.request_stop()
        give_up_at_s = time.monotonic() + timeout_s
        for node in nodes:
            if node.process is not None:
                _reap(node.process, max(0.0, give_up_at_s - time.monotonic()))
                node.process = None
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _reap(process: subprocess.Popen[bytes], timeout_s: float) -> None:
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


# --- --keep ----------------------------------------------------------------------------


def usage_hints(cluster: LocalCluster) -> str:
    """Return instructions for using and stopping the cluster that ``--keep`` leaves running."""
    vbcast = own_command()
    first = cluster[1]
    freeze = f"sh -c 'kill -STOP {first.pid}; sleep 4; kill -CONT {first.pid}'"
    nodes = "\n".join(f"  node {k}  {node.api.url}  pid {node.pid}  {node.log}" for k, node in cluster.nodes.items())
    pids = " ".join(str(node.pid) for node in cluster.nodes.values())
    return f"""
The cluster is still running, with its files in {cluster.directory}:
{nodes}
Try these commands:
  export {NODE_VARIABLE}={first.api.url}
  {vbcast} status --watch
  {vbcast} kv put greeting hello
  {vbcast} events --follow
  echo hello | {vbcast} action run motd --input -
  {vbcast} inactive run --kind freeze --expect 4s -- {freeze}
Stop it:
  kill {pids}"""


def _running(cluster: LocalCluster) -> dict[str, Any]:
    nodes = [
        {"node_id": k, "url": node.api.url, "pid": node.pid, "config": str(node.config), "log": str(node.log)}
        for k, node in cluster.nodes.items()
    ]
    return {"directory": str(cluster.directory), "nodes": nodes}


def own_command() -> str:
    """Return the shell command that runs this installation's ``vbcast``."""
    sibling = Path(sys.executable).with_name("vbcast")
    if shutil.which("vbcast"):
        return "vbcast"
    return shlex.quote(str(sibling)) if exists(sibling) else f"{shlex.quote(sys.executable)} -m txvbcast.cli.main"
