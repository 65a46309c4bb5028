"""Systemd units: the per-node units of ``vbcast init --systemd``, and the template unit of the Debian package."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from txvbcast.daemon.exit_status import REMOVED
from txvbcast.errors import ConfigError

#: The system user that the per-node units run as.
USER: Final = "vbcast"


def unit_name(node_name: str) -> str:
    """Return the file name of a node's unit."""
    return f"vbcast-{node_name}.service"


def unit(config: Path, data_dir: Path, keys: Iterable[Path], node_name: str) -> str:
    """Return the text of a unit that runs the node configured in ``config``.

    :param keys: key files that the service user must own, in addition to ``data_dir``.
    :raises ConfigError: if twistd is not installed next to this Python interpreter.
    """
    twistd = Path(sys.executable).with_name("twistd")
    if not twistd.exists():
        raise ConfigError(
            f"cannot write a systemd unit: {twistd} does not exist; install txvbcast in this Python environment"
        )
    words = [str(twistd), "-n", "vbcast", "--config", str(config)]
    head = _HEAD.format(
        name=node_name,
        user=USER,
        data_dir=shlex.quote(str(data_dir)),
        owned=shlex.join(map(str, [data_dir, *keys])),
        unit=shlex.quote(str(config.with_name(unit_name(node_name)))),
    )
    command = " ".join([_quoted(words[0]), *(_quoted(word).replace("$", "$$") for word in words[1:])])
    return head + _UNIT.format(name=node_name, user=USER, command=command, removed=REMOVED, wants="")


def package_unit(twistd: Path, configs: Path, user: str) -> str:
    """Return the text of a template unit, whose instance NAME runs the node configured in ``configs/NAME.yaml``."""
    command = f"{twistd} -n vbcast --config {configs}/%i.yaml"
    return _UNIT.format(name="%i", user=user, command=command, removed=REMOVED, wants=" txvbcast-renew@%i.timer")


def _quoted(word: str) -> str:
    """Quote a command-line argument by the rules of systemd.service(5) and systemd.syntax(7)."""
    if word.isascii() and word.replace("/", "").replace("-", "").replace(".", "").replace("_", "").isalnum():
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


_HEAD: Final = """\
# Runs {name}, a txvbcast node. To install this unit, run as root:
#   useradd --system --user-group --no-create-home --shell /usr/sbin/nologin {user}
#   mkdir -p {data_dir}
#   chown -R {user}: {owned}
#   systemctl enable --now {unit}
# That user needs access to the parent directories of these paths, and to the Python environment in ExecStart.

"""

_UNIT: Final = """\
[Unit]
Description=txvbcast {name}
Wants=network-online.target{wants}
After=network-online.target

[Service]
Type=notify
User={user}
# Only root can read the machine's UUID, by which the node detects a clone and adapters find their VM.
RuntimeDirectory=%N
RuntimeDirectoryMode=0700
ExecStartPre=-+/bin/sh -c 'umask 022; test ! -e $$0 || dd if=$$0 of=$$1 conv=excl status=none' \\
    /sys/class/dmi/id/product_uuid %t/%N/product_uuid
ExecStart={command}
ExecReload=/bin/kill -HUP $MAINPID
Restart=on-failure
RestartSec=2
# A node that was removed from its cluster can never start again.
RestartPreventExitStatus={removed}
# Send SIGTERM only to the node, which lets the running commands of hooks and actions finish.
KillMode=mixed
# Replaying a long log takes time, and the node waits up to a minute for its addresses to become available.
TimeoutStartSec=10min
# Restart the node if its event loop stalls for this long. A pause of the machine does not count.
Environment=VBCAST_HANG_SECONDS=60
# Restart it if the whole process is silent for this long, even in a pause. An announced absence extends this limit.
WatchdogSec=15min

[Install]
WantedBy=multi-user.target
"""
