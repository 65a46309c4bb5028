"""The command of the backup timer's service, with a stand-in for ``vbcast``."""

import re
import shlex
import subprocess
from pathlib import Path
from typing import Final

from twisted.trial import unittest

from tests import ROOT
from txvbcast.deploy.unit import service_units

_VBCAST: Final = """\
#!/bin/sh
if [ "$1" = kv ]; then
    [ "$LOCK_CODE" = 0 ] || exit "$LOCK_CODE"
    while [ "$1" != -- ]; do shift; done
    shift
    LOCK=locked exec "$@"
fi
echo "${LOCK:-unlocked}" "$@"
exit "$BACKUP_CODE"
"""


class BackupServiceTests(unittest.SynchronousTestCase):
    def run_service(self, lock_code: int, backup_code: int) -> tuple[int, list[str]]:
        """Return the service's exit code, and a line for each backup that it has attempted."""
        folder = Path(self.mktemp()).absolute()
        folder.mkdir(parents=True)
        (folder / "vbcast").write_text(_VBCAST)
        (folder / "vbcast").chmod(0o755)
        unit = service_units(folder, Path("/etc/txvbcast"), Path("/var/lib/txvbcast"), "txvbcast")
        (line,) = re.findall("(?m)^ExecStart=(.*)", unit["txvbcast-backup.service"].replace("\\\n", " "))
        settings = {"${KEEP}": "7", "${DIRECTORY}": "/my backups"}
        command = [settings.get(word, word.replace("$$", "$")) for word in shlex.split(line)]
        variables = {"RUNTIME_DIRECTORY": str(folder), "LOCK_CODE": str(lock_code), "BACKUP_CODE": str(backup_code)}
        done = subprocess.run(command, env=variables, capture_output=True, text=True)
        return done.returncode, done.stdout.splitlines()

    def test_examples_are_the_units_that_systemd_option_writes(self) -> None:
        units = service_units(Path("/opt/txvbcast/bin"), Path("/etc/txvbcast"), Path("/var/lib/txvbcast"), "txvbcast")
        for name in "txvbcast-backup.service", "txvbcast-backup.timer":
            self.assertEqual((ROOT / "examples/systemd" / name).read_text(), units[name])

    def test_backup_runs_once_under_the_lock(self) -> None:
        self.assertEqual(self.run_service(0, 0), (0, ["locked backup --keep 7 -- /my backups"]))

    def test_failed_backup_is_not_repeated_without_the_lock(self) -> None:
        self.assertEqual(self.run_service(0, 74), (74, ["locked backup --keep 7 -- /my backups"]))

    def test_backup_runs_without_a_lock_that_the_cluster_does_not_grant(self) -> None:
        for backup_code in 0, 3:
            expected = backup_code, ["unlocked backup --keep 7 -- /my backups"]
            self.assertEqual(self.run_service(1, backup_code), expected)
