"""Book seats in three databases that already have rows, through a veto, a stopped node and an empty database."""

import sys
from contextlib import ExitStack, closing
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))  # for the package "examples"

from examples.postgres_bank.sandbox.script import argument_parser, workspace
from examples.sql_seats.client import holder_of, submit
from examples.sql_seats.sandbox.cluster import SCHEMA, Cluster
from examples.sql_seats.sandbox.databases import DIALECTS, Database, temporary_database


def show_outcomes(cluster: Cluster, *payloads: str) -> None:
    with cluster.client() as client:
        for payload in payloads:
            print(f"  {payload}: {submit(client, payload)}")


def show_holders(cluster: Cluster, *node_ids: int) -> None:
    for node_id in node_ids:
        rows = cluster.read(node_id, "SELECT seat, holder FROM seats ORDER BY seat")
        print(f"  database {node_id}:", ", ".join(f"{seat} {holder or 'free'}" for seat, holder in rows))


def show_vetoes(cluster: Cluster) -> None:
    print("\nThe databases accept a booking, and veto those of seats that are taken.")
    show_outcomes(cluster, "book ann 1 2", "book bob 3 2", "book bob 5")
    show_holders(cluster, 1, 2, 3)


def show_restart(cluster: Cluster) -> None:
    print("\nNode 3 stops, and the bookings continue.")
    cluster.stop(3)
    show_outcomes(cluster, "cancel ann 2", "book bob 3 2")
    print("Node 3 starts again, and catches up.")
    cluster.start(3)
    with cluster.client(3) as client:
        print(f"  query 2: {holder_of(client, 2)}")
    show_holders(cluster, 3)


def show_join(cluster: Cluster, database: Database) -> None:
    print("\nNode 4 joins with an empty table, and receives all rows.")
    database.query("DELETE FROM seats")
    cluster.start(cluster.add_member(database))
    show_holders(cluster, 4)


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--database", choices=DIALECTS, default="sqlite", help="the kind of database (default: sqlite)")
    options = parser.parse_args()
    if options.postgres and options.database != "postgresql":
        parser.error("--postgres needs --database postgresql")
    with workspace() as directory, ExitStack() as stack:
        print("Starting three nodes. Each has its own database with five seats, of which Eve holds the last.")
        databases = [stack.enter_context(temporary_database(options.database, options.postgres)) for _ in range(4)]
        for database in databases:
            database.query(SCHEMA)
        cluster = stack.enter_context(closing(Cluster(directory, databases[:3])))
        cluster.start(1, 2, 3)
        show_vetoes(cluster)
        show_restart(cluster)
        show_join(cluster, databases[3])


if __name__ == "__main__":
    main()
