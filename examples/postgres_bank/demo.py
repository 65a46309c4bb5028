"""Take three nodes and their PostgreSQL servers through a veto, an announced pause and a database restart."""

import shlex
import signal
import sys
from pathlib import Path

from sandbox.cluster import Node, start_all, temporary_nodes, vbcast, wait_current
from sandbox.postgres import find_programs
from sandbox.script import argument_parser, workspace
from sandbox.waiting import wait_until

from txvbcast.errors import Aborted


def transfer(node: Node, reference: str, amount: int) -> None:
    with node.client() as client:
        try:
            client.submit("bank", f"{reference} 1 2 {amount}".encode(), "2pc", timeout=60)
            outcome = "committed"
        except Aborted as aborted:
            outcome = f"aborted ({aborted.reason})"
    print(f"  transfer of {amount} from account 1 to account 2: {outcome}")


def show_balances(nodes: list[Node]) -> None:
    for node in nodes:
        (first,), (second,) = node.database.query("SELECT balance FROM accounts WHERE id <= 2 ORDER BY id")
        print(f"  database {node.id} has the balances {first} and {second}")


def show_veto(nodes: list[Node]) -> None:
    print("\nThe databases accept a transfer, and veto an overdraft.")
    transfer(nodes[0], "rent", 30)
    transfer(nodes[0], "yacht", 500)
    wait_current(nodes)
    show_balances(nodes)


def show_pause(nodes: list[Node]) -> None:
    print("\nNode 1 announces a pause, and is frozen.")
    paused = nodes[0]
    vbcast(*paused.cli_options, "inactive", "begin", "--kind=freeze", "--expect=2m", "--wait=1m")
    paused.signal(signal.SIGSTOP)
    transfer(nodes[1], "food", 20)
    wait_current(nodes[1:])
    show_balances(nodes)
    print("Node 1 resumes, and catches up.")
    paused.signal(signal.SIGCONT)
    vbcast(*paused.cli_options, "inactive", "end", "--member=node1")
    wait_current(nodes)
    show_balances([paused])


def show_restart(nodes: list[Node]) -> None:
    print("\nDatabase 3 stops, so its node announces an absence.")
    nodes[2].database.stop()
    wait_until("node 3 is inactive", lambda: nodes[0].standings() == ["normal", "normal", "inactive"])
    transfer(nodes[0], "books", 10)
    print("Database 3 starts again, and catches up.")
    nodes[2].database.start()
    wait_current(nodes)
    show_balances(nodes)


def stay(nodes: list[Node], programs: Path) -> None:
    print(f"\nThe nodes' configurations and logs are in {nodes[0].config.parent}. Try these in another terminal:")
    print(f"  vbcast {shlex.join(nodes[0].cli_options)} status")
    print(f"  vbcast {shlex.join(nodes[0].cli_options)} submit bank 'gift 2 1 5'")
    for node in nodes:
        print(f"  {programs / 'psql'} '{node.database.dsn}' -c 'TABLE transfers'")
    print("Press Ctrl-C to stop and delete everything.")
    sys.stdout.flush()
    signal.pause()


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--stay", action="store_true", help="keep the cluster running afterwards, until Ctrl-C")
    options = parser.parse_args()
    with workspace() as directory:
        programs = find_programs(options.postgres)
        print("Starting three PostgreSQL servers and three nodes. Every account begins with 100.")
        with temporary_nodes(programs, directory) as nodes:
            start_all(nodes)
            show_veto(nodes)
            show_pause(nodes)
            show_restart(nodes)
            if options.stay:
                stay(nodes, programs)


if __name__ == "__main__":
    main()
