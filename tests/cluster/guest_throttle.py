"""Migrate a QEMU guest that is master under load, without an announcement, until auto-converge throttles it."""

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from tests.cluster.debian_guest import DebianGuest
from tests.cluster.guest_backup import NETWORK, Load, events, form_cluster, get, is_settled, wait
from txvbcast.node.slowness import STARVED_AFTER_S

THROTTLE_PERCENT: Final = 95
HANDOVER_TIMEOUT_S: Final = 120
#: The guest is throttled fully as soon as it dirties any memory. The permitted downtime is 1 ms.
_MIGRATION: Final = {
    "cpu-throttle-initial": THROTTLE_PERCENT,
    "max-cpu-throttle": THROTTLE_PERCENT,
    "throttle-trigger-threshold": 1,
    "downtime-limit": 1,
    "max-bandwidth": 16 << 20,
}


def throttle(guest: DebianGuest) -> None:
    """Begin a migration that never converges, and wait until QEMU throttles the guest."""
    guest.qmp("migrate-set-capabilities", {"capabilities": [{"capability": "auto-converge", "state": True}]})
    guest.qmp("migrate-set-parameters", _MIGRATION)
    guest.qmp("migrate", {"uri": "exec:cat >/dev/null"})
    wait("its memory is copied once", lambda: guest.qmp("query-migrate").get("ram", {}).get("dirty-sync-count", 0) > 1)
    # The migration would finish if it could copy all dirty pages within one stop of the guest.
    guest.qmp("migrate-set-parameters", {"max-bandwidth": 2 << 20})
    wait("the guest is throttled", lambda: guest.qmp("query-migrate").get("cpu-throttle-percentage"))
    guest.qmp("migrate-set-parameters", {"max-bandwidth": 16 << 10})


def migrate_under_load(guest: DebianGuest, folder: Path) -> dict[str, object]:
    # The emulated node's reactor turns are fifty times as long, and the throttle stretches them twentyfold.
    form_cluster(guest, folder, heartbeat="{interval: 1s, timeout: 30s}")
    loads = [Load(2), Load(3)]
    for load in loads:
        load.start()
    wait("the guest is master under load", lambda: is_settled(3) and all(load.written > 10 for load in loads))
    earlier_events = len(events())
    time.sleep(3 * STARVED_AFTER_S)
    throttle(guest)
    began_s, master_before = time.monotonic(), get("/v1/status")["master"]

    wait("another node is master", lambda: get("/v1/status")["master"] in (2, 3), HANDOVER_TIMEOUT_S)
    moved_after_s, written = time.monotonic() - began_s, [load.written for load in loads]
    wait("writes commit", lambda: all(load.written > count + 10 for load, count in zip(loads, written, strict=True)))
    migration = guest.qmp("query-migrate")
    assert migration["status"] == "active", migration
    guest.qmp("migrate_cancel")
    for load in loads:
        load.ended.set()
        load.join()
    return {
        "master_before": master_before,
        "moved_after_s": moved_after_s,
        "throttle_percent": migration["cpu-throttle-percentage"],
        "events": events()[earlier_events:],
        "log": guest.run("journalctl --sync; journalctl --unit txvbcast@node1 --output cat"),
    }


def main(folder: Path) -> None:
    subprocess.run(["sh", "-ec", NETWORK], check=True)
    guest = DebianGuest(folder)
    try:
        json.dump(migrate_under_load(guest, folder), sys.stdout)
    finally:
        guest.end()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
