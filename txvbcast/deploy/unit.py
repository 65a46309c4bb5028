"""Systemd units: the per-node units of ``vbcast init --systemd``, and the template units of a host's service."""

import shlex
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from txvbcast.daemon.exit_status import REMOVED
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import exists

#: The system user that the per-node units run as.
USER: Final = "vbcast"

TEMPLATE_NAME: Final = "txvbcast@.service"


def unit_name(node_name: str) -> str:
    """Return the file name of a node's unit."""
    return f"vbcast-{node_name}.service"


def unit(config: Path, data_dir: Path, keys: Iterable[Path], node_name: str, is_private: bool = False) -> str:
    """Return the text of a unit that runs the node configured in ``config``.

    :param keys: key files that the service user must own, in addition to ``data_dir``.
    :param is_private: whether the service user needs to be given access to ``config``.
    :raises ConfigError: if twistd is not installed next to this Python interpreter.
    """
    head = _HEAD.format(
        name=node_name,
        user=USER,
        data_dir=shlex.quote(str(data_dir)),
        owned=shlex.join(map(str, [data_dir, *keys])),
        share=_SHARE.format(user=USER, config=shlex.quote(str(config))) if is_private else "",
        unit=shlex.quote(str(config.with_name(unit_name(node_name)))),
    )
    command = f"{_quoted(str(installed_program('twistd')))} -n vbcast --config {_argument(config)}"
    mounts = f"{_quoted(str(config.parent))} {_quoted(str(data_dir))}"
    return head + _UNIT.format(name=node_name, user=USER, command=command, removed=REMOVED, wants="", mounts=mounts)


def installed_program(name: str) -> Path:
    """Return the path of a program of this Python environment.

    :raises ConfigError: if it is not installed next to the interpreter.
    """
    path = Path(sys.executable).with_name(name)
    if not exists(path):
        raise ConfigError(
            f"cannot write a systemd unit: {path} does not exist; install txvbcast in this Python environment"
        )
    return path


def package_unit(twistd: Path, configs: Path, user: str, data: Path = Path("/var/lib/txvbcast")) -> str:
    """Return the text of a template unit, whose instance NAME runs the node configured in ``configs/NAME.yaml``."""
    return _UNIT.format(
        name="%i",
        user=user,
        command=f"{_quoted(str(twistd))} -n vbcast --config {_inside(_argument(configs), '%i.yaml')}",
        removed=REMOVED,
        wants=" txvbcast-renew@%i.timer",
        mounts=f"{_quoted(str(configs))} {_inside(_quoted(str(data)), '%i')}",
    )


def service_units(programs: Path, configs: Path, data: Path, user: str) -> dict[str, str]:
    """Return the template unit and the units that renew its certificate and take backups, by file name."""
    config = _inside(_argument(configs), "%i.yaml")
    renew = f"{_quoted(str(programs / 'vbcast'))} cert renew --if-due --config {config}"
    return {
        "txvbcast-renew@.service": _RENEW_SERVICE.format(command=renew),
        "txvbcast-renew@.timer": _RENEW_TIMER,
        "txvbcast-backup.service": _BACKUP_SERVICE.format(vbcast=_argument(programs / "vbcast")),
        "txvbcast-backup.timer": _BACKUP_TIMER,
        TEMPLATE_NAME: package_unit(programs / "twistd", configs, user, data),
    }


def _inside(directory: str, name: str) -> str:
    """Append a file name with specifiers to a directory that may be quoted."""
    return f'{directory[:-1]}/{name}"' if directory.endswith('"') else f"{directory}/{name}"


def _argument(path: Path) -> str:
    return _quoted(str(path)).replace("$", "$$")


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
{share}#   systemctl enable --now {unit}
# That user needs access to the parent directories of these paths, and to the Python environment in ExecStart.

"""

_SHARE: Final = "#   chgrp {user} {config} && chmod g+r {config}\n"

_UNIT: Final = """\
[Unit]
Description=txvbcast {name}
Wants=network-online.target{wants}
After=network-online.target
RequiresMountsFor={mounts}

[Service]
Type=notify
User={user}
# Only root can read the machine's UUID, by which the node detects a clone and adapters find their VM.
RuntimeDirectory=%N
RuntimeDirectoryMode=0700
ExecStartPre=-+/bin/sh -c 'umask 022; test ! -e $$0 || dd if=$$0 of=$$1 conv=excl status=none' \\
    /sys/class/dmi/id/product_uuid %t/%N/product_uuid
# The same holds for QEMU's VM generation ID, by which the node detects that its VM was restored.
ExecStartPre=-+/bin/sh -c 'test ! -e $$0 || systemd-detect-virt --quiet --container || \\
    (modprobe --quiet qemu_fw_cfg; test ! -e $$1 || chmod 0444 $$1)' \\
    /sys/bus/acpi/devices/QEMU0002:00 /sys/firmware/qemu_fw_cfg/by_name/etc/vmgenid_guid/raw
ExecStart={command}
ExecReload=/bin/sh -c 'kill -HUP $$0' $MAINPID
Restart=on-failure
RestartSec=2
# A node that was removed from its cluster can never start again.
RestartPreventExitStatus={removed}
# Send SIGTERM only to the node, which lets the running commands of hooks and actions finish.
KillMode=mixed
# Replaying a long log takes time, and the node waits up to a minute for its addresses to become available.
# The node extends this limit while it restores a database.
TimeoutStartSec=10min
# Restart the node if its event loop stalls for this long. A pause of the machine does not count.
Environment=VBCAST_HANG_SECONDS=60
# Restart it if the whole process is silent for this long, even in a pause. An announced absence extends this limit.
WatchdogSec=15min

[Install]
WantedBy=multi-user.target
"""

_RENEW_SERVICE: Final = """\
# The node cannot write its certificate, so this unit renews it as root. The node then picks up the new file.
[Unit]
Description=Renew the certificate of txvbcast %i if it is due

[Service]
Type=oneshot
ExecStart={command}
TimeoutStartSec=10min
"""

_RENEW_TIMER: Final = """\
# The node's service starts and stops this timer.
[Unit]
Description=Check hourly whether the certificate of txvbcast %i is due for renewal
PartOf=txvbcast@%i.service

[Timer]
OnActiveSec=1min
OnUnitActiveSec=1h
"""

_BACKUP_SERVICE: Final = """\
[Unit]
Description=Back up the txvbcast cluster
# At boot, wait for this host's node.
After=multi-user.target

[Service]
Type=oneshot
# Override these with 'systemctl edit txvbcast-backup'. Another directory must exist.
# If this host does not run exactly one node, also set VBCAST_NODE.
Environment=DIRECTORY=/var/backups/txvbcast KEEP=7
ExecStartPre=/bin/mkdir -p -m 0700 /var/backups/txvbcast
# The hosts take turns under a lock. A cluster that grants none, as when its store is full, still needs its backup.
# An exit code does not show whether the lock or the backup has failed, so a file records that the lock was granted.
RuntimeDirectory=%N
ExecStart=/bin/sh -c '"$$1" kv lock --wait 6h txvbcast-backup -- /bin/sh -c "$$0" sh "$$@"; code=$$?; \\
        test -e "$$RUNTIME_DIRECTORY/granted" && exit $$code; exec "$$@"' \\
    'true >"$$RUNTIME_DIRECTORY/granted"; exec "$$@"' \\
    {vbcast} backup --keep ${{KEEP}} -- ${{DIRECTORY}}
SyslogIdentifier=txvbcast-backup
# A run that hangs must not prevent the next one.
TimeoutStartSec=23h
"""

_BACKUP_TIMER: Final = """\
[Unit]
Description=Back up the txvbcast cluster daily

[Timer]
OnCalendar=daily
# Each host has its own time, which is the same every day.
RandomizedDelaySec=6h
FixedRandomDelay=true
Persistent=true

[Install]
WantedBy=timers.target
"""
